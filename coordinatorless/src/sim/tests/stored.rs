//! Peers continue the branches that a release has stored (R42).

use std::sync::Arc;

use super::bench::Bench;
use super::*;
use crate::chain::beacon::VrfKeys;
use crate::chain::branches::{branch_base, verify_next};
use crate::chain::{ChainState, Draft};
use crate::notice::Notice;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::{Body, Keys, Scheme};

const FINALITY_ROUNDS: u64 = 5;

/// Four founders of a run of protocol 20 in which absent members keep their say. No peer is running.
fn released() -> Bench {
    let mut scenario = Scenario {
        real_signatures: true,
        ..Scenario::default()
    };
    scenario.membership.finality_rounds = FINALITY_ROUNDS;
    let mut config = config_among_friends(&scenario);
    (config.protocol, config.training) = (20, toml::toml! { steering.open = true });
    let mut bench = Bench::of(scenario, config, SECOND / 2);
    (0..4).for_each(|peer| bench.crash(peer));
    bench
}

/// Returns the record without work that the release would have made after `chain`.
fn released_record(bench: &Bench, chain: &ChainState) -> Record {
    let round = chain.agreed.round.next();
    let proposer = chain.voters().proposer(round, 0);
    let keys = &bench.peers.iter().find(|one| one.keys.id() == proposer).unwrap().keys;
    let draft = Draft {
        parent_view: 0,
        changes: Vec::new(),
        contributions: Vec::new(),
        model_root: (0..round.0 - 1).fold(Hash::of(b"genesis model"), |root, _| Hash::of(&root.0)),
        verdicts: Vec::new(),
        evidence: Vec::new(),
        speeds: Vec::new(),
        beacon: VrfKeys::derive(keys).beacon(proposer, &chain.agreed.seed, round, 0),
        recovered: None,
    };
    let [state_root, ledger_root] = chain.stored_roots();
    Record {
        state_root,
        ledger_root,
        ..chain.draft(&bench.config, draft)
    }
}

/// Returns the records of a branch that these `peers` have begun in round 1, under the release's rules.
fn released_branch(bench: &Bench, peers: &[usize], rounds: u64) -> Vec<Arc<CertifiedRecord>> {
    let mut keys = Vec::from_iter(peers.iter().map(|peer| &bench.peers[*peer].keys));
    keys.sort_by_key(|keys| keys.id());
    let signatures = |body: Body| Vec::from_iter(keys.iter().map(|keys| (keys.id(), keys.sign(&body).signature)));
    let mut chain = ChainState::genesis(&bench.config);
    let statement = Regroup {
        slot: chain.next_slot(),
        attempt: 1,
        tip: chain.agreed.record,
        survivors: keys.iter().copied().map(Keys::id).collect(),
        polka: None,
    };
    let signed = signatures(Body::Regroup(statement.clone())).into_iter();
    let mut proof = Vec::from_iter(signed.map(|(id, signature)| (id, statement.clone(), signature)));
    // The frozen rules begin the branch of any record that does not name the export.
    let record = released_record(bench, &chain);
    let unsigned = CertifiedRecord {
        certificate: Certificate {
            slot: record.slot,
            record: record.hash(),
            votes: Vec::new(),
        },
        record,
        regroup: proof.clone(),
    };
    let mut start = branch_base(&chain, &bench.config, &unsigned, Scheme::Ed25519).unwrap();
    let next = |_| {
        let record = released_record(bench, &start);
        let votes = signatures(Body::Vote(Vote {
            slot: record.slot,
            kind: VoteKind::Precommit,
            record: Some(record.hash()),
        }));
        let decided = CertifiedRecord {
            certificate: Certificate {
                slot: record.slot,
                record: record.hash(),
                votes,
            },
            record,
            regroup: std::mem::take(&mut proof),
        };
        chain = verify_next(&chain, &bench.config, &decided, Scheme::Ed25519).unwrap().0;
        assert_eq!(chain.agreed.last_released, chain.agreed.round);
        assert!(chain.has_absent_deciders());
        start = chain.clone();
        Arc::new(decided)
    };
    (0..rounds).map(next).collect()
}

#[test]
fn a_peer_keeps_a_branch_that_absent_members_may_have_chosen_and_announces_a_rival() {
    let (short, long) = (FINALITY_ROUNDS - 1, FINALITY_ROUNDS);
    // By the rules of this protocol, the other branch wins in each case, because more members have begun it.
    for (own, other, stays, is_split) in [
        (short, long, false, false),
        (long, short, true, false),
        (long, long, true, true),
    ] {
        let mut bench = released();
        bench.peers[0].records = released_branch(&bench, &[0], own);
        bench.start(0, true);
        let branch = bench.branch(0);
        let (from, records) = (bench.peers[1].keys.id(), released_branch(&bench, &[1, 2], other));
        bench.event(0, Event::Records { from, records });
        let mut notices = bench.peers[0].notices.iter();
        let has_warned = notices.any(|one| matches!(one, Notice::PermanentSplit { .. }));
        assert_eq!(
            (bench.branch(0) == branch, has_warned),
            (stays, is_split),
            "{own}, {other}"
        );
    }
}

#[test]
fn a_regroup_does_not_recover_the_polka_of_a_release() {
    let mut bench = released();
    let chain = ChainState::genesis(&bench.config);
    let record = released_record(&bench, &chain);
    let proposer = chain.voters().proposer(Round(1), 0);
    let proposer = bench.peers.iter().position(|one| one.keys.id() == proposer).unwrap();
    let survivor = (proposer + 1) % 4;
    bench.start(survivor, true);

    let (slot, hash) = (record.slot, record.hash());
    let prevote = Body::Vote(Vote {
        slot,
        kind: VoteKind::Prevote,
        record: Some(hash),
    });
    let proposal = Body::Proposal(Box::new(Proposal {
        slot,
        polka_view: None,
        record,
    }));
    let prevotes = (0..4)
        .filter(|peer| *peer != survivor)
        .map(|peer| (peer, prevote.clone()));
    for (peer, body) in [(proposer, proposal)].into_iter().chain(prevotes) {
        let message = Arc::new(bench.peers[peer].keys.sign(&body));
        let from = message.signer;
        bench.event(survivor, Event::Message { from, message });
    }
    assert!(
        bench.until(300, |bench| bench.round(survivor) > Round(0)),
        "{}",
        bench.tell()
    );
    let first = &bench.peers[survivor].records[0];
    assert!(!first.regroup.is_empty() && first.record.recovered.is_none());
    assert_eq!(first.record.contributions.len(), 1);
}

#[test]
fn a_fetched_state_keeps_its_stored_form_only_if_the_next_record_names_it() {
    let bench = released();
    let chain = ChainState::genesis(&bench.config);
    let old = released_record(&bench, &chain);
    let new = Record {
        ledger_root: chain.ledger.root(),
        ..old.clone()
    };
    for (next, is_kept) in [(old, true), (new, false)] {
        let mut fetched = chain.clone();
        fetched.keep_only_what_is_named_by(&next);
        assert_eq!(fetched.has_absent_deciders(), is_kept);
        assert_eq!(fetched.to_bytes() == chain.to_bytes(), is_kept);
    }
}
