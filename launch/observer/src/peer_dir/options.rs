//! The table of a peer's options. One entry gives the flag, its help, the variable, the key in `peer.toml` and the field
//! of [`OwnSettings`]. A flag overrides its variable, which overrides the file. The value `default` removes the key.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use coordinatorless::names::Name;
use serde::{Deserialize, Serialize};

use super::address::payout_address;
use super::values::{Following, KnownPeer, PublicAddress, Span, Written, switch};
use crate::allowance::{Hours, TrafficLimit};
use crate::arguments::with_absence;
use crate::output::Bytes;

/// Default limit for the text that a peer has downloaded and keeps, in bytes.
const DATA_CACHE: u64 = 10_000_000_000;

/// Defines each group of options for the command line, and [`OwnSettings`] with the fields of all groups. A field is an
/// `Option` or a `Vec`, and is empty unless the user has given a value.
macro_rules! options {
    ($(
        $(#$about:tt)*
        struct $group:ident {
            $($(#[doc = $help:tt])* #[arg $flag:tt] $(#[serde $stored:tt])? $key:ident: $holder:ident<$value:ty>,)*
        }
    )*) => {
        /// The settings that a peer does not share with others, as `peer.toml` has them.
        #[derive(Clone, Debug, Default, Serialize, Deserialize)]
        #[serde(default)]
        pub struct OwnSettings {
            $($($(#[serde $stored])? pub $key: $holder<$value>,)*)*
            /// Whether this peer trained alone when it ran last. Others cannot reach a peer that trains alone.
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            pub alone: bool,
            /// Whether the user has accepted a validator's duties, and the run has yet to name this peer.
            #[serde(skip_serializing_if = "std::ops::Not::not")]
            pub accepts_duties: bool,
            /// The ticket with which this peer joined.
            pub ticket: Option<String>,
            /// Peers to contact first.
            #[serde(skip_serializing_if = "Vec::is_empty")]
            pub known: Vec<KnownPeer>,
        }

        $(
            #[derive(Debug)]
            pub struct $group {
                // The given values. `None` is the word that resets the option.
                $($key: Vec<Option<$value>>,)*
            }

            impl Args for $group {
                fn augment_args(command: Command) -> Command {
                    #[derive(Args)]
                    $(#$about)*
                    #[group(skip)]
                    #[allow(dead_code, reason = "it only declares the flags")]
                    struct Flags {
                        $($(#[doc = $help])* #[arg $flag] $key: $holder<$value>,)*
                    }
                    Flags::augment_args(command)$(.mut_arg(stringify!($key), resettable::<$value>))*
                }

                fn augment_args_for_update(command: Command) -> Command {
                    Self::augment_args(command)
                }
            }

            impl FromArgMatches for $group {
                fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
                    let mut given = Self { $($key: Vec::new(),)* };
                    given.update_from_arg_matches(matches).map(|()| given)
                }

                fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                    $(if let Some(values) = matches.get_many::<Option<$value>>(stringify!($key)) {
                        self.$key = values.cloned().collect();
                    })*
                    Ok(())
                }
            }

            impl $group {
                /// Overrides `settings` with the options that the user has given.
                pub fn apply(&self, settings: &mut OwnSettings) {
                    $(if !self.$key.is_empty() {
                        settings.$key = Holder::of(self.$key.iter().flatten().cloned().collect());
                    })*
                }
            }
        )*
    };
}

/// The type of a field of [`OwnSettings`].
trait Holder<T> {
    fn of(values: Vec<T>) -> Self;
}

impl<T> Holder<T> for Option<T> {
    fn of(mut values: Vec<T>) -> Self {
        values.pop()
    }
}

impl<T> Holder<T> for Vec<T> {
    fn of(values: Self) -> Self {
        values
    }
}

/// Lets an option take the word `default`, and also `none` unless that is one of its values.
fn resettable<T: Clone + Send + Sync + 'static>(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "follow" | "name" | "payout_address" | "relay" | "serve_for" => with_absence::<T>(arg, &["default"]),
        _ => with_absence::<T>(arg, &["default", "none"]),
    }
}

options! {
    /// Settings that a peer also has if it trains alone.
    #[command(next_help_heading = "Options of this peer, remembered for its next start; the value default resets one")]
    struct MachineOptions {
        /// Compute on cpu, cuda, cuda:N, auto (a GPU if there is one), or several GPUs: cuda:0,cuda:1 or cuda:all [default: auto].
        #[arg(long, env = "MURMUR_DEVICE", value_name = "DEVICE")]
        device: Option<String>,
        /// Keep the model in main memory, and send it to the GPU one block at a time [default: only if the GPU is too small for it].
        #[arg(long, env = "MURMUR_STREAM_BLOCKS", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
        stream_blocks: Option<bool>,
        /// On a GPU, compute with libtorch's operators in place of Murmur's own kernels, which is slower.
        #[arg(long, env = "MURMUR_PLAIN_KERNELS", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        plain_kernels: Option<bool>,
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
        #[serde(skip_serializing_if = "Vec::is_empty")]
        mirrors: Vec<String>,
        /// Measure the held-out loss after every N rounds, even if training has to wait [default: every five rounds, in turns with other members and as time allows].
        #[arg(long, env = "MURMUR_EVAL_EVERY", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        eval_every: Option<u64>,
        /// Also measure the loss on all of this validation file, which has text or conversations. Repeat it for several.
        #[arg(long, value_name = "FILE")]
        #[serde(skip_serializing_if = "Vec::is_empty")]
        eval_file: Vec<PathBuf>,
        /// Keep the model of every N rounds in DIR/kept, in the format of `murmur export`.
        #[arg(long, env = "MURMUR_KEEP_EVERY", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        keep_every: Option<u64>,
        /// Keep only the last N of these models [default: all].
        #[arg(long, env = "MURMUR_KEEP_LAST", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        keep_last: Option<u64>,
        /// Keep the best model in DIR/kept/best, measured on held-out text every five rounds [default: in a run that starts from an existing model, keep the best of those that this peer measures anyway].
        #[arg(long, env = "MURMUR_KEEP_BEST", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
        keep_best: Option<bool>,
        /// Keep unsent work in memory instead of writing it in every round, which takes about four times the size of a large model. After a power cut, the peer then misses an audit of its last round, even if it is back at once.
        #[arg(long, env = "MURMUR_SPARE_DISK", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[serde(deserialize_with = "switch")]
        spare_disk: Option<bool>,
    }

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
        #[arg(long, env = "MURMUR_PUBLIC_ADDRESS", value_name = "IP:PORT|none")]
        public_address: Option<PublicAddress>,
        /// Relay for peers that cannot reach each other directly: default (iroh's public relays), none, or the URL of your own.
        /// The tasks of a run that was created with --meet use none unless you give this option.
        #[arg(long, env = "MURMUR_RELAY", value_name = "default|none|URL")]
        relay: Option<String>,
        /// Publish this peer's address in BitTorrent's public DHT, and look up members there that cannot be found otherwise. Everybody can
        /// read it: the URL of the relay, or with `--relay none` the IP address.
        #[arg(long, env = "MURMUR_DHT", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
        dht: Option<bool>,
        /// Keep all records of the run, and fetch those that are missing. Otherwise a peer joins from a recent state, and keeps a
        /// week of records [default: true for a run's founder and its validators, false for other members].
        #[arg(long, env = "MURMUR_ARCHIVE", value_name = "true|false", num_args = 0..=1, default_missing_value = "true")]
        #[serde(skip)] // The peer's database remembers it.
        archive: Option<bool>,
        /// Send at most this many bytes per second, such as 5M.
        #[arg(long, env = "MURMUR_MAX_UPLOAD", value_name = "BYTES")]
        max_upload: Option<Bytes>,
        /// Receive at most this many bytes per second, such as 20M.
        #[arg(long, env = "MURMUR_MAX_DOWNLOAD", value_name = "BYTES")]
        max_download: Option<Bytes>,
        /// Rest when this peer has sent and received so much in a day, week or month of the calendar, such as 200GB/month.
        #[arg(long, env = "MURMUR_MAX_TRAFFIC", value_name = "BYTES/PERIOD|none")]
        max_traffic: Option<Written<TrafficLimit>>,
        /// Work only in these hours of local time, such as 22:00-07:00, and rest in between.
        #[arg(long, env = "MURMUR_HOURS", value_name = "FROM-TO|always")]
        hours: Option<Written<Hours>>,
        /// Only keep and serve the run's text, model and records, also after its end. Such a peer needs no GPU, and earns no points.
        #[arg(long, env = "MURMUR_NO_TRAINING", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[serde(deserialize_with = "switch")]
        no_training: Option<bool>,
        /// As a validator, serve for at most this long after the run's end, such as 2h or 30d, while a member with points has not fetched the end [default: 7d at a terminal or as a service, 1h in a script, 0 with --rounds or --meet].
        #[arg(long, env = "MURMUR_SERVE_FOR", value_name = "TIME")]
        serve_for: Option<Written<Span>>,
        /// Use your Hugging Face token and cache for the gated or private files that the run names. This peer passes them on to other members, so allow it only in a run that you trust.
        #[arg(long, env = "MURMUR_HUB_LOGIN", value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[serde(deserialize_with = "switch")]
        hub_login: Option<bool>,
        /// Address for payments, recorded with your points. Contracts pay only to addresses of Ethereum (0x…), on any chain, so name one whose key you hold, not a contract wallet or an exchange; none removes it, and they then pay to one whose key `murmur payout key` prints [default: the address that the ledger has, if any].
        #[arg(long, env = "MURMUR_PAYOUT_ADDRESS", value_name = "ADDRESS", value_parser = payout_address)]
        payout_address: Option<String>,
        /// Vote for the amendments that more than half of these keys vote for, after a time to object: stewards (those of the run), none, or ids of members, of which the first digits suffice [default: stewards].
        #[arg(long, env = "MURMUR_FOLLOW", value_name = "stewards|none|ID,ID")]
        follow: Option<Following>,
    }
}

impl NetworkOptions {
    /// Whether the user has reset `--archive`, which the peer's database remembers.
    pub fn resets_archive(&self) -> bool {
        self.archive.contains(&None)
    }

    /// Whether the user has asked for the public relays, which `--meet` does not use by itself.
    pub fn resets_relay(&self) -> bool {
        self.relay.contains(&None)
    }
}

impl OwnSettings {
    /// Returns how many bytes of downloaded text this peer keeps at most. Text that was in its directory from the start does not count.
    pub fn data_cache(&self) -> u64 {
        self.data_cache.map_or(DATA_CACHE, |limit| limit.0)
    }

    /// Whether this peer only keeps and serves the run's files.
    pub fn is_server(&self) -> bool {
        self.no_training == Some(true)
    }

    pub fn traffic_limit(&self) -> TrafficLimit {
        self.max_traffic.as_ref().map(|limit| limit.value).unwrap_or_default()
    }

    /// Whether the hours or the limit on traffic can make this peer rest.
    pub fn wants_rests(&self) -> bool {
        self.has_hours() || self.traffic_limit().bytes.is_some()
    }

    /// Whether this peer works only in certain hours.
    pub fn has_hours(&self) -> bool {
        self.hours.as_ref().is_some_and(|hours| hours.value != Hours::default())
    }
}
