//! How an auditor proves that it replayed (trained again) a member's round that it reports as a match (R25).
//!
//! Only the member that trained a round, and an auditor that replays it, know its [`Trace`] (loss and gradient norm of
//! each training step). The member's commit, its signed description of the result, contains only the trace's root. So
//! an auditor replays first, and then:
//!
//! 1. The auditor commits to its own trace: it sends the member the hash
//!    `C = H(slot, member, auditor, own trace, salt)`, with the proof that it was selected. The salt is a secret random
//!    value, so the hash does not reveal the trace.
//! 2. The member responds with its whole trace, and signs slot, auditor, `C` and the trace's root. The member accepts
//!    one `C` from each auditor and repeats the same response later. So an auditor that has seen the trace cannot
//!    commit to a copy of it.
//! 3. The verdict shows what `C` was computed from, and carries both traces and the signature. Every voter checks that
//!    `C` is correct, that the member signed it, that the member's trace has the committed root, and that both traces
//!    agree in at least three quarters of the steps. Gradient norms may differ by `verification.trace_bound`, losses by
//!    a hundredth of it, because losses differ much less between honest machines. The difference of two losses
//!    below 3 is relative to 3.
//!
//! ```text
//! record    r        ..        deadline | deadline+1     ..      r + verdict_rounds
//!           members answer requests     | matching verdicts are sent, with the traces
//! ```
//! A matching verdict publishes the trace. So auditors send matching verdicts only after the deadline
//! ([`trace_request_deadline`]), and members answer requests only until then. An auditor that replays too slowly is not
//! paid, and harms nobody. A member that is one record behind passes the deadline later, and so answers one record
//! longer. An auditor that signs off sends its verdicts at once, and voters keep them until the deadline. Another auditor of the
//! same work can then copy the trace, but that work has been checked.
//!
//! **A member that withholds its trace** is accused ([`Finding::TraceWithheld`], [`crate::chain::audits`]). Either it was
//! online and did not respond in time, or its trace is far from the auditor's although its work matches the replay. In
//! the second case the verdict shows both traces. After the deadline the member answers every voter that asks about the
//! dispute. If the accuser got no response, voters only ask for the trace. If the accuser got a trace that differs,
//! voters replay the round and compare. So a member that withholds its trace from all, or commits to one far off, loses
//! the round's pay and gets a strike. A member that answers all but one auditor costs that auditor its pay, and the
//! voters one message each.
//!
//! **Rounding** can drive honest traces beyond `verification.trace_bound`. A record then refuses them as proof, so the
//! auditor is not paid. It accuses only if they differ by far more ([`TraceLimits`]).
//!
//! **If the work itself differs**, the auditor also asks for the member's trace, for at most a few seconds. The
//! verdict then shows both traces, so that anyone can read from the record which step differs first
//! ([`ReplayProof::first_difference`]). The auditor sends such a verdict at once: after it, no match on that round is
//! paid, so nobody gains from copying the trace.
//!
//! **Limit.** A member and its auditor can collude, since they can agree on a trace. So can two auditors selected for
//! the same work, of which only one replays. Therefore one match clears nobody, and more than a third of the voting
//! weight decides a dispute.
//!
//! The proof is weak in long rounds of bf16 and TF32, where the auditor must hit the loss of most steps within 0.8%,
//! or within 0.024 nats if the loss is below 3. With large batches, whose losses vary little, a guess may be that near. A member
//! can also spoil its auditor's proof by committing to losses that are off by less than [`TraceLimits::accuse`], which allows
//! 0.3 nats or more in bf16. The member then gets no confirmation.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use super::audits::{AuditTask, Claim, trace_request_deadline};
use super::beacon;
use crate::chain::state::ChainState;

use crate::config::{RunConfig, VerificationConfig};
use crate::types::*;
use crate::wire::{Keys, Scheme, verify_bytes};

/// A peer stores at most as many traces as it needs on this many branches (separate continuations of the run after a
/// split).
const BRANCHES: u64 = 4;

/// The error if this peer is asked for a trace that it does not have.
const NOT_HERE: &str = "the trace was not stored, or was dropped";

/// A member counts as silent after it has left this many requests of an auditor in a row unanswered. Only requests
/// count that the member was able to answer: it was online and had the audited record.
pub const MAX_UNANSWERED: u32 = 3;

/// How long an auditor asks a member for its trace before the member counts as silent, unless [`request_deadline`]
/// comes first.
pub const TRACE_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest allowed difference between two losses is this many times smaller than that between two gradient norms.
const LOSS_SCALE: f64 = 100.0;

/// The least divisor of the relative difference of two losses, in nats. As a loss falls, neither its rounding error nor its
/// difference from another batch's loss shrinks in proportion (`launch/lab/results/audits.md`).
const LEAST_LOSS: f64 = 3.0;

/// Honest traces are up to about this many times as far apart as the pseudo-gradients of their rounds
/// (`launch/lab/results/audits.md`).
const TRACE_PER_DISTANCE: f64 = 20.0;

/// One in this many steps of a trace may differ by more than the bound.
const OUTLIERS: usize = 4;

/// The purpose of a member's signature on its response. The purpose is signed, too, so that the signature cannot be
/// used for anything else. `SALT_DOMAIN` is the purpose of the signature from which an auditor derives its salt.
const RESPONSE_DOMAIN: &str = "trace-answer";
const SALT_DOMAIN: &str = "audit-salt";

impl Trace {
    /// Makes a trace from the loss and gradient norm of each step.
    pub fn of(steps: impl IntoIterator<Item = (f32, f64)>) -> Self {
        let bytes = |(loss, norm): (f32, f64)| {
            let mut bytes = [0; 12];
            bytes[..4].copy_from_slice(&loss.to_bits().to_le_bytes());
            bytes[4..].copy_from_slice(&norm.to_bits().to_le_bytes());
            bytes
        };
        Self(steps.into_iter().map(bytes).collect())
    }

    /// Loss and gradient norm of each step.
    pub fn steps(&self) -> impl Iterator<Item = (f32, f64)> + '_ {
        self.0.iter().map(|[a, b, c, d, norm @ ..]| {
            let loss = f32::from_bits(u32::from_le_bytes([*a, *b, *c, *d]));
            (loss, f64::from_bits(u64::from_le_bytes(*norm)))
        })
    }

    /// The Merkle root of this trace, as commits contain it. The `trainer` crate computes the same root.
    pub fn root(&self) -> Hash {
        let leaf = |(step, bytes): (usize, &[u8; 12])| {
            let step = u32::try_from(step).unwrap_or(u32::MAX).to_le_bytes();
            hash(&[b"murmur/trace/2\0", &step, bytes])
        };
        let mut level: Vec<Hash> = self.0.iter().enumerate().map(leaf).collect();
        while level.len() > 1 {
            let node = |pair: &[Hash]| match pair {
                [left, right] => hash(&[b"murmur/trace-node/1\0", &left.0, &right.0]),
                _ => pair.first().copied().unwrap_or_default(),
            };
            level = level.chunks(2).map(node).collect();
        }
        let steps = u32::try_from(self.0.len()).unwrap_or(u32::MAX).to_le_bytes();
        let top = level.first().copied().unwrap_or_default();
        hash(&[b"murmur/trace-root/1\0", &steps, &top.0])
    }

    /// For each step that both traces have, returns their distance: the relative difference of the gradient norms, or a
    /// hundred times the relative difference of the losses if that is more. The difference of losses below 3 is relative to 3.
    pub fn distances(&self, other: &Self) -> impl Iterator<Item = f64> {
        let relative = |[a, b]: [f64; 2], least: f64| match a == b {
            true => 0.0,
            false => (a - b).abs() / a.abs().max(b.abs()).max(least),
        };
        self.steps().zip(other.steps()).map(move |(a, b)| {
            let (losses, norms) = ([f64::from(a.0), f64::from(b.0)], [a.1, b.1]);
            // A value that is not finite is infinitely far from every other.
            match [losses, norms].as_flattened().iter().all(|value| value.is_finite()) {
                true => relative(norms, 0.0).max(LOSS_SCALE * relative(losses, LEAST_LOSS)),
                false => f64::INFINITY,
            }
        })
    }

    /// Returns the upper quartile of the steps' distances: at most a quarter of the steps differ by more. Single steps
    /// do not count, because in low precision even honest peers differ much in some steps. If a member trained on other
    /// data, nearly all steps differ. An auditor that invents steps instead of replaying them saves at most a quarter
    /// of the replay.
    pub fn distance(&self, other: &Self) -> f64 {
        let mut all: Vec<f64> = self.distances(other).collect();
        all.sort_by(|a, b| b.total_cmp(a));
        all.get(all.len() / OUTLIERS).copied().unwrap_or(0.0)
    }

    /// Returns `None` if the traces match: both have the same number of steps, and at most a quarter of the steps
    /// differ by more than `bound`. Otherwise returns the first step, counted from 0, that differs by more than `bound`
    /// or that one trace lacks.
    /// `bound` gives the bound of each step, counted from 0.
    pub fn first_difference_by(&self, other: &Self, bound: impl Fn(usize) -> f64) -> Option<usize> {
        let steps = self.distances(other).enumerate();
        let mut beyond = steps.filter(|(step, distance)| *distance > bound(*step));
        let (first, shared) = (beyond.next().map(|(step, _)| step), self.0.len().min(other.0.len()));
        let count = usize::from(first.is_some()) + beyond.count();
        (self.0.len() != other.0.len() || count > shared / OUTLIERS).then(|| first.unwrap_or(shared))
    }
}

fn hash(parts: &[&[u8]]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    Hash(*hasher.finalize().as_bytes())
}

/// Run, branch and round, as they are signed.
fn slot_bytes(slot: &Slot) -> Vec<u8> {
    [&slot.run.0[..], &slot.branch.to_le_bytes(), &slot.round.0.to_le_bytes()].concat()
}

/// The commitment that an auditor makes before it gets the member's trace.
pub fn commitment(slot: &Slot, member: &PeerId, auditor: &PeerId, trace: &Trace, salt: &[u8; 32]) -> Hash {
    let head = [&slot_bytes(slot)[..], &member.0, &auditor.0, salt].concat();
    Hash::derive(
        "murmur/v1/audit-commitment",
        &[&head[..], trace.0.as_flattened()].concat(),
    )
}

/// The salt of an auditor's commitment. No other peer can guess it, and the auditor computes the same salt after a
/// restart.
fn salt(keys: &Keys, slot: &Slot, member: &PeerId) -> [u8; 32] {
    let secret = keys.sign_bytes(SALT_DOMAIN, &[&slot_bytes(slot)[..], &member.0].concat());
    Hash::of(&secret.0).0
}

fn response_bytes(slot: &Slot, auditor: &PeerId, commitment: &Hash, trace_root: &Hash) -> Vec<u8> {
    [&slot_bytes(slot)[..], &auditor.0, &commitment.0, &trace_root.0].concat()
}

/// A request for a member's trace.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct TraceRequest {
    /// Run, branch and the audited round; view 0.
    pub slot: Slot,
    /// Proof that sortition (a private random draw) selected the auditor; `None` for a voter in a dispute.
    pub selection: Option<SortitionProof>,
    /// The auditor's commitment to its own trace.
    pub commitment: Hash,
}

/// A member's response to a [`TraceRequest`].
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct TraceResponse {
    /// The first commitment that the auditor sent for this trace. The member ignores later ones.
    pub commitment: Hash,
    /// The member's trace.
    pub trace: Trace,
    /// The member's signature over slot, auditor, `commitment` and the trace's root.
    pub signature: Signature,
}

/// The result of checking a member's trace.
#[derive(Debug, PartialEq, Eq)]
pub enum TraceCheck {
    /// The traces match. With this proof, the verdict shows that its auditor replayed the round.
    Proven(Box<ReplayProof>),
    /// The member responded to an earlier commitment of this auditor, perhaps from before a restart. That proves
    /// nothing, and nobody is at fault.
    OtherCommitment,
    /// The traces differ. Contains the first step that differs, counted from 0, and the proof that the verdict can
    /// show.
    Differs(usize, Box<ReplayProof>),
    /// The response is not valid: the member did not sign it, or its commit names another trace.
    Invalid,
}

/// An auditor's commitment to the trace of its replay. Creates the request for the member's trace, and checks the
/// response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplayCommitment {
    /// Run, branch and the audited round; view 0.
    pub slot: Slot,
    /// The audited member.
    pub member: PeerId,
    pub auditor: PeerId,
    /// The trace of the auditor's replay.
    pub trace: Trace,
    /// Random bytes that are hashed with the trace. Without them, others could guess traces and compare their hashes
    /// with the commitment.
    pub salt: [u8; 32],
}

impl ReplayCommitment {
    /// Creates the commitment of the auditor with these keys.
    pub fn new(keys: &Keys, slot: Slot, member: PeerId, trace: Trace) -> Self {
        Self {
            slot,
            member,
            auditor: keys.id(),
            trace,
            salt: salt(keys, &slot, &member),
        }
    }

    fn commitment(&self) -> Hash {
        commitment(&self.slot, &self.member, &self.auditor, &self.trace, &self.salt)
    }

    /// The request to send, with the proof of selection if there is one.
    pub fn request(&self, selection: Option<SortitionProof>) -> TraceRequest {
        TraceRequest {
            slot: self.slot,
            selection,
            commitment: self.commitment(),
        }
    }

    /// Whether the member signed the response, and the response contains the trace whose root is in `claim`.
    fn is_valid(&self, claim: &Claim, response: &TraceResponse, scheme: Scheme) -> bool {
        let signed = response_bytes(&self.slot, &self.auditor, &response.commitment, &claim.trace_root);
        // A record has no room for a trace with more steps.
        response.trace.0.len() as u64 <= MAX_STEPS
            && verify_bytes(scheme, RESPONSE_DOMAIN, &signed, self.member, response.signature).is_ok()
            && response.trace.root() == claim.trace_root
    }

    /// Checks a response for an auditor that sortition selected. `claim` is the member's work in the record.
    pub fn check(&self, claim: &Claim, response: TraceResponse, bound: f64, scheme: Scheme) -> TraceCheck {
        if !self.is_valid(claim, &response, scheme) {
            return TraceCheck::Invalid;
        }
        if response.commitment != self.commitment() {
            return TraceCheck::OtherCommitment;
        }
        let parts = self.trace.first_difference_by(&response.trace, |_| bound);
        let proof = Box::new(ReplayProof {
            salt: self.salt,
            trace: self.trace.clone(),
            member_trace: response.trace,
            member_signature: response.signature,
        });
        match parts {
            Some(step) => TraceCheck::Differs(step, proof),
            None => TraceCheck::Proven(proof),
        }
    }

    /// Checks a response for a voter in a dispute. A voter that replayed compares the traces; the others only need a
    /// valid response.
    pub fn finding(&self, claim: &Claim, response: &TraceResponse, bound: f64, scheme: Scheme) -> Finding {
        let compared = self.trace.0.is_empty() || self.trace.first_difference_by(&response.trace, |_| bound).is_none();
        match self.is_valid(claim, response, scheme) && compared {
            true => Finding::Match,
            false => Finding::TraceWithheld,
        }
    }
}

/// Returns the last round for an auditor's requests for a trace: once its record is decided, the auditor stops asking.
/// One record later, members no longer answer auditors that sortition selected. Voters in a dispute stop after half of
/// the time for their verdicts, so that they can still report. An auditor may accuse a member of silence only if it
/// sent its first request before this record was decided. A member that is one record ahead may rightly refuse a later
/// request.
pub fn request_deadline(config: &RunConfig, chain: &ChainState, verdict: &Verdict) -> Round {
    let verification = &config.verification;
    match chain.audits.dispute(verdict).filter(|_| verdict.draw > 0) {
        Some(open) => Round(open.since.0.saturating_add(verification.verdict_rounds / 2)),
        None => trace_request_deadline(verification, verdict.slot.round),
    }
}

/// The rounds in which a member has to open its accumulators: to prove to an auditor what it has learned but not sent
/// yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpeningWindow {
    /// Once the record of this round is decided, the auditor accuses a member that refuses, without giving it more
    /// time.
    pub half: Round,
    /// Once the record of this round is decided, the auditor no longer waits for a member that is offline: the verdict
    /// still has to get into a record.
    pub end: Round,
}

/// Returns the rounds in which the member has to open its accumulators for this audit.
pub fn opening_window(config: &RunConfig, chain: &ChainState, task: &AuditTask) -> OpeningWindow {
    let (round, member) = (task.work.round, task.contribution.member);
    if task.draw == 0 && chain.has_validators() {
        // Later replays might miss their verdicts.
        let end = trace_request_deadline(&config.verification, round);
        return OpeningWindow { half: end, end };
    }
    let dispute = chain.audits.dispute_over(round, member).filter(|_| task.draw > 0);
    let from = dispute.map_or(round, |open| open.since);
    let rounds = config.verification.verdict_rounds;
    let after = |rounds: u64| Round(from.0.saturating_add(rounds));
    let half = rounds / 2;
    OpeningWindow {
        half: after(half),
        // In a dispute all voters report at once, and records need time for all verdicts.
        end: after(if task.draw > 0 {
            half
        } else {
            half.max(rounds.saturating_sub(2))
        }),
    }
}

/// The verdict on a member that did not open its accumulators. Without them nothing can be replayed.
pub fn not_opened(task: &AuditTask) -> Verdict {
    Verdict {
        selection: task.selection.clone(),
        finding: Finding::NotOpened,
        distance_nanos: u64::MAX,
        ..matching(task)
    }
}

/// Returns a verdict that reports a match, for a voter in a dispute that only has to ask for the trace. The voter
/// changes the finding if the member does not answer.
pub fn matching(task: &AuditTask) -> Verdict {
    Verdict {
        slot: Slot {
            view: 0,
            ..task.contribution.commit.slot
        },
        member: task.contribution.member,
        draw: task.draw,
        selection: None,
        finding: Finding::Match,
        distance_nanos: 0,
        replay_proof: None,
    }
}

impl ReplayProof {
    /// The first step, counted from 0, in which the auditor's trace and the member's differ. `None` if they match.
    pub fn first_difference(&self, bound: f64) -> Option<usize> {
        self.trace.first_difference_by(&self.member_trace, |_| bound)
    }
}

/// The [`Trace::distance`]s by which a peer judges a member whose work matches the peer's replay.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TraceLimits {
    /// Up to here, a voter clears the member. It is the same for all peers, and at most half of what any auditor
    /// allows, so that voters seldom refute an honest accuser.
    pub clear: f64,
    /// Beyond this, a voter finds the trace false. In between it does not vote.
    pub convict: f64,
    /// Beyond this, an auditor accuses.
    pub accuse: f64,
}

impl TraceLimits {
    /// `verdict` has the distance of the member's work from this peer's replay.
    pub fn new(verification: &VerificationConfig, verdict: &Verdict) -> Self {
        let clear = verification
            .trace_bound
            .max(TRACE_PER_DISTANCE * verification.max_distance);
        let convict = clear.max(TRACE_PER_DISTANCE * verdict.distance_nanos as f64 / 1e9);
        Self {
            clear,
            convict,
            accuse: 2.0 * convict,
        }
    }
}

/// Describes in words where two traces begin to differ. `step` is the first step that differs, counted from 0.
pub fn describe_difference(step: usize) -> String {
    match step {
        0 => "the first step does not agree".to_owned(),
        1 => "the first step agrees; step 2 does not".to_owned(),
        _ => format!("the first {step} steps agree; step {} does not", step + 1),
    }
}

/// Checks that a verdict carries the proof that it needs, and none that it must not have.
pub(in crate::chain) fn check(
    verdict: &Verdict,
    auditor: &PeerId,
    claim: Option<&Claim>,
    bound: f64,
    scheme: Scheme,
) -> Result<(), &'static str> {
    let needed = verdict.draw == 0 && verdict.finding == Finding::Match;
    let allowed = verdict.draw == 0 && matches!(verdict.finding, Finding::TraceWithheld | Finding::Mismatch);
    let is_withheld = verdict.finding == Finding::TraceWithheld;
    let (proof, claim) = match (&verdict.replay_proof, claim) {
        (None, _) if !needed => return Ok(()),
        (Some(proof), Some(claim)) if needed || allowed => (proof, claim),
        (None, _) => return Err("reports a match without a replay proof"),
        (Some(_), _) => return Err("carries a replay proof that its finding must not have"),
    };
    let (slot, member) = (&verdict.slot, &verdict.member);
    if proof.trace.0.len().max(proof.member_trace.0.len()) as u64 > MAX_STEPS {
        return Err("a trace has more steps than a round");
    }
    if proof.member_trace.root() != claim.trace_root {
        return Err("the member's trace is not the one that the member committed to");
    }
    let commitment = commitment(slot, member, auditor, &proof.trace, &proof.salt);
    let signed = response_bytes(slot, auditor, &commitment, &claim.trace_root);
    if verify_bytes(scheme, RESPONSE_DOMAIN, &signed, *member, proof.member_signature).is_err() {
        return Err("the member did not sign a response to this auditor's commitment");
    }
    match proof.trace.first_difference_by(&proof.member_trace, |_| bound) {
        Some(_) if needed => Err("the auditor's trace differs from the member's"),
        None if is_withheld => Err("reports another trace of the member, but both traces match"),
        _ => Ok(()),
    }
}

/// Signs the response by which a member sends its trace.
pub(crate) fn sign_response(
    keys: &Keys,
    slot: &Slot,
    auditor: &PeerId,
    commitment: &Hash,
    trace_root: &Hash,
) -> Signature {
    keys.sign_bytes(RESPONSE_DOMAIN, &response_bytes(slot, auditor, commitment, trace_root))
}

/// This peer's own trace of a round, and the auditors that got it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct StoredTrace {
    branch: Branch,
    round: Round,
    trace: Trace,
    /// Auditors with their first commitments, in the order of their requests.
    commitments: Vec<(PeerId, Hash)>,
}

/// This peer's own traces, with the auditors that got them. They must be on disk before a response is sent: if the peer
/// forgot a response and answered a second commitment of the same auditor, an auditor that did not replay could commit
/// to a copy of the trace.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Traces(Vec<StoredTrace>);

impl Traces {
    /// Stores the trace of a round on this branch, and drops older ones of the branch that nobody may ask for any more.
    /// Traces of other branches stay, because a peer that returns from a branch is asked for what it did before.
    pub fn insert(&mut self, config: &RunConfig, branch: Branch, round: Round, trace: Trace) {
        // A trace is needed until no more verdicts on its round are accepted and the last dispute over the round is
        // closed.
        let rounds = config.verification.verdict_rounds.saturating_mul(2);
        // After a change of branch, this peer may have the same trace twice. Auditors may have got it on the other
        // branch, so their commitments are kept.
        let commitments = match self.0.iter().position(|stored| stored.trace == trace) {
            Some(at) => self.0.remove(at).commitments,
            None => Vec::new(),
        };
        let most = usize::try_from(rounds.saturating_mul(BRANCHES)).unwrap_or(usize::MAX);
        self.0
            .retain(|stored| stored.branch != branch || stored.round.0.saturating_add(rounds) >= round.0);
        self.0.drain(..self.0.len().saturating_sub(most));
        self.0.push(StoredTrace {
            branch,
            round,
            trace,
            commitments,
        });
    }

    /// The trace with this root.
    pub fn find(&self, root: Hash) -> Option<Trace> {
        let mut all = self.0.iter().map(|stored| &stored.trace);
        all.find(|trace| trace.root() == root).cloned()
    }

    /// Answers a request for one of this peer's traces. Until the deadline, answers auditors that sortition selected,
    /// each for its first commitment only. After the deadline, answers every voter if there is a dispute over whether
    /// this peer withheld the trace.
    ///
    /// # Errors
    /// The reason why there is no answer.
    pub fn respond(
        &mut self,
        chain: &ChainState,
        config: &RunConfig,
        keys: &Keys,
        auditor: PeerId,
        request: &TraceRequest,
    ) -> Result<TraceResponse, &'static str> {
        let (here, me, round) = (chain.next_slot(), keys.id(), request.slot.round);
        if (request.slot.run, request.slot.branch) != (here.run, here.branch) {
            return Err("the request is for another run or branch");
        }
        let over = chain.agreed.round > trace_request_deadline(&config.verification, round);
        let Some(selection) = &request.selection else {
            let open = chain.audits.dispute_over(round, me);
            let open = open.filter(|open| over && open.finding == Finding::TraceWithheld);
            let claim = open
                .ok_or("no dispute about this trace is open, or auditors may still ask")?
                .claim;
            if !chain.votes.is_voter(&auditor) {
                return Err("the peer is no voter");
            }
            // Voters in a dispute earn nothing by copying the trace, so they may have it without an earlier commitment.
            return self.response(keys, &request.slot, &auditor, request.commitment, claim.trace_root);
        };
        let auditable = chain
            .audits
            .auditable(round)
            .ok_or("the round cannot be audited any more")?;
        if over {
            return Err("too late: verdicts may already show the trace");
        }
        let key = chain.member(&auditor).map(|member| member.vrf_key).unwrap_or_default();
        let selection = beacon::verify_selection(selection, &key, &auditable.seed, round, &me, keys.scheme());
        let selects = |value| {
            chain
                .authority
                .selects(&config.verification, auditable, &auditor, &me, value)
        };
        if !selection.is_some_and(selects) {
            return Err("its proof does not show that it was selected");
        }
        let root = auditable
            .claim(&me)
            .ok_or("no contribution to this round was counted")?
            .trace_root;
        let stored = self.0.iter_mut().find(|stored| stored.trace.root() == root);
        let stored = stored.ok_or(NOT_HERE)?;
        let commitment = match stored.commitments.iter().find(|(id, _)| *id == auditor) {
            Some((_, first)) => *first,
            None => {
                stored.commitments.push((auditor, request.commitment));
                request.commitment
            }
        };
        self.response(keys, &request.slot, &auditor, commitment, root)
    }

    fn response(
        &self,
        keys: &Keys,
        slot: &Slot,
        auditor: &PeerId,
        commitment: Hash,
        root: Hash,
    ) -> Result<TraceResponse, &'static str> {
        Ok(TraceResponse {
            commitment,
            trace: self.find(root).ok_or(NOT_HERE)?,
            signature: sign_response(keys, slot, auditor, &commitment, &root),
        })
    }
}
