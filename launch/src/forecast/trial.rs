//! Times real steps of a run's model on this computer. The weights are random and the text is built in, so nothing is downloaded.

use std::time::{Duration, Instant};

use anyhow::Result;
use trainer::codec::reference::heavy_tailed;
use trainer::local_round::{RoundInputs, sketched_round};
use trainer::model::{FrozenModel, Model, init_adapters, init_flat};
use trainer::placement::Placement;

use super::card::Pace;
use crate::captured::sandboxed;
use crate::run_file::{Workload, within_main_memory};

/// The size of a captured model's random weights.
const GRAPH_WEIGHTS: f32 = 0.02;
/// The longest time for a step of a captured model.
const PATIENCE: Duration = Duration::from_secs(1200);

/// A short round, whose steps may have fewer sequences than the run's.
pub struct Trial {
    pub work: Workload,
    /// The trained parameters before the round.
    pub params: Vec<f32>,
    /// The tokens of one of the run's own steps.
    whole_step: u64,
}

impl Trial {
    /// Plans so many `steps` of about so many `sequences`.
    pub fn new(mut work: Workload, steps: u32, sequences: usize) -> Self {
        let (training, outline) = (&mut work.training, work.model.outline());
        let (whole_step, sequences) = (training.tokens_per_step(), sequences.clamp(1, training.batch_sequences));
        let at_once = outline.map_or(sequences.min(training.micro_batch.unwrap_or(sequences)), |outline| {
            outline.micro_batch
        });
        training.batch_sequences = (sequences / at_once).max(1) * at_once;
        (training.micro_batch, training.max_inner_steps) = (Some(at_once), steps);
        let params = match (outline, training.lora) {
            (Some(outline), _) => {
                let random = heavy_tailed(outline.param_count(), 0).into_iter();
                random.map(|sign| GRAPH_WEIGHTS.copysign(sign)).collect()
            }
            (None, Some(lora)) => init_adapters(&work.model.shape(), lora, training.init_seed),
            (None, None) => init_flat(&work.model.shape(), training.init_seed),
        };
        Self {
            work,
            params,
            whole_step,
        }
    }

    /// Takes the steps. Returns the trained model, and the mean seconds of a step. The first one does not count, because it
    /// loads libraries.
    ///
    /// # Errors
    /// The device has failed, or has too little memory.
    pub fn train(&self, placement: Placement, threads: usize) -> Result<(Model, f64)> {
        let (training, shape) = (&self.work.training, self.work.model.shape());
        let mut model = match (&self.work.graph, training.lora) {
            (Some(graph), _) => sandboxed(graph, training.batch_sequences, &placement, threads, PATIENCE)?,
            (None, Some(lora)) => {
                let frozen = FrozenModel::random(&shape, self.work.file_bytes());
                let placement = within_main_memory(&self.work.model, training, placement);
                Model::adapting(&shape, lora, &frozen, training.precision, placement)?
            }
            (None, None) => Model::new(&shape, placement)?,
        };
        model.load_flat(&self.params)?;
        let tokens = |step, row| {
            let bytes = sequence((0, step, row), training.seq_len + 1).into_iter();
            Vec::from_iter(bytes.map(|byte| byte % shape.vocab_size as u32))
        };
        let mut ends = Vec::new();
        let inputs = RoundInputs {
            params: None,
            state: &[],
            tokens_seen: training.schedule.warmup_tokens,
            batches: &mut |step| Some((0..training.batch_sequences).map(|row| tokens(step, row)).collect()),
            keep_going: &mut |_| true,
            observe: &mut |_, _| ends.push(Instant::now()),
        };
        sketched_round(&mut model, training, inputs, None)?;
        let [first, .., last] = ends[..] else {
            anyhow::bail!("expected two steps or more, found {}", ends.len());
        };
        Ok((model, (last - first).as_secs_f64() / (ends.len() - 1) as f64))
    }

    /// Returns the speed of the run's own steps, in which the optimizer takes a smaller share. `guess` tells that share.
    pub fn tokens_per_sec(&self, step_secs: f64, guess: Pace) -> f64 {
        let slowness = step_secs / guess.step_secs(self.work.training.tokens_per_step());
        self.whole_step as f64 / (slowness * guess.step_secs(self.whole_step))
    }
}

/// Returns `len` bytes of English as tokens. The round, the step and the row decide where they begin.
pub fn sequence(place: (usize, u32, usize), len: usize) -> Vec<u32> {
    // This text never changes. Rounding would move rounds of random words further.
    const TEXT: &str = include_str!("../../../LICENSE-APACHE");
    let lot = blake3::hash(format!("{place:?}").as_bytes());
    let first = u16::from_le_bytes([lot.as_bytes()[0], lot.as_bytes()[1]]) % 2048;
    let words = TEXT.split_whitespace().cycle().skip(first.into());
    let text = words.flat_map(|word| word.bytes().chain([b' ']));
    text.take(len).map(u32::from).collect()
}
