//! Finds out what has started this process, and asks its user. A script waits for a peer's end, so its peer must not wait for a person.

use std::io::{IsTerminal, stdin, stdout};
use std::{env, fs};

use anyhow::Result;
use observer::output::usage;
use rustix::process::{getpgrp, getpid, getppid};

/// Programs that a user types before a command, and that stay as its parent.
const LAUNCHERS: [&str; 4] = ["uv", "uvx", "sudo", "time"];

/// Returns whether a user has typed this command at a terminal. An interactive shell gives each command its own process
/// group, while a script shares its group and its terminal with its commands.
pub fn is_interactive() -> bool {
    let leader = getpgrp();
    let name = fs::read_to_string(format!("/proc/{}/comm", leader.as_raw_nonzero())).unwrap_or_default();
    let has_launcher = getppid() == Some(leader) && LAUNCHERS.contains(&name.trim());
    stdin().is_terminal() && stdout().is_terminal() && (leader == getpid() || has_launcher)
}

/// Returns whether this process is the main one of a systemd service. Its children inherit the variable.
pub fn is_service() -> bool {
    env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string())
}

/// Asks the user a question, and returns whether the answer is yes. `remedy` tells a script how to do without the question.
///
/// # Errors
/// There is no terminal (exit code 2).
pub fn confirm(question: &str, remedy: &str) -> Result<bool> {
    if !stdin().is_terminal() {
        return Err(usage(format!("nobody can be asked here; {remedy}")));
    }
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    Ok(is_yes(&answer))
}

pub(super) fn is_yes(answer: &str) -> bool {
    matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}
