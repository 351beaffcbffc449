//! Two files of a peer's directory tell other programs what it does.
//!
//! - `events.jsonl`: what happened, one JSON object per line with the time `t` in Unix seconds and the kind `ev`. A process
//!   may be killed while it writes a line. The next one therefore starts on a new line, and readers skip incomplete lines.
//!   When the file has grown to [`LONGEST`], the peer replaces it by its newer half, so that it always tells the recent past.
//! - `status.json`: the peer's state. The peer writes it when it changes, so that `murmur status`, `ticket` and `wait` need
//!   no connection, and work after the peer has stopped.

mod status;

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coordinatorless::types::{Hash, PeerId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::status::Diagnosed;
pub use self::status::{Doing, MemberStatus, OwnStatus, Stage, Status, StatusFile, TextStatus, now};
use crate::amendments::AmendmentEvent;
use crate::end::RunEnded;
use crate::health::{Diagnosis, Health};
use crate::peer_dir::write_whole;
use crate::sets::SetEval;

const EVENTS: &str = "events.jsonl";
/// Size of the event log, in bytes, at which the peer shortens it to half: some ten thousand rounds of a small run.
pub const LONGEST: u64 = 16 << 20;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// Unix seconds.
    pub t: f64,
    #[serde(flatten)]
    pub event: Event,
}

impl Line {
    /// Returns the text for the log.
    fn text(&self, metrics: ModelMetrics) -> serde_json::Result<String> {
        #[derive(Serialize)]
        struct Both<'a> {
            #[serde(flatten)]
            line: &'a Line,
            #[serde(flatten)]
            metrics: ModelMetrics,
        }
        Ok(serde_json::to_string(&Both { line: self, metrics })? + "\n")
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
        /// `match`, `mismatch`, `unclear` (between these two), `not_opened` (the member did not show its accumulators) or
        /// `trace_withheld` (it did not show its training steps, or showed wrong ones).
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
    /// A member is not paid, because it did not show its auditors all data of a round, or its audits keep ending unclear.
    Unpaid {
        member: PeerId,
        points: u64,
        /// `not_opened`, `trace_withheld` or `unclear`, as in [`Event::Audit`].
        finding: String,
        round: u64,
    },
    /// No record pays this peer for its steps in a round, or for an audit.
    WorkLost {
        round: u64,
        /// The audited member, if the work was an audit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        audited: Option<PeerId>,
        text: String,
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
    /// Loss on held-out text. Round 0 is the model that the run starts from.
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

/// This peer has finished its own steps of a round.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "ev", rename = "round_trained")]
pub struct RoundTrained {
    pub round: u64,
    /// The rate that the schedule gives this round.
    pub learning_rate: f64,
    /// The mean over the steps, before clipping.
    pub gradient_norm: f64,
    /// The largest norm of a step, before clipping.
    pub max_gradient_norm: Option<f64>,
}

/// The loss on a whole validation file of `--eval-file`.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "ev", rename = "file_eval")]
pub struct FileEval {
    pub round: u64,
    pub file: String,
    pub val_loss: f64,
    pub bits_per_byte: f64,
}

/// The model's answers to a sample of the held-out conversations.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "ev", rename = "task_eval")]
pub struct TaskEval {
    pub round: u64,
    pub scorer: String,
    pub questions: usize,
    pub right: usize,
    pub accuracy: f64,
    /// The number of held-out conversations that give no question.
    pub left_out: u64,
}

/// Further fields of [`Event::RoundDecided`] and [`Event::Eval`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ModelMetrics {
    /// The tokens from which the model has learned, without those that rollbacks have discarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_tokens: Option<u64>,
    /// The L2 norm of the round's change to the trained parameters. An evaluation has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_norm: Option<f64>,
}

/// Every kind of event that a peer logs. [`Tail`] reads the kinds that [`Event`] lacks as [`Event::Other`].
#[derive(Clone, Debug, PartialEq)]
pub enum Entry {
    Event(Event),
    Amendment(AmendmentEvent),
    SetEval(SetEval),
    RunEnded(RunEnded),
    Health(Diagnosis),
    RoundTrained(RoundTrained),
    FileEval(FileEval),
    TaskEval(TaskEval),
    WithMetrics(Event, ModelMetrics),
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
    pub fn log(&mut self, entry: Entry) -> Result<()> {
        match entry {
            Entry::Event(event) => self.log(Entry::WithMetrics(event, ModelMetrics::default())),
            Entry::WithMetrics(event, metrics) => self.append(&Line { t: now(), event }.text(metrics)?),
            Entry::FileEval(event) => self.append_now(&event),
            Entry::TaskEval(event) => self.append_now(&event),
            Entry::Amendment(event) => self.append_now(&event),
            Entry::SetEval(event) => self.append_now(&event),
            Entry::RunEnded(event) => self.append_now(&event),
            Entry::RoundTrained(event) => self.append_now(&event),
            Entry::Health(diagnosis) => {
                let mut event = serde_json::to_value(diagnosis)?;
                event["ev"] = json!("health");
                self.append_now(&event)
            }
        }
    }

    /// Appends an event that names its own `ev`.
    fn append_now(&mut self, event: &impl Serialize) -> Result<()> {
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

    /// Returns those of the new lines that are a `T`.
    pub(crate) fn read<T: DeserializeOwned>(&mut self) -> std::io::Result<Vec<T>> {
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

#[cfg(test)]
pub(crate) use self::status::example_status;

#[cfg(test)]
mod tests {
    use super::*;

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
        EventLog::open(dir.path()).unwrap().log(Entry::Event(eval(1))).unwrap();
        let path = dir.path().join(EVENTS);
        OpenOptions::new()
            .append(true)
            .open(&path)
            .unwrap()
            .write_all(br#"{"t":1,"ev":"eval","rou"#)
            .unwrap();
        assert_eq!(read(dir.path()).len(), 1);
        EventLog::open(dir.path()).unwrap().log(Entry::Event(eval(2))).unwrap();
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
        log.log(Entry::Event(started(1))).unwrap();
        log.log(Entry::Event(started(2))).unwrap();
        let path = dir.path().join(EVENTS);
        let old = "{\"t\":1.0,\"ev\":\"warning\",\"text\":\"old\"}\n";
        let old = old.repeat(LONGEST as usize / old.len());
        append(&path).unwrap().write_all(old.as_bytes()).unwrap();
        let mut tail = Tail::new(dir.path());
        let before = tail.new_lines().len();
        (1..=3).for_each(|round| log.log(Entry::Event(eval(round))).unwrap());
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
