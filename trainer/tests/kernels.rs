//! Holds the backends against the plain one. The CUDA kernels run in the simulated GPU's emulation, through their real
//! launches, and on the machine's own GPU if it has one.
#![allow(clippy::unwrap_used)]

mod simulated_gpu;

use std::path::Path;
use std::process::Command;

use libloading::Library;
use simulated_gpu::is_repeated_with;
use tch::{Device, Kind};
use trainer::backend::{Case, CheckError, check, compile, fault_of_kernels, has_own_kernels, use_plain_on_gpus};
use trainer::config::{Family, Precision};
use trainer::device::gpus;

const GPU: Device = Device::Cuda(0);
const PRECISIONS: [Precision; 2] = [Precision::Fp32, Precision::Bf16];
const FAMILIES: [Family; 3] = [Family::Llama, Family::Qwen2, Family::Qwen3];

const fn case(rows: usize, width: usize, hd: usize) -> Case {
    Case {
        rows,
        width,
        hd,
        stride: None,
    }
}

/// One row and one column, odd widths, several warps and blocks for a row, the widest row and head, and more rows than a
/// grid that sums has blocks.
const CASES: [Case; 7] = [
    case(1, 1, 2),
    case(1, 64, 64),
    case(7, 37, 10),
    case(12, 577, 24),
    case(3, 2056, 128),
    case(2, 8192, 512),
    case(300, 5, 80),
];

fn agrees(device: Device, cases: &[Case], families: &[Family]) {
    for precision in PRECISIONS {
        for case in cases {
            check(device, precision, &[*case], &[]).unwrap_or_else(|error| panic!("{precision:?} {case:?}: {error}"));
        }
        check(device, precision, &[], families).unwrap_or_else(|error| panic!("{precision:?}: {error}"));
    }
}

#[test]
fn the_cpu_agrees_with_the_plain_backend() {
    agrees(Device::Cpu, &CASES, &FAMILIES);
}

#[test]
fn the_cuda_kernels_agree_with_the_plain_backend() {
    if gpus() > 0 || is_repeated_with(&[]) {
        agrees(GPU, &CASES, &FAMILIES);
    }
}

#[test]
fn they_agree_where_blocks_take_several_rows() {
    if gpus() > 0 || is_repeated_with(&[]) {
        check(GPU, Precision::Fp32, &[case(260, 8192, 256), case(1100, 8, 512)], &[]).unwrap();
    }
}

#[test]
fn they_agree_below_compute_capability_8() {
    if is_repeated_with(&[("CAPABILITY", "75")]) {
        agrees(GPU, &CASES[2..4], &FAMILIES);
    }
}

/// The third row begins beyond element 2^31. The memory between the rows is never touched.
#[test]
fn they_agree_at_indices_above_2_to_the_31() {
    if is_repeated_with(&[("MEMORY", "1e12")]) {
        let stride = Some((1 << 30) + 8);
        agrees(
            GPU,
            &[Case {
                stride,
                ..case(3, 300, 16)
            }],
            &[],
        );
    }
}

/// Checks that the kernels fail with this edit of their source, in the operation that is named, and that the GPU then takes the
/// plain backend.
fn is_found(from: &str, to: &str, operation: &str) {
    if !is_repeated_with(&[("EDIT_FROM", from), ("EDIT_TO", to)]) {
        return;
    }
    let error = check(GPU, Precision::Fp32, &CASES, &FAMILIES).unwrap_err();
    assert!(
        matches!(&error, CheckError::Differs { what, .. } if what.contains(operation)),
        "{error}"
    );
    let fault = fault_of_kernels(GPU, Precision::Fp32).unwrap().unwrap();
    assert!(
        fault.contains(operation) && !has_own_kernels(GPU, Precision::Fp32).unwrap(),
        "{fault}"
    );
}

#[test]
fn a_wrong_index_is_found() {
    is_found(
        "turns, positions.at(0, row), -1.0f",
        "turns, positions.at(0, first), -1.0f",
        "attention",
    );
}

#[test]
fn a_missing_barrier_after_writing_is_found() {
    is_found("__syncthreads();  // All warps have written.", "", "RMSNorm");
}

#[test]
fn a_missing_barrier_after_reading_is_found() {
    is_found("__syncthreads();  // All warps have read", "//", "RMSNorm");
}

#[test]
fn a_missing_barrier_before_the_sums_of_a_weight_is_found() {
    is_found("= dweight;\n  __syncthreads();", "= dweight;", "attention");
}

#[test]
fn a_write_beyond_a_row_is_found() {
    let edit = [
        ("EDIT_FROM", "count = out.columns - column"),
        ("EDIT_TO", "count = out.columns - column + 1"),
    ];
    if is_repeated_with(&edit) {
        let error = check(GPU, Precision::Fp32, &CASES, &[]).unwrap_err().to_string();
        assert!(error.contains("breaks its bounds"), "{error}");
    }
}

#[test]
fn kernels_that_do_not_compile_leave_the_plain_backend() {
    if is_repeated_with(&[("EDIT_FROM", "using Index"), ("EDIT_TO", "usign Index")]) {
        let fault = fault_of_kernels(GPU, Precision::Bf16).unwrap().unwrap();
        assert!(fault.starts_with("NVRTC fails") && !fault.contains('\n'), "{fault}");
    }
}

#[test]
fn a_gpu_that_is_full_during_the_check_gets_its_kernels_later() {
    if is_repeated_with(&[("REFUSE_FROM", "20")]) {
        let error = fault_of_kernels(GPU, Precision::Fp32).unwrap_err().to_string();
        assert!(error.contains("out of memory"), "{error}");
        assert!(has_own_kernels(GPU, Precision::Fp32).unwrap());
        use_plain_on_gpus(true);
        assert!(!has_own_kernels(GPU, Precision::Fp32).unwrap());
    }
}

/// It is the version that PyTorch's packages have.
#[test]
#[ignore = "needs pypi"]
fn nvrtc_compiles_the_kernels_for_every_card() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("nvrtc-13.0.88");
    if !folder.exists() {
        let aside = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut pip = Command::new("python3");
        pip.args([
            "-m",
            "pip",
            "install",
            "--quiet",
            "nvidia-cuda-nvrtc==13.0.88",
            "--target",
        ]);
        assert!(pip.arg(aside.path()).status().unwrap().success());
        std::fs::rename(aside.path(), &folder).unwrap();
    }
    // SAFETY: these are NVIDIA's libraries. The compiler finds the first only if it is loaded.
    let load = |name: &str| unsafe { Library::new(folder.join("nvidia/cu13/lib").join(name)) }.unwrap();
    let [_builtins, nvrtc] = ["libnvrtc-builtins.so.13.0", "libnvrtc.so.13"].map(load);
    for capability in [(7, 5), (8, 0), (8, 6), (8, 9), (9, 0), (10, 0), (12, 0)] {
        for kind in [Kind::Float, Kind::BFloat16] {
            let code = compile(&nvrtc, kind, capability).unwrap();
            assert!(code.starts_with(b"\x7fELF"), "{capability:?} {kind:?}");
        }
    }
    let refusal = compile(&nvrtc, Kind::Float, (99, 0)).unwrap_err();
    assert!(refusal.contains("architecture"), "{refusal}");
}
