use std::ffi::OsString;

use clap::Subcommand;

use super::*;
use crate::commands::Command;
use crate::peer::lifecycle::restart;

/// The options that cross a rest on the command line, each with a sample.
const CARRIED: [&str; 5] = [
    "--rounds=7",
    "--go-on-alone",
    "--vote-without-log",
    "--log=debug",
    "--dir=/elsewhere",
];
/// The arguments that have done their work before a rest can begin, or whose effect is in the peer's directory by then.
const USED_UP: &str = "run set continue accept-contested private open steward wait-for unsafe-economics show-economics ticket new-key among-friends validator accept-duties";
/// The options with which no peer rests, and the one that does the carrying.
const WITHOUT_REST: &str = "show help meet invocation";

/// Returns all that a command line says besides the remembered options.
fn read(words: &[OsString]) -> (Invocation, PathBuf, String) {
    match observer::commands::parse([&["murmur".into()], words].concat()) {
        (Command::New(args), log) => (args.invocation(), args.plan.dir.unwrap_or("/peer".into()), log),
        (Command::Join(args), log) => (args.invocation(), args.dir.unwrap_or("/peer".into()), log),
        other => panic!("{other:?}"),
    }
}

fn must_survive_two_rests(start: &[&str], option: &str) {
    let mut words: Vec<OsString> = start.iter().map(Into::into).collect();
    let plain = read(&words);
    words.push(option.into());
    let asked = read(&words);
    assert_ne!(asked, plain, "{option} has no effect");
    for _ in 0..2 {
        words = restart::arguments(&PeerDir::new(&asked.1), &asked.0, &words).unwrap();
        assert_eq!(read(&words), asked, "a rest loses {option}");
    }
}

#[test]
fn every_option_of_new_and_join_survives_a_rest_or_is_used_up() {
    let mut program = Command::augment_subcommands(observer::commands::program());
    program.build();
    // The tests in `options.rs` show that each of these survives a restart.
    let remembered = PeerOptions::augment_args(clap::Command::new("join"));
    for start in [&["new", "small"][..], &["join"]] {
        for arg in program.find_subcommand(start[0]).unwrap().get_arguments() {
            let name = arg.get_long().unwrap_or(arg.get_id().as_str());
            let is_listed = USED_UP
                .split(' ')
                .chain(WITHOUT_REST.split(' '))
                .any(|listed| listed == name);
            if is_listed || remembered.get_arguments().any(|one| one.get_id() == arg.get_id()) {
                continue;
            }
            let sample = CARRIED
                .iter()
                .find(|sample| sample[2..].split('=').next() == Some(name));
            let sample = sample.unwrap_or_else(|| panic!("add --{name} to Invocation and CARRIED, or to USED_UP"));
            must_survive_two_rests(start, sample);
        }
    }
    must_survive_two_rests(&["join"], "--follow=ab,cd");
}
