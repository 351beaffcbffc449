//! A model comes out of a run with the context and the end tokens that it has learned, and with all else that it had.

use std::fs;
use std::path::Path;

use datasets::Vocabulary;
use serde_json::{Value, json};
use trainer::checkpoint::export_hf;
use trainer::config::ModelConfig;
use trainer::model::{Layout, init_flat};

use crate::common::{json, murmur, refused, stderr, text, tiny_run};

const TRAIN: &str = "train run.toml --rounds 1 --device cpu --threads 1 --dir";
const SPECIAL: [&str; 3] = ["</s>", "<turn>", "</turn>"];

/// Returns the warnings of a command that must succeed.
fn run(home: &Path, line: &str) -> String {
    let output = murmur(home, &Vec::from_iter(line.split(' ')));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    stderr(&output)
}

fn report(home: &Path, line: &str) -> Value {
    json(&murmur(
        home,
        &Vec::from_iter(line.split(' ').chain(["--device", "cpu", "--json"])),
    ))
}

fn read(home: &Path, file: &str) -> Value {
    serde_json::from_slice(&fs::read(home.join(file)).unwrap()).unwrap()
}

fn change(home: &Path, file: &str, keys: Value) {
    let mut all = read(home, file);
    all.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    fs::write(home.join(file), all.to_string()).unwrap();
}

/// Writes the model `base`, which has a chat template but has never seen its tokens, and a run file that starts from it.
fn base_model(home: &Path, vocab_size: usize) {
    let config = ModelConfig {
        vocab_size,
        dim: 32,
        layers: 1,
        heads: 2,
        kv_heads: 2,
        ffn: 32,
        tied_embeddings: true,
        ..ModelConfig::demo()
    };
    let mut params = init_flat(&config, 0);
    params[257 * 32..vocab_size * 32].fill(0.0);
    export_hf(
        &home.join("base"),
        &config,
        &Layout::new(&config),
        &params,
        Vocabulary::bytes().files(),
    )
    .unwrap();
    let token = |(id, text)| json!({"id": id, "content": text, "special": true, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false});
    change(
        home,
        "base/tokenizer.json",
        json!({"added_tokens": Vec::from_iter((256..).zip(SPECIAL).map(token))}),
    );
    let template = "{% for m in messages %}<turn>{{ m.content }}</turn>{% endfor %}{% if add_generation_prompt %}<turn>{% endif %}";
    change(
        home,
        "base/tokenizer_config.json",
        json!({"eos_token": "</s>", "chat_template": template}),
    );
    text(home);
    let file = "text = 'text.txt'\nmodel.from = 'base'\nmembership.round_batches = 2\n[training]\nseq_len = 32\nbatch_sequences = 2";
    fs::write(home.join("run.toml"), file).unwrap();
}

#[test]
fn a_new_model_reads_only_the_positions_that_it_has_learned_and_its_longer_proofs_hold() {
    for (family, key) in [("llama", "max_position_embeddings"), ("gpt2", "murmur_context")] {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        tiny_run(home);
        run(home, &format!("{TRAIN} a --set model.family={family}"));
        run(home, "export --dir a out");
        assert_eq!(read(home, "out/config.json")[key], 32);
        let end = "abcdefgh".repeat(4);
        let next = |line: String| report(home, &line)["next"][0]["logit"].as_f64().unwrap();
        let expected = next(format!("eval --dir a --logits {end}"));
        for source in ["--dir a", "--model out"] {
            assert!(
                (next(format!("eval {source} {}{end}", "z".repeat(100))) - expected).abs() < 1e-4,
                "{family}"
            );
        }
        assert!(run(home, "generate --dir a x --max-tokens 60 --prove proof").contains("learned only 32"));
        assert_eq!(report(home, "audit proof --model out")["holds"], true);

        let shorter = "--set training.seq_len=16 --continue a";
        run(home, &format!("{TRAIN} b --set model.family={family} {shorter}"));
        fs::write(
            home.join("run.toml"),
            "text = 'text.txt'\nmodel.from = 'out'\nmembership.round_batches = 2",
        )
        .unwrap();
        run(home, &format!("{TRAIN} c --set training.seq_len=48"));
        for (dir, context) in [("b", 32), ("c", 48)] {
            run(home, &format!("export --dir {dir} {dir}-out"));
            assert_eq!(read(home, &format!("{dir}-out/config.json"))[key], context);
        }
    }
}

#[test]
fn an_export_keeps_its_configuration_and_trains_again_on_the_prepared_text() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    base_model(home, 259);
    change(
        home,
        "base/config.json",
        json!({"architectures": ["MistralForCausalLM"], "model_type": "mistral", "sliding_window": 64}),
    );
    run(home, &format!("{TRAIN} a --keep-every 1"));
    run(home, "export --dir a out");
    change(home, "base/config.json", json!({"eos_token_id": 256}));
    for folder in ["out", "a/kept/round-1"] {
        assert_eq!(
            read(home, &format!("{folder}/config.json")),
            read(home, "base/config.json")
        );
        assert_eq!(
            read(home, &format!("{folder}/generation_config.json"))["eos_token_id"],
            256
        );
    }
    let again = "--set model.from=out --set text=a/data";
    change(home, "out/generation_config.json", json!({"eos_token_id": [256, 257]}));
    run(home, &format!("{TRAIN} b {again}"));
    run(home, "export --dir b last");
    assert_eq!(read(home, "last/config.json")["eos_token_id"], json!([256, 257]));
    change(home, "out/tokenizer_config.json", json!({"eos_token": "</turn>"}));
    refused(
        home,
        &Vec::from_iter(format!("{TRAIN} c {again}").split(' ')),
        2,
        &["prepare the text again"],
    );
}

#[test]
fn conversations_add_the_end_of_an_answer_and_lora_is_refused_if_it_cannot_learn_it() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    base_model(home, 259);
    let talk = |at: u32| {
        json!({"messages": [{"role": "user", "content": at.to_string()}, {"role": "assistant", "content": "ok"}]})
            .to_string()
            + "\n"
    };
    fs::write(home.join("talks.jsonl"), String::from_iter((0..300).map(talk))).unwrap();
    let train = format!("{TRAIN} a --set text=talks.jsonl --set training.lora.rank=2");
    refused(
        home,
        &Vec::from_iter(train.split(' ')),
        2,
        &["never been trained to write \"</turn>\""],
    );
    run(home, &format!("{train} --set accept_untrained_end=true"));
    run(home, "export --dir a out");
    run(home, "export --dir a --adapters adapters");
    for file in [
        "out/config.json",
        "out/generation_config.json",
        "adapters/generation_config.json",
    ] {
        assert_eq!(read(home, file)["eos_token_id"], json!([256, 258]), "{file}");
    }
}

#[test]
fn unusual_folders_open_as_in_transformers_or_say_why_not() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    base_model(home, 258);
    refused(
        home,
        &["train", "run.toml", "--dir", "a"],
        2,
        &["</turn>", "resize_token_embeddings"],
    );
    let (eval, file) = ("eval --model base text", home.join("base/model.safetensors"));
    let (expected, mut bytes) = (report(home, eval), fs::read(&file).unwrap());
    let (table, head) = (b"model.embed_tokens.weight\"", b"lm_head.weight\"           ");
    let at = bytes.windows(table.len()).position(|name| name == table).unwrap();
    bytes[at..][..head.len()].copy_from_slice(head);
    fs::write(file, bytes).unwrap();
    assert_eq!(report(home, eval), expected);
    fs::write(home.join("base/adapter_config.json"), "{}").unwrap();
    for line in [eval, "generate --model base text", "export --model base out"] {
        let ways = ["base/adapter_config.json", "base/config.json"];
        refused(home, &Vec::from_iter(line.split(' ')), 2, &ways);
    }
    assert_eq!(report(home, "eval --model base/config.json text"), expected);
}

#[test]
fn a_run_does_not_start_from_a_model_with_an_adapter_beside_it() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    base_model(home, 259);
    fs::write(home.join("base/adapter_config.json"), "{}").unwrap();
    let ways = ["base/adapter_config.json OUT", "base/config.json OUT"];
    refused(home, &["train", "run.toml", "--dir", "a"], 2, &ways);
    run(home, "export --model base/config.json alone");
    run(home, &format!("{TRAIN} a --set model.from=alone"));
}
