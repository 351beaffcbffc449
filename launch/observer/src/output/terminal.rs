//! Prints messages, progress and JSON, so that no text can control the terminal.

use std::io::{IsTerminal, Write};
use std::path::Path;

use anyhow::Result;
use coordinatorless::notice::printable;
use serde::Serialize;

use super::logins::without_logins;

/// Erases the terminal's current line, which may show what the peer is doing ([`Progress::stage`]).
const ERASE_LINE: &str = "\r\x1b[K";
/// Erases the line from the cursor on.
pub(super) const ERASE_REST: &str = "\x1b[K";

/// Prints a message to stderr. Does nothing if stderr is closed, where `eprintln!` would panic.
pub fn complain(message: &str) {
    let _ = writeln!(std::io::stderr(), "murmur: {}", without_logins(message));
}

/// Returns whether an output is a terminal that can move its cursor.
pub fn is_screen(output: &impl IsTerminal) -> bool {
    let kind = std::env::var("TERM").unwrap_or_default();
    output.is_terminal() && !matches!(kind.as_str(), "" | "dumb")
}

/// Replaces the control characters in each line of a text. The text may quote other peers, which must not control the terminal.
pub(super) fn lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(printable).collect();
    lines.join("\n")
}

/// Returns a path as a shell reads it: in quotes if it has blanks or other special characters.
pub fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    let plain = |c: char| c.is_alphanumeric() || "/._-+:@%,=".contains(c);
    match !text.is_empty() && text.chars().all(plain) {
        true => text,
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Prints one JSON object on a line of stdout.
///
/// # Errors
/// The value has no JSON form.
pub fn print_json(value: &impl Serialize) -> Result<()> {
    println!("{}", serde_json::to_string(value)?);
    Ok(())
}

/// Prints the progress of a run to stdout, or to stderr if stdout is for a JSON report. The default prints plain lines to stdout.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    to_stderr: bool,
    /// Whether the output is a terminal that can move its cursor.
    terminal: bool,
    colour: bool,
}

impl Progress {
    /// `json`: whether stdout is for a JSON report.
    pub fn new(json: bool) -> Self {
        let terminal = if json {
            is_screen(&std::io::stderr())
        } else {
            is_screen(&std::io::stdout())
        };
        Self {
            to_stderr: json,
            terminal,
            colour: terminal && std::env::var_os("NO_COLOR").is_none(),
        }
    }

    /// Prints lines for the user. Replaces control characters, so that the text cannot control the terminal.
    pub fn line(&self, text: &str) {
        self.print(&lines(text));
    }

    /// Prints an event, such as a new member, between the lines of two rounds.
    pub fn note(&self, text: &str) {
        self.print(&self.note_line(text));
    }

    /// Returns the line that [`Progress::note`] prints.
    pub fn note_line(&self, text: &str) -> String {
        self.paint("33", &format!("      {}", printable(text)))
    }

    pub fn head(&self, text: &str) {
        self.print(&self.paint("1", &lines(text)));
    }

    /// Prints `text` as it is. The caller must have replaced control characters in texts from other peers.
    pub fn print(&self, text: &str) {
        self.write(&self.drawn(text, true));
    }

    /// Shows what a running peer does now, on a terminal only. The next output takes the place of this text.
    pub fn stage(&self, text: &str) {
        // A peer in the background of a shell must not erase what the user types.
        // SAFETY: both calls take and return numbers only.
        if unsafe { libc::tcgetpgrp(libc::STDOUT_FILENO) != libc::getpgrp() } {
            return;
        }
        self.write(&self.drawn(&self.paint("2", &format!("      {text}")), false));
    }

    /// Returns the characters that print a text. `stays` is false for a text that the next output replaces
    /// ([`Progress::stage`]).
    fn drawn(&self, text: &str, stays: bool) -> String {
        match (self.terminal, stays) {
            (false, true) => format!("{text}\n"),
            (false, false) => String::new(),
            (true, true) => format!("{ERASE_LINE}{text}\n"),
            // A narrow terminal cuts the text off instead of wrapping it, since only one line is erased later. The cursor returns to the start of the
            // line, so that output from elsewhere, such as a log message, overwrites the text.
            (true, false) => format!("{ERASE_LINE}\x1b[?7l{text}\x1b[?7h\r"),
        }
    }

    fn write(&self, text: &str) {
        let (mut stdout, mut stderr) = (std::io::stdout(), std::io::stderr());
        let output: &mut dyn Write = if self.to_stderr { &mut stderr } else { &mut stdout };
        // Training continues if nobody reads the output any more.
        let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
    }

    /// Returns a text in a colour or style, given by its terminal code, if the output has colours.
    pub fn paint(&self, code: &str, text: &str) -> String {
        if self.colour {
            format!("\x1b[{code}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_shows_the_stage_and_the_next_line_replaces_it() {
        let file = Progress::default();
        assert_eq!(
            file.drawn("training", false) + &file.drawn("round 1", true),
            "round 1\n"
        );
        let terminal = Progress { terminal: true, ..file };
        let stage = terminal.drawn("training", false);
        assert!(stage.contains("training") && stage.ends_with('\r'), "{stage:?}");
        assert_eq!(terminal.drawn("round 1", true), "\r\u{1b}[Kround 1\n");
    }

    #[test]
    fn a_printed_path_can_be_pasted_into_a_shell() {
        for (path, shown) in [
            ("/srv/peer-1", "/srv/peer-1"),
            ("m ü ß", "'m ü ß'"),
            ("it's", r"'it'\''s'"),
            ("a;b", "'a;b'"),
        ] {
            assert_eq!(quoted(Path::new(path)), shown);
        }
    }
}
