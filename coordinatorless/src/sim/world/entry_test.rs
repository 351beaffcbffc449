//! Simulated entry tests. A proof shows the work of the peer's machine, which its keys share evenly.

use super::{Item, World};
use crate::chain::lottery::{Proof, ROW_OPERATIONS, WINNERS};
use crate::protocol::step::{TestResult, TestTask};
use crate::types::*;

/// The time to recompute a proof. A false one fails at its first row.
const CHECK_TIME: Micros = 100_000;

/// The only proof of so many rows that simulated voters accept.
fn true_proof(challenge: &[u8; 32], key: &PeerId, rows: u64) -> Proof {
    let [a, b, c, d, e, f, g, h, ..] = Hash::of(&[&challenge[..], &key.0, &rows.to_le_bytes()].concat()).0;
    let winners = [u64::from_le_bytes([a, b, c, d, e, f, g, h]); WINNERS];
    Proof { rows, winners }
}

impl World {
    pub(super) fn start_test(&mut self, at: usize, task: TestTask) {
        let (end, result) = match task {
            TestTask::Play { challenge, until, .. } => {
                let end = self.global(at, until);
                let time = end.saturating_sub(self.now) / self.keys_on_machine(at);
                self.occupy(at, time);
                let batch = self.config.data.batch_tokens() * self.config.rewards.flops_per_token;
                let operations = u128::from(batch) * u128::from(time) / u128::from(self.batch_time(at).max(1));
                let rows = u64::try_from(operations / ROW_OPERATIONS).unwrap_or(u64::MAX);
                let proof = true_proof(&challenge, &self.peers[at].keys.id(), rows);
                (end, TestResult::Played(challenge, Some(proof)))
            }
            TestTask::Check(challenge, one) => {
                let proof = one.application.proof;
                let holds = proof == true_proof(&challenge, &one.applicant, proof.rows);
                let time = CHECK_TIME / if holds { 1 } else { WINNERS as u64 };
                (self.now + time, TestResult::Checked(challenge, one, holds))
            }
        };
        let (life, result) = (self.peers[at].life, Box::new(result));
        self.push(end, Item::Tested { peer: at, life, result });
    }
}
