//! The file `pass` in a peer's directory: the ticket with which the peer was invited to a private run. It is apart from
//! `peer.toml`, because it is a secret.

use std::fs;
use std::io::ErrorKind;

use anyhow::{Context, Result};
use coordinatorless::pass::Invitation;
use coordinatorless::ticket;
use coordinatorless::types::RunId;

use crate::output::usage;
use crate::peer_dir::PeerDir;

const FILE: &str = "pass";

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
