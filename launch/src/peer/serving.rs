//! A validator's time after the run's end, in which it serves the members that have missed that end.

use std::time::Duration;

use coordinatorless::node::{Awaited, Lobby};
use coordinatorless::pass::unix_time;
use observer::output::{count, time};
use observer::peer_dir::OwnSettings;

use super::attendance::{is_interactive, is_service};
use super::state::invocation::{Invocation, Mode};

/// A member may be away for some days.
const ATTENDED: Duration = Duration::from_secs(7 * 24 * 3600);
/// A script may wait for the process to exit.
const UNATTENDED: Duration = Duration::from_secs(3600);

/// Returns the longest time for which a validator serves on.
pub fn longest(local: &OwnSettings, invocation: &Invocation) -> Duration {
    match &local.serve_for {
        Some(given) => given.value.0,
        None if invocation.mode != Mode::Member || invocation.last_round.is_some() => Duration::ZERO,
        None if is_interactive() || is_service() => ATTENDED,
        None => UNATTENDED,
    }
}

/// Tells the reporter when to record the end for a peer that does not stop.
pub struct Serving {
    lobby: Lobby,
    /// The number of looks that have found this peer serving.
    looks: u64,
}

impl Serving {
    pub fn new(lobby: Lobby) -> Self {
        Self { lobby, looks: 0 }
    }

    /// Returns the latecomers once. That is at the second look, by which the reporter has taken the last evaluation.
    pub fn begins(&mut self) -> Option<Awaited> {
        let awaited = self.lobby.latecomers()?;
        self.looks += 1;
        (self.looks == 2).then_some(awaited)
    }

    pub fn in_words(&self) -> Option<String> {
        let Awaited { members, until } = self.lobby.latecomers()?;
        Some(format!(
            "This validator serves the final points and the model to {} that missed the end, for at most {}. Ctrl-C stops it sooner.",
            count(members as u64, "member"),
            time(until.saturating_sub(unix_time()) as f64)
        ))
    }
}
