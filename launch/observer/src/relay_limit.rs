//! Notices that a relay limits this process's traffic. The relay says so once for each connection, and iroh passes that
//! on only as a message to the log.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};

use iroh_relay::protos::relay::Status;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

static WAS_REACHED: AtomicBool = AtomicBool::new(false);

/// Returns whether a relay has slowed this process down since its start.
pub fn was_reached() -> bool {
    WAS_REACHED.load(Ordering::Relaxed)
}

/// Returns the part of the logger that waits for iroh's message, whatever `--log` says.
pub(crate) fn listener<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    Listener.with_filter(Targets::new().with_target("iroh::socket::transports::relay", Level::WARN))
}

struct Listener;

impl<S: Subscriber> Layer<S> for Listener {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |_: &Field, value: &dyn Debug| {
            if format!("{value:?}") == Status::RateLimited.to_string() {
                WAS_REACHED.store(true, Ordering::Relaxed);
            }
        });
    }
}
