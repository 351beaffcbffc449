//! The end of a run as one peer has seen it: the event `run_ended`, and its copy in `ended.json`.

use std::path::Path;

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::Account;
use coordinatorless::config::RunConfig;
use coordinatorless::types::{Hash, PeerId, Round};
use serde::{Deserialize, Serialize};

use crate::outlook::Outlook;
use crate::output::count;
use crate::peer_dir::json_file;
use crate::repairs;

const FILE: &str = "ended.json";
json_file!(RunEnded, FILE);

/// Returns the last round with training, if the peer in `dir` has seen its run complete.
pub(crate) fn trained_round(dir: &Path) -> Option<u64> {
    let ended = RunEnded::read(dir).map(|ended| ended.trained_round);
    ended.or_else(|| Outlook::read(dir)?.trained_round)
}

/// Returns the number that people see for a round of the peer in `dir`. The rounds that close a run train nothing, so they
/// have that of the last trained one.
pub fn shown_round(dir: &Path, round: u64) -> u64 {
    trained_round(dir).map_or(round, |trained| trained.min(round))
}

/// Says to which time the points after a round belong. They change while a run closes, so that time has its own words.
pub fn after_round(dir: &Path, round: Round) -> String {
    match shown_round(dir, round.0) {
        trained if trained == round.0 => format!("after round {round}"),
        trained if RunEnded::read(dir).is_some() => format!("at the end of the run ({})", count(trained, "round")),
        trained => format!("after round {trained}, while the run closes"),
    }
}

/// The run has ended. The peer stops next, unless it is a validator that serves on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ev", rename = "run_ended")]
pub struct RunEnded {
    /// The round of the last record.
    pub round: u64,
    /// The last round with training.
    pub trained_round: u64,
    pub tokens: u64,
    /// This peer's final points.
    pub points: u64,
    /// This peer's points that have not become final, because too few audits have proven its work.
    pub unproven_points: u64,
    /// Whether the run has no last statement, because too few members were there for its end.
    pub contested: bool,
    /// Whether the last statement can still come. Only a stored end of release 0.4.0 says so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_members: bool,
    /// Root of the final model; absent if this peer could not get the model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model_root: Option<Hash>,
    /// Says how the final model is ruined; absent unless this peer has measured that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ruin: Option<String>,
    /// Says how self-repair has changed the run; absent if it has not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repairs: Option<String>,
    /// The latest time at which this validator stops, in seconds since 1970. Absent unless it serves members that have missed the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serves_until: Option<u64>,
}

impl RunEnded {
    /// Describes the end of a run for the peer `me`; `None` if the run has not ended. `model` is the peer's.
    pub fn of(chain: &ChainState, config: &RunConfig, me: &PeerId, model: Option<(Round, Hash)>) -> Option<Self> {
        if !chain.has_ended(config) {
            return None;
        }
        let trained = chain.view(config).idle_after()?;
        let points = |part: fn(&Account) -> u128| chain.ledger.get(me).map_or(0, part).try_into().unwrap_or(u64::MAX);
        Some(Self {
            round: chain.agreed.round.0,
            trained_round: trained.0,
            tokens: chain.batches.tokens(),
            points: points(Account::final_points),
            unproven_points: points(Account::provisional_points),
            contested: !chain.has_ended_for_good(config),
            model_root: model.filter(|(round, _)| *round > trained).map(|(_, root)| root),
            awaits_members: false,
            ruin: None,
            serves_until: None,
            repairs: repairs::of_charter(&chain.charter, config),
        })
    }

    /// Removes the end from the directory of a peer that starts.
    ///
    /// # Errors
    /// The disk fails.
    pub fn remove(dir: &Path) -> Result<()> {
        match std::fs::remove_file(dir.join(FILE)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove {}", dir.join(FILE).display())),
        }
    }

    /// Says that the run has ended, and what became of its model. Everybody may read this.
    pub fn of_run_in_words(&self) -> String {
        self.with_result("")
    }

    /// Puts `own` between the end and the remarks on the model.
    fn with_result(&self, own: &str) -> String {
        let mut text = format!(
            "The run has ended after {} in {}.{own}",
            count(self.tokens, "token"),
            count(self.trained_round, "round")
        );
        if let Some(repairs) = &self.repairs {
            text += &format!(" {repairs}");
        }
        if let Some(ruin) = &self.ruin {
            text += &format!(
                " {ruin} Do not use it; begin a new run with a lower training.optimizer.lr or training.outer_lr."
            );
        }
        text
    }

    /// Says that the run has ended, what this peer has earned, and what is left to do.
    pub fn in_words(&self) -> String {
        let mut text = self.with_result(&format!(" This peer has {}.", count(self.points, "final point")));
        if self.unproven_points > 0 && !self.awaits_members {
            text += &format!(
                " Too few audits have confirmed its work, so {} did not become final.",
                count(self.unproven_points, "point")
            );
        }
        if self.awaits_members {
            text += " The last points are not final yet. Start this peer again with `murmur join`, and ask the other members to do the same.";
        } else if self.contested {
            text += " Members with at most half of the votes went on alone, so their points since then are not final, and there is no last statement. If the others have ended the run, start this peer again while one of theirs runs.";
        }
        if self.model_root.is_none() {
            text += " This peer could not get the final model. Start it again while the peer of another member runs.";
        }
        text
    }
}
