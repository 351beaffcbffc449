//! Reads and writes the parts of the agreed state that lie in reserved accounts of the ledger.

use std::cell::RefCell;
use std::sync::Arc;

use super::annex::{self, Part};
use crate::chain::electorate::Electorate;
use crate::chain::electorate::anchoring::Anchoring;
use crate::chain::electorate::late_audits::Unwitnessed;
use crate::chain::membership::stall::Stall;
use crate::chain::money::ledger::Ledger;
use crate::chain::money::standing::Standing;
use crate::chain::open::budget::Draw;
use crate::chain::open::juries::Jury;
use crate::chain::open::schedule::Schedule;
use crate::chain::open::trust::Efforts;
use crate::chain::open::waivers::Waivers;
use crate::chain::state::ChainState;
use crate::chain::steering::charter::Charter;
use crate::chain::sums::countersignatures::Countersigners;
use crate::chain::sums::sum_audits::{SumDispute, SummedRound};
use crate::chain::validators::escrow::AuditPlan;
use crate::types::{Hash, PeerId, Round};
use crate::wire::{Canonical, WireError};

/// Gives the ledger a getter and a setter for each part. A getter returns `None` until the part is first set.
macro_rules! parts {
    ($($part:ident: $type:ty, $get:ident, $set:ident;)*) => {
        impl Ledger {
            $(
                pub(in crate::chain) fn $get(&self) -> Option<$type> {
                    let read = self.part(Part::$part);
                    read.unwrap_or_else(|_| unreachable!("the parts of a state are checked when it is read"))
                }

                pub(in crate::chain) fn $set(&mut self, value: &$type) {
                    self.open(Part::$part.id()).address = annex::encode(value);
                }
            )*

            /// Checks that every part can be read.
            pub(in crate::chain) fn check_parts(&self) -> Result<(), WireError> {
                $(self.part::<$type>(Part::$part)?;)*
                let is_readable = self.charter().is_none_or(|charter| charter.is_readable());
                is_readable.then_some(()).ok_or(WireError::Invalid)
            }
        }
    };
}

parts! {
    Charter: Charter, charter, set_charter;
    Guests: Vec<(PeerId, PeerId)>, guests, set_guests;
    Weights: Vec<(PeerId, u64)>, frozen_weights, set_frozen_weights;
    Summers: Vec<SummedRound>, summed_rounds, set_summed_rounds;
    SumDisputes: Vec<SumDispute>, sum_disputes, set_sum_disputes;
    Stall: Stall, stall, set_stall;
    Standings: Vec<Standing>, standings, set_standings;
    Trusted: Vec<PeerId>, trusted, set_trusted;
    Efforts: Efforts, efforts, set_efforts;
    Draws: Vec<Draw>, draws, set_draws;
    Juries: Vec<Jury>, juries, set_juries;
    Settled: Round, settled, set_settled;
    Schedule: Schedule, schedule, set_schedule;
    Waivers: Waivers, waivers, set_waivers;
    Countersigners: Vec<Countersigners>, countersigners, set_countersigners;
    Electorate: Electorate, electorate, set_electorate;
    Anchoring: Anchoring, anchoring, set_anchoring;
    Unwitnessed: Unwitnessed, unwitnessed, set_unwitnessed;
    RecentRecords: Vec<Hash>, recent_records, set_recent_records;
    Validators: Vec<PeerId>, validators, set_validators;
    AuditPlans: Vec<AuditPlan>, audit_plans, set_audit_plans;
}

impl Ledger {
    /// Whether [`Self::trusted`] is set. This is faster than decoding it.
    pub(in crate::chain) fn has_trusted(&self) -> bool {
        self.get(&Part::Trusted.id()).is_some()
    }

    /// Whether [`Self::electorate`] is set.
    pub(in crate::chain) fn has_electorate(&self) -> bool {
        self.get(&Part::Electorate.id()).is_some()
    }

    /// Whether [`Self::validators`] is set.
    pub(in crate::chain) fn has_validators(&self) -> bool {
        self.get(&Part::Validators.id()).is_some()
    }

    /// Undoes [`Self::set_settled`].
    pub(in crate::chain) fn clear_settled(&mut self) {
        self.discard(&Part::Settled.id());
    }

    fn part<T: Canonical>(&self, part: Part) -> Result<Option<T>, WireError> {
        let account = self.get(&part.id());
        account
            .map(|one| annex::decode(&one.address).ok_or(WireError::Invalid))
            .transpose()
    }
}

/// The value of a part that this thread has decoded last, with its text.
type Decoded<T> = RefCell<(String, Arc<T>)>;

thread_local! {
    /// Many rules read the charter, and it seldom changes.
    static CHARTER: Decoded<Charter> = RefCell::default();
    /// Peers look for late audits after every event.
    static UNWITNESSED: Decoded<Unwitnessed> = RefCell::default();
    /// Every vote in a dispute is checked against the juries.
    static JURIES: Decoded<Vec<Jury>> = RefCell::default();
    /// A test may admit hundreds of keys, and each one's standing is looked up.
    static STANDINGS: Decoded<Vec<Standing>> = RefCell::default();
    /// Each stranger's waiver is looked up in every round.
    static WAIVERS: Decoded<Waivers> = RefCell::default();
    /// Each ballot, dispute and request to join is held against the electorate.
    static ELECTORATE: Decoded<Electorate> = RefCell::default();
}

impl Ledger {
    /// Returns a part, which `decode` reads unless this thread has just done so.
    fn shared<T: Default>(&self, part: Part, last: &Decoded<T>, decode: fn(&Self) -> Option<T>) -> Arc<T> {
        let (text, (known, value)) = (
            self.get(&part.id()).map_or("", |one| &one.address),
            &mut *last.borrow_mut(),
        );
        if known != text {
            (*known, *value) = (text.to_owned(), Arc::new(decode(self).unwrap_or_default()));
        }
        value.clone()
    }

    pub(in crate::chain) fn shared_standings(&self) -> Arc<Vec<Standing>> {
        STANDINGS.with(|last| self.shared(Part::Standings, last, Self::standings))
    }

    pub(in crate::chain) fn shared_waivers(&self) -> Arc<Waivers> {
        WAIVERS.with(|last| self.shared(Part::Waivers, last, Self::waivers))
    }

    pub(in crate::chain) fn shared_electorate(&self) -> Arc<Electorate> {
        ELECTORATE.with(|last| self.shared(Part::Electorate, last, Self::electorate))
    }

    pub(in crate::chain) fn shared_juries(&self) -> Arc<Vec<Jury>> {
        JURIES.with(|last| self.shared(Part::Juries, last, Self::juries))
    }
}

impl ChainState {
    pub(crate) fn unwitnessed(&self) -> Arc<Unwitnessed> {
        UNWITNESSED.with(|last| self.ledger.shared(Part::Unwitnessed, last, Ledger::unwitnessed))
    }

    pub fn charter(&self) -> Arc<Charter> {
        CHARTER.with(|last| self.ledger.shared(Part::Charter, last, Ledger::charter))
    }
}
