//! `murmur doctor` on GPUs that work, that compute wrongly, and that Murmur cannot use.

use std::process::{Command, Output};

use serde_json::Value;

use crate::common::gpu::{Gpu, gpu_run};
use crate::common::{json, murmur, stderr};

const OFFLINE: [&str; 4] = ["doctor", "--relay", "none", "--json"];

fn doctor(gpu: &Gpu, options: &[&str]) -> Output {
    gpu.murmur(tempfile::tempdir().unwrap().path(), &[&OFFLINE, options].concat())
}

/// Checks that the check `name` has this state, and all these words in one line.
fn says(output: &Output, name: &str, state: &str, words: &[&str]) {
    let report = json(output);
    let mut checks = report["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == name).unwrap_or(&Value::Null);
    assert_eq!(check["state"], state, "{name}: {report}");
    let text = check["text"].as_str().unwrap();
    assert!(words.iter().all(|word| text.contains(word)), "{words:?}: {text}");
    assert!(
        !text.contains('\n') && !stderr(output).contains("frame #"),
        "{output:?}"
    );
}

#[test]
fn a_full_report_has_distances_speed_and_memory_and_names_no_folder() {
    let output = doctor(&Gpu::any(1), &["--full"]);
    let report = json(&output);
    assert!(output.status.success(), "{report} {}", stderr(&output));
    assert_eq!(report["machine"]["device"], "cuda:0");
    assert!(report["versions"]["libtorch"].is_string() && report["machine"]["driver_cuda"].is_string());
    let card = report["machine"]["gpu"]["name"].as_str().unwrap();
    says(&output, "gpu", "ok", &[card, "driver for CUDA"]);
    says(&output, "kernels", "ok", &["agree", "fp32 and bf16"]);
    for (i, precision) in ["fp32", "tf32", "bf16"].into_iter().enumerate() {
        says(&output, precision, "ok", &["distance", "tokens/s", "on the GPU"]);
        let rounds = &report["training"][i];
        assert_eq!(rounds["precision"], precision);
        assert!(rounds["distances"][0].as_f64() > Some(0.0), "{rounds}");
        assert!(rounds["tokens_per_sec"].as_f64() > Some(0.0), "{rounds}");
        // Parameters and gradient alone take 7 MB. On a real card, other tests change the free memory meanwhile.
        let least = if card == "Simulated GPU" { 7_000_000 } else { 0 };
        assert!(rounds["gpu_bytes"].as_u64() >= Some(least), "{rounds}");
    }
    let first = |i: usize| report["training"][i]["distances"][0].as_f64().unwrap();
    assert!(first(2) > 10.0 * first(0), "bf16 should round more than fp32: {report}");
    for start_of_path in [" /", "(/", "\"/"] {
        assert!(!report.to_string().contains(start_of_path), "{report}");
    }
}

#[test]
fn an_open_run_is_timed_on_the_card_and_replayed_from_main_memory() {
    let home = tempfile::tempdir().unwrap();
    let run = gpu_run(home.path());
    let file = std::fs::read_to_string(&run).unwrap();
    std::fs::write(&run, format!("open = true\ntiming.train_secs = 10\n{file}")).unwrap();
    let output = doctor(&Gpu::any(1), &[run.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    says(&output, "steps", "ok", &["the whole model, 2 sequences at a time"]);
    says(&output, "peak", "ok", &["on the GPU (forecast", "of main memory"]);
    says(
        &output,
        "plain",
        "ok",
        &["tokens/s with --plain-kernels", "with Murmur's own"],
    );
    says(&output, "replay", "ok", &["streamed"]);
    assert!(json(&output).to_string().contains("a newcomer gets"), "{output:?}");

    std::fs::write(&run, "model = '8b'").unwrap();
    let output = doctor(&Gpu::simulated().with("MEMORY", 1e9), &[run.to_str().unwrap()]);
    says(&output, "steps", "problem", &["too little for this run"]);
}

#[test]
fn a_wrong_kernel_is_a_warning_that_names_its_operation() {
    let gpu = Gpu::simulated().with_wrong_kernel();
    let output = doctor(&gpu, &[]);
    assert!(output.status.success(), "{output:?}");
    says(&output, "kernels", "warning", &["attention differs", "slower"]);
    says(
        &doctor(&gpu, &["--plain-kernels"]),
        "kernels",
        "ok",
        &["because of --plain-kernels"],
    );
}

#[test]
fn a_gpu_that_computes_wrongly_fails() {
    let output = doctor(&Gpu::simulated().with("PRODUCT_ERROR", 0.2), &["--full"]);
    assert_eq!((output.status.code(), &json(&output)["ok"]), (Some(1), &false.into()));
    for precision in ["fp32", "tf32"] {
        says(
            &output,
            precision,
            "problem",
            &["1 round of", "computes wrongly", "overclocking"],
        );
    }
}

#[test]
fn a_gpu_that_fails_while_it_trains_is_a_problem_and_the_report_goes_on() {
    for (gpu, words) in [
        (Gpu::simulated().with("MEMORY", 20e6), "too little free memory"),
        (Gpu::simulated().with("LOST_AFTER", 1500), "nvidia-smi"),
        // With this error, the numbers soon overflow.
        (Gpu::simulated().with("PRODUCT_ERROR", 1), "overclocking"),
    ] {
        let output = doctor(&gpu, &["--full"]);
        assert_eq!(output.status.code(), Some(1));
        says(&output, "device", "ok", &[]);
        says(&output, "fp32", "problem", &[words]);
        says(&output, "bf16", "problem", &[words]);
        assert!(!stderr(&output).contains("panicked"), "{}", stderr(&output));
    }
}

#[test]
fn without_a_gpu_the_cpu_is_compared_with_itself() {
    let home = tempfile::tempdir().unwrap();
    let args = ["doctor", "--full", "--relay=none", "--device=cpu", "--threads=1"];
    let output = murmur(home.path(), &args);
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}{}", stderr(&output));
    let rounds = said.lines().filter(|line| line.contains("tokens/s"));
    let rounds: Vec<Vec<&str>> = rounds.map(|line| line.split_whitespace().take(2).collect()).collect();
    assert_eq!(rounds, [["ok", "fp32"], ["ok", "bf16"]], "{said}");
    assert!(!said.contains("on the GPU") && !said.contains(" 0.0e0"), "{said}");
}

#[test]
fn an_old_card_is_named_with_the_remedy() {
    let gpu = Gpu::simulated().with("CAPABILITY", 61);
    let output = doctor(&gpu, &[]);
    says(
        &output,
        "device",
        "warning",
        &["uses the CPU", "capability 7.5", "cu126"],
    );
    says(&output, "gpu", "ok", &["Simulated GPU", "capability 6.1"]);
    let output = doctor(&gpu, &["--device", "cuda"]);
    says(&output, "device", "problem", &["capability 7.5", "--device cpu"]);
}

#[test]
fn an_old_driver_is_named_with_the_remedy() {
    let output = doctor(&Gpu::simulated().with("DRIVER", 12080), &[]);
    says(
        &output,
        "device",
        "warning",
        &["CUDA 12.8", "install driver 580", "cu126"],
    );
    let output = doctor(&Gpu::simulated().with("DRIVER", 12080).with("CAPABILITY", 120), &[]);
    says(&output, "device", "warning", &["install driver 580 or newer."]);
    let older_build = Gpu::simulated().with("RUNTIME", 12060);
    let output = doctor(&older_build.clone().with("DRIVER", 12020), &[]);
    says(&output, "device", "ok", &["cuda:0"]);
    says(&output, "sandbox", "ok", &[]);
    let output = doctor(&older_build.with("DRIVER", 11080), &[]);
    says(
        &output,
        "device",
        "warning",
        &["needs 12.0: install driver 525 or newer."],
    );
    let output = doctor(&Gpu::simulated().with("COUNT", 0), &[]);
    says(&output, "device", "warning", &["nvidia-smi"]);
}

/// Runs `doctor` with its own `/dev`, which has the file by which WSL2 shows a GPU.
fn under_wsl(gpu: &Gpu) -> Output {
    let home = tempfile::tempdir().unwrap();
    let inner = gpu.command(home.path(), &OFFLINE);
    let script = "touch urandom && mount --bind /dev/urandom urandom && mount -t tmpfs tmpfs /dev && \
        ln -s \"$PWD/urandom\" /dev/ && touch /dev/dxg && exec \"$@\"";
    let mut outer = Command::new("unshare");
    outer.current_dir(home.path());
    outer.args(["--mount", "sh", "-c", script, "sh"]);
    outer.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    outer.output().unwrap()
}

#[test]
#[ignore = "needs mount"]
fn under_wsl2_the_remedies_are_on_windows() {
    let output = under_wsl(&Gpu::simulated());
    says(&output, "gpu", "ok", &["WSL2", "close other programs"]);
    says(&output, "memory", "ok", &[".wslconfig"]);
    // The version 0 stands for a missing driver.
    for (driver, finding) in [(12080, "CUDA 12.8"), (0, "no driver")] {
        let output = under_wsl(&Gpu::simulated().with("DRIVER", driver));
        says(&output, "device", "warning", &[finding, "580 or newer on Windows"]);
    }
}
