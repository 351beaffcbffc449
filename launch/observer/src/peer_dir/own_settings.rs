//! A peer's own settings: `peer.toml`.

use std::fs::{self};
use std::net::SocketAddr;
use std::sync::Once;

use anyhow::{Context, Result};
use coordinatorless::names::Name;
use coordinatorless::notice::printable;
use coordinatorless::ticket::PeerAddr;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};
use toml::Table;

use super::PeerDir;
use super::disk::write_whole;
use crate::output::{Bytes, usage};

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
        unknown.retain(|key| {
            key != PUBLIC_ADDRESS && key != FOLLOW && key != NAME && !super::sharing::KEYS.contains(&&key[..])
        });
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
        self.write_setting(PUBLIC_ADDRESS, address.map(|address| address.to_string().into()))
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
        self.write_setting(NAME, Some(name.as_str().into()))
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
        self.write_setting(FOLLOW, ids.as_ref().map(toml::Value::try_from).transpose()?)
    }

    /// Writes or removes a key in `peer.toml` that is no part of a [`PeerFile`].
    ///
    /// # Errors
    /// The file cannot be read (exit code 2), or the disk fails.
    #[doc(hidden)]
    pub fn write_setting(&self, key: &str, value: Option<toml::Value>) -> Result<()> {
        let mut stored = self.peer_table()?;
        stored.remove(key);
        stored.extend(value.map(|value| (key.to_owned(), value)));
        write_whole(&self.0.join("peer.toml"), stored.to_string().as_bytes())
    }

    pub(super) fn peer_table(&self) -> Result<Table> {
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
