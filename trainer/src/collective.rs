//! Sums gradients over the devices of one peer. Each device (rank) holds a replica of the model; to other peers, a peer
//! with eight GPUs is one member.
//!
//! The training loop uses only the trait [`Collective`]. [`Threads`] implements it for CPU threads of one process, with
//! the same bits on every rank. `collective::nccl` implements it for CUDA devices (feature `nccl`, loaded at run time).

use std::sync::{Arc, Barrier, Mutex, PoisonError};

use tch::{Kind, Tensor};

use crate::cpu::{host_slice, host_slice_mut};

#[cfg(feature = "nccl")]
pub mod nccl;

/// Why the sum over all ranks failed.
#[derive(Debug, thiserror::Error)]
pub enum CollectiveError {
    #[error("rank {rank} has {found} values, expected {expected}")]
    Length {
        rank: usize,
        /// Number of values of rank 0.
        expected: usize,
        found: usize,
    },
    /// The group cannot sum tensors of this kind or device.
    #[error("the group sums contiguous f32 {expected}, found {found}")]
    Tensor { expected: &'static str, found: String },
    #[error("NCCL: {0}")]
    Nccl(String),
    /// The GPUs failed their test sum. The text says how.
    #[error(
        "the GPUs' test sum {0}. On many boards, GPUs cannot reach each other's memory: set the environment variable NCCL_P2P_DISABLE=1, or name one GPU in --device"
    )]
    TestSum(&'static str),
}

/// One rank's connection to its group, which consists of all ranks of a peer. All ranks must make the same calls in the
/// same order; each call waits until all ranks have made it.
pub trait Collective: Send {
    fn rank(&self) -> usize;
    fn size(&self) -> usize;
    /// Replaces `values` by the sum over all ranks. `values` is contiguous `f32` of the same length on every rank.
    /// After an error no rank may use its values.
    fn sum(&self, values: &mut Tensor) -> Result<(), CollectiveError>;
}

/// State that the threads of a group share.
#[derive(Debug)]
struct Shared {
    /// The values of each rank.
    values: Vec<Mutex<Vec<f32>>>,
    barrier: Barrier,
}

/// One rank of a group, on a CPU thread.
#[derive(Debug)]
pub struct Threads {
    rank: usize,
    shared: Arc<Shared>,
}

impl Threads {
    /// Creates a group of `size` ranks, one for each thread. A sum completes only when all ranks take part.
    #[must_use]
    pub fn group(size: usize) -> Vec<Self> {
        let shared = Arc::new(Shared {
            values: (0..size).map(|_| Mutex::default()).collect(),
            barrier: Barrier::new(size),
        });
        let rank = |rank| Self {
            rank,
            shared: shared.clone(),
        };
        (0..size).map(rank).collect()
    }

    fn values(&self, rank: usize) -> std::sync::MutexGuard<'_, Vec<f32>> {
        self.shared.values[rank].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds up the values of all ranks, always in the order of the ranks, so that every rank gets the same bits.
    fn add_up(&self, into: &mut [f32]) -> Result<(), CollectiveError> {
        into.copy_from_slice(&self.values(0));
        for rank in 1..self.size() {
            for (sum, value) in into.iter_mut().zip(self.values(rank).iter()) {
                *sum += value;
            }
        }
        Ok(())
    }

    /// Checks that all ranks have as many values as rank 0.
    fn same_length(&self) -> Result<(), CollectiveError> {
        let expected = self.values(0).len();
        for rank in 1..self.size() {
            let found = self.values(rank).len();
            if found != expected {
                return Err(CollectiveError::Length { rank, expected, found });
            }
        }
        Ok(())
    }
}

impl Collective for Threads {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.shared.values.len()
    }

    fn sum(&self, values: &mut Tensor) -> Result<(), CollectiveError> {
        let found = || format!("{:?} on {:?}", values.kind(), values.device());
        let expected = "on the CPU";
        let own = (values.kind() == Kind::Float).then(|| host_slice(values)).flatten();
        let refused = own.is_none().then(|| CollectiveError::Tensor {
            expected,
            found: found(),
        });
        {
            let mut values = self.values(self.rank);
            values.clear();
            values.extend_from_slice(own.unwrap_or_default());
        }
        // A rank that fails still passes both barriers, so that no other rank waits forever.
        self.shared.barrier.wait();
        let summed = match (refused, self.same_length(), host_slice_mut(values)) {
            (Some(error), _, _) | (None, Err(error), _) => Err(error),
            (None, Ok(()), Some(own)) => self.add_up(own),
            (None, Ok(()), None) => unreachable!("it was read as a slice above"),
        };
        self.shared.barrier.wait();
        summed
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::transfer::host_vec;

    fn each<R: Send>(size: usize, act: impl Fn(&Threads) -> R + Sync) -> Vec<R> {
        let act = &act;
        std::thread::scope(|scope| {
            let all: Vec<_> = Threads::group(size)
                .into_iter()
                .map(|rank| scope.spawn(move || act(&rank)))
                .collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        })
    }

    #[test]
    fn every_rank_gets_the_same_sum_again_and_again() {
        let sums = each(4, |rank| {
            let mut all = Vec::new();
            for round in 0..50 {
                let own: Vec<f32> = (0..1000)
                    .map(|i| ((i * 7 + rank.rank() * 13 + round) % 31) as f32 * 0.1)
                    .collect();
                let mut values = Tensor::from_slice(&own);
                rank.sum(&mut values).unwrap();
                all.push(host_vec(&values));
            }
            all
        });
        let expected: Vec<f32> = (0..1000)
            .map(|i| (0..4).map(|rank| ((i * 7 + rank * 13) % 31) as f32 * 0.1).sum())
            .collect();
        assert_eq!(sums[0][0], expected);
        assert!(sums.iter().all(|rank| *rank == sums[0]));
    }

    #[test]
    fn other_lengths_and_kinds_are_refused_by_all_and_nobody_hangs() {
        let errors = each(3, |rank| {
            let mut values = Tensor::zeros([10 + (rank.rank() == 2) as i64], (Kind::Float, tch::Device::Cpu));
            rank.sum(&mut values).unwrap_err().to_string()
        });
        assert!(errors.iter().all(|error| error == "rank 2 has 11 values, expected 10"));
        let double = each(1, |rank| {
            let mut values = Tensor::zeros([3], (Kind::Double, tch::Device::Cpu));
            rank.sum(&mut values).unwrap_err().to_string()
        });
        assert_eq!(
            double[0],
            "the group sums contiguous f32 on the CPU, found Double on Cpu"
        );
    }
}
