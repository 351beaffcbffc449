//! A graph that has passed every check, and the file in which peers exchange it.

use super::cost::Cost;
use super::format::{Adapters, Constant, File, GraphError, Group, Parameter, elements};
use super::outline::Outline;
use super::program::Program;
use super::segments::{Footprint, Segments};
use crate::config::{LoraConfig, Precision};
use crate::placement::Placement;

/// A checked graph with its constants.
pub struct Graph {
    bytes: Vec<u8>,
    json_len: usize,
    outline: Outline,
    parameters: Vec<Parameter>,
    constants: Vec<Constant>,
    config: Option<String>,
    format: u32,
    adapters: Option<Adapters>,
    /// Takes `inputs`, `targets` and `noise` of a [`Batch`], and returns the mean loss.
    pub(super) loss: Program,
    /// Takes tokens `[1, seq_len]`, and returns `[1, seq_len, vocab]`.
    pub(super) logits: Program,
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
        // A CPU holds widened constants in fp32, which doubles their bytes.
        let widened: usize = file
            .constants
            .iter()
            .filter(|one| one.widened)
            .map(Constant::bytes)
            .sum();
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
            working_bytes: training
                .working_bytes(&file.parameters)
                .max(writing.peak_bytes())
                .saturating_add(widened as u64),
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
            format: file.format,
            adapters: file.adapters,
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

    /// Whether libtorch has deterministic kernels for all operations of this graph on a GPU.
    pub(super) fn can_be_deterministic(&self) -> bool {
        let mut nodes = self.loss.nodes.iter().chain(&self.logits.nodes);
        !nodes.any(|node| ["histc", "nll_loss_nd"].contains(&node.op.name))
    }

    pub fn outline(&self) -> &Outline {
        &self.outline
    }

    /// Returns the segments in which the loss is computed with this placement.
    pub(crate) fn segments(&self, precision: Precision, placement: &Placement) -> Segments {
        let footprint = Footprint::new(&self.loss, precision == Precision::Bf16, placement.is_streamed());
        match placement.recomputes() {
            true => footprint.smallest(),
            false => footprint.whole(),
        }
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

    /// Returns whether Murmur has captured this graph by itself, from the folder of a published model.
    pub fn is_published(&self) -> bool {
        self.format >= 2
    }

    /// Returns the size of the adapters, if the graph marks its parameters as such.
    pub fn lora(&self) -> Option<LoraConfig> {
        self.adapters.as_ref().map(|adapters| adapters.lora)
    }

    pub(crate) fn adapters(&self) -> Option<&Adapters> {
        self.adapters.as_ref()
    }

    /// Returns the number of the model's weights, trained or frozen, without marked adapters.
    pub fn weight_count(&self) -> usize {
        let frozen = self
            .constants
            .iter()
            .filter(|one| one.saved)
            .map(|one| elements(&one.shape));
        frozen.sum::<usize>() + self.adapters.as_ref().map_or(self.outline.param_count(), |_| 0)
    }

    /// Returns the text of the module's `config.json`, if it is a model of transformers. The text is not checked.
    pub fn config(&self) -> Option<&str> {
        self.config.as_deref()
    }
}
