//! Takes warnings from the computing threads to the reporter, which prints them and writes them into the event log.

use coordinatorless::notice::Notice;
use tokio::sync::mpsc;

/// The sender is weak, because the reporter must end even if a thread still computes.
#[derive(Clone)]
pub struct Warnings(mpsc::WeakSender<Notice>);

impl Warnings {
    pub fn new(notices: &mpsc::Sender<Notice>) -> Self {
        Self(notices.downgrade())
    }

    /// Never waits. If the reporter is gone or far behind, only the terminal gets the warning.
    pub fn send(&self, text: String) {
        let send = |notices: mpsc::Sender<Notice>| notices.try_send(Notice::Warning(text.clone())).is_ok();
        if !self.0.upgrade().is_some_and(send) {
            tracing::warn!("{text}");
        }
    }
}
