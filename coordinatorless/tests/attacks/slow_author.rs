//! A member with a slow line: the others pass its contribution on.

use coordinatorless::notice::Notice;

use crate::swarm::{Load, Peer, run_of, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_author_uploads_less_than_the_others_and_little_is_sent_twice() {
    let (mut config, mut peers) = (run_of(8), Vec::<Peer>::new());
    // No round ends without the slow member.
    config.timing.collect_secs = 600.0;
    for seed in 1..=8 {
        let load = Load {
            shards: 2,
            repeats: 14_000,
            max_upload: Some(if seed == 1 { 400_000 } else { 1_600_000 }),
        };
        let known = peers.iter().map(|peer| peer.addr.clone()).collect();
        peers.push(Peer::start_with(tempfile::tempdir().unwrap(), &config, seed, known, load).await);
    }
    let began = std::time::Instant::now();
    let counts_all =
        |notice: &Notice| matches!(notice, Notice::Advanced { contributors, .. } if contributors.len() == 8);
    for rounds in 1..=2 {
        peers[0].decides(1).await;
        until("all apply all contributions", || {
            peers.iter().all(|peer| peer.heard(counts_all) >= rounds)
        })
        .await;
    }
    let sent: Vec<u64> = peers.iter().map(|peer| peer.net.blob_traffic().0).collect();
    let mean = sent.iter().sum::<u64>() / 8;
    println!("two rounds took {:?}; bytes of blobs sent: {sent:?}", began.elapsed());
    // On a busy machine the processors limit the exchange, and the slow line keeps up better.
    assert!(10 * sent[0] < 9 * mean, "{sent:?}");
    let needed = 2 * 7 * 2 * 14_000 * 40;
    assert!(2 * mean < 3 * needed, "{sent:?}");
}
