//! Bugs that tests switch on, to see that the simulator finds them. Outside of this crate's tests [`planted`] is always
//! `false`.

/// A bug that the simulator must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A peer votes for a record without having the contributions that the record counts (voting, R11 in the README).
    VoteWithoutHolding,
    /// Each peer adds the contributions to its model in the order in which they arrived there, so the models differ
    /// (decision, R13).
    SumInArrivalOrder,
    /// Peers send votes without writing them to their logs first (restart, R19).
    SkipTheLog,
    /// Batches that a counted contribution already covers are assigned again (assignment, R7).
    CountTwice,
    /// An auditor replays a round with the newest settings instead of the round's own (amendments, R32).
    AuditWithCurrentSettings,
    /// Members keep their accumulators when the model goes back (rollback, R33).
    KeepAccumulators,
}

#[cfg(test)]
thread_local! {
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

/// Switches on one bug for everything that this thread runs. `None` switches all bugs off.
#[cfg(test)]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Whether this bug is switched on.
#[cfg(test)]
pub fn planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Whether this bug is switched on.
#[cfg(not(test))]
pub const fn planted(_bug: Bug) -> bool {
    false
}
