//! Reads command lines as people type and paste them.
//!
//! The type of an argument decides how it is read, so a new option needs no code here: numbers and sizes go through
//! [`typed`], and a path may begin with `~/`. An argument whose value is named `SECS` or `HOURS` is a time.

pub mod process_list;

use std::any::TypeId;
use std::error::Error;
use std::ffi::{OsStr, OsString};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, PossibleValue, TypedValueParser, ValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgMatches, Command};
use coordinatorless::ticket;

use crate::output::{Bytes, complain};
use crate::typed;

/// Reads the arguments of a process.
///
/// # Errors
/// The arguments are wrong, or ask for help.
pub fn read(program: Command, words: impl IntoIterator<Item = OsString>) -> Result<ArgMatches, clap::Error> {
    let words = Vec::from_iter(words);
    let read = lenient(program).try_get_matches_from(&words);
    read.map_err(|error| without_pass(error, &words))
}

/// Removes a ticket with a pass, and the pieces into which a shell has split it, from a message about wrong arguments.
fn without_pass(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let words = words.iter().filter_map(|word| word.to_str());
    let rest = words.skip_while(|word| !ticket::mentions_pass(word));
    let is_piece =
        |word: &&str| word.len() > 16 && (ticket::mentions_pass(word) || word.chars().all(char::is_alphanumeric));
    let pieces: Vec<&str> = rest.filter(is_piece).collect();
    for kind in [
        ContextKind::InvalidArg,
        ContextKind::InvalidValue,
        ContextKind::InvalidSubcommand,
    ] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && text.len() > 16
            && pieces.iter().any(|piece| piece.contains(text.as_str()))
        {
            error.insert(kind, ContextValue::String("(a secret ticket)".to_owned()));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

fn lenient(command: Command) -> Command {
    command.mut_args(lenient_arg).mut_subcommands(lenient)
}

fn lenient_arg(arg: Arg) -> Arg {
    let (kind, id) = (arg.get_value_parser().type_id(), arg.get_id().to_string());
    let value_name = arg.get_value_names().and_then(<[_]>::first).map(|name| name.as_str());
    if !arg.get_action().takes_values() {
        return arg;
    }
    macro_rules! whole {
        ($($type:ty),*) => {$(
            if kind == TypeId::of::<$type>() {
                return rewritten::<$type>(arg, if id == "seq_len" { length } else { whole });
            }
        )*};
    }
    if kind == TypeId::of::<f64>() {
        let plain: Rewrite = match value_name {
            Some("SECS") => |text| typed::seconds(text, 1.0).map(|secs| secs.to_string()),
            Some("HOURS") => |text| typed::seconds(text, 3600.0).map(|secs| (secs / 3600.0).to_string()),
            _ => typed::number,
        };
        return rewritten::<f64>(arg, plain);
    }
    whole!(u8, u16, u32, u64, u128, usize);
    match id.as_str() {
        "max_upload" | "max_download" if kind == TypeId::of::<Bytes>() => rewritten::<Bytes>(arg, rate),
        "ticket" if kind == TypeId::of::<String>() => rewritten::<String>(arg, |text| Ok(ticket::unwrapped(text))),
        "out" | "prove" | "answers" | "report" | "save" | "dir" | "meet" if kind == TypeId::of::<PathBuf>() => {
            // A peer may live in a folder with such a name.
            let may_exist = id == "dir" || id == "meet";
            let local = move |path: PathBuf| match is_url(&path) && !(may_exist && path.exists()) {
                true => Err(NOT_LOCAL),
                false => Ok(from_home(path)),
            };
            arg.value_parser(PathBufValueParser::new().try_map(local))
        }
        // A peer remembers this path, and its next start may be in another folder.
        "eval_file" if kind == TypeId::of::<PathBuf>() => {
            arg.value_parser(PathBufValueParser::new().try_map(|path| std::path::absolute(from_home(path))))
        }
        _ if kind == TypeId::of::<PathBuf>() => arg.value_parser(PathBufValueParser::new().map(from_home)),
        _ => arg,
    }
}

/// Turns what a user has typed into what an argument's own parser reads.
type Rewrite = fn(&str) -> Result<String, String>;

/// Lets an argument read its value after `rewrite`. Its own parser still checks the bounds.
fn rewritten<T: Clone + Send + Sync + 'static>(arg: Arg, rewrite: Rewrite) -> Arg {
    let own = arg.get_value_parser().clone();
    arg.value_parser(move |text: &str| match rewrite(text) {
        Ok(plain) => parse::<T>(&own, &plain),
        Err(advice) => parse(&own, text).map_err(|_| advice),
    })
}

/// Calls a parser of unknown type, which only a command can do.
fn parse<T: Clone + Send + Sync + 'static>(parser: &ValueParser, text: &str) -> Result<T, String> {
    let command = Command::new("").arg(Arg::new("value").value_parser(parser.clone()));
    let cause = |error: clap::Error| match (error.source(), error.get(ContextKind::ValidValue)) {
        (Some(source), _) => source.to_string(),
        (None, Some(values)) => format!("expected one of {values}"),
        (None, None) => error.kind().to_string(),
    };
    let mut matches = command.try_get_matches_from(["", "--", text]).map_err(cause)?;
    matches.remove_one("value").ok_or_else(|| "it is empty".to_owned())
}

/// Turns an argument of the type `T` into one of `Option<T>`, which reads these `words` as `None`.
pub(crate) fn with_absence<T: Clone + Send + Sync + 'static>(arg: Arg, words: &'static [&'static str]) -> Arg {
    let arg = lenient_arg(arg);
    let own = arg.get_value_parser().clone();
    arg.value_parser(WithAbsence::<T>(own, words, PhantomData))
}

#[derive(Clone)]
struct WithAbsence<T>(ValueParser, &'static [&'static str], PhantomData<T>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for WithAbsence<T> {
    type Value = Option<T>;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Option<T>, clap::Error> {
        let (own, words) = (self.0.clone(), self.1);
        let read = move |text: &str| (!words.contains(&text)).then(|| parse::<T>(&own, text)).transpose();
        read.parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

fn whole(text: &str) -> Result<String, String> {
    if typed::may_be_thousands(text) {
        return Err("the point may separate thousands or decimals; write the number without it".to_owned());
    }
    let plain = typed::number(text)?;
    match plain.bytes().all(|byte| byte.is_ascii_digit()) {
        true => Ok(plain),
        false => Err("expected a whole number that is not negative".to_owned()),
    }
}

fn length(text: &str) -> Result<String, String> {
    if let Some(remark) = typed::remark_on_length(text) {
        complain(&remark);
    }
    whole(text)
}

/// Says how a rate with a small `b` was read, because some mean bits by it and some bytes.
fn rate(text: &str) -> Result<String, String> {
    let bytes = typed::rate(text)?;
    if text.trim().trim_end_matches("/s").ends_with('b') {
        complain(&format!(
            "{text} is taken as {} a second; write MB/s for bytes, or Mbit/s for bits",
            Bytes(bytes)
        ));
    }
    Ok(bytes.to_string())
}

const NOT_LOCAL: &str =
    "this is a URL, and Murmur writes only to this machine; name a local path, and upload from there";

/// Returns whether a path begins like `hf://`, or like `hf:/`, which libraries for paths make of it.
fn is_url(path: &Path) -> bool {
    let is_scheme = |name: &str| name.len() > 1 && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '+');
    path.to_string_lossy()
        .split_once(":/")
        .is_some_and(|(name, _)| is_scheme(name))
}

/// Replaces a leading `~` by the home folder, which shells do not do in `--dir=~/peer`. A path that exists as it is
/// written stays, since a peer may live there.
fn from_home(path: PathBuf) -> PathBuf {
    match path.strip_prefix("~").ok().zip(std::env::home_dir()) {
        Some((rest, home)) if !path.exists() => home.components().chain(rest.components()).collect(),
        _ => path,
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, FromArgMatches, Parser};

    use coordinatorless::ticket::{PeerAddr, Ticket};
    use coordinatorless::types::{Hash, PeerId, Round, RunId};

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        prompt: Option<String>,
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=2000))]
        rounds: Option<u32>,
        #[arg(long, value_name = "HOURS", default_value_t = 24.0)]
        every: f64,
        #[arg(long)]
        max_upload: Option<Bytes>,
        #[arg(long)]
        dir: Option<PathBuf>,
        #[arg(long)]
        json: bool,
        #[arg(long)]
        ticket: Option<String>,
    }

    fn line(words: &[&str]) -> Result<Line, String> {
        let words = ["murmur"].iter().chain(words).map(OsString::from);
        let matches = read(Line::command(), words).map_err(|error| error.to_string())?;
        Ok(Line::from_arg_matches(&matches).unwrap())
    }

    #[test]
    fn values_are_read_by_their_type_and_keep_their_bounds() {
        let read = line(&[
            "--rounds",
            "1.5k",
            "--every=90min",
            "--max-upload=40Mb",
            "--dir=~/no such peer",
        ])
        .unwrap();
        assert_eq!((read.rounds, read.every), (Some(1500), 1.5));
        assert_eq!(read.max_upload, Some(Bytes(5_000_000)));
        assert_eq!(read.dir.unwrap(), std::env::home_dir().unwrap().join("no such peer"));
        for (rounds, words) in [
            ("3k", "3000 is not in 1..=2000"),
            ("1.5", "whole"),
            ("1.000", "thousands"),
            ("x", "500M"),
        ] {
            let message = line(&["--rounds", rounds]).unwrap_err();
            assert!(message.contains(words) && message.contains("--rounds"), "{message}");
        }
    }

    #[test]
    fn a_text_that_begins_with_a_dash_gets_the_advice_to_follow_two_dashes() {
        let message = line(&["- one more thing"]).unwrap_err();
        assert!(message.contains("use '-- "), "{message}");
        assert_eq!(line(&["--json", "--", "- a"]).unwrap().prompt.unwrap(), "- a");
    }

    #[test]
    fn a_wrapped_ticket_is_read_as_one_word() {
        // These bytes are the base point of Ed25519, and so a valid id.
        let id = PeerId(std::array::from_fn(|at| if at == 0 { 0x58 } else { 0x66 }));
        let ticket = Ticket {
            run: RunId([3; 32]),
            checkpoint: (1, Round(77), Hash::of(b"record")),
            peers: vec![PeerAddr {
                id,
                direct: Vec::new(),
                relay: None,
            }],
        }
        .to_string();
        let (first, second) = ticket.split_at(76);
        let wrapped = format!("{first}\n> {second}");
        assert_eq!(line(&["--ticket", &wrapped]).unwrap().ticket.unwrap(), ticket);
        assert!(line(&[&ticket, "peer"]).unwrap_err().contains("unexpected argument"));
    }
}
