//! Brings the model that a run starts from to a new member, by the shortest way: from a cache on this machine, from the
//! Hub, or from other peers. A file gets its name only if it has the hash that the run names, and only such files are served.
//!
//! A stranger may have named the model. So a cached file counts only if the Hub gives it to everybody, or with `--hub-login`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use coordinatorless::net::Net;
use coordinatorless::types::PeerId;
use datasets::source::hub::Pinned;
use observer::folders::create_cache;
use observer::output::{Bytes, Progress};
use observer::peer_dir::{PeerDir, write_whole};
use tokio::sync::watch;

use super::download::{Meter, SHARED, download};
use super::hub;
use crate::model::hub::{cache, note_origin};
use crate::model::start_model::{StartFile, StartModel, adopt, place};
use crate::peer_files::hash_of_file;

const THE_MODEL: &str = "the model that the run starts from";
/// How long a member watches the Hub before it tries the peers, and how long it tries them.
const TRIAL: Duration = Duration::from_secs(10);
/// The bytes that a home line sends in a second. A Hub that is as fast is not compared with the peers.
const HOME_UPLOAD: u64 = 2_500_000;

/// A new member's way to the start model.
pub struct Fetch<'a> {
    /// Whether the user shares gated and private files with this run.
    pub uses_login: bool,
    pub start: &'a StartModel,
    pub net: &'a Net,
    pub dir: &'a PeerDir,
    /// The peers of the ticket.
    pub peers: &'a [PeerId],
    pub progress: &'a Progress,
    /// Takes the percentage of the model that is here, for the members that wait for this one.
    pub percent: watch::Sender<Option<u8>>,
}

impl<'a> Fetch<'a> {
    /// Takes the files that this machine's caches have, and returns those that are still missing.
    ///
    /// # Errors
    /// The disk fails.
    pub async fn missing(&self) -> Result<Vec<&'a StartFile>> {
        let mut missing: Vec<&StartFile> = self.start.files.iter().collect();
        missing.retain(|file| !is_file(&self.path(file), file));
        if let Some(pinned) = &self.start.hub {
            self.take_from_caches(pinned, &mut missing).await?;
        }
        Ok(missing)
    }

    /// Returns the bytes of the `missing` files that no earlier download has brought.
    pub async fn lacking_bytes(&self, missing: &[&StartFile]) -> u64 {
        let mut lacking = 0;
        for file in missing {
            let from_hub = self.part(file).metadata().map_or(0, |part| part.len());
            lacking += file.bytes.saturating_sub(from_hub.max(self.net.held(file.hash).await));
        }
        lacking
    }

    /// Downloads the `missing` files. `admit_others` runs before this peer shares a download with other new peers.
    ///
    /// # Errors
    /// No source has the model, or the disk fails.
    pub async fn download(
        &self,
        mut missing: Vec<&StartFile>,
        admit_others: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        self.try_hub(&mut missing).await?;
        if missing.iter().any(|file| file.bytes > SHARED) {
            admit_others.await?;
        }
        self.download_from_peers(&missing).await?;
        self.percent.send_replace(None);
        Ok(())
    }

    /// Downloads those of the `missing` files that the Hub delivers.
    pub(super) async fn try_hub(&self, missing: &mut Vec<&StartFile>) -> Result<()> {
        let uses_hub = !missing.is_empty() && !Pinned::is_offline();
        if let Some(pinned) = self.start.hub.as_ref().filter(|_| uses_hub) {
            self.download_from_hub(pinned, missing).await?;
        }
        Ok(())
    }

    /// Deletes the files and their unfinished downloads from the peer's directory.
    pub(super) fn discard(&self) {
        for path in self
            .start
            .files
            .iter()
            .flat_map(|file| [self.path(file), self.part(file)])
        {
            let _absent = fs::remove_file(path);
        }
    }

    async fn take_from_caches(&self, pinned: &Pinned, missing: &mut Vec<&StartFile>) -> Result<()> {
        let mut taken = 0;
        let mut is_withheld = false;
        for file in std::mem::take(missing) {
            let mut copies = vec![pinned.cached(&file.name, &cache())];
            copies.extend(pinned.downloaded(&file.name));
            copies.retain(|copy| copy.is_file());
            if !copies.is_empty() && !self.uses_login {
                is_withheld = is_withheld || !hub::delivers(pinned, file).await;
            }
            if is_withheld {
                copies.clear();
            }
            let Some(copy) = copies.into_iter().find(|copy| is_file(copy, file)) else {
                missing.push(file);
                continue;
            };
            adopt(&copy, &self.path(file))?;
            self.complete(pinned, file).await?;
            taken += file.bytes;
        }
        if is_withheld {
            self.progress.line(&format!(
                "This machine's cache has {}, but the Hub has not confirmed that it is public, so this peer leaves that copy alone. To use it and share it with this run, add --hub-login.",
                pinned.name()
            ));
        }
        if taken > 0 {
            let line = format!("Found {THE_MODEL} in this machine's cache: {}.", Bytes(taken));
            self.progress.line(&line);
        }
        Ok(())
    }

    async fn download_from_hub(&self, pinned: &Pinned, missing: &mut Vec<&StartFile>) -> Result<()> {
        let source = format!("{} on the Hugging Face Hub", pinned.name());
        let begun = self.part(missing[0]).metadata().map_or(0, |part| part.len());
        let (mut done, mut meter) = self.announce(missing, begun, &source);
        while let Some(&file) = missing.first() {
            let (path, part) = (self.path(file), self.part(file));
            let show = |held| self.show(&mut meter, done + held);
            let mut failure = tokio::select! {
                failure = hub::download(self.net, (pinned, file), &part, self.peers, show) => failure?,
                () = self.until_peers_are_sooner(file) => Some("it is slower than the other peers".to_owned()),
            };
            if failure.is_none() && !is_file(&part, file) {
                fs::remove_file(&part)?;
                failure = Some(format!("its {} is not the file that the run names", file.name));
            }
            if let Some(reason) = failure {
                self.progress.line(&format!("The Hub does not deliver it ({reason})."));
                break;
            }
            place(&path, || fs::rename(&part, &path))?;
            create_cache();
            keep_in_cache(&path, &pinned.cached(&file.name, &cache()));
            self.complete(pinned, file).await?;
            done += missing.remove(0).bytes;
        }
        Ok(())
    }

    /// Watches the download of a file from the Hub. If it is slow, tries the peers beside it, and returns if they would
    /// finish much sooner. Their bytes are not lost then.
    async fn until_peers_are_sooner(&self, file: &StartFile) {
        let from_hub = || self.part(file).metadata().map_or(0, |part| part.len());
        // The time between two trials doubles, so that they cost little traffic.
        for pause in (0..).map(|trials| TRIAL.saturating_mul(2_u32.saturating_pow(trials))) {
            let before = from_hub();
            tokio::time::sleep(pause).await;
            let hub_secs = secs_left(file.bytes, (before, from_hub()), pause);
            let is_slow = from_hub().saturating_sub(before) < HOME_UPLOAD.saturating_mul(pause.as_secs());
            if !is_slow || hub_secs < 6.0 * TRIAL.as_secs_f64() {
                continue;
            }
            let before = self.net.held(file.hash).await;
            let _ = tokio::time::timeout(TRIAL, self.net.fetch_steadily(file.hash, file.bytes, self.peers)).await;
            if 2.0 * secs_left(file.bytes, (before, self.net.held(file.hash).await), TRIAL) < hub_secs {
                return;
            }
        }
    }

    async fn download_from_peers(&self, missing: &[&StartFile]) -> Result<()> {
        let Some(first) = missing.first() else { return Ok(()) };
        let (mut done, mut meter) = self.announce(missing, self.net.held(first.hash).await, "other peers");
        for file in missing {
            let show = |held| self.show(&mut meter, done + held);
            let bytes = download(self.net, file.hash, file.bytes, self.peers, show).await?;
            let (path, blob) = (self.path(file), self.blob(file));
            // The store keeps short blobs in its database.
            match blob.metadata().is_ok_and(|blob| blob.len() == file.bytes) {
                true => adopt(&blob, &path)?,
                false => place(&path, || write_whole(&path, &bytes).map_err(std::io::Error::other))?,
            }
            let _ = fs::remove_file(self.part(file));
            done += file.bytes;
        }
        Ok(())
    }

    /// Names the source of the `missing` files, of which `begun` bytes are here. Returns the length of the other files, and
    /// a meter for the whole model.
    fn announce(&self, missing: &[&StartFile], begun: u64, source: &str) -> (u64, Meter) {
        let all = self.start.bytes();
        let done = all - missing.iter().map(|file| file.bytes).sum::<u64>();
        let line = format!("Downloading {THE_MODEL}: {}, from {source}.", Bytes(all));
        self.progress.line(&line);
        (done, Meter::new(done + begun, all))
    }

    fn show(&self, meter: &mut Meter, held: u64) {
        let percent = (held.saturating_mul(100) / self.start.bytes().max(1)).min(100);
        self.percent.send_replace(u8::try_from(percent).ok());
        meter.show(held, self.progress);
    }

    /// Notes that the Hub's model has proved to be the run's, and deletes what unfinished downloads have left of its file.
    async fn complete(&self, pinned: &Pinned, file: &StartFile) -> Result<()> {
        if file.name.ends_with(".safetensors") {
            note_origin(pinned, self.dir)?;
        }
        let _ = fs::remove_file(self.part(file));
        if self.blob(file).exists() && !self.net.has(file.hash).await {
            // The store refers to the complete file from now on, but would keep its own.
            self.net.put_file(&self.path(file)).await?;
            self.net.flush_blobs().await?;
            let _ = fs::remove_file(self.blob(file));
        }
        Ok(())
    }

    fn path(&self, file: &StartFile) -> PathBuf {
        self.start.path(self.dir, file)
    }

    /// Returns the file with the unchecked bytes from the Hub.
    fn part(&self, file: &StartFile) -> PathBuf {
        self.path(file).with_added_extension("part")
    }

    /// Returns the file in which the blob store keeps the bytes from peers.
    fn blob(&self, file: &StartFile) -> PathBuf {
        self.net.blobs_folder().join(format!("data/{}.data", file.hash))
    }
}

/// Returns the seconds that the rest of a file takes, if the bytes that are here have gone from `before` to `now` in `time`.
fn secs_left(bytes: u64, (before, now): (u64, u64), time: Duration) -> f64 {
    time.as_secs_f64() * bytes.saturating_sub(now) as f64 / now.saturating_sub(before).max(1) as f64
}

/// Returns whether `path` has the bytes of `file`.
fn is_file(path: &Path, file: &StartFile) -> bool {
    let has_length = |found: fs::Metadata| found.is_file() && found.len() == file.bytes;
    path.metadata().is_ok_and(has_length) && hash_of_file(path).is_ok_and(|hash| hash == file.hash)
}

/// Keeps a file of the Hub for the member's next run, if that takes no room. Files from peers never enter the cache,
/// because only a founder says that they are the Hub's.
fn keep_in_cache(path: &Path, cached: &Path) {
    let _ = fs::remove_file(cached);
    let _ = fs::create_dir_all(cached.parent().unwrap_or(cached)).and_then(|()| fs::hard_link(path, cached));
}
