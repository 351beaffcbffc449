//! The rounds between the last training and the end.

use super::*;
use crate::chain::statements::{final_points, points_tree};

const ALL: &[usize] = &[0, 1, 2, 3];

impl Run {
    /// A run whose training has ended with round 2. A regular statement is due in round 5.
    pub(super) fn trained() -> Self {
        let mut run = Self::new();
        run.config.rewards.statement_rounds = 5;
        (run.config.membership.finality_rounds, run.config.rewards.vesting_rounds) = (20, 1500);
        run.config.training.insert(END_TOKENS.to_owned(), (8 * 16).into());
        run.chain = ChainState::genesis(&run.config);
        run.decide_rounds(2, ALL);
        run
    }

    pub(super) fn idle_record(&self, present: &[usize], verdicts: Vec<SignedVerdict>) -> Record {
        let commit = |at: &usize| Commit {
            statement_signature: self
                .chain
                .statements
                .sign(self.chain.view(&self.config), &self.keys[*at]),
            ..self.chain.agreed.empty_commit(self.model_root)
        };
        let commits = present.iter().map(|at| self.sign(*at, commit(at))).collect();
        self.record_of(commits, Vec::new(), verdicts)
    }

    fn idle_round(&mut self, present: &[usize], verdicts: Vec<SignedVerdict>) {
        self.advance(&self.idle_record(present, verdicts));
    }

    /// Returns the round of the last record, whose statement must have all final points.
    fn end(&mut self, present: &[usize]) -> u64 {
        let mut stated = None;
        while !self.chain.has_ended(&self.config) {
            stated = self.statements().open().map(|open| open.statement.root);
            self.idle_round(present, Vec::new());
        }
        let points = final_points(&self.chain.ledger);
        assert!(!points.is_empty() && stated == Some(points_tree(&points).root()));
        self.chain.agreed.round.0
    }
}

#[test]
fn the_last_statement_is_signed_at_once_only_if_all_are_present_on_the_first_branch() {
    assert_eq!(Run::trained().end(ALL), 2 + 8 + 1);
    assert_eq!(Run::trained().end(&[0, 1, 2]), 2 + 8 + 21);

    let mut regrouped = Run::trained();
    let ids: Vec<PeerId> = regrouped.keys.iter().map(Keys::id).collect();
    regrouped.chain = regrouped.chain.regrouped(&regrouped.config, 7, &ids);
    assert_eq!(regrouped.end(ALL), 2 + 8 + 21);

    let mut late = Run::trained();
    (0..12).for_each(|_| late.idle_round(&[0, 1, 2], Vec::new()));
    assert_eq!(late.end(ALL), 2 + 12 + 2);
}

#[test]
fn no_points_vest_while_a_dispute_over_the_last_round_is_open() {
    for is_decided in [true, false] {
        let mut run = Run::trained();
        let (by, cheat, selection) = run.selected_auditor();
        (0..7).for_each(|_| run.idle_round(ALL, Vec::new()));
        let accusation = run.verdict(Finding::Mismatch, Round(2), cheat, Some(selection), by);
        run.idle_round(ALL, vec![accusation]);
        (0..3).for_each(|_| run.idle_round(ALL, Vec::new()));
        assert_eq!(final_points(&run.chain.ledger), []);
        if is_decided {
            let voter = run.missing_voters(&run.chain.audits.disputes()[0])[0];
            run.idle_round(ALL, vec![run.verdict(Finding::Mismatch, Round(2), cheat, None, voter)]);
        }
        let present = ALL
            .iter()
            .copied()
            .filter(|at| run.chain.is_active(&run.keys[*at].id()));
        let last = run.end(&present.collect::<Vec<_>>());
        let points = |id: &PeerId| run.chain.ledger.get(id).unwrap().final_points();
        // A banned signer is absent.
        assert_eq!(last, if is_decided { 14 + 21 } else { 2 + 16 + 1 });
        assert!(points(&cheat) < points(&run.keys[by].id()) && (points(&cheat) == 0) == is_decided);
    }
}
