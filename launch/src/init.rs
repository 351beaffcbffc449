//! Writes the run file of `murmur init`: the settings that follow from a model, a text and the expected members.
//! `launch/lab/results/recipes.md` says which of the rules were measured, and at which sizes.

mod days;
mod obstacles;
pub mod presets;
mod size;
mod speed;
mod subject;
mod text;
mod validators;
mod wish;

use anyhow::Result;
use observer::output::{count, thousands, time, usage};
use trainer::config::{OptimizerKind, Precision, ScheduleShape};

use self::subject::{Subject, TUNING_EPOCHS};
use self::text::PREPARED;
pub use self::text::TextFacts;
pub use self::wish::{Length, SMALLEST_PRESET, Wish};
use crate::device::threads;
use crate::forecast::card::{Card, Cards, HOME_MEMORY};
use crate::forecast::rounds::{Rounds, SHORT_RUN, Sizing, TOKENS_PER_PARAMETER};
use crate::forecast::text::SURVEYED;
use crate::forecast::{DAY, Forecast, Machine, needed_verdict_rounds};
use crate::model::capturing;
use crate::run_file::{
    AMPLE_VESTING, LARGE_MODEL, LONG_VERDICT_ROUNDS, REPLAY_ROUNDS, RunPlan, Variants, choose, memory_of, two_digits,
};

/// Without `--card`, a founder who has no GPU gets a run for CPUs if that ends within this many seconds.
const WEEK: f64 = 7.0 * DAY;
/// Later verdicts take more disk, and use up the time before points become final.
const MOST_VERDICT_ROUNDS: u64 = 32;
/// The wanted time until points become final, and between two snapshots.
const VESTING_SECS: f64 = 86_400.0;
const SNAPSHOT_SECS: f64 = 7200.0;
/// The published weight decay is divided by this. The outer step applies it about 2.5 times, and the ladder needs a
/// ninth of the rest.
const LESS_DECAY: f64 = 22.5;
/// With the outer step, this is the usual decay of 0.1.
const MOST_DECAY: f64 = 0.04;

/// The settings for a wish.
pub struct Recipe {
    wish: Wish,
    subject: Subject,
    /// The subject's plan, with the chosen values. Its choices are the run file.
    plan: RunPlan,
    card: Card,
    rounds: Rounds,
    /// Why Murmur has chosen the model, if the founder has named none.
    pub model_reason: Option<String>,
}

impl Recipe {
    fn for_model(wish: &Wish) -> Result<Self> {
        // The settings for preparing the text follow from a first recipe, and the second has the text's true size.
        let prepared = |most: u64| {
            let mut subject = Subject::open(wish, most)?;
            let misses_many = subject.prepare(&Self::for_likely_card(wish, &subject)?.plan)?;
            anyhow::Ok((subject, misses_many))
        };
        let subject = match prepared(SURVEYED)? {
            (_, true) => prepared(PREPARED)?.0,
            (subject, false) => subject,
        };
        let recipe = Self::for_likely_card(wish, &subject)?;
        recipe.must_work()?;
        let is_guessed = wish.expected.cards.is_none() && wish.expected.tokens_per_sec.is_none();
        let is_slow = recipe.plan.graph().is_none() && recipe.plan.model.param_count() >= LARGE_MODEL;
        match is_guessed && is_slow && recipe.card.is_cpu() {
            true => Ok(recipe.for_this_computer()),
            false => Ok(recipe),
        }
    }

    fn for_likely_card(wish: &Wish, subject: &Subject) -> Result<Self> {
        let on = |card: Card| {
            let mut wish = wish.clone();
            wish.expected.cards = Some(card.into());
            Self::choose(&wish, subject)
        };
        let suits_cpus = |recipe: &Self| recipe.secs() < WEEK && recipe.memory_on_cpu() <= HOME_MEMORY;
        match wish.expected.cards {
            Some(_) => Self::choose(wish, subject),
            None => on(Card::CPU)
                .ok()
                .filter(|recipe| !wish.has_gpu && suits_cpus(recipe))
                .map_or_else(|| on(Card::USUAL), Ok),
        }
    }

    /// Returns about the time that the run takes.
    fn secs(&self) -> f64 {
        match self.wish.length {
            Length::Days(days) if !self.uses_up_text() => days * DAY,
            _ => self.rounds.run_secs(),
        }
    }

    pub fn text(&self) -> &TextFacts {
        &self.subject.text
    }

    /// Chooses the settings again, for members whose processor is as fast as this one. Keeps the guess if that fails.
    fn for_this_computer(self) -> Self {
        let measured = || {
            let mut wish = self.wish.clone();
            let threads = threads(None)?.min(wish.expected.cores as usize);
            wish.expected.tokens_per_sec = Some(speed::measure(&self.plan, threads)?);
            wish.expected.cores = threads as u32;
            let recipe = Self::choose(&wish, &self.subject)?;
            recipe.must_work().map(|()| recipe)
        };
        let measured = measured().inspect_err(|error| tracing::debug!("the speed stays a guess: {error:#}"));
        measured.unwrap_or(self)
    }

    pub fn to_run_file(&self) -> String {
        self.plan.choices.to_string()
    }

    /// Reads the run file as other commands will.
    ///
    /// # Errors
    /// It does not pass their checks (exit code 2).
    pub fn read_back(&self) -> Result<(Variants, RunPlan)> {
        Variants::parse(&self.to_run_file(), &[], ".".as_ref())
    }

    fn memory_on_cpu(&self) -> u64 {
        memory_of(&self.plan.model, &self.plan.training)
    }

    fn choose(wish: &Wish, subject: &Subject) -> Result<Self> {
        let most = subject.most_tokens();
        let usual = TOKENS_PER_PARAMETER * subject.plan.param_count() as u64;
        let tokens = match (wish.length, subject.plan.fine_tuning, subject.text.tokens) {
            (Length::Tokens(tokens), ..) => tokens,
            (Length::Usual, Some(_), Some(text)) => usual.min(text.saturating_mul(TUNING_EPOCHS)),
            (Length::Usual, Some(_), None) => {
                return Err(usage(format!(
                    "the size of the text is unknown ({}), so the run's length is, too; give --tokens or --days",
                    subject.text.unread.as_deref().unwrap_or_default()
                )));
            }
            _ => usual.min(most.unwrap_or(usual)),
        };
        Self::with_tokens(wish, subject, tokens)?.with_length()
    }

    /// Changes the tokens if the wish names days.
    fn with_length(self) -> Result<Self> {
        match self.wish.length {
            Length::Days(days) => self.filling(days),
            _ => Ok(self),
        }
    }

    fn with_tokens(wish: &Wish, subject: &Subject, tokens: u64) -> Result<Self> {
        let card = wish.expected.cards.as_ref().map_or(Card::USUAL, Cards::strongest);
        let mut plan = subject.plan.clone();
        let is_large = plan.param_count() >= LARGE_MODEL;
        let is_large_run = is_large && !card.is_cpu();
        let (context, why) = subject.context(is_large_run, tokens / wish.expected.members as u64);
        choose! { plan: training.seq_len = context, why; }
        // Not every captured model can train in bf16, and a small one gains little.
        if is_large_run && (plan.graph().is_none() || plan.from.as_deref().is_some_and(capturing::trains_in_bf16)) {
            let price = card.price_of_fp32(&plan);
            choose! { plan: training.precision = Precision::Bf16, price; }
        } else {
            choose! { plan: training.precision = Precision::Fp32, "Audits are strictest, and any computer can train."; }
        }
        let at_once = (if card.is_cpu() { 1024 } else { 8192 } / plan.training.seq_len).max(1);
        if card.is_cpu() && plan.graph().is_none() && !wish.lora {
            plan.training.batch_sequences = at_once;
            if memory_of(&plan.model, &plan.training) > HOME_MEMORY {
                choose! { plan: training.recompute = true, "Saves memory, for a third more time."; }
            }
        }
        let machine = wish.expected.machine(&plan);
        let mut sizing = Sizing::new(&plan, &machine, wish.expected.members, tokens);
        // The gain of larger steps was measured only with small models.
        let usual = sizing.usual_work();
        let least = if is_large { usual } else { sizing.quick_work() };
        let sequences = sizing.sound_batch(least.sequences);
        if plan.graph().is_none() {
            sizing.micro_batch = sequences.min(at_once as u64);
        }
        let least = sizing.work_of(sequences);
        let enlarged = if is_large {
            1.0
        } else {
            least.sequences as f64 / usual.sequences as f64
        };
        let rounds = sizing.soonest(least)?;
        let mut recipe = Self {
            wish: wish.clone(),
            subject: subject.clone(),
            plan: sizing.plan_with(&rounds),
            card,
            rounds,
            model_reason: None,
        };
        recipe.choose_rates(tokens, enlarged.max(1.0));
        recipe.choose_length(tokens);
        recipe.choose_waits();
        recipe.choose_rest();
        recipe.choose_audit_time(&machine);
        recipe.choose_for_validators();
        Ok(recipe)
    }

    /// `enlarged` is the factor by which steps are larger than usual, so that Muon takes less of the time.
    fn choose_rates(&mut self, tokens: u64, enlarged: f64) {
        let (plan, rounds) = (&mut self.plan, &self.rounds);
        let last = "Small last steps take the noise out of the model.";
        if plan.fine_tuning.is_some() {
            plan.choose_for_start_model();
            let has_conversations = self.subject.text.survey.conversations().next().is_some();
            if has_conversations && let Some(rate) = plan.first_chat_rate() {
                choose! { plan:
                    training.optimizer.lr = rate,
                        "High for fine-tuning, because the model has never written the byte that ends an answer.";
                }
            }
            choose! { plan:
                training.schedule.shape = ScheduleShape::Cosine, "The model learns most at first, and then settles.";
                training.schedule.min_ratio = plan.training.schedule.min_ratio, last;
            }
            return;
        }
        let lr = two_digits(0.1 * enlarged.sqrt() / plan.workload().width().sqrt());
        // Weight decay lets the model forget after a share of the run, which falls with its length (arXiv 2505.13738).
        let share = 1.084 * (tokens as f64 / plan.model.param_count() as f64).powf(-0.527);
        let steps = (rounds.count * rounds.work.steps) as f64;
        let decay = two_digits((1.0 / (LESS_DECAY * lr * share * steps)).min(MOST_DECAY));
        choose! { plan:
            training.optimizer.kind = OptimizerKind::Muon, "A new model learns more with it than with AdamW.";
            training.optimizer.lr = lr, "Falls with the model's width, and rises with fewer, larger steps.";
            training.optimizer.weight_decay = decay, "Follows the rate, the steps, and the tokens for each parameter.";
            training.schedule.shape = ScheduleShape::Wsd,
                "The rate stays at its peak at first, so a vote can lengthen the run.";
            training.schedule.warmup_tokens = rounds.warmup_tokens(tokens),
                "Random weights need some rounds at a lower rate.";
            training.schedule.decay_tokens = tokens / 2, "The rate falls during the second half.";
            training.schedule.min_ratio = 0.05, last;
        }
    }

    fn choose_length(&mut self, tokens: u64) {
        let plan = &mut self.plan;
        let mut why = String::from(match self.wish.length {
            Length::Usual => "The usual length for this model and text",
            Length::Tokens(_) => "As you asked",
            Length::Days(_) => "As many as the days and the text allow",
        });
        if let Some(text) = self.subject.text.tokens {
            why += &format!("; {} epochs", two_digits(tokens as f64 / text as f64));
        }
        if plan.fine_tuning.is_none() {
            let each = tokens as f64 / plan.model.param_count() as f64;
            why += &format!("; {each:.1} for each parameter");
        }
        choose! { plan: training.schedule.total_tokens = tokens, why + "."; }
    }

    /// Shortens the waits that are counted in rounds. Their defaults suit rounds of a minute.
    fn choose_waits(&mut self) {
        let (plan, round_secs) = (&mut self.plan, self.rounds.round_secs());
        let in_rounds = |secs: f64| (secs / round_secs).ceil() as u64;
        let against_sleepers = (self.rounds.work.steps as f64 / plan.economics().caught()).ceil() as u64;
        let vesting = in_rounds(VESTING_SECS).max(against_sleepers).max(AMPLE_VESTING);
        if vesting < plan.shared.rewards.vesting_rounds.min(self.rounds.count) {
            choose! { plan:
                rewards.vesting_rounds = vesting,
                    format!("Points become final after {}: a day, or longer if cheating would pay.", time(vesting as f64 * round_secs));
            }
        }
        let interval = in_rounds(SNAPSHOT_SECS).max(LONG_VERDICT_ROUNDS);
        if interval < plan.shared.storage.snapshot_rounds {
            choose! { plan: storage.snapshot_rounds = interval, "Long rounds allow frequent snapshots, which shorten joins and save disk."; }
        }
    }

    /// Gives audits further rounds if the line needs them, or if several CPUs would often wait for a replay.
    fn choose_audit_time(&mut self, machine: &Machine) {
        let (plan, members) = (&mut self.plan, self.wish.expected.members);
        // `must_work` explains settings that are not valid.
        let needed = needed_verdict_rounds(plan, machine.line, self.rounds.round_secs()).unwrap_or(0);
        let usual = plan
            .draft()
            .map_or(u64::MAX, |config| config.verification.verdict_rounds);
        let can_spread = self.card.is_cpu() && !plan.is_open && plan.param_count() < LARGE_MODEL;
        // A pair has the shortest exchanges, so its replays need more of them.
        let [few, many] = REPLAY_ROUNDS;
        let (wanted, why) = match members {
            2.. if can_spread => (
                needed + 2 * if members == 2 { many } else { few },
                "Auditors then replay mostly during exchanges, and delay rounds less.",
            ),
            2.. if needed > usual => (needed, "An audit's data need several rounds on the members' lines."),
            _ => return,
        };
        // A noisy round needs the long time in any case.
        let rounds = wanted.clamp(LONG_VERDICT_ROUNDS, MOST_VERDICT_ROUNDS);
        choose! { plan: verification.verdict_rounds = rounds, why; }
        if rounds > plan.shared.storage.snapshot_rounds {
            choose! { plan: storage.snapshot_rounds = rounds, "Peers keep the updates that audits may still need."; }
        }
    }

    /// Adds the settings on which no other choice depends.
    fn choose_rest(&mut self) {
        let (plan, steps) = (&mut self.plan, self.rounds.work.steps);
        choose! { plan: membership.round_batches = 4 * steps, "Room for the steps of four members; it grows if more come."; }
        if self.rounds.run_secs() < SHORT_RUN && !self.wish.is_open {
            choose! { plan: verification.speed_test_secs = 0.0, "Speed tests would cost a short run more than they gain."; }
        }
        let adapters = plan.adapters().filter(|_| self.wish.lora);
        let captured = plan
            .original
            .as_ref()
            .and(plan.graph())
            .map(|graph| graph.outline().micro_batch);
        let (file, context) = (&mut plan.choices, plan.training.seq_len);
        if let Some(permille) = self.subject.text.held_out_permille(context) {
            let why = "Kept from training, to tell whether the model gets better.";
            file.add("held_out_permille", &permille, why);
            plan.held_out_permille = permille;
        }
        if let Some(sequences) = captured {
            file.add(
                "training.micro_batch",
                &sequences,
                "The model is captured for so many sequences at once.",
            );
        }
        if plan.from.is_none() {
            let why = "The model claims only the context that it learns.";
            file.add("model.max_seq_len", &context, why);
        }
        if let Some(lora) = adapters {
            let why = "Enough for a style or a task; much new knowledge needs more.";
            file.add("training.lora.rank", &lora.rank, why);
            file.add("training.lora.alpha", &lora.alpha, "The learning rate suits it.");
        }
        let members = self.wish.names_members.then_some(self.wish.expected.members);
        file.add("plan.members", &members, "At a terminal, `murmur new` waits for them.");
        self.wish.expected.write(file);
    }

    fn tokens(&self) -> u64 {
        self.plan.training.schedule.total_tokens
    }

    /// Returns what the founder should know before the run.
    pub fn warnings(&self, forecast: &Forecast) -> Vec<String> {
        let params = self.plan.model.param_count() as u64;
        let is_short = self.plan.fine_tuning.is_none() && self.tokens() < TOKENS_PER_PARAMETER * params / 4;
        let remedy = match self.wish.names_model {
            true => "A smaller model would learn as much sooner",
            false => "It would learn more with more days and text",
        };
        let short = is_short.then(|| {
            format!(
                "A new model of this size needs about {}, and this run has {}. {remedy}, and a published one (--model hf://ORG/NAME) far more.",
                count(TOKENS_PER_PARAMETER * params, "token"),
                thousands(self.tokens())
            )
        });
        let unread = self.subject.text.unread.as_ref().map(|why| {
            format!("The size of the text is unknown ({why}). Check its name, and that it has at least a quarter of the run's tokens.")
        });
        // In an open run, a second summer checks each sum of a stranger.
        let sliced = self.rounds.way.sum_k.filter(|_| !self.wish.is_open).map(|_| {
            "This many members get the model sooner if they sum by slice, but that lets a lying member steer a part of the model. Invite only people that you trust, or plan for fewer members or faster lines.".to_owned()
        });
        [unread, self.warning_of_days(forecast), short, sliced]
            .into_iter()
            .flatten()
            .collect()
    }
}
