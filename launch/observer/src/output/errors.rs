//! Errors of commands, and their exit codes.
//!
//! The exit code is 2 if the user has to change the command or its input, and 1 for all other failures.

use std::fmt;

use coordinatorless::node::NodeError;

use super::terminal::lines;

/// Exit code of a peer that is banned from its run. Starting it again is of no use.
pub const BANNED: u8 = 3;

/// Exit code if the model is ruined, or if the run has paused because it could not repair the model.
pub const RUINED: u8 = 4;

/// Wrong usage or input. The message says what was found, what is allowed and what to do.
#[derive(Debug)]
pub struct Usage(String);

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Usage {}

/// Returns an error that ends the process with exit code 2.
pub fn usage(message: impl fmt::Display) -> anyhow::Error {
    anyhow::Error::new(Usage(message.to_string()))
}

#[derive(Debug)]
struct Ruined(String);

impl fmt::Display for Ruined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Ruined {}

/// Returns an error that ends the process with the exit code [`RUINED`].
pub fn ruined(message: String) -> anyhow::Error {
    anyhow::Error::new(Ruined(message))
}

pub fn exit_code(error: &anyhow::Error) -> u8 {
    match (error.downcast_ref::<Usage>(), error.downcast_ref::<NodeError>()) {
        (Some(_), _) => 2,
        (None, Some(NodeError::Banned(_))) => BANNED,
        _ if error.is::<Ruined>() => RUINED,
        _ => 1,
    }
}

/// Returns the error with its causes in one line. Leaves out causes that the text before them contains.
pub fn describe(error: &anyhow::Error) -> String {
    let mut text = without_backtrace(&error.to_string()).to_owned();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        let cause = without_backtrace(&cause);
        if !text.contains(cause) {
            text.push_str(": ");
            text.push_str(cause);
        }
    }
    lines(&text)
}

/// Cuts off the C++ backtrace with which libtorch ends its messages. In the message of a panic, line breaks are escaped.
pub(super) fn without_backtrace(message: &str) -> &str {
    let starts = ["\nException raised from ", "\\nException raised from "];
    let start = starts.into_iter().find_map(|start| message.find(start));
    start.map_or(message, |start| message[..start].trim_end())
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn an_error_cannot_control_the_terminal() {
        let quoted = anyhow::anyhow!("closed by peer: \u{1b}[2J\u{7}").context("cannot join");
        assert_eq!(describe(&quoted), "cannot join: closed by peer: \u{fffd}[2J\u{fffd}");
    }

    #[test]
    fn wrong_input_ends_with_2_even_under_a_context() {
        let wrong: anyhow::Result<()> = Err(usage("no such file"));
        assert_eq!(exit_code(&wrong.context("reading the run").unwrap_err()), 2);
        assert_eq!(exit_code(&anyhow::anyhow!("the disk is full")), 1);
    }

    #[test]
    fn a_cause_is_not_repeated() {
        #[derive(Debug)]
        struct Disk(std::io::Error);
        impl fmt::Display for Disk {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "disk: {}", self.0)
            }
        }
        impl std::error::Error for Disk {
            fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
                Some(&self.0)
            }
        }
        let full = Disk(std::io::Error::other("no space left"));
        let error = anyhow::Error::new(full).context("the record store failed");
        assert_eq!(describe(&error), "the record store failed: disk: no space left");
    }

    #[test]
    fn errors_of_libtorch_lose_their_backtrace() {
        let raw = "CUDA out of memory.\nException raised from malloc at a.cpp:1 (most recent call first):\nframe #0: c10::Error";
        let error = anyhow::anyhow!(raw).context("cannot train");
        assert_eq!(describe(&error), "cannot train: CUDA out of memory.");
        assert_eq!(without_backtrace(&format!("{raw:?}")), "\"CUDA out of memory.");
    }
}
