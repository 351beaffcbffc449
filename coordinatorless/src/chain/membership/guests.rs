//! Private runs (R16): a newcomer needs a pass ([`crate::pass`]) while `training.steering.inviters` is not empty.
//!
//! Its request to join carries the pass. The record that admits it gives it one of the pass's seats, for
//! ever. Members and former members need no pass. A barred pass, or one of a former inviter, admits nobody any more;
//! its earlier guests stay.
//!
//! An open run admits everybody to its network. There a pass spares its holder the entry test, and makes it trusted.
//!
//! The present validators are inviters too, so that a run can do without its founder.
//!
//! **Limits.**
//! - A removed member keeps what it has, and a peer that lacks the removing record still serves it.
//! - A pass expires by each member's clock. The chain checks only a round, about ten times as far away; until then, a
//!   dishonest member can bring the pass in.
//! - A peer that returns may know no present member. If their passes have expired, it needs a new ticket from one of
//!   them.
//! - A run has at most 4,096 guests in its life.

use std::collections::{BTreeMap, BTreeSet};

use rkyv::{Archive, Deserialize, Serialize};
use toml::Table;

use crate::chain::view::RunView;
use crate::chain::violation::{RuleViolation, require};
use crate::config::RunConfig;
use crate::config::steering::STEERING;
use crate::pass::{Pass, Refusal};
use crate::types::*;
use crate::wire::Scheme;

/// The setting that makes a run private.
pub const INVITERS: &str = "training.steering.inviters";
/// Maximum number of guests in the life of a run. Each takes 64 bytes of the state.
pub const MAX_GUESTS: usize = 4096;

/// The owner of the seats that passes have given.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Guests {
    /// The taken seats, oldest first: each guest with the key of its pass.
    seats: Vec<(PeerId, PeerId)>,
}

/// The peers and passes that a private run admits after a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuestList {
    /// The next round.
    round: Round,
    inviters: BTreeSet<PeerId>,
    /// Barred peers and passes, and banned members.
    barred: BTreeSet<PeerId>,
    /// Peers that need no pass.
    known: BTreeSet<PeerId>,
    /// Number of taken seats, by pass.
    taken: BTreeMap<PeerId, u32>,
    /// Number of further guests that the run can have.
    room: usize,
}

impl GuestList {
    pub fn is_inviter(&self, id: &PeerId) -> bool {
        self.inviters.contains(id) && !self.barred.contains(id)
    }

    pub fn inviters(&self) -> impl Iterator<Item = PeerId> {
        self.inviters.iter().copied().filter(|id| self.is_inviter(id))
    }

    /// Number of further guests that the run can have.
    pub fn room(&self) -> usize {
        self.room
    }

    /// Checks whether a peer is admitted without a pass.
    pub fn check_peer(&self, id: &PeerId) -> Result<(), Refusal> {
        match (self.barred.contains(id), self.known.contains(id)) {
            (true, _) => Err(Refusal::Removed),
            (false, true) => Ok(()),
            (false, false) => Err(Refusal::NoPass),
        }
    }

    /// Checks whether a pass admits one more guest. The caller checks the signatures and the clock.
    pub fn check_pass(&self, pass: &Pass) -> Result<(), Refusal> {
        let taken = self.taken.get(&pass.key).copied().unwrap_or(0);
        if !self.is_inviter(&pass.inviter) {
            Err(Refusal::Invalid)
        } else if self.barred.contains(&pass.key) {
            Err(Refusal::Withdrawn)
        } else if self.round > pass.terms.last_round {
            Err(Refusal::Expired)
        } else if taken >= pass.terms.seats || self.room == 0 {
            Err(Refusal::UsedUp)
        } else {
            Ok(())
        }
    }

    /// Takes the seat that a change needs, if any. Returns `false` if none is left.
    fn seat(&mut self, change: &Change) -> bool {
        let Change::Join(join, ..) = change else { return true };
        let Some(guest) = &join.guest else {
            return true;
        };
        let is_free = self.check_pass(&guest.pass).is_ok();
        if is_free {
            *self.taken.entry(guest.pass.key).or_default() += 1;
            self.room -= 1;
        }
        is_free
    }
}

impl RunConfig {
    /// Makes a new run private, with its founders as the inviters, unless it names inviters already.
    pub fn invite_by_founders(&mut self) {
        if !self.to_typed().steering.inviters.is_empty() {
            return;
        }
        let steering = self.training.entry(STEERING).or_insert_with(|| Table::new().into());
        if let Some(steering) = steering.as_table_mut() {
            let ids: Vec<String> = self.genesis.iter().map(|founder| founder.id.to_string()).collect();
            steering.insert("inviters".to_owned(), ids.into());
        }
    }
}

impl Guests {
    /// The guest list for the next round; `None` in a public run.
    pub fn list(&self, run: RunView<'_>) -> Option<GuestList> {
        self.passes(run).filter(|_| !run.is_open())
    }

    /// The list by which the next record checks passes, in a private run or an open one; `None` if the run is neither.
    pub fn passes(&self, run: RunView<'_>) -> Option<GuestList> {
        let settings = run.settings();
        let steering = &settings.steering;
        if steering.inviters.is_empty() && !run.is_open() {
            return None;
        }
        let inviters = BTreeSet::from_iter(steering.inviters.iter().chain(&steering.validators).copied());
        let mut taken = BTreeMap::new();
        for (_, pass) in &self.seats {
            *taken.entry(*pass).or_default() += 1;
        }
        let banned = run.members.iter().filter(|one| one.is_banned()).map(|one| one.id);
        // The chain forgets a former member that has earned nothing, but not its seat.
        let known = (run.ledger.accounts().map(|account| account.id))
            .chain(run.config.genesis.iter().map(|founder| founder.id))
            .chain(self.seats.iter().map(|(guest, _)| *guest))
            .chain(inviters.iter().copied());
        let trusted = run.members.trusted().filter(|_| run.is_open());
        Some(GuestList {
            round: run.next_round(),
            known: trusted.map_or_else(|| known.collect(), |trusted| trusted.iter().copied().collect()),
            inviters,
            barred: banned.chain(settings.steering.barred.clone()).collect(),
            taken,
            room: MAX_GUESTS.saturating_sub(self.seats.len()),
        })
    }

    /// The guests that have taken a seat of the pass with this key, oldest first.
    pub fn of_pass(&self, key: PeerId) -> impl Iterator<Item = PeerId> {
        let seats = self.seats.iter().filter(move |(_, pass)| *pass == key);
        seats.map(|(guest, _)| *guest)
    }

    /// Returns [`Self::passes`] if the list does not know the peer `id`.
    fn passes_for(&self, run: RunView<'_>, id: &PeerId) -> Option<GuestList> {
        self.passes(run)
            .filter(|list| list.check_peer(id) == Err(Refusal::NoPass))
    }

    /// Whether the peer `id` should show this pass when it asks to join. An open run also takes it without one, by the entry test.
    pub fn wants_pass(&self, run: RunView<'_>, id: &PeerId, pass: &Pass) -> bool {
        let list = self.passes_for(run, id);
        list.is_some_and(|list| list.check_pass(pass).is_ok() || !run.is_open())
    }

    /// Checks that a request to join has a valid pass if it needs one, and none otherwise.
    pub(in crate::chain) fn check_pass(
        &self,
        run: RunView<'_>,
        join: &Join,
        id: PeerId,
        scheme: Scheme,
    ) -> Result<(), &'static str> {
        match (self.passes_for(run, &id), &join.guest) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err("has a pass, but needs none"),
            (Some(_), None) if run.is_open() => Ok(()),
            (Some(_), None) => Err(Refusal::NoPass.reason()),
            (Some(list), Some(guest)) => match guest.is_signed(run.agreed.run, id, scheme) {
                true => list.check_pass(&guest.pass).map_err(Refusal::reason),
                false => Err(Refusal::Invalid.reason()),
            },
        }
    }

    /// Drops those of the valid `changes` for which earlier ones leave no seat.
    pub fn keep_seated(&self, run: RunView<'_>, changes: &mut Vec<Change>) {
        if let Some(mut list) = self.passes(run) {
            changes.retain(|change| list.seat(change));
        }
    }

    /// Checks that the guests of one record fit into their passes together.
    pub(in crate::chain) fn check_seats(&self, run: RunView<'_>, changes: &[&Change]) -> Result<(), RuleViolation> {
        let list = (!changes.is_empty()).then(|| self.passes(run)).flatten();
        let have_seats = list.is_none_or(|mut list| changes.iter().all(|change| list.seat(change)));
        require(have_seats, "admits more guests than a pass has seats")
    }

    /// Gives a new member a seat of its pass.
    pub(in crate::chain) fn take_seat(&mut self, id: PeerId, pass: &Pass) {
        self.seats.push((id, pass.key));
    }
}
