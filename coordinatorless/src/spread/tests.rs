//! One client with neighbours that misbehave, and one provider with such clients. `sim::tests::spreading` has whole runs.
#![allow(clippy::unwrap_used)]

use super::*;

const ME: PeerId = PeerId([0; 32]);
const AUTHOR: PeerId = PeerId([100; 32]);
const HOLDER: PeerId = PeerId([101; 32]);
/// Two shards of this length are on their way from a provider at once.
const LEN: u64 = 3 << 20;

fn id(number: u8) -> PeerId {
    PeerId([number; 32])
}

/// A member of 20, whose providers and clients are `id(1)` to `id(8)`.
fn member() -> Spread {
    let (mut spread, neighbours) = (Spread::new(ME, [7; 32]), (1..=8).map(id).collect::<Vec<_>>());
    (spread.members, spread.voters, spread.limit) = (20, 20, 8 * LEN);
    spread.supply.start_round(&neighbours, Round(0));
    spread.demand.start_round(neighbours);
    spread
}

fn commit(shards: u8) -> Commit {
    Commit {
        slot: Slot::default(),
        parent: Hash::default(),
        model_root: Hash::default(),
        blob: Hash::of(b"blob"),
        shards: (0..shards).map(|at| Hash::of(&[at])).collect(),
        len: u64::from(shards) * LEN,
        tokens: 1,
        loss_micros: 1,
        trace_root: Hash::default(),
        accumulator_before: Hash::default(),
        accumulator_after: Hash::default(),
        statement_signature: None,
    }
}

fn note(kind: Kind, shards: &[Hash]) -> Note {
    Note(shards.iter().map(|shard| (kind, tag(shard))).collect())
}

fn pulls(spread: &mut Spread, now: Micros) -> Vec<(Hash, PeerId)> {
    let pull = |action| match action {
        Action::Pull { shard, from } => Some((shard, from)),
        _ => None,
    };
    spread.actions(now).into_iter().filter_map(pull).collect()
}

/// The receivers and tags of all entries of this kind that are due.
fn told(spread: &mut Spread, now: Micros, kind: Kind) -> Vec<(PeerId, Tag)> {
    let mut all = Vec::new();
    for action in spread.actions(now) {
        if let Action::Send(to, note) = action {
            all.extend(note.0.iter().filter(|entry| entry.0 == kind).map(|entry| (to, entry.1)));
        }
    }
    all
}

/// Offers shards, and returns the number of pulls that begin.
fn offer(spread: &mut Spread, now: Micros, from: u8, shards: &[Hash]) -> usize {
    spread.on_note(now, id(from), &note(Kind::Offer, shards));
    pulls(spread, now).len()
}

#[test]
fn every_member_is_the_provider_of_exactly_its_clients() {
    for len in [1, 2, 5, 9, 10, 64] {
        let draw = |me: &PeerId| Neighbours::draw(&[3; 32], (0..len).map(id), me);
        for me in (0..len).map(id) {
            let Neighbours { providers, clients } = draw(&me);
            let distinct: BTreeSet<_> = providers.iter().filter(|other| **other != me).collect();
            assert_eq!(
                (distinct.len(), clients.len()),
                (8.min(usize::from(len) - 1), providers.len())
            );
            assert!(providers.iter().all(|provider| draw(provider).clients.contains(&me)));
        }
        assert_eq!(draw(&AUTHOR), Neighbours::default());
    }
    let with_seed = |seed| Neighbours::draw(&[seed; 32], (0..64).map(id), &ME);
    assert_ne!(with_seed(1), with_seed(2));
}

#[test]
fn notes_read_back_and_other_frames_are_no_notes() {
    let kinds = [
        Kind::Summary,
        Kind::Offer,
        Kind::Want,
        Kind::Skip,
        Kind::Done,
        Kind::Busy,
    ];
    let all = Note(kinds.into_iter().zip(u64::MAX - 6..).collect());
    let frame = all.to_frame();
    assert_eq!(Note::from_frame(&frame), Some(all.clone()));
    assert_eq!(Note::from_frame(&[&frame[..], &[200; 9]].concat()), Some(all));
    for other in [&frame[..frame.len() - 1], &frame[1..], &[]] {
        assert_eq!(Note::from_frame(other), None);
    }
}

#[test]
fn a_provider_that_stalls_holds_one_shard_up_and_only_once() {
    let (mut spread, commit) = (member(), commit(3));
    assert_eq!(spread.want(0, AUTHOR, &commit, &[]), None);
    let (first, second, overdue) = (&commit.shards[..1], &commit.shards[1..2], patience(LEN));
    assert_eq!(offer(&mut spread, 0, 9, first), 0, "no provider");
    assert_eq!(offer(&mut spread, 0, 1, &commit.shards), 1);
    assert_eq!(offer(&mut spread, overdue - 1, 2, first), 0);
    spread.tick(overdue);
    assert!(told(&mut spread, overdue, Kind::Want).contains(&(id(2), tag(&first[0]))));
    assert_eq!(offer(&mut spread, overdue, 2, first), 1);
    assert_eq!(offer(&mut spread, overdue, 1, first), 0);
    assert_eq!(offer(&mut spread, overdue, 1, second), 1);
    assert_eq!(
        offer(&mut spread, overdue, 3, second),
        1,
        "a suspect is replaced at once"
    );
}

#[test]
fn a_provider_that_lacks_what_it_offers_cannot_keep_others_from_sending_it() {
    let (mut spread, commit) = (member(), commit(1));
    spread.want(0, AUTHOR, &commit, &[]);
    assert_eq!(offer(&mut spread, 0, 1, &commit.shards), 1);
    spread.on_pulled(1, &commit.shards[0], id(1), None);
    assert_eq!(offer(&mut spread, 2, 1, &commit.shards), 1);
    assert_eq!(offer(&mut spread, 3, 2, &commit.shards), 1);
    spread.on_pulled(4, &commit.shards[0], id(2), Some(LEN));
    assert!(
        spread
            .actions(4)
            .contains(&Action::Ended(commit.blob, Outcome::Arrived))
    );
    assert_eq!(spread.want(5, AUTHOR, &commit, &[]), Some(Outcome::Arrived));
}

#[test]
fn with_silent_providers_a_member_turns_to_holders_and_later_to_the_author() {
    let first_pull = |holders: &[PeerId]| {
        let mut spread = member();
        spread.want(0, AUTHOR, &commit(1), holders);
        let mut seconds = (1..60).map(|secs| secs * SECOND);
        let found = seconds.find_map(|now| {
            spread.tick(now);
            Some((now, pulls(&mut spread, now).first()?.1))
        });
        found.unwrap()
    };
    assert_eq!(first_pull(&[AUTHOR, HOLDER]), (STALLED, HOLDER));
    let (at, from) = first_pull(&[AUTHOR]);
    assert_eq!(from, AUTHOR);
    assert!((patience(LEN)..=patience(LEN) + 11 * SECOND).contains(&at), "{at}");
}

#[test]
fn a_blob_stops_spreading_when_it_is_longer_than_the_run_allows() {
    let (mut spread, commit) = (member(), commit(12));
    spread.want(0, AUTHOR, &commit, &[]);
    for (at, shard) in commit.shards[..9].iter().enumerate() {
        spread.on_pulled(0, shard, id(1), Some(LEN));
        let has_ended = spread.actions(0).contains(&Action::Ended(commit.blob, Outcome::Direct));
        assert_eq!(has_ended, at == 8);
    }
    assert_eq!(spread.want(0, AUTHOR, &commit, &[]), Some(Outcome::Direct));
    assert_eq!(spread.demand.len(), 0);
}

#[test]
fn small_blobs_and_those_of_too_many_shards_do_not_spread() {
    let small = Commit {
        len: 100_000,
        ..commit(1)
    };
    let crumbs = Commit {
        len: LEN,
        ..commit(200)
    };
    for commit in [small, crumbs] {
        assert_eq!(member().want(0, AUTHOR, &commit, &[]), Some(Outcome::Direct));
    }
}

#[test]
fn an_author_offers_each_shard_once_before_any_twice() {
    let (mut spread, commit) = (member(), commit(8));
    commit.shards.iter().for_each(|shard| spread.hold(Round(0), shard, LEN));
    (1..=8).for_each(|client| spread.on_note(0, id(client), &note(Kind::Want, &commit.shards)));
    let mut offers = Vec::new();
    for now in (0..4).map(|step| step * 8 * SECOND) {
        let new = told(&mut spread, now, Kind::Offer);
        assert_eq!(new.len(), 2);
        new.iter()
            .for_each(|(to, tag)| spread.on_note(now + SECOND, *to, &Note(vec![(Kind::Done, *tag)])));
        offers.extend(new);
    }
    let (clients, shards): (BTreeSet<PeerId>, BTreeSet<Tag>) = offers.into_iter().unzip();
    assert_eq!((clients.len(), shards.len()), (8, 8));
}

#[test]
fn clients_that_never_fetch_block_the_line_once_and_strangers_never() {
    let (mut spread, commit) = (member(), commit(8));
    commit.shards.iter().for_each(|shard| spread.hold(Round(0), shard, LEN));
    let mut want = |now, clients: &[u8]| {
        let wants = note(Kind::Want, &commit.shards);
        clients
            .iter()
            .for_each(|client| spread.on_note(now, id(*client), &wants));
        let offers = told(&mut spread, now, Kind::Offer);
        offers.into_iter().map(|(to, _)| to).collect::<Vec<_>>()
    };
    assert_eq!(want(0, &[9, 1, 2]), [id(1), id(2)]);
    assert_eq!(want(1, &[3]), []);
    assert_eq!(want(patience(LEN), &[1, 2]), [id(3)]);
}

#[test]
fn a_summary_repairs_a_lost_note() {
    let (mut client, mut provider, commit) = (member(), member(), commit(1));
    provider.hold(Round(0), &commit.shards[0], LEN);
    client.want(0, AUTHOR, &commit, &[]);
    let _lost = client.actions(0);
    // The first offer is lost too.
    for now in [SECOND, 3 * SECOND] {
        client.tick(now);
        for action in client.actions(now) {
            match action {
                Action::Send(to, note) if to == id(1) => provider.on_note(now, id(2), &note),
                _ => {}
            }
        }
        assert_eq!(told(&mut provider, now, Kind::Offer), [(id(2), tag(&commit.shards[0]))]);
    }
}

#[test]
fn a_client_may_leave_while_it_wants_shards_that_are_forgotten() {
    let (mut spread, commit) = (member(), commit(8));
    commit.shards.iter().for_each(|shard| spread.hold(Round(0), shard, LEN));
    spread.on_note(0, id(1), &note(Kind::Want, &commit.shards));
    spread.supply.start_round(&[id(2)], Round(1));
    assert_eq!(told(&mut spread, 0, Kind::Offer), []);
}

#[test]
fn neither_suspects_nor_a_copied_commit_keep_a_member_from_the_true_author() {
    let (mut spread, commit) = (member(), commit(5));
    spread.want(0, id(50), &commit, &[]);
    spread.want(0, AUTHOR, &commit, &[]);
    for (liar, shard) in (1..=4).zip(commit.shards.chunks(1)) {
        offer(&mut spread, 0, liar, shard);
        spread.on_pulled(0, &shard[0], id(liar), None);
        assert_eq!(offer(&mut spread, 0, liar, shard), 1);
    }
    spread.tick(STALLED);
    assert!(pulls(&mut spread, STALLED).iter().any(|(_, from)| *from == AUTHOR));
}
