//! Lists the ways in which a run's members can exchange their updates, with the time and the traffic of each.

use anyhow::Result;
use coordinatorless::chain::max_members;
use coordinatorless::chain::scale::{FIRST_SIZE, size_for};
use coordinatorless::config::scale::{MAX_SUM_BYTES, ScaleConfig};
use trainer::codec::{AnyCodec, Codec};
use trainer::scale::SLICES;

use super::efficiency::sum_noise;
use super::{Exchange, Machine, compute_secs, sparse_k};
use crate::run_file::scale::slices_for;
use crate::run_file::{RunPlan, codec_of};

/// With k = 32, SparseLoCo's loss was 3% above that with 128 (arXiv 2508.15706).
pub const LEAST_K: usize = 64;
/// The values of k that a run may get. Beyond a quarter of a chunk, further signs add nothing.
const EACH_K: [usize; 7] = [1024, 512, 256, 192, 128, 96, LEAST_K];
/// From this many members on, sums by slice need less traffic than whole updates with [`LEAST_K`].
pub const SLICES_FROM: usize = 13;

/// A way to exchange the updates.
#[derive(Clone, Copy, Debug)]
pub struct Way {
    /// The k of the run file, if the codec is sparse. With slices, a very large run sends fewer values.
    pub k: Option<usize>,
    /// `training.scale.sum_k`, if the members sum by slice.
    pub sum_k: Option<usize>,
    /// The size of the longest update, for each trained parameter.
    pub(super) bytes_per_param: f64,
    pub(super) sum_noise: f64,
    pub(super) exchange: Exchange,
    /// The time of a round in which members do not train.
    pub(super) idle_secs: f64,
    /// The part of that time until an update has reached the members that add it up.
    pub(super) delivery_secs: f64,
    /// With a lower `training.scale.exchange_secs`, the run would lower k.
    pub(super) exchange_secs: f64,
}

impl Way {
    /// Lists the ways that the run's protocol and the limits of a record allow. The plan's own k comes first.
    ///
    /// # Errors
    /// The codec refuses the model (exit code 2).
    pub fn all(plan: &RunPlan, machine: &Machine, members: usize) -> Result<Vec<Self>> {
        let planned = plan.training.compression.k.max(LEAST_K);
        // The rates of fine-tuning were measured with no larger k.
        let is_other = |k: &usize| *k < planned || (*k > planned && plan.fine_tuning.is_none());
        let mut ways = Vec::new();
        for k in [planned].into_iter().chain(EACH_K.into_iter().filter(is_other)) {
            let mut training = plan.training.clone();
            let chunk = training.compression.chunk;
            training.compression.k = k.min(chunk);
            let codec = codec_of(&plan.model, &training)?;
            ways.extend(Self::whole(&codec, machine, members));
            for sum_k in [chunk / 2, chunk / 4] {
                let scale = ScaleConfig {
                    line_mbit: machine.line.slower_mbit(),
                    slices: SLICES.min(codec.params().div_ceil(chunk)) as u64,
                    slice_k: k as u64,
                    sum_k: sum_k as u64,
                    ..ScaleConfig::default()
                };
                ways.extend(Self::sliced(&codec, &scale, machine, members));
            }
        }
        Ok(ways)
    }

    /// Returns the way in which every member gets every update, if these fit a record.
    fn whole(codec: &AnyCodec, machine: &Machine, members: usize) -> Option<Self> {
        let size = size_for(members as u64);
        let fitted = if size > FIRST_SIZE && sparse_k(codec).is_some() {
            (size - 1) * codec.max_total_bytes()
        } else {
            0
        };
        (members <= max_members(codec.max_total_bytes())).then(|| Self {
            exchange_secs: fitted as f64 / (machine.line.setting() as f64 * 125_000.0),
            ..Self::of(codec, None, machine, members)
        })
    }

    /// Returns the way in which members sum by slice, unless their k would be too small.
    fn sliced(codec: &AnyCodec, scale: &ScaleConfig, machine: &Machine, members: usize) -> Option<Self> {
        if members < SLICES_FROM {
            return None;
        }
        let slices = slices_for(codec, scale, size_for(members as u64), 1)?;
        let sums = slices.sums();
        let bytes = sums.iter().map(Codec::max_total_bytes).sum();
        let fits = slices.whole().k() >= LEAST_K && slices.max_sum_bytes() <= MAX_SUM_BYTES;
        fits.then(|| Self {
            k: sparse_k(codec),
            sum_k: Some(sums[0].k()),
            sum_noise: sum_noise(&sums[0]),
            ..Self::of(
                &AnyCodec::Sparse(slices.whole().clone()),
                Some((sums.len(), bytes)),
                machine,
                members,
            )
        })
    }

    /// Takes the longest contribution, so that a run is no slower than planned.
    fn of(codec: &AnyCodec, sums: Option<(usize, u64)>, machine: &Machine, members: usize) -> Self {
        let bytes = codec.max_total_bytes();
        let exchange = Exchange::of(members, bytes, sums);
        let compute_secs: f64 = compute_secs(codec, members, bytes, sums, machine).iter().sum();
        Self {
            k: sparse_k(codec),
            sum_k: None,
            bytes_per_param: bytes as f64 / codec.params() as f64,
            sum_noise: 0.0,
            exchange,
            idle_secs: exchange.secs(machine) + compute_secs,
            delivery_secs: exchange.delivery_secs(machine) + compute_secs,
            exchange_secs: 0.0,
        }
    }
}
