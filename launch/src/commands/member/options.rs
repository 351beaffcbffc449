//! The options of a peer, which override the settings that it remembers.

use std::net::SocketAddr;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::config::{RunConfig, is_payout_address};
use coordinatorless::evm::Address;
use coordinatorless::names::Name;
use coordinatorless::store::Store;
use coordinatorless::types::Round;
use observer::allowance::{Hours, TrafficLimit};
use observer::output::{Bytes, usage};
use observer::peer_dir::{Follow, PeerDir, PeerFile, is_in_use};

use crate::device::{devices, threads};
use crate::ids::{id_of, known_ids};
use crate::peer::joining::network;

/// Settings of a peer in a network. An option overrides its environment variable, which overrides `peer.toml`.
#[derive(Debug, Args)]
pub struct PeerOptions {
    #[command(flatten)]
    machine: MachineOptions,
    #[command(flatten)]
    network: NetworkOptions,
}

/// Settings that a peer also has if it trains alone.
#[derive(Debug, Args)]
#[command(next_help_heading = "Options of this peer, remembered for its next start")]
pub(super) struct MachineOptions {
    /// Compute on cpu, cuda, cuda:N, auto (a GPU if there is one), or several GPUs: cuda:0,cuda:1 or cuda:all [default: auto].
    #[arg(long, env = "MURMUR_DEVICE", value_name = "DEVICE")]
    device: Option<String>,
    /// Keep the model in main memory, and send it to the GPU one block at a time [default: only if the GPU is too small for it].
    #[arg(long, env = "MURMUR_STREAM_BLOCKS", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    stream_blocks: Option<bool>,
    /// Number of CPU threads [default: all cores].
    #[arg(long, env = "MURMUR_THREADS", value_name = "N")]
    threads: Option<usize>,
    /// Refuse a run that needs more disk space than this, such as 20G, and warn if this peer's files outgrow it. Nothing is deleted.
    #[arg(long, env = "MURMUR_MAX_DISK", value_name = "BYTES")]
    max_disk: Option<Bytes>,
    /// Keep at most this much of the run's text that was fetched from other peers, such as 50M [default: 10G].
    #[arg(long, env = "MURMUR_DATA_CACHE", value_name = "BYTES")]
    data_cache: Option<Bytes>,
    /// Fetch the run's text from a web server that has a copy of a peer's folder `data`. Repeat it for several.
    #[arg(long = "mirror", value_name = "URL")]
    mirrors: Vec<String>,
    /// Keep the model of every N rounds in DIR/kept, in the format of `murmur export`.
    #[arg(long, env = "MURMUR_KEEP_EVERY", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keep_every: Option<u64>,
    /// Keep only the last N of these models [default: all].
    #[arg(long, env = "MURMUR_KEEP_LAST", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    keep_last: Option<u64>,
    /// Keep the best model in DIR/kept/best, measured on held-out text every five rounds.
    #[arg(long, env = "MURMUR_KEEP_BEST", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    keep_best: Option<bool>,
    /// Keep unsent work in memory instead of writing it in every round, which takes about three times the model's size. After a power cut, an audit of the last two rounds then fails, and costs the pay of about 40 rounds.
    #[arg(long, env = "MURMUR_SPARE_DISK", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    spare_disk: Option<bool>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Network options, remembered as well")]
struct NetworkOptions {
    /// Name that all members see beside this peer's id: up to 32 characters; "" removes it.
    #[arg(long, env = "MURMUR_NAME", value_name = "NAME")]
    name: Option<Name>,
    /// Address and port to listen on [default: any free port, on all networks].
    #[arg(long, env = "MURMUR_BIND", value_name = "ADDR:PORT")]
    bind: Option<SocketAddr>,
    /// Address at which others reach this peer from the internet, such as a router's forwarded port; none forgets it. Give the
    /// port on this machine with --bind.
    #[arg(long, env = "MURMUR_PUBLIC_ADDRESS", value_name = "IP:PORT|none", value_parser = public_address)]
    public_address: Option<PublicAddress>,
    /// Relay for peers that cannot reach each other directly: default (iroh's public relays), none, or the URL of your own.
    #[arg(long, env = "MURMUR_RELAY", value_name = "default|none|URL")]
    relay: Option<String>,
    /// Publish this peer's address in BitTorrent's public DHT, and look up members there that cannot be found otherwise. Everybody can
    /// read it: the URL of the relay, or with `--relay none` the IP address.
    #[arg(long, env = "MURMUR_DHT", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    dht: Option<bool>,
    /// Keep all records of the run, and fetch those that are missing. Otherwise a peer joins from a recent state, and keeps a
    /// week of records [default: true for a run's founder, false for a peer that joins].
    #[arg(long, env = "MURMUR_ARCHIVE", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
    archive: Option<bool>,
    /// Send at most this many bytes per second, such as 5M.
    #[arg(long, env = "MURMUR_MAX_UPLOAD", value_name = "BYTES")]
    max_upload: Option<Bytes>,
    /// Receive at most this many bytes per second, such as 20M.
    #[arg(long, env = "MURMUR_MAX_DOWNLOAD", value_name = "BYTES")]
    max_download: Option<Bytes>,
    /// Rest when this peer has sent and received so much in a day, week or month of the calendar, such as 200GB/month.
    #[arg(long, env = "MURMUR_MAX_TRAFFIC", value_name = "BYTES/PERIOD|none", value_parser = checked::<TrafficLimit>)]
    max_traffic: Option<String>,
    /// Work only in these hours of local time, such as 22:00-07:00, and rest in between.
    #[arg(long, env = "MURMUR_HOURS", value_name = "FROM-TO|always", value_parser = checked::<Hours>)]
    hours: Option<String>,
    /// Only keep and serve the run's text, model and records, also after its end. Such a peer needs no GPU, and earns no points.
    #[arg(long, env = "MURMUR_NO_TRAINING", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    no_training: Option<bool>,
    /// Address for payments, recorded with your points. Contracts pay only to addresses of Ethereum (0x…), on any chain, so name one whose key you hold, not a contract wallet or an exchange; by default they pay to one whose key `murmur payout key` prints.
    #[arg(long, env = "MURMUR_PAYOUT_ADDRESS", value_name = "ADDRESS", value_parser = payout_address)]
    payout_address: Option<String>,
    /// Vote for the amendments that more than half of these keys vote for, after a time to object: stewards (those of the run), none, or ids of members, of which the first digits suffice [default: stewards].
    #[arg(long, env = "MURMUR_FOLLOW", value_name = "stewards|none|ID,ID", value_parser = follow)]
    follow: Option<String>,
}

/// The value of `--public-address`.
#[derive(Clone, Copy, Debug)]
struct PublicAddress(Option<SocketAddr>);

fn public_address(text: &str) -> Result<PublicAddress, String> {
    match text.parse::<SocketAddr>() {
        Ok(at) if at.port() > 0 && !at.ip().is_unspecified() && !at.ip().is_multicast() => Ok(PublicAddress(Some(at))),
        _ if text == "none" => Ok(PublicAddress(None)),
        _ => Err("expected one machine's IP address and a port, such as 203.0.113.7:4000, or none".to_owned()),
    }
}

/// Returns the text of a valid `T`.
fn checked<T: std::str::FromStr>(text: &str) -> Result<String, T::Err> {
    text.parse::<T>().map(|_| text.to_owned())
}

fn follow(text: &str) -> Result<String, &'static str> {
    let is_beginning = |id: &str| (1..=64).contains(&id.len()) && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    match text.parse::<Follow>().is_ok() || text.split(',').map(str::trim).all(is_beginning) {
        true => Ok(text.to_owned()),
        false => Err("expected stewards, none, or ids in hexadecimal digits with commas between them"),
    }
}

pub(super) fn payout_address(text: &str) -> Result<String, String> {
    if text.starts_with("0x") {
        // Notices typing errors: the capital letters of an address are its checksum.
        text.parse::<Address>().map_err(|error| error.to_string())?;
    }
    match is_payout_address(text) {
        true => Ok(text.to_owned()),
        false => Err("expected at most 64 printable ASCII characters".to_owned()),
    }
}

impl PeerOptions {
    /// Returns the settings in `file`, overridden by the options that were given.
    pub fn over(&self, file: PeerFile) -> PeerFile {
        let mut file = self.machine.over(file);
        let network = &self.network;
        replace(&mut file.bind, &network.bind);
        replace(&mut file.relay, &network.relay);
        replace(&mut file.dht, &network.dht);
        replace(&mut file.max_upload, &network.max_upload);
        replace(&mut file.max_download, &network.max_download);
        replace(&mut file.payout_address, &network.payout_address);
        file.alone = false;
        file
    }

    /// Returns the value of `--archive`, which is no part of a [`PeerFile`].
    pub(super) fn archive(&self) -> Option<bool> {
        self.network.archive.or(self.is_server().then_some(true))
    }

    pub(super) fn is_server(&self) -> bool {
        self.network.no_training == Some(true)
    }

    /// Whether an option asks for rests.
    pub(super) fn wants_rests(&self) -> bool {
        let (hours, traffic) = (self.network.hours.as_deref(), self.network.max_traffic.as_deref());
        hours.is_some_and(|text| text.parse() != Ok(Hours::default()))
            || traffic.is_some_and(|text| text.parse() != Ok(TrafficLimit::default()))
    }

    /// Stores a `--follow` that gives ids by their first digits, which only the run's records can complete.
    pub(super) fn remember_follows(&self, dir: &PeerDir, store: &Store, first: &RunConfig) -> Result<()> {
        let Some(text) = self
            .network
            .follow
            .as_ref()
            .filter(|text| text.parse::<Follow>().is_err())
        else {
            return Ok(());
        };
        let last = store.state_at_or_below(Round(u64::MAX))?;
        let known = match last.and_then(|(_, bytes)| ChainState::from_bytes(&bytes).ok()) {
            Some(chain) => known_ids(&chain.settings(first), Some(&chain)),
            None => known_ids(first, None),
        };
        // The same digits keep their meaning at a restart, even if a later member's id begins with them.
        let followed = dir.follows()?.unwrap_or_default();
        let whole = |digits| Ok(id_of(digits, &followed).or_else(|_| id_of(digits, &known))?.to_string());
        let ids: Result<Vec<String>, String> = text.split(',').map(whole).collect();
        let ids = ids.map_err(|why| usage(format!("--follow: {why}")))?;
        dir.write_follows(&ids.join(",").parse().map_err(usage)?)
    }

    /// Stores the options that are no part of a [`PeerFile`]. Leaves the directory of a running peer alone.
    pub(super) fn remember(&self, dir: &PeerDir) -> Result<()> {
        self.machine.remember(dir)?;
        remember(dir, "name", self.network.name.as_ref().map(Name::as_str))?;
        remember(dir, "hours", self.network.hours.as_deref())?;
        remember(dir, "max_traffic", self.network.max_traffic.as_deref())?;
        remember(dir, "no_training", self.network.no_training)?;
        if let Some(Ok(follow)) = self.network.follow.as_deref().map(str::parse)
            && !is_in_use(dir.path())
        {
            dir.create()?;
            dir.write_follows(&follow)?;
        }
        match self.network.public_address {
            Some(PublicAddress(address)) if !is_in_use(dir.path()) => {
                dir.create()?;
                dir.write_public_address(address)
            }
            _ => Ok(()),
        }
    }
}

impl MachineOptions {
    /// Stores the options that are no part of a [`PeerFile`]. Leaves the directory of a running peer alone.
    pub(super) fn remember(&self, dir: &PeerDir) -> Result<()> {
        remember(dir, "spare_disk", self.spare_disk)
    }

    /// Returns the settings in `file`, overridden by the options that were given.
    pub(super) fn over(&self, mut file: PeerFile) -> PeerFile {
        replace(&mut file.device, &self.device);
        replace(&mut file.stream_blocks, &self.stream_blocks);
        replace(&mut file.threads, &self.threads);
        replace(&mut file.max_disk, &self.max_disk);
        replace(&mut file.data_cache, &self.data_cache);
        if !self.mirrors.is_empty() {
            file.mirrors.clone_from(&self.mirrors);
        }
        replace(&mut file.keep_every, &self.keep_every);
        replace(&mut file.keep_last, &self.keep_last);
        replace(&mut file.keep_best, &self.keep_best);
        file
    }
}

/// Stores a setting if the user has given it, unless the peer is running.
fn remember(dir: &PeerDir, key: &str, given: Option<impl Into<toml::Value>>) -> Result<()> {
    match given.filter(|_| !is_in_use(dir.path())) {
        Some(value) => dir.create().and_then(|()| dir.write_setting(key, Some(value.into()))),
        None => Ok(()),
    }
}

/// Replaces a remembered setting, if the user has given another one.
pub(super) fn replace<T: Clone>(remembered: &mut Option<T>, given: &Option<T>) {
    if given.is_some() {
        remembered.clone_from(given);
    }
}

/// Checks the settings of a peer before anything is written or downloaded, which can take long.
pub(super) fn check(local: &PeerFile) -> Result<()> {
    devices(local.device.as_deref())?;
    threads(local.threads)?;
    network::relay(local.relay.as_deref())?;
    Ok(())
}

/// Network options that `murmur train` takes, although it has no network.
#[derive(Debug, Args)]
pub(super) struct UnusedOptions {
    #[arg(long, hide = true)]
    bind: Option<SocketAddr>,
    #[arg(long, hide = true)]
    relay: Option<String>,
    #[arg(long, hide = true)]
    max_upload: Option<Bytes>,
    #[arg(long, hide = true)]
    max_download: Option<Bytes>,
}

impl UnusedOptions {
    /// Prints one warning that names all given options.
    pub(super) fn warn(&self) {
        let options = [
            self.bind.map(|_| "--bind"),
            self.relay.as_ref().map(|_| "--relay"),
            self.max_upload.map(|_| "--max-upload"),
            self.max_download.map(|_| "--max-download"),
        ];
        let given: Vec<&str> = options.into_iter().flatten().collect();
        if !given.is_empty() {
            tracing::warn!(
                "`murmur train` trains alone, without a network, so it ignores {}. Use `murmur new` for a run that others can join",
                given.join(", ")
            );
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::{Command, FromArgMatches};

    use super::*;

    /// Returns two values for an option, by the name of its value.
    fn samples(value_name: &str) -> [&'static str; 2] {
        match value_name {
            "true|false" => ["true", "false"],
            "ADDR:PORT" | "IP:PORT|none" => ["127.0.0.1:1", "127.0.0.1:2"],
            "stewards|none|ID,ID" => ["none", "stewards"],
            "FROM-TO|always" => ["22-7", "always"],
            "BYTES/PERIOD|none" => ["1G/day", "none"],
            _ => ["1", "2"],
        }
    }

    #[test]
    fn every_option_is_remembered_and_a_restart_replaces_it() {
        let command = PeerOptions::augment_args(Command::new("join")).mut_args(|arg| arg.env(None));
        for arg in command.get_arguments() {
            let (temp, name) = (tempfile::tempdir().unwrap(), arg.get_long().unwrap());
            let (dir, mut archive) = (PeerDir::new(temp.path()), None);
            let mut start = |value: Option<&str>| {
                let words = ["join".to_owned()]
                    .into_iter()
                    .chain(value.map(|value| format!("--{name}={value}")));
                let matches = command
                    .clone()
                    .try_get_matches_from(words)
                    .expect("`samples` knows the option");
                let options = PeerOptions::from_arg_matches(&matches).unwrap();
                let local = options.over(dir.peer_file().unwrap());
                options.remember(&dir).unwrap();
                dir.write_peer_file(&local).unwrap();
                replace(&mut archive, &options.archive());
                (std::fs::read_to_string(temp.path().join("peer.toml")).unwrap(), archive)
            };
            let [one, other] = samples(&arg.get_value_names().unwrap()[0]);
            let first = start(Some(one));
            assert_eq!(first, start(None), "--{name} is forgotten");
            assert_ne!(first, start(Some(other)), "--{name} is ignored at a restart");
        }
    }
}
