//! Shared lines: each peer's messages go out one after another, and its transfers share the rest of the line equally.

use crate::protocol::slices::jobs::JobKey;
use crate::sim::conditions::Lines;
use crate::spread::MAX_SHARD;
use crate::types::*;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cargo {
    Blob(Hash),
    Shard(Hash),
    /// A piece of a contribution, with the job that waits for it.
    Piece(Hash, Option<JobKey>),
}

/// Bytes on their way from peer `from` to peer `to`.
pub(super) struct Flow {
    pub from: usize,
    pub to: usize,
    /// The receiver's `life` when it asked.
    pub life: u32,
    pub cargo: Cargo,
    pub bytes_left: f64,
}

#[derive(Default)]
struct Uplink {
    /// The time at which the last message will have left.
    free_at: Micros,
    /// Bytes of messages since the transfers last moved on.
    message_bytes: f64,
    /// All bytes that have left: messages and transfers.
    sent: f64,
}

pub(super) struct Traffic {
    pub lines: Lines,
    /// By peer, up to the last one that has sent or received.
    uplinks: Vec<Uplink>,
    flows: Vec<Flow>,
}

impl Traffic {
    pub fn new(lines: Lines) -> Self {
        Self {
            lines,
            uplinks: Vec::new(),
            flows: Vec::new(),
        }
    }

    /// The time between two calls of [`Traffic::flow`]: a twentieth of a shard's transfer that has a line for itself.
    pub fn interval(&self) -> Micros {
        let bytes = self.lines.contribution_bytes;
        let secs = (bytes / bytes.div_ceil(MAX_SHARD).max(1)) as f64 / (self.lines.up_mbit * 125_000.0);
        micros((secs / 20.0).clamp(0.005, 1.0))
    }

    fn connect(&mut self, peer: usize) {
        if self.uplinks.len() <= peer {
            self.uplinks.resize_with(peer + 1, Uplink::default);
        }
    }

    /// Sends a message, and returns the time until it has left.
    pub fn send(&mut self, now: Micros, from: usize, bytes: u64) -> Micros {
        self.connect(from);
        let uplink = &mut self.uplinks[from];
        uplink.free_at = uplink.free_at.max(now) + micros(bytes as f64 / self.lines.of(from).0);
        uplink.message_bytes += bytes as f64;
        uplink.sent += bytes as f64;
        uplink.free_at - now
    }

    /// The bytes that each peer has sent.
    pub fn uploads(&self) -> impl Iterator<Item = f64> {
        self.uplinks.iter().map(|uplink| uplink.sent)
    }

    pub fn start(&mut self, flow: Flow) {
        self.connect(flow.from.max(flow.to));
        self.flows.push(flow);
    }

    /// Ends the transfer of a shard to peer `to`, and returns the bytes that were left.
    pub fn cancel(&mut self, to: usize, shard: Hash) -> Option<f64> {
        let is_it = |flow: &Flow| flow.to == to && flow.cargo == Cargo::Shard(shard);
        let at = self.flows.iter().position(is_it)?;
        Some(self.flows.remove(at).bytes_left)
    }

    /// Moves all transfers on by one interval. Returns those that are complete or `is_broken`.
    pub fn flow(&mut self, is_broken: impl Fn(&Flow) -> bool) -> Vec<Flow> {
        let secs = self.interval() as f64 / 1e6;
        let (mut sending, mut receiving) = (vec![0.0; self.uplinks.len()], vec![0.0; self.uplinks.len()]);
        for flow in &self.flows {
            sending[flow.from] += 1.0;
            receiving[flow.to] += 1.0;
        }
        for flow in &mut self.flows {
            let uplink = &mut self.uplinks[flow.from];
            let up = (self.lines.of(flow.from).0 * secs - uplink.message_bytes).max(0.0) / sending[flow.from];
            let down = self.lines.of(flow.to).1 * secs / receiving[flow.to];
            let moved = up.min(down).min(flow.bytes_left);
            flow.bytes_left -= moved;
            uplink.sent += moved;
        }
        self.uplinks.iter_mut().for_each(|uplink| uplink.message_bytes = 0.0);
        let has_ended = |flow: &mut Flow| flow.bytes_left <= 0.0 || is_broken(flow);
        self.flows.extract_if(.., has_ended).collect()
    }
}
