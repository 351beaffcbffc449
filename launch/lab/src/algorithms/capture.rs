//! Real encoder inputs for `murmur-lab codec`.

use anyhow::Result;
use trainer::config::OptimizerKind;

use super::plan::{Setting, Task, Trouble, sparse};
use super::simulate::{Data, Run};

/// Trains the `sparse` algorithm with Muon at learning rate `lr`, sending `k` of every 4096 values. Returns what the
/// last worker encodes in the last round, as two vectors with one value for each parameter: the accumulator (what the
/// worker has learned but not sent yet) and the pseudo-gradient (the parameters before its local training minus those
/// after).
///
/// # Errors
/// Settings out of bounds, or a training that diverges.
pub fn capture(setting: &Setting, lr: f64, k: usize, data: &Data) -> Result<(Vec<f32>, Vec<f32>)> {
    let task = Task {
        setting: setting.clone(),
        arm: "captured".to_owned(),
        kind: sparse(OptimizerKind::Muon, false, true, k, (0.95, 2.0)),
        lr,
        training: Default::default(),
        trouble: Trouble::default(),
    };
    let mut last = (Vec::new(), Vec::new());
    let mut record =
        |accumulator: &[f32], pseudo_gradient: &[f32]| last = (accumulator.to_vec(), pseudo_gradient.to_vec());
    Run::new(&task, data, Some(&mut record))?.rounds(setting.rounds)?;
    Ok(last)
}
