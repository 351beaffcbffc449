//! Scores the model's answers to a sample of the held-out conversations, if those answers are short and can be checked.
//!
//! A peer scores the run's first and last model, and others while all scoring stays within [`TIME_SHARE`] of its time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use observer::accuracy::Accuracy;
use observer::held_out::TaskScore;
use observer::output::describe;
use trainer::model::Model;

use super::turns::Turns;
use crate::chat::Turn;
use crate::device::fault::{Fault, catch};
use crate::peer::context::RunContext;
use crate::peer::resources::placed::Placed;
use crate::scoring::{GenerationTask, HELD_OUT_SEQUENCES, Questions};

const TIME_SHARE: f64 = 0.05;
/// The sample has so many questions that two scorings take [`TIME_SHARE`] of the work of one of so many members.
const MEMBERS: f64 = 4.0;
/// The fewest and the most questions of a sample. Fewer could not tell a better model from a worse one.
const SAMPLE: (usize, usize) = (16, 200);
/// Answers are short if half of them have at most so many tokens.
const SHORT_TOKENS: usize = 64;
/// Training on a token costs as much as reading so many, and so does writing one.
const TOKEN_COST: f64 = 3.0;
/// The most tokens in the cache at once, so that scoring needs no more memory than a training step.
const CACHED_TOKENS: usize = 2048;

pub struct TaskScorer {
    context: Arc<RunContext>,
    /// The sample, once the held-out text has arrived. A run without a checkable task has no inner value.
    task: Option<Option<GenerationTask>>,
    started: Instant,
    /// The time that all scorings have taken, and that of the latest.
    spent: [Duration; 2],
}

impl TaskScorer {
    pub fn new(context: Arc<RunContext>) -> Self {
        // Some layers of a captured model read a whole sequence for each token, so its answers have no known cost.
        let may_have_task = context.text.manifest().masked && context.graph().is_none();
        Self {
            task: (!may_have_task).then_some(None),
            context,
            started: Instant::now(),
            spent: Default::default(),
        }
    }

    /// Returns whether the peer can afford another scoring, and still that of the last model.
    pub fn has_time(&self) -> bool {
        let [all, latest] = self.spent;
        all + 2 * latest <= self.started.elapsed().mul_f64(TIME_SHARE)
    }

    /// Scores the model after `round`, with `params` or else those that the run starts from. Returns `None` if the run has no
    /// checkable task, or the model cannot write.
    ///
    /// # Errors
    /// The held-out text does not arrive by the `deadline`, or the device fails.
    pub fn score(
        &mut self,
        model: &Turns<Placed>,
        round: u64,
        params: Option<&[f32]>,
        deadline: Instant,
    ) -> Result<Option<TaskScore>> {
        let context = &self.context;
        if self.task.is_none() {
            self.task = Some(sample(context, deadline)?);
        }
        let Some(Some(task)) = &self.task else {
            return Ok(None);
        };
        let start = params.map_or_else(|| context.genesis(), |_| Ok(Vec::new()))?;
        let params = params.unwrap_or_else(|| context.parameters(&start));
        let count_right = |model: &mut Model| {
            model.load_flat(params)?;
            let mut right = 0;
            for some in task.questions.chunks((CACHED_TOKENS / task.longest()).max(1)) {
                let answers = task.ask(model, context.vocabulary.for_conversations(), some)?;
                right += answers.iter().filter(|answer| answer.is_right).count();
            }
            Ok(right)
        };
        let (right, time) = model.take().run(|replicas| {
            let began = Instant::now();
            // A full GPU costs only the score, and changes nothing for training.
            match catch(|| count_right(replicas.lend())) {
                Err(error) if matches!(Fault::of(&error), Some(Fault::Broken(_))) => Err(error),
                right => Ok((right, began.elapsed())),
            }
        })?;
        self.spent = [self.spent[0] + time, time];
        let log = |error: &anyhow::Error| tracing::info!(round, "the answers are not scored: {}", describe(error));
        let Ok(right) = right.inspect_err(log) else {
            return Ok(None);
        };
        let questions = task.questions.len();
        Ok(Some(TaskScore {
            round,
            scorer: task.scorer.to_string(),
            accuracy: Accuracy { right, questions },
            left_out_reasons: task.left_out.0.clone(),
        }))
    }
}

/// Returns the sample, which does not depend on this machine. So all members score the same questions.
fn sample(context: &RunContext, deadline: Instant) -> Result<Option<GenerationTask>> {
    let sequences = context.text.held_out(HELD_OUT_SEQUENCES, deadline)?;
    let seq_len = context.training.seq_len;
    let vocabulary = context.vocabulary.for_conversations();
    let questions = Questions::of(&sequences, vocabulary, Turn::of(vocabulary).without_opening(), seq_len);
    let short = questions
        .lengths
        .iter()
        .filter(|length| **length <= SHORT_TOKENS)
        .count();
    let Some(scorer) = questions.scorer().filter(|_| 2 * short > questions.all.len()) else {
        return Ok(None);
    };
    let mut task = questions.into_task(scorer, seq_len);
    // The first model may write up to the limit.
    let cost = |prompt: usize| prompt as f64 + TOKEN_COST * task.max_tokens as f64;
    let mut budget = TIME_SHARE * TOKEN_COST * context.planned_tokens() as f64 / MEMBERS / 2.0;
    let affordable = task.questions.iter().take_while(|question| {
        budget -= cost(question.prompt.len());
        budget >= 0.0
    });
    let count = affordable.count().clamp(SAMPLE.0, SAMPLE.1);
    task.questions.truncate(count);
    Ok(Some(task))
}
