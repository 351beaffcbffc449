//! Amendments, with which members change a run's settings (R32) or go back to an earlier model (R33).
//!
//! Open amendments and their ballots are messages, and no part of the agreed state. A record contains an amendment
//! only together with the ballots that pass it: those of more than 2/3 of the weight that votes on this record. So
//! nobody can fill the state with proposals, and a ballot counts with its signer's present weight.
//!
//! An amendment names the last one that has passed. So it passes at most once, all other open ones lapse with it, and
//! its ballots are worth nothing on a branch that has passed a different one. Portions of a text do not count here, so they
//! leave other amendments open. Their numbers keep them from passing twice.
//!
//! **A rollback** makes an earlier snapshot the model after the passing record. The chain goes on and all points stay,
//! because the work followed the rules. The model's tokens go back, and with them the schedule and the end. The stream
//! of batches does not, so the run skips the batches that may have harmed it.
//!
//! **An amendment on a branch that loses** is lost with it. Its author's peer sends it again if the other branch has
//! passed none. A rollback is the exception: its reason names its branch, and peers keep it open only there.

use super::sets;
use crate::chain::view::RunView;
use crate::config::RunConfig;
use crate::config::steering::{check_amendable, keys, needs_vote_by_hand};
pub use crate::types::steering::{Amendment, Ballot, Enactment};
use crate::types::steering::{CastBallot, Restore};
use crate::types::*;
use crate::wire::{Body, Canonical, Keys, Signed};

/// The most bytes of an amendment.
pub const MAX_AMENDMENT: usize = 8 << 10;
/// The most characters of a reason.
pub const MAX_REASON: usize = 500;
/// These words stand before the number of a rollback's branch, at the end of its reason. The first branch is not named.
const ON_BRANCH: &str = " | only on branch ";
/// Seconds for which an amendment may be open.
const OPEN_SECS: u64 = 14 * 24 * 3600;
/// The settings that an amendment may remove, since their absence has a meaning.
const OPTIONAL: &[&str] = &[
    keys::END_TOKENS,
    "training.compression.k_last",
    "training.late",
    "training.optimizer.embedding_eps",
    "training.optimizer.embedding_lr_ratio",
    "training.optimizer.ramp",
];

impl Amendment {
    /// Begins an amendment to this run, which changes nothing yet and is open for about a week.
    pub fn new(run: RunView<'_>, author: PeerId, reason: String) -> Self {
        let earliest = run.next_round();
        Self {
            run: run.agreed.run,
            after: run.charter.last_change_id(),
            author,
            set: Vec::new(),
            restore: None,
            earliest,
            expires: Round(earliest.0.saturating_add(open_rounds(run.config) / 2)),
            reason,
        }
    }

    /// Makes this amendment a rollback on the present branch. The ballots sign the reason, so they hold only there.
    pub fn go_back(&mut self, run: RunView<'_>, restore: Restore) {
        self.restore = Some(restore);
        if run.agreed.branch != 0 {
            self.reason += &format!("{ON_BRANCH}{}", run.agreed.branch);
        }
    }

    /// Whether this amendment is a rollback that was written on another branch.
    pub(in crate::chain) fn is_for_other_branch(&self, branch: Branch) -> bool {
        let named = self.reason.rsplit_once(ON_BRANCH).map_or("0", |(_, number)| number);
        self.restore.is_some() && named != branch.to_string()
    }

    /// Returns the message that proposes this amendment. `keys` must be the author's.
    pub fn sign(&self, keys: &Keys) -> Signed {
        keys.sign(&Body::Amendment(Box::new(self.clone())))
    }

    /// Returns the amendment in a message of its author.
    pub fn of(message: &Signed) -> Option<Self> {
        let Body::Amendment(amendment) = &message.body else {
            return None;
        };
        (amendment.author == message.signer).then(|| Self::clone(amendment))
    }

    pub fn id(&self) -> Hash {
        Hash::derive("murmur/v1/amendment", &self.to_canonical())
    }

    /// Whether no peer votes for this amendment by following stewards.
    pub fn needs_votes_by_hand(&self) -> bool {
        self.set.iter().any(|(key, _)| needs_vote_by_hand(key))
    }

    /// Whether this amendment does nothing but pause the run, which harms nobody and may be urgent.
    pub fn only_pauses(&self) -> bool {
        self.only_sets_paused(true)
    }

    pub(super) fn only_sets_paused(&self, paused: bool) -> bool {
        self.restore.is_none() && self.set == [(keys::PAUSED.to_owned(), paused.to_string())]
    }

    /// Whether this amendment changes a setting, named by its full key.
    pub fn sets(&self, key: &str) -> bool {
        self.set.iter().any(|(other, _)| other == key)
    }

    /// Checks everything that does not depend on the run.
    pub(super) fn check_form(&self) -> Result<(), String> {
        if self.to_canonical().len() > MAX_AMENDMENT {
            return Err(format!("it is longer than {MAX_AMENDMENT} bytes"));
        }
        if self.reason.chars().count() > MAX_REASON || self.reason.contains(char::is_control) {
            return Err(format!(
                "its reason must be one line of at most {MAX_REASON} characters"
            ));
        }
        if self.set.is_empty() && self.restore.is_none() {
            return Err("it changes nothing".to_owned());
        }
        if !self.set.windows(2).all(|pair| pair[0].0 < pair[1].0) {
            return Err("its settings are not sorted, or repeated".to_owned());
        }
        for (key, value) in &self.set {
            if !sets::is_data_key(key) {
                check_amendable(key)?;
            }
            if value.is_empty() && !OPTIONAL.contains(&key.as_str()) {
                return Err(format!("{key} needs a value"));
            }
        }
        if (sets::is_portion(&self.set) || sets::is_cut(&self.set)) && self.restore.is_some() {
            return Err("an amendment that adds or drops a portion cannot restore a model".to_owned());
        }
        Ok(())
    }
}

/// Returns an amendment's reason as its author has given it.
pub fn without_branch(reason: &str) -> &str {
    reason.rsplit_once(ON_BRANCH).map_or(reason, |(given, _)| given)
}

impl Ballot {
    pub fn new(amendment: Hash, yes: bool) -> Self {
        Self { amendment, yes }
    }

    pub fn sign(&self, run: RunId, keys: &Keys) -> Signed {
        keys.sign(&self.body(run))
    }

    pub(crate) fn body(self, run: RunId) -> Body {
        Body::Ballot(CastBallot { run, ballot: self })
    }
}

impl Record {
    /// The earlier model that replaces the result of this record's round (R33).
    pub fn restore(&self) -> Option<Restore> {
        self.amendment()?.restore
    }
}

/// The number of rounds for which an amendment may be open.
pub(super) fn open_rounds(first: &RunConfig) -> u64 {
    (OPEN_SECS / first.rewards.nominal_round_secs).max(64)
}
