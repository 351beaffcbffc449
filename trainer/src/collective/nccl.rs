//! Implements [`Collective`] for the CUDA devices of one machine, with NVIDIA's library NCCL. The library is loaded at
//! run time. Without it the program still starts, but creating a group fails with an explanation.
//!
//! Tested with one rank on one H100 (NCCL 2.28). It has **never run with several ranks**, for lack of a machine with
//! more than one GPU.

use std::ffi::{c_int, c_void};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use cudarc::nccl::{result, sys};
use libloading::Library;
use tch::{Device, Kind, Tensor};

use super::{Collective, CollectiveError};
use crate::transfer::host_vec;

/// The number of values in the test sum.
const TEST_VALUES: i64 = 1 << 16;

/// The functions that Murmur calls, as `nccl.h` declares them. cudarc cannot load them: it never tries `libnccl.so.2`,
/// which is the only name in PyTorch's package.
#[derive(Debug)]
struct Functions {
    init_all: unsafe extern "C" fn(*mut sys::ncclComm_t, c_int, *const c_int) -> sys::ncclResult_t,
    all_reduce: unsafe extern "C" fn(
        *const c_void,
        *mut c_void,
        usize,
        sys::ncclDataType_t,
        sys::ncclRedOp_t,
        sys::ncclComm_t,
        sys::cudaStream_t,
    ) -> sys::ncclResult_t,
    destroy: unsafe extern "C" fn(sys::ncclComm_t) -> sys::ncclResult_t,
    abort: unsafe extern "C" fn(sys::ncclComm_t) -> sys::ncclResult_t,
    /// Keeps the functions in memory.
    _library: Library,
}

impl Functions {
    /// Returns the functions of the first library that has them all. It stays loaded until the process ends.
    fn get() -> Option<&'static Self> {
        static LOADED: OnceLock<Option<Functions>> = OnceLock::new();
        let first = || ["libnccl.so.2", "libnccl.so"].into_iter().find_map(Self::load);
        LOADED.get_or_init(first).as_ref()
    }

    fn load(name: &str) -> Option<Self> {
        // SAFETY: a library of this name is NCCL, whose functions have these types.
        unsafe {
            let library = Library::new(name).ok()?;
            Some(Self {
                init_all: *library.get("ncclCommInitAll").ok()?,
                all_reduce: *library.get("ncclAllReduce").ok()?,
                destroy: *library.get("ncclCommDestroy").ok()?,
                abort: *library.get("ncclCommAbort").ok()?,
                _library: library,
            })
        }
    }
}

/// NCCL's communicator of one rank.
#[derive(Debug)]
struct Communicator {
    functions: &'static Functions,
    /// The handle, or `None` after an abort.
    handle: Mutex<Option<sys::ncclComm_t>>,
}

// SAFETY: any thread may use a communicator, one at a time (NCCL's guide, "Thread safety"). The mutex ensures that.
unsafe impl Send for Communicator {}
// SAFETY: as above.
unsafe impl Sync for Communicator {}

impl Communicator {
    fn handle(&self) -> MutexGuard<'_, Option<sys::ncclComm_t>> {
        self.handle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Frees the communicator with NCCL's `destroy`, or with its `abort`, which also ends the kernels that hang.
    fn end(&self, function: unsafe extern "C" fn(sys::ncclComm_t) -> sys::ncclResult_t) {
        let Some(handle) = self.handle().take() else { return };
        // SAFETY: the handle came from `init_all`, and no other copy of it is left.
        if let Err(error) = unsafe { function(handle) }.result() {
            tracing::warn!(code = ?error.0, "NCCL did not end well");
        }
    }
}

impl Drop for Communicator {
    fn drop(&mut self) {
        self.end(self.functions.destroy);
    }
}

/// A rank on one CUDA device.
#[derive(Debug)]
pub struct Nccl {
    comm: Arc<Communicator>,
    rank: usize,
    size: usize,
    device: usize,
}

impl Nccl {
    /// Creates a group with a rank on each of these CUDA devices, in order.
    pub fn group(devices: &[usize]) -> Result<Vec<Self>, CollectiveError> {
        let Some(functions) = Functions::get() else {
            let reason = "libnccl.so.2 is not found; install NCCL, or train on one device";
            return Err(CollectiveError::Nccl(reason.to_owned()));
        };
        let size = i32::try_from(devices.len()).map_err(refused)?;
        let ordinals = devices
            .iter()
            .map(|&device| i32::try_from(device).map_err(refused))
            .collect::<Result<Vec<_>, _>>()?;
        let mut comms = vec![std::ptr::null_mut(); devices.len()];
        // SAFETY: both arrays hold `size` elements and outlive the call, which writes that many communicators.
        unsafe { (functions.init_all)(comms.as_mut_ptr(), size, ordinals.as_ptr()) }
            .result()
            .map_err(failed)?;
        let rank = |(rank, (handle, &device))| Self {
            comm: Arc::new(Communicator {
                functions,
                handle: Mutex::new(Some(handle)),
            }),
            rank,
            size: devices.len(),
            device,
        };
        Ok(comms.into_iter().zip(devices).enumerate().map(rank).collect())
    }

    /// Creates a group as [`Self::group`] does, and lets it compute a small sum. Where the GPUs' access to each other's
    /// memory is broken, NCCL reports no error, but hangs or gives wrong values.
    ///
    /// # Errors
    /// [`CollectiveError::TestSum`] if the sum is wrong, or takes longer than `limit`.
    pub fn tested_group(devices: &[usize], limit: Duration) -> Result<Vec<Self>, CollectiveError> {
        let ranks = Self::group(devices)?;
        let comms = Vec::from_iter(ranks.iter().map(|rank| rank.comm.clone()));
        // All tensors exist before any rank begins, so that no rank waits for one whose GPU is full.
        let ones = |device: &usize| Tensor::ones([TEST_VALUES], (Kind::Float, Device::Cuda(*device)));
        let values = Vec::from_iter(devices.iter().map(ones));
        // Nothing is sent. The channel closes when the last thread has ended.
        let (running, all_ended) = sync_channel::<()>(0);
        let start = move |(rank, mut values): (Self, Tensor)| {
            let running = running.clone();
            std::thread::spawn(move || {
                let _running = running;
                rank.sum(&mut values).map(|()| (rank, values))
            })
        };
        let threads = Vec::from_iter(ranks.into_iter().zip(values).map(start));
        if all_ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            for comm in comms {
                // An abort may wait for those of the other ranks.
                std::thread::spawn(move || comm.end(comm.functions.abort));
            }
            return Err(CollectiveError::TestSum("did not end"));
        }
        let expected = vec![devices.len() as f32; TEST_VALUES as usize];
        let mut ranks = Vec::new();
        for thread in threads {
            let (rank, sum) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            if host_vec(&sum) != expected {
                return Err(CollectiveError::TestSum("is wrong"));
            }
            ranks.push(rank);
        }
        Ok(ranks)
    }
}

impl Collective for Nccl {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.size
    }

    fn sum(&self, values: &mut Tensor) -> Result<(), CollectiveError> {
        let place = Device::Cuda(self.device);
        if values.device() != place || values.kind() != Kind::Float || !values.is_contiguous() {
            return Err(CollectiveError::Tensor {
                expected: "on the rank's CUDA device",
                found: format!("{:?} on {:?}", values.kind(), values.device()),
            });
        }
        let memory: *mut c_void = values.data_ptr();
        let locked = self.comm.handle();
        let handle = locked.ok_or_else(|| refused("the group was aborted"))?;
        // SAFETY: `memory` holds `numel` contiguous floats on the communicator's device (checked above) and lives until
        // the synchronisation below. libtorch queues this thread's operations on the null stream, and so does this
        // call. So the sum runs after all earlier operations and before all later ones.
        unsafe {
            (self.comm.functions.all_reduce)(
                memory,
                memory,
                values.numel(),
                sys::ncclDataType_t::ncclFloat32,
                sys::ncclRedOp_t::ncclSum,
                handle,
                std::ptr::null_mut(),
            )
        }
        .result()
        .map_err(failed)?;
        // An abort needs the handle while this thread waits.
        drop(locked);
        tch::Cuda::synchronize(self.device as i64);
        Ok(())
    }
}

fn failed(error: result::NcclError) -> CollectiveError {
    CollectiveError::Nccl(format!("{:?}", error.0))
}

fn refused(error: impl std::fmt::Display) -> CollectiveError {
    CollectiveError::Nccl(error.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs no nccl"]
    fn without_the_library_a_group_is_refused_in_words() {
        let error = Nccl::group(&[0, 1]).unwrap_err().to_string();
        assert!(error.contains("libnccl.so.2 is not found"), "{error}");
    }
}
