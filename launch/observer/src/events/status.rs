//! `status.json`: the present state of a peer.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use coordinatorless::notice::printable;
use coordinatorless::types::{Hash, PeerId, RunId};
use serde::{Deserialize, Serialize};

use crate::health::{Diagnosis, Health, State, disk_health};
use crate::output::time;
use crate::peer_dir::{PeerDir, is_in_use, last_holder, read_whole, write_whole};

const STATUS: &str = "status.json";
/// Minimum time in seconds between two written statuses that differ only in traffic and disk space.
const COUNTERS_SECS: f64 = 10.0;
/// A running peer writes its status at least this often, in seconds.
const ALIVE_SECS: f64 = 20.0;
const HANGS_SECS: f64 = 4.0 * ALIVE_SECS;
const UNKNOWN: &str = "unknown";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub run: RunId,
    pub name: String,
    pub branch: u32,
    /// The last round that this peer has applied to its model.
    pub round: u64,
    /// Hash of the record of `round`.
    pub record: Hash,
    /// Root of the model after `round`.
    pub model_root: Hash,
    /// Mean training loss of `round`, nats per token.
    pub loss: Option<f64>,
    /// The latest loss on held-out text.
    pub val_loss: Option<f64>,
    /// All tokens that the run has counted.
    pub tokens: u64,
    /// Speed of the run over the last rounds.
    pub tokens_per_sec: f64,
    pub members: Vec<MemberStatus>,
    /// Whether new members have limited votes and work until an audit has confirmed their work.
    #[serde(default)]
    pub has_probation: bool,
    pub me: OwnStatus,
    /// Ticket for others to join with; absent without a network.
    pub ticket: Option<String>,
    pub pid: u32,
    /// Addresses at which others reach this peer.
    pub addresses: Vec<String>,
    /// Whether this peer works as it should, and what to do if not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// The present stage of the current round; absent before the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stage: Option<Stage>,
    /// Time of writing, in Unix seconds.
    pub updated: f64,
}

/// Returns the time in Unix seconds.
pub fn now() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}

/// A status whose health names its cause, as `status.json` has it.
#[derive(Debug, Serialize)]
pub struct Diagnosed {
    #[serde(flatten)]
    rest: Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) health: Option<Diagnosis>,
}

impl Diagnosed {
    /// `health` replaces that of `status`.
    pub fn new(status: Status, health: Option<Diagnosis>) -> Self {
        let rest = Status { health: None, ..status };
        Self { rest, health }
    }

    /// Adds the cause from the file in `dir`, if the file still has the health of `status`.
    pub(crate) fn of(mut status: Status, dir: &Path) -> Self {
        #[derive(Deserialize)]
        struct Stored {
            health: Diagnosis,
        }
        let stored = read_whole(&dir.join(STATUS)).ok();
        let stored = stored.and_then(|bytes| serde_json::from_slice::<Stored>(&bytes).ok());
        let health = status.health.take().map(|Health { state, text }| match stored {
            Some(Stored { health }) if health.health().state == state => Diagnosis { text, ..health },
            _ => Diagnosis::of(Health { state, text }),
        });
        Self::new(status, health)
    }
}

/// A part of a round, as one peer goes through it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stage {
    pub round: u64,
    pub doing: Doing,
    /// When it began, in Unix seconds.
    pub since: f64,
    /// When it ends at the latest, in Unix seconds, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<f64>,
}

impl Stage {
    /// Returns what the peer does at the time `now` (Unix seconds), such as `training, 5 s at most`.
    pub fn in_words(&self, now: f64) -> String {
        match (self.doing, self.until) {
            (Doing::Training, Some(until)) => format!("training, {:.0} s at most", (until - now).max(0.0).ceil()),
            (Doing::Training, None) => "training".to_owned(),
            (Doing::Exchanging, _) => "exchanging".to_owned(),
            (Doing::Other, _) => "running".to_owned(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Doing {
    Training,
    /// It exchanges contributions with the others, and agrees with them on the round's record.
    Exchanging,
    /// A stage of a newer version.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    pub id: PeerId,
    /// Share of the votes, 0 to 1.
    pub weight: f64,
    /// All tokens of this member that the run has counted.
    pub tokens: u64,
    /// Points, provisional and vested.
    pub points: u64,
    /// The last round in which its work was counted.
    pub last_round: Option<u64>,
    /// Speed in its last speed test, in billions of operations per second; absent if it had none.
    #[serde(default)]
    pub gflops: Option<f64>,
    /// `training`, `idle` (heard within the last seconds, but without work) or `silent`; `unknown` if this peer does not listen.
    pub state: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OwnStatus {
    pub id: PeerId,
    /// Points, provisional and vested.
    pub points: u64,
    /// Points per hour at the speed of the last rounds.
    pub earning_per_hour: f64,
    /// Share of the last rounds spent training, 0 to 1; absent before the first round.
    #[serde(default)]
    pub utilisation: Option<f64>,
    /// Bytes sent by this process.
    pub upload: u64,
    /// Bytes received by this process.
    pub download: u64,
    /// Size of its directory in bytes.
    pub disk: u64,
    /// Text that it fetched.
    #[serde(default)]
    pub text: TextStatus,
}

/// Writes a peer's status when it has changed.
#[derive(Default)]
pub struct StatusFile {
    written: Option<Diagnosed>,
}

impl StatusFile {
    /// # Errors
    /// The disk fails.
    pub fn update(&mut self, dir: &Path, status: Diagnosed) -> Result<()> {
        let is_same = |written: &Diagnosed| status.health == written.health && !status.rest.is_news(&written.rest);
        if self.written.as_ref().is_some_and(is_same) {
            return Ok(());
        }
        let text = serde_json::to_string(&status).context("a status cannot be written as JSON")?;
        write_whole(&dir.join(STATUS), text.as_bytes())?;
        self.written = Some(status);
        Ok(())
    }
}

impl Status {
    /// Returns whether this status has to be written after `written`.
    fn is_news(&self, written: &Self) -> bool {
        let mut same = written.clone();
        same.updated = self.updated;
        if self.updated - written.updated < COUNTERS_SECS {
            (same.me.upload, same.me.download, same.me.disk) = (self.me.upload, self.me.download, self.me.disk);
            same.me.text = self.me.text;
        }
        *self != same || (self.updated - written.updated).abs() >= ALIVE_SECS
    }

    /// Returns the status in a peer's directory, or `None` before the first one is written. Its texts may come from other peers, so their control
    /// characters are replaced here, for all readers.
    pub fn read(dir: &Path) -> Option<Self> {
        let mut status: Self = serde_json::from_slice(&read_whole(&dir.join(STATUS)).ok()?).ok()?;
        status.name = printable(&status.name);
        if let Some(health) = &mut status.health {
            health.text = printable(&health.text);
        }
        for member in &mut status.members {
            member.state = printable(&member.state);
        }
        Some(status)
    }

    /// Returns whether the peer that wrote this in `dir` is still running, on any machine that shares the directory.
    pub fn is_live(&self, dir: &PeerDir) -> bool {
        // The lock alone would not do: a peer that is just starting holds it, while the status is that of an earlier process.
        let is_here = || Path::new("/proc").join(self.pid.to_string()).exists();
        (last_holder(dir.path()) == Some(self.pid) || is_here()) && is_in_use(dir.path())
    }

    /// Returns what still holds of this status, which the peer in `dir` wrote.
    pub(crate) fn at_present(mut self, dir: &PeerDir, is_live: bool) -> Self {
        let silent = now() - self.updated;
        if !is_live {
            self.stand_still();
        } else if silent > HANGS_SECS {
            self.stand_still();
            self.health = Some(Health {
                state: State::Other,
                text: format!(
                    "This peer has reported nothing for {}. It may be suspended; if that lasts, start it again.",
                    time(silent)
                ),
            });
        }
        // Checks the disk here, because a peer may be unable to write its status to a full disk.
        self.health = disk_health(dir).or(self.health);
        self
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.health
            .as_ref()
            .is_some_and(|health| health.state == State::Healthy)
    }

    /// Removes everything that holds only while the peer works.
    pub(crate) fn stand_still(&mut self) {
        (self.ticket, self.health, self.stage) = (None, None, None);
        (self.tokens_per_sec, self.me.earning_per_hour) = (0.0, 0.0);
        self.members
            .iter_mut()
            .for_each(|member| member.state = UNKNOWN.to_owned());
    }

    /// Whether the peer follows the run, and so knows its members.
    pub fn is_listening(&self) -> bool {
        self.members.iter().all(|member| member.state != UNKNOWN)
    }
}

/// How much text a peer has fetched, and how long it waited for text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TextStatus {
    /// Bytes of text fetched since the start.
    pub fetched: u64,
    /// Seconds in which training or an audit waited for text.
    pub waited_secs: f64,
}

#[cfg(test)]
pub(crate) use self::tests::status as example_status;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::State;

    pub fn status() -> Status {
        Status {
            run: RunId::default(),
            name: "run".into(),
            branch: 0,
            round: 1,
            record: Hash::default(),
            model_root: Hash::default(),
            loss: None,
            val_loss: None,
            tokens: 0,
            tokens_per_sec: 0.0,
            members: Vec::new(),
            has_probation: false,
            me: OwnStatus {
                id: PeerId::default(),
                points: 0,
                earning_per_hour: 0.0,
                utilisation: None,
                upload: 0,
                download: 0,
                disk: 0,
                text: TextStatus::default(),
            },
            ticket: None,
            pid: 1,
            addresses: Vec::new(),
            health: None,
            stage: None,
            updated: 100.0,
        }
    }

    #[test]
    fn a_status_has_no_control_characters_of_other_peers() {
        let dir = tempfile::tempdir().unwrap();
        let hostile = "\u{1b}[2J\nround 9".to_owned();
        let mut written = status();
        written.name = hostile.clone();
        written.members.push(MemberStatus {
            id: PeerId::default(),
            weight: 1.0,
            tokens: 0,
            points: 0,
            last_round: None,
            gflops: None,
            state: hostile.clone(),
        });
        let health = Diagnosis::of(Health {
            state: State::Alone,
            text: hostile,
        });
        StatusFile::default()
            .update(dir.path(), Diagnosed::new(written, Some(health)))
            .unwrap();
        let read = Status::read(dir.path()).unwrap();
        for text in [&read.name, &read.members[0].state, &read.health.unwrap().text] {
            assert_eq!(text, "\u{fffd}[2J\u{fffd}round 9");
        }
    }

    #[test]
    fn a_peer_on_another_machine_is_live_while_it_holds_the_lock() {
        let home = tempfile::tempdir().unwrap();
        let (dir, path) = (PeerDir::new(home.path()), home.path().join("lock"));
        // No process of Linux has this id.
        let status = Status {
            pid: 1 << 23,
            ..status()
        };
        std::fs::write(&path, format!("{}\n", status.pid)).unwrap();
        assert!(!status.is_live(&dir));
        let lock = std::fs::File::open(&path).unwrap();
        lock.lock().unwrap();
        assert!(status.is_live(&dir));
        std::fs::write(&path, format!("{}\n", status.pid + 1)).unwrap();
        assert!(!status.is_live(&dir), "the next process has written no status yet");
    }

    #[test]
    fn a_stage_says_how_long_it_lasts_if_that_is_known() {
        let stage = |doing, until| Stage {
            round: 3,
            doing,
            since: 10.0,
            until,
        };
        assert_eq!(
            stage(Doing::Training, Some(20.0)).in_words(15.5),
            "training, 5 s at most"
        );
        assert_eq!(
            stage(Doing::Training, Some(20.0)).in_words(21.0),
            "training, 0 s at most"
        );
        assert_eq!(stage(Doing::Exchanging, None).in_words(15.5), "exchanging");
    }

    #[test]
    fn a_status_is_written_when_it_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let mut status = status();
        let mut file = StatusFile::default();
        let mut written = |status: &Status| {
            file.update(dir.path(), Diagnosed::new(status.clone(), None)).unwrap();
            Status::read(dir.path()).unwrap().updated
        };
        assert_eq!(written(&status), 100.0);
        status.updated = 119.0;
        assert_eq!(written(&status), 100.0, "nothing has changed");
        status.updated = 999.0;
        assert_eq!(written(&status), 999.0, "the peer shows that it lives");
        (status.updated, status.round) = (1000.0, 2);
        assert_eq!(written(&status), 1000.0);
        (status.updated, status.me.upload) = (1001.0, 5);
        assert_eq!(written(&status), 1000.0, "traffic alone can wait");
        status.updated = 1000.0 + COUNTERS_SECS;
        assert_eq!(written(&status), 1000.0 + COUNTERS_SECS);
    }
}
