//! How much of its text a new run reads, and whether its members fetch the text from its source.

use std::path::PathBuf;

use anyhow::Result;
use coordinatorless::config::mix::{MAIN, Mix, Weights};
use coordinatorless::internal::is_public_url;
use datasets::intake::{Demand, StreamOptions};
use observer::output::Bytes;
use observer::peer_dir::OwnSettings;

use super::{PlannedSets, RunPlan, Text};

/// Only a text on the Hub has later portions.
pub(crate) fn is_on_hub(sources: &[PathBuf]) -> bool {
    sources.iter().all(|source| source.starts_with("hf://"))
}

/// Returns the share of a set in a stage, 0 to 1.
pub(crate) fn share_of(weights: &Weights, name: &str) -> f64 {
    f64::from(weights.get(name).copied().unwrap_or(0)) / f64::from(weights.values().sum::<u32>())
}

/// A text of a run file: the first one, or that of a further set.
pub(crate) struct PlannedText<'a> {
    pub name: &'a str,
    pub sources: &'a [PathBuf],
    pub streams: bool,
    /// The bytes that a member fetches for one block, as `init` has estimated them.
    pub block_download: Option<Bytes>,
}

impl RunPlan {
    pub(crate) fn texts(&self) -> impl Iterator<Item = PlannedText<'_>> {
        let main = PlannedText {
            name: MAIN,
            sources: if let Text::Paths(paths) = &self.text {
                paths
            } else {
                &[]
            },
            streams: self.streams,
            block_download: self.stream_block_bytes,
        };
        let further = self.further.sets().iter().map(move |set| PlannedText {
            name: &set.name,
            sources: &set.text,
            streams: set.stream.unwrap_or(self.streams && is_on_hub(&set.text)),
            block_download: set.stream_block_bytes,
        });
        [main].into_iter().chain(further)
    }

    /// Returns the stages of the run, with stand-ins for its sets.
    pub(crate) fn drafted_mix(&self) -> Result<Mix> {
        Ok(self.further.draft(self.draft()?)?.to_typed().mix)
    }

    /// Returns what the run asks of the text of a set. `local` are the founder's options.
    pub(crate) fn demand(&self, name: &str, local: &OwnSettings) -> Demand {
        let mut tokens = self.end_tokens().and(self.tokens_to_come());
        let mut stream = StreamOptions {
            first_bytes: self.stream_first_bytes,
            kept_bytes: local.data_cache(),
            is_legacy: false,
            allows: is_public_url,
        };
        let streamed = Vec::from_iter(self.texts().filter(|text| text.streams).map(|text| text.name));
        let has_stages = self.further != PlannedSets::default();
        if has_stages && let Ok(mix) = self.drafted_mix() {
            let seq_len = self.training.seq_len as u64;
            tokens = tokens.map(|all| mix.given_among(name, all.div_ceil(seq_len)).saturating_mul(seq_len));
            if streamed.len() > 1 {
                // The texts share only half of the bytes, because each rounds its part up to whole files.
                stream.first_bytes = (stream.first_bytes as f64 / 2.0 * share_of(mix.stage(0).1, name)) as u64;
                stream.kept_bytes /= streamed.len() as u64;
            }
        }
        Demand {
            tokens,
            stream: streamed.contains(&name).then_some(stream),
        }
    }
}
