//! Attacks on bandwidth.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use iroh_blobs::get::request::get_blob;

use crate::net::{Bare, RUN};
use crate::stranger::Stranger;
use crate::swarm::until;

/// Eight strangers fetch as fast as they can while a member fetches data for an audit. They may join the run first,
/// which costs nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_get_at_most_half_of_the_upload_while_a_member_fetches() {
    let limited = Some(4_000_000);
    for (limit, len, join) in [
        (limited, 2 << 20, false),
        (limited, 2 << 20, true),
        (None, 16 << 20, false),
    ] {
        let victim = Bare::start(1, |config| config.max_upload = limit).await;
        let member = Bare::start(2, |_| ()).await;
        victim.net.set_members(vec![member.net.id()]);
        let (large, small) = (Bytes::from(vec![1; 48 << 20]), Bytes::from(vec![2; len]));
        let wanted = victim.net.put(small).await.unwrap();
        let bait = victim.net.put(large).await.unwrap();
        let mut strangers = Vec::new();
        for seed in 10..18 {
            let stranger = Bare::start(seed, |_| ()).await;
            stranger.net.know(victim.addr.clone());
            if join {
                let members = [victim.net.members(), vec![stranger.net.id()]].concat();
                victim.net.set_peers(&members, &[member.net.id()], &[]);
            }
            let (net, from) = (stranger.net.clone(), victim.net.id());
            tokio::spawn(async move { net.fetch(bait, 48 << 20, vec![from], Duration::from_secs(60)).await });
            strangers.push(stranger);
        }
        let taken = || -> u64 {
            let each = strangers.iter().map(|stranger| stranger.net.counters().fetches.bytes);
            each.sum()
        };
        until("strangers fetch", || taken() > 1 << 20).await;
        member.net.know(victim.addr.clone());
        let before = taken();
        let fetched = member
            .net
            .fetch(wanted, len as u64, vec![victim.net.id()], Duration::from_secs(60));
        fetched.await.unwrap();
        let meanwhile = taken() - before;
        println!("limit {limit:?}: strangers got {meanwhile} bytes while a member got {len}");
        // Some bytes were on their way before the member began.
        assert!(meanwhile < 2 * len as u64 + (2 << 20), "{meanwhile} bytes");
    }
}

/// Twenty strangers ask for blocks of the training text and do not read the responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_that_do_not_read_keep_no_member_from_the_text() {
    let victim = Bare::start(1, |_| ()).await;
    let member = Bare::start(2, |_| ()).await;
    victim.net.set_members(vec![member.net.id()]);
    let read = Arc::new(AtomicUsize::new(0));
    let count = read.clone();
    victim.net.serve_blocks(Box::new(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
        Some(Bytes::from(vec![7; 1 << 20]))
    }));
    let mut held = Vec::new();
    for seed in 10..30 {
        let stranger = Stranger::with_window(seed, RUN, 1000).await;
        let connection = stranger.connect(&victim.addr, "data").await.unwrap();
        let mut streams = Vec::new();
        for block in 0..4u32 {
            let (mut send, receive) = connection.open_bi().await.unwrap();
            send.write_all(&block.to_le_bytes()).await.unwrap();
            send.finish().unwrap();
            streams.push(receive);
        }
        held.push((stranger, connection, streams));
    }
    until("strangers are served", || read.load(Ordering::Relaxed) >= 4).await;
    member.net.know(victim.addr.clone());
    // This fails if the member has to wait for the strangers.
    let block = member.net.fetch_block(victim.net.id(), 0, 1 << 20).await.unwrap();
    assert_eq!(block.unwrap().len(), 1 << 20);
    let read = read.load(Ordering::Relaxed);
    assert!(read <= 8, "{read} blocks in memory");
}

/// A stranger asks a peer with a slow upload for one blob 300 times at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_strangers_do_not_pile_up_behind_a_slow_upload() {
    let victim = Bare::start(1, |config| config.max_upload = Some(20_000)).await;
    let bait = victim.net.put(Bytes::from(vec![1; 4 << 20])).await.unwrap();
    let stranger = Stranger::new(10, RUN).await;
    let mut requests = Vec::new();
    for _ in 0..5 {
        let connection = stranger.connect_to(&victim.addr, iroh_blobs::ALPN).await.unwrap();
        requests.extend((0..60).map(|_| tokio::spawn(get_blob(connection.clone(), bait.0.into()).bytes())));
    }
    let open = || requests.iter().filter(|request| !request.is_finished()).count();
    until("most requests are refused", || open() <= 128 + 5).await;
    assert!(open() > 0, "the others are served");
}
