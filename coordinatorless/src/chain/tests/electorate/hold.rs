//! A lone member finishes the training, and nobody can verify its work (R51).

use super::late_audits::{ALL, after_a_night, attest, whole_match};
use super::*;
use crate::chain::amendments::Amendment;
use crate::chain::late_audits::Progress;

const CHEAT: usize = 3;
const FRIENDS: [usize; 3] = [0, 1, 2];
/// The friends train 3,072 tokens together, in twelve rounds.
const EVENING_TOKENS: u64 = 3072;
const SETTINGS: [(&str, &str); 3] = [
    ("training.end_tokens", "4096"),
    ("storage.snapshot_rounds", "4"),
    ("training.steering.self_repair", "true"),
];

/// Returns a run whose friends are back after the cheat has finished the training. It hides its work from them.
fn morning() -> Swarm {
    let mut swarm = after_a_night(&SETTINGS);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(20);
    swarm
}

fn convict(swarm: &mut Swarm) {
    let accusation = Progress::FoundFalse(swarm.id(CHEAT), Round(20));
    assert!(attest(swarm, 0, accusation) && attest(swarm, 1, accusation));
    assert!(swarm.chain.is_convicted(&swarm.id(CHEAT)));
}

fn rollback(swarm: &Swarm, round: u64, tokens: u64) -> Amendment {
    let mut amendment = swarm.amendment(&[]);
    amendment.restore = Some(Restore::new(Round(round), Hash::default(), 1, tokens));
    amendment
}

fn ends(mut swarm: Swarm) -> bool {
    swarm.play(60);
    swarm.chain.has_ended_for_good(&swarm.config)
}

#[test]
fn hidden_or_false_work_holds_the_end_and_keeps_the_snapshot_before_it() {
    let mut convicted = morning();
    convict(&mut convicted);
    for mut swarm in [morning(), convicted] {
        swarm.play(200);
        assert!(swarm.chain.is_overdue(&swarm.config) && swarm.chain.settles_in(&swarm.config) > Some(Round(200)));
        let held = swarm.chain.held_end(&swarm.config).unwrap();
        assert_eq!(held.unverified_tokens, 4096 - EVENING_TOKENS);
        assert_eq!(held.sound_round, Round(8));
        assert!(swarm.chain.unwitnessed().gaps.iter().any(|gap| gap.base(4) == Round(8)));
    }
}

#[test]
fn a_matching_audit_releases_the_end_and_a_small_share_never_holds_it() {
    let mut audited = morning();
    let matched = whole_match(&audited, CHEAT);
    assert!(attest(&mut audited, 0, matched));
    assert!(ends(audited));

    let mut small = after_a_night(&[("training.end_tokens", "3328")]);
    small.keep(&ALL, Exit::SignOff);
    assert!(small.chain.unaudited_from(&small.id(CHEAT)).is_some() && ends(small));
}

#[test]
fn the_electors_roll_a_false_finish_back_without_the_cheat_and_finish_it_themselves() {
    for is_convicted in [false, true] {
        let mut swarm = morning();
        if is_convicted {
            convict(&mut swarm);
        }
        assert!(swarm.chain.may_propose(&swarm.config, &swarm.id(0)));
        assert!(!swarm.pass(rollback(&swarm, 8, 2048), &[0, CHEAT]));
        assert!(swarm.pass(rollback(&swarm, 8, 2048), &FRIENDS));
        assert_eq!(swarm.chain.phase(&swarm.config), Phase::Training);
        assert_eq!(swarm.chain.settles_in(&swarm.config), None);
        assert!(ends(swarm));
    }
}

#[test]
fn a_portion_passes_only_after_the_decision_about_a_held_end() {
    let mut swarm = morning();
    let portion = |swarm: &Swarm| {
        let portion = format!("{{ manifest = '{}', sequences = 10 }}", Hash::of(b"more"));
        swarm.amendment(&[("training.data.portions.main.2", &portion)])
    };
    assert!(!swarm.pass(portion(&swarm), &ALL));
    assert!(swarm.pass(rollback(&swarm, 8, 2048), &FRIENDS));
    assert!(swarm.pass(portion(&swarm), &ALL));
}

#[test]
fn a_rollback_into_the_false_work_leaves_the_end_held() {
    let mut swarm = morning();
    convict(&mut swarm);
    assert!(swarm.pass(rollback(&swarm, 24, 3840), &FRIENDS));
    swarm.play(60);
    assert!(swarm.chain.held_end(&swarm.config).is_some());
}

#[test]
fn a_held_end_is_released_only_by_the_lapse_of_a_round_after_the_quorum() {
    let mut swarm = morning();
    let since = swarm.chain.held_since().unwrap();
    let run = swarm.chain.agreed.run;
    assert_eq!(swarm.chain.lapse_before(swarm.chain.agreed.round), Some(since));
    assert!(swarm.decide(vec![lapse_entry(run, since.previous())]).is_err());
    swarm.decide(vec![lapse_entry(run, since)]).unwrap();
    assert_eq!(swarm.chain.electors().unwrap().len(), 4);
    assert!(ends(swarm));
}

#[test]
fn further_keys_that_share_the_false_work_hold_the_end_together() {
    let mut swarm = Swarm::new(&[4, 4, 4, 1, 1, 1, 1, 1, 1], 4, |config| {
        config.training.insert(END_TOKENS.into(), 3072.into());
    });
    swarm.play(12);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.keep(&[3, 4, 5, 6, 7, 8], Exit::SignOff);
    swarm.play(30);
    for key in 4..9 {
        swarm.chain.ledger.slash(swarm.id(key));
    }
    swarm.keep(&ALL, Exit::SignOff);
    let matched = whole_match(&swarm, CHEAT);
    assert!(attest(&mut swarm, 0, matched));
    assert!(swarm.chain.unwitnessed().spans.is_empty() && !ends(swarm));
}

#[test]
fn the_acceptance_ends_the_hold_and_gets_no_ballots_in_advance() {
    let mut swarm = morning();
    let accept = [("training.end_tokens", "4096")];
    assert!(!swarm.pass(swarm.amendment(&accept), &[CHEAT]));
    assert!(swarm.pass(swarm.amendment(&accept), &FRIENDS));
    assert!(ends(swarm));
    let evening = friends(&SETTINGS);
    let early = evening.amendment(&accept);
    assert!(evening.chain.check_amendment(&evening.config, &early).is_err());
}

#[test]
fn no_other_amendment_voids_the_ballots_about_a_held_end() {
    let swarm = morning();
    let barred = format!("[\"{}\"]", swarm.id(CHEAT));
    for setting in [
        ("training.steering.barred", barred.as_str()),
        ("training.end_tokens", "4000"),
        ("timing.omission_secs", "7.0"),
        PAUSE,
    ] {
        let mut swarm = swarm.clone();
        let mut amendment = swarm.amendment(&[setting]);
        assert!(!swarm.pass(amendment.clone(), &ALL), "{setting:?}");
        // A withdrawal is open, but not due.
        amendment.earliest = amendment.earliest.next();
        assert!(swarm.chain.check_amendment(&swarm.config, &amendment).is_ok());
        swarm.play(1);
        assert!(!swarm.pass(amendment.clone(), &ALL), "{setting:?}");
        amendment.restore = rollback(&swarm, 8, 2048).restore;
        assert!(swarm.pass(amendment, &ALL), "{setting:?}");
    }
}

#[test]
fn a_little_more_training_holds_the_end_anew() {
    let mut swarm = morning();
    let first_hold = swarm.chain.held_since().unwrap();
    assert!(swarm.pass(swarm.amendment(&[("training.end_tokens", "4097")]), &FRIENDS));
    assert_eq!(swarm.chain.held_since(), None);
    swarm.play(60);
    assert!(swarm.chain.held_since() > Some(first_hold));
}

#[test]
fn the_lapse_of_electors_that_have_come_does_not_pay_the_hidden_work() {
    let mut swarm = morning();
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(4);
    let lapse = lapse_entry(swarm.chain.agreed.run, swarm.chain.agreed.round);
    swarm.decide(vec![lapse]).unwrap();
    assert_eq!(swarm.chain.electors().unwrap().len(), 1);
    swarm.play(60);
    assert!(swarm.chain.has_ended_for_good(&swarm.config));
    assert_eq!(final_points(&swarm, CHEAT), final_points(&swarm, 0));
}

#[test]
fn fast_idle_rounds_age_no_work_even_after_a_rollback() {
    let mut swarm = after_a_night(&[SETTINGS[0], SETTINGS[1], ("training.steering.absence_secs", "600")]);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(1200);
    assert!(swarm.chain.held_end(&swarm.config).is_some());
    assert!(swarm.pass(rollback(&swarm, 8, 2048), &FRIENDS));
    swarm.play(4);
    assert_eq!(swarm.chain.ledger.get(&swarm.id(CHEAT)).unwrap().unpaid, 0);
}

#[test]
fn a_lone_repair_restores_only_a_snapshot_of_the_present_model_with_its_true_tokens() {
    let mut swarm = friends(&SETTINGS);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(8);
    assert!(!swarm.pass(rollback(&swarm, 12, swarm.chain.model_tokens()), &[CHEAT]));
    let later = rollback(&swarm, 20, EVENING_TOKENS + 8 * 64);
    assert!(swarm.clone().pass(later.clone(), &[CHEAT]));
    assert!(swarm.pass(rollback(&swarm, 12, EVENING_TOKENS), &[CHEAT]));
    let discarded = rollback(&swarm, 20, later.restore.unwrap().tokens);
    assert!(!swarm.pass(discarded, &[CHEAT]));
}

#[test]
fn the_advice_names_no_model_that_an_earlier_rollback_has_discarded() {
    let mut swarm = after_a_night(&[SETTINGS[0], ("storage.snapshot_rounds", "64")]);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(20);
    assert!(swarm.pass(rollback(&swarm, 0, 0), &FRIENDS));
    swarm.play(8);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(60);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(30);
    assert!(
        swarm
            .chain
            .unwitnessed()
            .gaps
            .iter()
            .any(|gap| gap.base(64) == Round(64))
    );
    assert_eq!(swarm.chain.held_end(&swarm.config).unwrap().sound_round, Round(0));
}

#[test]
fn an_early_hidden_round_costs_no_honest_work_after_it() {
    let mut swarm = friends(&[("training.end_tokens", "40000"), SETTINGS[1]]);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(40);
    // An honest night, whose gap lies within the cheat's span.
    swarm.keep(&[0], Exit::SignOff);
    swarm.play(40);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(40);
    for friend in FRIENDS {
        let matched = whole_match(&swarm, friend);
        assert!(attest(&mut swarm, CHEAT, matched));
    }
    let evening = swarm.chain.agreed.round.0;
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(250);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(40);
    let sound_round = swarm.chain.held_end(&swarm.config).unwrap().sound_round.0;
    assert!((evening - 4..=evening).contains(&sound_round), "{sound_round}");
    assert!(swarm.pass(rollback(&swarm, sound_round, 28_000), &FRIENDS));
    swarm.play(60);
    assert!(ends(swarm));
}

#[test]
fn the_expiry_of_an_old_round_does_not_erase_a_later_night_whose_pay_is_gone() {
    // Protocol 19 voids the member's next grant, whatever it pays for, and so gives up on that night's audit.
    assert_later_night_stays_unverified(19, false);
    assert_later_night_stays_unverified(PROTOCOL, true);
}

fn assert_later_night_stays_unverified(protocol: u16, awaits_audit: bool) {
    let mut swarm = friends(&[
        ("protocol", &protocol.to_string()),
        ("training.steering.absence_secs", "600"),
        ("training.end_tokens", "360000"),
    ]);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(1000);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(1000);
    swarm.keep(&ALL, Exit::SignOff);
    swarm.play(8);
    let grants = &mut swarm.chain.ledger.open(swarm.keys[CHEAT].id()).provisional;
    grants.drain(..grants.len() - 1);
    swarm.play(200);
    let unaudited = swarm.chain.unaudited_from(&swarm.id(CHEAT));
    assert_eq!(unaudited.map(|round| round > Round(1000)), awaits_audit.then_some(true));
    assert!(swarm.chain.held_end(&swarm.config).unwrap().unverified_tokens >= 1000 * 64);
}
