//! Withdraws an open amendment by replacing it.
//!
//! Peers keep one amendment for each author: the one that expires last. A withdrawal is an amendment
//! that expires a round later and changes nothing. Peers drop the original with its ballots, and refuse it from then on.
//! The author does not vote for the withdrawal, so no follower does.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::types::{Hash, PeerId, Round};

/// An amendment must name a setting. A withdrawal gives this one its present value.
const KEY: &str = "timing.omission_secs";

fn unchanged(settings: &RunConfig) -> Vec<(String, String)> {
    Vec::from_iter(settings.value(KEY).map(|value| (KEY.to_owned(), value.to_string())))
}

/// Returns the amendment that withdraws an open one. `first` are the settings of `run.toml`.
pub fn withdrawal_of((id, author, expires): (Hash, PeerId, Round), first: &RunConfig, chain: &ChainState) -> Amendment {
    let reason = format!("withdraws amendment {}, and needs no vote", id.short());
    let mut amendment = Amendment::new(chain.view(first), author, reason);
    amendment.set = unchanged(&chain.settings(first));
    amendment.expires = expires.next();
    amendment.earliest = amendment.expires;
    amendment
}

pub fn is_withdrawal(amendment: &Amendment, settings: &RunConfig) -> bool {
    amendment.earliest == amendment.expires && amendment.restore.is_none() && amendment.set == unchanged(settings)
}
