//! How much of its text a new run reads, and whether its members fetch the text from its source.

use anyhow::Result;
use coordinatorless::internal::is_public_url;
use datasets::intake::{Demand, StreamOptions};
use observer::output::{Bytes, usage};
use observer::peer_dir::OwnSettings;

use super::{PlannedSets, RunPlan};

/// With one more file of 2.5 GB, this takes under 14 minutes at 100 Mbit/s. It has the tokens for about two rounds of 128
/// fast cards, and the next portion needs one round to pass.
pub(super) fn default_first_bytes() -> Bytes {
    Bytes(7_000_000_000)
}

impl RunPlan {
    /// Returns what the run asks of its first text. `local` are the founder's options.
    pub(crate) fn demand(&self, local: &OwnSettings) -> Demand {
        let has_stages = self.further != PlannedSets::default();
        Demand {
            tokens: self.end_tokens().and(self.tokens_to_come()),
            stream: self.streams.then_some(StreamOptions {
                // Planned stages cannot name the portions that would follow.
                first_bytes: if has_stages { u64::MAX } else { self.stream_first_bytes },
                kept_bytes: local.data_cache(),
                allows: is_public_url,
            }),
        }
    }

    /// # Errors
    /// Members of the run's protocol cannot read a streamed text (exit code 2).
    pub(crate) fn must_allow_streams(&self) -> Result<()> {
        match self.rules().streams_text() {
            true => Ok(()),
            false => Err(usage(format!(
                "protocol = {}: its members cannot read a streamed text; leave out `protocol`, or name the original files without `stream`",
                self.protocol
            ))),
        }
    }
}
