//! Compares the tokens of conversations with those of `transformers`, for every chat template that `trl` ships.

use std::collections::BTreeMap;
use std::process::Command;

use serde::Deserialize;

use super::{Input, Outcome, Preprocessor, tokens};
use crate::source::{Item, conversation};
use crate::{NO_LOSS, Vocabulary};

/// A line that `tests/templates.py` prints.
#[derive(Deserialize)]
struct Template {
    files: BTreeMap<String, String>,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    record: String,
    refused: Option<String>,
    #[serde(default)]
    ids: Vec<u32>,
    mask: Option<Vec<u8>>,
}

fn expected() -> String {
    let packages = tempfile::tempdir().unwrap();
    let python = |args: &[&str]| {
        let mut command = Command::new("python3");
        command
            .env("PYTHONPATH", packages.path())
            .env("PIP_TARGET", packages.path());
        let done = command.args(args).output().unwrap();
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        String::from_utf8(done.stdout).unwrap()
    };
    python(&["-m", "pip", "install", "transformers==5.27.1", "jinja2==3.1.6"]);
    python(&["-m", "pip", "install", "--no-deps", "trl==1.20.0"]);
    python(&[concat!(env!("CARGO_MANIFEST_DIR"), "/tests/templates.py")])
}

fn compare(case: &Case, vocabulary: &Vocabulary) -> Result<(), String> {
    let read = conversation::read(&serde_json::from_str(&case.record).unwrap(), None).unwrap()?;
    let outcome = Preprocessor::new(vocabulary, 1 << 20).preprocess(Input::Other(Item::Conversation(read)), 0);
    let document = match (outcome, &case.refused) {
        (Err(_), Some(_)) => return Ok(()),
        (Ok(_), Some(reason)) => return Err(format!("only transformers refuses: {reason}")),
        (Err(reason), None) => return Err(format!("only Murmur refuses: {reason}")),
        (Ok(Outcome::Ready(document)), None) => document,
        (Ok(_), None) => return Err("it is left out".to_owned()),
    };
    let (document, mut found) = tokens(vec![document], vocabulary).unwrap().remove(0);
    // Murmur adds an end token if the last answer has none.
    if found.len() == case.ids.len() + 1 && found.last() == vocabulary.ends().first() {
        found.pop();
    }
    let ids: Vec<u32> = found.iter().map(|id| id & !NO_LOSS).collect();
    let [text, expected] = [&ids, &case.ids].map(|ids| vocabulary.decode(ids));
    if ids != case.ids {
        return Err(format!("expected {expected:?}, found {text:?}"));
    }
    let learned = vocabulary.decode(&found.iter().copied().filter(|id| id & NO_LOSS == 0).collect::<Vec<_>>());
    if let Some(mask) = &case.mask {
        let mut each = found.iter().zip(mask).skip(1);
        let is_same = each.all(|(id, mask)| (id & NO_LOSS == 0) == (*mask == 1) || vocabulary.ends().contains(id));
        return is_same
            .then_some(())
            .ok_or(format!("another mask: it learns {learned:?}"));
    }
    let learns = |word| learned.matches(word).count() == text.matches(word).count();
    if learned.contains("GIVEN") || !learns("SAID") || !learns("Anse") || !learns("Hm.") {
        return Err(format!("it learns {learned:?} of {text:?}"));
    }
    let lacks = |word| text.matches(word).count() < case.record.matches(word).count();
    let is_whole = !(lacks("SAID") || lacks("GIVEN") || lacks("Anse") || lacks("Hm."));
    match is_whole == document.missing.is_empty() {
        true => Ok(()),
        false => Err(format!("it counts {:?} as missing in {text:?}", document.missing)),
    }
}

#[test]
#[ignore = "nightly, needs pypi"]
fn conversations_get_the_tokens_of_transformers_with_every_template_of_trl() {
    let (mut faults, mut cases, mut refused) = (Vec::new(), 0, 0);
    for line in expected().lines() {
        let template: Template = serde_json::from_str(line).unwrap();
        let vocabulary = Vocabulary::from_files(template.files).unwrap();
        for case in &template.cases {
            faults.extend(
                compare(case, &vocabulary)
                    .err()
                    .map(|fault| format!("{}: {fault}", case.name)),
            );
            cases += 1;
            refused += usize::from(case.refused.is_some());
        }
    }
    println!("{cases} cases, of which transformers refuses {refused}");
    assert!(cases - refused > 1000);
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
