//! What the user has marked as not to be learned is not learned.

use std::fs;

use datasets::Label;
use serde_json::{Value, json};

use super::{PLAIN, gives, options, refuses};

const CORRECTED: &str = "<user>Q»<assistant>A»<user>R»<assistant>⟦B»⟧";

/// Returns a conversation whose first answer has these fields.
fn with_first_answer(fields: &str) -> String {
    let rest = r#"{"role": "user", "content": "R"}, {"role": "assistant", "content": "B"}"#;
    format!(r#"[{{"role": "user", "content": "Q"}}, {{"role": "assistant", {fields}}}, {rest}]"#)
}

#[test]
fn a_marked_answer_is_only_read() {
    for (name, hides, learns) in [
        ("weight", "0.0", "1.0"),
        ("weight", r#""0""#, "null"),
        ("loss", "false", "true"),
        ("Train", r#""False""#, r#""True""#),
        ("step_loss_mask", "0", "1"),
        ("masked", "true", "false"),
        ("label", "false", r#""quality:4""#),
    ] {
        let with = |value| with_first_answer(&format!(r#""content": "A", "{name}": {value}"#));
        gives(PLAIN, &with(hides), CORRECTED, "");
        gives(PLAIN, &with(learns), &CORRECTED.replace("A»", "⟦A»⟧"), "");
    }
    gives(
        PLAIN,
        &with_first_answer(r#""content": [{"text": "A", "train": false}]"#),
        CORRECTED,
        "",
    );
    let question = r#"[{"role": "user", "content": "Q", "train": true}, {"role": "assistant", "content": "A"}]"#;
    let counted = "1 fields \"train\" that do not fit into their conversation";
    gives(PLAIN, question, "<user>Q»<assistant>⟦A»⟧", counted);
}

#[test]
fn a_mark_that_cannot_be_obeyed_is_refused_by_its_name() {
    for (fields, words) in [
        (r#""content": "A", "weight": 0.5"#, "\"weight\" is 0.5"),
        (r#""content": "A", "mask": true"#, "\"mask\" seems to mark"),
        (
            r#""content": "A", "train_detail": [{"end_offset": 1}]"#,
            "\"train_detail\" seems to mark",
        ),
        (
            r#""content": [{"text": "A", "loss": 0}, {"text": "B"}]"#,
            "\"loss\" marks only a part",
        ),
    ] {
        refuses(PLAIN, &with_first_answer(fields), words);
    }
    for (field, words) in [
        (r#""loss_mask": [0, 1]"#, "\"loss_mask\" is a list"),
        (r#""mask": "Assistant""#, "\"mask\" seems to mark"),
        (r#""label": 3"#, "--label class"),
        (r#""Label": "0""#, "--label class"),
        (r#""label": "bad""#, "--label verdict"),
    ] {
        refuses(
            PLAIN,
            &format!(r#"{{"prompt": "Q", "completion": "A", {field}}}"#),
            words,
        );
    }
    refuses(
        PLAIN,
        r#"{"input_ids": [1, 2], "loss_mask": [1.0, 0.0]}"#,
        "\"loss_mask\" marks tokens",
    );
}

#[test]
fn a_marked_row_is_left_out_unless_it_is_plain_text() {
    let dir = tempfile::tempdir().unwrap();
    let csv = "prompt,completion,kto_tag\nQ,bad,False\nQ,worse,0\nQ,good,True\n";
    let lines = r#"{"prompt": "Q", "completion": "bad", "label": false}
        {"prompt": "Q", "completion": "fine", "label": "math", "mask": "User"}
        {"text": "A review.", "label": 0}"#;
    let paths = [("a.csv", csv), ("b.jsonl", lines)].map(|(name, text)| {
        fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name)
    });
    let (manifest, report) = datasets::prepare(&paths, &dir.path().join("data"), &options(PLAIN, 32)).unwrap();
    let counts = [(2, "kto_tag"), (1, "label")];
    let counts = counts.map(|(count, name)| format!("{count} conversations that {name:?} marks as not to be learned"));
    assert_eq!((manifest.documents, report.skipped.to_string()), (3, counts.join(", ")));
}

#[test]
fn a_numeric_label_drops_rows_only_as_a_verdict_and_two_answers_are_no_conversation() {
    let dir = tempfile::tempdir().unwrap();
    let paths = [dir.path().join("a.csv")];
    fs::write(
        &paths[0],
        "chosen,rejected,prompt,completion,label\na,b,Q,no,0\nc,d,R,yes,1\n",
    )
    .unwrap();
    let prepare = |label: Option<Label>, column: &str| {
        let mut options = options(PLAIN, 32);
        options.skips_bad = label.is_none();
        (options.reading.label, options.reading.column) = (label, Some(column.to_owned()));
        let prepared = datasets::prepare(&paths, &dir.path().join(format!("{label:?}{column}")), &options);
        prepared
            .map(|(manifest, report)| (manifest.documents, report.skipped.total()))
            .map_err(|error| error.to_string())
    };
    assert_eq!(prepare(Some(Label::Class), "prompt,completion"), Ok((2, 0)));
    assert_eq!(prepare(Some(Label::Verdict), "prompt,completion"), Ok((1, 1)));
    assert_eq!(prepare(None, "prompt,label"), Ok((2, 0)));
    assert!(
        prepare(None, "prompt,completion")
            .unwrap_err()
            .contains("--label class")
    );
    assert!(
        prepare(Some(Label::Class), "chosen,rejected")
            .unwrap_err()
            .contains("two answers")
    );
}

#[test]
fn the_chosen_answer_is_learned() {
    let says = |role: &str, text: &str| json!({"role": role, "content": text});
    let asked = [says("user", "Q"), says("assistant", "A"), says("user", "R")];
    let answered = |text| Value::from_iter(asked.iter().cloned().chain([says("assistant", text)]));
    for record in [
        json!({"messages": asked, "chosen": says("assistant", "B"), "rejected": says("assistant", "C")}),
        json!({"messages": asked, "chosen": [says("assistant", "B")]}),
        json!({"messages": answered("C"), "chosen": "B", "rejected": "0"}),
        json!({"messages": asked, "response": "B"}),
    ] {
        gives(PLAIN, &record.to_string(), CORRECTED, "");
    }
    let whole = json!({"messages": answered("C"), "chosen": answered("B")});
    gives(PLAIN, &whole.to_string(), &CORRECTED.replace("A»", "⟦A»⟧"), "");
    refuses(
        PLAIN,
        &json!({"messages": answered("C"), "chosen": false}).to_string(),
        "\"chosen\" marks",
    );
}
