//! The table `[slices]` of a scenario: what goes wrong in a run that sums by slice. `[scale]` turns the slices on.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SliceTrouble {
    pub liars: Vec<SliceLiars>,
    pub vanish: Vec<Vanishing>,
}

/// Peers of a scenario with the same attack on sums.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SliceLiars {
    pub kind: SliceLie,
    pub peers: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SliceLie {
    /// Publishes wrong sums, and reports a match for those of other liars.
    WrongSum,
    /// Announces a wrong sum to half of the members, and a right one to the others.
    TwoSums,
    /// Announces its sums, but serves them to nobody.
    WithheldSum,
    /// Publishes wrong sums, and shows nobody their inputs.
    WithheldInputs,
    /// Sums only the pieces of liars.
    ColludersOnly,
    /// Publishes no sums.
    Silent,
    /// Reports a mismatch for every sum of an honest summer.
    FalseAccuser,
    /// Reports missing inputs for every sum of an honest summer.
    DeafAccuser,
    /// Proposes records with as few sums of honest summers as the rules allow.
    ChoosyProposer,
    /// Serves each piece of its contributions to about half of the peers.
    PartialAuthor,
    /// Shows half of the members another commit.
    TwoCommits,
}

/// Summers of the first slice that crash in a round.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vanishing {
    pub round: u64,
    /// How many of the three crash, from the first on.
    pub summers: usize,
    /// Whether they crash right after the first announcement, or right before it.
    pub announced: bool,
    /// The time until they start again.
    pub secs: u32,
}
