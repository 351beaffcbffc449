//! Statements of the ledger: when they are opened, signed and accepted.

use super::*;
use crate::chain::statements::{Signer, Statements, final_points, points_tree, signing_address, voters_hash};
use crate::evm::number;

impl Run {
    /// A run that states its ledger every 3 rounds, and lets members sign 2 rounds later.
    pub fn with_quick_statements() -> Self {
        let mut run = Self::new();
        run.config.membership.finality_rounds = 2;
        run.config.rewards.statement_rounds = 3;
        run
    }

    /// Decides rounds that count the work of these members.
    pub fn decide_rounds(&mut self, rounds: u64, members: &[usize]) -> Record {
        let mut last = None;
        for _ in 0..rounds {
            let work = members.iter().map(|member| self.sign(*member, self.commit(*member, 1)));
            let record = self.record_of(work.collect(), Vec::new(), Vec::new());
            self.advance(&record);
            last = Some(record);
        }
        last.unwrap()
    }

    pub fn statements(&self) -> &Statements {
        &self.chain.statements
    }
}

#[test]
fn members_sign_a_statement_once_it_is_final_and_name_who_signs_the_next() {
    let mut run = Run::with_quick_statements();
    assert_eq!(run.statements().voters().len(), 4);
    run.decide_rounds(5, &[0, 1, 2, 3]);
    let open = run.statements().open().cloned().unwrap();
    assert_eq!((open.statement.round, &open.signed), (Round(3), &vec![false; 4]));

    let signed = run.decide_rounds(1, &[0, 1, 2, 3]);
    let digest = open.statement.digest(&run.chain.agreed.run);
    for one in &signed.contributions {
        let keys = &run.keys[run.index(one.member)];
        let signature = one.commit.statement_signature.as_ref().unwrap();
        assert_eq!(signature.signer(&digest), Some(signing_address(keys)));
    }
    assert_eq!(
        (run.statements().accepted(), &run.statements().open()),
        (Round(6), &None)
    );
    assert_eq!(voters_hash(run.statements().voters()), open.statement.voters);
    run.decide_rounds(3, &[0, 1, 2, 3]);
    assert_eq!(run.statements().open().unwrap().statement.round, Round(9));
}

#[test]
fn a_statement_waits_for_two_thirds_of_the_weight() {
    let mut run = Run::with_quick_statements();
    run.decide_rounds(5, &[0, 1, 2, 3]);
    run.decide_rounds(2, &[0, 1]);
    assert_eq!(run.statements().accepted(), Round(0));
    run.decide_rounds(1, &[0, 1, 2]);
    assert_eq!(run.statements().accepted(), Round(8));
}

/// A run in which members 0 and 1 have 60% of the weight for the first statement, after 3 rounds of `round_secs`.
fn with_two_heavy_voters(round_secs: u64) -> Run {
    let mut run = Run::with_quick_statements();
    run.config.rewards.nominal_round_secs = round_secs;
    run.decide_rounds(3, &[0, 1, 2, 3]);
    let voters = run.chain.statements.parts_mut().0.iter_mut().zip([30, 30, 25, 15]);
    voters.for_each(|(voter, weight)| voter.weight = weight);
    run
}

#[test]
fn after_a_week_half_of_the_weight_is_enough() {
    for (round_secs, is_accepted) in [(60, false), (100_000, true)] {
        let mut run = with_two_heavy_voters(round_secs);
        run.decide_rounds(8, &[0, 1]);
        assert_eq!(
            run.statements().accepted() > Round(0),
            is_accepted,
            "{round_secs} s a round"
        );
    }
}

#[test]
fn after_four_weeks_the_members_name_new_voters() {
    let mut run = with_two_heavy_voters(100_000);
    // The absent members must be gone, or their weight would freeze.
    (1..4).for_each(|at| run.chain.members.deactivate(&run.keys[at].id()));
    run.decide_rounds(37, &[0]);
    let (named, open) = (run.statements(), run.statements().open().unwrap());
    assert_eq!((named.accepted(), open.statement.round), (Round(40), Round(40)));
    assert_eq!(
        named.voters().iter().map(|voter| voter.member).collect::<Vec<_>>(),
        [run.keys[0].id()]
    );
}

#[test]
fn a_commit_with_a_wrong_signature_of_the_statement_does_not_count() {
    let mut run = Run::with_quick_statements();
    run.decide_rounds(5, &[0, 1, 2, 3]);
    let mut commit = run.commit(0, 1);
    commit.statement_signature.as_mut().unwrap().0[5] ^= 1;
    let mut foreign = run.commit(1, 1);
    foreign.statement_signature = run.commit(2, 1).statement_signature;
    for (member, commit) in [(0, commit), (1, foreign)] {
        let record = run.record_of(vec![run.sign(member, commit)], Vec::new(), Vec::new());
        let error = run.apply(&record).unwrap_err().to_string();
        assert!(error.contains("signature of the ledger's statement"), "{error}");
    }
    // Nobody signs twice.
    run.decide_rounds(1, &[0]);
    assert!(run.commit(0, 1).statement_signature.is_none());
    assert!(run.commit(1, 1).statement_signature.is_some());
}

#[test]
fn a_statement_contains_final_points_and_who_cheated() {
    let mut run = Run::with_quick_statements();
    run.prove_all();
    run.chain.ledger.account_mut(run.keys[1].id()).address = "0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf".into();
    run.chain.ledger.account_mut(run.keys[2].id()).convicted = Round(2);
    run.decide_rounds(15, &[0, 1, 2, 3]);
    let points = final_points(&run.chain.ledger);
    assert_eq!(points.len(), 4);
    for one in &points {
        let account = run.chain.ledger.get(&one.member).unwrap();
        assert_eq!(one.points, account.vested);
        let address = if account.address.is_empty() {
            account.signer.to_string()
        } else {
            account.address.clone()
        };
        assert_eq!(one.account.to_string(), address);
    }
    let open = run.statements().open().cloned().unwrap();
    assert_eq!(open.statement.round, Round(15));
    assert_eq!(open.statement.root, points_tree(&points).root());
    assert_eq!(open.statement.points, points.iter().map(|one| one.points).sum::<u128>());
    let only = crate::evm::MerkleTree::new([[run.keys[2].id().0, number(2)]]).root();
    assert_eq!(open.statement.convicts, only);
}

#[test]
fn voters_are_named_anew_only_if_much_weight_has_moved() {
    let mut run = Run::with_quick_statements();
    run.chain = ChainState::genesis(&run.config);
    run.decide_rounds(6, &[0, 1, 2, 3]);
    let before = run.statements().voters().to_vec();
    run.decide_rounds(6, &[0, 1, 2, 3]);
    assert_eq!(
        (run.statements().accepted(), run.statements().voters()),
        (Round(12), &before[..])
    );
    run.decide_rounds(24, &[0, 1, 2]);
    let weight = |voters: &[Signer], member: usize| {
        voters
            .iter()
            .find(|voter| voter.member == run.keys[member].id())
            .map_or(0, |voter| voter.weight)
    };
    let after = run.statements().voters();
    assert_eq!(weight(&before, 3), weight(&before, 0));
    assert!(weight(after, 3) * 2 < weight(after, 0), "{after:?}");
}

#[test]
fn a_minority_states_nothing_until_most_members_work_with_it_again() {
    let mut run = Run::with_quick_statements();
    run.decide_rounds(2, &[0, 1, 2, 3]);
    let survivors = [0, 1].map(|member| run.keys[member].id());
    run.chain = run.chain.regrouped(&run.config, 7, &survivors);
    run.decide_rounds(9, &[0, 1]);
    assert!(run.chain.authority.contested().is_some() && run.statements().open().is_none());

    let back = [2, 3].map(|member| run.request(&run.keys[member]));
    let work = [0, 1].map(|member| run.sign(member, run.commit(member, 1)));
    let record = run.record_of(work.to_vec(), back.to_vec(), Vec::new());
    run.advance(&record);
    run.decide_rounds(1, &[0, 1, 2, 3]);
    assert!(run.chain.authority.contested().is_none() && run.statements().open().is_some());
    assert!(run.chain.ledger.accounts().all(|account| account.contested == 0));
}
