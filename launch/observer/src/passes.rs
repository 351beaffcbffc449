//! Signs passes, and keeps the file `pass` in a peer's directory: the ticket with which the peer was invited. It is apart from
//! `peer.toml`, because it is a secret.

use std::fs;
use std::io::ErrorKind;

use anyhow::{Context, Result};
use coordinatorless::pass::{Invitation, Terms, unix_time};
use coordinatorless::ticket::{self, Ticket};
use coordinatorless::types::{Round, RunId};
use coordinatorless::wire::Keys;

use crate::output::usage;
use crate::peer_dir::PeerDir;

const FILE: &str = "pass";
/// The days for which a pass is valid, unless its inviter names others.
pub const USUAL_DAYS: f64 = 7.0;
/// A pass lasts for this many times the rounds that are expected before it expires, since rounds may get shorter.
const SPARE: f64 = 10.0;

/// Signs a new pass for the run of `ticket`.
pub fn sign_pass(ticket: &Ticket, inviter: &Keys, seats: u32, days: f64, rounds_per_sec: f64) -> Invitation {
    let secs = (days * 86_400.0).ceil();
    let rounds = (SPARE * secs * rounds_per_sec).ceil() as u64;
    let last_round = Round(ticket.checkpoint.1.0.saturating_add(rounds));
    let terms = Terms::new(seats, unix_time() + secs as u64, last_round);
    Invitation::new(ticket.run, inviter, terms, rand::random())
}

/// Stores the pass of a ticket, if it has one, readable only by its owner. Returns the ticket without the pass.
///
/// # Errors
/// The ticket cannot be read (exit code 2), or the disk fails.
pub fn keep_pass(dir: &PeerDir, text: &str) -> Result<String> {
    let (ticket, Some(_)) = ticket::read(text).map_err(usage)? else {
        return Ok(text.to_owned());
    };
    dir.create()?;
    dir.write_secret(FILE, text.trim())?;
    Ok(ticket.to_string())
}

/// # Errors
/// The disk fails.
pub fn forget_pass(dir: &PeerDir) -> Result<()> {
    let path = dir.path().join(FILE);
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Reads the peer's pass for `run`. Passes over a damaged file with a warning, since a member needs no pass.
///
/// # Errors
/// The file cannot be read.
pub fn read_pass(dir: &PeerDir, run: RunId) -> Result<Option<Invitation>> {
    let path = dir.path().join(FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let Ok((ticket, invitation)) = ticket::read(&String::from_utf8_lossy(&bytes)) else {
        tracing::warn!(
            "{} is damaged, so this peer has no pass. A member needs none; otherwise join with the invitation again",
            path.display()
        );
        return Ok(None);
    };
    Ok(invitation.filter(|_| ticket.run == run))
}
