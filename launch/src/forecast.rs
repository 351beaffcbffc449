//! Computes what a run costs each member, before the run exists: bytes, time and disk. Members differ only in their
//! cards, and none fails.
//!
//! ```text
//! a run   = start + rounds + audits + end
//! a round = training + waiting + encoding + exchange + agreement + outer step
//! ```
//!
//! Each member receives the contributions of all others, and sends as much on average. So the slower direction of its
//! line sets the time of the exchange. With sums by slice, a member sends its contribution to three summers, and then
//! receives and sends all sums once.

pub mod advice;
pub mod alone;
pub mod card;
mod crowd;
mod efficiency;
pub mod ends;
pub mod expected;
mod line;
pub mod needs;
pub mod rounds;
pub mod scaling;
pub mod sizes;
mod steps;
#[cfg(test)]
mod tests;
pub mod text;
mod text_traffic;
pub mod trial;
pub mod validators;
mod ways;

use anyhow::Result;
use coordinatorless::chain::slices::SUMMERS;
use coordinatorless::chain::weights::MAX_VOTERS;
use coordinatorless::config::RunConfig;
use coordinatorless::protocol::longest_round_secs;
use observer::output::{count, time};
use serde::Serialize;
use trainer::codec::reference::heavy_tailed;
use trainer::codec::{ACCUMULATOR_LEAF, AnyCodec, Codec, Slices};

use self::efficiency::{RunShape, evenness, likely_range, sum_noise};
pub use self::expected::{Expected, Machine};
pub use self::line::Line;
pub use self::steps::Limit;
use self::steps::Steps;
use self::validators::{Growth, Traffic, ValidatorForecast};
use crate::model::source::Originals;
use crate::peer::resources::capacity::{disk_with, kept_of_round, writes_with};
use crate::peer::settings::Settings;
use crate::run_file::{RunPlan, codec_of, replay_rounds};

pub const DAY: f64 = 86_400.0;
/// Seconds that one core needs to encode a parameter (`launch/lab/results/trainer-speed.md`).
const ENCODE_SECS: f64 = 4.0 / 1.1e9;
/// Seconds that one core needs to check, judge and add a value of a sparse contribution. These are four passes; two
/// were measured, at k = 64 (the same page).
const SPARSE_VALUE_SECS: f64 = 2.0 * 64.0 * 4.0 / 11e9;
/// The same for a value of a dense contribution; an estimate.
const DENSE_VALUE_SECS: f64 = 4e-9;
/// The replays of an audit that matches, with its probes (`launch/lab/results/audits.md`).
const REPLAYS: f64 = 1.1;
/// Bytes of a heartbeat without its three sets of members.
const HEARTBEAT_BYTES: f64 = 162.0;
/// Bytes per second that each link takes in each direction beside its heartbeats, also in a paused run: headers,
/// acknowledgements, keep-alive packets and address cards. Measured with 3 and with 16 members.
const UPKEEP_BYTES: f64 = 1000.0;
/// Bytes that a voter receives about each other member in a round: its commit, its votes, and its part of the record.
const MESSAGE_BYTES: f64 = 1200.0;

/// The figures for one member. Steps, bytes and seconds are those of one round.
#[derive(Clone, Debug, Serialize)]
pub struct Forecast {
    pub members: usize,
    /// The further applicants, which wait in the queue of a full run.
    pub waiting: usize,
    /// The steps of the fastest card.
    pub steps: u64,
    pub steps_limited_by: Limit,
    pub cards: Steps,
    /// Values that the sparse codec sends of each chunk.
    pub k: Option<usize>,
    pub contribution_bytes: u64,
    /// The number of slices, if members sum by slice.
    pub slices: Option<usize>,
    /// Contributions, messages, and the accumulators for audits. Text is not included.
    pub down_bytes: u64,
    pub up_bytes: u64,
    /// The text that a member fetches: tokens, or parts of a streamed source. Conversations take up to twice as much.
    pub text_bytes: u64,
    pub train_secs: f64,
    /// The mean wait for slower cards, and for auditors that deliver nothing before the deadline.
    pub wait_secs: f64,
    /// The part of `train_secs` that Muon takes; 0 if the user has measured the speed.
    pub muon_secs: f64,
    /// The mean time that a round loses to repeating the work of others. It comes on top of `round_secs`.
    pub audit_secs: f64,
    /// The outer learning rate of the first round.
    pub outer_lr: f64,
    /// Includes the agreement.
    pub exchange_secs: f64,
    /// Time to encode the own contribution, and for the outer step.
    pub compute_secs: f64,
    /// The mean time to rebuild a round's model from the last snapshot, for an auditor without memory for a trailing model.
    pub rebuild_secs: f64,
    pub round_secs: f64,
    /// `train_secs / round_secs`.
    pub training_share: f64,
    /// Whether the round's deadline waits until the contributions have arrived. If not, the run makes no progress.
    pub meets_deadline: bool,
    /// Tokens of all members in a round without audits.
    pub round_tokens: u64,
    /// Rounds until the run or its schedule ends; `None` if neither does.
    pub rounds: Option<u64>,
    /// The time before the first round, with the download of a start model, and the time after the last one.
    pub start_secs: f64,
    pub end_secs: f64,
    /// The whole time: start, rounds, audits and end.
    pub days: Option<f64>,
    /// The time that one of the members' computers would take alone for as many tokens.
    pub days_alone: Option<f64>,
    /// The run's tokens, divided by those with which one computer reaches the same loss. It is extrapolated.
    pub token_factor: Option<f64>,
    /// The shortest and the longest likely time in which that computer reaches the run's loss with the run's model.
    pub days_alone_to_loss: Option<[f64; 2]>,
    /// The lowest and the highest likely token factor.
    pub token_factor_range: Option<[f64; 2]>,
    /// The comparison with that computer, if it may choose the model that reaches the run's loss soonest.
    pub best_alone: Option<Alone>,
    /// The same comparison with one RTX 4090, if the members pretrain a large model on slower GPUs.
    pub rtx4090_alone: Option<Alone>,
    /// The bytes of updates and messages that a member sends and receives in a day. Audits and text come on top.
    pub daily_traffic: u64,
    /// The time that each further entry test adds; `None` unless the run is open.
    pub entry_test_secs: Option<f64>,
    /// The mean download of a member that joins during the run, and its time.
    pub join_bytes: u64,
    pub join_secs: f64,
    /// The time until points become final, unless the run ends sooner.
    pub vesting_secs: f64,
    /// Text is not included.
    pub disk_bytes: u64,
    /// The bytes written to the disk in a day: by default, and with `--spare-disk`.
    pub daily_writes: u64,
    pub spared_daily_writes: u64,
    /// `None` in a run without validators.
    pub validators: Option<ValidatorForecast>,
}

/// The settings of a round that follow the number of members.
struct Scaled {
    batches: u64,
    outer_lr: f64,
    codec: AnyCodec,
    slices: Option<Slices>,
}

impl Scaled {
    fn of(config: &RunConfig, members: usize) -> Result<Self> {
        let settings = Settings::with_members(config, members as u64)?;
        Ok(Self {
            batches: settings.config.membership.round_batches,
            outer_lr: settings.training.outer_lr * settings.outer_factor(&vec![1; members]),
            codec: settings.codec,
            slices: settings.slices,
        })
    }

    /// Returns the number of slices and the usual length of all sums together.
    fn sums(&self) -> Result<Option<(usize, u64)>> {
        let Some(slices) = &self.slices else { return Ok(None) };
        let all = AnyCodec::Sparse(slices.sums()[0].for_part(self.codec.params())?);
        Ok(Some((slices.sums().len(), contribution_bytes(&all)?)))
    }
}

/// One computer's way to the run's loss. All figures are extrapolated.
#[derive(Clone, Debug, Serialize)]
pub struct Alone {
    /// The preset with which the computer reaches the loss soonest; `None` if that is the run's own model.
    pub preset: Option<&'static str>,
    /// The shortest and the longest likely time.
    pub days: [f64; 2],
    /// The computer's time, divided by the run's. Below 1, the computer is faster than all members together.
    pub speedup: f64,
    pub speedup_range: [f64; 2],
}

impl Forecast {
    /// # Errors
    /// The run's settings are not valid (exit code 2).
    pub fn of(plan: &RunPlan, applicants: usize, machine: &Machine) -> Result<Self> {
        let config = plan.draft()?;
        let members = match config.to_typed().steering.max_members {
            seats if seats > 0 && plan.is_open => seats.min(applicants),
            _ => applicants,
        };
        let scaled = Scaled::of(&config, members)?;
        let sum_noise = scaled
            .slices
            .as_ref()
            .map_or(0.0, |slices| sum_noise(&slices.sums()[0]));
        let (
            sums,
            Scaled {
                batches,
                codec,
                outer_lr,
                ..
            },
        ) = (scaled.sums()?, scaled);
        let cards = Steps::of(&config, batches, members, machine);
        let (steps, step_secs, train_secs) = (cards.fastest().steps, cards.fastest().step_secs, cards.mean_secs());

        let contribution_bytes = contribution_bytes(&codec)?;
        let exchange = Exchange::of(members, contribution_bytes, sums);
        let exchange_secs = exchange.secs(machine);
        let [encode_secs, outer_secs] = compute_secs(&codec, members, contribution_bytes, sums, machine);
        let compute_secs = encode_secs + outer_secs;
        let prompt_secs = cards.longest_secs() + exchange_secs + compute_secs;

        // In a run with validators, the other members audit nothing.
        let validators = Expected::of(plan)?.validators;
        let audits =
            f64::from(config.verification.audit_permille) / 1000.0 * f64::from(members > 1 && validators.is_none());
        let absent = audits * members as f64 * cards.rounds_missed_by_audit(prompt_secs);
        let until_deadline = config.timing.collect_secs - cards.longest_secs() - exchange.delivery_secs(machine);
        let overtime = -(-absent).exp_m1() * until_deadline.max(0.0);
        let round_secs = prompt_secs + overtime;
        let entry_test_secs = plan.is_open.then(|| (config.timing.collect_secs - round_secs).max(0.0));
        let to_come = plan.tokens_to_come().filter(|tokens| *tokens > 0);
        let all_steps = to_come.map(|tokens| tokens.div_ceil(plan.training.tokens_per_step()));
        let opened = validators.map_or(Ok(0.0), |validators| opened_bytes(plan, members, validators))?;
        let waits = (exchange_secs + compute_secs, machine.line.upload_secs(opened));
        let growth = validators.map(|validators| Growth::of(&config, (members, validators), &cards, waits, all_steps));
        let audit_secs = match &growth {
            Some(growth) => growth.audit_secs,
            None => audit_secs(&config, members, machine, train_secs, exchange_secs),
        };
        let opening_bytes = audit_bytes(plan, &codec)?;
        // With slices, an auditor also fetches the contribution, and voters audit a sample of the sums.
        let audited = opening_bytes + sums.map_or(0.0, |_| 2.0 * contribution_bytes as f64);
        let bytes = exchange.pieces + exchange.bytes + exchange.bytes_per_sec * round_secs + audits * audited;
        let round_tokens = (cards.mean() * members as f64).round() as u64 * plan.training.tokens_per_step();
        let rounds = to_come.map(|tokens| tokens.div_ceil(round_tokens));
        let (start_secs, end_secs) = (
            ends::start_secs(plan, members, machine) + ends::entry_secs(&config, members),
            ends::end_secs(members, machine),
        );
        let replays = |rounds: u64| rounds as f64 * audit_secs;
        let whole = |rounds: u64| start_secs + rounds as f64 * round_secs + replays(rounds) + end_secs;
        // In rounds without spare time, replays take the place of steps, so the run needs more rounds instead of longer ones.
        let is_full = !machine.card.is_cpu() && config.timing.train_secs < cards.longest_secs() + audit_secs;
        let added = |rounds: u64| u64::from(is_full) * (replays(rounds) / round_secs) as u64;
        let length = match &growth {
            Some(growth) => growth
                .length
                .map(|length| (length.rounds, start_secs + length.secs + end_secs)),
            None => rounds.map(|rounds| (rounds + added(rounds), whole(rounds))),
        };
        let applied = sums.map_or(contribution_bytes.saturating_mul(members as u64), |(_, bytes)| bytes);
        let (join_bytes, join_secs) = ends::late_join(plan, members, machine.line, rounds, applied);
        let own_ends = ends::start_secs(plan, 1, machine) + ends::end_secs(1, machine);
        let days_alone = |steps: u64, factor: f64| (own_ends + steps as f64 * step_secs / factor) / 86_400.0;
        let shape = to_come.map(|tokens| RunShape {
            members,
            evenness: evenness(cards.each()),
            params: plan.param_count(),
            is_fine_tuning: plan.fine_tuning.is_some(),
            tokens,
            round_tokens: round_tokens as f64,
            steps,
            bytes_per_param: contribution_bytes as f64 / codec.params() as f64,
            sum_noise,
        });
        let token_factor = shape.map(|shape| if members > 1 { shape.token_factor() } else { 1.0 });
        let token_factor_range = token_factor.map(likely_range);
        let days_alone_to_loss = all_steps
            .zip(token_factor_range)
            .map(|(steps, [lowest, highest])| [days_alone(steps, highest), days_alone(steps, lowest)]);
        let all_bytes = kept_of_round(members as u64, contribution_bytes, sums.map(|(_, bytes)| bytes));
        let daily = |bytes: u64| (bytes as f64 * 86_400.0 / round_secs) as u64;
        let [daily_writes, spared_daily_writes] = writes_with(&config, all_bytes, round_secs)?.map(daily);
        let traffic = Traffic {
            members,
            contribution_bytes,
            opening_bytes: opening_bytes as u64,
            sum_bytes: sums.map(|(_, bytes)| bytes),
            delivery_secs: exchange.delivery_secs(machine),
            round_secs: round_secs + audit_secs,
        };
        let vesting_round_secs = growth.as_ref().map_or(round_secs, |_| traffic.round_secs);
        let with_originals = Originals::draft_of(plan)?;
        let validators = growth.map(|growth| ValidatorForecast::of(&with_originals, machine, &growth, &traffic));
        let mut forecast = Self {
            members,
            waiting: applicants - members,
            steps,
            steps_limited_by: cards.fastest().limited_by,
            wait_secs: (cards.longest_secs() - train_secs).max(0.0) + overtime,
            cards,
            k: sparse_k(&codec),
            contribution_bytes,
            slices: sums.map(|(slices, _)| slices),
            down_bytes: bytes as u64,
            up_bytes: (bytes + opened) as u64,
            text_bytes: text_traffic::round_bytes(plan, round_tokens / members as u64, members, audits)?,
            train_secs,
            muon_secs: steps as f64 * machine.pace.muon_secs,
            audit_secs,
            outer_lr,
            exchange_secs,
            compute_secs,
            rebuild_secs: outer_secs * config.storage.snapshot_rounds as f64 / 2.0,
            round_secs,
            training_share: train_secs / round_secs,
            meets_deadline: members == 1 || round_secs <= longest_round_secs(&config.timing, all_bytes),
            round_tokens,
            rounds: length.map(|(rounds, _)| rounds),
            start_secs,
            end_secs,
            days: length.map(|(_, secs)| secs / 86_400.0),
            days_alone: all_steps.map(|steps| days_alone(steps, 1.0)),
            token_factor,
            days_alone_to_loss,
            token_factor_range,
            best_alone: None,
            rtx4090_alone: None,
            daily_traffic: exchange.daily_traffic(round_secs),
            entry_test_secs,
            join_bytes,
            join_secs,
            vesting_secs: config.rewards.vesting_rounds as f64 * vesting_round_secs,
            disk_bytes: disk_with(&with_originals, 0, all_bytes)?,
            daily_writes,
            spared_daily_writes,
            validators: validators.transpose()?,
        };
        forecast.best_alone = Alone::with(machine.card, plan, machine, &forecast);
        forecast.rtx4090_alone = Alone::with_rtx4090(plan, machine, &forecast);
        Ok(forecast)
    }

    /// Says what the run's validators need, and what their audits cost, if it has any.
    pub fn validators_in_words(&self, machine: &Machine) -> Vec<String> {
        Vec::from_iter(self.validators.iter().flat_map(|one| one.lines(self.members, machine)))
    }

    /// Returns the part of a round that `timing.collect_secs` must cover. The deadline adds the exchange by itself (R44).
    fn secs_within_deadline(&self) -> f64 {
        self.round_secs - self.exchange_secs + self.audit_secs
    }

    /// Returns what the founder should know about the run's validators, if it has any.
    fn validator_warnings(&self, config: &RunConfig) -> Vec<String> {
        let needed = self.secs_within_deadline();
        Vec::from_iter(
            self.validators
                .iter()
                .flat_map(|one| one.warnings(self.members, needed, config)),
        )
    }

    /// Says how the run compares with one RTX 4090, if the members have slower GPUs.
    pub fn against_rtx4090(&self) -> Option<String> {
        self.rtx4090_alone.as_ref().map(|alone| {
            format!(
                "Compared with {}, {}",
                count(self.members as u64, "member"),
                alone.in_words("one RTX 4090")
            )
        })
    }
}

/// Returns the mean time that a round loses to audits. A replay on a CPU halves its member's speed, and the round waits for
/// that member until the deadline. A replay that is spread over several rounds first uses their exchanges.
fn audit_secs(config: &RunConfig, members: usize, machine: &Machine, train_secs: f64, exchange_secs: f64) -> f64 {
    let chance = f64::from(config.verification.audit_permille) / 1000.0 * f64::from(members > 1);
    let (rounds, delay) = match replay_rounds(config) {
        0 => (1, REPLAYS * train_secs),
        rounds => (rounds, REPLAYS * train_secs / rounds as f64 - exchange_secs),
    };
    let anybody = 1.0 - (1.0 - chance.min(1.0)).powi(members as i32 * rounds as i32);
    let wait = delay.min(config.timing.train_secs - train_secs) * f64::from(machine.card.is_cpu());
    (chance * REPLAYS * train_secs).max(anybody * wait)
}

fn sparse_k(codec: &AnyCodec) -> Option<usize> {
    match codec {
        AnyCodec::Sparse(codec) => Some(codec.k()),
        AnyCodec::Dense(_) => None,
    }
}

/// Returns the usual length of a contribution. That of a sparse one follows from one block of random values.
fn contribution_bytes(codec: &AnyCodec) -> Result<u64> {
    let AnyCodec::Sparse(sparse) = codec else {
        return Ok(codec.max_total_bytes());
    };
    let params = codec.blocks_params(0..1).len();
    let values = &mut heavy_tailed(params, 0);
    let shards = sparse
        .for_part(params)?
        .encode_in_place(&vec![0.0; params], values, 1)?;
    let bytes: usize = shards.iter().map(Vec::len).sum();
    Ok((bytes as f64 * codec.params() as f64 / params as f64) as u64)
}

/// Returns the seconds that one core needs to encode a contribution, and to add so many of them.
fn core_secs(codec: &AnyCodec, added: f64) -> (f64, f64) {
    let per_param = match codec {
        AnyCodec::Sparse(codec) => SPARSE_VALUE_SECS * codec.k() as f64 / codec.chunk() as f64,
        AnyCodec::Dense(_) => DENSE_VALUE_SECS,
    };
    let params = codec.params() as f64;
    (params * ENCODE_SECS, params * per_param * added)
}

/// Returns the seconds that a member needs for a round's encoding and for its outer step, with contributions of so many `bytes`.
fn compute_secs(
    codec: &AnyCodec,
    members: usize,
    bytes: u64,
    sums: Option<(usize, u64)>,
    machine: &Machine,
) -> [f64; 2] {
    // A summer adds its slice of all contributions. Sums take as long as contributions of their length.
    let sliced = |(slices, of_sums)| members as f64 / slices as f64 + of_sums as f64 / bytes as f64;
    let (encode_secs, outer_secs) = core_secs(codec, sums.map_or(members as f64, sliced));
    [encode_secs, outer_secs].map(|secs| secs / f64::from(machine.cores))
}

/// Returns the bytes that an auditor fetches: the accumulators before and after the round, or samples of them.
fn audit_bytes(plan: &RunPlan, codec: &AnyCodec) -> Result<f64> {
    let leaves = plan.leaves_with(plan.draft()?.verification.verdict_rounds)?;
    let values = match codec {
        AnyCodec::Dense(_) => 0,
        AnyCodec::Sparse(_) => leaves.map_or(codec.params(), |leaves| leaves * ACCUMULATOR_LEAF),
    };
    Ok(2.0 * 4.0 * values as f64)
}

/// Returns the bytes that a member uploads in each round to open it, if every validator asks the member itself.
///
/// # Errors
/// The run's settings are not valid (exit code 2).
pub(crate) fn opened_bytes(plan: &RunPlan, members: usize, validators: usize) -> Result<f64> {
    let codec = codec_of(&plan.model, &plan.training)?;
    Ok(validators.min(members - 1) as f64 * audit_bytes(plan, &codec)?)
}

/// Returns the least `verdict_rounds` with which an audit's data arrive in time, if they get half of the line. Half of
/// these rounds are for the download and the replay, which may take two.
pub(crate) fn needed_verdict_rounds(plan: &RunPlan, line: Line, round_secs: f64) -> Result<u64> {
    let bytes = audit_bytes(plan, &codec_of(&plan.model, &plan.training)?)?;
    let download = 2.0 * bytes / (line.slower_mbit() * 125_000.0) / round_secs;
    Ok((2.0 * (download.ceil() + 2.0) + 2.0) as u64)
}

/// The traffic of a voter in each direction.
#[derive(Clone, Copy, Debug)]
struct Exchange {
    /// The pieces that a member sends to summers, and those that the busiest summer receives.
    pieces: f64,
    summed: f64,
    /// Contributions or sums, and messages, of one round.
    bytes: f64,
    /// Heartbeats.
    bytes_per_sec: f64,
    links: usize,
}

impl Exchange {
    /// `sums` are the number of slices and the bytes of all sums.
    fn of(members: usize, contribution_bytes: u64, sums: Option<(usize, u64)>) -> Self {
        let heartbeat = HEARTBEAT_BYTES + 3.0 * members.div_ceil(8) as f64;
        let (others, own) = ((members - 1) as f64, contribution_bytes as f64);
        let (pieces, summed, spread) = sums.map_or((0.0, 0.0, others * own), |(slices, bytes)| {
            let (copies, share) = (SUMMERS.min(members), others / members as f64);
            let seats = (copies * slices).div_ceil(members.min(MAX_VOTERS));
            let summed = others * own * seats as f64 / slices as f64;
            (share * own * copies as f64, summed, share * bytes as f64)
        });
        Self {
            pieces,
            summed,
            bytes: spread + others * MESSAGE_BYTES,
            bytes_per_sec: (members.min(MAX_VOTERS) - 1) as f64 * heartbeat,
            links: members.min(MAX_VOTERS) - 1,
        }
    }

    fn daily_traffic(&self, round_secs: f64) -> u64 {
        let idle = self.bytes_per_sec + self.links as f64 * UPKEEP_BYTES;
        (2.0 * 86_400.0 * ((self.pieces + self.bytes) / round_secs + idle)) as u64
    }

    fn summing_secs(&self, line: Line) -> f64 {
        (self.pieces / line.up_mbit).max(self.summed / line.down_mbit) / 125_000.0
    }

    /// The time until a contribution has reached the members that add it up.
    fn delivery_secs(&self, machine: &Machine) -> f64 {
        if self.pieces > 0.0 {
            self.summing_secs(machine.line)
        } else {
            self.secs(machine)
        }
    }

    /// The time until the round is decided. It is finite even if heartbeats fill the line.
    fn secs(&self, machine: &Machine) -> f64 {
        let (summing, rate) = (self.summing_secs(machine.line), machine.line.slower_mbit() * 125_000.0);
        match self.bytes > 0.0 {
            true => summing + self.bytes / (rate - self.bytes_per_sec).max(rate / 100.0) + machine.agree_secs(),
            false => 0.0,
        }
    }
}

/// Says in one line how long a run takes, and how long one member would take alone. `init`, `new` and `plan` all print this.
///
/// # Errors
/// See [`Forecast::of`].
pub fn length_in_words(plan: &RunPlan, expected: &Expected) -> Result<String> {
    let machine = expected.machine(plan);
    let forecast = Forecast::of(plan, expected.members, &machine)?;
    let end = match forecast.rounds.and(plan.planned_tokens()) {
        Some(tokens) if plan.end_tokens().is_some() => format!("ends after {}", count(tokens, "token")),
        Some(tokens) => format!("is planned for {}", count(tokens, "token")),
        None => "has no planned end".to_owned(),
    };
    let length = match forecast.rounds.zip(forecast.days) {
        _ if !forecast.meets_deadline => "its rounds would miss their deadline".to_owned(),
        Some((rounds, days)) => format!(
            "it has {} and takes about {}",
            count(rounds, "round"),
            time(days * 86_400.0)
        ),
        None => format!("a round takes about {}", time(forecast.round_secs)),
    };
    let computer = match expected.tokens_per_sec {
        Some(speed) if machine.others.is_empty() => format!("{speed} tokens a second"),
        _ => machine.in_words(),
    };
    let (members, line) = (count(expected.members as u64, "member"), machine.line);
    let one = if machine.others.is_empty() {
        "One such computer"
    } else {
        "The fastest computer"
    };
    let alone = match forecast.best_alone.filter(|_| expected.members > 1) {
        Some(alone) if alone.wins() => format!(
            " {one} alone would finish sooner, and reach the same loss in {} (extrapolated): use `murmur train`, or {}.",
            alone.time_in_words(),
            alone.preset.map_or("plan a longer run", |_| "choose another model")
        ),
        Some(alone) => format!(" {}", alone.in_words(one)),
        None => String::new(),
    };
    let fetching = match ends::download(plan, line) {
        (bytes, secs @ 60.0..) if plan.from.is_some() && expected.members > 1 => {
            format!(
                " Each member first fetches the model's {}, for about {}.",
                observer::output::Bytes(bytes),
                time(secs)
            )
        }
        _ => String::new(),
    };
    Ok(format!(
        "The run {end}. For {members} with {computer} and {line}, {length}.{fetching}{alone}"
    ))
}

fn range_of_days(days: [f64; 2]) -> String {
    match days.map(|days| time(days * 86_400.0)) {
        [shortest, longest] if shortest == longest => format!("about {longest}"),
        [shortest, longest] => {
            let unit = longest.trim_start_matches(|c: char| c != ' ');
            format!("{} to {longest}", shortest.trim_end_matches(unit))
        }
    }
}
