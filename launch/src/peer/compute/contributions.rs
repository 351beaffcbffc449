//! Reads contributions from the blob store for the threads that compute, one record at a time.

use anyhow::{Context, Result, anyhow};
use coordinatorless::net::Net;
use coordinatorless::node::{RecordWithShards, read_record};
use tokio::runtime::Handle;

#[derive(Clone)]
pub struct Contributions {
    net: Net,
    runtime: Handle,
}

impl Contributions {
    /// Must be called within the runtime of `net`.
    pub fn new(net: Net) -> Self {
        Self {
            net,
            runtime: Handle::current(),
        }
    }

    /// Returns a record of a model's source with its shards.
    ///
    /// # Errors
    /// The blob store has lost a shard, and no peer has it.
    pub fn read(&self, step: &RecordWithShards) -> Result<RecordWithShards> {
        let (net, decided) = (self.net.clone(), step.decided.clone());
        // `Handle::block_on` would panic if the runtime ends meanwhile.
        let task = self
            .runtime
            .spawn(async move { read_record(&net, decided, &net.connected()).await });
        let read = futures::executor::block_on(task).context("the peer stops")?;
        read.map_err(|reason| anyhow!(reason))
    }
}
