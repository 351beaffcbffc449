//! Writes a decoder as a GGUF file of version 3, a few rows at a time. [`super::gguf`] describes the format.
//!
//! The keys have the names and types that llama.cpp reads (`src/llama-arch.cpp` and `src/llama-model.cpp`).
//!
//! This module is internal: only Murmur's own crates may use it, and any release may change it.

use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;

use half::f16;

use super::gguf::{ALIGNMENT, ENCODINGS, ROPE_FACTORS, Value, norm_eps_key, rope_factors};
use super::tensors::{Change, Part, gguf_parts, to_file_order};
use super::{CheckpointError, Dtype, for_each_piece, replace_file};
use crate::config::{Family, ModelConfig, RopeScaling};
use crate::encoding::Encoding;
use crate::model::Layout;

const POSITIONS: &str = "position_embd.weight";

/// The type of the matrices in a file. Norms, biases and learned positions are always F32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileType {
    F32,
    F16,
    Bf16,
    /// Matrices whose rows are no multiple of 32 get F16.
    Q8_0,
}

impl FileType {
    /// Returns the value of `general.file_type`, and the encoding of the matrices.
    fn facts(self) -> (u64, Encoding) {
        match self {
            Self::F32 => (0, Encoding::F32),
            Self::F16 => (1, Encoding::F16),
            Self::Q8_0 => (7, Encoding::Q8_0),
            Self::Bf16 => (32, Encoding::Bf16),
        }
    }
}

/// Returns the setting of a model that llama.cpp cannot compute for its family, if there is one.
pub fn unsupported_setting(config: &ModelConfig) -> Option<&'static str> {
    if matches!(config.rope_scaling, Some(RopeScaling::Llama3 { .. })) && config.family != Family::Llama {
        return Some("rope_scaling of the type llama3");
    }
    let has_own_width = config.q_dim() != config.dim;
    (has_own_width && config.family == Family::Qwen2).then_some("a head_dim other than dim / heads")
}

/// A file to write.
pub struct GgufFile<'a> {
    pub config: &'a ModelConfig,
    /// The most tokens that a client may give the model. Learned positions beyond them are left out.
    pub context: usize,
    pub file_type: FileType,
    /// All keys besides those of the model's shape.
    pub metadata: &'a [(String, Value)],
}

impl GgufFile<'_> {
    /// Writes the whole file, or nothing. `values` returns whole rows of the parameters.
    pub fn write(
        &self,
        path: &Path,
        values: &dyn Fn(Range<usize>) -> io::Result<Vec<f32>>,
    ) -> Result<(), CheckpointError> {
        let parts = self.parts();
        replace_file(path, |file| {
            file.write_all(&self.header(&parts))?;
            for part in &parts {
                let encoding = self.encoding(part);
                for slab in part.slabs() {
                    let values = match part.name.as_str() {
                        ROPE_FACTORS => rope_factors(self.config),
                        _ => values(slab)?,
                    };
                    must_fit(part, &values, encoding)?;
                    match part.change {
                        Change::AsIs => encode(&values, encoding, file)?,
                        _ => encode(&to_file_order(part, &values), encoding, file)?,
                    }
                }
                let len = encoding.bytes_of(part.range.len());
                file.write_all(&[0; ALIGNMENT][..len.next_multiple_of(ALIGNMENT) - len])?;
            }
            Ok(())
        })
    }

    fn parts(&self) -> Vec<Part> {
        let config = self.config;
        let mut parts = gguf_parts(config, &Layout::new(config));
        // llama.cpp expects as many positions as the context has.
        if let Some(table) = parts.iter_mut().find(|part| part.name == POSITIONS) {
            table.shape[0] = self.context;
            table.range.end = table.range.start + self.context * config.dim;
        }
        if matches!(config.rope_scaling, Some(RopeScaling::Llama3 { .. })) {
            let pairs = config.head_dim() / 2;
            parts.push(Part {
                name: ROPE_FACTORS.to_owned(),
                shape: vec![pairs],
                range: 0..pairs,
                change: Change::AsIs,
            });
        }
        parts
    }

    fn encoding(&self, part: &Part) -> Encoding {
        let (_, wanted) = self.file_type.facts();
        match part.shape[..] {
            [_, _] if part.name == POSITIONS => Encoding::F32,
            [_, columns] if columns.is_multiple_of(wanted.block().0) => wanted,
            [_, _] => Encoding::F16,
            _ => Encoding::F32,
        }
    }

    fn keys_of_shape(&self) -> Vec<(String, Value)> {
        let config = self.config;
        let size = |size: usize| Value::Unsigned(size as u64);
        let mut keys = vec![
            ("vocab_size", size(config.vocab_size)),
            ("context_length", size(self.context)),
            ("embedding_length", size(config.dim)),
            ("block_count", size(config.layers)),
            ("feed_forward_length", size(config.ffn)),
            ("attention.head_count", size(config.heads)),
            ("attention.head_count_kv", size(config.kv_heads)),
            ("attention.key_length", size(config.head_dim())),
            ("attention.value_length", size(config.head_dim())),
            (norm_eps_key(config.family), Value::Float(config.norm_eps)),
        ];
        if config.family.has_rope() {
            keys.push(("rope.dimension_count", size(config.head_dim())));
            keys.push(("rope.freq_base", Value::Float(config.rope_theta)));
        }
        if let Some(RopeScaling::Linear { factor }) = config.rope_scaling {
            keys.push(("rope.scaling.type", Value::Text("linear".to_owned())));
            keys.push(("rope.scaling.factor", Value::Float(factor)));
        }
        let family = config.family.facts().gguf_name;
        let general = [
            ("architecture", Value::Text(family.to_owned())),
            ("type", Value::Text("model".to_owned())),
            ("file_type", Value::Unsigned(self.file_type.facts().0)),
            ("quantization_version", Value::Unsigned(2)),
        ];
        let general = general.map(|(key, value)| (format!("general.{key}"), value));
        let of_family = keys.into_iter().map(|(key, value)| (format!("{family}.{key}"), value));
        general.into_iter().chain(of_family).collect()
    }

    /// Returns all bytes before the data of the first tensor.
    fn header(&self, parts: &[Part]) -> Vec<u8> {
        let shape = self.keys_of_shape();
        let mut header = Header(b"GGUF".to_vec());
        header.u32(3);
        header.size(parts.len());
        header.size(shape.len() + self.metadata.len());
        for (key, value) in shape.iter().chain(self.metadata) {
            header.text(key);
            header.value(value);
        }
        let mut offset = 0;
        for part in parts {
            let encoding = self.encoding(part);
            header.text(&part.name);
            header.u32(part.shape.len() as u32);
            part.shape.iter().rev().for_each(|size| header.size(*size));
            let known = ENCODINGS.iter().find(|(_, one)| *one == encoding);
            header.u32(known.map_or_else(|| unreachable!("GGUF has every encoding"), |(kind, _)| *kind));
            header.size(offset);
            offset += encoding.bytes_of(part.range.len()).next_multiple_of(ALIGNMENT);
        }
        let mut bytes = header.0;
        bytes.resize(bytes.len().next_multiple_of(ALIGNMENT), 0);
        bytes
    }
}

struct Header(Vec<u8>);

impl Header {
    fn u32(&mut self, number: u32) {
        self.0.extend(number.to_le_bytes());
    }

    fn size(&mut self, size: usize) {
        self.0.extend((size as u64).to_le_bytes());
    }

    fn text(&mut self, text: &str) {
        self.size(text.len());
        self.0.extend(text.as_bytes());
    }

    fn typed(&mut self, kind: u32, bytes: &[u8]) {
        self.u32(kind);
        self.0.extend(bytes);
    }

    /// Appends a value's type and the value. All numbers get 32 bits, because llama.cpp refuses other widths.
    fn value(&mut self, value: &Value) {
        match value {
            Value::Unsigned(number) => self.typed(4, &(*number as u32).to_le_bytes()),
            Value::Signed(number) => self.typed(5, &(*number as i32).to_le_bytes()),
            Value::Float(number) => self.typed(6, &(*number as f32).to_le_bytes()),
            Value::Bool(flag) => self.typed(7, &[u8::from(*flag)]),
            Value::Text(text) => {
                self.u32(8);
                self.text(text);
            }
            Value::Texts(texts) => {
                self.typed(9, &8_u32.to_le_bytes());
                self.size(texts.len());
                texts.iter().for_each(|text| self.text(text));
            }
            Value::Numbers(kind, bytes) => {
                self.typed(9, &kind.to_le_bytes());
                self.size(bytes.len() / 4);
                self.0.extend(bytes);
            }
        }
    }
}

/// Returns an array of the type INT32.
pub fn integers(numbers: impl IntoIterator<Item = i32>) -> Value {
    Value::Numbers(5, numbers.into_iter().flat_map(i32::to_le_bytes).collect())
}

/// Returns an array of the type FLOAT32.
pub fn floats(numbers: impl IntoIterator<Item = f32>) -> Value {
    Value::Numbers(6, numbers.into_iter().flat_map(f32::to_le_bytes).collect())
}

/// Refuses values that would become infinite.
fn must_fit(part: &Part, values: &[f32], encoding: Encoding) -> io::Result<()> {
    let most = match encoding {
        Encoding::F16 => f16::MAX.to_f32(),
        Encoding::Q8_0 => 127.0 * f16::MAX.to_f32(),
        _ => return Ok(()),
    };
    // Without an early exit, this loop runs at memory speed.
    if values.iter().fold(true, |fits, value| fits & (value.abs() <= most)) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "tensor {} has values beyond {most}, which {encoding:?} cannot hold; choose the precision bf16",
        part.name
    )))
}

fn encode(values: &[f32], encoding: Encoding, file: &mut dyn Write) -> io::Result<()> {
    let dtype = match encoding {
        Encoding::Q8_0 => {
            return values
                .as_chunks()
                .0
                .iter()
                .try_for_each(|block| file.write_all(&q8_0(block)));
        }
        Encoding::F16 => Dtype::F16,
        Encoding::Bf16 => Dtype::Bf16,
        _ => Dtype::F32,
    };
    for_each_piece(values, dtype, |bytes| file.write_all(bytes))
}

/// Encodes a block as its step and each value's nearest multiple of it. The largest value becomes 127 steps.
fn q8_0(block: &[f32; 32]) -> [u8; 34] {
    let step = block.iter().fold(0.0_f32, |most, value| most.max(value.abs())) / 127.0;
    let scale = if step > 0.0 { step.recip() } else { 0.0 };
    let mut bytes = [0; 34];
    bytes[..2].copy_from_slice(&f16::from_f32(step).to_le_bytes());
    for (byte, value) in bytes[2..].iter_mut().zip(block) {
        *byte = (value * scale + 0.5_f32.copysign(*value)) as i8 as u8;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::super::gguf::Gguf;
    use super::super::import;
    use super::*;

    fn model(family: Family) -> ModelConfig {
        ModelConfig {
            family,
            dim: 32,
            layers: 2,
            heads: 2,
            kv_heads: if family.has_rope() { 1 } else { 2 },
            ffn: 40,
            ..ModelConfig::demo()
        }
    }

    fn params(config: &ModelConfig) -> Vec<f32> {
        (0..config.param_count()).map(|at| (at as f32).sin()).collect()
    }

    fn write(path: &Path, config: &ModelConfig, file_type: FileType, params: &[f32]) -> Result<(), CheckpointError> {
        let file = GgufFile {
            config,
            context: config.max_seq_len,
            file_type,
            metadata: &[("ids".to_owned(), integers([7, -1]))],
        };
        file.write(path, &|range| Ok(params[range].to_vec()))
    }

    #[test]
    fn every_family_reads_back_within_the_rounding_of_each_type() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.gguf");
        let stretched = ModelConfig {
            rope_scaling: Some(RopeScaling::Llama3 {
                factor: 8.0,
                low_freq_factor: 1.0,
                high_freq_factor: 4.0,
                original_max_position_embeddings: 8192,
            }),
            tied_embeddings: false,
            ..model(Family::Llama)
        };
        for config in Family::ALL.map(model).into_iter().chain([stretched]) {
            let params = params(&config);
            for (file_type, most) in [
                (FileType::F32, 0.0),
                (FileType::F16, 0.000_25),
                (FileType::Bf16, 0.002),
                (FileType::Q8_0, 0.004_5),
            ] {
                write(&path, &config, file_type, &params).unwrap();
                let read = import(&path).unwrap();
                assert_eq!(read.config, config);
                let errors = read.params.iter().zip(&params).map(|(a, b)| (a - b).abs());
                let error = errors.fold(0.0, f32::max);
                assert!((most / 2.0..=most).contains(&error), "{file_type:?}: {error}");
            }
        }
        assert_eq!(Gguf::open(&path).unwrap().integers("ids").unwrap(), [7, -1]);
    }

    #[test]
    fn a_value_that_half_precision_cannot_hold_leaves_no_file() {
        let (folder, config) = (tempfile::tempdir().unwrap(), model(Family::Llama));
        let (path, mut params) = (folder.path().join("model.gguf"), params(&config));
        params[3] = -70_000.0;
        let error = write(&path, &config, FileType::F16, &params).unwrap_err().to_string();
        assert!(error.contains("token_embd") && error.contains("bf16"), "{error}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
        write(&path, &config, FileType::Bf16, &params).unwrap();
    }
}
