//! The owner of the strangers in a run with validators, whose ticket may be posted in public (R38, R39).
//!
//! Keys cost nothing, and a record counts work before anybody has checked it. So the run ties everything that a key can
//! get to something that costs hardware:
//!
//! | a key gets | for | file |
//! |---|---|---|
//! | a place, and batches | the work that it shows in the *entry test*, which all newcomers take in the same round | `places`, `schedule`, `quotas` |
//! | both without a test | a recent matching audit, if few keys rely on that | `waivers` |
//! | a place in a full run | a test, and then its turn | `queue` |
//! | a lasting account | points that it has kept, and more work if the ledger is large | `money/vesting` |
//!
//! The *trusted* keys are exempt (`membership/members`). All other keys are *strangers*. A stranger is a *newcomer* until its recent work entitles
//! it to batches.
//!
//! A stranger whose round cannot be checked, even with an excuse, loses the result of its test. Otherwise it could invent work,
//! and go away whenever an auditor asks.

pub(crate) mod places;
mod queue;
mod quotas;
mod schedule;
mod waivers;

use rkyv::{Archive, Deserialize, Serialize};

use super::by_id::ById;
use super::membership::members::Member;
use super::money::ledger::REQUIRED_PROOFS;
use super::view::RunView;
use crate::types::*;

/// A stranger needs no test if it has worked in so many rounds of the weight window.
pub const SEASON_SHARE: u64 = 4;

/// Among friends, it stays empty.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Strangers {
    /// The round of the test that a record has called.
    called: Option<Round>,
    /// The round by which the run has earned all its past tests.
    earned_by: Round,
    /// The round of the last entry test.
    tested_in: Round,
    /// The tokens that each newcomer's last test is worth.
    tested: ById<u64>,
    /// The last round in which each stranger's last match is recent.
    recent_until: ById<u64>,
    /// The tokens that each active holder of a waiver is entitled to in a round.
    waived: ById<u64>,
    /// The applicants that wait for a place, the next one first, each with its request from the last test.
    queue: Vec<(PeerId, Join)>,
}

impl Strangers {
    /// Takes the result of a stranger's test, because one of its rounds is in doubt. If it is online, it also loses its claim to a
    /// waiver until its next match.
    pub(super) fn doubt(&mut self, run: RunView<'_>, id: &PeerId) {
        self.tested.remove(id);
        if run
            .members
            .get(id)
            .is_some_and(|member| member.is_active() && member.missed_rounds == 0)
        {
            self.recent_until.remove(id);
        }
    }
}

/// The tokens that a stranger's recent work entitles it to in a round; `None` for a newcomer.
fn seasoned_tokens(run: RunView<'_>, member: &Member) -> Option<u64> {
    let season = run.weight_window() / SEASON_SHARE;
    let work = &member.work[member.work.partition_point(|(at, _)| *at <= member.weightless_until)..];
    let is_proven = run.ledger.get(&member.id)?.proofs >= REQUIRED_PROOFS && member.is_confirmed();
    let tokens = || work.iter().fold(0_u64, |sum, (_, tokens)| sum.saturating_add(*tokens)) / season;
    (is_proven && work.len() as u64 >= season).then(tokens)
}

fn is_seasoned(run: RunView<'_>, id: &PeerId) -> bool {
    run.members
        .get(id)
        .is_some_and(|member| seasoned_tokens(run, member).is_some())
}
