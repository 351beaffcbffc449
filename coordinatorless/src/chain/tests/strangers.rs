//! Peers that join and leave without working: nothing of them stays in the state, and many of them get no more work
//! than one.

use super::*;
use crate::chain::assignment::share_batches;
use crate::chain::forks::Standing;
use crate::chain::members::{MEAN_SPEED, Member};
use crate::chain::statements::signing_address;

impl Run {
    /// The request of a peer to join or, if it is a member, to leave.
    pub fn request(&self, keys: &Keys) -> Change {
        let slot = self.chain.next_slot();
        if self.chain.is_active(&keys.id()) {
            let leave = Leave { slot };
            let signature = keys.sign(&Body::Leave(leave.clone())).signature;
            return Change::Leave(leave, keys.id(), signature);
        }
        let join = Join {
            slot,
            vrf_key: VrfKeys::derive(keys).public(),
            signer: signing_address(keys),
            payout_address: "pays nothing".into(),
            guest: None,
        };
        let signature = keys.sign(&Body::Join(join.clone())).signature;
        Change::Join(Box::new(join), keys.id(), signature)
    }

    fn decide(&mut self, changes: Vec<Change>) {
        let all = (0..4).map(|member| self.sign(member, self.commit(member, 1))).collect();
        let record = self.record_of(all, changes, Vec::new());
        self.advance(&record);
    }
}

#[test]
fn a_key_that_joined_and_left_without_working_leaves_nothing_behind() {
    let mut run = Run::new();
    let passing = Keys::new([99; 32], SCHEME);
    for _ in 0..2 {
        run.decide(vec![run.request(&passing)]);
    }
    assert_eq!(run.chain.members.all().len(), 4);
    assert_eq!(run.chain.ledger.accounts().count(), 4);
}

#[test]
fn a_member_that_worked_and_left_is_forgotten_but_not_its_points() {
    let mut run = Run::new();
    let leaving = run.keys[0].clone();
    run.decide(Vec::new());
    run.decide(vec![run.request(&leaving)]);
    assert!(
        run.chain.member(&leaving.id()).is_some(),
        "its work may still be audited"
    );
    for _ in 0..30 {
        let all = (1..4).map(|member| run.sign(member, run.commit(member, 1))).collect();
        let record = run.record_of(all, Vec::new(), Vec::new());
        run.advance(&record);
    }
    assert_eq!(run.chain.members.all().len(), 3);
    assert!(
        run.chain
            .ledger
            .get(&leaving.id())
            .is_some_and(|account| account.tokens > 0)
    );
}

#[test]
fn many_new_members_get_no_more_work_than_one() {
    let run = Run::new();
    let share = |new: u8| {
        let founders = run.chain.members.all();
        let mut members = founders.to_vec();
        members.extend((0..new).map(|number| Member {
            id: PeerId([number; 32]),
            joined: Round(2),
            speed: MEAN_SPEED,
            ..founders[0].clone()
        }));
        let quotas = share_batches(&run.config.membership, &members, Round(2), false);
        let sum = |is_new: bool| -> u64 {
            let some = quotas.iter().filter(|(id, _)| run.chain.member(id).is_none() == is_new);
            some.map(|(_, quota)| quota).sum()
        };
        sum(true) as f64 / (sum(true) + sum(false)) as f64
    };
    assert!((0.19..0.21).contains(&share(1)), "{}", share(1));
    assert!(share(8) < 0.3, "{}", share(8));
}

#[test]
fn if_all_members_leave_one_stays_and_its_request_is_used_up() {
    let mut run = Run::new();
    let mut leaves: Vec<Change> = run.keys.iter().map(|keys| run.request(keys)).collect();
    leaves.sort_by_key(Change::subject);
    run.decide(leaves.clone());
    assert_eq!((run.chain.active().count(), run.chain.voters().len()), (1, 1));
    assert!(
        leaves
            .iter()
            .all(|leave| run.chain.rules(&run.config, SCHEME).check_change(leave).is_err())
    );
}

#[test]
fn a_key_that_never_worked_does_not_inherit_the_run_when_the_voters_leave() {
    let mut run = Run::new();
    let idle = Keys::new([99; 32], SCHEME);
    run.decide(vec![run.request(&idle)]);
    let mut leaves: Vec<Change> = run.keys.iter().map(|keys| run.request(keys)).collect();
    leaves.sort_by_key(Change::subject);
    run.decide(leaves);
    assert_eq!((run.chain.active().count(), run.chain.voters().len()), (2, 1));
    assert_eq!(run.chain.voters().weight_of(&idle.id()), 0);
}

#[test]
fn if_no_member_has_weight_yet_only_those_with_counted_work_vote() {
    let mut run = Run::new();
    let idle = Keys::new([99; 32], SCHEME);
    run.decide(vec![run.request(&idle)]);
    // As after the voters have left: the work of the other members is too recent to give weight.
    run.chain.members.set_probation(false);
    run.chain.votes.weights_mut().clear();
    for member in run.chain.members.all_mut() {
        member.genesis_tokens = 0;
    }
    run.chain.update_voters(&run.config);
    assert_eq!(run.chain.voters().len(), 4);
    assert_eq!(run.chain.voters().weight_of(&idle.id()), 0);
}

#[test]
fn the_branch_of_a_former_member_outranks_that_of_a_key_that_never_worked_and_yields_to_any_voter() {
    let mut run = Run::new();
    let (former, voter) = (run.keys[0].clone(), run.keys[1].clone());
    let idle = Keys::new([99; 32], SCHEME);
    run.decide(vec![run.request(&idle)]);
    run.decide(vec![run.request(&former)]);
    for (id, weight) in run.chain.votes.weights_mut() {
        *weight = if *id == voter.id() { 1 } else { 1_000_000 };
    }
    // The standing does not depend on the records' contents, so copies of any record will do.
    let record = run.record_of(Vec::new(), Vec::new(), Vec::new());
    let standing = |keys: &Keys, length: usize| {
        let (slot, tip) = (run.chain.next_slot(), run.chain.agreed.record);
        let statement = Regroup {
            slot,
            attempt: 1,
            tip,
            polka: None,
            survivors: vec![keys.id()],
        };
        let signature = keys.sign(&Body::Regroup(statement.clone())).signature;
        let decided = CertifiedRecord {
            record: record.clone(),
            certificate: Certificate {
                slot,
                record: record.hash(),
                votes: Vec::new(),
            },
            regroup: vec![(keys.id(), statement, signature)],
        };
        Standing::of(&run.chain, &run.config, vec![&decided; length], SCHEME).unwrap()
    };
    assert!(standing(&idle, 100) < standing(&former, 1));
    assert!(standing(&former, 100) < standing(&voter, 1));
}
