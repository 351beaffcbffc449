//! The main memory of a peer that trains on a CPU.

use trainer::architecture::Architecture;
use trainer::config::TrainingConfig;
use trainer::memory::spare;
use trainer::placement::{Frozen, Placement};

/// Most bytes of memory that an audit may take while the peer trains.
const AUDIT_BESIDE_TRAINING: u64 = 1 << 30;

/// Returns the bytes of memory that a peer needs if it trains on a CPU: the agreed state and one local round.
pub fn memory_of(model: &Architecture, training: &TrainingConfig) -> u64 {
    let agreed = 4 * model.agreed_layout(training).total as u64;
    let [in_memory, in_files] = round_bytes(model, training);
    in_memory.min(in_files).saturating_add(agreed)
}

/// Returns the bytes of a round if the frozen model is expanded in memory, and if it stays in its files.
fn round_bytes(model: &Architecture, training: &TrainingConfig) -> [u64; 2] {
    let round = model.memory(&frugal(training));
    let in_files = training
        .lora
        .and(model.decoder().ok())
        .map(|shape| round.reading_files(shape, training, usual_file_bytes(model), true));
    [round.total(), in_files.unwrap_or(round).total()]
}

/// Most models are published in bf16.
pub(super) fn usual_file_bytes(model: &Architecture) -> u64 {
    2 * model.param_count() as u64
}

/// Leaves a CPU's frozen model in its files if a round would otherwise take over half of the free memory.
pub(crate) fn within_main_memory(model: &Architecture, training: &TrainingConfig, placement: Placement) -> Placement {
    let [in_memory, in_files] = round_bytes(model, training);
    let room = spare::free().map_or(u64::MAX, |free| free.bytes / 2);
    if placement.device().is_cuda() || in_memory <= room.max(in_files) {
        return placement;
    }
    placement.with_frozen(Frozen::InFiles {
        file_bytes: usual_file_bytes(model),
    })
}

/// Returns the further bytes with which audits run beside training. `None`: the model is so large that they take turns.
pub(crate) fn memory_for_audits(model: &Architecture, training: &TrainingConfig) -> Option<u64> {
    Some(model.memory(&frugal(training)).total()).filter(|bytes| *bytes <= AUDIT_BESIDE_TRAINING)
}

/// With LoRA, a peer that is short of memory recomputes activations.
fn frugal(training: &TrainingConfig) -> TrainingConfig {
    TrainingConfig {
        recompute: training.recompute || training.lora.is_some(),
        ..training.clone()
    }
}
