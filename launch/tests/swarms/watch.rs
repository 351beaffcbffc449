//! `murmur watch`: lines for a file or a pipe, and a screen in a terminal. Warnings differ between the two, too.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{
    Running, command, decided, ends_within, interrupt, leave, murmur, stderr, tiny_run, up, wait, wait_for_rounds,
};

/// Starts `murmur watch` for peer `a`, with a file as its output.
fn watch(home: &Path, output: &str) -> Running {
    let child = command(home, &["watch", "--dir", "a"])
        .stdin(Stdio::null())
        .stdout(File::create(home.join(output)).unwrap())
        .spawn()
        .unwrap();
    Running(child)
}

/// Starts `murmur watch` for peer `a` in a terminal of its own. A file records the terminal's output.
fn watch_in_terminal(home: &Path, output: &str) -> Running {
    let program = env!("CARGO_BIN_EXE_murmur");
    let shell = format!("stty cols 80 rows 24; exec '{program}' watch --dir a");
    let child = Command::new("script")
        .args(["-qec", &shell, "/dev/null"])
        .current_dir(home)
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .stdout(File::create(home.join(output)).unwrap())
        .spawn();
    Running(child.expect("the program `script` of util-linux"))
}

/// Waits until a file contains a text.
fn await_text(path: &Path, text: &str) {
    let begun = Instant::now();
    let read = || String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
    while !read().contains(text) {
        assert!(
            begun.elapsed() < Duration::from_secs(30),
            "expected {text:?}: {}",
            read()
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_run_is_followed_in_lines_until_the_peer_stops_and_on_a_screen_until_q() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let peer = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);

    let mut lines = watch(home, "lines.txt");
    let mut interrupted = watch(home, "interrupted.txt");
    await_text(&home.join("interrupted.txt"), "  loss ");
    interrupt(&interrupted);
    assert_eq!(ends_within(&mut interrupted.0, 10), Some(0));

    let mut screen = watch_in_terminal(home, "screen.txt");
    let output = home.join("screen.txt");
    await_text(&output, "Members");
    screen.0.stdin.as_mut().unwrap().write_all(b"q").unwrap();
    assert_eq!(ends_within(&mut screen.0, 10), Some(0));
    // The command has left the alternate screen, so the terminal shows again what it showed before.
    await_text(&output, "\u{1b}[?1049l");

    wait_for_rounds(home, "a", 1);
    leave(home, "a", peer);
    assert_eq!(ends_within(&mut lines.0, 10), Some(0));
    let text = fs::read_to_string(home.join("lines.txt")).unwrap();
    let last = decided(home, "a").last().unwrap()["round"].as_u64().unwrap();
    for part in [
        format!("round {last:>4}  loss ").as_str(),
        "this peer stopped: left in good order",
        "stopped; this was its last state",
    ] {
        assert!(text.contains(part), "expected {part:?}:\n{text}");
    }

    let later = murmur(home, &["watch", "--dir", "a"]);
    let text = String::from_utf8_lossy(&later.stdout).into_owned();
    assert!(
        later.status.success() && text.contains("stopped; this was its last state"),
        "{text}"
    );

    // A key that was typed ahead races with the first look at the peer's files, so one try would prove little.
    for _ in 0..10 {
        let mut screen = watch_in_terminal(home, "screen.txt");
        screen.0.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        await_text(&output, "Members");
        screen.0.stdin.as_mut().unwrap().write_all(b"q").unwrap();
        assert_eq!(ends_within(&mut screen.0, 10), Some(0));
        let text = fs::read_to_string(&output).unwrap();
        // Moves of the cursor separate the words of "or wait some seconds."
        assert!(!text.contains("seconds."), "the peer was shown as not started: {text}");
    }
}

#[test]
fn only_logs_give_a_warning_a_time_stamp() {
    let home = tempfile::tempdir().unwrap();
    let in_terminal = |rest: &str| {
        let shell = format!(
            "'{}' new demo --show --open {rest} >/dev/null",
            env!("CARGO_BIN_EXE_murmur")
        );
        let output = Command::new("script")
            .args(["-qec", &shell, "/dev/null"])
            .env_remove("MURMUR_LOG")
            .env("TERM", "xterm")
            .output();
        String::from_utf8(output.expect("the program `script` of util-linux").stdout).unwrap()
    };
    let plain = in_terminal("");
    assert!(plain.starts_with("Warning: --show prints"), "{plain}");
    assert!(plain.ends_with("\x1b[K\r\n"), "the rest of a stage stays: {plain:?}");
    for log in [
        in_terminal("--log debug"),
        stderr(&murmur(home.path(), &["new", "demo", "--show", "--open"])),
    ] {
        assert!(log.contains("WARN") && !log.contains("Warning"), "{log}");
    }
}
