//! Chooses the batch, the steps and the exchange of a round, for `murmur init` and for the advice of `murmur plan`.
//!
//! Members should train four fifths of the time. Longer rounds and smaller updates get them there, but each costs loss.
//! So both have limits, and members rather wait than pass one: see the constants.
//!
//! A round has the time of the fastest card's steps. Slower cards fill that time with fewer steps.

use anyhow::{Context, Result};
use coordinatorless::chain::max_members;
use coordinatorless::chain::members::MAX_MEMBERS;
use coordinatorless::chain::scale::{FIRST_SIZE, size_for};
use coordinatorless::config::scale::ScaleConfig;
use observer::output::count;
use trainer::codec::{AnyCodec, Codec};
use trainer::scale::SLICES;

use super::{Exchange, Machine, compute_secs, sparse_k, time};
use crate::run_file::scale::{EXCHANGE_SHARE, slices_for};
use crate::run_file::{LARGE_MODEL, RunPlan, choose, codec_of};

/// The usual length of a run (arXiv 2203.15556).
pub const TOKENS_PER_PARAMETER: u64 = 20;
/// Members should train for this share of a round.
pub const GOOD_SHARE: f64 = 0.8;
/// The share for strangers and for mixed cards. Audits, entry tests and deadlines then leave them [`GOOD_SHARE`].
const CROWD_SHARE: f64 = 0.95;
/// The slowest card should take so many steps, since it loses half a step at the deadline.
const SLOW_STEPS: u64 = 8;
/// With k = 32, SparseLoCo's loss was 3% above that with 128 (arXiv 2508.15706).
pub const LEAST_K: usize = 64;
/// The values of k that a fast line may get. Beyond a quarter of a chunk, further signs add nothing.
const LARGER_K: [usize; 2] = [512, 1024];
/// The tokens to a loss fall as this power of the bytes for each token (`launch/lab/results/learning.md`).
const GAIN_OF_BYTES: f64 = 0.15;
/// Audits of longer rounds see too little.
pub const MOST_STEPS: u64 = 60;
/// The steps of a usual round, of one in a short run, and of one in a run that is too short for that.
const STEPS: [u64; 3] = [30, 15, 5];
/// A small, new model learns no more in rounds of fewer steps, because the optimizer starts afresh in each.
const USEFUL_STEPS: u64 = 10;
/// The fewest steps of a round with adapters. Their updates are small, and a short run learns more in more rounds.
pub const FEWEST_LORA_STEPS: u64 = 2;
/// From this many members on, sums by slice need less traffic than whole updates with [`LEAST_K`].
const SLICES_FROM: usize = 13;
/// A run that ends within this many seconds keeps its largest updates, even if members wait for them.
pub const SHORT_RUN: f64 = 3600.0;
/// Rounds may take at least this many seconds, so that a short delay costs no member its work.
const LEAST_TRAIN_SECS: f64 = 20.0;
/// The same for an open run with quick steps, where spare time would let one computer work under several keys.
const LEAST_OPEN_SECS: f64 = 5.0;
/// After `train_secs`, a round waits for late work for at least these seconds, and this share of `train_secs`.
const LEAST_GRACE: (f64, f64) = (15.0, 0.03);

/// Runs with fewer rounds learn less from the same tokens: in `launch/lab/results/learning.md`, 15 rounds reach a loss
/// of 1.64 where 60 reach 1.56.
const FEW_ROUNDS: u64 = 100;
/// A small model with at most 15 steps in a round needs only so many rounds, because fewer steps would gain little.
const FEW_SHORT_ROUNDS: u64 = 40;
/// An open run needs so many rounds for nearly all of a crowd to be paid (`launch/lab/results/simulator.md`).
pub const OPEN_ROUNDS: u64 = 100;
/// A founder can audit so many members by itself when the run ends.
pub const FEW_STRANGERS: usize = 5;
/// The fewest rounds of a run that starts from a trained model.
pub const TUNING_ROUNDS: u64 = 30;

/// Returns the fewest rounds that a run should have. A trained model has less far to go.
pub fn fewest_rounds(plan: &RunPlan) -> u64 {
    if plan.fine_tuning.is_some() { TUNING_ROUNDS } else { 200 }
}

/// Returns the number of rounds below which a run with so many steps in each learns clearly less.
pub fn few_rounds(plan: &RunPlan, steps: u64) -> u64 {
    let [_, short, _] = STEPS;
    let is_short = steps <= short && plan.param_count() < LARGE_MODEL;
    fewest_rounds(plan).min(if is_short { FEW_SHORT_ROUNDS } else { FEW_ROUNDS })
}

/// The fastest card's work in a round.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// Sequences in a step.
    pub sequences: u64,
    pub steps: u64,
}

/// A way to exchange the updates.
#[derive(Clone, Copy, Debug)]
pub struct Way {
    /// `training.compression.k`, if the codec is sparse.
    pub k: Option<usize>,
    /// `training.scale.slices_from`, if the members sum by slice.
    pub slices_from: Option<usize>,
    /// The size of the longest update.
    bytes: u64,
    /// The time of a round in which members do not train.
    idle_secs: f64,
    /// The part of that time until an update has reached the members that add it up.
    delivery_secs: f64,
    /// With a lower `training.scale.exchange_secs`, the run would lower k.
    exchange_secs: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Rounds {
    pub work: Work,
    pub way: Way,
    /// The number of rounds.
    pub count: u64,
    /// The time of a member's steps.
    pub busy_secs: f64,
    /// `timing.train_secs`. A round ends sooner if all steps are done.
    pub train_secs: f64,
}

impl Rounds {
    pub fn training_share(&self) -> f64 {
        self.busy_secs / self.round_secs()
    }

    pub fn round_secs(&self) -> f64 {
        self.busy_secs + self.way.idle_secs
    }

    /// Returns a cautious time of the whole run, for comparing candidates. Auditors repeat a tenth of the work.
    pub fn run_secs(&self) -> f64 {
        self.count as f64 * (1.1 * self.busy_secs + self.way.idle_secs)
    }

    /// Returns the time to a loss, up to a factor that is equal for all rounds with the same batch.
    fn time_to_loss(&self) -> f64 {
        let step_secs = self.run_secs() / (self.count * self.work.steps) as f64;
        step_secs * (self.way.bytes as f64 / self.work.steps.max(USEFUL_STEPS) as f64).powf(-GAIN_OF_BYTES)
    }

    /// Returns the warm-up of a new model in a run of this many tokens: 2%, or five rounds if that is more, up to a tenth.
    pub fn warmup_tokens(&self, tokens: u64) -> u64 {
        (tokens / self.count).saturating_mul(5).clamp(tokens / 50, tokens / 10)
    }

    /// Returns `timing.collect_secs`, if the default is too long. An entry test lasts for this time, and so does a round
    /// in which an auditor delivers nothing.
    fn collect_secs(&self) -> Option<f64> {
        let grace = self
            .way
            .delivery_secs
            .max(LEAST_GRACE.1 * self.train_secs)
            .max(LEAST_GRACE.0);
        (grace < self.train_secs / 5.0).then(|| (self.train_secs + grace).ceil())
    }
}

/// A run whose rounds are to be chosen.
#[derive(Clone, Copy)]
pub struct Sizing<'a> {
    pub plan: &'a RunPlan,
    pub machine: &'a Machine,
    pub members: usize,
    pub tokens: u64,
    pub most_steps: u64,
    /// The batch is a multiple of this many sequences.
    pub micro_batch: u64,
}

impl<'a> Sizing<'a> {
    pub fn new(plan: &'a RunPlan, machine: &'a Machine, members: usize, tokens: u64) -> Self {
        let micro_batch = plan.graph().map_or(1, |graph| graph.outline().micro_batch as u64);
        Self {
            plan,
            machine,
            members,
            tokens,
            most_steps: MOST_STEPS,
            micro_batch,
        }
    }

    /// Returns the work that suits the model best, whatever the line.
    pub fn usual_work(&self) -> Work {
        let [_, short, _] = STEPS;
        self.work_of(self.suitable_sequences().min(self.room() / short))
    }

    /// Returns the work with about so many sequences in a step.
    pub fn work_of(&self, sequences: u64) -> Work {
        let ([usual, _, fewest], sequences) = (STEPS, self.whole_batch(sequences));
        let fewest = self.plan.adapters().map_or(fewest, |_| FEWEST_LORA_STEPS);
        Work {
            sequences,
            steps: (self.room() / sequences).clamp(fewest, usual),
        }
    }

    /// Returns [`Self::usual_work`] in fewer and larger steps, if Muon would take much more than a third of each. The batch
    /// grows at most fourfold, and the run keeps about a fifth of its [`fewest_rounds`].
    pub fn quick_work(&self) -> Work {
        let usual = self.usual_work().sequences;
        let wanted = (2.0 * self.muon_tokens()) as u64 / self.plan.training.seq_len as u64;
        self.work_of(wanted.min(self.exact_room().round() as u64).clamp(usual, 4 * usual))
    }

    /// Returns the batch nearest to `sequences` with which Muon takes at most half of a step, and the run still has
    /// [`FEW_ROUNDS`]. Returns `sequences` if no batch does both.
    pub fn sound_batch(&self, sequences: u64) -> u64 {
        let [.., fewest] = STEPS;
        let least = (self.muon_tokens() / self.plan.training.seq_len as f64).ceil() as u64;
        let most = (self.exact_room() * self.wanted_rounds() as f64) as u64 / (FEW_ROUNDS * fewest);
        if (1..=most).contains(&least) {
            sequences.clamp(least, most)
        } else {
            sequences
        }
    }

    fn wanted_rounds(&self) -> u64 {
        fewest_rounds(self.plan).max(OPEN_ROUNDS * u64::from(self.plan.is_open && self.is_crowd()))
    }

    fn wanted_share(&self) -> f64 {
        if self.is_crowd() { CROWD_SHARE } else { GOOD_SHARE }
    }

    /// Returns whether the run has many members, who are strangers or have mixed cards.
    fn is_crowd(&self) -> bool {
        self.members > FEW_STRANGERS && (self.plan.is_open || self.machine.kinds().len() > 1)
    }

    /// Returns the tokens whose passes take as many operations as one step of Muon.
    fn muon_tokens(&self) -> f64 {
        self.plan.workload().muon_operations()
            / self.plan.architecture().flops_per_token_at(self.plan.training.seq_len) as f64
    }

    /// Returns the rounds with at least this work that keep members busy at the least cost in loss. If no rounds within
    /// the limits do, returns those in which members wait least.
    ///
    /// # Errors
    /// The codec refuses the model (exit code 2).
    pub fn fit(&self, least: Work) -> Result<Rounds> {
        let all = self.candidates(least)?;
        let good = all.iter().find(|one| one.training_share() >= self.wanted_share());
        let short = all.first().filter(|one| one.run_secs() < SHORT_RUN);
        let fastest = all.iter().min_by(|a, b| a.run_secs().total_cmp(&b.run_secs()));
        short
            .or(good)
            .or(fastest)
            .copied()
            .context("the updates of this many members fit into no record")
    }

    /// Takes larger updates, and rounds of 10 or 15 steps, as far as that brings the model sooner.
    ///
    /// # Errors
    /// See [`Self::fit`].
    pub fn soonest(&self, rounds: Rounds) -> Result<Rounds> {
        let ([_, short, _], mut best) = (STEPS, rounds);
        if self.is_crowd() || rounds.way.slices_from.is_some() {
            return Ok(best);
        }
        let least_share = GOOD_SHARE.min(rounds.training_share());
        let least_count = if self.plan.is_open {
            OPEN_ROUNDS
        } else {
            FEW_SHORT_ROUNDS
        };
        for way in [vec![rounds.way], self.whole_ways(LARGER_K)?].concat() {
            for steps in [rounds.work.steps, rounds.work.steps.max(USEFUL_STEPS), short] {
                let work = Work { steps, ..rounds.work };
                let other = self.rounds_of(work, way);
                let suits_all = self.for_slowest(work).steps == steps && other.training_share() >= least_share;
                let keeps_rounds = steps <= rounds.work.steps || other.count >= least_count;
                if suits_all && keeps_rounds && other.time_to_loss() < best.time_to_loss() {
                    best = other;
                }
            }
        }
        Ok(best)
    }

    /// Returns the plan with the settings that give it these rounds.
    pub fn plan_with(&self, rounds: &Rounds) -> RunPlan {
        let (mut plan, Work { sequences, steps }) = (self.plan.clone(), rounds.work);
        let step = count(sequences * plan.training.seq_len as u64, "token");
        choose! { plan:
            training.batch_sequences = sequences as usize,
                format!("{step} in a member's step; larger steps learn less from the same text.");
            training.micro_batch = (self.micro_batch < sequences).then_some(self.micro_batch as usize),
                "Sequences that are computed at once, to save memory.";
            training.max_inner_steps = steps as u32,
                format!("More steps give fewer rounds; the run should keep {} or more.", few_rounds(self.plan, steps));
            training.scale.member_batches = steps, "Each member adds its steps to a round.";
            timing.train_secs = rounds.train_secs,
                format!("The steps take about {}; slower members stop here.", time(rounds.busy_secs));
        }
        if let Some(secs) = rounds
            .collect_secs()
            .filter(|_| self.is_crowd() && !self.machine.card.is_cpu())
        {
            choose! { plan: timing.collect_secs = secs, "Adds the time to deliver an update; no round waits longer for an auditor."; }
        }
        if rounds.way.exchange_secs > EXCHANGE_SHARE * rounds.train_secs {
            choose! { plan:
                training.scale.exchange_secs = rounds.way.exchange_secs.ceil(), "The upload that the planned members need for their k.";
            }
        }
        let Some(k) = rounds.way.k else { return plan };
        let (of_k, of_slices) = match rounds.way.slices_from {
            Some(_) => (
                "64 once members sum by slice",
                "Whole updates would need a k below 64. So from this many members on, a few sum each slice for all. A liar steers its slices until it is caught.",
            ),
            None => (
                "as many as suit the members' lines",
                "Every member checks and adds all updates itself, which is safest.",
            ),
        };
        let mbit = self.machine.line.setting() as f64;
        choose! { plan:
            training.compression.k = k, format!("Values sent of each 4,096: {of_k}.");
            training.scale.line_mbit = mbit, "If more members come, k falls to fit this upload.";
            training.scale.slices_from = rounds.way.slices_from.unwrap_or(0) as u64, of_slices;
        }
        plan
    }

    /// Returns the most members that can train four fifths of the time within the limits.
    ///
    /// # Errors
    /// See [`Self::fit`].
    pub fn useful_members(&self) -> Result<usize> {
        let (mut useful, mut too_many) = (1, MAX_MEMBERS + 1);
        while too_many - useful > 1 {
            let members = useful.midpoint(too_many);
            let sizing = Self { members, ..*self };
            let is_good = |one: &Rounds| one.training_share() >= GOOD_SHARE && one.count >= fewest_rounds(self.plan);
            match sizing.candidates(sizing.usual_work())?.iter().any(is_good) {
                true => useful = members,
                false => too_many = members,
            }
        }
        Ok(useful)
    }

    /// Lists rounds in the order of their cost: k falls first, then the batch doubles, then members sum by slice.
    fn candidates(&self, least: Work) -> Result<Vec<Rounds>> {
        let planned = self.plan.training.compression.k.max(LEAST_K);
        let smaller = [192, 128, 96, LEAST_K].into_iter().filter(|k| *k < planned);
        let (whole, suitable) = (
            self.whole_ways([planned].into_iter().chain(smaller))?,
            self.suitable_sequences(),
        );
        let first = whole.iter().map(|way| self.stretched(least, *way, suitable));
        let last = whole.last().copied().into_iter().chain(self.sliced_way()?);
        Ok(first
            .chain(last.map(|way| self.stretched(least, way, 2 * suitable)))
            .collect())
    }

    /// Lengthens a round until members wait little: first by steps, which cost less loss, then by the batch.
    fn stretched(&self, least: Work, way: Way, most_sequences: u64) -> Rounds {
        let (pace, seq_len) = (self.machine.pace, self.plan.training.seq_len as u64);
        let least = self.for_slowest(least);
        let wanted = way.idle_secs * self.wanted_share() / (1.0 - self.wanted_share());
        let needed = (wanted / self.most_steps as f64 - pace.muon_secs) / pace.token_secs / seq_len as f64;
        let needed = (needed.ceil() as u64)
            .min(self.room().div_ceil(self.most_steps))
            .next_multiple_of(self.micro_batch);
        let sequences = self.whole_batch(needed.min(most_sequences)).max(least.sequences);
        let step_secs = pace.step_secs(sequences * seq_len);
        let most = self.most_steps.min(self.room() / sequences);
        let steps = ((wanted / step_secs).ceil() as u64).min(most).max(least.steps);
        self.rounds_of(Work { sequences, steps }, way)
    }

    fn rounds_of(&self, work: Work, way: Way) -> Rounds {
        let (steps, tokens) = (work.steps, work.sequences * self.plan.training.seq_len as u64);
        let batches = ((self.members as u64 * steps) as f64 * self.machine.mean_speed()).ceil() as u64;
        Rounds {
            work,
            way,
            count: self.tokens.div_ceil(batches * tokens),
            busy_secs: steps as f64 * self.machine.pace.step_secs(tokens),
            train_secs: self.train_secs(work, way),
        }
    }

    /// Divides the work into more and smaller steps, until the slowest card takes [`SLOW_STEPS`] in the same time.
    fn for_slowest(&self, work: Work) -> Work {
        let slowness = self.machine.slowest().token_secs / self.machine.pace.token_secs;
        let steps = (work.steps.min(SLOW_STEPS) as f64 * slowness).ceil() as u64;
        let steps = steps.min(self.most_steps).min(self.room() / self.micro_batch);
        match steps > work.steps {
            true => Work {
                sequences: self.whole_batch(work.sequences * work.steps / steps),
                steps,
            },
            false => work,
        }
    }

    fn train_secs(&self, work: Work, way: Way) -> f64 {
        let tokens = work.sequences * self.plan.training.seq_len as u64;
        let busy = work.steps as f64 * self.machine.pace.step_secs(tokens);
        let has_budget = self.plan.may_choose("training.scale.exchange_secs");
        let bounds = [
            // A CPU's speed varies with its other work, and a round of few steps cannot spare one.
            if self.machine.card.is_cpu() || work.steps < SLOW_STEPS {
                busy / GOOD_SHARE
            } else {
                busy
            },
            if self.plan.is_open {
                (3.0 * busy).clamp(LEAST_OPEN_SECS, LEAST_TRAIN_SECS)
            } else {
                LEAST_TRAIN_SECS
            },
            // A slow exchange moves the deadline only to a multiple of this time.
            way.idle_secs / 4.0,
            if has_budget {
                0.0
            } else {
                way.exchange_secs / EXCHANGE_SHARE
            },
        ];
        bounds.into_iter().fold(0.0, f64::max).ceil()
    }

    /// Returns a member's share of the batch up to which larger steps cost little loss. That batch grows with the tokens
    /// (nanochat's fit) and with the members (arXiv 2503.09799). Muon takes at most a fifth of such a step.
    fn suitable_sequences(&self) -> u64 {
        let (members, seq_len) = (self.members as f64, self.plan.training.seq_len);
        let of_all = 524_288.0 * (self.tokens as f64 / 1.3e9).powf(0.383) * (members / 8.0).max(1.0).powf(0.34);
        ((of_all / members).max(4.0 * self.muon_tokens()) / seq_len as f64).min(32_768.0) as u64
    }

    /// Returns the most sequences that the fastest card can train in a round, if the run is to have enough rounds.
    fn room(&self) -> u64 {
        self.exact_room() as u64
    }

    fn exact_room(&self) -> f64 {
        let sequences = self.tokens as f64 / self.plan.training.seq_len as f64;
        sequences / (self.wanted_rounds() as f64 * self.members as f64 * self.machine.mean_speed())
    }

    fn whole_batch(&self, sequences: u64) -> u64 {
        (sequences / self.micro_batch).max(1) * self.micro_batch
    }

    fn codec(&self, k: usize) -> Result<AnyCodec> {
        let mut training = self.plan.training.clone();
        training.compression.k = k.min(training.compression.chunk);
        codec_of(&self.plan.architecture(), &training)
    }

    /// Lists the ways in which every member gets every update, with each k that fits a record.
    fn whole_ways(&self, each_k: impl IntoIterator<Item = usize>) -> Result<Vec<Way>> {
        let (size, mut ways) = (size_for(self.members as u64), Vec::new());
        for k in each_k {
            let codec = self.codec(k)?;
            let fitted = if size > FIRST_SIZE && sparse_k(&codec).is_some() {
                (size - 1) * codec.max_total_bytes()
            } else {
                0
            };
            ways.extend((self.members <= max_members(codec.max_total_bytes())).then(|| Way {
                exchange_secs: fitted as f64 / (self.machine.line.setting() as f64 * 125_000.0),
                ..self.way(&codec, None)
            }));
        }
        Ok(ways)
    }

    fn sliced_way(&self) -> Result<Option<Way>> {
        let (planned, mut scale) = (
            self.codec(self.plan.training.compression.k.max(LEAST_K))?,
            ScaleConfig::default(),
        );
        (scale.line_mbit, scale.slices) = (self.machine.line.slower_mbit(), SLICES as u64);
        let slices = slices_for(&planned, &scale, size_for(self.members as u64), 1);
        Ok(slices
            .filter(|slices| self.members >= SLICES_FROM && slices.whole().k() >= LEAST_K)
            .map(|slices| {
                let sums = (SLICES, slices.sums().iter().map(Codec::max_total_bytes).sum());
                Way {
                    k: sparse_k(&planned),
                    ..self.way(&AnyCodec::Sparse(slices.whole().clone()), Some(sums))
                }
            }))
    }

    /// Takes the longest contribution, so that a run is no slower than planned.
    fn way(&self, codec: &AnyCodec, sums: Option<(usize, u64)>) -> Way {
        let bytes = codec.max_total_bytes();
        let exchange = Exchange::of(self.members, bytes, sums);
        let compute_secs = compute_secs(codec, self.members, bytes, sums) / f64::from(self.machine.cores);
        Way {
            k: sparse_k(codec),
            slices_from: sums.map(|_| SLICES_FROM),
            bytes,
            idle_secs: exchange.secs(self.machine) + compute_secs,
            delivery_secs: exchange.delivery_secs(self.machine) + compute_secs,
            exchange_secs: 0.0,
        }
    }
}
