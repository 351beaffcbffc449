//! Says what an amendment does to the datasets of a run.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::sets::{KEEP_PORTIONS, SET, STAGE, STREAMED};
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::{Mix, Weights};
use coordinatorless::types::BatchIndex;
use observer::output::thousands;

/// Returns one line for each consequence of the settings in `set`, which turn `old` into `new`.
pub fn consequences(chain: &ChainState, set: &[(String, String)], old: &RunConfig, new: &RunConfig) -> Vec<String> {
    let (before, after) = (old.to_typed().mix, new.to_typed().mix);
    let of_setting = |(key, value): &(String, String)| {
        Some(if let Some(name) = key.strip_prefix(SET) {
            let tokens = after.set(name)?.sequences.saturating_mul(old.data.seq_len.into());
            vec![format!("the set {name} has {} tokens", thousands(tokens))]
        } else if let Some(name) = key.strip_prefix(STREAMED) {
            vec![format!(
                "the set {name} is streamed, and the run adds further portions as it needs them"
            )]
        } else if let Some(name) = key.strip_prefix(KEEP_PORTIONS) {
            let (count, all) = (value.parse::<usize>().ok()?, before.portions(name)?.kept().len());
            vec![format!("so the set {name} keeps {count} of its {all} portions")]
        } else {
            let from = key.strip_prefix(STAGE)?.parse().unwrap_or(chain.batches.next_batch());
            let weights: Weights = value.parse::<toml::Value>().ok()?.try_into().ok()?;
            let mix = format!(
                "so the mix goes from {} to {}",
                shares(before.stage(from).1),
                shares(&weights)
            );
            Vec::from_iter([mix].into_iter().chain(next_stage(old, &before, from)))
        })
    };
    set.iter().filter_map(of_setting).flatten().collect()
}

fn shares(weights: &Weights) -> String {
    let total = f64::from(weights.values().sum::<u32>());
    let share = |(name, weight): (&String, &u32)| format!("{name} {:.1}%", 100.0 * f64::from(*weight) / total);
    weights.iter().map(share).collect::<Vec<_>>().join(", ")
}

/// Describes the planned stage that ends a stage from this batch.
fn next_stage(config: &RunConfig, mix: &Mix, from: BatchIndex) -> Option<String> {
    let (start, weights) = mix.stages().find(|(start, _)| *start > from)?;
    Some(format!(
        "the planned stage with {} still begins after {} tokens; to replace it, propose --mix with --from-batch {start}",
        shares(weights),
        thousands(mix.start_of(start).saturating_mul(config.data.seq_len.into()))
    ))
}
