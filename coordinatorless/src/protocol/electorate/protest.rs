//! Decides whether this elector protests in its commits, because the voters leave out too much work (R48).
//!
//! A round is *unfair* if it leaves out this peer, an overdue appeal, or electors with a third of the weight that have asked to take part.
//! Liars cannot feign the last two cases alone. A slow connection causes a protest too, which costs no points and no training.

use crate::chain::ChainState;
use crate::protocol::context::Context;
use crate::types::*;

/// An unfair round adds this much to the score, and a fair one takes 1 away. A missed round halves a member's quota, which takes
/// about so many rounds to grow back.
const UNFAIR_SCORE: u32 = 7;
/// A protest begins at this score, which is also the highest, and ends at 0.
const PROTEST_SCORE: u32 = 16 * UNFAIR_SCORE;

pub(in crate::protocol) struct Protest {
    score: u32,
    is_on: bool,
    /// Whether the user has said that the others are honest. That holds for the present protest.
    is_waived: bool,
}

impl Protest {
    /// Continues the protest that this peer's last counted commit has made.
    pub fn new(ctx: &Context) -> Self {
        let is_on = ctx.chain.is_protesting(&ctx.me());
        Self {
            score: if is_on { PROTEST_SCORE } else { 0 },
            is_on,
            is_waived: false,
        }
    }

    pub fn is_on(&self) -> bool {
        self.is_on && !self.is_waived
    }

    pub fn waive(&mut self) {
        self.is_waived = self.is_on;
    }

    /// Judges the chain's last record, which has followed the state `before`. `has_asked`: a member's commit or request to join was known.
    pub fn on_record(
        &mut self,
        ctx: &Context,
        before: &ChainState,
        record: &Record,
        has_asked: impl Fn(&PeerId) -> bool,
        omits_appeal: bool,
    ) {
        let me = ctx.me();
        if ctx.is_server || ctx.leaving || !before.is_elector(&me) {
            return;
        }
        let Some(electors) = before.electors() else { return };
        let is_left_out = |id: &PeerId| record.contributions.binary_search_by_key(id, |one| one.member).is_err();
        let refused = electors.iter().filter(|(id, _)| has_asked(id) && is_left_out(id));
        let refused_weight: u64 = refused.map(|(_, weight)| weight).sum();
        if is_left_out(&me) || omits_appeal || 3 * refused_weight >= electors.total() {
            self.score = PROTEST_SCORE.min(self.score + UNFAIR_SCORE);
        } else {
            self.score = self.score.saturating_sub(1);
        }
        if self.score == PROTEST_SCORE && !self.is_on {
            tracing::warn!(
                "many rounds leave out the work of this peer or of other electors, so this peer protests: it helps nobody to gain weight. Check the connections with `murmur status`. If they are good, see `murmur reclaim --help`"
            );
        }
        self.is_on = self.score == PROTEST_SCORE || (self.is_on && self.score > 0);
        self.is_waived &= self.is_on;
    }
}
