//! A peer's directory: the paths in it, and its settings (`key`, `run.toml`, `peer.toml`).

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Once;

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::config::{AgreedConfig, ConfigError, PROTOCOL, RunConfig};
use coordinatorless::names::Name;
use coordinatorless::notice::printable;
use coordinatorless::released::protocol_8;
use coordinatorless::store::Store;
use coordinatorless::ticket::PeerAddr;
use coordinatorless::types::{PeerId, Round, RunId};
use coordinatorless::wire::{Keys, Scheme};
use serde::{Deserialize, Serialize};
use toml::Table;

use crate::folders::data_home;
use crate::output::{Bytes, quoted, usage};

/// The option `--dir`, which selects a peer.
#[derive(Debug, Args)]
pub struct DirArg {
    /// The peer's directory. It can be left out if this machine has one peer in ~/.local/share/murmur/peers.
    #[arg(long, env = "MURMUR_DIR", value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

impl DirArg {
    /// See [`PeerDir::find`].
    ///
    /// # Errors
    /// There is no peer, or more than one (exit code 2).
    pub fn find(&self) -> Result<PeerDir> {
        PeerDir::find(self.dir.as_deref())
    }
}

/// A peer's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerDir(PathBuf);

/// Folder in which `murmur new` prepares a run. It lies inside the peer's directory, because that may be a mounted volume, or the only folder that
/// this user can write to.
pub const UNFINISHED: &str = "murmur-new-unfinished";

/// The key of [`PeerDir::public_address`] in `peer.toml`.
const PUBLIC_ADDRESS: &str = "public_address";

/// The key of [`PeerDir::name`] in `peer.toml`.
const NAME: &str = "name";

/// The key of [`PeerDir::follows`] in `peer.toml`.
const FOLLOW: &str = "follow";

/// The keys whose votes a peer follows. `None`: the run's stewards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follow(Option<Vec<PeerId>>);

impl std::str::FromStr for Follow {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ids = text.split(',').map(|id| PeerId::from_hex(id.trim()));
        match text.trim() {
            "stewards" => Ok(Self(None)),
            "none" => Ok(Self(Some(Vec::new()))),
            _ => match ids.collect::<Option<std::collections::BTreeSet<_>>>() {
                Some(ids) => Ok(Self(Some(ids.into_iter().collect()))),
                None => Err("expected stewards, none, or ids of 64 hexadecimal digits with commas between them"),
            },
        }
    }
}

/// Default limit for the text that a peer has downloaded and keeps, in bytes.
const DATA_CACHE: u64 = 10_000_000_000;

/// `peer.toml`: the settings of one peer. Options and environment variables override them; `murmur join --help` explains them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream_blocks: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dht: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_upload: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_download: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_disk: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_cache: Option<Bytes>,
    /// URLs of web servers that have the run's text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_every: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_last: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_best: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payout_address: Option<String>,
    /// Whether this peer trained alone when it ran last. Others cannot reach a peer that trains alone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub alone: bool,
    /// The ticket with which this peer joined. It has the hash of a record (what the members agreed on in a round) and
    /// the addresses of some peers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<String>,
    /// Peers to contact first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub known: Vec<KnownPeer>,
}

impl PeerFile {
    /// Returns how many bytes of downloaded text this peer keeps at most. Text that was in its directory from the start does not count.
    pub fn data_cache(&self) -> u64 {
        self.data_cache.map_or(DATA_CACHE, |limit| limit.0)
    }
}

/// Addresses of a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownPeer {
    pub id: PeerId,
    pub addresses: Vec<SocketAddr>,
    /// URL of the peer's relay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
}

impl From<KnownPeer> for PeerAddr {
    fn from(known: KnownPeer) -> Self {
        Self {
            id: known.id,
            direct: known.addresses,
            relay: known.relay,
        }
    }
}

impl PeerDir {
    /// `path` need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the default directory of a run's peer.
    ///
    /// # Errors
    /// See [`data_home`].
    pub fn default_for(run: RunId) -> Result<Self> {
        Ok(Self(data_home()?.join("peers").join(run.short())))
    }

    /// Returns the directory that `--dir` names or, without `--dir`, that of the only peer in the default folder.
    ///
    /// # Errors
    /// There is no peer, or more than one (exit code 2).
    pub fn find(given: Option<&Path>) -> Result<Self> {
        if let Some(path) = given {
            return Self::new(path).must_exist();
        }
        let place = data_home()?.join("peers");
        Self::only()?.ok_or_else(|| {
            usage(format!(
                "found no peer in {}; name a peer's directory with --dir, create a run with `murmur new RUN`, or join one with `murmur join TICKET`",
                place.display()
            ))
        })
    }

    /// Returns the directory of the only peer in the default folder, or `None` if there is no peer yet.
    ///
    /// # Errors
    /// There is more than one peer, or no default folder (exit code 2).
    pub fn only() -> Result<Option<Self>> {
        let entries = fs::read_dir(data_home()?.join("peers")).into_iter().flatten().flatten();
        let mut found: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        found.retain(|path| path.join("run.toml").is_file());
        if found.len() > 1 {
            found.sort();
            let list: Vec<String> = found.iter().map(|path| path.display().to_string()).collect();
            return Err(usage(format!(
                "this machine has several peers; choose one with --dir: {}",
                list.join(", ")
            )));
        }
        Ok(found.pop().map(Self))
    }

    fn must_exist(self) -> Result<Self> {
        if self.run_file().is_file() {
            return Ok(self);
        }
        let what = if self.0.exists() {
            "holds no peer (no run.toml)"
        } else {
            "does not exist"
        };
        Err(usage(format!(
            "{} {what}; name a peer's directory with --dir",
            self.0.display()
        )))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the file with the settings that all peers share.
    pub fn run_file(&self) -> PathBuf {
        self.0.join("run.toml")
    }

    /// Returns the folder with the run's text as tokens.
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    /// Returns the folder with this peer's accumulators: what the peer has learned but not sent yet.
    pub fn accumulators(&self) -> PathBuf {
        self.0.join("accumulator")
    }

    /// Returns the folder with snapshots of the model.
    pub fn snapshots(&self) -> PathBuf {
        self.0.join("snapshots")
    }

    /// Returns the file with the model that the run starts from. It does not exist if the run starts from random parameters.
    pub fn start_model(&self) -> PathBuf {
        self.0.join("start.safetensors")
    }

    /// Returns the file with the graph of a captured model. It does not exist in a run with a built-in model.
    pub fn start_graph(&self) -> PathBuf {
        self.0.join("start.graph")
    }

    /// Returns the file with the output of a peer of the demo.
    pub fn log_file(&self) -> PathBuf {
        self.0.join("peer.log")
    }

    /// Makes sure that the directory exists and, if possible, that only its owner can read it: `status.json` has a ticket
    /// with the addresses of other peers.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn create(&self) -> Result<()> {
        let create = || {
            fs::create_dir_all(&self.0)?;
            make_private(&self.0, 0o700)
        };
        create().with_context(|| format!("cannot create the directory {}", self.0.display()))
    }

    /// Reads the peer's key. Creates one if there is none, readable only by its owner.
    ///
    /// # Errors
    /// The key file is damaged, or cannot be read or written.
    pub fn key(&self) -> Result<Keys> {
        let path = self.0.join("key");
        match fs::read_to_string(&path) {
            Ok(text) => {
                let secret = PeerId::from_hex(text.trim()).ok_or_else(|| {
                    usage(format!(
                        "{} is damaged: expected 64 hexadecimal digits. Restore it from a copy; or delete it to become a new member, without your points",
                        path.display()
                    ))
                })?;
                if fs::metadata(&path)?.permissions().mode() & 0o077 != 0 {
                    tracing::warn!(
                        "other users of this machine could read {}, this peer's key",
                        path.display()
                    );
                    make_private(&path, 0o600).with_context(|| format!("cannot protect {}", path.display()))?;
                }
                Ok(Keys::new(secret.0, Scheme::Ed25519))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let secret: [u8; 32] = rand::random();
                let aside = path.with_extension("new");
                let write = || -> std::io::Result<()> {
                    let mut options = OpenOptions::new();
                    let mut file = options
                        .write(true)
                        .create(true)
                        .truncate(true)
                        .mode(0o600)
                        .open(&aside)?;
                    writeln!(file, "{}", PeerId(secret))?;
                    file.sync_all()?;
                    fs::rename(&aside, &path)
                };
                write().with_context(|| format!("cannot write {}", path.display()))?;
                Ok(Keys::new(secret, Scheme::Ed25519))
            }
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// Makes a new key. Renames the former one to `key.ID`, and returns the path of that file. Deletes the accumulators and the file `port`, which
    /// belong to the former key.
    ///
    /// # Errors
    /// The key file is damaged, or the disk fails.
    pub fn replace_key(&self) -> Result<PathBuf> {
        let former = self.0.join(format!("key.{}", self.key()?.id().short()));
        for path in [self.accumulators(), self.0.join("port")] {
            let removed = match path.is_dir() {
                true => fs::remove_dir_all(&path),
                false => fs::remove_file(&path),
            };
            if let Err(error) = removed
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(error).with_context(|| format!("cannot remove {}", path.display()));
            }
        }
        fs::rename(self.0.join("key"), &former)
            .with_context(|| format!("cannot rename the key in {}", self.0.display()))?;
        self.key()?;
        Ok(former)
    }

    /// Reads the settings that all peers share. For the run's id, see [`Self::agreed_config`].
    ///
    /// # Errors
    /// The file is missing or damaged, or this program cannot continue the run (exit code 2).
    pub fn run_config(&self) -> Result<RunConfig> {
        Ok(self.agreed_config()?.settings)
    }

    /// Reads `run.toml`. Its id is that of the run unless somebody has edited it; see [`Self::must_be_unchanged`].
    ///
    /// # Errors
    /// See [`Self::run_config`].
    pub fn agreed_config(&self) -> Result<AgreedConfig> {
        let path = self.run_file();
        let bytes = fs::read(&path).map_err(|error| usage(format!("cannot read {}: {error}", path.display())))?;
        AgreedConfig::read(&bytes, None).map_err(|error| match (protocol_8::Settings::read(&bytes), error) {
            (Some(settings), _) => usage(self.way_to_successor(&settings)),
            (None, error @ ConfigError::Protocol { found }) if found > PROTOCOL => {
                usage(format!("{}: {error}", path.display()))
            }
            (None, ConfigError::Protocol { found }) => {
                self.changed(&format!("no release wrote such a file for protocol {found}"))
            }
            (None, error) => self.changed(&error.to_string()),
        })
    }

    /// Refuses a run of protocol 8, and names the way to a successor run.
    ///
    /// # Errors
    /// The run has protocol 8 (exit code 2).
    pub fn must_be_continued(&self) -> Result<()> {
        self.protocol_8()
            .map_or(Ok(()), |settings| Err(usage(self.way_to_successor(&settings))))
    }

    /// Reads `run.toml`, and checks that the peer's records, if it has any, belong to this file.
    ///
    /// # Errors
    /// See [`Self::run_config`] and [`Self::must_be_unchanged`].
    pub fn checked_config(&self) -> Result<AgreedConfig> {
        let agreed = self.agreed_config()?;
        if let Ok(store) = Store::open_read_only(self.path()) {
            self.must_be_unchanged(&agreed, &store)?;
        }
        Ok(agreed)
    }

    /// Checks that `run.toml` is the file with which the stored records were made.
    ///
    /// # Errors
    /// Somebody has edited the file (exit code 2).
    pub fn must_be_unchanged(&self, agreed: &AgreedConfig, store: &Store) -> Result<()> {
        // A state that cannot be read says nothing about the file. Its readers report it.
        let last = store.state_at_or_below(Round(u64::MAX)).ok().flatten();
        let last = last.and_then(|(_, bytes)| ChainState::from_bytes(&bytes).ok());
        let copy = || store.run_file().ok().flatten().map(|bytes| RunId::of_config(&bytes));
        match last
            .map(|state| state.agreed.run)
            .or_else(copy)
            .filter(|run| *run != agreed.id())
        {
            Some(run) => Err(self.changed(&format!("it is not the file of the run {}", run.short()))),
            None => Ok(()),
        }
    }

    fn changed(&self, how: &str) -> anyhow::Error {
        usage(format!(
            "{} was changed or is damaged: {how}. Nobody can edit the settings of a run. Undo the change, or copy the file from another member. Or move it aside: `murmur join --dir {}` restores it if the records have a copy",
            self.run_file().display(),
            quoted(self.path())
        ))
    }

    /// Reads the settings of a run of protocol 8. Returns `None` for all other runs.
    pub fn protocol_8(&self) -> Option<protocol_8::Settings> {
        protocol_8::Settings::read(&fs::read(self.run_file()).ok()?)
    }

    /// Says what this program can do with a run of protocol 8, and how to start a run that follows it.
    fn way_to_successor(&self, settings: &protocol_8::Settings) -> String {
        let dir = quoted(self.path());
        let name = toml::Value::from(settings.name.as_str());
        format!(
            "{dir} holds a run of protocol 8, in which this version of Murmur cannot train, audit rounds or pay. \
            Nothing is lost: `export`, `generate`, `eval`, `ledger` and `data` read it. \
            To train on, start a successor run with its model, text, schedule and final points. Write this line to successor.toml:\n\n\
            name = {name}\n\n\
            Then run:\n\n\
            murmur new successor.toml --continue {dir}"
        )
    }

    /// Writes `run.toml` for a new run.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write_run_config(&self, config: &RunConfig) -> Result<()> {
        write_whole(&self.run_file(), config.to_canonical_toml().as_bytes())
    }

    /// Reads `peer.toml`, or returns the defaults if it does not exist. Passes over unknown keys, with one warning: a
    /// later release may have written them.
    ///
    /// # Errors
    /// The file cannot be read or contains an invalid value (exit code 2).
    pub fn peer_file(&self) -> Result<PeerFile> {
        static WARNED: Once = Once::new();
        let (path, mut unknown) = (self.0.join("peer.toml"), Vec::new());
        let file = serde_ignored::deserialize(self.peer_table()?, |key| unknown.push(printable(&key.to_string())));
        let file = file.map_err(|error| usage(format!("{}: {}", path.display(), error.message())))?;
        unknown.retain(|key| key != PUBLIC_ADDRESS && key != FOLLOW && key != NAME);
        if !unknown.is_empty() {
            WARNED.call_once(|| {
                tracing::warn!(
                    "{}: this version of Murmur does not know {}, and works without; check the spelling, or update Murmur",
                    path.display(),
                    unknown.join(", ")
                );
            });
        }
        Ok(file)
    }

    /// Reads `public_address` in `peer.toml`: where others reach this peer from the internet.
    ///
    /// # Errors
    /// The file or the address cannot be read (exit code 2).
    pub fn public_address(&self) -> Result<Option<SocketAddr>> {
        let found = self.peer_table()?.remove(PUBLIC_ADDRESS).map(toml::Value::try_into);
        let path = self.0.join("peer.toml");
        found
            .transpose()
            .map_err(|_| usage(format!("{}: expected {PUBLIC_ADDRESS} = \"IP:PORT\"", path.display())))
    }

    /// Writes or removes `public_address` in `peer.toml`.
    ///
    /// # Errors
    /// The file cannot be read (exit code 2), or the disk fails.
    pub fn write_public_address(&self, address: Option<SocketAddr>) -> Result<()> {
        let mut stored = self.peer_table()?;
        stored.remove(PUBLIC_ADDRESS);
        stored.extend(address.map(|address| (PUBLIC_ADDRESS.to_owned(), address.to_string().into())));
        write_whole(&self.0.join("peer.toml"), stored.to_string().as_bytes())
    }

    /// Reads `name` in `peer.toml`, which others see beside this peer's id. It is empty if the peer has none.
    ///
    /// # Errors
    /// The file or the name cannot be read (exit code 2).
    pub fn name(&self) -> Result<Name> {
        let found = self.peer_table()?.remove(NAME).map(toml::Value::try_into);
        let path = self.0.join("peer.toml");
        found
            .unwrap_or_else(|| Ok(Name::default()))
            .map_err(|error| usage(format!("{}: {NAME}: {}", path.display(), error.message())))
    }

    /// Writes `name` in `peer.toml`.
    ///
    /// # Errors
    /// The file cannot be read (exit code 2), or the disk fails.
    pub fn write_name(&self, name: &Name) -> Result<()> {
        let mut stored = self.peer_table()?;
        stored.insert(NAME.to_owned(), name.as_str().into());
        write_whole(&self.0.join("peer.toml"), stored.to_string().as_bytes())
    }

    /// Returns the keys whose votes this peer follows; `None` for the run's stewards.
    ///
    /// # Errors
    /// `peer.toml` cannot be read (exit code 2).
    pub fn follows(&self) -> Result<Option<Vec<PeerId>>> {
        let found = self.peer_table()?.remove(FOLLOW).map(toml::Value::try_into).transpose();
        let path = self.0.join("peer.toml");
        found.map_err(|_| usage(format!("{}: expected {FOLLOW} = [\"ID\", …]", path.display())))
    }

    /// Writes or removes `follow` in `peer.toml`.
    ///
    /// # Errors
    /// The file cannot be read (exit code 2), or the disk fails.
    pub fn write_follows(&self, Follow(ids): &Follow) -> Result<()> {
        let mut stored = self.peer_table()?;
        stored.remove(FOLLOW);
        if let Some(ids) = ids {
            stored.insert(FOLLOW.to_owned(), toml::Value::try_from(ids)?);
        }
        write_whole(&self.0.join("peer.toml"), stored.to_string().as_bytes())
    }

    fn peer_table(&self) -> Result<Table> {
        let path = self.0.join("peer.toml");
        match fs::read_to_string(&path) {
            Ok(text) => {
                toml::from_str(&text).map_err(|error| usage(format!("{}: {}", path.display(), error.message())))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Table::new()),
            Err(error) => Err(usage(format!("cannot read {}: {error}", path.display()))),
        }
    }

    /// Writes `peer.toml`. The keys that this release does not know stay in it.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write_peer_file(&self, file: &PeerFile) -> Result<()> {
        let as_table = |file: &PeerFile| Table::try_from(file).context("peer.toml cannot be written as TOML");
        let mut stored = self.peer_table().unwrap_or_default();
        let (before, after) = (
            as_table(&stored.clone().try_into().unwrap_or_default())?,
            as_table(file)?,
        );
        stored.retain(|key, _| after.contains_key(key) || !before.contains_key(key));
        stored.extend(after.into_iter().filter(|(key, value)| before.get(key) != Some(value)));
        write_whole(&self.0.join("peer.toml"), stored.to_string().as_bytes())
    }
}

/// Sets the permissions of a file or folder to `mode`, so that other users of this machine cannot read it. Only logs a warning if this user may not
/// change them, as on many mounted volumes.
fn make_private(path: &Path, mode: u32) -> std::io::Result<()> {
    let found = fs::metadata(path)?.permissions().mode() & 0o777;
    if found == mode {
        return Ok(());
    }
    match fs::set_permissions(path, fs::Permissions::from_mode(mode)) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            tracing::warn!(
                "other users of this machine may be able to read {}, and you are not allowed to change that",
                path.display()
            );
            Ok(())
        }
        changed => changed,
    }
}

/// Name of an environment variable. If it is set, the peer ends when its standard input ends. The demo and
/// `murmur work` set it for their peers, so that these end even if their parent process is killed.
pub const ENDS_WITH_STDIN: &str = "MURMUR_ENDS_WITH_STDIN";

/// Returns whether a process uses a peer's directory.
pub fn is_in_use(dir: &Path) -> bool {
    File::open(dir.join("lock")).is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Returns the bytes that this user can still write to the disk of a folder, which need not exist yet.
pub fn free_disk(folder: &Path) -> Result<u64> {
    let folder = std::path::absolute(folder)?;
    let there = folder.ancestors().find(|folder| folder.exists()).unwrap_or(&folder);
    let disk =
        rustix::fs::statvfs(there).with_context(|| format!("cannot read the free space of {}", there.display()))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Writes a file under a temporary name, then renames it, so that readers never see half a file.
///
/// # Errors
/// The disk fails.
pub fn write_whole(path: &Path, bytes: &[u8]) -> Result<()> {
    write_in_parts(path, &[bytes])
}

/// Does the same as [`write_whole`] for bytes that lie in several places.
///
/// # Errors
/// The disk fails.
pub fn write_in_parts(path: &Path, parts: &[&[u8]]) -> Result<()> {
    let aside = path.with_extension("new");
    let write = || -> std::io::Result<()> {
        let mut file = fs::File::create(&aside)?;
        parts.iter().try_for_each(|part| file.write_all(part))?;
        file.sync_all()?;
        fs::rename(&aside, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_made_once_and_only_its_owner_reads_it() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path());
        let id = dir.key().unwrap().id();
        assert_eq!(dir.key().unwrap().id(), id);
        let path = temp.path().join("key");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(&path, "not a key").unwrap();
        assert!(
            dir.key()
                .is_err_and(|error| error.to_string().contains("64 hexadecimal digits"))
        );
    }

    #[test]
    fn a_new_key_leaves_the_former_one_beside_it() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path());
        let id = dir.key().unwrap().id();
        fs::create_dir(dir.accumulators()).unwrap();
        let former = dir.replace_key().unwrap();
        assert_ne!(dir.key().unwrap().id(), id);
        assert!(!dir.accumulators().exists());
        fs::rename(former, temp.path().join("key")).unwrap();
        assert_eq!(dir.key().unwrap().id(), id);
    }

    #[test]
    fn other_users_of_the_machine_read_nothing_of_a_peer() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path().join("peer"));
        fs::create_dir(dir.path()).unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        for what in ["an older one", "a private one"] {
            dir.create().unwrap();
            let mode = fs::metadata(dir.path()).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o700, "{what}");
        }
    }

    #[test]
    fn what_is_local_reads_back_and_unknown_keys_stay() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PeerDir::new(temp.path());
        let known = vec![KnownPeer {
            id: PeerId([1; 32]),
            addresses: vec!["127.0.0.1:9".parse().unwrap()],
            relay: None,
        }];
        let file = PeerFile {
            threads: Some(2),
            max_upload: Some(Bytes(5_000_000)),
            known,
            ..PeerFile::default()
        };
        dir.write_peer_file(&file).unwrap();
        assert_eq!(dir.peer_file().unwrap(), file);

        let path = temp.path().join("peer.toml");
        let later = format!(
            "colour = \"red\"\n{}since = 3\n[later]\nkey = 1\n",
            fs::read_to_string(&path).unwrap()
        );
        fs::write(&path, later).unwrap();
        assert_eq!(dir.peer_file().unwrap(), file);
        let file = PeerFile {
            threads: None,
            dht: Some(true),
            ..file
        };
        dir.write_peer_file(&file).unwrap();
        assert_eq!(dir.peer_file().unwrap(), file);
        let written = fs::read_to_string(&path).unwrap();
        for kept in ["colour = \"red\"", "since = 3", "[later]\nkey = 1"] {
            assert!(written.contains(kept), "{written}");
        }

        fs::write(&path, "threads = \"two\"").unwrap();
        assert!(dir.peer_file().is_err_and(|error| error.to_string().contains("two")));
    }
}
