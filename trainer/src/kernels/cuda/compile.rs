//! Compiles the kernels with NVRTC, NVIDIA's compiler for use at run time. PyTorch's packages for GPUs include it, so users
//! need no toolkit.
//!
//! cudarc would prefer the NVRTC of an installed toolkit, which may be too old for the card or too new for the driver.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};

use libloading::Library;
use tch::Kind;

const SOURCE: &str = concat!(
    include_str!("common.cuh"),
    include_str!("norm.cu"),
    include_str!("rotation.cu"),
    include_str!("gate.cu"),
    include_str!("cross_entropy.cu"),
    include_str!("embedding.cu"),
    include_str!("optimizers.cu"),
    "\0"
);

type Program = *mut c_void;
type Texts = *const *const c_char;

/// Calls a function of NVRTC, and returns its result code. Each argument comes with the type that `nvrtc.h` declares.
macro_rules! call {
    ($nvrtc:expr, $name:expr, $($argument:expr => $kind:ty),*) => {
        // SAFETY: see the macro's documentation. The pointers are valid during the call, and NVRTC copies what it keeps.
        unsafe {
            let function = $nvrtc.get::<unsafe extern "C" fn($($kind),*) -> c_int>($name);
            function.map_err(|_| format!("PyTorch's compiler NVRTC lacks {}", $name))?($($argument),*)
        }
    };
}

/// Compiles the kernels with libtorch's NVRTC. Its CUDA part depends on that in some builds, and loads it late in others.
pub(super) fn compile_with_libtorch(kind: Kind, capability: (u32, u32)) -> Result<Vec<u8>, String> {
    // SAFETY: both are parts of libtorch, which loads them itself. The symbol is not used.
    let with_nvrtc = |name: &str| unsafe {
        let library = Library::new(name).ok()?;
        library
            .get::<*const c_void>("nvrtcCreateProgram")
            .is_ok()
            .then_some(library)
    };
    let library = ["libtorch_cuda.so", "libcaffe2_nvrtc.so"]
        .into_iter()
        .find_map(with_nvrtc);
    compile(&library.ok_or("this libtorch has no compiler NVRTC")?, kind, capability)
}

/// Returns the machine code of all kernels in one working precision, for a card of this compute capability. `nvrtc` is NVRTC,
/// or a library that depends on it.
///
/// # Errors
/// The compiler's first message.
pub fn compile(nvrtc: &Library, kind: Kind, (major, minor): (u32, u32)) -> Result<Vec<u8>, String> {
    let number = if kind == Kind::BFloat16 { "Bf16" } else { "float" };
    let options = [
        format!("-DNUMBER={number}"),
        format!("-arch=sm_{major}{minor}"),
        "-std=c++17".to_owned(),
    ];
    let options = Vec::from_iter(options.into_iter().flat_map(CString::new));
    let (options, mut program) = (Vec::from_iter(options.iter().map(|one| one.as_ptr())), null_mut());
    let created = call!(nvrtc, "nvrtcCreateProgram", &raw mut program => *mut Program, SOURCE.as_ptr() => *const u8,
        c"kernels.cu".as_ptr() => *const c_char, 0 => c_int, null() => Texts, null() => Texts);
    if created != 0 {
        return Err(format!("NVRTC does not start (error {created})"));
    }
    let compiled = call!(nvrtc, "nvrtcCompileProgram", program => Program, options.len() as c_int => c_int, options.as_ptr() => Texts);
    let result = output(nvrtc, program, if compiled == 0 { "CUBIN" } else { "ProgramLog" });
    call!(nvrtc, "nvrtcDestroyProgram", &raw mut program => *mut Program);
    if compiled == 0 {
        return result;
    }
    let log = result?;
    let log = CStr::from_bytes_until_nul(&log).unwrap_or_default().to_string_lossy();
    Err(format!(
        "NVRTC fails with error {compiled}: {}",
        log.lines().next().unwrap_or_default()
    ))
}

/// Returns one of a program's outputs, by the name that NVRTC's functions have for it.
fn output(nvrtc: &Library, program: Program, name: &str) -> Result<Vec<u8>, String> {
    let (mut len, [measure, read]) = (0, ["Size", ""].map(|ending| format!("nvrtcGet{name}{ending}")));
    let measured = call!(nvrtc, measure.as_str(), program => Program, &raw mut len => *mut usize);
    let mut bytes = vec![0; len];
    match measured == 0 && call!(nvrtc, read.as_str(), program => Program, bytes.as_mut_ptr() => *mut u8) == 0 {
        true => Ok(bytes),
        false => Err(format!("NVRTC gives no {name}")),
    }
}
