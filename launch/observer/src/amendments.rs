//! The amendments of a run as one peer sees them: the file `amendments.json`, and the events `amendment_…`.

use std::path::Path;

use anyhow::Result;
use coordinatorless::chain::charter::Restore;
use coordinatorless::chain::sets;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::keys;
use coordinatorless::names::Names;
use coordinatorless::notice::printable;
use coordinatorless::types::{Hash, PeerId};
use serde::{Deserialize, Serialize};

use crate::awaited::{AwaitedMember, ballots_in_words};
use crate::names::{named, short_ids};
use crate::output::{quoted, time, usage};
use crate::peer_dir::{read_whole, write_whole};
use crate::tally::{Outcome, Tally};

const FILE: &str = "amendments.json";
/// The tables whose names people may leave out of a setting's key.
const IMPLIED: &str = "training.steering.";

/// The content of `amendments.json`. The peer writes it whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Amendments {
    pub open: Vec<OpenAmendment>,
    /// Oldest first.
    pub passed: Vec<PassedAmendment>,
    pub stewards: Vec<PeerId>,
    /// The keys whose votes this peer follows.
    pub follows: Vec<PeerId>,
    pub paused: bool,
    /// Counted tokens that rollbacks have taken out of the model. It has the run's `tokens` without these.
    pub discarded_tokens: u64,
    /// The tokens in the model at which training ends.
    pub end_tokens: Option<u64>,
}

/// The content of an amendment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Motion {
    pub id: Hash,
    pub author: PeerId,
    pub reason: String,
    pub changes: Vec<SettingChange>,
    pub restore: Option<RestoredModel>,
    /// The effects of an open amendment that its settings do not name, one sentence each.
    #[serde(default)]
    pub consequences: Vec<String>,
}

/// A setting before and after an amendment, with its values in TOML. `None`: the run has no such setting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SettingChange {
    pub key: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

/// The model to which an amendment goes back.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct RestoredModel {
    pub round: u64,
    pub model_root: Hash,
    pub tokens: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct OpenAmendment {
    #[serde(flatten)]
    pub motion: Motion,
    /// The first and the last round in which the amendment can pass.
    pub earliest: u64,
    pub expires: u64,
    /// The shares of the weight that have voted for and against it, from 0 to 1.
    pub yes: f64,
    pub no: f64,
    /// The share that `yes` must exceed.
    pub needed: f64,
    /// This peer's ballot.
    pub vote: Option<bool>,
    /// Unix seconds at which this peer votes yes if it is ready by then, unless its user objects.
    pub votes_at: Option<f64>,
    /// The reason why this peer cannot vote yes.
    pub refusal: Option<String>,
    /// The members whose ballots the amendment still needs, the heaviest first.
    #[serde(default)]
    pub awaited: Vec<AwaitedMember>,
    #[serde(flatten)]
    pub tally: Tally,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PassedAmendment {
    #[serde(flatten)]
    pub motion: Motion,
    /// The round of the record that contains the amendment. It is in force from the next round on.
    pub round: u64,
}

impl Amendments {
    /// Reads the file of the peer in `dir`. Without one, the run has had no amendments.
    pub fn read(dir: &Path) -> Self {
        let bytes = read_whole(&dir.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// # Errors
    /// The disk fails.
    pub fn write(&self, dir: &Path) -> Result<()> {
        write_whole(&dir.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Returns the open amendment whose id begins with these digits.
    ///
    /// # Errors
    /// There is none, or more than one (exit code 2).
    pub fn find(&self, digits: &str) -> Result<&OpenAmendment> {
        let digits = digits.trim().to_lowercase();
        let fits = |motion: &Motion| !digits.is_empty() && motion.id.to_string().starts_with(&digits);
        let found: Vec<&OpenAmendment> = self.open.iter().filter(|open| fits(&open.motion)).collect();
        let passed = self.passed.iter().find(|passed| fits(&passed.motion));
        let (digits, open) = (printable(&digits), self.open.iter().map(|open| open.motion.id.short()));
        match (&found[..], passed) {
            ([one], _) => Ok(one),
            ([], Some(passed)) => Err(usage(format!(
                "amendment {digits} has passed in round {}",
                passed.round
            ))),
            _ if self.open.is_empty() => Err(usage(format!("amendment {digits}: this peer knows no open amendment"))),
            _ => Err(usage(format!(
                "amendment {digits}: expected the first digits of one open amendment: {}",
                open.collect::<Vec<_>>().join(", ")
            ))),
        }
    }
}

/// Returns the key of a setting as people write it.
pub fn short_key(key: &str) -> &str {
    key.strip_prefix(IMPLIED).unwrap_or(key)
}

/// Reads a value that is a list of ids.
fn ids_in(value: &str) -> Option<Vec<PeerId>> {
    value.parse::<toml::Value>().ok()?.try_into().ok()
}

/// Shortens the ids in a setting's value.
fn shown_value(value: &str) -> String {
    match ids_in(value).map(short_ids) {
        Some(ids) if !ids.is_empty() => ids,
        _ if ["[]", "\"\""].contains(&value) => "none".to_owned(),
        _ => printable(value),
    }
}

impl Motion {
    /// Describes an amendment to the settings `before`.
    pub fn new(
        (id, author, reason): (Hash, PeerId, &str),
        set: &[(String, String)],
        restore: Option<Restore>,
        before: &RunConfig,
    ) -> Self {
        let change = |(key, new): &(String, String)| SettingChange {
            key: short_key(key).to_owned(),
            old: before.value(key).map(|value| value.to_string()),
            // Only the value is shown, since a comment or a line break in the text could mislead a voter.
            new: new.parse::<toml::Value>().ok().map(|value| value.to_string()),
        };
        Self {
            id,
            author,
            reason: reason.to_owned(),
            changes: set.iter().map(change).collect(),
            consequences: Vec::new(),
            restore: restore.map(|restore| RestoredModel {
                round: restore.round.0,
                model_root: restore.model_root,
                tokens: restore.tokens,
            }),
        }
    }

    /// Whether the amendment appends a portion to a streamed text.
    pub fn is_portion(&self) -> bool {
        self.changes.iter().any(|change| change.key.starts_with(sets::PORTION))
    }

    /// Whether the amendment's list of validators has this key.
    pub fn nominates(&self, id: &PeerId) -> bool {
        let list = self
            .changes
            .iter()
            .find(|change| change.key == short_key(keys::VALIDATORS));
        list.and_then(|list| ids_in(list.new.as_ref()?))
            .is_some_and(|ids| ids.contains(id))
    }

    /// One sentence without a full stop for each thing that the amendment does.
    pub fn effects(&self) -> Vec<String> {
        let value = |value: &Option<String>| value.as_deref().map_or("none".to_owned(), shown_value);
        let changes = self.changes.iter().map(|one| {
            if let Some(set) = one.key.strip_prefix(sets::KEEP_PORTIONS) {
                format!(
                    "drop all portions of {} after number {}",
                    printable(set),
                    value(&one.new)
                )
            } else if let Some(set) = one.key.strip_prefix(sets::SET) {
                format!("add the set {}", printable(set))
            } else {
                format!("{} from {} to {}", one.key, value(&one.old), value(&one.new))
            }
        });
        let consequences = self.consequences.iter().map(|line| printable(line));
        let restore = self
            .restore
            .map(|old| format!("back to the model after round {}", old.round));
        restore.into_iter().chain(changes).chain(consequences).collect()
    }

    /// The effects and the reason in one line.
    pub fn in_words(&self) -> String {
        format!("{}. Reason: {}", self.effects().join("; "), printable(&self.reason))
    }
}

impl OpenAmendment {
    /// Says who has voted how, and what follows. Everybody may read this.
    pub fn votes_in_words(&self) -> String {
        let [yes, no, needed] = [self.yes, self.no, self.needed].map(|share| 100.0 * share);
        let needed = match self.needed == 2.0 / 3.0 {
            true => "two thirds".to_owned(),
            false => format!("{needed:.0}%"),
        };
        let mut sentences = vec![format!("{yes:.0}% yes and {no:.0}% no; it needs more than {needed}.")];
        sentences.extend(self.tally.voters());
        sentences.extend(ballots_in_words(&self.awaited));
        sentences.extend(self.tally.prospect(self.earliest));
        sentences.join(" ")
    }

    /// Says how the peer in `dir` votes. The command is for its user, who is asked only if the vote can matter.
    /// `now` is in Unix seconds.
    pub fn own_part(&self, dir: &Path, now: f64) -> (String, Option<String>) {
        let (text, word) = match (self.vote, &self.refusal, self.votes_at) {
            (Some(true), ..) => ("This peer has voted yes.".to_owned(), None),
            (Some(false), ..) => ("This peer has voted no.".to_owned(), None),
            (None, Some(refusal), _) => (
                format!("This peer cannot vote yes: {}. To object:", printable(refusal)),
                Some("no"),
            ),
            (None, None, Some(at)) if at > now => (
                format!("This peer votes yes in {}. To object:", time(at - now)),
                Some("no"),
            ),
            (None, None, Some(_)) => (
                "This peer votes yes as soon as it is ready for the change.".to_owned(),
                None,
            ),
            _ if self.tally.lacks_vote => ("This peer has no vote.".to_owned(), None),
            _ if self.tally.outcome != Outcome::Undecided => ("This peer has not voted.".to_owned(), None),
            _ => (
                "To agree, run this; to object, write no in place of yes:".to_owned(),
                Some("yes"),
            ),
        };
        let command = |word| format!("murmur vote {} {word} --dir {}", self.motion.id.short(), quoted(dir));
        (text, word.map(command))
    }

    /// Says how the vote stands, and what the user of the peer in `dir` can do. `now` is in Unix seconds.
    pub fn standing(&self, dir: &Path, now: f64) -> String {
        let (own, command) = self.own_part(dir, now);
        let command = command.map_or(String::new(), |command| format!(" {command}"));
        format!("{} {own}{command}", named(&self.votes_in_words(), &Names::read(dir)))
    }
}

/// A line of `events.jsonl` about an amendment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "ev")]
pub enum AmendmentEvent {
    /// This peer has learned of an amendment.
    #[serde(rename = "amendment_opened")]
    Opened(Motion),
    /// This peer will follow the stewards at `votes_at` (Unix seconds), unless its user objects.
    #[serde(rename = "amendment_followed")]
    Followed { id: Hash, votes_at: f64 },
    #[serde(rename = "amendment_voted")]
    Voted { id: Hash, yes: bool },
    /// This peer is not ready for the change, and does not vote yes.
    #[serde(rename = "amendment_refused")]
    Refused { id: Hash, reason: String },
    #[serde(rename = "amendment_passed")]
    Passed(PassedAmendment),
    /// The amendment has expired, another has passed or displaced it, or this peer has left the branch that passed it.
    /// A peer does not report an amendment that closed while it was stopped.
    #[serde(rename = "amendment_closed")]
    Closed { id: Hash },
}

impl AmendmentEvent {
    /// Describes the event for the user of the peer in `dir`. `now` is in Unix seconds.
    pub fn in_words(&self, dir: &Path, now: f64) -> String {
        match self {
            Self::Opened(motion) => {
                let (id, author) = (motion.id.short(), motion.author.short());
                format!("{author} proposes amendment {id}: {}", motion.in_words())
            }
            Self::Followed { id, votes_at } => format!(
                "this peer follows the stewards and votes for amendment {id} in {}. To object: murmur vote {id} no --dir {}",
                time((votes_at - now).max(0.0)),
                quoted(dir),
                id = id.short()
            ),
            Self::Voted { id, yes: true } => format!("this peer has voted for amendment {}", id.short()),
            Self::Voted { id, yes: false } => format!("this peer has voted against amendment {}", id.short()),
            Self::Refused { id, reason } => {
                format!(
                    "this peer cannot vote for amendment {}: {}",
                    id.short(),
                    printable(reason)
                )
            }
            Self::Passed(PassedAmendment { motion, round }) => {
                let (id, effects) = (motion.id.short(), motion.effects().join("; "));
                format!("amendment {id} has passed in round {round}: {effects}")
            }
            Self::Closed { id } => format!("amendment {} is closed, and has no effect", id.short()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_keys_is_shown_by_short_ids() {
        let [one, other] = [1, 2].map(|byte| PeerId([byte; 32]));
        let change = SettingChange {
            key: "validators".to_owned(),
            old: Some("[]".to_owned()),
            new: Some(format!("[\"{one}\", \"{other}\"]")),
        };
        let motion = Motion {
            changes: vec![change],
            ..Motion::default()
        };
        assert_eq!(motion.effects(), ["validators from none to 0101010101, 0202020202"]);
        assert!(motion.nominates(&other) && !motion.nominates(&PeerId::default()));
    }

    #[test]
    fn only_a_peer_whose_vote_can_matter_is_asked() {
        for (lacks_vote, outcome, words, is_asked) in [
            (false, Outcome::Undecided, "expires within about 7 days", true),
            (true, Outcome::Undecided, "This peer has no vote.", false),
            (false, Outcome::Rejected, "cannot pass", false),
            (false, Outcome::Accepted, "has enough votes", false),
        ] {
            let tally = Tally {
                voted_yes: vec![PeerId([1; 32])],
                voted_no: vec![PeerId([2; 32])],
                outcome,
                lacks_vote,
                secs_left: Some(604_800.0),
            };
            let open = OpenAmendment {
                tally,
                ..OpenAmendment::default()
            };
            let text = open.standing(Path::new("no peer"), 0.0);
            assert!(
                text.contains("Yes: 0101010101. No: 0202020202.") && text.contains(words),
                "{text}"
            );
            assert_eq!(text.contains("murmur vote"), is_asked, "{text}");
        }
    }
}
