//! Honest steps and audits are paid although members regroup, hand over or sign off.

use super::bench::Bench;
use super::leaving::{self, chain, leave, weighted};
use super::*;
use crate::notice::Notice;
use crate::protocol::State;
use crate::protocol::event::Event;
use crate::types::*;

/// A run with rounds of three seconds whose founders have these weights for good, and audit all work.
fn audited(weights: &[u32]) -> Bench {
    let (scenario, mut config) = weighted(0, weights);
    config.membership.weight_delay = 1000;
    (config.verification.audit_permille, config.verification.verdict_rounds) = (1000, 8);
    (config.timing.train_secs, config.timing.collect_secs) = (3.0, 8.0);
    Bench::of(scenario, config, 3 * SECOND)
}

fn state(bench: &Bench, peer: usize) -> &State {
    bench.peers[peer].state.as_ref().unwrap()
}

#[track_caller]
fn play(bench: &mut Bench, peer: usize, rounds: u64) {
    let goal = Round(bench.round(peer).0 + rounds);
    assert!(bench.until(300, |bench| bench.round(peer) >= goal), "{}", bench.tell());
}

fn verdicts(bench: &Bench, peer: usize) -> impl Iterator<Item = &SignedVerdict> {
    bench.peers[peer].records.iter().flat_map(|one| &one.record.verdicts)
}

/// Lets the peer 1 of two crash. Returns the matches that no record had when the peer 0 went on alone.
fn regroup(bench: &mut Bench) -> Vec<Verdict> {
    play(bench, 0, 6);
    bench.crash(1);
    assert!(bench.until(300, |bench| bench.branch(0) != 0));
    let mut found = state(bench, 0).own_matches().clone();
    found.retain(|own| verdicts(bench, 0).all(|one| one.verdict != *own));
    assert!(found.len() >= 3, "{found:?}");
    found
}

#[test]
fn withheld_matches_are_paid_after_a_regroup() {
    let mut bench = audited(&[1, 1]);
    let withheld = regroup(&mut bench);
    let audited = bench.peers[1].keys.id();
    let proofs = |bench: &Bench| chain(bench, 0).ledger.get(&audited).unwrap().proofs;
    let before = proofs(&bench);
    play(&mut bench, 0, 8);
    // The chain counts a proof where it pays the auditor.
    assert!(proofs(&bench) >= before + withheld.len() as u32);
    for own in withheld {
        assert!(verdicts(&bench, 0).any(|one| one.verdict == own), "{:?}", own.slot);
    }
}

/// A laptop is closed, and its owner stops the peer right after opening it.
#[test]
fn a_removed_member_that_signs_off_before_it_has_joined_again_is_paid_for_its_matches() {
    // The others regroup in the first run, and evict the member in the second.
    for weights in [[1, 1], [4, 1]] {
        let mut bench = audited(&weights);
        play(&mut bench, 0, 6);
        let me = bench.peers[1].keys.id();
        bench.groups = vec![[0].into(), [1].into()];
        let found = state(&bench, 1).own_matches().clone();
        assert!(bench.until(300, |bench| chain(bench, 0).members.is_former(&me)));
        let is_recorded = |bench: &Bench, own: &Verdict| verdicts(bench, 0).any(|one| one.verdict == *own);
        let newest = found.last().unwrap();
        assert!(!is_recorded(&bench, newest));

        bench.groups = vec![[0, 1].into()];
        bench.event(1, Event::Leave);
        bench.until(1, |_| false);
        bench.crash(1);
        play(&mut bench, 0, 8);
        assert!(is_recorded(&bench, newest), "{weights:?}: {}", bench.tell());
    }
}

#[test]
fn the_matches_of_a_leaver_are_paid_although_the_last_voter_restarts() {
    let mut bench = audited(&[4, 1]);
    play(&mut bench, 0, 6);
    leave(&mut bench, &[1]);
    let left = state(&bench, 0).pooled_matches();
    assert!(!left.is_empty());
    let recorded = verdicts(&bench, 0).find(|one| one.auditor == left[0].auditor).unwrap();
    let stored = [left.clone(), vec![recorded.clone()]].concat();

    bench.crash(0);
    bench.start(0, true);
    assert_eq!(state(&bench, 0).pooled_matches(), []);
    let restarted = &mut bench.peers[0].state;
    *restarted = restarted.take().map(|state| state.recalling_pooled(stored));
    assert_eq!(state(&bench, 0).pooled_matches(), left, "an outdated match is dropped");
    play(&mut bench, 0, 8);
    for signed in left {
        assert!(
            verdicts(&bench, 0).any(|one| *one == signed),
            "{:?}",
            signed.verdict.slot
        );
    }
}

#[test]
fn a_round_from_before_a_regroup_takes_no_dispute() {
    let mut bench = audited(&[1, 1]);
    let mut accusation = regroup(&mut bench).pop().unwrap();
    (accusation.finding, accusation.replay_proof) = (Finding::NotOpened, None);
    accusation.slot.branch = bench.branch(0);
    bench.event(0, Event::Audited(accusation.clone()));
    assert!(bench.until(60, |bench| verdicts(bench, 0).any(|one| one.verdict == accusation)));
    assert_eq!(chain(&bench, 0).audits.disputes(), []);
}

#[test]
fn matches_on_a_discarded_branch_are_dropped() {
    // The first two peers have worked on both branches.
    let [mut bench, winner] = [2, 3].map(|survivors| {
        let mut bench = audited(&[1; 5]);
        play(&mut bench, 0, 4);
        bench.until(1, |_| false);
        (survivors..5).for_each(|peer| bench.crash(peer));
        play(&mut bench, 0, 3);
        bench
    });
    let lost = bench.branch(0);
    assert!(state(&bench, 0).own_matches().iter().any(|own| own.slot.branch == lost));
    let (from, records) = (winner.peers[2].keys.id(), winner.peers[0].records.clone());
    bench.event(0, Event::Records { from, records });
    assert_eq!(bench.branch(0), winner.branch(0));
    // A leaver sends all verdicts that it still has.
    bench.event(0, Event::Leave);
    let is_refused = |notice: &Notice| matches!(notice, Notice::Rejected { kind: "verdict", .. });
    assert!(!bench.peers[0].notices.iter().any(is_refused), "{}", bench.tell());
}

#[test]
fn a_hand_over_counts_every_round_that_the_stayers_have_begun() {
    for weights in [&[1, 1][..], &[40, 20, 20, 20], &[95, 5]] {
        for finish_secs in [1, 15] {
            let mut bench = leaving::bench(0, weights);
            bench.finish_time = finish_secs * SECOND;
            assert!(leave(&mut bench, &[0]) <= finish_secs + 5);
            bench.until(5, |_| false);
            for peer in &bench.peers[1..] {
                assert_eq!(peer.records.len(), 2, "{weights:?}");
                let counted = &peer.records[0].record.contributions;
                assert!(counted.iter().any(|one| one.member == peer.keys.id()), "{weights:?}");
                let trained = Vec::from_iter(peer.tasks.iter().map(|task| task.round.0));
                assert_eq!(trained, [1, 3], "{weights:?}");
            }
        }
    }
}

#[test]
fn a_hand_over_does_not_wait_long_for_a_member_that_delivers_nothing() {
    let mut bench = leaving::bench(0, &[1, 1]);
    bench.finish_time = 600 * SECOND;
    assert!((20..30).contains(&leave(&mut bench, &[0])));
}

#[test]
fn a_short_round_costs_the_stayers_no_more_speed_than_a_missed_one() {
    let mut bench = leaving::bench(0, &[40, 20, 20, 20]);
    bench.crash(3);
    bench.event(0, Event::Leave);
    play(&mut bench, 1, 1);
    assert_eq!(bench.peers[1].records[0].record.contributions.len(), 2);
    let speed = |peer: usize| chain(&bench, 1).member(&bench.peers[peer].keys.id()).unwrap().speed;
    assert!(speed(1) >= speed(3), "{} and {}", speed(1), speed(3));
}

#[test]
fn a_hand_over_counts_the_stayers_with_slices_and_without() {
    for scale in ["", "scale.slices_from = 1\nscale.slices = 4\nscale.sum_bytes = 100_000"] {
        let (conditions, scenario) = read(&format!(
            "rounds = 5\nlimit_secs = 1e4\nbatch_secs = 5.0\ntiming.train_secs = 100.0\ntiming.collect_secs = 125.0\n\
             faults = [{{ at_secs = 12.0, peers = [2, 3], kind = \"leave\" }}]\n{scale}"
        ));
        let records = played(&conditions, &scenario).records;
        let first = &records[0].record;
        assert_eq!(first.sums().is_empty(), scale.is_empty());
        for peer in 0..2 {
            let own = first.work().find(|one| one.member == scenario.keys(peer).id());
            let batches = own.map(|one| one.commit.tokens / scenario.config().data.batch_tokens());
            assert_eq!(batches, Some(3), "{scale}");
        }
    }
}

#[test]
fn a_leaver_is_paid_for_an_audit_that_ends_after_its_hand_over() {
    let mut bench = audited(&[1, 1]);
    bench.audit_time = 5 * SECOND;
    play(&mut bench, 0, 1);
    bench.event(0, Event::Leave);
    let me = bench.peers[0].keys.id();
    assert!(bench.until(4, |bench| chain(bench, 1).members.has_left(&me)));
    let may_stop =
        |bench: &Bench| !state(bench, 0).is_handing_over() && !state(bench, 0).awaits_audits(bench.now, false);
    assert!(bench.until(10, may_stop));
    bench.crash(0);
    play(&mut bench, 1, 8);
    assert!(verdicts(&bench, 1).any(|one| one.auditor == me), "{}", bench.tell());
}

#[test]
fn a_leaver_waits_for_the_auditor_of_an_update_that_arrived_late() {
    let mut bench = leaving::bench(0, &[1; 3]);
    bench.fetch_time = 20 * SECOND;
    bench.until(596, |_| false);
    bench.event(0, Event::Leave);
    play(&mut bench, 0, 1);
    assert_eq!(bench.peers[0].records[0].record.contributions.len(), 3);
    let stays = |secs: u64| state(&bench, 0).awaits_audits(bench.now + secs * SECOND, true);
    assert!(stays(5) && !stays(6));
}
