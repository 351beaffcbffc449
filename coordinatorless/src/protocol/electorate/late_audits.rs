//! This peer's late audits ([`crate::chain::late_audits`]), and all electors' attestations for the next record.
//!
//! The peer replays one round at a time. If a replay fails, as when the member does not answer, the peer tries again after a
//! growing pause. It attests a match only after it has replayed its whole sample.
//!
//! All auditors of a span share one bounty, so a light elector at first leaves a span to heavier ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::chain::audits::AuditTask;
use crate::chain::border::attestations_entry;
use crate::chain::late_audits::{Attestation, Progress, SignedAttestation, Span, Unwitnessed};
use crate::chain::late_sample::Sampling;
use crate::chain::receipts::{Excerpt, MAX_EXCERPTS, Receipt, ReceiptRequest};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// The pause after a failure is a second, doubled for each failure in a row up to this many.
const MAX_DOUBLINGS: u32 = 9;
/// After this many failures in a row, the run's end no longer waits for an audit.
const PATIENT_FAILURES: u32 = 3;
/// An auditor asks so often for a receipt, a second apart, before it attests without one.
const RECEIPT_REQUESTS: u32 = 5;
/// An elector leaves a span to heavier ones until its newest round is this old,
const DEFERRED_ROUNDS: u64 = 64;
/// or its oldest one this old, which is half of the shortest time until expiry.
const MAX_DEFERRED_ROUNDS: u64 = 512;

#[derive(Default)]
pub(in crate::protocol) struct LateAudits {
    unwitnessed: Arc<Unwitnessed>,
    /// This peer's audits, by member.
    jobs: BTreeMap<PeerId, Job>,
    /// The member for which the driver draws a sample, or replays a round.
    running: Option<PeerId>,
    /// The last attestation of each elector.
    heard: BTreeMap<PeerId, SignedAttestation>,
}

/// The audit of one member's work from round `from` to `until`.
struct Job {
    from: Round,
    until: Round,
    /// The accused rounds that the sample contains.
    accused: Vec<Round>,
    /// The replays that have not matched yet. `None` until the sample is drawn.
    left: Option<VecDeque<AuditTask>>,
    false_round: Option<Round>,
    /// The number of failures in a row.
    failures: u32,
    retry_at: Micros,
    /// The excerpts of this peer's replays.
    excerpts: BTreeMap<Round, Excerpt>,
    receipt: Option<Receipt>,
    /// The number of times that this peer will still ask for the receipt.
    requests_left: u32,
}

impl Job {
    fn new(span: &Span, from: Round) -> Self {
        Self {
            from,
            until: span.last,
            accused: span.accused().collect(),
            left: None,
            false_round: None,
            failures: 0,
            retry_at: 0,
            excerpts: BTreeMap::new(),
            receipt: None,
            requests_left: RECEIPT_REQUESTS,
        }
    }

    /// Whether the chain still awaits the result of this audit, and has no accusation that it passes over.
    fn fits(&self, span: &Span, me: &PeerId) -> bool {
        let is_covered = |from: Round| (self.from..=self.until).contains(&from);
        match self.false_round {
            Some(round) => round >= span.first && span.unchecked_from(me).is_some(),
            None => {
                span.unchecked_from(me).is_some_and(is_covered)
                    && span.accused().all(|round| self.accused.contains(&round))
                    && self.left.iter().flatten().all(|task| task.work.round >= span.first)
            }
        }
    }

    fn result(&self, member: PeerId) -> Option<Progress> {
        match self.false_round {
            Some(round) => Some(Progress::FoundFalse(member, round)),
            None => (self.left.as_ref()?.is_empty()).then_some(Progress::MatchedUntil(member, self.until)),
        }
    }

    fn has_matched(&self) -> bool {
        self.false_round.is_none() && self.left.as_ref().is_some_and(VecDeque::is_empty)
    }

    fn awaits_receipt(&self, ctx: &Context) -> bool {
        self.has_matched()
            && !self.excerpts.is_empty()
            && self.receipt.is_none()
            && self.requests_left > 0
            && !ctx.leaving
    }

    fn ask_for_receipt(&mut self, ctx: &Context, member: PeerId, out: &mut Outbox) {
        if !self.awaits_receipt(ctx) || ctx.now < self.retry_at {
            return;
        }
        self.requests_left -= 1;
        self.retry_at = ctx.now + SECOND;
        let request = ReceiptRequest {
            until: self.until,
            excerpts: self.excerpts.values().take(MAX_EXCERPTS).cloned().collect(),
        };
        out.push(Effect::Send(member, ctx.keys.sign(&request.body(ctx.slot().run))));
    }

    fn fail(&mut self, now: Micros) {
        self.failures = self.failures.saturating_add(1);
        self.retry_at = now + (SECOND << self.failures.min(MAX_DOUBLINGS));
    }
}

impl LateAudits {
    /// Follows the chain to a new round. An attestation is valid for one record.
    pub fn start_round(&mut self, ctx: &Context) {
        self.unwitnessed = ctx.chain.unwitnessed();
        let spans = &self.unwitnessed;
        self.jobs
            .retain(|member, job| spans.span(member).is_some_and(|span| job.fits(span, &ctx.me())));
        for (member, job) in &mut self.jobs {
            // A receipt must not name rounds that others have cleared meanwhile.
            let is_outdated = |receipt: &mut Receipt| spans.span(member).is_some_and(|span| receipt.first < span.first);
            if job.receipt.take_if(is_outdated).is_some() {
                job.requests_left = RECEIPT_REQUESTS;
            }
        }
        self.heard
            .retain(|_, one| one.attestation.parent == ctx.chain.agreed.record);
    }

    /// Forgets all audits, because this peer has left their records.
    pub fn on_rollback(&mut self) {
        self.jobs.clear();
    }

    /// Begins the audits that are due, and orders the next step of one of them.
    pub fn proceed(&mut self, ctx: &Context, peers: &Peers, out: &mut Outbox) {
        let is_able = ctx.model.is_some() && !ctx.is_server && !ctx.leaving && !ctx.is_finished();
        if self.unwitnessed.spans.is_empty()
            || self.running.is_some()
            || !is_able
            || !ctx.chain.is_late_auditor(&ctx.config, &ctx.me())
        {
            return;
        }
        let is_here = |member: &PeerId| peers.is_here(ctx, member);
        for span in self.unwitnessed.spans.iter().filter(|span| is_here(&span.member)) {
            if let Some(from) = span.unchecked_from(&ctx.me()).filter(|from| self.is_due(ctx, *from))
                && !is_left_to_others(ctx, peers, span)
            {
                self.jobs.entry(span.member).or_insert_with(|| Job::new(span, from));
            }
        }
        let ready = self
            .jobs
            .iter()
            .filter(|(member, job)| job.retry_at <= ctx.now && job.result(**member).is_none());
        let ready = ready.filter(|(member, _)| is_here(member));
        let Some((member, job)) = ready.min_by_key(|(_, job)| (job.failures, job.from)) else {
            return;
        };
        self.running = Some(*member);
        match job.left.as_ref().and_then(VecDeque::front) {
            Some(task) => out.push(Effect::Audit(task.clone())),
            None => out.order_sample(Sampling {
                member: *member,
                rounds: self.unwitnessed.gaps.within(job.from, job.until).collect(),
                accused: job.accused.clone(),
                secret: blake3::derive_key("murmur/v1/late-sample", &ctx.keys.secret()),
                scheme: ctx.scheme,
            }),
        }
    }

    /// Whether this peer should audit work from round `from` on now. While spans grow, it audits them when it arrives, and then
    /// twice in the time that points take to vest.
    fn is_due(&self, ctx: &Context, from: Round) -> bool {
        let now = ctx.chain.agreed.round;
        let grows = self.unwitnessed.gaps.contains(now) && !ctx.is_idle();
        let is_old = now.0.saturating_sub(from.0) >= ctx.config.rewards.vesting_rounds / 2;
        ctx.is_member(&ctx.me()) && (!grows || is_old || has_missed(ctx, &ctx.me(), from))
    }

    /// Whether an elector has returned that has not audited this peer's work yet. It may soon ask for a receipt.
    pub fn expects_auditor(&self, ctx: &Context) -> bool {
        let Some(span) = self.unwitnessed.span(&ctx.me()) else {
            return false;
        };
        let mut electors = ctx.chain.active().filter(|id| ctx.chain.is_elector(id));
        electors.any(|id| span.unchecked_from(&id).is_some_and(|from| has_missed(ctx, &id, from)))
    }

    /// Takes the sample that this peer has ordered; `None` if it lacks the records.
    pub fn on_sampled(&mut self, ctx: &Context, tasks: Option<Vec<AuditTask>>) {
        let Some(job) = self.finish_step() else { return };
        match tasks {
            Some(tasks) => job.left = Some(tasks.into()),
            None => job.fail(ctx.now),
        }
    }

    /// Takes the trace of the replay that this peer has ordered.
    pub fn on_trace(&mut self, trace: &Trace) {
        if let Some(job) = self.running.and_then(|member| self.jobs.get_mut(&member))
            && let Some(task) = job.left.as_ref().and_then(VecDeque::front)
        {
            let excerpt = Excerpt::new(task.work.round, task.contribution.commit.tokens, trace);
            job.excerpts.insert(excerpt.round, excerpt);
        }
    }

    /// Takes a member's receipt. It must not name more than this peer has replayed, because it also limits the pay of others.
    pub fn on_receipt(&mut self, ctx: &Context, member: PeerId, receipt: Receipt, out: &mut Outbox) {
        if let Some(job) = self.jobs.get_mut(&member)
            && job.has_matched()
            && job.receipt.is_none()
            && receipt.until == job.until
            && receipt.tokens <= job.excerpts.values().map(|excerpt| excerpt.tokens).sum()
            && receipt.is_signed(ctx.slot().run, ctx.me(), member, ctx.scheme)
        {
            job.receipt = Some(receipt);
            self.attest(ctx, out);
        }
    }

    /// Takes the finding of the replay that this peer has ordered; `None` if it has none.
    pub fn on_replayed(&mut self, ctx: &Context, finding: Option<Finding>) {
        let Some(job) = self.finish_step() else { return };
        let Some(left) = &mut job.left else { return };
        let Some(task) = left.pop_front() else { return };
        match finding {
            Some(Finding::Match) => job.failures = 0,
            Some(Finding::Mismatch) => job.false_round = Some(task.work.round),
            _ => {
                // One of the other rounds may convict the member.
                left.push_back(task);
                job.fail(ctx.now);
            }
        }
    }

    fn finish_step(&mut self) -> Option<&mut Job> {
        self.jobs.get_mut(&self.running.take()?)
    }

    /// Sends a result that no record has yet. Without one, asks the run's end to wait while this peer replays.
    pub fn attest(&mut self, ctx: &Context, out: &mut Outbox) {
        for (member, job) in &mut self.jobs {
            job.ask_for_receipt(ctx, *member, out);
        }
        let mut complete = self.jobs.iter().filter(|(_, job)| !job.awaits_receipt(ctx));
        let result = complete.find_map(|(member, job)| Some((job.result(*member)?, job.receipt)));
        let running = self.running.and_then(|member| self.jobs.get(&member));
        let is_replaying = running.is_some_and(|job| job.failures < PATIENT_FAILURES)
            || self.jobs.values().any(|job| job.awaits_receipt(ctx));
        let Some((progress, receipt)) = result.or(is_replaying.then_some((Progress::Replaying, None))) else {
            return;
        };
        let attestation = Attestation {
            parent: ctx.chain.agreed.record,
            progress,
            receipt,
        };
        if ctx.chain.awaits_attestation(&ctx.config, &ctx.me(), &attestation) {
            let message = ctx.sign_and_send(attestation.body(ctx.slot().run), out);
            let signed = SignedAttestation {
                auditor: message.signer,
                attestation,
                signature: message.signature,
            };
            self.heard.insert(signed.auditor, signed);
        }
    }

    /// Keeps an elector's attestation, whose signature is checked. It may follow a record that this peer is about to get.
    pub fn on_attestation(&mut self, ctx: &Context, signed: SignedAttestation) {
        if ctx.chain.is_elector(&signed.auditor) && signed.has_valid_receipt(ctx.slot().run, ctx.scheme) {
            self.heard.insert(signed.auditor, signed);
        }
    }

    /// Returns the entry with the attestations for the next record, if there are any.
    pub fn entry(&self, ctx: &Context) -> Option<Change> {
        let is_awaited = |one: &&SignedAttestation| {
            ctx.chain
                .awaits_attestation(&ctx.config, &one.auditor, &one.attestation)
        };
        attestations_entry(
            ctx.slot().run,
            &self.heard.values().filter(is_awaited).cloned().collect(),
        )
    }

    /// The size of the collections that grow with messages from other peers.
    pub fn load(&self) -> usize {
        self.heard.len()
    }
}

/// Whether a member has joined after `round`.
fn has_missed(ctx: &Context, id: &PeerId, round: Round) -> bool {
    ctx.chain.member(id).is_some_and(|member| member.joined > round)
}

/// Whether heavier electors can be expected to clear a span without this peer.
fn is_left_to_others(ctx: &Context, peers: &Peers, span: &Span) -> bool {
    let chain = &ctx.chain;
    let age = |round: Round| chain.agreed.round.0.saturating_sub(round.0);
    let is_urgent = span.accused().next().is_some()
        || age(span.last) >= DEFERRED_ROUNDS
        || age(span.first) >= MAX_DEFERRED_ROUNDS
        || chain.are_late_audits_urgent(&ctx.config);
    if is_urgent {
        return false;
    }
    let Some(electors) = chain.electors() else { return false };
    let own_rank = (electors.weight_of(&ctx.me()), ctx.me());
    let mut available = 0;
    let mut ahead = 0;
    for (id, weight) in electors.iter() {
        let is_done = span.unchecked_from(&id).is_none();
        // Electors that return together have not heard of each other yet. One that is gone is soon evicted.
        if is_done || (ctx.is_member(&id) && !peers.is_server(&id)) {
            available += weight;
            if is_done || (weight, id) > own_rank {
                ahead += weight;
            }
        }
    }
    let is_third = |weight: u64| 3 * weight >= electors.total();
    // No point vests before an absent elector with a third returns, and that one can clear the span alone.
    is_third(ahead) || (!is_third(available) && electors.iter().any(|(_, weight)| is_third(weight)))
}
