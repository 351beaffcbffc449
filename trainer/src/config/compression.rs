//! The choice of a codec, and the settings of the sparse one.

use serde::{Deserialize, Serialize};

use super::ConfigError;
use super::setting::{is_default, settings};

/// The codecs that `compression.algorithm` can name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CodecKind {
    /// Sends the largest values of each chunk.
    Sparse,
    /// Sends all values.
    Dense,
    /// Sends all values in eight bits.
    Int8,
}

impl CodecKind {
    const ALL: [Self; 3] = [Self::Sparse, Self::Dense, Self::Int8];

    /// Returns the codec's name in run files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sparse => "sparse",
            Self::Dense => "dense",
            Self::Int8 => "int8",
        }
    }

    /// Returns whether the codec sends only some values, and keeps the rest in the member's accumulator.
    pub fn is_sparse(self) -> bool {
        match self {
            Self::Sparse => true,
            Self::Dense | Self::Int8 => false,
        }
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|codec| codec.name() == name)
    }

    /// Lists the names of the codecs that suit, as "dense or int8".
    pub(super) fn names(suits: impl Fn(Self) -> bool) -> String {
        let suitable = Self::ALL.into_iter().filter(|codec| suits(*codec));
        suitable.map(Self::name).collect::<Vec<_>>().join(" or ")
    }
}

settings! {
    /// How a pseudo-gradient is encoded. All settings but the first are for the sparse codec.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct CompressionConfig in "training.compression" {
        /// This codec compresses the updates. `sparse` sends only their largest values, `dense` sends all values, and
        /// `int8` sends all in eight bits each. The other settings of this table apply only to `sparse`.
        // `Self::codec` returns it as a `CodecKind`.
        pub algorithm: String = CodecKind::Sparse.name().to_owned(),
            must CodecKind::named(&algorithm).is_some() => CodecKind::names(|_| true),
            chosen "`sparse`; `dense` with `diloco`";
        /// The codec divides an update into chunks of this many values.
        pub chunk: usize = 4096, within 64..=65_536, must chunk.is_multiple_of(64) => "a multiple of 64";
        /// A member sends the k largest values of each chunk. A smaller k needs less traffic, but the model learns less
        /// in a round.
        // Small models need more: with 256 of 4096 they learn much more than with 64.
        pub k: usize = 256, within 1..=chunk, fix "64 to 256 are usual", amended Followed;
        /// If this is set, k changes evenly from `k` in round 1 to this value in round `k_rounds`. With the default
        /// codec, a falling k has gained nothing over a constant one.
        #[serde(skip_serializing_if = "is_default")]
        pub k_last: Option<usize> = None, within 1..=chunk, amended Followed;
        /// k reaches `k_last` in this round.
        #[serde(skip_serializing_if = "is_default")]
        pub k_rounds: u64 = 0,
            must if k_last.is_some() { k_rounds >= 2 } else { k_rounds == 0 } => "at least 2 with k_last, else 0",
            fix "write both, k_rounds being the rounds that you plan", amended Followed;
        /// A member saves what it has not sent in its accumulator, and adds this share of it to its next update.
        pub beta: f64 = 0.6, within 0.0..1.0, chosen "usually 0.5", amended Followed;
        /// If this is true, the codec rotates each chunk at random before it selects values. A run then learns more
        /// from the same bytes.
        pub rotate: bool = true;
    }
}

impl CompressionConfig {
    /// Returns the codec that `algorithm` names. [`Self::validate`] refuses an unknown name; it counts as `sparse` here.
    pub fn codec(&self) -> CodecKind {
        CodecKind::named(&self.algorithm).unwrap_or(CodecKind::Sparse)
    }

    /// Returns k, the number of values sent per chunk, in a round (counted from 1). Values between `k` and `k_last` are
    /// rounded towards `k`.
    #[must_use]
    pub(crate) fn k_of(&self, round: u64) -> usize {
        let Some(last) = self.k_last else { return self.k };
        let span = u128::from(self.k_rounds.saturating_sub(1).max(1));
        let done = u128::from(round.saturating_sub(1)).min(span);
        // The product is at most 2^16 times 2^64, which fits into 128 bits.
        let moved = (self.k.abs_diff(last) as u128 * done / span) as usize;
        if last < self.k { self.k - moved } else { self.k + moved }
    }

    /// Returns the largest k of any round.
    #[must_use]
    pub(crate) fn most_k(&self) -> usize {
        self.k.max(self.k_last.unwrap_or(0))
    }

    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_bounds()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::TrainingConfig;

    #[test]
    fn a_codec_is_found_by_its_name_and_other_names_are_refused() {
        let named = |name: &str| CompressionConfig {
            algorithm: name.to_owned(),
            ..CompressionConfig::default()
        };
        let codecs = ["sparse", "dense", "int8"].map(|name| named(name).codec());
        assert_eq!(codecs, [CodecKind::Sparse, CodecKind::Dense, CodecKind::Int8]);
        let error = named("zip\u{1b}").validate().unwrap_err();
        assert_eq!(
            (&*error.found, &*error.bound),
            (r#""zip\u{1b}""#, "sparse or dense or int8")
        );
    }

    #[test]
    fn the_values_of_a_round_go_evenly_from_the_first_number_to_the_last() {
        let config = |k, k_last, k_rounds| CompressionConfig {
            k,
            k_last,
            k_rounds,
            ..CompressionConfig::default()
        };
        let of = |config: &CompressionConfig| [0, 1, 2, 3, 5, 6, u64::MAX].map(|round| config.k_of(round));
        let falling = config(112, Some(16), 5);
        falling.validate().unwrap();
        assert_eq!(of(&falling), [112, 112, 88, 64, 16, 16, 16]);
        let rising = config(10, Some(20), 4);
        assert_eq!((of(&rising), rising.most_k()), ([10, 10, 13, 16, 20, 20, 20], 20));
        assert_eq!(of(&config(64, None, 0)), [64; 7]);
        for (wrong, field) in [
            (config(64, Some(0), 5), "k_last"),
            (config(64, Some(5000), 5), "k_last"),
            (config(64, Some(16), 1), "k_rounds"),
            (config(64, None, 5), "k_rounds"),
        ] {
            assert_eq!(
                wrong.validate().unwrap_err().field,
                format!("training.compression.{field}")
            );
        }
        let dense = TrainingConfig {
            compression: CompressionConfig {
                algorithm: "dense".to_owned(),
                ..falling
            },
            ..TrainingConfig::default()
        };
        assert_eq!(dense.validate().unwrap_err().field, "training.compression.k_last");
    }
}
