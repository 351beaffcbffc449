//! Creates a run in a peer's directory, so that a kill at any time leaves nothing that has to be cleaned up by hand.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coordinatorless::chain::members::founder;
use coordinatorless::config::mix::MAIN;
use coordinatorless::config::{GenesisMember, NO_PAYOUT_ADDRESS, RunConfig};
use coordinatorless::types::Hash;
use datasets::intake::{Cost, Intake};
use observer::carried;
use observer::folders::{cache_home, data_home};
use observer::output::{Progress, quoted, thousands, usage};
use observer::peer_dir::{OwnSettings, PeerDir, UNFINISHED};
use trainer::checkpoint::adapters;

use super::inputs::compare_text;
use super::successor::Source;
use crate::commands::data;
use crate::forecast::Expected;
use crate::forecast::text::{MOST_EPOCHS, cost_in_words};
use crate::model::base_model::BaseModel;
use crate::model::learned;
use crate::model::source::{Installed, Originals};
use crate::model::start_model::frozen::Frozen;
use crate::peer::resources::{capacity, place};
use crate::peer::state::directory::{must_be_free, remove};
use crate::run_file::{PlannedSets, RunPlan, Text};

/// Files and folders of a new peer, besides `run.toml`.
const PARTS: [&str; 9] = [
    "data",
    "key",
    "peer.toml",
    "start.graph",
    "start.safetensors",
    crate::model::start_model::FOLDER,
    crate::model::base_model::FOLDER,
    crate::model::hub::ORIGIN,
    carried::FILE,
];

/// Creates a run without a predecessor in `dir`, for a founder with the default settings. Fails as `murmur new` does.
pub fn create(plan: &RunPlan, dir: &Path, progress: Progress) -> Result<(PeerDir, RunConfig)> {
    create_from(plan, None, Some(dir), &OwnSettings::default(), progress)
}

/// Creates a run whose only member is this peer.
/// Its lines about the text go through `progress`.
///
/// The files are prepared in the folder [`UNFINISHED`] and then moved, because the path of the default directory
/// contains the run's id, which is known only at the end. `run.toml` comes last. A directory without it is unfinished,
/// and `murmur new` can use it again after a kill.
///
/// # Errors
/// The text cannot be used, or this machine cannot hold the run (exit code 2), or the disk fails. Nothing is left behind but text whose
/// preparation can continue.
pub(super) fn create_from(
    plan: &RunPlan,
    source: Option<&Source>,
    dir: Option<&Path>,
    local: &OwnSettings,
    progress: Progress,
) -> Result<(PeerDir, RunConfig)> {
    let place = match dir {
        Some(dir) => PeerDir::new(dir),
        None => PeerDir::new(data_home()?.join("peers")),
    };
    place::must_be_usable(&place)?;
    match dir {
        Some(_) => must_be_free(&place)?,
        None => place::must_outlast_container(&place)?,
    }
    match source {
        Some(source) => source.introduce(plan, progress)?,
        None => must_have_one_start_model(plan)?,
    }
    let sources = match &plan.text {
        Text::Demo => datasets::demo::iambic(&cache_home())?,
        Text::Paths(paths) => paths.clone(),
    };
    let aside = PeerDir::new(place.path().join(UNFINISHED));
    let intake = choose_text(plan, &sources, (&place, &aside), local)?;
    let sets = data::ChosenSets::of(plan, local, &aside.data())?;
    if let Some(cost) = intake
        .iter()
        .map(|intake| intake.cost)
        .chain(sets.costs())
        .reduce(Cost::then)
    {
        if sets.costs().next().is_some() {
            must_have_room_for(cost, plan, (&place, &aside), local)?;
        }
        progress.line(&cost_in_words(cost, plan.streams, Expected::of(plan)?.line));
    }
    let was_there = place.path().exists();
    let lock = clear(&aside)?;
    let made = fill(plan, source, &aside, (&sources, intake, sets), local, progress).and_then(|config| {
        let dir = match dir {
            Some(_) => place.clone(),
            None => PeerDir::default_for(config.id())?,
        };
        publish(&aside, &dir, &config)?;
        Ok((dir, config))
    });
    // Errors of the cleanup are ignored: the first error is the one to report, and a peer removes what is left when it starts.
    // A directory with `run.toml` has a published run, whichever process has created it.
    if made.is_err() && dir.is_some() && !place.run_file().exists() {
        for part in PARTS {
            let _ = remove(&place.path().join(part));
        }
    }
    // Without `--dir`, the folder has become the peer's directory, and another process may use its name by now.
    if (made.is_err() || dir.is_some()) && !datasets::unfinished_path(&aside.data()).exists() {
        let _ = discard(&aside, lock);
    }
    if made.is_err() && !was_there {
        let _ = fs::remove_dir(place.path());
    }
    made
}

/// Refuses a start model with an adapter beside it, because transformers would apply the adapter, and the run would not.
fn must_have_one_start_model(plan: &RunPlan) -> Result<()> {
    let folder = plan.original.as_ref().or(plan.from.as_ref());
    let Some(folder) = folder.filter(|folder| folder.join(adapters::CONFIG).exists()) else {
        return Ok(());
    };
    Err(usage(format!(
        "model.from has both a model and an adapter, which give different results. Write the one that you mean into a new folder, and name that: `murmur export --model {} OUT` merges the two, and `murmur export --model {} OUT` takes the model alone",
        quoted(&folder.join(adapters::CONFIG)),
        quoted(&folder.join("config.json"))
    )))
}

/// Checks that the run and its text fit into `place`. Returns the chosen files of a streamed or large remote text.
fn choose_text(
    plan: &RunPlan,
    sources: &[PathBuf],
    (place, aside): (&PeerDir, &PeerDir),
    local: &OwnSettings,
) -> Result<Option<Intake>> {
    let must_fit = |text| capacity::must_fit(&Originals::draft_of(plan)?, None, text, place, local);
    if let Some(folder) = data::prepared(sources) {
        must_fit(data::size_in_run(
            folder,
            can_link(&datasets::manifest_path(folder), place.path()),
        )?)?;
        return Ok(None);
    }
    let advice = if plan.streams {
        ". Without `stream`, this peer prepares the text and serves it"
    } else {
        ""
    };
    let intake = Intake::of(
        sources,
        &aside.data(),
        &plan.prepare_options(),
        plan.demand(MAIN, local),
    );
    let intake = intake.map_err(|error| usage(format!("{error}{advice}")))?;
    must_have_room_for(intake.cost, plan, (place, aside), local)?;
    Ok(intake.tokens.map(|_| intake))
}

fn must_have_room_for(
    cost: Cost,
    plan: &RunPlan,
    (place, aside): (&PeerDir, &PeerDir),
    local: &OwnSettings,
) -> Result<()> {
    capacity::must_fit(&plan.draft()?, None, cost.kept, place, local)?;
    let begun = capacity::bytes_in(&datasets::unfinished_path(&aside.data()));
    capacity::must_have_room(cost.peak.saturating_sub(begun), place).context("the text cannot be prepared")
}

/// Returns whether `dir`, which need not exist yet, can have a hard link to `file`. Such a link takes no room.
fn can_link(file: &Path, dir: &Path) -> bool {
    let existing = dir.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("."));
    tempfile::Builder::new()
        .make_in(existing, |link| fs::hard_link(file, link))
        .is_ok()
}

/// Creates a folder, or deletes what a killed process left in it, except for the unfinished text: its preparation continues. The returned lock keeps
/// other processes out until it is dropped.
fn clear(folder: &PeerDir) -> Result<File> {
    folder.create()?;
    let path = folder.path().join("lock");
    let lock = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    lock.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => usage(format!(
            "another process is creating a run in {}; wait until it is done, or choose another --dir",
            folder.path().display()
        )),
        TryLockError::Error(error) => place::lacks_locks(folder.path(), &error),
    })?;
    remove_parts(folder)?;
    Ok(lock)
}

/// Empties a locked folder, except for its lock and the unfinished text.
fn remove_parts(folder: &PeerDir) -> Result<()> {
    let kept = [folder.path().join("lock"), datasets::unfinished_path(&folder.data())];
    let mut entries = fs::read_dir(folder.path())?.flatten().map(|entry| entry.path());
    entries.try_for_each(|path| if kept.contains(&path) { Ok(()) } else { remove(&path) })
}

/// Removes a folder that [`clear`] has locked. NFS keeps a deleted file under another name for as long as it is open, so the
/// lock is closed before the folder goes.
fn discard(folder: &PeerDir, lock: File) -> Result<()> {
    remove_parts(folder)?;
    fs::remove_file(folder.path().join("lock"))?;
    drop(lock);
    Ok(fs::remove_dir(folder.path())?)
}

/// Moves the files of a new peer to its directory, and writes `run.toml` there.
fn publish(aside: &PeerDir, dir: &PeerDir, config: &RunConfig) -> Result<()> {
    if !dir.path().exists() {
        // A directory that does not exist yet can be created by one rename, which moves all files at once.
        aside.write_run_config(config)?;
        return fs::rename(aside.path(), dir.path()).with_context(|| format!("cannot create {}", dir.path().display()));
    }
    if dir.run_file().exists() {
        return Err(usage(format!(
            "another process has created a run in {} meanwhile; choose another --dir",
            dir.path().display()
        )));
    }
    dir.create()?;
    for name in PARTS {
        // An earlier process may have been killed between these steps, and have left this file.
        let (from, to) = (aside.path().join(name), dir.path().join(name));
        remove(&to)?;
        if from.exists() {
            fs::rename(&from, &to).with_context(|| format!("cannot create {}", to.display()))?;
        }
    }
    dir.write_run_config(config)
}

fn fill(
    plan: &RunPlan,
    source: Option<&Source>,
    dir: &PeerDir,
    (sources, intake, sets): (&[PathBuf], Option<Intake>, data::ChosenSets),
    local: &OwnSettings,
    progress: Progress,
) -> Result<RunConfig> {
    // Checks the start model first, because preparing the text may take hours.
    let start = match source {
        Some(source) => Some(source.install(plan, dir)?),
        None => Installed::of_plan(plan, Originals::of(plan).as_ref(), dir)?,
    };
    let keys = dir.key()?;
    let (manifest, report) = match intake {
        Some(intake) => intake
            .prepare(sources, &dir.data(), &plan.prepare_options())
            .map_err(usage)?,
        None => data::prepare(plan, sources, &dir.data())?,
    };
    // Deletes half-prepared text of a killed process. `data::prepare` leaves it here if it only copies text that was
    // prepared before.
    remove(&datasets::unfinished_path(&dir.data()))?;
    if data::prepared(sources).is_some()
        && let Some(warning) = compare_text(&plan.text, &plan.reading, plan.held_out_permille, &dir.data())?
    {
        tracing::warn!("{warning}");
    }
    let address = local
        .payout_address
        .clone()
        .filter(|address| address != NO_PAYOUT_ADDRESS);
    let founder = GenesisMember {
        payout_address: address.unwrap_or_default(),
        ..founder(&keys)
    };
    let root = start.as_ref().map(|start| start.root);
    let config = plan.agree(Hash(manifest.root()), manifest.train_sequences, root, vec![founder])?;
    let mut config = sets.install(plan, &dir.data(), config)?;
    if manifest.is_streamed() {
        let streams = ("training.steering.streams_text".to_owned(), true.to_string());
        config = config.with(&[streams]).map_err(usage)?;
    }
    if source.is_none() {
        Frozen::install(plan, dir, &mut config)?;
    }
    let predecessor = source.map(|source| &source.dir);
    learned::store_origin(plan, predecessor, &mut config)?;
    BaseModel::install(plan, predecessor, dir, &mut config)?;
    if let Some(start) = start {
        start.list_in(&mut config)?;
        if plan.training.lora.is_some() && !plan.accepts_untrained_end {
            learned::must_know_ends(dir, &plan.tokenizer, plan.model.decoder()?, |rows| {
                start.model.values(rows)
            })?;
        }
    }
    dir.write_own_settings(local)?;
    if let Some(earlier) = &report.earlier {
        progress.line(earlier);
    }
    let (planned, text) = (
        plan.planned_tokens().unwrap_or(0),
        manifest.tokens(datasets::Part::Train),
    );
    if manifest.is_streamed() {
        progress.line("The text is streamed, so the following size is that of its first portion.");
    }
    let is_sized = plan.choices.names("training.schedule.total_tokens") && *plan.further() == PlannedSets::default();
    if is_sized && !plan.streams && plan.fine_tuning.is_some() && planned > text.saturating_mul(MOST_EPOCHS) {
        progress.line(&format!(
            "Warning: the run would read its text {:.0} times, and learns it by heart after {MOST_EPOCHS}. Stop now, and add text or lower training.schedule.total_tokens.",
            planned as f64 / text as f64
        ));
    }
    if !report.skipped.is_empty() {
        progress.line(&format!("Not used as text: {}.", report.skipped));
    }
    Ok(config)
}

/// Says how large the first text of a run is.
pub(super) fn text_in_words(config: &RunConfig) -> String {
    let tokens = config.data.sequences.saturating_mul(config.data.seq_len.into());
    format!("The text has {} tokens.", thousands(tokens))
}
