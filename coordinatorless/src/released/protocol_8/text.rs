//! Reads prepared text of format 1, which the release of protocol 8 wrote.
//!
//! ```text
//! DIR/manifest.json       the manifest; the BLAKE3 hash of this file is the root of the data set
//! DIR/shards/HASH.bin     little-endian tokens in the order of the text, named by their BLAKE3 hash
//! ```
//! The training shards come first, then the held-out ones. All have `shard_tokens` tokens but the last of each part.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::Settings;
use crate::types::Hash;

/// The largest number of tokens in a shard, and so in memory.
const MAX_SHARD_TOKENS: u64 = 1 << 25;
const MAX_SEQ_LEN: u64 = 1 << 20;

/// Why prepared text cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error("cannot read {}: {source}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("{} is damaged: {reason}; restore it from a copy, or prepare the text again", path.display())]
    Damaged { path: PathBuf, reason: String },
}

/// The description of a data set.
#[derive(Debug, Deserialize)]
pub struct Manifest {
    /// `bytes` or `gpt2`.
    pub tokenizer: String,
    pub seq_len: u64,
    pub token_bytes: u64,
    shard_tokens: u64,
    pub documents: u64,
    pub text_bytes: u64,
    pub train_tokens: u64,
    pub held_out_tokens: u64,
    pub shards: Vec<Shard>,
}

#[derive(Debug, Deserialize)]
pub struct Shard {
    hash: Hash,
    tokens: u64,
}

impl Manifest {
    /// Returns the number of token ids, or `None` if the fields contradict each other.
    fn vocab_size(&self) -> Option<u32> {
        let mut shards = self.shards.iter();
        let mut has_shards = |mut left: u64| {
            while left > 0 {
                let expected = left.min(self.shard_tokens);
                shards.next().filter(|shard| shard.tokens == expected)?;
                left -= expected;
            }
            Some(())
        };
        has_shards(self.train_tokens).and_then(|()| has_shards(self.held_out_tokens))?;
        let is_sound = shards.next().is_none()
            && (1..=MAX_SHARD_TOKENS).contains(&self.shard_tokens)
            && (1..=MAX_SEQ_LEN).contains(&self.seq_len)
            && self.train_tokens > self.seq_len;
        match (self.tokenizer.as_str(), self.token_bytes) {
            ("bytes", 1) if is_sound => Some(256),
            ("gpt2", 2) if is_sound => Some(50_257),
            _ => None,
        }
    }

    /// Returns the number of shards with training tokens.
    pub fn train_shards(&self) -> usize {
        self.train_tokens.div_ceil(self.shard_tokens) as usize
    }

    pub fn train_sequences(&self) -> u64 {
        self.train_tokens.saturating_sub(1) / self.seq_len
    }

    pub fn held_out_sequences(&self) -> u64 {
        self.held_out_tokens.saturating_sub(1) / self.seq_len
    }
}

/// An open data folder.
pub struct Text {
    dir: PathBuf,
    pub manifest: Manifest,
    pub root: Hash,
    vocab_size: u32,
    /// The number and the tokens of the shard that was read last.
    recent: Option<(usize, Vec<u32>)>,
}

#[derive(Deserialize)]
struct Versioned {
    version: u64,
}

impl Text {
    /// Opens a data folder. Returns `None` if it has no manifest of format 1.
    ///
    /// # Errors
    /// The manifest is damaged.
    pub fn open(dir: &Path) -> Result<Option<Self>, TextError> {
        let path = dir.join("manifest.json");
        let bytes = std::fs::read(&path).unwrap_or_default();
        if !matches!(serde_json::from_slice(&bytes), Ok(Versioned { version: 1 })) {
            return Ok(None);
        }
        let damaged = |reason: String| TextError::Damaged {
            path: path.clone(),
            reason,
        };
        let manifest: Manifest = serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        let vocab_size = manifest.vocab_size();
        Ok(Some(Self {
            dir: dir.to_owned(),
            vocab_size: vocab_size.ok_or_else(|| damaged("its fields contradict each other".to_owned()))?,
            manifest,
            root: Hash::of(&bytes),
            recent: None,
        }))
    }

    /// Opens the data folder of a run.
    ///
    /// # Errors
    /// The manifest is missing, damaged, or that of another text.
    pub fn of_run(dir: &Path, settings: &Settings) -> Result<Self, TextError> {
        let text = Self::open(dir)?.filter(|text| text.root == settings.data.manifest);
        text.ok_or_else(|| TextError::Damaged {
            path: dir.to_owned(),
            reason: format!("it has no manifest with the hash {}", settings.data.manifest),
        })
    }

    /// Reads the tokens of a shard, and checks them.
    ///
    /// # Panics
    /// If there is no such shard.
    pub fn shard(&self, index: usize) -> Result<Vec<u32>, TextError> {
        let shard = &self.manifest.shards[index];
        let path = self.dir.join(format!("shards/{}.bin", shard.hash));
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(source) => return Err(TextError::Io { path, source }),
        };
        let width = self.manifest.token_bytes;
        let token = |bytes: &[u8]| bytes.iter().rev().fold(0, |id, byte| id << 8 | u32::from(*byte));
        let tokens: Vec<u32> = bytes.chunks(width as usize).map(token).collect();
        let reason = if Hash::of(&bytes) != shard.hash || bytes.len() as u64 != shard.tokens * width {
            "its hash or its length is not that in the manifest"
        } else if tokens.iter().any(|token| *token >= self.vocab_size) {
            "it has a token that the vocabulary lacks"
        } else {
            return Ok(tokens);
        };
        let reason = reason.to_owned();
        Err(TextError::Damaged { path, reason })
    }

    /// Returns a training sequence: `seq_len + 1` tokens.
    ///
    /// # Panics
    /// If there is no such sequence.
    pub fn train(&mut self, sequence: u64) -> Result<Vec<u32>, TextError> {
        assert!(sequence < self.manifest.train_sequences(), "no sequence {sequence}");
        self.sequence(0, sequence)
    }

    /// Returns up to `count` held-out sequences, spread evenly over all. Evaluations and their proofs used these.
    pub fn held_out_sample(&mut self, count: u64) -> Result<Vec<Vec<u32>>, TextError> {
        let (all, first) = (self.manifest.held_out_sequences(), self.manifest.train_shards());
        let count = count.min(all);
        let place = |i| (u128::from(i) * u128::from(all) / u128::from(count)) as u64;
        (0..count).map(|i| self.sequence(first, place(i))).collect()
    }

    /// Reads a sequence of the part that begins with the shard `first`.
    fn sequence(&mut self, first: usize, sequence: u64) -> Result<Vec<u32>, TextError> {
        let (span, start) = (self.manifest.shard_tokens, sequence * self.manifest.seq_len);
        let places = start..=start + self.manifest.seq_len;
        let token = |at: u64| {
            let index = first + (at / span) as usize;
            let (_, tokens) = match self.recent.take().filter(|(recent, _)| *recent == index) {
                Some(recent) => self.recent.insert(recent),
                None => self.recent.insert((index, self.shard(index)?)),
            };
            Ok(tokens[(at % span) as usize])
        };
        places.map(token).collect()
    }

    /// Returns the training sequence at a position of a run. Each epoch is a permutation of all sequences: a Feistel
    /// network of six rounds, repeated until its result is the number of a sequence.
    pub fn sequence_at(&self, settings: &Settings, position: u64) -> u64 {
        let count = self.manifest.train_sequences();
        let mut keys = [0; 48];
        blake3::Hasher::new_derive_key("murmur/v1/sequence-order")
            .update(&blake3::derive_key("murmur/v1/data-order", &settings.run.0))
            .update(&count.to_le_bytes())
            .update(&(position / count).to_le_bytes())
            .finalize_xof()
            .fill(&mut keys);
        let half = (u64::BITS - (count - 1).leading_zeros()).div_ceil(2).max(1);
        let (mask, mut value) = ((1 << half) - 1, position % count);
        loop {
            for key in keys.as_chunks().0 {
                let right = value & mask;
                let mut mixed = right ^ u64::from_le_bytes(*key);
                mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
                value = (right << half) | ((value >> half) ^ ((mixed ^ (mixed >> 31)) & mask));
            }
            if value < count {
                return value;
            }
        }
    }
}
