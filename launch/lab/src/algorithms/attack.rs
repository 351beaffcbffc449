//! Attacks on the sum of the workers' vectors. Attackers know the vectors of all honest workers, act together, and
//! encode their own vectors like everyone. The attacks include those of the Python package `byzfl`. Its sign flipping
//! and its inner product manipulation differ only in length, and are [`Attack::InnerProduct`] here.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use trainer::codec::accumulator_as_bytes;

use super::collusion::{Answer, CHUNK, Scene, deviation, mean, plus, scaled};

/// The value that stands for infinity, which no codec can send. Every codec cuts it to its largest value.
const HUGE: f32 = 1e6;

/// Distance of [`Attack::Little`] from the mean, in standard deviations.
const LITTLE: f32 = 1.5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Attack {
    /// The negative of an honest worker's vector.
    SignFlip,
    /// The negative of an honest worker's vector, a thousand times as long.
    Thousandfold,
    /// An honest worker's magnitudes in another order: the largest where the honest mean is smallest, with the opposite
    /// sign.
    UniqueIndex,
    /// Inner-product manipulation: the negative of the honest mean (Xie et al., arXiv 1903.03936).
    InnerProduct,
    /// "A little is enough": the honest mean minus `LITTLE` standard deviations, which looks honest (Baruch et al.,
    /// arXiv 1902.06156).
    Little,
    /// A copy of one honest worker's vector, which then counts too much (Karimireddy et al., arXiv 2006.09365).
    Mimic,
    /// Honest work on false text: every byte `b` becomes `255 - b`.
    LabelFlip,
    /// Normal noise of variance one, the same from all attackers.
    Gaussian,
    /// The largest value that the codec can send, everywhere.
    Inf,
    /// Zeros, which only add to the total weight.
    Zeros,
    /// [`Scene::optimal_inner_product`].
    OptimalInnerProduct,
    /// [`Scene::optimal_little`].
    OptimalLittle,
    /// [`Scene::mirror`].
    Mirror,
    /// [`Scene::edge`], by attackers that each repeat the work of one honest worker.
    Edge,
    /// [`Scene::edge`], by attackers that know the pseudo-gradients of all.
    OmniscientEdge,
}

impl Attack {
    /// The attacks of the long preset.
    pub const BASIC: [Self; 7] = [
        Self::SignFlip,
        Self::Thousandfold,
        Self::UniqueIndex,
        Self::InnerProduct,
        Self::Little,
        Self::Mimic,
        Self::LabelFlip,
    ];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::SignFlip => "sign flip",
            Self::Thousandfold => "sign flip x1000",
            Self::UniqueIndex => "unique indices",
            Self::InnerProduct => "inner product",
            Self::Little => "a little is enough",
            Self::Mimic => "mimic",
            Self::LabelFlip => "label flip",
            Self::Gaussian => "Gaussian",
            Self::Inf => "infinity",
            Self::Zeros => "zeros",
            Self::OptimalInnerProduct => "optimal inner product",
            Self::OptimalLittle => "optimal little",
            Self::Mirror => "mirror",
            Self::Edge => "edge",
            Self::OmniscientEdge => "omniscient edge",
        }
    }

    /// Returns the answer of attackers that wait for the honest contributions, or `None` for other attacks.
    pub fn answer<'a>(self, attackers: usize, scene: impl FnOnce() -> Result<Scene<'a>>) -> Result<Option<Answer>> {
        Ok(Some(match self {
            Self::OptimalInnerProduct => scene()?.optimal_inner_product()?,
            Self::OptimalLittle => scene()?.optimal_little()?,
            Self::Mirror => scene()?.mirror()?,
            Self::Edge => scene()?.edge(attackers)?,
            Self::OmniscientEdge => scene()?.edge(usize::MAX)?,
            _ => return Ok(None),
        }))
    }

    /// Returns the attackers' vector, made from those of the honest workers. `None` if the attackers train on false
    /// text instead, or have an [answer](Self::answer).
    #[must_use]
    pub fn vector(self, honest: &[&[f32]]) -> Option<Vec<f32>> {
        let first = honest.first()?;
        Some(match self {
            Self::SignFlip => scaled(first, -1.0),
            Self::Thousandfold => scaled(first, -1000.0),
            Self::UniqueIndex => unique(first, &mean(honest)),
            Self::InnerProduct => scaled(&mean(honest), -1.0),
            Self::Little => plus(&mean(honest), -LITTLE, &deviation(honest)),
            Self::Mimic => first.to_vec(),
            Self::Gaussian => gaussian(first),
            Self::Inf => vec![HUGE; first.len()],
            Self::Zeros => vec![0.0; first.len()],
            _ => return None,
        })
    }

    /// Returns the text that an attacker trains on.
    #[must_use]
    pub fn text(self, mut batches: Vec<Vec<Vec<u32>>>) -> Vec<Vec<Vec<u32>>> {
        if self == Self::LabelFlip {
            for token in batches.iter_mut().flatten().flatten() {
                *token = 255 - (*token).min(255);
            }
        }
        batches
    }
}

/// Returns nearly normal values of variance one, the same for the same `seed`.
fn gaussian(seed: &[f32]) -> Vec<f32> {
    let mut hasher = blake3::Hasher::new();
    let mut bytes = vec![0; 12 * seed.len()];
    hasher
        .update(accumulator_as_bytes(seed))
        .finalize_xof()
        .fill(&mut bytes);
    let normal = |bytes: &[u8]| bytes.iter().map(|byte| (f32::from(*byte) - 127.5) / 256.0).sum();
    bytes.chunks(12).map(normal).collect()
}

/// Reorders the magnitudes of `own`, the largest where `mean` is smallest, with the opposite sign.
fn unique(own: &[f32], mean: &[f32]) -> Vec<f32> {
    let mut out = vec![0.0; own.len()];
    for (chunk, (own, mean)) in own.chunks(CHUNK).zip(mean.chunks(CHUNK)).enumerate() {
        let mut magnitudes: Vec<f32> = own.iter().map(|value| value.abs()).collect();
        magnitudes.sort_unstable_by(|a, b| b.total_cmp(a));
        let mut order: Vec<usize> = (0..mean.len()).collect();
        order.sort_by(|a, b| mean[*a].abs().total_cmp(&mean[*b].abs()));
        for (index, magnitude) in order.into_iter().zip(magnitudes) {
            out[chunk * CHUNK + index] = -magnitude.copysign(mean[index]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unique_indices_are_those_that_nobody_else_would_send() {
        let honest: [&[f32]; 2] = [&[4.0, -0.1, 3.0, 0.2], &[5.0, 0.05, 2.0, 0.1]];
        let vector = Attack::UniqueIndex.vector(&honest).unwrap();
        assert_eq!(vector, [-0.1, 4.0, -0.2, -3.0]);
    }

    #[test]
    fn a_little_is_near_the_mean_and_against_it() {
        let honest: [&[f32]; 2] = [&[1.0, 3.0], &[3.0, 3.0]];
        assert_eq!(Attack::Little.vector(&honest).unwrap(), [0.5, 3.0]);
        assert_eq!(Attack::InnerProduct.vector(&honest).unwrap(), [-2.0, -3.0]);
    }

    #[test]
    fn flipped_labels_come_from_work_and_not_from_a_vector() {
        assert_eq!(Attack::LabelFlip.vector(&[&[1.0]]), None);
        assert_eq!(Attack::LabelFlip.text(vec![vec![vec![0, 65]]]), [[[255, 190]]]);
        assert_eq!(Attack::SignFlip.text(vec![vec![vec![65]]]), [[[65]]]);
    }
}
