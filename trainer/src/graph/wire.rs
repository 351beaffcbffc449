//! The messages between a process and its sandbox.
//!
//! A frame is one byte that marks an error, a length (u64, little-endian), and so many bytes. A request takes two frames: a
//! [`Request`] in JSON, and its data. Answers are plain numbers of a known count, because a hostile graph may have taken
//! over the sandbox.

use std::io::{self, Read, Write};

use bytemuck::Pod;
use serde::{Deserialize, Serialize};

use super::format::shown;
use crate::config::{Precision, TrainingConfig};

const MAX_ERROR: usize = 2000;

/// Each request names its data, and then the frames of its answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Nothing; an empty frame, once the process is confined.
    Start {
        gpu: Option<usize>,
        threads: usize,
        memory: u64,
        is_confined: bool,
        is_deterministic: bool,
    },
    /// The graph's file; an empty frame.
    Graph {
        has_choices: bool,
        is_streamed: bool,
        recompute: bool,
        rounds_as_pytorch: bool,
    },
    /// The parameters; an empty frame.
    Load,
    /// The sequences of a micro-batch; their summed loss.
    Loss { columns: usize },
    /// Tokens; the logits from the position `from` on. The first `cached` tokens may be taken from the request before.
    Logits {
        from: usize,
        cached: usize,
        precision: Precision,
    },
    /// Sequences; their loss divided by `targets`, its gradient, and the two kinds of [sums](crate::sketch::StepSums).
    Gradient {
        targets: f64,
        training: Box<TrainingConfig>,
    },
    /// The optimizer's state; an empty frame. Starts a round.
    Begin {
        tokens_seen: u64,
        training: Box<TrainingConfig>,
    },
    /// A step's batch; the sums of each part of `size` sequences.
    Parts { size: usize, columns: usize },
    /// A step's batch; loss and gradient norm and, if both are finite, the sketch. `jitter` has seed and number.
    Step { columns: usize, jitter: Option<(u64, u32)> },
    /// Nothing; the parameters, and the optimizer's state.
    Finish,
}

pub(crate) fn send<T: Pod>(to: &mut impl Write, values: &[T]) -> io::Result<()> {
    send_frame(to, false, bytemuck::cast_slice(values))
}

pub(crate) fn send_error(to: &mut impl Write, text: &str) -> io::Result<()> {
    send_frame(to, true, &text.as_bytes()[..text.len().min(MAX_ERROR)])
}

fn send_frame(to: &mut impl Write, is_error: bool, bytes: &[u8]) -> io::Result<()> {
    to.write_all(&[&[u8::from(is_error)][..], &(bytes.len() as u64).to_le_bytes()].concat())?;
    to.write_all(bytes)
}

/// Reads a frame of exactly as many values as `into` has.
pub(crate) fn receive_into<T: Pod>(from: &mut impl Read, into: &mut [T]) -> io::Result<()> {
    match length(from)? == size_of_val(into) as u64 {
        true => from.read_exact(bytemuck::cast_slice_mut(into)),
        false => Err(wrong_length()),
    }
}

/// Reads a frame of exactly `count` values.
pub(crate) fn receive_exactly<T: Pod>(from: &mut impl Read, count: usize) -> io::Result<Vec<T>> {
    let mut values = vec![T::zeroed(); count];
    receive_into(from, &mut values).map(|()| values)
}

/// Reads a frame of at most `most` values.
pub(crate) fn receive<T: Pod>(from: &mut impl Read, most: usize) -> io::Result<Vec<T>> {
    let (bytes, size) = (length(from)?, size_of::<T>() as u64);
    if bytes / size > most as u64 || bytes % size != 0 {
        return Err(wrong_length());
    }
    let mut values = vec![T::zeroed(); (bytes / size) as usize];
    from.read_exact(bytemuck::cast_slice_mut(&mut values))?;
    Ok(values)
}

/// Reads the start of a frame. The other side's error becomes one of the kind `Other`.
fn length(from: &mut impl Read) -> io::Result<u64> {
    let mut head = [0; 9];
    from.read_exact(&mut head)?;
    let [is_error, length @ ..] = head;
    let length = u64::from_le_bytes(length);
    if is_error == 0 {
        return Ok(length);
    }
    let mut text = Vec::new();
    from.take(length.min(MAX_ERROR as u64)).read_to_end(&mut text)?;
    let text = String::from_utf8_lossy(&text);
    Err(io::Error::other(shown(text.lines().next().unwrap_or_default())))
}

fn wrong_length() -> io::Error {
    io::Error::other("its process sent an answer of the wrong length")
}
