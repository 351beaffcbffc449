//! The budget of bytes and the slices that follow from the table `[training.scale]`.

use coordinatorless::config::TimingConfig;
use coordinatorless::config::scale::ScaleConfig;
use trainer::codec::{AnyCodec, Codec, Slices};
use trainer::scale::{sliced_k, sum_k};

/// Without `exchange_secs`, the exchange of a round may take this share of `timing.train_secs`.
pub const EXCHANGE_SHARE: f64 = 0.2;
/// A summer fetches its slice from all members, so beyond this many, k falls in proportion.
const FULL_K_MEMBERS: u64 = 256;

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
    let of_sums = match scale.sum_k {
        0 => sum_k(codec.chunk()),
        named => named as usize,
    };
    let most = match scale.slice_k {
        0 if scale.line_mbit > 0.0 => sliced_k(codec.chunk(), size),
        0 => sum_k(codec.chunk()),
        named => (named * FULL_K_MEMBERS / size.max(FULL_K_MEMBERS)).max(1) as usize,
    };
    let with = |k| Slices::new(&codec.with(k, codec.rotation()), scale.slices as usize, of_sums, round);
    // Peers refuse a piece that is longer than the longest sum.
    (1..=most.min(codec.k()).min(of_sums)).rev().find_map(with)
}
