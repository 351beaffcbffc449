//! Some peers of a run have a newer version of the program, whose protocol differs.

use std::fs;
use std::path::{Path, PathBuf};

use crate::common::{
    ends_within, leave, murmur, refused, said, start, start_program, status_says, tiny_run, until, up, wait,
};

/// The beginning of the format string with which the program makes the names of its network protocols, as the compiler
/// writes it into the program file.
const NAME: &[u8] = b"murmur/\xc0\x01/";

/// Writes a copy of the program with another name for its protocol, as a newer version has. Returns its path.
fn next_version(home: &Path) -> PathBuf {
    let original = env!("CARGO_BIN_EXE_murmur-compute");
    let mut program = fs::read(original).unwrap();
    let places: Vec<usize> = (0..program.len() - NAME.len())
        .filter(|at| program[*at..].starts_with(NAME))
        .collect();
    assert!(
        !places.is_empty(),
        "the compiler writes the protocol's name in another way; look for it again"
    );
    places.iter().for_each(|at| program[at + 5] = b'R');
    let path = home.join("next");
    fs::copy(original, &path).unwrap();
    fs::write(&path, program).unwrap();
    path
}

#[test]
fn a_peer_of_another_version_says_so_whether_it_is_new_or_a_member() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let next = next_version(home);
    tiny_run(home);
    let a = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let join = ["join", ticket.trim(), "--dir", "b"];
    let b = start(home, "b", "127.0.0.1:0", &join);
    wait(home, "a", &["members>=2"]);
    wait(home, "b", &["healthy"]);

    // Anybody can give out a ticket for a run of any size.
    let small = [
        "--dir",
        "small",
        "--relay",
        "none",
        "--bind",
        "127.0.0.1:0",
        "--max-disk",
        "10k",
    ];
    refused(home, &[&join[..2], &small].concat(), 2, &["--max-disk", "at least"]);

    let newcomer = ["join", ticket.trim(), "--dir", "c"];
    let mut c = start_program(&next, home, "c", "127.0.0.1:0", &newcomer);
    assert_eq!(ends_within(&mut c.0, 60), Some(1), "{}", said(home, "c"));
    assert!(said(home, "c").contains("version"), "{}", said(home, "c"));

    leave(home, "b", b);
    let before = said(home, "b").len();
    let _b = start_program(&next, home, "b", "127.0.0.1:0", &["join", "--dir", "b"]);
    until(home, "it names the cause and the remedy", 60, || {
        said(home, "b")[before..].contains("version") && status_says(home, "b", &["version", "install the same one"])
    });
    leave(home, "a", a);
}
