//! The outline describes a graph in the settings of a run.

use serde::{Deserialize, Serialize};

use super::format::GraphError;
use crate::config::{ConfigError, Precision, TrainingConfig, require};

/// The facts of a graph that a run's settings hold. Peers plan memory, disk and traffic with them before they have the graph.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outline {
    /// The BLAKE3 hash of the graph's file in hexadecimal digits, and its length.
    pub hash: String,
    pub bytes: u64,
    pub vocab_size: usize,
    /// The graph takes exactly `micro_batch` sequences of `seq_len` tokens.
    pub micro_batch: usize,
    pub seq_len: usize,
    /// Numbers of parameters in each [`Group`](super::Group).
    pub embeddings: usize,
    pub vectors: usize,
    pub matrices: usize,
    /// Operations of the products in training. Only the experts that a token takes count.
    pub flops_per_token: u64,
    /// Estimated bytes that a micro-batch and the optimizer's step need, besides parameters, gradient and optimizer state.
    pub working_bytes: u64,
    /// Whether learned values decide something, such as the experts of a token. Rounding can then change a decision.
    pub has_choices: bool,
}

impl Outline {
    pub fn param_count(&self) -> usize {
        self.embeddings
            .saturating_add(self.vectors)
            .saturating_add(self.matrices)
    }

    /// Returns the precision whose bounds audits need. If rounding changes one token's experts, a round in fp32 can end as far
    /// from its replay as a round in bf16.
    pub fn audited_precision(&self, precision: Precision) -> Precision {
        if self.has_choices { Precision::Bf16 } else { precision }
    }

    /// Checks the training settings, and that the graph takes their batches.
    pub(crate) fn must_suit(&self, training: &TrainingConfig) -> Result<(), ConfigError> {
        training.validate()?;
        let (micro, again) = (
            self.micro_batch,
            "leave it out, or capture the model again with that value",
        );
        let captured = |value: usize| format!("{value}, as the model was captured");
        let (seq_len, batch) = (training.seq_len, training.batch_sequences);
        require(
            seq_len == self.seq_len,
            "training.seq_len",
            seq_len,
            captured(self.seq_len),
            again,
        )?;
        let found = training.micro_batch.unwrap_or(micro);
        require(found == micro, "training.micro_batch", found, captured(micro), again)?;
        let multiple = format!("a multiple of the model's micro_batch = {micro}");
        let fix = "change it, or capture the model again";
        require(
            batch.is_multiple_of(micro),
            "training.batch_sequences",
            batch,
            multiple,
            fix,
        )?;
        let fix = "leave it out: a peer whose GPU is too small recomputes by itself";
        require(
            !training.recompute,
            "training.recompute",
            true,
            "false for a captured model",
            fix,
        )?;
        let fix =
            "name the model's original folder, or add adapters to your own module with peft before you capture it";
        require(
            training.lora.is_none(),
            "training.lora",
            "set",
            "absent for a captured model",
            fix,
        )
    }

    /// # Errors
    /// A number is out of bounds.
    pub fn validate(&self) -> Result<(), GraphError> {
        let bounds = [
            ("the file's length", self.bytes, 8, 1 << 40),
            ("the number of tokens", self.vocab_size as u64, 2, 1 << 20),
            ("micro_batch", self.micro_batch as u64, 1, 1 << 16),
            ("seq_len", self.seq_len as u64, 2, 1 << 20),
            ("the number of parameters", self.param_count() as u64, 1, 1 << 38),
            ("the size of the group matrix", self.matrices as u64, 1, 1 << 38),
            ("the operations per token", self.flops_per_token, 1, 1 << 44),
            ("the working memory", self.working_bytes, 0, 1 << 44),
        ];
        match bounds
            .iter()
            .find(|(_, found, low, high)| !(low..=high).contains(&found))
        {
            Some((what, found, low, high)) => Err(GraphError(format!("{what} is {found}, expected {low} to {high}"))),
            None => Ok(()),
        }
    }
}
