//! The log, which goes to stderr.

use std::fmt;
use std::io::IsTerminal;

use tracing::{Event, Level};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry};

use super::logins;
use super::terminal::{ERASE_REST, is_screen};

/// The default of `--log`. iroh's relay transport often logs an error while it shuts down in good order; the peer itself
/// reports a relay that cannot be reached.
pub const DEFAULT_LOG: &str = concat!(
    "murmur=info,observer=warn,coordinatorless=warn,gradient_verify=info,datasets=info,trainer=warn,",
    "iroh_blobs=off,iroh::socket::transports::relay=off,error"
);

/// Starts to log the messages that pass `filter`.
pub(super) fn start(filter: EnvFilter) {
    let is_terminal = std::io::stderr().is_terminal();
    let printer = tracing_subscriber::fmt::layer()
        .with_ansi(is_terminal)
        .with_writer(|| logins::Log)
        .with_target(false)
        // By default, the logger reports a failed write with `eprintln!`, which panics if stderr is closed.
        .log_internal_errors(false);
    // A log file and a debug log need the time of each message.
    let printer = match is_terminal && filter.max_level_hint().is_some_and(|most| most <= Level::INFO) {
        true => printer.event_format(Unstamped).boxed(),
        false => printer.boxed(),
    };
    tracing_subscriber::registry()
        .with(printer.with_filter(filter))
        .with(crate::relay_limit::listener())
        .init();
}

/// Prints log messages like the program's other messages.
struct Unstamped;

impl FormatEvent<Registry, DefaultFields> for Unstamped {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        writer.write_str(match *event.metadata().level() {
            Level::WARN => "Warning: ",
            _ => "murmur: ",
        })?;
        context.format_fields(writer.by_ref(), event)?;
        // The message may have overwritten only a part of a longer stage.
        if is_screen(&std::io::stderr()) {
            writer.write_str(ERASE_REST)?;
        }
        writeln!(writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_log_has_errors_of_iroh_but_not_that_of_its_orderly_shutdown() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let printer = tracing_subscriber::fmt().with_writer(log.reopen().unwrap());
        tracing::subscriber::with_default(printer.with_env_filter(DEFAULT_LOG).finish(), || {
            tracing::error!(target: "iroh::socket::transports::relay", "relay_recv_channel closed");
            tracing::error!(target: "iroh::socket", "the socket failed");
        });
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert!(text.contains("socket failed") && !text.contains("closed"), "{text}");
    }
}
