//! Simulated training and audits. Nothing is computed: the simulator only determines how long the work takes, and what
//! an auditor would find.

use super::{Item, World};
use crate::chain::TrainingTask;
use crate::chain::audits::AuditTask;
use crate::chain::audits::Claim;
use crate::chain::trace_proof::{
    self, MAX_UNANSWERED, OpeningWindow, ReplayCommitment, TRACE_TIMEOUT, TraceCheck, TraceRequest, TraceResponse,
};
use crate::protocol::AuditStage;
use crate::protocol::event::{EncodedUpdate, Event};
use crate::sim::adversary::audits;
use crate::types::*;

/// Bytes of a simulated contribution, unless the lines name them.
const BLOB_BYTES: u64 = 50_000;
/// The time to encode a simulated contribution.
const ENCODING: Micros = 1000;

impl World {
    pub(super) fn batch_time(&self, at: usize) -> Micros {
        (self.scenario.batch_secs / self.speed(at) * 1e6) as Micros
    }

    pub(super) fn train(&mut self, at: usize, task: TrainingTask) {
        let quota: u64 = task.batches.iter().map(|range| range.len).sum();
        let (done, end) = if self.hardware.is_some() && self.liars.invents_work(at) {
            (quota, self.now)
        } else {
            let batch = self.batch_time(at).max(1);
            let time = self.global(at, task.until).saturating_sub(self.free_from(at));
            match quota.min(time / batch) {
                0 => (0, self.now),
                done => {
                    self.reserve_for_training(at, self.now);
                    (done, self.occupy(at, done * batch))
                }
            }
        };
        self.peers[at].training = Some(task.clone());
        self.peers[at].training_time = end.saturating_sub(done * self.batch_time(at))..end;
        self.end_training_at(at, end, task, done);
    }

    /// Ends a peer's training with the step that it is taking. The planned end then finds no task.
    pub(super) fn finish_training(&mut self, at: usize) {
        let (time, batch) = (self.peers[at].training_time.clone(), self.batch_time(at).max(1));
        let done = self.now.saturating_sub(time.start) / batch + 1;
        let end = time.start + done * batch;
        if let Some(task) = self.peers[at].training.clone().filter(|_| end < time.end) {
            self.vacate(at, end..time.end);
            self.end_training_at(at, end, task, done);
        }
    }

    fn end_training_at(&mut self, at: usize, end: Micros, task: TrainingTask, done: u64) {
        let life = self.peers[at].life;
        self.push(
            end + 1 + ENCODING,
            Item::TrainingDone {
                peer: at,
                life,
                task: Box::new(task),
                done,
            },
        );
    }

    pub(super) fn training_done(&mut self, at: usize, life: u32, task: TrainingTask, done: u64) {
        let peer = &mut self.peers[at];
        if peer.life != life || peer.training.take_if(|running| *running == task).is_none() {
            return; // the peer crashed, or its training was stopped
        }
        let (branch, round) = (task.branch, task.round);
        self.note_trained(round, done * self.batch_time(at));
        let update = (done > 0 && !self.diverges(at, round)).then(|| self.encode(at, task, done));
        self.event(at, life, Event::Trained { branch, round, update });
    }

    fn batch_tokens(&self, at: usize, round: Round) -> u64 {
        let charter = self.chain(at).map(|chain| chain.charter.clone()).unwrap_or_default();
        charter.batch_tokens(&self.config, round)
    }

    /// Makes the simulated contribution of one peer to a round. It has no data: its hashes follow from the peer and the
    /// task.
    fn encode(&mut self, at: usize, task: TrainingTask, done: u64) -> EncodedUpdate {
        let mut seed = task.parent.0.to_vec();
        seed.extend(self.peers[at].keys.id().0);
        seed.extend(task.round.0.to_le_bytes());
        seed.extend(task.branch.to_le_bytes());
        let len = self
            .traffic
            .as_ref()
            .map_or(BLOB_BYTES, |traffic| traffic.lines.contribution_bytes);
        let is_sliced = self
            .chain(at)
            .is_some_and(|chain| chain.view(&self.config).slicing().is_some());
        let (shards, blob) = self.cut(Hash::of(&seed), len, is_sliced);
        let tokens = done * self.batch_tokens(at, task.round);
        let peer = &mut self.peers[at];
        peer.disk.blobs.insert(blob);
        let trace = trace(&task, &peer.keys.id(), done);
        let trace_root = trace.root();

        peer.disk.traces.insert(&self.config, task.branch, task.round, trace);
        self.hold(at, task.round, &shards);
        let update = EncodedUpdate {
            shards,
            len,
            tokens,
            loss_micros: 2_000_000,
            trace_root,
            accumulator_before: task.accumulator,
            accumulator_after: Hash::of(&blob.0),
        };
        self.worked.insert(blob, task);
        self.note_settings(at, blob);
        update
    }

    /// Whether the work that auditor `at` would replay (repeat) is the work that the member did: the same batches from
    /// the same model, at the same point of the learning rate schedule.
    fn is_same_work(&mut self, at: usize, task: &AuditTask) -> bool {
        let (work, commit) = (&task.work, &task.contribution.commit);
        let same = self.worked.get(&commit.blob).is_none_or(|done| {
            let of = |task: &TrainingTask| (task.round, task.parent, task.tokens_seen, task.seed);
            of(done) == of(work) && done.batches == work.batches
        });
        same && commit.model_root == self.model(at, work.round.previous())
    }

    pub(super) fn audit(&mut self, at: usize, task: AuditTask) {
        if task.accusation.is_some_and(|accused| !accused.replay) {
            let verdict = trace_proof::matching(&task);
            return self.query_trace_later(at, TraceQuery::new(verdict, Trace::default(), self.now));
        }
        let Some(chain) = self.chain(at) else { return };
        let window = trace_proof::opening_window(&self.config, chain, &task);
        // Like a real auditor, one that comes late accuses no member that is away.
        let round = task.work.round;
        let is_late = task.draw == 0 && chain.agreed.round > round;
        let is_running = |of: usize| self.peers[of].state.is_some();
        if chain.has_validators() {
            return self.request_opening_in(SECOND / 20, at, task, window);
        }
        if is_late && !self.processes(&task.contribution.member).any(is_running) {
            return;
        }
        self.request_opening(at, self.peers[at].life, task, window);
    }

    /// Asks the audited member for its accumulators, which are what it has learned but not sent yet (openings, R26).
    ///  While the member is offline, the auditor asks again every second, until the
    /// time for the answer is over.
    pub(super) fn request_opening(&mut self, at: usize, life: u32, task: AuditTask, window: OpeningWindow) {
        let Some(chain) = self.chain(at).filter(|_| self.peers[at].life == life) else {
            return;
        };
        let round = chain.agreed.round;
        if chain.has_validators() {
            return self.fetch_opening(at, task, window);
        }
        let member = task.contribution.member;
        let processes: Vec<usize> = self.processes(&member).collect();
        for of in &processes {
            self.liars
                .on_opening_request(*of, &task.contribution.commit, window.end);
        }
        let there = |of: &usize| {
            self.partition[*of] == self.partition[at] && self.peers[*of].state.is_some() && !self.liars.is_offline(*of)
        };
        if (processes.iter().any(there) && self.fetches_pieces(at, &task.contribution)) || self.liars.is_lazy(at) {
            if self.is_reserved_for_training(at) {
                return self.request_opening_in(SECOND, at, task, window);
            }
            return self.replay(at, task);
        }
        if round >= window.end {
            let verdict = trace_proof::not_opened(&task);
            return self.event(at, life, Event::Audited(verdict));
        }
        self.request_opening_in(SECOND, at, task, window);
    }

    pub(super) fn request_opening_in(&mut self, pause: Micros, at: usize, task: AuditTask, window: OpeningWindow) {
        let (life, task) = (self.peers[at].life, Box::new(task));
        self.push(
            self.now + pause,
            Item::RequestOpening {
                peer: at,
                life,
                task,
                window,
            },
        );
    }

    /// Replays a member's round, once the auditor has its accumulators.
    pub(super) fn replay(&mut self, at: usize, task: AuditTask) {
        let (slot, member) = (task.contribution.commit.slot, task.contribution.member);
        let is_same_work = self.is_same_work(at, &task);
        self.check_settings(at, &task.contribution.commit);
        let expected = audits::honest_finding(&task.contribution.commit);
        let lazy = self.liars.is_lazy(at);
        let is_unclear = (self.unclear.as_ref().zip(self.index.get(&member)))
            .is_some_and(|(unclear, of)| unclear.holds(self.scenario.seed, at, *of, slot.round));
        let finding = match is_same_work {
            _ if lazy => Finding::Match,
            true if is_unclear && expected == Finding::Match => Finding::Unclear,
            true => expected,
            false => Finding::Mismatch,
        };
        let steps = task.contribution.commit.tokens / self.batch_tokens(at, slot.round);
        let computed = if lazy || finding == Finding::NotOpened {
            0
        } else {
            steps
        };
        let Some(end) = self.end_of_replay(at, &task, computed) else {
            return self.drop_audit(at, (slot, member, task.draw));
        };
        // An auditor that skipped the replay can only guess the trace (loss and gradient norm of each training step).
        let trace = match lazy {
            true => invented_trace(steps),
            false => trace(&task.work, &member, steps),
        };
        let first = task.draw == 0;
        let verdict = Verdict {
            slot,
            member,
            draw: task.draw,
            selection: task.selection,
            finding,
            distance_nanos: if finding == Finding::Match { 0 } else { 500_000_000 },
            replay_proof: None,
        };
        let about_steps = task
            .accusation
            .is_some_and(|accused| accused.finding == Finding::TraceWithheld);
        if finding == Finding::Match && (first || about_steps) {
            return self.query_trace_later(at, TraceQuery::new(verdict, trace, end));
        }
        let life = self.peers[at].life;
        let event = Box::new(Event::Audited(verdict));
        self.push(end + SECOND / 2, Item::Event { peer: at, life, event });
    }

    /// Queues the replay of so many steps, and returns its end. Like a real auditor, it leaves out one that would end too late.
    fn end_of_replay(&mut self, at: usize, task: &AuditTask, steps: u64) -> Option<Micros> {
        if self.hardware.is_none() || steps == 0 {
            return Some(self.now);
        }
        let time = steps.saturating_mul(self.batch_time(at));
        let chain = self.chain(at)?;
        let left = chain
            .audits
            .records_left(chain.view(&self.config), task)
            .saturating_mul(micros(self.config.timing.train_secs));
        if self.free_from(at).saturating_add(time) > self.now + left {
            return None;
        }
        let end = self.occupy(at, time);
        self.reserve_for_training(at, end.saturating_add(micros(self.config.timing.collect_secs)));
        Some(end)
    }

    fn query_trace_later(&mut self, at: usize, query: TraceQuery) {
        let (life, query) = (self.peers[at].life, Box::new(query));
        self.push(
            self.now.max(query.began) + SECOND / 2,
            Item::RequestTrace { peer: at, life, query },
        );
    }

    /// Asks the audited member for its trace (verdicts, R25). Without an answer, the auditor asks again until the
    /// deadline for such requests or `TRACE_TIMEOUT`.
    pub(super) fn query_trace(&mut self, at: usize, life: u32, mut query: TraceQuery) {
        if self.peers[at].life != life {
            return;
        }
        let verdict = &query.verdict;
        let (slot, member) = (verdict.slot, verdict.member);
        let peer = &self.peers[at];
        let Some(chain) = peer.state.as_ref().map(|state| state.chain().clone()) else {
            return;
        };
        let keys = peer.keys.clone();
        let claim = match verdict.draw {
            0 => chain.audits.auditable(slot.round).and_then(|open| open.claim(&member)),
            _ => chain.audits.dispute(verdict).map(|open| &open.claim),
        };
        let Some(claim) = claim.filter(|_| chain.agreed.branch == slot.branch) else {
            return;
        };
        let commitment = ReplayCommitment::new(&keys, slot, member, query.trace.clone());
        let (answer, able) = self.request_trace(at, &member, claim, &commitment.request(verdict.selection.clone()));
        query.unanswered = if able { query.unanswered + 1 } else { 0 };
        let silent = query.unanswered >= MAX_UNANSWERED;
        let in_time = chain.agreed.round < trace_proof::request_deadline(&self.config, &chain, verdict);
        let asked_in_time = *query.in_time.get_or_insert(in_time);
        let patient = self.now < query.began + TRACE_TIMEOUT.as_secs() * SECOND;
        if answer.is_none() && in_time && patient {
            let stage = if silent {
                AuditStage::Refused
            } else {
                AuditStage::Asking
            };
            self.move_audit(at, (slot, member, verdict.draw), stage);
            return self.query_trace_later(at, query);
        }
        let mut verdict = query.verdict;
        let lazy = self.liars.is_lazy(at);
        let claimed = answer.as_ref().map(|answer| (answer.trace.clone(), answer.signature));
        let (bound, scheme) = (self.config.verification.trace_bound, self.scenario.scheme());
        if verdict.draw > 0 {
            verdict.finding = match answer {
                Some(answer) => commitment.finding(claim, &answer, bound, scheme),
                None if !silent => return,
                None => Finding::TraceWithheld,
            };
            return self.event(at, life, Event::Audited(verdict));
        }
        let check = answer.map_or(TraceCheck::Invalid, |answer| {
            commitment.check(claim, answer, bound, scheme)
        });
        match (check, claimed) {
            (TraceCheck::Proven(proof), _) => verdict.replay_proof = Some(*proof),
            // An auditor that skipped the replay offers its invented trace and the member's answer as its proof.
            (_, Some((claimed, answer))) if lazy => {
                verdict.replay_proof = Some(ReplayProof {
                    salt: commitment.salt,
                    trace: commitment.trace,
                    member_trace: claimed,
                    member_signature: answer,
                });
            }
            (TraceCheck::Differs(_, proof), _) => {
                (verdict.finding, verdict.replay_proof) = (Finding::TraceWithheld, Some(*proof))
            }
            (TraceCheck::Invalid, _) if asked_in_time && silent => verdict.finding = Finding::TraceWithheld,
            _ => return self.drop_audit(at, (slot, member, verdict.draw)),
        }
        self.event(at, life, Event::Audited(verdict));
    }

    /// Returns the member's answer to this auditor, if there is one, and whether the member could have answered: it is
    /// in reach and has the audited record.
    fn request_trace(
        &mut self,
        at: usize,
        member: &PeerId,
        claim: &Claim,
        request: &TraceRequest,
    ) -> (Option<TraceResponse>, bool) {
        let (auditor, config) = (self.peers[at].keys.id(), self.config.clone());
        let there = |of: &usize| self.partition[*of] == self.partition[at] && self.peers[*of].state.is_some();
        let processes: Vec<usize> = self.processes(member).filter(there).collect();
        let answer = processes.iter().find_map(|of| {
            let peer = &mut self.peers[*of];
            if claim.trace_root == audits::other_trace().root() {
                return Some(audits::answer(&peer.keys, request, &auditor));
            }
            let chain = peer.state.as_ref()?.chain().clone();
            let answer = peer.disk.traces.respond(&chain, &config, &peer.keys, auditor, request);
            answer.ok()
        });
        let knows = |of: &usize| {
            let state = self.peers[*of].state.as_ref();
            let agreed = state.map(|state| &state.chain().agreed);
            agreed.is_some_and(|agreed| agreed.branch == request.slot.branch && agreed.round >= request.slot.round)
        };
        (answer, processes.iter().any(knows))
    }
}

/// A request for a member's trace.
pub(super) struct TraceQuery {
    verdict: Verdict,
    trace: Trace,
    began: Micros,
    /// Whether the first request came early enough that the member had to answer it.
    in_time: Option<bool>,
    /// The number of requests in a row that the member could have answered but did not.
    unanswered: u32,
}

impl TraceQuery {
    fn new(verdict: Verdict, trace: Trace, began: Micros) -> Self {
        Self {
            verdict,
            trace,
            began,
            in_time: None,
            unanswered: 0,
        }
    }
}

/// The trace of a member's round. The same work gives the same trace.
fn trace(work: &TrainingTask, member: &PeerId, steps: u64) -> Trace {
    let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/sim-trace");
    hasher.update(&work.seed).update(&work.parent.0).update(&member.0);
    for number in [work.round.0, work.round.previous().0, work.tokens_seen] {
        hasher.update(&number.to_le_bytes());
    }
    let mut random = hasher.finalize_xof();
    let step = |_| {
        let mut bytes = [0; 4];
        random.fill(&mut bytes);
        let share = |at: usize| f32::from(u16::from_le_bytes([bytes[at], bytes[at + 1]])) / 65_536.0;
        (2.0 + share(0), f64::from(0.5 + share(2)))
    };
    Trace::of((0..steps).map(step))
}

/// The trace that an auditor invents if it skipped the replay, with a likely loss and gradient norm.
fn invented_trace(steps: u64) -> Trace {
    Trace::of((0..steps).map(|_| (2.5, 1.0)))
}
