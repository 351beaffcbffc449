//! Multiple-choice questions, for `eval --tasks` and the audits of its proofs. Those in the layout of a published
//! benchmark get its prompt, and all others are asked as the model was trained. [`open_ended`] reads questions without choices.

mod benchmarks;
mod gsm8k;
mod layout;
pub mod open_ended;
pub mod plain;
pub mod sources;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use anyhow::Result;
use observer::output::usage;
use trainer::eval::MultipleChoice;

use self::benchmarks::{Asked, Benchmark, is_subject};
use self::plain::Record;
use crate::chat::{Chat, ChatArgs};
use crate::model::vocabulary::Vocabulary;

/// The questions of one file, as tokens.
pub struct Task {
    /// The benchmark whose prompts they have. The lengths of its choices count characters, not bytes.
    pub benchmark: Option<&'static str>,
    /// The parts of each question. There is one, unless each choice has a prompt of its own.
    pub questions: Vec<Vec<MultipleChoice>>,
    /// The number of questions that have lost their start, because they are longer than the model's context.
    pub shortened: usize,
    /// The fields of the file that the model does not see.
    unread: Vec<String>,
}

impl Task {
    /// Reads a file.
    ///
    /// # Errors
    /// A record is not a question, or its answer can be read in two ways (exit code 2).
    pub fn read(file: &Path, vocabulary: &Vocabulary, chat: &ChatArgs) -> Result<Self> {
        let records = records(file)?;
        let benchmark = benchmark_of(&records);
        let unread = Vec::from_iter(unread_fields(&records, benchmark).into_iter().map(str::to_owned));
        let Some(Benchmark { name, ask, .. }) = benchmark else {
            let questions = plain::tokenized(file, &records, vocabulary, chat.chat(vocabulary)?.as_ref())?
                .into_iter()
                .map(|whole| vec![whole])
                .collect();
            return Ok(Self {
                benchmark: None,
                shortened: 0,
                unread,
                questions,
            });
        };
        let chat = chat.chat_or(false, vocabulary)?;
        let question = |(place, record): &Record| {
            let asked = ask(record)
                .map_err(usage)
                .and_then(|asked| parts(&asked, vocabulary, chat.as_ref()));
            asked.map_err(|why| usage(format!("{}, {place}, read as {name}: {why}", file.display())))
        };
        Ok(Self {
            benchmark: Some(name),
            shortened: 0,
            unread,
            questions: records.iter().map(question).collect::<Result<_>>()?,
        })
    }

    /// Returns the task of `file` if the model sees all of its fields but the `ignored` ones.
    ///
    /// # Errors
    /// Another field may hold a passage on which the answers depend (exit code 2).
    pub fn ignoring(self, ignored: &[String], file: &Path) -> Result<Self> {
        let unread = self.unread.iter().filter(|name| !ignored.contains(name));
        let unread = Vec::from_iter(unread.take(20));
        if unread.is_empty() {
            return Ok(self);
        }
        Err(usage(format!(
            "{}: the model would not see the fields {unread:?}. If the answers depend on one, put its text into the question. Otherwise name them in --ignore-fields",
            file.display()
        )))
    }

    /// Gives each choice as much of the end of its question as fits into `context` tokens.
    pub fn within(mut self, context: Option<usize>) -> Self {
        let Some(context) = context else { return self };
        for parts in &mut self.questions {
            let is_long = |whole: &MultipleChoice| {
                whole
                    .choices
                    .iter()
                    .any(|choice| whole.question.len() + choice.0.len() > context + 1)
            };
            self.shortened += usize::from(parts.iter().any(is_long));
            for whole in std::mem::take(parts) {
                parts.extend(whole.choices.into_iter().map(|choice| {
                    let room = (context + 1).saturating_sub(choice.0.len()).max(1);
                    let question = whole.question[whole.question.len().saturating_sub(room)..].to_vec();
                    MultipleChoice {
                        question,
                        choices: vec![choice],
                        answer: whole.answer,
                    }
                }));
            }
        }
        self
    }

    /// Returns the most tokens of a question and a choice together.
    pub fn longest(&self) -> usize {
        let parts = self.questions.iter().flatten();
        let lengths = parts.flat_map(|part| {
            part.choices
                .iter()
                .map(|(choice, _)| part.question.len() + choice.len())
        });
        lengths.max().unwrap_or(0)
    }

    /// Returns the questions as a proof holds them.
    pub fn provable(self) -> Result<Vec<MultipleChoice>> {
        match self.questions.iter().all(|parts| parts.len() == 1) {
            true => Ok(self.questions.concat()),
            false => Err(usage(
                "--tasks: a proof cannot hold questions whose choices fill a gap; measure them without a proof",
            )),
        }
    }
}

fn records(file: &Path) -> Result<Vec<Record>> {
    let is_header = |names: &[&str]| match Benchmark::with_fields(names).next() {
        Some(_) => Ok(()),
        None => layout::is_header(names),
    };
    plain::records(file, is_header, |_| true).or_else(|error| {
        // Only a regular file can be read again. A column that no question needs may have an unreadable type.
        let again = || of_original_mmlu(file).or_else(|| plain::needed_records(file).ok());
        file.is_file().then(again).flatten().ok_or(error)
    })
}

/// Reads a file such as `anatomy_test.csv`, which has no header.
fn of_original_mmlu(file: &Path) -> Option<Vec<Record>> {
    let name = file.file_name()?.to_str()?.strip_suffix(".csv")?;
    let (subject, _) = name.rsplit_once('_').filter(|(subject, _)| is_subject(subject))?;
    let (rows, mut table) = (
        std::io::read_to_string(datasets::source::open_text(file).ok()?).ok()?,
        tempfile::NamedTempFile::with_suffix(".csv").ok()?,
    );
    write!(table, "question,A,B,C,D,answer\n{rows}").ok()?;
    let mut records = plain::needed_records(table.path()).ok()?;
    for (number, (place, record)) in (1..).zip(&mut records) {
        (*place, record["subject"]) = (format!("row {number}"), subject.into());
    }
    Some(records)
}

/// Plain questions may have a benchmark's fields by chance. They count as its questions only if all of them fit it.
fn benchmark_of(records: &[Record]) -> Option<&'static Benchmark> {
    let (_, first) = records.first()?;
    let names: Vec<&str> = first.as_object()?.keys().map(String::as_str).collect();
    let is_plain = layout::Question::of(first).is_ok();
    Benchmark::with_fields(&names).find(|one| !is_plain || records.iter().all(|(_, record)| (one.ask)(record).is_ok()))
}

fn unread_fields<'a>(records: &'a [Record], benchmark: Option<&Benchmark>) -> Vec<&'a str> {
    let mut unread = BTreeSet::new();
    for record in records.iter().filter_map(|(_, record)| record.as_object()) {
        let is_read = |name: &str| benchmark.map_or_else(|| layout::is_read(record, name), |one| one.has_field(name));
        let names = record.keys().map(String::as_str);
        unread.extend(names.filter(|name| !["", "id", "idx"].contains(name) && !is_read(name)));
    }
    unread.into_iter().collect()
}

/// Tokenizes a question as the harness does: a choice has the tokens that it adds to the number of the prompt's.
fn parts(asked: &Asked, vocabulary: &Vocabulary, chat: Option<&Chat>) -> Result<Vec<MultipleChoice>> {
    let texts = asked.choices.iter().chain(&asked.after_gap).chain([&asked.prompt]);
    if texts.map(String::len).sum::<usize>() > layout::MAX_BYTES {
        return Err(usage(format!(
            "expected a question of at most {} bytes",
            layout::MAX_BYTES
        )));
    }
    if let Some(chat) = chat {
        if asked.after_gap.is_some() {
            return Err(usage("a gap cannot be asked in a chat; leave out --chat and --system"));
        }
        let mut whole = plain::in_chat(chat, &asked.prompt, &asked.choices, asked.answer)?;
        for ((_, length), choice) in whole.choices.iter_mut().zip(&asked.choices) {
            *length = choice.chars().count();
        }
        return Ok(vec![whole]);
    }
    let part = |prompt: &str, choices: &[String]| {
        let question = vocabulary.encode(prompt.trim_end())?;
        let choice = |choice: &String| {
            let whole = vocabulary.encode(&format!("{prompt} {choice}"))?;
            Ok((
                whole.get(question.len()..).unwrap_or_default().to_vec(),
                choice.chars().count(),
            ))
        };
        Ok(MultipleChoice {
            choices: choices.iter().map(choice).collect::<Result<_>>()?,
            question,
            answer: asked.answer,
        })
    };
    let Some(rest) = &asked.after_gap else {
        return Ok(vec![part(&asked.prompt, &asked.choices)?]);
    };
    let filled = |choice| part(&format!("{}{choice}", asked.prompt), std::slice::from_ref(rest));
    asked.choices.iter().map(filled).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(name: &str, text: &str) -> Result<Task> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name), text).unwrap();
        Task::read(
            &dir.path().join(name),
            &Vocabulary::Known(datasets::Vocabulary::bytes()),
            &ChatArgs::default(),
        )
    }

    /// Returns the first question with its right choice. A bar shows where scoring begins.
    fn answered(task: &Task) -> String {
        let (parts, bytes) = (&task.questions[0], datasets::Vocabulary::bytes());
        let mut all = parts
            .iter()
            .flat_map(|part| part.choices.iter().map(move |(choice, _)| (&part.question, choice)));
        let (prompt, choice) = all.nth(parts[0].answer).unwrap();
        format!("{}|{}", bytes.decode(prompt), bytes.decode(choice))
    }

    #[test]
    fn each_benchmark_gets_its_prompt_and_a_users_own_questions_get_none() {
        let labelled = json!({"text": ["up", "down"], "label": ["1", "2"]});
        let mmlu = "The following are multiple choice questions (with answers) about world religions.\n\nWho?\nA. w\nB. x\nC. y\nD. z\nAnswer:| C";
        let of_subject =
            |subject| json!({"subject": subject, "question": "Who?", "choices": ["w", "x", "y", "z"], "answer": 2});
        for (record, expected) in [
            (
                json!({"activity_label": "Tea", "ctx_a": "[header] Brew [title] Boil.", "ctx_b": "then BOB", "endings": ["x", "pours [step] it"], "label": "1"}),
                "Tea: Brew. Boil. Then bob| pours it",
            ),
            (
                json!({"question": "Where?", "choices": labelled, "answerKey": "1"}),
                "Question: Where?\nAnswer:| up",
            ),
            (
                json!({"question_stem": "It falls ", "choices": labelled, "answerKey": "2"}),
                "It falls|  down",
            ),
            (
                json!({"goal": "Dry", "sol1": "rain", "sol2": "sun", "label": 1}),
                "Question: Dry\nAnswer:| sun",
            ),
            (
                json!({"sentence": "The _ barks.", "option1": "cat", "option2": "dog", "answer": "2"}),
                "The dog| barks.",
            ),
            (
                json!({"passage": "It is.", "question": "is it", "answer": true}),
                "It is.\nQuestion: is it?\nAnswer:| yes",
            ),
            (
                json!({"support": "", "question": "What?", "distractor1": "a", "distractor2": "b", "distractor3": "c", "correct_answer": "d"}),
                "\nQuestion: What?\nAnswer:| d",
            ),
            (of_subject("world_religions"), mmlu),
            (of_subject("letters"), "Who?| y"),
            (
                json!({"passage": "It is.", "question": "Who?", "choices": ["w", "x"], "answer": 1}),
                "Who?| x",
            ),
        ] {
            assert_eq!(answered(&read("a.jsonl", &record.to_string()).unwrap()), expected);
        }
        assert_eq!(
            answered(&read("world_religions_test.csv", "Who?,w,x,y,z,C\r\n").unwrap()),
            mmlu
        );
    }

    #[test]
    fn a_benchmark_counts_characters_and_needs_its_answers() {
        let task = read("a.csv", "Goal,SOL1,sol2,Label\nDrink,café,tea,0E+00\n").unwrap();
        assert!(read("a.csv", "goal,sol1,sol2,label\nTotal,,,1\n").is_err());
        assert_eq!(task.questions[0][0].choices[0].1, 4);
        assert_eq!(answered(&task.within(Some(8))), "er:| café");
        let error = read("a.csv", "goal,sol1,sol2,label\nDrink,café,tea,-1\n")
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains("line 2") && error.contains("validation split"),
            "{error}"
        );
    }

    #[test]
    fn fields_that_the_model_does_not_see_are_refused_unless_they_are_named() {
        let record =
            json!({"id": 1, "article": "a", "ctx": "b", "Question": "c", "options": ["d", "e"], "answer": "A"});
        let refusal = |ignored: &[&str]| {
            let ignored = Vec::from_iter(ignored.iter().map(|name| name.to_string()));
            let task = read("a.jsonl", &record.to_string()).unwrap();
            task.ignoring(&ignored, Path::new("a"))
                .err()
                .map(|error| error.to_string())
        };
        assert!(refusal(&[]).unwrap().contains(r#"["article", "ctx"]"#));
        assert!(refusal(&["ctx"]).unwrap().contains(r#"["article"]"#));
        assert_eq!(refusal(&["ctx", "article"]), None);
    }
}
