//! Measures how fast this machine multiplies matrices. Other benches report their speed as a share of this peak.

use std::time::Instant;

use serde::Serialize;
use tch::{Device, Kind, Tensor};
use trainer::config::Precision;
use trainer::device::{allow_tf32, multiply};
use trainer::local_round::set_threads;

/// The best rate of large matrix products, billions of floating-point operations a second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Peak {
    pub fp32_gflops: f64,
    /// Single precision with factors rounded to TF32; equal to `fp32_gflops` where the device has no TF32.
    pub tf32_gflops: f64,
    pub bf16_gflops: f64,
}

impl Peak {
    /// Multiplies square matrices (1024 rows on a CPU with `threads` threads, 8192 rows elsewhere) by libtorch's
    /// operator and as the trainer does, and takes the best of 16 products in each precision.
    pub fn measure(device: Device, threads: usize) -> Self {
        set_threads(threads);
        let side: i64 = if device == Device::Cpu { 1024 } else { 8192 };
        let best = |kind, tf32| {
            allow_tf32(tf32);
            let a = Tensor::randn([side, side], (Kind::Float, device)).to_kind(kind);
            let out = a.zeros_like();
            // On some CPUs, libtorch's operator needs a second for a product in bf16. So it gets one trial.
            let may_be_slow = kind == Kind::BFloat16 && device == Device::Cpu;
            let seconds = (0..16).map(|i| {
                let start = Instant::now();
                let done = match i % 2 {
                    0 if i == 0 || !may_be_slow => a.f_matmul(&a).map(drop),
                    _ => multiply(&out, &a, &a),
                };
                if done.is_err() {
                    return f64::INFINITY;
                }
                synchronize(device);
                start.elapsed().as_secs_f64()
            });
            2.0 * (side as f64).powi(3) / seconds.fold(f64::INFINITY, f64::min) / 1e9
        };
        Self {
            fp32_gflops: best(Kind::Float, false),
            tf32_gflops: best(Kind::Float, true),
            bf16_gflops: best(Kind::BFloat16, false),
        }
    }

    /// The peak in this precision.
    pub fn of(&self, precision: Precision) -> f64 {
        match precision {
            Precision::Fp32 => self.fp32_gflops,
            Precision::Tf32 => self.tf32_gflops,
            Precision::Bf16 => self.bf16_gflops,
        }
    }
}

/// Waits until the device has finished its work.
pub fn synchronize(device: Device) {
    if let Device::Cuda(index) = device {
        tch::Cuda::synchronize(index as i64);
    }
}
