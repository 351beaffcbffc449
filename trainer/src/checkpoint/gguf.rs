//! Reads GGUF files: header, metadata, the positions of the tensors, and the model that the metadata describe.
//!
//! Versions 2 and 3, little-endian, after the format's specification (`ggml/docs/gguf.md`):
//!
//! ```text
//! "GGUF" | version u32 | tensors u64 | keys u64
//! keys:    name | type u32 | value
//!          a string is its length u64 and its bytes; an array is type u32, count u64 and its values
//! tensors: name | number of dimensions u32 | size of each u64, the fastest first | type u32 | offset u64
//! padding to general.alignment (32), then the data that the offsets count from
//! ```
//!
//! Files may come from anyone. Every length is compared with the rest of the file before anything is read for it, and
//! tensors may neither overlap nor leave the file. Reading therefore never takes more memory than a small multiple of
//! the file's length.
//!
//! Supported architectures: `llama`, `qwen2`, `qwen3` and `gpt2`. The metadata do not say how Llama 3 stretches the
//! wavelengths of RoPE. The factors are in a tensor, `rope_freqs.weight`, which must equal what [`RopeScaling::Llama3`]
//! gives for the settings of Llama 3.1 and 3.2.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use super::HfConfigError;
use super::hf_config::SLIDING_WINDOW;
use super::tensors::{Archive, ImportError, Stored, open_weights, read_error, unexpected};
use crate::config::{Family, ModelConfig, RopeScaling};
use crate::encoding::Encoding;
use crate::model::frequencies;

/// Length of the longest accepted name of a key or tensor, in bytes. The format allows 65535 bytes for keys and 64 for
/// tensors.
const MAX_NAME: u64 = 65_535;
/// The alignment of the data in bytes, unless a file names another.
pub(super) const ALIGNMENT: usize = 32;

/// A value of the metadata.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    Unsigned(u64),
    Signed(i64),
    /// A number in single precision becomes the double with the same shortest decimal, so that 1e-5 stays 1e-5.
    Float(f64),
    Bool(bool),
    Text(String),
    Texts(Vec<String>),
    /// An array of numbers: GGUF's number for their type, and the bytes of all elements.
    Numbers(u32, Vec<u8>),
}

/// The metadata and tensors of a file.
#[derive(Debug)]
pub struct Gguf {
    pub(crate) path: PathBuf,
    metadata: BTreeMap<String, Value>,
    pub(crate) archive: Archive,
}

impl Gguf {
    /// Reads everything except the data of the tensors.
    pub fn open(path: &Path) -> Result<Self, ImportError> {
        let file = open_weights(path)?;
        let len = file.metadata().map_err(read_error(path))?.len();
        let mut cursor = Cursor {
            path,
            reader: BufReader::new(file.try_clone().map_err(read_error(path))?),
            len,
            read: 0,
        };
        let (metadata, tensors) = cursor.header()?;
        let archive = Archive {
            path: path.to_owned(),
            files: vec![(path.to_owned(), file)],
            tensors,
        };
        Ok(Self {
            path: path.to_owned(),
            metadata,
            archive,
        })
    }

    pub fn get(&self, key: &str) -> Option<&Value> {
        self.metadata.get(key)
    }

    pub fn text(&self, key: &str) -> Option<&str> {
        match self.get(key)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    pub fn texts(&self, key: &str) -> Option<&[String]> {
        match self.get(key)? {
            Value::Texts(texts) => Some(texts),
            _ => None,
        }
    }

    pub fn integer(&self, key: &str) -> Option<u64> {
        match self.get(key)? {
            Value::Unsigned(value) => Some(*value),
            _ => None,
        }
    }

    pub fn integers(&self, key: &str) -> Option<Vec<i64>> {
        let Value::Numbers(kind, bytes) = self.get(key)? else {
            return None;
        };
        let four = bytes.as_chunks::<4>().0.iter();
        match kind {
            4 => Some(four.map(|b| i64::from(u32::from_le_bytes(*b))).collect()),
            5 => Some(four.map(|b| i64::from(i32::from_le_bytes(*b))).collect()),
            _ => None,
        }
    }
}

/// A position in the file, with the file's length.
struct Cursor<'a> {
    path: &'a Path,
    reader: BufReader<File>,
    len: u64,
    read: u64,
}

/// A tensor's header entry, before its position is checked.
struct Entry {
    name: String,
    /// Slowest dimension first, as in the layout.
    shape: Vec<usize>,
    kind: u32,
    offset: u64,
}

type Header = (BTreeMap<String, Value>, BTreeMap<String, Stored>);

impl Cursor<'_> {
    fn header(&mut self) -> Result<Header, ImportError> {
        let magic = self.bytes(4, "the magic")?;
        if magic != b"GGUF" {
            return Err(self.unexpected(
                "the magic",
                format!("{:?}", String::from_utf8_lossy(&magic)),
                "\"GGUF\"",
            ));
        }
        let version = self.u32("the version")?;
        if !(2..=3).contains(&version) {
            return Err(self.unexpected("the version", version, "2 or 3, little-endian"));
        }
        // A tensor takes at least 24 bytes of the header (8 for the length of its name, 4 each for dimensions and type,
        // 8 for its offset), a key at least 13 (8 for the length of its name, 4 for the type, 1 for the value).
        let tensors = self.count("the number of tensors", 24)?;
        let keys = self.count("the number of keys", 13)?;
        let mut metadata = BTreeMap::new();
        for _ in 0..keys {
            let name = self.name("a key's name")?;
            let value = self.value(&name)?;
            if metadata.insert(name.clone(), value).is_some() {
                return Err(self.unexpected(&format!("key {name}"), "present twice", "once"));
            }
        }
        let mut entries = Vec::new();
        for _ in 0..tensors {
            entries.push(self.entry()?);
        }
        let stored = self.place(entries, alignment(&metadata))?;
        Ok((metadata, stored))
    }

    fn entry(&mut self) -> Result<Entry, ImportError> {
        let name = self.name("a tensor's name")?;
        let what = format!("tensor {name}");
        let dimensions = self.u32(&what)?;
        if !(1..=4).contains(&dimensions) {
            return Err(self.unexpected(&what, format!("of {dimensions} dimensions"), "1 to 4"));
        }
        let mut shape = Vec::new();
        for _ in 0..dimensions {
            let size = self.u64(&what)?;
            shape.push(
                usize::try_from(size).map_err(|_| self.unexpected(&what, size, "a size that fits this machine"))?,
            );
        }
        shape.reverse();
        Ok(Entry {
            shape,
            kind: self.u32(&what)?,
            offset: self.u64(&what)?,
            name,
        })
    }

    /// Finds the data of all `entries`. The cursor must be just behind the last entry.
    fn place(&self, mut entries: Vec<Entry>, alignment: u64) -> Result<BTreeMap<String, Stored>, ImportError> {
        let data = self
            .read
            .checked_next_multiple_of(alignment)
            .filter(|&data| data <= self.len || entries.is_empty())
            .ok_or_else(|| self.unexpected("the file", format!("{} bytes long", self.len), "data behind its header"))?;
        entries.sort_by_key(|entry| entry.offset);
        let (mut tensors, mut free) = (BTreeMap::new(), 0_u64);
        for entry in entries {
            let what = format!("tensor {}", entry.name);
            if !entry.offset.is_multiple_of(alignment) || entry.offset < free {
                let expected = format!("a multiple of {alignment} from {free} on, where the one before it ends");
                return Err(self.unexpected(&what, format!("at {}", entry.offset), expected));
            }
            let encoding = encoding(entry.kind);
            // The size of unsupported tensors is unknown. They count as one byte, so that no two can start at the same
            // position.
            let bytes = match encoding {
                Some(encoding) => self.bytes_of(&entry, encoding)?,
                None => 1,
            };
            let end = data
                .checked_add(entry.offset)
                .and_then(|start| start.checked_add(bytes));
            if end.is_none_or(|end| end > self.len) {
                let (found, expected) = (
                    format!("{bytes} bytes at {}", entry.offset),
                    format!("to end within the {} bytes of the file", self.len),
                );
                return Err(self.unexpected(&what, found, expected));
            }
            free = entry.offset + bytes;
            let stored = Stored {
                kind: format!("type {}", entry.kind),
                encoding,
                shape: entry.shape,
                file: 0,
                offset: data + entry.offset,
            };
            if tensors.insert(entry.name, stored).is_some() {
                return Err(self.unexpected(&what, "present twice", "once"));
            }
        }
        Ok(tensors)
    }

    /// Returns the length of a tensor's data. Rows must consist of whole blocks.
    fn bytes_of(&self, entry: &Entry, encoding: Encoding) -> Result<u64, ImportError> {
        let (values, bytes) = encoding.block();
        let row = entry.shape.last().copied().unwrap_or(0);
        let count = entry
            .shape
            .iter()
            .try_fold(1_usize, |count, &size| count.checked_mul(size));
        let blocks = count
            .filter(|_| row > 0 && row.is_multiple_of(values))
            .map(|count| count / values);
        blocks
            .and_then(|blocks| (blocks as u64).checked_mul(bytes as u64))
            .ok_or_else(|| {
                let what = format!("tensor {}", entry.name);
                self.unexpected(
                    &what,
                    format!("of shape {:?}", entry.shape),
                    format!("rows of a multiple of {values}"),
                )
            })
    }

    fn value(&mut self, key: &str) -> Result<Value, ImportError> {
        let kind = self.u32(key)?;
        match kind {
            8 => Ok(Value::Text(self.string(key)?)),
            9 => self.array(key),
            _ => {
                let bytes = self.bytes(self.width(kind, key)?, key)?;
                Ok(scalar(kind, &bytes))
            }
        }
    }

    fn array(&mut self, key: &str) -> Result<Value, ImportError> {
        let kind = self.u32(key)?;
        if kind == 8 {
            let count = self.count(key, 8)?;
            let mut texts = Vec::new();
            for _ in 0..count {
                texts.push(self.string(key)?);
            }
            return Ok(Value::Texts(texts));
        }
        let width = self.width(kind, key)?;
        let count = self.count(key, width)?;
        Ok(Value::Numbers(kind, self.bytes(count * width, key)?))
    }

    /// Returns the length in bytes of a number or bool of type `kind`.
    fn width(&self, kind: u32, key: &str) -> Result<u64, ImportError> {
        match kind {
            0 | 1 | 7 => Ok(1),
            2 | 3 => Ok(2),
            4..=6 => Ok(4),
            10..=12 => Ok(8),
            _ => Err(self.unexpected(
                &format!("the type of {key}"),
                kind,
                "a number, a string, or an array of those",
            )),
        }
    }

    /// Reads a count of items that take at least `least` bytes each. Fails if the rest of the file cannot hold them.
    fn count(&mut self, what: &str, least: u64) -> Result<u64, ImportError> {
        let count = self.u64(what)?;
        let most = (self.len - self.read) / least;
        if count > most {
            return Err(self.unexpected(
                what,
                count,
                format!("at most {most}, the file having {} bytes", self.len),
            ));
        }
        Ok(count)
    }

    fn string(&mut self, what: &str) -> Result<String, ImportError> {
        let len = self.count(what, 1)?;
        let bytes = self.bytes(len, what)?;
        String::from_utf8(bytes).map_err(|_| self.unexpected(what, "not UTF-8", "UTF-8"))
    }

    fn name(&mut self, what: &str) -> Result<String, ImportError> {
        let name = self.string(what)?;
        if name.is_empty() || name.len() as u64 > MAX_NAME {
            return Err(self.unexpected(what, format!("{} bytes long", name.len()), format!("1 to {MAX_NAME}")));
        }
        Ok(name)
    }

    fn u32(&mut self, what: &str) -> Result<u32, ImportError> {
        let bytes = self.bytes(4, what)?;
        Ok(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    fn u64(&mut self, what: &str) -> Result<u64, ImportError> {
        let low = self.u32(what)?;
        Ok(u64::from(self.u32(what)?) << 32 | u64::from(low))
    }

    /// Reads the next `count` bytes. Fails if the file is shorter.
    fn bytes(&mut self, count: u64, what: &str) -> Result<Vec<u8>, ImportError> {
        let left = self.len - self.read;
        if count > left {
            return Err(self.unexpected(
                what,
                format!("cut off at byte {}", self.len),
                format!("{count} bytes at {}", self.read),
            ));
        }
        let mut bytes = vec![0; usize::try_from(count).unwrap_or(usize::MAX)];
        self.reader.read_exact(&mut bytes).map_err(read_error(self.path))?;
        self.read += count;
        Ok(bytes)
    }

    fn unexpected(&self, what: &str, found: impl ToString, expected: impl Into<String>) -> ImportError {
        unexpected(self.path, what, found, expected)
    }
}

/// Returns the alignment of the data: 32 unless the file names another power of two.
fn alignment(metadata: &BTreeMap<String, Value>) -> u64 {
    match metadata.get("general.alignment") {
        Some(&Value::Unsigned(alignment)) if alignment.is_power_of_two() => alignment,
        _ => ALIGNMENT as u64,
    }
}

/// Converts a number or bool. `bytes` has the length that [`Cursor::width`] returns.
fn scalar(kind: u32, bytes: &[u8]) -> Value {
    let mut eight = [0; 8];
    eight[..bytes.len()].copy_from_slice(bytes);
    let (unsigned, unused) = (u64::from_le_bytes(eight), 64 - 8 * bytes.len() as u32);
    match kind {
        1 | 3 | 5 | 11 => Value::Signed((unsigned as i64) << unused >> unused),
        6 => Value::Float(shortest(f32::from_bits(unsigned as u32))),
        7 => Value::Bool(unsigned != 0),
        12 => Value::Float(f64::from_bits(unsigned)),
        _ => Value::Unsigned(unsigned),
    }
}

/// Converts a number in single precision to the double with the same shortest decimal: 1e-5, not 9.99999974e-6.
fn shortest(value: f32) -> f64 {
    value.to_string().parse().unwrap_or(f64::from(value))
}

/// The format's type numbers of the supported encodings.
pub(super) const ENCODINGS: [(u32, Encoding); 13] = [
    (0, Encoding::F32),
    (1, Encoding::F16),
    (2, Encoding::Q4_0),
    (3, Encoding::Q4_1),
    (6, Encoding::Q5_0),
    (7, Encoding::Q5_1),
    (8, Encoding::Q8_0),
    (10, Encoding::Q2K),
    (11, Encoding::Q3K),
    (12, Encoding::Q4K),
    (13, Encoding::Q5K),
    (14, Encoding::Q6K),
    (30, Encoding::Bf16),
];

fn encoding(kind: u32) -> Option<Encoding> {
    let known = ENCODINGS.iter().find(|(one, _)| *one == kind);
    known.map(|(_, encoding)| *encoding)
}

/// Name of the tensor with the factors that stretch the RoPE wavelengths of Llama 3: one factor for each pair of values
/// in a head.
pub(crate) const ROPE_FACTORS: &str = "rope_freqs.weight";

/// Returns the values of the tensor [`ROPE_FACTORS`] for a model.
pub(super) fn rope_factors(config: &ModelConfig) -> Vec<f32> {
    let plain = ModelConfig {
        rope_scaling: None,
        ..config.clone()
    };
    let pairs = frequencies(&plain).into_iter().zip(frequencies(config));
    pairs.map(|(plain, stretched)| (plain / stretched) as f32).collect()
}

pub(super) fn norm_eps_key(family: Family) -> &'static str {
    match family.facts().has_biases_everywhere {
        true => "attention.layer_norm_epsilon",
        false => "attention.layer_norm_rms_epsilon",
    }
}

/// Reads and checks the model that the metadata describe. If the model handles long texts by a method that Murmur does
/// not support, also returns the method's name; see [`super::Imported::limit`].
pub(crate) fn model_config(gguf: &Gguf) -> Result<(ModelConfig, Option<&'static str>), ImportError> {
    let name = gguf.text("general.architecture").unwrap_or("absent");
    let names = Family::ALL.map(|family| family.facts().gguf_name);
    let Some(at) = names.iter().position(|known| *known == name) else {
        let [others @ .., last] = names;
        let expected = format!("{} or {last}", others.join(", "));
        return Err(unexpected(&gguf.path, "general.architecture", name, expected));
    };
    let family = Family::ALL[at];
    let keys = Keys { gguf, name };
    keys.check_equal("expert_count", 0)?;
    let (max_seq_len, limit) = keys.context()?;
    let heads = keys.size("attention.head_count")?;
    let dim = keys.size("embedding_length")?;
    let head_dim = match keys.optional_size("attention.key_length")? {
        Some(width) if width.checked_mul(heads) != Some(dim) => Some(width),
        _ => None,
    };
    let mut config = ModelConfig {
        family,
        vocab_size: keys.vocab_size()?,
        dim,
        layers: keys.size("block_count")?,
        heads,
        kv_heads: keys.optional_size("attention.head_count_kv")?.unwrap_or(heads),
        head_dim,
        ffn: keys.size("feed_forward_length")?,
        max_seq_len,
        rope_theta: keys.number("rope.freq_base")?.unwrap_or(10_000.0),
        rope_scaling: keys.rope_scaling()?,
        norm_eps: keys.norm_eps(family)?,
        tied_embeddings: !gguf.archive.tensors.contains_key("output.weight"),
    };
    validate(&gguf.path, &config)?;
    if family.has_rope() {
        keys.check_equal("rope.dimension_count", config.head_dim())?;
        keys.check_equal("attention.value_length", config.head_dim())?;
        if gguf.archive.tensors.contains_key(ROPE_FACTORS) {
            config.rope_scaling = Some(llama3(gguf, &config)?);
        }
    }
    Ok((config, limit))
}

fn validate(path: &Path, config: &ModelConfig) -> Result<(), ImportError> {
    config.validate().map_err(|error| ImportError::Config {
        path: path.to_owned(),
        source: HfConfigError::Bound(error),
    })
}

/// Finds the Llama 3 settings that give the factors in the file.
fn llama3(gguf: &Gguf, plain: &ModelConfig) -> Result<RopeScaling, ImportError> {
    let factors = gguf.archive.read(ROPE_FACTORS)?;
    let largest = factors.iter().copied().fold(1.0, f32::max);
    let scaling = RopeScaling::Llama3 {
        factor: f64::from(largest),
        low_freq_factor: 1.0,
        high_freq_factor: 4.0,
        original_max_position_embeddings: 8192,
    };
    let stretched = ModelConfig {
        rope_scaling: Some(scaling),
        ..plain.clone()
    };
    validate(&gguf.path, &stretched)?;
    let expected = rope_factors(&stretched);
    let near = |(found, expected): (&f32, &f32)| (found - expected).abs() < 1e-4 * expected;
    if factors.len() == expected.len() && factors.iter().zip(&expected).all(near) {
        return Ok(scaling);
    }
    let found = format!("{} factors up to {largest}", factors.len());
    Err(unexpected(
        &gguf.path,
        format!("tensor {ROPE_FACTORS}"),
        found,
        "those of Llama 3.1 or 3.2 (from 8192 tokens)",
    ))
}

/// Reads the metadata keys that start with the name of the model's architecture, such as `llama.`.
struct Keys<'a> {
    gguf: &'a Gguf,
    name: &'a str,
}

impl Keys<'_> {
    /// Returns the full key, with the architecture in front, and its value.
    fn get(&self, key: &str) -> (String, Option<&Value>) {
        let key = format!("{}.{key}", self.name);
        let value = self.gguf.get(&key);
        (key, value)
    }

    fn optional_size(&self, key: &str) -> Result<Option<usize>, ImportError> {
        let (key, value) = self.get(key);
        let size = match value {
            None => return Ok(None),
            Some(&Value::Unsigned(size)) => usize::try_from(size).ok(),
            Some(&Value::Signed(size)) => usize::try_from(size).ok(),
            Some(_) => None,
        };
        match size {
            Some(size) => Ok(Some(size)),
            None => Err(self.unexpected(key, value, "a whole number")),
        }
    }

    fn size(&self, key: &str) -> Result<usize, ImportError> {
        let size = self.optional_size(key)?;
        size.ok_or_else(|| self.unexpected(self.get(key).0, None, "a whole number"))
    }

    fn number(&self, key: &str) -> Result<Option<f64>, ImportError> {
        let (key, value) = self.get(key);
        match value {
            None => Ok(None),
            Some(Value::Float(number)) => Ok(Some(*number)),
            Some(_) => Err(self.unexpected(key, value, "a number")),
        }
    }

    fn norm_eps(&self, family: Family) -> Result<f64, ImportError> {
        let key = norm_eps_key(family);
        let eps = self.number(key)?;
        eps.ok_or_else(|| self.unexpected(self.get(key).0, None, "a number"))
    }

    /// Returns the size of the vocabulary, which is the number of rows of the embedding. Fails if the metadata name
    /// another number.
    fn vocab_size(&self) -> Result<usize, ImportError> {
        let embedding = self.gguf.archive.tensors.get("token_embd.weight");
        let rows = embedding.and_then(|stored| stored.shape.first().copied());
        let rows =
            rows.ok_or_else(|| unexpected(&self.gguf.path, "tensor token_embd.weight", "absent", "the embedding"))?;
        self.check_equal("vocab_size", rows)?;
        Ok(rows)
    }

    fn check_equal(&self, key: &str, expected: usize) -> Result<(), ImportError> {
        match self.optional_size(key)? {
            Some(found) if found != expected => Err(unexpected(
                &self.gguf.path,
                self.get(key).0,
                found,
                expected.to_string(),
            )),
            _ => Ok(()),
        }
    }

    /// Returns the length of the longest text in which a sliding attention window makes no difference. If that is
    /// shorter than the model's own context, also returns the name of the limit.
    fn context(&self) -> Result<(usize, Option<&'static str>), ImportError> {
        let whole = self.size("context_length")?;
        match self.optional_size("attention.sliding_window")? {
            Some(window) if (1..whole).contains(&window) => Ok((window, Some(SLIDING_WINDOW))),
            _ => Ok((whole, None)),
        }
    }

    fn rope_scaling(&self) -> Result<Option<RopeScaling>, ImportError> {
        let (key, kind) = self.get("rope.scaling.type");
        match kind {
            None => Ok(None),
            Some(Value::Text(kind)) if kind == "none" => Ok(None),
            Some(Value::Text(kind)) if kind == "linear" => match self.number("rope.scaling.factor")? {
                Some(factor) => Ok(Some(RopeScaling::Linear { factor })),
                None => Err(self.unexpected(self.get("rope.scaling.factor").0, None, "a number")),
            },
            other => Err(self.unexpected(key, other, "none or linear")),
        }
    }

    fn unexpected(&self, key: String, found: Option<&Value>, expected: &str) -> ImportError {
        let found = match found {
            None => "absent".to_owned(),
            Some(Value::Unsigned(value)) => value.to_string(),
            Some(Value::Signed(value)) => value.to_string(),
            Some(Value::Float(value)) => value.to_string(),
            Some(Value::Bool(value)) => value.to_string(),
            Some(Value::Text(text)) => format!("{:?}", text.chars().take(60).collect::<String>()),
            Some(Value::Texts(_) | Value::Numbers(..)) => "an array".to_owned(),
        };
        unexpected(&self.gguf.path, key, found, expected)
    }
}
