//! Carries a member's key and options over to the successor of its run.

use std::fs;

use anyhow::{Context, Result};
use coordinatorless::store::Store;
use observer::commands::ledger::state_after;
use observer::output::{Progress, usage};
use observer::peer_dir::{OwnSettings, PeerDir};
use toml::Table;

/// Returns the options that the peer in `from` remembers, and names them to the user.
///
/// # Errors
/// Its `peer.toml` has an invalid value (exit code 2).
pub(super) fn kept_options(from: &PeerDir, is_founder: bool) -> Result<OwnSettings> {
    let old = from.own_settings().context("--continue")?;
    let kept = OwnSettings {
        // A founder must train.
        no_training: old.no_training.filter(|_| !is_founder),
        // A successor may name other files than those that the user has agreed to share.
        hub_login: None,
        payout_address: old.payout_address.clone().or_else(|| address_in_ledger(from)),
        alone: false,
        accepts_duties: false,
        ticket: None,
        known: Vec::new(),
        ..old
    };
    let option = |key: &String| format!("--{}", key.replace("mirrors", "mirror").replace('_', "-"));
    let options: Vec<String> = Table::try_from(&kept)?.keys().map(option).collect();
    if !options.is_empty() {
        Progress::new(false).line(&format!(
            "This peer keeps the options in {}, unless you give others: {}.",
            from.path().display(),
            options.join(", ")
        ));
    }
    Ok(kept)
}

/// Returns the payout address that the ledger has for the peer in `dir`. A restored peer has it nowhere else.
fn address_in_ledger(dir: &PeerDir) -> Option<String> {
    // Reading a missing key would create one.
    let keys = dir.path().join("key").is_file().then(|| dir.key().ok())??;
    let address = state_after(dir, None).ok()?.ledger.get(&keys.id())?.address.clone();
    (!address.is_empty()).then_some(address)
}

/// Gives the new peer in `dir` the key and the options of the peer in `from`, unless an earlier attempt has done so.
///
/// # Errors
/// `from` has no key, or `dir` has another one (exit code 2), or the disk fails.
pub(super) fn keep_member(from: &PeerDir, dir: &PeerDir) -> Result<()> {
    let [old, new] = [from, dir].map(|dir| dir.path().join("key"));
    if !old.is_file() {
        return Err(usage(format!(
            "--continue: {} has no key; name the directory of your peer in the earlier run",
            from.path().display()
        )));
    }
    if new.exists() && dir.key()?.id() != from.key()?.id() {
        return Err(usage(format!(
            "--continue: {} has another key already; choose another --dir",
            dir.path().display()
        )));
    }
    dir.create()?;
    if !dir.path().join("peer.toml").exists() {
        dir.write_own_settings(&kept_options(from, false)?)?;
        if Store::open_read_only(from.path()).is_ok_and(|store| store.prunes().is_ok_and(|prunes| !prunes)) {
            Progress::new(false).line("The earlier peer kept all records. This one does so only with --archive.");
        }
    }
    let copied = murmur_files::write_with(&new, 0o600, |file| file.write_all(&fs::read(&old)?));
    copied.with_context(|| format!("cannot copy {}", old.display()))
}
