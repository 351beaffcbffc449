//! The reports on sums that wait for a record (R37).

use std::collections::{BTreeMap, BTreeSet};

use crate::chain::sums::sum_audits::{MAX_ACCUSATIONS, MAX_REPORTS, MAX_UNPROVEN, Matter, Report, SignedReport};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::types::*;

/// This peer keeps so many reports of each voter and of each [`Sort`].
const MAX_WAITING: usize = 4;
/// A voter repeats its reports to the first so many proposers of the round.
const REMINDED_VOTERS: usize = 8;
/// The most reports on two commits that this peer puts into a record.
const MAX_DOUBLES: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sort {
    Vote,
    Mismatch,
    /// An accusation that inputs are missing.
    Unproven,
    Double,
}

#[derive(Default)]
pub(in crate::protocol) struct SumReports {
    /// By voter first, so that each voter's share is quickly counted.
    waiting: BTreeMap<(PeerId, Matter), SignedReport>,
}

impl SumReports {
    /// Drops the reports that no record awaits any more.
    pub fn start_round(&mut self, ctx: &Context) {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|_, one| Self::is_useful(ctx, &one.voter, &one.report));
        self.waiting = waiting;
    }

    /// Whether a record awaits a report. One dispute over missing inputs is enough for a summer, and the few places go to others.
    fn is_useful(ctx: &Context, voter: &PeerId, report: &Report) -> bool {
        let is_repeated = || {
            let summer = ctx.chain.sums.accused_by(report).filter(|_| !report.is_mismatch());
            summer.is_some_and(|id| ctx.chain.sums.disputes().iter().any(|open| open.summer == id))
        };
        ctx.chain.sums.awaits(ctx.view(), voter, report) && !(is_repeated())
    }

    fn sort(ctx: &Context, report: &Report) -> Sort {
        match report {
            Report::Double(_) => Sort::Double,
            _ if ctx.chain.sums.accused_by(report).is_none() => Sort::Vote,
            _ if report.is_mismatch() => Sort::Mismatch,
            Report::Verdict { .. } => Sort::Unproven,
        }
    }

    /// Whether a report is awaited, and has room. A result replaces a report of missing inputs.
    fn wants(&self, ctx: &Context, voter: PeerId, report: &Report) -> bool {
        let own = self.waiting.range((voter, (Slot::default(), Ok(0)))..);
        let own = own.take_while(|((id, _), _)| *id == voter);
        let alike = own.filter(|(_, one)| Self::sort(ctx, &one.report) == Self::sort(ctx, report));
        let has_room = match self.waiting.get(&(voter, report.matter())).map(|known| &known.report) {
            Some(known @ Report::Verdict { finding, .. }) => *finding == Finding::NotOpened && known != report,
            Some(Report::Double(_)) => false,
            None => alike.count() < MAX_WAITING,
        };
        has_room && Self::is_useful(ctx, &voter, report)
    }

    pub fn on_report(&mut self, ctx: &Context, signed: SignedReport, out: &mut Outbox) {
        if !self.wants(ctx, signed.voter, &signed.report) {
            return;
        }
        if !signed.is_proven(ctx.scheme) {
            return out.reject(signed.voter, "report on a sum", "it proves nothing");
        }
        ctx.relay(signed.to_message(), out);
        self.waiting.insert((signed.voter, signed.report.matter()), signed);
    }

    /// Signs and sends those of this peer's reports that are awaited and new.
    pub fn send(&mut self, ctx: &Context, reports: Vec<Report>, out: &mut Outbox) {
        for report in reports {
            if self.wants(ctx, ctx.me(), &report) {
                self.on_report(ctx, report.sign(&ctx.keys), out);
            }
        }
    }

    /// Sends this peer's reports again.
    pub fn repeat(&self, ctx: &Context, out: &mut Outbox) {
        for own in self.waiting.values().filter(|one| one.voter == ctx.me()) {
            let first = ctx.voters.proposers(ctx.height().1).take(REMINDED_VOTERS);
            let to = first.map(|voter| voter.id).filter(|id| *id != ctx.me()).collect();
            let message = own.to_message();
            out.push(Effect::Multicast { to, message });
        }
    }

    /// Returns the entry with the reports for the next record.
    pub fn entry(&self, ctx: &Context) -> Option<Change> {
        let of_sort = |sort: Sort| {
            self.waiting
                .values()
                .filter(move |one| Self::sort(ctx, &one.report) == sort)
        };
        let mut members = BTreeSet::new();
        let doubles = of_sort(Sort::Double).filter(|one| members.insert(one.report.matter()));
        let mut reports: Vec<&SignedReport> = doubles.take(MAX_DOUBLES).collect();
        // Each summer is accused once, so that the few disputes go to different liars.
        let mut accused = BTreeSet::new();
        for (sort, most) in [
            (Sort::Mismatch, MAX_ACCUSATIONS - MAX_UNPROVEN),
            (Sort::Unproven, MAX_UNPROVEN),
        ] {
            let mut accusations: Vec<&SignedReport> = of_sort(sort).collect();
            accusations.sort_by_cached_key(|one| place(ctx, one));
            accusations.retain(|one| accused.insert(ctx.chain.sums.accused_by(&one.report)));
            reports.extend(accusations.into_iter().take(most));
        }
        reports.extend(self.seconded(ctx, &reports));
        let mut votes: Vec<&SignedReport> = of_sort(Sort::Vote).collect();
        votes.sort_by_key(|one| one.key());
        reports.extend(votes);
        reports.truncate(MAX_REPORTS);
        reports.sort_by_key(|one| one.key());
        (!reports.is_empty()).then(|| Change::Reports(reports.into_iter().cloned().collect()))
    }

    /// Returns accusations of missing inputs for the disputes that the `chosen` reports leave room for. Such an accusation is free,
    /// and costs all voters a download. So both other summers of the slice must have made it, which liars seldom are.
    fn seconded(&self, ctx: &Context, chosen: &[&SignedReport]) -> Vec<&SignedReport> {
        let mut accused: BTreeSet<PeerId> = chosen
            .iter()
            .filter_map(|one| ctx.chain.sums.accused_by(&one.report))
            .collect();
        let room = MAX_ACCUSATIONS.saturating_sub(accused.len());
        let mut matters = BTreeSet::new();
        let unproven = self
            .waiting
            .values()
            .filter(|one| Self::sort(ctx, &one.report) == Sort::Unproven);
        let second = unproven.filter(|one| is_fellow(ctx, one) && !matters.insert(one.report.matter()));
        let mut second: Vec<&SignedReport> = second.collect();
        second.sort_by_key(|one| one.report.matter());
        second.retain(|one| {
            ctx.chain
                .sums
                .accused_by(&one.report)
                .is_some_and(|id| accused.insert(id))
        });
        second.truncate(room);
        second
    }

    /// The size of the collections that grow with messages from other peers.
    pub fn load(&self) -> usize {
        self.waiting.len()
    }
}

/// Orders accusations: those of the slice's own summers first, and then as the seed draws them by weight. So liars get their
/// share of the disputes, however many keys they have.
fn place(ctx: &Context, signed: &SignedReport) -> (bool, Option<usize>) {
    let mut drawn = ctx.voters.proposers(ctx.height().1);
    (
        !is_fellow(ctx, signed),
        drawn.position(|voter| voter.id == signed.voter),
    )
}

/// Whether a report is from one of the summers of its slice.
fn is_fellow(ctx: &Context, signed: &SignedReport) -> bool {
    let (slot, slice) = signed.report.matter();
    let before = ctx.history.get(&slot.round).zip(slice.ok());
    let rank = before.and_then(|((before, _), slice)| before.summers(&ctx.config).rank(slice as usize, &signed.voter));
    rank.is_some()
}
