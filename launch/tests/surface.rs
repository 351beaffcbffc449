//! Checks that today's program offers all that a release offered: commands, options, settings, and the fields of reports
//! and events. Each folder `surface/protocol-N` has the lists of one release. A line that starts with `#` is a comment.
//!
//! To add a release, copy the newest folder and add the new settings to its `settings.txt`. Then let these tests write
//! the other lists from the program: `MURMUR_RECORD_SURFACE=protocol-N launch/murmur test surface`. Compare them with
//! the copies, and leave out fields that depend on the timing of a run.

mod command_line;
mod fields;
mod reports;
mod settings;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use crate::common::{murmur, stderr};

/// Returns the folders of all releases, oldest first.
fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/surface")).unwrap();
    let mut folders: Vec<PathBuf> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir())
        .collect();
    folders.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    assert!(folders.len() >= 2, "{folders:?}");
    folders
}

/// Returns the lines that a list has in any release.
fn released(list: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    // A release lacks the list only if all earlier ones do.
    let files = releases().into_iter().map(|release| release.join(list));
    for file in files.skip_while(|file| !file.exists()) {
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        assert!(lines.clone().count() > 0, "{} is empty", file.display());
        all.extend(lines.map(str::to_owned));
    }
    assert!(!all.is_empty(), "no release has {list}");
    all
}

/// Writes a list of the release that `MURMUR_RECORD_SURFACE` names, if it names one.
fn record(list: &str, lines: impl FnOnce() -> Vec<String>) {
    let Some(name) = std::env::var_os("MURMUR_RECORD_SURFACE") else {
        return;
    };
    let release = releases().into_iter().find(|release| release.ends_with(&name));
    let release = release.expect("copy the folder of the newest release first");
    fs::write(release.join(list), lines().join("\n") + "\n").unwrap();
}

/// Runs `murmur` with the words of `line`.
fn run(home: &Path, line: &str) -> Output {
    murmur(home, &line.split_whitespace().collect::<Vec<_>>())
}

/// Checks that the command succeeded with exactly one warning, which contains `words`. The warning that
/// every peer of a test gets about its folder does not count.
#[track_caller]
fn warned_once(output: &Output, words: &str) {
    let said = stderr(output);
    let warnings: Vec<&str> = said
        .lines()
        .filter(|line| line.contains("WARN") && !line.contains("is in the temporary folder"))
        .collect();
    assert!(output.status.success(), "{said}");
    assert!(matches!(warnings[..], [one] if one.contains(words)), "{words}: {said}");
}

/// Maps the items on two threads. Most of a short command's time goes into loading libtorch.
fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let (first, second) = items.split_at(items.len() / 2);
    std::thread::scope(|scope| {
        let later = scope.spawn(|| second.iter().map(&work).collect::<Vec<_>>());
        let mut results: Vec<R> = first.iter().map(&work).collect();
        results.extend(later.join().unwrap());
        results
    })
}
