//! Copies between slices in main memory and tensors on any device.
//!
//! A GPU reads and writes only pinned memory at the full speed of its bus, and only such a copy lets the host go on.

use tch::kind::Element;
use tch::{Device, Kind, TchError, Tensor};

use crate::cpu::host_slice;

/// The elements of the pinned buffer through which a long copy goes.
const STAGED: i64 = 1 << 23;

/// Returns `values` as a flat tensor on `device`, without waiting for it. libtorch keeps the pinned copy as long as needed.
pub(crate) fn send<T: Element>(values: &[T], device: Device) -> Result<Tensor, TchError> {
    let values = Tensor::f_from_slice(values)?;
    match device.is_cuda() && values.numel() > 0 {
        true => values
            .f_internal_pin_memory(device)?
            .f_to_device_(device, T::KIND, true, false),
        false => values.f_to_device(device),
    }
}

/// Copies the elements of a tensor on any device into a vector of `f32`.
pub(crate) fn host_vec(tensor: &Tensor) -> Vec<f32> {
    if let Some(values) = host_slice(tensor) {
        return values.to_vec();
    }
    let mut values = vec![0.0; tensor.numel()];
    // This panics if libtorch fails, as its operators do.
    download(tensor, &mut values).unwrap_or_else(|error| panic!("{error:?}"));
    values
}

/// Copies the elements of a tensor on any device into `values`, without another whole copy in main memory.
///
/// # Errors
/// The lengths differ, or the device failed.
pub(crate) fn download<T: Element>(tensor: &Tensor, values: &mut [T]) -> Result<(), TchError> {
    let (data, len) = (values.as_mut_ptr().cast_const().cast(), values.len() as i64);
    // SAFETY: the tensor covers exactly `values`, which is borrowed for writing. It ends with this function, and a
    // blocking copy is complete when it returns.
    let host = unsafe { Tensor::f_from_blob(data, &[len], &[1], T::KIND, Device::Cpu) }?;
    copy(host.f_view(tensor.size().as_slice())?, &tensor.f_detach()?)
}

/// Copies `values` into a flat tensor on any device, without another whole copy in main memory.
///
/// # Errors
/// The lengths differ, or the device failed.
pub(crate) fn upload(values: &[f32], tensor: &Tensor) -> Result<(), TchError> {
    let (data, len) = (values.as_ptr().cast(), values.len() as i64);
    // SAFETY: the tensor covers exactly `values`, and is only read. It ends with this function, and a blocking copy
    // has read its source when it returns.
    let host = unsafe { Tensor::f_from_blob(data, &[len], &[1], Kind::Float, Device::Cpu) }?;
    copy(tensor.f_detach()?, &host)
}

/// Copies a tensor, and waits for the end. A long flat one passes through a pinned buffer if a GPU is on one side. All of
/// libtorch's threads then share the work in main memory, most of which is the first touch of fresh pages.
fn copy(mut to: Tensor, from: &Tensor) -> Result<(), TchError> {
    let (gpu, host) = if from.device().is_cuda() {
        (from, &to)
    } else {
        (&to, from)
    };
    if !gpu.device().is_cuda() || to.size() != from.size() || !matches!(to.size()[..], [len] if len > STAGED) {
        return to.f_copy_(from);
    }
    let buffer = host.f_narrow(0, 0, STAGED)?.f_internal_pin_memory(gpu.device())?;
    for (mut to, from) in to.f_split(STAGED, 0)?.into_iter().zip(from.f_split(STAGED, 0)?) {
        let mut staged = buffer.f_narrow(0, 0, from.size1()?)?;
        staged.f_copy_(&from)?;
        to.f_copy_(&staged)?;
    }
    Ok(())
}
