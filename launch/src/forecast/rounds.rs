//! Chooses the batch, the steps and the exchange of a round, for `murmur init` and for the advice of `murmur plan`.
//!
//! Longer rounds and smaller updates let members wait less, but the run then needs more tokens ([`super::efficiency`]).
//! The chooser takes the rounds with the least time to a loss, within the limits that the constants give.
//!
//! A round has the time of the fastest card's steps. Slower cards fill that time with fewer steps.

use anyhow::{Context, Result};
use coordinatorless::chain::members::MAX_MEMBERS;
use observer::output::{count, time};

use super::Machine;
pub use super::efficiency::TOKENS_PER_PARAMETER;
use super::efficiency::{RunShape, USEFUL_STEPS, evenness};
use super::ways::{SLICES_FROM, Way};
use crate::run_file::scale::EXCHANGE_SHARE;
use crate::run_file::{LARGE_MODEL, RunPlan, choose};

/// Members that train for less than this share of a round wait much.
pub const GOOD_SHARE: f64 = 0.8;
/// The slowest card should take so many steps, since it loses half a step at the deadline.
const SLOW_STEPS: u64 = 8;
/// A lying summer steers its slices until it is caught, so slices must bring the model this many times as soon.
const LEAST_GAIN_OF_SLICES: f64 = 1.05;
/// Twice the members gain little if they bring the model less than this many times as soon.
const LEAST_GAIN_OF_MEMBERS: f64 = 1.25;
/// Audits of longer rounds see too little.
pub const MOST_STEPS: u64 = 60;
/// The steps of a usual round, of one in a short run, and of one in a run that is too short for that.
const STEPS: [u64; 3] = [30, 15, 5];
/// The fewest steps of a round with adapters. Their updates are small, and a short run learns more in more rounds.
pub const FEWEST_LORA_STEPS: u64 = 2;
/// A run that ends within this many seconds keeps its largest updates, even if members wait for them.
pub const SHORT_RUN: f64 = 3600.0;
/// Rounds may take at least this many seconds, so that a short delay costs no member its work.
const LEAST_TRAIN_SECS: f64 = 20.0;
/// The same for an open run with quick steps, where spare time would let one computer work under several keys.
pub const LEAST_OPEN_SECS: f64 = 5.0;
/// A slow exchange moves the deadline only to a multiple of `train_secs`. So that setting covers this share of a round's idle time.
pub const IDLE_SHARE: f64 = 0.25;
/// After `train_secs`, a round waits for late work for at least these seconds, and this share of `train_secs`.
const LEAST_GRACE: (f64, f64) = (15.0, 0.03);

/// Runs with fewer rounds learn less from the same tokens: in `launch/lab/results/learning.md`, 15 rounds reach a loss
/// of 1.64 where 60 reach 1.56.
const FEW_ROUNDS: u64 = 100;
/// A small model with at most 15 steps in a round needs only so many rounds, because fewer steps would gain little.
const FEW_SHORT_ROUNDS: u64 = 40;
/// The fewest rounds of an open run with a crowd, whose strangers begin with few steps.
const OPEN_ROUNDS: u64 = 100;
/// A founder can audit so many members by itself when the run ends.
const FEW_STRANGERS: usize = 5;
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
    shape: RunShape,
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

    /// Returns the seconds in which the members teach a model as much as one token does on one computer.
    pub fn time_to_loss(&self) -> f64 {
        self.token_secs() * self.shape.token_factor()
    }

    fn token_secs(&self) -> f64 {
        self.run_secs() / (self.count as f64 * self.shape.round_tokens)
    }

    /// See [`super::Forecast::daily_traffic`].
    pub fn daily_traffic(&self) -> u64 {
        self.way.exchange.daily_traffic(self.round_secs())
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

    /// Two members of a small model give up rounds, down to [`FEW_ROUNDS`], if Muon would otherwise take more than a fifth of a
    /// step. Still larger steps would raise the loss (`launch/lab/results/journey.md`).
    fn wanted_rounds(&self) -> u64 {
        let usual = fewest_rounds(self.plan);
        if self.members == 2 && self.plan.param_count() < LARGE_MODEL {
            let ([_, short, _], seq_len) = (STEPS, self.plan.training.seq_len as u64);
            let step_tokens = ((4.0 * self.muon_tokens()) as u64).max(1).next_multiple_of(seq_len);
            return (self.tokens / (2 * short * step_tokens)).max(FEW_ROUNDS).min(usual);
        }
        usual.max(OPEN_ROUNDS * u64::from(self.plan.is_open && self.is_crowd()))
    }

    /// Returns whether the run has many members, who are strangers or have mixed cards.
    fn is_crowd(&self) -> bool {
        self.members > FEW_STRANGERS && (self.plan.is_open || self.machine.kinds().len() > 1)
    }

    /// Returns the tokens whose passes take as many operations as one step of Muon.
    fn muon_tokens(&self) -> f64 {
        self.plan.workload().muon_operations() / self.plan.model.flops_per_token_at(self.plan.training.seq_len) as f64
    }

    /// Returns the rounds with at least this batch that reach a loss soonest. If all exceed the members' limit on traffic,
    /// returns those with the least traffic.
    ///
    /// # Errors
    /// The codec refuses the model (exit code 2).
    pub fn soonest(&self, least: Work) -> Result<Rounds> {
        let all = self.candidates(least)?;
        let planned_k = self.plan.training.compression.k;
        let is_reduced = |way: &Way| way.sum_k.is_some() || way.k.is_some_and(|k| k < planned_k);
        let is_short = all
            .iter()
            .any(|one| !is_reduced(&one.way) && one.run_secs() < SHORT_RUN);
        let most_traffic = self.machine.max_daily_traffic.unwrap_or(u64::MAX);
        let objections = |one: &Rounds| (one.daily_traffic().max(most_traffic), is_short && is_reduced(&one.way));
        let cost = |one: &Rounds| one.time_to_loss() * one.way.sum_k.map_or(1.0, |_| LEAST_GAIN_OF_SLICES);
        all.into_iter()
            .min_by(|a, b| objections(a).cmp(&objections(b)).then(cost(a).total_cmp(&cost(b))))
            .context("the updates of this many members fit into no record")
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
        let of_slices = match rounds.way.sum_k {
            Some(_) => {
                "From this many members on, a few sum each slice for all, which saves traffic. A liar steers its slices until it is caught."
            }
            None => "Every member checks and adds all updates itself, which is safest.",
        };
        let most_k = rounds.way.sum_k.map_or(k, |_| k.max(plan.training.compression.k));
        let mbit = self.machine.line.setting() as f64;
        choose! { plan:
            training.compression.k = most_k, "Values sent of each 4,096: as many as suit the members' lines.";
            training.scale.line_mbit = mbit, "If more members come, k falls to fit this upload.";
            training.scale.slices_from = rounds.way.sum_k.map_or(0, |_| SLICES_FROM as u64), of_slices;
        }
        if let Some(sum_k) = rounds.way.sum_k {
            choose! { plan:
                training.scale.slice_k = k as u64, "Values sent of each 4,096 once members sum by slice.";
                training.scale.sum_k = sum_k as u64, "Values of each 4,096 in the sum of a slice.";
            }
        }
        plan
    }

    /// Returns the most members that can train four fifths of the time within the limits.
    ///
    /// # Errors
    /// See [`Self::soonest`].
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

    /// Returns the power of two beyond which further members hardly bring the model sooner.
    ///
    /// # Errors
    /// See [`Self::soonest`].
    pub fn saturating_members(&self) -> Result<usize> {
        let mut members = 1;
        let mut secs = self.time_to_loss_with(members)?;
        while 2 * members <= MAX_MEMBERS
            && let Ok(doubled) = self.time_to_loss_with(2 * members)
            && doubled * LEAST_GAIN_OF_MEMBERS <= secs
        {
            members *= 2;
            secs = doubled;
        }
        Ok(members)
    }

    /// Returns the [`Rounds::time_to_loss`] of so many members, with the rounds that suit them.
    ///
    /// # Errors
    /// See [`Self::soonest`].
    pub fn time_to_loss_with(&self, members: usize) -> Result<f64> {
        let sizing = Self { members, ..*self };
        Ok(sizing.soonest(sizing.usual_work())?.time_to_loss())
    }

    fn candidates(&self, least: Work) -> Result<Vec<Rounds>> {
        let works = self.works(least);
        let mut all = Vec::new();
        for way in Way::all(self.plan, self.machine, self.members)? {
            all.extend(works.iter().map(|work| self.rounds_of(*work, way)));
        }
        Ok(all)
    }

    /// Lists the work that a round may have. Rounds grow first by steps, which cost less loss, and then by the batch.
    fn works(&self, least: Work) -> Vec<Work> {
        let [_, short, _] = STEPS;
        let least = self.for_slowest(least);
        let longest = |sequences: u64| Work {
            sequences,
            steps: self.most_steps.min(self.room() / sequences).max(1),
        };
        let is_allowed = |work: &Work| {
            let keeps_rounds = work.steps <= least.steps.max(longest(work.sequences).steps);
            self.for_slowest(*work).steps == work.steps && (keeps_rounds || self.has_enough_short_rounds(*work))
        };
        let steps = [
            least.steps.max(USEFUL_STEPS),
            longest(least.sequences).steps.max(least.steps),
        ];
        let steps = steps.into_iter().chain((short..self.most_steps).step_by(5));
        let mut works = vec![least];
        works.extend(steps.map(|steps| Work { steps, ..least }).filter(is_allowed));

        let filling = self.room().div_ceil(self.most_steps).next_multiple_of(self.micro_batch);
        let largest = self.whole_batch(filling.min(2 * self.suitable_sequences()));
        let mut sequences = least.sequences;
        while sequences < largest {
            sequences = largest.min(sequences + self.whole_batch(sequences / 8));
            works.push(longest(sequences));
        }
        works
    }

    /// Returns whether this work leaves a small, new model its [`FEW_SHORT_ROUNDS`].
    fn has_enough_short_rounds(&self, work: Work) -> bool {
        let least = if self.plan.is_open {
            OPEN_ROUNDS
        } else {
            FEW_SHORT_ROUNDS
        };
        let is_short = work.steps <= self.most_steps && few_rounds(self.plan, work.steps) == FEW_SHORT_ROUNDS;
        is_short && self.tokens.div_ceil(self.round_tokens(work)) >= least
    }

    fn round_tokens(&self, work: Work) -> u64 {
        let batches = ((self.members as u64 * work.steps) as f64 * self.machine.mean_speed()).ceil() as u64;
        batches * work.sequences * self.plan.training.seq_len as u64
    }

    fn rounds_of(&self, work: Work, way: Way) -> Rounds {
        let step_secs = self
            .machine
            .pace
            .step_secs(work.sequences * self.plan.training.seq_len as u64);
        Rounds {
            work,
            way,
            count: self.tokens.div_ceil(self.round_tokens(work)),
            busy_secs: work.steps as f64 * step_secs,
            train_secs: self.train_secs(work, way),
            shape: RunShape {
                members: self.members,
                evenness: evenness(self.machine.cards().map(|(_, pace)| 1.0 / pace.token_secs)),
                params: self.plan.param_count(),
                tokens: self.tokens,
                is_fine_tuning: self.plan.fine_tuning.is_some(),
                round_tokens: self.round_tokens(work) as f64,
                steps: work.steps,
                bytes_per_param: way.bytes_per_param,
                sum_noise: way.sum_noise,
            },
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
            IDLE_SHARE * way.idle_secs,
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
}
