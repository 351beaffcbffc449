//! Prints the end of the peers' logs when a test fails, because the test's folder is deleted afterwards.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::{fs, panic};

const LINES: usize = 30;

thread_local! {
    static HOMES: RefCell<BTreeSet<PathBuf>> = RefCell::default();
}

/// Lets a panic of this thread print the end of each `*.log` in `home` and below it.
pub fn show_on_failure(home: &Path) {
    static HOOK: Once = Once::new();
    HOMES.with_borrow_mut(|homes| homes.insert(home.to_owned()));
    HOOK.call_once(|| {
        let print_message = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            print_message(info);
            HOMES.take().iter().for_each(|home| print_ends(home, home));
        }));
    });
}

/// Prints lines of the form `NAME.log | TEXT`, which the gate repeats in its summary.
fn print_ends(home: &Path, folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (path, Ok(kind)) = (entry.path(), entry.file_type()) else {
            continue;
        };
        if kind.is_dir() {
            print_ends(home, &path);
        } else if kind.is_file() && path.extension() == Some("log".as_ref()) {
            let bytes = fs::read(&path).unwrap_or_default();
            let text = String::from_utf8_lossy(&bytes);
            for line in text.lines().skip(text.lines().count().saturating_sub(LINES)) {
                eprintln!("{} | {line}", path.strip_prefix(home).unwrap_or(&path).display());
            }
        }
    }
}

#[test]
fn a_failed_test_prints_the_end_of_each_log() {
    const FAILS_IN: &str = "TEST_FAILS_IN";
    if let Some(home) = std::env::var_os(FAILS_IN) {
        super::command(home.as_ref(), &["status"]);
        panic!("on purpose");
    }
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("demo")).unwrap();
    fs::write(home.path().join("a.log"), format!("first\n{}", "later\n".repeat(LINES))).unwrap();
    fs::write(home.path().join("demo/peer.log"), b"cut \xc3").unwrap();
    let mut test = std::process::Command::new(std::env::current_exe().unwrap());
    test.args(["a_failed_test_prints_the_end_of_each_log", "--nocapture"]);
    let said = super::stderr(&test.env(FAILS_IN, home.path()).output().unwrap());
    assert_eq!(said.matches("a.log | later").count(), LINES, "{said}");
    assert!(
        said.contains("on purpose") && said.contains("demo/peer.log | cut"),
        "{said}"
    );
    assert!(!said.contains("| first"), "{said}");
}
