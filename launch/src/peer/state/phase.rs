//! The phases of a peer's process, and the pure function that leads from one to the next.

use observer::phase::PeerPhase;
use observer::signals::StopSignal;

use super::invocation::{Invocation, Mode};

/// The part that a peer plays until its process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Trainer,
    /// `--no-training`.
    Server,
    /// The peer rests, but stays reachable, because no other member could work without its votes, or because the validators
    /// must still end the round of its last update.
    Standby,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The peer finds and locks its directory.
    Opening,
    Connecting(Role),
    /// A new peer fetches the run's files.
    Downloading(Role),
    Loading(Role),
    Running(Role),
    /// The peer signs off, and saves its work.
    Leaving(Role, Reason),
    Over(End),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Signal(StopSignal),
    /// After this signal, the peer stays until the others have its text or its last round. A further signal only ends that stay.
    Stay(StopSignal),
    /// The [`Allowance`] no longer suits the role.
    Schedule,
}

/// The way in which a peer's process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Done,
    /// An error with this exit code.
    Failed(u8),
    /// A cluster has stopped its task, which has signed off before its work was done.
    Preempted,
    /// The process ends at once, with this exit code.
    Aborted(u8),
    /// The process has nothing to save, and dies at once of the signal with this number.
    Killed(i32),
    /// The process becomes that of a resting peer.
    Rest,
    /// The process starts again, to rest, stand by or train. That frees all its memory, also on the GPU.
    Restart,
}

/// Exit code of a preempted task, because engines take 0 for "done". Shells report the same for SIGTERM.
pub const PREEMPTED: u8 = 128 + 15;
/// Exit code after a second signal.
const INTERRUPTED: u8 = 128 + 2;

/// The work that `--hours`, `--max-traffic` and `murmur rest` allow at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    Work,
    /// The peer must rest, but may use the network.
    Rest,
    /// The traffic is used up.
    Offline,
}

/// The facts in a peer's directory that decide how it begins.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    /// The role that the peer's options ask for.
    pub role: Role,
    pub has_joined: bool,
    /// Whether the peer has the run's last votes or an update to pass on before it rests.
    pub must_stand_by: bool,
    pub allowance: Allowance,
}

/// The state in which a peer's work has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Unfinished,
    LastRound,
    RunEnded,
    /// The run has ended, but the peer has `--no-training`, and still serves its files.
    Serving,
    /// An error with this exit code.
    Failed(u8),
}

impl Outcome {
    pub fn has_run_ended(self) -> bool {
        matches!(self, Self::RunEnded | Self::Serving)
    }
}

#[derive(Clone, Copy, Debug)]
pub enum Event {
    Opened(Found),
    /// A new peer has the run's settings, and this computer can take part.
    Accepted(Allowance),
    /// The peer has the run's files and records.
    Fetched,
    Loaded,
    Tick(Allowance),
    Signal(StopSignal),
    /// A peer that was told to stop finds that the others need its text or its last round.
    StayBegins,
    StayEnds,
    Stopped(Outcome),
}

/// Returns the phase after an event.
pub fn next(phase: Phase, event: Event, invocation: &Invocation) -> Phase {
    use Phase::{Connecting, Downloading, Leaving, Loading, Opening, Over, Running};

    let rests = |allowance| invocation.can_rest() && allowance != Allowance::Work;
    match (phase, event) {
        (_, Event::Signal(signal)) => after_signal(phase, signal, invocation.mode),
        (Over(_), _) => phase,
        (_, Event::Stopped(outcome)) => Over(end(phase, outcome, invocation.mode)),

        // The user hears at once whether a ticket works, so a ticket comes before a rest.
        (Opening, Event::Opened(found)) if !found.has_joined || invocation.has_new_ticket => Connecting(found.role),
        (Opening, Event::Opened(found)) if !rests(found.allowance) => Connecting(found.role),
        (Opening, Event::Opened(found)) if stands_by(found, invocation) => Connecting(Role::Standby),
        (Opening, Event::Opened(_)) => Over(End::Rest),

        (Connecting(_), Event::Accepted(allowance)) if rests(allowance) => Over(End::Rest),
        (Connecting(role), Event::Accepted(_)) => Downloading(role),
        (Downloading(_), Event::Tick(allowance)) if rests(allowance) => Over(End::Rest),
        (Connecting(role) | Downloading(role), Event::Fetched) => Loading(role),
        (Loading(role), Event::Loaded) => Running(role),

        (Running(Role::Standby), Event::Tick(Allowance::Rest)) => phase,
        (Running(Role::Standby), Event::Tick(_)) => Leaving(Role::Standby, Reason::Schedule),
        (Running(role), Event::Tick(allowance)) if rests(allowance) => Leaving(role, Reason::Schedule),

        (Leaving(role, Reason::Signal(signal)), Event::StayBegins) => Leaving(role, Reason::Stay(signal)),
        (Leaving(role, Reason::Stay(signal)), Event::StayEnds) => Leaving(role, Reason::Signal(signal)),
        _ => phase,
    }
}

fn stands_by(found: Found, invocation: &Invocation) -> bool {
    found.must_stand_by && found.allowance == Allowance::Rest && invocation.last_round.is_none()
}

fn after_signal(phase: Phase, signal: StopSignal, mode: Mode) -> Phase {
    let leaving = Phase::Leaving(phase.role(), Reason::Signal(signal));
    match phase {
        Phase::Running(_) | Phase::Leaving(_, Reason::Schedule | Reason::Stay(_)) => leaving,
        Phase::Leaving(_, Reason::Signal(_)) => Phase::Over(End::Aborted(INTERRUPTED)),
        // The peer has saved its work, and the next process would not know of the signal.
        Phase::Over(End::Rest | End::Restart) => Phase::Over(End::Aborted(0)),
        Phase::Over(_) => phase,
        // A first signal lets a peer of the demo leave in good order, even while it starts.
        _ if mode == Mode::Embedded => leaving,
        _ if preempts(signal, mode) => Phase::Over(End::Aborted(PREEMPTED)),
        _ => Phase::Over(signal.number().map_or(End::Aborted(0), End::Killed)),
    }
}

fn preempts(signal: StopSignal, mode: Mode) -> bool {
    mode == Mode::Cluster && signal != StopSignal::Interrupt
}

fn end(phase: Phase, outcome: Outcome, mode: Mode) -> End {
    use Phase::{Leaving, Running};

    match (phase, outcome) {
        (Leaving(_, Reason::Signal(_) | Reason::Stay(_)), Outcome::Failed(code)) => End::Failed(code),
        (Leaving(_, Reason::Signal(signal) | Reason::Stay(signal)), Outcome::Unfinished) if preempts(signal, mode) => {
            End::Preempted
        }
        (_, Outcome::Failed(_)) if phase.role() == Role::Standby => End::Rest,
        (_, Outcome::Failed(code)) => End::Failed(code),
        (_, Outcome::RunEnded) => End::Done,
        // A peer that stands by stops by itself when the others have taken its votes or its update.
        (Leaving(_, Reason::Schedule) | Running(Role::Standby), _) => End::Restart,
        _ => End::Done,
    }
}

impl Phase {
    /// Returns the peer's role. The first and the last phase have none, and count as a trainer's.
    pub fn role(self) -> Role {
        match self {
            Self::Connecting(role)
            | Self::Downloading(role)
            | Self::Loading(role)
            | Self::Running(role)
            | Self::Leaving(role, _) => role,
            Self::Opening | Self::Over(_) => Role::Trainer,
        }
    }

    pub fn is_stopping(self) -> bool {
        matches!(self, Self::Leaving(..) | Self::Over(_))
    }

    pub fn is_staying(self) -> bool {
        matches!(self, Self::Leaving(_, Reason::Stay(_)))
    }

    /// Returns the phase as other processes see it.
    pub fn published(self) -> PeerPhase {
        match self {
            Self::Opening | Self::Loading(_) => PeerPhase::Loading,
            Self::Connecting(_) => PeerPhase::Connecting,
            Self::Downloading(_) => PeerPhase::Downloading,
            Self::Running(Role::Trainer) => PeerPhase::Running,
            Self::Running(Role::Server) => PeerPhase::Serving,
            Self::Running(Role::Standby) => PeerPhase::StandingBy,
            Self::Leaving(..) => PeerPhase::Leaving,
            Self::Over(End::Rest | End::Restart) => PeerPhase::Restarting,
            Self::Over(_) => PeerPhase::Stopped,
        }
    }
}

#[cfg(test)]
mod tests;
