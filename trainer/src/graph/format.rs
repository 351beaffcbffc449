//! The JSON of a graph, format 1. A node looks like this:
//!
//! ```json
//! {"op": "linear", "args": {"input": {"v": 7}, "weight": {"p": 3}}, "out": [[2, 64, 192]]}
//! ```
//!
//! `p` is the index of a parameter, `c` that of a constant, and `v` counts a program's inputs and then the results of its
//! nodes. `out` declares the shapes of the results. `{"float": "-inf"}` is a number that JSON lacks.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use tch::Kind;

/// Most bytes of JSON. A dense model of 80 blocks takes about 2 MB.
pub const MAX_JSON: usize = 32 << 20;
const FORMAT: u32 = 1;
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
    #[serde(rename = "format")]
    _format: u32,
    pub micro_batch: u16,
    pub seq_len: u32,
    pub parameters: Vec<Parameter>,
    pub constants: Vec<Constant>,
    pub loss: Listing,
    pub logits: Listing,
    pub config: Option<String>,
}

/// Decides how the inner optimizer treats a parameter; see [`crate::optimizer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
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
#[non_exhaustive]
pub struct Parameter {
    pub name: String,
    pub shape: Vec<i64>,
    pub group: Group,
}

/// A tensor that training does not change.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Constant {
    pub name: String,
    pub shape: Vec<i64>,
    /// The type, as safetensors files name it.
    pub dtype: String,
    /// Whether the module's `state_dict` has the tensor.
    pub saved: bool,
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
        if format != FORMAT {
            let why = format!("the graph has format {format}, and this program reads format {FORMAT}; update Murmur");
            return Err(GraphError(why));
        }
        let file: Self = serde_json::from_slice(json).map_err(malformed)?;
        file.check_tensors().map_err(GraphError)?;
        Ok(file)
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
