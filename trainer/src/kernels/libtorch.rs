//! Calls the functions of `libtorch.cpp`.
//!
//! A `tch::Tensor` holds a pointer to an `at::Tensor` and keeps it alive. The functions take such pointers, leave the checks
//! of kinds, shapes and devices to libtorch, and throw nothing.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{null, null_mut};

use tch::{TchError, Tensor};

use super::interface::{AdamWStep, Result};

type Given = *const c_void;
type Made = *mut *mut c_void;

unsafe extern "C" {
    fn free(memory: *mut c_void);
    fn murmur_current_stream(gpu: c_int, stream: Made) -> *mut c_char;
    fn murmur_gradients(out: Given, dout: Given, inputs: *const Given, count: usize, made: Made) -> *mut c_char;
    fn murmur_attend_in_pieces(
        q: Given,
        k: Given,
        v: Given,
        query_starts: Given,
        key_starts: Given,
        key_counts: Given,
        most_queries: i64,
        most_keys: i64,
        scale: f64,
        made: Made,
    ) -> *mut c_char;
    fn murmur_fused_adamw(
        params: Given,
        gradient: Given,
        mean: Given,
        square: Given,
        steps: c_int,
        scale: f64,
        lr: f64,
        beta1: f64,
        beta2: f64,
        decay: f64,
        eps: f64,
    ) -> *mut c_char;
}

fn pointer(tensor: &Tensor) -> Given {
    tensor.as_ptr().cast()
}

/// Turns the result of one of the functions into an error, unless it is null.
fn checked(error: *mut c_char) -> Result {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: the pointer is a string from `strdup`, which nothing else owns.
    let message = unsafe { CStr::from_ptr(error) }.to_string_lossy().into_owned();
    // SAFETY: as above.
    unsafe { free(error.cast()) };
    Err(TchError::Torch(message))
}

/// Takes over a tensor that one of the functions has made.
fn adopted(made: *mut c_void) -> Tensor {
    // SAFETY: the pointer is an `at::Tensor` from `new` that nothing else owns, and `tch` frees it with `delete`.
    unsafe { Tensor::from_ptr(made.cast()) }
}

/// Returns the stream on which libtorch computes for this thread.
pub(super) fn current_stream(gpu: usize) -> Result<*mut c_void> {
    let mut stream = null_mut();
    // SAFETY: the function writes one pointer.
    checked(unsafe { murmur_current_stream(gpu as c_int, &raw mut stream) })?;
    Ok(stream)
}

/// Returns autograd's gradients of `inputs`, if that of `out` is `dout`. It frees the graph of `out`.
pub(super) fn gradients(out: &Tensor, dout: &Tensor, inputs: &[Tensor]) -> Result<Vec<Tensor>> {
    let (given, mut made) = (
        Vec::from_iter(inputs.iter().map(pointer)),
        vec![null_mut(); inputs.len()],
    );
    let (out, dout) = (pointer(out), pointer(dout));
    // SAFETY: see the module's documentation. Both arrays have `len` elements.
    checked(unsafe { murmur_gradients(out, dout, given.as_ptr(), given.len(), made.as_mut_ptr()) })?;
    Ok(made.into_iter().map(adopted).collect())
}

/// Texts of varying length that lie in the rows of one matrix. The tensors are i32, on the GPU.
pub(super) struct Pieces {
    /// The first row of each text's queries and keys, and a last entry with the end.
    pub query_starts: Tensor,
    pub key_starts: Tensor,
    /// The number of keys of each text, if they do not reach to the next one. Its queries belong to the last of them.
    pub key_counts: Option<Tensor>,
    pub most_queries: usize,
    pub most_keys: usize,
}

impl Pieces {
    /// Returns causal attention within each text, without a mask. The tensors are `[rows, heads, hd]`, and `hd` is a multiple
    /// of 8. bf16 takes FlashAttention. fp32 takes the memory-efficient kernel, which needs a key head for each query head.
    pub fn attend(&self, [q, k, v]: [&Tensor; 3], scale: f64) -> Result<Tensor> {
        let [q, k, v, queries, keys] = [q, k, v, &self.query_starts, &self.key_starts].map(pointer);
        let (counts, mut made) = (self.key_counts.as_ref().map_or(null(), pointer), null_mut());
        let [most_queries, most_keys] = [self.most_queries, self.most_keys].map(|most| most as i64);
        // SAFETY: see the module's documentation.
        checked(unsafe {
            murmur_attend_in_pieces(
                q,
                k,
                v,
                queries,
                keys,
                counts,
                most_queries,
                most_keys,
                scale,
                &raw mut made,
            )
        })?;
        Ok(adopted(made))
    }
}

/// Runs libtorch's fused AdamW, which multiplies the gradient by its scale in place.
pub(super) fn fused_adamw(tensors: [&Tensor; 4], step: &AdamWStep) -> Result {
    let ([params, gradient, mean, square], s) = (tensors.map(pointer), step);
    // SAFETY: see the module's documentation.
    checked(unsafe {
        murmur_fused_adamw(
            params, gradient, mean, square, s.steps, s.scale, s.lr, s.beta1, s.beta2, s.decay, s.eps,
        )
    })
}
