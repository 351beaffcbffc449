//! Judges a peer's health from all that the peer knows: which members it hears, whether its work counts, why others cannot be reached, and how full
//! its disk is.
//!
//! The result is a sentence that names the cause and the remedy. The terminal, `status.json`, `events.jsonl` and `murmur wait --until healthy` all
//! use the same result. A failed `murmur join` uses the same explanations ([`explain`]).

use coordinatorless::net::DialError;
use coordinatorless::notice::Missed;
use serde::{Deserialize, Serialize};

use crate::output::{Bytes, count, time};
use crate::peer_dir::{PeerDir, free_disk};

/// A peer that has heard no other member for this many seconds counts as alone. The other members count a silent peer as gone after 3.5 seconds.
const ALONE_SECS: f64 = 10.0;
/// Number of rounds in a row without counted work after which the peer reports a problem. A single missed round has many harmless reasons.
const MISSED_ROUNDS: u64 = 3;
/// Number of rounds in a row without counted work after which a peer reports a problem if it was given no work. Such a peer is catching up, or waits
/// to be admitted.
const WAITING_ROUNDS: u64 = 20;
/// Free bytes that a peer needs in addition to two more models: for records, contributions and the growth of its database.
const SPARE_DISK: u64 = 16 << 20;

/// The kind of problem, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The peer works with the others, and its work counts.
    Healthy,
    /// The peer has just started, or is catching up.
    Starting,
    /// The peer hears no other member.
    Alone,
    /// The peer hears others, but its work does not count.
    NotCounted,
    /// The peer's disk is nearly full.
    DiskFull,
    /// Another problem, which the text names: the model's loss has exploded, the run has stalled, or only a newer version of Murmur knows the state.
    #[serde(other)]
    Other,
}

/// The health of a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    pub state: State,
    /// The state in words for the user, with cause and remedy.
    pub text: String,
}

/// Why a peer is in its [`State`]. Scripts read it as `cause`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Healthy,
    Starting,
    Alone,
    NotCounted,
    DiskFull,
    LossExploded,
    WorseThanStart,
    /// Training is complete, and the last model is ruined.
    Ruined,
    /// The run has paused, because two attempts to repair its model have failed.
    RepairFailed,
    /// No round has ended for long.
    Stalled,
    /// The members have barred this peer.
    Removed,
    /// The peer has signed off for a while, as its user wants.
    Resting,
    /// No peer and no mirror delivers a part of the text.
    TextMissing,
    /// The run stops if one more validator fails, although it has enough of them to survive a fault.
    NoSpareValidator,
    /// Only another release knows the cause.
    #[serde(other)]
    Other,
}

/// A peer's health with its cause. In JSON, it also has the `state` of [`Health`].
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Diagnosis {
    pub cause: Cause,
    pub text: String,
}

impl Diagnosis {
    pub fn of(Health { state, text }: Health) -> Self {
        let cause = match state {
            State::Healthy => Cause::Healthy,
            State::Starting => Cause::Starting,
            State::Alone => Cause::Alone,
            State::NotCounted => Cause::NotCounted,
            State::DiskFull => Cause::DiskFull,
            State::Other => Cause::Other,
        };
        Self { cause, text }
    }

    pub fn health(&self) -> Health {
        let state = match self.cause {
            Cause::Healthy => State::Healthy,
            Cause::Starting => State::Starting,
            Cause::Alone => State::Alone,
            Cause::NotCounted => State::NotCounted,
            Cause::DiskFull => State::DiskFull,
            Cause::LossExploded
            | Cause::WorseThanStart
            | Cause::Ruined
            | Cause::RepairFailed
            | Cause::Stalled
            | Cause::Removed
            | Cause::Resting
            | Cause::TextMissing
            | Cause::NoSpareValidator
            | Cause::Other => State::Other,
        };
        let text = self.text.clone();
        Health { state, text }
    }
}

impl Serialize for Diagnosis {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_json::json!({"state": self.health().state, "cause": self.cause, "text": self.text}).serialize(serializer)
    }
}

/// Why a round did not count a peer's work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reason {
    Missed(Missed),
    /// Training failed with this message.
    Failed(String),
}

/// Everything that determines a peer's health.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// Number of other members in the run when the peer last heard one of them.
    pub company: usize,
    /// Number of other members that the peer hears now.
    pub heard: usize,
    /// Seconds since the peer last heard another member, or since its start.
    pub silent_secs: f64,
    /// Why members could not be reached.
    pub failures: Vec<DialError>,
    /// Whether the peer can use a relay.
    pub has_relay: bool,
    /// Whether a round was decided since the peer started and caught up with the others.
    pub has_decided: bool,
    /// Number of rounds in a row that did not count the peer's work, and the reason in the last one (`reason`).
    pub missed: u64,
    pub reason: Option<Reason>,
    /// The problem with the peer's disk, if there is one.
    pub disk: Option<Health>,
}

impl Facts {
    /// Returns the peer's worst problem. Without a problem, says that the peer is starting or healthy. Adds that a member
    /// runs another release, since the others may have too few votes without that member.
    pub fn verdict(&self) -> Health {
        let mut health = self.worst();
        let is_other_release = |failure: &&DialError| matches!(failure, DialError::OtherVersion { .. });
        if let Some(failure) = self
            .failures
            .iter()
            .find(is_other_release)
            .filter(|_| health.state != State::Alone)
        {
            health.text += &format!(" One member cannot take part: {failure}.");
        }
        health
    }

    fn worst(&self) -> Health {
        if let Some(health) = &self.disk {
            return health.clone();
        }
        if self.company > 0 && self.heard == 0 && self.silent_secs >= ALONE_SECS {
            return self.alone();
        }
        let has_no_work = self.reason == Some(Reason::Missed(Missed::NoWork));
        let most = if has_no_work { WAITING_ROUNDS } else { MISSED_ROUNDS };
        if self.missed >= most {
            let (reason, others) = (self.reason.as_ref(), self.heard > 0);
            let text = format!(
                "Your work did not count in the last {}: {}.",
                count(self.missed, "round"),
                explain_missed(reason, others)
            );
            return Health {
                state: State::NotCounted,
                text,
            };
        }
        if !self.has_decided || (self.missed > 0 && has_no_work) {
            let text = "Starting: this peer catches up with the others, or waits for its first round.".to_owned();
            return Health {
                state: State::Starting,
                text,
            };
        }
        let text = match self.company {
            0 => "Healthy: this peer trains alone, as the only member.".to_owned(),
            _ if self.heard == 0 => "Healthy: your work counts, but no other member answers at the moment.".to_owned(),
            all => format!(
                "Healthy: {} of {} {}, and your work counts.",
                self.heard,
                count(all as u64, "other member"),
                if self.heard == 1 { "answers" } else { "answer" }
            ),
        };
        Health {
            state: State::Healthy,
            text,
        }
    }

    fn alone(&self) -> Health {
        let text = format!(
            "You have been alone for {}: none of {} answers. {}",
            time(self.silent_secs),
            count(self.company as u64, "member"),
            explain(&self.failures, self.has_relay)
        );
        Health {
            state: State::Alone,
            text,
        }
    }
}

/// Returns a problem if the disk of a peer's directory has too little free space for the next models.
pub fn disk_health(dir: &PeerDir) -> Option<Health> {
    let model = std::fs::metadata(dir.snapshots().join("current.safetensors")).map_or(0, |file| file.len());
    full(free_disk(dir.path()).ok()?, model)
}

fn full(free: u64, model: u64) -> Option<Health> {
    let needed = model.saturating_mul(2).saturating_add(SPARE_DISK);
    (free < needed).then(|| Health {
        state: State::DiskFull,
        text: format!(
            "The disk is nearly full: {} are left, and this peer needs {}. Free some space, or it has to stop. Nothing that it has is lost then.",
            Bytes(free),
            Bytes(needed)
        ),
    })
}

/// Returns sentences for the user that say why no member could be reached, and what to do. `failures` may have several causes; the most informative
/// one is named.
pub fn explain(failures: &[DialError], has_relay: bool) -> String {
    let reached = |which: fn(&DialError) -> bool| failures.iter().find(|failure| which(failure));
    let answer = reached(|failure| matches!(failure, DialError::OtherVersion { .. }))
        .or_else(|| reached(|failure| matches!(failure, DialError::Refused(_))));
    if let Some(answer) = answer {
        return format!("A member was reached, but {answer}.");
    }
    if !failures.is_empty() && failures.iter().all(|failure| *failure == DialError::NoAddress) {
        return "Their addresses are not known. Ask one of them for a new ticket (murmur ticket), and start with murmur join TICKET.".to_owned();
    }
    match has_relay {
        true => "They may all be switched off. If not, a firewall or router keeps the connections out: check this computer's internet access.".to_owned(),
        false => "They may all be switched off. If not, a firewall may block UDP on this network: start with --relay default, or --relay URL for your own relay.".to_owned(),
    }
}

/// Returns why a round did not count this peer's work. `others` says whether there are other members, which may have received the work too late.
pub fn explain_missed(reason: Option<&Reason>, others: bool) -> String {
    match reason {
        Some(Reason::Failed(message)) => message.clone(),
        Some(Reason::Missed(Missed::StillTraining)) => {
            "one training step and its contribution take longer than a round on this computer; give it more threads or a GPU, or choose a run with longer rounds".to_owned()
        }
        Some(Reason::Missed(Missed::TooLate)) if others => {
            "your contributions reach the others too late; this network's upload may be too slow for this run, or --max-upload too low".to_owned()
        }
        Some(Reason::Missed(Missed::TooLate)) => "your contribution was ready too late".to_owned(),
        Some(Reason::Missed(Missed::NoWork)) => "this peer had no work; it is still catching up or waits to be admitted".to_owned(),
        Some(Reason::Missed(Missed::Failed)) => "training failed; the log says why".to_owned(),
        None => "no contribution was ready when the round ended".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn well() -> Facts {
        Facts {
            company: 3,
            heard: 3,
            has_decided: true,
            ..Facts::default()
        }
    }

    #[track_caller]
    fn says(facts: &Facts, state: State, words: &[&str]) {
        let health = facts.verdict();
        assert_eq!(health.state, state, "{}", health.text);
        for word in words {
            assert!(health.text.contains(word), "expected {word:?}: {}", health.text);
        }
    }

    #[test]
    fn a_peer_in_company_whose_work_counts_is_healthy() {
        says(&well(), State::Healthy, &["3 of 3 other members answer,"]);
        let pair = Facts {
            company: 1,
            heard: 1,
            ..well()
        };
        says(&pair, State::Healthy, &["1 of 1 other member answers,"]);
        let founder = Facts {
            company: 0,
            heard: 0,
            silent_secs: 1e6,
            ..well()
        };
        says(&founder, State::Healthy, &["only member"]);
        let missed_one = Facts { missed: 1, ..well() };
        says(&missed_one, State::Healthy, &[]);
    }

    #[test]
    fn a_peer_in_company_names_a_member_that_has_not_updated() {
        let facts = Facts {
            heard: 2,
            failures: vec![DialError::NoAnswer, DialError::OtherVersion { theirs: Some(15) }],
            ..well()
        };
        says(
            &facts,
            State::Healthy,
            &["2 of 3", "older version", "ask its owner to update"],
        );
    }

    #[test]
    fn a_peer_that_is_cut_off_says_since_when_and_what_to_try() {
        let alone = |failure: Option<DialError>, has_relay| Facts {
            heard: 0,
            silent_secs: 840.0,
            has_relay,
            failures: failure.into_iter().collect(),
            ..well()
        };
        let facts = alone(Some(DialError::NoAnswer), false);
        says(
            &facts,
            State::Alone,
            &["alone for 14 minutes", "none of 3 members", "UDP", "--relay"],
        );
        says(&alone(None, true), State::Alone, &["firewall"]);
        says(
            &alone(Some(DialError::NoAddress), true),
            State::Alone,
            &["murmur ticket"],
        );
        let just_now = Facts {
            silent_secs: 5.0,
            ..alone(None, true)
        };
        says(&just_now, State::Healthy, &["no other member answers at the moment"]);
    }

    #[test]
    fn work_that_does_not_count_has_a_reason() {
        let missed = |reason| Facts {
            missed: 4,
            reason: Some(reason),
            ..well()
        };
        says(
            &missed(Reason::Missed(Missed::StillTraining)),
            State::NotCounted,
            &["4 rounds", "longer than a round"],
        );
        says(
            &missed(Reason::Missed(Missed::TooLate)),
            State::NotCounted,
            &["--max-upload"],
        );
        says(
            &missed(Reason::Failed("out of memory".to_owned())),
            State::NotCounted,
            &["out of memory"],
        );
        says(
            &missed(Reason::Missed(Missed::NoWork)),
            State::Starting,
            &["catches up"],
        );
    }

    #[test]
    fn a_full_disk_comes_before_all_else() {
        assert_eq!(full(1 << 30, 100 << 20), None);
        let facts = Facts {
            disk: full(1 << 20, 100 << 20),
            missed: 9,
            ..well()
        };
        says(&facts, State::DiskFull, &["1.0 MB", "226.5 MB", "Free some space"]);
    }
}
