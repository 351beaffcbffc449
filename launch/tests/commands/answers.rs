//! A model is asked as it was trained, and its answers get a score that can be proved.

use std::fs;
use std::path::Path;

use gradient_verify::proof::score::Score;
use gradient_verify::proof::{Proof, Statement, encode};
use serde_json::{Value, json};

use crate::common::{events, json, murmur, refused, stderr};

const SYSTEM: &str = "Sort {{ it }}.";
const RUN: &str = r#"
text = "train.jsonl"
held_out_permille = 100
model = { dim = 32, layers = 1, heads = 2, ffn = 64 }
membership.round_batches = 16
timing.train_secs = 600
[training]
seq_len = 64
batch_sequences = 8
max_inner_steps = 16
compression.algorithm = "dense"
optimizer.lr = 0.01
schedule.warmup_tokens = 0
"#;

fn words(line: &str) -> Vec<&str> {
    Vec::from_iter(line.split(' '))
}

fn printed(home: &Path, line: &str) -> String {
    let output = murmur(home, &words(line));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output)
}

fn report(home: &Path, line: &str) -> Value {
    json(&murmur(home, &words(&format!("{line} --device cpu --json"))))
}

fn write_lines(home: &Path, name: &str, rows: impl Iterator<Item = Value>) {
    fs::write(home.join(name), String::from_iter(rows.map(|row| format!("{row}\n")))).unwrap();
}

/// Returns a question, whose last letter decides its answer.
fn example(number: usize) -> (String, &'static str) {
    let (letter, answer) = [('x', "no"), ('y', "yes")][number % 2];
    (format!("{number:03} {letter}"), answer)
}

fn conversation(system: Option<&str>, question: &str, answer: &str) -> Value {
    let messages = system.map(|text| ("system", text)).into_iter();
    let messages = messages.chain([("user", question), ("assistant", answer)]);
    json!({"messages": Vec::from_iter(messages.map(|(role, text)| json!({"role": role, "content": text})))})
}

/// Trains the run `a`, exports it to `model`, and returns what the run has printed. The last of the 10 conversations in
/// `test.jsonl` expects a wrong answer, and none has the system message.
fn train(home: &Path) -> String {
    let row = |system, (question, answer): (String, &str)| conversation(system, &question, answer);
    write_lines(home, "train.jsonl", (0..400).map(|i| row(Some(SYSTEM), example(i))));
    let test = (900..909).map(example).chain([(example(909).0, "\x1b[2J")]);
    write_lines(home, "test.jsonl", test.map(|one| row(None, one)));
    fs::write(home.join("run.toml"), RUN).unwrap();
    let said = printed(home, "train run.toml --dir a --rounds 12 --threads 1 --device cpu");
    assert!(printed(home, "export --dir a model").contains(SYSTEM));
    said
}

#[test]
fn a_run_shows_its_score_and_its_model_is_asked_as_it_was_trained() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let said = train(home);
    let scores = events(home, "a", "task_eval");
    let [first, last] = [0, 12].map(|round| scores.iter().find(|score| score["round"] == round).unwrap());
    assert!(first["accuracy"] == 0.0 && last["accuracy"] == 1.0, "{scores:?}");
    let card = fs::read_to_string(home.join("model/README.md")).unwrap();
    assert!(card.contains("\n> Sort "), "{card}");
    for text in [said, printed(home, "status --dir a"), card] {
        let shown = text.split_once("(100.0%, likely").unwrap_or_else(|| panic!("{text}")).1;
        assert!(shown.contains("after round 12, from 0 of"), "{text}");
    }
    assert_eq!(report(home, "eval --dir a --tasks held-out")["accuracy"], 1.0);

    let asked = |options: &str| {
        let line = format!("generate --model model 7y --temperature 0 --max-tokens 4 --prove asked.proof{options}");
        printed(home, &line);
        report(home, &format!("audit asked.proof --model model --prompt 7y{options}"))
    };
    for (options, prompt) in [
        ("", format!("System:\n{SYSTEM}\nUser:\n7y\nAssistant:\n")),
        (" --system Other", "System:\nOther\nUser:\n7y\nAssistant:\n".to_owned()),
        (" --chat=false", "7y".to_owned()),
    ] {
        let audit = asked(options);
        assert!(audit["holds"] == true && audit["prompt"] == prompt, "{audit}");
    }
    printed(home, "export --dir a ollama --gguf");
    assert!(
        fs::read_to_string(home.join("ollama/Modelfile"))
            .unwrap()
            .contains("Sort ")
    );

    let greedy = |model: &str, options: &str| {
        report(
            home,
            &format!("generate --model {model} --temperature 0 --max-tokens 4 {options}"),
        )
    };
    assert_eq!(
        greedy("ollama/model.gguf", "907y")["text"],
        greedy("model", "907y")["text"]
    );
    let long = "7y".repeat(40);
    refused(home, &["generate", "--model=model", &long], 2, &["context has only 64"]);
    assert_eq!(greedy("model", &format!("{long} --chat=false"))["unread_tokens"], 16);

    let choices = |(question, answer)| json!({"question": question, "choices": ["yes", "no"], "answer": answer});
    write_lines(home, "choices.jsonl", (900..910).map(example).map(choices));
    let likelihoods = |options| {
        report(
            home,
            &format!("eval --model model --tasks choices.jsonl --logits{options}"),
        )
    };
    let [in_chat, plain, other] = ["", " --chat=false", " --system Other"].map(likelihoods);
    assert_ne!(other["log_likelihoods"], in_chat["log_likelihoods"]);
    assert_eq!(in_chat["accuracy"], 1.0);
    let of_right_choice = |report: &Value| report["log_likelihoods"][0][1].as_f64().unwrap();
    assert!(of_right_choice(&in_chat) > -0.5 && of_right_choice(&plain) < -2.0);

    scores_files(home);
    proves_scores(home);
}

#[test]
fn a_template_that_merges_the_system_message_and_asks_with_more_words_is_used_as_in_training() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let template = "{% for m in messages if m.role != 'system' %}<{{ m.role }}>\
        {{ messages[0].content ~ '\n\n' if loop.first and messages[0].role == 'system' }}{{ m.content }}{{ eos_token }}{% endfor %}\
        {% if add_generation_prompt %}<assistant><think></think>{% endif %}\n";
    fs::create_dir(home.join("words")).unwrap();
    for (name, text) in datasets::Vocabulary::bytes().for_conversations().files() {
        fs::write(home.join("words").join(name), text).unwrap();
    }
    fs::write(home.join("words/chat_template.jinja"), template).unwrap();
    let rows = (0..100)
        .map(example)
        .map(|(question, answer)| conversation(Some("Sort."), &question, answer));
    write_lines(home, "train.jsonl", rows);
    fs::write(home.join("run.toml"), format!("tokenizer = 'words'{RUN}")).unwrap();
    printed(home, "train run.toml --dir a --rounds 1 --threads 1 --device cpu");
    printed(home, "export --dir a model");
    printed(home, "eval --model model --file a/data");
    for model in ["--dir a", "--model model"] {
        printed(home, &format!("generate {model} 7y --max-tokens 1 --prove asked.proof"));
        let asked = report(home, &format!("audit asked.proof {model} --prompt 7y"));
        let prompt = asked["prompt"].as_str().unwrap();
        assert!(
            prompt.starts_with("<user>Sort.\n\n7y") && prompt.ends_with("<assistant>"),
            "{asked}"
        );
    }
}

#[test]
fn a_dataset_in_place_of_a_run_file_is_refused_unread() {
    let home = tempfile::tempdir().unwrap();
    refused(home.path(), &["plan", "/dev/zero"], 2, &["no run file"]);
}

fn scores_files(home: &Path) {
    let eval = "eval --model model --tasks test.jsonl";
    let found = report(home, &format!("{eval} --answers all.jsonl"));
    assert!(
        found["right"] == 9 && found["scorer"] == "exact" && found["cut"] == 0,
        "{found}"
    );
    let lines = fs::read_to_string(home.join("all.jsonl")).unwrap();
    let last: Value = serde_json::from_str(lines.lines().nth(9).unwrap()).unwrap();
    assert!(last["answer"] == "yes" && last["right"] == false, "{last}");
    let text = printed(home, &format!("{eval} --answers all.jsonl"));
    assert!(
        text.contains("9 of 10 right") && text.contains("question 10") && !text.contains('\x1b'),
        "{text}"
    );
    refused(
        home,
        &words(&format!("{eval} --answers train.jsonl")),
        2,
        &["not overwritten"],
    );

    let cut = report(home, &format!("{eval} --max-tokens 2 --limit 4"));
    assert!(cut["questions"] == 4 && cut["cut"] == 4 && cut["right"] == 2, "{cut}");
    assert_eq!(report(home, &format!("{eval} --max-tokens 1 --pattern ^."))["right"], 9);
    refused(home, &words(&format!("{eval} --pattern (")), 2, &["--pattern"]);
    refused(
        home,
        &words(&format!("{eval} --scorer json")),
        2,
        &["no expected answer"],
    );
    refused(
        home,
        &words("eval --model model --tasks choices.jsonl --limit 1"),
        2,
        &["have choices"],
    );

    let rows = [
        ("7y", "yes", 1),
        ("8x", "no", 0),
        ("9y", "", 1),
        (&"7y".repeat(40), "yes", 1),
    ];
    let rows = rows.map(|(question, answer, label)| json!({"question": question, "answer": answer, "label": label}));
    write_lines(
        home,
        "rows.jsonl",
        rows.into_iter().chain([json!({"text": "No question."})]),
    );
    let eval = "eval --model model --tasks rows.jsonl";
    refused(
        home,
        &words(&format!("{eval} --answers all.jsonl")),
        2,
        &["--label class"],
    );
    for (label, asked) in [("class", 2), ("verdict", 1)] {
        let found = report(home, &format!("{eval} --label {label}"));
        assert!(found["questions"] == asked && found["left_out"] == 5 - asked, "{found}");
    }
    let text = printed(home, &format!("{eval} --label class"));
    assert!(text.lines().next().unwrap().contains("3 left out (1 "), "{text}");

    let prose = |i| json!({"question": "Why", "answer": format!("a b c d e f {i} g h")});
    write_lines(home, "prose.jsonl", (0..5).map(prose));
    let found = report(home, "eval --model model --tasks prose.jsonl");
    assert!(found["accuracy"].is_null() && found["why"].is_string(), "{found}");
    assert_eq!(
        found["loss"],
        report(home, "eval --model model --file prose.jsonl")["loss"]
    );
}

fn proves_scores(home: &Path) {
    printed(
        home,
        "eval --model model --tasks test.jsonl --prove score.proof --device cpu",
    );
    let audit = |file: &str, options: &str| report(home, &format!("audit {file} --model model{options}"));
    let honest = audit("score.proof", " --tasks test.jsonl");
    assert!(honest["holds"] == true && honest["total"]["right"] == 9, "{honest}");

    let proof = Proof::decode(&fs::read(home.join("score.proof")).unwrap()).unwrap();
    let Statement::Score(score) = proof.statement else {
        panic!("{proof:?}");
    };
    let forge = |change: fn(&mut Score)| {
        let mut forged = score.clone();
        change(&mut forged);
        fs::write(
            home.join("forged"),
            encode(&proof.model, &Statement::Score(forged), None),
        )
        .unwrap();
    };
    let must_fail = |words: &str| {
        let found = audit("forged", " --tasks test.jsonl");
        assert!(
            found["holds"] == false && found["why"].as_str().unwrap().contains(words),
            "{found}"
        );
    };
    forge(|score| score.right = 10);
    must_fail("9 answers are right");
    forge(|score| (score.right, score.answers[9].expected) = (10, "yes".to_owned()));
    must_fail("question 10 differs");
    forge(|score| score.ends.push(u32::from(b'e')));
    must_fail("answer 2 does not end");
    forge(|score| score.answers[9].inference.answer[2] = u32::from(b't'));
    must_fail("did not write answer 10");
    // A sample finds that answer if it has that answer, and only then.
    for seed in 0..6 {
        let found = audit("forged", &format!(" --sample 5 --seed {seed}"));
        assert_eq!(
            found["holds"],
            !found["checked"].as_array().unwrap().contains(&json!(9))
        );
    }
}
