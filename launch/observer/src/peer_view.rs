//! A peer's role and state, put together from the files that it writes. `status`, `wait`, `watch`, the page and the
//! metrics all show this view, so they agree with each other.

use std::path::PathBuf;

use coordinatorless::names::Names;

use crate::about::About;
use crate::amendments::Amendments;
use crate::end::RunEnded;
use crate::events::{Status, now};
use crate::held_out::HeldOutLosses;
use crate::outlook::Outlook;
use crate::peer_dir::{OwnSettings, PeerDir};
use crate::rest::{Traffic, due};
use crate::sets::{self, SetStatus};

#[derive(Debug, Default)]
pub struct PeerView {
    pub dir: PathBuf,
    /// The status as it holds at this moment; `None` before the peer has started.
    pub status: Option<Status>,
    /// The status as the peer wrote it, with the speed and the members' states of that time.
    pub written: Option<Status>,
    /// Whether the peer's process runs. It may rest or hang.
    pub is_live: bool,
    pub ended: Option<RunEnded>,
    pub outlook: Option<Outlook>,
    pub about: Option<About>,
    pub amendments: Amendments,
    pub names: Names,
    pub sets: Vec<SetStatus>,
    pub losses: Option<HeldOutLosses>,
    pub settings: OwnSettings,
    pub traffic: Traffic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    NotStarted,
    Running,
    /// The process runs, but it rests or hangs.
    NotWorking,
    Stopped,
    /// The peer has seen the end of its run.
    Ended,
}

impl Activity {
    pub fn word(self) -> &'static str {
        match self {
            Self::NotStarted => "not started",
            Self::Running => "running",
            Self::NotWorking => "not working",
            Self::Stopped => "stopped",
            Self::Ended => "ended",
        }
    }
}

impl PeerView {
    /// Reads the peer's files. A missing or damaged file counts as empty, and causes no warning.
    pub fn read(dir: &PeerDir) -> Self {
        let path = dir.path();
        // A peer writes its last status before the end, so this order never pairs the end with an earlier status.
        let (ended, written) = (RunEnded::read(path), Status::read(path));
        let is_live = written.as_ref().is_some_and(|status| status.is_live(dir));
        let status = written.clone().map(|status| status.at_present(dir, is_live));
        // Only a peer that follows the run knows who has its text.
        let outlook = Outlook::read(path).map(|outlook| Outlook {
            text: outlook
                .text
                .filter(|_| status.as_ref().is_some_and(Status::is_listening)),
            ..outlook
        });
        Self {
            dir: path.to_owned(),
            status,
            written,
            is_live,
            ended,
            outlook,
            about: About::read(path),
            amendments: Amendments::read(path),
            names: Names::read(path),
            sets: sets::read(path),
            losses: HeldOutLosses::read(path),
            settings: dir.peer_table().unwrap_or_default().try_into().unwrap_or_default(),
            traffic: Traffic::read(path),
        }
    }

    pub fn activity(&self) -> Activity {
        match &self.status {
            None => Activity::NotStarted,
            Some(_) if self.ended.is_some() => Activity::Ended,
            Some(_) if !self.is_live => Activity::Stopped,
            Some(status) if status.is_listening() => Activity::Running,
            Some(_) => Activity::NotWorking,
        }
    }

    /// Returns the last round with training, once training is complete.
    pub fn trained_round(&self) -> Option<u64> {
        let ended = self.ended.as_ref().map(|ended| ended.trained_round);
        ended.or_else(|| self.outlook.as_ref()?.trained_round)
    }

    /// Returns the round of the peer's model as people see it: without the rounds that close a run.
    pub fn shown_round(&self) -> u64 {
        let round = self.status.as_ref().map_or(0, |status| status.round);
        self.trained_round().map_or(round, |trained| trained.min(round))
    }

    /// Says why the peer must rest at this moment, if it must.
    pub fn rest(&self) -> Option<String> {
        due(&self.dir, &self.settings, &self.traffic, now())
    }

    /// Whether `murmur rest` works. A peer without a status may be resting before its first round.
    pub fn can_rest(&self) -> bool {
        self.outlook
            .as_ref()
            .map_or(self.status.is_none(), |outlook| outlook.can_rest)
    }

    /// Returns the held-out loss of the model that the run starts from.
    pub fn start_loss(&self) -> Option<f64> {
        let first = self.losses.as_ref()?.main()?.first;
        first.loss.filter(|_| first.round == 0)
    }
}
