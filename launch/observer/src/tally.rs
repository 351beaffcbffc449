//! The votes on an open amendment, and their outcome.

use std::collections::{BTreeMap, BTreeSet};

use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::names::short_ids;
use crate::output::time;

/// A sentence names at most this many voters. That is enough for all validators.
const NAMED: usize = 16;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    #[default]
    Undecided,
    /// The amendment has enough votes, and waits for a record.
    Accepted,
    /// The votes that are missing could not pass the amendment.
    Rejected,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    /// The voters whose ballots count.
    pub voted_yes: Vec<PeerId>,
    pub voted_no: Vec<PeerId>,
    pub outcome: Outcome,
    /// Whether this peer's ballot would neither count nor be followed.
    pub lacks_vote: bool,
    /// Seconds until the amendment expires, if each round lasts until its deadline.
    pub secs_left: Option<f64>,
}

impl Tally {
    /// Counts the `ballots` as the peer `me` has them.
    pub fn of(
        chain: &ChainState,
        config: &RunConfig,
        amendment: &Amendment,
        ballots: &BTreeMap<PeerId, bool>,
        me: &PeerId,
    ) -> Self {
        let (deciders, settings) = (chain.deciders(config), chain.typed_settings(config));
        let weights = deciders.groups(amendment).into_iter().flatten();
        let voters = BTreeSet::from_iter(weights.filter(|(_, weight)| *weight > 0).map(|(id, _)| id));
        let says = |id: &PeerId, yes: bool| ballots.get(id) == Some(&yes);
        let voted = |yes| voters.iter().copied().filter(|id| says(id, yes)).collect();
        let outcome = if deciders.has_enough_ballots(amendment, |id| says(id, true)) {
            Outcome::Accepted
        } else if deciders.has_enough_ballots(amendment, |id| !says(id, false)) {
            Outcome::Undecided
        } else {
            Outcome::Rejected
        };
        let rounds_left = amendment.expires.0.saturating_sub(chain.agreed.round.0);
        Self {
            voted_yes: voted(true),
            voted_no: voted(false),
            outcome,
            lacks_vote: !voters.contains(me) && !settings.steering.stewards.contains(me),
            secs_left: Some(rounds_left as f64 * settings.timing.collect_secs),
        }
    }

    /// Names the voters by their short ids.
    pub fn voters(&self) -> impl Iterator<Item = String> {
        let sides = [("Yes", &self.voted_yes), ("No", &self.voted_no)].into_iter();
        sides.filter(|(_, ids)| !ids.is_empty()).map(|(word, ids)| {
            let named = short_ids(ids.iter().copied().take(NAMED));
            match ids.len().saturating_sub(NAMED) {
                0 => format!("{word}: {named}."),
                more => format!("{word}: {named} and {more} more."),
            }
        })
    }

    /// Says how the vote ends. `earliest` is the first round in which the amendment can pass.
    pub fn prospect(&self, earliest: u64) -> Option<String> {
        Some(match self.outcome {
            Outcome::Undecided => format!("It expires within about {}.", time(self.secs_left?)),
            Outcome::Accepted => {
                format!("It has enough votes, and passes in round {earliest} at the earliest.")
            }
            Outcome::Rejected => "Too many have voted no, so it cannot pass with the present votes.".to_owned(),
        })
    }
}
