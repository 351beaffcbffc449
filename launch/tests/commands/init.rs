//! `murmur init`: its files against `murmur plan`, and against real training.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{events, murmur, refused, stderr, text, tiny_run};

fn printed(home: &Path, line: &str) -> String {
    let output = murmur(home, &Vec::from_iter(line.split_whitespace()));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

pub(super) fn report(home: &Path, line: &str) -> Value {
    serde_json::from_str(&printed(home, &format!("{line} --json"))).unwrap()
}

/// Writes `init.toml`, and returns its values.
pub(super) fn init(home: &Path, options: &str) -> Value {
    let file = printed(home, &format!("init {options}"));
    assert!(
        file.lines().all(|line| !line.contains(" = ") || line.contains(" # ")),
        "a value has no reason: {file}"
    );
    fs::write(home.join("init.toml"), &file).unwrap();
    toml::from_str(&file).unwrap()
}

/// Creates the folder `huge`, whose manifest describes two trillion tokens of GPT-2.
pub(super) fn huge_text(home: &Path) {
    text(home);
    printed(home, "data prepare text.txt --out huge --tokenizer gpt2 --seq-len 2048");
    let path = datasets::manifest_path(&home.join("huge"));
    let mut manifest = datasets::Manifest::from_bytes(&fs::read(&path).unwrap()).unwrap();
    manifest.train_sequences = 1_000_000_000;
    fs::write(path, manifest.to_bytes()).unwrap();
}

#[test]
fn large_runs_get_rounds_and_updates_that_plan_cannot_better() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    for model in ["135m", "1b"] {
        for members in [8, 32, 128] {
            let machines = format!("--members {members} --line 100/20 --card rtx4090");
            let file = init(
                home,
                &format!("--model {model} --text huge --tokens {members}B {machines}"),
            );
            assert!(file["model"]["family"] == "qwen3" && file["model"]["vocab_size"] == 50_304);
            let plan = report(home, &format!("plan init.toml {machines}"));
            let [rounds, k] = ["rounds", "k"].map(|key| plan["forecasts"][0][key].as_f64().unwrap());
            assert!(rounds >= 200.0 && k >= 64.0, "{plan}");
            for advice in plan["advice"].as_array().unwrap() {
                assert!(advice["settings"]["timing.train_secs"].is_null(), "{advice}");
            }
            let is_sliced = file["training"]["scale"]["slices_from"] != 0;
            assert_eq!(is_sliced, plan["forecasts"][0]["slices"].is_u64(), "{plan}");
            assert!(members == 32 || is_sliced == (members == 128), "{file}");
            assert!(plan["useful_members"].as_u64() >= Some(members), "{plan}");
            assert!(
                plan["warnings"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|one| one.to_string().contains("mirrors")),
                "{plan}"
            );
        }
    }
}

fn planned_days(home: &Path) -> f64 {
    report(home, "plan init.toml")["forecasts"][0]["days"].as_f64().unwrap()
}

/// Returns what a successful `init` tells the founder.
fn told(home: &Path, options: &str) -> String {
    let output = murmur(home, &Vec::from_iter(format!("init {options}").split(' ')));
    assert!(output.status.success(), "{}", stderr(&output));
    stderr(&output)
}

#[test]
fn a_run_takes_the_given_days_or_init_says_why_not() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    for (days, options) in [
        (10.0, "--model 1b --card h100"),
        (14.0, "--model 360m --members 2 --card 4090,3060"),
        (700.0, "--model 360m --members 1 --card 4090"),
        (0.1, "--model 135m --members 20 --card 4090,4060 --open"),
    ] {
        init(home, &format!("--text huge --days {days} {options}"));
        let share = planned_days(home) / days;
        assert!((0.95..=1.0).contains(&share), "{options}: {share}");
    }
    for (options, words) in [
        ("--model demo --text text.txt --days 30 --card cpu", "Add text"),
        (
            "--model 1b --text huge --days 0.001 --card cpu --cores 1",
            "longer than --days 0.001",
        ),
    ] {
        let said = told(home, options);
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn init_chooses_the_model_that_the_cards_the_days_and_the_text_allow() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    for (options, preset, words) in [
        (
            "huge --days 14 --members 32 --card 4090,3090",
            "1b",
            "`3b` is too large: it needs",
        ),
        (
            "huge --days 14 --members 32 --card 4090,4060",
            "qwen3-0.6b",
            "--model 1b --days 14 --members 16",
        ),
        ("huge --days 0.5 --members 1 --card 3060", "60m", "should learn most"),
        ("text.txt --days 14 --card 4090", "1m", "Add text"),
    ] {
        let said = told(home, &format!("--text {options}"));
        assert!(
            said.contains(&format!("chose the preset `{preset}`")) && said.contains(words),
            "{said}"
        );
    }
    // A named model stays, and both commands name a better one, also from a measured speed.
    let named = "--model 135m --text huge --days 14 --members 8 --card 4090";
    assert!(told(home, named).contains("`1b` should give a clearly better model"));
    assert_eq!(init(home, named)["model"]["dim"], 576);
    let plan = report(home, "plan init.toml");
    let measured = format!("plan init.toml --tokens-per-sec {}", plan["machine"]["tokens_per_sec"]);
    let tokens = |plan: &Value| plan["better_models"][0]["tokens"].as_f64().unwrap();
    assert!(
        (tokens(&report(home, &measured)) / tokens(&plan) - 1.0).abs() < 0.15,
        "{plan}"
    );
}

#[test]
fn a_short_run_of_a_small_model_takes_larger_steps_at_a_higher_rate() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    for (tokens, batch, lr) in [
        (2_000, 1, 0.0088),
        (100_000, 1, 0.0088),
        (180_000, 2, 0.013),
        (320_000, 3, 0.015),
        (700_000, 4, 0.018),
    ] {
        let file = init(
            home,
            &format!("--model demo --text text.txt --tokens {tokens} --card cpu"),
        );
        let training = &file["training"];
        assert!(
            training["batch_sequences"] == batch && training["max_inner_steps"] == 5,
            "{file}"
        );
        assert_eq!(training["optimizer"]["lr"], lr);
    }
}

#[test]
fn two_members_of_a_small_model_give_up_rounds_only_in_a_short_run() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let lines = (0..100_000).map(|number| format!("{number} starlings wheel over the field\n"));
    fs::write(home.join("text.txt"), String::from_iter(lines)).unwrap();
    for (tokens, rounds) in [(3_000_000, 100..110), (10_000_000, 200..220)] {
        let words = format!("--model 1m --text text.txt --tokens {tokens} --card cpu --members 2");
        let training = init(home, &words)["training"].clone();
        let number = |key: &str| training[key].as_u64().unwrap();
        let step_tokens = number("batch_sequences") * number("seq_len");
        assert!(step_tokens >= 768, "{training}");
        let count = tokens / (2 * number("max_inner_steps") * step_tokens);
        assert!(rounds.contains(&count), "{count} rounds: {training}");
    }
}

#[test]
fn audits_get_the_rounds_that_their_download_and_a_spread_replay_need() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    let verdict_rounds = |more: &str| {
        let file = init(
            home,
            &format!("--model demo --text text.txt --tokens 700000 --card cpu --tokens-per-sec 3000 {more}"),
        );
        assert!(
            !report(home, "plan init.toml")["warnings"]
                .to_string()
                .contains("its verdict"),
            "{more}"
        );
        file["verification"]["verdict_rounds"].as_u64()
    };
    assert_eq!(verdict_rounds("--members 1 --line 100"), None);
    assert_eq!(verdict_rounds("--members 2 --line 100"), Some(24));
    assert_eq!(verdict_rounds("--members 4 --line 100 --open"), None);
    assert_eq!(verdict_rounds("--members 4 --line 100"), Some(16));
    assert!(verdict_rounds("--members 4 --line 1") > Some(16));
    assert!(verdict_rounds("--members 2 --line 0.5") > Some(24));
    let hasty = report(home, "plan init.toml --set verification.verdict_rounds=8");
    assert!(
        hasty["warnings"].to_string().contains("its verdict may come too late"),
        "{hasty}"
    );
}

#[test]
fn a_short_run_takes_ten_steps_in_a_round_while_it_keeps_forty_rounds() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    for (more, steps) in [("--members 3", 10), ("--members 4", 5), ("--members 3 --open", 5)] {
        let file = init(
            home,
            &format!("--model demo --text text.txt --tokens 700000 --card cpu --tokens-per-sec 500 {more}"),
        );
        assert_eq!(file["training"]["max_inner_steps"], steps, "{more}");
    }
}

#[test]
fn an_open_run_gets_no_advice_against_the_time_that_init_chose() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    for options in [
        "--model demo --text text.txt --tokens 700000 --validators 4 --members 6 --card cpu",
        "--model demo --text text.txt --tokens 700000 --open --members 3 --card 4090 --line 16/1",
        "--model 135m --text huge --tokens 3B --validators 4 --members 32 --card 4090,3090",
    ] {
        let output = murmur(home, &Vec::from_iter(["init"].into_iter().chain(options.split(' '))));
        let words = stderr(&output);
        assert!(output.status.success(), "{options}: {words}");
        assert!(!words.contains("Lower timing.train_secs"), "{options}: {words}");
    }
}

#[test]
fn a_small_new_model_uses_the_spare_time_of_its_line() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    for (line, k) in [(100.0, 1024), (0.2, 512)] {
        let machines = format!("--card cpu --tokens-per-sec 200 --line {line}");
        let file = init(
            home,
            &format!("--model demo --text text.txt --tokens 700000 {machines}"),
        );
        assert_eq!(file["training"]["compression"]["k"], k);
        let forecast = &report(home, "plan init.toml --members 4")["forecasts"][0];
        assert!(
            forecast["k"] == k && (forecast["training_share"].as_f64() >= Some(0.8)) == (k == 1024),
            "{forecast}"
        );
    }
}

#[test]
fn a_run_that_cannot_work_is_refused_with_the_nearest_that_can() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    for (options, wrong, cause) in [
        ("--model 8b --text huge --card h100", "--line 2", "to one newcomer"),
        ("--model 135m --text huge", "--card h100,cpu", "the slowest card"),
        (
            "--model 135m --text huge --card 4090",
            "--max-traffic 1MB/day",
            "--max-traffic allows",
        ),
        ("--model 1m --text text.txt", "--tokens 1B", "more than 4 epochs"),
    ] {
        let output = murmur(home, &Vec::from_iter(format!("init {options} {wrong}").split(' ')));
        let message = stderr(&output);
        assert!(
            output.status.code() == Some(2) && output.stdout.is_empty() && message.contains(cause),
            "{message}"
        );
        let nearest = message
            .split_once("that can has ")
            .unwrap()
            .1
            .split_once(" (")
            .unwrap()
            .0;
        init(home, &format!("{options} {nearest}"));
    }
    fs::write(home.join("short.txt"), "Too short.").unwrap();
    for (options, words) in [
        (
            "--model 1m --text text.txt --card voodoo",
            &["rtx4090", "--tokens-per-sec"][..],
        ),
        ("--model org/name --text text.txt", &["hf://ORG/NAME", "135m"]),
        ("--model 1m --text text.txt --lora", &["trained model"]),
        ("--model 8b --text text.txt --card cpu", &["of main memory"]),
        ("--model 1m --text absent.txt", &["absent.txt"]),
        ("--model 1m --text short.txt", &["more text"]),
        ("--model 1m --text text.txt --days 0", &["--days 0"]),
        ("--text text.txt --tokens 1M", &["--model is missing", "--days"]),
        ("--text text.txt --days 1 --lora", &["trained model"]),
        (
            "--text text.txt --days 1 --tokens-per-sec 900",
            &["holds for one model"],
        ),
        ("--text short.txt --days 1", &["more text"]),
    ] {
        refused(home, &Vec::from_iter(format!("init {options}").split(' ')), 2, words);
    }
}

/// Creates the folder `chat` with GPT-2's tokenizer and a template for conversations.
fn chat_tokenizer(home: &Path) {
    fs::create_dir(home.join("chat")).unwrap();
    fs::write(
        home.join("chat/tokenizer.json"),
        &datasets::Vocabulary::named("gpt2").unwrap().files()["tokenizer.json"],
    )
    .unwrap();
    let template = "{% for m in messages %}{{ m.role }}: {{ m.content }}<|endoftext|>{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}";
    let config = json!({"chat_template": template, "eos_token": "<|endoftext|>"});
    fs::write(home.join("chat/tokenizer_config.json"), config.to_string()).unwrap();
}

#[test]
fn the_context_holds_nearly_all_conversations() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    chat_tokenizer(home);
    let words = (1..300).chain([5000]);
    let lines = words.map(|words| format!("{}\n", json!({"question": "Say it.", "answer": " word".repeat(words)})));
    fs::write(home.join("chats.jsonl"), lines.collect::<String>()).unwrap();
    assert_eq!(
        init(home, "--model 1m --text chats.jsonl --tokenizer chat")["training"]["seq_len"],
        384
    );
}

#[test]
fn fine_tuning_improves_a_model_and_the_run_says_so_or_says_that_it_does_harm() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let patient = "--threads 1 --set timing.train_secs=600";
    printed(
        home,
        &format!("train run.toml --rounds 8 --dir first {patient} --set training.schedule.warmup_tokens=0"),
    );
    printed(home, "export --dir first base");
    for (dir, option) in [("full", ""), ("lora", "--lora")] {
        let file = init(
            home,
            &format!("--model base --text text.txt --members 1 --tokens 4000 --card cpu {option}"),
        );
        assert_eq!(file["training"]["optimizer"]["kind"], "adamw");
        let said = printed(home, &format!("train init.toml --dir {dir} {patient}"));
        let evals = events(home, dir, "eval");
        let (first, last) = (&evals[0], evals.last().unwrap());
        assert_eq!([&first["round"], &evals[1]["round"]], [0, 1]);
        let [before, after] = [first, last].map(|eval| eval["val_loss"].as_f64().unwrap());
        let exact = report(home, &format!("eval --dir {dir} --sequences 200"))["loss"]
            .as_f64()
            .unwrap();
        assert!(after < before && (after - exact).abs() < 1e-5, "{exact}: {said}");
        printed(home, &format!("export --dir {dir} {dir}-model"));
        let card = fs::read_to_string(home.join(format!("{dir}-model/README.md"))).unwrap();
        let words = format!(
            "{after:.4} after round {}, from {before:.4} at the start",
            last["round"]
        );
        for shown in [said, card, printed(home, &format!("status --dir {dir}"))] {
            assert!(shown.contains(&words), "{words}: {shown}");
        }
    }
    // Adapters name no folder of this machine, and open with the model of their peer.
    printed(home, "export --dir lora --adapters adapters");
    let loss = |source: &str| report(home, &format!("eval {source} Words"))["loss"].clone();
    assert_ne!(loss("--dir lora"), loss("--model base"));
    refused(
        home,
        &["eval", "--model", "adapters", "Words"],
        2,
        &["only adapters", "--dir"],
    );
    assert_eq!(loss("--model adapters --dir lora"), loss("--dir lora"));
    let path = home.join("adapters/adapter_config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config["base_model_name_or_path"] = "base".into();
    fs::write(path, config.to_string()).unwrap();
    assert_eq!(loss("--model adapters"), loss("--dir lora"));
    let harm = format!(
        "train init.toml --dir harm --rounds 2 {patient} --set training.optimizer.lr=1 --set self_repair=false"
    );
    let output = murmur(home, &Vec::from_iter(harm.split_whitespace()));
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        said.contains("may spoil") && said.contains("after round 2, worse than"),
        "{said}"
    );
    assert_eq!(output.status.code(), Some(4), "{said}{}", stderr(&output));
    let exported = printed(home, "export --dir harm harmed");
    assert!(exported.contains("An earlier model was better"), "{exported}");
    let status: serde_json::Value = serde_json::from_slice(&fs::read(home.join("harm/status.json")).unwrap()).unwrap();
    for health in [&status["health"], events(home, "harm", "health").last().unwrap()] {
        let is_named = health["cause"] == "worse_than_start" || health["cause"] == "loss_exploded";
        assert!(health["state"] == "other" && is_named, "{health}");
    }
    fs::remove_file(home.join("base/model.safetensors")).unwrap();
    refused(
        home,
        &["init", "--model", "base", "--text", "text.txt"],
        2,
        &["safetensors"],
    );
}

/// Checks that `init`, its file, `plan` and `new` tell the same length. Starts the founder alone in `dir`, with the
/// options `more`. Returns the planned rounds, and what `new` has printed.
fn one_length(home: &Path, dir: &str, options: &str, more: &str) -> (u64, String) {
    let written = murmur(home, &Vec::from_iter(format!("init {options}").split(' ')));
    let told = stderr(&written);
    let length = told
        .lines()
        .find(|line| line.contains(" and takes about "))
        .expect(&told);
    let file = String::from_utf8(written.stdout).unwrap();
    fs::write(home.join("init.toml"), &file).unwrap();
    let local = "--relay none --bind 127.0.0.1:0 --threads 1";
    let created = printed(home, &format!("new init.toml --dir {dir} {local} {more}"));
    for said in [&file, &printed(home, "plan init.toml"), &created] {
        assert!(said.contains(length), "{length}\n{said}");
    }
    let rounds = report(home, "plan init.toml")["forecasts"][0]["rounds"]
        .as_u64()
        .unwrap();
    assert!(length.contains(&format!("it has {rounds} round")), "{length}");
    (rounds, created)
}

#[test]
fn init_new_and_plan_tell_the_same_length_for_any_members() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    for (dir, options, words) in [
        ("plain", "--card cpu", "For 4 members"),
        (
            "open",
            "--open --tokens 50000 --members 2 --tokens-per-sec 900",
            "For 2 members with 900 tokens",
        ),
        (
            "many",
            "--members 20 --card rtx4090 --line 16/2 --cores 1",
            "RTX 4090 and 16 Mbit/s down and 2 up",
        ),
    ] {
        let (_, said) = one_length(
            home,
            dir,
            &format!("--model demo --text text.txt {options}"),
            "--rounds 0",
        );
        assert!(said.contains(words), "{said}");
        let is_awaited = fs::read_to_string(home.join("init.toml"))
            .unwrap()
            .contains("\nmembers = ");
        assert_eq!(is_awaited, options.contains("--members"), "{options}");
    }
}

#[test]
fn a_run_on_conversations_has_the_planned_rounds_and_a_short_introduction() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    chat_tokenizer(home);
    let quick = "--rounds 1 --threads 1 --set timing.train_secs=600 --set held_out_permille=2";
    printed(
        home,
        &format!("train run.toml --dir first --set tokenizer=chat {quick}"),
    );
    printed(home, "export --dir first base");
    let lines = (0..100).map(|n| {
        format!(
            "{}\n",
            json!({"question": format!("Say {n}."), "answer": " word".repeat(12)})
        )
    });
    fs::write(home.join("chats.jsonl"), lines.collect::<String>()).unwrap();
    let options = "--model base --text chats.jsonl --lora --members 1 --card cpu";
    let (rounds, said) = one_length(home, "lora", options, "--set timing.train_secs=600");
    assert!(said.contains(&format!(" tokens in {rounds} rounds.")), "{said}");
    let planned = report(home, "plan init.toml");
    assert!(rounds < 30 && planned["forecasts"][0]["steps"] == 2, "{planned}");
    assert_eq!(planned["warnings"], json!([]), "no shorter rounds would help");
    // A quick round may end before the peer knows its address, and so before the ticket.
    let start = said
        .lines()
        .position(|line| line.starts_with("Others can join") || line.starts_with("round"));
    assert!(start.unwrap() <= 6, "{said}");
    let advises = said.lines().take(start.unwrap()).any(|line| line.contains("ticket"));
    assert!(!advises, "only the line after the ticket says who may get it: {said}");
}

/// Writes conversations whose answers have these numbers of words.
fn chats(home: &Path, name: &str, words: impl Iterator<Item = usize>) {
    let row = |(n, words)| json!({"problem": format!("Say {n}."), "solution": " word".repeat(words), "level": 3});
    fs::write(
        home.join(name),
        String::from_iter(words.enumerate().map(|one| format!("{}\n", row(one)))),
    )
    .unwrap();
}

#[test]
fn init_shows_the_text_as_the_run_reads_it_and_new_takes_its_tokens() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // A context for the long ones would leave too few sequences.
    chats(home, "a.jsonl", [5; 300].into_iter().chain([3000; 5]));
    fs::copy(home.join("a.jsonl"), home.join("copy.jsonl")).unwrap();
    let line = "init --model 1m --tokenizer gpt2 --text a.jsonl copy.jsonl --column problem,solution --card cpu";
    let output = murmur(home, &Vec::from_iter(line.split(' ')));
    let said = stderr(&output);
    for words in [
        r"User:\nSay 0.\nAssistant:\n⟦ word word word word word<|endoftext|>",
        "whatever they say: level.",
        "300 with the same text as another, 10 conversations longer than seq_len",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
    fs::write(home.join("init.toml"), &output.stdout).unwrap();
    let file: Value = toml::from_slice(&output.stdout).unwrap();
    assert!(
        file["name"] == "1m on a" && file["training"]["seq_len"] == 128,
        "{file}"
    );
    let trained = printed(
        home,
        "train init.toml --dir run --rounds 1 --threads 1 --set timing.train_secs=600",
    );
    assert!(
        trained.contains("YOUR QUESTION") && trained.contains("300 with the same text"),
        "{trained}"
    );
    let tokens = report(home, "data inspect run")["train_tokens"].as_u64().unwrap();
    assert_eq!(file["training"]["schedule"]["total_tokens"], 4 * tokens);
    let links =
        std::os::unix::fs::MetadataExt::nlink(&datasets::manifest_path(&home.join("run/data")).metadata().unwrap());
    assert_eq!(links, 2, "the run shares its tokens with the cache");

    // The base model has got a template, and the reader of training reads its test.
    printed(home, "generate --dir run --chat Hello --max-tokens 1");
    fs::write(
        home.join("test.jsonl"),
        json!({"question": "Say it.", "answer": " word word"}).to_string(),
    )
    .unwrap();
    chats(home, "own.jsonl", 1..4);
    assert_eq!(report(home, "eval --dir run --file own.jsonl")["documents"], 3);
    let measured = report(home, "eval --dir run --file test.jsonl");
    assert!(
        measured["documents"] == 1 && (3..=4).contains(&measured["tokens"].as_u64().unwrap()),
        "{measured}"
    );
}

#[test]
fn mistakes_before_a_run_get_their_cause() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    fs::write(home.join("empty.toml"), "").unwrap();
    for command in ["new", "train", "plan"] {
        refused(home, &[command, "empty.toml"], 2, &["is empty", "murmur init"]);
    }
    fs::create_dir(home.join("135m")).unwrap();
    fs::write(
        home.join("135m/config.json"),
        r#"{"model_type": "gemma3_text", "limit": Infinity}"#,
    )
    .unwrap();
    refused(home, &["init", "--model", "135m", "--text", "text.txt"], 2, &["./135m"]);
    let script = home.join("bare-python");
    fs::write(&script, "#!/bin/sh\necho transformers\n").unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut init = crate::common::command(
        home,
        &["init", "--model", "./135m", "--text", "text.txt", "--tokenizer", "gpt2"],
    );
    let output = init.env("MURMUR_PYTHON", &script).output().unwrap();
    let said = stderr(&output);
    assert!(
        output.status.code() == Some(2)
            && said
                .trim_end()
                .ends_with("bare-python -m pip install 'transformers>=5'"),
        "{said}"
    );
}

#[test]
fn init_avoids_the_warnings_that_it_can_and_gives_those_of_new() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    let short = told(
        home,
        "--model demo --text text.txt --tokens 450k --members 2 --card cpu",
    );
    assert!(
        !short.contains("With fewer than") && !short.contains("Muon takes"),
        "{short}"
    );
    let mut large = crate::common::command(home, &["init", "--model=135m", "--text=huge", "--card=4090"]);
    let large = stderr(&large.env("MURMUR_DEVICE", "cuda:99").output().unwrap());
    assert!(
        !large.contains("cheating pays") && large.contains("could not be the run's founder"),
        "{large}"
    );
}
