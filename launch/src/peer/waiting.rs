//! A founder's wait for members (`murmur new --wait-for`): its number in the peer's directory, and the key that ends it.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use coordinatorless::node::Lobby;
use observer::peer_dir::{PeerDir, write_whole};

/// How often the terminal is asked for Enter.
const POLL: Duration = Duration::from_millis(100);

fn file(dir: &PeerDir) -> PathBuf {
    dir.path().join("wait-for")
}

/// Stores the number of members for which the founder waits, so that it waits again after a restart.
///
/// # Errors
/// The disk fails.
pub fn remember(dir: &PeerDir, members: u32) -> Result<()> {
    write_whole(&file(dir), members.to_string().as_bytes())
}

/// Returns the stored number, unless the founder alone is enough.
pub(super) fn wanted(dir: &PeerDir) -> Option<u32> {
    let members = std::fs::read_to_string(file(dir)).ok()?.trim().parse().ok();
    members.filter(|members| *members > 1)
}

/// Whether this process may read its terminal. The system stops a background job that does.
pub(super) fn has_keyboard() -> bool {
    // SAFETY: both calls take and return numbers only.
    std::io::stdin().is_terminal() && unsafe { libc::tcgetpgrp(libc::STDIN_FILENO) == libc::getpgrp() }
}

/// Discards what was typed so far. Call it only while this process [has the keyboard](has_keyboard).
pub(super) fn forget_typed() {
    // SAFETY: the call takes and returns numbers only.
    unsafe { libc::tcflush(libc::STDIN_FILENO, libc::TCIFLUSH) };
}

/// Returns the next line that was typed. Does not wait.
pub(super) fn typed_line() -> Option<String> {
    let mut input = libc::pollfd {
        fd: libc::STDIN_FILENO,
        events: libc::POLLIN,
        revents: 0,
    };
    let mut line = [0; 256];
    // SAFETY: the pointer is to one initialised entry.
    let is_readable = unsafe { libc::poll(&raw mut input, 1, 0) } > 0;
    let len = is_readable.then(|| rustix::io::read(std::io::stdin(), &mut line).ok())??;
    let line = String::from_utf8_lossy(&line[..len]);
    line.contains('\n').then(|| line.into_owned())
}

/// Starts the run when the user presses Enter. Ends with the wait.
pub(super) async fn listen(lobby: Lobby) {
    let mut was_listening = false;
    while lobby.is_waiting() {
        let listens = has_keyboard();
        if listens && !was_listening {
            // An impatient Enter from before the ticket must not start the run.
            forget_typed();
        } else if listens && typed_line().is_some() {
            lobby.hurry();
        }
        was_listening = listens;
        tokio::time::sleep(POLL).await;
    }
}
