//! The charter: the amendments that have passed on a branch, and the settings that follow from them (R32). It also keeps
//! the rollbacks (R33) and the run's sizes (R34).
//!
//! The settings of a round are those of `run.toml`, with all amendments of earlier records laid over them. `run.toml`
//! never changes, so the run keeps its id, and tickets, signatures and contracts stay valid. The chain's functions
//! take these first settings, and consult the charter themselves.

use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use super::decoded::{self, Decoded};
use super::sets::is_portion;
use crate::chain::membership::scale::{FIRST_SIZE, size_for};
use crate::config::scale::Slicing;
use crate::config::{BLANK, RunConfig, TypedSettings};
use crate::fault_injection::{Bug, planted};
pub use crate::types::steering::Restore;
use crate::types::*;

/// The number of past sizes that a charter keeps even if no peer needs them, so that users can audit old rounds.
const KEPT_SIZES: usize = 64;

impl Restore {
    pub fn new(round: Round, model_root: Hash, model_len: u64, tokens: u64) -> Self {
        Self {
            round,
            model_root,
            model_len,
            tokens,
        }
    }
}

/// An amendment that has passed.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Passed {
    pub id: Hash,
    /// The round of the record that contains the amendment. It is in force from the next round on.
    pub round: Round,
    pub author: PeerId,
    pub reason: String,
    /// Keys of settings, with their values in TOML.
    pub set: Vec<(String, String)>,
    pub restore: Option<Restore>,
    /// Counted tokens that are not in the model, after all rollbacks up to this record.
    pub discarded_tokens: u64,
    /// The rounds of all pauses that have ended up to this record.
    pub idle_rounds: u64,
}

/// The owner of the settings: the amendments that have passed on a branch, and the sizes that the run has had on it.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Charter {
    passed: Vec<Passed>,
    /// Each size (R34) with its first round, oldest first.
    sizes: Vec<(Round, u64)>,
    #[rkyv(with = rkyv::with::Skip)]
    decoded: Decoded,
}

impl Charter {
    /// All amendments, oldest first.
    pub fn passed(&self) -> &[Passed] {
        &self.passed
    }

    /// The amendments that are in force in `round`, oldest first.
    pub fn in_force(&self, round: Round) -> &[Passed] {
        if planted(Bug::AuditWithCurrentSettings) {
            return &self.passed;
        }
        &self.passed[..self.passed.partition_point(|one| one.round < round)]
    }

    /// The id of the last amendment; zeros if there is none.
    pub fn last_id(&self) -> Hash {
        self.passed.last().map_or(Hash::default(), |last| last.id)
    }

    /// The last amendment that has done more than append a portion.
    pub fn last_change(&self) -> Option<&Passed> {
        self.passed.iter().rfind(|one| !is_portion(&one.set))
    }

    /// The id that open amendments must name: that of [`Self::last_change`], or zeros.
    pub fn last_change_id(&self) -> Hash {
        self.last_change().map_or(Hash::default(), |last| last.id)
    }

    /// Returns the settings of `round`. `first` are those of `run.toml`.
    pub fn settings(&self, first: &RunConfig, round: Round) -> RunConfig {
        match self.in_force(round) {
            [] => first.clone(),
            passed => first
                .with(passed.iter().flat_map(|one| &one.set))
                .unwrap_or_else(|reason| {
                    unreachable!("an amendment passes only if its settings can be read: {reason}")
                }),
        }
    }

    /// Returns the settings of `round` in their types. They are decoded once for each amendment.
    pub fn typed_settings(&self, first: &RunConfig, round: Round) -> Arc<TypedSettings> {
        self.decoded
            .after(first, self.in_force(round).iter().map(|one| &one.set))
    }

    /// Returns the number that `round` would have in a run without pauses. Settings that change from round to round
    /// follow this number.
    pub fn training_round(&self, round: Round) -> u64 {
        let idle = self.in_force(round).last().map_or(0, |last| last.idle_rounds);
        round.0.saturating_sub(idle)
    }

    /// Returns the round of the record that has ended the last pause.
    pub(in crate::chain) fn resumed_in(&self) -> Option<Round> {
        let idle_rounds = self
            .passed
            .last()
            .map(|last| last.idle_rounds)
            .filter(|rounds| *rounds > 0)?;
        self.passed
            .iter()
            .find(|one| one.idle_rounds == idle_rounds)
            .map(|one| one.round)
    }

    /// Returns the counted tokens that are not in the model with which `round` begins.
    pub fn discarded_tokens(&self, round: Round) -> u64 {
        self.in_force(round).last().map_or(0, |last| last.discarded_tokens)
    }

    /// Returns how many of the `counted` tokens are in that model.
    pub(in crate::chain) fn model_tokens(&self, counted: u64, round: Round) -> u64 {
        counted.saturating_sub(self.discarded_tokens(round))
    }

    /// Whether an amendment has paused the run before `round`.
    pub(in crate::chain) fn is_paused(&self, round: Round) -> bool {
        self.typed_settings(&BLANK, round).steering.paused
    }

    /// The keys that an amendment has barred from the run before `round`.
    pub(in crate::chain) fn barred(&self, round: Round) -> Vec<PeerId> {
        self.typed_settings(&BLANK, round).steering.barred.clone()
    }

    /// The round of the last amendment's record.
    pub(in crate::chain) fn last_amended(&self) -> Option<Round> {
        self.passed.last().map(|last| last.round)
    }

    /// Returns the root of the model that the record of `round` has restored, if it is the last one with an amendment.
    pub(in crate::chain) fn restored_root(&self, round: Round) -> Option<Hash> {
        let last = self.passed.last().filter(|last| last.round == round)?;
        Some(last.restore?.model_root)
    }

    /// The bound on the traces of an audit of `round`.
    pub fn trace_bound(&self, first: &RunConfig, round: Round) -> f64 {
        self.typed_settings(first, round).verification.trace_bound
    }

    /// The most bytes of a contribution to `round`.
    pub fn max_contribution_bytes(&self, first: &RunConfig, round: Round) -> u64 {
        self.typed_settings(first, round).storage.max_contribution_bytes
    }

    /// The number of members for which the contributions to `round` are made ([`crate::chain::scale`]).
    pub fn size(&self, round: Round) -> u64 {
        let in_force = self.sizes.iter().rfind(|(from, _)| *from <= round);
        in_force.map_or(FIRST_SIZE, |(_, size)| *size)
    }

    /// The slices of `round`, if the run is large enough to sum by slice (R35).
    pub fn slicing(&self, first: &RunConfig, round: Round) -> Option<Slicing> {
        let scale = self.typed_settings(first, round).scale;
        let from = scale.slices_from;
        (from > 0 && scale.slices > 0 && self.size(round) >= size_for(from)).then_some(Slicing {
            count: scale.slices as usize,
            sum_bytes: scale.sum_bytes,
        })
    }

    /// The most bytes of a blob that all peers fetch in `round`: a sum, or else a contribution.
    pub(crate) fn max_blob_bytes(&self, first: &RunConfig, round: Round) -> u64 {
        match self.slicing(first, round) {
            Some(slicing) => slicing.sum_bytes,
            None => self.max_contribution_bytes(first, round),
        }
    }

    /// Returns this charter with another size from `round` on, if so many `working` members need one.
    pub(in crate::chain) fn resized(&self, first: &RunConfig, round: Round, working: u64) -> Option<Self> {
        let (scale, size) = (self.typed_settings(first, round).scale, self.size(round));
        let has_shrunk = working > 0 && size_for(2 * working) <= size && size > FIRST_SIZE;
        if (scale.line_mbit == 0.0 && scale.slices == 0) || !(working > size || has_shrunk) {
            return None;
        }
        Some(self.with_size(round, size_for(working), oldest_needed(first, round)))
    }

    /// Returns this charter with another size from `round` on. It may forget the sizes of rounds before `needed`.
    pub(in crate::chain) fn with_size(&self, round: Round, size: u64, needed: Round) -> Self {
        let outdated = self
            .sizes
            .partition_point(|(from, _)| *from <= needed)
            .saturating_sub(1);
        let kept = &self.sizes[outdated.min(self.sizes.len().saturating_sub(KEPT_SIZES))..];
        Self {
            passed: self.passed.clone(),
            sizes: [kept, &[(round, size)]].concat(),
            decoded: self.decoded.clone(),
        }
    }

    /// Whether every setting that the chain reads has its type.
    pub(in crate::chain) fn is_readable(&self) -> bool {
        self.passed.iter().all(|one| decoded::is_readable(&one.set))
    }

    /// The tokens in a batch of `round`.
    pub(crate) fn batch_tokens(&self, first: &RunConfig, round: Round) -> u64 {
        let amended = &self.typed_settings(&BLANK, round).trainer;
        let sequences = amended.get("batch_sequences").and_then(|n| n.clone().try_into().ok());
        u64::from(sequences.unwrap_or(first.data.batch_sequences)) * u64::from(first.data.seq_len)
    }

    pub(in crate::chain) fn with(&self, passed: Passed) -> Self {
        let passed = self.passed.iter().cloned().chain([passed]).collect();
        Self {
            passed,
            sizes: self.sizes.clone(),
            decoded: Decoded::default(),
        }
    }
}

/// The oldest round whose contributions a peer may still apply or audit, with a wide margin.
fn oldest_needed(first: &RunConfig, now: Round) -> Round {
    let kept = first
        .storage
        .snapshot_rounds
        .saturating_add(first.verification.verdict_rounds);
    Round(now.0.saturating_sub(kept.saturating_mul(8)))
}
