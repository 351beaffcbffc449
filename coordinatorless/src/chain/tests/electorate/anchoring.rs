//! Anchored votes, and appeals (R49).

use super::*;
use crate::chain::border::appeals_entry;
use crate::chain::electorate::appeals::Appeal;

const CHEAT: usize = 3;
const ALL: [usize; 4] = [0, 1, 2, CHEAT];

/// Three friends and a member with a thirteenth of the work, after so many rounds together.
fn with_small_cheat(rounds: usize) -> Swarm {
    let mut swarm = Swarm::new(&[4, 4, 4, 1], 4, |config| config.rewards.nominal_round_secs = 60);
    swarm.play(rounds);
    swarm
}

fn has_veto(swarm: &Swarm) -> bool {
    let voters = swarm.chain.voters();
    3 * voters.weight_of(&swarm.id(CHEAT)) >= voters.total()
}

/// Plays rounds that the cheat stretches whenever it has a veto, and returns its percentage of the electorate.
fn stretch(swarm: &mut Swarm) -> u64 {
    for _ in 0..150 {
        swarm.batches[CHEAT] = if has_veto(swarm) { 32 } else { 1 };
        swarm.play(1);
    }
    let electors = swarm.chain.electors().unwrap();
    100 * electors.weight_of(&swarm.id(CHEAT)) / electors.total()
}

fn appeal(swarm: &Swarm, member: usize, signer: usize) -> Change {
    let run = swarm.chain.agreed.run;
    let last_seen = swarm.chain.last_attended_by(&swarm.id(member)).unwrap();
    let appeal = Appeal {
        elector: swarm.id(member),
        last_seen,
        signature: swarm.keys[signer].sign(&Appeal::body(run, last_seen)).signature,
    };
    appeals_entry(run, &vec![appeal]).unwrap()
}

#[test]
fn a_small_member_keeps_no_veto_from_its_night_alone() {
    for (day, exit) in [(30, Exit::SignOff), (30, Exit::Crash), (200, Exit::SignOff)] {
        for returning in [&ALL[..], &ALL[1..]] {
            let mut swarm = with_small_cheat(day);
            swarm.keep(&[CHEAT], exit);
            swarm.batches[CHEAT] = 32;
            swarm.play(20);
            swarm.keep(returning, exit);
            assert!(has_veto(&swarm), "the others may still be downloading the model");
            let percent = stretch(&mut swarm);
            swarm.present = ALL.to_vec();
            assert!(percent.max(stretch(&mut swarm)) <= 11, "{day} {exit:?} {returning:?}");
        }
    }
}

#[test]
fn a_small_member_keeps_no_veto_from_a_rented_machine() {
    let mut swarm = with_small_cheat(200);
    swarm.batches[CHEAT] = 32;
    swarm.play(8);
    assert!(stretch(&mut swarm) <= 14);
}

#[test]
fn a_strong_newcomer_earns_its_votes_with_its_weight() {
    let mut swarm = Swarm::new(&[1, 1, 1, 9], 3, |config| config.verification.audit_permille = 0);
    swarm.play(200);
    swarm.present = ALL.to_vec();
    swarm.play(15);
    assert!(!has_veto(&swarm));
    swarm.play(100);
    assert!(has_veto(&swarm));
}

#[test]
fn an_appeal_admits_its_elector_and_ends_the_veto() {
    let mut swarm = with_small_cheat(30);
    swarm.keep(&[CHEAT], Exit::SignOff);
    assert!(swarm.decide(vec![appeal(&swarm, 0, 0)]).is_err(), "too early");
    swarm.play(20);
    assert!(swarm.decide(vec![appeal(&swarm, 0, CHEAT)]).is_err(), "forged");
    let entry = appeal(&swarm, 0, 0);
    swarm.decide(vec![entry.clone()]).unwrap();
    assert!(swarm.chain.is_active(&swarm.id(0)) && !has_veto(&swarm));
    swarm.play(20);
    assert!(swarm.decide(vec![entry]).is_err(), "used already");
}

#[test]
fn an_appeal_displaces_a_lighter_member_of_a_full_run() {
    const UPDATE_BYTES: u64 = 1 << 30;
    let places = crate::chain::limits::max_members(UPDATE_BYTES);
    let mut batches = vec![1; places + 1];
    batches[..4].fill(40);
    let mut swarm = Swarm::new(&batches, 4, |config| {
        config.storage.max_contribution_bytes = UPDATE_BYTES
    });
    swarm.play(30);
    swarm.keep(&[1, 2, 3], Exit::SignOff);
    swarm.play(8);
    for newcomer in 4..=places {
        swarm.present.push(newcomer);
        swarm.play(1);
    }
    assert_eq!(swarm.chain.active().count(), places);
    swarm.decide(vec![appeal(&swarm, 0, 0)]).unwrap();
    assert!(ALL.iter().all(|member| swarm.chain.is_active(&swarm.id(*member))));
    assert_eq!(swarm.chain.active().count(), places);
}

/// The cheat's percentage of the electorate, once all members have come back for a census.
fn share_after_return(swarm: &mut Swarm) -> u64 {
    swarm.batches = vec![4, 4, 4, 1];
    swarm.protesters.clear();
    swarm.present = ALL.to_vec();
    swarm.play(6);
    let electors = swarm.chain.electors().unwrap();
    100 * electors.weight_of(&swarm.id(CHEAT)) / electors.total()
}

#[test]
fn electors_that_are_counted_and_evicted_at_once_are_no_witnesses() {
    let mut swarm = Swarm::new(&[4, 4, 4, 1], 4, |config| config.membership.weight_window = 16);
    swarm.play(30);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.batches[CHEAT] = 32;
    swarm.play(20);
    for _ in 0..30 {
        swarm.keep(&[0, 1, CHEAT], Exit::SignOff);
        swarm.present = vec![CHEAT];
        swarm.play(swarm.config.membership.evict_after_rounds as usize);
        swarm.present = vec![0, 1, CHEAT];
        swarm
            .decide(vec![Change::Evict(swarm.id(0)), Change::Evict(swarm.id(1))])
            .unwrap();
        assert!(swarm.chain.unwitnessed().gaps.contains(swarm.chain.agreed.round));
        swarm.present = vec![CHEAT];
    }
    assert!(share_after_return(&mut swarm) <= 8);
}

#[test]
fn many_tiny_rounds_do_not_wear_the_weight_of_sleepers_away() {
    let mut swarm = Swarm::new(&[40, 40, 40, 20], 4, |config| config.rewards.nominal_round_secs = 3600);
    swarm.play(100);
    swarm.keep(&[2, CHEAT], Exit::SignOff);
    swarm.batches = vec![1; 4];
    swarm.play(100);
    assert!(share_after_return(&mut swarm) <= 18);
}

#[test]
fn nights_give_no_weight_while_the_sleepers_protest() {
    let mut swarm = with_small_cheat(30);
    swarm.protesters = vec![0, 1];
    swarm.play(1);
    swarm.keep(&[2, CHEAT], Exit::SignOff);
    swarm.play(300);
    assert!(share_after_return(&mut swarm) <= 8);
}

#[test]
fn an_appeal_overrules_an_eviction_but_not_a_sign_off() {
    let mut swarm = with_small_cheat(30);
    swarm.present = vec![1, 2, CHEAT];
    swarm.play(10);
    let entry = appeal(&swarm, 0, 0);
    let mut evicted = swarm.clone();
    evicted.decide(vec![entry.clone(), Change::Evict(swarm.id(0))]).unwrap();
    assert!(evicted.chain.is_active(&swarm.id(0)));
    swarm.present = ALL.to_vec();
    swarm.keep(&[1, 2, CHEAT], Exit::SignOff);
    swarm.play(10);
    assert!(swarm.decide(vec![entry]).is_err());
}

#[test]
fn an_elector_that_only_appeals_is_no_witness() {
    let mut swarm = with_small_cheat(30);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(20);
    swarm.decide(vec![appeal(&swarm, 0, 0)]).unwrap();
    swarm.play(2);
    assert!(swarm.chain.unwitnessed().gaps.contains(swarm.chain.agreed.round));
}
