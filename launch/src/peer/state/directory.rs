//! Locks a peer's directory, and makes it ready for a start.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::config::RunConfig;
use coordinatorless::net::stored_addresses;
use coordinatorless::protocol::has_undecided_update;
use coordinatorless::store::{Store, StoreError};
use coordinatorless::types::PeerId;
use coordinatorless::wire::Keys;
use observer::events::Status;
use observer::output::{must_be_new, quoted, usage};
use observer::peer_dir::{Following, OwnSettings, PeerDir, UNFINISHED, is_in_use, write_whole};
use observer::rest::Traffic;
use observer::stored_state::newest_state;

use super::phase::{Allowance, Found, Role};
use super::traffic::allowance;
use crate::ids::{id_of, known_ids};
use crate::peer::archive;
use crate::peer_files::{delete_damaged, delete_unfinished};

/// A peer whose directory this process has locked.
pub struct OpenPeer {
    pub dir: PeerDir,
    /// The database, which holds the lock.
    pub store: Arc<Store>,
    pub keys: Keys,
    pub local: OwnSettings,
}

impl OpenPeer {
    /// Locks the directory, stores the options, and deletes the files that a crash has left.
    ///
    /// # Errors
    /// Another process uses the directory, or `run.toml` was edited (exit code 2). Or the disk fails.
    pub(in crate::peer) fn open(dir: PeerDir, mut local: OwnSettings, has_joined: bool) -> Result<Self> {
        let agreed = has_joined.then(|| dir.agreed_config()).transpose()?;
        dir.create()?;
        let store = Arc::new(open_store(&dir)?);
        remove_unfinished(&dir);
        let keys = dir.key()?;
        if let Some(agreed) = &agreed {
            dir.must_be_unchanged(agreed, &store)?;
            complete_follow(&mut local, &dir, &store, &agreed.settings)?;
        }
        // Records that are here already stay, unless the user says otherwise.
        if let Some(keeps_all) = local.archive {
            archive::choose(&store, keeps_all)?;
        } else if !has_joined && store.tip()?.is_none() {
            archive::reset(&store, false)?;
        }
        delete_unfinished(&dir);
        delete_damaged(&dir)?;
        if has_joined {
            dir.write_own_settings(&local)?;
        } else {
            keep_wishes(&dir, local.clone())?;
        }
        Ok(Self {
            dir,
            store,
            keys,
            local,
        })
    }

    pub(in crate::peer) fn found(&self) -> Result<Found> {
        let has_joined = self.dir.run_file().is_file();
        let allowance = self.allowance();
        Ok(Found {
            role: if self.local.is_server() {
                Role::Server
            } else {
                Role::Trainer
            },
            has_joined,
            must_stand_by: has_joined && self.must_stand_by()?,
            allowance,
        })
    }

    /// Returns the allowance by the stored traffic.
    pub(in crate::peer) fn allowance(&self) -> Allowance {
        allowance(&self.dir, &self.local, &Traffic::read(self.dir.path()))
    }

    fn must_stand_by(&self) -> Result<bool> {
        let me = self.keys.id();
        let config = self.dir.run_config()?;
        let has_met_others = stored_addresses(self.dir.path()).iter().any(|other| other.id != me);
        let Some(chain) = newest_state(&self.store)?.filter(|_| has_met_others) else {
            return Ok(false);
        };
        Ok(chain.deciders(&config).holds_last_votes(&me) || has_undecided_update(&chain, &self.store.wal_entries()?))
    }

    /// Whether this peer has created its run alone, and has not worked in it yet.
    pub(in crate::peer) fn is_founding(&self) -> bool {
        let is_own = |config: RunConfig| config.genesis.iter().all(|founder| founder.id == self.keys.id());
        Status::read(self.dir.path()).is_none() && self.dir.run_config().is_ok_and(is_own)
    }
}

/// Opens the store, which locks the directory.
pub fn open_store(dir: &PeerDir) -> Result<Store> {
    match Store::open(dir.path()) {
        Ok(store) => Ok(store),
        Err(error @ StoreError::InUse { .. }) => Err(usage(format!(
            "{error}; stop that process first, or choose another --dir"
        ))),
        Err(StoreError::Damaged { .. }) => {
            let aside = Store::set_aside(dir.path())?;
            tracing::warn!(
                "the records were damaged; this peer fetches them again from the others and keeps the old file as {}",
                aside.display()
            );
            Ok(Store::open(dir.path())?)
        }
        Err(error) => Err(error).with_context(|| format!("cannot open the records in {}", dir.path().display())),
    }
}

/// Restores a lost `run.toml` from the copy in the peer's database.
pub fn restore_run_file(dir: &PeerDir) -> Result<()> {
    if dir.run_file().exists() || !dir.path().join("records.redb").is_file() {
        return Ok(());
    }
    // Records of another layout stay untouched: a peer would take them for damaged ones, and replace them.
    if let Ok(store) = Store::open_read_only(dir.path())
        && matches!(store.run_file(), Ok(None))
        && newest_state(&store).is_err_and(|error| !error.is::<StoreError>())
    {
        return Err(usage(format!(
            "{} is missing, and the records beside it are those of another release, which kept no copy. Copy the file from another member or a backup; or choose another --dir",
            dir.run_file().display()
        )));
    }
    if let Some(copy) = open_store(dir)?.run_file()? {
        tracing::warn!(
            "{} was lost; this peer restores it from its records",
            dir.run_file().display()
        );
        write_whole(&dir.run_file(), &copy)?;
    }
    Ok(())
}

/// Stores the options that the next attempt must keep if a first join fails. The others may be the cause of the failure.
fn keep_wishes(dir: &PeerDir, given: OwnSettings) -> Result<()> {
    dir.write_own_settings(&OwnSettings {
        name: given.name,
        accepts_duties: given.accepts_duties,
        hours: given.hours,
        max_traffic: given.max_traffic,
        max_upload: given.max_upload,
        max_download: given.max_download,
        payout_address: given.payout_address,
        no_training: given.no_training,
        spare_disk: given.spare_disk,
        hub_login: given.hub_login,
        public_address: given.public_address,
        follow: given.follow.filter(|follow| matches!(follow, Following::Ids(_))),
        ..dir.own_settings()?
    })
}

/// Completes the ids of a `--follow` that gives only their first digits.
pub fn complete_follow(local: &mut OwnSettings, dir: &PeerDir, store: &Store, first: &RunConfig) -> Result<()> {
    let Some(Following::Digits(text)) = &local.follow else {
        return Ok(());
    };
    let known = match newest_state(store)? {
        Some(chain) => known_ids(&chain.settings(first), Some(&chain)),
        None => known_ids(first, None),
    };
    // The same digits keep their meaning at a restart, even if a later member's id begins with them.
    let followed: Vec<PeerId> = dir.own_settings()?.follow.and_then(Following::into).unwrap_or_default();
    let whole = |digits| Ok(id_of(digits, &followed).or_else(|_| id_of(digits, &known))?.to_string());
    let ids: Result<Vec<String>, String> = text.split(',').map(whole).collect();
    let ids = ids.map_err(|why| usage(format!("--follow: {why}")))?;
    local.follow = Some(ids.join(",").parse().map_err(usage)?);
    Ok(())
}

/// Refuses a directory with files, unless a killed `murmur new` left them.
pub fn must_be_free(dir: &PeerDir) -> Result<()> {
    let path = dir.path();
    if path.join(UNFINISHED).is_dir() {
        return Ok(());
    }
    if path.join("key").is_file() {
        return Err(usage(format!(
            "{} has a peer's key, but not its run.toml: it was lost, or the peer never finished joining. To continue as this peer, join again: murmur join TICKET --dir {}",
            path.display(),
            quoted(path)
        )));
    }
    must_be_new(path, "--dir")
}

/// Refuses a directory for a first join if it has files that no peer has written, because the peer could overwrite them.
pub fn must_have_no_foreign_files(dir: &PeerDir) -> Result<()> {
    let path = dir.path();
    // A peer has checked such a directory before it began to write there.
    if path.join("records.redb").is_file() || path.join(UNFINISHED).is_dir() {
        return Ok(());
    }
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    match entries.map(|entry| entry.path()).find(|file| !precedes_records(file)) {
        Some(file) => Err(usage(format!(
            "--dir {}: this folder is not empty, and a peer could overwrite its files, such as {}. Name a new folder, such as {}; it may hold your key",
            path.display(),
            file.display(),
            quoted(&path.join("peer"))
        ))),
        None => Ok(()),
    }
}

/// Returns whether a peer's directory can have this file before it has records: from a backup, or from an interrupted start.
fn precedes_records(file: &Path) -> bool {
    match file.file_name().unwrap_or_default().to_string_lossy().as_ref() {
        "lost+found" | "key" | "lock" | "peer.toml" | "peer.new" | "peer.log" | "slot" => true,
        "pass" | "pass.new" => fs::read(file).is_ok_and(|text| text.is_empty() || text.starts_with(b"murmur")),
        name => name.starts_with("key.") || murmur_files::is_unfinished(file),
    }
}

/// Removes what a killed `murmur new` left in a directory that has a peer now.
fn remove_unfinished(dir: &PeerDir) {
    let unfinished = dir.path().join(UNFINISHED);
    if !is_in_use(&unfinished)
        && let Err(error) = remove(&unfinished)
    {
        tracing::warn!("{error:#}. This peer does not need that folder, and tries again at its next start");
    }
}

/// Removes a file or folder if it exists.
pub fn remove(path: &Path) -> Result<()> {
    let removed = match path.is_dir() {
        true => fs::remove_dir_all(path),
        false => fs::remove_file(path),
    };
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}
