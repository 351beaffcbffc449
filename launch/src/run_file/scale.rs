//! The budget of bytes and the slices that follow from the table `[training.scale]`.

use coordinatorless::config::TimingConfig;
use coordinatorless::config::scale::ScaleConfig;
use trainer::codec::{AnyCodec, Codec, Slices};
use trainer::scale::{sliced_k, sum_k};

/// Without `exchange_secs`, the exchange of a round may take this share of `timing.train_secs`.
pub const EXCHANGE_SHARE: f64 = 0.2;

/// Returns the bytes that a member may send in a round, if k follows its line.
pub fn line_bytes(scale: &ScaleConfig, timing: &TimingConfig) -> Option<u64> {
    let rate = scale.line_mbit * 125_000.0;
    // All peers must get the same k, so the order of these products must stay.
    let bytes = match scale.exchange_secs > 0.0 {
        true => rate * scale.exchange_secs,
        false => rate * timing.train_secs * EXCHANGE_SHARE,
    };
    (scale.line_mbit > 0.0).then_some(bytes as u64)
}

/// Returns the slices of a round in a run of this size. Their k is the largest at which a piece fits into a shard, up to the
/// `planned` one. Returns `None` if the codec is not sparse, or the model has too few chunks.
pub fn slices_for(planned: &AnyCodec, scale: &ScaleConfig, size: u64, round: u64) -> Option<Slices> {
    let AnyCodec::Sparse(codec) = planned else { return None };
    let most = match scale.line_mbit > 0.0 {
        true => sliced_k(codec.chunk(), size),
        false => sum_k(codec.chunk()),
    };
    let with = |k| {
        Slices::new(
            &codec.with(k, codec.rotation()),
            scale.slices as usize,
            sum_k(codec.chunk()),
            round,
        )
    };
    (1..=most.min(codec.k())).rev().find_map(with)
}
