//! Tells whether auditors are still fetching an opening from this peer.
//!
//! The blob store reports each request, but not the end of its answer. So an upload counts as going on for as long as requests or
//! sent bytes follow each other without a pause.

use std::time::{Duration, Instant};

use crate::protocol::round::departure::ASKING_TIME;

const PAUSE: Duration = Duration::from_micros(ASKING_TIME);

#[derive(Default)]
pub(in crate::node) struct OpeningUploads {
    /// The last sign of an upload.
    active_at: Option<Instant>,
    sent: u64,
}

impl OpeningUploads {
    /// Takes the time of the last request for an accumulator, and the bytes of all blobs that this peer has sent to members.
    pub fn observe(&mut self, now: Instant, asked_at: Option<Instant>, sent: u64) {
        self.active_at = self.active_at.max(asked_at);
        if std::mem::replace(&mut self.sent, sent) != sent && self.are_running(now) {
            self.active_at = Some(now);
        }
    }

    pub fn are_running(&self, now: Instant) -> bool {
        self.active_at.is_some_and(|at| now < at + PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_begins_with_a_request_and_ends_with_a_pause() {
        let (mut uploads, began) = (OpeningUploads::default(), Instant::now());
        let at = |secs| began + Duration::from_secs(secs);
        let seen = [
            (1, None, 10, false),
            (2, Some(2), 10, true),
            (6, Some(2), 20, true),
            (10, Some(2), 20, true),
            (11, Some(2), 20, false),
            (12, Some(2), 30, false),
        ];
        for (secs, asked, sent, is_running) in seen {
            uploads.observe(at(secs), asked.map(at), sent);
            assert_eq!(uploads.are_running(at(secs)), is_running, "second {secs}");
        }
    }
}
