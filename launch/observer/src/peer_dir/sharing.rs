//! The settings in `peer.toml` that say how much of its computer a peer may use.

use std::str::FromStr;

use anyhow::Result;
use toml::Value;

use super::PeerDir;
use crate::allowance::{Hours, TrafficLimit};
use crate::output::usage;

pub(super) const KEYS: [&str; 4] = ["hours", "max_traffic", "no_training", "spare_disk"];

/// `murmur join --help` explains these settings.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    pub hours: Hours,
    pub max_traffic: TrafficLimit,
    pub no_training: bool,
    pub spare_disk: bool,
}

impl PeerDir {
    /// # Errors
    /// `peer.toml` cannot be read (exit code 2).
    #[doc(hidden)]
    pub fn sharing(&self) -> Result<Sharing> {
        let [hours, max_traffic, no_training, spare_disk] = KEYS;
        Ok(Sharing {
            hours: self.parsed(hours)?,
            max_traffic: self.parsed(max_traffic)?,
            no_training: self.parsed(no_training)?,
            spare_disk: self.parsed(spare_disk)?,
        })
    }

    fn parsed<T: FromStr<Err: std::fmt::Display> + Default>(&self, key: &str) -> Result<T> {
        let parsed = match self.peer_table()?.remove(key) {
            None => Ok(T::default()),
            Some(Value::String(text)) => text.parse(),
            Some(other) => other.to_string().parse(),
        };
        parsed.map_err(|why| usage(format!("{}: {key}: {why}", self.0.join("peer.toml").display())))
    }
}
