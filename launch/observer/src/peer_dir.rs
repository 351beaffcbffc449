//! A peer's directory: the paths in it, and its settings (`key`, `run.toml`, `peer.toml`).

mod address;
mod disk;
mod key;
mod options;
mod own_settings;
mod run_settings;
mod values;

use std::fs::{self};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::types::RunId;

pub use self::address::payout_address;
pub(crate) use self::disk::write_with_mode;
pub(crate) use self::disk::{Absence, last_holder};
pub use self::disk::{free_disk, is_in_use, is_shown, mark_as_shown, read_whole, write_in_parts, write_whole};
pub use self::options::{MachineOptions, NetworkOptions, OwnSettings};
pub use self::values::KnownPeer;
pub use self::values::{Following, PublicAddress};
use crate::folders::data_home;
use crate::output::usage;

/// Gives a type the functions that read and write it as a JSON file in a peer's directory.
macro_rules! json_file {
    ($type:ty, $name:expr) => {
        impl $type {
            /// Reads the file in a peer's directory. Returns `None` if it is missing or damaged.
            pub fn read(dir: &std::path::Path) -> Option<Self> {
                serde_json::from_slice(&$crate::peer_dir::read_whole(&dir.join($name)).ok()?).ok()
            }

            /// # Errors
            /// The disk fails.
            pub fn write(&self, dir: &std::path::Path) -> anyhow::Result<()> {
                $crate::peer_dir::write_whole(&dir.join($name), &serde_json::to_vec(self)?)
            }
        }
    };
}
pub(crate) use json_file;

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

    /// Replaces the `error` of a search by the peer that is still joining its run, if there is one.
    pub(crate) fn or_joining(&self, error: anyhow::Error) -> Result<PeerDir> {
        PeerDir::joining(self.dir.as_deref()).ok_or(error)
    }
}

/// A peer's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerDir(PathBuf);

/// Folder in which `murmur new` prepares a run. It lies inside the peer's directory, because that may be a mounted volume, or the only folder that
/// this user can write to.
pub const UNFINISHED: &str = "murmur-new-unfinished";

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

    /// Returns the peer that has begun to join a run and has not finished: that in `given`, or the only such peer in the default folder.
    pub fn joining(given: Option<&Path>) -> Option<Self> {
        let mut found = match given {
            Some(path) => vec![Self::new(path)],
            None => {
                let entries = fs::read_dir(data_home().ok()?.join("peers")).ok()?.flatten();
                entries.map(|entry| Self(entry.path())).collect()
            }
        };
        let has_ticket = |dir: &Self| dir.peer_table().is_ok_and(|all| all.contains_key("ticket"));
        found.retain(|dir| !dir.run_file().exists() && !dir.0.ends_with(UNFINISHED));
        found.retain(|dir| has_ticket(dir) || is_in_use(dir.path()));
        found.pop().filter(|_| found.is_empty())
    }

    fn must_exist(self) -> Result<Self> {
        if self.run_file().is_file() {
            return Ok(self);
        }
        if self.has_slots() {
            return Err(usage(format!(
                "{} is the folder of --meet, and this command is about one peer; name a slot with --dir, such as {}",
                self.0.display(),
                self.0.join("peers/0").display()
            )));
        }
        if is_in_use(&self.0) {
            return Err(usage(format!(
                "the peer in {} is still joining its run; `murmur status` shows how far it is",
                self.0.display()
            )));
        }
        if self.0.join(UNFINISHED).is_dir() {
            return Err(usage(format!(
                "{} holds no peer yet, because its run is not prepared; wait for the command that creates the run, or start it again",
                self.0.display()
            )));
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

    /// Returns whether this is no peer's directory, but the folder of `--meet`.
    pub(crate) fn has_slots(&self) -> bool {
        !self.run_file().is_file() && ["peers", "tickets"].iter().all(|name| self.0.join(name).is_dir())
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
            disk::make_private(&self.0, 0o700)
        };
        create().with_context(|| format!("cannot create the directory {}", self.0.display()))
    }
}

/// Name of an environment variable. If it is set, the peer ends when its standard input ends. The demo and
/// `murmur work` set it for their peers, so that these end even if their parent process is killed.
pub const ENDS_WITH_STDIN: &str = "MURMUR_ENDS_WITH_STDIN";

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use coordinatorless::types::PeerId;

    use super::*;
    use crate::output::Bytes;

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
        let must_read =
            |file: &OwnSettings| assert_eq!(format!("{:?}", dir.own_settings().unwrap()), format!("{file:?}"));
        let file = OwnSettings {
            threads: Some(2),
            max_upload: Some(Bytes(5_000_000)),
            known,
            ..OwnSettings::default()
        };
        dir.write_own_settings(&file).unwrap();
        must_read(&file);

        let path = temp.path().join("peer.toml");
        let later = format!(
            "colour = \"red\"\n{}since = 3\n[later]\nkey = 1\n",
            fs::read_to_string(&path).unwrap()
        );
        fs::write(&path, later).unwrap();
        must_read(&file);
        let file = OwnSettings {
            threads: None,
            dht: Some(true),
            ..file
        };
        dir.write_own_settings(&file).unwrap();
        must_read(&file);
        let written = fs::read_to_string(&path).unwrap();
        for kept in ["colour = \"red\"", "since = 3", "[later]\nkey = 1"] {
            assert!(written.contains(kept), "{written}");
        }

        fs::write(&path, "threads = \"two\"").unwrap();
        assert!(dir.own_settings().is_err_and(|error| error.to_string().contains("two")));
    }
}
