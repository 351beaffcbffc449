//! Estimates the points that the rest of a run earns, and compares an offer's money with them.

use alloy_primitives::U256;
use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::liveness_millionths;
use coordinatorless::config::RunConfig;

use crate::ethereum::{PRICED_POINTS, Token, cost};
use crate::output::{thousands, usage};
use crate::pay::leading_digits;

const MILLION: u128 = 1_000_000;
/// A budget also covers so many percent more than the estimate, for disputes and for members that come and go.
const RESERVE_PERCENT: u128 = 10;

/// Estimates the points that members have yet to earn, rather too high than too low. `None` if the run has no end.
pub fn future_points(state: &ChainState, config: &RunConfig) -> Option<u128> {
    let (run, rewards) = (state.view(config), &config.rewards);
    let settings = run.settings();
    let tokens = u128::from(settings.end_tokens?.saturating_sub(state.model_tokens()));
    let steps = u128::from(settings.membership.max_quota) * state.active().count().max(1) as u128;
    let largest_round = (steps * u128::from(run.batch_tokens())).max(1);
    let usual_audits = 1000 * u128::from(settings.verification.audit_permille);
    let (audits, multiplier) = match state.validators() {
        Some(validators) => {
            let window = rewards
                .vesting_rounds
                .saturating_sub(2 * config.verification.verdict_rounds);
            let rounds = (tokens / largest_round).min(window.into());
            (
                audited_millionths(validators.count() as u128, rounds, usual_audits),
                MILLION,
            )
        }
        None => {
            let played = u128::from(state.agreed.round.0);
            let usual_round = u128::from(state.batches.tokens()).checked_div(played);
            let rounds = played + tokens / usual_round.unwrap_or(largest_round).max(1);
            let secs = u64::try_from(rounds * u128::from(rewards.nominal_round_secs));
            (usual_audits, liveness_millionths(secs.unwrap_or(u64::MAX)).into())
        }
    };
    // The last round may pass the end.
    let tokens = if tokens > 0 { tokens + largest_round } else { 0 };
    let bounties = audits * u128::from(rewards.audit_bounty_permille) / 1000;
    // A point is a billion operations.
    let training = tokens
        .saturating_mul(rewards.flops_per_token.into())
        .div_ceil(1_000_000_000);
    Some(
        training
            .saturating_mul((MILLION + bounties) * multiplier / MILLION)
            .div_ceil(MILLION),
    )
}

/// Returns how often validators replay a token of a member that gathers escrow for so many rounds, in millionths.
///
/// All validators replay the member's first three rounds. Each replays the `n`th later one with a chance below `1 / n`
/// (`coordinatorless::chain::escrow`), and the sum of these chances is below the binary logarithm of the rounds.
fn audited_millionths(validators: u128, rounds: u128, usual: u128) -> u128 {
    let rounds = rounds.max(1);
    let newcomers = MILLION * validators * u128::from(3 + rounds.ilog2()) / rounds;
    (usual + newcomers).min(MILLION * validators)
}

/// Refuses an offer for no points, whose money would only be locked (exit code 2).
pub fn must_pay_somebody(points: Option<u128>) -> Result<()> {
    match points {
        Some(0) => Err(usage(
            "the run earns no more points, so this offer would pay nobody. To pay for its earlier points, add --since 0",
        )),
        _ => Ok(()),
    }
}

/// Returns the price, with three digits, at which a budget pays for these points and the reserve.
///
/// # Errors
/// The run has no end or no points left, or no contract can have that price (exit code 2).
pub fn price_for(budget: u128, points: Option<u128>) -> Result<u128> {
    must_pay_somebody(points)?;
    let points = points.ok_or_else(|| {
        usage("--budget is for the rest of the run, and this run has no end. Give it one with `murmur propose --set end_tokens=N`, or use --price and --amount")
    })?;
    let points = U256::from(points) * U256::from(100 + RESERVE_PERCENT);
    let price = U256::from(budget) * U256::from(100 * PRICED_POINTS) / points;
    match u128::try_from(price) {
        Ok(0) => Err(usage("--budget is too small for a price above 0; offer more")),
        Ok(price) => Ok(leading_digits(price, 3)),
        Err(_) => Err(usage(
            "--budget is too large for the few points that are left; offer less",
        )),
    }
}

/// Says what the points cost at a price.
pub fn rest_in_words(points: u128, price: u128, token: &Token) -> String {
    format!(
        "the rest of the run earns up to about {} points, which cost {}",
        thousands(points),
        token.amount(cost(points, price))
    )
}

/// Says how a price and an amount fail to fit these points, if they do.
pub fn misfit(points: u128, price: u128, amount: u128) -> Option<String> {
    let needed = cost(points, price);
    let problem = if needed > amount {
        match U256::from(amount) * U256::from(100) / U256::from(needed) {
            percent if percent.is_zero() => "runs out in the first hundredth of the run's rest".to_owned(),
            percent => format!("runs out after about {percent}% of the run's rest"),
        }
    } else if needed.saturating_mul(100) < amount {
        "is hardly used: the rest of the run spends under a hundredth of it, and the remainder is locked until four weeks after the end".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "at this price, the money {problem}. --budget chooses a price that fits"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_covers_the_estimate_and_the_reserve_and_is_mostly_spent() {
        for budget in [50_000_000, 12_345_678, 50 * 10_u128.pow(18)] {
            for points in [1000, 14_000, 999_999_937, 10_u128.pow(14)] {
                let price = price_for(budget, Some(points)).unwrap();
                assert!(cost(points + points / 10, price) <= budget, "{budget} {points}");
                assert!(100 * cost(points, price) >= 89 * budget, "{budget} {points}");
                assert_eq!(misfit(points, price, budget), None);
            }
        }
        assert_eq!(price_for(55_000_000, Some(25_000_000_000)).unwrap(), 2_000_000_000);
        for (budget, points) in [(1, None), (1, Some(0)), (1, Some(u128::MAX)), (u128::MAX, Some(1))] {
            assert!(price_for(budget, points).is_err());
        }
    }

    #[test]
    fn a_price_that_spends_too_little_or_too_much_is_named() {
        let said = |points| misfit(points, PRICED_POINTS, 1000).unwrap_or_default();
        assert!(said(9).contains("under a hundredth"));
        assert_eq!([said(10), said(1000)], ["", ""]);
        assert!(said(4000).contains("after about 25%"));
        assert!(said(u128::MAX).contains("in the first hundredth"));
    }

    #[test]
    fn validators_replay_much_of_a_short_run_and_little_of_a_long_one() {
        assert_eq!(audited_millionths(4, 0, 100_000), 4_000_000);
        assert_eq!(audited_millionths(4, 2800, 100_000), 120_000);
    }
}
