//! The file of `murmur generate --prompts`: records, which the reader of datasets reads, or one prompt a line.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::path::Path;

use anyhow::{Result, anyhow, bail};
use datasets::source::{SourceError, decoded, open_text, read_records};
use observer::output::usage;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The most text of all prompts, which stay in memory.
const MAX_BYTES: usize = 64 << 20;
/// The parts of a file's name that stand for records.
const OF_RECORDS: [&str; 8] = ["jsonl", "json", "ndjson", "csv", "tsv", "parquet", "arrow", "feather"];
/// The fields that only number a row.
const NUMBERS: [&str; 3] = ["", "id", "idx"];

/// One prompt of the file.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Line {
    /// Such as `line 3`.
    pub place: String,
    pub text: String,
    pub system: Option<String>,
    pub seed: u64,
}

/// Reads the prompts of a file, or of standard input for `-`. Each prompt gets `seed`, as it would alone. Each repetition of a
/// prompt gets the next seed, and so another answer.
///
/// # Errors
/// The file cannot be read, is too long, has no prompt, or has a record that is not one (exit code 2).
pub(super) fn read(file: &Path, seed: u64) -> Result<Vec<Line>> {
    let name = file.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let is_named = |kinds: &[&str]| {
        name.rsplit('.')
            .take(name.matches('.').count().min(2))
            .any(|part| kinds.contains(&part))
    };
    let found = match is_named(&OF_RECORDS) && !name.ends_with(".txt") {
        true => records(file),
        false => lines(file, !is_named(&["txt"])),
    };
    let mut found = found.map_err(|why| usage(format!("--prompts: {}: {why}", file.display())))?;
    if found.is_empty() {
        return Err(usage(format!(
            "--prompts: {} is empty; write one prompt in each line",
            file.display()
        )));
    }
    let mut earlier = HashMap::new();
    for line in &mut found {
        let repetitions = earlier.entry((&line.text, &line.system)).or_insert(0);
        line.seed = seed.wrapping_add(*repetitions);
        *repetitions += 1;
    }
    Ok(found)
}

fn too_long() -> anyhow::Error {
    anyhow!("it is longer than {} MiB; split it into several files", MAX_BYTES >> 20)
}

/// Reads one prompt a line. A text whose name leaves that open is read as records if it begins with a JSON object or list.
fn lines(file: &Path, may_be_json: bool) -> Result<Vec<Line>> {
    let reader: Box<dyn Read> = match file == Path::new("-") {
        true => Box::new(decoded(std::io::stdin())),
        false => Box::new(open_text(file)?),
    };
    let mut reader = reader.take(MAX_BYTES as u64 + 1);
    let text = std::io::read_to_string(&mut reader);
    let text = (reader.limit() > 0).then_some(text).ok_or_else(too_long)??;
    let mut values = serde_json::Deserializer::from_str(&text).into_iter::<IgnoredAny>();
    let begins_record = text.trim_start().starts_with(['{', '[']) && values.next().is_some_and(|first| first.is_ok());
    // In a prompt such as `[1] says`, words follow the bracket.
    if may_be_json
        && begins_record
        && text[values.byte_offset()..]
            .lines()
            .next()
            .unwrap_or_default()
            .trim()
            .is_empty()
    {
        // A pipe can be read only once.
        let mut copy = tempfile::NamedTempFile::with_suffix(".jsonl")?;
        copy.write_all(text.as_bytes())?;
        return records(copy.path());
    }
    let all = (1..).zip(text.lines().flat_map(|line| line.split('\r')));
    let line = |(number, text): (usize, &str)| Line {
        place: format!("line {number}"),
        text: text.to_owned(),
        ..Line::default()
    };
    Ok(all.filter(|(_, text)| !text.trim().is_empty()).map(line).collect())
}

fn records(file: &Path) -> Result<Vec<Line>> {
    let is_header = |names: &[&str]| match names.iter().any(|name| name.trim().eq_ignore_ascii_case("prompt")) {
        true => Ok(()),
        false => Err("expected a column `prompt`, or a .txt file with one prompt a line".to_owned()),
    };
    let (mut found, mut bytes) = (Vec::new(), 0);
    // The caller names the file, and a copy has a name that the user does not know.
    let unnamed = |error: SourceError| match error {
        SourceError::Record { place, fault, .. } => anyhow!("{place}: {fault}"),
        other => other.into(),
    };
    for record in read_records(file, is_header, |_| true).map_err(unnamed)? {
        let (place, record) = record.map_err(unnamed)?;
        let (text, system) = prompt_in(record).map_err(|why| anyhow!("{place}: {why}"))?;
        bytes += size_of::<Line>() + text.len() + system.as_ref().map_or(0, String::len);
        if bytes > MAX_BYTES {
            return Err(too_long());
        }
        found.push(Line {
            place,
            text,
            system,
            seed: 0,
        });
    }
    Ok(found)
}

/// Returns the prompt and the system message of a record, and refuses the fields that would have no effect.
fn prompt_in(record: Value) -> Result<(String, Option<String>)> {
    let fields = match record {
        Value::String(text) => return Ok((text, None)),
        Value::Object(fields) => fields,
        _ => Default::default(),
    };
    let (mut text, mut system) = (None, None);
    for (name, value) in fields {
        match (&*name.trim().to_lowercase(), value) {
            ("prompt", Value::String(prompt)) => text = Some(prompt),
            (_, Value::Null) => {}
            (_, Value::String(blank)) if blank.trim().is_empty() => {}
            ("system", Value::String(message)) => system = Some(message),
            ("prompt" | "system", _) => bail!("{name:?} must be a text"),
            (known, _) if NUMBERS.contains(&known) => {}
            _ => bail!(
                "the model would not see the field {:?}. Keep only prompt, system and id, and put all that it must read into the first two",
                String::from_iter(name.chars().take(40))
            ),
        }
    }
    let text = text.ok_or_else(|| anyhow!(r#"expected a JSON string or {{"prompt": "…"}}"#))?;
    Ok((text, system))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(name: &str, text: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(name), text).unwrap();
        let line = |line: Line| format!("{} {}{};", line.seed, line.system.unwrap_or_default(), line.text);
        read(&dir.path().join(name), 7).map_or_else(|why| why.to_string(), |all| all.into_iter().map(line).collect())
    }

    #[test]
    fn blank_lines_are_skipped_and_a_repeated_prompt_gets_the_next_seed() {
        assert_eq!(shown("a.txt", "a\r\n\n\"b\" \ra"), "7 a;7 \"b\" ;8 a;");
        assert_eq!(shown("a.txt", "{\"a\": 1}"), "7 {\"a\": 1};");
        assert_eq!(shown("a", "[1] says"), "7 [1] says;");
        assert!(shown("a.txt", " \n").contains("empty"));
    }

    #[test]
    fn records_give_the_same_prompts_under_any_name() {
        let lines = "{\"prompt\": \"a\\nb\", \"id\": 1}\n{\"prompt\": \"c\", \"system\": \"S\"}\n";
        let list = format!("[{}]", lines.trim().replace('\n', ",\n"));
        let table = "id,Prompt,system\r\n1,\"a\nb\",\r\n2,c,S\r\n";
        for (name, text) in [
            ("a.jsonl", lines),
            ("a.NDJSON", lines),
            ("a", lines),
            ("a.json", &list),
            ("a", &list),
            ("a.csv", table),
        ] {
            assert_eq!(shown(name, text), "7 a\nb;7 Sc;", "{name}");
        }
        assert_eq!(shown("a.jsonl", "\"a\"\n\"a\"\n"), "7 a;8 a;");
    }

    #[test]
    fn a_field_without_an_effect_is_refused() {
        let refusal = shown("a.jsonl", "\"a\"\n{\"prompt\": \"b\", \"context\": \"c\"}");
        assert!(
            refusal.contains("line 2") && refusal.contains("\"context\""),
            "{refusal}"
        );
        assert!(shown("a.jsonl", "{\"prompt\": [\"b\"]}").contains("must be a text"));
        assert!(shown("a.csv", "Once upon a time\nTwice").contains("column `prompt`"));
    }

    #[test]
    fn a_file_from_powershell_gives_the_same_prompts_and_an_endless_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (plain, wide) = (dir.path().join("plain.txt"), dir.path().join("wide.txt"));
        std::fs::write(&plain, "Grüße\nTwice\n").unwrap();
        let units = "\u{feff}Grüße\r\nTwice\r\n".encode_utf16();
        std::fs::write(&wide, Vec::from_iter(units.flat_map(u16::to_le_bytes))).unwrap();
        assert_eq!(read(&wide, 1).unwrap(), read(&plain, 1).unwrap());
        std::fs::write(&plain, "Once\n".repeat(MAX_BYTES / 5 + 1)).unwrap();
        assert!(read(&plain, 1).unwrap_err().to_string().contains("longer than 64 MiB"));
    }
}
