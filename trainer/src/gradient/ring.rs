//! Copies between the host arena and the devices of a streamed model ([`crate::placement`]), while the devices compute.
//!
//! The work goes in turns. In each turn, the devices compute one block. Meanwhile a second thread, with CUDA streams of
//! its own, uploads the next block and downloads the results of the last one. Each turn begins when the devices are idle
//! and ends when all copies are done, so a copy never races with a computation. Only the computing thread allocates and
//! frees device memory.

use std::ffi::c_int;

use tch::{Cuda, Device, Kind, TchError, Tensor};

use crate::placement::Placement;

unsafe extern "C" {
    fn murmur_use_side_stream(gpu: c_int);
}

/// The copies for the next turn. For a resident model, nothing waits and nothing is uploaded.
pub(super) struct Ring<'a> {
    placement: &'a Placement,
    transfers: Vec<Transfer>,
}

enum Transfer {
    Copy { from: Tensor, to: Tensor },
    Add { from: Tensor, to: Tensor },
}

impl Transfer {
    fn run(&mut self) -> Result<(), TchError> {
        match self {
            Self::Copy { from, to } => to.f_copy_(from),
            Self::Add { from, to } => to.f_add_(&from.f_to_device(to.device())?).map(drop),
        }
    }
}

impl<'a> Ring<'a> {
    pub fn new(placement: &'a Placement) -> Self {
        Self {
            placement,
            transfers: Vec::new(),
        }
    }

    /// Returns a tensor on `device` that has the values of `from` after the next turn. They travel as `kind`.
    pub fn upload(&mut self, from: &Tensor, kind: Kind, device: Device) -> Result<Tensor, TchError> {
        if !self.placement.is_streamed() {
            return from.f_detach()?.f_to_device(device);
        }
        let to = Tensor::f_empty(from.size(), (kind, device))?;
        self.copy(from, &to)?;
        Ok(to)
    }

    /// Copies a tensor by the end of the next turn.
    pub fn copy(&mut self, from: &Tensor, to: &Tensor) -> Result<(), TchError> {
        self.push(Transfer::Copy {
            from: from.detach(),
            to: to.detach(),
        })
    }

    /// Adds `from` to `to` by the end of the next turn. Sums keep their order, so they give the same bits again.
    pub fn add(&mut self, from: &Tensor, to: &Tensor) -> Result<(), TchError> {
        self.push(Transfer::Add {
            from: from.detach(),
            to: to.detach(),
        })
    }

    fn push(&mut self, mut transfer: Transfer) -> Result<(), TchError> {
        if !self.placement.is_streamed() {
            return transfer.run();
        }
        self.transfers.push(transfer);
        Ok(())
    }

    /// Runs `compute` and the waiting copies at the same time.
    pub fn turn<R>(&mut self, compute: impl FnOnce() -> Result<R, TchError>) -> Result<R, TchError> {
        let mut transfers = std::mem::take(&mut self.transfers);
        if transfers.is_empty() {
            return compute();
        }
        let gpus = self.placement.devices().iter().filter_map(|device| match device {
            Device::Cuda(index) => Some(*index as c_int),
            _ => None,
        });
        gpus.clone().for_each(|gpu| Cuda::synchronize(gpu.into()));
        std::thread::scope(|scope| {
            let copying = scope.spawn(|| {
                // SAFETY: the function changes only this thread's current stream, and throws nothing.
                gpus.for_each(|gpu| unsafe { murmur_use_side_stream(gpu) });
                transfers.iter_mut().try_for_each(Transfer::run)
            });
            let computed = compute();
            copying
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            computed
        })
    }

    /// Runs the waiting copies.
    pub fn flush(&mut self) -> Result<(), TchError> {
        self.turn(|| Ok(()))
    }
}
