//! Two friends fine-tune a tiny model from `init` to the payout, over lines with delay and loss. The lab's script plays
//! them, as it does for the measurements.

use std::process::Command;

use serde_json::json;

use crate::common::{self, murmur, stderr, tiny_run};

#[test]
#[ignore = "nightly, needs netns, needs tun, needs mount"]
fn two_far_friends_share_the_work_and_the_pay_and_accuse_nobody() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    for line in [
        "train run.toml --rounds 1 --dir first --threads 1 --set timing.train_secs=600",
        "export --dir first base",
    ] {
        let output = murmur(home, &Vec::from_iter(line.split(' ')));
        assert!(output.status.success(), "{}", stderr(&output));
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/lab/python/journey.py");
    let output = Command::new("python3")
        .args(["-B", script, env!("CARGO_BIN_EXE_murmur"), "base", "text.txt", "out"])
        .args("--tokens 8000 --ping 150 --loss 1 --set verification.audit_permille=500".split(' '))
        .current_dir(home)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    let report = common::json(&output);
    assert_eq!(
        (&report["exits"], &report["models"]),
        (&json!([0, 0]), &json!(1)),
        "{report}"
    );
    for (counted, least) in [("tokens", 0.45), ("points", 0.3)] {
        let [one, other] = [0, 1].map(|friend| report[counted][friend].as_f64().unwrap());
        assert!(one.min(other) >= least * (one + other), "{report}");
    }
    let audits = report["audits"].as_array().unwrap();
    assert!(
        !audits.is_empty() && audits.iter().all(|one| one == "match"),
        "{report}"
    );
    let asked = std::fs::read_to_string(home.join("out/hub.log")).unwrap();
    let is_download = |line: &&str| line.contains("GET") && line.contains("model.safetensors");
    assert_eq!(asked.lines().filter(is_download).count(), 2, "{asked}");
}
