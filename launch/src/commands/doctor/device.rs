//! Checks the device that computes, and explains a GPU that Murmur cannot use.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use observer::output::{Bytes, count, describe as in_words};
use serde_json::{Value, json};
use tch::{Device, Kind, TchError, Tensor};
use trainer::backend::fault_of_kernels;
use trainer::config::Precision;
use trainer::device::{driver_version, gpu_info, gpus, multiply, release_gpu_cache, unused_gpu, why_no_gpu};

use super::check::{Check, State};
use crate::device::fault::{Fault, catch};
use crate::device::first_gpu_fault;
use crate::model::captured::try_sandbox;

/// How long matrix products are timed in each precision.
const MEASURED: Duration = Duration::from_millis(300);
/// A GPU that multiplies faster than this gets larger matrices, because small ones leave most of it idle.
const TOO_SHORT: Duration = Duration::from_millis(5);

/// Returns whether this is WSL2 with a GPU of any make.
pub fn is_wsl() -> bool {
    Path::new("/dev/dxg").exists()
}

/// Measures the device's speed. If there is a GPU that Murmur passes over, also says why. `names_folders` allows paths
/// in the text.
pub fn check_device(device: Device, threads: usize, is_auto: bool, names_folders: bool) -> Check {
    let name = match device {
        Device::Cuda(index) => format!("cuda:{index} (this machine has {})", count(gpus() as u64, "GPU")),
        _ => format!("{} of {}", count(threads as u64, "thread"), processor()),
    };
    let speeds = gflops(device, Kind::Float).and_then(|fp32| Ok((fp32, gflops(device, Kind::BFloat16)?)));
    let text = match speeds {
        Ok((fp32, bf16)) => format!("{name}: {fp32:.0} GFLOP/s in fp32, {bf16:.0} in bf16"),
        Err(error) => {
            let why = explain(&error.to_string());
            let other = match why.contains("--device") {
                true => "",
                false => " Choose another device, such as --device cpu.",
            };
            let text = format!("{name} cannot multiply matrices: {why}.{other}");
            return Check::new("device", State::Problem, text);
        }
    };
    let advice = match gpus() {
        0 => missing_gpu(),
        _ => (is_auto.then(first_gpu_fault).flatten()).map(|fault| format!("Murmur uses the CPU, because {fault}.")),
    };
    match advice {
        Some(advice) if names_folders => Check::new("device", State::Warning, format!("{text}. {advice}")),
        Some(advice) => Check::new(
            "device",
            State::Warning,
            format!("{text}. {}", without_folders(&advice)),
        ),
        None => Check::new("device", State::Ok, text),
    }
}

/// Checks that a run's own model can train on the device. Runs with a built-in model need no sandbox, so a failure is only a
/// warning.
pub fn check_sandbox(device: Device, names_folders: bool) -> Check {
    let Err(error) = try_sandbox(device) else {
        return Check::new("sandbox", State::Ok, "a run's own model can train here");
    };
    let text = format!("{}. Runs with a built-in model work without it.", in_words(&error));
    let text = if names_folders { text } else { without_folders(&text) };
    Check::new("sandbox", State::Warning, text)
}

/// Explains an error of libtorch in one line. The error's other lines are for libtorch's developers.
pub fn explain(error: &str) -> String {
    match Fault::in_message(error) {
        Some(fault) => fault.to_string(),
        None => error.lines().next().unwrap_or_default().to_owned(),
    }
}

/// Says why libtorch has no GPU, and what helps. Returns `None` if this machine shows no sign of one.
fn missing_gpu() -> Option<String> {
    if let Some(reason) = unused_gpu() {
        return Some(format!("Murmur uses the CPU, because {reason}."));
    }
    if driver_version().is_some() || Path::new("/dev/nvidia0").exists() {
        return Some(format!(
            "This machine has a driver of NVIDIA, but no GPU can be used: {}. Check that `nvidia-smi` shows a card, and that PyTorch is installed with its libraries for GPUs.",
            why_no_gpu()
        ));
    }
    let remedy = "WSL2 shows no driver of NVIDIA: if this computer has such a card, install driver 580 or newer on Windows, not inside WSL2.";
    is_wsl().then(|| remedy.to_owned())
}

/// Shortens the path of a library in an error of the loader to the library's name, because folders may name the user.
fn without_folders(text: &str) -> String {
    let shortened = text.split_inclusive(": ").map(|part| {
        let start = part.find('/').filter(|_| part.contains(".so"));
        match (start, part.rfind('/')) {
            (Some(start), Some(end)) => [&part[..start], &part[end + 1..]].concat(),
            _ => part.to_owned(),
        }
    });
    shortened.collect()
}

/// Returns the GPU that the report describes: the one that computes, or else the first.
fn described(device: Device) -> Device {
    if device.is_cuda() { device } else { Device::Cuda(0) }
}

/// Names the card, its memory and its driver. Returns `None` without a GPU.
pub fn check_gpu(device: Device) -> Option<Check> {
    release_gpu_cache();
    let (gpu, driver) = (gpu_info(described(device))?, driver_version()?);
    let spill = match is_wsl() {
        true => ". Under WSL2 a full GPU may become very slow instead of failing, so close other programs that use it.",
        false => "",
    };
    let text = format!(
        "{}, compute capability {}, {} of {} free, driver for CUDA {}{spill}",
        gpu.name,
        dotted(gpu.capability),
        Bytes(gpu.free),
        Bytes(gpu.memory),
        dotted(driver)
    );
    Some(Check::new("gpu", State::Ok, text))
}

/// Compiles Murmur's own kernels for a GPU, and checks them there. Returns `None` for a CPU.
pub fn check_kernels(device: Device, is_plain: bool) -> Option<Check> {
    let fault = || -> anyhow::Result<_> {
        let of_bf16 = fault_of_kernels(device, Precision::Bf16)?;
        Ok(of_bf16.or(fault_of_kernels(device, Precision::Fp32)?))
    };
    let (state, text) = match device.is_cuda().then(|| catch(fault))? {
        _ if is_plain => (State::Ok, "libtorch's operators, because of --plain-kernels".to_owned()),
        Ok(None) => (
            State::Ok,
            "Murmur's own kernels agree with libtorch's operators in fp32 and bf16".to_owned(),
        ),
        Ok(Some(fault)) => (
            State::Warning,
            format!(
                "Murmur's own kernels have failed their check: {fault}. The GPU computes with libtorch's operators, which is slower. Please report this."
            ),
        ),
        Err(error) => (
            State::Warning,
            format!(
                "Murmur's own kernels were not checked: {}.",
                explain(&format!("{error:#}"))
            ),
        ),
    };
    Some(Check::new("kernels", state, text))
}

/// Describes the processor, the card and its driver in JSON.
pub fn describe(device: Device, threads: usize) -> Value {
    release_gpu_cache();
    let gpu = gpu_info(described(device)).map(|gpu| {
        json!({"name": gpu.name, "capability": dotted(gpu.capability), "memory_bytes": gpu.memory, "free_bytes": gpu.free})
    });
    let device = match device {
        Device::Cuda(index) => format!("cuda:{index}"),
        _ => "cpu".to_owned(),
    };
    json!({
        "device": device,
        "processor": processor(),
        "threads": threads,
        "gpu": gpu,
        "driver_cuda": driver_version().map(dotted),
        "wsl": is_wsl(),
    })
}

fn dotted((major, minor): (u32, u32)) -> String {
    format!("{major}.{minor}")
}

/// Returns the processor's name.
fn processor() -> String {
    let table = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = table.lines().find_map(|line| line.strip_prefix("model name"));
    name.map_or("this processor".to_owned(), |name| {
        name.trim_start_matches(['\t', ' ', ':']).to_owned()
    })
}

/// Measures how fast a device multiplies matrices, in billions of operations per second.
fn gflops(device: Device, kind: Kind) -> Result<f64, TchError> {
    let mut side: i64 = 1024;
    loop {
        let factor = Tensor::f_randn([side, side], (kind, device))?;
        let product = factor.f_zeros_like()?;
        let best = fastest(|| {
            let start = Instant::now();
            multiply(&product, &factor, &factor)?;
            // A GPU works in the background. Reading a value waits for it.
            product.f_double_value(&[0, 0])?;
            Ok(start.elapsed())
        })?;
        if !device.is_cuda() || side > 1024 || best > TOO_SHORT {
            return Ok(2.0 * (side as f64).powi(3) / best.as_secs_f64() / 1e9);
        }
        side = 4096;
    }
}

/// Repeats a timed product for [`MEASURED`], and returns the shortest time. The first product does not count, because
/// it loads the library that multiplies.
fn fastest(mut timed: impl FnMut() -> Result<Duration, TchError>) -> Result<Duration, TchError> {
    timed()?;
    let (mut spent, mut best) = (Duration::ZERO, Duration::MAX);
    while spent < MEASURED {
        let time = timed()?;
        (spent, best) = (spent + time, best.min(time));
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_first_product_does_not_count() {
        let mut times = [2000, 200, 50, 100].map(Duration::from_millis).into_iter();
        assert_eq!(fastest(|| Ok(times.next().unwrap())).unwrap().as_millis(), 50);
    }

    #[test]
    fn a_report_to_share_names_libraries_without_their_folders() {
        let said = without_folders("No GPU: only CPUs (/home/a b/torch/libtorch_cuda.so: undefined symbol)");
        assert_eq!(said, "No GPU: only CPUs (libtorch_cuda.so: undefined symbol)");
    }
}
