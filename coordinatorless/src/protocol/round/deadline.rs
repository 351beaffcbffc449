//! The deadline of a round: the time at which its first proposer stops waiting for contributions (R10).
//!
//! All transfers of a peer share one line, so they end at about the same time. With a fixed deadline, a slow line would
//! make all contributions late together. So `collect_secs` is only the earliest deadline, and two things move it:
//!
//! - It counts from the moment at which this peer has applied the last record, because nobody can train before.
//! - While much of the round's work is on its way, the deadline stays ahead by half of the time that this has lasted.
//!   So slower members have half as long again as most others needed. *Much* is more than liars can hold back (see
//!   `Contributions::on_the_way`).
//!
//! Past its deadline, a proposer waits only for contributions that more than 2/3 of the weight hold and it still fetches itself,
//! and for at most half of `fetch_secs`.
//!
//! Every peer applies these rules to what the heartbeats tell all of them. Records do not depend on time, so peers need not
//! get the same result: if a proposer waits much longer than the voters, the next view begins.
//!
//! **Limits.** A round waits up to eight times `collect_secs`, plus the time for its updates at 4 Mbit/s. Before
//! probation, new keys can make every round wait that long. The rule against early proposals (no censorship, R12) can
//! cost a view, because a member with over a third of the weight that restarts waits for its own deadline. It also
//! costs one if the proposer still lacks a contribution or sum that most voters have held for `omission_secs`.

use crate::config::TimingConfig;
use crate::types::*;

/// The deadline moves to this many times `collect_secs` at most, plus the time for the contributions at `SLOWEST_LINE`.
const MOST: u64 = 8;
/// Bytes a second: 4 Mbit/s.
const SLOWEST_LINE: u64 = 500_000;
/// The least time by which the deadline stays ahead of an exchange.
const AHEAD: Micros = SECOND / 10;

/// Returns the seconds to which a slow exchange of so many `bytes` can move the deadline.
pub fn longest_round_secs(timing: &TimingConfig, bytes: u64) -> f64 {
    let deadline = Deadline {
        bytes,
        ..Deadline::new(timing, 0)
    };
    deadline.latest() as f64 / SECOND as f64
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::protocol) struct Deadline {
    began: Micros,
    collect: Micros,
    /// The time that members may need beyond `collect_secs`, because they exchange the last record's update after its decision.
    delay: Micros,
    /// The last time at which this peer still lacked the model to train on.
    applied: Micros,
    /// The last time at which much was on its way, if that was so at the last look.
    busy_at: Option<Micros>,
    /// For how long much has been on its way.
    busy: Micros,
    /// The time until which the exchange deserves to be waited for.
    exchange: Micros,
    /// The most bytes that have been on their way at once.
    bytes: u64,
}

impl Deadline {
    /// The deadline of a round that begins `now`.
    pub fn new(timing: &TimingConfig, now: Micros) -> Self {
        Self {
            began: now,
            collect: micros(timing.collect_secs),
            applied: now,
            ..Self::default()
        }
    }

    /// Makes the deadline, and the limit up to which it moves, so much later.
    pub fn delayed(self, delay: Micros) -> Self {
        Self { delay, ..self }
    }

    /// Notes that this peer has not applied the last record until `now`.
    pub fn on_applying(&mut self, now: Micros) {
        self.applied = now;
    }

    /// Whether the exchange is worth another look. A look goes through all voters, and each heartbeat asks for one. In
    /// a long exchange, the deadline is far ahead, so the pause between two looks grows up to a quarter of a second.
    pub fn needs_look(&self, now: Micros) -> bool {
        let pause = (self.busy / 32).min(SECOND / 4);
        self.busy < 2 * SECOND || self.busy_at.is_none_or(|at| now >= at + pause)
    }

    /// Notes how the exchange stands. `bytes` are those on their way, if that is much of the round's work.
    pub fn on_exchange(&mut self, now: Micros, bytes: Option<u64>) {
        let before = std::mem::replace(&mut self.busy_at, bytes.map(|_| now));
        if before.is_some() || bytes.is_some() {
            self.busy += before.map_or(0, |before| now.saturating_sub(before));
            self.exchange = now + (self.busy / 2).max(AHEAD);
            self.bytes = self.bytes.max(bytes.unwrap_or(0));
        }
    }

    /// Lets the deadline of a round that sums by slice move as far as for an exchange of so many bytes.
    pub fn expecting(self, bytes: u64) -> Self {
        Self { bytes, ..self }
    }

    /// Sets the time until which the sums of such a round deserve to be waited for.
    pub fn wait_until(&mut self, at: Micros) {
        self.exchange = at;
    }

    /// Takes back the rest of that wait, so that the round is overdue from now at the latest.
    pub fn stop_waiting(&mut self, now: Micros) {
        self.exchange = self.exchange.min(now + self.collect);
    }

    pub fn at(&self) -> Micros {
        let earliest = self.applied + self.delay + self.collect;
        earliest.max(self.exchange).min(self.latest())
    }

    /// Whether the deadline is later than `collect_secs` after the round's beginning.
    pub fn has_moved(&self) -> bool {
        self.at() > self.began + self.collect
    }

    /// The time until which a proposer waits for the exchange, even for new members.
    pub fn exchange(&self) -> Micros {
        self.exchange.min(self.latest())
    }

    /// The time from which a missing decision counts towards a regroup (R20): the round's beginning, plus the time by
    /// which the exchange has moved the deadline.
    pub fn overdue_from(&self) -> Micros {
        (self.began + self.delay).max(self.exchange().saturating_sub(self.collect))
    }

    pub fn latest(&self) -> Micros {
        let transfers = (self.bytes / SLOWEST_LINE).saturating_mul(SECOND);
        (self.began + self.delay + MOST * self.collect).saturating_add(transfers)
    }
}
