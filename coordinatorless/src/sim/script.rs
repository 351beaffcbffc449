//! The table `[steering]` of a scenario: what the users of a simulated run propose, and how they vote.

use serde::{Deserialize, Serialize};

/// The stewards of a simulated run, and the amendments of its users.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Script {
    /// The number of stewards. They are no members, and all peers follow them.
    pub stewards: usize,
    pub wait_secs: f64,
    /// From this round on all training ends in NaN, until a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diverges_in: Option<u64>,
    /// Peers that deliver all the same, as if only they had the text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub spared: Vec<usize>,
    pub amendments: Vec<Planned>,
}

/// An amendment, which its author proposes again until it has passed on the author's branch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Planned {
    pub at_secs: f64,
    /// The author also waits until the amendment before this one has been in force for so many rounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_rounds: Option<u64>,
    /// The peer that proposes it. By default the first steward does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<usize>,
    /// Full keys of settings, with their values. Validators are named by their indices.
    pub set: toml::Table,
    /// The round whose model comes back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<u64>,
    /// The number of stewards that vote for it.
    pub stewards: usize,
    /// Peers whose users vote for it, and against it.
    pub yes: Vec<usize>,
    pub no: Vec<usize>,
    /// Whether it must never pass. Otherwise every running peer must have it in the end.
    pub fails: bool,
}

impl Script {
    /// Whether all numbers are within their bounds. Those of peers need no check: an unknown peer never acts.
    pub(super) fn is_valid(&self) -> bool {
        let fits = |one: &Planned| one.stewards <= self.stewards && (0.0..=1e9).contains(&one.at_secs);
        self.stewards <= 16 && (0.0..=1e5).contains(&self.wait_secs) && self.amendments.iter().all(fits)
    }
}
