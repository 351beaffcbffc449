//! This peer's share in the electorate ([`crate::chain::electorate`]).
//!
//! | file | what its part keeps |
//! |---|---|
//! | `logbook`, `attendance` | when this peer has attended rounds, and which statements it has backed |
//! | `late_audits` | its audits of work that had no witness; attestations for the next record |
//! | `receipts` | the requests of electors that have audited its own work |
//! | `censorship`, `protest` | how often the voters leave out its accusations, or the work of electors |
//! | `appeals` | the appeals of electors that are left out |
//! | `reclaiming` | its user's order to reclaim the run, and the mandates of others |

mod appeals;
mod attendance;
mod censorship;
mod late_audits;
pub(crate) mod logbook;
mod protest;
mod receipts;
mod reclaiming;

use super::context::Context;
use crate::types::{Change, Round};
use appeals::Appeals;
use attendance::Attendance;
use censorship::Censorship;
use late_audits::LateAudits;
use protest::Protest;
use receipts::Receipts;
use reclaiming::Reclaiming;

/// The parts of a peer that exist for the electorate.
pub(super) struct ElectorateParts {
    pub late_audits: LateAudits,
    pub receipts: Receipts,
    attendance: Attendance,
    pub censorship: Censorship,
    pub protest: Protest,
    pub appeals: Appeals,
    pub reclaiming: Reclaiming,
}

impl ElectorateParts {
    pub fn new(ctx: &Context) -> Self {
        Self {
            late_audits: LateAudits::default(),
            receipts: Receipts::default(),
            attendance: Attendance::default(),
            censorship: Censorship::default(),
            protest: Protest::new(ctx),
            appeals: Appeals::default(),
            reclaiming: Reclaiming::default(),
        }
    }

    /// Returns the attestations and the appeals for the next record.
    pub fn entries(&self, ctx: &Context) -> impl Iterator<Item = Change> {
        self.late_audits.entry(ctx).into_iter().chain(self.appeals.entry(ctx))
    }

    /// Forgets what belongs to the records after round `fork`.
    pub fn on_rollback(&mut self, fork: Round) {
        self.late_audits.on_rollback();
        self.reclaiming.on_rollback(fork);
    }

    /// The size of the collections that grow with messages from other peers.
    pub fn load(&self) -> usize {
        self.late_audits.load() + self.appeals.load() + self.receipts.load()
    }
}
