//! The large files of a peer: the run's text, the current model, and the blobs that peers exchange.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coordinatorless::config::RunConfig;
use coordinatorless::released::protocol_8::text::Text;
use coordinatorless::types::Hash;
use datasets::{Dataset, Rules, Vocabulary};
use observer::events::Status;
use observer::output::usage;
use observer::peer_dir::{PeerDir, is_in_use, read_whole, write_whole};
use serde::{Deserialize, Serialize};
use trainer::checkpoint;
use trainer::model::Layout;

mod cached;

use self::cached::CachedFile;

/// The folder within `data` that holds the further sets.
pub(crate) const SETS: &str = "sets";

/// A peer saves a model of up to so many bytes after every round. It saves a larger one when a command asks for it, and when it
/// stops, because that spares the disk.
pub(crate) const ALWAYS_SAVED: u64 = 8 << 20;
/// Such a small model reaches the disk once in this time. In between, it stays in the system's cache ([`cache_model`]).
pub(crate) const FLUSH_INTERVAL: Duration = Duration::from_secs(60);
/// How long a command waits for a running peer to save its model.
const SAVE_PATIENCE: Duration = Duration::from_secs(120);

/// Opens the run's text. Blocks of it may be missing.
///
/// # Errors
/// Its description is missing or damaged.
pub fn dataset(dir: &PeerDir, config: &RunConfig) -> Result<Dataset> {
    Dataset::open(&dir.data(), &config.data.manifest.0)
        .with_context(|| format!("the run's text in {} cannot be used", dir.data().display()))
}

/// Returns the hash that names the run's text: the root of its manifest.
///
/// # Errors
/// `run.toml` cannot be read (exit code 2).
pub fn text_root(dir: &PeerDir) -> Result<Hash> {
    match dir.protocol_8() {
        Some(settings) => Ok(settings.data.manifest),
        None => Ok(dir.run_config()?.data.manifest),
    }
}

/// Returns up to `count` held-out sequences of the run's text. All peers get the same ones.
///
/// # Errors
/// The held-out text is damaged, or is not on this machine.
pub fn held_out_sample(dir: &PeerDir, count: u64) -> Result<Vec<Vec<u32>>> {
    match dir.protocol_8() {
        Some(settings) => Ok(Text::of_run(&dir.data(), &settings)?.held_out_sample(count)?),
        None => Ok(dataset(dir, &dir.run_config()?)?.held_out_sample(count)?),
    }
}

/// Reads the vocabulary of the run's text and model.
///
/// # Errors
/// Its file is missing or damaged.
pub fn vocabulary(dir: &PeerDir, config: &RunConfig) -> Result<Vocabulary> {
    // The model of an earlier run has learned the ids that its release gave.
    let rules = match config.protocol >= 16 {
        true => Rules::CURRENT,
        false => Rules::First,
    };
    Vocabulary::of_dataset(&dir.data(), &config.data.tokenizer)
        .and_then(|vocabulary| vocabulary.by_rules(rules))
        .with_context(|| format!("the run's vocabulary in {} cannot be used", dir.data().display()))
}

/// Deletes damaged files and, if there are any, the blob store (the folder `blobs`, with the data that peers exchange),
/// so that the peer downloads them again. Returns the damaged files.
///
/// Snapshots and large blobs are named by their BLAKE3 hash. The blob store trusts its own index of complete blobs, so
/// if one file is damaged, the whole store is deleted. Other peers, or this peer's other folders, have the same data.
/// Only a contribution that no other peer has fetched yet is lost.
///
/// # Errors
/// The disk fails.
pub fn delete_damaged(dir: &PeerDir) -> Result<Vec<PathBuf>> {
    let blobs = dir.path().join("blobs");
    let mut differing = Vec::new();
    for (folder, ending) in [(dir.snapshots(), "safetensors"), (blobs.join("data"), "data")] {
        for path in files(&folder, ending) {
            if hash_in_name(&path)
                .is_some_and(|name| !is_partial(&path) && hash_of_file(&path).is_ok_and(|found| found != name))
            {
                differing.push(path);
            }
        }
    }
    if differing.is_empty() {
        return Ok(differing);
    }
    for path in &differing {
        tracing::warn!(
            "{} is damaged; this peer deletes it and downloads it again from the others",
            path.display()
        );
        fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    fs::remove_dir_all(&blobs)
        .or_else(|error| {
            (error.kind() == std::io::ErrorKind::NotFound)
                .then_some(())
                .ok_or(error)
        })
        .with_context(|| format!("cannot remove {}", blobs.display()))?;
    Ok(differing)
}

/// A temporary file that has not changed for this long has no writer.
const LONGEST_WRITE: Duration = Duration::from_secs(60);

/// Deletes the files that a killed process has left half written. The caller must have locked the directory.
pub(crate) fn delete_unfinished(dir: &PeerDir) {
    murmur_files::remove_unfinished(&dir.path().join("start"));
    let mut unfinished = files(dir.path(), "new");
    unfinished.retain(|path| path.file_prefix().is_some_and(|name| name == "start"));
    unfinished.extend(files(&dir.path().join("start"), "new"));
    unfinished.extend(files(&dir.snapshots(), "part"));
    // Commands such as `murmur rest` write into the directory without its lock.
    let age = |path: &Path| path.metadata().ok()?.modified().ok()?.elapsed().ok();
    let is_abandoned = |path: &PathBuf| murmur_files::is_unfinished(path) && age(path) > Some(LONGEST_WRITE);
    unfinished.extend(files(dir.path(), "part").into_iter().filter(is_abandoned));
    for path in unfinished {
        // After a failure, the next start tries again.
        let _ = fs::remove_file(path);
    }
    for path in files(&dir.path().join("kept"), "new") {
        if path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
        {
            let _ = fs::remove_dir_all(path);
        }
    }
}

fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|found| found == ending))
        .collect()
}

/// Returns the hash in a file's name. `current.safetensors` has none.
fn hash_in_name(path: &Path) -> Option<Hash> {
    Hash::from_hex(path.file_stem()?.to_str()?)
}

/// Returns whether a blob is only partly downloaded. The store then keeps a file with the blob's sizes beside it and,
/// unless the process was killed before, a map of the downloaded parts.
fn is_partial(path: &Path) -> bool {
    ["sizes4", "bitfield"]
        .iter()
        .any(|kind| path.with_extension(kind).exists())
}

pub(crate) fn hash_of_file(path: &Path) -> std::io::Result<Hash> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(path)?)?;
    Ok(Hash(*hasher.finalize().as_bytes()))
}

/// The pauses before a running peer's model is read again.
const REREAD_MILLIS: [u64; 3] = [0, 100, 1000];

/// Identifies the run's model after a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelVersion {
    pub branch: u32,
    pub round: u64,
    pub model_root: Hash,
}

/// Returns the files of the current model and of its version.
fn model_files(dir: &PeerDir) -> (PathBuf, PathBuf) {
    (
        dir.snapshots().join("current.safetensors"),
        dir.snapshots().join("current.json"),
    )
}

/// Writes the current model to the disk, for commands such as `generate` and `export`.
///
/// # Errors
/// The disk fails.
pub fn save_model(dir: &PeerDir, layout: &Layout, params: &[f32], version: ModelVersion) -> Result<()> {
    let (model, _) = model_files(dir);
    std::fs::create_dir_all(dir.snapshots()).with_context(|| format!("cannot create {}", dir.snapshots().display()))?;
    checkpoint::save(&model, layout, params)?;
    save_version(dir, version)
}

/// The file with a model that is newer than the one on the disk: a line with the versions of both, and then its snapshot.
fn cached_file(dir: &PeerDir) -> CachedFile {
    CachedFile(dir.snapshots().join("current.cached"))
}

/// Makes this the current model without wearing the disk. After a power cut, commands get the model `on_disk` until the peer
/// starts again and computes the newer one from its records.
pub(crate) fn cache_model(
    dir: &PeerDir,
    layout: &Layout,
    params: &[f32],
    version: ModelVersion,
    on_disk: ModelVersion,
) -> Result<()> {
    let bytes = [
        serde_json::to_vec(&[on_disk, version])?,
        checkpoint::to_safetensors(layout, params),
    ]
    .join(&b'\n');
    let file = cached_file(dir);
    file.write(&bytes)
        .with_context(|| format!("cannot write {}", file.0.display()))
}

/// Returns the snapshot of [`cache_model`], unless it is damaged or another model has been saved since.
fn cached_model(dir: &PeerDir) -> Option<(Vec<u8>, ModelVersion)> {
    let mut line = cached_file(dir).read()?;
    let snapshot = line.split_off(line.iter().position(|byte| *byte == b'\n')? + 1);
    let [on_disk, version]: [ModelVersion; 2] = serde_json::from_slice(&line).ok()?;
    let is_newest = read_version(&model_files(dir).1) == Some(on_disk);
    (is_newest && Hash::of(&snapshot) == version.model_root).then_some((snapshot, version))
}

/// Makes a snapshot the current model, without writing it again.
pub(crate) fn link_model(dir: &PeerDir, snapshot: &Path, version: ModelVersion) -> Result<()> {
    let (model, _) = model_files(dir);
    let aside = model.with_extension("part");
    let _absent = fs::remove_file(&aside);
    fs::hard_link(snapshot, &aside)?;
    fs::rename(aside, model)?;
    save_version(dir, version)
}

/// The file with which a command asks a running peer to save its model. The peer then deletes it.
pub(crate) fn save_request(dir: &PeerDir) -> PathBuf {
    dir.snapshots().join("current.wanted")
}

/// Lets a running peer save its newest model. Warns if the saved one stays older than the peer's last status.
fn ask_for_newest(dir: &PeerDir) {
    let Some(status) = Status::read(dir.path()) else { return };
    let is_older = |saved: &ModelVersion| {
        saved.model_root != status.model_root && (saved.round < status.round || saved.branch != status.branch)
    };
    let older = || saved_version(dir).filter(is_older);
    let listens = || is_in_use(dir.path());
    let (request, began) = (save_request(dir), Instant::now());
    if older().is_some() && listens() && status.is_listening() && File::create(&request).is_ok() {
        while request.exists() && listens() && began.elapsed() < SAVE_PATIENCE {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    if let Some(saved) = older() {
        tracing::warn!(
            "this is the model of round {}, but the peer has reached round {}. For the newest one, repeat this command while the peer runs",
            saved.round,
            status.round
        );
    }
}

/// Notes that the saved model is also the model `version`.
pub(crate) fn save_version(dir: &PeerDir, version: ModelVersion) -> Result<()> {
    write_whole(&model_files(dir).1, &serde_json::to_vec(&version)?)?;
    cached_file(dir).remove();
    Ok(())
}

/// Returns `layout` with the tensors that the current model's file has after the parameters: the state of the outer
/// optimizer. Returns `layout` alone if the file cannot be read; [`load_model`] then says why.
pub fn with_stored_outer_state(dir: &PeerDir, layout: Layout) -> Layout {
    #[derive(Deserialize)]
    struct Tensor {
        shape: Vec<usize>,
        data_offsets: [u64; 2],
    }
    let header = || -> Option<BTreeMap<String, Tensor>> {
        // A safetensors file begins with the length of its header, which is JSON.
        let (mut file, mut length) = (File::open(model_files(dir).0).ok()?, [0; 8]);
        file.read_exact(&mut length).ok()?;
        serde_json::from_reader(BufReader::new(file.take(u64::from_le_bytes(length)))).ok()
    };
    let header = header().unwrap_or_default();
    let mut outer: Vec<_> = header.iter().filter(|(name, _)| name.starts_with("outer.")).collect();
    outer.sort_by_key(|(_, tensor)| tensor.data_offsets);
    let length = |tensor: &Tensor| tensor.shape.first().map_or(0, |length| (*length).min(1 << 40));
    let outer: Vec<(&str, usize)> = outer
        .iter()
        .map(|(name, tensor)| (name.as_str(), length(tensor)))
        .collect();
    layout.with_more(&outer)
}

/// Reads the current model and checks its hash (model root).
///
/// # Errors
/// The peer has no model yet (exit code 2), or the file is damaged.
pub fn load_model(dir: &PeerDir, layout: &Layout) -> Result<(Vec<f32>, ModelVersion)> {
    ask_for_newest(dir);
    // A running peer replaces the model first and its version second, so a reader may get one of each.
    for pause in REREAD_MILLIS {
        match read_model(dir, layout) {
            Err(_) if is_in_use(dir.path()) => std::thread::sleep(Duration::from_millis(pause)),
            read => return read,
        }
    }
    read_model(dir, layout)
}

fn read_model(dir: &PeerDir, layout: &Layout) -> Result<(Vec<f32>, ModelVersion)> {
    if let Some((snapshot, version)) = cached_model(dir) {
        return Ok((checkpoint::from_safetensors(layout, &snapshot)?, version));
    }
    let (model, note) = model_files(dir);
    let version = read_version(&note).ok_or_else(|| {
        usage(format!(
            "{} has no model yet; it appears with the first round",
            dir.path().display()
        ))
    })?;
    let params = checkpoint::load(&model, layout)
        .context("the model file is damaged; the peer writes it again in its next round")?;
    let model_root = Hash(checkpoint::model_root_with(layout, &params, 1));
    if model_root != version.model_root {
        anyhow::bail!(
            "{} is damaged: expected the root {}, found {model_root}; the peer writes the file again in its next round",
            model.display(),
            version.model_root
        );
    }
    Ok((params, version))
}

/// Returns the version of the current model without reading a large one.
pub(crate) fn saved_version(dir: &PeerDir) -> Option<ModelVersion> {
    let cached = cached_model(dir).map(|(_, version)| version);
    cached.or_else(|| read_version(&model_files(dir).1))
}

fn read_version(path: &Path) -> Option<ModelVersion> {
    serde_json::from_slice(&read_whole(path).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use trainer::config::ModelConfig;

    use super::*;

    #[test]
    fn half_a_copy_of_the_start_model_goes_and_a_begun_download_stays() {
        let temp = tempfile::tempdir().unwrap();
        let names = [
            "start/a.gguf.new",
            "start.safetensors.new",
            "start.new",
            "start/.murmur-a1B2c3.part",
            ".murmur-a1B2c3.part",
            ".murmur-d4E5f6.part",
            "start/a.gguf.part",
        ];
        let paths = names.map(|name| temp.path().join(name));
        fs::create_dir(temp.path().join("start")).unwrap();
        paths.iter().for_each(|path| fs::write(path, "half").unwrap());
        let abandoned = File::open(&paths[4]).unwrap();
        abandoned.set_modified(std::time::UNIX_EPOCH).unwrap();
        delete_unfinished(&PeerDir::new(temp.path()));
        assert_eq!(
            paths.map(|path| path.exists()),
            [false, false, false, false, false, true, true]
        );
    }

    #[test]
    fn a_changed_snapshot_goes_with_the_blobs_and_whole_ones_stay() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path());
        let data = temp.path().join("blobs/data");
        fs::create_dir_all(dir.snapshots()).unwrap();
        fs::create_dir_all(&data).unwrap();
        let good = dir.snapshots().join(format!("{}.safetensors", Hash::of(b"model")));
        fs::write(&good, b"model").unwrap();
        fs::write(dir.snapshots().join("current.safetensors"), b"any").unwrap();
        let partial = data.join(format!("{}.data", Hash::of(b"whole")));
        fs::write(&partial, b"wh").unwrap();
        for kind in ["sizes4", "bitfield"] {
            let beside = partial.with_extension(kind);
            fs::write(&beside, b"").unwrap();
            assert!(delete_damaged(&dir).unwrap().is_empty(), "{kind}");
            assert!(partial.exists());
            fs::remove_file(beside).unwrap();
        }
        fs::write(partial.with_extension("sizes4"), b"").unwrap();

        fs::write(&good, b"modem").unwrap();
        assert_eq!(delete_damaged(&dir).unwrap(), std::slice::from_ref(&good));
        assert!(!good.exists() && !temp.path().join("blobs").exists());
        assert!(dir.snapshots().join("current.safetensors").exists());
    }

    #[test]
    fn a_model_that_a_kill_left_half_written_is_deleted() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path());
        fs::create_dir_all(dir.snapshots()).unwrap();
        let [whole, half] =
            ["current.safetensors", "current.safetensors.4711.part"].map(|name| dir.snapshots().join(name));
        [&whole, &half]
            .iter()
            .for_each(|path| fs::write(path, b"model").unwrap());
        let [kept, half_kept] = ["kept/best", "kept/.best.new"].map(|name| temp.path().join(name));
        [&kept, &half_kept]
            .iter()
            .for_each(|path| fs::create_dir_all(path).unwrap());
        delete_unfinished(&dir);
        assert!(whole.exists() && !half.exists() && kept.exists() && !half_kept.exists());
    }

    #[test]
    fn a_changed_blob_is_noticed() {
        let temp = tempfile::tempdir().unwrap();
        let data = temp.path().join("blobs/data");
        fs::create_dir_all(&data).unwrap();
        let blob = data.join(format!("{}.data", Hash::of(b"shard")));
        fs::write(&blob, b"shart").unwrap();
        assert_eq!(delete_damaged(&PeerDir::new(temp.path())).unwrap(), [blob]);
    }

    #[test]
    fn a_model_reads_back_and_a_changed_bit_is_noticed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path());
        let layout = Layout::new(&ModelConfig {
            dim: 16,
            layers: 1,
            heads: 2,
            kv_heads: 2,
            ffn: 16,
            ..ModelConfig::demo()
        });
        assert!(load_model(&dir, &layout).is_err_and(|error| error.to_string().contains("no model yet")));
        let params: Vec<f32> = (0..layout.total).map(|i| i as f32).collect();
        let version = ModelVersion {
            branch: 0,
            round: 3,
            model_root: Hash(checkpoint::model_root_with(&layout, &params, 1)),
        };
        save_model(&dir, &layout, &params, version).unwrap();
        assert_eq!(load_model(&dir, &layout).unwrap(), (params, version));
        let file = dir.snapshots().join("current.safetensors");
        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, bytes).unwrap();
        assert!(load_model(&dir, &layout).is_err());
    }

    #[test]
    fn a_cached_model_counts_unless_it_is_damaged_or_outdated() {
        let home = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(home.path());
        let layout = Layout::default().with_more(&[("weights", 1)]);
        let version = |round: u64| ModelVersion {
            branch: 0,
            round,
            model_root: Hash(checkpoint::model_root_with(&layout, &[round as f32], 1)),
        };
        let must_be = |round| {
            assert_eq!(load_model(&dir, &layout).unwrap(), (vec![round as f32], version(round)));
            assert_eq!(saved_version(&dir), Some(version(round)));
        };
        save_model(&dir, &layout, &[1.0], version(1)).unwrap();
        for round in [2, 3] {
            cache_model(&dir, &layout, &[round as f32], version(round), version(1)).unwrap();
            must_be(round);
        }
        let file = cached_file(&dir);
        let whole = file.read().unwrap();
        for after_power_cut in [&[][..], &whole[..whole.len() - 1]] {
            file.write(after_power_cut).unwrap();
            must_be(1);
        }
        // An earlier release saves its model, and leaves the cached file alone.
        save_model(&dir, &layout, &[4.0], version(4)).unwrap();
        file.write(&whole).unwrap();
        must_be(4);
    }
}
