//! The rows of a chain on a GPU.
//!
//! A GPU computes a product in about the time that its result takes to cross the bus, and the host needs as long again
//! to hash it. So these three things happen at the same time, each to another link:
//!
//! ```text
//! the GPU            computes link n
//! a second thread    downloads link n - 1, as 16-bit integers, on a stream of its own
//! the caller         takes link n - 2
//! ```

use tch::{Cuda, Device, Kind, TchError, Tensor};

use crate::config::Precision;
use crate::cpu::download;
use crate::device::{allows_tf32, is_before_ampere, use_side_stream};

pub(super) struct OnGpu {
    /// The current rows, `[rows, side]`, in the working precision.
    pub x: Tensor,
    /// Whether products may round their factors to TF32.
    may_round: bool,
    /// The result of the last link, which is still on the device.
    computed: Option<Tensor>,
    /// The result of the link before, which the caller has not taken yet.
    downloaded: Option<Vec<i16>>,
    /// A buffer for the next download. New memory would take longer than the download itself.
    spare: Vec<i16>,
}

impl OnGpu {
    pub fn new(x: Tensor, precision: Precision) -> Self {
        let has_tf32 = x.kind() == Kind::Float && !is_before_ampere(x.device());
        Self {
            x,
            may_round: has_tf32 && (precision == Precision::Tf32 || allows_tf32()),
            computed: None,
            downloaded: None,
            spare: Vec::new(),
        }
    }

    pub fn step(&mut self, b: &Tensor, modulus: f32) -> Result<(), TchError> {
        let mut sums = self.product(b)?.f_to_kind(Kind::Float)?;
        reduce(&mut sums, modulus)?;
        self.x = sums.f_to_kind(self.x.kind())?;
        Ok(())
    }

    /// Returns the exact product `x b`. The switch for TF32 holds for the whole process, and an audit may need it at
    /// this moment. So if it may be on, `x` is split into its last bit and the other 11, which TF32 holds exactly.
    fn product(&self, b: &Tensor) -> Result<Tensor, TchError> {
        if !self.may_round {
            return self.x.f_matmul(b);
        }
        let last_bit = self.x.f_fmod(2.0)?;
        self.x.f_sub(&last_bit)?.f_matmul(b)?.f_add_(&last_bit.f_matmul(b)?)
    }

    pub fn link(
        &mut self,
        b: &Tensor,
        modulus: f32,
        products: usize,
        take: &mut dyn FnMut(&[i16]),
    ) -> Result<(), TchError> {
        let device = self.x.device();
        // Only this thread frees device memory, so the other one borrows the tensor.
        let (mut computed, mut buffer) = (self.computed.take(), std::mem::take(&mut self.spare));
        std::thread::scope(|scope| {
            let copying = computed.as_mut().map(|rows| {
                scope.spawn(move || {
                    if let Device::Cuda(gpu) = device {
                        use_side_stream(gpu);
                    }
                    buffer.resize(rows.numel(), 0);
                    download(rows, &mut buffer).map(|()| buffer)
                })
            });
            // Calls to a GPU return before it has computed.
            (0..products).try_for_each(|_| self.step(b, modulus))?;
            self.computed = Some(self.x.f_to_kind(Kind::Int16)?);
            if let Some(numbers) = self.downloaded.take() {
                take(&numbers);
                self.spare = numbers;
            }
            let copied = copying.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
            self.downloaded = copied.transpose()?;
            Ok::<(), TchError>(())
        })?;
        // The next download must not begin earlier. And the caller measures the time of a link.
        if let Device::Cuda(gpu) = device {
            Cuda::synchronize(gpu as i64);
        }
        Ok(())
    }

    pub fn finish(mut self, take: &mut dyn FnMut(&[i16])) -> Result<(), TchError> {
        if let Some(numbers) = &self.downloaded {
            take(numbers);
        }
        if let Some(rows) = &self.computed {
            self.spare.resize(rows.numel(), 0);
            download(rows, &mut self.spare)?;
            take(&self.spare);
        }
        Ok(())
    }
}

/// Copies whole numbers from a device, as a flat vector. Panics if the device fails.
pub(super) fn fetched(numbers: &Tensor) -> Vec<i16> {
    let mut values = vec![0; numbers.numel()];
    download(&numbers.to_kind(Kind::Int16), &mut values).unwrap_or_else(|error| panic!("{error:?}"));
    values
}

/// Replaces whole numbers below 2^24 by their remainders, closest to zero. Every step is exact.
pub(super) fn reduce(sums: &mut Tensor, modulus: f32) -> Result<(), TchError> {
    let m = f64::from(modulus);
    let half = (m - 1.0) / 2.0;
    // Without the first remainder, adding `half` could lead beyond 2^24.
    let mut shifted = sums.f_fmod_(m)?.f_add_scalar_(half)?;
    shifted.f_remainder_(m)?.f_sub_scalar_(half).map(drop)
}
