//! A model as plain data: the tensor operations of a PyTorch module and of its loss, as the Python package captures them.
//! Peers run these operations on libtorch, and autograd gives the gradient. No code of the model's author runs.
//!
//! A graph may come from a stranger, so three guards stand in a row:
//!
//! 1. [`Graph::from_bytes`] checks it without libtorch: `format.rs`, `operations.rs`, `program.rs` and `cost.rs`.
//! 2. The interpreter compares each result with its declared shape, and refuses writes into parameters and constants.
//! 3. libtorch's kernels were not written for hostile arguments, so they run in a [sandbox](crate::sandbox).
//!
//! Peers exchange a graph as one file: the length of its JSON (u64, little-endian), the JSON, and the bytes of all constants.

use serde::{Deserialize, Serialize};

use crate::config::{ConfigError, Precision, TrainingConfig, require};

mod batch;
mod cost;
mod format;
mod interpreter;
mod operations;
mod program;
#[cfg(test)]
mod tests;
pub(crate) mod wire;
mod worker;

pub use batch::Batch;
pub use format::{Constant, Group, MAX_JSON, Parameter};
pub(crate) use interpreter::Interpreter;
pub(crate) use worker::{ARGUMENT, Worker};
pub use worker::{FAILURE, FAILURE_ON_GPU, Sandbox};

use cost::Cost;
use format::{File, elements};
use program::Program;

/// Why a graph is refused. If a node is at fault, the text begins with its place, such as `loss, node 12`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GraphError(String);

/// The facts of a graph that a run's settings hold. Peers plan memory, disk and traffic with them before they have the graph.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Outline {
    /// The BLAKE3 hash of the graph's file in hexadecimal digits, and its length.
    pub hash: String,
    pub bytes: u64,
    pub vocab_size: usize,
    /// The graph takes exactly `micro_batch` sequences of `seq_len` tokens.
    pub micro_batch: usize,
    pub seq_len: usize,
    /// Numbers of parameters in each [`Group`].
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
        let fix = "capture the model with a smaller micro_batch instead";
        require(
            !training.recompute,
            "training.recompute",
            true,
            "false for a captured model",
            fix,
        )?;
        let fix = "add the adapters with peft before you capture the model";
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

/// A checked graph with its constants.
pub struct Graph {
    bytes: Vec<u8>,
    json_len: usize,
    outline: Outline,
    parameters: Vec<Parameter>,
    constants: Vec<Constant>,
    config: Option<String>,
    /// Takes `inputs`, `targets` and `noise` of a [`Batch`], and returns the mean loss.
    loss: Program,
    /// Takes tokens `[1, seq_len]`, and returns `[1, seq_len, vocab]`.
    logits: Program,
}

impl std::fmt::Debug for Graph {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.outline.fmt(f)
    }
}

impl PartialEq for Graph {
    fn eq(&self, other: &Self) -> bool {
        self.outline == other.outline
    }
}

impl Graph {
    /// Joins a graph's JSON and its constants. `read` appends the bytes of one constant.
    ///
    /// # Errors
    /// The graph is refused, or `read` fails.
    pub fn from_json<E: From<GraphError>>(
        json: &[u8],
        mut read: impl FnMut(&Constant, &mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Self, E> {
        let file = File::parse(json)?;
        let mut bytes = [&(json.len() as u64).to_le_bytes(), json].concat();
        file.constants.iter().try_for_each(|one| read(one, &mut bytes))?;
        Ok(Self::check(file, bytes, json.len())?)
    }

    /// Reads and checks the file that peers exchange. Time and memory grow only with its length.
    ///
    /// # Errors
    /// The graph is refused.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, GraphError> {
        let json = bytes
            .split_first_chunk()
            .and_then(|(len, rest)| rest.get(..usize::try_from(u64::from_le_bytes(*len)).ok()?));
        let json = json.ok_or_else(|| GraphError("the file is cut short".to_owned()))?;
        let (file, json_len) = (File::parse(json)?, json.len());
        Self::check(file, bytes, json_len)
    }

    fn check(file: File, bytes: Vec<u8>, json_len: usize) -> Result<Self, GraphError> {
        let expected = file
            .constants
            .iter()
            .map(Constant::bytes)
            .fold(0, usize::saturating_add);
        let found = bytes.len() - 8 - json_len;
        if found != expected {
            return Err(GraphError(format!(
                "the constants have {found} bytes, expected {expected}"
            )));
        }
        let (micro_batch, seq_len) = (file.micro_batch as usize, file.seq_len as usize);
        let batch = [file.micro_batch.into(), file.seq_len.into()];
        let loss = Program::check("loss", &file.loss, &file, &[batch; 3])?;
        let logits = Program::check("logits", &file.logits, &file, &[[1, batch[1]]])?;
        loss.must_be_a_loss(micro_batch * seq_len)?;
        let (training, writing) = (Cost::of(&loss)?, Cost::of(&logits)?);
        let size = |group| {
            let own = file.parameters.iter().filter(|one| one.group == group);
            own.map(|one| elements(&one.shape)).fold(0, usize::saturating_add)
        };
        let outline = Outline {
            hash: blake3::hash(&bytes).to_hex().to_string(),
            bytes: bytes.len() as u64,
            vocab_size: logits.vocab_size(batch[1])?,
            micro_batch,
            seq_len,
            embeddings: size(Group::Embedding),
            vectors: size(Group::Vector),
            matrices: size(Group::Matrix),
            flops_per_token: (training.flops / (micro_batch * seq_len) as f64).ceil() as u64,
            working_bytes: training.working_bytes(&file.parameters).max(writing.peak_bytes()),
            has_choices: training.has_choices,
        };
        outline.validate()?;
        Ok(Self {
            bytes,
            json_len,
            outline,
            parameters: file.parameters,
            constants: file.constants,
            config: file.config,
            loss,
            logits,
        })
    }

    /// Checks that this is the graph of a run, and takes the run's estimates. Another release may have made them.
    ///
    /// # Errors
    /// The run describes another graph.
    pub fn of_run(mut self, stated: &Outline) -> Result<Self, GraphError> {
        self.outline.flops_per_token = stated.flops_per_token;
        self.outline.working_bytes = stated.working_bytes;
        self.outline.has_choices = stated.has_choices;
        match self.outline == *stated {
            true => Ok(self),
            false => Err(GraphError("it is not the graph that the run describes".to_owned())),
        }
    }

    pub fn outline(&self) -> &Outline {
        &self.outline
    }

    /// Returns the file that peers exchange.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn json(&self) -> &[u8] {
        &self.bytes[8..][..self.json_len]
    }

    /// Returns the trained tensors, in the order of the flat vector.
    pub fn parameters(&self) -> &[Parameter] {
        &self.parameters
    }

    /// Returns each buffer and frozen parameter with its bytes.
    pub fn constants(&self) -> impl Iterator<Item = (&Constant, &[u8])> {
        self.constants
            .iter()
            .scan(&self.bytes[8 + self.json_len..], |rest, one| {
                let own;
                (own, *rest) = rest.split_at(one.bytes());
                Some((one, own))
            })
    }

    /// Returns the text of the module's `config.json`, if it is a model of transformers. The text is not checked.
    pub fn config(&self) -> Option<&str> {
        self.config.as_deref()
    }
}
