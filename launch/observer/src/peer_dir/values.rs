//! The values of a peer's options, as users type them and as `peer.toml` has them. A value that is written as `None`
//! removes its key from the file.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use coordinatorless::ticket::PeerAddr;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Deserializer, Serialize};

/// A value that the file keeps in the user's words.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct Written<T> {
    text: String,
    #[serde(skip)]
    pub value: T,
}

impl<T: FromStr> FromStr for Written<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        let (value, text) = (text.parse()?, text.to_owned());
        Ok(Self { text, value })
    }
}

impl<'de, T: FromStr<Err: Display>> Deserialize<'de> for Written<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let found = toml::Value::deserialize(deserializer)?;
        let text = found.as_str().map_or_else(|| found.to_string(), str::to_owned);
        text.parse().map_err(serde::de::Error::custom)
    }
}

/// Reads `true` or `false`, with or without quotes.
pub(super) fn switch<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    Written::deserialize(deserializer).map(|written| Some(written.value))
}

/// A length of time. A number without a unit counts hours.
#[derive(Clone, Copy, Debug)]
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let span = Duration::try_from_secs_f64(crate::typed::seconds(text, 3600.0)?);
        span.map(Self).map_err(|error| error.to_string())
    }
}

/// The value of `--public-address`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PublicAddress(pub Option<SocketAddr>);

impl FromStr for PublicAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse::<SocketAddr>() {
            Ok(at) if at.port() > 0 && !at.ip().is_unspecified() && !at.ip().is_multicast() => Ok(Self(Some(at))),
            _ if text == "none" => Ok(Self(None)),
            _ => Err("expected one machine's IP address and a port, such as 203.0.113.7:4000, or none".to_owned()),
        }
    }
}

/// The value of `--follow`: the keys whose votes a peer follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, into = "Option<Vec<PeerId>>")]
#[serde(expecting = "expected a list of ids with 64 hexadecimal digits each")]
pub enum Following {
    /// `None` stands for the run's stewards.
    Ids(Option<Vec<PeerId>>),
    /// The first digits of ids, with commas between them. A peer completes them from the run's records when it starts.
    #[serde(skip)]
    Digits(String),
}

impl From<Following> for Option<Vec<PeerId>> {
    fn from(following: Following) -> Self {
        match following {
            Following::Ids(ids) => ids,
            Following::Digits(_) => None,
        }
    }
}

impl FromStr for Following {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_beginning = |id: &str| (1..=64).contains(&id.len()) && id.bytes().all(|digit| digit.is_ascii_hexdigit());
        let parts = || text.split(',').map(str::trim);
        match (
            text.trim(),
            parts().map(PeerId::from_hex).collect::<Option<BTreeSet<_>>>(),
        ) {
            ("stewards", _) => Ok(Self::Ids(None)),
            ("none", _) => Ok(Self::Ids(Some(Vec::new()))),
            (_, Some(ids)) => Ok(Self::Ids(Some(ids.into_iter().collect()))),
            _ if parts().all(is_beginning) => Ok(Self::Digits(text.to_owned())),
            _ => Err("expected stewards, none, or ids in hexadecimal digits with commas between them"),
        }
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
