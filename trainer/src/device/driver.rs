//! Asks NVIDIA's driver what libtorch's Rust library does not tell: its version, and the name, the compute capability
//! and the memory of each GPU.

use std::ffi::{CStr, c_int, c_uint, c_void};
use std::sync::LazyLock;

use libloading::Library;

/// The numbers of `CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR` and `_MINOR` in `cuda.h`.
const MAJOR: c_int = 75;
const MINOR: c_int = 76;

/// The driver's library. It stays loaded until the process ends.
static DRIVER: LazyLock<Option<Library>> = LazyLock::new(|| {
    // SAFETY: a library of this name is NVIDIA's driver, whose initialisers any program may run.
    unsafe { Library::new("libcuda.so.1") }.ok()
});

/// Calls a function of the driver, and returns `None` if it is missing or fails. Each argument comes with the type that
/// `cuda.h` declares. A pointer must be valid for writing.
macro_rules! call {
    ($name:literal, $($argument:expr => $kind:ty),*) => {
        // SAFETY: see the macro's documentation. None of the functions keeps a pointer to the caller's memory.
        unsafe {
            let function = DRIVER.as_ref()?.get::<unsafe extern "C" fn($($kind),*) -> c_int>($name).ok()?;
            (function($($argument),*) == 0).then_some(())
        }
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
    // SAFETY: `cuda.h` declares the function with this type, and it may be called any number of times.
    let code = unsafe {
        DRIVER
            .as_ref()?
            .get::<unsafe extern "C" fn(c_uint) -> c_int>("cuInit")
            .ok()?(0)
    };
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
        let mut context = std::ptr::null_mut();
        call!("cuDevicePrimaryCtxRetain", &raw mut context => *mut *mut c_void, self.0 => c_int)?;
        let free = free_within(context);
        call!("cuDevicePrimaryCtxRelease_v2", self.0 => c_int)?;
        free
    }
}

fn free_within(mut context: *mut c_void) -> Option<u64> {
    let (mut free, mut total) = (0, 0);
    call!("cuCtxPushCurrent_v2", context => *mut c_void)?;
    let asked = call!("cuMemGetInfo_v2", &raw mut free => *mut usize, &raw mut total => *mut usize);
    call!("cuCtxPopCurrent_v2", &raw mut context => *mut *mut c_void)?;
    asked.map(|()| free as u64)
}
