//! Reads the next portion of a streamed text on a thread of its own, and makes it a set that this peer serves.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::DataSet;
use coordinatorless::internal::is_public_url;
use coordinatorless::types::Hash;
use datasets::prepare::Streaming;
use datasets::stream::{Index, Portion};
use datasets::{Manifest, PrepareOptions, list_path, manifest_path, provenance_path};
use observer::output::Bytes;
use observer::peer_dir::{PeerDir, write_whole};

use crate::peer::data::ranges::RECEIVED;
use crate::peer::data::sets::folder;
use crate::peer::resources::capacity::must_fit_downloads;
use crate::peer_files::SETS;

/// The pause after the first failure. It doubles with each further one, since an attempt may download a whole file.
const RETRY: Duration = Duration::from_secs(5);
const LONGEST_RETRY: Duration = Duration::from_secs(3600);

/// The reading stops when this is dropped. A later one continues after the last whole file.
pub struct Reader {
    stop: Arc<AtomicBool>,
    done: Arc<OnceLock<DataSet>>,
}

impl Reader {
    pub fn start(config: RunConfig, dir: PeerDir, portion: Arc<Portion>, options: PrepareOptions) -> Self {
        let reader = Self {
            stop: Arc::default(),
            done: Arc::default(),
        };
        let (stop, done, mut pause) = (reader.stop.clone(), reader.done.clone(), RETRY);
        std::thread::spawn(move || {
            let streaming = Streaming {
                portion: &portion,
                options: &options,
                allows: is_public_url,
                kept_bytes: 0,
                stop: &stop,
            };
            while !stop.load(Ordering::Relaxed) && done.get().is_none() {
                match read(&config, &dir, &streaming) {
                    Ok(set) => _ = done.set(set),
                    Err(_) if stop.load(Ordering::Relaxed) => {}
                    Err(error) => {
                        tracing::warn!(
                            "the next {} of the text were not read: {error:#}. This peer tries again in {pause:?}",
                            Bytes(portion.bytes())
                        );
                        std::thread::sleep(pause);
                        pause = (2 * pause).min(LONGEST_RETRY);
                    }
                }
            }
        });
        reader
    }

    pub fn result(&self) -> Option<DataSet> {
        self.done.get().copied()
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn read(config: &RunConfig, dir: &PeerDir, streaming: &Streaming<'_>) -> Result<DataSet> {
    // The last result stays here, so a restart before the vote costs no second reading.
    let out = dir.data().join(SETS).join("last-read");
    let manifest = match finished(&out, streaming.portion) {
        Some(manifest) => manifest,
        None => {
            must_fit_downloads(config, streaming.portion.scratch_bytes(), dir)?;
            let _absent = fs::remove_dir_all(&out);
            let (manifest, _) = streaming.run(&out)?;
            RECEIVED.fetch_add(streaming.portion.bytes(), Ordering::Relaxed);
            manifest
        }
    };
    let set = DataSet::new(Hash(manifest.root()), manifest.train_sequences);
    let target = folder(&dir.data(), set.manifest);
    fs::create_dir_all(&target)?;
    // A folder with a manifest is complete.
    for path in [list_path, provenance_path, manifest_path] {
        write_whole(&path(&target), &fs::read(path(&out))?)?;
    }
    Ok(set)
}

fn finished(out: &Path, portion: &Portion) -> Option<Manifest> {
    let manifest = Manifest::from_bytes(&fs::read(manifest_path(out)).ok()?).ok()?;
    let read = Index::open(out, &manifest).ok()?.portion();
    (portion.admits(&read, is_public_url) != Some(false)).then_some(manifest)
}
