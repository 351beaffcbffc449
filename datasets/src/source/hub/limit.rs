//! The limit on all downloads of a process that no peer's network counts.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The bytes a second that all downloads of this process may take, and the time at which those so far were due.
static LIMIT: Mutex<Option<(u64, Instant)>> = Mutex::new(None);

/// Limits all further downloads of this process together.
pub fn limit_downloads(bytes_per_sec: u64) {
    *LIMIT.lock().unwrap_or_else(PoisonError::into_inner) = Some((bytes_per_sec.max(1), Instant::now()));
}

/// Waits until the limit allows these bytes. A pause earns up to a second in advance.
pub(super) fn wait_for_limit(bytes: usize) {
    if let Some((rate, due)) = &mut *LIMIT.lock().unwrap_or_else(PoisonError::into_inner) {
        let earliest = Instant::now().checked_sub(Duration::from_secs(1));
        *due = earliest.unwrap_or(*due).max(*due) + Duration::from_secs_f64(bytes as f64 / *rate as f64);
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
}
