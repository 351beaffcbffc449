//! Questions that are asked as they are written.
//!
//! Each record is a question: `{"question": "…", "choices": ["…", "…"], "answer": 0}`, in JSON, a table, Parquet or Arrow;
//! see [`layout`]. The model reads each choice after the question and a space, as lm-evaluation-harness does.
//! In a chat, each choice is an answer to the question.

use std::path::Path;

use anyhow::Result;
use observer::output::usage;
use serde_json::Value;
use trainer::eval::MultipleChoice;

use super::layout::{self, Answers, Question};
use crate::chat::Chat;
use crate::model::vocabulary::Vocabulary;

/// Maximum number of questions in a file.
const MAX_QUESTIONS: usize = 1_000_000;

/// Reads a file of questions as tokens. The release of protocol 16 read those of benchmarks in this way, too.
///
/// # Errors
/// A record is not a question, or its answer can be read in two ways (exit code 2).
pub fn read(file: &Path, vocabulary: &Vocabulary) -> Result<Vec<MultipleChoice>> {
    tokenized(file, &needed_records(file)?, vocabulary, None)
}

/// Turns the records of a file into tokens.
pub(super) fn tokenized(
    file: &Path,
    records: &[Record],
    vocabulary: &Vocabulary,
    chat: Option<&Chat>,
) -> Result<Vec<MultipleChoice>> {
    read_with(file, records, Answers::of, |question, answer, wrong| match chat {
        Some(chat) => {
            in_chat(chat, &question.question, &question.choices, answer).map_err(|error| wrong(error.to_string()))
        }
        None => item(question, answer, vocabulary, &wrong),
    })
}

/// Reads a file of questions as the release of protocol 15 did, for its proofs: an answer that is the text of a choice
/// means that choice, whatever the other answers are.
///
/// # Errors
/// See [`read`].
pub fn read_as_protocol_15(file: &Path, vocabulary: &Vocabulary) -> Result<Vec<MultipleChoice>> {
    read_with(
        file,
        &needed_records(file)?,
        |_| Answers::TextFirst,
        |question, answer, wrong| item(question, answer, vocabulary, &wrong),
    )
}

/// Reads a file of questions as the release of protocol 8 did, for its proofs: also, a question keeps all its tokens,
/// even if they change with the choice that follows.
///
/// # Errors
/// See [`read`].
pub fn read_as_protocol_8(file: &Path, vocabulary: &Vocabulary) -> Result<Vec<MultipleChoice>> {
    let item = |question: &Question, answer, _: Wrong<'_>| {
        let before = vocabulary.encode(&question.question)?;
        let choice = |choice: &String| {
            let whole = vocabulary.encode(&format!("{} {choice}", question.question))?;
            Ok((whole.get(before.len()..).unwrap_or_default().to_vec(), choice.len()))
        };
        Ok(MultipleChoice {
            choices: question.choices.iter().map(choice).collect::<Result<_>>()?,
            question: before,
            answer,
        })
    };
    read_with(file, &needed_records(file)?, |_| Answers::TextFirst, item)
}

/// The place of a question in its file, and its fields.
pub(super) type Record = (String, Value);

pub(super) fn needed_records(file: &Path) -> Result<Vec<Record>> {
    records(file, layout::is_header, layout::is_needed)
}

/// Returns at least one record; see [`datasets::source::read_records`].
pub(super) fn records(
    file: &Path,
    is_header: fn(&[&str]) -> Result<(), String>,
    is_needed: fn(&str) -> bool,
) -> Result<Vec<Record>> {
    let all = datasets::source::read_records(file, is_header, is_needed).map_err(usage)?;
    let all: Vec<Record> = all.take(MAX_QUESTIONS + 1).collect::<Result<_, _>>().map_err(usage)?;
    match all.len() {
        0 => Err(usage(format!(
            "{}: expected at least one question, found none",
            file.display()
        ))),
        1..=MAX_QUESTIONS => Ok(all),
        _ => Err(usage(format!(
            "{}: expected at most {MAX_QUESTIONS} questions",
            file.display()
        ))),
    }
}

/// Makes an error that names the place of a question.
type Wrong<'a> = &'a dyn Fn(String) -> anyhow::Error;

/// `answers` decides how the answers are read. `item` tokenizes a question, given the index of its right choice.
fn read_with(
    file: &Path,
    records: &[Record],
    answers: fn(&[Question]) -> Answers,
    item: impl Fn(&Question, usize, Wrong<'_>) -> Result<MultipleChoice>,
) -> Result<Vec<MultipleChoice>> {
    let wrong = |place: &str, what: String| usage(format!("{}, {place}: {what}", file.display()));
    let question = |(place, record): &Record| Question::of(record).map_err(|what| wrong(place, what));
    let questions: Vec<Question> = records.iter().map(question).collect::<Result<_>>()?;
    let answers = answers(&questions);
    let one = |(place, question): (&String, &Question)| {
        let wrong = |what| wrong(place, what);
        item(question, answers.right(question).map_err(wrong)?, &wrong)
    };
    records
        .iter()
        .map(|(place, _)| place)
        .zip(&questions)
        .map(one)
        .collect()
}

fn item(
    question: &Question,
    answer: usize,
    vocabulary: &Vocabulary,
    wrong: &impl Fn(String) -> anyhow::Error,
) -> Result<MultipleChoice> {
    let whole = |choice: &String| vocabulary.encode(&format!("{} {choice}", question.question));
    let wholes: Vec<Vec<u32>> = question.choices.iter().map(whole).collect::<Result<_>>()?;
    split(
        vocabulary.encode(&question.question)?,
        &wholes,
        &question.choices,
        answer,
    )
    .map_err(wrong)
}

/// Tokenizes a question as a user's message, and each choice as the answer to it.
pub(super) fn in_chat(chat: &Chat, question: &str, choices: &[String], answer: usize) -> Result<MultipleChoice> {
    let each = choices.iter().map(|choice| chat.answered(question, choice));
    let (wholes, mut openings): (Vec<_>, Vec<_>) = each.collect::<Result<_>>()?;
    split(openings.pop().unwrap_or_default(), &wholes, choices, answer).map_err(usage)
}

/// Takes the tokens of a question alone, and those of the question with each choice, because a token can span the border
/// between them. The tokens with which all of these begin count as the question.
fn split(
    mut before: Vec<u32>,
    wholes: &[Vec<u32>],
    choices: &[String],
    answer: usize,
) -> Result<MultipleChoice, String> {
    for whole in wholes {
        let same = before.iter().zip(whole).take_while(|(one, other)| one == other).count();
        before.truncate(same.min(whole.len().saturating_sub(1)));
    }
    if before.is_empty() {
        return Err("the question is too short: its tokens change with the choices".to_owned());
    }
    let choice = |(whole, choice): (&Vec<u32>, &String)| (whole[before.len()..].to_vec(), choice.len());
    Ok(MultipleChoice {
        choices: wholes.iter().zip(choices).map(choice).collect(),
        question: before,
        answer,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn question(answer: Value) -> Question {
        Question::of(&json!({"question": "Two and two are", "choices": ["three", "four"], "answer": answer})).unwrap()
    }

    type Read = fn(&Path, &Vocabulary) -> Result<Vec<MultipleChoice>>;

    fn read_text(read: Read, name: &str, text: &str) -> Result<Vec<MultipleChoice>> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name), text).unwrap();
        read(
            &dir.path().join(name),
            &Vocabulary::Known(datasets::Vocabulary::bytes()),
        )
    }

    #[test]
    fn an_answer_is_a_number_a_letter_or_the_text() {
        for right in json!([1, 1.0, "1", "B", "b", "(B)", "four", " four "])
            .as_array()
            .unwrap()
        {
            assert_eq!(Answers::Mixed.right(&question(right.clone())), Ok(1), "{right}");
        }
        for wrong in [json!(2), json!(-1), json!("C"), json!("five"), json!(null), json!(1.5)] {
            let message = Answers::Mixed.right(&question(wrong.clone())).unwrap_err();
            assert!(
                message.contains("among 2") && message.contains(&wrong.to_string()),
                "{message}"
            );
        }
    }

    #[test]
    fn the_other_answers_of_a_file_show_whether_a_letter_is_a_letter() {
        let line =
            |choices: [&str; 3], answer: &str| json!({"question": "It is", "choices": choices, "answer": answer});
        let answers = |read: Read, first: &str| {
            let text = format!("{}\n{}", line(["x", "y", "z"], first), line(["O", "AB", "A"], "A"));
            read_text(read, "a.jsonl", &text).map(|items| items[1].answer)
        };
        assert_eq!(answers(read, "A").unwrap(), 0);
        assert_eq!(answers(read, "y").unwrap(), 2);
        assert_eq!(answers(read_as_protocol_15, "A").unwrap(), 2);
        let error = answers(read, "1").unwrap_err().to_string();
        assert!(error.contains("line 2") && error.contains("two ways"), "{error}");
    }

    #[test]
    fn usual_layouts_and_formats_give_the_same_question() {
        let plain = r#"{"question": "2 + 2 =", "choices": ["3", "4"], "answer": 1}"#;
        let expected = read_text(read, "a.jsonl", plain).unwrap();
        for (name, text) in [
            ("a.json", &*format!("\u{feff}[\r\n{plain}\r\n]")),
            ("a.json", &*format!(r#"{{"questions": [{plain}]}}"#)),
            ("a.txt", r#"{"Question": "2 + 2 =", "options": [3, 4], "answer": 4}"#),
            ("a.jsonl", r#"{"ctx": "2 + 2 =", "endings": ["3", "4"], "label": "1"}"#),
            (
                "a.jsonl",
                r#"{"question": "2 + 2 =", "options": {"A": "3", "B": "4"}, "answer": "B"}"#,
            ),
            ("a.csv", "Sums;;;;\nQuestion;A;B;C;Answer\n2 + 2 =;3;4;;b\n"),
            ("a.tsv", "question\toption_1\toption_2\tanswer\n2 + 2 =\t3\t4\t2\n"),
            ("a.tsv", "question\tchoices\tanswer\n2 + 2 =\t[\"3\", \"4\"]\t1\n"),
        ] {
            assert_eq!(read_text(read, name, text).unwrap(), expected, "{text}");
        }
        let error = read_text(read, "a.csv", "2 + 2 =,3,4,B\n").unwrap_err().to_string();
        assert!(
            error.contains("line 1") && error.contains("expected a question"),
            "{error}"
        );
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
            1,
            &Vocabulary::Known(datasets::Vocabulary::bytes()),
            &wrong,
        )
        .unwrap();
        assert_eq!(bytes.question, b"Two and two are".map(u32::from));
        assert_eq!(bytes.choices[1], (b" four".map(u32::from).to_vec(), 4));
        let gpt2 = item(
            &question(json!("A")),
            0,
            &Vocabulary::Known(datasets::Vocabulary::named("gpt2").unwrap()),
            &wrong,
        )
        .unwrap();
        assert_eq!((gpt2.choices[1].0.len(), gpt2.answer), (1, 0));
    }
}
