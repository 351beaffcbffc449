//! All that one start of a peer was asked to do, besides the options that its directory remembers.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The kind of start, which says who decides when the peer works.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// `new` and `join`: the peer rests as its user wishes.
    #[default]
    Member,
    /// `train`: the peer works without a network until it is stopped.
    Solo,
    /// `--meet`: a cluster starts and stops the peer.
    Cluster,
    /// The demo or the lab runs the peer.
    Embedded,
}

/// An invocation crosses a rest as JSON, and Murmur may be updated meanwhile. So a field keeps its name, and a new one needs
/// a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Invocation {
    pub mode: Mode,
    /// `--rounds`.
    pub last_round: Option<u64>,
    /// `--go-on-alone`.
    pub go_on_alone: bool,
    /// `--vote-without-log`.
    pub vote_without_log: bool,
    /// `--among-friends`.
    pub among_friends: bool,
    /// The digits of `--follow`. `peer.toml` lacks them until the run's records have completed them.
    pub follow: Option<String>,
    /// Whether a member was given a ticket. The peer follows that ticket before any rest, which uses it up.
    #[serde(skip)]
    pub has_new_ticket: bool,
}

impl Invocation {
    pub fn new(mode: Mode, last_round: Option<u64>) -> Self {
        Self {
            mode,
            last_round,
            ..Self::default()
        }
    }

    pub fn can_rest(&self) -> bool {
        self.mode == Mode::Member
    }

    /// Whether others can reach the peer.
    pub fn is_reachable(&self) -> bool {
        self.mode != Mode::Solo
    }

    /// Whether the peer stops training while half of the votes are absent. A cluster's folder shows the newest records, so
    /// its tasks need not wait.
    pub fn awaits_voters(&self) -> bool {
        self.mode == Mode::Member && !self.go_on_alone
    }
}

impl FromStr for Invocation {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_invocation_of_another_release_can_be_read() {
        let text = r#"{"mode":"member","last_round":7,"go_on_alone":true,"follow":"ab","later":1}"#;
        let expected = Invocation {
            go_on_alone: true,
            follow: Some("ab".to_owned()),
            ..Invocation::new(Mode::Member, Some(7))
        };
        assert_eq!(text.parse::<Invocation>().unwrap(), expected);
        assert_eq!("{}".parse::<Invocation>().unwrap(), Invocation::default());
    }
}
