//! The start and the end of a command's process.

use std::io::Write;
use std::os::fd::AsRawFd;

use anyhow::Result;
use coordinatorless::notice::printable;
use tracing_subscriber::EnvFilter;

use super::errors::{describe, exit_code, without_backtrace};
use super::terminal::complain;

/// Exit code if the reader of stdout has closed the pipe. Shells report the same code for a process that SIGPIPE ended.
const BROKEN_PIPE: u8 = 128 + 13;

/// Ends the process at once, without waiting for threads that still compute. A training step may take minutes on a slow machine.
pub fn exit(code: u8) -> ! {
    // If stdout cannot be written, its reader has gone, and the process ends anyway.
    let _ = std::io::stdout().flush();
    // SAFETY: `_exit` takes a plain number, touches no memory of this process and never returns. Unlike `exit`, it does not run the destructors of
    // libtorch, which would free memory that libtorch's threads may still use. Files stay complete, because their owners write them under a temporary
    // name and then rename them.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Runs a command: logs to stderr by the filter `log`, prints the error if there is one, and returns the exit code.
pub fn run(log: &str, command: impl FnOnce() -> Result<()>) -> u8 {
    handle_panics();
    let filter = match EnvFilter::try_new(log) {
        Ok(filter) => filter,
        Err(error) => {
            complain(&format!(
                "--log {log}: {error}; write for example --log debug or --log iroh=info,error"
            ));
            return 2;
        }
    };
    super::log::start(filter);
    match command() {
        Ok(()) => 0,
        Err(error) => {
            complain(&describe(&error));
            exit_code(&error)
        }
    }
}

/// Ends the process quietly when `println!` fails because the reader has closed the pipe, as in `murmur ledger show | head -3`. Running peers print
/// with [`Progress`](super::Progress), which ignores a closed pipe, so they continue.
///
/// A command that waits between its lines also calls [`exit_without_reader`]. Other panics are printed, without libtorch's backtrace.
fn handle_panics() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let message = info.payload_as_str().unwrap_or_default();
        if message.starts_with("failed printing to stdout") && message.contains("Broken pipe") {
            exit(BROKEN_PIPE);
        }
        let short = without_backtrace(message);
        if short.len() < message.len() {
            let thread = std::thread::current();
            let name = thread.name().unwrap_or("?");
            return complain(&format!("the thread {name} panicked: {}", printable(short)));
        }
        default(info);
    }));
}

/// Ends the process quietly if the reader of stdout has closed the pipe. A command that may have nothing to print for minutes calls this regularly,
/// since otherwise it would notice only when it prints again.
pub fn exit_without_reader() {
    if is_reader_gone(&std::io::stdout()) {
        exit(BROKEN_PIPE);
    }
}

fn is_reader_gone(output: &impl AsRawFd) -> bool {
    let mut polled = libc::pollfd {
        fd: output.as_raw_fd(),
        events: 0,
        revents: 0,
    };
    // SAFETY: The pointer is valid for one `pollfd`, as the second argument says, and `poll` does not keep it. With a timeout of 0, `poll` returns at
    // once.
    let found = unsafe { libc::poll(&raw mut polled, 1, 0) };
    found > 0 && polled.revents & (libc::POLLERR | libc::POLLHUP) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_goes_away_is_noticed_without_printing() {
        let (reader, writer) = std::io::pipe().unwrap();
        assert!(!is_reader_gone(&writer));
        drop(reader);
        assert!(is_reader_gone(&writer));
        assert!(!is_reader_gone(&tempfile::tempfile().unwrap()));
    }
}
