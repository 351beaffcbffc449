//! Measures the loss of the agreed model on the held-out text of each data set.
//!
//! Every peer measures three models: the run's first, the first with work of its own, and the last. The sample is so
//! small that these take 2% of a member's work in a run of thirty rounds, or a few seconds if that is more.
//! Further evaluations happen as far as the [`Budget`] allows, or as `--eval-every` asks. A run with an end gets a
//! [curve](super::curve).

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coordinatorless::config::mix::MAIN;
use coordinatorless::types::Hash;
use datasets::{Vocabulary, conversations, token_id};
use observer::events::Status;
use observer::held_out::{HeldOutLosses, TaskCourse, TaskScore};
use observer::output::describe;
use observer::peer_dir::{PeerDir, is_shown};
use trainer::eval::{HeldOut, held_out_loss, validation_loss};
use trainer::generate::{GenerateOptions, generate};
use trainer::model::Model;

use super::task_score::TaskScorer;
use super::turns::Turns;
use super::validation::ValidationFile;
use crate::device::fault::{Fault, catch};
use crate::model::learned::origin;
use crate::model::vocabulary::decode_after;
use crate::peer::context::RunContext;
use crate::peer::divergence::{Losses, Measurement, Subject, WORSE};
use crate::peer::resources::capacity::takes_turns;
use crate::peer::resources::placed::Placed;

/// Most held-out sequences in an evaluation.
const MOST_SEQUENCES: u64 = 200;
/// Most tokens in the evaluation of a large model, because training waits for it.
const MOST_TOKENS_IN_TURN: u64 = 32_768;
/// A smaller sample could not tell a better model from a worse one.
const FEWEST_TOKENS: u64 = 1024;
/// The operations that an evaluation may always take: in a very short run, and in any other. The second number takes about
/// a second on one core.
const CHEAP: [u64; 2] = [8_000_000_000, 60_000_000_000];
/// A further set is measured on this many times fewer sequences than the first one, since there may be fifteen.
const FEWER: u64 = 4;
/// The longest wait for the held-out text of the first set, and for that of all further sets together.
const PATIENCE: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(5)];
/// Evaluations may take this share of a peer's time, and some seconds more.
const TIME_SHARE: f64 = 0.03;
const GRACE: Duration = Duration::from_secs(3);
/// With the points of a curve, they may take this share of the time until the run's end.
const CURVE_SHARE: f64 = 0.05;
/// While a page shows the peer, they may take this share, because peers do not share their losses and samples.
const PAGE_SHARE: f64 = 0.1;
/// Every peer evaluates so many models.
const FIXED_POINTS: f64 = 3.0;

/// The time that all evaluations have taken since the peer started, and the time of the latest.
#[derive(Clone, Default)]
pub struct Budget(Arc<Mutex<[Duration; 2]>>);

impl Budget {
    pub(super) fn spend(&self, time: Duration) {
        let mut spent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *spent = [spent[0] + time, time];
    }

    /// Returns whether a peer that has run for so long can afford another evaluation, and still that of the last model.
    pub fn allows(&self, running: Duration) -> bool {
        let [all, latest] = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all + 2 * latest <= running.mul_f64(TIME_SHARE) + GRACE
    }

    /// Returns whether a page shows the peer in `dir`, and that peer can afford to renew the page's loss and sample.
    pub fn allows_for_page(&self, running: Duration, dir: &Path) -> bool {
        let [all, _] = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all <= running.mul_f64(PAGE_SHARE) + GRACE && is_shown(dir)
    }

    /// Returns whether a peer can afford a point of the curve, once it has `done` this share of its way to the run's end. The cost
    /// of the fixed points is spread over that way. Otherwise they would use up the time of the run's first half.
    pub fn allows_point(&self, running: Duration, done: f64) -> bool {
        let [all, latest] = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let deferred = FIXED_POINTS * (1.0 - done) * latest.as_secs_f64();
        (all + 2 * latest).as_secs_f64() - deferred <= CURVE_SHARE * running.as_secs_f64()
    }
}

/// A measurement of which the user hears.
pub enum Measured {
    Losses(Box<Evaluation>),
    /// A score, and the first and the latest of all scores.
    Answers(TaskScore, Box<TaskCourse>),
}

/// The result of an evaluation.
pub struct Evaluation {
    /// The round that ended with the evaluated model; 0 for the model that the run starts from.
    pub round: u64,
    /// The model's loss on held-out text.
    pub found: HeldOut,
    /// The loss of each data set, if the run has several.
    pub sets: Vec<(String, HeldOut)>,
    /// The loss on each validation file, by its name.
    pub files: Vec<(String, HeldOut)>,
    /// The beginning of a held-out text, and how the model continues it.
    pub sample: Option<(String, String)>,
    /// The first and the latest losses, with those of this evaluation.
    pub losses: HeldOutLosses,
}

struct Texts {
    /// The held-out sequences of each set that has some.
    sets: Vec<(String, Vec<Vec<u32>>)>,
    /// Whether the text of every set has arrived.
    is_complete: bool,
}

/// Evaluates models, and keeps `held-out.json`.
pub struct Evaluator {
    context: Arc<RunContext>,
    dir: PeerDir,
    /// The most held-out sequences that are measured of a set.
    sequences: u64,
    files: Vec<ValidationFile>,
    measured: Losses,
    /// The round and the root of the last trained model that was evaluated.
    last: Option<(u64, Hash)>,
    budget: Budget,
    scorer: TaskScorer,
    /// The end tokens that the model has from its earlier training.
    earlier_ends: Vec<u32>,
    /// Whether this peer had measured a trained model when it started.
    pub has_measured: bool,
}

impl Evaluator {
    pub fn open(
        context: Arc<RunContext>,
        dir: PeerDir,
        budget: Budget,
        measured: Losses,
        files: Vec<ValidationFile>,
    ) -> Self {
        // Releases without `held-out.json` take the largest sample, and the peer's best loss belongs to that.
        let has_measured = Status::read(dir.path()).is_some_and(|status| status.val_loss.is_some());
        let sequences = match HeldOutLosses::read(dir.path()) {
            Some(summary) => summary.sequences,
            None => sample_size(&context, (!has_measured).then(|| context.planned_tokens())),
        };
        Self {
            earlier_ends: origin(&dir).unwrap_or_default().ends,
            scorer: TaskScorer::new(context.clone()),
            context,
            dir,
            sequences,
            files,
            measured,
            last: None,
            budget,
            has_measured,
        }
    }

    /// Returns whether this peer has measured the model that the run starts from.
    pub fn knows_start(&self) -> bool {
        self.measured
            .summary()
            .main()
            .is_some_and(|course| course.first.round == 0)
    }

    /// Returns whether the last evaluation of this process was of this model.
    pub fn has_just_measured(&self, of: Subject) -> bool {
        self.last == Some((of.round, of.root))
    }

    /// Measures an earlier model, of which the user hears nothing.
    ///
    /// # Errors
    /// See [`Self::evaluate`].
    pub fn examine(&self, model: &Turns<Placed>, of: Subject, params: &[f32]) -> Result<()> {
        let texts = self.texts()?;
        let measured = model
            .take()
            .run(|replicas| self.measure(replicas.lend(), of, params, &texts));
        measured.map(drop)
    }

    fn measure(&self, model: &mut Model, of: Subject, params: &[f32], texts: &Texts) -> Result<Vec<(String, HeldOut)>> {
        let (began, mut sets) = (Instant::now(), Vec::new());
        for (name, sequences) in &texts.sets {
            sets.push((
                name.clone(),
                held_out_loss(model, params, sequences, &self.context.vocabulary)?,
            ));
        }
        let losses = sets.iter().map(|(name, found)| (name.clone(), found.loss));
        let mut measurement = Measurement::new(of, losses, texts.is_complete);
        for (name, found) in &sets {
            if let Some(sequences) = self.training_sample(name, of, found.loss) {
                let loss = validation_loss(model, params, &sequences)?;
                if loss.is_finite() {
                    measurement.on_training.insert(name.clone(), loss);
                }
            }
        }
        if self
            .context
            .batches(&self.context.sets().mix())
            .have_joined_conversations()
        {
            self.measured.forget_unmasked();
        }
        self.measured.add(measurement, began.elapsed());
        Ok(sets)
    }

    /// Returns sequences of a set that the run has trained on, if the model may overfit them. A held-out loss far above the
    /// round's training loss comes from overfitting or from a bad last update, and only these sequences tell which.
    fn training_sample(&self, name: &str, of: Subject, held_out: f64) -> Option<Vec<Vec<u32>>> {
        let context = &self.context;
        let has_gap = of.training.is_none_or(|training| held_out > training + WORSE);
        if of.round == 0 || !has_gap {
            return None;
        }
        let mix = context.sets().mix();
        let count = self.sequences.div_ceil(FEWER);
        // Training may wait for the model, so this waits for no download. A text that can be memorized is in the cache.
        context.batches(&mix).first_sequences(name, count, Instant::now()).ok()
    }

    fn measure_files(&self, model: &mut Model, params: &[f32]) -> Result<Vec<(String, HeldOut)>> {
        let measure = |file: &ValidationFile| {
            let found = held_out_loss(model, params, &file.sequences, &self.context.vocabulary)?;
            Ok((file.name.clone(), found))
        };
        self.files.iter().map(measure).collect()
    }

    /// Evaluates `params`, or else the model that the run starts from.
    ///
    /// # Errors
    /// The first set's text does not arrive, or the device fails.
    pub fn evaluate(&mut self, model: &Turns<Placed>, of: Subject, params: Option<&[f32]>) -> Result<Evaluation> {
        // The text comes first, since training may wait for the model.
        let (context, texts, round) = (&self.context, self.texts()?, of.round);
        let start = params.map_or_else(|| context.genesis(), |_| Ok(Vec::new()))?;
        let params = params.unwrap_or_else(|| context.parameters(&start));
        let is_end = |token| ends_sample(token, &context.vocabulary, &self.earlier_ends, &texts.sets[0].1);
        if round > 0 {
            // Later measurements belong to a branch that this peer has left.
            self.measured.forget_after(round);
        }
        let (mut sets, files, sample) = model.take().run(|replicas| {
            let began = Instant::now();
            let sets = self.measure(replicas.lend(), of, params, &texts)?;
            let files = self.measure_files(replicas.lend(), params)?;
            let sample =
                (round > 0).then(|| catch(|| write_sample(context, replicas.lend(), params, &texts.sets[0].1, is_end)));
            self.budget.spend(began.elapsed());
            // A full GPU costs only the sample.
            match sample.transpose() {
                Err(error) if matches!(Fault::of(&error), Some(Fault::Broken(_))) => Err(error),
                sample => Ok((sets, files, sample)),
            }
        })?;
        let losses = self.write_summary();
        self.last = (round > 0).then_some((round, of.root)).or(self.last);
        let found = sets[0].1;
        if context.sets().mix().further_portions().next().is_none() {
            sets.clear();
        }
        let log = |error: &anyhow::Error| tracing::debug!(round, "no sample: {}", describe(error));
        Ok(Evaluation {
            round,
            found,
            sets,
            sample: sample.inspect_err(log).ok().flatten(),
            files,
            losses,
        })
    }

    /// Scores the answers of the model that was just evaluated, unless it has a score. Unless it `is_required`, that happens only
    /// if there is time for it.
    ///
    /// # Errors
    /// See [`Self::evaluate`].
    pub fn score(
        &mut self,
        model: &Turns<Placed>,
        round: u64,
        params: Option<&[f32]>,
        is_required: bool,
    ) -> Result<Option<Measured>> {
        if self.measured.has_score(round) || !(is_required || self.scorer.has_time()) {
            return Ok(None);
        }
        let deadline = Instant::now() + PATIENCE[0];
        let Some(score) = self.scorer.score(model, round, params, deadline)? else {
            return Ok(None);
        };
        self.measured.add_score(score.clone());
        Ok(self
            .write_summary()
            .answers
            .map(|course| Measured::Answers(score, Box::new(course))))
    }

    fn write_summary(&self) -> HeldOutLosses {
        let losses = HeldOutLosses {
            sequences: self.sequences,
            ..self.measured.summary()
        };
        if let Err(error) = losses.write(self.dir.path()) {
            tracing::warn!("{error:#}");
        }
        losses
    }

    /// Returns the sample of each set, beginning with `main`. Leaves out a further set whose text has not arrived.
    fn texts(&self) -> Result<Texts> {
        let (context, count) = (&self.context, self.sequences);
        let mut texts = vec![(
            MAIN.to_owned(),
            context.text.held_out(count, Instant::now() + PATIENCE[0])?,
        )];
        let deadline = Instant::now() + PATIENCE[1];
        let mut is_complete = true;
        for (name, set) in context.sets().mix().further_sets() {
            let set = context.sets().get(set.manifest, deadline);
            match set.and_then(|set| set.text.held_out(count.div_ceil(FEWER), deadline)) {
                Ok(sequences) if sequences.is_empty() => {}
                Ok(sequences) => texts.push((name.to_owned(), sequences)),
                Err(error) => {
                    tracing::info!("the set {name} is not evaluated: {error:#}");
                    is_complete = false;
                }
            }
        }
        Ok(Texts {
            sets: texts,
            is_complete,
        })
    }
}

/// Returns the sequences of an evaluation, for a run of this many tokens. The number does not depend on this machine, so
/// that all members measure the same text.
fn sample_size(context: &RunContext, run_tokens: Option<u64>) -> u64 {
    let (model, training) = (context.architecture(), &context.training);
    let [always, usually] = CHEAP.map(|flops| 3 * flops / model.flops_per_token_at(training.seq_len).max(1));
    // The ten points of a curve then take 2% of the work of one of two members.
    let parts = if context.config.end_tokens().is_some() { 400 } else { 40 };
    let cheap = |tokens: u64| (tokens / parts).clamp(always, usually);
    // A token takes a third of the operations of training. So three evaluations take 2% of the work of one of four
    // members, and one evaluation takes a fifth of a round.
    let of_round = u64::from(training.max_inner_steps) * training.tokens_per_step() * 3 / 5;
    let affordable = |tokens: u64| (tokens / 200).min(of_round).max(cheap(tokens)).max(FEWEST_TOKENS);
    let mut tokens = run_tokens.map_or(u64::MAX, affordable);
    if takes_turns(model, training, None) {
        tokens = tokens.min(MOST_TOKENS_IN_TURN);
    }
    (tokens / training.seq_len as u64).clamp(1, MOST_SEQUENCES)
}

/// Number of tokens of held-out text with which a sample begins, and of tokens that the model adds.
const SAMPLE: (usize, usize) = (24, 80);
/// The longest time for a sample. A large model writes fewer tokens.
const SAMPLE_TIME: Duration = Duration::from_secs(2);

/// Returns whether `token` is an end token, or a special token that `sequences` teach, such as the end of an answer.
/// The chat template could name that token too, but a member must not run a stranger's template unasked.
fn ends_sample(token: u32, vocabulary: &Vocabulary, earlier_ends: &[u32], sequences: &[Vec<u32>]) -> bool {
    let is_taught = sequences.iter().any(|sequence| sequence.contains(&token));
    vocabulary.ends().contains(&token)
        || earlier_ends.contains(&token)
        || (is_taught && vocabulary.for_conversations().text_len([token]) == 0)
}

/// Lets the model continue the beginning of a held-out text.
fn write_sample(
    context: &RunContext,
    model: &mut Model,
    params: &[f32],
    sequences: &[Vec<u32>],
    is_end: impl Fn(u32) -> bool,
) -> Result<(String, String)> {
    let tokens = sequences.first().context("the run holds out no text")?;
    // The model may not know positions beyond those of a sequence.
    let prompt: Vec<u32> = conversations(tokens)
        .take(1)
        .flatten()
        .map(|token| token_id(*token))
        .take(SAMPLE.0.min(tokens.len() / 2))
        .collect();
    let options = GenerateOptions {
        max_tokens: SAMPLE.1.min(tokens.len() - prompt.len()),
        ..GenerateOptions::default()
    };
    let (began, vocabulary) = (Instant::now(), context.vocabulary.for_conversations());
    let mut goes_on = |token| !is_end(token) && began.elapsed() < SAMPLE_TIME;
    let added = generate(model, params, &prompt, &options, &mut goes_on)?;
    Ok((vocabulary.decode(&prompt), decode_after(vocabulary, &prompt, &added)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_evaluations_happen_less_often_and_stay_within_their_share() {
        let (budget, minute) = (Budget::default(), Duration::from_secs(60));
        let due = (1..=1000).filter(|round| budget.allows(*round * minute));
        assert_eq!(
            due.inspect(|_| budget.spend(minute)).count(),
            29,
            "the last model is the thirtieth"
        );
    }

    #[test]
    fn a_page_gets_an_early_evaluation_and_a_tenth_of_the_time() {
        let (budget, dir) = (Budget::default(), tempfile::tempdir().unwrap());
        let [evaluation, five_rounds] = [6, 30].map(Duration::from_secs);
        assert!(!budget.allows_for_page(five_rounds, dir.path()));
        let _page = observer::peer_dir::mark_as_shown(dir.path()).unwrap();
        budget.spend(evaluation);
        assert!(!budget.allows(five_rounds));
        let due = (1..=10).filter(|turn| budget.allows_for_page(*turn * five_rounds, dir.path()));
        assert_eq!(
            Vec::from_iter(due.inspect(|_| budget.spend(evaluation))),
            [1, 3, 5, 7, 9]
        );
    }

    #[test]
    fn a_sample_stops_at_the_end_of_an_answer_and_at_earlier_end_tokens() {
        let mut json: serde_json::Value = serde_json::from_str(&Vocabulary::bytes().files()["tokenizer.json"]).unwrap();
        let special = |id: u32| {
            serde_json::json!({
                "id": id, "content": format!("<{id}>"), "special": true,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            })
        };
        json["added_tokens"] = (256..259).map(special).collect();
        let vocabulary = Vocabulary::from_files([("tokenizer.json".to_owned(), json.to_string())].into()).unwrap();
        let answers = [vec![256 | datasets::NO_LOSS, 97, 257]];
        let ends = (0..260).filter(|token| ends_sample(*token, &vocabulary, &[258], &answers));
        assert_eq!(Vec::from_iter(ends), [257, 258]);
    }
}
