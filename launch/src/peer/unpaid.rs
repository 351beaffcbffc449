//! Follows this peer's rounds and audits until a record pays them, and finds those that none does.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use coordinatorless::types::{Branch, PeerId, Record, Round};
use observer::unpaid::{LossCause, UnpaidWork, Work};

/// The most losses that the file keeps.
const KEPT: usize = 1000;

/// The threads that compute note their work here, and the reporter settles it.
#[derive(Clone)]
pub struct Unpaid(Arc<Mutex<Book>>);

struct Book {
    work: UnpaidWork,
    has_changed: bool,
}

impl Unpaid {
    /// Reads the file. The work that is still pending there was cut short by a stop.
    pub fn open(dir: &Path) -> Self {
        let mut work = UnpaidWork::read(dir).unwrap_or_default();
        let open = work.pending.iter_mut().filter(|one| one.cause != LossCause::Undecided);
        open.for_each(|one| one.cause = LossCause::Stopped);
        Self(Arc::new(Mutex::new(Book {
            work,
            has_changed: false,
        })))
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes work on a round, and why it would be lost if nothing more happened.
    pub fn note(&self, (branch, round): (Branch, Round), audited: Option<PeerId>, cause: LossCause) {
        let mut book = self.book();
        if cause == LossCause::Unfinished {
            // Work that is done again may still be paid.
            book.work
                .lost
                .retain(|one| !is_about(one, round.0, audited) || one.cause != LossCause::Stopped);
        }
        let pending = &mut book.work.pending;
        pending.retain(|one| !is_about(one, round.0, audited));
        pending.push(Work {
            branch,
            round: round.0,
            audited,
            cause,
        });
        book.has_changed = true;
    }

    /// Returns the work that the records up to `last` have left unpaid for good. `record` reads one of them. An audit has
    /// `verdict_rounds` for its verdict, which are 0 once the run has ended.
    pub fn settle(
        &self,
        me: PeerId,
        last: u64,
        verdict_rounds: u64,
        record: impl Fn(u64) -> Option<Record>,
    ) -> Vec<Work> {
        let last_chance = |one: &Work| one.round + one.audited.map_or(0, |_| verdict_rounds);
        let due = Vec::from_iter(self.book().work.pending.extract_if(.., |one| last_chance(one) <= last));
        // Nothing is known of work whose records this peer has skipped.
        let lost = due.iter().filter_map(|work| match work.audited {
            None => {
                let record = record(work.round)?;
                let is_regrouped = record.slot.branch != work.branch && work.cause != LossCause::Stopped;
                let cause = if is_regrouped { LossCause::Regrouped } else { work.cause };
                let is_paid = record.work().any(|one| one.member == me);
                (!is_paid).then_some(Work { cause, ..*work })
            }
            Some(member) => {
                let until = if verdict_rounds == 0 { last } else { last_chance(work) };
                let records: Vec<Record> = (work.round + 1..=until).map(&record).collect::<Option<_>>()?;
                let mut verdicts = records.iter().flat_map(|record| &record.verdicts);
                let is_paid = verdicts
                    .any(|one| (one.auditor, one.verdict.member, one.verdict.slot.round.0) == (me, member, work.round));
                (!is_paid).then_some(*work)
            }
        });
        let lost = lost.collect();
        self.book().has_changed |= !due.is_empty();
        self.lose(lost)
    }

    /// Returns the work that this peer breaks off by stopping now.
    pub fn stop(&self) -> Vec<Work> {
        let unfinished = Vec::from_iter(
            self.book()
                .work
                .pending
                .extract_if(.., |one| one.cause == LossCause::Unfinished),
        );
        let cause = LossCause::Stopped;
        self.lose(unfinished.into_iter().map(|work| Work { cause, ..work }).collect())
    }

    /// Notes that this peer has left a branch after `fork`, on which it was last paid for round `last_paid`.
    pub fn discard(&self, branch: Branch, fork: Round, last_paid: u64) -> Vec<Work> {
        let (first, cause) = (fork.next(), LossCause::Discarded);
        // The other branch may begin with the same updates.
        if last_paid >= first.0 {
            self.note((branch, first), None, LossCause::Regrouped);
        }
        let later = Work {
            branch,
            round: first.0 + 1,
            audited: None,
            cause,
        };
        self.book().work.pending.retain(|one| one.round < later.round);
        self.lose(Vec::from_iter((last_paid >= later.round).then_some(later)))
    }

    /// Keeps losses, and returns the new ones.
    fn lose(&self, mut lost: Vec<Work>) -> Vec<Work> {
        let mut book = self.book();
        book.has_changed |= !lost.is_empty();
        let all = &mut book.work.lost;
        lost.retain(|new| {
            new.cause == LossCause::Discarded || !all.iter().any(|old| is_about(old, new.round, new.audited))
        });
        all.extend(&lost);
        all.drain(..all.len().saturating_sub(KEPT));
        lost
    }

    /// # Errors
    /// The disk fails.
    pub fn save(&self, dir: &Path) -> Result<()> {
        let mut book = self.book();
        let changed = std::mem::take(&mut book.has_changed).then(|| book.work.clone());
        drop(book);
        changed.map_or(Ok(()), |work| work.write(dir))
    }
}

fn is_about(work: &Work, round: u64, audited: Option<PeerId>) -> bool {
    (work.round, work.audited) == (round, audited)
}
