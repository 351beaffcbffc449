//! Writes and reads the frames of a link.
//!
//! ```text
//! frame = length u32 LE | kind u8 (0 message, 1 address card) | bytes
//! ```

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use iroh::endpoint::{RecvStream, SendStream};

use super::book::MAX_CARD;
use super::pace::Pace;
use crate::wire::{HEADER, MAX_FRAME, MAX_SMALL};

/// Number of header bytes before each frame: four for its length, one for its kind.
pub(crate) const FRAME_HEADER: usize = 5;
/// Longest frame that is accepted from a stranger. Only proposals may be longer, and those of strangers are never used.
pub(super) const MAX_STRANGER_FRAME: usize = HEADER + MAX_SMALL;
/// Timeout for queuing a frame in its connection, and the longest pause within a frame that arrives.
pub(super) const FRAME: Duration = Duration::from_secs(30);
/// Bytes read at a time. Memory grows with the data received, not with the announced length.
const CHUNK: usize = 64 << 10;

/// Kinds of frames on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// A signed message for the driver.
    Message = 0,
    /// An address card for the address book.
    Card = 1,
}

pub(super) async fn write_frame(
    stream: &mut SendStream,
    kind: Kind,
    frame: Bytes,
) -> Result<(), iroh::endpoint::WriteError> {
    let mut header = [kind as u8; FRAME_HEADER];
    header[..4].copy_from_slice(&(frame.len() as u32).to_le_bytes());
    stream
        .write_all_chunks(&mut [Bytes::copy_from_slice(&header), frame])
        .await
}

/// Why reading a stream ended.
pub(super) enum ReadEnd {
    Closed,
    /// The peer broke a rule: what was refused, and why.
    Rejected(&'static str, String),
}

/// Reads a frame, with its kind if this release knows it. If a stranger's frame is too long, skips it and returns
/// `None`. That is no reason to close the link, since the sender may be a member that this peer does not know yet.
pub(super) async fn read_frame(
    stream: &mut RecvStream,
    is_stranger: bool,
) -> Result<Option<(Option<Kind>, Bytes)>, ReadEnd> {
    let mut header = [0; FRAME_HEADER];
    stream.read_exact(&mut header).await.map_err(|_| ReadEnd::Closed)?;
    let length = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
    let (kind, limit) = match header[4] {
        0 => (Some(Kind::Message), MAX_FRAME),
        1 => (Some(Kind::Card), MAX_CARD),
        _ => (None, MAX_FRAME),
    };
    if length > limit {
        let reason = format!("oversized: expected at most {limit} bytes, found {length}");
        return Err(ReadEnd::Rejected("frame", reason));
    }
    let is_kept = !is_stranger || length <= MAX_STRANGER_FRAME;
    let body = read_body(stream, length, is_kept).await?;
    Ok(is_kept.then_some((kind, body)))
}

async fn read_body(stream: &mut RecvStream, length: usize, is_kept: bool) -> Result<Bytes, ReadEnd> {
    let (mut body, mut left) = (BytesMut::with_capacity(length.min(CHUNK)), length);
    let mut pace = Pace::new(FRAME);
    while left > 0 {
        let chunk = pace.wait(stream.read_chunk(left.min(CHUNK))).await;
        let chunk = chunk.ok_or_else(|| ReadEnd::Rejected("frame", format!("not complete within {FRAME:?}")))?;
        let chunk = chunk.ok().flatten().ok_or(ReadEnd::Closed)?;
        pace.arrived(chunk.len() as u64);
        left -= chunk.len();
        if is_kept {
            body.extend_from_slice(&chunk);
        }
    }
    Ok(body.freeze())
}
