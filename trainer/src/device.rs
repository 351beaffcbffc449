//! The processor's instruction sets, and GPUs.
//!
//! Loads libtorch's CUDA part at run time, so that one binary works on machines with and without it.
//!
//! The program calls no function of the CUDA part, so linkers would leave that library out (`--as-needed`). It
//! registers itself when it is loaded, which must happen before libtorch first looks for devices. So all code counts
//! GPUs through [`gpus`], which loads it first.

use std::ffi::{CStr, c_char, c_long};
use std::sync::LazyLock;

use tch::{Device, Kind, TchError, Tensor};

use crate::cpu::product;

mod driver;

use driver::Gpu;
pub use driver::driver_version;
pub(crate) use driver::{Loaded, capability};

/// PyTorch's build for older drivers and cards, the major version of its CUDA, and the first compute capability for
/// which it has no kernels.
const OLDER_BUILD: &str = "PyTorch's build cu126 (see \"An older driver or GPU\" in Murmur's book)";
const OLDER_CUDA: u32 = 12;
const BEYOND_OLDER_BUILD: (u32, u32) = (10, 0);

unsafe extern "C" {
    fn murmur_load_cuda() -> *const c_char;
    fn murmur_cuda_version() -> c_long;
    fn murmur_allow_tf32(allowed: bool);
    fn murmur_require_determinism();
    fn murmur_is_deterministic() -> bool;
    fn murmur_round_bf16_sums_once();
    fn murmur_release_gpu_cache();
}

/// The reason why libtorch's CUDA part did not load, or `None` if it did.
static REFUSAL: LazyLock<Option<String>> = LazyLock::new(|| {
    // SAFETY: this sets one flag of libtorch's. It throws nothing.
    unsafe { murmur_round_bf16_sums_once() };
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
    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_mut))]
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

/// Loads libtorch's CUDA part, if there is one. Does not start the driver.
pub(crate) fn load_cuda() {
    LazyLock::force(&REFUSAL);
}

/// Returns the number of CUDA devices that libtorch can use.
pub fn gpus() -> usize {
    match &*REFUSAL {
        Some(_) => 0,
        None => usize::try_from(tch::Cuda::device_count()).unwrap_or(0),
    }
}

/// The driver's description of a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuInfo {
    pub name: String,
    /// The compute capability, such as `(8, 9)`.
    pub capability: (u32, u32),
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes that no program holds; see [`release_gpu_cache`]. Zero if the GPU is too full to tell, or has failed.
    pub free: u64,
}

fn gpu(device: Device) -> Option<Gpu> {
    Gpu::new((0..gpus()).find(|index| device == Device::Cuda(*index))?)
}

/// Describes a GPU. Returns `None` if `device` is no GPU or its driver does not tell.
pub fn gpu_info(device: Device) -> Option<GpuInfo> {
    let gpu = gpu(device)?;
    Some(GpuInfo {
        name: gpu.name()?,
        capability: gpu.capability()?,
        memory: gpu.memory()?,
        free: gpu.free().unwrap_or(0),
    })
}

/// Returns the bytes of memory that a GPU has, or `None` if `device` is no GPU or its driver does not tell.
pub fn gpu_memory(device: Device) -> Option<u64> {
    gpu(device)?.memory()
}

/// Returns whether `device` is a GPU below compute capability 8.0. It has no TF32, and no fused attention in bf16.
pub(crate) fn is_before_ampere(device: Device) -> bool {
    static OLD: LazyLock<Vec<bool>> = LazyLock::new(|| {
        let is_old = |index| {
            Gpu::new(index)
                .and_then(Gpu::capability)
                .is_some_and(|(major, _)| major < 8)
        };
        (0..gpus()).map(is_old).collect()
    });
    matches!(device, Device::Cuda(index) if OLD.get(index) == Some(&true))
}

/// Returns whether attention on a GPU is computed in fp32 if the working precision is `kind`. libtorch's fused kernel
/// for bf16 needs compute capability 8.0, and heads of at most 256 numbers. Without a fused kernel, libtorch would keep
/// the scores of all pairs of positions for the backward pass.
pub(crate) fn attends_in_fp32(head_dim: usize, kind: Kind, device: Device) -> bool {
    device.is_cuda() && (kind == Kind::Float || head_dim > 256 || is_before_ampere(device))
}

/// Returns the memory of freed tensors to the driver. libtorch otherwise keeps it for later tensors, so it does not
/// count as free.
pub fn release_gpu_cache() {
    if gpus() > 0 {
        // SAFETY: libtorch's allocator has a lock, and frees only memory that no tensor uses. It throws nothing.
        unsafe { murmur_release_gpu_cache() };
    }
}

/// Explains to a user why there is no GPU.
pub fn why_no_gpu() -> String {
    unused_gpu().unwrap_or_else(|| match &*REFUSAL {
        Some(refusal) => format!("this libtorch computes on CPUs only ({refusal})"),
        None => {
            let driver = driver_version().map_or_else(
                || format!("no NVIDIA driver of version {} or newer shows a device", first_driver()),
                |(major, minor)| format!("the NVIDIA driver for CUDA {major}.{minor} shows no device"),
            );
            format!("libtorch has its CUDA part, but {driver}")
        }
    })
}

/// Explains to a user why libtorch cannot use this machine's GPU, and what helps. Returns `None` if libtorch has a GPU,
/// or if the driver shows none.
pub fn unused_gpu() -> Option<String> {
    if gpus() > 0 {
        return None;
    }
    let lacks_libraries = || {
        let (refusal, card) = (REFUSAL.as_ref()?, Gpu::new(0)?);
        let cure = cure_for_libraries(driver_version()?.0, card.capability()?);
        Some(format!(
            "libtorch lacks its libraries for GPUs ({refusal}). To use the {}, {cure}",
            card.name()?
        ))
    };
    let does_not_start = |code| {
        format!(
            "the NVIDIA driver does not start (CUDA error {code}), so libtorch has no GPU: check `nvidia-smi`, and restart the machine if the driver was updated"
        )
    };
    old_driver()
        .or_else(lacks_libraries)
        .or_else(|| driver::start_error().map(does_not_start))
}

/// Says which libraries suit a driver for this major version of CUDA, and a card of this compute capability.
fn cure_for_libraries(driver: u32, capability: (u32, u32)) -> String {
    let install = "install PyTorch with its dependencies, or build Murmur's container with --build-arg GPU=1";
    match (driver, capability < (7, 5)) {
        (..OLDER_CUDA, true) => format!("install driver 525 or newer, and {OLDER_BUILD}"),
        (_, true) => format!("install {OLDER_BUILD}"),
        (OLDER_CUDA, false) if capability < BEYOND_OLDER_BUILD => {
            format!("install {OLDER_BUILD}, since the default build needs driver 580 or newer")
        }
        (..=OLDER_CUDA, false) => format!("install driver 580 or newer; then {install}"),
        (_, false) => install.to_owned(),
    }
}

/// Returns the major version of CUDA for which libtorch is built, or 0 without its CUDA part. Every driver for that major
/// version runs it (NVIDIA's "minor version compatibility").
fn cuda_major() -> u32 {
    if REFUSAL.is_some() {
        return 0;
    }
    // SAFETY: this reads a constant of libtorch's CUDA part. It throws nothing.
    u32::try_from(unsafe { murmur_cuda_version() } / 1000).unwrap_or(0)
}

/// Returns the first version of NVIDIA's driver that runs libtorch's CUDA part.
fn first_driver() -> u32 {
    if cuda_major() == OLDER_CUDA { 525 } else { 580 }
}

/// Explains to a user why libtorch has no kernels for a card.
pub fn why_no_kernels() -> String {
    match cuda_major() {
        OLDER_CUDA => {
            "this build of PyTorch has no kernels for the GPU. The newest cards need its default build".to_owned()
        }
        _ => format!(
            "this PyTorch cannot compute on the GPU. It needs an NVIDIA card of compute capability 7.5 or higher, such as a GTX 16xx or an RTX. For a GTX 10xx, P100 or V100, install {OLDER_BUILD}"
        ),
    }
}

/// Explains to a user that the driver is too old for libtorch's CUDA part, if that is why there is no GPU.
pub fn old_driver() -> Option<String> {
    let lacks_driver = |version: &(u32, u32)| version.0 < cuda_major() && gpus() == 0;
    let (major, minor) = driver_version().filter(lacks_driver)?;
    // WSL2 shows the GPU as this file, and uses the driver of Windows.
    let is_wsl = std::path::Path::new("/dev/dxg").exists();
    let place = if is_wsl { " on Windows, not inside WSL2" } else { "" };
    let capability = Gpu::new(0).and_then(Gpu::capability);
    let other = match major {
        OLDER_CUDA if capability < Some(BEYOND_OLDER_BUILD) => format!(", or {OLDER_BUILD}"),
        _ => String::new(),
    };
    Some(format!(
        "the NVIDIA driver supports CUDA {major}.{minor}, but libtorch needs {}.0: install driver {} or newer{place}{other}",
        cuda_major(),
        first_driver()
    ))
}

/// Writes the matrix product `a b` into `out`, by the same code as in training. Benchmarks use it to measure this
/// machine's speed.
///
/// # Errors
/// Shapes or kinds that do not fit, or too little memory.
pub fn multiply(out: &Tensor, a: &Tensor, b: &Tensor) -> Result<(), TchError> {
    product(out, a, b, false)
}

/// Allows or forbids CUDA devices to round the factors of fp32 matrix products and convolutions to TF32. The setting holds
/// for the whole process.
pub fn allow_tf32(allowed: bool) {
    // SAFETY: this sets one flag of libtorch's. It throws nothing.
    unsafe { murmur_allow_tf32(allowed) };
}

/// Lets libtorch choose only kernels that repeat their bits, for the rest of the process and in the sandboxes that it starts. An
/// operator without such a kernel then fails. Murmur's own kernels always repeat their bits.
pub fn require_determinism() {
    // SAFETY: this sets two flags of libtorch's. It throws nothing.
    unsafe { murmur_require_determinism() };
}

/// Returns whether [`require_determinism`] was called.
pub fn is_deterministic() -> bool {
    // SAFETY: this reads one flag of libtorch's. It throws nothing.
    unsafe { murmur_is_deterministic() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cure_for_missing_libraries_suits_the_driver_and_the_card() {
        for (driver, capability, words) in [
            (13, (8, 9), "install PyTorch with"),
            (12, (8, 9), "install PyTorch's build cu126"),
            (12, (9, 0), "install PyTorch's build cu126"),
            (12, (10, 0), "install driver 580"),
            (12, (12, 0), "install driver 580"),
            (13, (12, 0), "install PyTorch with"),
            (11, (8, 9), "install driver 580"),
            (13, (6, 1), "install PyTorch's build cu126"),
            (11, (6, 1), "install driver 525"),
        ] {
            let cure = cure_for_libraries(driver, capability);
            assert!(cure.starts_with(words), "{driver}, {capability:?}: {cure}");
        }
    }

    #[test]
    fn a_machine_without_gpus_is_told_why() {
        // With a GPU, this is the message for a driver that shows no device.
        let told = why_no_gpu();
        assert!(told.contains("libtorch"), "{told}");
    }
}
