//! Chooses the [backend](crate::kernels) with which a device computes.
//!
//! A GPU takes the CUDA kernels once they have compiled for it and passed a check on it. The check holds each kernel against
//! the plain backend, and then the loss and the gradient of a small model. If they do not compile or agree, the GPU takes
//! the plain backend, and the log says why. Each working precision has its own kernels and its own check.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use datasets::{NO_LOSS, STARTS};
use tch::{Device, Kind, TchError, Tensor};

use crate::config::{Family, ModelConfig, Precision};
use crate::decoder::{Batch, Plan, Training};
pub use crate::kernels::{Case, CheckError, compile};
use crate::kernels::{Cpu, Cuda, Kernels, Module, Plain, compare, must_agree};
use crate::model::{Model, ModelError, init_flat};

/// The sizes of the check on each GPU. A row takes several warps, and ends within a pack.
const AT_START: Case = Case {
    rows: 14,
    width: 300,
    hd: 64,
    stride: None,
};

/// The sizes of a second check, in which a text takes several of the tiles into which libtorch cuts attention.
const LONG: Case = Case {
    rows: 301,
    width: 8,
    hd: 8,
    stride: None,
};

static IS_PLAIN_BY_REQUEST: AtomicBool = AtomicBool::new(false);

/// The kernels of each GPU and precision that has been checked, or why it has none.
static CHECKED: Mutex<BTreeMap<(usize, bool), Result<Module, String>>> = Mutex::new(BTreeMap::new());

/// Lets GPUs take the plain backend or the CUDA kernels, in all passes and optimizers that this process creates from now on.
pub fn use_plain_on_gpus(is_plain: bool) {
    IS_PLAIN_BY_REQUEST.store(is_plain, Ordering::Relaxed);
}

/// Checks the CUDA kernels on a GPU, unless that has happened or the user does not want them. Returns why they have failed,
/// if they have.
///
/// # Errors
/// The GPU is full or broken. The next call tries again.
pub fn fault_of_kernels(device: Device, precision: Precision) -> Result<Option<String>, TchError> {
    Ok(checked(device, precision.kind())?.and_then(Result::err))
}

/// Returns whether a device computes with the CUDA kernels.
///
/// # Errors
/// As for [`fault_of_kernels`].
pub fn has_own_kernels(device: Device, precision: Precision) -> Result<bool, TchError> {
    Ok(matches!(checked(device, precision.kind())?, Some(Ok(_))))
}

/// Returns whether a GPU can generate with this model in bf16, for which it needs the CUDA kernels.
///
/// # Errors
/// As for [`fault_of_kernels`].
pub fn generates_in_bf16(config: &ModelConfig, device: Device) -> Result<bool, TchError> {
    let suits = config.family.has_own_pass() && Cuda::takes(config);
    let suits = suits && device.is_cuda() && Cuda::caches(config.head_dim(), Kind::BFloat16, device);
    Ok(suits && has_own_kernels(device, Precision::Bf16)?)
}

/// Returns the backend for tensors on `device`, in a working precision.
pub(crate) fn on(device: Device, kind: Kind) -> Result<Box<dyn Kernels>, TchError> {
    Ok(match (device, checked(device, kind)?) {
        (Device::Cpu, _) => Box::new(Cpu::new()),
        (_, Some(Ok(module))) => Box::new(Cuda(module)),
        _ => Box::new(Plain),
    })
}

/// Returns the backend for the passes of a decoder.
pub(crate) fn for_decoder(model: &Model, kind: Kind) -> Result<Box<dyn Kernels>, TchError> {
    match model.device().is_cuda() && !Cuda::takes(model.config()) {
        true => Ok(Box::new(Plain)),
        false => on(model.device(), kind),
    }
}

/// Returns the outcome of a GPU's check, or `None` if the device is not to take the CUDA kernels.
fn checked(device: Device, kind: Kind) -> Result<Option<Result<Module, String>>, TchError> {
    let (Device::Cuda(gpu), false) = (device, IS_PLAIN_BY_REQUEST.load(Ordering::Relaxed)) else {
        return Ok(None);
    };
    let (mut all, key) = (
        CHECKED.lock().unwrap_or_else(PoisonError::into_inner),
        (gpu, kind == Kind::BFloat16),
    );
    if let Some(outcome) = all.get(&key) {
        return Ok(Some(outcome.clone()));
    }
    let outcome = Module::new(gpu, kind).map_err(CheckError::from).and_then(|module| {
        compare(&Cuda(module), device, kind, AT_START)?;
        compare(&Cuda(module), device, kind, LONG)?;
        compare_pass(Box::new(Cuda(module)), device, kind, Family::Qwen3)?;
        Ok(module)
    });
    let outcome = match outcome {
        Ok(module) => Ok(module),
        Err(CheckError::Torch(error)) => Err(fault_in(error, device)?),
        Err(differs) => Err(differs.to_string()),
    };
    if let Err(reason) = &outcome {
        tracing::warn!(
            "Murmur's own kernels have failed their check on cuda:{gpu}: {reason}. The GPU computes with libtorch's operators, which give the same results more slowly. Please report this with `murmur doctor --report FILE`"
        );
    }
    Ok(Some(all.entry(key).or_insert(outcome).clone()))
}

/// Returns the first line of an error that the kernels have caused. An error of a full or broken GPU stays one.
fn fault_in(error: TchError, device: Device) -> Result<String, TchError> {
    let message = error.to_string();
    if message.contains("out of memory") || message.contains("_ALLOC") {
        return Err(error);
    }
    let product = Tensor::f_ones([8, 8], (Kind::Float, device)).and_then(|ones| ones.f_matmul(&ones));
    if product.and_then(|product| product.f_double_value(&[0, 0])).is_err() {
        tracing::warn!(
            "The GPU has failed while Murmur's own kernels were checked. `--plain-kernels` does without them"
        );
        return Err(error);
    }
    let message = message.trim_start_matches("Internal torch error: ");
    Ok(message.lines().next().unwrap_or_default().to_owned())
}

/// Returns a device's own backend, without a check.
fn unchecked(device: Device, kind: Kind) -> Result<Box<dyn Kernels>, TchError> {
    Ok(match device {
        Device::Cuda(gpu) => Box::new(Cuda(Module::new(gpu, kind)?)),
        _ => Box::new(Cpu::new()),
    })
}

/// Holds a device's own backend against the plain one: each operation in all `cases`, and the training pass of all `families`.
///
/// # Errors
/// The first difference beyond rounding, or the first failure.
pub fn check(device: Device, precision: Precision, cases: &[Case], families: &[Family]) -> Result<(), CheckError> {
    let (kind, kernels) = (precision.kind(), unchecked(device, precision.kind())?);
    cases
        .iter()
        .try_for_each(|case| compare(&*kernels, device, kind, *case))?;
    families
        .iter()
        .try_for_each(|family| compare_pass(unchecked(device, kind)?, device, kind, *family))
}

/// Compares the losses and the gradient of a small model with those of the plain backend.
fn compare_pass(kernels: Box<dyn Kernels>, device: Device, kind: Kind, family: Family) -> Result<(), CheckError> {
    let (batch, seq) = (2, AT_START.rows / 2);
    let config = ModelConfig {
        family,
        vocab_size: 61,
        dim: 40,
        layers: 2,
        heads: 4,
        kv_heads: 2,
        head_dim: Some(AT_START.hd),
        ffn: 56,
        max_seq_len: seq,
        ..ModelConfig::demo()
    };
    let model = shaken(&config, device).map_err(|error| match error {
        ModelError::Torch(error) => error,
        other => TchError::Shape(other.to_string()),
    })?;
    let plan = Plan {
        config,
        lora: None,
        device,
        kind,
        batch,
        seq,
        checkpoint: false,
    };
    // The first batch is plain text. In the second, each sequence has a second conversation, and questions.
    let marks = [[0; 8], [0, NO_LOSS, 0, 0, STARTS | NO_LOSS, NO_LOSS, 0, 0]];
    let run = |kernels| {
        let mut pass = Training::new(&model, plan.clone(), kernels)?;
        let (flat, mut losses) = (model.flat().f_ones_like()?, Vec::new());
        for (number, marks) in (0..).zip(marks) {
            let sequence =
                |i: u32| Vec::from_iter((0..).zip(marks).map(|(j, mark)| ((i * 31 + j * j * 7) % 61) | mark));
            let sequences = &[sequence(number), sequence(number + 2)];
            losses.push(
                pass.run(
                    &model,
                    &Batch {
                        sequences,
                        scale: 0.1,
                        first: number == 0,
                    },
                    &flat,
                )?
                .losses,
            );
        }
        Ok::<_, TchError>((Tensor::f_cat(&losses, 0)?, flat))
    };
    let (found, expected) = (run(kernels)?, run(Box::new(Plain))?);
    // Another thread may let the products round to TF32.
    let bound = if kind == Kind::BFloat16 { 6e-2 } else { 5e-3 };
    must_agree("the loss of a small model", &found.0, &expected.0, bound)?;
    let layout = model.layout();
    for range in [&layout.embeddings, &layout.norms, &layout.matrices] {
        let part = |flat: &Tensor| flat.f_narrow(0, range.start as i64, range.len() as i64);
        must_agree(
            "the gradient of a small model",
            &part(&found.1)?,
            &part(&expected.1)?,
            bound,
        )?;
    }
    Ok(())
}

/// Returns a model in which no parameter is zero or one, so that each of them matters.
fn shaken(config: &ModelConfig, device: Device) -> Result<Model, ModelError> {
    let mut model = Model::new(config, device)?;
    let params = init_flat(config, 0).into_iter().zip(0..);
    model.load_flat(&Vec::from_iter(
        params.map(|(x, i)| x + 0.1 * ((i % 997 * (i % 991)) as f32).sin()),
    ))?;
    Ok(model)
}
