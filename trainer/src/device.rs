//! The processor's instruction sets, and GPUs.
//!
//! Loads libtorch's CUDA part at run time, so that one binary works on machines with and without it.
//!
//! The program calls no function of the CUDA part, so linkers would leave that library out (`--as-needed`). It
//! registers itself when it is loaded, which must happen before libtorch first looks for devices. So all code counts
//! GPUs through [`gpus`], which loads it first.

use std::ffi::{CStr, c_char};
use std::sync::LazyLock;

use tch::{TchError, Tensor};

use crate::cpu::product;

unsafe extern "C" {
    fn murmur_load_cuda() -> *const c_char;
    fn murmur_allow_tf32(allowed: bool);
}

/// The reason why libtorch's CUDA part did not load, or `None` if it did.
static REFUSAL: LazyLock<Option<String>> = LazyLock::new(|| {
    // SAFETY: this loads a library of libtorch's, whose initialisers only register operators. It throws nothing.
    let refusal = unsafe { murmur_load_cuda() };
    // SAFETY: the pointer is null, or a string that ends in a zero and lives until this thread's next `dl` call. It is
    // copied here.
    (!refusal.is_null()).then(|| unsafe { CStr::from_ptr(refusal) }.to_string_lossy().into_owned())
});

/// Returns the values of libtorch's environment variable `ATEN_CPU_CAPABILITY` that this processor can run, the oldest
/// instruction set first. libtorch does not check the variable: if it names instructions that the processor lacks, the
/// process dies of an illegal instruction.
pub fn instruction_sets() -> Vec<&'static str> {
    let mut sets = vec!["default"];
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        let avx2 = has!("avx2") && has!("fma");
        let avx512 = has!("avx512f") && has!("avx512bw") && has!("avx512dq") && has!("avx512vl");
        sets.extend(avx2.then_some("avx2"));
        sets.extend((avx2 && avx512).then_some("avx512"));
    }
    sets
}

/// Returns the number of CUDA devices that libtorch can use.
pub fn gpus() -> usize {
    match &*REFUSAL {
        Some(_) => 0,
        None => usize::try_from(tch::Cuda::device_count()).unwrap_or(0),
    }
}

/// Returns the bytes of memory that a GPU has, or `None` if `device` is no GPU or its driver does not tell.
#[cfg(feature = "nccl")]
pub fn gpu_memory(device: tch::Device) -> Option<u64> {
    use cudarc::driver::result as driver;
    // cudarc panics on a machine without the driver.
    let index = (0..gpus()).find(|index| device == tch::Device::Cuda(*index))?;
    driver::init().ok()?;
    let gpu = driver::device::get(index as i32).ok()?;
    // SAFETY: the driver has just returned this handle.
    unsafe { driver::device::total_mem(gpu) }.ok().map(|bytes| bytes as u64)
}

/// Explains to a user why there is no GPU.
pub fn why_no_gpu() -> String {
    match &*REFUSAL {
        Some(refusal) => format!("this libtorch computes on CPUs only ({refusal})"),
        None => "libtorch has its CUDA part, but no NVIDIA driver of version 580 or newer shows a device".to_owned(),
    }
}

/// Writes the matrix product `a b` into `out`, by the same code as in training. Benchmarks use it to measure this
/// machine's speed.
///
/// # Errors
/// Shapes or kinds that do not fit, or too little memory.
pub fn multiply(out: &Tensor, a: &Tensor, b: &Tensor) -> Result<(), TchError> {
    product(out, a, b, false)
}

/// Allows or forbids CUDA devices to round the factors of fp32 matrix products to TF32. The setting holds for the whole
/// process.
pub fn allow_tf32(allowed: bool) {
    // SAFETY: this sets one flag of libtorch's. It throws nothing.
    unsafe { murmur_allow_tf32(allowed) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_without_gpus_is_told_why() {
        // With a GPU, this is the message for a driver that shows no device.
        let told = why_no_gpu();
        assert!(told.contains("libtorch"), "{told}");
    }
}
