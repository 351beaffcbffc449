//! The contributions (members' compressed updates) to the round in progress. [`Training`] makes this peer's own: it
//! starts and ends the training, and makes the commit, the signed description of the result (R8). [`Contributions`] has
//! the commits of all members, and for each contribution the voting weight of the members that hold it (R9, R10, R12).
//!
//! In a round that sums by slice (R35), a peer *holds* a contribution if it has the commit, and the blobs are those of sums.
//! The sums have the indices after the members'.

use std::collections::{BTreeMap, BTreeSet};

use super::departure::has_withdrawn;
use super::peers::Peers;
use super::workers;
use crate::chain::TrainingTask;
use crate::notice::Missed;
use crate::protocol::context::{Context, FULL_MESH_LIMIT, Outbox};
use crate::protocol::event::{Effect, EncodedUpdate};
use crate::types::*;
use crate::wire::{Body, Signed};

/// The most commits that this peer sends again to one member each second.
const REPEATED_COMMITS: usize = 4;
/// Age from which a commit is sent again to members that lack it. A younger one may still be on its way.
const REPEAT_AFTER: Micros = SECOND / 2;
/// A member that has missed this many rounds in a row makes a round wait only with its weight.
pub(super) const CHANCES: u32 = 4;
/// The most seconds between two repetitions of a commit.
const LONGEST_PAUSE: u64 = 16;
/// For each member, this many voters send its commit again to those that lack it.
const REPEATERS: usize = 16;

/// This peer's training for one round.
struct LocalRound {
    task: TrainingTask,
    /// The model that training starts from.
    model_root: Hash,
    began: Micros,
    ended: Option<Micros>,
    /// The encoded result. `None` while training runs, or if it failed.
    update: Option<EncodedUpdate>,
}

/// This peer's training for the round in progress.
#[derive(Default)]
pub(in crate::protocol) struct Training {
    local: Option<LocalRound>,
    /// Whether this validator has had a backlog of audits in the round in progress.
    pub had_backlog: bool,
    /// The time of the last decision, or of this peer's start. Training time is measured from here.
    measured_from: Micros,
    /// The start of the training time that `spent` does not include yet. `None` if this peer is not training.
    running_since: Option<Micros>,
    /// Training time since `measured_from`. The period that began at `running_since` is not included yet.
    spent: Micros,
}

impl Training {
    /// Begins a round. If the round assigns other work than the task that this peer has, drops the task, and stops it
    /// if it runs. After a regroup (members continue on a new branch because the quorum was lost), the new branch may
    /// assign the same work, which then goes on.
    pub fn start_round(&mut self, ctx: &Context, out: &mut Outbox) {
        self.had_backlog = false;
        // If the batches and the record before the round are the same, so is the whole task.
        let is_wanted = |local: &LocalRound| {
            local.task.parent == ctx.chain.agreed.record && local.task.batches == ctx.assignment.of(&ctx.me())
        };
        if let Some(local) = self.local.take_if(|local| !is_wanted(local))
            && local.ended.is_none()
        {
            self.pause(ctx.now);
            out.push(Effect::StopTraining(local.task.round));
        }
    }

    /// Starts training if this peer has the agreed model and was assigned batches, and if it has no task yet.
    pub fn train(&mut self, ctx: &Context, out: &mut Outbox) {
        let Some(model_root) = ctx.model.filter(|_| self.local.is_none()) else {
            return;
        };
        let until = self.time_limit(ctx);
        let task = ctx.chain.training_task(&ctx.config, &ctx.me(), until);
        if task.batches.is_empty() || (self.had_backlog && until <= ctx.now) {
            return;
        }
        self.running_since = Some(ctx.now);
        self.local = Some(LocalRound {
            task: task.clone(),
            model_root,
            began: ctx.now,
            ended: None,
            update: None,
        });
        out.push(Effect::Train(task));
    }

    /// Returns the end of a training that begins now. After a backlog, half of the usual time for the exchange must remain before
    /// the deadline, or the round would end without the update.
    fn time_limit(&self, ctx: &Context) -> Micros {
        let timing = &ctx.settings.timing;
        let (train, collect) = (micros(timing.train_secs), micros(timing.collect_secs));
        let latest = ctx.deadline.at().saturating_sub(collect.saturating_sub(train) / 2);
        match self.had_backlog {
            true => latest.min(ctx.now + train),
            false => ctx.now + train,
        }
    }

    /// Moves the end of the running task to now, so that the steps so far can count.
    pub fn finish(&mut self, ctx: &Context, out: &mut Outbox) {
        let has_time = |local: &&mut LocalRound| local.ended.is_none() && ctx.now < local.task.until;
        if let Some(local) = self.local.as_mut().filter(has_time) {
            local.task.until = ctx.now;
            out.push(Effect::FinishTraining);
        }
    }

    /// Takes the result of a task. Ignores it if the task was stopped, or belongs to a branch that this peer has left.
    pub fn on_trained(&mut self, ctx: &Context, branch: Branch, round: Round, update: Option<EncodedUpdate>) {
        let is_running =
            |local: &&mut LocalRound| (local.task.branch, local.task.round) == (branch, round) && local.ended.is_none();
        if let Some(local) = self.local.as_mut().filter(is_running) {
            (local.ended, local.update) = (Some(ctx.now), update);
            self.pause(ctx.now);
        }
    }

    /// The commit that describes the training result, for the round and branch in progress. After a regroup, the task
    /// may have been for the old branch.
    pub fn commit(&self, ctx: &Context) -> Option<Commit> {
        let local = self.local.as_ref()?;
        let update = local.update.clone()?;
        let shards: Vec<u8> = update.shards.iter().flat_map(|shard| shard.0).collect();
        Some(Commit {
            slot: ctx.slot(),
            parent: ctx.chain.agreed.record,
            model_root: local.model_root,
            blob: Hash::of(&shards),
            shards: update.shards,
            len: update.len,
            tokens: update.tokens,
            loss_micros: update.loss_micros,
            trace_root: update.trace_root,
            accumulator_before: update.accumulator_before,
            accumulator_after: update.accumulator_after,
            statement_signature: ctx.statement_signature(),
        })
    }

    /// When training for this round began and ended.
    pub fn times(&self, round: Round) -> (Option<Micros>, Option<Micros>) {
        let local = self.local.as_ref().filter(|local| local.task.round == round);
        (local.map(|local| local.began), local.and_then(|local| local.ended))
    }

    /// Why this peer's work of a round was not counted.
    pub fn missed(&self, round: Round) -> Missed {
        match self.local.as_ref().filter(|local| local.task.round == round) {
            None => Missed::NoWork,
            Some(local) if local.ended.is_none() => Missed::StillTraining,
            Some(local) if local.update.is_none() => Missed::Failed,
            Some(_) => Missed::TooLate,
        }
    }

    fn pause(&mut self, now: Micros) {
        let since = self.running_since.take();
        self.spent += since.map_or(0, |since| now.saturating_sub(since));
    }

    /// Returns the time since the last call, and the part of it in which this peer trained.
    pub fn take_spent(&mut self, now: Micros) -> (Micros, Micros) {
        let is_running = self.running_since.is_some();
        self.pause(now);
        self.running_since = is_running.then_some(now);
        let span = now.saturating_sub(std::mem::replace(&mut self.measured_from, now));
        (span, std::mem::take(&mut self.spent))
    }
}

/// The commits of the round in progress, and what is known about their blobs.
#[derive(Default)]
pub(in crate::protocol) struct Contributions {
    /// The first valid commit of each member.
    commits: BTreeMap<PeerId, Contribution>,
    /// The time at which each member's commit arrived.
    arrived: BTreeMap<PeerId, Micros>,
    /// For each blob (the data of a contribution), the members whose commits name it. A liar may name another member's
    /// blob. Audits find that out; here, both contributions count as held.
    authors: BTreeMap<Hash, BTreeSet<PeerId>>,
    /// Blobs that this peer holds in full.
    held: BTreeSet<Hash>,
    /// Blobs that do not decode.
    bad: BTreeSet<Hash>,
    /// Members whose contribution this peer holds, as indices in the sorted list of active members.
    held_members: BTreeSet<usize>,
    /// For each active member, by its index in the sorted list, the weight of all voters that hold its contribution.
    holder_weight: Vec<u64>,
    /// The contributions that each voter holds, as counted in `holder_weight`.
    counted: BTreeMap<PeerId, MemberSet>,
    /// For each active member, by its index in the sorted list, the time since which this peer and more than 2/3 of the
    /// weight hold its contribution.
    quorum_since: BTreeMap<usize, Micros>,
    /// The time at which the last blob arrived.
    last_blob: Micros,
    /// Commits for the next round that arrived early, one for each member.
    early: BTreeMap<PeerId, Signed>,
}

impl Contributions {
    /// Begins a round. Returns the commits for this round that arrived before it began.
    pub fn start_round(&mut self, ctx: &Context, peers: &Peers) -> impl Iterator<Item = Signed> + use<> {
        let early = std::mem::take(&mut self.early);
        *self = Self {
            holder_weight: vec![0; ctx.held_bits()],
            // Every peer holds the blob of an empty commit.
            held: ctx.is_idle().then(|| Hash::of(&[])).into_iter().collect(),
            ..Self::default()
        };
        for (signer, heartbeat) in peers.current(ctx).filter(|(id, _)| *id != ctx.me()) {
            if heartbeat.held.is_valid_for(ctx.held_bits()) {
                self.count_holder(ctx, &signer, heartbeat);
            }
        }
        early.into_values()
    }

    /// Takes a commit and requests its blob.
    pub fn on_commit(&mut self, ctx: &Context, peers: &Peers, message: &Signed, out: &mut Outbox) {
        let (signer, Body::Commit(commit)) = (message.signer, &message.body) else {
            return;
        };
        if commit.slot.round == ctx.height().1.next() {
            self.early.insert(signer, message.clone());
            return;
        }
        if commit.slot != ctx.slot() {
            return; // late
        }
        if let Some(known) = self.commits.get(&signer) {
            if known.commit != *commit {
                out.reject(signer, "commit", "a second commit for the same round");
            }
            return;
        }
        let contribution = Contribution {
            member: signer,
            commit: commit.clone(),
            signature: message.signature,
        };
        let checked = ctx.rules().check_commit(&ctx.assignment, &contribution);
        if let Err(violation) = checked {
            return out.reject(signer, "commit", violation.to_string());
        }
        self.add(ctx, contribution);
        ctx.pass_commit_on(message, out);
        self.fetch(ctx, peers, signer, out);
    }

    /// Stores a valid commit, this peer's own or another's.
    pub fn add(&mut self, ctx: &Context, contribution: Contribution) {
        let (member, blob) = (contribution.member, contribution.commit.blob);
        if ctx.is_sliced() {
            self.arrived.insert(member, ctx.now);
            self.commits.insert(member, contribution);
            return self.hold_commit(ctx, member);
        }
        self.authors.entry(blob).or_default().insert(member);
        self.arrived.insert(member, ctx.now);
        self.commits.insert(member, contribution);
        if self.held.contains(&blob) {
            self.on_held(ctx, &member);
        }
    }

    /// Holds a commit to a round that sums by slice, once the model is known. A commit for another model is dropped, or a liar
    /// could keep the proposer from counting the sums that list its other commit.
    fn hold_commit(&mut self, ctx: &Context, member: PeerId) {
        let Some((model, one)) = ctx.model.zip(self.commits.get(&member)) else {
            return;
        };
        if one.commit.model_root == model {
            self.held.insert(one.commit.blob);
            self.on_held(ctx, &member);
        } else if ctx
            .topology
            .index_of(&member)
            .is_none_or(|at| !self.held_members.contains(&at))
        {
            self.commits.remove(&member);
        }
    }

    /// Holds the commits that arrived before the model was known.
    pub fn hold_commits(&mut self, ctx: &Context) {
        let members: Vec<PeerId> = self.commits.keys().copied().collect();
        members.into_iter().for_each(|member| self.hold_commit(ctx, member));
    }

    /// Notes that this peer holds a sum. It has no index if only a proposal names it.
    pub fn on_sum(&mut self, ctx: &Context, blob: Hash, index: Option<usize>) {
        self.held.insert(blob);
        self.last_blob = ctx.now;
        index.into_iter().for_each(|index| self.hold_index(ctx, index));
    }

    pub fn commit_of(&self, member: &PeerId) -> Option<&Contribution> {
        self.commits.get(member)
    }

    /// The commits, sorted by member.
    pub fn commits(&self) -> impl Iterator<Item = &Contribution> {
        self.commits.values()
    }

    /// The time since which this peer and more than 2/3 of the weight hold the contribution or sum with this index.
    pub fn available_since(&self, index: usize) -> Option<Micros> {
        self.quorum_since.get(&index).copied()
    }

    /// The number of contributions and sums that have become available.
    pub fn available_count(&self) -> usize {
        self.quorum_since.len()
    }

    pub fn is_bad(&self, blob: &Hash) -> bool {
        self.bad.contains(blob)
    }

    pub fn has_commit_of(&self, member: &PeerId) -> bool {
        self.commits.contains_key(member)
    }

    /// Requests the blob of a member's commit, from the member and from all peers that report to hold it.
    fn fetch(&self, ctx: &Context, peers: &Peers, member: PeerId, out: &mut Outbox) {
        if let Some(contribution) = self.commits.get(&member).filter(|_| !ctx.is_sliced()) {
            self.fetch_from_holders(ctx, peers, contribution, ctx.topology.index_of(&member), out);
        }
    }

    /// Requests a blob from its author, and from all peers whose heartbeats have the bit with this index.
    pub fn fetch_from_holders(
        &self,
        ctx: &Context,
        peers: &Peers,
        contribution: &Contribution,
        index: Option<usize>,
        out: &mut Outbox,
    ) {
        if self.is_settled(&contribution.commit.blob) {
            return;
        }
        let member = contribution.member;
        let holds = |heartbeat: &Heartbeat| index.is_some_and(|index| heartbeat.held.contains(index));
        let others = peers.current(ctx).filter(|(id, one)| *id != member && holds(one));
        out.push(Effect::Fetch {
            member,
            commit: contribution.commit.clone(),
            providers: std::iter::once(member).chain(others.map(|(id, _)| id)).collect(),
        });
    }

    /// Requests again the blobs of all known commits that this peer still lacks.
    pub fn fetch_missing(&self, ctx: &Context, peers: &Peers, out: &mut Outbox) {
        self.commits
            .keys()
            .for_each(|member| self.fetch(ctx, peers, *member, out));
    }

    /// Requests the blobs that proposals name. For some member, a proposal may name a different commit than the one
    /// that reached this peer first.
    pub fn fetch_named<'a>(&self, ctx: &Context, named: impl Iterator<Item = &'a Contribution>, out: &mut Outbox) {
        let voters: Vec<PeerId> = ctx.voters.iter().map(|(id, _)| id).collect();
        for one in named.filter(|one| !self.is_settled(&one.commit.blob)) {
            out.push(Effect::Fetch {
                member: one.member,
                commit: one.commit.clone(),
                providers: std::iter::once(one.member).chain(voters.iter().copied()).collect(),
            });
        }
    }

    /// Whether a blob need not be fetched, because this peer holds it or has found that it does not decode.
    fn is_settled(&self, blob: &Hash) -> bool {
        self.held.contains(blob) || self.bad.contains(blob)
    }

    pub fn holds(&self, blob: &Hash) -> bool {
        self.held.contains(blob)
    }

    /// The members whose commits name this blob.
    pub fn authors(&self, blob: &Hash) -> impl Iterator<Item = PeerId> + '_ {
        self.authors.get(blob).into_iter().flatten().copied()
    }

    /// Notes that this peer holds a blob that the first record of this branch must count, because a proposal from
    /// before the regroup named it (R20).
    pub fn on_recovered_blob(&mut self, blob: Hash) {
        self.held.insert(blob);
    }

    /// Notes that this peer holds a blob, which belongs to the contributions of `authors`. Returns false if that was
    /// known.
    pub fn on_blob(&mut self, ctx: &Context, blob: Hash, authors: &BTreeSet<PeerId>) -> bool {
        if !self.held.insert(blob) {
            return false;
        }
        self.last_blob = ctx.now;
        authors.iter().for_each(|author| self.on_held(ctx, author));
        true
    }

    /// Notes that this peer holds the contribution of `author`.
    fn on_held(&mut self, ctx: &Context, author: &PeerId) {
        if let Some(index) = ctx.topology.index_of(author) {
            self.hold_index(ctx, index);
        }
    }

    fn hold_index(&mut self, ctx: &Context, index: usize) {
        if self.held_members.insert(index) {
            self.add_weight(ctx, index, ctx.voters.weight_of(&ctx.me()));
        }
    }

    /// Notes that a blob does not decode.
    pub fn on_bad_blob(&mut self, blob: Hash) {
        self.bad.insert(blob);
    }

    /// Updates the weight that holds each contribution, after a voter's new `heartbeat`. Its weight is added to
    /// contributions that the voter did not report before, and subtracted from those that it no longer reports.
    pub fn count_holder(&mut self, ctx: &Context, signer: &PeerId, heartbeat: &Heartbeat) {
        let weight = ctx.voters.weight_of(signer);
        if weight == 0 {
            return;
        }
        let before = self.counted.insert(*signer, heartbeat.held.clone());
        for index in heartbeat.held.difference(before.as_ref()) {
            self.add_weight(ctx, index, weight);
        }
        for index in before.iter().flat_map(|held| held.difference(Some(&heartbeat.held))) {
            if let Some(sum) = self.holder_weight.get_mut(index) {
                *sum = sum.saturating_sub(weight);
            }
        }
    }

    fn add_weight(&mut self, ctx: &Context, index: usize, weight: u64) {
        let Some(sum) = self.holder_weight.get_mut(index) else {
            return;
        };
        *sum = sum.saturating_add(weight);
        if ctx.voters.quorum(*sum) && self.held_members.contains(&index) {
            self.quorum_since.entry(index).or_insert(ctx.now);
        }
    }

    /// Whether this peer and more than 2/3 of the weight hold a contribution.
    fn is_available(&self, ctx: &Context, one: &Contribution) -> bool {
        self.held.contains(&one.commit.blob) && self.is_held_by_quorum(ctx, one)
    }

    fn is_held_by_quorum(&self, ctx: &Context, one: &Contribution) -> bool {
        let index = ctx.topology.index_of(&one.member);
        let weight = index.and_then(|index| self.holder_weight.get(index));
        ctx.voters.quorum(weight.copied().unwrap_or(0))
    }

    /// The contributions that this peer may propose: those that are available and were trained from the model with this
    /// root (R10).
    pub fn available(&self, ctx: &Context, model_root: Hash) -> Vec<Contribution> {
        let may_count = |one: &&Contribution| one.commit.model_root == model_root && self.is_available(ctx, one);
        self.commits.values().filter(may_count).cloned().collect()
    }

    /// Whether a contribution is available, or does not decode.
    fn has_arrived(&self, ctx: &Context, one: &Contribution) -> bool {
        self.bad.contains(&one.commit.blob) || self.is_available(ctx, one)
    }

    /// Whether this peer still fetches a contribution to the model with this root that more than 2/3 of the weight hold.
    pub fn lacks_widely_held(&self, ctx: &Context, model_root: Hash) -> bool {
        let mut lacking = self.commits.values().filter(|one| !self.is_settled(&one.commit.blob));
        lacking.any(|one| one.commit.model_root == model_root && self.is_held_by_quorum(ctx, one))
    }

    /// Whether a living member has finished an update that a record could count soon, but not yet. In a round that sums by slice,
    /// an update is on its way until the record.
    pub fn are_on_their_way(&self, ctx: &Context, peers: &Peers) -> bool {
        let is_pending = |one: &Contribution| ctx.is_sliced() || !self.has_arrived(ctx, one);
        let mut finished = self.commits.values().filter(|one| one.commit.tokens > 0);
        finished.any(|one| is_pending(one) && peers.is_alive(ctx, ctx.now, &one.member))
    }

    /// Whether a member's contribution is available, or does not decode.
    pub fn has_work_of(&self, ctx: &Context, member: &PeerId) -> bool {
        self.commits.get(member).is_some_and(|one| self.has_arrived(ctx, one))
    }

    /// Returns the bytes of the contributions that living voters have committed and that are not available yet, if these
    /// voters have more than a third of the weight. So liars alone cannot make a round wait.
    ///
    /// Without a living quorum nothing becomes available, so nothing is on its way, and a regroup (R20) is not delayed.
    pub fn on_the_way(&self, ctx: &Context, peers: &Peers) -> Option<u64> {
        if self.commits.is_empty() || ctx.is_idle() {
            return None;
        }
        let (mut weight, mut bytes) = (0, 0_u64);
        let is_alive = |id: &PeerId| peers.is_alive(ctx, ctx.now, id);
        for (id, its_weight) in ctx.voters.iter() {
            let sent = self.commits.get(&id);
            if let Some(one) = sent.filter(|one| !self.has_arrived(ctx, one) && is_alive(&id)) {
                weight += u128::from(its_weight);
                bytes = bytes.saturating_add(one.commit.len);
            }
        }
        let is_much = 3 * weight > u128::from(ctx.voters.total());
        let bytes = is_much.then_some(bytes).or_else(|| self.held_up(ctx, peers))?;
        peers.has_quorum(ctx).then_some(bytes)
    }

    /// In a small run before probation, returns the bytes that members wait for, if more than a third of them are still
    /// sending their own contribution or fetching an available one.
    ///
    /// A founder is a quorum by itself. Without this rule, those who join it over slow lines would always be a round
    /// behind, and never get weight. New keys can abuse the rule, but they can take over such a run anyway.
    fn held_up(&self, ctx: &Context, peers: &Peers) -> Option<u64> {
        let working = &ctx.assignment.members;
        if ctx.chain.members.has_probation() || working.len() > FULL_MESH_LIMIT {
            return None;
        }
        let awaited = |id: &PeerId| {
            ctx.chain.member(id).filter(|one| one.missed_rounds < CHANCES)?;
            let own = self.commits.get(id).filter(|one| !self.has_arrived(ctx, one));
            let lacking = || {
                let heartbeat = peers
                    .heartbeat(id)
                    .filter(|one| one.slot == ctx.slot() && *id != ctx.me())?;
                let index = self
                    .quorum_since
                    .keys()
                    .find(|index| !heartbeat.held.contains(**index))?;
                self.commits.get(&ctx.topology.member_at(*index)?)
            };
            let one = own.or_else(lacking).filter(|_| peers.is_alive(ctx, ctx.now, id))?;
            Some(one.commit.len)
        };
        let each: Vec<u64> = working.iter().filter_map(|(id, _)| awaited(id)).collect();
        (3 * each.len() > working.len()).then(|| each.iter().sum())
    }

    /// Returns the time from which the proposer need not wait for more contributions. That is now if every living
    /// member with assigned work has an available contribution, or one that does not decode. `None`: some contributions
    /// are still expected.
    pub fn complete_at(&self, ctx: &Context, peers: &Peers) -> Option<Micros> {
        complete_at(ctx, peers, ctx.deadline.exchange(), |id| {
            self.commits.get(id).filter(|one| self.has_arrived(ctx, one))?;
            Some(ctx.topology.index_of(id).and_then(|index| self.available_since(index)))
        })
    }

    /// Returns the time since which the contributions of more than 2/3 of the weight are available.
    pub fn quorum_arrived(&self, ctx: &Context) -> Option<Micros> {
        let each = self.quorum_since.iter();
        let each = each.filter_map(|(index, at)| Some((*at, ctx.voters.weight_of(&ctx.topology.member_at(*index)?))));
        let (mut arrivals, mut weight): (Vec<(Micros, u64)>, u64) = (each.collect(), 0);
        arrivals.sort_unstable();
        arrivals.into_iter().find_map(|(at, more)| {
            weight += more;
            ctx.voters.quorum(weight).then_some(at)
        })
    }

    /// Whether a record leaves out a contribution that had been available for `omission_secs` when the record arrived
    /// (no censorship, R12).
    pub fn is_omitted_by(&self, ctx: &Context, peers: &Peers, record: &Record, arrived: Micros) -> bool {
        let patience = micros(ctx.settings.timing.omission_secs);
        let named = |member: &PeerId| {
            record
                .contributions
                .binary_search_by_key(member, |one| one.member)
                .is_ok()
        };
        self.commits.values().any(|one| {
            let index = ctx.topology.index_of(&one.member);
            let since = index.and_then(|index| self.quorum_since.get(&index));
            let long_available = since.is_some_and(|since| since + patience <= arrived);
            long_available
                && one.commit.model_root == record.model_root
                && !named(&one.member)
                && !has_withdrawn(ctx, peers, &one.member)
        })
    }

    /// Sends commits again to members that lack them: first this peer's own, then those of the members for which it is
    /// one of the `REPEATERS`, or whose index `is_listed` in a sum of this peer.
    pub fn repeat_commits(&self, ctx: &Context, peers: &Peers, is_listed: impl Fn(usize) -> bool, out: &mut Outbox) {
        let me = ctx.me();
        let own = ctx.topology.index_of(&me);
        let own = own.filter(|index| self.held_members.contains(index));
        let repeats = |index: &usize| {
            let member = ctx.topology.member_at(*index);
            member.is_some_and(|member| ctx.relays_for(&member, REPEATERS) || is_listed(*index))
        };
        let repeated: Vec<usize> = self.held_members.iter().copied().filter(repeats).collect();
        let is_large =
            ctx.voters.len() >= FULL_MESH_LIMIT || (ctx.chain.has_validators() && ctx.topology.len() > FULL_MESH_LIMIT);
        for (id, heartbeat) in peers.current(ctx).filter(|(id, _)| *id != me) {
            // In a large run, members without a vote get commits from their neighbours, or with the decided record.
            if ctx.voters.weight_of(&id) == 0 && is_large {
                continue;
            }
            let lacking = own
                .iter()
                .chain(&repeated)
                .filter(|index| !heartbeat.held.contains(**index));
            // A validator that has restarted knows no commit, however old, and the round may be overdue.

            let is_urgent = heartbeat.duty.is_some() && heartbeat.presence == Some(Presence::Returning);
            let commits = lacking.filter_map(|index| self.repeatable(ctx, *index, is_urgent && own == Some(*index)));
            for one in commits.take(REPEATED_COMMITS) {
                out.push(Effect::Send(id, Signed::from(one)));
            }
        }
    }

    /// The commit of the member with this index, if this peer holds its blob, and if it is due to be sent again.
    fn repeatable(&self, ctx: &Context, index: usize, is_urgent: bool) -> Option<&Contribution> {
        let member = ctx.topology.member_at(index)?;
        let (arrived, one) = (self.arrived.get(&member)?, self.commits.get(&member)?);
        ((is_urgent || is_repeat_due(ctx, *arrived)) && self.held.contains(&one.commit.blob)).then_some(one)
    }

    /// Members whose contribution this peer holds, as indices in the sorted list of active members.
    pub fn held_members(&self) -> &BTreeSet<usize> {
        &self.held_members
    }

    /// The hashes of all shards that the commits name.
    pub fn shards(&self) -> impl Iterator<Item = Hash> {
        self.commits.values().flat_map(|one| one.commit.shards.iter().copied())
    }

    /// The latest arrival time of a commit that this record counts.
    pub fn last_commit(&self, record: &Record) -> Option<Micros> {
        let arrived = |one: &Contribution| self.arrived.get(&one.member).copied();
        record.contributions.iter().filter_map(arrived).max()
    }

    /// The time at which the last blob arrived.
    pub fn last_blob(&self) -> Micros {
        self.last_blob
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.commits.len() + self.held.len() + self.bad.len() + self.early.len()
    }
}

/// Returns the time from which nobody need wait for more work. `arrived` is `None` for a member that is still expected, and has
/// the time of its arrival, if that is known. `exchange` is the end of a slow exchange.
///
/// Joining costs nothing, so a round does not wait long for members that only send heartbeats. Once all steady members (those
/// that delivered in the last rounds) have delivered, the others get the same time once more: if that took 40 seconds, the
/// wait lasts until second 80, or until `exchange`. With validators, they get at least the time by which a home line begins late (R44).
pub(in crate::protocol) fn complete_at(
    ctx: &Context,
    peers: &Peers,
    exchange: Micros,
    arrived: impl Fn(&PeerId) -> Option<Option<Micros>>,
) -> Option<Micros> {
    let (mut any, mut missing, mut since) = (false, false, None);
    for (id, _) in &ctx.assignment.members {
        let is_steady = workers::is_awaited(ctx, id);
        if let Some(at) = arrived(id) {
            any = true;
            since = since.max(at.filter(|_| is_steady));
        } else if (is_steady || !missing) && !peers.is_server(id) && peers.is_alive(ctx, ctx.now, id) {
            // `is_alive` is checked last, because it takes long in large runs.
            if is_steady {
                return None;
            }
            missing = true;
        }
    }
    let twice = |since: Micros| since + since.saturating_sub(ctx.round_began);
    match missing {
        true => since.map(|since| twice(since).max(exchange).max(since + workers::exchange_time(ctx))),
        false => any.then_some(ctx.now),
    }
}

/// Whether a commit or sum that `arrived` at this time is so old that all members should have it, and is due to be sent again.
/// In a long exchange, members lack blobs and not commits, so old commits are due ever more seldom: otherwise they would take a
/// sixth of a home line in a run of 128.
pub(in crate::protocol) fn is_repeat_due(ctx: &Context, arrived: Micros) -> bool {
    let age = ctx.now.saturating_sub(arrived);
    let pause = (age / SECOND / 8).clamp(1, LONGEST_PAUSE);
    age >= REPEAT_AFTER && ((age / SECOND).is_multiple_of(pause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn training_that_goes_on_over_a_decision_counts_in_both_rounds() {
        let mut training = Training::default();
        assert_eq!(training.take_spent(10), (10, 0));
        training.running_since = Some(14);
        assert_eq!(training.take_spent(20), (10, 6));
        training.pause(23);
        training.pause(25);
        assert_eq!(training.take_spent(30), (10, 3));
        assert_eq!(training.take_spent(30), (0, 0));
    }
}
