//! Late audits (R47).

use super::*;
use crate::chain::border::attestations_entry;
use crate::chain::late_audits::{Attestation, Progress, SignedAttestation};
use crate::chain::receipts::{Excerpt, Receipt};

pub(super) const ALL: [usize; 4] = [0, 1, 2, 3];

/// Four friends, of which the last one has worked alone.
pub(super) fn after_a_night(set: &[(&str, &str)]) -> Swarm {
    let mut swarm = friends(set);
    swarm.keep(&[3], Exit::SignOff);
    swarm.play(40);
    swarm
}

fn sign(swarm: &Swarm, auditor: usize, progress: Progress) -> SignedAttestation {
    sign_with(swarm, auditor, progress, None)
}

fn sign_with(swarm: &Swarm, auditor: usize, progress: Progress, receipt: Option<Receipt>) -> SignedAttestation {
    let parent = swarm.chain.agreed.record;
    let attestation = Attestation {
        parent,
        progress,
        receipt,
    };
    SignedAttestation {
        auditor: swarm.id(auditor),
        attestation,
        signature: swarm.keys[auditor]
            .sign(&attestation.body(swarm.chain.agreed.run))
            .signature,
    }
}

fn decide(swarm: &mut Swarm, mut all: Vec<SignedAttestation>) -> bool {
    all.sort_by_key(|one| one.auditor);
    swarm
        .decide(vec![attestations_entry(swarm.chain.agreed.run, &all).unwrap()])
        .is_ok()
}

pub(super) fn attest(swarm: &mut Swarm, auditor: usize, progress: Progress) -> bool {
    let signed = sign(swarm, auditor, progress);
    decide(swarm, vec![signed])
}

pub(super) fn whole_match(swarm: &Swarm, member: usize) -> Progress {
    let member = swarm.id(member);
    Progress::MatchedUntil(member, swarm.chain.unwitnessed().span(&member).unwrap().last)
}

#[test]
fn a_night_is_paid_only_after_a_valid_attestation() {
    let mut swarm = after_a_night(&[]);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(20);
    // The friends have had no votes in their first rounds, so these had no witness either.
    for friend in 0..3 {
        let matched = whole_match(&swarm, friend);
        assert!(attest(&mut swarm, 3, matched));
    }
    let before = final_points(&swarm, 3);
    let matched = whole_match(&swarm, 3);
    let stale = sign(&swarm, 0, matched);
    swarm.play(100);
    assert!(final_points(&swarm, 3) == before && final_points(&swarm, 0) > 5 * before);

    let forged = SignedAttestation {
        auditor: swarm.id(0),
        ..sign(&swarm, 3, matched)
    };
    let early = sign(&swarm, 0, Progress::MatchedUntil(swarm.id(3), Round(1000)));
    for wrong in [stale, forged, early, sign(&swarm, 3, matched)] {
        assert!(!decide(&mut swarm, vec![wrong]));
    }
    assert!(attest(&mut swarm, 0, matched));
    assert!(final_points(&swarm, 3) > final_points(&swarm, 0));
    assert_eq!(swarm.chain.unwitnessed(), Default::default());
}

#[test]
fn small_electors_clear_a_growing_span_as_far_as_a_third_has_matched() {
    let mut swarm = Swarm::new(&[4; 8], 8, |_| ());
    swarm.play(12);
    swarm.keep(&[3], Exit::SignOff);
    swarm.play(40);
    let member = swarm.id(3);
    assert!(attest(&mut swarm, 0, Progress::MatchedUntil(member, Round(30))));
    assert_eq!(swarm.chain.unaudited_from(&member), Some(Round(13)));
    assert!(attest(&mut swarm, 1, Progress::MatchedUntil(member, Round(50))));
    assert_eq!(swarm.chain.unaudited_from(&member), Some(Round(31)));
}

#[test]
fn an_accusation_undoes_a_match_and_a_second_one_convicts() {
    let mut swarm = after_a_night(&[]);
    let member = swarm.id(3);
    let accusation = Progress::FoundFalse(member, Round(20));
    let both = vec![sign(&swarm, 0, accusation), sign(&swarm, 1, whole_match(&swarm, 3))];
    assert!(decide(&mut swarm, both));
    assert_eq!(swarm.chain.unaudited_from(&member), Some(Round(13)));
    assert!(!attest(&mut swarm, 0, accusation));
    swarm.keep(&ALL, Exit::SignOff);
    assert!(attest(&mut swarm, 1, accusation));
    assert_eq!(swarm.chain.member(&member).unwrap().status, MemberStatus::Banned);
    assert_eq!(swarm.chain.unaudited_from(&member), None);
}

#[test]
fn the_end_waits_for_a_quorum_and_for_replays_but_not_for_ever() {
    // This night is too short to hold the end.
    let mut swarm = after_a_night(&[("training.end_tokens", "3328")]);
    assert!(swarm.chain.is_overdue(&swarm.config));
    assert!(!swarm.chain.are_late_audits_urgent(&swarm.config));
    swarm.keep(&ALL, Exit::SignOff);
    let mut unaudited = swarm.clone();
    unaudited.play(3);
    assert!(unaudited.chain.are_late_audits_urgent(&swarm.config));
    for _ in 0..100 {
        assert!(attest(&mut swarm, 0, Progress::Replaying));
        assert!(swarm.chain.phase(&swarm.config) == Phase::Waiting && !swarm.chain.is_overdue(&swarm.config));
    }
    let mut audited = swarm.clone();
    assert!(attest(&mut audited, 1, whole_match(&swarm, 3)));
    audited.play(12);
    assert!(audited.chain.has_ended_for_good(&swarm.config));
    assert!(final_points(&audited, 3) >= final_points(&audited, 0) * 4 / 3);

    assert!((0..40).any(|_| !attest(&mut swarm, 0, Progress::Replaying)));
    swarm.play(12);
    assert!(swarm.chain.has_ended_for_good(&swarm.config));
    assert_eq!(final_points(&swarm, 3), final_points(&swarm, 0));
}

#[test]
fn work_that_stays_hidden_expires_unpaid() {
    let mut swarm = after_a_night(&[]);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(8);
    // Longer leaps would leave the rounds without witnesses.
    while swarm.chain.agreed.round < Round(8640) {
        swarm.chain.agreed.round = Round(8639.min(swarm.chain.agreed.round.0 + 15));
        swarm.play(1);
    }
    swarm.play(52);
    let unpaid = |swarm: &Swarm| swarm.chain.ledger.get(&swarm.id(3)).unwrap().unpaid;
    assert_eq!(unpaid(&swarm), 0);
    swarm.play(60);
    assert!(unpaid(&swarm) >= 40 * 64 && final_points(&swarm, 3) <= final_points(&swarm, 0) * 103 / 100);
    assert_eq!(swarm.chain.unwitnessed(), Default::default());
}

#[test]
fn fast_rounds_of_a_lone_member_let_no_work_expire() {
    let mut swarm = after_a_night(&[("training.steering.absence_secs", "600")]);
    swarm.keep(&[2], Exit::SignOff);
    swarm.play(1200);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(1000);
    assert_eq!(swarm.chain.unaudited_from(&swarm.id(3)), Some(Round(13)));
    assert_eq!(swarm.chain.ledger.get(&swarm.id(3)).unwrap().unpaid, 0);
}

#[test]
fn work_that_the_only_witness_calls_false_awaits_late_audits_and_adds_no_weight() {
    let mut swarm = friends(&[]);
    swarm.keep(&[2, 3], Exit::SignOff);
    swarm.play(4);
    let accused = swarm.id(3);
    assert_eq!(swarm.chain.unaudited_from(&accused), None);
    swarm.liars = vec![2];
    swarm.play(200);
    assert!(swarm.chain.unaudited_from(&accused).is_some());
    swarm.liars.clear();
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(12);
    let electors = swarm.chain.electors().unwrap();
    assert!(!electors.honest(electors.weight_of(&accused)));
}

#[test]
fn the_end_pays_the_witnessed_work_after_an_unaudited_night() {
    let mut swarm = after_a_night(&[("training.end_tokens", "32000")]);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(4);
    let before = final_points(&swarm, 3);
    swarm.play(200);
    assert!(swarm.chain.has_ended_for_good(&swarm.config));
    assert!((5 * before..=final_points(&swarm, 0) * 11 / 10).contains(&final_points(&swarm, 3)));
}

#[test]
fn a_founder_that_votes_without_training_is_a_witness() {
    let mut swarm = Swarm::new(&[16, 1], 2, |_| ());
    swarm.play(4);
    swarm.present = vec![1];
    swarm.play(1);
    assert_eq!(swarm.chain.unaudited_from(&swarm.id(1)), None);
}

#[test]
fn a_hidden_gap_that_outlasts_the_kept_rounds_expires_whole() {
    let mut swarm = after_a_night(&[("training.steering.absence_secs", "600")]);
    swarm.play(1200);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(1);
    let claimed = swarm.chain.ledger.get(&swarm.id(3)).unwrap().provisional_points();
    swarm.play(1024 + 1300);
    assert_eq!(swarm.chain.unaudited_from(&swarm.id(3)), None);
    assert!(claimed > 1200 * 64 && swarm.chain.ledger.get(&swarm.id(3)).unwrap().unpaid >= claimed);
}

#[test]
fn an_accusation_against_a_heavy_founder_keeps_no_newcomer_out_of_the_electorate() {
    let mut swarm = Swarm::new(&[16, 1, 1], 2, |_| ());
    swarm.play(4);
    swarm.liars = vec![1];
    swarm.play(20);
    swarm.keep(&[0, 1, 2], Exit::SignOff);
    swarm.play(20);
    assert!(swarm.chain.is_elector(&swarm.id(2)));
}

#[test]
fn late_auditors_share_the_bounty_of_one_honest_sample() {
    let mut swarm = Swarm::new(&[4; 8], 8, |_| ());
    swarm.play(12);
    swarm.keep(&[3], Exit::SignOff);
    swarm.play(40);
    let points = |swarm: &Swarm, member: usize| {
        final_points(swarm, member) + swarm.chain.ledger.get(&swarm.id(member)).unwrap().provisional_points()
    };
    let before = points(&swarm, 0);
    let round_tokens = 4 * swarm.config.data.batch_tokens();
    let claim = |swarm: &mut Swarm, auditor: usize, signer: usize, first: u64, until: u64, rounds: u64| {
        let replayed = [Excerpt::new(Round(first), rounds * round_tokens, &Trace::default())];
        let run = swarm.chain.agreed.run;
        let receipt = Receipt::sign(&swarm.keys[signer], run, swarm.id(auditor), Round(until), &replayed);
        let matched = Progress::MatchedUntil(swarm.id(3), Round(until));
        let signed = sign_with(swarm, auditor, matched, Some(receipt));
        decide(swarm, vec![signed])
    };
    assert!(
        !claim(&mut swarm, 0, 0, 13, 30, 4),
        "the auditor has signed its own receipt"
    );
    assert!(claim(&mut swarm, 0, 3, 13, 30, 1000));
    assert_eq!(points(&swarm, 0), before, "an accomplice alone earns nothing");

    let mut expected = swarm.clone();
    let pay = swarm.chain.pay(&swarm.config);
    expected
        .chain
        .ledger
        .bounty_by(pay, swarm.id(0), Round(54), 2 * round_tokens);
    assert!(points(&expected, 0) > before);
    assert!(claim(&mut swarm, 1, 3, 13, 30, 4));
    // These receipts name rounds that are paid.
    assert!(claim(&mut swarm, 0, 3, 13, 40, 4) && claim(&mut swarm, 1, 3, 13, 40, 4));
    assert_eq!([points(&swarm, 0), points(&swarm, 1)], [points(&expected, 0); 2]);

    let last = swarm.chain.agreed.round.0;
    assert!(claim(&mut swarm, 0, 3, 41, last, 1));
    assert_eq!(points(&swarm, 0), points(&expected, 0));
}

#[test]
fn the_end_waits_for_the_author_of_a_night_until_it_returns_or_lapses() {
    let round_tokens = 4 * friends(&[]).config.data.batch_tokens();
    let mut swarm = after_a_night(&[("training.end_tokens", &(200 * round_tokens).to_string())]);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(10);
    swarm.keep(&[0, 1, 2], Exit::SignOff);
    swarm.play(100);
    assert!(swarm.chain.is_overdue(&swarm.config));
    assert_eq!(swarm.chain.awaited_electors(&swarm.config), [swarm.id(3)]);
    assert!(swarm.chain.are_late_audits_urgent(&swarm.config));

    let mut lapsed = swarm.clone();
    lapsed
        .decide(vec![lapse_entry(swarm.chain.agreed.run, Round(100))])
        .unwrap();
    lapsed.play(60);
    assert!(lapsed.chain.has_ended_for_good(&swarm.config));

    swarm.keep(&ALL, Exit::SignOff);
    let matched = whole_match(&swarm, 3);
    assert!(attest(&mut swarm, 0, matched));
    swarm.play(60);
    assert!(swarm.chain.has_ended_for_good(&swarm.config));
    assert!(final_points(&swarm, 3) > 2 * final_points(&lapsed, 3));
}

#[test]
fn voters_that_decide_a_round_without_training_are_its_witnesses_for_a_while() {
    let mut swarm = friends(&[]);
    swarm.present = vec![3];
    swarm.decide(Vec::new()).unwrap();
    assert_eq!(swarm.last_record.as_ref().unwrap().work().count(), 1);
    assert_eq!(swarm.chain.unaudited_from(&swarm.id(3)), None);
    for _ in 0..17 {
        swarm.decide(Vec::new()).unwrap();
    }
    assert!(swarm.chain.unaudited_from(&swarm.id(3)).is_some());
}

#[test]
fn a_founder_that_has_long_only_voted_is_no_witness_of_work() {
    let mut swarm = Swarm::new(&[16, 1], 2, |_| ());
    swarm.play(4);
    swarm.present.clear();
    swarm.play(20);
    swarm.present = vec![1];
    swarm.play(1);
    assert!(swarm.chain.unaudited_from(&swarm.id(1)).is_some());
}
