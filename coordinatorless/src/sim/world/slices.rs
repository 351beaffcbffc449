//! Simulated sums by slice. Nothing is computed: the hashes of a sum follow from its inputs, and its pieces travel on the lines.

use std::collections::BTreeMap;

use super::lines::{Cargo, Flow};
use super::{Item, World};
use crate::chain::slices::Sum;
use crate::chain::sums::countersignatures::Opinion;
use crate::protocol::slices::jobs::{Check, Done, Job, JobKey};
use crate::protocol::step::Input;
use crate::sim::adversary::slices::spoilt;
use crate::spread::MAX_SHARD;
use crate::types::*;

/// A running job, with the number of its transfers that have not ended.
pub(super) type Running = BTreeMap<JobKey, (Job, usize)>;

/// A piece, or a sum's list of inputs.
struct Wanted {
    hash: Hash,
    /// The blob that contains it.
    blob: Hash,
    len: u64,
    providers: Vec<PeerId>,
}

impl World {
    fn slice_count(&self) -> usize {
        self.scale.slices as usize
    }

    fn piece(one: &Contribution, (slice, count): (usize, usize), others: &[PeerId]) -> Wanted {
        Wanted {
            hash: Hash::of(&[&one.commit.blob.0[..], &(slice as u64).to_le_bytes()].concat()),
            blob: one.commit.blob,
            len: one.commit.len / count as u64,
            providers: std::iter::once(one.member).chain(others.iter().copied()).collect(),
        }
    }

    fn has(&self, at: usize, wanted: &Wanted) -> bool {
        let disk = &self.peers[at].disk;
        disk.shards.contains(&wanted.hash) || disk.blobs.contains(&wanted.blob)
    }

    /// Returns the first provider from which peer `at` can fetch a piece.
    fn provider(&self, at: usize, wanted: &Wanted) -> Option<usize> {
        let me = self.peers[at].keys.id();
        wanted.providers.iter().flat_map(|id| self.processes(id)).find(|from| {
            let is_reached = self.peers[*from].state.is_some() && self.partition[*from] == self.partition[at];
            is_reached && self.has(*from, wanted) && self.liars.serves_piece(*from, &wanted.blob, &wanted.hash, &me)
        })
    }

    /// Returns the bytes of a sum's list of inputs, if peer `at` has them.
    fn inputs(&self, at: usize, check: &Check) -> Option<Vec<u8>> {
        let list = &check.signed.sum.inputs;
        let fetched = || {
            self.lists
                .get(list)
                .filter(|_| self.peers[at].disk.shards.contains(list))
        };
        check.known_inputs().or_else(|| fetched().cloned())
    }

    /// Returns all that a job needs, as far as peer `at` knows it, and the commits of a checked sum.
    fn needs(&self, at: usize, job: &Job) -> (Vec<Wanted>, Option<Vec<Contribution>>) {
        let count = self.slice_count();
        let check = match job {
            Job::Fetch(one, slices) => {
                let piece = |(slice, others): &(usize, Vec<PeerId>)| Self::piece(one, (*slice, count), others);
                return (slices.iter().map(piece).collect(), None);
            }
            Job::Sum(..) => return (Vec::new(), None),
            Job::Check(check) => check,
        };
        let sum = &check.signed.sum;
        let Some(list) = self.inputs(at, check) else {
            let wanted = Wanted {
                hash: sum.inputs,
                blob: sum.inputs,
                len: self.lists.get(&sum.inputs).map_or(0, |list| list.len() as u64),
                providers: check.providers.clone(),
            };
            return (vec![wanted], None);
        };
        let inputs = check
            .before
            .rules(&self.config, self.scenario.scheme())
            .read_inputs(sum, &list);
        let piece = |one| Self::piece(one, (check.signed.slice(), count), &check.providers);
        (inputs.iter().flatten().map(piece).collect(), inputs)
    }

    /// Starts the jobs that a peer's state has ordered, unless they are running.
    pub(super) fn start_jobs(&mut self, at: usize, jobs: Vec<Job>) {
        for job in jobs {
            let key = job.key();
            if self.peers[at].state.is_none() || self.peers[at].jobs.contains_key(&key) {
                continue;
            }
            let Some(job) = self.liar_job(at, job) else { continue };
            let (life, mut transfers) = (self.peers[at].life, 1);
            for wanted in self.needs(at, &job).0 {
                transfers += usize::from(!self.has(at, &wanted) && self.transfer(at, &wanted, Some(key)));
            }
            let summed = match &job {
                Job::Fetch(..) => 0,
                Job::Sum(sum, _) => sum.members.iter().count(),
                Job::Check(check) => check.signed.sum.members.iter().count(),
            };
            let each = self.traffic.as_ref().map_or(0.0, |traffic| traffic.lines.apply_secs);
            let took = 1000 + micros(each * summed as f64 / self.slice_count() as f64);
            self.peers[at].jobs.insert(key, (job, transfers));
            self.end_transfer(at, life, Some(key), None, took);
        }
    }

    /// Begins the transfer of a piece. Returns false if no provider has it.
    fn transfer(&mut self, at: usize, wanted: &Wanted, key: Option<JobKey>) -> bool {
        let (Some(from), life) = (self.provider(at, wanted), self.peers[at].life) else {
            return false;
        };
        match &mut self.traffic {
            Some(traffic) => traffic.start(Flow {
                from,
                to: at,
                life,
                cargo: Cargo::Piece(wanted.hash, key),
                bytes_left: wanted.len as f64,
            }),
            None => {
                let took = micros(wanted.len as f64 / self.scenario.link.bandwidth);
                self.end_piece(at, life, key, Some(wanted.hash), took);
            }
        }
        true
    }

    /// A piece takes four round trips besides its bytes: two for the index, and two for itself.
    pub(super) fn end_piece(&mut self, peer: usize, life: u32, key: Option<JobKey>, piece: Option<Hash>, took: Micros) {
        self.end_transfer(
            peer,
            life,
            key,
            piece,
            took + micros(self.scenario.link.latency_ms / 125.0),
        );
    }

    fn end_transfer(&mut self, peer: usize, life: u32, key: Option<JobKey>, piece: Option<Hash>, took: Micros) {
        self.push(self.now + 1 + took, Item::Piece { peer, life, key, piece });
    }

    /// Takes the end of a transfer, and ends its job after the last one.
    pub(super) fn on_piece(&mut self, at: usize, key: Option<JobKey>, piece: Option<Hash>) {
        let peer = &mut self.peers[at];
        peer.disk.shards.extend(piece);
        let Some((key, (_, left))) = key.and_then(|key| Some((key, peer.jobs.get_mut(&key)?))) else {
            return;
        };
        *left -= 1;
        if *left == 0
            && let Some((job, _)) = peer.jobs.remove(&key)
            && let Some(done) = self.result(at, job)
        {
            self.finish_job(at, done);
        }
    }

    fn result(&mut self, at: usize, job: Job) -> Option<Done> {
        let (needed, inputs) = self.needs(at, &job);
        match job {
            Job::Fetch(one, slices) => {
                let arrived = slices.iter().zip(&needed).filter(|(_, wanted)| self.has(at, wanted));
                let decodes = !self.liars.garbage(&one.commit.blob);
                let found: Vec<(usize, bool)> = arrived.map(|((slice, _), _)| (*slice, decodes)).collect();
                (!found.is_empty()).then_some(Done::Fetched(one, found))
            }
            Job::Sum(mut sum, inputs) => {
                (sum.shards, sum.len) = (self.right_shards(&self.peers[at].keys.id(), &sum), self.scale.sum_bytes);
                self.lists
                    .insert(sum.inputs, crate::wire::Canonical::to_canonical(&inputs));
                self.peers[at].disk.shards.insert(sum.inputs);
                Some(Done::Summed(sum, inputs))
            }
            Job::Check(check) => needed.iter().all(|wanted| self.has(at, wanted)).then(|| {
                let sum = &check.signed.sum;
                let decode =
                    |inputs: &Vec<Contribution>| !inputs.iter().any(|one| self.liars.garbage(&one.commit.blob));
                let matches =
                    inputs.as_ref().is_some_and(decode) && sum.shards == self.right_shards(&check.signed.summer, sum);
                Done::Checked {
                    parent: check.before.agreed.record,
                    opinion: Opinion::on(&check.signed, matches),
                    inputs: inputs.unwrap_or_default(),
                }
            }),
        }
    }

    fn right_shards(&self, summer: &PeerId, sum: &Sum) -> Vec<Hash> {
        let seed = [&summer.0[..], &sum.inputs.0, &sum.slice.to_le_bytes()].concat();
        let shard = |at: u64| Hash::of(&[&seed[..], &at.to_le_bytes()].concat());
        (0..self.scale.sum_bytes.div_ceil(MAX_SHARD)).map(shard).collect()
    }

    /// Gives the result of a job to a peer's state. Summers may vanish around their announcement.
    fn finish_job(&mut self, at: usize, mut done: Done) {
        self.liar_done(at, &mut done);
        let mut vanishing = None;
        if let Done::Summed(sum, _) = &done {
            self.store_sum(at, sum);
            if self.liars.has_second_sum(at) {
                let mut second = sum.clone();
                second.shards = spoilt(&sum.shards);
                self.store_sum(at, &second);
            }
            let is_due = |one: &crate::sim::Vanishing| one.round == sum.slot.round.0 && sum.slice == 0;
            vanishing = self
                .vanishings
                .iter()
                .position(is_due)
                .map(|at| self.vanishings.remove(at));
        }
        let summers = self.chain(at).filter(|_| vanishing.is_some());
        let summers = summers.map(|chain| chain.summers(&self.config).of(0).to_vec());
        if vanishing.is_none_or(|one| one.announced) {
            self.give(at, Input::Done(done));
        }
        let Some((one, summers)) = vanishing.zip(summers) else {
            return;
        };
        for id in summers.iter().take(one.summers) {
            let Some(peer) = self.index.get(id).copied() else {
                continue;
            };
            self.crash(peer);
            self.without_power += 1;
            self.push(self.now + 1 + u64::from(one.secs) * SECOND, Item::PowerOn(peer));
        }
    }

    fn store_sum(&mut self, at: usize, sum: &Sum) {
        let blob = sum.blob(&self.peers[at].keys.id());
        let len = sum.len / sum.shards.len().max(1) as u64;
        self.shards.extend(sum.shards.iter().map(|shard| (*shard, (blob, len))));
        self.peers[at].disk.blobs.insert(blob);
        self.hold(at, sum.slot.round, &sum.shards);
    }

    /// Whether auditor `at` can get all pieces of an audited contribution. Their transfers take the lines, but no time of the audit.
    pub(super) fn fetches_pieces(&mut self, at: usize, one: &Contribution) -> bool {
        let decided = self.peers[at].disk.records.get(&one.commit.slot.round);
        let sums = decided.map(|decided| decided.record.sums()).unwrap_or_default();
        let count = if sums.is_empty() { 0 } else { self.slice_count() };
        let piece = |slice: usize| {
            let summer = sums.iter().find(|sum| sum.slice() == slice).map(|sum| sum.summer);
            Self::piece(one, (slice, count), summer.as_slice())
        };
        let missing: Vec<Wanted> = (0..count).map(piece).filter(|wanted| !self.has(at, wanted)).collect();
        missing.iter().all(|wanted| self.provider(at, wanted).is_some())
            && missing.iter().all(|wanted| self.transfer(at, wanted, None))
    }

    /// Tells the checker of the wrong sums in a new record that an honest summer of their slice can expose, and of the state after
    /// the record.
    pub(super) fn check_sums(&mut self, at: usize, decided: &CertifiedRecord, after: &crate::chain::ChainState) {
        let record = &decided.record;
        if !self.checker.is_new(record.slot) || self.liars.has(at) {
            return;
        }
        self.checker.check_convicted(at, after);
        let is_honest = |id: &PeerId| self.index.get(id).is_some_and(|peer| !self.is_faulty(*peer));
        let before = self.peers[at].disk.states.get(&record.slot.round.previous());
        let before = before.map_or(&self.genesis, |state| state);
        let is_calm = self.scenario.faults.is_empty() && self.without_power == 0 && decided.regroup.is_empty();
        let mut wrong = record.sums();
        wrong.retain(|one| {
            let is_watched = || before.summers(&self.config).of(one.slice()).iter().any(is_honest);
            is_calm && one.sum.shards != self.right_shards(&one.summer, &one.sum) && is_watched()
        });
        let due = Round(record.slot.round.0 + 2 * self.config.verification.verdict_rounds);
        for signed in wrong {
            self.checker.on_wrong_sum(signed.summer, record.slot.round, due);
        }
    }
}
