//! A new peer beside a founder whose rounds go on.

use super::*;

/// Starts a node whose trainer takes three seconds for each record after `last`. Returns the node's task, and the rounds
/// of its models.
fn start(node: Node, ends: Ends, last: Round) -> (tokio::task::JoinHandle<bool>, mpsc::Receiver<Round>) {
    let (told, models) = mpsc::channel(1024);
    let (pass_on, passed) = std::sync::mpsc::channel();
    let done = ends.done.clone();
    std::thread::spawn(move || report_all_as_applied(passed, done, told));
    std::thread::spawn(move || {
        let ends = ends;
        for order in &ends.orders {
            if matches!(&order, TrainerCommand::Apply { record, .. } if record.decided.record.slot.round > last) {
                std::thread::sleep(Duration::from_secs(3));
            }
            let _ = pass_on.send(order);
        }
    });
    (tokio::spawn(async { node.run().await.is_ok() }), models)
}

fn lasting_run() -> RunConfig {
    let mut config = run();
    config.membership.evict_after_rounds = 1000;
    config
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(3 * SOON, wait).await.expect(what);
}

/// The ticket's peer (`host`) is no member, and learns the founder's address only after the newcomer has reached it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_knows_no_member_finds_them_through_the_peer_of_its_ticket() {
    let (config, dirs) = (lasting_run(), [(); 3].map(|()| tempfile::tempdir().unwrap()));
    let (founder, ends) = node_in(dirs[0].path(), config.clone()).await;
    let member = founder.net.clone();
    let _founder = start(founder, ends, Round(u64::MAX));
    let (host, mut events) = net_in(dirs[1].path(), &config, [8; 32]).await;
    tokio::spawn(async move { while events.recv().await.is_some() {} });
    let (newcomer, ends) = node_of([9; 32], dirs[2].path(), config).await;
    let (net, store) = (newcomer.net.clone(), newcomer.store.clone());
    net.know(host.addr().await);
    let _newcomer = start(newcomer, ends, Round(u64::MAX));

    until("a link to the ticket's peer", || host.connected().contains(&net.id())).await;
    host.know(member.addr().await);
    host.set_members(vec![member.id()]);
    until("the founder's records", || store.tip().unwrap().is_some()).await;
    until("a link to the founder alone", || net.connected() == [member.id()]).await;
}

/// The founder decides a round each second, and the newcomer takes three to apply one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_stops_after_its_last_round_although_the_others_go_on_faster() {
    let (config, dirs) = (lasting_run(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let (founder, ends) = node_in(dirs[0].path(), config.clone()).await;
    let (mut newcomer, own_ends) = node_of([9; 32], dirs[1].path(), config).await;
    newcomer.net.know(founder.net.addr().await);
    newcomer.config.last_round = Some(Round(2));
    let _founder = start(founder, ends, Round(u64::MAX));
    let (running, mut models) = start(newcomer, own_ends, Round(2));

    assert!(timeout(3 * SOON, running).await.expect("it stops").unwrap());
    let mut last = Round(0);
    while let Some(round) = models.recv().await {
        last = round;
    }
    assert!(last >= Round(2), "it has only the model of round {last}");
}
