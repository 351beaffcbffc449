//! How many members an open run has room for, and how many applicants wait.

use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::names::short_ids;
use crate::output::count;

/// The most applicants that are named.
const NAMED: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seats {
    pub max_members: usize,
    pub free: usize,
    /// The applicants in the queue.
    pub waiting: usize,
    /// The first of them.
    #[serde(default)]
    pub queue: Vec<PeerId>,
}

impl Seats {
    /// Returns `None` unless strangers may join the run.
    pub fn of(chain: &ChainState, config: &RunConfig) -> Option<Self> {
        let run = chain.view(config);
        (run.is_open() && !run.is_trained()).then(|| Self {
            max_members: run.seats(),
            free: run.free_seats(),
            waiting: chain.strangers.queue_length(),
            queue: chain.strangers.waiting().take(NAMED).collect(),
        })
    }

    pub fn in_words(&self) -> String {
        let queue = match self.waiting {
            0 if self.free == 0 => " Its queue is empty, and a newcomer would wait there.".to_owned(),
            0 => String::new(),
            waiting => format!(
                " Its queue has {}: {}{}.",
                count(waiting as u64, "applicant"),
                short_ids(self.queue.iter().copied()),
                if waiting > self.queue.len() { ", …" } else { "" }
            ),
        };
        format!(
            "The run has room for {}, and has {}.{queue}",
            count(self.max_members as u64, "member"),
            count(self.free as u64, "free seat")
        )
    }
}
