//! The first and the latest held-out loss that a peer has measured on each data set, and the scores of its answers: `held-out.json`.
//!
//! This module is internal: only Murmur's own crates may use it, and any release may change it.

use std::collections::BTreeMap;
use std::fmt;

use coordinatorless::config::mix::MAIN;
use coordinatorless::notice::printable;
use serde::{Deserialize, Serialize};

use crate::accuracy::Accuracy;
use crate::peer_dir::json_file;

json_file!(HeldOutLosses, "held-out.json");

/// A model is worse than at its start if its loss has risen by this much. That is a perplexity higher by 3%.
const WORSE: f64 = 0.03;

/// The loss of the agreed model after a round. Round 0 is the model that the run starts from.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measured {
    pub round: u64,
    /// `None` if the loss is not finite.
    pub loss: Option<f64>,
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let loss = self.loss.map_or("not finite".to_owned(), |loss| format!("{loss:.4}"));
        match self.round {
            0 => write!(f, "{loss} at the start"),
            round => write!(f, "{loss} after round {round}"),
        }
    }
}

/// Two losses on the same sequences.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Course {
    pub first: Measured,
    pub latest: Measured,
    /// The lowest loss since the start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    best: Option<Measured>,
}

impl Course {
    /// Returns the lowest loss, if the latest one is clearly higher.
    pub fn better(&self) -> Option<Measured> {
        let losses = self
            .best
            .into_iter()
            .chain([self.first])
            .filter_map(|one| Some((one.loss?, one)));
        let (lowest, best) = losses.min_by(|a, b| a.0.total_cmp(&b.0))?;
        self.latest
            .loss
            .is_none_or(|latest| latest > lowest + WORSE)
            .then_some(best)
    }

    pub fn is_worse(&self) -> bool {
        let is_above = |first: f64| self.latest.loss.is_none_or(|latest| latest > first + WORSE);
        self.first.loss.is_some_and(is_above)
    }
}

impl fmt::Display for Course {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.first == self.latest, self.is_worse()) {
            (true, _) => self.first.fmt(f),
            (false, false) => write!(f, "{}, from {}", self.latest, self.first),
            (false, true) => write!(f, "{}, worse than {}", self.latest, self.first),
        }
    }
}

/// The right answers of the agreed model after a round, on a sample of the held-out conversations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskScore {
    pub round: u64,
    pub scorer: String,
    #[serde(flatten)]
    pub accuracy: Accuracy,
    /// The number of held-out conversations that give no question, by reason.
    #[serde(default)]
    pub left_out_reasons: BTreeMap<String, u64>,
}

impl fmt::Display for TaskScore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.round {
            0 => write!(f, "{} at the start", self.accuracy),
            round => write!(f, "{} after round {round}", self.accuracy),
        }
    }
}

/// Two scores on the same questions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskCourse {
    pub first: TaskScore,
    pub latest: TaskScore,
}

impl fmt::Display for TaskCourse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.latest {
            true => self.first.fmt(f),
            false => write!(f, "{}, from {}", self.latest, self.first),
        }?;
        let mut left_out = self.latest.left_out_reasons.iter();
        left_out.try_for_each(|(reason, count)| write!(f, "; {count} left out as {reason}"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HeldOutLosses {
    /// The most sequences that the peer measures of a set. The number never changes, so that losses can be compared.
    pub sequences: u64,
    pub sets: BTreeMap<String, Course>,
    /// Only a run with short answers that can be checked has these scores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<TaskCourse>,
}

impl HeldOutLosses {
    /// Notes a loss. That of round 0 may come after later ones.
    pub fn add(&mut self, set: &str, round: u64, loss: f64) {
        let new = Measured {
            round,
            loss: loss.is_finite().then_some(loss),
        };
        let course = self.sets.entry(set.to_owned()).or_insert(Course {
            first: new,
            latest: new,
            best: None,
        });
        if round > 0 && loss.is_finite() && course.best.and_then(|best| best.loss).is_none_or(|best| loss < best) {
            course.best = Some(new);
        }
        match round {
            0 => course.first = new,
            _ => course.latest = new,
        }
    }

    /// Returns the losses on the run's `text`.
    pub fn main(&self) -> Option<&Course> {
        self.sets.get(MAIN)
    }

    /// Returns a line for each set. It names the set if there are several.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.sets.iter().map(|(name, course)| match self.sets.len() {
            1 => course.to_string(),
            _ => format!("{course} (text {})", printable(name)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_may_be_measured_late_and_survives_a_loss_that_is_no_number() {
        let (dir, mut losses) = (tempfile::tempdir().unwrap(), HeldOutLosses::default());
        losses.add(MAIN, 40, 3.5);
        losses.add(MAIN, 0, 3.84);
        assert!(losses.lines().eq(["3.5000 after round 40, from 3.8400 at the start"]));
        assert_eq!(losses.main().unwrap().better(), None);
        losses.add(MAIN, 42, 3.6);
        assert_eq!(
            losses.main().unwrap().better().unwrap().to_string(),
            "3.5000 after round 40"
        );
        losses.add(MAIN, 45, f64::NAN);
        losses.write(dir.path()).unwrap();
        let read = HeldOutLosses::read(dir.path()).unwrap();
        assert!(
            read.lines()
                .eq(["not finite after round 45, worse than 3.8400 at the start"])
        );
    }
}
