//! Requests between auditors and audited members. An auditor repeats a member's training round (a replay). Before the
//! replay it fetches the member's accumulators (what the member has learned but not sent yet), and after the replay the
//! member's trace (loss and gradient norm of each training step).
//!
//! A member that does not answer is asked again, until its silence counts as a refusal or there is hardly time left for
//! a record to contain the verdict (see `retry`). Silence is a refusal only if the member was able to answer. It was
//! able if it was online and reported that it has the audited record. It was also able, whatever it reports, if at
//! least [`MAX_UNANSWERED`] records since the first request have counted its work.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::OptionFuture;
use tokio::sync::{oneshot, watch};

use super::opener::{Asked, Opened, Opener, Unopened, request_time};
use super::retry::{FIRST_PAUSE, RetryDecision, RetryState};
use crate::chain::ChainState;
use crate::chain::audits::AuditTask;
use crate::chain::trace_proof::{
    self, MAX_UNANSWERED, ReplayCommitment, TRACE_TIMEOUT, TraceCheck, TraceLimits, TraceRequest, TraceResponse,
    Traces, request_deadline,
};
use crate::chain::validators::Validators;
use crate::config::scale::Slicing;
use crate::net::{Request, Response};
use crate::node::context::{Context, Next, NodeError, on_disk};
use crate::node::exchange::fetch::fetch_contribution;
use crate::node::model_sync::source_for_trainer;
use crate::node::trainer::{ModelSource, TrainerCommand};
use crate::protocol::AuditStage;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::Scheme;

/// How long a member may take to answer a request for its trace. After a mismatch, no request begins later than this.
const TRACE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit of each request for a trace after a mismatch, which the auditor can report without the trace. It is
/// short, so that a member cannot delay the accusation much beyond the deadline for these requests.
const MISMATCH_TRACE_TIMEOUT: Duration = Duration::from_secs(1);
/// An auditor that finds itself more rounds than this beyond the time for trace requests has been behind the others.
const CAUGHT_UP_ROUNDS: u64 = 2;
/// Maximum number of peers that are asked for an accumulator.
const MAX_PROVIDERS: usize = 16;

/// The audits that this peer does, and its own traces, for which its auditors ask.
pub(in crate::node) struct Audits {
    /// This peer's traces, each with the auditors that asked for it.
    traces: Arc<Mutex<Traces>>,
    /// Held while the traces are written, so that older ones never replace newer ones.
    writing: Arc<tokio::sync::Mutex<()>>,
    /// The last decided round. Background tasks can wait until it reaches some round.
    decided: watch::Receiver<Round>,
}

/// A function that returns whether a member is online and has the record of a slot (branch and round).
pub(in crate::node) type IsReady<'a> = &'a dyn Fn(&PeerId, &Slot) -> bool;

/// The outcome of a request to an audited member.
pub(in crate::node) enum AuditOutcome {
    /// The record that selects the leaves of this audit is decided, so the first request can be sent. The seed of the leaves is
    /// `None` if this peer has left the record's branch.
    Due(Box<AuditTask>, Result<Option<[u8; 32]>, NodeError>),
    /// The member opened its accumulators (sent them to the auditor), or did not.
    Opening(Box<OpenAudit>),
    /// The member sent its trace, or did not.
    Trace(Box<TraceQuery>, Option<TraceResponse>),
}

impl AuditOutcome {
    /// Returns the slot, the member and the draw of the audit.
    pub fn subject(&self) -> (Slot, PeerId, u8) {
        match self {
            Self::Due(task, _) => (task.contribution.commit.slot, task.contribution.member, task.draw),
            Self::Opening(audit) => {
                let one = &audit.asked.task.contribution;
                (one.commit.slot, one.member, audit.asked.task.draw)
            }
            Self::Trace(query, _) => (query.verdict.slot, query.verdict.member, query.verdict.draw),
        }
    }

    /// Returns the stage in which the audit goes on after this outcome.
    pub fn stage(&self) -> AuditStage {
        match self {
            Self::Opening(audit) if audit.answer.is_ok() => AuditStage::Replaying,
            Self::Opening(audit) if audit.retry.has_refused() && matches!(audit.answer, Err(Unopened::Silent)) => {
                AuditStage::Refused
            }
            Self::Trace(query, None) if query.retry.has_refused() => AuditStage::Refused,
            _ => AuditStage::Asking,
        }
    }
}

/// An audit before its replay.
pub(in crate::node) struct OpenAudit {
    asked: Asked,
    /// The input of the replay. It is dropped while the member is offline, since a model takes much memory.
    input: Option<ReplayInput>,
    /// The outcome of the last request.
    answer: Result<Opened, Unopened>,
    retry: RetryState,
}

/// The input of a replay: the model, and the member's contribution.
pub(super) struct ReplayInput {
    pub source: Result<ModelSource, String>,
    pub shards: Vec<Bytes>,
}

/// A request for a member's trace.
pub(in crate::node) struct TraceQuery {
    verdict: Verdict,
    commitment: ReplayCommitment,
    /// Whether the first request came early enough that the member had to answer it.
    in_time: bool,
    /// The round after which the auditor stops asking.
    until: Round,
    retry: RetryState,
}

impl Audits {
    pub fn new(traces: Traces, decided: watch::Receiver<Round>) -> Self {
        Self {
            traces: Arc::new(Mutex::new(traces)),
            writing: Arc::default(),
            decided,
        }
    }

    /// Keeps the trace of a round that this peer trained, for its auditors. The returned task stores it.
    pub fn keep_trace(
        &self,
        context: &Context,
        (branch, round): (Branch, Round),
        trace: Trace,
    ) -> impl Future<Output = Result<(), NodeError>> + use<> {
        locked(&self.traces).insert(&context.config.run, branch, round, trace);
        self.store_traces(context)
    }

    fn store_traces(&self, context: &Context) -> impl Future<Output = Result<(), NodeError>> + use<> {
        let (store, traces, writing) = (context.store.clone(), self.traces.clone(), self.writing.clone());
        async move {
            let _turn = writing.lock().await;
            let newest = locked(&traces).clone();
            on_disk(move || store.keep_traces(&newest)).await
        }
    }

    /// Answers an auditor's request for this peer's trace (verdicts, R25). Each selected auditor gets one answer, which
    /// is repeated if the auditor asks again. So the returned task notes on disk which auditor this peer answers before
    /// it sends the answer.
    pub fn respond(
        &self,
        context: &Context,
        chain: &ChainState,
        auditor: PeerId,
        ask: &TraceRequest,
        reply: oneshot::Sender<Response>,
    ) -> impl Future<Output = ()> + use<> {
        let answer = locked(&self.traces).respond(chain, &context.config.run, &context.keys, auditor, ask);
        let answer = answer.inspect_err(|why| {
            tracing::debug!(auditor = %auditor.short(), round = %ask.slot.round, why, "no trace for an auditor");
        });
        let (mut answer, stored) = (answer.ok(), self.store_traces(context));
        async move {
            if answer.is_some()
                && let Err(error) = stored.await
            {
                tracing::warn!(%error, "no trace for an auditor");
                answer = None;
            }
            let _gone = reply.send(answer.map_or(Response::Unknown, Response::Trace));
        }
    }

    /// Begins an audit: asks the member to open its accumulators. If another auditor accuses the member only of
    /// withholding its trace, asks for the trace instead.
    pub fn begin(&self, context: &Context, chain: &ChainState, task: AuditTask) -> Next<AuditOutcome> {
        if task.accusation.is_some_and(|accused| !accused.replay) {
            let verdict = trace_proof::matching(&task);
            return query_trace(context, chain, verdict, Trace::default());
        }
        if !context.config.samples_accumulators() {
            return self.request_opening(context, chain, task);
        }
        let round = task.work.round;
        let (mut decided, store) = (self.decided.clone(), context.store.clone());
        Next::spawn(async move {
            // Fails only when the node stops.
            let _ = decided.wait_for(|decided| *decided >= round).await;
            let stored = on_disk(move || store.record(round)).await;
            let seed = stored.map(|decided| Some(decided?.record.leaf_seed(&task.contribution.member)));
            AuditOutcome::Due(Box::new(task), seed)
        })
    }

    fn request_opening(&self, context: &Context, chain: &ChainState, task: AuditTask) -> Next<AuditOutcome> {
        let member = task.contribution.member;
        // The accuser may have fetched the accumulators from the member. In a dispute (after an accusation) all voters
        // fetch them, so other voters may have them as well, and the member need not serve everyone.
        let others = context.others();
        let validators = chain.validators().into_iter().flat_map(Validators::ids);
        let also = task
            .accusation
            .map(|accused| accused.accuser)
            .into_iter()
            .chain(validators.filter(|id| *id != context.keys.id()))
            .chain(others.into_iter().filter(|_| task.draw > 0));
        let providers: Vec<PeerId> = std::iter::once(member)
            .chain(also.filter(|id| *id != member))
            .take(MAX_PROVIDERS)
            .collect();
        let mut audit = Box::new(OpenAudit {
            retry: RetryState::new(Instant::now(), chain.agreed.round),
            asked: Asked {
                window: trace_proof::opening_window(&context.config.run, chain, &task),
                task,
                providers,
            },
            input: None,
            answer: Err(Unopened::Silent),
        });
        let (basis, opener) = (
            (!audit.asked.task.only_opens()).then(|| basis(context, &audit.asked.task)),
            self.opener(context, &audit.asked.task),
        );
        let basis = OptionFuture::from(basis);
        Next::spawn(async move {
            (audit.input, audit.answer) = tokio::join!(basis, opener.open(&audit.asked, Duration::ZERO));
            AuditOutcome::Opening(audit)
        })
    }

    /// Reports the verdict of a replay. If the verdict needs or can use the member's trace, asks for it first.
    pub fn replayed(
        &self,
        context: &Context,
        chain: &ChainState,
        verdict: Verdict,
        trace: Option<Trace>,
    ) -> Next<AuditOutcome> {
        let accused = chain.audits.dispute(&verdict).map(|open| open.finding);
        let about_trace = accused == Some(Finding::TraceWithheld) && verdict.finding == Finding::Match;
        // After the deadline the member need not answer. A mismatch is valid without the member's trace, and is then
        // reported at once.
        let late = chain.agreed.round >= request_deadline(&context.config.run, chain, &verdict);
        let bare = verdict.finding == Finding::Unclear || (verdict.finding == Finding::Mismatch && late);
        match trace.filter(|_| (verdict.draw == 0 && !bare) || about_trace) {
            Some(trace) => query_trace(context, chain, verdict, trace),
            None => report(verdict),
        }
    }

    /// Continues an audit after a request to the member, whether the member answered or not.
    pub fn finish(
        &self,
        context: &Context,
        chain: &ChainState,
        is_ready: IsReady<'_>,
        outcome: AuditOutcome,
    ) -> Vec<Next<AuditOutcome>> {
        match outcome {
            AuditOutcome::Due(task, Ok(Some(leaf_seed))) if task.work.branch == chain.agreed.branch => {
                vec![self.request_opening(context, chain, AuditTask { leaf_seed, ..*task })]
            }
            // Audits end with their branch.
            AuditOutcome::Due(_, Ok(_)) => Vec::new(),
            AuditOutcome::Due(_, Err(error)) => vec![Next::warn(format!("an audit could not be done: {error}"))],
            AuditOutcome::Opening(audit) if audit.answer.is_ok() && audit.asked.task.only_opens() => Vec::new(),
            AuditOutcome::Opening(audit) => vec![self.on_opening(context, chain, is_ready, audit)],
            AuditOutcome::Trace(query, answer) => on_trace(context, chain, is_ready, *query, answer),
        }
    }

    /// Continues an audit after the request for the accumulators. If they arrived, hands the audit to the trainer; if
    /// the input of the replay was dropped meanwhile, fetches it again first. If they did not arrive, `on_not_opened`
    /// decides what to do.
    fn on_opening(
        &self,
        context: &Context,
        chain: &ChainState,
        is_ready: IsReady<'_>,
        mut audit: Box<OpenAudit>,
    ) -> Next<AuditOutcome> {
        let opened = match std::mem::replace(&mut audit.answer, Err(Unopened::Silent)) {
            Ok(opened) => opened,
            Err(why) => return self.on_not_opened(context, chain, is_ready, audit, why),
        };
        let Some(found) = audit.input.take() else {
            let basis = basis(context, &audit.asked.task);
            return Next::spawn(async move {
                (audit.input, audit.answer) = (Some(basis.await), Ok(opened));
                AuditOutcome::Opening(audit)
            });
        };
        match found.source {
            Ok(source) => Next::Trainer(TrainerCommand::Audit {
                task: audit.asked.task,
                source,
                shards: opened.pieces.unwrap_or(found.shards),
                accumulators: opened.accumulators,
            }),
            Err(reason) => Next::warn(format!("an audit could not be done: {reason}")),
        }
    }

    /// Decides about a member that did not open its accumulators: asks again, accuses the member, or drops the audit.
    fn on_not_opened(
        &self,
        context: &Context,
        chain: &ChainState,
        is_ready: IsReady<'_>,
        mut audit: Box<OpenAudit>,
        why: Unopened,
    ) -> Next<AuditOutcome> {
        let (member, slot) = (
            audit.asked.task.contribution.member,
            audit.asked.task.contribution.commit.slot,
        );
        let (able, now) = (
            could_respond(chain, is_ready, &member, &slot, &audit.retry),
            Instant::now(),
        );
        audit.retry.failed(able);
        if why == Unopened::Slow {
            audit.retry.was_sending(now);
        }
        let bound = chain
            .has_validators()
            .then(|| request_time(&context.net, &audit.asked.task));
        let (record, window) = (chain.agreed.round, &audit.asked.window);
        let decision = match chain.has_validators() {
            true => audit.retry.decide_as_validator(now, record, window),
            false => audit.retry.decide(now, record, window, bound),
        };
        // The opener makes no pause once the window has ended.
        let is_overtime = record >= window.end;
        match decision {
            RetryDecision::Ask(pause) => {
                audit.retry.ask_at(now + pause);
                if !able {
                    audit.input = None;
                }
                let opener = self.opener(context, &audit.asked.task);
                Next::spawn(async move {
                    if is_overtime {
                        tokio::time::sleep(pause).await;
                    }
                    audit.answer = opener.open(&audit.asked, pause).await;
                    AuditOutcome::Opening(audit)
                })
            }
            RetryDecision::Accuse if !able && came_late(&audit) => Next::warn(format!(
                "{} has gone before this peer could audit its round {}. This peer drops the audit, and accuses nobody",
                member.short(),
                slot.round
            )),
            // Reports the accusation at once, without waiting for other audits, since rounds may be short.
            RetryDecision::Accuse => report(trace_proof::not_opened(&audit.asked.task)),
            RetryDecision::Drop => Next::warn(format!(
                "rounds are too short to tell whether {} is offline: its contribution to round {} was not audited",
                member.short(),
                slot.round
            )),
            RetryDecision::TooSlow => Next::warn(format!(
                "the line to {} was too slow for an audit of its round {}. This peer drops the audit, and accuses nobody",
                member.short(),
                slot.round
            )),
        }
    }

    fn opener(&self, context: &Context, task: &AuditTask) -> Opener {
        Opener::new(context, slicing(context, task), self.decided.clone())
    }
}

fn locked(traces: &Mutex<Traces>) -> MutexGuard<'_, Traces> {
    traces.lock().unwrap_or_else(PoisonError::into_inner)
}

fn report(verdict: Verdict) -> Next<AuditOutcome> {
    Next::Protocol(Event::Audited(verdict))
}

pub(super) fn slicing(context: &Context, task: &AuditTask) -> Option<Slicing> {
    let charter = context.steering.charters().of(task.work.branch);
    charter.slicing(&context.config.run, task.work.round)
}

/// Fetches the input of a replay.
pub(super) fn basis(context: &Context, task: &AuditTask) -> impl Future<Output = ReplayInput> + Send + use<> {
    let (net, others, commit) = (context.net.clone(), context.others(), task.contribution.commit.clone());
    let source = source_for_trainer(context, task.work.round.previous());
    let is_sliced = slicing(context, task).is_some();
    async move {
        let source = source.await;
        let shards = match is_sliced {
            true => Ok(Vec::new()),
            false => fetch_contribution(&net, &commit, &others, u64::MAX).await,
        };
        ReplayInput {
            source,
            shards: shards.unwrap_or_default(),
        }
    }
}

/// Asks an audited member for its trace. The request contains a hash of this peer's own trace, but not the trace
/// itself. The hash proves later that this peer did the replay before it saw the member's trace (verdicts, R25). If the
/// member is only accused of withholding its trace, there was no replay, and `trace` is empty.
fn query_trace(context: &Context, chain: &ChainState, verdict: Verdict, trace: Trace) -> Next<AuditOutcome> {
    let question = ReplayCommitment::new(&context.keys, verdict.slot, verdict.member, trace);
    let until = request_deadline(&context.config.run, chain, &verdict);
    let query = TraceQuery {
        in_time: chain.agreed.round < until,
        verdict,
        commitment: question,
        until,
        retry: RetryState::new(Instant::now(), chain.agreed.round),
    };
    send_query(context, query, Duration::ZERO)
}

/// Sends the request for a trace after a pause.
fn send_query(context: &Context, query: TraceQuery, pause: Duration) -> Next<AuditOutcome> {
    let ask = query.commitment.request(query.verdict.selection.clone());
    let (net, member) = (context.net.clone(), query.verdict.member);
    let timeout = match query.verdict.finding {
        Finding::Mismatch => MISMATCH_TRACE_TIMEOUT,
        _ => TRACE_RESPONSE_TIMEOUT,
    };
    Next::spawn(async move {
        tokio::time::sleep(pause).await;
        let answer = match net.request(member, Request::Trace(ask), timeout).await {
            Ok(Response::Trace(answer)) => Some(answer),
            _ => None,
        };
        AuditOutcome::Trace(Box::new(query), answer)
    })
}

/// Whether this peer first asked after a later record, as it does when it catches up. An honest member may be gone by then.
fn came_late(audit: &OpenAudit) -> bool {
    let (task, round) = (&audit.asked.task, audit.asked.task.work.round);
    task.draw == 0 && audit.retry.record() > round
}

/// Returns whether this member was able to answer the last request about the round of this slot.
fn could_respond(chain: &ChainState, is_ready: IsReady<'_>, member: &PeerId, slot: &Slot, retry: &RetryState) -> bool {
    // A counted contribution names the record before it, so its author has that record. One or two such contributions
    // may have been sent before the first request, so they prove nothing.
    let counted = chain.member(member).is_some_and(|one| {
        let since = one.work.iter().filter(|(round, _)| *round > retry.record());
        slot.branch == chain.agreed.branch && one.missed_rounds == 0 && since.count() >= MAX_UNANSWERED as usize
    });
    counted || is_ready(member, slot)
}

/// Continues after a request for a trace, whether the member answered or not: asks again, or reports the verdict. Drops
/// a verdict that is not valid without the trace.
fn on_trace(
    context: &Context,
    chain: &ChainState,
    is_ready: IsReady<'_>,
    mut query: TraceQuery,
    answer: Option<TraceResponse>,
) -> Vec<Next<AuditOutcome>> {
    let (slot, member) = (query.verdict.slot, query.verdict.member);
    if answer.is_none() {
        let able = could_respond(chain, is_ready, &member, &slot, &query.retry);
        query.retry.failed(able);
        let retry = &query.retry;
        let (waits, pause) = match query.verdict.finding {
            // A mismatch is valid without the member's trace, though it proves more with the trace.
            Finding::Mismatch => (retry.elapsed() < TRACE_RESPONSE_TIMEOUT, FIRST_PAUSE),
            _ => (retry.elapsed() < TRACE_TIMEOUT || !retry.has_refused(), retry.pause()),
        };
        if waits && chain.agreed.round < query.until {
            query.retry.ask_at(Instant::now() + pause);
            return vec![send_query(context, query, pause)];
        }
    }
    // An auditor that has just caught up may have asked a member for which the time for requests was long over.
    let was_behind = chain.agreed.round.0 > query.until.0 + CAUGHT_UP_ROUNDS;
    let refused = query.in_time && query.retry.has_refused() && !was_behind;
    let TraceQuery {
        mut verdict,
        commitment: question,
        ..
    } = query;
    let bound = chain.charter.trace_bound(&context.config.run, slot.round);
    let limits = TraceLimits::new(&context.config.run.verification, &verdict);
    if verdict.draw > 0 {
        let Some(claim) = chain.audits.dispute(&verdict).map(|open| open.claim) else {
            return Vec::new();
        };
        verdict.finding = match answer {
            Some(answer) => {
                let finding = |limit| question.finding(&claim, &answer, limit, Scheme::Ed25519);
                match [limits.clear, limits.convict].map(finding) {
                    [strict, mild] if strict == mild => strict,
                    _ => return Vec::new(),
                }
            }
            None if refused => Finding::TraceWithheld,
            None => return Vec::new(),
        };
        return vec![report(verdict)];
    }
    let claim = chain.audits.auditable(slot.round).and_then(|open| open.claim(&member));
    let Some(claim) = claim.filter(|_| slot.branch == chain.agreed.branch) else {
        return Vec::new();
    };
    let responded = answer.is_some();
    let heard = answer.map_or(TraceCheck::Invalid, |answer| {
        question.check(claim, answer, bound, Scheme::Ed25519)
    });
    let agrees = verdict.finding == Finding::Match;
    match heard {
        TraceCheck::Differs(_, shown) if agrees && shown.first_difference(limits.accuse).is_none() => {
            let (member, round) = (member.short(), slot.round);
            vec![Next::warn(format!(
                "{member} did its work of round {round}, but rounding moved the losses beyond verification.trace_bound, so this audit is not paid and confirms nobody"
            ))]
        }
        TraceCheck::Differs(step, shown) => {
            let (member, round, steps) = (member.short(), slot.round, trace_proof::describe_difference(step));
            let warning = match agrees {
                true => format!("{member} did its work of round {round}, but committed to another trace: {steps}"),
                false => format!("{member} did not do its work of round {round} as assigned: {steps}"),
            };
            if agrees {
                verdict.finding = Finding::TraceWithheld;
            }
            verdict.replay_proof = Some(*shown);
            vec![Next::warn(warning), report(verdict)]
        }
        TraceCheck::Invalid | TraceCheck::OtherCommitment if !agrees => vec![report(verdict)],
        TraceCheck::Proven(shown) => {
            verdict.replay_proof = Some(*shown);
            vec![report(verdict)]
        }
        TraceCheck::Invalid if refused || responded => {
            verdict.finding = Finding::TraceWithheld;
            vec![report(verdict)]
        }
        TraceCheck::Invalid | TraceCheck::OtherCommitment => Vec::new(),
    }
}
