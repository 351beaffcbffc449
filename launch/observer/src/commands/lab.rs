//! `murmur sim`, `murmur bench NAME` and `murmur audit calibrate`. The program `murmur-lab` runs these commands, and
//! `murmur --help` does not list them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::output;

const HOW_TO_GET_IT: &str = "Build it in Murmur's source folder with `launch/murmur lab --help`, and run this command there with `launch/murmur`";

/// A command line that belongs to the lab.
#[derive(Debug, PartialEq, Eq)]
struct Request {
    /// The command's name in `murmur`, such as `bench trainer`.
    name: String,
    /// The arguments for `murmur-lab`.
    words: Vec<OsString>,
}

/// Replaces this process by `murmur-lab` if `words`, the arguments of `murmur`, name a command of the lab. Otherwise
/// returns. If the lab cannot be started, prints a message and ends the process.
pub fn hand_over(words: &[OsString]) {
    if let Some(request) = Request::of(words) {
        output::exit(output::run(output::DEFAULT_LOG, || request.start()))
    }
}

impl Request {
    fn of(words: &[OsString]) -> Option<Self> {
        let mut names = command_words(words);
        if names.first().is_some_and(|(_, name)| *name == "help") {
            names.remove(0);
        }
        // The lab has no groups of commands, so it does not get the words `bench` and `audit`.
        let (group, name) = match names[..] {
            [(_, "sim"), ..] => (None, "sim".to_owned()),
            [(at, "bench")] => (Some(at), "bench".to_owned()),
            [(at, "bench"), (_, bench), ..] => (Some(at), format!("bench {bench}")),
            [(at, "audit"), (_, "calibrate"), ..] => (Some(at), "audit calibrate".to_owned()),
            _ => return None,
        };
        let mut words = words.to_vec();
        if let Some(at) = group {
            words.remove(at);
        }
        Some(Self { name, words })
    }

    fn asks_for_help(&self) -> bool {
        let first = command_words(&self.words).first().map(|(_, name)| *name);
        first == Some("help") || self.words.iter().any(|word| word == "--help" || word == "-h")
    }

    /// Becomes the lab. Returns `Ok` only if the lab is missing and the user asked for help.
    fn start(&self) -> Result<()> {
        let own = std::env::current_exe().and_then(std::fs::canonicalize);
        let own = own.context("cannot find out where this program is")?;
        let lab = own.with_file_name("murmur-lab");
        if lab.exists() {
            let error = Command::new(&lab).args(&self.words).exec();
            return Err(error).with_context(|| format!("cannot start {}", lab.display()));
        }
        let missing = format!(
            "{} is missing. That program runs `murmur {}`, and the Python package does not contain it. {HOW_TO_GET_IT}",
            lab.display(),
            self.name
        );
        if !self.asks_for_help() {
            bail!(missing);
        }
        println!("Usage: murmur {} [OPTIONS]\n\n{missing}.", self.name);
        Ok(())
    }
}

/// Returns the words before the first option, with their positions. Skips `--log`, which may stand anywhere.
fn command_words(words: &[OsString]) -> Vec<(usize, &str)> {
    let mut names = Vec::new();
    let mut rest = words.iter().enumerate();
    while let Some((at, word)) = rest.next() {
        match word.to_str() {
            Some("--log") => drop(rest.next()),
            Some(word) if word.starts_with("--log=") => {}
            Some(word) if !word.starts_with('-') => names.push((at, word)),
            _ => break,
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn for_the_lab(line: &str) -> Option<String> {
        let words: Vec<OsString> = line.split(' ').map(Into::into).collect();
        Request::of(&words).map(|request| request.words.join(" ".as_ref()).into_string().unwrap())
    }

    #[test]
    fn the_lab_gets_all_words_but_the_name_of_the_group() {
        for (line, expected) in [
            ("sim bench --json", "sim bench --json"),
            ("bench", ""),
            ("--log bench bench codec", "--log bench codec"),
            ("bench --log=debug trainer --dim 8", "--log=debug trainer --dim 8"),
            ("audit --log warn calibrate audit", "--log warn calibrate audit"),
            ("help bench flops", "help flops"),
        ] {
            assert_eq!(for_the_lab(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn other_commands_stay_with_murmur() {
        for line in [
            "generate sim",
            "--log sim status",
            "audit answer.proof",
            "audit --dir calibrate",
            "help",
        ] {
            assert_eq!(for_the_lab(line), None, "{line}");
        }
    }
}
