//! Applies a command's options to the settings that a peer remembers. `observer/src/peer_dir/options.rs` has their table.

use anyhow::Result;
use clap::Args;
use observer::allowance::is_zone;
use observer::output::usage;
use observer::passes::keep_pass;
use observer::peer_dir::{MachineOptions, NetworkOptions, OwnSettings, PeerDir};

use crate::device::{devices, threads};
use crate::peer::archive;
use crate::peer::joining::network;
use crate::peer::state::directory::open_store;

/// Settings of a peer in a network. An option overrides its environment variable, which overrides `peer.toml`.
#[derive(Debug, Args)]
pub struct PeerOptions {
    #[command(flatten)]
    machine: MachineOptions,
    #[command(flatten)]
    network: NetworkOptions,
}

impl PeerOptions {
    /// Returns the remembered settings, overridden by the options that were given.
    pub(crate) fn applied_to(&self, mut local: OwnSettings) -> OwnSettings {
        self.machine.apply(&mut local);
        self.network.apply(&mut local);
        // Only a given `--no-training` implies `--archive`, so that a server keeps its `--archive=false` at a restart.
        let mut given = OwnSettings::default();
        self.network.apply(&mut given);
        local.archive = local.archive.or(given.is_server().then_some(true));
        local.alone = false;
        local
    }

    pub(super) fn resets_relay(&self) -> bool {
        self.network.resets_relay()
    }

    /// Returns the settings of a peer that remembers nothing.
    pub(super) fn given(&self) -> OwnSettings {
        self.applied_to(OwnSettings::default())
    }

    /// Returns the checked settings with which the peer in `dir` starts. Stores the pass of `ticket`, if it has one.
    pub(super) fn for_start(&self, dir: &PeerDir, ticket: Option<&str>) -> Result<OwnSettings> {
        let mut local = self.applied_to(dir.own_settings()?);
        check(&local)?;
        if self.network.resets_archive() && dir.run_file().is_file() {
            let me = dir.key()?.id();
            let is_founder = dir.run_config()?.genesis.iter().any(|founder| founder.id == me);
            archive::reset(&open_store(dir)?, is_founder || local.is_server())?;
        }
        if let Some(text) = ticket {
            local.ticket = Some(keep_pass(dir, text)?);
        }
        Ok(local)
    }
}

/// Checks the settings of a peer before anything is written or downloaded, which can take long.
pub(super) fn check(local: &OwnSettings) -> Result<()> {
    devices(local.device.as_deref())?;
    threads(local.threads)?;
    network::relay(local.relay.as_deref())?;
    if let Some(Err(why)) = local.payout_address.as_deref().map(observer::peer_dir::payout_address) {
        return Err(usage(format!(
            "payout_address in peer.toml: {why}. --payout-address replaces it"
        )));
    }
    match std::env::var("TZ") {
        Ok(zone) if local.has_hours() && !is_zone(&zone) => Err(usage(format!(
            "--hours: TZ={zone:?} is no time zone that this computer knows, so the peer would work in the wrong hours. Correct it, as in TZ=America/New_York, or install the package tzdata"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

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

    fn command() -> Command {
        PeerOptions::augment_args(Command::new("join").no_binary_name(true)).mut_args(|arg| arg.env(None))
    }

    /// Stores the settings of a start with these options. Returns the file, and the value of `--archive`.
    fn start(dir: &Path, words: &str) -> (String, Option<bool>) {
        let matches = command().try_get_matches_from(words.split_whitespace()).unwrap();
        let (options, peer) = (PeerOptions::from_arg_matches(&matches).unwrap(), PeerDir::new(dir));
        let local = options.applied_to(peer.own_settings().unwrap());
        peer.write_own_settings(&local).unwrap();
        (std::fs::read_to_string(dir.join("peer.toml")).unwrap(), local.archive)
    }

    #[test]
    fn every_option_is_remembered_and_a_restart_replaces_or_resets_it() {
        for arg in command().get_arguments() {
            let (temp, name) = (tempfile::tempdir().unwrap(), arg.get_long().unwrap());
            let [one, other] = samples(&arg.get_value_names().unwrap()[0]).map(|value| format!("--{name}={value}"));
            let first = start(temp.path(), &one);
            assert_eq!(start(temp.path(), ""), (first.0.clone(), None), "--{name} is forgotten");
            assert_ne!(first, start(temp.path(), &other), "--{name} is ignored at a restart");
            start(temp.path(), &one);
            let reset = start(temp.path(), &format!("--{name}=default"));
            assert_eq!(reset, (String::new(), None), "--{name} cannot be reset");
        }
    }

    #[test]
    fn each_value_has_one_form_in_the_file() {
        let temp = tempfile::tempdir().unwrap();
        let file = |words| start(temp.path(), words).0.parse::<toml::Table>().unwrap();
        let mut expected = toml::toml! {
            follow = []
            hours = "10pm-7"
            max_traffic = "1G/day"
            no_training = true
            public_address = "203.0.113.7:9"
        };
        let all = "--follow none --hours 10pm-7 --max-traffic 1G/day --no-training --public-address 203.0.113.7:9";
        assert_eq!(file(all), expected);
        expected.retain(|key, _| !["follow", "public_address"].contains(&key));
        assert_eq!(file("--follow stewards --public-address none"), expected);
    }

    #[test]
    fn a_wrong_value_in_the_file_is_named_by_its_key() {
        let temp = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            std::fs::write(temp.path().join("peer.toml"), text).unwrap();
            PeerDir::new(temp.path()).own_settings()
        };
        for key in ["threads", "hours", "follow", "public_address", "no_training"] {
            let message = read(&format!("{key} = 'abc'")).unwrap_err().to_string();
            assert!(message.contains(key) && !message.contains('\n'), "{message}");
        }
        assert!(read("no_training = 'true'").unwrap().is_server());
    }
}
