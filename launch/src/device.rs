//! The options `--device` and `--threads`.

use std::io::Write;
use std::sync::LazyLock;

use anyhow::Result;
use clap::Args;
use observer::output::usage;
use tch::{Device, Kind, Tensor};
use trainer::config::ModelConfig;
use trainer::device::gpu_memory;
use trainer::local_round::set_threads;
use trainer::model::Model;
use trainer::placement::Placement;

/// Bytes of a GPU's memory that are left for the driver, its libraries and a display.
pub const GPU_RESERVE: u64 = 1 << 30;

/// Creates a model for generating or evaluating. If its parameters would take most of the GPU, they are streamed from
/// main memory.
///
/// # Errors
/// There is too little memory.
pub fn model_for_inference(config: &ModelConfig, device: Device) -> Result<Model> {
    let needed = 5 * config.param_count() as u64 + GPU_RESERVE;
    Ok(match gpu_memory(device) {
        Some(memory) if memory < needed => Model::new(config, Placement::streamed(&[device]))?,
        _ => Model::new(config, device)?,
    })
}

/// The device and the number of threads of a command.
#[derive(Debug, Args)]
pub struct ComputeArgs {
    /// Compute on cpu, cuda, cuda:N, or auto: a GPU if there is one.
    #[arg(long, env = "MURMUR_DEVICE", default_value = "auto", value_name = "DEVICE")]
    pub device: String,
    /// Number of CPU threads [default: all cores].
    #[arg(long, env = "MURMUR_THREADS", value_name = "N")]
    pub threads: Option<usize>,
}

impl ComputeArgs {
    /// Sets the number of threads and returns the device. Call it before this thread computes anything.
    ///
    /// # Errors
    /// No such device, or a number of threads out of bounds (exit code 2).
    pub fn prepare(&self) -> Result<Device> {
        let device = device(Some(&self.device))?;
        set_threads(threads(self.threads)?);
        Ok(device)
    }
}

/// Returns the devices that a list of names means: `cpu`, `cuda` (the first GPU), `cuda:N`, `cuda:all`, `auto` (the first GPU if it can compute; also
/// without a list), or several separated by commas. A peer spreads its batches over several devices.
///
/// # Errors
/// An unknown name, a missing GPU, or a GPU named twice (exit code 2).
pub fn devices(names: Option<&str>) -> Result<Vec<Device>> {
    let names = names.unwrap_or("auto");
    if names == "cuda:all" {
        let all: Vec<Device> = (0..trainer::device::gpus()).map(Device::Cuda).collect();
        return if all.is_empty() { Err(no_gpu(names)) } else { Ok(all) };
    }
    let mut devices = Vec::new();
    for name in names.split(',') {
        let device = device(Some(name.trim()))?;
        if device != Device::Cpu && devices.contains(&device) {
            return Err(usage(format!(
                "--device {names}: {name} appears twice; name each GPU once"
            )));
        }
        devices.push(device);
    }
    Ok(devices)
}

/// Returns the device with this name; see [`devices`].
///
/// # Errors
/// See [`devices`].
pub fn device(name: Option<&str>) -> Result<Device> {
    let name = name.unwrap_or("auto");
    if name == "cpu" {
        return Ok(Device::Cpu);
    }
    let gpus = trainer::device::gpus();
    let gpu = |index: usize| match index < gpus {
        true => Ok(Device::Cuda(index)),
        false => Err(no_gpu(name)),
    };
    match name {
        "auto" => Ok(if gpus > 0 && first_gpu_fault().is_none() {
            Device::Cuda(0)
        } else {
            Device::Cpu
        }),
        "cuda" => gpu(0),
        other => match other.strip_prefix("cuda:").and_then(|index| index.parse().ok()) {
            Some(index) => gpu(index),
            None => Err(usage(format!(
                "--device {other}: unknown device; use cpu, cuda, cuda:N or auto"
            ))),
        },
    }
}

/// Returns why the first GPU cannot compute, and tells the user once that `auto` passes over it. A GPU that is only full
/// has no fault: its memory may soon be free again.
pub(crate) fn first_gpu_fault() -> Option<&'static str> {
    static FAULT: LazyLock<Option<String>> = LazyLock::new(|| {
        let ones = Tensor::f_ones([8, 8], (Kind::Float, Device::Cuda(0)));
        let product = ones.and_then(|ones| ones.f_matmul(&ones)?.f_double_value(&[0, 0]));
        let fault = gpu_fault(&product.err()?.to_string())?;
        let _ = writeln!(std::io::stderr(), "Warning: Murmur uses the CPU, because {fault}.");
        Some(fault)
    });
    FAULT.as_deref()
}

/// Explains an error of libtorch after which a GPU cannot be used in this process. Returns `None` for other errors, and
/// for lack of memory.
pub(crate) fn gpu_fault(error: &str) -> Option<String> {
    let error = error.split_once("CUDA error: ")?.1.lines().next()?;
    if error.contains("out of memory") || error.contains("ALLOC_FAILED") {
        return None;
    }
    Some(match error.contains("no kernel image") {
        true => "this PyTorch cannot compute on the GPU. It needs an NVIDIA card of compute capability 7.5 or higher, such as a GTX 16xx or an RTX".to_owned(),
        false => format!("the GPU has failed ({error}). Check it with `nvidia-smi`, then start Murmur again"),
    })
}

fn no_gpu(name: &str) -> anyhow::Error {
    let gpus = trainer::device::gpus();
    let why = if gpus == 0 {
        format!(": {}", trainer::device::why_no_gpu())
    } else {
        String::new()
    };
    usage(format!(
        "--device {name}: this machine has {gpus} usable GPUs{why}; use --device cpu or auto"
    ))
}

/// Returns the given number of threads, or the number of cores.
///
/// # Errors
/// Zero or more than 1024 threads (exit code 2).
pub fn threads(given: Option<usize>) -> Result<usize> {
    match given {
        None => Ok(std::thread::available_parallelism().map_or(1, usize::from)),
        Some(n @ 1..=1024) => Ok(n),
        Some(n) => Err(usage(format!(
            "--threads {n}: expected 1 to 1024; without this option all cores are used"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_that_is_old_or_lost_has_a_fault_and_a_full_one_has_none() {
        let fault = |error| {
            gpu_fault(&format!(
                "Internal torch error: {error}\nCUDA kernel errors might be reported later"
            ))
        };
        let old = fault("CUDA error: no kernel image is available for execution on the device");
        assert!(old.unwrap().contains("capability 7.5"));
        let lost = fault("CUDA error: unspecified launch failure");
        assert!(lost.unwrap().contains("(unspecified launch failure)"));
        for passing in [
            "CUDA out of memory. Tried to allocate 2.00 GiB",
            "CUDA error: out of memory",
            "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
            "shapes cannot be multiplied",
        ] {
            assert_eq!(fault(passing), None, "{passing}");
        }
    }

    #[test]
    fn devices_go_by_their_usual_names() {
        assert_eq!(device(Some("cpu")).unwrap(), Device::Cpu);
        for wrong in ["gpu", "cuda:", "cuda:x", "cuda:9999", "", "cpu,gpu", "cpu,"] {
            assert!(devices(Some(wrong)).is_err(), "{wrong}");
        }
        assert_eq!(devices(Some("cpu, cpu")).unwrap(), [Device::Cpu; 2]);
        if trainer::device::gpus() > 0 {
            let message = devices(Some("cuda:0,cuda")).unwrap_err().to_string();
            assert!(message.contains("twice"), "{message}");
        }
        assert!(threads(Some(0)).is_err());
        assert_eq!(threads(Some(3)).unwrap(), 3);
    }
}
