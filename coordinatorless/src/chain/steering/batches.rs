//! Amendments to the size of a batch (R32).
//!
//! A batch never changes its meaning, so the new size begins with the first batch that is not assigned when the amendment
//! passes. The run gives up the batches that wait for a second attempt, because all steps of a round have one size. A planned
//! stage keeps its place in the text, and so gets another first batch.

use super::sets::{STAGE, is_data_key};
use crate::chain::view::RunView;
use crate::config::mix::{BATCHES, batch_size};
use crate::config::steering::{keys, read_value};

/// Returns the settings that follow from an amendment's `set` if it passes now; none if it keeps the size.
pub(super) fn consequences(run: RunView<'_>, set: &[(String, String)]) -> Result<Vec<(String, String)>, String> {
    let Some((_, text)) = set.iter().find(|(key, _)| key == keys::BATCH_SEQUENCES) else {
        return Ok(Vec::new());
    };
    if set.iter().any(|(key, _)| is_data_key(key)) {
        return Err("the size of a batch and the mix of texts need an amendment each".to_owned());
    }
    let size = batch_size(
        &read_value(text)?.ok_or("a batch needs a size")?,
        run.config.data.seq_len,
    )?;
    let (mix, next) = (&run.settings().mix, run.batches.next_batch());
    let planned = || mix.stages().filter(|(from, _)| *from > next);
    let mut all = vec![(format!("training.{BATCHES}.{next}"), size.to_string())];
    all.extend(planned().map(|(from, _)| (format!("{STAGE}{from}"), String::new())));
    for (from, weights) in planned() {
        let moved = next.saturating_add((mix.start_of(from) - mix.start_of(next)).div_ceil(size));
        // This text is part of the agreed state, so no library formats it.
        let weights: Vec<String> = weights
            .iter()
            .map(|(name, weight)| format!("{name}={weight}"))
            .collect();
        all.push((format!("{STAGE}{moved}"), format!("{{{}}}", weights.join(","))));
    }
    Ok(all)
}
