//! Everything that follows from a run's configuration: the model's shape, the training settings, the codec, the data,
//! and the computations that all peers do alike.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coordinatorless::chain::audits::sketched_steps;
use coordinatorless::config::mix::Mix;
use coordinatorless::config::{AgreedConfig, RunConfig};
use coordinatorless::net::Net;
use coordinatorless::node::{AccumulatorShape, Charters, RecordWithShards};
use coordinatorless::types::{BatchIndex, Branch, DataRange, Hash, Round, RunId};
use datasets::{Order, Vocabulary};
use observer::output::usage;
use observer::peer_dir::PeerDir;
use trainer::aggregate::Weighted;
use trainer::architecture::Architecture;
use trainer::checkpoint;
use trainer::codec::{ACCUMULATOR_LEAF, AnyCodec};
use trainer::config::TrainingConfig;
use trainer::device::require_determinism;
use trainer::graph::Graph;
use trainer::model::{FrozenModel, Layout, Model, init_adapters, init_flat};
use trainer::placement::Placement;
use trainer::sketch::SKETCH_VALUES;

use super::data::batches::Batches;
use super::data::sets::Sets;
use super::data::text::{Sources, Text};
use super::settings::Settings;
use crate::model::captured::{read_graph, sandboxed};
use crate::model::start_model::StartModel;
use crate::peer_files::{dataset, vocabulary};
use crate::run_file::{codec_of, within_main_memory};
use crate::trainer_config::{order_seed, seed_of, trainer_of};

/// Takes a record of a [`ModelSource`](coordinatorless::node::ModelSource), and returns it with its shards.
pub type ReadShards<'a> = &'a dyn Fn(&RecordWithShards) -> Result<RecordWithShards>;

/// Everything that follows from the agreed configuration and the data that it names.
pub struct RunContext {
    /// The configuration in `run.toml`. [`Self::settings`] gives that of a round, with its amendments.
    pub config: RunConfig,
    /// The first training settings.
    pub training: TrainingConfig,
    /// The position of each tensor in the trained parameters. In a run with LoRA, these are the adapters.
    pub layout: Layout,
    /// The codec, which compresses contributions (members' updates). If its settings change during the run, this codec
    /// has those that give the longest contributions, and [`AnyCodec::in_round`] returns the codec of a given round.
    pub codec: AnyCodec,
    /// The position of each tensor in the agreed state: first the model's tensors, then the outer momentum if the run
    /// has one.
    pub agreed: Layout,
    /// The first data set.
    pub text: Text,
    /// The text's vocabulary, which is also the model's.
    pub vocabulary: Vocabulary,
    /// The path and the hash (model root) with which [`load_start_model`](crate::model::source::load_start_model) reads the
    /// model that the run starts from, unless that model is random.
    pub start: Option<(PathBuf, Hash)>,
    pub(super) start_model: Option<StartModel>,
    /// The start model of a run with adapters, once it has been checked.
    frozen: Mutex<Option<FrozenModel>>,
    dir: PeerDir,
    architecture: Architecture,
    graph: Option<Arc<Graph>>,
    run: RunId,
    charters: Charters,
    pub(crate) order: Order,
    sets: Arc<Sets>,
    threads: usize,
}

impl RunContext {
    /// Opens the run's text in a peer's directory, and derives all other fields from the configuration.
    ///
    /// # Errors
    /// The data belong to another run, or the configuration contradicts them.
    pub fn open(config: impl Into<AgreedConfig>, dir: &PeerDir, threads: usize) -> Result<Self> {
        let agreed: AgreedConfig = config.into();
        let (run, config) = (agreed.id(), agreed.settings);
        let (model, training) = trainer_of(&config)?;
        let (data, vocabulary) = (dataset(dir, &config)?, vocabulary(dir, &config)?);
        let (found, expected) = (data.manifest().train_sequences, config.data.sequences);
        if found != expected {
            return Err(usage(format!(
                "the run contradicts itself: its data has {found} training sequences, it says {expected}"
            )));
        }
        let seed = order_seed(&config, run);
        let order = Order::new(blake3::derive_key("murmur/v1/data-order", &seed), data.manifest());
        let start_model = StartModel::of(&config)?;
        let uses_hub_cache = dir.own_settings().is_ok_and(|local| local.hub_login == Some(true));
        Ok(Self {
            run,
            charters: Charters::default(),
            start: start_model.as_ref().map(|start| (dir.start_model(), start.root)),
            start_model,
            frozen: Mutex::default(),
            dir: dir.clone(),
            sets: Sets::new(
                dir.data(),
                seed,
                data.manifest().clone(),
                vocabulary.clone(),
                config.to_typed().mix,
                uses_hub_cache,
            ),
            layout: model.trained_layout(&training),
            agreed: model.agreed_layout(&training),
            codec: codec_of(&model, &training)?,
            config,
            graph: model.outline().map(|outline| read_graph(dir, outline)).transpose()?,
            architecture: model,
            training,
            text: Text::new(data).with_source(&dir.data(), &vocabulary, uses_hub_cache)?,
            vocabulary,
            order,
            threads,
        })
    }

    pub fn architecture(&self) -> &Architecture {
        &self.architecture
    }

    /// Returns the graph of a captured model.
    pub fn graph(&self) -> Option<&Arc<Graph>> {
        self.graph.as_ref()
    }

    /// Returns the run's id.
    pub fn run(&self) -> RunId {
        self.run
    }

    /// Returns the tokens for which the run was planned when it was created.
    pub fn planned_tokens(&self) -> u64 {
        let end = self.config.end_tokens().unwrap_or(self.training.schedule.total_tokens);
        end.saturating_sub(self.config.inherited_tokens())
    }

    /// Returns the amendments from which [`Self::settings`] follow. A node keeps them up to date.
    pub fn charters(&self) -> &Charters {
        &self.charters
    }

    /// Returns the settings of a round.
    ///
    /// # Errors
    /// See [`Settings::of`].
    pub fn settings(&self, branch: Branch, round: Round) -> Result<Settings> {
        Settings::of(&self.config, &self.charters.of(branch), round)
    }

    /// Returns the sequences of one batch by the settings of `run.toml`, without amendments. Waits until `deadline` for
    /// blocks of the text that have to be fetched.
    ///
    /// # Errors
    /// A part of the text is not on this machine, and no peer delivers it in time.
    pub fn unamended_batch(&self, index: BatchIndex, deadline: std::time::Instant) -> Result<Vec<Vec<u32>>> {
        self.batches(&self.config.to_typed().mix).tokens(index, deadline)
    }

    /// Returns how many numbers a peer keeps from round to round: its accumulator (what it has learned but not sent
    /// yet), the optimizer's state if the run carries it over, and the sketches of its last round.
    pub fn local_state_len(&self) -> usize {
        self.layout.total
            + self.architecture.carried(&self.training)
            + sketched_steps(&self.config) as usize * SKETCH_VALUES
    }

    /// Returns the shape of the accumulators that auditors ask for.
    pub fn accumulator_shape(&self) -> AccumulatorShape {
        AccumulatorShape::new(&self.config, 4 * self.layout.total as u64)
    }

    /// Returns whether auditors can check single leaves of an accumulator (4096 values each) instead of the whole. For
    /// this, the codec must compress the values in chunks as long as a leaf.
    pub fn opens_leaves(&self) -> bool {
        matches!(&self.codec, AnyCodec::Sparse(codec) if codec.chunk() == ACCUMULATOR_LEAF)
    }

    /// Connects all data sets to the network; see [`Text::connect`].
    pub(crate) fn connect(&self, net: &Net, sources: Sources) -> Result<()> {
        self.sets.connect(net, sources.clone());
        self.text.connect(net, sources)
    }

    /// Returns the data sets besides the first one.
    pub(crate) fn sets(&self) -> &Arc<Sets> {
        &self.sets
    }

    /// Returns the batches under the mix of a round's settings.
    pub(crate) fn batches<'a>(&'a self, mix: &'a Mix) -> Batches<'a> {
        Batches {
            mix,
            first: (&self.text, &self.order),
            sets: &self.sets,
        }
    }

    /// Returns the model's parameters, which are the first part of an agreed state.
    pub fn parameters<'a>(&self, agreed: &'a [f32]) -> &'a [f32] {
        &agreed[..self.layout.total]
    }

    /// Returns the agreed state before round 1.
    ///
    /// # Errors
    /// The file of the start model is missing or was changed.
    pub fn genesis(&self) -> Result<Vec<f32>> {
        let mut agreed = match self.training.lora {
            Some(lora) => init_adapters(self.architecture.decoder()?, lora, self.training.init_seed),
            None => self.start_parameters()?,
        };
        agreed.resize(self.agreed.total, 0.0);
        Ok(agreed)
    }

    fn start_parameters(&self) -> Result<Vec<f32>> {
        match &self.start_model {
            Some(start) => start.load(&self.dir),
            None => Ok(init_flat(self.architecture.decoder()?, self.training.init_seed)),
        }
    }

    /// Creates a model that takes the run's trained parameters. In a run with a seed, a GPU takes deterministic kernels from then on.
    ///
    /// # Errors
    /// The device has too little memory, or the run trains adapters and the file of its start model is damaged.
    pub fn model_on(&self, placement: impl Into<Placement>) -> Result<Model> {
        let placement = placement.into();
        if placement.device().is_cuda() && seed_of(&self.config).is_some() {
            require_determinism();
        }
        if let Some(graph) = &self.graph {
            // A step that outlasts so many rounds is of no use, whatever its graph declares.
            let patience =
                Duration::try_from_secs_f64(600.0 + 10.0 * self.config.timing.collect_secs).unwrap_or(Duration::MAX);
            return sandboxed(graph, self.training.batch_sequences, &placement, self.threads, patience);
        }
        let Some((lora, frozen)) = self.training.lora.zip(self.frozen()?) else {
            return Ok(Model::new(self.architecture.decoder()?, placement)?);
        };
        let placement = within_main_memory(&self.architecture, &self.training, placement);
        Ok(Model::adapting(
            self.architecture.decoder()?,
            lora,
            &frozen,
            self.training.precision,
            placement,
        )?)
    }

    /// Returns the model below the run's adapters, if it has any. Checks its files at first, and whenever they have changed.
    ///
    /// # Errors
    /// A file is missing or damaged.
    pub(crate) fn frozen(&self) -> Result<Option<FrozenModel>> {
        let mut frozen = self.frozen.lock().unwrap_or_else(PoisonError::into_inner);
        if self.training.lora.is_some() && frozen.as_ref().is_none_or(FrozenModel::has_changed) {
            let start = self
                .start_model
                .as_ref()
                .context("the run has adapters, but no model for them")?;
            *frozen = Some(start.open(&self.dir)?.into_frozen());
        }
        Ok(frozen.clone())
    }

    /// Hashes the frozen model again, because its files can change without a new time stamp.
    pub(crate) fn verify_frozen(&self) -> Result<()> {
        let is_open = self.frozen.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        if is_open && let Some(start) = &self.start_model {
            start.open(&self.dir)?;
        }
        Ok(())
    }

    /// Applies the contributions or sums that a record names. A record is what the members agreed on in a round. All peers get
    /// the same bits.
    ///
    /// # Errors
    /// A contribution does not decode. Either more than a third of the voting weight lied, or this program differs from
    /// that of the others.
    pub fn apply(&self, agreed: &mut [f32], step: &RecordWithShards) -> Result<()> {
        let record = &step.decided.record;
        let failure = || format!("round {} cannot be applied", record.slot.round);
        let update = record.update();
        ensure!(step.shards.len() == update.len(), "{}: shards are missing", failure());
        let tokens: Vec<u64> = record.work().map(|one| one.commit.tokens).collect();
        if tokens.is_empty() {
            return Ok(());
        }
        let settings = self.settings(record.slot.branch, record.slot.round)?;
        let outer = settings.outer_step(&tokens).with_context(failure)?;
        let blobs = update.iter().zip(&step.shards);
        let blobs = blobs.map(|(one, shards)| (&one.commit, shards.as_slice()));
        let moved = match &settings.slices {
            Some(slices) => {
                let sum = |slice| blobs.clone().find(|(one, _)| one.summed_slice() == Some(slice));
                let sums: Vec<_> = (0..slices.sums().len()).map(|slice| Some(sum(slice)?.1)).collect();
                outer.advance_by_sums(agreed, slices, &sums, self.threads)
            }
            None => {
                let work = blobs.filter(|(one, _)| !one.is_empty());
                let work = work.map(|(one, shards)| Weighted {
                    tokens: one.tokens,
                    shards,
                });
                let work: Vec<_> = work.collect();
                outer.advance(agreed, &settings.codec, &work, settings.filter(), self.threads)
            }
        };
        moved.with_context(failure)
    }

    pub(super) fn threads(&self) -> usize {
        self.threads
    }

    /// Returns the hash of an agreed state (model root).
    pub fn root(&self, agreed: &[f32]) -> Hash {
        Hash(checkpoint::model_root_with(&self.agreed, agreed, self.threads))
    }
}

/// Returns the batches of these ranges in the order of training.
pub fn batch_indices(ranges: &[DataRange]) -> impl Iterator<Item = BatchIndex> + '_ {
    ranges
        .iter()
        .flat_map(|range| (0..range.len).map(|i| range.start.saturating_add(i)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_trained_in_the_order_given() {
        let ranges = [
            DataRange {
                start: 7,
                len: 2,
                failed_attempts: 1,
            },
            DataRange {
                start: 3,
                len: 1,
                failed_attempts: 0,
            },
        ];
        assert_eq!(batch_indices(&ranges).collect::<Vec<_>>(), [7, 8, 3]);
    }
}
