//! The arithmetic of the validators' audits (R46), which the module `escrow` explains. It reads no state, so forecasts call
//! it too.

use std::ops::Range;

use crate::config::RunConfig;
use crate::types::Round;

pub(super) const WHOLE_BITS: u32 = 20;

/// The number that stands for a chance or a share of 1.
pub const WHOLE: u128 = 1 << WHOLE_BITS;

/// Points count as escrow from this many rounds after their work on.
pub(super) const ESCROW_AGE: u64 = 2;

/// Returns the rounds whose points are escrow for work in `round`. They cannot vest before the last dispute over that work ends.
pub fn escrow_rounds(config: &RunConfig, round: Round) -> Range<u64> {
    let last_conviction = round.0 + 2 * config.verification.verdict_rounds;
    (last_conviction + 1).saturating_sub(config.rewards.vesting_rounds)..(round.0 + 1).saturating_sub(ESCROW_AGE)
}

/// A member that a validator can audit, and that asks for batches.
#[derive(Clone, Copy, Debug)]
pub struct Bid {
    pub quota: u64,
    /// In tokens.
    pub escrow: u128,
    pub is_validator: bool,
}

/// A member's work in a round.
#[derive(Clone, Copy, Debug)]
pub struct Exposure {
    pub tokens: u64,
    /// In tokens.
    pub escrow: u128,
    /// False for a sole validator.
    pub is_audited: bool,
}

/// The work that the validators can replay in a round.
#[derive(Clone, Copy, Debug)]
pub struct AuditBudget {
    pub validators: usize,
    /// The steps that each validator expects to replay, at most.
    pub steps: u64,
    pub batch_tokens: u64,
}

impl AuditBudget {
    /// Lowers quotas until their audits fit the budget. Earlier `bids` get their first batch first; `None` means that a member waits.
    pub fn quotas(self, bids: &[Bid]) -> Vec<Option<u64>> {
        let (batch, budget) = (u128::from(self.batch_tokens), self.total());
        let load = |batches: u64, escrow: u128| {
            let tokens = u128::from(batches) * batch;
            tokens * self.chance(tokens, escrow)
        };
        let (mut admitted, mut used) = (Vec::new(), 0);
        for bid in bids {
            let has_turn = bid.is_validator || 2 * used < budget;
            used += u128::from(has_turn && !bid.is_validator) * load(1, bid.escrow);
            admitted.push(has_turn.then_some(bid));
        }
        let allowed =
            |bid: &Bid, share: u128| u128::from(bid.quota).min(1 + bid.escrow * share / (batch * WHOLE)) as u64;
        let share = largest(WHOLE, |share| {
            let loads = admitted
                .iter()
                .flatten()
                .map(|bid| load(allowed(bid, share), bid.escrow));
            loads.sum::<u128>() <= budget
        });
        admitted.iter().map(|bid| bid.map(|bid| allowed(bid, share))).collect()
    }

    /// Returns the chance with which each validator replays each claim, as a part of [`WHOLE`].
    pub fn chances(self, audit_permille: u32, claims: &[Exposure]) -> Vec<u32> {
        let least = Vec::from_iter(claims.iter().map(|one| self.chance(one.tokens.into(), one.escrow)));
        let usual = WHOLE * u128::from(audit_permille) / (1000 * self.validators as u128);
        let floor = largest(usual, |floor| {
            let audited = claims.iter().zip(&least).filter(|(claim, _)| claim.is_audited);
            let loads = audited.map(|(claim, least)| u128::from(claim.tokens) * floor.max(*least));
            loads.sum::<u128>() <= self.total()
        });
        least.into_iter().map(|least| least.max(floor) as u32).collect()
    }

    /// The least chance with which each validator replays a claim of so many tokens.
    fn chance(self, tokens: u128, escrow: u128) -> u128 {
        let honest = self.validators as u128 / 3 + 1;
        (tokens * WHOLE).div_ceil((honest * escrow + tokens).max(1))
    }

    /// The tokens that each validator may expect to replay, times [`WHOLE`].
    fn total(self) -> u128 {
        u128::from(self.steps) * u128::from(self.batch_tokens) * WHOLE
    }
}

/// Returns the largest number up to `most` that `fits`, or 0. Smaller numbers must fit if a larger one does.
fn largest(most: u128, fits: impl Fn(u128) -> bool) -> u128 {
    if fits(most) {
        return most;
    }
    let (mut low, mut high) = (0, most);
    while high - low > 1 {
        let middle = low.midpoint(high);
        (low, high) = if fits(middle) { (middle, high) } else { (low, middle) };
    }
    low
}
