//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.
#![allow(deprecated)]

pub mod peer_file;

use std::path::Path;
use std::time::Instant;

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::Mix;
use coordinatorless::node::ModelSource;
use coordinatorless::types::{BatchIndex, Round};
use observer::output::{Progress, count};
use observer::peer_dir::{PeerDir, PeerFile};
use trainer::codec::AnyCodec;
use trainer::config::{ModelConfig, TrainingConfig};

use crate::commands::member::create_telling;
use crate::forecast::{Expected, Forecast};
use crate::peer::context::{ReadShards, RunContext};
use crate::run_file::{RunPlan, audited_leaves, codec_of, memory_of};
use crate::vocabulary::Vocabulary;

#[deprecated(note = "knows no captured models, and no protocol after 16; use `RunContext::accumulator_shape`")]
pub fn samples_accumulators(model: &ModelConfig, training: &TrainingConfig) -> Result<bool> {
    Ok(audited_leaves(&model.into(), training, 16, 0)?.is_some())
}

#[deprecated(note = "use `codec_of`")]
pub fn codec(model: &ModelConfig, training: &TrainingConfig) -> Result<AnyCodec> {
    codec_of(&model.into(), training)
}

#[deprecated(note = "use `memory_of`")]
pub fn memory_on_cpu(model: &ModelConfig, training: &TrainingConfig) -> u64 {
    memory_of(&model.into(), training)
}

impl RunContext {
    /// Returns the mix after all amendments in [`Self::charters`]. It holds for the batches of earlier rounds too.
    fn newest_mix(&self) -> Mix {
        self.charters().present().settings(&self.config, Round(u64::MAX)).mix()
    }

    /// Returns the sequences of one batch of the present branch. Waits until `deadline` for blocks of the text that have to
    /// be fetched.
    ///
    /// # Errors
    /// A part of the text is not on this machine, and no peer delivers it in time.
    pub fn batch(&self, index: BatchIndex, deadline: Instant) -> Result<Vec<Vec<u32>>> {
        self.batches(&self.newest_mix()).tokens(index, deadline)
    }

    /// Starts to fetch the text of these batches in the background, before training needs it.
    pub fn fetch_ahead(&self, batches: impl IntoIterator<Item = BatchIndex>) {
        self.batches(&self.newest_mix()).fetch_ahead(batches);
    }

    /// Returns the indices of a batch's sequences within the training data of a run with one set.
    pub fn sequences(&self, index: BatchIndex) -> impl Iterator<Item = u64> + '_ {
        let mix = self.newest_mix();
        Vec::from_iter(mix.batch(index).map(|(_, position)| self.order.at(position))).into_iter()
    }

    /// Returns the agreed state from a snapshot and the records since. `read` gives the shards of one record at a time.
    /// Training and audits also need the optimizer's state, which [`Self::round_start`] adds.
    ///
    /// # Errors
    /// The bytes are no snapshot of this model, or a contribution does not decode.
    pub fn rebuild_streaming(&self, source: ModelSource, read: ReadShards<'_>) -> Result<Vec<f32>> {
        Ok(self.round_start(source, read)?.agreed)
    }

    #[deprecated(note = "use `rebuild_streaming`")]
    pub fn rebuild(&self, source: ModelSource) -> Result<Vec<f32>> {
        self.rebuild_streaming(source, &|step| Ok(step.clone()))
    }
}

#[deprecated(note = "use `create_telling`")]
pub fn create(plan: &RunPlan, dir: Option<&Path>, local: &PeerFile) -> Result<(PeerDir, RunConfig)> {
    create_telling(plan, dir, local, Progress::new(false))
}

impl Vocabulary {
    /// Returns the text of generated token ids, without the end-of-text token if it is the last one.
    pub fn decode_answer(&self, ids: &[u32]) -> Option<String> {
        self.decode_continuation(&[], ids)
    }
}

impl RunPlan {
    /// Describes the run's length, and its outer learning rate and `beta`, in one line.
    pub fn length(&self) -> String {
        let expected = Expected::of(self).unwrap_or(Expected::USUAL);
        let forecast = Forecast::of(self, expected.members, &expected.machine(self));
        let rounds = forecast.ok().and_then(|forecast| forecast.rounds);
        let length = match (self.end_tokens(), count(rounds.unwrap_or(0), "round")) {
            (Some(tokens), all) => format!("ends after {} (about {all})", count(tokens, "token")),
            (None, all) if rounds.is_some() => format!("is planned for {all}"),
            (None, _) => "has no planned end".to_owned(),
        };
        format!("The run {length}, and trains with {}.", self.rates_in_words(rounds))
    }
}
