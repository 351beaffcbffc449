//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.

pub mod peer_file;

use std::path::Path;

use anyhow::Result;
use serde::Serialize;

use crate::end::RunEnded;
use crate::events::{Diagnosed, Entry, Event, EventLog, Status, StatusFile};
use crate::health::Diagnosis;

impl EventLog {
    #[deprecated(note = "use `log`")]
    pub fn write(&mut self, event: Event) -> Result<()> {
        self.log(Entry::Event(event))
    }

    #[deprecated(note = "use `log`")]
    pub fn write_end(&mut self, end: &RunEnded) -> Result<()> {
        self.log(Entry::RunEnded(end.clone()))
    }

    /// Logs an event that names its own `ev`.
    #[deprecated(note = "use `log`")]
    pub fn write_other(&mut self, event: &impl Serialize) -> Result<()> {
        self.append_now(event)
    }
}

impl StatusFile {
    #[deprecated(note = "cannot name the cause of the state `other`")]
    pub fn write(&mut self, dir: &Path, mut status: Status) -> Result<()> {
        let health = status.health.take().map(Diagnosis::of);
        self.update(dir, Diagnosed::new(status, health))
    }
}
