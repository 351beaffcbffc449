//! Reads and writes the folder of a captured model. An export is such a folder too, so a run can continue it.
//!
//! | file | contents |
//! |---|---|
//! | `graph.json` | the [graph](crate::graph) |
//! | `model.safetensors` | the module's `state_dict`, with each tied tensor once |
//! | `constants.safetensors` | the other tensors that the graph uses, and marked adapters |
//! | `config.json` | in exports, if the module is a model of transformers |
//!
//! An export has its adapters merged into the weights. It also has the published model's [other files](is_companion).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Read, Write};
use std::path::Path;

use ::safetensors::SafeTensors;
use memmap2::Mmap;
use serde_json::{Value, json};
use tch::Tensor;

use super::safetensors::ExportError;
use super::tensors::{ImportError, open_weights, read_error, unexpected};
use super::{Dtype, check_finite, file_error, for_each_piece, write_beside};
use crate::graph::{Adapters, Graph, GraphError, MAX_JSON};
use crate::model::{Entry, Layout};
use crate::transfer::host_vec;

const GRAPH: &str = "graph.json";
const SAVED: &str = "model.safetensors";
const CONSTANTS: &str = "constants.safetensors";
/// The beginning of the names of constants that hold files.
const FILES: &str = "files/";

/// Why the folder of a captured model cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum CapturedError {
    #[error("{GRAPH}: {0}")]
    Graph(#[from] GraphError),
    #[error(transparent)]
    File(#[from] ImportError),
}

/// Returns whether `path` is the folder of a captured model.
pub fn is_captured(path: &Path) -> bool {
    path.join(GRAPH).is_file()
}

/// Returns whether a file in a published model's folder travels with its graph into exports. A stranger may have made the
/// graph, so no such file can hold code, or lead to other weights.
pub fn is_companion(name: &str) -> bool {
    let is_legal =
        ["LICENSE", "LICENCE", "NOTICE", "USE_POLICY"].contains(&name.trim_end_matches(".md").trim_end_matches(".txt"));
    let is_settings = [
        "processor_config.json",
        "preprocessor_config.json",
        "video_preprocessor_config.json",
    ]
    .contains(&name);
    let is_for_text = ["chat_template.json", "vocab.json", "merges.txt", "tokenizer.model"].contains(&name);
    is_legal || is_settings || is_for_text
}

/// A safetensors file of a folder.
struct Tensors<'a> {
    path: &'a Path,
    tensors: SafeTensors<'a>,
}

impl Tensors<'_> {
    /// Runs `read` on the file at `path`.
    fn with<R, E: From<ImportError>>(path: &Path, read: impl FnOnce(&Tensors<'_>) -> Result<R, E>) -> Result<R, E> {
        // SAFETY: the map is only read. If another program shortens the user's file meanwhile, this process ends.
        let bytes = unsafe { Mmap::map(&open_weights(path)?) }.map_err(read_error(path))?;
        let damaged = |error| unexpected(path, "the file", format!("damaged ({error})"), "safetensors");
        let tensors = SafeTensors::deserialize(&bytes).map_err(damaged)?;
        read(&Tensors { path, tensors })
    }

    /// Returns the type and the bytes of a tensor that has this shape, and one of these types.
    fn get(&self, name: &str, shape: &[i64], dtypes: &[&str]) -> Result<(usize, &[u8]), ImportError> {
        let expected = format!("{} of the shape {shape:?}, as {GRAPH} says", dtypes[0]);
        let refuse = |found: String| unexpected(self.path, format!("tensor {name}"), found, expected.clone());
        let view = self.tensors.tensor(name).map_err(|_| refuse("absent".to_owned()))?;
        let (dtype, has_shape) = (
            view.dtype().to_string(),
            view.shape().iter().map(|size| *size as i64).eq(shape.iter().copied()),
        );
        match dtypes.iter().position(|one| *one == dtype).filter(|_| has_shape) {
            Some(at) => Ok((at, view.data())),
            None => Err(refuse(format!("{dtype} of the shape {:?}", view.shape()))),
        }
    }
}

/// Reads and checks the graph in a folder, with its constants.
pub fn import_graph(folder: &Path) -> Result<Graph, CapturedError> {
    let (path, mut json) = (folder.join(GRAPH), Vec::new());
    let read = File::open(&path).and_then(|file| file.take(MAX_JSON as u64 + 4).read_to_end(&mut json));
    read.map_err(read_error(&path))?;
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&json);
    Tensors::with(&folder.join(SAVED), |saved| {
        Tensors::with(&folder.join(CONSTANTS), |others| {
            Graph::from_json(json, |one, bytes| {
                let file = if one.saved { saved } else { others };
                bytes.extend_from_slice(file.get(&one.name, &one.shape, &[&one.dtype])?.1);
                Ok(())
            })
        })
    })
}

/// Reads the parameters of a graph from its folder.
pub fn import_parameters(folder: &Path, graph: &Graph) -> Result<Vec<f32>, CapturedError> {
    let file = graph.adapters().map_or(SAVED, |_| CONSTANTS);
    let params = Tensors::with(&folder.join(file), |saved| {
        let (dtypes, mut params) = ([Dtype::F32, Dtype::Bf16, Dtype::F16], Vec::new());
        for one in graph.parameters() {
            let (at, bytes) = saved.get(&one.name, &one.shape, &dtypes.map(|dtype| dtype.names().0))?;
            params.extend(host_vec(&Tensor::from_data_size(bytes, &one.shape, dtypes[at].kind())));
        }
        Ok::<_, ImportError>(params)
    })?;
    check_finite(&Layout::of_graph(graph), 0, &params).map_err(ImportError::from)?;
    Ok(params)
}

/// Writes a graph with its parameters, rounded to `dtype`, and the `files` of its vocabulary into `folder`.
pub fn export_graph(
    dtype: Dtype,
    folder: &Path,
    graph: &Graph,
    params: &[f32],
    files: &BTreeMap<String, String>,
) -> Result<(), ExportError> {
    let layout = Layout::of_graph(graph);
    let (expected, found) = (layout.total, params.len());
    if expected != found {
        return Err(ExportError::Length { expected, found });
    }
    std::fs::create_dir_all(folder).map_err(file_error(folder))?;
    write_companions(folder, graph)?;
    // A graph widens only bf16.
    let dtype = if graph.adapters().is_some() && dtype == Dtype::F16 {
        Dtype::F32
    } else {
        dtype
    };
    let merged = graph
        .adapters()
        .map(|adapters| merged(graph, adapters, params))
        .unwrap_or_default();
    let (config, json) = (
        graph.config().and_then(harmless_config),
        with_types(graph, &merged, dtype),
    );
    let texts = files.iter().map(|(name, text)| (name.as_str(), text.as_bytes()));
    let config = config.iter().map(|text| ("config.json", text.as_bytes()));
    for (name, bytes) in texts.chain(config).chain([(GRAPH, &json[..])]) {
        write_beside(folder, name, bytes)?;
    }
    let (mut saved, mut others) = (Vec::new(), Vec::new());
    let mut unapplied = Vec::new();
    match graph.adapters() {
        None => saved = trained(graph, params, dtype),
        Some(_) => {
            // The weights have the adapters in them, so each `B` becomes zero.
            unapplied.extend_from_slice(params);
            for entry in layout.entries.iter().skip(1).step_by(2) {
                unapplied[entry.offset..][..entry.len].fill(0.0);
            }
            others = trained(graph, &unapplied, Dtype::F32);
        }
    }
    for (at, (one, bytes)) in graph.constants().enumerate() {
        let mut written = Written::new(&one.name, &one.shape, &one.dtype, bytes);
        if let Some(values) = merged.get(&at) {
            written.contents = Contents::Floats(values, dtype);
        }
        if one.saved { &mut saved } else { &mut others }.push(written);
    }
    write_tensors(&folder.join(CONSTANTS), &others)?;
    Ok(write_tensors(&folder.join(SAVED), &saved)?)
}

/// Returns the graph's parameters under their names. `params` must have the graph's length.
pub(super) fn trained<'a>(graph: &'a Graph, params: &'a [f32], dtype: Dtype) -> Vec<Written<'a>> {
    let all = graph.parameters().iter().zip(Layout::of_graph(graph).entries);
    let written = all.map(|(one, entry)| Written {
        name: &one.name,
        shape: &one.shape,
        contents: Contents::Floats(&params[entry.offset..][..entry.len], dtype),
    });
    written.collect()
}

fn write_companions(folder: &Path, graph: &Graph) -> Result<(), super::CheckpointError> {
    for (one, bytes) in graph.constants().filter(|_| graph.is_published()) {
        match one.name.strip_prefix(FILES).filter(|name| is_companion(name)) {
            Some(name) if name.ends_with("config.json") => {
                let text = harmless_config(&String::from_utf8_lossy(bytes));
                text.map_or(Ok(()), |text| write_beside(folder, name, text.as_bytes()))?;
            }
            Some(name) => write_beside(folder, name, bytes)?,
            None => {}
        }
    }
    Ok(())
}

/// Returns each adapted weight with its adapter added, by the index of its constant.
fn merged(graph: &Graph, adapters: &Adapters, params: &[f32]) -> BTreeMap<usize, Vec<f32>> {
    let (layout, constants) = (Layout::of_graph(graph), Vec::from_iter(graph.constants()));
    let merge = |(pair, at): (&[Entry; 2], &usize)| {
        let factor =
            |entry: &Entry| Tensor::from_slice(&params[entry.offset..][..entry.len]).view([entry.shape[0] as i64, -1]);
        let change = factor(&pair[1]).matmul(&factor(&pair[0])) * adapters.lora.scale();
        let (one, bytes) = constants[*at];
        let stored = if one.widened { Dtype::Bf16 } else { Dtype::F32 };
        let weight = Tensor::from_data_size(bytes, &one.shape, stored.kind());
        let sum = weight + if adapters.transposed { change.tr() } else { change };
        (*at, host_vec(&sum.contiguous()))
    };
    layout
        .entries
        .as_chunks()
        .0
        .iter()
        .zip(&adapters.weights)
        .map(merge)
        .collect()
}

/// Returns the graph's JSON, in which the `merged` constants have this type.
fn with_types(graph: &Graph, merged: &BTreeMap<usize, Vec<f32>>, dtype: Dtype) -> Vec<u8> {
    let parsed = (!merged.is_empty()).then(|| serde_json::from_slice::<Value>(graph.json()).ok());
    let Some(mut json) = parsed.flatten() else {
        return graph.json().to_vec();
    };
    for at in merged.keys() {
        if let Some(Value::Object(keys)) = json.pointer_mut(&format!("/constants/{at}")) {
            keys.insert("dtype".to_owned(), json!(dtype.names().0));
            keys.insert("widened".to_owned(), json!(dtype == Dtype::Bf16));
        }
    }
    json.to_string().into_bytes()
}

/// Removes from a stranger's `config.json` the keys with which transformers would load code.
pub(super) fn harmless_config(text: &str) -> Option<String> {
    fn clean(value: &mut Value) {
        let loads_code = [
            "audio_tokenizer",
            "auto_map",
            "custom_",
            "implementation",
            "kernel",
            "name_or_path",
            "quantization_config",
            "transformers_weights",
        ];
        // Sizes such as `conv_kernel` are numbers.
        let is_harmless = |key: &str, value: &Value| {
            // transformers writes an infinite number as `{"__float__": "Infinity"}`.
            (!key.starts_with('_') || key == "__float__")
                && (value.is_number() || !loads_code.iter().any(|word| key.contains(word)))
        };
        match value {
            Value::Object(keys) => {
                keys.retain(|key, value| is_harmless(key, value));
                keys.values_mut().for_each(clean);
            }
            Value::Array(items) => items.iter_mut().for_each(clean),
            _ => {}
        }
    }
    let mut config = serde_json::from_str(text).ok().filter(Value::is_object)?;
    clean(&mut config);
    Some(format!("{config:#}\n"))
}

/// A tensor for [`write_tensors`].
pub struct Written<'a> {
    name: &'a str,
    shape: &'a [i64],
    contents: Contents<'a>,
}

enum Contents<'a> {
    Bytes(&'a [u8], &'a str),
    Floats(&'a [f32], Dtype),
}

impl<'a> Written<'a> {
    /// `dtype` is a name such as `F32` or `I64`.
    pub fn new<T: bytemuck::Pod>(name: &'a str, shape: &'a [i64], dtype: &'a str, values: &'a [T]) -> Self {
        let contents = Contents::Bytes(bytemuck::cast_slice(values), dtype);
        Self { name, shape, contents }
    }
}

/// Writes a safetensors file with tensors of any names and types.
pub fn write_tensors(path: &Path, tensors: &[Written<'_>]) -> Result<(), super::CheckpointError> {
    let (mut header, mut end) = (json!({"__metadata__": {"format": "pt"}}), 0);
    for one in tensors {
        let (dtype, len) = match one.contents {
            Contents::Bytes(bytes, dtype) => (dtype, bytes.len()),
            Contents::Floats(values, dtype) => (dtype.names().0, values.len() * dtype.kind().elt_size_in_bytes()),
        };
        header[one.name] = json!({"dtype": dtype, "shape": one.shape, "data_offsets": [end, end + len]});
        end += len;
    }
    let mut header = header.to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    let write = || {
        let mut file = BufWriter::new(File::create(path)?);
        file.write_all(&[&(header.len() as u64).to_le_bytes()[..], &header].concat())?;
        tensors.iter().try_for_each(|one| match one.contents {
            Contents::Bytes(bytes, _) => file.write_all(bytes),
            Contents::Floats(values, dtype) => for_each_piece(values, dtype, |bytes| file.write_all(bytes)),
        })?;
        file.into_inner()?.sync_all()
    };
    write().map_err(file_error(path))
}
