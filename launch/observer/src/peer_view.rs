//! A peer's role and state, put together from the files that it writes. `status`, `wait`, `watch`, the page and the
//! metrics all show this view, so they agree with each other.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use coordinatorless::names::Names;

use crate::about::About;
use crate::amendments::Amendments;
use crate::end::RunEnded;
use crate::events::{Status, now};
use crate::health::{Health, State, disk_health};
use crate::held_out::HeldOutLosses;
use crate::next_steps::{self, NextStep};
use crate::outlook::Outlook;
use crate::output::{time, usage};
use crate::peer_dir::{OwnSettings, PeerDir, is_in_use};
use crate::phase::{PeerPhase, Published};
use crate::rest::{Traffic, due};
use crate::sets::{self, SetStatus};

pub const TRAINS_ALONE: &str =
    "this peer trains alone (`murmur train`), so nobody can join it; create a run for several peers with `murmur new`";

#[derive(Debug, Default)]
pub struct PeerView {
    pub dir: PathBuf,
    pub phase: PeerPhase,
    /// Whether `murmur rest` works.
    pub can_rest: bool,
    /// The status as it holds at this moment; `None` before the peer has started.
    pub status: Option<Status>,
    /// The status as the peer wrote it, with the speed and the members' states of that time.
    pub written: Option<Status>,
    /// Whether the process that wrote the status runs. It may rest or hang.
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
    Starting,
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
            Self::Starting => "starting",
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
        let settings = dir.peer_table().unwrap_or_default().try_into().unwrap_or_default();
        let traffic = Traffic::read(path);
        let published = Published::current(path);
        let reports = is_live && written.as_ref().is_some_and(Status::is_listening);
        let phase = match published.map(|published| published.phase) {
            // The first status follows a moment after the phase.
            Some(PeerPhase::Running | PeerPhase::Serving | PeerPhase::StandingBy) if !reports => PeerPhase::Loading,
            Some(phase) => phase,
            // A peer withdraws its phase if the disk fails.
            None if reports => PeerPhase::Running,
            None if !is_in_use(path) => PeerPhase::Stopped,
            None if due(path, &settings, &traffic, now()).is_some() => PeerPhase::Resting,
            None => PeerPhase::Loading,
        };
        let mut status = written.clone().map(|status| status.at_present(dir, is_live));
        if phase.is_starting()
            && let Some(status) = &mut status
        {
            status.stand_still();
            let text = format!("Starting: this peer {}.", phase.in_words());
            status.health = disk_health(dir).or(Some(Health {
                state: State::Starting,
                text,
            }));
        }
        // Only a peer that follows the run knows who has its text, how the validators are doing, and whether it lacks records.
        let is_listening = status.as_ref().is_some_and(Status::is_listening);
        let outlook = Outlook::read(path).map(|outlook| Outlook {
            text: outlook.text.filter(|_| is_listening),
            margins: outlook.margins.filter(|_| is_listening),
            is_up_to_date: outlook.is_up_to_date && is_listening,
            ..outlook
        });
        let can_rest = match (published, &outlook) {
            (Some(published), _) => published.can_rest,
            (None, Some(outlook)) => outlook.can_rest,
            // The peer may be resting before its first round.
            (None, None) => status.is_none(),
        };
        Self {
            dir: path.to_owned(),
            phase,
            can_rest,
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
            settings,
            traffic,
        }
    }

    pub fn activity(&self) -> Activity {
        match &self.status {
            Some(_) if self.ended.is_some() => Activity::Ended,
            _ if self.phase.is_starting() => Activity::Starting,
            None if self.phase == PeerPhase::Stopped => Activity::NotStarted,
            None => Activity::NotWorking,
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

    /// Returns the peer's state in words for its user, and whether it is a problem. `now` is in Unix seconds.
    pub fn headline(&self, now: f64) -> (String, bool) {
        let Some(status) = &self.status else {
            return (format!("This peer {}", self.before_status()), false);
        };
        if let Some(ended) = &self.ended {
            let serving = match self.is_live && ended.serves_until.is_some_and(|until| until as f64 > now) {
                true => " Keep this validator running, because it still serves members that have missed the end.",
                false => "",
            };
            return (ended.in_words() + serving, ended.ruin.is_some());
        }
        match &status.health {
            Some(health) => (
                health.text.clone(),
                !matches!(health.state, State::Healthy | State::Starting),
            ),
            None if self.is_live => ("This peer has just started.".to_owned(), false),
            None => {
                let age = time(now - status.updated);
                let text = format!(
                    "This peer has stopped. You see its last state, which is {age} old. To continue, start it with the same --dir."
                );
                (text, false)
            }
        }
    }

    /// Says whether the run can do without this peer, and what a break costs it.
    pub fn copies(&self) -> Option<String> {
        let (status, outlook) = (self.status.as_ref()?, self.outlook.as_ref()?);
        let own = status.members.iter().find(|member| member.id == status.me.id);
        let votes = own.map_or(0.0, |own| own.weight);
        let text = outlook.text?.in_words(votes, outlook.standing.validators.is_some());
        Some(match &outlook.standing.cost_of_a_break {
            Some(cost) => format!("{text}. {cost}"),
            None => text,
        })
    }

    /// Returns the commands for the model, if the run has ended and this peer has a usable one.
    pub fn next_steps(&self) -> Vec<NextStep> {
        let is_usable = |ended: &RunEnded| ended.model_root.is_some() && ended.ruin.is_none();
        let has_answers = self.about.as_ref().is_some_and(|about| about.has_answers);
        match self.ended.as_ref().is_some_and(is_usable) {
            true => next_steps::for_model(&PeerDir::new(&self.dir), has_answers).into(),
            false => Vec::new(),
        }
    }

    /// Says why the peer has no status yet. Completes a sentence that begins with "this peer".
    pub fn before_status(&self) -> String {
        match (self.phase, due(&self.dir, &self.settings, &self.traffic, now())) {
            (PeerPhase::Stopped, _) => {
                "has not started yet. Start it with `murmur join`, or wait some seconds.".to_owned()
            }
            (PeerPhase::Resting | PeerPhase::Restarting, Some(rest)) => format!("has not worked yet. {rest}"),
            (phase, _) => format!("{}, and has not worked yet.", phase.in_words()),
        }
    }

    /// # Errors
    /// The peer has not written a status yet (exit code 1).
    pub fn require_status(&self) -> Result<&Status> {
        let absent = || anyhow!("the peer in {} {}", self.dir.display(), self.before_status());
        self.status.as_ref().ok_or_else(absent)
    }

    /// Returns a ticket with which others can join now.
    ///
    /// # Errors
    /// The peer has not written a status yet (exit code 1). Or it does not follow the run now, or trains alone (exit code 2).
    pub fn ticket(&self) -> Result<&str> {
        self.require_status()?;
        if self.phase == PeerPhase::Stopped {
            return Err(usage(format!(
                "the peer in {} is not running, so nobody could join with its ticket; start it with `murmur join --dir`, or use the ticket of another peer",
                self.dir.display()
            )));
        }
        let is_away = self.phase.is_starting() || self.phase == PeerPhase::Resting || !self.is_live;
        match &self.written {
            Some(status) if !is_away && status.is_listening() => {
                status.ticket.as_deref().ok_or_else(|| usage(TRAINS_ALONE))
            }
            _ => Err(usage(format!(
                "this peer {}, so nobody could join with its ticket; ask again later, or use the ticket of another peer",
                self.phase.in_words()
            ))),
        }
    }

    /// Returns the held-out loss of the model that the run starts from.
    pub fn start_loss(&self) -> Option<f64> {
        let first = self.losses.as_ref()?.main()?.first;
        first.loss.filter(|_| first.round == 0)
    }
}
