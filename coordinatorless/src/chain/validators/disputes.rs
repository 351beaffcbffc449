//! Disputes in a run with validators. All validators hear each one.
//!
//! Only the result of a replay starts a dispute, and one without enough votes costs the accused nothing. A lying validator could
//! otherwise void the rounds of members that have gone home, or shield an accomplice's round with a harmless dispute. So a withheld
//! trace is no offence here. It costs the auditor its bounty.

use std::collections::BTreeMap;

use super::Validators;
use crate::chain::checks::open_audits::{Dispute, MAX_STRIKES};
use crate::chain::limits;
use crate::chain::money::ledger::Ledger;
use crate::chain::view::RunView;
use crate::types::{Finding, PeerId, SignedVerdict};

impl Validators {
    /// The finding that ends a dispute. A sole validator is trusted entirely, so it needs no second one.
    pub(in crate::chain) fn finding(&self, run: RunView<'_>, open: &Dispute) -> Option<Finding> {
        let is_sole = self.ids().eq([open.accuser]);
        let finding = open.outcome(&run.voters()).or(is_sole.then_some(open.finding));
        let finding = finding.filter(|finding| matches!(finding, Finding::Match | Finding::Mismatch));
        finding.or_else(|| self.is_unclear(run, open).then_some(Finding::Unclear))
    }

    /// Sorts verdicts so that the validators take turns, each with its most urgent ones first. A liar could otherwise fill every record.
    pub(in crate::chain) fn take_turns(verdicts: &mut [&SignedVerdict]) {
        verdicts.sort_by_key(|one| limits::is_routine(one));
        let mut turns = BTreeMap::<PeerId, usize>::new();
        let mut next_turn = |id| *turns.entry(id).and_modify(|turn| *turn += 1).or_default();
        let mut ranked: Vec<_> = verdicts.iter().map(|one| (next_turn(one.auditor), *one)).collect();
        ranked.sort_by_key(|(turn, _)| *turn);
        for (place, (_, one)) in verdicts.iter_mut().zip(ranked) {
            *place = one;
        }
    }

    /// Whether a validator has a record for which any other member would be banned.
    pub fn is_discredited(ledger: &Ledger, id: &PeerId) -> bool {
        let strikes = ledger.get(id).map_or(0, |account| account.strikes);
        ledger.is_convicted(id) || strikes >= MAX_STRIKES
    }

    /// The validators that may sum, with their weights. Discredited ones may only if the others are no quorum, because a sum needs
    /// an honest countersigner.
    pub(in crate::chain) fn summers(&self, ledger: &Ledger) -> Vec<(PeerId, u64)> {
        let mut credible = self.weights();
        credible.retain(|(id, _)| !Self::is_discredited(ledger, id));
        if credible.len() >= self.quorum() {
            credible
        } else {
            self.weights()
        }
    }
}
