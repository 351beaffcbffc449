//! The options `--device`, `--plain-kernels` and `--threads`.

use std::io::Write;
use std::path::Path;
use std::sync::{LazyLock, Once};

use anyhow::Result;
use clap::Args;
use observer::output::usage;
use tch::{Device, Kind, Tensor};
use trainer::backend::use_plain_on_gpus;
use trainer::config::ModelConfig;
use trainer::device::{gpu_info, release_gpu_cache, unused_gpu};
use trainer::local_round::set_threads;
use trainer::model::Model;
use trainer::placement::Placement;

pub(crate) mod fault;

use self::fault::{Fault, NO_CUBLAS, catch};

/// Bytes of a GPU's free memory that are left for the workspaces of its libraries, and for other programs.
pub const GPU_RESERVE: u64 = 1 << 30;

/// Creates a model for generating or evaluating. If its parameters would take most of the GPU's free memory, they are
/// streamed from main memory.
///
/// # Errors
/// There is too little memory.
pub fn model_for_inference(config: &ModelConfig, device: Device) -> Result<Model> {
    Ok(match holds_for_inference(config.param_count(), device) {
        true => Model::new(config, device)?,
        false => Model::new(config, Placement::streamed(&[device]))?,
    })
}

fn holds_for_inference(params: usize, device: Device) -> bool {
    has_room(5 * params, device)
}

/// Returns whether a GPU has room for generating in bf16. The embeddings stay in fp32, and the head has a copy in bf16.
pub(crate) fn holds_in_bf16(config: &ModelConfig, device: Device) -> bool {
    has_room(
        5 * config.param_count() / 2 + 6 * config.vocab_size * config.dim,
        device,
    )
}

fn has_room(bytes: usize, device: Device) -> bool {
    release_gpu_cache();
    gpu_info(device).is_none_or(|gpu| gpu.free >= bytes as u64 + GPU_RESERVE)
}

/// Returns the device for generating text. A streamed model crosses the bus once for every token, which is slower than
/// a CPU reads it. So `auto` takes the CPU if the model does not fit on `device`.
pub(crate) fn device_for_generating(params: usize, device: Device, name: &str) -> Device {
    if name != "auto" || holds_for_inference(params, device) {
        return device;
    }
    warn_of_cpu("the GPU has too little free memory for this model");
    Device::Cpu
}

fn warn_of_cpu(reason: &str) {
    let _ = writeln!(std::io::stderr(), "Warning: Murmur uses the CPU, because {reason}.");
}

/// Returns whether a file can be read only once, so that its command cannot begin again.
pub(crate) fn is_pipe(file: &Path) -> bool {
    file == Path::new("-") || file.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// The device and the number of threads of a command.
#[derive(Debug, Args)]
pub struct ComputeArgs {
    /// Compute on cpu, cuda, cuda:N, or auto: a GPU if there is one.
    #[arg(long, env = "MURMUR_DEVICE", default_value = "auto", value_name = "DEVICE")]
    pub device: String,
    /// On a GPU, compute with libtorch's operators in place of Murmur's own kernels, which is slower.
    #[arg(long, env = "MURMUR_PLAIN_KERNELS", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub plain_kernels: Option<bool>,
    /// Number of CPU threads [default: all cores].
    #[arg(long, env = "MURMUR_THREADS", value_name = "N")]
    pub threads: Option<usize>,
}

impl ComputeArgs {
    /// Sets the number of threads and the kernels, and returns the device. Call it before this thread computes anything.
    ///
    /// # Errors
    /// No such device, or a number of threads out of bounds (exit code 2).
    pub fn prepare(&self) -> Result<Device> {
        let device = device(Some(&self.device))?;
        set_threads(threads(self.threads)?);
        use_plain_on_gpus(self.plain_kernels == Some(true));
        Ok(device)
    }

    /// Runs a command on its device. With `--device auto`, the command begins again on the CPU if the GPU runs out of memory.
    /// The command sets its second argument to false if it cannot begin again, for example because it has printed results.
    pub(crate) fn run(&self, mut command: impl FnMut(Device, &mut bool) -> Result<()>) -> Result<()> {
        let device = self.prepare()?;
        let mut can_repeat = self.device == "auto" && device.is_cuda();
        match catch(|| command(device, &mut can_repeat)) {
            Err(error) if can_repeat && Fault::in_message(&format!("{error:#}")) == Some(Fault::Full) => {
                release_gpu_cache();
                warn_of_cpu("the GPU has run out of memory");
                command(Device::Cpu, &mut can_repeat)
            }
            result => result,
        }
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
        "auto" if gpus > 0 && first_gpu_fault().is_none() => gpu(0),
        "auto" => {
            static TOLD: Once = Once::new();
            TOLD.call_once(|| unused_gpu().into_iter().for_each(|reason| warn_of_cpu(&reason)));
            Ok(Device::Cpu)
        }
        "cuda" => gpu(0),
        other => match other.strip_prefix("cuda:").and_then(|index| index.parse().ok()) {
            Some(index) => gpu(index),
            None => Err(usage(format!(
                "--device {other}: unknown device; use cpu, cuda, cuda:N or auto"
            ))),
        },
    }
}

/// Returns why the first GPU cannot compute, and tells the user once that `auto` passes over it.
pub(crate) fn first_gpu_fault() -> Option<&'static str> {
    static FAULT: LazyLock<Option<String>> =
        LazyLock::new(|| gpu_fault(Device::Cuda(0)).inspect(|reason| warn_of_cpu(reason)));
    FAULT.as_deref()
}

/// Tries a product on a GPU, and returns why it cannot compute. A GPU that is only full has no fault: its memory may
/// soon be free again.
fn gpu_fault(gpu: Device) -> Option<String> {
    let ones = Tensor::f_ones([8, 8], (Kind::Float, gpu));
    let product = ones.and_then(|ones| ones.f_matmul(&ones)?.f_double_value(&[0, 0]));
    let message = product.err()?.to_string();
    let has_room = || gpu_info(gpu).is_some_and(|gpu| gpu.free > GPU_RESERVE);
    match Fault::in_message(&message)? {
        Fault::Broken(reason) => Some(reason),
        Fault::Full if message.contains(NO_CUBLAS) && has_room() => {
            Some("NVIDIA's library cuBLAS does not start. Unset LD_LIBRARY_PATH, or install Murmur again".to_owned())
        }
        Fault::Full => None,
    }
}

/// Checks that a peer's GPUs can compute.
///
/// # Errors
/// A GPU is too old, or has failed.
pub(crate) fn must_compute(devices: &[Device]) -> Result<()> {
    let mut gpus = devices.iter().copied().filter(|device| device.is_cuda());
    gpus.find_map(gpu_fault)
        .map_or(Ok(()), |reason| Err(fault::peer_stops(&reason)))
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
