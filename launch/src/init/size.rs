//! Refuses a model that is too large for the members' computers, before its weights are downloaded.

use anyhow::{Result, bail};
use observer::output::Bytes;
use trainer::config::{LoraConfig, ModelConfig, OptimizerKind, Precision, TrainingConfig};

use super::text::SHORTEST_CONTEXT;
use crate::forecast::card::{Card, CardMemory, Cards};
use crate::run_file::{Workload, memory_of};

/// The main memory of a large home computer.
pub const MOST_MEMORY: u64 = 64 << 30;

/// # Errors
/// One of the cards cannot train the model even with the smallest steps.
pub fn must_fit_somewhere(model: &ModelConfig, has_adapters: bool, cards: Option<&Cards>) -> Result<()> {
    let cards = cards.map_or(&[Card::USUAL][..], Cards::all);
    let lack = |work: &Workload| cards.iter().find_map(|card| lack_of(*card, work));
    let work = smallest_steps(model, has_adapters);
    let Some(lacking) = lack(&work) else { return Ok(()) };
    let advice = match lack(&smallest_steps(model, true)) {
        None => Some("It may fit with --lora".to_owned()),
        Some(_) => work.smaller_model(|smaller| lack(smaller).is_none()),
    };
    bail!(
        "{lacking}, so Murmur does not download it. {}",
        advice.as_deref().unwrap_or("Choose a smaller model")
    )
}

fn smallest_steps(model: &ModelConfig, has_adapters: bool) -> Workload {
    let mut training = TrainingConfig {
        seq_len: SHORTEST_CONTEXT,
        batch_sequences: 1,
        recompute: true,
        precision: Precision::Bf16,
        lora: has_adapters.then(LoraConfig::default),
        ..TrainingConfig::default()
    };
    training.optimizer.kind = OptimizerKind::AdamW;
    Workload::new(model.into(), None, &training)
}

/// Says what a computer with this card lacks, if anything.
fn lack_of(card: Card, work: &Workload) -> Option<String> {
    if card.is_cpu() {
        let in_fp32 = TrainingConfig {
            precision: Precision::Fp32,
            ..work.training.clone()
        };
        let needed = memory_of(&work.model, &in_fp32);
        return (needed > MOST_MEMORY)
            .then(|| format!("this model needs {} of main memory on each computer", Bytes(needed)));
    }
    let needed = CardMemory::of_work(work).least_bytes;
    (!card.holds(needed)).then(|| {
        format!(
            "this model needs {} on the card, more than {} has",
            Bytes(needed),
            card.in_words()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_that_fits_nowhere_is_refused_with_the_nearest_that_fits() {
        let llama = ModelConfig::preset("8b").unwrap();
        let giant = ModelConfig {
            dim: 16_384,
            heads: 128,
            ffn: 53_248,
            ..llama.clone()
        };
        let answer = |model, has_adapters, card: &str| {
            must_fit_somewhere(model, has_adapters, Some(&card.parse().unwrap())).map_err(|error| error.to_string())
        };
        assert_eq!(answer(&llama, true, "4060"), Ok(()));
        assert!(answer(&llama, false, "cpu").unwrap_err().ends_with("--lora"));
        assert!(answer(&giant, true, "h100,4060").unwrap_err().ends_with("`8b`"));
    }
}
