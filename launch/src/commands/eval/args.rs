//! The arguments of `murmur eval`.

use std::path::PathBuf;

use clap::Args;

use crate::chat::ChatArgs;
use crate::commands::questions::open_ended::{self, ScoringArgs};
use crate::device::ComputeArgs;
use crate::model::source::ModelArgs;

/// The default of `--sequences`.
pub(super) const SEQUENCES: u64 = 64;

#[derive(Debug, Args)]
pub struct EvalArgs {
    /// The text to read [default: the text that the run keeps for evaluation]. A text longer than the model's context is read in consecutive
    /// windows of that length.
    pub text: Option<String>,
    /// Read the text in this file, or standard input for `-`. It may be all that a run can train on, also a folder or
    /// a URL. Only the answers in conversations count.
    #[arg(long, value_name = "FILE", conflicts_with = "text")]
    pub file: Option<PathBuf>,
    #[command(flatten)]
    pub source: ModelArgs,
    /// Read these token ids in place of a text.
    #[arg(long, value_name = "ID,…", value_delimiter = ',', conflicts_with_all = ["text", "file"])]
    pub ids: Vec<u32>,
    /// After a text, show this many of the most likely next tokens.
    #[arg(long, default_value_t = 5, value_name = "N")]
    pub top: usize,
    /// Answer the questions of these files or tasks. In a file of conversations, the model writes each last answer. So it does in gsm8k, and in held-out, the run's own conversations.
    /// The benchmarks hellaswag, arc_easy, arc_challenge, piqa, winogrande, openbookqa, boolq, sciq and mmlu have choices. A file with choices has one JSON object a line, {"question": …, "choices": […], "answer": 0 or "A"}, or a table with the columns question, A, B, … and answer.
    #[arg(long, value_name = "NAME|FILE,…", conflicts_with_all = ["text", "file", "ids"])]
    pub tasks: Option<PathBuf>,
    /// The meaning of a number in a conversation's field `label`: class uses every row, and verdict leaves out those with 0.
    #[arg(long, value_name = "class|verdict")]
    pub label: Option<datasets::Label>,
    /// The fields of questions with choices that the model need not see. Any other unknown field is refused, because it may hold a passage.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', requires = "tasks")]
    pub ignore_fields: Vec<String>,
    #[command(flatten)]
    pub chat: ChatArgs,
    /// Write a proof of the result to this file, for `murmur audit`. A peer signs it with its key.
    #[arg(long, value_name = "FILE")]
    pub prove: Option<PathBuf>,
    /// Make the proof smaller: keep N items, chosen by a hash of all items. An auditor can then check these items, but
    /// not add up the total.
    #[arg(long, requires = "prove", value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub open: Option<u32>,
    /// After a text, add the logits at every token to the JSON object (vocabulary size times number of tokens). With --tasks, add the log likelihood of every choice.
    #[arg(long, requires = "json")]
    pub logits: bool,
    /// Read this many sequences of the text that the run keeps for evaluation.
    #[arg(long, default_value_t = SEQUENCES, value_name = "N")]
    pub sequences: u64,
    #[command(flatten)]
    pub compute: ComputeArgs,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub scoring: ScoringArgs,
    /// Write all answers to this file, one JSON object a line.
    #[arg(long, value_name = "FILE", requires = "tasks", help_heading = open_ended::HEADING)]
    pub answers: Option<PathBuf>,
}
