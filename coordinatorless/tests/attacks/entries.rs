//! Attacks on the entry test of a run with validators.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use coordinatorless::chain::lottery::{Proof, WINNERS};
use coordinatorless::config::{QuorumLoss, RunConfig};
use coordinatorless::node::Lottery;
use coordinatorless::notice::Notice;
use coordinatorless::types::admission::Application;
use coordinatorless::types::{Join, PeerId, Slot};
use coordinatorless::wire::Body;

use crate::stranger::{Stranger, key};
use crate::swarm::{self, Peer, run_of, until};

/// The number of false proofs that the peers of this process have checked.
static FALSE_PROOFS: AtomicU64 = AtomicU64::new(0);

/// A lottery without products. A true proof repeats the first byte of its key, and a false one takes as long to refuse as a real one.
pub struct Pretended(pub PeerId);

fn proof(winner: u64) -> Proof {
    Proof {
        rows: 1 << 20,
        winners: [winner; WINNERS],
    }
}

impl Lottery for Pretended {
    fn play(&self, _: &[u8; 32], _: Instant, _: &(dyn Fn() -> bool + Sync)) -> Option<Proof> {
        Some(proof(self.0.0[0].into()))
    }

    fn check(&self, _: &[u8; 32], key: &PeerId, shown: &Proof) -> bool {
        let holds = *shown == proof(key.0[0].into());
        FALSE_PROOFS.fetch_add(u64::from(!holds), Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(10));
        holds
    }
}

fn open_run() -> RunConfig {
    let mut config = run_of(3);
    let validators = Vec::from_iter(config.genesis.iter().map(|founder| founder.id.to_string()));
    config.training = toml::toml! { steering = { open = true,  validators = validators } };
    config.membership.on_quorum_loss = QuorumLoss::Halt;
    // A test round lasts until its deadline, which allows for sending contributions of the largest size.
    config.storage.max_contribution_bytes = 4096;
    (config.verification.audit_permille, config.timing.collect_secs) = (1, 4.0);
    config
}

/// Sends false entries on one link, for its own key and for ever new ones, during every test.
async fn flood(seed: u32, victim: Arc<Peer>, sent: Arc<AtomicU64>) {
    let stranger = Stranger::new(seed, victim.run).await;
    let Some(mut link) = stranger.link(&victim.addr).await else {
        return;
    };
    for name in (1..=2000).map(|name| 10_000 * seed + name) {
        let last = victim.slot();
        let join = Join {
            slot: Slot {
                round: last.round.next(),
                ..last
            },
            vrf_key: [0; 32],
            signer: Default::default(),
            payout_address: String::new(),
            guest: None,
        };
        let body = Body::Application(Box::new(Application {
            join,
            proof: proof(999),
        }));
        if !link.say(&stranger.keys, &body).await || !link.say(&key(name), &body).await {
            return;
        }
        sent.fetch_add(2, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_entries_get_one_check_for_each_connection_and_keep_nobody_out() {
    const LINKS: u32 = 24;
    let config = open_run();
    let peers: Vec<Arc<Peer>> = swarm::start(&config).await.into_iter().map(Arc::new).collect();
    let (sent, mut floods) = (Arc::<AtomicU64>::default(), tokio::task::JoinSet::new());
    for seed in 1..=LINKS {
        floods.spawn(flood(seed, peers[seed as usize % 3].clone(), sent.clone()));
    }
    let known = peers.iter().map(|peer| peer.addr.clone()).collect();
    let honest = Peer::start(&config, 9, known, true).await;
    until("the honest stranger is a member", || {
        peers[0].has_active_member(honest.id)
    })
    .await;
    let memory = crate::flood::resident();
    let took = peers[0].decides(8).await;
    let (sent, checked) = (sent.load(Ordering::Relaxed), FALSE_PROOFS.load(Ordering::Relaxed));
    // The run has saved two more tests at its start.
    let tests = peers[0].round().0 / 8 + 2;
    println!(
        "{sent} false entries, {checked} checks in {tests} tests; eight rounds took {took:.1?}; {memory} bytes, then {}",
        crate::flood::resident()
    );
    assert!(checked > 0 && checked <= tests * u64::from(LINKS) && sent > 10 * checked);
    assert!(
        peers[0].heard(|notice| matches!(
            notice,
            Notice::Rejected {
                kind: "application",
                ..
            }
        )) > 0
    );
    assert_eq!(peers[0].heard(|notice| matches!(notice, Notice::Joined(..))), 1);
}
