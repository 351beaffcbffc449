//! The proof of computing work, as far as the chain knows it. `gradient_verify::lottery` defines the computation, and says why
//! it has no shortcut.
//!
//! A peer computes many *rows*, each of which ends in a random number. Its proof names the rows with the smallest numbers. The
//! more rows it has computed, the smaller these are. The entry test of an open run uses this proof, and so do speed tests.

use crate::types::Hash;
pub use crate::types::admission::{Proof, WINNERS};

/// The number of values in a row.
pub const SIDE: usize = 2048;
/// The number of products with a square matrix that a row goes through.
pub const DEPTH: usize = 4;
/// The multiplications and additions of these products.
pub const ROW_OPERATIONS: u128 = (2 * DEPTH * SIDE * SIDE) as u128;

impl Proof {
    pub fn operations(&self) -> u128 {
        u128::from(self.rows) * ROW_OPERATIONS
    }
}

/// Returns the challenge that determines a test's computation. Not even the proposer knows it a round before: it depends on the
/// record, and so on the contributions of others.
pub(crate) fn challenge(seed: &[u8; 32], record: &Hash) -> [u8; 32] {
    blake3::derive_key("murmur/v1/speed-challenge", &[&seed[..], &record.0[..]].concat())
}
