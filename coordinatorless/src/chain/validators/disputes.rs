//! Disputes in a run with validators. All validators hear each one, because a single liar could sway a jury.

use super::Validators;
use crate::chain::checks::open_audits::Dispute;
use crate::types::Finding;

impl Validators<'_> {
    /// The finding that ends a dispute. A sole validator is trusted entirely, so it needs no second one.
    pub(in crate::chain) fn finding(self, open: &Dispute) -> Option<Finding> {
        let is_sole = self.ids().eq([open.accuser]);
        open.outcome(&self.0.voters()).or(is_sole.then_some(open.finding))
    }
}
