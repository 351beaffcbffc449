//! `unpaid.json`: the rounds and audits of this peer that no record has paid. Only the peer itself knows of such work.

use std::fmt;

use coordinatorless::types::{Branch, PeerId};
use serde::{Deserialize, Serialize};

use crate::peer_dir::json_file;

json_file!(UnpaidWork, "unpaid.json");

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UnpaidWork {
    /// The work that a record may still pay, each with the cause that holds if none does.
    pub pending: Vec<Work>,
    /// The latest losses, oldest first.
    pub lost: Vec<Work>,
}

/// This peer's steps in a round, or its replay of another member's.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Work {
    pub branch: Branch,
    pub round: u64,
    pub audited: Option<PeerId>,
    pub cause: LossCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossCause {
    /// The work was not finished when its time was over.
    Unfinished,
    /// The work was finished, and no record has it.
    Late,
    Stopped,
    Regrouped,
    /// The work of this round and of all later ones on its branch.
    Discarded,
    Undecided,
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let round = self.round;
        match (self.audited, self.cause) {
            (Some(member), _) => write!(f, "no points for the audit of {} in round {round}", member.short()),
            (None, LossCause::Discarded) => write!(f, "no points for the work from round {round} on"),
            (None, _) => write!(f, "no points for the steps of round {round}"),
        }?;
        f.write_str(match (self.cause, self.audited) {
            (LossCause::Unfinished, None) => ", because the round ended before this peer had made its update",
            (LossCause::Unfinished, Some(_)) => ", because the replay could not end in time",
            (LossCause::Late, None) => ", because the update reached the others too late",
            (LossCause::Late, Some(_)) => ", because no record took the verdict in time",
            (LossCause::Stopped, _) => ", because this peer stopped before a record had that work",
            (LossCause::Regrouped, _) => ", because the members went on without others that had crashed",
            (LossCause::Discarded, _) => ", because this peer has left that branch for one with more votes",
            (LossCause::Undecided, _) => ", because the replay gave no verdict",
        })
    }
}
