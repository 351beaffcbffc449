//! Refuses a run that this machine cannot hold, before any of the run's data are prepared or downloaded. Anybody can
//! create a run of any size and give out a ticket.
//!
//! The option `--max-disk` limits how much of the disk a run may take. A peer never deletes data that the run needs
//! (rule R17 in `coordinatorless/README.md`), so [`crate::peer::reporter`] only warns if they grow beyond the limit
//! later.
//!
//! **Bytes per parameter**, in fp32 with Muon and the sparse codec:
//! - The agreed state, the model for training and the gradient take 4 each, and the optimizer's state 4.5 to 4.9.
//! - An audit beside training takes as much as training.
//! - Each model that waits to be evaluated or kept takes 4. At most two wait.
//! - On the disk, two or three accumulators, four or five snapshots and the current model take 32 to 36.
//!
//! Muon's step adds at most six times one matrix, or 25 MB, and applying a round adds 2 MB for each thread. Encoding,
//! joining and exporting use mapped files.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use coordinatorless::chain::audits::OPENED_LEAVES;
use coordinatorless::chain::slices::SUMMERS;
use coordinatorless::config::RunConfig;
use coordinatorless::node::{ACCUMULATOR_BRANCHES, max_old_snapshots};
use datasets::Manifest;
use observer::output::{Bytes, usage};
use observer::peer_dir::{OwnSettings, PeerDir, UNFINISHED, free_disk};
use tch::Device;
use trainer::architecture::Architecture;
use trainer::codec::Codec;
use trainer::config::TrainingConfig;
use trainer::graph::Graph;
use trainer::optimizer::FirstMomentum;

use super::ladder::Ladder;
use super::memory::{self, Free};
use crate::device::{devices, must_compute};
use crate::model::start_model::{self, StartModel, workload_of};
use crate::peer::settings::Settings;
use crate::peer_files::{ALWAYS_SAVED, FLUSH_INTERVAL};
use crate::run_file::{Workload, audited_leaves, codec_of, memory_for_audits, memory_of};
use crate::trainer_config::trainer_of;

/// Number of models on disk: the last two snapshots, the next one while it is written, and the current model.
const MODELS: u64 = 4;
/// Number of accumulators (what a peer has learned but not sent yet) that a peer keeps besides those that auditors may
/// still request.
const SPARE_ACCUMULATORS: u64 = 6;
/// Number of large accumulators that a peer keeps whole. It keeps only samples of older ones.
const WHOLE_ACCUMULATORS: u64 = 3;
/// Bytes of the samples for one round of a large model.
const SAMPLE_BYTES: u64 = 4 << 20;

/// Returns how many bytes a run's text takes on the disk of a peer: those that are there already, or those that the
/// peer will fetch and keep, whichever is more.
pub fn text_on_disk(data: &Manifest, dir: &PeerDir, local: &OwnSettings) -> u64 {
    data.total_bytes().min(local.data_cache()).max(bytes_in(&dir.data()))
}

/// Returns how many accumulators a peer keeps for each branch (a separate continuation of the run after a split).
pub fn kept_accumulators(config: &RunConfig) -> usize {
    let rounds = config.verification.verdict_rounds.saturating_mul(2);
    usize::try_from(rounds.saturating_add(SPARE_ACCUMULATORS)).unwrap_or(usize::MAX)
}

/// Returns the bytes that a peer stores over the run's whole life: `data` bytes of text, models, accumulators, and the
/// first members' contributions over two snapshot intervals. Contributions of later members and models that the peer's
/// user asks it to keep are not included.
pub(crate) fn disk_for(config: &RunConfig, data: u64) -> Result<u64> {
    let (model, training) = trainer_of(config)?;
    let contribution = codec_of(&model, &training)?.max_total_bytes();
    disk_with(config, data, contribution.saturating_mul(config.genesis.len() as u64))
}

/// Does the same as [`disk_for`], if all contributions of a round have `round_bytes` together.
pub(crate) fn disk_with(config: &RunConfig, data: u64, round_bytes: u64) -> Result<u64> {
    let (model, training) = trainer_of(config)?;
    let agreed = model.agreed_layout(&training).total as u64;
    let start = StartModel::of(config)?.map_or(0, |start| start.bytes());
    let old = max_old_snapshots(4 * agreed);
    // A run that starts from an existing model keeps its best one.
    let best = 4 * model.trained_layout(&training).total as u64 * u64::from(start > 0);
    let models = 4 * agreed * (MODELS + old) + start + best + model.outline().map_or(0, |outline| outline.bytes);
    let rounds = kept_accumulators(config) as u64;
    let samples = (2 * rounds + 2 * config.storage.snapshot_rounds) * sample_bytes(config)?;
    let contributions = round_bytes.saturating_mul(config.storage.snapshot_rounds.saturating_mul(2));
    let parts = [data, models, whole_accumulator_bytes(config)?, samples, contributions];
    Ok(parts.into_iter().fold(0, u64::saturating_add))
}

/// Returns the bytes of the accumulators that a peer keeps whole.
fn whole_accumulator_bytes(config: &RunConfig) -> Result<u64> {
    let (model, training) = trainer_of(config)?;
    let files = match sample_bytes(config)? > 0 {
        true => WHOLE_ACCUMULATORS,
        false => kept_accumulators(config) as u64,
    };
    Ok(accumulator_bytes(&model, &training).saturating_mul(files))
}

/// Returns the most whole accumulators that a peer has at once. It writes one before it deletes the oldest.
pub(super) fn most_accumulators(config: &RunConfig) -> Result<u64> {
    Ok(match sample_bytes(config)? > 0 {
        true => WHOLE_ACCUMULATORS + 1,
        false => (ACCUMULATOR_BRANCHES * kept_accumulators(config)) as u64 + 1,
    })
}

/// Returns the bytes of the samples for one round; 0 if audits check whole accumulators.
fn sample_bytes(config: &RunConfig) -> Result<u64> {
    let (model, training) = trainer_of(config)?;
    let leaves = audited_leaves(&model, &training, config.verification.verdict_rounds)?;
    Ok(SAMPLE_BYTES * leaves.unwrap_or(0) as u64 / OPENED_LEAVES as u64)
}

fn accumulator_bytes(model: &Architecture, training: &TrainingConfig) -> u64 {
    4 * (model.trained_layout(training).total + model.carried(training)) as u64
}

/// Returns the bytes that a peer writes in a round whose contributions have `round_bytes`: by default, and with `--spare-disk`.
pub(crate) fn writes_with(config: &RunConfig, round_bytes: u64, round_secs: f64) -> Result<[u64; 2]> {
    let (model, training) = trainer_of(config)?;
    let agreed = 4 * model.agreed_layout(&training).total as u64;
    let flushed = (agreed as f64 * (round_secs / FLUSH_INTERVAL.as_secs_f64()).min(1.0)) as u64;
    let models = agreed / config.storage.snapshot_rounds + if agreed <= ALWAYS_SAVED { flushed } else { 0 };
    let spared = round_bytes + models + 2 * sample_bytes(config)?;
    Ok([spared + accumulator_bytes(&model, &training), spared])
}

/// Returns the bytes of main memory that training on these devices needs, while no other program uses the GPUs.
/// Without a captured model's `graph`, it guesses the placement from the model's outline.
pub(super) fn memory_for(
    config: &RunConfig,
    graph: Option<&Arc<Graph>>,
    devices: &[Device],
    stream_blocks: Option<bool>,
) -> Result<u64> {
    let ladder = Ladder::new(&workload_of(config, graph)?, devices, stream_blocks)?;
    Ok(ladder.rung().on_host.saturating_add(first_momentum_bytes(config)?))
}

/// Returns the bytes of two first states of the optimizer: that of the present round, and that of an audit or a new load.
fn first_momentum_bytes(config: &RunConfig) -> Result<u64> {
    let (model, training) = trainer_of(config)?;
    let values = FirstMomentum::state_len(&model.trained_layout(&training)) as u64;
    Ok(8 * values * u64::from(config.to_typed().scale.first_momentum > 0.0))
}

/// Returns whether audits and evaluations take turns with training. They then need no model of their own, but the peer
/// trains less, or not at all, in the round of an audit.
pub fn takes_turns(model: &Architecture, training: &TrainingConfig, free: Option<Free>) -> bool {
    memory_for_audits(model, training)
        .is_none_or(|audit| free.is_some_and(|free| free.bytes < memory_of(model, training) + audit))
}

/// Checks memory and disk for a run with `data` bytes of text.
///
/// # Errors
/// See [`must_fit_in_memory`] and [`must_fit_on_disk`].
pub fn must_fit(
    config: &RunConfig,
    graph: Option<&Arc<Graph>>,
    data: u64,
    dir: &PeerDir,
    local: &OwnSettings,
) -> Result<()> {
    must_fit_in_memory(config, graph, local)?;
    must_fit_on_disk(config, data, dir, local.max_disk)
}

/// # Errors
/// Training needs more memory than this process can have, or this version cannot train the run (exit code 2). Or a GPU
/// cannot compute.
pub fn must_fit_in_memory(config: &RunConfig, graph: Option<&Arc<Graph>>, local: &OwnSettings) -> Result<()> {
    if local.is_server() {
        return must_fit_without_training(config);
    }
    let devices = devices(local.device.as_deref())?;
    must_compute(&devices)?;
    let work = workload_of(config, graph)?;
    let free = memory::free();
    let fits = |smaller: &Workload| {
        Ladder::new(smaller, &devices, local.stream_blocks)
            .is_ok_and(|ladder| compare_memory(ladder.rung().on_host, free).is_ok())
    };
    let needed = memory_for(config, graph, &devices, local.stream_blocks);
    let is_gpu_too_small = needed.is_err();
    needed.and_then(|needed| compare_memory(needed, free)).map_err(|error| {
        let settings = free
            .filter(|_| !is_gpu_too_small)
            .and_then(|free| smaller_settings(config, free.bytes));
        match settings.or_else(|| work.smaller_model(fits)) {
            Some(advice) => usage(format!("{error}. {advice}")),
            None => error,
        }
    })
}

/// Does the same as [`must_fit_in_memory`] for a peer that serves or stands by.
pub fn must_fit_without_training(config: &RunConfig) -> Result<()> {
    // The peer has the agreed state, and a second one while it loads a snapshot.
    let (model, training) = trainer_of(config)?;
    let needed = 8 * model.agreed_layout(&training).total as u64 + first_momentum_bytes(config)?;
    compare_memory(needed, memory::free())
}

/// Checks that a running peer has room for contributions that are `bytes` longer in each round.
///
/// # Errors
/// The memory or the disk is too small (exit code 2).
pub fn must_fit_more(config: &RunConfig, bytes: u64, dir: &PeerDir, limit: Option<Bytes>) -> Result<()> {
    if let Some(free) = memory::free().filter(|free| free.bytes < bytes) {
        return Err(usage(format!(
            "the longer updates need {} more memory, and this machine has {} to spare",
            Bytes(bytes),
            Bytes(free.bytes)
        )));
    }
    let stored = bytes.saturating_mul(config.storage.snapshot_rounds.saturating_mul(2));
    if let Some(limit) = limit.filter(|limit| bytes_in(dir.path()).saturating_add(stored) > limit.0) {
        return Err(usage(format!(
            "the longer updates need {} more on the disk, which exceeds --max-disk {limit}",
            Bytes(stored)
        )));
    }
    must_have_room(stored, dir)
}

/// # Errors
/// The disk has no room for so many more bytes (exit code 2).
pub fn must_have_room(bytes: u64, dir: &PeerDir) -> Result<()> {
    compare_disk(bytes, free_disk(dir.path())?, dir.path())
}

/// Names settings with which the same model trains within `free` bytes, if there are any.
fn smaller_settings(config: &RunConfig, free: u64) -> Option<String> {
    let (model, mut training) = trainer_of(config).ok().filter(|(model, _)| model.outline().is_none())?;
    (training.micro_batch, training.recompute) = (Some(1), true);
    let needed = Bytes(memory_of(&model, &training));
    (needed.0 <= free)
        .then(|| format!("A run with micro_batch = 1 and recompute = true in [training] needs only {needed}"))
}

fn compare_memory(needed: u64, free: Option<Free>) -> Result<()> {
    let Some(free) = free.filter(|free| free.bytes < needed) else {
        return Ok(());
    };
    let (needed, left) = (Bytes(needed), Bytes(free.bytes));
    Err(usage(match free.is_limited {
        true => format!(
            "training in this run needs about {needed} of memory, and the control group of this process (a container or a service) leaves it {left}; raise that limit, or use a larger machine or a smaller model"
        ),
        false => format!(
            "training in this run needs about {needed} of memory, and this machine has {left} to spare; end other programs, or use a larger machine or a smaller model"
        ),
    }))
}

/// # Errors
/// The run needs more than `limit` bytes, or the disk has no room for what the run still has to add to the files in
/// `dir` (exit code 2).
pub fn must_fit_on_disk(config: &RunConfig, data: u64, dir: &PeerDir, limit: Option<Bytes>) -> Result<()> {
    must_hold(disk_for(config, data)?, dir, limit)
}

/// # Errors
/// The disk or `--max-disk` has no room for so many `bytes` of downloads beside the run (exit code 2).
pub(crate) fn must_fit_downloads(config: &RunConfig, bytes: u64, dir: &PeerDir) -> Result<()> {
    must_have_room(bytes, dir)?;
    let data = bytes_in(&dir.data()).saturating_add(bytes);
    must_fit_on_disk(config, data, dir, dir.own_settings()?.max_disk)
}

/// Warns if the disk or `limit` has no room for the updates of so many members. Their number may still change.
pub fn warn_of_disk(config: &RunConfig, members: usize, dir: &PeerDir, limit: Option<Bytes>) {
    if members > config.genesis.len()
        && let Err(error) = must_hold_members(config, members, dir, limit)
    {
        tracing::warn!("with {members} members, this peer's files will outgrow their room: {error}");
    }
}

/// # Errors
/// The disk or `limit` has no room for the updates of so many members (exit code 2).
pub(crate) fn must_hold_members(config: &RunConfig, members: usize, dir: &PeerDir, limit: Option<Bytes>) -> Result<()> {
    must_hold(
        disk_for_members(config, bytes_in(&dir.data()), members as u64)?,
        dir,
        limit,
    )
}

fn disk_for_members(config: &RunConfig, data: u64, members: u64) -> Result<u64> {
    let settings = Settings::with_members(config, members)?;
    let sums = settings
        .slices
        .map(|slices| slices.sums().iter().map(Codec::max_total_bytes).sum());
    disk_with(
        config,
        data,
        kept_of_round(members, settings.codec.max_total_bytes(), sums),
    )
}

/// Returns the bytes that a member keeps of one round. With slices, these are its own pieces, those that it sums, and all `sums`.
pub(crate) fn kept_of_round(members: u64, contribution: u64, sums: Option<u64>) -> u64 {
    sums.map_or(contribution.saturating_mul(members), |sums| {
        sums + (1 + SUMMERS as u64) * contribution
    })
}

fn must_hold(needed: u64, dir: &PeerDir, limit: Option<Bytes>) -> Result<()> {
    if let Some(limit) = limit.filter(|limit| limit.0 < needed) {
        return Err(usage(format!(
            "--max-disk {limit}: this run needs at least {} for its text, models and updates; allow more, or lift the limit with --max-disk none",
            Bytes(needed)
        )));
    }
    let there = [
        "accumulator",
        "blobs",
        "data",
        "samples",
        "snapshots",
        start_model::FOLDER,
        "start.graph",
        "start.safetensors",
        UNFINISHED,
    ];
    let mut seen = HashSet::new();
    let held = there
        .iter()
        .map(|name| new_bytes_in(&dir.path().join(name), &mut seen))
        .sum();
    compare_disk(needed.saturating_sub(held), free_disk(dir.path())?, dir.path())
}

fn compare_disk(missing: u64, free: u64, dir: &Path) -> Result<()> {
    if missing <= free {
        return Ok(());
    }
    Err(usage(format!(
        "this run needs about {} more on the disk of {}, which has {} left; free some space, or choose a --dir on another disk",
        Bytes(missing),
        dir.display(),
        Bytes(free)
    )))
}

/// Returns the size of a file, or of all files in a folder, in bytes. A missing file has size 0.
pub(crate) fn bytes_in(path: &Path) -> u64 {
    new_bytes_in(path, &mut HashSet::new())
}

/// Counts a file with several names once. `seen` has the device and the inode of each such file so far.
fn new_bytes_in(path: &Path, seen: &mut HashSet<(u64, u64)>) -> u64 {
    match path.metadata() {
        Ok(found) if found.is_dir() => {
            let entries = path.read_dir().into_iter().flatten().flatten();
            entries.map(|entry| new_bytes_in(&entry.path(), seen)).sum()
        }
        Ok(found) if found.nlink() > 1 && !seen.insert((found.dev(), found.ino())) => 0,
        // The file of an incomplete blob has holes, which take no space.
        found => found.map_or(0, |found| found.len().min(found.blocks() * 512)),
    }
}

#[cfg(test)]
mod tests {
    use trainer::config::ModelConfig;

    use super::*;
    use crate::run_file::RunPlan;
    use observer::output::exit_code;

    fn run(sets: &[&str]) -> RunConfig {
        let sets: Vec<String> = sets.iter().map(ToString::to_string).collect();
        RunPlan::parse("", &sets, Path::new(".")).unwrap().draft().unwrap()
    }

    #[test]
    fn a_machine_without_the_memory_is_told_both_numbers() {
        let free = |bytes, is_limited| Some(Free { bytes, is_limited });
        assert!(compare_memory(1 << 34, None).is_ok(), "unknown");
        assert!(compare_memory(1 << 34, free(1 << 34, true)).is_ok());
        for (is_limited, owner) in [(true, "control group"), (false, "this machine has")] {
            let refused = compare_memory(1 << 34, free(600 << 20, is_limited)).unwrap_err();
            assert_eq!(exit_code(&refused), 2);
            for words in ["17.18 GB", "629.1 MB", owner] {
                assert!(refused.to_string().contains(words), "{refused}");
            }
        }
    }

    #[test]
    fn a_processor_needs_memory_to_train_and_a_gpu_has_its_own() {
        let (small, with_momentum) = (run(&["training.scale.first_momentum=0"]), run(&[]));
        let needs = |config, device| memory_for(config, None, &[device], None).unwrap();
        let model = 4 * 885_888;
        assert_eq!(needs(&small, Device::Cuda(0)), 2 * model);
        assert_eq!(needs(&with_momentum, Device::Cuda(0)) / model, 4);
        assert!(needs(&small, Device::Cpu) > 4 * model);
        let long = run(&["training.batch_sequences=4096", "training.seq_len=4096"]);
        assert!(needs(&long, Device::Cpu) > 1 << 34);
    }

    #[test]
    fn the_disk_must_have_room_for_the_whole_life_of_a_run() {
        let (model, text) = (4 * 885_888, 1 << 20);
        let needed = |sets: &[&str]| disk_for(&run(sets), text).unwrap();
        let mut unsampled = run(&["training.scale.first_momentum=0", "verification.verdict_rounds=8"]);
        unsampled.protocol = 16;
        let sparse = disk_for(&unsampled, text).unwrap();
        let sampled = needed(&["storage.snapshot_rounds=1"]);
        assert!(sampled.abs_diff(sparse) < 2 * model, "small samples: {sampled}");
        assert!(sparse > text + 20 * model, "models and accumulators: {sparse}");
        let dense = ["training.compression.algorithm=dense", "storage.snapshot_rounds=100"];
        assert!(needed(&dense) > sparse + 190 * model, "contributions of 200 rounds");
        let with_members = |members| disk_for_members(&run(&dense), text, members).unwrap();
        assert!(with_members(4) > with_members(1) + 3 * 190 * model);
        let sliced = run(&["training.scale.slices_from=13"]);
        let sums = sliced.to_typed().scale.sum_bytes * 30;
        assert!(disk_for_members(&sliced, 0, 32).unwrap() > disk_with(&sliced, 0, sums).unwrap());

        let home = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(home.path().join("not/there/yet"));
        assert!(must_fit_on_disk(&run(&[]), text, &dir, None).is_ok());
        let refused = must_fit_on_disk(&run(&[]), 1 << 60, &dir, None)
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("more on the disk of") && refused.contains("not/there/yet"),
            "{refused}"
        );
        let refused = must_fit_on_disk(&run(&[]), text, &dir, Some(Bytes(10_000))).unwrap_err();
        assert!(refused.to_string().contains("--max-disk 10.0 kB"), "{refused}");
    }

    #[test]
    fn files_that_are_there_already_need_no_room_again() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(home.path().join("blobs/data")).unwrap();
        std::fs::write(home.path().join("blobs/data/1"), [0; 300]).unwrap();
        std::fs::write(home.path().join("blobs/blobs.db"), [0; 20]).unwrap();
        std::fs::hard_link(home.path().join("blobs/data/1"), home.path().join("start")).unwrap();
        assert_eq!(bytes_in(home.path()), 320);
        assert_eq!(bytes_in(&home.path().join("absent")), 0);
    }

    #[test]
    fn audits_take_turns_with_training_if_the_model_is_large_or_memory_is_short() {
        let turns = |preset, bytes| {
            let free = Some(Free {
                bytes,
                is_limited: false,
            });
            takes_turns(
                &Architecture::Decoder(ModelConfig::preset(preset).unwrap()),
                &TrainingConfig::default(),
                free,
            )
        };
        assert!(!turns("demo", 1 << 30) && !turns("16m", 1 << 32));
        assert!(turns("16m", 700 << 20) && turns("135m", 1 << 40));
    }

    #[test]
    fn a_run_that_is_too_large_is_told_the_settings_with_which_it_fits() {
        let long = run(&["training.batch_sequences=4096", "training.seq_len=4096"]);
        assert!(smaller_settings(&long, 1 << 30).unwrap().contains("micro_batch = 1"));
        assert_eq!(smaller_settings(&long, 1 << 20), None);
    }
}
