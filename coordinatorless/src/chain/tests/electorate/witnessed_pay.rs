//! The pay for witnessed work of a member whose other work gets no late audit (R47).

use super::*;
use crate::chain::late_audits::Progress;
use crate::chain::ledger::Grant;

const FOUNDER: usize = 0;
const FRIEND: usize = 1;

/// A heavy founder and a small friend, with the points that the friend has earned without a witness.
#[derive(Clone)]
struct Pair {
    swarm: Swarm,
    unwitnessed: u128,
}

impl Pair {
    /// The ledger merges the grants of 100 rounds.
    fn new(protocol: u16) -> Self {
        let mut swarm = Swarm::new(&[64, 1, 1], 3, |config| {
            config.protocol = protocol;
            config.rewards.vesting_rounds = 1600;
            let absence = ("training.steering.absence_secs".to_owned(), "600".to_owned());
            *config = config.with(&[absence]).unwrap();
        });
        swarm.play(20);
        Self { swarm, unwitnessed: 0 }
    }

    fn earned(&self) -> u128 {
        let account = self.swarm.chain.ledger.get(&self.swarm.id(FRIEND)).unwrap();
        account.vested + account.provisional_points() + account.unpaid
    }

    /// Lets only these members be online for some rounds.
    fn play(&mut self, members: &[usize], rounds: usize) {
        let alive: Vec<PeerId> = members.iter().map(|at| self.swarm.id(*at)).collect();
        let chain = &self.swarm.chain;
        if chain.active().any(|id| !alive.contains(&id)) {
            self.swarm.chain = chain.regrouped(&self.swarm.config, chain.agreed.branch + 1, &alive);
        }
        self.swarm.present = members.to_vec();
        for _ in 0..rounds {
            let before = self.earned();
            self.swarm.play(1);
            if self
                .swarm
                .chain
                .unwitnessed()
                .gaps
                .contains(self.swarm.chain.agreed.round)
            {
                self.unwitnessed += self.earned() - before;
            }
        }
    }

    fn night_and_day(&mut self) {
        self.play(&[FRIEND, 2], 4);
        self.play(&[FOUNDER, FRIEND, 2], 10);
    }

    /// Ends the run without a late audit. Returns the friend's points that are not final.
    fn unpaid_at_end(mut self) -> u128 {
        let end = self.swarm.amendment(&[("training.end_tokens", "1")]);
        self.swarm.play(1);
        assert!(self.swarm.pass(end, &[FOUNDER, FRIEND, 2]));
        self.swarm.play(60);
        assert!(self.swarm.chain.has_ended_for_good(&self.swarm.config));
        self.earned() - final_points(&self.swarm, FRIEND)
    }

    fn unaudited_points(&self) -> u128 {
        let swarm = &self.swarm;
        swarm.chain.unaudited_points(&swarm.config, &swarm.id(FRIEND))
    }
}

#[test]
fn the_end_pays_the_witnessed_work_before_between_and_after_nights() {
    let mut pair = Pair::new(PROTOCOL);
    for _ in 0..5 {
        pair.night_and_day();
    }
    let unwitnessed = pair.unwitnessed;
    assert!(unwitnessed > 0 && pair.unaudited_points() == unwitnessed);
    let account = pair.swarm.chain.ledger.get(&pair.swarm.id(FRIEND)).unwrap();
    assert!(
        account.provisional.len() <= 3 + 5,
        "three kinds, and the auditable rounds"
    );
    assert_eq!(pair.unpaid_at_end(), unwitnessed);
}

#[test]
fn a_night_of_others_costs_no_witnessed_work() {
    let mut pair = Pair::new(PROTOCOL);
    pair.night_and_day();
    pair.play(&[2], 4);
    pair.play(&[FOUNDER, 2], 6);
    pair.play(&[FOUNDER, FRIEND, 2], 70);
    pair.night_and_day();
    let unwitnessed = pair.unwitnessed;
    assert_eq!(pair.unpaid_at_end(), unwitnessed);
}

#[test]
fn only_work_without_a_witness_expires() {
    let mut pair = Pair::new(PROTOCOL);
    pair.night_and_day();
    pair.play(&[2], 4);
    pair.play(&[FOUNDER, FRIEND, 2], 70);
    pair.night_and_day();
    pair.swarm.play(1050);
    let chain = &pair.swarm.chain;
    assert_eq!(chain.unaudited_from(&pair.swarm.id(FRIEND)), None);
    assert_eq!(
        chain.ledger.get(&pair.swarm.id(FRIEND)).unwrap().unpaid,
        pair.unwitnessed
    );
}

#[test]
fn a_bounty_after_a_night_does_not_carry_that_night_past_its_audit() {
    let mut pair = Pair::new(PROTOCOL);
    pair.play(&[FRIEND, 2], 4);
    pair.play(&[2], 1);
    let (friend, round) = (pair.swarm.id(FRIEND), pair.swarm.chain.agreed.round);
    let account = pair.swarm.chain.ledger.open(friend);
    account.provisional.push(Grant { round, points: 1 });
    pair.play(&[FOUNDER, 2], 30);
    assert!(pair.unwitnessed > 0);
    assert_eq!(pair.unaudited_points(), pair.unwitnessed);
}

#[test]
fn a_night_keeps_its_time_for_audits_when_an_earlier_night_of_others_expires() {
    let mut pair = Pair::new(PROTOCOL);
    pair.night_and_day();
    let first_night = pair.unwitnessed;
    pair.play(&[2], 4);
    pair.play(&[FOUNDER, 2], 6);
    pair.play(&[FOUNDER, FRIEND, 2], 300);
    pair.night_and_day();
    pair.swarm.play(800);
    let account = pair.swarm.chain.ledger.get(&pair.swarm.id(FRIEND)).unwrap();
    assert_eq!(account.unpaid, first_night);
    assert_eq!(pair.unaudited_points(), pair.unwitnessed - first_night);
}

#[test]
fn a_conviction_still_takes_the_witnessed_points() {
    let mut pair = Pair::new(PROTOCOL);
    pair.night_and_day();
    let (mut swarm, friend) = (pair.swarm.clone(), pair.swarm.id(FRIEND));
    let accusation = Progress::FoundFalse(friend, swarm.chain.unaudited_from(&friend).unwrap());
    assert!(late_audits::attest(&mut swarm, FOUNDER, accusation) && late_audits::attest(&mut swarm, 2, accusation));
    let account = swarm.chain.ledger.get(&friend).unwrap();
    assert!(account.slashed >= pair.earned() && account.vested + account.provisional_points() == 0);
}

#[test]
fn a_vote_for_protocol_20_pays_no_night_that_protocol_19_has_merged_with_a_day() {
    let mut pair = Pair::new(19);
    pair.night_and_day();
    assert!(pair.clone().unpaid_at_end() > 2 * pair.unwitnessed, "the released rule");
    let update = pair.swarm.amendment(&[("protocol", "20")]);
    assert!(pair.swarm.pass(update, &[FOUNDER, FRIEND, 2]));
    pair.night_and_day();
    pair.play(&[FOUNDER, FRIEND, 2], 70);
    let mixed = pair.unaudited_points();
    assert!(mixed > pair.unwitnessed);

    pair.unwitnessed = 0;
    pair.night_and_day();
    assert_eq!(pair.unaudited_points(), mixed + pair.unwitnessed);
}
