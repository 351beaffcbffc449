//! Estimates the last round with training. A run ends at a number of tokens, so its rounds depend on the members' work.

use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;

/// The weight of the latest round in the mean. The estimate follows a change of members within a few rounds.
const LATEST: f64 = 0.5;

#[derive(Default)]
pub struct Length {
    /// A round, and the tokens that remain after it. `None` if the run has no end.
    remaining: Option<(u64, u64)>,
    tokens_per_round: Option<f64>,
}

impl Length {
    pub fn follow(&mut self, chain: &ChainState, config: &RunConfig) {
        let trained = chain.view(config).idle_after().filter(|_| chain.is_trained(config));
        let tokens = chain
            .typed_settings(config)
            .end_tokens
            .map(|end| end.saturating_sub(chain.model_tokens()));
        self.remaining = tokens.map(|tokens| (trained.unwrap_or(chain.agreed.round).0, tokens));
    }

    /// Takes the tokens of a round into account, and returns the estimate.
    pub fn after(&mut self, round: u64, tokens: u64) -> Option<u64> {
        if tokens > 0 {
            let mean = self.tokens_per_round.get_or_insert(tokens as f64);
            *mean += LATEST * (tokens as f64 - *mean);
        }
        let (known, left) = match self.remaining? {
            // The node may report a round before the state that follows it.
            (known, left) if known < round => (known + 1, left.saturating_sub(tokens)),
            remaining => remaining,
        };
        let more = (left as f64 / self.tokens_per_round?).ceil() as u64;
        Some(known.saturating_add(more).max(round))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_work_and_meets_the_last_round() {
        assert_eq!(Length::default().after(1, 100), None);
        let (mut length, mut left) = (Length::default(), 1000_u64);
        for (round, tokens, last) in [(1, 100, 10), (2, 0, 11), (3, 300, 6), (4, 300, 6), (5, 300, 5)] {
            length.remaining = Some((round - 1, left));
            assert_eq!(length.after(round, tokens), Some(last), "round {round}");
            left -= tokens;
        }
    }
}
