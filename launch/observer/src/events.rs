//! Two files of a peer's directory tell other programs what it does.
//!
//! - `events.jsonl`: what happened, one JSON object per line with the time `t` in Unix seconds and the kind `ev`. A process
//!   may be killed while it writes a line. The next one therefore starts on a new line, and readers skip incomplete lines.
//!   When the file has grown to [`LONGEST`], the peer replaces it by its newer half, so that it always tells the recent past.
//! - `status.json`: the peer's state. The peer writes it when it changes, so that `murmur status`, `ticket` and `wait` need
//!   no connection, and work after the peer has stopped.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use coordinatorless::notice::printable;
use coordinatorless::types::{Hash, PeerId, RunId};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::end::RunEnded;
use crate::health::Health;
use crate::output::usage;
use crate::peer_dir::{PeerDir, is_in_use, write_whole};

const EVENTS: &str = "events.jsonl";
/// Size of the event log, in bytes, at which the peer shortens it to half: some ten thousand rounds of a small run.
pub const LONGEST: u64 = 16 << 20;
const STATUS: &str = "status.json";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// Unix seconds.
    pub t: f64,
    #[serde(flatten)]
    pub event: Event,
}

impl Line {
    /// Returns the text for the log. Scripts may know a field or a kind of event by its name in protocol 8. So a renamed
    /// field appears under both names, and an event of a renamed kind takes two lines.
    fn with_former_names(&self) -> serde_json::Result<String> {
        #[derive(Serialize)]
        struct Both<'a> {
            #[serde(flatten)]
            line: &'a Line,
            #[serde(flatten)]
            former: serde_json::Value,
        }
        let former = match &self.event {
            Event::Audit { max_distance, .. } => json!({"bound": max_distance}),
            Event::Speed { requested_in, .. } => json!({"asked": requested_in}),
            _ => json!({}),
        };
        let mut text = serde_json::to_string(&Both { line: self, former })? + "\n";
        if let Event::MemberEvicted { peer, round, reason } = &self.event {
            let lapsed = json!({"t": self.t, "ev": "member_lapsed", "peer": peer, "round": round, "reason": reason});
            text += &format!("{lapsed}\n");
        }
        Ok(text)
    }
}

/// Losses are in nats per token. `peer` and `member` name the peer that the event is about, `reason` and `text` explain it to people.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "ev", rename_all = "snake_case")]
pub enum Event {
    /// The peer has started and can be reached.
    Started { peer: PeerId, pid: u32 },
    /// A round was decided and applied to this peer's model.
    RoundDecided {
        round: u64,
        branch: u32,
        /// Hash of the round's record.
        record: Hash,
        /// Root of the model after this round.
        model_root: Hash,
        /// Members whose work was counted.
        contributors: Vec<PeerId>,
        /// The counted tokens of each contributor.
        tokens_by: BTreeMap<PeerId, u64>,
        /// Sum of `tokens_by`.
        tokens: u64,
        /// Mean training loss over the counted tokens.
        loss: f64,
        /// Time that this peer trained.
        train_secs: f64,
        /// Time from the end of this peer's training until it had all contributions.
        exchange_secs: f64,
        /// Time from the arrival of the last contribution until the decision.
        agree_secs: f64,
        /// Time since the previous decision.
        #[serde(default)]
        round_secs: f64,
        /// Share of `round_secs` that this peer spent training, 0 to 1.
        #[serde(default)]
        utilisation: f64,
        /// Bytes that this peer sent since the previous round.
        bytes_sent: u64,
        bytes_received: u64,
    },
    /// A peer became a member with the record of this round.
    MemberJoined { peer: PeerId, round: u64, reason: String },
    /// A silent member was removed with the record of this round.
    MemberEvicted { peer: PeerId, round: u64, reason: String },
    /// A member left with the record of this round.
    MemberLeft { peer: PeerId, round: u64, reason: String },
    /// This peer caught up with rounds that it had missed.
    Resynced {
        from_round: u64,
        to_round: u64,
        bytes: u64,
        secs: f64,
        reason: String,
    },
    /// The remaining members continued on a new branch, after too many had disappeared.
    Regrouped {
        branch: u32,
        /// First round of the branch.
        round: u64,
        survivors: Vec<PeerId>,
    },
    /// An auditor's verdict entered a record.
    Audit {
        /// The audited round.
        round: u64,
        auditor: PeerId,
        member: PeerId,
        /// `match`, `mismatch`, `not_opened` (the member did not show its accumulators) or `trace_withheld` (it did not show
        /// its training steps, or showed wrong ones).
        verdict: String,
        /// Relative L2 distance between the member's work and the replay.
        rel_l2: f64,
        /// The largest distance that passes the audit.
        max_distance: f64,
        /// Number of training steps that agree before the first difference, if the record shows it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        steps_agree: Option<usize>,
    },
    /// A speed test ended.
    Speed {
        member: PeerId,
        /// Round of the record that requested the test.
        requested_in: u64,
        /// The member's minimum speed in billions of operations per second; absent if it showed none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        gflops: Option<f64>,
    },
    /// A proven cheat lost its points that were not final.
    Slashed {
        member: PeerId,
        points: u64,
        evidence: String,
        /// The audited round.
        round: u64,
    },
    /// A member is not paid, because it did not show its auditors all data of a round.
    Unpaid {
        member: PeerId,
        points: u64,
        /// `not_opened` or `trace_withheld`, as in [`Event::Audit`].
        finding: String,
        round: u64,
    },
    /// This peer rejected a message.
    Rejected {
        /// The peer that sent or signed the message. 64 zeros stand for many strangers, which share one `count`.
        from: PeerId,
        /// Kind of message.
        kind: String,
        /// The reason for the last rejection.
        reason: String,
        /// Number of rejections of this peer and kind since the start. The first, second, fourth, eighth … are logged.
        count: u64,
    },
    /// This peer's health has changed.
    Health(Health),
    /// A member signed two votes in one round, as two processes with one key do. Its votes do not count until it has worked again.
    DoubleVote { member: PeerId, round: u64 },
    /// Loss on held-out text.
    Eval {
        round: u64,
        val_loss: f64,
        bits_per_byte: f64,
    },
    /// The model of this round continued the beginning of a held-out text.
    Sample { round: u64, prompt: String, text: String },
    /// Something that the user should know.
    Warning { text: String },
    /// The peer stopped in an orderly way.
    Stopped { reason: String },
    /// An event of a newer version.
    #[serde(other)]
    Other,
}

/// Returns the time in Unix seconds.
pub fn now() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}

pub struct EventLog {
    path: PathBuf,
    file: File,
    /// Size in bytes at which the log is shortened next.
    longest: u64,
}

impl EventLog {
    /// Opens or creates the log in a peer's directory.
    ///
    /// # Errors
    /// The file cannot be opened or written.
    pub fn open(dir: &Path) -> Result<Self> {
        let path = dir.join(EVENTS);
        let mut file = append(&path)?;
        if file.seek(SeekFrom::End(0))? > 0 {
            file.seek(SeekFrom::End(-1))?;
            let mut last = [0];
            file.read_exact(&mut last)?;
            if last != *b"\n" {
                file.write_all(b"\n")?;
            }
        }
        Ok(Self {
            path,
            file,
            longest: LONGEST,
        })
    }

    /// # Errors
    /// The disk fails or is full.
    pub fn write(&mut self, event: Event) -> Result<()> {
        self.append(&Line { t: now(), event }.with_former_names()?)
    }

    /// Logs the event `run_ended`. [`Tail`] reads it as [`Event::Other`].
    ///
    /// # Errors
    /// The disk fails or is full.
    pub fn write_end(&mut self, end: &RunEnded) -> Result<()> {
        self.write_other(end)
    }

    /// Logs an event that names its own `ev`. [`Tail`] reads it as [`Event::Other`].
    ///
    /// # Errors
    /// The disk fails or is full.
    pub fn write_other(&mut self, event: &impl Serialize) -> Result<()> {
        let mut line = serde_json::to_value(event)?;
        line["t"] = json!(now());
        self.append(&format!("{line}\n"))
    }

    fn append(&mut self, text: &str) -> Result<()> {
        let size = self
            .file
            .write_all(text.as_bytes())
            .and_then(|()| Ok(self.file.metadata()?.len()))
            .with_context(|| format!("cannot append to {}", self.path.display()))?;
        if size > self.longest {
            // If shortening fails, the log grows by another half before the next attempt.
            self.longest = size + LONGEST / 2;
            self.shorten()?;
            self.longest = LONGEST;
        }
        Ok(())
    }

    /// Replaces the log by its newer half. The line of the peer's last start always stays: it names the peer.
    fn shorten(&mut self) -> Result<()> {
        let text = std::fs::read(&self.path).with_context(|| format!("cannot read {}", self.path.display()))?;
        let half = text.len() - text.len().min(LONGEST as usize / 2);
        let newer = half
            + text[half..]
                .iter()
                .position(|byte| *byte == b'\n')
                .map_or(0, |end| end + 1);
        let is_start = |line: &&[u8]| std::str::from_utf8(line).is_ok_and(|line| line.contains(r#""ev":"started""#));
        let starts = |text| lines_of(text).rfind(is_start);
        let start = match starts(&text[newer..]) {
            Some(_) => None,
            None => starts(&text[..newer]),
        };
        write_whole(&self.path, &[start.unwrap_or_default(), &text[newer..]].concat())?;
        self.file = append(&self.path)?;
        Ok(())
    }
}

fn append(path: &Path) -> Result<File> {
    let mut options = OpenOptions::new();
    let file = options.create(true).read(true).append(true).open(path);
    file.with_context(|| format!("cannot open {}", path.display()))
}

/// Returns the lines of a log, each with its end.
fn lines_of(text: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

/// Reads a peer's event log while it grows.
pub struct Tail {
    path: PathBuf,
    /// The inode of the file that was read last. A shortened log is a new file.
    inode: u64,
    offset: u64,
    last: Vec<u8>,
}

impl Tail {
    pub fn new(dir: &Path) -> Self {
        Self {
            path: dir.join(EVENTS),
            inode: 0,
            offset: 0,
            last: Vec::new(),
        }
    }

    /// Returns the complete lines since the last call.
    pub fn new_lines(&mut self) -> Vec<Line> {
        self.read().unwrap_or_default()
    }

    fn read(&mut self) -> std::io::Result<Vec<Line>> {
        let mut file = File::open(&self.path)?;
        let inode = file.metadata()?.ino();
        let is_same = inode == self.inode;
        let offset = if is_same { self.offset } else { 0 };
        let mut text = Vec::new();
        file.seek(SeekFrom::Start(offset))?;
        file.read_to_end(&mut text)?;
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        let mut lines: Vec<&[u8]> = lines_of(&text).collect();
        // A shortened log repeats lines that were read before.
        if !is_same && let Some(last) = lines.iter().rposition(|line| *line == self.last) {
            lines.drain(..=last);
        }
        (self.inode, self.offset) = (inode, offset + text.len() as u64);
        if let Some(last) = lines.last() {
            self.last = last.to_vec();
        }
        let read = lines.iter().filter_map(|line| serde_json::from_slice(line).ok());
        Ok(read.collect())
    }
}

/// Returns all complete lines of a peer's event log.
pub fn read(dir: &Path) -> Vec<Line> {
    Tail::new(dir).new_lines()
}

/// Minimum time in seconds between two written statuses that differ only in traffic and disk space.
const COUNTERS_SECS: f64 = 10.0;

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
    /// Time of writing, in Unix seconds. The peer writes no new status while nothing changes.
    pub updated: f64,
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
    /// Returns what the peer does at the time `now` (Unix seconds), such as `training, 5 s left`.
    pub fn in_words(&self, now: f64) -> String {
        match (self.doing, self.until) {
            (Doing::Training, Some(until)) => format!("training, {:.0} s left", (until - now).max(0.0).ceil()),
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
    /// `training` (heard within the last seconds) or `silent`.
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
    written: Option<Status>,
}

impl StatusFile {
    /// # Errors
    /// The disk fails.
    pub fn write(&mut self, dir: &Path, status: Status) -> Result<()> {
        if self.written.as_ref().is_some_and(|written| !status.is_news(written)) {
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
        *self != same
    }

    /// Returns the status in a peer's directory, or `None` before the first one is written. Its texts may come from other peers, so their control
    /// characters are replaced here, for all readers.
    pub fn read(dir: &Path) -> Option<Self> {
        let mut status: Self = serde_json::from_slice(&std::fs::read(dir.join(STATUS)).ok()?).ok()?;
        status.name = printable(&status.name);
        if let Some(health) = &mut status.health {
            health.text = printable(&health.text);
        }
        for member in &mut status.members {
            member.state = printable(&member.state);
        }
        Some(status)
    }

    /// Returns the status in a peer's directory.
    ///
    /// # Errors
    /// The peer has not written one yet (exit code 1).
    pub fn of(dir: &PeerDir) -> Result<Self> {
        Self::read(dir.path()).with_context(|| {
            format!(
                "the peer in {} has not started yet; start it with `murmur join`, or wait some seconds",
                dir.path().display()
            )
        })
    }

    /// Returns whether the peer that wrote this in `dir` is still running.
    pub fn is_live(&self, dir: &PeerDir) -> bool {
        // Looks for the process first: testing the lock of a stopped peer could disturb a peer that is just starting.
        Path::new("/proc").join(self.pid.to_string()).exists() && is_in_use(dir.path())
    }

    /// Returns the peer's ticket.
    ///
    /// # Errors
    /// The peer is not running, or trains alone (exit code 2).
    pub fn fresh_ticket(&self, dir: &PeerDir) -> Result<&str> {
        if !self.is_live(dir) {
            return Err(usage(format!(
                "the peer in {} is not running, so nobody could join with its ticket; start it with `murmur join --dir`, or use the ticket of another peer",
                dir.path().display()
            )));
        }
        self.ticket
            .as_deref()
            .ok_or_else(|| usage("this peer trains alone (`murmur train`), so nobody can join it; create a run for several peers with `murmur new`"))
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
mod tests {
    use super::*;
    use crate::health::State;

    fn eval(round: u64) -> Event {
        Event::Eval {
            round,
            val_loss: 2.5,
            bits_per_byte: 3.5,
        }
    }

    #[test]
    fn a_line_says_when_and_what_on_one_level() {
        let text = serde_json::to_string(&Line { t: 1.5, event: eval(3) }).unwrap();
        assert_eq!(
            text,
            r#"{"t":1.5,"ev":"eval","round":3,"val_loss":2.5,"bits_per_byte":3.5}"#
        );
        assert_eq!(serde_json::from_str::<Line>(&text).unwrap().event, eval(3));
    }

    #[test]
    fn a_line_torn_by_a_kill_costs_only_itself() {
        let dir = tempfile::tempdir().unwrap();
        EventLog::open(dir.path()).unwrap().write(eval(1)).unwrap();
        let path = dir.path().join(EVENTS);
        OpenOptions::new()
            .append(true)
            .open(&path)
            .unwrap()
            .write_all(br#"{"t":1,"ev":"eval","rou"#)
            .unwrap();
        assert_eq!(read(dir.path()).len(), 1);
        EventLog::open(dir.path()).unwrap().write(eval(2)).unwrap();
        let events: Vec<Event> = read(dir.path()).into_iter().map(|line| line.event).collect();
        assert_eq!(events, [eval(1), eval(2)]);
    }

    #[test]
    fn a_long_log_keeps_its_newer_half_and_a_tail_misses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let started = |pid| Event::Started {
            peer: PeerId([7; 32]),
            pid,
        };
        let mut log = EventLog::open(dir.path()).unwrap();
        log.write(started(1)).unwrap();
        log.write(started(2)).unwrap();
        let path = dir.path().join(EVENTS);
        let old = "{\"t\":1.0,\"ev\":\"warning\",\"text\":\"old\"}\n";
        let old = old.repeat(LONGEST as usize / old.len());
        append(&path).unwrap().write_all(old.as_bytes()).unwrap();
        let mut tail = Tail::new(dir.path());
        let before = tail.new_lines().len();
        (1..=3).for_each(|round| log.write(eval(round)).unwrap());
        let size = || std::fs::metadata(&path).unwrap().len();
        assert!(size() < LONGEST / 2 + 1000, "{} bytes of {}", size(), old.len());
        let left = read(dir.path());
        assert!(left.len() < before && left.len() > before / 3);
        assert_eq!(
            (&left[0].event, left.last().map(|line| &line.event)),
            (&started(2), Some(&eval(3)))
        );
        let new: Vec<Event> = tail.new_lines().into_iter().map(|line| line.event).collect();
        assert_eq!(new, [eval(1), eval(2), eval(3)]);
    }

    fn status() -> Status {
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
        written.health = Some(Health {
            state: State::Alone,
            text: hostile,
        });
        StatusFile::default().write(dir.path(), written).unwrap();
        let read = Status::read(dir.path()).unwrap();
        for text in [&read.name, &read.members[0].state, &read.health.unwrap().text] {
            assert_eq!(text, "\u{fffd}[2J\u{fffd}round 9");
        }
    }

    #[test]
    fn a_stage_says_how_long_it_lasts_if_that_is_known() {
        let stage = |doing, until| Stage {
            round: 3,
            doing,
            since: 10.0,
            until,
        };
        assert_eq!(stage(Doing::Training, Some(20.0)).in_words(15.5), "training, 5 s left");
        assert_eq!(stage(Doing::Training, Some(20.0)).in_words(21.0), "training, 0 s left");
        assert_eq!(stage(Doing::Exchanging, None).in_words(15.5), "exchanging");
    }

    #[test]
    fn a_status_is_written_when_it_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let mut status = status();
        let mut file = StatusFile::default();
        let mut written = |status: &Status| {
            file.write(dir.path(), status.clone()).unwrap();
            Status::read(dir.path()).unwrap().updated
        };
        assert_eq!(written(&status), 100.0);
        status.updated = 1000.0;
        assert_eq!(written(&status), 100.0, "nothing has changed");
        status.round = 2;
        assert_eq!(written(&status), 1000.0);
        (status.updated, status.me.upload) = (1001.0, 5);
        assert_eq!(written(&status), 1000.0, "traffic alone can wait");
        status.updated = 1000.0 + COUNTERS_SECS;
        assert_eq!(written(&status), 1000.0 + COUNTERS_SECS);
    }

    #[test]
    fn a_tail_gives_each_line_once_and_unknown_kinds_too() {
        let dir = tempfile::tempdir().unwrap();
        let mut tail = Tail::new(dir.path());
        assert!(tail.new_lines().is_empty());
        std::fs::write(
            dir.path().join(EVENTS),
            "{\"t\":1,\"ev\":\"from the future\",\"x\":1}\n{\"t\":2",
        )
        .unwrap();
        let lines = tail.new_lines();
        assert_eq!(
            lines,
            [Line {
                t: 1.0,
                event: Event::Other
            }]
        );
        assert!(tail.new_lines().is_empty());
    }
}
