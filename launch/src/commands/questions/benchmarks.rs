//! Published benchmarks: where they are, and how lm-evaluation-harness 0.4.13 asks their questions without examples.

use serde_json::{Value, json};

use super::layout::{self, Answers, Question, is_among};

/// The harness's name of each benchmark, and the file on the Hub that has the split which it scores.
pub const FILES: [(&str, &str); 9] = [
    ("hellaswag", "Rowan/hellaswag/data/validation-00000-of-00001.parquet"),
    ("arc_easy", "allenai/ai2_arc/ARC-Easy/test-00000-of-00001.parquet"),
    (
        "arc_challenge",
        "allenai/ai2_arc/ARC-Challenge/test-00000-of-00001.parquet",
    ),
    ("piqa", "baber/piqa/piqa_validation.parquet"),
    (
        "winogrande",
        "allenai/winogrande/winogrande_xl/validation-00000-of-00001.parquet",
    ),
    ("openbookqa", "allenai/openbookqa/main/test-00000-of-00001.parquet"),
    ("boolq", "aps/super_glue/boolq/validation-00000-of-00001.parquet"),
    ("sciq", "allenai/sciq/data/test-00000-of-00001.parquet"),
    ("mmlu", "cais/mmlu/all/test-00000-of-00001.parquet"),
];

/// Only these subjects tell MMLU from a user's own questions, which have the same fields.
const SUBJECTS: &str = "\
    abstract_algebra anatomy astronomy business_ethics clinical_knowledge college_biology college_chemistry \
    college_computer_science college_mathematics college_medicine college_physics computer_security \
    conceptual_physics econometrics electrical_engineering elementary_mathematics formal_logic global_facts \
    high_school_biology high_school_chemistry high_school_computer_science high_school_european_history \
    high_school_geography high_school_government_and_politics high_school_macroeconomics high_school_mathematics \
    high_school_microeconomics high_school_physics high_school_psychology high_school_statistics \
    high_school_us_history high_school_world_history human_aging human_sexuality international_law jurisprudence \
    logical_fallacies machine_learning management marketing medical_genetics miscellaneous moral_disputes \
    moral_scenarios nutrition philosophy prehistory professional_accounting professional_law professional_medicine \
    professional_psychology public_relations security_studies sociology us_foreign_policy virology world_religions";

pub struct Benchmark {
    pub name: &'static str,
    /// The fields by which its records are recognized.
    marks: &'static str,
    /// Its other fields.
    others: &'static str,
    pub ask: fn(&Value) -> Result<Asked, String>,
}

static ALL: [Benchmark; 8] = [
    Benchmark::new(
        "HellaSwag",
        "activity_label ctx_a ctx_b endings",
        "label ctx ind source_id split split_type",
        hellaswag,
    ),
    Benchmark::new("OpenBookQA", "question_stem choices answerKey", "", openbookqa),
    Benchmark::new("ARC", "question answerKey", "choices", arc),
    Benchmark::new("PIQA", "goal sol1 sol2", "label", piqa),
    Benchmark::new("WinoGrande", "sentence option1 option2", "answer qID", winogrande),
    Benchmark::new("BoolQ", "passage question", "label answer title", boolq),
    Benchmark::new(
        "SciQ",
        "support question distractor1 distractor2 distractor3 correct_answer",
        "",
        sciq,
    ),
    Benchmark::new("MMLU", "subject question answer", "choices A B C D", mmlu),
];

/// A question with its prompt.
#[derive(Debug)]
pub struct Asked {
    pub prompt: String,
    pub choices: Vec<String>,
    pub answer: usize,
    /// If the choices fill a gap, the text after it. Its likelihood counts in place of theirs.
    pub after_gap: Option<String>,
}

impl Benchmark {
    const fn new(
        name: &'static str,
        marks: &'static str,
        others: &'static str,
        ask: fn(&Value) -> Result<Asked, String>,
    ) -> Self {
        Self {
            name,
            marks,
            others,
            ask,
        }
    }

    /// Returns the benchmarks whose records have these fields.
    pub fn with_fields(names: &[&str]) -> impl Iterator<Item = &'static Self> {
        ALL.iter().filter(|one| {
            one.marks
                .split(' ')
                .all(|mark| names.iter().any(|name| is_among(name, &[mark])))
        })
    }

    pub fn has_field(&self, name: &str) -> bool {
        self.marks
            .split(' ')
            .chain(self.others.split(' '))
            .any(|own| is_among(name, &[own]))
    }
}

pub fn is_subject(name: &str) -> bool {
    SUBJECTS.split(' ').any(|subject| subject == name)
}

fn cell<'a>(record: &'a Value, names: &[&str]) -> &'a Value {
    record
        .as_object()
        .and_then(|record| layout::field(record, names))
        .unwrap_or(&Value::Null)
}

fn text(record: &Value, field: &str) -> Result<String, String> {
    layout::text(cell(record, &[field])).ok_or_else(|| format!("expected a text in the field {field}"))
}

fn texts(record: &Value, fields: &[&str]) -> Result<Vec<String>, String> {
    fields.iter().map(|field| text(record, field)).collect()
}

/// Reads which choice an answer means. Each of `names` has the usual names of one choice.
fn index(answer: &Value, names: &[&str]) -> Result<usize, String> {
    let written = layout::text(answer).unwrap_or_default().to_lowercase();
    let written = written.trim();
    let written = written
        .parse::<f64>()
        .map_or(written.to_owned(), |number| number.to_string());
    let found = names
        .iter()
        .position(|names| names.split('/').any(|name| name == written));
    found.ok_or_else(|| format!(
        "expected one of {} as the answer, found {answer}; a test split often has no answers, so take the validation split",
        names.join(", ")
    ))
}

fn asked(prompt: String, choices: Vec<String>, answer: usize) -> Result<Asked, String> {
    if choices.iter().all(|choice| choice.trim().is_empty()) {
        return Err("all choices are empty; remove this row if it is no question".to_owned());
    }
    match answer < choices.len() {
        true => Ok(Asked {
            prompt,
            choices,
            answer,
            after_gap: None,
        }),
        false => Err(format!("the answer is choice {} of {}", answer + 1, choices.len())),
    }
}

fn framed(question: &str) -> String {
    format!("Question: {question}\nAnswer:")
}

fn hellaswag(record: &Value) -> Result<Asked, String> {
    let (topic, first, second) = (
        text(record, "activity_label")?,
        text(record, "ctx_a")?,
        text(record, "ctx_b")?,
    );
    let (initial, rest) = second.split_at(second.ceil_char_boundary(1));
    let prompt = format!("{topic}: {first} {}{}", initial.to_uppercase(), rest.to_lowercase());
    let plain = Question::of(&json!({"question": prompt, "choices": cell(record, &["endings"]), "answer": 0}))?;
    let endings = plain.choices.iter().map(|ending| without_tags(ending)).collect();
    asked(
        without_tags(&prompt),
        endings,
        index(cell(record, &["label"]), &["0", "1", "2", "3"])?,
    )
}

/// Removes the tags of wikiHow's articles, such as `[step]`.
fn without_tags(text: &str) -> String {
    let mut kept = String::new();
    for mut line in text.trim().replace(" [title]", ". ").split_inclusive('\n') {
        while let Some((before, tag)) = line.split_once('[')
            && let Some((_, after)) = tag.split_once(']')
        {
            kept += before;
            line = after;
        }
        kept += line;
    }
    kept.replace("  ", " ")
}

fn openbookqa(record: &Value) -> Result<Asked, String> {
    let plain = json!({"question": cell(record, &["question_stem"]), "choices": cell(record, &["choices"]), "answer": cell(record, &["answerKey"])});
    let plain = Question::of(&plain)?;
    let answer = Answers::Mixed.right(&plain)?;
    asked(plain.question, plain.choices, answer)
}

fn arc(record: &Value) -> Result<Asked, String> {
    let plain = Question::of(record)?;
    let answer = Answers::Mixed.right(&plain)?;
    asked(framed(&plain.question), plain.choices, answer)
}

fn piqa(record: &Value) -> Result<Asked, String> {
    let answer = index(cell(record, &["label"]), &["0", "1"])?;
    asked(
        framed(&text(record, "goal")?),
        texts(record, &["sol1", "sol2"])?,
        answer,
    )
}

fn winogrande(record: &Value) -> Result<Asked, String> {
    let sentence = text(record, "sentence")?;
    let (before, after) = sentence
        .split_once('_')
        .ok_or("expected a gap, written as _, in the sentence")?;
    Ok(Asked {
        prompt: before.to_owned(),
        choices: texts(record, &["option1", "option2"])?,
        answer: index(cell(record, &["answer"]), &["1", "2"])?,
        after_gap: Some(after.trim().to_owned()),
    })
}

fn boolq(record: &Value) -> Result<Asked, String> {
    if Question::of(record).is_ok() {
        return Err("expected a question for yes or no, without choices".to_owned());
    }
    let answer = index(cell(record, &["label", "answer"]), &["0/false/no", "1/true/yes"])?;
    let prompt = format!(
        "{}\n{}",
        text(record, "passage")?,
        framed(&(text(record, "question")? + "?"))
    );
    asked(prompt, vec!["no".to_owned(), "yes".to_owned()], answer)
}

fn sciq(record: &Value) -> Result<Asked, String> {
    let support = text(record, "support").unwrap_or_default();
    let prompt = format!("{}\n{}", support.trim_start(), framed(&text(record, "question")?));
    asked(
        prompt,
        texts(record, &["distractor1", "distractor2", "distractor3", "correct_answer"])?,
        3,
    )
}

fn mmlu(record: &Value) -> Result<Asked, String> {
    let (subject, plain) = (text(record, "subject")?, Question::of(record)?);
    let ([a, b, c, d], true) = (&plain.choices[..], is_subject(&subject)) else {
        return Err("expected four choices, and a subject of MMLU".to_owned());
    };
    let prompt = format!(
        "The following are multiple choice questions (with answers) about {}.\n\n{}\nA. {a}\nB. {b}\nC. {c}\nD. {d}\nAnswer:",
        subject.replace('_', " "),
        plain.question.trim()
    );
    let answer = index(cell(record, &["answer"]), &["0/a", "1/b", "2/c", "3/d"])?;
    if cell(record, &["answer"])
        .as_str()
        .is_some_and(|text| text.parse::<u8>().is_ok())
        && Answers::Mixed.right(&plain) != Ok(answer)
    {
        return Err("the answer is also the text of another choice".to_owned());
    }
    asked(prompt, ["A", "B", "C", "D"].map(str::to_owned).into(), answer)
}
