//! Reads and writes the parts of the agreed state that lie in reserved accounts of the ledger.

use std::cell::RefCell;
use std::sync::Arc;

use super::annex::{self, Part};
use crate::chain::membership::stall::Stall;
use crate::chain::money::ledger::Ledger;
use crate::chain::money::standing::Standing;
use crate::chain::state::ChainState;
use crate::chain::steering::charter::Charter;
use crate::chain::sums::sum_audits::{SumDispute, SummedRound};
use crate::types::PeerId;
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
}

impl Ledger {
    fn part<T: Canonical>(&self, part: Part) -> Result<Option<T>, WireError> {
        let account = self.get(&part.id());
        account
            .map(|one| annex::decode(&one.address).ok_or(WireError::Invalid))
            .transpose()
    }
}

thread_local! {
    /// The charter that this thread has decoded last, with its text. Many rules read the charter, and it seldom changes.
    static DECODED: RefCell<(String, Arc<Charter>)> = RefCell::default();
}

impl ChainState {
    pub fn charter(&self) -> Arc<Charter> {
        let text = self.ledger.get(&Part::Charter.id()).map_or("", |one| &one.address);
        DECODED.with_borrow_mut(|(known, charter)| {
            if known != text {
                (*known, *charter) = (text.to_owned(), Arc::new(self.ledger.charter().unwrap_or_default()));
            }
            charter.clone()
        })
    }
}
