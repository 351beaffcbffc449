//! The JSON of a graph. A node looks like this:
//!
//! ```json
//! {"op": "linear", "args": {"input": {"v": 7}, "weight": {"p": 3}}, "out": [[2, 64, 192]]}
//! ```
//!
//! `p` is the index of a parameter, `c` that of a constant, and `v` counts a program's inputs and then the results of its
//! nodes. `out` declares the shapes of the results. `{"float": "-inf"}` is a number that JSON lacks.
//!
//! Format 2 is that of a published model which Murmur has captured by itself. It adds [`Adapters`] and widened constants, and
//! keeps the model's other files as constants named `files/NAME`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use tch::Kind;

use crate::config::LoraConfig;

/// Most bytes of JSON. A dense model of 80 blocks takes about 2 MB.
pub const MAX_JSON: usize = 32 << 20;
const FORMATS: std::ops::RangeInclusive<u32> = 1..=2;
pub(super) const MAX_AXES: usize = 16;
const MAX_ELEMENTS: i64 = 1 << 40;
const MAX_NAME: usize = 256;
const MAX_CONFIG: usize = 1 << 20;

/// Why a graph is refused. If a node is at fault, the text begins with its place, such as `loss, node 12`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct GraphError(pub(super) String);

/// Each type by its names in arguments and in safetensors files, with libtorch's number for it.
pub(super) const DTYPES: [(&str, &str, i64, Kind); 10] = [
    ("uint8", "U8", 0, Kind::Uint8),
    ("int8", "I8", 1, Kind::Int8),
    ("int16", "I16", 2, Kind::Int16),
    ("int32", "I32", 3, Kind::Int),
    ("int64", "I64", 4, Kind::Int64),
    ("float16", "F16", 5, Kind::Half),
    ("float32", "F32", 6, Kind::Float),
    ("float64", "F64", 7, Kind::Double),
    ("bool", "BOOL", 11, Kind::Bool),
    ("bfloat16", "BF16", 15, Kind::BFloat16),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub format: u32,
    pub micro_batch: u16,
    pub seq_len: u32,
    pub parameters: Vec<Parameter>,
    pub constants: Vec<Constant>,
    pub loss: Listing,
    pub logits: Listing,
    pub config: Option<String>,
    pub adapters: Option<Adapters>,
}

/// Says that all parameters are adapters ([LoRA](crate::model)). They come in pairs of `A` and `B`, with the names that
/// PEFT gives them. The programs apply them, so only learning rates and exports need this.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Adapters {
    pub lora: LoraConfig,
    /// For each pair, the index of the constant that it adapts.
    pub weights: Vec<usize>,
    /// Whether those constants are stored as inputs by outputs.
    pub transposed: bool,
}

/// Decides how the inner optimizer treats a parameter; see [`crate::optimizer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Group {
    /// Tables of tokens and positions, and the output head.
    Embedding,
    /// Norms, biases, and all else.
    Vector,
    /// Weights of products. Muon takes the last two axes as a matrix, so it treats each expert by itself.
    Matrix,
}

/// A trained tensor of `f32`, under its name in the module.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parameter {
    pub name: String,
    pub shape: Vec<i64>,
    pub group: Group,
}

/// A tensor that training does not change.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constant {
    pub name: String,
    pub shape: Vec<i64>,
    /// The type, as safetensors files name it.
    pub dtype: String,
    /// Whether the module's `state_dict` has the tensor.
    pub saved: bool,
    /// Whether programs get the tensor in fp32, although it is stored in bf16.
    #[serde(default)]
    pub(crate) widened: bool,
}

impl Constant {
    pub(super) fn kind(&self) -> Option<Kind> {
        DTYPES.iter().find(|one| one.1 == self.dtype).map(|one| one.3)
    }

    pub(super) fn bytes(&self) -> usize {
        elements(&self.shape) * self.kind().map_or(0, Kind::elt_size_in_bytes)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Listing {
    pub nodes: Vec<Line>,
    pub output: Tagged,
    /// In the loss, the first vectors that stand for the tokens. [Sketches](crate::sketch) take their gradient.
    pub embedded: Option<Tagged>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Line {
    pub op: String,
    pub args: BTreeMap<String, Given>,
    pub out: Vec<Vec<i64>>,
    #[serde(default)]
    pub no_grad: bool,
    /// Whether the node keeps its types in a run with bf16.
    #[serde(default)]
    pub fp32: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Given {
    List(Vec<Option<Item>>),
    One(Item),
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Item {
    Bool(bool),
    Int(i64),
    Float(f64),
    Tagged(Tagged),
    Text(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Tagged {
    P(usize),
    C(usize),
    V(usize),
    Float(String),
}

impl File {
    /// Parses a graph, and checks all but its nodes.
    pub(super) fn parse(json: &[u8]) -> Result<Self, GraphError> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }
        if json.len() > MAX_JSON {
            let why = format!("the graph has {} bytes, expected at most {MAX_JSON}", json.len());
            return Err(GraphError(format!(
                "{why}. Replace loops over tokens by operations on tensors"
            )));
        }
        let malformed =
            |error: serde_json::Error| GraphError(format!("this is no graph: {}", shown(&error.to_string())));
        let Version { format } = serde_json::from_slice(json).map_err(malformed)?;
        if !FORMATS.contains(&format) {
            let why = format!("the graph has format {format}, and this program reads formats 1 and 2; update Murmur");
            return Err(GraphError(why));
        }
        let file: Self = serde_json::from_slice(json).map_err(malformed)?;
        file.check_tensors()
            .and_then(|()| file.check_format_2())
            .map_err(GraphError)?;
        Ok(file)
    }

    fn check_format_2(&self) -> Result<(), String> {
        let mut widened = self.constants.iter().filter(|one| one.widened).peekable();
        if self.format == 1 && (self.adapters.is_some() || widened.peek().is_some()) {
            return Err("a graph of format 1 has neither adapters nor widened constants".to_owned());
        }
        if let Some(one) = widened.find(|one| one.dtype != "BF16") {
            return Err(format!("{} is widened, but not stored in bf16", one.name));
        }
        let Some(adapters) = &self.adapters else { return Ok(()) };
        adapters.lora.check_bounds().map_err(|error| error.to_string())?;
        let fits = |([a, b], at): (&[Parameter; 2], &usize)| {
            let Some(weight) = self
                .constants
                .get(*at)
                .filter(|one| one.saved && (one.widened || one.dtype == "F32"))
            else {
                return false;
            };
            let (rank, mut shape) = (adapters.lora.rank as i64, weight.shape.clone());
            if adapters.transposed {
                shape.reverse();
            }
            matches!(shape[..], [rows, columns] if a.shape == [rank, columns] && b.shape == [rows, rank])
        };
        let is_paired = self.parameters.len() == 2 * BTreeSet::from_iter(&adapters.weights).len();
        let mut pairs = self.parameters.as_chunks().0.iter().zip(&adapters.weights);
        match is_paired && self.parameters.len() == 2 * adapters.weights.len() && pairs.all(fits) {
            true => Ok(()),
            false => Err("the adapters do not fit the weights that they name".to_owned()),
        }
    }

    fn check_tensors(&self) -> Result<(), String> {
        if self.micro_batch == 0 || !(2..=1 << 20).contains(&self.seq_len) {
            return Err("expected a micro_batch of at least 1, and a seq_len of 2 to 2^20".to_owned());
        }
        if self.config.as_ref().is_some_and(|config| config.len() > MAX_CONFIG) {
            return Err(format!("the config has more than {MAX_CONFIG} bytes"));
        }
        let parameters = self.parameters.iter().map(|one| (&one.name, &one.shape));
        let mut names = BTreeSet::from(["", "__metadata__"]);
        for (name, shape) in parameters.chain(self.constants.iter().map(|one| (&one.name, &one.shape))) {
            if name.len() > MAX_NAME || *name != shown(name) || !names.insert(name) {
                return Err(format!(
                    "the name \"{}\" is repeated, too long or not printable",
                    shown(name)
                ));
            }
            check_shape(shape).map_err(|why| format!("{name} has {why}"))?;
        }
        if let Some(one) = self.constants.iter().find(|one| one.kind().is_none()) {
            return Err(format!("{} has the unknown type {}", one.name, shown(&one.dtype)));
        }
        if let Some(one) = self.parameters.iter().find(|one| elements(&one.shape) == 0) {
            return Err(format!("the parameter {} is empty. Remove it, or freeze it", one.name));
        }
        let mut matrices = self
            .parameters
            .iter()
            .filter(|one| one.group == Group::Matrix)
            .peekable();
        if matrices.peek().is_none() {
            return Err("no trained parameter is in the group matrix. The model needs a layer such as nn.Linear besides its head".to_owned());
        }
        if let Some(one) = matrices.find(|one| one.shape.len() < 2) {
            return Err(format!(
                "{} has fewer than two axes, so it cannot be in the group matrix",
                one.name
            ));
        }
        match self.parameters.is_sorted_by_key(|one| one.group) {
            true => Ok(()),
            false => Err("the parameters are not in the order of their groups".to_owned()),
        }
    }
}

/// Checks that no product of some of the sizes can overflow.
pub(super) fn check_shape(shape: &[i64]) -> Result<(), String> {
    let grown = |count: i64, size: &i64| count.checked_mul(*size.max(&1)).filter(|_| *size >= 0);
    match shape.iter().try_fold(1, grown) {
        Some(..=MAX_ELEMENTS) if shape.len() <= MAX_AXES => Ok(()),
        _ => Err(format!(
            "a negative size, more than {MAX_AXES} axes, or more than 2^40 elements"
        )),
    }
}

/// Returns the number of elements of a checked shape.
pub(super) fn elements(shape: &[i64]) -> usize {
    shape.iter().product::<i64>() as usize
}

/// Returns a stranger's text for a message: short, and without characters that a terminal would obey.
pub(super) fn shown(text: &str) -> String {
    let is_plain = |letter: &char| letter.is_alphanumeric() || letter.is_ascii_graphic() || *letter == ' ';
    let letters = text.chars().take(400);
    letters
        .map(|letter| if is_plain(&letter) { letter } else { '?' })
        .collect()
}
