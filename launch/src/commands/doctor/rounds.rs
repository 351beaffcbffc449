//! `murmur doctor --full`: trains a few rounds of the demo's run on the device, and replays each on the CPU as an auditor
//! would. Model and text are the same on every machine, so reports can be compared.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use gradient_verify::verdict::Sums;
use observer::output::{Bytes, count, thousands};
use serde::Serialize;
use tch::Device;
use trainer::config::{Precision, TrainingConfig};
use trainer::device::{gpu_info, release_gpu_cache};
use trainer::local_round::{LocalError, LocalRound, RoundInputs, sketched_round};
use trainer::model::{Model, init_flat};

use super::check::{Check, State};
use super::device::explain;
use crate::device::fault::{Fault, catch};
use crate::forecast::trial::sequence;
use crate::run_file::{DEMO_RUN, RunPlan};

const ROUNDS: usize = 3;
/// Steps of a round. Up to 15 steps, rounding alone stays within the bound of a run's audits.
const STEPS: u32 = 6;
/// No further round begins after this time in one precision.
const PATIENCE: Duration = Duration::from_secs(10);
const REMEDY: &str = " Undo any overclocking, or choose another --device, and please report this.";

/// Returns the precisions that differ on this device.
pub fn precisions(device: Device) -> &'static [Precision] {
    match device {
        Device::Cuda(_) => &[Precision::Fp32, Precision::Tf32, Precision::Bf16],
        _ => &[Precision::Fp32, Precision::Bf16],
    }
}

/// The results of the rounds in one precision.
#[derive(Debug, Serialize)]
pub struct Rounds {
    precision: &'static str,
    steps: u32,
    /// The relative distance of each round from its replay. The rounds end with the first one beyond `max_distance`.
    distances: Vec<f64>,
    /// The largest distance that passes an audit.
    max_distance: f64,
    /// The speed of the fastest round.
    tokens_per_sec: f64,
    /// The memory that training took on the GPU, as the driver counts it.
    gpu_bytes: Option<u64>,
    /// Why the rounds ended early.
    error: Option<String>,
    /// Whether the GPU is full or broken. `error` then has its own remedy.
    #[serde(skip)]
    is_fault: bool,
}

impl Rounds {
    /// Trains and replays the rounds. A failure of the device is a part of the result.
    ///
    /// # Errors
    /// The demo's run is invalid.
    pub fn train(device: Device, precision: Precision) -> Result<Self> {
        let sets = [
            format!("training.precision={}", precision.name()),
            format!("training.max_inner_steps={STEPS}"),
            "training.schedule.warmup_tokens=0".to_owned(),
            // At the demo's higher rate, a sound device comes too close to the bound of bf16.
            "training.optimizer.lr=2e-3".to_owned(),
        ];
        let plan = RunPlan::parse(DEMO_RUN, &sets, Path::new(""))?;
        let mut rounds = Self {
            precision: precision.name(),
            steps: STEPS,
            distances: Vec::new(),
            max_distance: plan.draft()?.verification.max_distance,
            tokens_per_sec: 0.0,
            gpu_bytes: None,
            error: None,
            is_fault: false,
        };
        if let Err(error) = catch(|| rounds.measure(device, &plan)) {
            let error = format!("{error:#}");
            (rounds.error, rounds.is_fault) = (Some(explain(&error)), Fault::in_message(&error).is_some());
        }
        Ok(rounds)
    }

    fn measure(&mut self, device: Device, plan: &RunPlan) -> Result<()> {
        let free = || gpu_info(device).map(|gpu| gpu.free);
        release_gpu_cache();
        let (free_before, begun) = (free(), Instant::now());
        let (mut model, mut auditor) = (
            Model::new(plan.model.decoder()?, device)?,
            Model::new(plan.model.decoder()?, Device::Cpu)?,
        );
        // The replay takes each batch in two pieces. So its sums have another order even if the CPU trains.
        let mut in_pieces = plan.training.clone();
        in_pieces.micro_batch = Some(in_pieces.batch_sequences / 2);
        let mut params = init_flat(plan.model.decoder()?, plan.training.init_seed);
        for number in 0..ROUNDS {
            let start = Instant::now();
            let claim = round(&mut model, &plan.training, &params, number)?;
            self.tokens_per_sec = (claim.tokens as f64 / start.elapsed().as_secs_f64()).max(self.tokens_per_sec);
            // libtorch keeps the memory of freed tensors, so the driver still counts the round's peak.
            self.gpu_bytes = free_before.zip(free()).map(|(before, now)| before.saturating_sub(now));

            let replay = round(&mut auditor, &in_pieces, &params, number)?.pseudo_gradient;
            let claim: Vec<f64> = claim.pseudo_gradient.into_iter().map(f64::from).collect();
            let mut sums = Sums::default();
            sums.add(&claim, &replay, &params);
            // The distance would pass over a value that is not a number.
            anyhow::ensure!(claim.iter().all(|value| value.is_finite()), "the update is not finite");
            self.distances.push(sums.distance().relative);
            if !self.all_match() || begun.elapsed() > PATIENCE {
                break;
            }
            params.iter_mut().zip(replay).for_each(|(param, moved)| *param -= moved);
        }
        Ok(())
    }

    fn all_match(&self) -> bool {
        self.distances.iter().all(|distance| *distance <= self.max_distance)
    }

    pub fn check(&self) -> Check {
        if let Some(error) = &self.error {
            let remedy = if self.is_fault { "" } else { REMEDY };
            let text = format!("training failed: {error}.{remedy}");
            return Check::new(self.precision, State::Problem, text);
        }
        let distances: Vec<String> = self.distances.iter().map(|apart| format!("{apart:.1e}")).collect();
        let memory = self.gpu_bytes.map(|bytes| format!(", {} on the GPU", Bytes(bytes)));
        let text = format!(
            "{} of {STEPS} steps, distance from the CPU's replay {} (at most {}), {} tokens/s{}",
            count(distances.len() as u64, "round"),
            distances.join(" "),
            self.max_distance,
            thousands(self.tokens_per_sec as u64),
            memory.unwrap_or_default()
        );
        if self.all_match() {
            return Check::new(self.precision, State::Ok, text);
        }
        let text = format!("{text}. This device computes wrongly, so auditors may ban its peer.{REMEDY}");
        Check::new(self.precision, State::Problem, text)
    }
}

fn round(
    model: &mut Model,
    training: &TrainingConfig,
    params: &[f32],
    number: usize,
) -> Result<LocalRound, LocalError> {
    let batch =
        |step| (0..training.batch_sequences).map(move |row| sequence((number, step, row), training.seq_len + 1));
    let inputs = RoundInputs {
        params: Some(params),
        state: &[],
        tokens_seen: 0,
        batches: &mut |step| Some(batch(step).collect()),
        keep_going: &mut |_| true,
        observe: &mut |_, _| (),
    };
    sketched_round(model, training, inputs, None).map(|(round, _)| round)
}
