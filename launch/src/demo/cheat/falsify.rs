//! Cheats that train honestly, and then change the update or the accumulator (what a peer has learned but not sent yet).

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use bytes::Bytes;
use coordinatorless::types::{Hash, Round};
use observer::peer_dir::write_whole;
use trainer::codec::{AnyCodec, Codec, accumulator_as_bytes, accumulator_root};
use trainer::config::TrainingConfig;

/// A change to the values of an update.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Change {
    /// Multiplies all values by this factor.
    Times(f32),
    /// Lowers all values by this share of their root mean square.
    Shift(f32),
    /// Replaces the values by noise with the same norm.
    Noise,
    /// Replaces the values by those of the round before.
    Stale,
}

/// Decodes a peer's own updates, changes them, and encodes them again.
pub struct Falsifier {
    change: Change,
    codec: AnyCodec,
    training: TrainingConfig,
    /// The honest values of the last round.
    last: Option<Vec<f32>>,
}

impl Falsifier {
    pub fn new(change: Change, codec: AnyCodec, training: TrainingConfig) -> Self {
        Self {
            change,
            codec,
            training,
            last: None,
        }
    }

    /// Returns the shards to send in place of the honest ones.
    pub fn falsify(&mut self, round: Round, shards: &[Bytes]) -> Result<Vec<Bytes>> {
        let codec = self.codec.in_round(&self.training, round.0);
        let honest = codec.to_dense(shards)?;
        let mut values = changed(self.change, &honest, self.last.as_deref());
        let shards = codec.encode_in_place(&vec![0.0; values.len()], &mut values, 1)?;
        self.last = Some(honest);
        Ok(shards.into_iter().map(Bytes::from).collect())
    }
}

fn changed(change: Change, values: &[f32], last: Option<&[f32]>) -> Vec<f32> {
    let times = |values: &[f32], factor: f32| values.iter().map(|value| value * factor).collect();
    match change {
        Change::Times(factor) => times(values, factor),
        Change::Shift(share) => {
            let shift = share * root_mean_square(values);
            values.iter().map(|value| value - shift).collect()
        }
        Change::Noise => {
            let noise: Vec<f32> = values.iter().map(|_| rand::random::<f32>() - 0.5).collect();
            times(&noise, root_mean_square(values) / root_mean_square(&noise))
        }
        Change::Stale => last.unwrap_or(values).to_vec(),
    }
}

fn root_mean_square(values: &[f32]) -> f32 {
    let squares: f64 = values.iter().map(|value| f64::from(*value).powi(2)).sum();
    (squares / values.len() as f64).sqrt() as f32
}

/// Replaces the file of an accumulator by one with twice the values. Returns the new root and path.
pub fn doubled(accumulator: &Path) -> Result<(Hash, PathBuf)> {
    let bytes = std::fs::read(accumulator).with_context(|| format!("cannot read {}", accumulator.display()))?;
    let (numbers, _) = bytes.as_chunks();
    let values: Vec<f32> = numbers.iter().map(|number| 2.0 * f32::from_le_bytes(*number)).collect();
    let root = Hash(accumulator_root(&values));
    // The trainer finds an accumulator by its root, so the next round starts from the false values.
    let path = accumulator.with_file_name(root.to_string());
    std::fs::remove_file(accumulator)?;
    write_whole(&path, accumulator_as_bytes(&values))?;
    Ok((root, path))
}

#[cfg(test)]
mod tests {
    use trainer::config::CompressionConfig;

    use super::*;

    /// Returns the values that a cheat sends in each round, in a run that sends all values.
    fn sent<const N: usize>(change: Change, rounds: [[f32; 2]; N]) -> [Vec<f32>; N] {
        let dense = CompressionConfig {
            algorithm: "dense".to_owned(),
            ..CompressionConfig::default()
        };
        let codec = AnyCodec::new(2, &dense).unwrap();
        let mut falsifier = Falsifier::new(change, codec.clone(), TrainingConfig::default());
        rounds.map(|mut values| {
            let honest = codec.encode_in_place(&[0.0; 2], &mut values, 1).unwrap();
            let honest: Vec<Bytes> = honest.into_iter().map(Bytes::from).collect();
            codec.to_dense(&falsifier.falsify(Round(1), &honest).unwrap()).unwrap()
        })
    }

    #[test]
    fn a_false_update_decodes_to_the_changed_values() {
        assert_eq!(sent(Change::Times(-2.0), [[1.0, -7.0]]), [[-2.0, 14.0]]);
        assert_eq!(sent(Change::Shift(0.5), [[1.0, -7.0]]), [[-1.5, -9.5]]);
        let rounds = [[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]];
        assert_eq!(sent(Change::Stale, rounds), [[1.0, 2.0], [1.0, 2.0], [3.0, 4.0]]);
        let [noise] = sent(Change::Noise, [[1.0, -7.0]]);
        assert!(noise != [1.0, -7.0] && (root_mean_square(&noise) - 5.0).abs() < 1e-3);
    }

    #[test]
    fn a_forged_accumulator_lies_under_its_own_root() {
        let folder = tempfile::tempdir().unwrap();
        let honest = folder.path().join("honest");
        std::fs::write(&honest, accumulator_as_bytes(&[1.0, -2.0])).unwrap();
        let (root, path) = doubled(&honest).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), accumulator_as_bytes(&[2.0, -4.0]));
        assert_eq!(root, Hash(accumulator_root(&[2.0, -4.0])));
        assert!(path.ends_with(root.to_string()) && !honest.exists());
    }
}
