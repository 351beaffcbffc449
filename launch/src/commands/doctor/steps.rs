//! `murmur doctor RUN`: times steps of the run's model in the placement that fits, and replays them in another.

use std::time::Instant;

use anyhow::{Result, ensure};
use gradient_verify::verdict::distance;
use observer::output::{Bytes, count, thousands, time};
use serde::Serialize;
use tch::Device;
use trainer::backend::{has_own_kernels, use_plain_on_gpus};
use trainer::codec::Codec;
use trainer::device::{gpu_info, release_gpu_cache};
use trainer::memory::{forget_peak, peak};
use trainer::sketch::Jitter;

use super::check::{Check, State};
use super::subject::Subject;
use crate::device::fault::{Fault, catch};
use crate::forecast::card::Card;
use crate::forecast::trial::{Trained, Trial};
use crate::peer::resources::ladder::{Ladder, Room};
use crate::run_file::{codec_of, two_digits};

const STEPS: u32 = 3;
/// A step gets fewer sequences than the run's if it would take more seconds than this.
const STEP_SECS: f64 = 10.0;
/// The replay compares about so many values, since a second whole update may not fit into memory.
const COMPARED: usize = 1 << 20;

/// Above this distance between a round and its probe, audits miss members that skip a tenth of their work.
const MOST_NOISE: f64 = 0.5;

/// The measured figures beside those of the forecast.
#[derive(Debug, Serialize)]
pub struct Figures {
    /// The device's name for `--card`, if Murmur knows it.
    card: Option<String>,
    placement: String,
    /// The sequences of a timed step.
    sequences: usize,
    pub tokens_per_sec: f64,
    forecast_tokens_per_sec: Option<f64>,
    encode_secs: f64,
    gpu_bytes: Option<u64>,
    forecast_gpu_bytes: u64,
    /// The peak of this process, with its libraries. `None` for a captured model, which trains in another process.
    main_bytes: Option<u64>,
    forecast_main_bytes: u64,
}

/// A run's steps on this computer.
pub struct Steps<'a> {
    subject: &'a Subject,
    device: Device,
    threads: usize,
    card: Option<Card>,
    trial: Trial,
    ladder: Ladder,
    /// A sample of the timed round's update.
    update: Vec<f32>,
}

impl<'a> Steps<'a> {
    /// Times steps that are as large as the device's speed allows. A GPU may be of any speed, so it first times the smallest.
    ///
    /// # Errors
    /// The device has failed, or no placement fits.
    pub fn timed(subject: &'a Subject, device: Device, threads: usize) -> Result<(Figures, Self)> {
        let training = &subject.work.training;
        let within_time = |tokens_per_sec: f64| (STEP_SECS * tokens_per_sec) as usize / training.seq_len;
        let mut sequences = within_time(1.0 / Card::CPU.pace(&subject.work).token_secs);
        if device.is_cuda() {
            let mut smallest = Self::new(subject, device, threads, STEPS, 1)?;
            let figures = smallest.measure()?;
            sequences = within_time(figures.tokens_per_sec).min(training.batch_sequences);
            if sequences <= figures.sequences {
                return Ok((figures, smallest));
            }
        }
        let mut steps = Self::new(subject, device, threads, STEPS, sequences)?;
        Ok((steps.measure()?, steps))
    }

    /// Trains a whole round twice, the second time with the jitter of an auditor's probe, and compares the updates.
    ///
    /// # Errors
    /// The device has failed, or no placement fits.
    pub fn noise(subject: &'a Subject, device: Device, threads: usize) -> Result<Check> {
        let length = subject.work.training.max_inner_steps;
        let mut round = Self::new(subject, device, threads, length, usize::MAX)?;
        round.measure()?;
        let plain = std::mem::take(&mut round.update);
        round.trial.jitter = Some(Jitter { seed: 0, number: 0 });
        round.measure()?;
        let apart = distance(&round.update, &plain, &sample(&round.trial.params));
        let text = format!(
            "rounding moves a round of {} by {apart:.1e} (at most {MOST_NOISE})",
            count(length, "step")
        );
        if apart <= MOST_NOISE {
            return Ok(Check::new("noise", State::Ok, text));
        }
        let text = format!(
            "{text}. Audits of this run would be slow, and miss members that skip a part of their work. Lower training.max_inner_steps or training.optimizer.lr."
        );
        Ok(Check::new("noise", State::Warning, text))
    }

    fn new(subject: &'a Subject, device: Device, threads: usize, steps: u32, sequences: usize) -> Result<Self> {
        release_gpu_cache();
        let (work, room) = (&subject.work, Room::now(&[device]));
        let card = match device {
            Device::Cpu => Some(Card::CPU),
            _ => {
                gpu_info(device).and_then(|gpu| format!("{} {}GB", gpu.name, gpu.memory.div_ceil(1 << 30)).parse().ok())
            }
        };
        let trial = Trial::new(work.clone(), steps, sequences);
        let mut ladder = Ladder::new(&trial.work, &[device], None)?;
        ladder.settle(room);
        Ok(Self {
            subject,
            device,
            threads,
            card,
            trial,
            ladder,
            update: Vec::new(),
        })
    }

    /// Trains and encodes. Like a peer, it takes a smaller placement if the GPU is full.
    ///
    /// # Errors
    /// The device has failed, or no placement fits.
    fn measure(&mut self) -> Result<Figures> {
        loop {
            let result = catch(|| self.attempt());
            release_gpu_cache();
            let is_full = result
                .as_ref()
                .is_err_and(|error| Fault::of(error) == Some(Fault::Full));
            if !is_full || !self.ladder.descend(Room::now(&[self.device])) {
                return result;
            }
        }
    }

    fn attempt(&mut self) -> Result<Figures> {
        let (work, rung) = (&self.subject.work, self.ladder.rung());
        let codec = codec_of(&work.model, &work.training)?;
        forget_peak();
        let Trained {
            mut model,
            step_secs,
            gpu_bytes,
        } = self.trial.train(rung.placements[0].clone(), self.threads)?;
        let began = Instant::now();
        model.with_pseudo_gradient(&self.trial.params, |update| {
            self.update = sample(update);
            codec.encode_in_place(&vec![0.0; update.len()], update, self.threads)
        })?;
        let (guess, tokens) = (
            self.card.unwrap_or(Card::USUAL).pace(work),
            work.training.tokens_per_step(),
        );
        Ok(Figures {
            card: self.card.map(Card::spelled),
            placement: if self.device.is_cuda() {
                rung.to_string()
            } else {
                "the model on the CPU".to_owned()
            },
            sequences: self.trial.work.training.batch_sequences,
            tokens_per_sec: two_digits(self.trial.tokens_per_sec(step_secs, guess)),
            forecast_tokens_per_sec: self.card.map(|_| two_digits(tokens as f64 / guess.step_secs(tokens))),
            encode_secs: began.elapsed().as_secs_f64(),
            gpu_bytes,
            forecast_gpu_bytes: rung.on_gpu,
            main_bytes: peak().filter(|_| work.graph.is_none()),
            forecast_main_bytes: rung.on_host,
        })
    }

    /// Times the same steps with libtorch's operators, if they took Murmur's own kernels and reached `tokens_per_sec`.
    ///
    /// # Errors
    /// The device has failed, or is too small for these steps.
    pub fn beside_plain(&self, tokens_per_sec: f64) -> Result<Option<Check>> {
        let (work, rung) = (&self.subject.work, self.ladder.rung());
        if work.graph.is_some() || rung.is_streamed() || !has_own_kernels(self.device, work.training.precision)? {
            return Ok(None);
        }
        use_plain_on_gpus(true);
        let timed = catch(|| Ok(self.trial.train(rung.placements[0].clone(), self.threads)?.step_secs));
        use_plain_on_gpus(false);
        release_gpu_cache();
        let plain = two_digits(
            self.trial
                .tokens_per_sec(timed?, self.card.unwrap_or(Card::USUAL).pace(work)),
        );
        let text = format!("{plain} tokens/s with --plain-kernels, and {tokens_per_sec} with Murmur's own kernels");
        Ok(Some(Check::new("plain", State::Ok, text)))
    }

    /// Repeats the measured steps in the smallest placement that main memory allows.
    ///
    /// # Errors
    /// The device has failed.
    pub fn replay(mut self) -> Result<Check> {
        self.ladder.descend(Room {
            gpu: 0,
            ..Room::now(&[self.device])
        });
        let at_once = self.trial.work.model.outline().map_or(1, |outline| outline.micro_batch);
        let placement = self.ladder.rung().placements[0].clone().with_limits(at_once, true);
        let way = if placement.is_streamed() {
            "streamed"
        } else {
            "recomputed"
        };
        let Trained {
            mut model, step_secs, ..
        } = self.trial.train(placement, self.threads)?;
        let replay = model.with_pseudo_gradient(&self.trial.params, |update| sample(update));
        ensure!(replay.iter().all(|value| value.is_finite()), "the update is not finite");
        let apart = distance(&self.update, &replay, &sample(&self.trial.params));
        let bound = self.subject.config.verification.max_distance;
        let text = format!(
            "{way}, {} at a time: {} tokens/s, distance {apart:.1e} (at most {bound})",
            count(at_once as u64, "sequence"),
            two_digits(
                self.trial
                    .tokens_per_sec(step_secs, self.card.unwrap_or(Card::USUAL).pace(&self.subject.work))
            )
        );
        if apart <= bound {
            return Ok(Check::new("replay", State::Ok, text));
        }
        let text = format!(
            "{text}. Either this run rounds much, or the device computes wrongly. Check it with --report, and please send us the file."
        );
        Ok(Check::new("replay", State::Warning, text))
    }
}

fn sample(values: &[f32]) -> Vec<f32> {
    // An odd stride meets all columns of a matrix.
    values.iter().copied().step_by((values.len() / COMPARED) | 1).collect()
}

impl Figures {
    pub fn checks(&self, subject: &Subject) -> [Check; 3] {
        let (training, config) = (&subject.work.training, &subject.config);
        let steps = format!(
            "{} parameters in {}: {STEPS} steps of {} x {} tokens with {}; encoding took {}",
            thousands(subject.work.param_count() as u64),
            training.precision.name(),
            self.sequences,
            training.seq_len,
            self.placement,
            time(self.encode_secs)
        );
        let step_secs = training.tokens_per_step() as f64 / self.tokens_per_sec;
        let forecast = self
            .forecast_tokens_per_sec
            .map_or("none for this card".to_owned(), |speed| speed.to_string());
        let quota = config.largest_quota();
        let (state, effect) = match (config.timing.train_secs / step_secs) as u64 {
            0 => (
                State::Warning,
                format!(
                    "a step of {} outlasts a round, and may never count. Use a faster device",
                    time(step_secs)
                ),
            ),
            steps => (
                State::Ok,
                format!("it takes {} of a round's {}", steps.min(quota), count(quota, "step")),
            ),
        };
        let card = self
            .card
            .as_ref()
            .map_or(String::new(), |card| format!("--card {} ", card.replace(' ', "-")));
        let speed = format!(
            "{0} tokens/s (forecast: {forecast}), so {effect}. For `init` and `plan`: {card}--tokens-per-sec {0}",
            self.tokens_per_sec
        );
        let on_gpu = (self.gpu_bytes).map(|bytes| {
            format!(
                "{} on the GPU (forecast: {}), ",
                Bytes(bytes),
                Bytes(self.forecast_gpu_bytes)
            )
        });
        let memory = format!(
            "{}{} (forecast for training alone: {})",
            on_gpu.unwrap_or_default(),
            self.main_bytes
                .map_or("the sandbox's main memory is unknown".to_owned(), |bytes| format!(
                    "{} of main memory",
                    Bytes(bytes)
                )),
            Bytes(self.forecast_main_bytes)
        );
        [
            Check::new("steps", State::Ok, steps),
            Check::new("speed", state, speed),
            Check::new("peak", State::Ok, memory),
        ]
    }
}
