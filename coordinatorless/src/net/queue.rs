//! The outgoing frames of one link.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;

use super::frames::Kind;

/// Maximum number of frames in a queue.
const QUEUE_FRAMES: usize = 1024;
/// Maximum size in bytes of the frames in a queue.
const QUEUE_BYTES: usize = 16 << 20;

/// Frames that wait for one peer. When the queue is full, the oldest are dropped, so that a slow peer harms only
/// itself. Any number of tasks may write, one at a time may read.
#[derive(Debug, Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    filled: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    frames: VecDeque<(Kind, Bytes)>,
    bytes: usize,
}

impl Waiting {
    fn pop(&mut self) -> Option<(Kind, Bytes)> {
        let frame = self.frames.pop_front()?;
        self.bytes -= frame.1.len();
        Some(frame)
    }
}

impl Queue {
    /// Adds a frame. Returns the number of old frames that were dropped for it.
    pub fn push(&self, kind: Kind, frame: Bytes) -> u64 {
        let mut waiting = self.waiting();
        waiting.bytes += frame.len();
        waiting.frames.push_back((kind, frame));
        let mut dropped = 0;
        while waiting.frames.len() > QUEUE_FRAMES || (waiting.bytes > QUEUE_BYTES && waiting.frames.len() > 1) {
            waiting.pop();
            dropped += 1;
        }
        drop(waiting);
        self.filled.notify_one();
        dropped
    }

    /// Waits for the oldest frame. No frame is lost if the caller stops waiting.
    pub async fn pop(&self) -> (Kind, Bytes) {
        loop {
            if let Some(frame) = self.try_pop() {
                return frame;
            }
            self.filled.notified().await;
        }
    }

    pub fn try_pop(&self) -> Option<(Kind, Bytes)> {
        self.waiting().pop()
    }

    pub fn clear(&self) {
        *self.waiting() = Waiting::default();
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn too_many_frames_drop_the_oldest() {
        let queue = Queue::default();
        let dropped: u64 = (0..QUEUE_FRAMES + 3)
            .map(|i| queue.push(Kind::Message, Bytes::from(i.to_string())))
            .sum();
        assert_eq!(dropped, 3);
        assert_eq!(queue.pop().await, (Kind::Message, Bytes::from_static(b"3")));
    }

    #[tokio::test]
    async fn too_many_bytes_drop_the_oldest_frames() {
        let queue = Queue::default();
        let big = Bytes::from(vec![0; QUEUE_BYTES / 4]);
        let dropped: u64 = (0..6).map(|_| queue.push(Kind::Message, big.clone())).sum();
        assert_eq!(dropped, 2);
    }
}
