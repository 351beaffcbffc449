//! One run of `murmur-lab verdicts`: trains each round as auditor, honest members and cheats, and judges the results.

use std::collections::HashMap;
use std::time::Instant;

use anyhow::Result;
use coordinatorless::types::Trace;
use gradient_verify::noise::{Gap, NoiseMemory, Outcome, weigh};
use gradient_verify::omissions::Sketches;
use gradient_verify::verdict::distance;
use murmur::peer::context::RunContext;
use serde::Serialize;
use tch::Device;
use trainer::aggregate::Weighted;
use trainer::codec::Codec;
use trainer::config::{Precision, TrainingConfig};
use trainer::device::gpus;
use trainer::local_round::{RoundInputs, round_in_parts, sketched_round};
use trainer::model::Model;
use trainer::optimizer::FirstMomentum;
use trainer::outer_step::OuterStep;
use trainer::sketch::{Jitter, PartSums, Sketch};

use super::cheats::Saving;
use super::models::{model_on, other_machines};
use super::round::{Batch, Trained};
use super::runs::Members;

/// The choices that hold for all runs.
#[derive(Clone, Copy)]
pub struct Options<'a> {
    pub seed: u32,
    pub has_sketches: bool,
    /// The device of the auditor and the cheats.
    pub auditor: Device,
    /// Words of which a cheat's name must contain one, unless there are none.
    pub only: &'a [String],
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
    run: &'a RunContext,
    name: String,
    options: Options<'a>,
    /// The round in work, from 1, and the agreed state, the optimizer's state and the accumulator before it.
    round: u64,
    agreed: Vec<f32>,
    optimizer: Vec<f32>,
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
    pub fn new(run: &'a RunContext, name: String, options: Options<'a>) -> Result<Self> {
        Ok(Self {
            run,
            name,
            options,
            round: 0,
            agreed: run.genesis()?,
            optimizer: Vec::new(),
            accumulator: vec![0.0; run.layout.total],
            last: None,
            memories: HashMap::new(),
        })
    }

    /// Trains and judges the next round.
    pub fn next_round(&mut self, members: &[Members]) -> Result<Vec<Case>> {
        self.round += 1;
        let batches = self.batches(0)?;
        let first = self.replay(&batches, None)?;
        let mut replays = Replays {
            batches,
            first,
            probes: Vec::new(),
            probed: Vec::new(),
            parts: Vec::new(),
        };
        let mut cases = Vec::new();
        for group in members {
            let rounds = match *group {
                Members::Honest(most) => self.honest(&replays, most)?,
                Members::Saving(percent) => self.saving(&replays, &Saving::all(percent))?,
                Members::Lazy(percent) => self.saving(&replays, &[Saving::lazy(percent)])?,
            };
            cases.extend(self.judge_all(&mut replays, rounds, matches!(group, Members::Honest(_)))?);
        }
        if members.iter().any(|group| matches!(group, Members::Saving(_))) {
            let rounds = self.inventing(&replays)?;
            cases.extend(self.judge_all(&mut replays, rounds, false)?);
        }
        self.advance(replays.first)?;
        Ok(cases)
    }

    /// Returns the rounds of honest members, each with its name: a GPU if there is one, and devices like the auditor's that
    /// take the batch in pieces. A CPU computes TF32 as fp32, so there all members have GPUs.
    fn honest(&self, replays: &Replays, most: u32) -> Result<Vec<(String, Trained)>> {
        let (gpu, training) = (Device::Cuda(0), &self.run.training);
        if self.run.graph().is_some() {
            let train = |(name, model)| Ok((name, self.train(model, training, &replays.batches, None)?));
            return other_machines(self.run, most as usize)?
                .into_iter()
                .map(train)
                .collect();
        }
        let other = match training.precision {
            Precision::Tf32 => gpu,
            _ => self.options.auditor,
        };
        let divisors = (2..=training.batch_sequences).filter(|by| training.batch_sequences.is_multiple_of(*by));
        let ways = (gpus() > 0)
            .then_some((gpu, training.batch_sequences))
            .into_iter()
            .chain(divisors.map(|pieces| (other, training.batch_sequences / pieces)));
        let train = |(device, micro)| {
            let training = TrainingConfig {
                micro_batch: Some(micro),
                ..training.clone()
            };
            let trained = self.train(model_on(self.run, device)?, &training, &replays.batches, None)?;
            Ok((format!("{device:?}, micro_batch {micro}"), trained))
        };
        ways.take(most as usize).map(train).collect()
    }

    fn is_wanted(&self, cheat: &str) -> bool {
        let only = self.options.only;
        only.is_empty() || only.iter().any(|words| cheat.contains(words))
    }

    /// Returns the rounds of cheats that save a part of the work, each with its name.
    fn saving(&self, replays: &Replays, ways: &[Saving]) -> Result<Vec<(String, Trained)>> {
        let train = |way: &Saving| {
            let model = model_on(self.run, self.options.auditor)?;
            let train = |inputs: RoundInputs<'_>| way.train(model, &self.run.training, &inputs, &replays.batches);
            Ok((way.to_string(), self.with_inputs(&[], train)?))
        };
        let wanted = ways.iter().filter(|way| self.is_wanted(&way.to_string()));
        wanted.map(train).collect()
    }

    /// Returns the rounds of cheats that do none of their work, each with its name.
    fn inventing(&self, replays: &Replays) -> Result<Vec<(String, Trained)>> {
        let mut all = Vec::new();
        if self.is_wanted("other data") {
            all.push(("other data", self.replay(&self.batches(1)?, None)?));
        }
        all.extend(self.last.clone().map(|last| ("a copy of the last round", last)));
        let mut garbage = replays.first.clone();
        garbage.delta.reverse();
        all.push(("garbage with true sketches", garbage.clone()));
        garbage.delta.fill(0.0);
        all.push(("zeros with true sketches", garbage));
        let wanted = all.into_iter().filter(|(name, _)| self.is_wanted(name));
        Ok(wanted.map(|(name, round)| (name.to_owned(), round)).collect())
    }

    fn judge_all(
        &mut self,
        replays: &mut Replays,
        rounds: Vec<(String, Trained)>,
        are_honest: bool,
    ) -> Result<Vec<Case>> {
        let mut cases = Vec::new();
        for (name, member) in rounds {
            let mut memory = self.memories.remove(&name).unwrap_or_default();
            cases.push(self.judge(replays, (&name, are_honest), &member, &mut memory)?);
            self.memories.insert(name, memory);
        }
        Ok(cases)
    }

    fn judge(
        &self,
        replays: &mut Replays,
        who: (&str, bool),
        member: &Trained,
        memory: &mut NoiseMemory,
    ) -> Result<Case> {
        let (training, bound) = (&self.run.training, self.run.config.verification.max_distance);
        let (claim, steps) = (self.gap(member, &replays.first), training.max_inner_steps);
        let known = memory.recall(self.round, steps);
        let mut weighed = weigh(&claim, bound, known.as_ref(), &mut |number| {
            if replays.probes.len() <= number as usize {
                let seed = (u64::from(self.options.seed) << 32) + self.round;
                let probe = self.replay(&replays.batches, Some(Jitter { seed, number }))?;
                replays.probes.push(self.gap(&probe, &replays.first));
                replays.probed.push(probe.sketches);
            }
            anyhow::Ok(replays.probes[number as usize].clone())
        })?;
        if weighed.needs_parts(&claim, false) {
            if replays.parts.is_empty() {
                let mut model = model_on(self.run, self.options.auditor)?;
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
            traces_agree: trace_distance <= self.run.config.verification.trace_bound,
        })
    }

    fn gap(&self, member: &Trained, replay: &Trained) -> Gap {
        let sketches = if self.options.has_sketches {
            &member.sketches[..]
        } else {
            &[]
        };
        Gap::new(
            distance(&member.delta, &replay.delta, self.run.parameters(&self.agreed)),
            sketches,
            &replay.sketches,
        )
    }

    fn tokens_seen(&self) -> u64 {
        let training = &self.run.training;
        (self.round - 1) * u64::from(training.max_inner_steps) * training.tokens_per_step()
    }

    /// Draws the batches of this round. Each `draw` gives others.
    fn batches(&self, draw: u64) -> Result<Vec<Batch>> {
        let key = [u64::from(self.options.seed), self.round, draw].map(u64::to_le_bytes);
        let mut random = blake3::Hasher::new().update(key.as_flattened()).finalize_xof();
        let mut sequence = || {
            let mut bytes = [0; 8];
            random.fill(&mut bytes);
            let index = u64::from_le_bytes(bytes) % self.run.config.data.sequences;
            self.run.text.train(index, Instant::now())
        };
        let training = &self.run.training;
        let batch = |_| (0..training.batch_sequences).map(|_| sequence()).collect();
        (0..training.max_inner_steps).map(batch).collect()
    }

    fn with_inputs<T>(&self, batches: &[Batch], round: impl FnOnce(RoundInputs<'_>) -> T) -> T {
        round(RoundInputs {
            params: Some(self.run.parameters(&self.agreed)),
            state: &self.optimizer,
            tokens_seen: self.tokens_seen(),
            batches: &mut |step| batches.get(step as usize).cloned(),
            keep_going: &mut |_| true,
            observe: &mut |_, _| (),
        })
    }

    /// Trains a round as the auditor does.
    fn replay(&self, batches: &[Batch], jitter: Option<Jitter>) -> Result<Trained> {
        let model = model_on(self.run, self.options.auditor)?;
        self.train(model, &self.run.training, batches, jitter)
    }

    fn train(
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
        let training = &self.run.training;
        let codec = self.run.codec.in_round(training, self.round);
        let encoded = codec.encode_with(&self.accumulator, &round.delta, 1)?;
        let only = Weighted {
            tokens: 1,
            shards: &encoded.shards,
        };
        let share = self.run.config.to_typed().scale.first_momentum;
        let momentum = (share > 0.0).then(|| FirstMomentum::before(&self.run.layout, &self.agreed));
        OuterStep::new(training, self.round)?.advance(&mut self.agreed, &codec, &[only], training.rule.into(), 1)?;
        self.optimizer = momentum.map_or_else(Vec::new, |momentum| momentum.after(&self.agreed, share));
        (self.accumulator, self.last) = (encoded.accumulator, Some(round));
        Ok(())
    }
}
