//! A run follows the number of its members (R34).

use super::*;
use crate::chain::charter::Charter;
use crate::chain::scale::size_for;

/// A run of equal founders, with the table `[training.scale]`.
fn run_of(members: u8, scale: &str) -> Run {
    let mut run = Run::new();
    run.keys = (1..=members).map(|n| Keys::new([n; 32], SCHEME)).collect();
    run.keys.sort_by_key(Keys::id);
    run.config.genesis = run.keys.iter().map(founder).collect();
    run.config.membership.max_quota = 100;
    let scale: toml::Table = format!("scale = {{ {scale} }}").parse().unwrap();
    run.config.training.extend(scale);
    run.config.validate().unwrap();
    run.chain = ChainState::genesis(&run.config);
    run
}

/// Plays a round in which the first `members` deliver their quotas, but at most `most` batches each.
fn play(run: &mut Run, members: usize, most: u64) {
    let assignment = run.chain.assignment(&run.config);
    let work = |at: usize| run.sign(at, run.commit(at, assignment.quota(&run.keys[at].id()).min(most)));
    let record = run.record_of((0..members).map(work).collect(), Vec::new(), Vec::new());
    run.advance(&record);
}

fn quotas(run: &Run) -> Vec<u64> {
    let assignment = run.chain.assignment(&run.config);
    run.keys.iter().map(|keys| assignment.quota(&keys.id())).collect()
}

#[test]
fn each_member_adds_batches_to_a_round() {
    for (members, scale, expected) in [
        (30, "member_batches = 15", 15),
        (30, "", 2),
        (2, "member_batches = 15", 30),
    ] {
        let mut run = run_of(members, scale);
        (0..8).for_each(|_| play(&mut run, members.into(), 100));
        assert_eq!(
            quotas(&run),
            vec![expected; members.into()],
            "{members} members, {scale}"
        );
    }
}

#[test]
fn members_that_missed_their_first_rounds_soon_get_their_batches() {
    let mut run = run_of(5, "member_batches = 15");
    (0..10).for_each(|_| play(&mut run, 1, 100));
    (0..8).for_each(|_| play(&mut run, 5, 100));
    assert_eq!(quotas(&run)[1..], [15; 4]);
}

#[test]
fn members_on_probation_never_get_half_of_what_the_others_deliver() {
    let mut run = run_of(12, "member_batches = 100");
    (0..8).for_each(|_| play(&mut run, 12, 20));
    run.chain.members.set_probation(true);
    run.chain.members.all_mut()[4..]
        .iter_mut()
        .for_each(|member| member.confirmed_tokens = 0);
    let quotas = quotas(&run);
    assert!(quotas[..4].iter().all(|quota| *quota >= 20), "{quotas:?}");
    assert!(2 * quotas[4..].iter().sum::<u64>() < 4 * 20, "{quotas:?}");
}

#[test]
fn the_size_rises_at_once_and_falls_when_half_are_gone() {
    assert_eq!(
        [0, 4, 5, 7, 9, 13, 48, 49, 1000].map(size_for),
        [4, 4, 6, 8, 12, 16, 48, 64, 1024]
    );
    let mut run = run_of(20, "line_mbit = 20");
    for members in [[4].as_slice(), &[20], &[13; 6], &[5; 6]].concat() {
        play(&mut run, members, 1);
    }
    let sizes: Vec<u64> = (1..=15).map(|round| run.chain.charter.size(Round(round))).collect();
    assert_eq!(sizes, [[4; 2].as_slice(), &[24; 10], &[6; 3]].concat());
    let mut fixed = run_of(20, "member_batches = 15");
    play(&mut fixed, 20, 1);
    assert_eq!(*fixed.chain.charter, Charter::default());
}

#[test]
fn a_charter_forgets_only_sizes_that_are_old_and_many() {
    let size = |round: u64| 4 + round % 5;
    let resize =
        |charter: Charter, round: u64| charter.with_size(Round(round), size(round), Round(round.saturating_sub(300)));
    let [early, late] = [1000, 2000].map(|last| (1..=last).fold(Charter::default(), resize));
    assert!((1700..=2000).all(|round| late.size(Round(round)) == size(round)));
    let bytes = |charter: &Charter| crate::wire::Canonical::to_canonical(charter).len();
    assert_eq!(bytes(&early), bytes(&late));
}
