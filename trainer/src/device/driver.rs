//! Calls NVIDIA's driver for what libtorch's Rust library does not offer: its version, the name, the compute capability
//! and the memory of each GPU, and the launch of Murmur's own kernels.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::{null, null_mut};
use std::sync::LazyLock;

use libloading::Library;
use tch::TchError;

/// The numbers of `CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR` and `_MINOR` in `cuda.h`.
const MAJOR: c_int = 75;
const MINOR: c_int = 76;

/// The driver's library. It stays loaded until the process ends.
static DRIVER: LazyLock<Option<Library>> = LazyLock::new(|| {
    // SAFETY: a library of this name is NVIDIA's driver, whose initialisers any program may run.
    unsafe { Library::new("libcuda.so.1") }.ok()
});

/// `CUDA_ERROR_NOT_FOUND`, which stands for a missing function too.
const NOT_FOUND: c_int = 500;

/// Calls a function of the driver, and returns its error code if it is missing or fails. Each argument comes with the type
/// that `cuda.h` declares. A pointer must be valid for what the function does with it.
macro_rules! try_call {
    ($name:literal, $($argument:expr => $kind:ty),*) => {{
        // SAFETY: see the macro's documentation. None of the functions keeps a pointer to the caller's memory.
        let code = DRIVER.as_ref().and_then(|driver| unsafe {
            let function = driver.get::<unsafe extern "C" fn($($kind),*) -> c_int>($name).ok()?;
            Some(function($($argument),*))
        });
        match code {
            Some(0) => Ok(()),
            code => Err(code.unwrap_or(NOT_FOUND)),
        }
    }};
}

/// Does the same as [`try_call`], and returns `None` for an error.
macro_rules! call {
    ($($all:tt)*) => {
        try_call!($($all)*).ok()
    };
}

/// Returns the newest version of CUDA that the driver supports, such as `(12, 8)`, or `None` without a driver.
pub fn driver_version() -> Option<(u32, u32)> {
    let mut version = 0;
    call!("cuDriverGetVersion", &raw mut version => *mut c_int)?;
    let version = u32::try_from(version).ok()?;
    Some((version / 1000, version % 1000 / 10))
}

/// Returns the error of a driver that is installed and does not start: `CUDA_ERROR_SYSTEM_NOT_READY`,
/// `_SYSTEM_DRIVER_MISMATCH`, `_COMPAT_NOT_SUPPORTED_ON_DEVICE` or `_UNKNOWN`. A missing or hidden card is no such error.
pub(super) fn start_error() -> Option<c_int> {
    let code = try_call!("cuInit", 0 => c_uint).err()?;
    matches!(code, 802..=804 | 999).then_some(code)
}

/// The driver's handle of a GPU.
#[derive(Clone, Copy)]
pub(super) struct Gpu(c_int);

impl Gpu {
    pub fn new(index: usize) -> Option<Self> {
        let (index, mut handle) = (c_int::try_from(index).ok()?, 0);
        call!("cuInit", 0 => c_uint)?;
        call!("cuDeviceGet", &raw mut handle => *mut c_int, index => c_int)?;
        Some(Self(handle))
    }

    pub fn name(self) -> Option<String> {
        let mut name = [0; 256];
        call!("cuDeviceGetName", name.as_mut_ptr() => *mut u8, 255 => c_int, self.0 => c_int)?;
        Some(CStr::from_bytes_until_nul(&name).ok()?.to_string_lossy().into_owned())
    }

    pub fn capability(self) -> Option<(u32, u32)> {
        let attribute = |which| {
            let mut value = 0;
            call!("cuDeviceGetAttribute", &raw mut value => *mut c_int, which => c_int, self.0 => c_int)?;
            u32::try_from(value).ok()
        };
        Some((attribute(MAJOR)?, attribute(MINOR)?))
    }

    pub fn memory(self) -> Option<u64> {
        let mut bytes = 0;
        call!("cuDeviceTotalMem_v2", &raw mut bytes => *mut usize, self.0 => c_int)?;
        Some(bytes as u64)
    }

    /// Returns the bytes that no program holds. The driver tells them only within a context, so this function enters
    /// the primary one, which libtorch uses too.
    pub fn free(self) -> Option<u64> {
        let (context, mut free, mut total) = (self.context().ok()?, 0, 0);
        let asked = within(
            context,
            || try_call!("cuMemGetInfo_v2", &raw mut free => *mut usize, &raw mut total => *mut usize),
        );
        call!("cuDevicePrimaryCtxRelease_v2", self.0 => c_int)?;
        asked.ok().map(|()| free as u64)
    }

    /// Returns the primary context, which lasts until the caller releases it.
    fn context(self) -> Result<Handle, c_int> {
        let mut context = null_mut();
        try_call!("cuDevicePrimaryCtxRetain", &raw mut context => *mut Handle, self.0 => c_int)?;
        Ok(context)
    }
}

/// A context, a module, a kernel or a stream.
type Handle = *mut c_void;

/// Runs `work` while this thread is in a context.
fn within(mut context: Handle, work: impl FnOnce() -> Result<(), c_int>) -> Result<(), c_int> {
    try_call!("cuCtxPushCurrent_v2", context => Handle)?;
    let result = work();
    try_call!("cuCtxPopCurrent_v2", &raw mut context => *mut Handle)?;
    result
}

/// Words an error of the driver as libtorch does.
fn explained(code: c_int) -> TchError {
    let mut text = null();
    let known = call!("cuGetErrorString", code => c_int, &raw mut text => *mut *const c_char);
    // SAFETY: the driver has given a string that it never frees.
    let text = known.map(|()| unsafe { CStr::from_ptr(text) }.to_string_lossy());
    TchError::Torch(format!(
        "CUDA error: {}",
        text.unwrap_or_else(|| code.to_string().into())
    ))
}

/// Returns the compute capability of a GPU.
pub(crate) fn capability(gpu: usize) -> Result<(u32, u32), TchError> {
    Gpu::new(gpu)
        .and_then(Gpu::capability)
        .ok_or_else(|| explained(NOT_FOUND))
}

/// Compiled kernels in the primary context of a GPU. Both stay until the process ends.
#[derive(Clone, Copy)]
pub(crate) struct Loaded {
    context: Handle,
    module: Handle,
}

// SAFETY: any thread may use the driver's handles.
unsafe impl Send for Loaded {}

impl Loaded {
    /// Loads machine code that NVRTC has compiled.
    pub fn new(gpu: usize, code: &[u8]) -> Result<Self, TchError> {
        let context = Gpu::new(gpu)
            .ok_or(NOT_FOUND)
            .and_then(Gpu::context)
            .map_err(explained)?;
        let mut module = null_mut();
        let load = || try_call!("cuModuleLoadData", &raw mut module => *mut Handle, code.as_ptr() => *const u8);
        within(context, load).map_err(explained)?;
        Ok(Self { context, module })
    }

    /// Launches a kernel in a grid of `across` by `down` blocks.
    ///
    /// # Safety
    /// `arguments` must be those that the kernel declares, laid out as in a C struct. The memory that it touches must stay
    /// valid until `stream` has run it.
    pub unsafe fn launch(
        self,
        name: &CStr,
        [across, down, threads]: [u32; 3],
        stream: Handle,
        arguments: &mut [u8],
    ) -> Result<(), TchError> {
        let (mut kernel, mut len) = (null_mut(), arguments.len());
        // `CU_LAUNCH_PARAM_BUFFER_POINTER` is 1, `CU_LAUNCH_PARAM_BUFFER_SIZE` is 2, and 0 ends the list.
        let mut extra = [1, arguments.as_mut_ptr() as usize, 2, (&raw mut len) as usize, 0];
        let launch = || {
            try_call!("cuModuleGetFunction", &raw mut kernel => *mut Handle, self.module => Handle, name.as_ptr() => *const c_char)?;
            try_call!("cuLaunchKernel", kernel => Handle, across => c_uint, down => c_uint, 1 => c_uint, threads => c_uint,
                1 => c_uint, 1 => c_uint, 0 => c_uint, stream => Handle, null_mut() => *mut Handle, extra.as_mut_ptr() => *mut usize)
        };
        within(self.context, launch).map_err(explained)
    }
}
