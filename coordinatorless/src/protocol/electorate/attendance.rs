//! This peer's part in the electorate: it keeps its [`Logbook`], proposes lapses, and stops waiting for an overdue end (R45, R46).

use crate::chain::ChainState;
use crate::config::QuorumLoss;
use crate::protocol::State;
use crate::protocol::context::Context;
use crate::protocol::logbook::{Logbook, Mark};
use crate::types::*;

/// A peer proposes at most this many lapses in the time of one allowed absence. One that the voters refuse costs a view.
const LAPSES_PER_ABSENCE: u64 = 64;
/// A peer stays this long after the end has become overdue, so that the others get that record.
const FAREWELL: Micros = 3 * SECOND;
/// An elector that has missed this many rounds before an overdue end was absent, and not only late.
const ABSENT_ROUNDS: u64 = 2;
/// An elector counts as shut out after it has been online without attending for the time of this many rounds,
const EXCLUDED_ROUNDS: f64 = 6.0;
/// and for one in this many parts of the allowed absence.
const EXCLUDED_PARTS: u64 = 256;
/// So many records of a burst count towards a protest. One burst is too little for it.
const JUDGED_BURST: u64 = 7;

#[derive(Default)]
pub(in crate::protocol) struct Attendance {
    /// Whether this process has appended a record. Until then, an earlier process may have signed the same commit days ago.
    has_appended: bool,
    /// The mark of this peer's commit to the round in progress.
    signed: Option<Mark>,
    /// The time at which a record first counted a commit of this process. [`Self::follow_end`] clears it after an absence.
    attends_since: Option<Micros>,
    /// Whether this process has attended a round of training, and has not been absent at an overdue end.
    has_trained: bool,
    /// The time since which this process has run without attending, and without noting that in the logbook.
    uncounted_since: Option<Micros>,
    has_warned: bool,
    /// The number of records in a row that have come before this peer had the model of their round.
    burst: u64,
    /// The hash of the last record whose model this peer has, and that model's root.
    computed: Option<(Hash, Hash)>,
    overdue_since: Option<Micros>,
    /// The last time at which this process has refused to back the open statement, if it still does.
    withheld_at: Option<Micros>,
    /// The time at which it has stopped refusing.
    released_at: Option<Micros>,
    /// This peer's last proposal of a lapse, and its time.
    proposed: Option<(Round, Micros)>,
    /// The hash of the record whose certified successor this peer's logbook has last refused, and the reason.
    refused: Option<(Hash, String)>,
}

impl Attendance {
    /// Notes since when the end is overdue. An elector that has missed the last rounds, for example in a sleep, may be the one
    /// that the others need. So it waits anew, like a restarted peer. An elector that backs another end has missed them on purpose.
    fn follow_end(&mut self, ctx: &Context) {
        let (chain, me) = (&ctx.chain, ctx.me());
        if !chain.is_overdue(&ctx.config) {
            self.overdue_since = None;
        } else if self.overdue_since.is_none() {
            self.overdue_since = Some(ctx.now);
            let missed = chain.agreed.round.0 - chain.last_attended_by(&me).unwrap_or_default().0;
            let refuses = ctx.logbook.locks.backs_other_end(chain, &ctx.config);
            if missed >= ABSENT_ROUNDS && chain.is_elector(&me) && !refuses {
                self.has_trained = false;
                self.attends_since = None;
            }
        }
    }
}

impl State {
    /// Takes the logbook from before a restart.
    pub(crate) fn with_logbook(mut self, logbook: Logbook) -> Self {
        self.ctx.logbook = logbook;
        self
    }

    /// Sets the Unix time, in microseconds, that belongs to the protocol's time `now`.
    pub(crate) fn set_time_of_day(&mut self, now: Micros, time_of_day: Micros) {
        self.ctx.epoch = time_of_day.saturating_sub(now);
    }

    /// Has the driver store a changed logbook before it sends anything.
    pub(in crate::protocol) fn keep_logbook(&mut self, logbook: Logbook) {
        if logbook != self.ctx.logbook {
            self.out.store_logbook(logbook.clone());
            self.ctx.logbook = logbook;
        }
    }

    /// Follows the chain's statements at the start of a round, and again when this peer has its model.
    pub(in crate::protocol) fn follow_statements(&mut self) {
        let ctx = &self.ctx;
        self.electorate.attendance.follow_end(ctx);
        if ctx.model.is_some() {
            self.electorate.attendance.computed = ctx.model.map(|root| (ctx.chain.agreed.record, root));
        }
        let has_model = self
            .electorate
            .attendance
            .computed
            .is_some_and(|(record, _)| record == ctx.chain.agreed.record);
        // A lock is hard to release, so it waits for the model: a reclaim discards records whose updates are withheld.
        if ctx.chain.has_electorate() && !has_model {
            return;
        }
        let mut logbook = ctx.logbook.clone();
        let locks = &mut logbook.locks;
        let me = ctx.me();
        let elapsed = self.electorate.attendance.withheld_at.map_or(0, |at| ctx.now - at);
        locks.reconsider_end(&ctx.chain, &ctx.config, elapsed, ctx.allowed_absence());
        locks.follow(&ctx.chain, &ctx.config, &me);
        let is_signer = ctx.chain.agreed.statements.is_signer(&me);
        let backs_other_end = locks.backs_other_end(&ctx.chain, &ctx.config);
        let withholds = backs_other_end || (is_signer && ctx.chain.deciders().would_dispossess(&ctx.config, &me));
        let is_news = withholds && self.electorate.attendance.withheld_at.is_none();
        if is_news && backs_other_end {
            let remedy = match ctx.config.membership.on_quorum_loss {
                QuorumLoss::Halt => "continue the run in a successor: murmur new --continue DIR",
                QuorumLoss::Regroup => "an elector can give those points up; see `murmur reclaim --help`",
            };
            tracing::warn!(
                "this peer has backed other last points than the run has now, so it does not help to end the run a second time. Ask the other members and the sponsors whether they have seen an end. If nobody has, {remedy}"
            );
        } else if is_news {
            tracing::warn!(
                "this peer does not sign the open statement, which would hand the contracts to a small group. Payouts through contracts may wait; compare `murmur payout` with the other members"
            );
        }
        if !withholds && self.electorate.attendance.withheld_at.is_some() {
            self.electorate.attendance.released_at = Some(ctx.now);
        }
        self.electorate.attendance.withheld_at = withholds.then_some(ctx.now);
        self.keep_logbook(logbook);
    }

    /// Takes a new order to reclaim as the user's consent to give up an end, if this process has warned of a conflict.
    pub(in crate::protocol) fn consent_to_release(&mut self) {
        let mut logbook = self.ctx.logbook.clone();
        if self.electorate.attendance.withheld_at.is_some() {
            logbook.locks.note_reclaim_order();
        }
        if logbook != self.ctx.logbook {
            tracing::warn!(
                "this peer will give up the last points that it has backed, once the run is reclaimed and it has run for one allowed absence with that conflict. Keep it running"
            );
        }
        self.keep_logbook(logbook);
    }

    /// Notes that this peer has signed its commit to the round in progress.
    pub(in crate::protocol) fn note_commit(&mut self) {
        let round = self.ctx.height().1;
        if round == Round(1) || self.electorate.attendance.has_appended {
            let time = self.ctx.time_of_day();
            self.electorate.attendance.signed.get_or_insert(Mark { round, time });
        }
    }

    /// Keeps the mark of this peer's commit if the last record counts it.
    pub(in crate::protocol) fn note_attendance(&mut self, record: &Record) {
        let ctx = &self.ctx;
        let signed = self.electorate.attendance.signed.take();
        self.electorate.attendance.has_appended = true;
        let keeps_model = record.work().next().is_none() && record.restore().is_none();
        if keeps_model && self.electorate.attendance.computed == Some((record.parent, record.model_root)) {
            self.electorate.attendance.computed = Some((ctx.chain.agreed.record, record.model_root));
        }
        // A run of an older protocol may get an electorate while this peer is away, so it needs marks too.
        if ctx.allowed_absence() == 0 || record.contributions.iter().all(|one| one.member != ctx.me()) {
            return;
        }
        self.electorate.attendance.attends_since.get_or_insert(ctx.now);
        let since = self
            .electorate
            .attendance
            .uncounted_since
            .replace(ctx.now)
            .unwrap_or(ctx.now);
        self.electorate.attendance.has_warned = false;
        let mut logbook = ctx.logbook.clone();
        if let Some(mark) = signed.filter(|mark| mark.round == record.slot.round) {
            self.electorate.attendance.has_trained |= record.work().next().is_some();
            let timing = &ctx.settings.timing;
            logbook.note_admission((ctx.now - since).min(micros(timing.collect_secs + timing.fetch_secs)));
            // The time since which points wait must be known even if this peer stops soon.
            let first_missed = |id: PeerId| ctx.chain.last_attended_by(&id).unwrap_or_default().next();
            let absences = ctx.chain.awaited_electors(&ctx.config).into_iter().map(first_missed);
            let mut waits = absences.chain(ctx.chain.held_since());
            let is_needed = waits.any(|since| ctx.logbook.time_of(since).is_none());
            logbook.add(mark, ctx.allowed_absence(), is_needed);
        }
        self.keep_logbook(logbook);
    }

    /// Counts the last record, which has followed the state `before`, towards a protest, unless this peer itself has missed its round.
    pub(in crate::protocol) fn judge_fairness(&mut self, before: &ChainState, record: &Record) {
        let ctx = &self.ctx;
        let has_asked = |id: &PeerId| self.contributions.has_commit_of(id) || self.pool.is_joining(id);
        // Records come in a burst after a lost connection, but also from a censor. So only the start of a burst counts.
        self.electorate.attendance.burst = if ctx.model.is_none() {
            self.electorate.attendance.burst + 1
        } else {
            0
        };
        let catches_up = self.electorate.attendance.burst > JUDGED_BURST;
        let (began, _) = self.training.times(record.slot.round);
        let had_time = began.is_some_and(|at| ctx.now >= at + micros(ctx.settings.timing.train_secs));
        let was_slow = had_time && !has_asked(&ctx.me());
        if !catches_up && !was_slow && record.work().next().is_some() {
            self.electorate
                .protest
                .on_record(ctx, before, record, has_asked, self.electorate.appeals.is_overdue());
        }
    }

    /// Counts the round in progress towards an appeal, if this peer wants to train. It has just got that round's model.
    pub(in crate::protocol) fn consider_appeal(&mut self) {
        let ctx = &self.ctx;
        let wants_work =
            !ctx.is_server && self.wanted_leader().is_none() && !self.electorate.censorship.stops_attendance(ctx);
        if wants_work && ctx.chain.is_elector(&ctx.me()) && self.pool.wants_place(ctx) {
            self.electorate.appeals.on_ready(ctx, &mut self.out);
        }
    }

    /// Notes that this elector is shut out, if no record has counted it for long (R48). Called once a second.
    pub(in crate::protocol) fn watch_exclusion(&mut self) {
        let ctx = &self.ctx;
        let since = *self.electorate.attendance.uncounted_since.get_or_insert(ctx.now);
        let round_secs = ctx.settings.timing.collect_secs + ctx.settings.timing.fetch_secs;
        let patience = micros(EXCLUDED_ROUNDS * round_secs).max(ctx.allowed_absence() / EXCLUDED_PARTS);
        let wants_work = (!ctx.is_server || ctx.is_idle()) && !ctx.is_waiting && !ctx.is_finished();
        if ctx.now - since < patience || !wants_work || !ctx.chain.is_elector(&ctx.me()) {
            return;
        }
        if !std::mem::replace(&mut self.electorate.attendance.has_warned, true) {
            tracing::warn!(
                "no round has counted this peer for a long time, so it may lose its say in the run. See `murmur status`. If other members are shut out too, see `murmur reclaim --help`"
            );
        }
        let mut logbook = ctx.logbook.clone();
        self.electorate.attendance.uncounted_since = Some(ctx.now);
        logbook.note_exclusion(&ctx.chain, ctx.time_of_day(), patience, ctx.allowed_absence());
        self.keep_logbook(logbook);
    }

    /// Keeps the `reason` for which this peer has refused the record after its last one, if it comes from the logbook.
    pub(in crate::protocol) fn note_refusal(&mut self, record: &Record, reason: &str) {
        let ctx = &self.ctx;
        if ctx.check_clock(&ctx.chain, record, &[]).is_err_and(|own| own == reason) {
            self.electorate.attendance.refused = Some((ctx.chain.agreed.record, reason.to_owned()));
        }
    }

    /// The reason why this peer does not follow a lapse that the others have decided.
    pub(crate) fn refused_lapse(&self) -> Option<String> {
        let (parent, reason) = self.electorate.attendance.refused.as_ref()?;
        (*parent == self.ctx.chain.agreed.record).then(|| reason.clone())
    }

    /// Notes that the electors have decided about a held end, so that the voters cannot end the run without that decision (R51).
    /// Called once a second, because a lone voter can also stop making records.
    pub(in crate::protocol) fn watch_held_end(&mut self) {
        if self.amendments.has_decision(&self.ctx) {
            let mut logbook = self.ctx.logbook.clone();
            logbook.note_decision(&self.ctx.chain);
            self.keep_logbook(logbook);
        }
    }

    /// Returns the lapse for this peer's next proposal. A refused one comes again, since the voters' clocks get there too.
    pub(in crate::protocol) fn take_lapse(&mut self) -> Option<Round> {
        let ctx = &self.ctx;
        let absence = ctx.allowed_absence();
        let last = self.electorate.attendance.proposed;
        if last.is_some_and(|(_, at)| ctx.now < at + absence / LAPSES_PER_ABSENCE) {
            return None;
        }
        // Peers are expected to stop after training. And a peer that has run for all this time has had no break.
        let has_stayed = self
            .electorate
            .attendance
            .attends_since
            .is_some_and(|since| ctx.now >= since + absence);
        let counts_breaks = has_stayed || ctx.chain.is_trained(&ctx.config);
        let expired = ctx.logbook.expired_round(ctx.time_of_day(), absence, counts_breaks)?;
        let refused = last.and_then(|(round, _)| ctx.chain.lapse_before(round.min(expired)));
        let lapse = refused.or_else(|| ctx.chain.lapse_before(expired))?;
        self.electorate.attendance.proposed = Some((lapse, ctx.now));
        Some(lapse)
    }

    /// Whether this peer has waited long enough for the electors that must seal the end. A peer that was started after the
    /// training has come to meet them, so it waits anew. It also stays for the record that passes their decision about a held end.
    pub(in crate::protocol) fn has_waited_for_electors(&self, now: Micros) -> bool {
        let ctx = &self.ctx;
        let Some((overdue, attends)) = self
            .electorate
            .attendance
            .overdue_since
            .zip(self.electorate.attendance.attends_since)
        else {
            return false;
        };
        let wait = micros(ctx.chain.waiting_rounds(&ctx.config) as f64 * ctx.settings.timing.collect_secs);
        now >= overdue + FAREWELL
            && (self.electorate.attendance.has_trained || now >= attends + wait)
            && self.electorate.attendance.released_at.is_none_or(|at| now >= at + wait)
            && !self.amendments.expects_enactment(ctx, now)
    }
}
