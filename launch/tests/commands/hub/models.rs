//! Models come from the Hub with no more files than they need, and open again while it is away.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use trainer::checkpoint::export_hf;
use trainer::config::ModelConfig;
use trainer::model::{Layout, init_flat};

use super::server::{COMMIT, Server};
use crate::common::{fails, stderr, text};

/// Serves a tiny model in one shard, with a second copy of its weights.
fn server() -> Server {
    let config = ModelConfig {
        dim: 32,
        layers: 1,
        heads: 2,
        kv_heads: 2,
        ffn: 64,
        ..ModelConfig::demo()
    };
    let (folder, layout) = (tempfile::tempdir().unwrap(), Layout::new(&config));
    let params = init_flat(&config, 0);
    export_hf(
        folder.path(),
        &config,
        &layout,
        &params,
        datasets::Vocabulary::bytes().files(),
    )
    .unwrap();
    let read = |name: &str| fs::read(folder.path().join(name)).unwrap();
    let index = json!({"weight_map": {"model.embed_tokens.weight": "shard.safetensors"}});
    let files = [
        ("config.json", read("config.json")),
        ("consolidated.safetensors", read("model.safetensors")),
        ("model.safetensors.index.json", index.to_string().into()),
        ("q/model.gguf", b"GGUF, cut short".to_vec()),
        ("shard.safetensors", read("model.safetensors")),
        ("tokenizer.json", read("tokenizer.json")),
    ];
    Server::start(files.map(|(name, bytes)| (name.to_owned(), bytes)).into())
}

fn succeeds(mut command: Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    output.stdout
}

#[test]
fn only_the_weights_of_a_supported_model_are_downloaded_and_they_open_without_the_hub() {
    let home = tempfile::tempdir().unwrap();
    let hub = server();
    let eval = |model| hub.murmur(home.path(), &["eval", "--device", "cpu", "--model", model, "- a text"]);
    let plan = || hub.murmur(home.path(), &["plan", "small", "--set", "model={from='hf://a/b'}"]);
    fails(plan(), 2, &["has not been downloaded", "--set model.from=FOLDER"]);
    assert_eq!(hub.asked(""), 0);
    let online = succeeds(eval("hf://a/b"));
    assert_eq!((hub.asked("shard.safetensors"), hub.asked("consolidated")), (1, 0));

    let (asked, mut offline) = (hub.asked(""), eval("hf://a/b"));
    succeeds(plan());
    offline.env("HF_HUB_OFFLINE", "1");
    assert_eq!((succeeds(offline), hub.asked("")), (online.clone(), asked));
    hub.state().faults.push(("/tree/", "503 Service Unavailable", "", ""));
    assert_eq!((succeeds(eval("hf://a/b")), hub.asked("")), (online, asked + 1));

    fails(eval("hf://a/b/q"), 2, &["add a slash", "model.gguf"]);
    fails(
        eval("hf://a/b/q/model.gguf"),
        2,
        &[&format!("a--b@{COMMIT}/q/model.gguf")],
    );
    hub.state().files[0].1 = br#"{"architectures": ["GPTNeoXForCausalLM"]}"#.to_vec();
    fails(eval("hf://a/other"), 2, &["GPTNeoXForCausalLM"]);
    assert_eq!(hub.asked("shard.safetensors"), 1);
}

#[test]
fn adapters_name_the_model_on_the_hub_that_they_belong_to() {
    let home = tempfile::tempdir().unwrap();
    let (home, hub) = (home.path(), server());
    text(home);
    let run = "text = \"text.txt\"\nmodel.from = \"hf://a/b\"\n[training]\nseq_len = 32\nbatch_sequences = 2\nmax_inner_steps = 2\nlora.rank = 2";
    fs::write(home.join("run.toml"), run).unwrap();
    let train = [
        "train",
        "run.toml",
        "--rounds",
        "1",
        "--dir",
        "peer",
        "--device",
        "cpu",
        "--threads",
        "1",
    ];
    succeeds(hub.murmur(home, &train));
    succeeds(hub.murmur(home, &["export", "--dir", "peer", "--adapters", "out"]));
    let config: Value = serde_json::from_slice(&fs::read(home.join("out/adapter_config.json")).unwrap()).unwrap();
    assert_eq!(
        (&config["base_model_name_or_path"], &config["revision"]),
        (&json!("a/b"), &json!(COMMIT))
    );
}
