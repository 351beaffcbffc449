//! The audits that this peer must do (R24, R27), and its verdicts that it has not sent yet.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use crate::chain::TrainingTask;
use crate::chain::audits::{self, AuditTask, Dispute, Key};
use crate::chain::validators::unclear;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// A peer that leaves stays for so long after a record with its work, so that auditors can fetch its accumulators.
const ANSWER_TIME: Micros = 3 * SECOND;
/// It stays for audits at most so long after the user's request, or after that record. A replay can take minutes, and nobody waits for that.
const MAX_STAY: Micros = 6 * SECOND;
/// It stays so long after it has sent a verdict, so that the voters get it.
const VERDICT_DELIVERY: Micros = SECOND / 2;
/// A member that does not answer holds a validator's training up for this long. The validator asks for ten seconds at least, and
/// short rounds must not leave its report behind.
const PATIENCE: Micros = 11 * SECOND;

/// The stage of an audit in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AuditStage {
    /// The auditor asks the member for its opening or its trace.
    Asking,
    /// The auditor goes on asking, but the member is online and has delivered nothing several times.
    Refused,
    Replaying,
}

/// A member whose opening this peer fetches, with the proof that this peer may replay it.
type Selected = (PeerId, Option<SortitionProof>);

#[derive(Default)]
pub(in crate::protocol) struct Audits {
    /// Verdicts of this peer that it has not sent yet. Some must wait, because they contain the audited member's trace
    /// (loss and gradient norm of each training step), and other auditors must replay the round before they see it
    /// (R25).
    withheld: Vec<Verdict>,
    /// The matches that this peer has found in rounds that can still be audited. They wait for several rounds, so the node stores
    /// them: a restart then neither loses their pay nor repeats their replays.
    matches: Vec<Verdict>,
    /// Audits that this peer has already started, each with the time of its start.
    started: BTreeMap<Key, (Micros, AuditStage)>,
    /// The started audits that have ended, with or without a verdict.
    done: BTreeSet<Key>,
    /// The members that sortition (a private random draw) selected this peer to audit, by branch
    /// and round. No other peer can compute this selection. A validator also lists all other members, without a proof (R47).
    selected: BTreeMap<(Branch, Round), Vec<Selected>>,
    /// The time at which the user asked to leave.
    left_at: Option<Micros>,
    /// The time of the last record that has counted this peer's work.
    counted_at: Option<Micros>,
    /// The last time at which this peer sent a verdict.
    sent_at: Option<Micros>,
    /// The last round whose record this peer got late, because it was away or behind.
    missed_until: Round,
    /// The members that this validator has found unclear, with the round, and not matched since (R48).
    unclear: BTreeMap<PeerId, Round>,
}

impl Audits {
    /// Keeps the verdict of a finished audit until it may be sent.
    pub fn on_verdict(&mut self, verdict: Verdict) {
        self.mark_done((verdict.slot.round, verdict.member, verdict.draw));
        if verdict.is_audit_match() {
            self.matches.push(verdict.clone());
        }
        self.withheld.push(verdict);
    }

    pub fn matches(&self) -> &Vec<Verdict> {
        &self.matches
    }

    /// Stops waiting for the audit with this round, member and draw.
    pub fn mark_done(&mut self, about: (Round, PeerId, u8)) {
        let started = self.started.keys();
        self.done.extend(started.filter(|key| (key.0, key.1, key.2) == about));
    }

    pub fn on_moved(&mut self, about: (Round, PeerId, u8), stage: AuditStage) {
        let started = self.started.iter_mut();
        for (_, (_, known)) in started.filter(|(key, _)| (key.0, key.1, key.2) == about) {
            *known = stage;
        }
    }

    /// Notes that this peer has been away or behind until now.
    pub fn on_behind(&mut self, ctx: &Context) {
        self.missed_until = ctx.chain.agreed.round;
    }

    /// Notes an audit's result, and returns whether this peer reports it. A validator does not report a missing opening that it did not
    /// ask for in time, since the fault may be its own. It reports unclear work only if its last audit of the member was unclear too.
    pub fn is_reported(&mut self, ctx: &Context, verdict: &Verdict) -> bool {
        let (member, round) = (verdict.member, verdict.slot.round);
        match verdict.finding {
            Finding::NotOpened if verdict.draw == 0 && ctx.chain.has_validators() => round > self.missed_until,
            Finding::Unclear if unclear::is_penalized(ctx.view()) => {
                self.unclear.retain(|id, _| ctx.chain.member(id).is_some());
                // A drawn validator also replays the same round for its dispute.
                *self.unclear.entry(member).or_insert(round) != round
            }
            Finding::Unclear => false,
            Finding::Match => {
                self.unclear.remove(&member);
                true
            }
            _ => true,
        }
    }

    fn running(&self) -> impl Iterator<Item = (&Key, &(Micros, AuditStage))> {
        self.started.iter().filter(|(key, _)| !self.done.contains(*key))
    }

    /// Whether an audit of this peer is in progress.
    pub fn is_busy(&self) -> bool {
        self.running().next().is_some()
    }

    /// The number of unfinished audits of earlier rounds, without those whose members do not answer. A missing opening counts
    /// whether or not this peer would replay it, or the wait would tell a member that it is drawn.
    pub fn backlog(&self, ctx: &Context, peers: &Peers) -> usize {
        let is_due = |((round, member, ..), (began, stage)): &(&Key, &(Micros, AuditStage))| {
            let goes_on = || match stage {
                AuditStage::Asking => peers.is_alive(ctx, ctx.now, member),
                AuditStage::Refused => false,
                AuditStage::Replaying => true,
            };
            *round < ctx.chain.agreed.round && (ctx.now < began + PATIENCE || goes_on())
        };
        self.running().filter(is_due).count()
    }

    /// Whether this peer is a validator with a backlog. It then begins no training, and the round waits for it until the deadline.
    pub fn is_behind(&self, ctx: &Context, peers: &Peers) -> bool {
        ctx.chain.has_validators() && self.backlog(ctx, peers) > 0
    }

    pub fn on_leave(&mut self, ctx: &Context) {
        self.left_at.get_or_insert(ctx.now);
    }

    /// Notes whether the newest record has counted this peer's work.
    pub fn on_decided(&mut self, ctx: &Context) {
        let me = ctx.chain.member(&ctx.me());
        if me.is_some_and(|me| me.worked_in(ctx.chain.agreed.round)) {
            self.counted_at = Some(ctx.now);
        }
    }

    /// Whether this peer is leaving, but should stay a moment: one of its own audits may end, or auditors may be about to ask
    /// for its last round. `expects_requests`: the round in progress may count its work, or an audit of it has begun.
    pub fn awaits_audits(&self, ctx: &Context, now: Micros, expects_requests: bool) -> bool {
        let (voters, me) = (ctx.chain.votes.weights(), ctx.me());
        let is_within = |since: Option<Micros>, time: Micros| since.is_some_and(|since| now < since + time);
        let has_auditors = ctx.config.verification.audit_permille > 0 && voters.iter().any(|(id, _)| *id != me);
        let is_asked = has_auditors && (expects_requests || is_within(self.counted_at, ANSWER_TIME));
        let is_auditing = self.is_busy() || is_within(self.sent_at, VERDICT_DELIVERY);
        self.left_at.is_some() && is_within(self.left_at.max(self.counted_at), MAX_STAY) && (is_asked || is_auditing)
    }

    /// Returns the verdicts that may be sent now. Keeps the others, unless their round can no longer be
    /// audited. A peer that is leaving sends them all, or its audits would be neither counted nor paid.
    pub fn take_due(&mut self, ctx: &Context) -> Vec<Verdict> {
        let (chain, hands_over) = (&ctx.chain, ctx.leaving);
        let must_be_withheld = |verdict: &Verdict| !hands_over && audits::Audits::must_be_withheld(ctx.view(), verdict);
        let (mut early, due): (Vec<_>, Vec<_>) = std::mem::take(&mut self.withheld)
            .into_iter()
            .partition(must_be_withheld);
        early.retain(|verdict| ctx.is_on_chain(&verdict.slot) && chain.audits.auditable(verdict.slot.round).is_some());
        self.withheld = early;
        if !due.is_empty() {
            self.sent_at = Some(ctx.now);
        }
        self.matches
            .retain(|verdict| chain.audits.auditable(verdict.slot.round).is_some());
        due
    }

    /// Starts the audits that this peer has not started yet: those for which sortition selected it, and disputes,
    /// which all voters audit.
    pub fn start_new(&mut self, ctx: &Context, out: &mut Outbox) {
        if ctx.leaving || !ctx.is_member(&ctx.me()) {
            return;
        }
        self.draw(ctx);
        let wanted: Vec<(Key, AuditTask)> = self.selected_audits(ctx).chain(disputes(ctx)).collect();
        let keys: BTreeSet<Key> = wanted.iter().map(|(key, _)| *key).collect();
        self.started.retain(|key, _| keys.contains(key));
        self.done.retain(|key| keys.contains(key));
        for (key, task) in wanted {
            let subject = (task.contribution.commit.slot, key.1, key.2);
            let is_known = |one: &Verdict| (one.slot, one.member, one.draw) == subject;
            if !self.matches.iter().any(is_known)
                && let Entry::Vacant(place) = self.started.entry(key)
            {
                place.insert((ctx.now, AuditStage::Asking));
                out.push(Effect::Audit(task));
            }
        }
    }

    /// Computes which members sortition selects this peer to audit, once for each round that can still be audited.
    fn draw(&mut self, ctx: &Context) {
        let (chain, branch, me) = (&ctx.chain, ctx.chain.agreed.branch, ctx.me());
        self.selected
            .retain(|(of, round), _| *of == branch && chain.audits.auditable(*round).is_some());
        for auditable in chain.audits.rounds() {
            let round = auditable.round;
            let is_drawn = self.selected.contains_key(&(branch, round));
            let Some((_, decided)) = ctx.history.get(&round).filter(|_| !is_drawn) else {
                continue;
            };
            let was_member = chain.member(&me).is_some_and(|member| member.joined <= round);
            let mut selected = Vec::new();
            // The time to ask for the traces of such a round would end before the replay, so a match would not count.
            let is_stale = round < chain.agreed.round
                && chain.agreed.round.next() >= audits::trace_request_deadline(&ctx.config.verification, round);
            // A round from before a regroup takes only the matches that auditors have already found.
            let is_here = decided.record.slot.branch == branch;
            if was_member && is_here && !is_stale && auditable.can_select(&me) {
                for member in decided.record.contributions.iter().map(|one| one.member) {
                    let is_selected = |lot| {
                        chain
                            .authority
                            .selects(&ctx.config.verification, auditable, &me, &member, lot)
                    };
                    let lot = ctx.vrf.prove_selection(&auditable.seed, round, &member, is_selected);
                    if lot.is_some() || (chain.has_validators() && member != me) {
                        selected.push((member, lot));
                    }
                }
            }
            self.selected.insert((branch, round), selected);
        }
    }

    /// The audits for which sortition selected this peer, without those whose verdict is already in a record. Disputed
    /// work is left out, because all voters audit it.
    fn selected_audits(&self, ctx: &Context) -> impl Iterator<Item = (Key, AuditTask)> {
        let (chain, me) = (&ctx.chain, ctx.me());
        let is_disputed = move |round: Round, member: PeerId| {
            let about = |open: &Dispute| (open.round, open.member) == (round, member);
            chain.audits.disputes().iter().any(about)
        };
        self.selected.iter().flat_map(move |((_, round), selected)| {
            let auditable = chain.audits.auditable(*round);
            let open = selected.iter().filter(move |(member, _)| {
                auditable.is_some_and(|one| !one.is_audited_by(*member, me)) && !is_disputed(*round, *member)
            });
            open.filter_map(move |(member, lot)| {
                let task = match lot {
                    Some(_) => audit_task(ctx, *round, member)?,
                    None => opening_task(ctx, *round, member)?,
                };
                let task = AuditTask {
                    selection: lot.clone(),
                    ..task
                };
                Some(((*round, *member, 0, me), task))
            })
        })
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.withheld.len()
    }
}

/// The disputed rounds that this peer, as a voter, still has to audit.
fn disputes(ctx: &Context) -> impl Iterator<Item = (Key, AuditTask)> {
    let (chain, me) = (&ctx.chain, ctx.me());
    let votes = chain.votes.weights().binary_search_by_key(&me, |(id, _)| *id).is_ok();
    let open = chain
        .audits
        .disputes()
        .iter()
        .filter(move |open| votes && open.awaits_vote_of(&me))
        .filter(move |open| {
            // In a dispute about a withheld trace, voters ask the member for the trace. Until this deadline, the member
            // sends it only to auditors that sortition selected.
            let is_private = chain.agreed.round <= audits::trace_request_deadline(&ctx.config.verification, open.round);
            !(open.finding == Finding::TraceWithheld && is_private)
        });
    open.filter_map(move |open| {
        let task = audit_task(ctx, open.round, &open.member)?;
        let task = AuditTask {
            draw: 1,
            accusation: Some(open.accusation()),
            ..task
        };
        Some(((open.round, open.member, 1, me), task))
    })
}

/// Returns the task to replay a member's round. `None` if the round is no longer in memory, or if its record does not
/// count the member's work.
fn audit_task(ctx: &Context, round: Round, member: &PeerId) -> Option<AuditTask> {
    let (before, decided) = ctx.history.get(&round)?;
    let mut contributions = decided.record.contributions.iter();
    Some(AuditTask {
        work: before.training_task(&ctx.config, member, 0),
        contribution: contributions.find(|one| one.member == *member)?.clone(),
        draw: 0,
        leaf_seed: [0; 32],
        selection: None,
        accusation: None,
    })
}

/// Returns the task to fetch a member's opening. It names no batches, because computing them for every member would take long.
fn opening_task(ctx: &Context, round: Round, member: &PeerId) -> Option<AuditTask> {
    let (before, decided) = ctx.history.get(&round)?;
    let contribution = decided.record.contributions.iter().find(|one| one.member == *member)?;
    let work = TrainingTask {
        branch: decided.record.slot.branch,
        round,
        parent: before.agreed.record,
        batches: Vec::new(),
        tokens_seen: before.model_tokens(),
        seed: before.agreed.seed,
        accumulator: contribution.commit.accumulator_before,
        until: 0,
    };
    Some(AuditTask {
        work,
        contribution: contribution.clone(),
        draw: 0,
        leaf_seed: [0; 32],
        selection: None,
        accusation: None,
    })
}
