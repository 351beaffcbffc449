//! Tells from a few rows of a model's matrices how large its weights are, and whether it has been trained.
//!
//! Initial weights are independent, so two rows of `n` values have a mean squared correlation of `1 / (n - 1)`. Training
//! makes rows resemble each other: the median matrix of SmolLM2-135M has 1.6 times that value, and distilgpt2's 3.5 times.
//!
//! This module is internal: only Murmur's own crates may use it, and any release may change it.

use std::path::Path;

use super::gguf::Gguf;
use super::safetensors::open_folder;
use super::tensors::{Archive, ImportError, Stored};
use crate::cpu::lane_sum;

/// The most matrices that are read, and the most rows of each.
const MATRICES: usize = 15;
const ROWS: usize = 128;
/// A matrix counts as trained if its correlation is this many standard deviations above that of random rows.
const DEVIATIONS: f64 = 4.0;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WeightSample {
    /// The root mean square of the median matrix.
    pub rms: f64,
    /// Whether a norm has moved, or a third of the matrices are not random.
    pub is_trained: bool,
}

impl WeightSample {
    /// Reads a folder with safetensors, or a GGUF file. Returns `None` if the model has no matrix to judge.
    pub fn read(path: &Path) -> Result<Option<Self>, ImportError> {
        let archive = match path.is_dir() {
            true => open_folder(path)?,
            false => Gguf::open(path)?.archive,
        };
        let is_matrix = |one: &Stored| matches!(one.shape[..], [(8..), 8..=131_072]) && one.encoding.is_some();
        let mut matrices: Vec<_> = archive
            .tensors
            .iter()
            .filter(|(name, one)| is_matrix(one) && !name.contains(".lora_"))
            .collect();
        // Evenly spaced picks could hit the same matrix of each block.
        matrices.sort_by_cached_key(|(name, _)| *blake3::hash(name.as_bytes()).as_bytes());
        let mut found = Vec::new();
        for (name, one) in matrices {
            found.extend(Self::of_matrix(
                archive.read_start(name, ROWS * one.shape[1])?,
                one.shape[1],
            ));
            if found.len() == MATRICES {
                break;
            }
        }
        found.sort_by(|a, b| a.rms.total_cmp(&b.rms));
        let is_trained =
            has_trained_norm(&archive)? || 3 * found.iter().filter(|one| one.is_trained).count() >= found.len();
        Ok(found
            .get(found.len().saturating_sub(1) / 2)
            .map(|median| Self { is_trained, ..*median }))
    }

    /// Returns `None` for constants, such as masks and matrices that start at zero.
    fn of_matrix(mut values: Vec<f32>, columns: usize) -> Option<Self> {
        let dot = |a: &[f32], b: &[f32]| f64::from(lane_sum(a, b, |a, b| a * b));
        let rms = (dot(&values, &values) / values.len() as f64).sqrt();
        if !rms.is_normal() || values.iter().all(|value| value.fract() == 0.0) {
            return None;
        }
        for row in values.chunks_exact_mut(columns) {
            let mean = row.iter().sum::<f32>() / columns as f32;
            row.iter_mut().for_each(|value| *value -= mean);
        }
        let rows = values.chunks_exact(columns).map(|row| (row, dot(row, row)));
        let rows: Vec<_> = rows.filter(|(_, squares)| *squares > 0.0).collect();
        let (mut sum, mut pairs) = (0.0, 0.0_f64);
        for (at, (a, of_a)) in rows.iter().enumerate() {
            for (b, of_b) in &rows[..at] {
                (sum, pairs) = (sum + dot(a, b).powi(2) / (of_a * of_b), pairs + 1.0);
            }
        }
        let is_trained = sum / pairs * (columns - 1) as f64 > 1.0 + DEVIATIONS * (2.0 / pairs).sqrt();
        (pairs > 0.0).then_some(Self { rms, is_trained })
    }
}

/// Returns whether the weights of the first norm differ from each other. They show even a few steps of training.
fn has_trained_norm(archive: &Archive) -> Result<bool, ImportError> {
    let is_norm = |name: &str| name.ends_with("norm.weight") || name.ends_with("ln_f.weight");
    let Some(name) = archive.tensors.keys().find(|name| is_norm(name)) else {
        return Ok(false);
    };
    Ok(archive.read_start(name, 256)?.windows(2).any(|pair| pair[0] != pair[1]))
}
