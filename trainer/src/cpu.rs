//! Training on a CPU uses this code instead of libtorch's operators: matrix products by MKL or oneDNN, and between two
//! products single passes over memory.
//!
//! Three things cost time when a decoder trains on a CPU: the products, the passes between them, and fresh memory
//! pages. So products write into existing buffers ([`product`]). Passes run on libtorch's own threads ([`run`]) and are
//! compiled for the widest vectors that the machine has ([`vectorised`]).
//!
//! The result of a pass has the same bits for any vector width and number of threads. Sums are always divided into
//! sixteen partial sums (lanes), jobs have fixed sizes, and the compiler never fuses a multiplication with an addition.
//!
//! Inference takes the same passes, and kernels on [`lanes`] for its products and attention.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};

pub(crate) mod attention;
mod buffer;
pub(crate) mod cached_attention;
pub(crate) mod inference_passes;
pub(crate) mod lanes;
pub(crate) mod passes;
pub(crate) mod qk_norm;
pub(crate) mod tiles;

pub(crate) use buffer::{
    Bf16, Buffer, Number, WIDENED_AT_ONCE, elements, elements_mut, has_fast_bf16, has_onednn, host_slice,
    host_slice_mut, product, takes_onednn, widened,
};

/// Defines a function and compiles its body three times: for AVX-512, for AVX2, and for the minimal target. The widest
/// supported version runs. Rust never contracts or reorders floating-point arithmetic, so all three give the same bits.
macro_rules! vectorised {
    ($(#[$doc:meta])* $vis:vis fn $name:ident $(<$number:ident>)? ($($arg:ident: $ty:ty),* $(,)?) $body:block) => {
        $(#[$doc])*
        $vis fn $name $(<$number: $crate::cpu::Number>)? ($($arg: $ty),*) {
            #[inline(always)]
            fn body $(<$number: $crate::cpu::Number>)? ($($arg: $ty),*) $body

            #[cfg(target_arch = "x86_64")]
            {
                #[target_feature(enable = "avx512f,avx512bw,avx512dq,avx512vl")]
                fn wide $(<$number: $crate::cpu::Number>)? ($($arg: $ty),*) {
                    body $(::<$number>)? ($($arg),*)
                }
                #[target_feature(enable = "avx2")]
                fn medium $(<$number: $crate::cpu::Number>)? ($($arg: $ty),*) {
                    body $(::<$number>)? ($($arg),*)
                }
                if $crate::cpu::has_avx512() {
                    // SAFETY: the machine has these features (checked above).
                    return unsafe { wide $(::<$number>)? ($($arg),*) };
                }
                if $crate::cpu::has_avx2() {
                    // SAFETY: as above.
                    return unsafe { medium $(::<$number>)? ($($arg),*) };
                }
            }
            body $(::<$number>)? ($($arg),*)
        }
    };
}
pub(crate) use vectorised;

/// Returns whether [`vectorised`] functions use AVX-512.
#[cfg(target_arch = "x86_64")]
pub(crate) fn has_avx512() -> bool {
    use std::arch::is_x86_feature_detected as has;
    has!("avx512f") && has!("avx512bw") && has!("avx512dq") && has!("avx512vl") && !lacks_avx512_by_request()
}

/// Returns whether [`vectorised`] functions may use AVX2.
#[cfg(target_arch = "x86_64")]
pub(crate) fn has_avx2() -> bool {
    std::arch::is_x86_feature_detected!("avx2") && requested() != Some(Requested::Baseline)
}

/// The limit on instructions that `ATEN_CPU_CAPABILITY` sets. libtorch reads the variable for its own kernels. Murmur's
/// own passes obey the same limit, so that one machine can test what machines with fewer instructions compute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Requested {
    /// `default`: the instructions of every x86-64 processor.
    Baseline,
    /// `avx2`: also AVX2, but not AVX-512.
    Avx2,
}

fn requested() -> Option<Requested> {
    static REQUESTED: OnceLock<Option<Requested>> = OnceLock::new();
    *REQUESTED.get_or_init(|| match std::env::var("ATEN_CPU_CAPABILITY").as_deref() {
        Ok("default") => Some(Requested::Baseline),
        Ok("avx2") => Some(Requested::Avx2),
        _ => None,
    })
}

/// Returns whether this process must compute as if the processor had no AVX-512.
pub(crate) fn lacks_avx512_by_request() -> bool {
    requested().is_some()
}

/// Number of partial sums (lanes) into which every sum is divided, on all processors.
const LANES: usize = 16;

/// Returns the sum of `f(a, b)` over equally long slices: first in [`LANES`] lanes, then over the lanes in pairs.
#[inline(always)]
pub(crate) fn lane_sum(a: &[f32], b: &[f32], f: impl Fn(f32, f32) -> f32) -> f32 {
    let (a_lanes, a_rest) = a.as_chunks::<LANES>();
    let (b_lanes, b_rest) = b.as_chunks::<LANES>();
    let mut lanes = [0.0_f32; LANES];
    for (a, b) in a_lanes.iter().zip(b_lanes) {
        for ((lane, &a), &b) in lanes.iter_mut().zip(a).zip(b) {
            *lane += f(a, b);
        }
    }
    for ((lane, &a), &b) in lanes.iter_mut().zip(a_rest).zip(b_rest) {
        *lane += f(a, b);
    }
    fold(lanes, |a, b| a + b)
}

/// Combines all lanes into one value, in pairs.
#[inline(always)]
pub(crate) fn fold(mut lanes: [f32; LANES], f: impl Fn(f32, f32) -> f32) -> f32 {
    let mut width = LANES / 2;
    while width > 0 {
        for i in 0..width {
            lanes[i] = f(lanes[i], lanes[i + width]);
        }
        width /= 2;
    }
    lanes[0]
}

/// Returns `e^x`, to within 2 units in the last place. Limits x to the range from -87 to 88, so the result is never
/// zero or infinite. NaN stays NaN.
///
/// This is `expf` of the Cephes library without branches, so that loops over it vectorise. It splits `x = n ln 2 + r`,
/// computes `e^r` by a polynomial, and adds n to the exponent.
#[inline(always)]
pub(crate) fn exp(x: f32) -> f32 {
    /// Adding this constant rounds a float to a whole number, which is then in the low bits of the sum. Subtracting the
    /// constant gives the number as a float.
    const ROUND: f32 = 12_582_912.0;
    // Comparisons keep NaN; `min` and `max` would not.
    let x = if x < -87.0 { -87.0 } else { x };
    let x = if x > 88.0 { 88.0 } else { x };
    let shifted = x * std::f32::consts::LOG2_E + ROUND;
    let n = shifted - ROUND;
    let r = x - n * 0.693_359_4 - n * -2.121_944_4e-4;
    let p = 1.987_569_2e-4;
    let p = p * r + 1.398_199_9e-3;
    let p = p * r + 8.333_452e-3;
    let p = p * r + 4.166_579_6e-2;
    let p = p * r + 0.166_666_66;
    let p = p * r + 0.5;
    let p = p * r * r + r + 1.0;
    let power = shifted.to_bits().wrapping_sub(ROUND.to_bits()).wrapping_add(127) << 23;
    p * f32::from_bits(power)
}

/// Smallest number of elements in a pass for which several threads save time.
const LEAST: usize = 1 << 14;

/// Number of jobs into which a large pass is divided. It is fixed, so results do not depend on the number of threads.
/// It is several times the usual number of threads, so one slow thread does not delay the others.
const JOBS: usize = 32;

/// Returns how many of the `rows`, each with `width` elements, one job processes: at least one.
pub(crate) fn rows_per_job(rows: usize, width: usize) -> usize {
    let jobs = if rows * width < LEAST { 1 } else { JOBS };
    rows.div_ceil(jobs).max(1)
}

/// Runs `each` on every value and the element of `others` at its position, on libtorch's threads.
pub(crate) fn in_pairs(values: &mut [f32], others: &[f32], each: impl Fn(&mut f32, f32) + Sync) {
    let (len, each) = (rows_per_job(values.len(), 1), &each);
    let parts = values.chunks_mut(len).zip(others.chunks(len));
    let pairs = parts.map(|(values, others)| values.iter_mut().zip(others));
    run(pairs
        .map(|pairs| move || pairs.for_each(|(value, other)| each(value, *other)))
        .collect());
}

/// Returns the number of threads that libtorch uses.
fn threads() -> usize {
    usize::try_from(tch::get_num_threads()).unwrap_or(1).max(1)
}

/// Jobs that wait for a thread.
struct Queue<F> {
    jobs: Vec<Mutex<Option<F>>>,
    next: AtomicUsize,
}

impl<F: FnOnce()> Queue<F> {
    fn work(&self) {
        while let Some(slot) = self.jobs.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            // The lock is released before the job runs, so a job that panics cannot poison it.
            if let Some(job) = slot.lock().ok().and_then(|mut slot| slot.take()) {
                job();
            }
        }
    }
}

/// Runs all jobs on libtorch's own threads, and returns when the last is done. Jobs must not panic: with several
/// threads on Linux, a panic ends the process.
///
/// libtorch's OpenMP threads keep spinning for a while after each operator. Separate threads would have to wait for the
/// cores that the OpenMP threads occupy.
pub(crate) fn run<F: FnOnce() + Send>(jobs: Vec<F>) {
    let threads = threads().min(jobs.len());
    let queue = Queue {
        jobs: jobs.into_iter().map(|job| Mutex::new(Some(job))).collect(),
        next: AtomicUsize::new(0),
    };
    if threads <= 1 {
        queue.work();
    } else {
        team(&queue, threads);
    }
}

/// Runs the queue's jobs on `threads` OpenMP threads.
#[cfg(target_os = "linux")]
fn team<F: FnOnce() + Send>(queue: &Queue<F>, threads: usize) {
    use std::ffi::{c_uint, c_void};

    unsafe extern "C" {
        /// The call that compilers generate for `#pragma omp parallel num_threads(threads)`: runs `work(data)` on that
        /// many threads, including this one.
        fn GOMP_parallel(work: extern "C" fn(*mut c_void), data: *mut c_void, threads: c_uint, flags: c_uint);
    }

    extern "C" fn work<F: FnOnce() + Send>(data: *mut c_void) {
        // SAFETY: `data` is the queue of `team` below, with the same `F`. It stays borrowed until all threads have
        // returned. The threads share it as `&Queue<F>`, which is `Sync`: its jobs are `Send` and behind locks.
        let queue = unsafe { &*data.cast::<Queue<F>>() };
        queue.work();
    }

    let data = std::ptr::from_ref(queue).cast_mut().cast::<c_void>();
    // SAFETY: the signature is that of libgomp, against which libtorch is linked. The function returns when every
    // thread has left `work`. `work` never unwinds (a panic in an `extern "C"` function ends the process) and only
    // reads through `data`.
    unsafe { GOMP_parallel(work::<F>, data, threads as c_uint, 0) }
}

/// Runs the queue's jobs on `threads` threads.
#[cfg(not(target_os = "linux"))]
fn team<F: FnOnce() + Send>(queue: &Queue<F>, threads: usize) {
    std::thread::scope(|scope| {
        for _ in 1..threads {
            scope.spawn(|| queue.work());
        }
        queue.work();
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exponential_is_the_librarys_to_two_units_in_the_last_place() {
        for i in -8700..=8800 {
            let x = i as f32 / 100.0;
            let exact = f64::from(x).exp();
            assert!((f64::from(exp(x)) - exact).abs() <= 2.4e-7 * exact, "e^{x}");
        }
        assert_eq!(exp(0.0), 1.0);
        assert!(exp(f32::NEG_INFINITY) < 1e-37);
        assert!(exp(f32::NAN).is_nan());
    }

    #[test]
    fn a_sum_in_lanes_is_the_sum() {
        for len in [0, 1, 15, 16, 17, 100] {
            let a: Vec<f32> = (0..len).map(|i| i as f32).collect();
            let expected: f32 = a.iter().map(|x| x * x).sum();
            assert_eq!(lane_sum(&a, &a, |x, y| x * y), expected, "{len} elements");
        }
    }

    #[test]
    fn every_job_runs_once() {
        for count in [0, 1, 2, 100] {
            let mut done = vec![0; count];
            run(done.iter_mut().map(|done| move || *done += 1).collect());
            assert_eq!(done, vec![1; count]);
        }
    }

    #[test]
    fn a_large_pass_is_cut_and_a_small_one_is_not() {
        assert_eq!(rows_per_job(10, 10), 10);
        assert_eq!(rows_per_job(2048, 256), 64);
        assert_eq!(rows_per_job(0, 256), 1);
    }
}
