//! Times real steps of a run's model on this computer. The weights are random and the text is built in, so nothing is downloaded.

use std::time::{Duration, Instant};

use anyhow::Result;
use trainer::codec::reference::heavy_tailed;
use trainer::device::gpu_info;
use trainer::local_round::{RoundInputs, sketched_round};
use trainer::model::{FrozenModel, Model, init_adapters, init_flat};
use trainer::placement::Placement;
use trainer::sketch::Jitter;

use super::card::Pace;
use crate::model::captured::sandboxed;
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
    /// Disturbs the gradients, as an auditor's probe does.
    pub jitter: Option<Jitter>,
}

/// The result of a trial.
pub struct Trained {
    pub model: Model,
    /// The mean seconds of a step. The first of several does not count, because it loads libraries.
    pub step_secs: f64,
    /// The most memory that the round took on a GPU, as the driver counts it.
    pub gpu_bytes: Option<u64>,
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
        let params = match (work.model.decoder(), training.lora) {
            (Ok(shape), Some(lora)) => init_adapters(shape, lora, training.init_seed),
            (Ok(shape), None) => init_flat(shape, training.init_seed),
            (Err(_), _) => {
                let random = heavy_tailed(work.model.param_count(), 0).into_iter();
                random.map(|sign| GRAPH_WEIGHTS.copysign(sign)).collect()
            }
        };
        Self {
            work,
            params,
            whole_step,
            jitter: None,
        }
    }

    /// Takes the steps.
    ///
    /// # Errors
    /// The device has failed, or has too little memory.
    pub fn train(&self, placement: Placement, threads: usize) -> Result<Trained> {
        let device = placement.device();
        let free = || gpu_info(device).map(|gpu| gpu.free);
        let free_before = free();
        let mut least_free = free_before;
        let (training, shape) = (&self.work.training, &self.work.model);
        let mut model = match (&self.work.graph, training.lora) {
            (Some(graph), _) => sandboxed(graph, training.batch_sequences, &placement, threads, PATIENCE)?,
            (None, Some(lora)) => {
                let frozen = FrozenModel::random(shape.decoder()?, self.work.file_bytes());
                let placement = within_main_memory(&self.work.model, training, placement);
                Model::adapting(shape.decoder()?, lora, &frozen, training.precision, placement)?
            }
            (None, None) => Model::new(shape.decoder()?, placement)?,
        };
        model.load_flat(&self.params)?;
        let tokens = |step, row| {
            let bytes = sequence((0, step, row), training.seq_len + 1).into_iter();
            Vec::from_iter(bytes.map(|byte| byte % shape.vocab_size() as u32))
        };
        let mut times = vec![Instant::now()];
        let inputs = RoundInputs {
            params: None,
            state: &[],
            tokens_seen: training.schedule.warmup_tokens,
            batches: &mut |step| Some((0..training.batch_sequences).map(|row| tokens(step, row)).collect()),
            keep_going: &mut |_| true,
            observe: &mut |_, _| {
                times.push(Instant::now());
                // libtorch keeps the memory of freed tensors, so the driver still counts the step's peak.
                least_free = least_free.min(free());
            },
        };
        sketched_round(&mut model, training, inputs, self.jitter)?;
        let timed = &times[usize::from(times.len() > 2)..];
        let steps = timed.len() - 1;
        Ok(Trained {
            model,
            step_secs: (timed[steps] - timed[0]).as_secs_f64() / steps as f64,
            gpu_bytes: free_before.zip(least_free).map(|(before, least)| before - least),
        })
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
    let text = words.flat_map(|word| word.bytes().chain(*b" "));
    text.take(len).map(u32::from).collect()
}
