//! Hand-overs in a run among friends: when they are opened, what they say, and which signatures count.

use super::*;
use crate::chain::handover::stated_ledger;
use crate::chain::statements::{OpenStatement, Signer, convicts, final_points, points_tree, signing_address};
use crate::evm::EvmSignature;

const ALL: [usize; 4] = [0, 1, 2, 3];

impl Run {
    /// A run whose first statement is open, and final only 64 rounds later. Its signers have these weights.
    fn with_signers(weights: [u64; 4]) -> Self {
        let mut run = Self::new();
        run.config.rewards.statement_rounds = 10;
        run.prove_all();
        run.decide_rounds(12, &ALL);
        let voters = run.chain.statements.parts_mut().0.iter_mut().zip(weights);
        voters.for_each(|(voter, weight)| voter.weight = weight);
        run
    }

    /// Decides a record without work, in which these members leave or join.
    fn ask(&mut self, members: &[usize]) {
        let changes = members.iter().map(|member| self.request(&self.keys[*member]));
        let record = self.record_of(Vec::new(), changes.collect(), Vec::new());
        self.advance(&record);
    }

    fn signature(&self, member: usize) -> EvmSignature {
        *self
            .chain
            .statements
            .sign(self.chain.view(&self.config), &self.keys[member])
            .unwrap()
    }

    fn carrying(&self, signed: &[(usize, EvmSignature)]) -> Record {
        let change =
            |(member, signature): &(usize, EvmSignature)| Change::Signature(self.keys[*member].id(), *signature);
        self.record_of(Vec::new(), signed.iter().map(change).collect(), Vec::new())
    }

    /// Decides a record without work, which carries the signatures of these members.
    fn sign_at_once(&mut self, members: &[usize]) -> Record {
        let signed: Vec<_> = members.iter().map(|one| (*one, self.signature(*one))).collect();
        let record = self.carrying(&signed);
        assert_eq!(self.advance(&record), [], "nobody leaves by signing");
        record
    }

    fn needs(&self, members: &[usize]) -> bool {
        let leaving: Vec<PeerId> = members.iter().map(|member| self.keys[*member].id()).collect();
        self.chain
            .statements
            .needs_leavers(self.chain.deciders(&self.config), &leaving, |_| true)
    }

    fn open_statement(&self) -> OpenStatement {
        self.statements().open().cloned().unwrap()
    }

    fn indices(&self, signers: &[Signer]) -> Vec<usize> {
        signers.iter().map(|signer| self.index(signer.member)).collect()
    }
}

#[test]
fn a_heavy_signer_hands_over_in_two_records_and_ordinary_statements_follow() {
    for weights in [[40, 20, 20, 20], [60, 20, 10, 10], [100, 0, 0, 0]] {
        let mut run = Run::with_signers(weights);
        assert!(run.needs(&[0]));
        run.ask(&[0]);
        let (open, points) = (run.open_statement().statement, final_points(&run.chain.ledger));
        assert_eq!((open.round, open.root), (Round(13), points_tree(&points).root()));
        assert!(
            open.points > 0
                && run
                    .chain
                    .statements
                    .is_urgent(run.chain.deciders(&run.config), |_| true)
        );

        let record = run.sign_at_once(&ALL);
        let digest = open.digest(&run.chain.agreed.run);
        let signers = record.signatures().map(|(_, one)| one.signer(&digest).unwrap());
        assert!(signers.eq(run.keys.iter().map(signing_address)));
        assert_eq!(run.indices(run.statements().voters()), [1, 2, 3]);
        assert_eq!(
            (run.statements().accepted(), run.chain.active().count()),
            (Round(14), 3)
        );

        run.config.membership.finality_rounds = 2;
        run.decide_rounds(13, &[1, 2, 3]);
        assert_eq!(run.statements().accepted(), Round(27));
    }
}

#[test]
fn small_signers_are_not_needed_and_the_others_replace_them_in_time() {
    let mut run = Run::with_signers([10, 10, 40, 40]);
    run.chain.statements.parts_mut().1.as_mut().unwrap().next_voters = run.statements().voters().to_vec();
    let ordinary = run.open_statement();
    assert!(!run.needs(&[0]));
    run.ask(&[0]);
    assert_eq!(run.open_statement(), ordinary);
    run.ask(&[1]);
    assert!(
        run.statements().is_handing_over()
            && !run
                .chain
                .statements
                .is_urgent(run.chain.deciders(&run.config), |_| true)
    );
    run.decide_rounds(1, &[2, 3]);
    assert_eq!(run.indices(run.statements().voters()), [2, 3]);
}

#[test]
fn a_hand_over_waits_behind_a_statement_that_may_have_signatures() {
    let mut run = Run::with_signers([40, 20, 20, 20]);
    run.config.membership.finality_rounds = 2;
    let ordinary = run.open_statement();
    run.ask(&[0]);
    assert_eq!(run.open_statement(), ordinary);
    run.sign_at_once(&ALL);
    assert!(run.statements().accepted() == Round(14) && run.statements().is_handing_over());

    // A second leaver changes nothing in the open hand-over either, and gets its own.
    let first = run.open_statement();
    assert!(run.needs(&[1]));
    run.ask(&[1]);
    assert_eq!(run.open_statement(), first);
    run.sign_at_once(&ALL);
    assert_eq!(run.indices(run.statements().voters()), [1, 2, 3]);
    run.sign_at_once(&[1, 2, 3]);
    assert_eq!(run.indices(run.statements().voters()), [2, 3]);
}

#[test]
fn a_signer_that_stopped_too_early_completes_its_hand_over_when_it_is_back() {
    let mut run = Run::with_signers([40, 20, 20, 20]);
    run.ask(&[0]);
    run.decide_rounds(3, &[1, 2, 3]);
    assert_eq!(run.statements().accepted(), Round(0));
    run.ask(&[0]);
    run.decide_rounds(1, &ALL);
    assert_eq!(
        (run.statements().accepted(), &run.statements().open()),
        (Round(18), &None)
    );
}

#[test]
fn members_that_are_cut_off_keep_their_seats_and_a_minority_hands_nothing_over() {
    let regrouped = |survivors: &[usize]| {
        let mut run = Run::with_signers([25; 4]);
        let survivors: Vec<PeerId> = survivors.iter().map(|member| run.keys[*member].id()).collect();
        run.chain = run.chain.regrouped(&run.config, 7, &survivors);
        run.ask(&[0]);
        run
    };
    let run = regrouped(&[0, 1, 2]);
    assert_eq!(run.indices(&run.open_statement().next_voters), [1, 2, 3]);
    assert!(!regrouped(&[0, 1]).statements().is_handing_over());
}

#[test]
fn absent_members_lose_their_seats_if_nobody_could_sign_without_them() {
    let mut run = Run::with_signers([40, 40, 10, 10]);
    run.decide_rounds(12, &ALL);
    let survivors = [0, 1, 2].map(|member| run.keys[member].id());
    run.chain = run.chain.regrouped(&run.config, 7, &survivors);
    run.ask(&[0, 1]);
    assert_eq!(run.indices(&run.open_statement().next_voters), [2]);
}

#[test]
fn a_small_member_does_not_inherit_the_signers_weight() {
    let mut run = Run::with_signers([25; 4]);
    run.decide_rounds(12, &[0, 1, 2]);
    assert!(run.needs(&[0, 1]) && !run.needs(&[0, 1, 2]) && !run.needs(&ALL));
    run.ask(&[0, 1, 2]);
    assert!(!run.statements().is_handing_over());
}

#[test]
fn a_hand_over_names_only_convictions_that_are_final() {
    let mut run = Run::with_signers([40, 20, 20, 20]);
    run.chain.ledger.account_mut(run.keys[2].id()).convicted = Round(2);
    run.ask(&[0]);
    assert_eq!(run.open_statement().statement.convicts, [0; 32]);
    // The dispute may have ended in round 19, which is final 64 rounds later.
    let stated = |round| convicts(&stated_ledger(&run.config, &run.chain.ledger, Round(round))).len();
    assert_eq!((stated(82), stated(83)), (0, 1));
}

#[test]
fn a_record_carries_only_signatures_that_are_valid_and_awaited() {
    let mut run = Run::with_signers([40, 20, 20, 20]);
    run.ask(&[0]);
    let (own, mut changed) = (run.signature(0), run.signature(0));
    changed.0[5] ^= 1;
    let records = [run.carrying(&[(0, changed)]), run.carrying(&[(1, own)])];
    let is_refused = |run: &Run, record: &Record| {
        let error = run.apply(record).unwrap_err().to_string();
        error.contains("signature of the ledger's statement")
    };
    assert!(records.iter().all(|record| is_refused(&run, record)));
    run.sign_at_once(&[0]);
    assert!(is_refused(&run, &run.carrying(&[(0, own)])));
}

#[test]
fn no_hand_over_replaces_the_last_statement_of_a_run() {
    let mut run = Run::with_signers([40, 20, 20, 20]);
    let tokens = i64::try_from(run.chain.batches.tokens()).unwrap();
    run.config.training.insert("end_tokens".into(), tokens.into());
    (0..16).for_each(|_| run.ask(&[]));
    let open = run.open_statement();
    run.ask(&[0]);
    assert_eq!(run.open_statement(), open);
    assert!(
        run.chain
            .statements
            .is_urgent(run.chain.deciders(&run.config), |_| true),
        "the leaver waits"
    );
}
