//! Downloads a file of the start model from this member's own Hub.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coordinatorless::net::{Net, Pace, Request};
use coordinatorless::types::PeerId;
use datasets::source::hub::{Pinned, Undelivered};
use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::download::INTERRUPTION;
use crate::model::start_model::StartFile;

/// Bytes read at a time.
const BUFFER: usize = 256 << 10;
/// Pause before a request is repeated.
const PAUSE: Duration = Duration::from_secs(1);
/// How often a request may fail in a row once a part of the file is here. Peers cannot continue that part, because only
/// a whole file can be checked.
const TRIES: u32 = 5;
/// Timeout for the answer by which a peer shows that this member's own line works.
const PROBE: Duration = Duration::from_secs(5);

/// Bytes of a file with the position of the first, or the reason why no more come.
type Piece = Result<(u64, Vec<u8>), Undelivered>;

/// Completes the file `part`, whose bytes are still unchecked then. `meter` takes its length. Returns the reason if the
/// Hub does not deliver.
///
/// # Errors
/// The disk fails.
pub async fn download(
    net: &Net,
    (hub, file): (&Pinned, &StartFile),
    part: &Path,
    peers: &[PeerId],
    mut meter: impl FnMut(u64),
) -> Result<Option<String>> {
    let problem = || format!("cannot write {}", part.display());
    fs::create_dir_all(part.parent().unwrap_or(part)).with_context(problem)?;
    let opened = File::options().write(true).create(true).truncate(false).open(part);
    let mut out = opened.with_context(problem)?;
    let mut held = out.metadata()?.len();
    let (mut furthest, mut tries, mut grown_at) = (held, 0, Instant::now());
    while held < file.bytes {
        let (mut pieces, mut pace) = (request(hub.clone(), file.clone(), held), Pace::default());
        let failure = loop {
            let (at, bytes) = match pace.wait(pieces.recv()).await.flatten() {
                Some(Ok(piece)) => piece,
                Some(Err(failure)) => break failure,
                None if held == file.bytes => return Ok(None),
                None => break passing("its bytes stopped arriving"),
            };
            let written = out.seek(SeekFrom::Start(at)).and_then(|_| out.write_all(&bytes));
            written.with_context(problem)?;
            let len = bytes.len() as u64;
            held = held.max(at + len);
            pace.arrived(len);
            net.received_elsewhere(len).await;
            meter(held);
        };
        // A Hub that drips bytes makes no progress.
        if held >= furthest + BUFFER as u64 {
            (furthest, tries, grown_at) = (held, 0, Instant::now());
        }
        // While this member's own line is down, the peers are no better.
        if failure.is_passing && (held == 0 || grown_at.elapsed() > INTERRUPTION || is_online(net, peers).await) {
            tries += 1;
        }
        if !failure.is_passing || tries >= if held == 0 { 1 } else { TRIES } {
            return Ok(Some(failure.reason));
        }
        meter(held);
        sleep(PAUSE * tries.max(1)).await;
    }
    Ok(None)
}

/// Returns whether the Hub delivers a file. Requests only its last byte.
pub async fn delivers(hub: &Pinned, file: &StartFile) -> bool {
    let mut pieces = request(hub.clone(), file.clone(), file.bytes.saturating_sub(1));
    matches!(pieces.recv().await, Some(Ok(_)))
}

/// Requests a file from the byte `from` on, on a thread that ends when nobody takes its pieces.
fn request(hub: Pinned, file: StartFile, from: u64) -> mpsc::Receiver<Piece> {
    let (sender, pieces) = mpsc::channel(1);
    let pass_on = move |sender: &mpsc::Sender<Piece>| {
        let (mut at, mut answer) = hub.request(&file.name, from, file.bytes)?;
        let mut buffer = vec![0; BUFFER];
        loop {
            let count = answer.read(&mut buffer).map_err(passing)?;
            if count == 0 || sender.blocking_send(Ok((at, buffer[..count].to_vec()))).is_err() {
                return Ok(());
            }
            at += count as u64;
        }
    };
    std::thread::spawn(move || {
        if let Err(failure) = pass_on(&sender) {
            // Fails only if the download has ended.
            let _ = sender.blocking_send(Err(failure));
        }
    });
    pieces
}

fn passing(why: impl std::fmt::Display) -> Undelivered {
    Undelivered {
        reason: format!("the download broke off: {why}"),
        is_passing: true,
    }
}

async fn is_online(net: &Net, peers: &[PeerId]) -> bool {
    let asked = peers.iter().map(|peer| net.request(*peer, Request::Status, PROBE));
    join_all(asked).await.iter().any(Result::is_ok)
}
