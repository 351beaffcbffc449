//! The input and the result of a round, for honest members and cheats alike.

use coordinatorless::types::Trace;
use trainer::sketch::Sketch;

/// The sequences of one step.
pub type Batch = Vec<Vec<u32>>;

/// The result of training a round.
#[derive(Clone)]
pub struct Trained {
    pub delta: Vec<f32>,
    pub sketches: Vec<Sketch>,
    pub trace: Trace,
}
