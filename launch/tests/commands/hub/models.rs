//! Models come from the Hub with no more files than they need, and open again while it is away.

use std::fs;
use std::process::Command;

use datasets::source::card_value;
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
    let eval = |model| {
        hub.murmur(
            home.path(),
            &["eval", "--device", "cpu", "--model", model, "--", "- a text"],
        )
    };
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
fn exports_keep_all_chat_templates_and_adapters_name_their_model_on_the_hub() {
    let home = tempfile::tempdir().unwrap();
    let (home, hub) = (home.path(), server());
    // The space makes the tokenizer differ from the built-in one, which has no templates.
    hub.state().files.last_mut().unwrap().1.push(b' ');
    let template = "additional_chat_templates/tool_use.jinja";
    let more = [
        (template, "{{ tools }}"),
        ("generation_config.json", r#"{"eos_token_id": 10}"#),
        ("README.md", "---\nlicense:\n- llama3.2\n---\n"),
        ("NOTICE", "Pass it on."),
    ];
    hub.state()
        .files
        .extend(more.map(|(name, text)| (name.to_owned(), text.into())));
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
    let start_secs = |line| {
        let plan = hub
            .murmur(home, &["plan", "run.toml", "--json", "--line", line])
            .output();
        crate::common::json(&plan.unwrap())["forecasts"][0]["start_secs"]
            .as_f64()
            .unwrap()
    };
    assert_eq!(start_secs("100/0.1"), start_secs("100"), "the founder uploads no model");
    succeeds(hub.murmur(home, &["export", "--dir", "peer", "--adapters", "out"]));
    succeeds(hub.murmur(home, &["export", "--dir", "peer", "whole"]));
    for folder in ["out", "whole"] {
        assert_eq!(fs::read(home.join(folder).join(template)).unwrap(), b"{{ tools }}");
    }
    let said = succeeds(hub.murmur(home, &["export", "--dir", "peer", "chat", "--gguf"]));
    assert!(
        String::from_utf8(said)
            .unwrap()
            .contains("-f chat/Modelfile\n  ollama run murmur\n")
    );
    for (folder, library) in [("out", "peft"), ("whole", "transformers"), ("chat", "gguf")] {
        assert_eq!(fs::read(home.join(folder).join("NOTICE")).unwrap(), b"Pass it on.");
        let card = fs::read_to_string(home.join(folder).join("README.md")).unwrap();
        let metadata = ["library_name", "base_model", "license"].map(|key| card_value(&card, key).unwrap());
        assert_eq!(metadata, [library, "a/b", "llama3.2"]);
        assert!(card.contains("LoRA of rank 2") && card.contains(COMMIT), "{card}");
    }
    fs::remove_file(home.join("peer/base/NOTICE")).unwrap();
    let said = succeeds(hub.murmur(home, &["export", "--dir", "peer", "lacking"]));
    assert!(
        String::from_utf8(said)
            .unwrap()
            .contains("lacks the base model's NOTICE")
    );
    let config: Value = serde_json::from_slice(&fs::read(home.join("out/adapter_config.json")).unwrap()).unwrap();
    assert_eq!(
        (&config["base_model_name_or_path"], &config["revision"]),
        (&json!("a/b"), &json!(COMMIT))
    );

    let asked = hub.asked("");
    succeeds(hub.murmur(home, &["export", "--model", "out", "--dir", "peer", "merged"]));
    assert_eq!(hub.asked(""), asked, "the peer has the model that the adapters name");

    let (other, both) = (tempfile::tempdir().unwrap(), server());
    for name in ["adapter_config.json", "adapter_model.safetensors"] {
        let bytes = fs::read(home.join("out").join(name)).unwrap();
        both.state().files.push((name.to_owned(), bytes));
    }
    succeeds(both.murmur(
        other.path(),
        &["export", "--model", "hf://a/b/adapter_config.json", "whole"],
    ));
    let weights = [home, other.path()].map(|home| fs::read(home.join("whole/model.safetensors")).unwrap());
    assert!(weights[0] == weights[1], "the adapter beside the model is merged");
}

#[test]
fn benchmarks_are_downloaded_by_their_names_and_kept() {
    let (home, hub) = (tempfile::tempdir().unwrap(), server());
    // The reader goes by a file's content, so JSON serves in place of Parquet.
    let piqa = json!({"goal": "Dry it", "sol1": "rain", "sol2": "sun", "label": 1}).to_string();
    let gap = json!({"sentence": "The _ barks.", "option1": "cat", "option2": "dog", "answer": "2"});
    hub.state()
        .files
        .push(("piqa_validation.parquet".to_owned(), piqa.into()));
    fs::write(home.path().join("own.jsonl"), gap.to_string()).unwrap();
    let ask = |line: &str| {
        hub.murmur(
            home.path(),
            &Vec::from_iter(line.split(' ').chain(["--model", "hf://a/b", "--json"])),
        )
    };
    let both = "eval --logits --tasks piqa,own.jsonl";
    let printed = succeeds(ask(both));
    let report: Value = serde_json::from_slice(&printed).unwrap();
    for (at, name) in ["PIQA", "WinoGrande"].into_iter().enumerate() {
        let (task, scores) = (&report["tasks"][at], &report["tasks"][at]["log_likelihoods"][0]);
        assert_eq!(task["benchmark"], name);
        assert_eq!(
            task["accuracy"] == 1.0,
            scores[1].as_f64().unwrap() > scores[0].as_f64().unwrap()
        );
    }
    assert_eq!(
        hub.asked(&format!(
            "GET /datasets/baber/piqa/resolve/{COMMIT}/piqa_validation.parquet"
        )),
        1
    );
    let mut offline = ask(both);
    offline.env("HF_HUB_OFFLINE", "1");
    assert_eq!(succeeds(offline), printed);
    succeeds(ask("eval --tasks piqa --prove proof"));
    succeeds(ask("audit proof --tasks piqa"));
    fails(ask("eval --tasks own.jsonl --prove proof"), 2, &["fill a gap"]);
    fails(ask("eval --tasks arc"), 2, &["arc_easy, arc_challenge"]);
}
