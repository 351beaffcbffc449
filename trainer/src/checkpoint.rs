//! Writes and reads snapshots: files that each hold a model. The hash of such a file, the model root, identifies the
//! model.
//!
//! A snapshot is a safetensors file. Layout and parameters alone determine its bytes:
//!
//! ```text
//! header length: u64 little-endian
//! header: {"NAME":{"dtype":"F32","shape":[R,C],"data_offsets":[A,B]},...}
//!         keys in layout order, no white space, padded with spaces to a multiple of 8
//! data: the flat parameters, f32 little-endian, in the same order
//! ```
//!
//! The **model root** is the BLAKE3 hash of these bytes. The record of a round, on which all peers agree, names it. A
//! peer fetches a snapshot by this hash and checks the bytes against it, so any peer can serve them. Reading accepts
//! only the canonical header, the exact length and finite values, so each model has one file.
//!
//! The submodules import and export models as Hugging Face folders and GGUF files.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use tch::{Kind, Tensor};

use crate::hashing::hash_parts;
use crate::model::{Entry, Layout};
use crate::transfer::host_vec;

pub mod adapters;
pub mod gguf;
pub mod gguf_splits;
mod gguf_vocabulary;
pub mod gguf_writer;
mod graph;
mod hf_config;
mod import;
mod origin;
mod safetensors;
pub mod sample;
mod stored;
mod tensors;

pub use gguf_vocabulary::gguf_vocabulary;
pub use graph::is_companion;
pub use graph::{CapturedError, Written, export_graph, import_graph, import_parameters, is_captured, write_tensors};
pub use hf_config::{HfConfigError, hf_config, read_hf_config};
pub use import::import_weights;
pub use import::{Imported, import, import_folder, import_gguf, model_config};
pub use origin::Origin;
pub use safetensors::{ExportError, export_hf, export_hf_as, export_peft};
pub use stored::StoredModel;
pub use tensors::ImportError;

/// Why a snapshot could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("a snapshot of this model has {expected} bytes, found {found}")]
    Length { expected: u64, found: u64 },
    /// The header belongs to another model or is not canonical.
    #[error(
        "the header differs from this model's canonical one at byte {at}: expected {expected:#04x}, found {found:#04x}"
    )]
    Header {
        /// The first byte that differs.
        at: usize,
        expected: u8,
        found: u8,
    },
    /// A parameter is infinite or not a number.
    #[error("parameter {index} of {tensor} is {found}, expected a finite number")]
    NonFinite {
        tensor: String,
        index: usize,
        /// The value found.
        found: f32,
    },
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: std::io::Error },
}

/// Adds the path to an error of the file system.
fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> CheckpointError + '_ {
    move |source| CheckpointError::Io {
        path: path.to_owned(),
        source,
    }
}

/// The type of the numbers in a safetensors file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dtype {
    F32,
    F16,
    Bf16,
}

impl Dtype {
    fn kind(self) -> Kind {
        match self {
            Self::F32 => Kind::Float,
            Self::F16 => Kind::Half,
            Self::Bf16 => Kind::BFloat16,
        }
    }

    /// Returns the name in the header of a file, and the name in `config.json`.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::F32 => ("F32", "float32"),
            Self::F16 => ("F16", "float16"),
            Self::Bf16 => ("BF16", "bfloat16"),
        }
    }

    /// Returns whether this type holds all `values` exactly.
    fn holds(self, values: &[f32]) -> bool {
        host_vec(&Tensor::from_slice(values).to_kind(self.kind())) == values
    }
}

/// Returns the bytes of a snapshot before its data: the header's length, then the header.
fn snapshot_header(layout: &Layout) -> Vec<u8> {
    header(&layout.entries, "", Dtype::F32)
}

/// Returns the start of a safetensors file with these tensors: the header's length, then the header. `metadata` is JSON
/// for the start of the header; it is empty in snapshots.
fn header(entries: &[Entry], metadata: &str, dtype: Dtype) -> Vec<u8> {
    let mut fields: Vec<String> = Vec::with_capacity(entries.len() + 1);
    if !metadata.is_empty() {
        fields.push(format!("\"__metadata__\":{metadata}"));
    }
    let (width, (dtype, _)) = (dtype.kind().elt_size_in_bytes(), dtype.names());
    // Names need no escapes: they consist of letters, digits, dots and underscores.
    fields.extend(entries.iter().map(|entry| {
        let shape: Vec<String> = entry.shape.iter().map(usize::to_string).collect();
        let (start, end) = (width * entry.offset, width * (entry.offset + entry.len));
        let (name, shape) = (&entry.name, shape.join(","));
        format!("\"{name}\":{{\"dtype\":\"{dtype}\",\"shape\":[{shape}],\"data_offsets\":[{start},{end}]}}")
    }));
    let mut json = format!("{{{}}}", fields.join(",")).into_bytes();
    json.resize(json.len().next_multiple_of(8), b' ');
    let mut bytes = (json.len() as u64).to_le_bytes().to_vec();
    bytes.append(&mut json);
    bytes
}

/// Returns the length in bytes of a snapshot with this layout.
pub fn snapshot_len(layout: &Layout) -> u64 {
    snapshot_header(layout).len() as u64 + 4 * layout.total as u64
}

/// Passes the little-endian bytes of `values` to `sink`. For other types than `F32` it rounds the values to the
/// nearest, in small pieces, which avoids a large copy.
fn for_each_piece<E>(values: &[f32], dtype: Dtype, mut sink: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
    if dtype == Dtype::F32 {
        return sink(bytemuck::cast_slice(values));
    }
    let mut buffer = vec![0_u8; 64 * 1024];
    for piece in values.chunks(buffer.len() / 4) {
        let bytes = &mut buffer[..dtype.kind().elt_size_in_bytes() * piece.len()];
        Tensor::from_slice(piece)
            .to_kind(dtype.kind())
            .copy_data_u8(bytes, piece.len());
        sink(bytes)?;
    }
    Ok(())
}

/// Returns the bytes of a snapshot. `params` has the layout's order and length.
pub fn to_safetensors(layout: &Layout, params: &[f32]) -> Vec<u8> {
    debug_assert_eq!(params.len(), layout.total);
    [&snapshot_header(layout)[..], bytemuck::cast_slice(params)].concat()
}

/// Reads the parameters from the bytes of a snapshot.
pub fn from_safetensors(layout: &Layout, mut bytes: &[u8]) -> Result<Vec<f32>, CheckpointError> {
    read_snapshot(layout, bytes.len() as u64, |buffer| {
        let next;
        (next, bytes) = bytes.split_at(buffer.len());
        buffer.copy_from_slice(next);
        Ok(())
    })
}

/// Reads a snapshot of `len` bytes directly into the vector of parameters. `fill` fills a buffer with the next bytes.
fn read_snapshot(
    layout: &Layout,
    len: u64,
    mut fill: impl FnMut(&mut [u8]) -> Result<(), CheckpointError>,
) -> Result<Vec<f32>, CheckpointError> {
    let (header, expected) = (snapshot_header(layout), snapshot_len(layout));
    if len != expected {
        return Err(CheckpointError::Length { expected, found: len });
    }
    let mut found = vec![0; header.len()];
    fill(&mut found)?;
    if let Some(at) = (0..header.len()).find(|&i| found[i] != header[i]) {
        return Err(CheckpointError::Header {
            at,
            expected: header[at],
            found: found[at],
        });
    }
    let mut params = vec![0.0_f32; layout.total];
    fill(bytemuck::cast_slice_mut(&mut params))?;
    check_finite(layout, 0, &params)?;
    Ok(params)
}

/// Checks that all parameters are finite. The error names the first one that is not.
/// `params` begin at the position `first` of the layout.
fn check_finite(layout: &Layout, first: usize, params: &[f32]) -> Result<(), CheckpointError> {
    // This loop has no early exit, so it runs at memory speed. The position of a bad value is searched for only if
    // there is one.
    if params.iter().fold(true, |finite, value| finite & value.is_finite()) {
        return Ok(());
    }
    let Some(place) = params.iter().position(|value| !value.is_finite()) else {
        return Ok(());
    };
    let entry = layout.entries.iter().rfind(|entry| entry.offset <= first + place);
    let (tensor, start) = entry.map_or((String::new(), 0), |entry| (entry.name.clone(), entry.offset));
    Err(CheckpointError::NonFinite {
        tensor,
        index: first + place - start,
        found: params[place],
    })
}

/// Returns the BLAKE3 hash of the snapshot without building it. It is the same on every machine and with any number of
/// threads.
pub fn model_root_with(layout: &Layout, params: &[f32], threads: usize) -> [u8; 32] {
    debug_assert_eq!(params.len(), layout.total);
    hash_parts(&[&snapshot_header(layout), bytemuck::cast_slice(params)], threads)
}

/// Writes the snapshot to `path`. It writes a temporary file, flushes it and renames it, so a crash leaves either the
/// old file or the new one.
pub fn save(path: &Path, layout: &Layout, params: &[f32]) -> Result<(), CheckpointError> {
    write_atomically(path, &snapshot_header(layout), params, Dtype::F32)
}

/// Reads the snapshot at `path`. A file of the wrong length is not read at all.
pub fn load(path: &Path, layout: &Layout) -> Result<Vec<f32>, CheckpointError> {
    let mut file = File::open(path).map_err(file_error(path))?;
    let len = file.metadata().map_err(file_error(path))?.len();
    read_snapshot(layout, len, |buffer| file.read_exact(buffer).map_err(file_error(path)))
}

/// Writes `head` and the little-endian floats to a temporary file, then renames it to `path`.
fn write_atomically(path: &Path, head: &[u8], floats: &[f32], dtype: Dtype) -> Result<(), CheckpointError> {
    replace_file(path, |file| {
        file.write_all(head)?;
        for_each_piece(floats, dtype, |bytes| file.write_all(bytes))
    })
}

/// Lets `write` fill a temporary file, then renames it to `path`.
fn replace_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> std::io::Result<()>) -> Result<(), CheckpointError> {
    murmur_files::write_with(path, murmur_files::USUAL_MODE, write).map_err(file_error(path))
}

/// Writes one of the files beside a model's weights. `name` may begin with a subfolder.
fn write_beside(folder: &Path, name: &str, bytes: &[u8]) -> Result<(), CheckpointError> {
    let path = folder.join(name);
    let parent = path.parent().unwrap_or(folder);
    std::fs::create_dir_all(parent).map_err(file_error(parent))?;
    write_atomically(&path, bytes, &[], Dtype::F32)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::ModelConfig;
    use crate::model::init_flat;

    fn small() -> (Layout, Vec<f32>) {
        let config = ModelConfig {
            dim: 16,
            layers: 2,
            heads: 2,
            kv_heads: 1,
            ffn: 24,
            ..ModelConfig::demo()
        };
        (Layout::new(&config), init_flat(&config, 3))
    }

    #[test]
    fn a_snapshot_comes_back_bit_for_bit() {
        let (layout, params) = small();
        let bytes = to_safetensors(&layout, &params);
        assert_eq!(bytes.len() as u64, snapshot_len(&layout));
        assert_eq!(from_safetensors(&layout, &bytes).unwrap(), params);
    }

    #[test]
    fn the_safetensors_crate_reads_a_snapshot() {
        let (layout, params) = small();
        let bytes = to_safetensors(&layout, &params);
        let read = ::safetensors::SafeTensors::deserialize(&bytes).unwrap();
        assert_eq!(read.len(), layout.entries.len());
        for entry in &layout.entries {
            let tensor = read.tensor(&entry.name).unwrap();
            assert_eq!(tensor.shape(), entry.shape);
            let expected: Vec<u8> = params[entry.offset..entry.offset + entry.len]
                .iter()
                .flat_map(|x| x.to_le_bytes())
                .collect();
            assert_eq!(tensor.data(), expected, "{}", entry.name);
        }
    }

    #[test]
    fn the_model_root_is_the_hash_of_the_snapshot_and_moves_with_one_bit() {
        let (layout, mut params) = small();
        let root = model_root_with(&layout, &params, 1);
        assert_eq!(root, *blake3::hash(&to_safetensors(&layout, &params)).as_bytes());
        let last = params.len() - 1;
        params[last] = f32::from_bits(params[last].to_bits() ^ 1);
        assert_ne!(model_root_with(&layout, &params, 1), root);
    }

    #[test]
    fn nothing_but_the_canonical_bytes_is_read() {
        let (layout, params) = small();
        let bytes = to_safetensors(&layout, &params);
        let head = snapshot_header(&layout).len();
        assert!(matches!(
            from_safetensors(&layout, &bytes[..head]),
            Err(CheckpointError::Length { .. })
        ));
        assert!(matches!(
            from_safetensors(&layout, &[]),
            Err(CheckpointError::Length { found: 0, .. })
        ));
        let longer = [bytes.as_slice(), &[0]].concat();
        assert!(matches!(
            from_safetensors(&layout, &longer),
            Err(CheckpointError::Length { .. })
        ));
        for place in [0, 8, head / 2, head - 1] {
            let mut changed = bytes.clone();
            changed[place] ^= 1;
            let error = from_safetensors(&layout, &changed).unwrap_err();
            assert!(
                matches!(error, CheckpointError::Header { at, .. } if at == place),
                "{error}"
            );
        }
        let mut poisoned = params.clone();
        poisoned[layout.norms.start + 1] = f32::NAN;
        let error = from_safetensors(&layout, &to_safetensors(&layout, &poisoned)).unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("parameter 1 of model.layers.0.input_layernorm.weight is NaN"),
            "{error}"
        );
    }

    #[test]
    fn a_saved_snapshot_is_whole_or_absent() {
        let (layout, params) = small();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("snapshot");
        save(&path, &layout, &params).unwrap();
        assert_eq!(load(&path, &layout).unwrap(), params);
        assert_eq!(
            blake3::hash(&std::fs::read(&path).unwrap()).as_bytes(),
            &model_root_with(&layout, &params, 1)
        );
        assert_eq!(
            std::fs::read_dir(folder.path()).unwrap().count(),
            1,
            "nothing is left beside it"
        );
        let nowhere = folder.path().join("absent").join("snapshot");
        assert!(matches!(
            save(&nowhere, &layout, &params),
            Err(CheckpointError::Io { .. })
        ));
        std::fs::write(&path, b"short").unwrap();
        assert!(matches!(
            load(&path, &layout),
            Err(CheckpointError::Length { found: 5, .. })
        ));
    }
}
