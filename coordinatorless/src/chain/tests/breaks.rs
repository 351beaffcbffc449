//! Trust, breaks, and changes of the payout address.

use super::*;
use crate::chain::statements::signing_address;
use crate::chain::vesting;

impl Run {
    /// Applies a record that counts one batch of each active member.
    fn next_round(&mut self, changes: Vec<Change>, verdicts: Vec<SignedVerdict>) {
        let active = (0..4).filter(|at| self.chain.is_active(&self.keys[*at].id()));
        let work = active.map(|at| self.sign(at, self.commit(at, 1))).collect();
        self.advance(&self.record_of(work, changes, verdicts));
    }

    fn goodbye(&self) -> Change {
        let leave = Leave {
            slot: self.chain.next_slot(),
        };
        Change::Leave(
            leave.clone(),
            self.keys[0].id(),
            self.keys[0].sign(&Body::Leave(leave)).signature,
        )
    }

    fn hello(&self, address: &str) -> Change {
        let join = Join {
            slot: self.chain.next_slot(),
            vrf_key: VrfKeys::derive(&self.keys[0]).public(),
            signer: signing_address(&self.keys[0]),
            payout_address: address.to_owned(),
            guest: None,
        };
        Change::Join(
            Box::new(join.clone()),
            self.keys[0].id(),
            self.keys[0].sign(&Body::Join(join)).signature,
        )
    }

    /// The first member works until an auditor asks, and signs off. The auditor reports `accused`, and the voters `finding`.
    fn flee(&mut self, accused: Finding, finding: Finding) {
        self.vanish(true, accused, finding);
    }

    /// The same for a member that may not sign off. It is away until the voters have decided.
    fn vanish(&mut self, signs_off: bool, accused: Finding, finding: Finding) {
        let id = self.keys[0].id();
        let (by, _, selection) = loop {
            self.next_round(vec![], vec![]);
            if let Some(found) = self.selected_auditors().into_iter().find(|one| one.1 == id) {
                break found;
            }
        };
        let round = self.chain.agreed.round;
        self.round_of_others(Vec::from_iter(signs_off.then(|| self.goodbye())), vec![]);
        self.round_of_others(vec![], vec![self.verdict(accused, round, id, Some(selection), by)]);
        let disputes = self.chain.audits.disputes().iter();
        let voters = disputes.flat_map(|open| self.missing_voters(open));
        self.round_of_others(
            vec![],
            voters.map(|by| self.verdict(finding, round, id, None, by)).collect(),
        );
    }

    fn round_of_others(&mut self, changes: Vec<Change>, verdicts: Vec<SignedVerdict>) {
        let work = (1..4).map(|at| self.sign(at, self.commit(at, 1))).collect();
        self.advance(&self.record_of(work, changes, verdicts));
    }

    fn first_account(&self) -> &ledger::Account {
        self.chain.ledger.get(&self.keys[0].id()).unwrap()
    }
}

#[test]
fn a_break_costs_neither_points_nor_the_confirmation() {
    for accused in [Finding::NotOpened, Finding::TraceWithheld, Finding::Mismatch] {
        let mut run = Run::new();
        run.flee(accused, Finding::NotOpened);
        (0..30).for_each(|_| run.next_round(vec![], vec![]));
        let account = run.first_account().clone();
        assert!(account.vested > 0 && run.chain.member(&account.id).is_none());
        assert_eq!(
            (account.unpaid, account.provisional_points(), account.proofs),
            (0, 0, 0)
        );
        run.next_round(vec![run.hello("")], vec![]);
        assert!(run.chain.member(&account.id).unwrap().is_confirmed());
    }
}

#[test]
fn a_mismatch_convicts_a_member_that_has_signed_off() {
    let mut run = Run::new();
    run.flee(Finding::Mismatch, Finding::Mismatch);
    assert!(run.first_account().slashed > 0);
}

#[test]
fn a_member_that_flees_every_audit_runs_out_of_excuses_and_of_trust() {
    for matches in [0, 23] {
        let mut run = Run::new();
        run.chain.ledger.account_mut(run.keys[0].id()).proofs = matches;
        let is_punished = |_: &u64| {
            assert_eq!(
                vesting::needed_proofs(run.chain.view(&run.config), run.first_account()),
                0
            );
            run.flee(Finding::NotOpened, Finding::NotOpened);
            run.next_round(vec![run.hello("")], vec![]);
            run.first_account().unpaid > 0
        };
        let excused = (0..40).find(is_punished).unwrap();
        assert_eq!(excused, 4 + u64::from(matches / 8));
        assert_eq!(
            vesting::needed_proofs(run.chain.view(&run.config), run.first_account()),
            3
        );
    }
}

#[test]
fn each_crash_takes_an_excuse_and_then_several_rounds_pay_but_gives_no_strike() {
    let mut run = Run::new();
    run.config.rewards.vesting_rounds = 100;
    let is_punished = |_: &u64| {
        run.vanish(false, Finding::NotOpened, Finding::NotOpened);
        run.first_account().unpaid > 0
    };
    assert_eq!((0..40).find(is_punished), Some(4));
    // With an audit rate of 1, an unopened round costs the pay of four.
    let (account, four) = (run.first_account(), 4 * u128::from(run.config.data.batch_tokens()));
    assert_eq!((account.unpaid, account.strikes, account.slashed), (four, 0, 0));
}

#[test]
fn a_member_changes_its_address_and_nobody_can_change_it_back() {
    let mut run = Run::new();
    let first = run.hello("first");
    run.next_round(vec![first.clone()], vec![]);
    run.next_round(vec![run.hello("second")], vec![]);
    assert_eq!(run.first_account().address, "second");
    for refused in [first, run.hello("second")] {
        assert!(run.chain.rules(&run.config, SCHEME).check_change(&refused).is_err());
    }
}

#[test]
fn nobody_can_undo_a_sign_off_with_an_earlier_request() {
    let mut run = Run::new();
    let hello = run.hello("first");
    run.next_round(vec![hello.clone()], vec![]);
    run.next_round(vec![run.goodbye()], vec![]);
    let is_valid = |change| run.chain.rules(&run.config, SCHEME).check_change(&change).is_ok();
    assert_eq!([hello, run.hello("first")].map(is_valid), [false, true]);
}

#[test]
fn frozen_weights_outlast_a_restart_and_thaw_when_the_work_is_back() {
    let mut run = Run::new();
    let alone = |run: &mut Run, changes| {
        run.advance(&run.record_of(vec![run.sign(3, run.commit(3, 1))], changes, vec![]));
        run.chain.votes.weights().to_vec()
    };
    let frozen = (0..40).map(|_| alone(&mut run, vec![])).reduce(|_, last| last).unwrap();
    let goodbye = run.goodbye();
    assert_eq!(alone(&mut run, vec![goodbye]), frozen[1..]);
    let hello = run.hello("");
    assert_eq!(alone(&mut run, vec![hello]), frozen);
    (0..20).for_each(|_| run.next_round(vec![], vec![]));
    assert!(frozen.len() == 4 && run.chain.votes.weights().iter().all(|(_, weight)| *weight == 16 * 16));
}

#[test]
fn a_share_recovers_after_an_outage_while_all_finish_in_time() {
    let outage = || [0, 1, 1].into_iter().chain([0; 14]);
    assert_eq!(first_speed(outage()), 100);
}

/// Returns the first member's speed in percent of the second's. In each round, the members from `first` on do all their batches.
fn first_speed(firsts: impl IntoIterator<Item = usize>) -> u64 {
    let mut run = Run::new();

    for first in firsts {
        let assignment = run.chain.assignment(&run.config);
        let all_of = |at: usize| run.sign(at, run.commit(at, assignment.quota(&run.keys[at].id())));
        run.advance(&run.record_of((first..4).map(all_of).collect(), vec![], vec![]));
    }
    let speed = |at: usize| run.chain.member(&run.keys[at].id()).unwrap().speed;
    100 * speed(0) / speed(1)
}
