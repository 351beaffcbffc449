//! A lone member must gain no lasting advantage from its night (R44).

use super::*;

const CHEAT: usize = 3;
const FURTHER_KEY: usize = 4;

/// Returns a run in which the cheat and its further key have worked alone.
fn night() -> Swarm {
    let mut swarm = Swarm::new(&[4; 5], 4, |config| config.verification.verdict_rounds = 8);
    swarm.play(12);
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.keep(&[CHEAT, FURTHER_KEY], Exit::SignOff);
    swarm.play(30);
    swarm
}

fn open(swarm: &mut Swarm) {
    let amendment = swarm.amendment(&[("training.steering.open", "true")]);
    assert!(swarm.pass(amendment, &[0, 1, 2, 3, 4]));
}

fn key(number: u32) -> PeerId {
    PeerId(Hash::of(&number.to_be_bytes()).0)
}

#[test]
fn rounds_without_a_witness_do_not_raise_the_multiplier() {
    let swarm = night();
    let account = swarm.chain.ledger.get(&swarm.id(CHEAT)).unwrap();
    assert!(account.rounds > 40);
    assert_eq!(account.rewarded_rounds, 12);
}

#[test]
fn opening_a_run_trusts_no_key_of_the_night() {
    let mut swarm = night();
    swarm.keep(&[CHEAT], Exit::SignOff);
    swarm.play(30);
    open(&mut swarm);
    assert!(swarm.chain.is_stranger(&swarm.id(FURTHER_KEY)));
}

#[test]
fn voided_work_of_the_night_stays_unwitnessed_while_it_can_be_audited() {
    let mut swarm = night();
    open(&mut swarm);
    let id = swarm.id(FURTHER_KEY);
    let round = swarm.chain.agreed.round;
    swarm.chain.ledger.slash(id);
    swarm.present = vec![CHEAT];
    swarm.play(2);
    assert!(swarm.chain.unwitnessed().may_audit(&id, round));
    swarm.play(10);
    assert!(!swarm.chain.unwitnessed().may_audit(&id, round));
}

#[test]
fn a_flood_of_accusations_does_not_erase_a_suspect() {
    let mut swarm = night();
    let cheat = swarm.id(CHEAT);
    let accuser = swarm.id(0);
    swarm.chain.note_mismatch(cheat, Round(20), &[accuser], &mut Vec::new());
    for number in 0..200 {
        swarm
            .chain
            .note_mismatch(key(number), Round(20), &[cheat], &mut Vec::new());
    }
    assert!(swarm.chain.awaits_judges(&cheat));
}

#[test]
fn a_conviction_bans_a_member_that_has_long_left() {
    let mut swarm = night();
    swarm.keep(&[0, 1, 2], Exit::SignOff);
    swarm.play(30);
    let cheat = swarm.id(CHEAT);
    assert!(swarm.chain.member(&cheat).is_none());
    swarm.chain.convict(cheat, Round(20), "false work", &mut Vec::new());
    swarm.present.push(CHEAT);
    swarm.play(2);
    assert!(!swarm.chain.is_elector(&cheat) && !swarm.chain.is_active(&cheat));
}

#[test]
fn accounts_of_the_night_raise_no_minimum_for_a_witnessed_stranger() {
    let mut swarm = night();
    open(&mut swarm);
    let pay = swarm.chain.pay(&swarm.config);
    let batch = swarm.config.data.batch_tokens();
    for number in 0..5000 {
        let is_witnessed = number == 0;
        swarm
            .chain
            .ledger
            .grant_by(pay, key(number), Round(20), batch, is_witnessed);
    }
    let missing = |number| {
        swarm
            .chain
            .missing_batches(&swarm.config, swarm.chain.ledger.get(&key(number)).unwrap())
    };
    assert!(missing(0) == 0 && missing(1) > 50);
}
