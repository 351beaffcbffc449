//! `generate` and `eval` on a GPU, and audits of their proofs on both kinds of device.

use crate::common::gpu::{Gpu, counters, gpu_run};
use crate::common::json;

fn proofs_pass_their_audits(gpu: &Gpu) {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    gpu_run(home);
    let run = |line: &str| gpu.succeeds(home, &[line.split(' ').collect(), vec!["--dir", "peer"]].concat());
    run("train run.toml --rounds 1 --device cpu");
    run("generate line --max-tokens 20 --prove text.proof --device cuda");
    run("eval --sequences 8 --prove loss.proof --device cuda");
    for proof in ["text.proof", "loss.proof"] {
        for device in ["cpu", "cuda"] {
            run(&format!("audit {proof} --device {device}"));
        }
    }
    std::fs::write(home.join("prompts.txt"), "line 12\nl\n").unwrap();
    let generate = "generate --prompts prompts.txt --max-tokens 40 --temperature 0 --device";
    let [here, there] = ["cpu", "cuda"].map(|device| run(&format!("{generate} {device}")).stdout);
    assert_eq!(here, there);
    let [here, there] = ["cpu", "cuda"].map(|device| {
        let report = json(&run(&format!("eval --sequences 8 --json --device {device}")));
        report["loss"].as_f64().unwrap()
    });
    assert!((here - there).abs() < 1e-4 * here, "{here} {there}");
}

#[test]
fn proofs_of_a_gpu_pass_their_audits() {
    proofs_pass_their_audits(&Gpu::any(1));
}

/// Murmur reserves more than this GPU's memory for other uses, so it streams even a tiny model.
#[test]
fn proofs_of_a_streamed_model_pass_their_audits() {
    proofs_pass_their_audits(&Gpu::simulated().with("MEMORY", 1e9));
}

#[test]
fn a_model_in_bf16_generates_in_bf16_unless_the_gpu_cannot() {
    let home = tempfile::tempdir().unwrap();
    let (home, gpu) = (
        home.path(),
        Gpu::simulated().with("REPORT", home.path().join("counters").display()),
    );
    gpu_run(home);
    let run = |gpu: &Gpu, line: &str| gpu.succeeds(home, &Vec::from_iter(line.split(' ')));
    run(&gpu, "train run.toml --rounds 6 --device cpu --dir peer");
    run(&gpu, "export --dir peer model --precision bf16");
    // Only the pass in fp32 needs a mask for each token.
    let generate = |gpu: &Gpu, options: &str| {
        let output = run(
            gpu,
            &format!("generate line --model model --max-tokens 8 --temperature 0 --json {options}"),
        );
        let masks = counters(&home.join("counters"))["masks"].as_u64().unwrap();
        (json(&output)["ids"].clone(), masks >= 7 * 3)
    };
    let (own, has_masks) = generate(&gpu, "--device cuda");
    assert!(!has_masks && own.as_array().unwrap().len() == 8, "{own}");
    let on_cpu = run(
        &gpu,
        "generate line --model model --max-tokens 8 --temperature 0 --json --device cpu",
    );
    let in_fp32 = (json(&on_cpu)["ids"].clone(), true);
    assert_eq!(generate(&gpu, "--device cuda --plain-kernels"), in_fp32);
    assert_eq!(generate(&gpu, "--device cuda --prove text.proof"), in_fp32);
    assert_eq!(generate(&gpu.clone().with("CAPABILITY", 75), "--device cuda"), in_fp32);
    assert_eq!(generate(&gpu.with_wrong_kernel(), "--device cuda"), in_fp32);
}
