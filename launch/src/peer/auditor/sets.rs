//! Measures the held-out loss of each data set of a run that has several.

use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::config::mix::MAIN;
use trainer::eval::{HeldOut, held_out_loss};
use trainer::model::Model;

use crate::peer::context::RunContext;

/// The longest wait for the held-out text of all further sets together. Training may be waiting for the model.
const PATIENCE: Duration = Duration::from_secs(5);
/// A further set is measured on this many times fewer sequences than the first one, since there may be fifteen.
const FEWER: u64 = 4;

/// Returns the loss of each set; nothing in a run with one set. `first` is the loss of the first set, and the number of
/// sequences that it was measured on. Leaves out a set whose text has not arrived.
pub(super) fn evaluate(
    context: &RunContext,
    model: &mut Model,
    params: &[f32],
    (first, count): (HeldOut, u64),
) -> Result<Vec<(String, HeldOut)>> {
    let mix = context.sets().mix();
    let deadline = Instant::now() + PATIENCE;
    let (mut texts, mut found) = (Vec::new(), Vec::new());
    for (name, set) in mix.further_sets() {
        let set = context.sets().get(set.manifest, deadline);
        match set.and_then(|set| set.text.held_out(count.div_ceil(FEWER), deadline)) {
            Ok(sequences) if sequences.is_empty() => {}
            Ok(sequences) => texts.push((name, sequences)),
            Err(error) => tracing::info!("the set {name} is not evaluated: {error:#}"),
        }
    }
    found.extend(mix.further_sets().next().map(|_| (MAIN.to_owned(), first)));
    for (name, sequences) in texts {
        let loss = held_out_loss(model, params, &sequences, &context.vocabulary)?;
        found.push((name.to_owned(), loss));
    }
    Ok(found)
}
