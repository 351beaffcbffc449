//! The released ways to read and write `peer.toml`, each of which covers a part of [`OwnSettings`].

use std::net::SocketAddr;

use anyhow::Result;
use coordinatorless::names::Name;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::output::Bytes;
use crate::peer_dir::{Following, KnownPeer, OwnSettings, PeerDir, PublicAddress};

/// Defines [`PeerFile`] and its conversions from one list of fields.
macro_rules! peer_file {
    ($($key:ident: $value:ty, unless $is_empty:tt;)*) => {
        /// `peer.toml`: the settings of one peer. Options and environment variables override them; `murmur join --help` explains them.
        /// `alone` says whether the peer trained alone when it ran last, and `known` has the peers to contact first.
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct PeerFile {
            $(#[serde(skip_serializing_if = $is_empty)] pub $key: $value,)*
        }

        impl PeerFile {
            #[doc(hidden)]
            pub fn of(all: OwnSettings) -> Self {
                Self { $($key: all.$key,)* }
            }

            /// Takes the settings that this type lacks from `others`.
            #[doc(hidden)]
            pub fn with(&self, others: OwnSettings) -> OwnSettings {
                let Self { $($key,)* } = self.clone();
                OwnSettings { $($key,)* ..others }
            }
        }
    };
}

peer_file! {
    device: Option<String>, unless "Option::is_none";
    stream_blocks: Option<bool>, unless "Option::is_none";
    threads: Option<usize>, unless "Option::is_none";
    bind: Option<SocketAddr>, unless "Option::is_none";
    relay: Option<String>, unless "Option::is_none";
    dht: Option<bool>, unless "Option::is_none";
    max_upload: Option<Bytes>, unless "Option::is_none";
    max_download: Option<Bytes>, unless "Option::is_none";
    max_disk: Option<Bytes>, unless "Option::is_none";
    data_cache: Option<Bytes>, unless "Option::is_none";
    mirrors: Vec<String>, unless "Vec::is_empty";
    keep_every: Option<u64>, unless "Option::is_none";
    keep_last: Option<u64>, unless "Option::is_none";
    keep_best: Option<bool>, unless "Option::is_none";
    payout_address: Option<String>, unless "Option::is_none";
    alone: bool, unless "std::ops::Not::not";
    ticket: Option<String>, unless "Option::is_none";
    known: Vec<KnownPeer>, unless "Vec::is_empty";
}

impl PeerFile {
    /// Returns how many bytes of downloaded text this peer keeps at most. Text that was in its directory from the start does not count.
    pub fn data_cache(&self) -> u64 {
        self.with(OwnSettings::default()).data_cache()
    }
}

/// The keys whose votes a peer follows. `None`: the run's stewards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Follow(Option<Vec<PeerId>>);

impl std::str::FromStr for Follow {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse() {
            Ok(Following::Ids(ids)) => Ok(Self(ids)),
            _ => Err("expected stewards, none, or ids of 64 hexadecimal digits with commas between them"),
        }
    }
}

/// These functions fail if `peer.toml` cannot be read or has an invalid value (exit code 2), or if the disk fails.
impl PeerDir {
    /// Reads `peer.toml`, or returns the defaults if it does not exist.
    pub fn peer_file(&self) -> Result<PeerFile> {
        self.own_settings().map(PeerFile::of)
    }

    /// Writes `peer.toml`, even over a damaged one. The keys that are no part of a [`PeerFile`] stay in it.
    pub fn write_peer_file(&self, file: &PeerFile) -> Result<()> {
        self.write_own_settings(&file.with(self.own_settings().unwrap_or_default()))
    }

    /// Returns the address at which others reach this peer from the internet.
    pub fn public_address(&self) -> Result<Option<SocketAddr>> {
        Ok(self.own_settings()?.public_address.and_then(|address| address.0))
    }

    pub fn write_public_address(&self, address: Option<SocketAddr>) -> Result<()> {
        self.change_own_settings(|all| all.public_address = Some(PublicAddress(address)))
    }

    /// Returns the name that others see beside this peer's id. It is empty if the peer has none.
    pub fn name(&self) -> Result<Name> {
        Ok(self.own_settings()?.name.unwrap_or_default())
    }

    pub fn write_name(&self, name: &Name) -> Result<()> {
        self.change_own_settings(|all| all.name = Some(name.clone()))
    }

    /// Returns the keys whose votes this peer follows; `None` for the run's stewards.
    pub fn follows(&self) -> Result<Option<Vec<PeerId>>> {
        Ok(self.own_settings()?.follow.and_then(Following::into))
    }

    pub fn write_follows(&self, Follow(ids): &Follow) -> Result<()> {
        self.change_own_settings(|all| all.follow = Some(Following::Ids(ids.clone())))
    }

    fn change_own_settings(&self, change: impl FnOnce(&mut OwnSettings)) -> Result<()> {
        let mut all = self.own_settings()?;
        change(&mut all);
        self.write_own_settings(&all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_released_writer_keeps_what_the_others_wrote() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, id, address) = (PeerDir::new(temp.path()), PeerId([7; 32]), "203.0.113.7:9".parse().ok());
        let file = PeerFile {
            threads: Some(2),
            ..PeerFile::default()
        };
        dir.write_name(&"Ada".parse().unwrap()).unwrap();
        dir.write_follows(&id.to_string().parse().unwrap()).unwrap();
        dir.write_peer_file(&file).unwrap();
        dir.write_public_address(address).unwrap();
        assert_eq!(
            (dir.name().unwrap().as_str(), dir.follows().unwrap()),
            ("Ada", Some(vec![id]))
        );
        assert_eq!(
            (dir.peer_file().unwrap(), dir.public_address().unwrap()),
            (file, address)
        );
        assert!("0707".parse::<Follow>().is_err());
    }
}
