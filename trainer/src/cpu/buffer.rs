//! Buffers in host memory, in single precision or bfloat16, and matrix products into them by the fastest way that this
//! processor has.
//!
//! With AVX-512, products go through oneDNN, in fp32 and in bf16. Without AVX-512, libtorch refuses to use oneDNN. Then
//! fp32 products use libtorch's own operators (MKL), and the factors of a bf16 product are first converted to fp32,
//! because libtorch's bf16 operators are ten to seventy times slower on such processors. Both ways add in fp32 and
//! round a bf16 result once. aarch64 takes the second way, with the BLAS that libtorch has there.

use std::ffi::c_void;
use std::marker::PhantomData;
use std::ptr::NonNull;
use std::sync::LazyLock;

use tch::{Device, Kind, TchError, Tensor};

use super::lacks_avx512_by_request;

/// An array in host memory that both libtorch and plain Rust use.
///
/// Views ([`Self::view`]) live only during one product. No view may exist while a slice is borrowed.
pub(crate) struct Buffer<N> {
    tensor: Tensor,
    /// The length of slices, at most that of the tensor.
    len: usize,
    number: PhantomData<N>,
}

impl<N: Number> Buffer<N> {
    /// Allocates `len` zeros.
    pub(crate) fn new(len: usize) -> Result<Self, TchError> {
        Ok(Self {
            tensor: Tensor::f_zeros([len as i64], (N::KIND, Device::Cpu))?,
            len,
            number: PhantomData,
        })
    }

    /// Lets slices cover only the first `rows` of the `most` rows for which this buffer has room.
    pub(crate) fn set_rows(&mut self, rows: usize, most: usize) {
        assert!(rows <= most, "{rows} rows in a buffer for {most}");
        self.len = self.tensor.numel() / most * rows;
    }

    pub(crate) fn slice(&self) -> &[N] {
        if self.len == 0 {
            return &[];
        }
        // SAFETY: a constructor made the tensor on the CPU, contiguous, with at least `len` elements of `N::KIND`, which has the size
        // and alignment of N (f32, or a transparent u16). Nothing resizes it, so the pointer is valid for `len`
        // elements while `self` lives. The elements are initialised with zeros. libtorch's CPU operators are done when
        // they return, and no view is kept, so nothing writes during this borrow.
        unsafe { std::slice::from_raw_parts(self.tensor.data_ptr().cast::<N>(), self.len) }
    }

    pub(crate) fn slice_mut(&mut self) -> &mut [N] {
        if self.len == 0 {
            return &mut [];
        }
        // SAFETY: as in `slice`; `&mut self` excludes any other slice.
        unsafe { std::slice::from_raw_parts_mut(self.tensor.data_ptr().cast::<N>(), self.len) }
    }

    /// Returns the first elements as a tensor of `shape` that shares the memory.
    pub(crate) fn view(&self, shape: &[i64]) -> Tensor {
        self.tensor.narrow(0, 0, shape.iter().product()).view(shape)
    }

    /// Returns the elements from `first` on as a tensor of `shape` that shares the memory.
    pub(crate) fn view_at(&self, first: usize, shape: &[i64]) -> Tensor {
        self.tensor.narrow(0, first as i64, shape.iter().product()).view(shape)
    }
}

/// bfloat16: the upper 16 bits of a single-precision float.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(transparent)]
pub(crate) struct Bf16(u16);

/// A type of array elements. Computations use `f32`.
pub(crate) trait Number: Copy + Default + Send + Sync + 'static {
    const KIND: Kind;

    fn wide(self) -> f32;

    /// Converts `x` to the nearest value of this type, ties to even.
    fn narrow(x: f32) -> Self;
}

impl Number for f32 {
    const KIND: Kind = Kind::Float;

    #[inline(always)]
    fn wide(self) -> f32 {
        self
    }

    #[inline(always)]
    fn narrow(x: f32) -> Self {
        x
    }
}

impl Number for Bf16 {
    const KIND: Kind = Kind::BFloat16;

    #[inline(always)]
    fn wide(self) -> f32 {
        f32::from_bits(u32::from(self.0) << 16)
    }

    #[inline(always)]
    fn narrow(x: f32) -> Self {
        let bits = x.to_bits();
        let odd = (bits >> 16) & 1;
        let rounded = (bits.wrapping_add(0x7fff + odd) >> 16) as u16;
        // Rounding could turn a NaN into infinity or zero.
        Self(if x.is_nan() { 0x7fc0 } else { rounded })
    }
}

/// Returns whether `tensor` is non-empty, dense `f32` in host memory.
fn is_host(tensor: &Tensor) -> bool {
    tensor.device() == Device::Cpu && tensor.kind() == Kind::Float && tensor.is_contiguous() && tensor.numel() > 0
}

/// Returns the elements of a contiguous `f32` CPU tensor, or `None` for any other tensor.
pub(crate) fn host_slice(tensor: &Tensor) -> Option<&[f32]> {
    if !is_host(tensor) {
        return None;
    }
    // SAFETY: the tensor is dense, contiguous, not empty, of 4-byte floats and on the CPU (checked above). So
    // `data_ptr` is aligned and valid for `numel` elements while the tensor lives, which the returned borrow ensures.
    // Nothing else writes meanwhile: libtorch's CPU operators are done when they return; a `Tensor` is not `Sync`; and
    // this crate writes only through the borrowed owning handle, or through short-lived views while no slice exists.
    Some(unsafe { std::slice::from_raw_parts(tensor.data_ptr().cast::<f32>(), tensor.numel()) })
}

/// Returns the elements of a contiguous `f32` CPU tensor for writing, or `None` for any other tensor.
///
/// `tensor` must own its memory, so it must not be a view of another tensor. No autograd graph may still need the old
/// values.
pub(crate) fn host_slice_mut(tensor: &mut Tensor) -> Option<&mut [f32]> {
    if !is_host(tensor) {
        return None;
    }
    // SAFETY: valid during the borrow for the reasons given in `host_slice`. Unique, because `&mut Tensor` excludes a
    // second slice through the same handle, and callers pass owning handles, never one of two aliases (see above).
    Some(unsafe { std::slice::from_raw_parts_mut(tensor.data_ptr().cast::<f32>(), tensor.numel()) })
}

/// Returns the start of a dense tensor of `N` in main memory.
fn start_of<N: Number>(tensor: &Tensor) -> *mut N {
    assert!(tensor.device() == Device::Cpu && tensor.kind() == N::KIND && tensor.is_contiguous());
    NonNull::new(tensor.data_ptr().cast())
        .unwrap_or(NonNull::dangling())
        .as_ptr()
}

/// Returns the elements of a dense tensor of `N` in main memory. It panics for any other tensor.
pub(crate) fn elements<N: Number>(tensor: &Tensor) -> &[N] {
    // SAFETY: as in `host_slice`; `N` has the size and alignment of its kind.
    unsafe { std::slice::from_raw_parts(start_of(tensor), tensor.numel()) }
}

/// Returns [`elements`] for writing. The tensor may be a view.
///
/// # Safety
/// Nothing else may read or write this memory while the slice exists.
#[allow(clippy::mut_from_ref)] // a tensor is a shared handle
pub(crate) unsafe fn elements_mut<N: Number>(tensor: &Tensor) -> &mut [N] {
    // SAFETY: valid as in `elements`, and unique by the caller's guarantee.
    unsafe { std::slice::from_raw_parts_mut(start_of(tensor), tensor.numel()) }
}

unsafe extern "C" {
    fn murmur_has_onednn() -> bool;
    fn murmur_onednn_matmul(a: *const c_void, b: *const c_void, out: *const c_void, beta: f32) -> bool;
}

/// Computes `out = a b`, or `out += a b` if `add`. The shapes of `a`, `b` and `out` are `[m, k]`, `[k, n]` and
/// `[m, n]`, or all three start with the same `batch`. All three tensors have one kind and device, and may be
/// transposed or strided views.
///
/// # Errors
/// The shapes do not fit, or there is too little memory.
pub(crate) fn product(out: &Tensor, a: &Tensor, b: &Tensor, add: bool) -> Result<(), TchError> {
    let batched = check_shapes(out, a, b)?;
    if is_widened(out) {
        return widened_product(out, a, b, add);
    }
    if out.device() == Device::Cpu && out.numel() > 0 && takes_onednn(out.kind()) && by_onednn(out, a, b, add) {
        return Ok(());
    }
    match (batched, add) {
        (false, false) => a.f_mm_out(out, b),
        (false, true) => out.f_addmm_out(out, a, b),
        (true, false) => a.f_bmm_out(out, b),
        (true, true) => out.f_baddbmm_out(out, a, b),
    }
    .map(drop)
}

/// A product converts this many rows or columns of its first factor to fp32 at once.
pub(crate) const WIDENED_AT_ONCE: i64 = 512;

/// A copy of a matrix in fp32. libtorch asks for aligned blocks, which glibc seldom uses again once they are freed, so the
/// process would grow by many times their size. The memory of a `Vec` is used again.
struct Wide {
    tensor: Tensor,
    _memory: Vec<f32>,
}

impl Wide {
    fn zeros_like(narrow: &Tensor) -> Result<Self, TchError> {
        // The order of a product's sums may depend on the alignment.
        let mut memory = vec![0.0_f32; narrow.numel() + 16];
        let skipped = memory.as_ptr().align_offset(64);
        let (data, len) = (memory[skipped..].as_mut_ptr().cast_const(), narrow.numel() as i64);
        // SAFETY: at most 15 values are skipped, so `len` remain. The tensor is dropped before the memory, which never moves.
        let flat = unsafe { Tensor::f_from_blob(data.cast(), &[len], &[1], Kind::Float, Device::Cpu) }?;
        let tensor = match narrow.stride().last() {
            Some(1) => flat.f_view_as(narrow)?,
            _ => flat.f_view_as(&narrow.f_transpose(-1, -2)?)?.f_transpose(-1, -2)?,
        };
        Ok(Self {
            tensor,
            _memory: memory,
        })
    }

    fn of(narrow: &Tensor) -> Result<Self, TchError> {
        let mut wide = Self::zeros_like(narrow)?;
        wide.tensor.f_copy_(narrow)?;
        Ok(wide)
    }
}

/// Computes a [`product`] of bf16 in fp32, and rounds it once. It divides the longer side of `a`.
fn widened_product(out: &Tensor, a: &Tensor, b: &Tensor, add: bool) -> Result<(), TchError> {
    let start = if add { Wide::of } else { Wide::zeros_like };
    let pieces = |tensor: &Tensor, side| tensor.f_split(WIDENED_AT_ONCE, side);
    if matches!(a.size()[..], [.., rows, columns] if rows < columns) {
        let sum = start(out)?;
        for (a, b) in pieces(a, -1)?.iter().zip(pieces(b, -2)?) {
            product(&sum.tensor, &Wide::of(a)?.tensor, &Wide::of(&b)?.tensor, true)?;
        }
        return out.shallow_clone().f_copy_(&sum.tensor);
    }
    let b = Wide::of(b)?;
    for (a, mut out) in pieces(a, -2)?.iter().zip(pieces(out, -2)?) {
        let sum = start(&out)?;
        product(&sum.tensor, &Wide::of(a)?.tensor, &b.tensor, true)?;
        out.f_copy_(&sum.tensor)?;
    }
    Ok(())
}

/// Returns a tensor as a factor for libtorch's products: converted to fp32 if it is bf16 on a processor without fast
/// bf16 products, otherwise unchanged. The caller rounds the product back with `to_kind`. Gradients pass through.
pub(crate) fn widened(factor: &Tensor) -> Tensor {
    match is_widened(factor) {
        true => factor.to_kind(Kind::Float),
        false => factor.shallow_clone(),
    }
}

fn is_widened(tensor: &Tensor) -> bool {
    tensor.kind() == Kind::BFloat16 && tensor.device() == Device::Cpu && !has_fast_bf16()
}

/// Returns whether oneDNN multiplies bf16 with instructions for it. With AVX-512 alone it emulates them, which takes
/// more time and memory than a product in fp32.
pub(crate) fn has_fast_bf16() -> bool {
    static IS_FAST: LazyLock<bool> = LazyLock::new(|| {
        #[cfg(target_arch = "x86_64")]
        if !std::arch::is_x86_feature_detected!("avx512bf16") {
            return false;
        }
        has_onednn() && allows_bf16(&std::env::var("ONEDNN_MAX_CPU_ISA").unwrap_or_default())
    });
    *IS_FAST
}

/// Returns whether a limit on oneDNN's instructions includes the products of bf16.
fn allows_bf16(limit: &str) -> bool {
    let limit = limit.to_ascii_uppercase();
    !limit.starts_with("AVX2") && !["SSE41", "AVX", "AVX512_CORE", "AVX512_CORE_VNNI"].contains(&&*limit)
}

/// Returns whether products of this kind go to oneDNN. On Intel's processors, libtorch's own MKL is faster in fp32.
pub(crate) fn takes_onednn(kind: Kind) -> bool {
    static IS_INTEL: LazyLock<bool> = LazyLock::new(|| {
        cfg_select! {
            target_arch = "x86_64" => std::arch::x86_64::__cpuid(0).ebx.to_le_bytes() == *b"Genu",
            _ => false,
        }
    });
    has_onednn() && !(kind == Kind::Float && *IS_INTEL)
}

/// Returns whether products can call oneDNN directly. They never do on aarch64: there the trial in fp32 succeeds whether or
/// not the processor has instructions for bf16, and libtorch's own operators choose between oneDNN and its BLAS.
pub(crate) fn has_onednn() -> bool {
    // SAFETY: this takes no arguments, throws nothing, and any thread may call it.
    cfg!(target_arch = "x86_64") && !lacks_avx512_by_request() && unsafe { murmur_has_onednn() }
}

/// Multiplies through oneDNN. If oneDNN refuses, returns `false` and leaves `out` unchanged.
fn by_onednn(out: &Tensor, a: &Tensor, b: &Tensor, add: bool) -> bool {
    if a.kind() != out.kind() || b.kind() != out.kind() || !matches!(out.kind(), Kind::Float | Kind::BFloat16) {
        return false;
    }
    let pointer = |tensor: &Tensor| tensor.as_ptr().cast::<c_void>();
    // SAFETY: a `tch::Tensor` holds a pointer to an `at::Tensor` and keeps it alive; the function takes such pointers.
    // Kinds and shapes fit (checked above and by the caller), so it reads and writes within the three tensors. It
    // throws nothing.
    unsafe { murmur_onednn_matmul(pointer(a), pointer(b), pointer(out), if add { 1.0 } else { 0.0 }) }
}

/// Returns whether the tensors are batches of matrices. Fails unless the shapes are `[m, k] [k, n] -> [m, n]`, because
/// libtorch would resize an `out` of another shape.
fn check_shapes(out: &Tensor, a: &Tensor, b: &Tensor) -> Result<bool, TchError> {
    let (a, b, out) = (a.size(), b.size(), out.size());
    match (&a[..], &b[..], &out[..]) {
        ([m, k], [k2, n], [m2, n2]) if (k, m, n) == (k2, m2, n2) => Ok(false),
        ([c, m, k], [c2, k2, n], [c3, m2, n2]) if (c, c, k, m, n) == (c2, c3, k2, m2, n2) => Ok(true),
        _ => Err(TchError::Shape(format!(
            "a product of {a:?} and {b:?} does not fit into {out:?}"
        ))),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn rounding_to_bfloat16_is_libtorchs() {
        let mut values: Vec<f32> = (0..100_000_u32)
            .map(|i| f32::from_bits(i.wrapping_mul(2_654_435_761)))
            .filter(|x| !x.is_nan())
            .collect();
        values.extend([
            0.0,
            -0.0,
            1.0,
            f32::INFINITY,
            f32::NEG_INFINITY,
            f32::MAX,
            1.003_906_2,
            1.011_718_8,
        ]);
        let expected = Tensor::from_slice(&values).to_kind(Kind::BFloat16).to_kind(Kind::Float);
        for (i, &x) in values.iter().enumerate() {
            let expected = expected.double_value(&[i as i64]) as f32;
            assert_eq!(Bf16::narrow(x).wide().to_bits(), expected.to_bits(), "{x:e}");
        }
        assert!(Bf16::narrow(f32::NAN).wide().is_nan());
    }

    /// Whole numbers of small magnitude, so that every order of summation gives the same bits.
    fn whole(shape: &[i64], salt: i64) -> Tensor {
        let len: i64 = shape.iter().product();
        ((Tensor::arange(len, (Kind::Int64, Device::Cpu)) * salt).remainder(7) - 3)
            .to_kind(Kind::Float)
            .view(shape)
    }

    #[test]
    fn products_equal_libtorchs_whatever_the_strides() {
        let (a, b) = (whole(&[5, 12], 3), whole(&[9, 12], 5));
        let out = Tensor::ones([5, 9], (Kind::Float, Device::Cpu));
        product(&out, &a, &b.tr(), false).unwrap();
        assert_eq!(out, a.matmul(&b.tr()));
        product(&out, &a, &b.tr(), true).unwrap();
        assert_eq!(out, a.matmul(&b.tr()) * 2.0);
        // As for the gradient of a weight: the first factor is transposed, and the product goes into the middle of a
        // flat vector.
        let flat = Tensor::zeros([200], (Kind::Float, Device::Cpu));
        let view = flat.narrow(0, 20, 9 * 12).view([9, 12]);
        product(&view, &out.tr(), &a, true).unwrap();
        assert_eq!(view, out.tr().matmul(&a));
        assert_eq!(flat.narrow(0, 128, 72).abs().sum(Kind::Float).double_value(&[]), 0.0);
    }

    #[test]
    fn batched_products_write_into_strided_views() {
        for kind in [Kind::Float, Kind::BFloat16] {
            let a = whole(&[3, 4, 6, 8], 3).to_kind(kind);
            let b = whole(&[3, 5, 8], 5).to_kind(kind);
            let out = Tensor::zeros([3, 6, 9], (kind, Device::Cpu));
            let (a, view) = (a.select(1, 2), out.narrow(2, 2, 5));
            product(&view, &a, &b.transpose(1, 2), true).unwrap();
            assert_eq!(view, a.matmul(&b.transpose(1, 2)));
            assert_eq!(out.narrow(2, 7, 2).abs().sum(Kind::Float).double_value(&[]), 0.0);
        }
    }

    #[test]
    fn bf16_is_widened_wherever_onednn_would_emulate_it() {
        let limits = ["", "AVX512_CORE_BF16", "avx512_core", "AVX512_CORE_VNNI", "AVX2_VNNI_2"];
        assert_eq!(limits.map(allows_bf16), [true, true, false, false, false]);
        let has_instructions = std::fs::read_to_string("/proc/cpuinfo").unwrap().contains("bf16");
        if !has_instructions || std::env::var("ONEDNN_MAX_CPU_ISA").as_deref() == Ok("AVX512_CORE") {
            let factor = whole(&[4, 4], 1).to_kind(Kind::BFloat16);
            assert_eq!(widened(&factor).kind(), Kind::Float);
        }
    }

    #[test]
    fn a_product_in_pieces_is_rounded_once() {
        for (rows, inner, add) in [(1100, 7, false), (1100, 7, true), (7, 1100, false), (7, 1100, true)] {
            let [a, b, out] = [[rows, inner], [inner, 5], [rows, 5]].map(|shape| whole(&shape, 3));
            let expected = (a.matmul(&b) + &out * i64::from(add)).to_kind(Kind::BFloat16);
            let [a, b, out] = [a, b, out].map(|tensor| tensor.to_kind(Kind::BFloat16));
            widened_product(&out, &a, &b, add).unwrap();
            assert!(out.equal(&expected), "{rows} x {inner}, {add}");
        }
    }

    #[test]
    fn shapes_that_do_not_fit_are_refused() {
        let square = whole(&[4, 4], 1);
        assert!(product(&whole(&[4, 3], 1), &square, &square, false).is_err());
        assert!(product(&square, &whole(&[4, 5], 1), &square, false).is_err());
    }

    #[test]
    fn bf16_products_round_once_on_every_processor() {
        // Sums of whole numbers below 2^24 are exact in fp32, so only the last rounding, to 8 bits, remains.
        let (a, b) = (whole(&[33, 400], 3) * 5.0, whole(&[400, 17], 5) * 3.0);
        let exact = a.matmul(&b);
        let rounded = |sum: &Tensor| sum.to_kind(Kind::BFloat16);
        let [a, b] = [&a, &b].map(|factor| factor.to_kind(Kind::BFloat16));
        let out = Tensor::zeros([33, 17], (Kind::BFloat16, Device::Cpu));
        product(&out, &a, &b, false).unwrap();
        assert_eq!(out, rounded(&exact));
        product(&out, &a, &b, true).unwrap();
        assert_eq!(out, rounded(&(rounded(&exact).to_kind(Kind::Float) + &exact)));
        assert_eq!(
            widened(&a).matmul(&widened(&b)).to_kind(Kind::BFloat16),
            rounded(&exact)
        );
    }
}
