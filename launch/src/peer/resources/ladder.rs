//! The placements with which a peer can train on its GPUs, from the fastest to the smallest, and the choice among them.
//!
//! The first rung of this ladder has the run's own settings. Each further one needs less of the GPU's memory: the peer
//! halves `micro_batch`, then switches on `recompute`, then keeps a frozen model packed as in its files, and at last
//! streams the model from main memory or from those files. All of them give
//! the same results within rounding, so each peer chooses for itself. A captured model has the same rungs, except that its
//! `micro_batch` is fixed.

use std::fmt;
use std::sync::Arc;

use anyhow::Result;
use observer::output::{Bytes, count, usage};
use tch::Device;
use trainer::architecture::Architecture;
use trainer::config::{ModelConfig, TrainingConfig};
use trainer::device::{gpu_info, gpu_memory};
use trainer::graph::{Graph, Outline};
use trainer::memory::{MemoryEstimate, frozen_bytes, on_gpu, streamed_on_device};
use trainer::model::Layout;
use trainer::outer_step::agreed_layout;
use trainer::placement::{Frozen, Placement};

use super::memory;
use crate::device::GPU_RESERVE;
use crate::model::captured;
use crate::run_file::{Workload, memory_of};

/// The most jobs for which a peer stays on a lower rung although a higher one seems to fit.
const LONGEST_PAUSE: u32 = 64;
/// The most tokens of a micro-batch if a frozen model is streamed. The saved inputs of more would take most of main memory.
const FROZEN_STREAMED_TOKENS: usize = 4096;

/// One way to train.
#[derive(Clone, Debug)]
pub struct Rung {
    /// A whole replica on each device, or one model that is streamed to all of them.
    pub placements: Vec<Placement>,
    /// Estimated bytes of tensors on each GPU. Zero without a GPU.
    pub on_gpu: u64,
    /// Estimated bytes of main memory.
    pub on_host: u64,
    /// The part of `on_gpu` that stays there between two jobs.
    pub held: u64,
    micro_batch: usize,
    recompute: bool,
}

impl Rung {
    pub fn is_streamed(&self) -> bool {
        self.placements[0].is_streamed()
    }

    /// Returns the free bytes that a GPU should have, with a reserve for workspaces and for errors of the estimate.
    pub fn with_reserve(&self) -> u64 {
        self.on_gpu.saturating_add(GPU_RESERVE.min(self.on_gpu / 2))
    }
}

impl fmt::Display for Rung {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let model = match (self.placements[0].frozen(), self.is_streamed(), self.recompute) {
            (Frozen::InFiles { .. }, ..) => "the model streamed from its files",
            (Frozen::Packed { .. }, ..) => "the packed model and recompute",
            (_, true, _) => "the model streamed from main memory",
            (_, false, true) => "the whole model and recompute",
            (_, false, false) => "the whole model",
        };
        let sequences = count(self.micro_batch as u64, "sequence");
        write!(f, "{model}, {sequences} at a time, in about {}", Bytes(self.on_gpu))
    }
}

/// The bytes that a peer can use.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// On the fullest GPU.
    pub gpu: u64,
    pub host: u64,
}

impl Room {
    /// Returns the memory that is free now. Memory is unlimited if the system does not tell.
    pub fn now(devices: &[Device]) -> Self {
        let gpus = devices.iter().filter_map(|device| gpu_info(*device));
        Self {
            gpu: gpus.map(|gpu| gpu.free).min().unwrap_or(u64::MAX),
            host: memory::free().map_or(u64::MAX, |free| free.bytes),
        }
    }
}

/// The rungs, and the one on which the peer stands.
#[derive(Clone, Debug)]
pub struct Ladder {
    /// At least one. CPUs have no other.
    rungs: Vec<Rung>,
    at: usize,
    /// Whether the peer has just climbed, and no job has succeeded since.
    is_on_trial: bool,
    /// Number of jobs until the peer may climb, and the length of this pause. It doubles with each failed trial, so that
    /// an estimate that is too low does not cost a step in every round.
    wait: u32,
    pause: u32,
}

impl Ladder {
    /// Lists the rungs that these devices can hold if no other program uses them. The peer stands on the first.
    /// `stream_blocks` is the user's choice, if there is one.
    ///
    /// # Errors
    /// A GPU is too small for every rung (exit code 2).
    pub fn new(work: &Workload, devices: &[Device], stream_blocks: Option<bool>) -> Result<Self> {
        let smallest = devices.iter().filter_map(|device| gpu_memory(*device)).min();
        let rungs = all_rungs(work, devices, stream_blocks);
        Self::within(rungs, smallest.unwrap_or(u64::MAX))
    }

    fn within(mut rungs: Vec<Rung>, memory: u64) -> Result<Self> {
        let least = rungs.last().map(ToString::to_string).unwrap_or_default();
        // The estimate may be a tenth too high.
        rungs.retain(|rung| rung.on_gpu / 10 * 9 <= memory);
        if rungs.is_empty() {
            return Err(usage(format!(
                "this GPU has {}, which is too little for this run: at its smallest, it trains with {least}. Use --device cpu or a larger GPU",
                Bytes(memory)
            )));
        }
        Ok(Self {
            rungs,
            at: 0,
            is_on_trial: false,
            wait: 0,
            pause: 0,
        })
    }

    /// Returns the rung on which the peer stands.
    pub fn rung(&self) -> &Rung {
        &self.rungs[self.at]
    }

    /// Goes to the highest rung that fits, or else to the lowest.
    pub fn settle(&mut self, room: Room) {
        self.at = self.best(0, room).unwrap_or(0);
    }

    /// Returns whether any rung fits.
    pub fn has_room(&self, room: Room) -> bool {
        self.best(0, room)
            .is_some_and(|best| self.rungs[best].with_reserve() <= room.gpu)
    }

    /// Returns whether the present rung has outgrown the room, and there is a lower one. The reserve does not count here,
    /// because the peer's own workspaces have taken a part of it.
    pub fn is_cramped(&self, room: Room) -> bool {
        self.rung().on_gpu > room.gpu && self.best(self.at + 1, room).is_some()
    }

    /// Notes that a job begins. Returns whether the peer should see if it can [`Self::climb`].
    pub fn begin_job(&mut self) -> bool {
        let has_waited = self.wait == 0;
        self.wait = self.wait.saturating_sub(1);
        self.at > 0 && has_waited
    }

    /// Goes to the highest rung that fits, if that is above the present one. Returns whether it is.
    pub fn climb(&mut self, room: Room) -> bool {
        let higher = self.best(0, room).filter(|best| *best < self.at);
        (self.at, self.is_on_trial) = (higher.unwrap_or(self.at), higher.is_some());
        higher.is_some()
    }

    /// Notes that a job had enough memory.
    pub fn succeed(&mut self) {
        if std::mem::take(&mut self.is_on_trial) {
            self.pause = 0;
        }
    }

    /// Goes down after a job ran out of memory: to the highest lower rung that fits, or else to the lowest. Returns
    /// whether there is a lower one.
    pub fn descend(&mut self, room: Room) -> bool {
        if std::mem::take(&mut self.is_on_trial) {
            self.pause = (2 * self.pause).clamp(1, LONGEST_PAUSE);
            self.wait = self.pause;
        }
        let lower = self.best(self.at + 1, room);
        self.at = lower.unwrap_or(self.at);
        lower.is_some()
    }

    /// Returns the first rung from `start` on that fits, or else the last. A peer begins to stream only if main memory
    /// holds the model, since the system would kill the process otherwise.
    fn best(&self, start: usize, room: Room) -> Option<usize> {
        let is_held = |rung: &Rung| !rung.is_streamed() || self.rung().is_streamed() || rung.on_host <= room.host;
        let mut held = (start..self.rungs.len()).filter(|at| is_held(&self.rungs[*at]));
        let fitting = held.clone().find(|at| self.rungs[*at].with_reserve() <= room.gpu);
        fitting.or(held.next_back())
    }
}

/// Lists the rungs for devices of any size. It does not touch the devices.
pub fn all_rungs(work: &Workload, devices: &[Device], stream_blocks: Option<bool>) -> Vec<Rung> {
    match &work.model {
        Architecture::Graph(outline) => {
            rungs_of_graph(outline, work.graph.as_ref(), &work.training, devices[0], stream_blocks)
        }
        Architecture::Decoder(model) => rungs(model, work, devices, stream_blocks),
    }
}

/// Does the same as [`rungs`] for a captured model. On a CPU, it has one rung.
fn rungs_of_graph(
    outline: &Outline,
    graph: Option<&Arc<Graph>>,
    training: &TrainingConfig,
    device: Device,
    stream_blocks: Option<bool>,
) -> Vec<Rung> {
    let (model, micro_batch) = (&Architecture::Graph(outline.clone()), outline.micro_batch);
    // The agreed state, and the old and the new carried state in both processes.
    let numbers = model.agreed_layout(training).total + 4 * model.carried(training);
    let (always, arena) = (4 * numbers as u64 + model.beside_device(), model.memory(training));
    let rung = |(is_streamed, recompute): (bool, bool)| {
        let placement = if is_streamed {
            Placement::streamed(&[device])
        } else {
            device.into()
        };
        let placement = placement.with_limits(micro_batch, recompute);
        Rung {
            on_gpu: u64::from(device.is_cuda()) * captured::on_gpu(model, graph, training, &placement),
            on_host: match (device, is_streamed) {
                (Device::Cpu, _) => memory_of(model, training),
                // The parameters on their way to the GPU or back.
                (_, false) => always + 4 * model.param_count() as u64,
                // The embeddings stand for the gradients that one segment returns.
                (_, true) => always + arena.parameters + arena.gradient + arena.state + 4 * outline.embeddings as u64,
            },
            held: u64::from(!is_streamed) * arena.parameters,
            placements: vec![placement],
            micro_batch,
            recompute,
        }
    };
    let choice = stream_blocks.filter(|_| device.is_cuda());
    let ways = [(false, false), (false, true), (true, true)].into_iter();
    let wanted = ways.filter(|(is_streamed, _)| choice.is_none_or(|choice| choice == *is_streamed));
    let mut rungs: Vec<Rung> = wanted.map(rung).collect();
    rungs.dedup_by(|next, last| next.on_gpu >= last.on_gpu);
    rungs
}

/// Lists the rungs, each of which needs less on a GPU than those before it.
fn rungs(model: &ModelConfig, work: &Workload, devices: &[Device], stream_blocks: Option<bool>) -> Vec<Rung> {
    let training = &work.training;
    let trained = 4 * Layout::trained(model, training).total as u64;
    let share = training.batch_sequences.div_ceil(devices.len());
    let most = training.micro_batch.map_or(share, |micro| micro.min(share));
    let has_gpu = devices.iter().any(|device| device.is_cuda());
    let rung = |placements: &[Placement], recompute: bool, micro_batch: usize| {
        let limited = |placement: &Placement| placement.clone().with_limits(micro_batch, recompute);
        let placements: Vec<Placement> = placements.iter().map(limited).collect();
        let is_streamed = placements[0].is_streamed();
        let own = TrainingConfig {
            micro_batch: if has_gpu {
                Some(micro_batch)
            } else {
                training.micro_batch
            },
            ..training.clone()
        };
        Rung {
            on_gpu: u64::from(has_gpu) * on_gpu(model, training, &placements[0]),
            on_host: on_host(model, work, &own, devices, is_streamed),
            held: u64::from(!is_streamed) * (trained + frozen_bytes(model, training, placements[0].frozen())),
            placements,
            micro_batch,
            recompute,
        }
    };
    let whole = Vec::from_iter(devices.iter().map(|device| Placement::from(*device)));
    let packed = Vec::from_iter(devices.iter().map(|device| work.packed_on(*device)));
    let streamed = vec![work.streamed_to(devices)];
    let mut ways = vec![
        (&whole, training.recompute),
        (&whole, true),
        (&packed, true),
        (&streamed, training.recompute),
    ];
    ways.retain(|(placements, _)| stream_blocks.is_none_or(|choice| choice == placements[0].is_streamed()));
    let mut rungs: Vec<Rung> = Vec::new();
    for (placements, recompute) in ways {
        let most = match placements[0].frozen() {
            Frozen::InFiles { .. } => most.min((FROZEN_STREAMED_TOKENS / training.seq_len).max(1)),
            _ => most,
        };
        for micro_batch in std::iter::successors(Some(most), |micro| (*micro > 1).then(|| micro.div_ceil(2))) {
            let next = rung(placements, recompute, micro_batch);
            if rungs.last().is_none_or(|last| next.on_gpu < last.on_gpu) {
                rungs.push(next);
            }
        }
    }
    rungs
}

/// Returns the bytes of main memory that training needs. It always holds the agreed state, from which every round starts.
fn on_host(
    model: &ModelConfig,
    work: &Workload,
    training: &TrainingConfig,
    devices: &[Device],
    is_streamed: bool,
) -> u64 {
    let agreed = 4 * agreed_layout(model, training).total as u64;
    let mut arena = MemoryEstimate::of_streaming(model, training, devices.len());
    if training.lora.is_some() {
        arena = arena.reading_files(model, training, work.file_bytes(), false);
    }
    match (is_streamed, devices.contains(&Device::Cpu)) {
        (false, true) => memory_of(&model.into(), training),
        (false, false) => {
            // A round ends with a download of the parameters, and holds the old and the new carried state then.
            let downloaded = Layout::trained(model, training).total + 2 * training.carried(model);
            // A frozen model passes through main memory tensor by tensor.
            let passing = training.lora.map_or(0, |_| arena.temporary);
            agreed + passing.max(4 * downloaded as u64)
        }
        (true, has_cpu) => {
            let block = u64::from(has_cpu) * streamed_on_device(model, training, 1);
            arena.total().saturating_add(agreed).saturating_add(block)
        }
    }
}

#[cfg(test)]
mod tests {
    use trainer::config::{LoraConfig, ModelConfig, OptimizerKind, Precision};

    use super::*;

    const GB: u64 = 1_000_000_000;

    /// Returns the ladder of a run with 16 sequences of 1,024 tokens, on a GPU with `memory` bytes.
    fn ladder(preset: &str, memory: u64, stream_blocks: Option<bool>) -> Result<Ladder> {
        let training = TrainingConfig {
            seq_len: 1024,
            batch_sequences: 16,
            ..TrainingConfig::default()
        };
        let model = ModelConfig::preset(preset).unwrap();
        let work = Workload::new((&model).into(), None, &training);
        Ladder::within(all_rungs(&work, &[Device::Cuda(0)], stream_blocks), memory)
    }

    fn free(gpu: u64) -> Room {
        Room { gpu, host: u64::MAX }
    }

    fn way(ladder: &Ladder) -> (usize, bool, bool) {
        let rung = ladder.rung();
        (rung.micro_batch, rung.recompute, rung.is_streamed())
    }

    #[test]
    fn a_peer_lowers_its_micro_batch_before_it_recomputes_and_streams_last() {
        let settled = |room| {
            let mut ladder = ladder("135m", 80 * GB, None).unwrap();
            ladder.settle(room);
            way(&ladder)
        };
        assert_eq!(settled(free(80 * GB)), (16, false, false));
        assert_eq!(settled(free(16 * GB)), (8, false, false));
        assert_eq!(settled(free(9 * GB / 2)), (1, false, false));
        assert!(matches!(settled(free(7 * GB / 2)), (_, true, false)));
        assert!(matches!(settled(free(2 * GB)), (_, _, true)));
        let short_of_both = Room { gpu: 2 * GB, host: GB };
        assert_eq!(settled(short_of_both), (1, true, false));
    }

    #[test]
    fn a_gpu_that_is_too_small_for_every_rung_is_refused() {
        assert!(ladder("3b", 12 * GB, None).unwrap().rung().is_streamed());
        for (preset, memory, stream_blocks) in [("8b", 4 * GB, None), ("3b", 12 * GB, Some(false))] {
            let refused = ladder(preset, memory, stream_blocks).unwrap_err();
            assert_eq!(observer::output::exit_code(&refused), 2);
            assert!(refused.to_string().contains("1 sequence at a time"), "{refused}");
        }
    }

    #[test]
    fn the_choice_of_the_user_holds_on_every_rung_and_a_cpu_has_one() {
        for choice in [false, true] {
            let rungs = ladder("135m", 80 * GB, Some(choice)).unwrap().rungs;
            assert!(rungs.len() > 1 && rungs.iter().all(|rung| rung.is_streamed() == choice));
        }
        let (model, training) = (Architecture::Decoder(ModelConfig::demo()), TrainingConfig::default());
        let on_cpu = Ladder::new(&Workload::new(model, None, &training), &[Device::Cpu], None).unwrap();
        assert_eq!(on_cpu.rungs.len(), 1);
        assert_eq!(way(&on_cpu), (training.batch_sequences, false, false));
    }

    #[test]
    fn a_peer_climbs_back_with_the_first_job_after_a_game() {
        let mut ladder = ladder("135m", 80 * GB, None).unwrap();
        assert!(ladder.descend(free(0)) && !ladder.descend(free(0)));
        for _ in 0..1000 {
            assert!(ladder.begin_job() && !ladder.climb(free(0)) && !ladder.descend(free(0)));
        }
        assert!(ladder.begin_job() && ladder.climb(free(80 * GB)));
        assert_eq!(way(&ladder), (16, false, false));
    }

    #[test]
    fn a_rung_that_only_seems_to_fit_is_tried_less_and_less_often_but_never_given_up() {
        let (mut ladder, room) = (ladder("135m", 80 * GB, None).unwrap(), free(80 * GB));
        assert!(ladder.descend(room));
        let mut trials = Vec::new();
        for job in 0..300 {
            if ladder.begin_job() && ladder.climb(room) {
                trials.push(job);
                assert!(ladder.descend(room));
            }
            assert_eq!(way(&ladder), (8, false, false));
            ladder.succeed();
        }
        assert_eq!(trials, [0, 2, 5, 10, 19, 36, 69, 134, 199, 264]);
    }

    #[test]
    fn adapters_for_8b_in_four_bits_fit_a_gaming_computer() {
        let mut training = TrainingConfig {
            seq_len: 1024,
            precision: Precision::Bf16,
            lora: Some(LoraConfig::default()),
            ..TrainingConfig::default()
        };
        training.optimizer.kind = OptimizerKind::AdamW;
        let mut work = Workload::new((&ModelConfig::preset("8b").unwrap()).into(), None, &training);
        work.frozen_file_bytes = Some(work.param_count() as u64 * 144 / 256);
        let mut ladder = Ladder::within(all_rungs(&work, &[Device::Cuda(0)], None), 24 * GB).unwrap();
        for (gpu, words) in [
            (24 * GB, "whole model"),
            (15 * GB / 2, "packed model"),
            (4 * GB, "from its files"),
        ] {
            let room = Room { gpu, host: 6 * GB };
            ladder.settle(room);
            let rung = ladder.rung();
            assert!(rung.to_string().contains(words), "{rung}");
            assert!(ladder.has_room(room) && rung.on_host <= room.host, "{rung:?}");
        }
    }

    #[test]
    fn a_rung_is_left_when_its_tensors_no_longer_fit_unless_it_is_the_last() {
        let mut ladder = ladder("135m", 80 * GB, None).unwrap();
        let needed = ladder.rung().on_gpu;
        assert!(!ladder.is_cramped(free(needed)) && ladder.is_cramped(free(needed - 1)));
        assert!(ladder.descend(free(0)) && !ladder.is_cramped(free(0)));
    }
}
