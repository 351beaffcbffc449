//! Where a model's large arrays live: parameters, gradient, optimizer state, and the saved input of each block.
//!
//! A *resident* model keeps them on the device that computes. A *streamed* model keeps them in main memory, in the
//! *host arena*, and its devices hold only the block in work and the next one (MegaTrain, arXiv 2604.05091). Device
//! memory then does not grow with the model's depth. This is each peer's own choice: the results agree within rounding.
//!
//! A placement may also lower the run's `micro_batch`, and switch on `recompute`. These, too, change only the rounding.
//! A [graph](crate::graph) has segments in the place of blocks, and its `micro_batch` is fixed.

use std::ffi::c_void;

use tch::{Device, Kind, TchError, Tensor};

use crate::config::TrainingConfig;

unsafe extern "C" {
    fn murmur_arena_bytes(bytes: usize) -> *mut c_void;
    fn murmur_count_tensors();
    fn murmur_limit_tensors(limit: usize) -> usize;
}

/// The devices that compute with a model, and whether they hold all of it. A [`Device`] converts to a resident
/// placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// At least one.
    devices: Vec<Device>,
    is_streamed: bool,
    /// The most sequences that go through the model at once.
    micro_batch: Option<usize>,
    recompute: bool,
    frozen: Frozen,
}

/// The form in which a model with adapters holds its frozen weights. They have the same values in every form.
/// `file_bytes` is the length of the model's files, for estimates of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frozen {
    /// As numbers, ready for products.
    Expanded,
    /// On the device, in the encoding of the files. A matrix is expanded whenever a product needs it.
    Packed { file_bytes: u64 },
    /// Only in the files. A matrix is read and expanded whenever a product needs it.
    InFiles { file_bytes: u64 },
}

impl From<Device> for Placement {
    fn from(device: Device) -> Self {
        Self {
            devices: vec![device],
            is_streamed: false,
            micro_batch: None,
            recompute: false,
            frozen: Frozen::Expanded,
        }
    }
}

impl Placement {
    /// Streams the model from one host arena to all `devices`, which share every batch.
    ///
    /// # Panics
    /// There is no device.
    pub fn streamed(devices: &[Device]) -> Self {
        assert!(!devices.is_empty(), "a model needs a device");
        Self {
            devices: devices.to_vec(),
            is_streamed: true,
            ..devices[0].into()
        }
    }

    /// Lets training take at most `micro_batch` sequences at once, and switches on `recompute` if that is set.
    ///
    /// # Panics
    /// `micro_batch` is zero.
    #[must_use]
    pub fn with_limits(self, micro_batch: usize, recompute: bool) -> Self {
        assert!(micro_batch > 0, "a micro-batch needs a sequence");
        Self {
            micro_batch: Some(micro_batch),
            recompute,
            ..self
        }
    }

    #[must_use]
    pub fn with_frozen(self, frozen: Frozen) -> Self {
        Self { frozen, ..self }
    }

    pub fn frozen(&self) -> Frozen {
        self.frozen
    }

    /// Applies the limits of [`Self::with_limits`] to a run's settings. The last micro-batch of a step may then be
    /// smaller than the others.
    pub(crate) fn limit(&self, training: &TrainingConfig) -> TrainingConfig {
        let lowered = self.micro_batch.map(|most| most.min(training.sequences_at_once()));
        TrainingConfig {
            micro_batch: lowered.or(training.micro_batch),
            recompute: training.recompute || self.recompute,
            ..training.clone()
        }
    }

    /// Returns the most sequences for which the GPU has room at once.
    pub(crate) fn most_on_gpu(&self) -> Option<usize> {
        self.micro_batch.filter(|_| self.device().is_cuda())
    }

    /// Returns whether the placement itself makes autograd compute activations again. Streaming always does, and so do
    /// packed weights, whose expanded copies autograd would otherwise keep.
    pub(crate) fn recomputes(&self) -> bool {
        self.recompute || self.is_streamed || self.frozen != Frozen::Expanded
    }

    pub fn is_streamed(&self) -> bool {
        self.is_streamed
    }

    /// Returns the device that computes, or the first of them.
    pub fn device(&self) -> Device {
        self.devices[0]
    }

    pub(crate) fn devices(&self) -> &[Device] {
        &self.devices
    }

    /// Returns the device that holds the large arrays.
    pub(crate) fn home(&self) -> Device {
        if self.is_streamed { Device::Cpu } else { self.devices[0] }
    }

    /// Allocates a large array of `len` zeros.
    pub(crate) fn zeros(&self, len: usize, kind: Kind) -> Result<Tensor, TchError> {
        match self.home() {
            Device::Cpu => arena_zeros(len, kind),
            device => Tensor::f_zeros([len as i64], (kind, device)),
        }
    }
}

/// Allocates `len` zeros in the host arena. The memory comes straight from the system, in huge pages if it has them, so
/// the first write is several times as fast as with libtorch's allocator. It is not pinned: libtorch would round pinned
/// memory up to a power of two.
pub(crate) fn arena_zeros(len: usize, kind: Kind) -> Result<Tensor, TchError> {
    let bytes = len.saturating_mul(kind.elt_size_in_bytes());
    if bytes == 0 {
        return Tensor::f_zeros([0], (kind, Device::Cpu));
    }
    // SAFETY: the function only maps new memory, and throws nothing.
    let tensor = unsafe { murmur_arena_bytes(bytes) };
    if tensor.is_null() {
        return Err(TchError::Torch(format!(
            "out of memory: the system refused {bytes} bytes"
        )));
    }
    // SAFETY: the pointer is an `at::Tensor` from `new` that nothing else owns, and `tch` frees it with `delete`.
    unsafe { Tensor::from_ptr(tensor.cast()) }
        .f_view_dtype(kind)?
        .f_detach()
}

/// Lets the CPU stand in for a GPU in tests and benches: all tensors outside the host arena count as device memory.
pub struct CountedDevice(());

impl CountedDevice {
    /// Replaces libtorch's allocator for the rest of this process.
    ///
    /// # Safety
    /// The process must not have computed with libtorch yet, and no other thread may do so during this call. libtorch
    /// would otherwise free memory of the old allocator with the new one.
    pub unsafe fn install() -> Self {
        // SAFETY: the caller guarantees that nothing uses the old allocator.
        unsafe { murmur_count_tensors() };
        Self(())
    }

    /// Runs `work` with at most `limit` bytes of device memory. Returns its result and the most bytes that it held.
    pub fn measure<R>(&self, limit: usize, work: impl FnOnce() -> R) -> (R, usize) {
        // SAFETY: the function only changes atomic counters.
        let restart = |limit| unsafe { murmur_limit_tensors(limit) };
        restart(limit);
        (work(), restart(usize::MAX))
    }
}
