//! A peer's own memory beside the records: when it has attended rounds (R45), and which statements it has backed (R46).
//!
//! A lapse must wait for real time, but clocks need not agree. So each peer notes the time of day at which it signs a commit, and keeps
//! that *mark* if a record counts the commit. All earlier records are older than the mark, and this record is younger.
//!
//! - A peer proposes a lapse, or votes for it, only if a mark proves that the absence is long enough.
//! - A peer refuses a decided record if a mark proves that its lapse is early. So a returning member never follows a chain that has
//!   dropped it before its time.
//! - A peer also refuses its own lapse, and large ones of others, if it was online, but no record counted it (R48). That lasts
//!   until records have counted it for nearly as long, or its user overrules it. A quorum can overrule it for the lapse of others.
//!   A peer cannot tell voters that rest from a cheat that stays silent, so it follows a lapse that [an honest elector has signed](is_vouched).
//! - A peer refuses every lapse at a held end, if it has seen enough ballots for an amendment that has not passed (R51).

use rkyv::{Archive, Deserialize, Serialize};

use crate::chain::ChainState;
use crate::chain::electorate::seals::Locks;
use crate::config::RunConfig;
use crate::store::{Store, StoreError};
use crate::types::*;
use crate::wire::Canonical;

/// Name of the logbook in a peer's store.
const KEY: &str = "logbook";
/// The number of marks in the time of one allowed absence.
const MARKS_PER_ABSENCE: u64 = 64;
/// The number of marks that a peer keeps.
const MAX_MARKS: usize = 4 * MARKS_PER_ABSENCE as usize;
/// Peers accept a lapse that is early by one in this many parts of the allowed absence, because their marks and clocks differ.
const TOLERANCE_PARTS: u64 = 16;
/// A proposer's own break counts for at most one in this many parts of the allowed absence. So the first member that returns after
/// everybody's holiday does not drop all others.
const BREAK_PARTS: u64 = 3;
/// An elector that is shut out refuses lapses of more than one in this many parts of the electorate. A crowd has smaller ones all day.
const LAPSED_PARTS: u64 = 10;
/// An exclusion for one in this many parts of the allowed absence is long: it outlasts the elector's admission.
const LONG_EXCLUSION_PARTS: u64 = 16;

#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    pub round: Round,
    /// The time of day at which this peer signed its commit, in Unix microseconds.
    pub time: Micros,
}

/// A time in which this elector was online without attending.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
struct Exclusion {
    /// The last decided round when this peer noticed it.
    since: Round,
    /// The electorate's weight then.
    weight: u64,
    /// The last time of day at which this peer was online.
    time: Micros,
    /// The time for which this peer was left out, less that for which records have counted it since.
    lost_time: Micros,
    /// Whether records count this peer again.
    is_admitted: bool,
}

/// Identifies a held end until an amendment passes, or the run is reclaimed.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
struct Decided {
    last_amendment: Hash,
    reclaims: u32,
}

impl Decided {
    fn at(chain: &ChainState) -> Self {
        Self {
            last_amendment: chain.charter().last_change_id(),
            reclaims: chain.reclaims(),
        }
    }
}

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Logbook {
    /// Oldest first.
    marks: Vec<Mark>,
    exclusion: Option<Exclusion>,
    /// The held end for which this peer has seen enough ballots.
    decided: Option<Decided>,
    /// The time of day at which the user has said that the others are honest.
    waived_at: Option<Micros>,
    pub(crate) locks: Locks,
}

impl Logbook {
    /// Reads a peer's logbook. A peer that has written none has an empty one.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(store: &Store) -> Result<Self, StoreError> {
        let Some(bytes) = store.meta_get(KEY)? else {
            return Ok(Self::default());
        };
        Ok(Self::from_canonical(&bytes).unwrap_or_else(|_| {
            tracing::warn!(
                "this peer cannot read its notes of attended rounds and signed statements, and begins new ones. Until it has worked again, it cannot notice an early lapse, so compare `murmur status` with another member"
            );
            Self::default()
        }))
    }

    pub(crate) fn write(&self, store: &Store) -> Result<(), StoreError> {
        store.meta_put(KEY, &self.to_canonical())
    }

    /// Returns the earliest time of day at which this peer knows that the records before `round` existed.
    pub fn time_of(&self, round: Round) -> Option<Micros> {
        self.marks.iter().find(|mark| mark.round >= round).map(|mark| mark.time)
    }

    /// The last time of day at which this peer knows that it has taken part, or tried to.
    pub(crate) fn last_online(&self) -> Option<Micros> {
        let marked = self.marks.last().map(|mark| mark.time);
        self.exclusion.map(|one| one.time).max(marked)
    }

    /// Whether a mark proves that a record has counted this peer within the last `span`.
    pub(crate) fn has_attended_within(&self, span: Micros, now: Micros) -> bool {
        self.marks.last().is_some_and(|mark| mark.time.abs_diff(now) < span)
    }

    /// Keeps a mark if the last one is old enough, or if the mark `is_needed`.
    pub(crate) fn add(&mut self, mark: Mark, absence: Micros, is_needed: bool) {
        let is_close = |last: &Mark| last.time.abs_diff(mark.time) < absence / MARKS_PER_ABSENCE;
        if self.marks.last().is_some_and(is_close) && !is_needed {
            return;
        }
        // The marks that were added out of turn must not displace the old ones.
        if self.marks.iter().rev().nth(1).is_some_and(is_close) {
            self.marks.pop();
        }
        if self.marks.len() >= MAX_MARKS {
            self.marks.remove(0);
        }
        self.marks.push(mark);
    }

    /// Forgets the marks after round `fork`. This peer was online all the same, in a run whose state was `chain`.
    pub(crate) fn roll_back(&mut self, chain: &ChainState, fork: Round) {
        let dropped = self.marks.extract_if(.., |mark| mark.round > fork);
        if let Some(time) = dropped.map(|mark| mark.time).max() {
            self.exclude(chain, time);
        }
        if let Some(exclusion) = &mut self.exclusion {
            exclusion.since = exclusion.since.min(fork);
        }
    }

    fn exclude(&mut self, chain: &ChainState, time: Micros) -> &mut Exclusion {
        let exclusion = self.exclusion.get_or_insert(Exclusion {
            since: chain.agreed.round,
            weight: chain.weight_since(Round(0)),
            time,
            lost_time: 0,
            is_admitted: false,
        });
        exclusion.time = exclusion.time.max(time);
        exclusion.is_admitted = false;
        exclusion
    }

    /// Notes that this peer has been online for the `lost_time`, and could not attend. That is of no use after too long an absence.
    pub(crate) fn note_exclusion(&mut self, chain: &ChainState, now: Micros, lost_time: Micros, absence: Micros) {
        if self
            .last_online()
            .is_some_and(|time| now.saturating_sub(time) < absence)
        {
            let exclusion = self.exclude(chain, now);
            exclusion.lost_time = absence.min(exclusion.lost_time + lost_time);
        }
    }

    /// Notes that a record has counted this peer's work of the `counted_time`.
    pub(crate) fn note_admission(&mut self, counted_time: Micros) {
        self.exclusion.take_if(|exclusion| {
            exclusion.is_admitted = true;
            exclusion.lost_time = exclusion.lost_time.saturating_sub(counted_time);
            exclusion.lost_time == 0
        });
    }

    /// Notes that an amendment has enough ballots while `chain` holds its end.
    pub(crate) fn note_decision(&mut self, chain: &ChainState) {
        self.decided = Some(Decided::at(chain));
    }

    /// Whether the state `before` still lacks the electors' decision about its held end. A lapse could then release the end, or
    /// drop the electors that have decided.
    pub(crate) fn awaits_decision(&self, before: &ChainState, now: Micros, absence: Micros) -> bool {
        before.holds_end() && self.decided == Some(Decided::at(before)) && !self.is_waived(now, absence)
    }

    fn is_waived(&self, now: Micros, absence: Micros) -> bool {
        self.waived_at.is_some_and(|time| now.abs_diff(time) < absence)
    }

    /// Accepts all lapses that this peer would dispute, for one allowed absence from `now`.
    pub(crate) fn waive_exclusion(&mut self, now: Micros) {
        self.waived_at = Some(now);
    }

    /// Whether the elector `me` was shut out, and so refuses the lapse of `round` in the record after the state `before`.
    pub(crate) fn disputes_lapse(
        &self,
        before: &ChainState,
        me: &PeerId,
        round: Round,
        now: Micros,
        absence: Micros,
    ) -> bool {
        let Some(exclusion) = self.exclusion else { return false };
        if self.is_waived(now, absence) || now.saturating_sub(exclusion.time) >= absence || !before.is_elector(me) {
            return false;
        }
        let remaining = before.weight_since(round);
        let drops_me = before.last_attended_by(me) < Some(round);
        let total = exclusion.weight.max(before.weight_since(Round(0)));
        let drops_many = LAPSED_PARTS * (total - remaining) > total;
        let has_quorum = before.attended_round() > exclusion.since && 3 * remaining > 2 * total;
        let is_long = exclusion.lost_time >= absence / LONG_EXCLUSION_PARTS;
        drops_me || (drops_many && !has_quorum && (is_long || !exclusion.is_admitted))
    }

    /// Returns the last round whose absentees this peer would drop. Its own breaks count in full if it `counts_breaks`.
    pub(crate) fn expired_round(&self, now: Micros, absence: Micros, counts_breaks: bool) -> Option<Round> {
        let longest_gap = if counts_breaks { absence } else { absence / BREAK_PARTS };
        let mut age = 0;
        let mut later = now;
        let expired = self.marks.iter().rev().find(|mark| {
            age += later.saturating_sub(mark.time).min(longest_gap);
            later = later.min(mark.time);
            age >= absence
        });
        expired.map(|mark| mark.round)
    }

    /// Returns the time of day from which this peer proposes the lapse of `round`, if it runs from `now` on.
    pub fn lapse_time(&self, round: Round, now: Micros, absence: Micros, counts_breaks: bool) -> Option<Micros> {
        let since = self.time_of(round)?;
        let mut due = since.saturating_add(absence);
        let mut earlier = since;
        let marks = self.marks.iter().filter(|mark| mark.round >= round);
        for time in marks.map(|mark| mark.time).chain([now]) {
            if earlier < due && !counts_breaks {
                due = due.saturating_add(time.saturating_sub(earlier).saturating_sub(absence / BREAK_PARTS));
            }
            earlier = earlier.max(time);
        }
        Some(due)
    }

    /// Whether a mark proves that the members which have not attended `round` have been away for long enough.
    pub(crate) fn confirms_lapse(&self, round: Round, now: Micros, absence: Micros) -> bool {
        self.time_of(round).is_some_and(|time| is_old(time, now, absence))
    }

    /// Whether a mark proves that `round` is too recent for a lapse. A mark in the future proves nothing: the clock was set back.
    pub(crate) fn refutes_lapse(&self, round: Round, now: Micros, absence: Micros) -> bool {
        let mut earlier = self.marks.iter().filter(|mark| mark.round < round);
        earlier.any(|mark| mark.time <= now && !is_old(mark.time, now, absence))
    }
}

fn is_old(time: Micros, now: Micros, absence: Micros) -> bool {
    now.saturating_sub(time) >= absence - absence / TOLERANCE_PARTS
}

/// Whether the `precommits` of a certificate for the record after `before` have so much weight that an honest elector is among them.
pub(crate) fn is_vouched(before: &ChainState, config: &RunConfig, precommits: &[(PeerId, Signature)]) -> bool {
    let Some(electors) = before.electors() else {
        return false;
    };
    let signed = precommits.iter().map(|(id, _)| electors.weight_of(id)).sum();
    before.rules(config).follows_vouched_lapses() && electors.honest(signed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Micros = 3600 * SECOND;
    const ABSENCE: Micros = 72 * HOUR;

    /// Returns the logbook of a peer that has attended these hours. Each hour has the round of its number.
    fn attended(hours: impl Iterator<Item = u64>) -> Logbook {
        let mut logbook = Logbook::default();
        for hour in hours {
            let mark = Mark {
                round: Round(hour),
                time: hour * HOUR,
            };
            logbook.add(mark, ABSENCE, false);
        }
        logbook
    }

    #[test]
    fn a_returning_member_refutes_its_lapse_until_its_time_is_over() {
        let logbook = attended(0..=10);
        for round in [11, 1_000_000] {
            assert!(logbook.refutes_lapse(Round(round), 77 * HOUR, ABSENCE));
            assert!(!logbook.refutes_lapse(Round(round), 82 * HOUR, ABSENCE));
        }
    }

    #[test]
    fn a_voter_confirms_only_an_absence_that_it_has_seen() {
        assert!(attended(0..=100).confirms_lapse(Round(11), 100 * HOUR, ABSENCE));
        assert!(!attended(0..=100).confirms_lapse(Round(50), 100 * HOUR, ABSENCE));
        assert!(!attended(90..=100).confirms_lapse(Round(11), 100 * HOUR, ABSENCE));
    }

    #[test]
    fn a_holiday_of_all_members_lets_nobody_lapse_but_nightly_breaks_count() {
        let logbook = attended(0..=10);
        assert_eq!(logbook.expired_round(500 * HOUR, ABSENCE, false), None);
        assert_eq!(logbook.expired_round(500 * HOUR, ABSENCE, true), Some(Round(10)));
        let evenings = attended((0..=100).filter(|hour| hour % 24 <= 4));
        assert_eq!(evenings.expired_round(100 * HOUR, ABSENCE, false), Some(Round(28)));
    }

    #[test]
    fn the_announced_time_of_a_lapse_moves_with_a_long_break() {
        let due =
            |logbook: &Logbook, now, counts_breaks| logbook.lapse_time(Round(0), now * HOUR, ABSENCE, counts_breaks);
        let before = attended(0..=10);
        assert_eq!(due(&before, 20, false), Some(72 * HOUR));
        assert_eq!(due(&before, 500, true), Some(72 * HOUR));
        assert_eq!(due(&before, 500, false), Some(538 * HOUR));
        let after = attended((0..=10).chain(500..=537));
        assert_eq!(due(&after, 537, false), Some(538 * HOUR));
        assert_eq!(after.expired_round(538 * HOUR - 1, ABSENCE, false), None);
        assert_eq!(after.expired_round(538 * HOUR, ABSENCE, false), Some(Round(0)));
    }

    #[test]
    fn fast_rounds_neither_hasten_a_lapse_nor_displace_old_marks() {
        let mut logbook = attended(0..=10);
        for round in 11..10_000 {
            let mark = Mark {
                round: Round(round),
                time: 10 * HOUR + round,
            };
            logbook.add(mark, ABSENCE, true);
        }
        assert_eq!(logbook.expired_round(11 * HOUR, ABSENCE, true), None);
        assert_eq!(logbook.time_of(Round(0)), Some(0));
        assert_eq!(attended(0..10_000).marks.len(), MAX_MARKS);
    }
}
