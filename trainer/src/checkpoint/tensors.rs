//! Tensors in model files: their names and order, and how they become the flat vector of [`Layout`].
//!
//! The reader of each format ([`super::safetensors`], [`super::gguf`]) checks that every tensor lies within its file.
//! This module compares the tensors with the model: each needed tensor must be there with its shape, and no unknown
//! one. It allocates memory only after that.
//!
//! **Names and order.** The layout uses Hugging Face's names for the Llama family, so those files match it. GPT-2 has
//! other names, keeps q, k and v in one tensor and stores matrices transposed (`Conv1D`: inputs by outputs). GGUF has
//! its own names. Its Llama files order the `hd` rows of each query and key head for interleaved rotation (pairs 2i,
//! 2i+1), the layout for halves (pairs i, i + hd/2).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::{CheckpointError, Dtype, HfConfigError};
use crate::config::ModelConfig;
use crate::encoding::Encoding;
use crate::model::Layout;

/// How a tensor's order in the file differs from its order in the layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// The two orders are equal.
    AsIs,
    /// The file stores matrices as inputs by outputs, the layout as outputs by inputs.
    Transposed,
    /// The file stores the rows of each head in pairs: in a head of `hd` rows, row `2 j + s` in the file (`s` is 0 or
    /// 1) is row `s hd/2 + j` in the layout.
    Paired { heads: usize },
}

/// A tensor of a file and its range in the flat vector. The range may cover several neighbouring tensors of the layout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) name: String,
    /// Row-major, as in the file.
    pub(crate) shape: Vec<usize>,
    pub(crate) range: Range<usize>,
    pub(crate) change: Change,
}

impl Part {
    /// Divides the range into groups of whole rows that are small enough to hold. A tensor whose order changes stays whole.
    pub(crate) fn slabs(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        const ROWS: usize = 1024;
        let most = match (self.change, &self.shape[..]) {
            (Change::AsIs, [_, columns]) => ROWS * columns,
            _ => self.range.len(),
        };
        let end = self.range.end;
        self.range
            .clone()
            .step_by(most.max(1))
            .map(move |start| start..end.min(start + most))
    }
}

pub(crate) fn hf_parts(config: &ModelConfig, layout: &Layout) -> Vec<Part> {
    if !config.family.facts().has_gpt2_files {
        return parts(layout, str::to_owned);
    }
    let mut parts = parts(layout, gpt2_name);
    for part in parts
        .iter_mut()
        .filter(|part| part.shape.len() == 2 && part.name.contains(".h."))
    {
        part.shape.reverse();
        part.change = Change::Transposed;
    }
    parts
}

pub(crate) fn gguf_parts(config: &ModelConfig, layout: &Layout) -> Vec<Part> {
    let joined = config.family.facts().has_gpt2_files;
    let mut parts = parts(layout, |name| gguf_name(name, joined));
    if config.family.facts().pairs_rows_in_gguf {
        for part in &mut parts {
            let heads = match part.name.as_str() {
                name if name.ends_with(".attn_q.weight") => config.heads,
                name if name.ends_with(".attn_k.weight") => config.kv_heads,
                _ => continue,
            };
            part.change = Change::Paired { heads };
        }
    }
    parts
}

/// Renames the tensors of the layout. Neighbours that get the same name become one part.
pub(crate) fn parts(layout: &Layout, rename: impl Fn(&str) -> String) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::with_capacity(layout.entries.len());
    for entry in &layout.entries {
        let name = rename(&entry.name);
        let end = entry.offset + entry.len;
        match parts.last_mut().filter(|last| last.name == name) {
            Some(last) => {
                last.shape[0] += entry.shape[0];
                last.range.end = end;
            }
            None => parts.push(Part {
                name,
                shape: entry.shape.clone(),
                range: entry.offset..end,
                change: Change::AsIs,
            }),
        }
    }
    parts
}

/// Splits `model.layers.7.self_attn.q_proj.weight` into the layer, the name within the block, and `weight` or `bias`.
fn within_block(name: &str) -> Option<(&str, &str, &str)> {
    let (layer, rest) = name.strip_prefix("model.layers.")?.split_once('.')?;
    let (within, kind) = rest.rsplit_once('.')?;
    Some((layer, within, kind))
}

fn gpt2_name(name: &str) -> String {
    let Some((layer, within, kind)) = within_block(name) else {
        let name = name.replace("model.embed_tokens", "transformer.wte");
        let name = name.replace("model.embed_positions", "transformer.wpe");
        return name.replace("model.norm", "transformer.ln_f");
    };
    let within = match within {
        "input_layernorm" => "ln_1",
        "post_attention_layernorm" => "ln_2",
        "self_attn.o_proj" => "attn.c_proj",
        "mlp.up_proj" => "mlp.c_fc",
        "mlp.down_proj" => "mlp.c_proj",
        _ => "attn.c_attn",
    };
    format!("transformer.h.{layer}.{within}.{kind}")
}

fn gguf_name(name: &str, joined: bool) -> String {
    let Some((layer, within, kind)) = within_block(name) else {
        let name = name.replace("model.embed_tokens", "token_embd");
        let name = name.replace("model.embed_positions", "position_embd");
        return name.replace("lm_head", "output").replace("model.norm", "output_norm");
    };
    let within = match within {
        "input_layernorm" => "attn_norm",
        "post_attention_layernorm" => "ffn_norm",
        "self_attn.q_norm" => "attn_q_norm",
        "self_attn.k_norm" => "attn_k_norm",
        "self_attn.o_proj" => "attn_output",
        "mlp.gate_proj" => "ffn_gate",
        "mlp.up_proj" => "ffn_up",
        "mlp.down_proj" => "ffn_down",
        _ if joined => "attn_qkv",
        "self_attn.q_proj" => "attn_q",
        "self_attn.k_proj" => "attn_k",
        _ => "attn_v",
    };
    format!("blk.{layer}.{within}.{kind}")
}

/// Reorders the values of a file's tensor for the layout. Unless the tensor is transposed, its bytes will do as well.
pub(crate) fn to_layout_order<T: Copy>(part: &Part, values: Vec<T>) -> Vec<T> {
    match (part.change, part.shape.as_slice()) {
        (Change::Transposed, &[rows, columns]) => transposed(&values, rows, columns),
        (Change::Paired { heads }, &[rows, _]) => split_pairs(&values, rows / heads, values.len() / rows),
        _ => values,
    }
}

/// Reorders values of the flat vector for a file. This is the inverse of [`to_layout_order`].
pub(crate) fn to_file_order(part: &Part, values: &[f32]) -> Vec<f32> {
    match (part.change, part.shape.as_slice()) {
        (Change::Transposed, &[rows, columns]) => transposed(values, columns, rows),
        (Change::Paired { heads }, &[rows, columns]) => join_pairs(values, rows / heads, columns),
        _ => values.to_vec(),
    }
}

fn transposed<T: Copy>(values: &[T], rows: usize, columns: usize) -> Vec<T> {
    let mut out = Vec::with_capacity(values.len());
    for column in 0..columns {
        out.extend((0..rows).map(|row| values[row * columns + column]));
    }
    out
}

/// Reorders the `hd` rows of each head, with `columns` values each, from pairs to halves; see `Change::Paired`.
fn split_pairs<T: Copy>(values: &[T], hd: usize, columns: usize) -> Vec<T> {
    let mut out = Vec::with_capacity(values.len());
    for head in values.chunks(hd * columns) {
        let row = |i: usize| &head[i * columns..(i + 1) * columns];
        for half in 0..2 {
            for pair in 0..hd / 2 {
                out.extend_from_slice(row(2 * pair + half));
            }
        }
    }
    out
}

/// Reorders the rows from halves to pairs. This is the inverse of [`split_pairs`].
fn join_pairs(values: &[f32], hd: usize, columns: usize) -> Vec<f32> {
    let mut out = Vec::with_capacity(values.len());
    for head in values.chunks(hd * columns) {
        let (first, second) = head.split_at(hd / 2 * columns);
        for (one, other) in first.chunks(columns).zip(second.chunks(columns)) {
            out.extend_from_slice(one);
            out.extend_from_slice(other);
        }
    }
    out
}

/// Why a file could not be imported.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("{path}: {what} is {found}, expected {expected}")]
    File {
        path: PathBuf,
        what: String,
        expected: String,
        found: String,
    },
    /// The configuration does not describe a supported model.
    #[error("{path}: {source}")]
    Config { path: PathBuf, source: HfConfigError },
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: std::io::Error },
    /// The weights are missing.
    #[error("{path} is {reason}")]
    Absent { path: PathBuf, reason: &'static str },
    /// A parameter is not finite.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

/// Adds the path to an error of the file system.
pub(crate) fn read_error(path: &Path) -> impl FnOnce(std::io::Error) -> ImportError + '_ {
    move |source| ImportError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Opens a file of weights. If the file is missing or only a pointer of git-lfs, the error says what to do.
pub(crate) fn open_weights(path: &Path) -> Result<File, ImportError> {
    let absent = |reason| ImportError::Absent {
        path: path.to_owned(),
        reason,
    };
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let others = std::fs::read_dir(path.parent().unwrap_or(Path::new(".")))
                .into_iter()
                .flatten()
                .flatten();
            let mut names = others.map(|entry| entry.file_name().to_string_lossy().into_owned());
            return Err(absent(match path.ends_with("model.safetensors") {
                true if names.any(|name| name.ends_with(".bin")) => {
                    "missing: the folder has only weights in PyTorch's own format (.bin); open it with transformers, and write it again with save_pretrained"
                }
                true => "missing: a model's folder has config.json and model.safetensors",
                false => "missing: the model was not downloaded completely",
            }));
        }
        opened => opened.map_err(read_error(path))?,
    };
    let mut start = *b"version https://git-lfs";
    let pointer = start;
    if file.read_exact(&mut start).is_ok() && start == pointer {
        return Err(absent(
            "only the pointer that git-lfs left for the weights: run git lfs pull in that folder",
        ));
    }
    file.rewind().map_err(read_error(path))?;
    Ok(file)
}

/// Reports that `what` in the file at `path` is not as expected.
pub(crate) fn unexpected(
    path: &Path,
    what: impl Into<String>,
    found: impl ToString,
    expected: impl Into<String>,
) -> ImportError {
    ImportError::File {
        path: path.to_owned(),
        what: what.into(),
        expected: expected.into(),
        found: found.to_string(),
    }
}

/// The position and encoding of one tensor in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    /// The name of the encoding in the file's format.
    pub(crate) kind: String,
    /// `None` if the encoding is not supported.
    pub(crate) encoding: Option<Encoding>,
    /// Row-major. Each row consists of whole blocks.
    pub(crate) shape: Vec<usize>,
    /// Index into [`Archive::files`].
    pub(crate) file: usize,
    /// First byte of the data in the file.
    pub(crate) offset: u64,
}

/// The tensors of one file, or of several files that form one model.
#[derive(Debug)]
pub(crate) struct Archive {
    /// The path that error messages about the whole archive show.
    pub(crate) path: PathBuf,
    pub(crate) files: Vec<(PathBuf, File)>,
    pub(crate) tensors: BTreeMap<String, Stored>,
}

impl Archive {
    pub(crate) fn try_clone(&self) -> Result<Self, ImportError> {
        let files = self
            .files
            .iter()
            .map(|(path, file)| Ok((path.clone(), file.try_clone().map_err(read_error(path))?)));
        Ok(Self {
            path: self.path.clone(),
            files: files.collect::<Result<_, ImportError>>()?,
            tensors: self.tensors.clone(),
        })
    }

    /// Checks that the archive holds all `parts`, and no other tensor unless it is ignored.
    pub(crate) fn must_hold(&self, parts: &[Part], is_ignored: impl Fn(&str) -> bool) -> Result<(), ImportError> {
        for part in parts {
            self.check_tensor(part)?;
        }
        let known = |name: &String| is_ignored(name) || parts.iter().any(|part| part.name == *name);
        if let Some(extra) = self.tensors.keys().find(|name| !known(name)) {
            return Err(unexpected(
                &self.path,
                format!("tensor {extra}"),
                "there",
                "no such tensor in this model",
            ));
        }
        Ok(())
    }

    /// Returns the smallest type in which the parameters can be exported without loss. That is F16 or BF16 if the
    /// matrices are stored in it, and if it also holds all norms and biases exactly (GGUF stores those in F32).
    /// Otherwise it is F32.
    pub(crate) fn dtype(&self, parts: &[Part]) -> Dtype {
        let is_lossless = |(dtype, encoding): &(Dtype, Encoding)| {
            parts.iter().all(|part| {
                let stored = self.tensors.get(&part.name).and_then(|stored| stored.encoding);
                stored == Some(*encoding)
                    || (part.shape.len() == 1 && self.read(&part.name).is_ok_and(|values| dtype.holds(&values)))
            })
        };
        let narrow = [(Dtype::F16, Encoding::F16), (Dtype::Bf16, Encoding::Bf16)];
        narrow
            .into_iter()
            .find(is_lossless)
            .map_or(Dtype::F32, |(dtype, _)| dtype)
    }

    /// Checks that the tensor exists, with the needed shape and in a supported encoding.
    pub(crate) fn check_tensor(&self, part: &Part) -> Result<(), ImportError> {
        let what = || format!("tensor {}", part.name);
        let Some(stored) = self.tensors.get(&part.name) else {
            return Err(unexpected(
                &self.path,
                what(),
                "absent",
                format!("shape {:?}", part.shape),
            ));
        };
        let path = &self.files[stored.file].0;
        if stored.shape != part.shape {
            let (found, expected) = (
                format!("of shape {:?}", stored.shape),
                format!("shape {:?}", part.shape),
            );
            return Err(unexpected(path, what(), found, expected));
        }
        if stored.encoding.is_none() {
            let found = format!("written as {}", stored.kind);
            return Err(unexpected(
                path,
                what(),
                found,
                "F32, F16 or BF16, in GGUF also Q4_0, Q4_1, Q5_0, Q5_1, Q8_0 or Q2_K to Q6_K",
            ));
        }
        Ok(())
    }

    /// Reads the values of a tensor in the file's order.
    pub(crate) fn read(&self, name: &str) -> Result<Vec<f32>, ImportError> {
        self.read_start(name, usize::MAX)
    }

    /// Reads the first values of a tensor: as many whole blocks as `most` values fill.
    pub(crate) fn read_start(&self, name: &str, most: usize) -> Result<Vec<f32>, ImportError> {
        let mut values = Vec::new();
        self.append(name, 0..most, &mut values)?;
        Ok(values)
    }

    /// Appends to `out` those `values` of a tensor that fill whole blocks. The range must begin with a block.
    pub(crate) fn append(&self, name: &str, values: Range<usize>, out: &mut Vec<f32>) -> Result<(), ImportError> {
        const AT_ONCE: usize = 1 << 15;
        let (stored, encoding) = self.find(name)?;
        let end = values.end.min(stored.shape.iter().product());
        out.reserve(end.saturating_sub(values.start));
        let mut buffer = vec![0; encoding.bytes_of(AT_ONCE)];
        for first in (values.start..end).step_by(AT_ONCE) {
            let bytes = &mut buffer[..encoding.bytes_of(AT_ONCE.min(end - first))];
            self.read_bytes(name, first, bytes)?;
            encoding.decode(bytes, out);
        }
        Ok(())
    }

    /// Fills `out` with the bytes of a tensor from its value number `first` on.
    pub(crate) fn read_bytes(&self, name: &str, first: usize, out: &mut [u8]) -> Result<(), ImportError> {
        let (stored, encoding) = self.find(name)?;
        let (path, file) = &self.files[stored.file];
        file.read_exact_at(out, stored.offset + encoding.bytes_of(first) as u64)
            .map_err(read_error(path))
    }

    pub(crate) fn find(&self, name: &str) -> Result<(&Stored, Encoding), ImportError> {
        let found = self
            .tensors
            .get(name)
            .and_then(|stored| Some((stored, stored.encoding?)));
        found.ok_or_else(|| {
            unexpected(
                &self.path,
                format!("tensor {name}"),
                "absent",
                "to be there, and readable",
            )
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::Family;

    fn gpt2() -> ModelConfig {
        ModelConfig {
            family: Family::Gpt2,
            ..ModelConfig::demo()
        }
    }

    #[test]
    fn gpt2s_file_joins_query_key_and_value_and_is_transposed() {
        let layout = Layout::new(&gpt2());
        let parts = hf_parts(&gpt2(), &layout);
        let part = |name: &str| parts.iter().find(|part| part.name == name).unwrap();
        let joined = part("transformer.h.1.attn.c_attn.weight");
        assert_eq!(
            (joined.shape.as_slice(), joined.change),
            (&[128, 384][..], Change::Transposed)
        );
        let q = layout.get("model.layers.1.self_attn.q_proj.weight").unwrap();
        assert_eq!(joined.range, q.offset..q.offset + 3 * q.len);
        assert_eq!(part("transformer.h.0.attn.c_attn.bias").shape, [384]);
        assert_eq!(part("transformer.wte.weight").change, Change::AsIs);
        assert_eq!(part("transformer.wpe.weight").shape, [256, 128]);
    }

    #[test]
    fn all_parts_together_are_the_flat_vector() {
        for family in [Family::Llama, Family::Qwen2, Family::Qwen3, Family::Gpt2] {
            let config = ModelConfig { family, ..gpt2() };
            let layout = Layout::new(&config);
            for parts in [hf_parts(&config, &layout), gguf_parts(&config, &layout)] {
                let mut next = 0;
                for part in &parts {
                    assert_eq!(part.range.start, next, "{}", part.name);
                    assert_eq!(part.range.len(), part.shape.iter().product::<usize>());
                    next = part.range.end;
                }
                assert_eq!(next, layout.total);
                let names: std::collections::BTreeSet<&str> = parts.iter().map(|part| part.name.as_str()).collect();
                assert_eq!(names.len(), parts.len(), "every name once");
            }
        }
    }

    #[test]
    fn pairs_become_halves() {
        // Two heads of four rows of one column: rows 0 1 2 3 of a head are pairs (0 1), (2 3).
        let found = split_pairs(&[0., 1., 2., 3., 10., 11., 12., 13.], 4, 1);
        assert_eq!(found, [0., 2., 1., 3., 10., 12., 11., 13.]);
    }

    #[test]
    fn turning_back_undoes_turning() {
        let part = Part {
            name: String::new(),
            shape: vec![2, 3],
            range: 0..6,
            change: Change::Transposed,
        };
        let file = vec![1., 2., 3., 4., 5., 6.];
        let ours = to_layout_order(&part, file.clone());
        assert_eq!(ours, [1., 4., 2., 5., 3., 6.]);
        assert_eq!(to_file_order(&part, &ours), file);
    }
}
