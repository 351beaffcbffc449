//! The main memory of a peer that trains on a CPU.

use trainer::architecture::Architecture;
use trainer::config::TrainingConfig;

/// Most bytes of memory that an audit may take while the peer trains.
const AUDIT_BESIDE_TRAINING: u64 = 1 << 30;

/// Returns the bytes of memory that a peer needs if it trains on a CPU: the agreed state and one local round.
pub fn memory_of(model: &Architecture, training: &TrainingConfig) -> u64 {
    let agreed = 4 * model.agreed_layout(training).total as u64;
    let round = model.memory(&frugal(training));
    // With LoRA, the peer needs most at its start, while it copies the frozen parameters into the model.
    let start = round.parameters + 4 * model.param_count() as u64;
    round.total().saturating_add(agreed).max(start)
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
