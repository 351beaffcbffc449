//! Files of multiple-choice questions, for `eval --tasks` and the audits of its proofs.
//!
//! Each line is a JSON object: `{"question": "…", "choices": ["…", "…"], "answer": 0}`. The answer is a number from 0,
//! a letter from A, or the text of a choice. Files of the benchmark ARC, whose choices have labels, need no conversion.
//! The model reads each choice after the question and a space, as lm-evaluation-harness does.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use anyhow::Result;
use coordinatorless::types::Hash;
use observer::output::usage;
use serde::Deserialize;
use serde_json::Value;
use trainer::eval::MultipleChoice;

use crate::vocabulary::Vocabulary;

/// Maximum length of a line in bytes.
const MAX_LINE: u64 = 1 << 20;
/// Maximum number of questions in a file.
const MAX_QUESTIONS: usize = 1_000_000;

#[derive(Debug, PartialEq, Deserialize)]
struct Question {
    question: String,
    choices: Vec<String>,
    answer: Value,
}

/// A question of the benchmark ARC: as its authors publish it, or with the choices beside the question, as on Hugging
/// Face.
#[derive(Deserialize)]
#[serde(untagged)]
enum ArcQuestion {
    Published {
        question: Stem,
        #[serde(rename = "answerKey")]
        answer: String,
    },
    Columns {
        question: String,
        choices: Columns,
        #[serde(rename = "answerKey")]
        answer: String,
    },
}

#[derive(Deserialize)]
struct Stem {
    stem: String,
    choices: Vec<Labelled>,
}

#[derive(Deserialize)]
struct Labelled {
    text: String,
    label: String,
}

#[derive(Deserialize)]
struct Columns {
    text: Vec<String>,
    label: Vec<String>,
}

impl From<ArcQuestion> for Question {
    fn from(arc: ArcQuestion) -> Self {
        let (question, choices, labels, answer) = match arc {
            ArcQuestion::Published { question, answer } => {
                let (texts, labels) = question.choices.into_iter().map(|one| (one.text, one.label)).unzip();
                (question.stem, texts, labels, answer)
            }
            ArcQuestion::Columns {
                question,
                choices,
                answer,
            } => (question, choices.text, choices.label, answer),
        };
        let place = labels.iter().position(|label: &String| *label == answer);
        Self {
            question,
            choices,
            answer: place.map_or(Value::String(answer), Value::from),
        }
    }
}

/// Returns the hash of a file of questions, which identifies it in proofs.
///
/// # Errors
/// The file cannot be read (exit code 2).
pub fn hash_of(file: &Path) -> Result<Hash> {
    let mut hasher = blake3::Hasher::new();
    let hashed = hasher.update_mmap(file);
    hashed.map_err(|error| usage(format!("cannot read {}: {error}", file.display())))?;
    Ok(Hash(*hasher.finalize().as_bytes()))
}

/// Reads a file of questions as tokens.
///
/// # Errors
/// A line is not a question (exit code 2).
pub fn read(file: &Path, vocabulary: &Vocabulary) -> Result<Vec<MultipleChoice>> {
    read_with(file, |question, wrong| item(question, vocabulary, &wrong))
}

/// Reads a file of questions as the release of protocol 8 did, for its proofs: a question keeps all its tokens, even if
/// they change with the choice that follows.
///
/// # Errors
/// See [`read`].
pub fn read_as_protocol_8(file: &Path, vocabulary: &Vocabulary) -> Result<Vec<MultipleChoice>> {
    read_with(file, |question, wrong| {
        let before = vocabulary.encode(&question.question)?;
        let choice = |choice: &String| {
            let whole = vocabulary.encode(&format!("{} {choice}", question.question))?;
            Ok((whole.get(before.len()..).unwrap_or_default().to_vec(), choice.len()))
        };
        Ok(MultipleChoice {
            choices: question.choices.iter().map(choice).collect::<Result<_>>()?,
            question: before,
            answer: answer(question).map_err(wrong)?,
        })
    })
}

/// `item` tokenizes a question. Its second argument makes an error that names the line.
fn read_with(
    file: &Path,
    item: impl Fn(&Question, &dyn Fn(String) -> anyhow::Error) -> Result<MultipleChoice>,
) -> Result<Vec<MultipleChoice>> {
    let opened = File::open(file).map_err(|error| usage(format!("cannot open {}: {error}", file.display())))?;
    let mut reader = BufReader::new(opened);
    let mut items = Vec::new();
    for number in 1.. {
        let mut line = Vec::new();
        let length = reader.by_ref().take(MAX_LINE + 1).read_until(b'\n', &mut line)?;
        let wrong = |what: String| usage(format!("{}: line {number}: {what}", file.display()));
        if length == 0 {
            break;
        }
        if length as u64 > MAX_LINE || items.len() >= MAX_QUESTIONS {
            return Err(wrong(format!(
                "expected lines of at most {MAX_LINE} bytes, at most {MAX_QUESTIONS} of them"
            )));
        }
        if line.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        let arc = || serde_json::from_slice::<ArcQuestion>(&line).map(Question::from);
        let question: Question = serde_json::from_slice(&line).or_else(|error| arc().map_err(|_| error)).map_err(|error| {
            wrong(format!(
                r#"expected a question such as {{"question": "1 + 1 =", "choices": ["2", "3"], "answer": 0}}: {error}"#
            ))
        })?;
        items.push(item(&question, &wrong)?);
    }
    if items.is_empty() {
        return Err(usage(format!(
            "{}: expected at least one question, found none",
            file.display()
        )));
    }
    Ok(items)
}

fn item(
    question: &Question,
    vocabulary: &Vocabulary,
    wrong: &impl Fn(String) -> anyhow::Error,
) -> Result<MultipleChoice> {
    let answer = answer(question).map_err(wrong)?;
    // Question and choice are tokenized together, because a token can span the border between them. The tokens with
    // which all choices begin count as the question.
    let mut before = vocabulary.encode(&question.question)?;
    let whole = |choice: &String| vocabulary.encode(&format!("{} {choice}", question.question));
    let wholes: Vec<Vec<u32>> = question.choices.iter().map(whole).collect::<Result<_>>()?;
    for whole in &wholes {
        let same = before.iter().zip(whole).take_while(|(one, other)| one == other).count();
        before.truncate(same.min(whole.len().saturating_sub(1)));
    }
    if before.is_empty() {
        return Err(wrong(
            "the question is too short: its tokens change with the choices".to_owned(),
        ));
    }
    let choice = |(whole, choice): (&Vec<u32>, &String)| (whole[before.len()..].to_vec(), choice.len());
    Ok(MultipleChoice {
        choices: wholes.iter().zip(&question.choices).map(choice).collect(),
        question: before,
        answer,
    })
}

/// Returns the index of the right choice.
fn answer(question: &Question) -> Result<usize, String> {
    let count = question.choices.len();
    if count < 2 {
        return Err(format!("expected at least 2 choices, found {count}"));
    }
    let place = match &question.answer {
        Value::Number(number) => number.as_u64().and_then(|number| usize::try_from(number).ok()),
        Value::String(text) => {
            question
                .choices
                .iter()
                .position(|choice| choice == text)
                .or_else(|| match text.as_bytes() {
                    [letter @ b'A'..=b'Z'] => Some(usize::from(letter - b'A')),
                    _ => None,
                })
        }
        _ => None,
    };
    let expected = "expected the answer as a number from 0, a letter from A, or the text of a choice";
    place
        .filter(|place| *place < count)
        .ok_or_else(|| format!("{expected}, among {count}; found {}", question.answer))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn question(answer: Value) -> Question {
        Question {
            question: "Two and two are".to_owned(),
            choices: vec!["three".to_owned(), "four".to_owned()],
            answer,
        }
    }

    #[test]
    fn an_answer_is_a_number_a_letter_or_the_text() {
        for right in [json!(1), json!("B"), json!("four")] {
            assert_eq!(answer(&question(right)), Ok(1));
        }
        for wrong in [json!(2), json!(-1), json!("C"), json!("five"), json!(null), json!(1.5)] {
            let message = answer(&question(wrong.clone())).unwrap_err();
            assert!(
                message.contains("among 2") && message.contains(&wrong.to_string()),
                "{message}"
            );
        }
    }

    #[test]
    fn questions_of_arc_are_read_as_published_and_as_on_hugging_face() {
        let published = json!({
            "id": "1", "answerKey": "2",
            "question": {"stem": "What falls?", "choices": [{"text": "smoke", "label": "1"}, {"text": "a stone", "label": "2"}]},
        });
        let columns = json!({
            "question": "What falls?", "choices": {"text": ["smoke", "a stone"], "label": ["1", "2"]}, "answerKey": "2",
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{published}\n{columns}\n")).unwrap();
        let read = read(file.path(), &Vocabulary::Known(datasets::Vocabulary::bytes())).unwrap();
        assert_eq!(read[0], read[1]);
        assert_eq!((read[0].answer, read[0].choices[1].1), (1, "a stone".len()));
    }

    #[test]
    fn a_choice_is_what_comes_after_the_question() {
        let wrong = |what: String| usage(what);
        let bytes = item(
            &question(json!(1)),
            &Vocabulary::Known(datasets::Vocabulary::bytes()),
            &wrong,
        )
        .unwrap();
        assert_eq!(bytes.question, b"Two and two are".map(u32::from));
        assert_eq!(bytes.choices[1], (b" four".map(u32::from).to_vec(), 4));
        let gpt2 = item(
            &question(json!("A")),
            &Vocabulary::Known(datasets::Vocabulary::named("gpt2").unwrap()),
            &wrong,
        )
        .unwrap();
        assert_eq!((gpt2.choices[1].0.len(), gpt2.answer), (1, 0));
    }
}
