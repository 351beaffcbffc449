//! Chooses the files to train on, among those of a folder on this machine, in S3 or on the Hub.
//!
//! These files are left out, in this order, and counted:
//!
//! 1. Hidden files, and files that describe the data, such as `README.md`.
//! 2. Files beside a `state.json` of `save_to_disk` that it does not name.
//! 3. If the card in `README.md` names files: all but the training split of the default configuration. No further rule
//!    applies then.
//! 4. Files in no format that Murmur reads.
//! 5. Files whose path names a split for tests, unless there are no others.
//! 6. Of a published data set: files outside its training split, and all formats but one. Of another folder: copies in
//!    another format, and JSON files and tables that lie among texts, since these are mostly settings or lists.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use glob::{MatchOptions, Pattern};
use serde_json::Value;

use super::card::{self, Configuration, Split};
use super::file::{Tally, extension, is_compressed, kind};

/// The largest size of a `README.md` or `state.json` that [`choose`] needs, in bytes.
pub(super) const MAX_DESCRIPTION_BYTES: u64 = 16 << 20;

/// Returns the first [`MAX_DESCRIPTION_BYTES`] of one of the files, or why it cannot be read.
pub(super) type ReadFile<'a> = &'a mut dyn FnMut(&str) -> Result<Vec<u8>, String>;

/// Files that only published data sets have.
const PUBLISHED: [&str; 3] = ["dataset_info.json", "dataset_infos.json", "dataset_dict.json"];
/// Other files that describe the data.
const DESCRIPTIONS: [&str; 10] = [
    "readme.md",
    "readme.txt",
    "readme.rst",
    "license.md",
    "license.txt",
    "requirements.txt",
    "config.json",
    "index.json",
    "state.json",
    "dataset-metadata.json",
];
/// The words in a path that name a split, as in Hugging Face's library `datasets`.
const TRAIN: [&str; 2] = ["train", "training"];
const TEST: [&str; 8] = [
    "test",
    "testing",
    "eval",
    "evaluation",
    "validation",
    "valid",
    "val",
    "dev",
];
/// The largest number of configurations or splits in a message.
const SHOWN: usize = 20;

/// The formats that are taken from folders, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Format {
    Parquet,
    Arrow,
    JsonLines,
    Shards,
    Json,
    Table,
    Text,
    Markup,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Train,
    Test,
}

/// The files that are still chosen, each with its index among all names.
struct Chosen<'a> {
    files: Vec<(usize, &'a str)>,
    skipped: &'a mut Tally,
}

impl Chosen<'_> {
    fn leave_out(&mut self, reason: &str, is_left_out: impl Fn(&str) -> bool) {
        for _ in self.files.extract_if(.., |(_, name)| is_left_out(name)) {
            self.skipped.add(reason);
        }
    }

    /// Leaves out files, and counts them by their extensions.
    fn leave_out_kinds(&mut self, is_left_out: impl Fn(&str) -> bool) {
        for (_, name) in self.files.extract_if(.., |(_, name)| is_left_out(name)) {
            self.skipped.add(kind(Path::new(name)));
        }
    }

    fn any(&self, holds: impl Fn(&str) -> bool) -> bool {
        self.files.iter().any(|(_, name)| holds(name))
    }
}

/// Returns the indices of the files to train on, in order, and counts the others in `skipped`. `names` are the paths of
/// all files below a folder, with `/` between their parts. `is_published` says that the folder is known to be one data
/// set, as on the Hub; otherwise its files show that.
///
/// # Errors
/// The user must choose among configurations or splits, or a description cannot be read. The message is meant to
/// follow the folder's name.
pub(super) fn choose(
    names: &[&str],
    is_published: bool,
    read: ReadFile<'_>,
    skipped: &mut Tally,
) -> Result<Vec<usize>, String> {
    let mut chosen = Chosen {
        files: names.iter().copied().enumerate().collect(),
        skipped,
    };
    chosen.leave_out("hidden", is_hidden);
    let states: Vec<&str> = names.iter().copied().filter(|name| is_state(name, names)).collect();
    let card = match names.contains(&"README.md") {
        true => card::configurations(&read("README.md")?)?,
        false => None,
    };
    let is_sign = |name: &str| PUBLISHED.contains(&name) || name.contains("-00000-of-0");
    let has_configurations = card.as_ref().is_some_and(|card| !card.is_empty());
    let is_published = is_published || has_configurations || chosen.any(is_sign);
    chosen.leave_out("describing the data", is_description);
    for state in states {
        by_state(&mut chosen, state, &read(state)?);
    }
    if !by_card(&mut chosen, &card.unwrap_or_default())? {
        let all: HashSet<&str> = names.iter().copied().collect();
        let is_indexed = |name: &str| {
            let stem = name.strip_suffix(".bin");
            stem.is_some_and(|stem| all.contains(format!("{stem}.idx").as_str()))
        };
        chosen.leave_out_kinds(|name| format(name).is_none() || (name.ends_with(".bin") && !is_indexed(name)));
        by_split(&mut chosen, is_published);
        match is_published {
            true => one_format(&mut chosen),
            false => all_formats(&mut chosen),
        }
    }
    Ok(chosen.files.into_iter().map(|(index, _)| index).collect())
}

/// Returns why a file in a tar archive is left out, if it is. An archive is read once, so each name decides alone.
pub(super) fn leaves_out_member(archive: &Path, name: &str) -> Option<String> {
    let is_for_tests = |name: &str| part(name, |mark| mark.is_alone) == Some(Part::Test);
    // The folder at the top of an archive is the archive's own name.
    let below = name.trim_start_matches("./").split_once('/');
    let is_named = |top: &str| {
        archive
            .file_name()
            .is_some_and(|own| own.to_string_lossy().starts_with(top))
    };
    let below = below.filter(|(top, _)| is_named(top)).map_or(name, |(_, below)| below);
    Some(match format(name) {
        _ if is_hidden(name) => "hidden".to_owned(),
        _ if is_description(name) => "describing the data".to_owned(),
        Some(format) if format != Format::Markup && is_for_tests(below) => "for tests".to_owned(),
        Some(_) if extension(Path::new(name)) != "bin" => return None,
        _ => kind(Path::new(name)),
    })
}

/// Returns whether a path is hidden, or lies in a folder that a program made for itself.
pub(super) fn is_hidden(name: &str) -> bool {
    let is_own = |part: &str| part.starts_with('.') && part != "." && part != ".." || part == "__MACOSX";
    name.split('/').any(is_own)
}

pub(super) fn is_description(name: &str) -> bool {
    let own = file_name(name).to_lowercase();
    PUBLISHED.contains(&own.as_str()) || DESCRIPTIONS.contains(&own.as_str())
}

fn file_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn format(name: &str) -> Option<Format> {
    // The program `split` appends a number or two letters to a name, as in `corpus.jsonl.00`.
    let own = extension(Path::new(name));
    let is_piece = own.bytes().all(|byte| byte.is_ascii_digit()) || own.len() == 2 && own.starts_with('a');
    Some(match own.as_str() {
        "parquet" => Format::Parquet,
        "arrow" | "feather" => Format::Arrow,
        "jsonl" | "ndjson" | "jl" => Format::JsonLines,
        "mds" | "tar" | "tgz" | "bin" => Format::Shards,
        "json" => Format::Json,
        "csv" | "tsv" => Format::Table,
        "txt" => Format::Text,
        "md" | "rst" => Format::Markup,
        _ if is_piece && name.contains(".jsonl.") => Format::JsonLines,
        _ if is_piece && name.contains(".txt.") => Format::Text,
        _ => return None,
    })
}

/// Returns whether `save_to_disk` may have written this file.
fn is_state(name: &str, names: &[&str]) -> bool {
    let is_beside = |folder: &str| {
        let mut inside = names.iter().filter_map(|name| name.strip_prefix(folder));
        inside.any(|own| own.ends_with(".arrow") && !own.contains('/'))
    };
    file_name(name) == "state.json" && !is_hidden(name) && name.strip_suffix("state.json").is_some_and(is_beside)
}

/// Leaves out the Arrow files beside a `state.json` that it does not name, such as those that `map` caches there.
fn by_state(chosen: &mut Chosen<'_>, path: &str, state: &[u8]) {
    let state: Value = serde_json::from_slice(state).unwrap_or_default();
    let Some(files) = state["_data_files"].as_array() else {
        return;
    };
    let named: HashSet<&str> = files.iter().filter_map(|file| file["filename"].as_str()).collect();
    let folder = path.trim_end_matches("state.json");
    chosen.leave_out("not named in state.json", |name| {
        let own = name.strip_prefix(folder);
        own.is_some_and(|own| own.ends_with(".arrow") && !own.contains('/') && !named.contains(own))
    });
}

/// Keeps the files of the default configuration. Returns whether the card has also chosen its split.
fn by_card(chosen: &mut Chosen<'_>, card: &[Configuration]) -> Result<bool, String> {
    // A copy of a data set may have only some of its configurations.
    let is_here = |one: &&Configuration| chosen.any(matcher(&patterns(one)));
    let default = card.iter().filter(|one| one.is_default).find(is_here);
    let here: Vec<&Configuration> = match default {
        Some(default) => vec![default],
        None => card.iter().filter(is_here).take(SHOWN + 1).collect(),
    };
    let configuration = match here[..] {
        [] => return Ok(false),
        [one] => one,
        _ => {
            let example = |one: &&Configuration| match training(&one.splits).first() {
                Some(split) => format!("{}: {}", one.name, split.patterns.join(" ")),
                None => format!("{}: {}", one.name, patterns(one).join(" ")),
            };
            return Err(choice(
                "several configurations, and no default",
                here.iter().map(example),
            ));
        }
    };
    let is_inside = matcher(&patterns(configuration));
    chosen.leave_out("outside the default configuration", |name| !is_inside(name));
    let splits = &configuration.splits;
    match training(splits)[..] {
        _ if splits.is_empty() => Ok(false),
        [split] => {
            let is_inside = matcher(&split.patterns);
            chosen.leave_out("for tests", |name| {
                !is_inside(name) && part(name, |_| true) == Some(Part::Test)
            });
            chosen.leave_out("outside the training split", |name| !is_inside(name));
            Ok(true)
        }
        _ => {
            let example = |split: &Split| format!("{}: {}", split.name, split.patterns.join(" "));
            Err(choice("no split named train", splits.iter().map(example)))
        }
    }
}

fn choice(fault: &str, options: impl Iterator<Item = String>) -> String {
    let mut options: Vec<String> = options.take(SHOWN + 1).collect();
    if let Some(last) = options.get_mut(SHOWN) {
        "and more: see its README.md".clone_into(last);
    }
    format!(
        "this data set has {fault}. Add the path of the files that you want to its name:\n  {}",
        options.join("\n  ")
    )
}

/// Returns the patterns for all files of a configuration.
fn patterns(configuration: &Configuration) -> Vec<String> {
    match &configuration.splits[..] {
        [] => vec![format!("{}**", configuration.folder)],
        splits => splits.iter().flat_map(|split| split.patterns.clone()).collect(),
    }
}

fn matcher(patterns: &[String]) -> impl Fn(&str) -> bool + use<> {
    // The library knows `**` only as a whole part of a path, where it stands for folders.
    let compiled = |pattern: &String| {
        let whole = pattern.replace("**/", "\0").replace("**", "\0*").replace('\0', "**/");
        Pattern::new(&whole).ok()
    };
    let patterns: Vec<Pattern> = patterns.iter().filter_map(compiled).collect();
    let options = MatchOptions {
        require_literal_separator: true,
        ..MatchOptions::new()
    };
    move |name| patterns.iter().any(|pattern| pattern.matches_with(name, options))
}

/// Returns the splits that may be meant for training.
fn training(splits: &[Split]) -> Vec<&Split> {
    let rank = |split: &Split| match part(&split.name, |_| true) {
        _ if split.name == "train" => Some(0),
        Some(Part::Train) => Some(1),
        None => Some(2),
        Some(Part::Test) => None,
    };
    let best = splits.iter().filter_map(rank).min();
    splits
        .iter()
        .filter(|split| best.is_some() && rank(split) == best)
        .collect()
}

/// A word in a path that names a split.
struct Mark {
    part: Part,
    /// Whether the name of the file or folder has no other word.
    is_alone: bool,
    is_folder: bool,
    /// The path up to this file or folder, without the word and without numbers. The splits of a data set share it.
    rest: String,
}

fn marks(name: &str) -> Vec<Mark> {
    let (name, mut marks, mut start) = (name.to_lowercase(), Vec::new(), 0);
    for own in name.split('/') {
        let words = own.split(|sign: char| !sign.is_alphabetic());
        let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
        let is_folder = start + own.len() < name.len();
        let stem = own.split('.').next().unwrap_or(own);
        for (at, word) in words.iter().enumerate() {
            let part = match (TRAIN.contains(word), TEST.contains(word)) {
                (true, _) => Part::Train,
                (_, true) => Part::Test,
                _ => continue,
            };
            marks.push(Mark {
                part,
                is_alone: stem.trim_matches(|sign: char| !sign.is_alphabetic()) == *word,
                is_folder,
                rest: [&name[..start], &words[..at].join(" "), &words[at + 1..].join(" ")].join("*"),
            });
        }
        start += own.len() + 1;
    }
    marks
}

/// Returns the split that a path names, by the marks that count: by the first folder that is named after a split, or
/// else by the last mark.
fn part(name: &str, counts: impl Fn(&Mark) -> bool) -> Option<Part> {
    let mut marks = marks(name);
    marks.retain(counts);
    let folder = marks.iter().find(|mark| mark.is_folder && mark.is_alone);
    folder.or(marks.last()).map(|mark| mark.part)
}

fn by_split(chosen: &mut Chosen<'_>, is_published: bool) {
    let mut parts: HashMap<String, [bool; 2]> = HashMap::new();
    for mark in chosen.files.iter().flat_map(|(_, name)| marks(name)) {
        parts.entry(mark.rest).or_default()[mark.part as usize] = true;
    }
    let is_paired = |mark: &Mark| parts[&mark.rest] == [true; 2];
    // Books and notes have titles such as "The Last Train" and "Testing", which name no split.
    let part = |name: &str| {
        part(name, |mark| match format(name) {
            Some(Format::Markup) => mark.is_folder && mark.is_alone && is_paired(mark),
            Some(Format::Text) => mark.is_alone || is_paired(mark),
            _ => true,
        })
    };
    if chosen.any(|name| part(name) != Some(Part::Test)) {
        chosen.leave_out("for tests", |name| part(name) == Some(Part::Test));
    }
    if is_published && chosen.any(|name| part(name) == Some(Part::Train)) {
        chosen.leave_out("outside the training split", |name| part(name).is_none());
    }
}

/// Keeps the best format, since many data sets have the same texts in several. JSON files and tables lose against a
/// greater number of texts, which they probably describe.
fn one_format(chosen: &mut Chosen<'_>) {
    let formats = || chosen.files.iter().filter_map(|(_, name)| format(name));
    let count = |wanted: Format| formats().filter(|format| *format == wanted).count();
    let best = match formats().min() {
        Some(best @ (Format::Json | Format::Table)) if count(Format::Text) > count(best) => Some(Format::Text),
        best => best,
    };
    chosen.leave_out("in other formats", |name| format(name) != best);
}

fn all_formats(chosen: &mut Chosen<'_>) {
    let is_list = |name: &str| matches!(format(name), Some(Format::Json | Format::Table));
    let count = |holds: &dyn Fn(&str) -> bool| chosen.files.iter().filter(|(_, name)| holds(name)).count();
    let is_outnumbered = count(&|name| format(name) >= Some(Format::Text)) > count(&is_list);
    let is_doubtful = |name: &str| {
        let is_data = is_compressed(Path::new(name)) || part(name, |_| true).is_some();
        is_list(name) && (is_outnumbered || !is_data)
    };
    if chosen.any(|name| !is_doubtful(name)) {
        chosen.leave_out_kinds(is_doubtful);
    }
    let stem = |name: &str| {
        let own = Path::new(name).with_extension("");
        match is_compressed(Path::new(name)) {
            true => own.with_extension(""),
            false => own,
        }
    };
    let mut best = HashMap::new();
    for (_, name) in &chosen.files {
        let best = best.entry(stem(name)).or_insert(format(name));
        *best = format(name).min(*best);
    }
    chosen.leave_out("in other formats", |name| {
        format(name) < Some(Format::Text) && format(name) > best[&stem(name)]
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the chosen files and the report. Every description has the text `description`.
    fn chosen(names: &str, is_published: bool, description: &str) -> Result<(String, String), String> {
        let (names, mut skipped): (Vec<&str>, _) = (names.split(", ").collect(), Tally::default());
        let chosen = choose(&names, is_published, &mut |_| Ok(description.into()), &mut skipped)?;
        assert_eq!(
            chosen.len() as u64 + skipped.0.values().sum::<u64>(),
            names.len() as u64
        );
        let chosen: Vec<&str> = chosen.into_iter().map(|index| names[index]).collect();
        Ok((chosen.join(", "), skipped.to_string()))
    }

    #[test]
    fn a_folder_and_the_hub_give_the_training_split_without_descriptions() {
        for (train, others) in [
            ("data/train-00000-of-00001.jsonl", "data/test-00000-of-00001.jsonl"),
            ("train-00000-of-00001.parquet", "extra-00000-of-00001.parquet"),
            ("training.jsonl", "test.jsonl, dev0.jsonl"),
            ("train0.jsonl", "val.jsonl"),
            ("data.jsonl", "test.jsonl, LICENSE.txt"),
            ("Train.csv", "Test.csv, dataset_infos.json"),
            ("train.txt", "valid.txt, dataset_infos.json"),
            ("wiki.train.txt", "wiki.test.txt"),
            ("train/dev-blogs.jsonl", "test/train-rides.jsonl"),
            ("my-eval/train.jsonl", "my-eval/test.jsonl"),
            ("en/part-00000.json.gz", "en/c4-validation.00000.json.gz, a.zip"),
            ("shard.00000.mds", "index.json"),
            ("a.bin", "a.idx, model.bin"),
            ("a.jsonl.00, a.jsonl.01", "._a.jsonl.00, __MACOSX/a.txt"),
            ("a.parquet", "a.jsonl.gz"),
            ("a.csv, b.tsv", "c.png"),
            ("a.txt, b.txt", "list.csv"),
            ("train/a.txt, train/b.txt", "train.csv"),
            ("test1.txt, test2.txt", "c.png"),
        ] {
            for is_published in [false, true] {
                let found = chosen(&format!("README.md, {train}, {others}"), is_published, "# Title");
                assert_eq!(found.unwrap().0, train);
            }
        }
        let (none, skipped) = chosen("README.md, a.jsonl.xz", true, "").unwrap();
        assert_eq!((&*none, &*skipped), ("", "1 .jsonl.xz, 1 describing the data"));
    }

    #[test]
    fn titles_of_books_and_notes_name_no_split() {
        let own = "The Last Train.txt, A Test of Time.txt, Emma.txt, dev/testing.md, training.md, mails.jsonl";
        assert_eq!(chosen(own, false, "").unwrap().0, own);
    }

    #[test]
    fn a_saved_data_set_gives_the_files_of_its_state() {
        let names = "dataset_dict.json, test/data.arrow, train/cache-1f.arrow, train/data.arrow, train/state.json";
        let (files, skipped) = chosen(names, false, r#"{"_data_files": [{"filename": "data.arrow"}]}"#).unwrap();
        assert_eq!(files, "train/data.arrow");
        assert_eq!(skipped, "2 describing the data, 1 for tests, 1 not named in state.json");
    }

    #[test]
    fn the_card_chooses_the_configuration_and_the_split_or_the_user_must() {
        let names = "README.md, raw/a.jsonl, raw/b.jsonl, sample/10/train.jsonl, sample/10/test.jsonl";
        let with = |configs: &str| {
            chosen(
                names,
                false,
                &format!("---\nsize: 1\nconfigs:\n{configs}tags: [\n---\n"),
            )
        };
        let raw = "- config_name: raw\n  data_files:\n  - split: train\n    path: raw/a*\n  - split: test\n    path: [raw/b*]\n";
        let sample = "- config_name: 10\n  data_dir: sample\n";
        let absent = "- config_name: default\n  data_files: data/*\n";
        for (configs, expected) in [
            (format!("{raw}  default: true\n{sample}"), "raw/a.jsonl"),
            (format!("{absent}{sample}"), "sample/10/train.jsonl"),
            (
                format!("{raw}{}", absent.replace("data/*", "raw/**")),
                "raw/a.jsonl, raw/b.jsonl",
            ),
        ] {
            assert_eq!(with(&configs).unwrap().0, expected, "{configs}");
        }
        for (configs, words) in [
            (format!("{raw}{sample}"), "\n  raw: raw/a*\n  10: sample/**"),
            (raw.replace("train", "dev"), "no split named train"),
            ("- &a [x]\n- [*a, *a]\n".to_owned(), "alias"),
            ("- ".repeat(100_000) + "x\n", "nested"),
        ] {
            let error = with(&configs).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
