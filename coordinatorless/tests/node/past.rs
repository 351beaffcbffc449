//! Joining from a state, and pruning. The founder's node never gets its model, so it only serves its chain.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use coordinatorless::chain::{ChainState, journal};
use coordinatorless::config::{AgreedConfig, RunConfig};
use coordinatorless::journal::stored::{Journal, complete};
use coordinatorless::journal::{Cause, Entry, Note};
use coordinatorless::net::Net;
use coordinatorless::node::{join, past};
use coordinatorless::store::Store;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{CertifiedRecord, Round};
use coordinatorless::wire::Scheme;
use tempfile::TempDir;

use super::{Ends, keys, killed_while_deciding, net_in, node_in};

/// The last round of the chain. A pruning peer has deleted the first 256 records by then.
const TIP: u64 = 1340;

/// A run whose week has few rounds. Its founder signs no statement, so new series of statements begin.
fn run() -> RunConfig {
    let mut config = super::run();
    (config.membership.evict_after_rounds, config.membership.finality_rounds) = (10_000, 8);
    (config.verification.verdict_rounds, config.storage.snapshot_rounds) = (4, 4);
    (config.rewards.nominal_round_secs, config.rewards.statement_rounds) = (86_400, 10);
    config
}

/// Each record with the state after it, as a peer that replays everything has them.
static CHAIN: LazyLock<Vec<(Arc<CertifiedRecord>, Arc<ChainState>)>> =
    LazyLock::new(|| killed_while_deciding(&run(), Round(TIP + 1)).records);

/// The entries of all records in the journal.
static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| {
    let (config, mut entries) = (run(), Vec::new());
    let mut before = ChainState::genesis(&config);
    for (decided, _) in CHAIN.iter() {
        let (after, notices) = before.apply(&config, &decided.record, Scheme::Ed25519).unwrap();
        entries.push(journal::entry(&config, &before, &decided.record, &after, &notices));
        before = after;
    }
    entries
});

fn state(round: u64) -> &'static ChainState {
    &CHAIN[round as usize - 1].1
}

/// Appends the records of some rounds, with `last` as the state after them.
fn append(store: &Store, rounds: std::ops::RangeInclusive<u64>, last: &ChainState) {
    let records = rounds.map(|round| &*CHAIN[round as usize - 1].0);
    store.put_many(records, &last.to_bytes()).unwrap();
    store.keep_state(last.agreed.round).unwrap();
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(300), "{what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

struct Peer {
    net: Net,
    store: Arc<Store>,
    _dir: TempDir,
}

impl Peer {
    /// Starts the founder's node. `write` fills its store.
    async fn founder(write: impl FnOnce(&Store)) -> (Self, Ends) {
        let dir = tempfile::tempdir().unwrap();
        let (node, ends) = node_in(dir.path(), run()).await;
        write(&node.store);
        let (net, store) = (node.net.clone(), node.store.clone());
        let mut status = node.status.subscribe();
        tokio::spawn(node.run());
        status.changed().await.unwrap();
        (Self { net, store, _dir: dir }, ends)
    }

    /// Starts the founder's node with the whole chain, and waits for its last milestone.
    async fn whole(prunes: bool) -> (Self, Ends) {
        let (founder, ends) = Self::founder(|store| {
            append(store, 1..=TIP - 20, state(TIP - 20));
            append(store, TIP - 19..=TIP, state(TIP));
            store.set_prunes(prunes).unwrap();
        })
        .await;
        assert_eq!(notes(&founder.store, TIP), replayed_notes(TIP));
        let milestone = || founder.store.state_at_or_below(Round(1280)).unwrap();
        until("milestones", || {
            milestone().is_some_and(|(round, _)| round == Round(1280))
        })
        .await;
        until("pruning", || {
            founder.store.record(Round(256)).unwrap().is_none() == prunes
        })
        .await;
        (founder, ends)
    }

    async fn joiner(of: &Self, secret: u8, prunes: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (net, _) = net_in(dir.path(), &run(), [secret; 32]).await;
        net.know(of.net.addr().await);
        let store = Arc::new(Store::open(dir.path()).unwrap());
        store.set_prunes(prunes).unwrap();
        Self { net, store, _dir: dir }
    }

    /// Joins with a ticket of this round. Returns the base, after it has checked the last state.
    async fn join(&self, checkpoint: u64) -> u64 {
        let (config, ticket, peers) = (run(), ticket(checkpoint), [keys().id()]);
        let last = join::chain_with_progress(&self.net, &self.store, &config, &ticket, &peers, &mut |_, _| ()).await;
        assert_eq!(last.unwrap(), Round(TIP));
        self.base()
    }

    async fn is_refused(&self, ticket: &Ticket) {
        let joined =
            join::chain_with_progress(&self.net, &self.store, &run(), ticket, &[keys().id()], &mut |_, _| ()).await;
        assert!(joined.is_err(), "{joined:?}");
    }

    fn base(&self) -> u64 {
        assert_eq!(self.store.state(Round(TIP)).unwrap(), Some(state(TIP).to_bytes()));
        let balances = Journal::new(&self.store, &run(), run().id()).balances(Round(TIP));
        assert_eq!(balances.unwrap(), journal::balances(Round(TIP), &state(TIP).ledger));
        self.store.base().unwrap().0
    }

    /// Starts a node on this peer's store.
    async fn start(&self, founder: &Self, secret: u8) -> (Ends, TempDir) {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (mut node, ends) = node_in(dirs[0].path(), run()).await;
        (node.net, node.events) = net_in(dirs[1].path(), &run(), [secret; 32]).await;
        node.net.know(founder.net.addr().await);
        (node.config.secret, node.store) = ([secret; 32], self.store.clone());
        tokio::spawn(node.run());
        let [_, dir] = dirs;
        (ends, dir)
    }
}

fn ticket(round: u64) -> Ticket {
    Ticket {
        run: run().id(),
        checkpoint: (0, Round(round), state(round).agreed.record),
        peers: Vec::new(),
    }
}

fn of_other_branch(round: u64) -> Ticket {
    let mut other = ticket(round);
    other.checkpoint.2 = state(1).agreed.record;
    other
}

fn notes(store: &Store, last: u64) -> Vec<Note> {
    let mut all = Vec::new();
    let add = |note| {
        all.push(note);
        true
    };
    store.notes(Round(0), Round(last), add).unwrap();
    all
}

fn replayed_notes(last: u64) -> Vec<Note> {
    let some = ENTRIES[..last as usize].iter();
    some.filter_map(|entry| entry.note.clone()).collect()
}

fn entries(store: &Store) -> Vec<Entry> {
    (1..=TIP).map(|round| store.entry(Round(round)).unwrap()).collect()
}

/// The beginning of the founder's history.
fn first_cause(store: &Store) -> (Round, Cause) {
    let history = Journal::new(store, &run(), run().id()).history(&keys().id(), Round(TIP));
    let first = history.unwrap().0.remove(0);
    (first.from, first.cause)
}

#[test]
fn a_journal_that_is_behind_is_continued_and_keeps_what_was_pruned() {
    let (dir, config) = (tempfile::tempdir().unwrap(), run());
    let store = Store::open(dir.path()).unwrap();
    append(&store, 1..=300, state(300));
    past::prune(&store, &config, Round(280)).unwrap();
    append(&store, 301..=TIP, state(TIP));
    let journal = Journal::new(&store, &config, config.id());
    assert_eq!(journal.notes(Round(0), Round(TIP)).unwrap(), replayed_notes(TIP));
    assert_eq!(store.journaled().unwrap(), Some(Round(300)), "a reader writes nothing");

    complete(&store, &config, config.id()).unwrap();
    assert!(entries(&store)[256..] == ENTRIES[256..]);
    assert_eq!(first_cause(&store), (Round(1), Cause::Founded));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_joins_from_a_state_reaches_the_roots_of_one_that_replays_everything() {
    let ((founder, _ends), lookback) = (Peer::whole(false).await, past::lookback(&run()));
    let joiner = Peer::joiner(&founder, 8, true).await;
    let base = joiner.join(TIP - 100).await;
    assert_eq!(base, TIP - 100 - lookback);
    assert_eq!(joiner.store.record(Round(base)).unwrap(), None);
    assert_eq!(first_cause(&joiner.store), (Round(base), Cause::OpeningBalance));
    assert!(entries(&joiner.store)[base as usize..] == ENTRIES[base as usize..]);

    // Its node fetches the notes, and as an archive also the records.
    assert_eq!(joiner.store.unnoted().unwrap(), Round(base));
    let _node = joiner.start(&founder, 9).await;
    until("the notes", || joiner.store.unnoted().unwrap() == Round(0)).await;
    assert!(replayed_notes(base).len() > 5);
    assert_eq!(notes(&joiner.store, base), replayed_notes(base));
    for round in [Round(0), Round(16)] {
        let model = Journal::new(&joiner.store, &run(), run().id())
            .model(round)
            .unwrap()
            .unwrap();
        assert_eq!((model.root, model.tokens), (super::root(round), 0));
    }
    joiner.store.set_prunes(false).unwrap();
    until("the records", || joiner.store.base().unwrap() == Round(0)).await;
    let all = |peer: &Peer| peer.store.records(Round(1), TIP as u32, usize::MAX).unwrap();
    assert!(all(&joiner) == all(&founder));
    assert!(entries(&joiner.store) == *ENTRIES);

    // A state would save too little, and an old ticket still binds while a peer has its records.
    assert_eq!(Peer::joiner(&founder, 10, true).await.join(1000).await, 0);
    assert_eq!(Peer::joiner(&founder, 11, true).await.join(5).await, 0);

    // A ticket whose checkpoint nobody proves costs no notes, although the first records are valid.
    let peer = Peer::joiner(&founder, 12, true).await;
    let base = peer.join(TIP - 100).await;
    peer.is_refused(&of_other_branch(TIP - 5)).await;
    assert_eq!(peer.base(), base);
    // An older state does not replace the stored one, but the records from the genesis do.
    assert_eq!(peer.join(TIP - 110).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forged_state_is_refused() {
    let round = 1100 - past::lookback(&run());
    let mut forged = state(round).clone();
    let mut redirected = run();
    redirected.genesis[0].payout_address = "thief".into();
    forged.ledger = ChainState::genesis(&redirected).ledger;
    let (founder, _ends) = Peer::founder(|store| {
        append(store, 1..=round, &forged);
        append(store, round + 1..=TIP - 60, state(TIP - 60));
        append(store, TIP - 59..=TIP - 20, state(TIP - 20));
        append(store, TIP - 19..=TIP, state(TIP));
    })
    .await;
    assert_eq!(Peer::joiner(&founder, 8, true).await.join(1100).await, 0);
    let honest = Peer::joiner(&founder, 9, true).await.join(TIP).await;
    assert!(honest > round, "the same peer's true state is taken");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_true_state_that_is_older_than_the_requested_one_is_refused() {
    // The founder believes in a contest that the records do not show, so it offers a state from before it.
    let round = 1100 - past::lookback(&run());
    let mut forged = state(round).clone();
    forged.authority = state(599 + past::lookback(&run())).regrouped(&run(), 1, &[]).authority;
    let (founder, _ends) = Peer::founder(|store| {
        append(store, 1..=590, state(590));
        append(store, 591..=round, &forged);
        append(store, round + 1..=TIP - 20, state(TIP - 20));
        append(store, TIP - 19..=TIP, state(TIP));
    })
    .await;
    assert_eq!(Peer::joiner(&founder, 8, true).await.join(1100).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_returns_after_the_others_have_pruned_its_last_round() {
    let ((founder, _ends), lookback) = (Peer::whole(true).await, past::lookback(&run()));
    assert_eq!(founder.base(), 256);
    assert_eq!(first_cause(&founder.store), (Round(1), Cause::Founded));
    assert_eq!(founder.store.entry(Round(255)).unwrap().accounts, None);
    let agreed = AgreedConfig::from(run());
    for (secret, last, base) in [(8, 255, TIP - lookback), (9, 256, 0)] {
        let peer = Peer::joiner(&founder, secret, false).await;
        append(&peer.store, 1..=last, state(last));
        // The first answer is awaited only briefly, so the connection must stand.
        join::agreed_config(&peer.net, &ticket(1), &[keys().id()])
            .await
            .unwrap();
        let began = Instant::now();
        while join::after_absence(&peer.net, &peer.store, &agreed, None)
            .await
            .unwrap()
            .is_none()
            && base > 0
        {
            assert!(began.elapsed() < Duration::from_secs(300));
        }
        assert_eq!(peer.store.base().unwrap(), Round(base));
        assert!(
            peer.store.record(Round(last)).unwrap().is_some(),
            "an archive deletes nothing"
        );
        if base > 0 {
            assert_eq!(notes(&peer.store, last), replayed_notes(last));
        }
        assert_eq!(peer.join(TIP).await, base);
        // A failed change of branch deletes nothing.
        peer.is_refused(&of_other_branch(TIP - 5)).await;
        assert_eq!(peer.base(), base);
        assert!(peer.store.record(Round(last)).unwrap().is_some());
    }
    // A quarter of the weight cannot vouch for a state, even if it is all the weight of the others.
    {
        let large = Peer::joiner(&founder, 14, true).await;
        let mut config = run();
        let mut second = config.genesis[0].clone();
        second.id = large.net.id();
        second.weight = 3;
        config.genesis.push(second);
        config.genesis.sort();
        let mut own = state(255).clone();
        own.ledger = ChainState::genesis(&config).ledger;

        own.votes = ChainState::genesis(&config).votes;
        append(&large.store, 1..=255, &own);
        join::agreed_config(&large.net, &ticket(1), &[keys().id()])
            .await
            .unwrap();
        let returned = join::after_absence(&large.net, &large.store, &agreed, None).await;
        assert_eq!(returned.unwrap(), None);
    }

    // Nobody has the first records, so an archive begins at a state too, but only at its ticket's.
    assert_eq!(
        Peer::joiner(&founder, 10, false).await.join(1300).await,
        1300 - lookback
    );
    Peer::joiner(&founder, 13, false).await.is_refused(&ticket(100)).await;
    assert_eq!(Peer::joiner(&founder, 11, true).await.join(100).await, TIP - lookback);
}
