//! Reads and writes the folder of a captured model. An export is such a folder too, so a run can continue it.
//!
//! | file | contents |
//! |---|---|
//! | `graph.json` | the [graph](crate::graph) |
//! | `model.safetensors` | the module's `state_dict`, with each tied tensor once |
//! | `constants.safetensors` | the other tensors that the graph uses |
//! | `config.json` | in exports, if the module is a model of transformers |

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
use crate::cpu::host_vec;
use crate::graph::{Graph, GraphError, MAX_JSON};
use crate::model::Layout;

const GRAPH: &str = "graph.json";
const SAVED: &str = "model.safetensors";
const CONSTANTS: &str = "constants.safetensors";

/// Why the folder of a captured model cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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
    let params = Tensors::with(&folder.join(SAVED), |saved| {
        let (dtypes, mut params) = ([Dtype::F32, Dtype::Bf16, Dtype::F16], Vec::new());
        for one in graph.parameters() {
            let (at, bytes) = saved.get(&one.name, &one.shape, &dtypes.map(|dtype| dtype.names().0))?;
            params.extend(host_vec(&Tensor::from_data_size(bytes, &one.shape, dtypes[at].kind())));
        }
        Ok::<_, ImportError>(params)
    })?;
    check_finite(&Layout::of_graph(graph), &params).map_err(ImportError::from)?;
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
    let config = graph.config().and_then(harmless_config);
    let texts = files.iter().map(|(name, text)| (name.as_str(), text.as_bytes()));
    let config = config.iter().map(|text| ("config.json", text.as_bytes()));
    for (name, bytes) in texts.chain(config).chain([(GRAPH, graph.json())]) {
        write_beside(folder, name, bytes)?;
    }
    let constants = |saved: bool| {
        let own = graph.constants().filter(move |(one, _)| one.saved == saved);
        own.map(|(one, bytes)| Written::new(&one.name, &one.shape, &one.dtype, bytes))
    };
    let trained = graph
        .parameters()
        .iter()
        .zip(&layout.entries)
        .map(|(one, entry)| Written {
            name: &one.name,
            shape: &one.shape,
            contents: Contents::Floats(&params[entry.offset..][..entry.len], dtype),
        });
    write_tensors(&folder.join(CONSTANTS), &constants(false).collect::<Vec<_>>())?;
    Ok(write_tensors(
        &folder.join(SAVED),
        &trained.chain(constants(true)).collect::<Vec<_>>(),
    )?)
}

/// Removes from a stranger's `config.json` the keys with which transformers would load code.
pub(super) fn harmless_config(text: &str) -> Option<String> {
    fn clean(value: &mut Value) {
        let loads_code = [
            "auto_map",
            "custom_",
            "implementation",
            "kernel",
            "quantization_config",
            "transformers_weights",
        ];
        // Sizes such as `conv_kernel` are numbers.
        let is_harmless = |key: &str, value: &Value| {
            !key.starts_with('_') && (value.is_number() || !loads_code.iter().any(|word| key.contains(word)))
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
