//! One run of `murmur-lab verdicts`: trains each round as auditor, honest members and cheats, and judges the results.

use std::collections::HashMap;
use std::time::Instant;

use anyhow::Result;
use coordinatorless::config::VerificationConfig;
use coordinatorless::types::Trace;
use gradient_verify::noise::{Gap, NoiseMemory, Outcome, weigh};
use gradient_verify::omissions::Sketches;
use gradient_verify::verdict::distance;
use murmur::peer::context::RunContext;
use murmur::run_file::{RunPlan, codec_of};
use serde::Serialize;
use tch::Device;
use trainer::aggregate::Weighted;
use trainer::codec::{AnyCodec, Codec};
use trainer::config::{Precision, TrainingConfig};
use trainer::device::gpus;
use trainer::local_round::{LocalError, RoundInputs, round_in_parts, sketched_round};
use trainer::model::Model;
use trainer::outer_step::OuterStep;
use trainer::sketch::{Jitter, PartSums, Sketch};

use super::cheats::Saving;
use super::models::{first_parameters, model_on, other_machines};
use super::round::{Batch, Trained};

/// The members whose rounds are judged.
#[derive(Clone, Copy, Debug)]
pub enum Members {
    /// Up to so many, each with another order of sums.
    Honest(u32),
    /// All cheats. Some save this percentage of the operations.
    Saving(u32),
    /// One cheat, which skips this percentage of each batch.
    Lazy(u32),
}

/// The audit of one member's round.
#[derive(Serialize)]
pub struct Case {
    pub run: String,
    pub round: u64,
    pub member: String,
    pub is_honest: bool,
    #[serde(serialize_with = "word")]
    pub outcome: Outcome,
    pub probes: u32,
    pub replays: u32,
    /// The work that the member's gradients lack, in steps, if the auditor has searched for it.
    missing_steps: Option<f64>,
    pub distance: f64,
    /// The distance between the auditor's own replays, and the member's excess over their noise.
    noise: Option<f64>,
    excess: Option<f64>,
    pub trace_distance: f64,
    pub traces_agree: bool,
}

fn word<S: serde::Serializer>(outcome: &Outcome, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(outcome.word())
}

/// A run between two rounds.
pub struct Trial<'a> {
    text: &'a RunContext,
    plan: &'a RunPlan,
    name: String,
    seed: u32,
    has_sketches: bool,
    bounds: VerificationConfig,
    codec: AnyCodec,
    /// The round in work, from 1, and the parameters and the accumulator before it.
    round: u64,
    params: Vec<f32>,
    accumulator: Vec<f32>,
    last: Option<Trained>,
    /// The memory of each member's auditor, which audits this member in every round.
    memories: HashMap<String, NoiseMemory>,
}

/// The auditor's replays of one round.
struct Replays {
    batches: Vec<Batch>,
    first: Trained,
    probes: Vec<Gap>,
    probed: Vec<Vec<Sketch>>,
    parts: Vec<PartSums>,
}

impl<'a> Trial<'a> {
    pub fn new(text: &'a RunContext, plan: &'a RunPlan, name: String, seed: u32, has_sketches: bool) -> Result<Self> {
        let params = first_parameters(plan)?;
        Ok(Self {
            text,
            plan,
            name,
            seed,
            has_sketches,
            bounds: plan.draft()?.verification,
            codec: codec_of(&plan.model, &plan.training)?,
            round: 0,
            accumulator: vec![0.0; params.len()],
            params,
            last: None,
            memories: HashMap::new(),
        })
    }

    /// Trains and judges the next round.
    pub fn next_round(&mut self, members: Members) -> Result<Vec<Case>> {
        self.round += 1;
        let (training, batches) = (&self.plan.training, self.batches(0)?);
        let first = self.train(Device::Cpu, training, &batches, None)?;
        let mut replays = Replays {
            batches,
            first,
            probes: Vec::new(),
            probed: Vec::new(),
            parts: Vec::new(),
        };
        let rounds = match members {
            Members::Honest(most) => self.honest(&replays, most)?,
            Members::Saving(percent) => self.cheats(&replays, percent)?,
            Members::Lazy(percent) => {
                let lazy = Saving::lazy(percent);
                let trained = lazy.train(self.plan, &self.params, self.tokens_seen(), &replays.batches)?;
                vec![(lazy.to_string(), trained)]
            }
        };
        let (mut cases, is_honest) = (Vec::new(), matches!(members, Members::Honest(_)));
        for (name, member) in rounds {
            let mut memory = self.memories.remove(&name).unwrap_or_default();
            cases.push(self.judge(&mut replays, (&name, is_honest), &member, &mut memory)?);
            self.memories.insert(name, memory);
        }
        self.advance(replays.first)?;
        Ok(cases)
    }

    /// Returns the rounds of honest members, each with its name: a GPU if there is one, and CPUs that take the batch in
    /// pieces. A CPU computes TF32 as fp32, so there all members have GPUs.
    fn honest(&self, replays: &Replays, most: u32) -> Result<Vec<(String, Trained)>> {
        let (gpu, training) = (Device::Cuda(0), &self.plan.training);
        if self.plan.graph().is_some() {
            let train = |(name, model)| Ok((name, self.train_model(model, training, &replays.batches, None)?));
            return other_machines(self.plan, most as usize)?
                .into_iter()
                .map(train)
                .collect();
        }
        let other = if training.precision == Precision::Tf32 {
            gpu
        } else {
            Device::Cpu
        };
        let ways = (gpus() > 0)
            .then_some((gpu, training.batch_sequences))
            .into_iter()
            .chain([2, 4, 8].map(|pieces| (other, training.batch_sequences / pieces)));
        let train = |(device, micro)| {
            let training = TrainingConfig {
                micro_batch: Some(micro),
                ..training.clone()
            };
            let name = format!("{device:?}, micro_batch {micro}");
            Ok((name, self.train(device, &training, &replays.batches, None)?))
        };
        ways.take(most as usize).map(train).collect()
    }

    /// Returns the rounds of all cheats, each with its name.
    fn cheats(&self, replays: &Replays, percent: u32) -> Result<Vec<(String, Trained)>> {
        let mut all = Vec::new();
        for saving in Saving::all(percent) {
            let trained = saving.train(self.plan, &self.params, self.tokens_seen(), &replays.batches)?;
            all.push((saving.to_string(), trained));
        }
        let elsewhere = self.train(Device::Cpu, &self.plan.training, &self.batches(1)?, None)?;
        all.push(("other data".to_owned(), elsewhere));
        all.extend(
            self.last
                .clone()
                .map(|last| ("a copy of the last round".to_owned(), last)),
        );
        let mut garbage = replays.first.clone();
        garbage.delta.reverse();
        all.push(("garbage with true sketches".to_owned(), garbage.clone()));
        garbage.delta.fill(0.0);
        all.push(("zeros with true sketches".to_owned(), garbage));
        Ok(all)
    }

    fn judge(
        &self,
        replays: &mut Replays,
        who: (&str, bool),
        member: &Trained,
        memory: &mut NoiseMemory,
    ) -> Result<Case> {
        let (training, bound) = (&self.plan.training, self.bounds.max_distance);
        let (claim, steps) = (self.gap(member, &replays.first), training.max_inner_steps);
        let known = memory.recall(self.round, steps);
        let mut weighed = weigh(&claim, bound, known.as_ref(), &mut |number| {
            if replays.probes.len() <= number as usize {
                let seed = (u64::from(self.seed) << 32) + self.round;
                let probe = self.train(Device::Cpu, training, &replays.batches, Some(Jitter { seed, number }))?;
                replays.probes.push(self.gap(&probe, &replays.first));
                replays.probed.push(probe.sketches);
            }
            anyhow::Ok(replays.probes[number as usize].clone())
        })?;
        if weighed.needs_parts(&claim, false) {
            if replays.parts.is_empty() {
                let mut model = model_on(self.plan, Device::Cpu)?;
                replays.parts =
                    self.with_inputs(&replays.batches, |inputs| round_in_parts(&mut model, training, inputs))?;
            }
            let (member, probes) = (&member.sketches, &replays.probed);
            weighed.settle(&Sketches { member, probes }, &replays.parts);
        }
        memory.keep(self.round, steps, &weighed);
        let trace_distance = member.trace.distance(&replays.first.trace);
        tracing::debug!(trace_distance, missing = ?weighed.missing, outcome = weighed.outcome.word(), self.name, self.round, member = who.0, ?claim, noise = ?replays.probes, "judged");
        Ok(Case {
            run: self.name.clone(),
            round: self.round,
            member: who.0.to_owned(),
            is_honest: who.1,
            outcome: weighed.outcome,
            probes: weighed.probes,
            replays: weighed.replays(),
            missing_steps: weighed.missing.as_ref().map(|missing| missing.iter().sum()),
            distance: claim.whole,
            noise: weighed.noise.as_ref().map(|noise| noise.whole),
            excess: weighed.noise.as_ref().map(|noise| claim.excess(noise, bound)),
            trace_distance,
            traces_agree: trace_distance <= self.bounds.trace_bound,
        })
    }

    fn gap(&self, member: &Trained, replay: &Trained) -> Gap {
        let sketches = if self.has_sketches { &member.sketches[..] } else { &[] };
        Gap::new(
            distance(&member.delta, &replay.delta, &self.params),
            sketches,
            &replay.sketches,
        )
    }

    fn tokens_seen(&self) -> u64 {
        let training = &self.plan.training;
        (self.round - 1) * u64::from(training.max_inner_steps) * training.tokens_per_step()
    }

    /// Draws the batches of this round. Each `draw` gives others.
    fn batches(&self, draw: u64) -> Result<Vec<Batch>> {
        let key = [u64::from(self.seed), self.round, draw].map(u64::to_le_bytes);
        let mut random = blake3::Hasher::new().update(key.as_flattened()).finalize_xof();
        let mut sequence = || {
            let mut bytes = [0; 8];
            random.fill(&mut bytes);
            let index = u64::from_le_bytes(bytes) % self.text.config.data.sequences;
            let mut tokens = self.text.text.train(index, Instant::now())?;
            tokens.truncate(self.plan.training.seq_len + 1);
            anyhow::Ok(tokens)
        };
        let training = &self.plan.training;
        let batch = |_| (0..training.batch_sequences).map(|_| sequence()).collect();
        (0..training.max_inner_steps).map(batch).collect()
    }

    fn with_inputs<T>(
        &self,
        batches: &[Batch],
        round: impl FnOnce(RoundInputs<'_>) -> Result<T, LocalError>,
    ) -> Result<T, LocalError> {
        round(RoundInputs {
            params: Some(&self.params),
            state: &[],
            tokens_seen: self.tokens_seen(),
            batches: &mut |step| batches.get(step as usize).cloned(),
            keep_going: &mut |_| true,
            observe: &mut |_, _| (),
        })
    }

    fn train(
        &self,
        on: Device,
        training: &TrainingConfig,
        batches: &[Batch],
        jitter: Option<Jitter>,
    ) -> Result<Trained> {
        self.train_model(model_on(self.plan, on)?, training, batches, jitter)
    }

    fn train_model(
        &self,
        mut model: Model,
        training: &TrainingConfig,
        batches: &[Batch],
        jitter: Option<Jitter>,
    ) -> Result<Trained> {
        let (round, sketches) =
            self.with_inputs(batches, |inputs| sketched_round(&mut model, training, inputs, jitter))?;
        Ok(Trained {
            delta: round.pseudo_gradient,
            sketches,
            trace: Trace::of(round.numbers),
        })
    }

    /// Compresses the round and moves the model, as a run with one member does.
    fn advance(&mut self, round: Trained) -> Result<()> {
        let training = &self.plan.training;
        let codec = self.codec.in_round(training, self.round);
        let encoded = codec.encode_with(&self.accumulator, &round.delta, 1)?;
        let only = Weighted {
            tokens: 1,
            shards: &encoded.shards,
        };
        OuterStep::new(training, self.round)?.advance(&mut self.params, &codec, &[only], training.rule.into(), 1)?;
        (self.accumulator, self.last) = (encoded.accumulator, Some(round));
        Ok(())
    }
}
