//! Measures how the peers of a run with shared lines use their time and their lines.

use std::collections::BTreeMap;

use super::World;
use crate::types::*;

/// The use of time and lines in a run with `[lines]`, until its peers have applied the last record.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct LineUsage {
    /// The share of all peers' time in which they trained, from 0 to 1. It includes work that no record counted.
    pub training_share: f64,
    /// The share of all peers and rounds for which a record counted a contribution.
    pub counted_share: f64,
    /// The mean length of a round, in seconds.
    pub round_secs: f64,
    /// The mean bytes that a peer sent in a round: contributions and messages, without the overhead of QUIC.
    pub mean_upload_bytes: f64,
    /// The upload of the peer that sent most, divided by the mean.
    pub max_upload_ratio: f64,
}

/// The times from which [`LineUsage`] follows.
#[derive(Default)]
pub(super) struct Stopwatch {
    /// The training time of all peers in the scenario's rounds.
    trained: Micros,
    /// For each peer, the time at which it had applied the record of the scenario's last round.
    finished: BTreeMap<usize, Micros>,
    /// Whether a peer has finished training for a later round, whose bytes must not count.
    is_over: bool,
}

impl World {
    pub(super) fn note_trained(&mut self, round: Round, time: Micros) {
        match self.is_measured(round) {
            true => self.stopwatch.trained += time,
            false => self.stopwatch.is_over = true,
        }
    }

    pub(super) fn note_applied(&mut self, peer: usize, round: Round, at: Micros) {
        if round.0 == self.scenario.rounds && !self.is_measured(round.next()) {
            self.stopwatch.finished.entry(peer).or_insert(at);
        }
    }

    /// A run with `end_tokens` ignores the scenario's `rounds`.
    fn is_measured(&self, round: Round) -> bool {
        round.0 <= self.scenario.rounds || self.genesis.typed_settings(&self.config).end_tokens.is_some()
    }

    /// Continues a finished run until its running peers have applied the last record, and returns the figures. `None`
    /// without shared lines.
    pub fn line_usage(&mut self) -> Option<LineUsage> {
        self.traffic.as_ref()?;
        let has_applied = |world: &Self, at: usize| {
            let state = world.peers[at].state.as_ref();
            state.is_none_or(|state| state.model_root().is_some()) || world.stopwatch.finished.contains_key(&at)
        };
        self.run_until(|world| world.stopwatch.is_over || (0..world.peers.len()).all(|at| has_applied(world, at)));
        let peers = self.scenario.peers;
        let disks = self.peers.iter().map(|peer| &peer.disk.records);
        let records = disks.max_by_key(|records| records.len())?.values();
        let records = records.filter(|one| self.is_measured(one.record.slot.round));
        let counted: Vec<usize> = records.map(|one| one.record.work().count()).collect();
        let peer_rounds = (peers * counted.len().max(1)) as f64;
        let finished = |at: usize| self.stopwatch.finished.get(&at).copied().unwrap_or(self.now);
        let time = (0..peers).map(finished).sum::<Micros>() as f64;
        let uploads: Vec<f64> = self.traffic.as_ref()?.uploads().collect();
        let uploaded: f64 = uploads.iter().sum();
        Some(LineUsage {
            training_share: self.stopwatch.trained as f64 / time,
            counted_share: counted.iter().sum::<usize>() as f64 / peer_rounds,
            round_secs: time / 1e6 / peer_rounds,
            mean_upload_bytes: uploaded / peer_rounds,
            max_upload_ratio: uploads.into_iter().fold(0.0, f64::max) * peers as f64 / uploaded.max(1.0),
        })
    }
}
