//! Attacks on connections and memory.

use std::time::Duration;

use coordinatorless::chain::beacon::VrfKeys;
use coordinatorless::evm::Address;
use coordinatorless::net::{NetEvent, Request};
use coordinatorless::notice::Notice;
use coordinatorless::types::{Join, Slot};
use coordinatorless::wire::{Body, Keys, MAX_RECORD};
use tokio::time::timeout;

use crate::net::{self, Bare};
use crate::stranger::{SOON, Stranger, ask, key};
use crate::swarm::{self, run_of, until};

/// A request to join that follows every rule.
pub fn join(keys: &Keys, slot: Slot) -> Body {
    Body::Join(Join {
        slot,
        vrf_key: VrfKeys::derive(keys).public(),
        signer: Address::default(),
        payout_address: String::new(),
        guest: None,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn asking_to_join_opens_no_more_connections() {
    let victim = &swarm::start(&run_of(1)).await[0];
    let stranger = Stranger::new(1, victim.run).await;
    let mut link = stranger.link(&victim.addr).await.unwrap();
    // The run refuses this request to join, because it names another branch. The second request is valid.
    let old = Slot {
        branch: 7,
        ..victim.slot()
    };
    assert!(link.say(&stranger.keys, &join(&stranger.keys, old)).await);
    assert!(link.say(&stranger.keys, &join(&stranger.keys, victim.slot())).await);
    tokio::time::sleep(Duration::from_millis(300)).await;
    let mut open = Vec::new();
    for _ in 0..40 {
        open.extend(stranger.connect(&victim.addr, "sync").await);
    }
    let count = || open.iter().filter(|one| one.close_reason().is_none()).count();
    until("a stranger has at most eight connections", || count() <= 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_members_count_towards_the_limit_for_strangers() {
    let mut victim = Bare::start(1, |_| ()).await;
    let mut members = Vec::new();
    for i in 1..=17 {
        members.push(Stranger::new(i, net::RUN).await);
    }
    victim
        .net
        .set_members(members.iter().map(|member| member.keys.id()).collect());
    let mut open = Vec::new();
    for member in &members {
        for _ in 0..8 {
            let sync = member.connect(&victim.addr, "sync").await.unwrap();
            // The victim has admitted the connection once a request on it arrives.
            tokio::select! {
                _ = ask(&sync, &Request::Status) => panic!("the request was refused"),
                event = victim.events.recv() => assert!(matches!(event, Some(NetEvent::Request { .. }))),
            }
            open.push(sync);
        }
    }
    assert_eq!(victim.net.counters().strangers, 0);
    victim.net.set_members(Vec::new());
    assert_eq!(victim.net.counters().strangers, 128);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_that_nobody_reads_cannot_be_opened() {
    let victim = Bare::start(1, |_| ()).await;
    let stranger = Stranger::new(1, net::RUN).await;
    let sync = stranger.connect(&victim.addr, "sync").await.unwrap();
    let blobs = stranger.connect_to(&victim.addr, iroh_blobs::ALPN).await.unwrap();
    for connection in [sync, blobs] {
        // The victim has accepted the connection once it answers or refuses a request.
        let _ = timeout(Duration::from_secs(1), ask(&connection, &Request::Status)).await;
        let opened = timeout(Duration::from_secs(1), connection.open_uni()).await;
        assert!(
            !matches!(opened, Ok(Ok(_))),
            "its bytes would wait as long as the connection"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_that_wait_for_the_node_take_bounded_memory() {
    // The test does not read the victim's events, as if its node were busy.
    let victim = Bare::start(1, |_| ()).await;
    let member = Stranger::new(1, net::RUN).await;
    victim.net.set_members(vec![member.keys.id()]);
    let mut link = member.link(&victim.addr).await.unwrap();
    let frame = vec![0; MAX_RECORD];
    let mut sent = 0;
    while sent < 200 && matches!(timeout(Duration::from_secs(2), link.send(0, &frame)).await, Ok(true)) {
        sent += 1;
    }
    assert!(sent < 100, "{sent} MiB wait for the node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_a_stranger_is_slowed_down() {
    let mut victim = Bare::start(1, |_| ()).await;
    let stranger = Stranger::new(1, net::RUN).await;
    let mut link = stranger.link(&victim.addr).await.unwrap();
    let flood = tokio::spawn(async move { while link.send(0, &[0; 100]).await {} });
    let mut frames = 0;
    let counted = timeout(Duration::from_secs(2), async {
        while let Some(event) = victim.events.recv().await {
            frames += u32::from(matches!(event, NetEvent::Frame { .. }));
        }
    });
    assert!(counted.await.is_err(), "the network runs");
    flood.abort();
    assert!(frames < 5000, "{frames} frames in two seconds");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_messages_are_reported_now_and_then_and_close_the_link() {
    let victim = &swarm::start(&run_of(1)).await[0];
    let mut sent = 0;
    let mut stranger = Stranger::new(1, victim.run).await;
    let mut link = stranger.link(&victim.addr).await.unwrap();
    let slot = victim.slot();
    for i in 0..600u32 {
        // The signature is that of another key. Each message names another signer, so the reason for the refusal is
        // different each time.
        let mut forged = key(1000 + i).sign(&join(&key(1), slot));
        forged.signer = key(5000 + i).id();
        if !link.send(0, &forged.to_frame()).await {
            stranger = Stranger::new(2 + i, victim.run).await;
            link = stranger.link(&victim.addr).await.unwrap();
        }
        sent += 1;
    }
    let refused = |notice: &Notice| matches!(notice, Notice::Rejected { kind: "message", .. });
    until("refusals are reported", || victim.heard(refused) > 0).await;
    timeout(SOON, link.connection.closed())
        .await
        .expect("the link is closed");
    let reported = victim.heard(refused);
    println!("{reported} reports of {sent} refused messages");
    assert!(reported < sent / 2, "{reported} reports of {sent} messages");
}
