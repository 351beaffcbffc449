//! Recognises the amendments of self-repair, and describes them to a user who expects the run file's settings.
//!
//! This module is internal: only Murmur's own crates may use it, and any release may change it.

use std::path::Path;

use coordinatorless::chain::amendments::without_branch;
use coordinatorless::chain::charter::{Charter, Passed};
use coordinatorless::config::RunConfig;

use crate::amendments::{Amendments, Motion};

// Peers of all releases recognise a repair by its reason, so these sentences must never change.
pub const FIRST_ATTEMPT: &str = "self-repair: the model is ruined, so the run goes back with half the rate";
pub const SECOND_ATTEMPT: &str =
    "self-repair: the model is ruined again, so the run goes back with a quarter of that rate";
pub const GIVEN_UP: &str = "self-repair has failed twice, so the run goes back and pauses";

/// Describes the repairs that the peer in `dir` knows, if there are any.
pub fn of_peer(dir: &Path) -> Option<String> {
    let passed = Amendments::read(dir).passed.into_iter();
    let repairs = passed.filter(|one| is_repair(&one.motion.reason));
    in_words(repairs.map(|one| (one.round, one.motion)))
}

/// Describes the repairs of a run that began with the settings `first`, if there are any.
pub(crate) fn of_charter(charter: &Charter, first: &RunConfig) -> Option<String> {
    let motion = |one: &Passed| {
        let before = charter.settings(first, one.round);
        Motion::new((one.id, one.author, &one.reason), &one.set, one.restore, &before)
    };
    let repairs = charter.passed().iter().filter(|one| is_repair(&one.reason));
    in_words(repairs.map(|one| (one.round.0, motion(one))))
}

fn is_repair(reason: &str) -> bool {
    [FIRST_ATTEMPT, SECOND_ATTEMPT, GIVEN_UP].contains(&without_branch(reason))
}

fn in_words(repairs: impl Iterator<Item = (u64, Motion)>) -> Option<String> {
    let sentences: String = repairs
        .map(|(round, motion)| format!(" In round {round}: {}.", motion.effects().join("; ")))
        .collect();
    (!sentences.is_empty())
        .then(|| format!("Self-repair has changed this run, so it differs from its run file.{sentences}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reasons_are_those_of_the_release_of_protocol_18() {
        let released = [
            "self-repair: the model is ruined, so the run goes back with half the rate",
            "self-repair: the model is ruined again, so the run goes back with a quarter of that rate",
            "self-repair has failed twice, so the run goes back and pauses",
        ];
        assert_eq!([FIRST_ATTEMPT, SECOND_ATTEMPT, GIVEN_UP], released);
    }
}
