//! The speed tests of protocol 16 and older: a peer shows how many operations per second its machine can do, by doing them.
//! Later protocols use `lottery`, which cannot be forged in the ways named below.
//!
//! **The work.** A challenge consists of chains of matrix products. Each chain has a first matrix `x_0` and a second
//! matrix `b`, its *factor*. All their numbers follow from the peer's id and a random seed on which all peers agree.
//! Then `x_{t+1} = (x_t b) mod m`, where `m` is a prime that depends on the precision, in integers that the tested
//! precision represents exactly ([`trainer::exact_matmul`]). Every device gives the same result, so no tolerance is
//! needed.
//!
//! **The protocol.**
//!
//! 1. The peer computes all products. After every `depth` products (one *link* of the chain) it hashes the result, in
//!    blocks of [`ROWS`] rows.
//! 2. It publishes the root of a Merkle tree, a single hash that covers all results, before the deadline. That is its
//!    commitment: from then on, it cannot change the results.
//! 3. A second seed, unknown until then, selects sample blocks. The peer shows each of them, together with the same
//!    rows one link earlier. These bytes are the opening.
//! 4. Each verifier measures the time itself. [`verify`] checks with the hashes in the opening that the commitment
//!    covers the rows shown, and repeats one row of each sample exactly. In fp32 it also checks the other rows by
//!    Freivalds' test (1977), which needs no matrix product: for a random vector `r`, `x_{t+depth} r` must equal
//!    `x_t (b^depth r)` modulo `m`. A wrong row passes this test with two vectors with probability 1.5e-8. bf16 rounds
//!    the sums, so there only the repeated row counts.
//!
//! **How sure.** If a share `f` of the rows does not follow from the link before, the test misses it with probability `(1 - f)^samples`
//! ([`miss_probability`]): 0.12% for a tenth and 64 samples. Results of another peer or round have other numbers and
//! are refused. The test shows what the machine can do *beside* its other work, so a machine that answers for two ids
//! shows half of its speed for each.
//!
//! **Limits.** The test counts results, not the way to them. An algorithm with fewer operations, such as Strassen's,
//! counts as speed, and a device may compute one fp32 product as two exact bf16 products. The test says nothing about
//! memory or network.
//!
//! **The test can be forged.** Samples seldom meet a single false link, and such a link can lead to rows whose products are
//! cheap. [`verify`] refuses zeros, and sampled rows that repeat or are multiples of each other. It cannot tell rows that
//! repeat too rarely for the samples, or in fp32 sums of a few rows.

use coordinatorless::chain::speed_tests::{self, SpeedTest};
use coordinatorless::types::{Hash, PeerId, SpeedChain};
use trainer::config::Precision;

use crate::merkle;

mod prover;
mod verifier;

pub use prover::{Answer, AnswerError, StartChain, answer, answer_while};
pub use verifier::{VerifyError, verify};

/// Number of matrix rows in a block. Each block is one leaf of the Merkle tree.
pub const ROWS: usize = speed_tests::ROWS as usize;
/// The number of samples in measurements outside a run. If a tenth of the work was left out, they miss that once in 800
/// tests.
pub const SAMPLES: usize = 64;
/// The number of samples in each speed test of a run. If a tenth of the work was left out, a test misses that once in
/// 29 times; if a fifth was left out, once in about 1,260.
pub const RUN_SAMPLES: usize = 32;
pub const MAX_SAMPLES: usize = 1024;
/// The allowed side lengths of the square matrices. Each must be a multiple of [`ROWS`].
pub const SIDES: std::ops::RangeInclusive<usize> =
    *speed_tests::SIDES.start() as usize..=*speed_tests::SIDES.end() as usize;
/// The largest number of chains in a challenge.
pub const MAX_CHAINS: usize = 16;
/// The largest number of products in a chain.
pub const MAX_PRODUCTS: usize = speed_tests::MAX_PRODUCTS as usize;
/// The largest number of products in a link, which is the part of a chain between two hashed results.
pub const MAX_DEPTH: usize = speed_tests::MAX_DEPTH as usize;
/// The largest number of leaves in the Merkle tree of a challenge.
pub const MAX_LEAVES: usize = 1 << 22;

/// Returns the largest number of products in a link, the part of a chain between two hashed results. In fp32 a link is
/// a single product. Otherwise a prover could compute `b^depth` once, and replace `depth` products by one. In bf16
/// every product is rounded, so none can be left out.
#[must_use]
pub fn max_depth(precision: Precision) -> usize {
    match precision {
        Precision::Bf16 => MAX_DEPTH,
        Precision::Fp32 | Precision::Tf32 => 1,
    }
}

/// The size of one chain of products.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChainSpec {
    /// Number of rows and of columns of the matrices, within [`SIDES`].
    pub side: usize,
    /// Number of products: a multiple of `depth`, at most [`MAX_PRODUCTS`].
    pub products: usize,
    /// Number of products in a link (between two hashed results), from 1 to [`max_depth`].
    pub depth: usize,
}

/// The work of one speed test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge {
    peer: PeerId,
    precision: Precision,
    chains: Vec<ChainSpec>,
    /// Determines all numbers in the matrices.
    key: [u8; 32],
}

/// A number or the precision in a challenge is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the challenge's {what} is {found}, expected {expected}")]
pub struct ChallengeError {
    what: &'static str,
    expected: String,
    found: String,
}

impl Challenge {
    /// Makes the challenge for `peer` from a seed on which all peers agree.
    ///
    /// # Errors
    /// A size is out of bounds, or the precision is tf32.
    pub fn new(
        peer: PeerId,
        seed: &[u8; 32],
        precision: Precision,
        chains: &[ChainSpec],
    ) -> Result<Self, ChallengeError> {
        let bound = |what, holds: bool, expected: String, found: String| match holds {
            true => Ok(()),
            false => Err(ChallengeError { what, expected, found }),
        };
        let known = matches!(precision, Precision::Fp32 | Precision::Bf16);
        bound(
            "precision",
            known,
            "fp32 or bf16".to_owned(),
            precision.name().to_owned(),
        )?;
        let count = chains.len();
        bound(
            "number of chains",
            (1..=MAX_CHAINS).contains(&count),
            format!("1 to {MAX_CHAINS}"),
            count.to_string(),
        )?;
        for chain in chains {
            let (side, depth, products) = (chain.side, chain.depth, chain.products);
            let sides = SIDES.contains(&side) && side.is_multiple_of(ROWS);
            bound(
                "side",
                sides,
                format!("{} to {}, a multiple of {ROWS}", SIDES.start(), SIDES.end()),
                side.to_string(),
            )?;
            bound(
                "depth",
                (1..=max_depth(precision)).contains(&depth),
                format!("1 to {}", max_depth(precision)),
                depth.to_string(),
            )?;
            let fits = (1..=MAX_PRODUCTS).contains(&products) && products.is_multiple_of(depth);
            bound(
                "number of products",
                fits,
                format!("1 to {MAX_PRODUCTS}, a multiple of {depth}"),
                products.to_string(),
            )?;
        }
        let leaves: usize = chains.iter().map(ChainSpec::leaves).sum();
        bound(
            "number of leaves",
            leaves <= MAX_LEAVES,
            format!("{MAX_LEAVES} at most"),
            leaves.to_string(),
        )?;
        Ok(Self {
            key: key(&peer, seed, precision),
            peer,
            precision,
            chains: chains.to_vec(),
        })
    }

    /// Makes the challenge that a member of a run claims to have computed. The member chooses the sizes itself.
    ///
    /// # Errors
    /// A size in the claim is out of bounds.
    pub fn of_run(test: &SpeedTest, precision: Precision) -> Result<Self, ChallengeError> {
        let claimed = test.claim.iter().flat_map(|claim| &claim.chains);
        let chains: Vec<ChainSpec> = claimed.map(ChainSpec::from).collect();
        Self::new(test.member, &test.seed, test_precision(precision), &chains)
    }

    #[must_use]
    pub fn peer(&self) -> PeerId {
        self.peer
    }

    #[must_use]
    pub fn precision(&self) -> Precision {
        self.precision
    }

    #[must_use]
    pub fn chains(&self) -> &[ChainSpec] {
        &self.chains
    }

    /// Returns the total number of operations. A product takes one multiplication and one addition for each of its
    /// `side^3` terms.
    #[must_use]
    pub fn flops(&self) -> u128 {
        self.chains.iter().map(ChainSpec::flops).sum()
    }

    /// Returns the number of hashed blocks, which are the leaves of the Merkle tree, over all chains.
    fn leaves(&self) -> usize {
        self.chains.iter().map(ChainSpec::leaves).sum()
    }

    /// Selects `count` samples, which follow from the commitment `root` and a `seed` that is known only later. Chains
    /// with more work get more samples.
    fn samples(&self, root: &Hash, seed: &[u8; 32], count: usize) -> Vec<Sample> {
        let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/flops-draw");
        hasher.update(&self.key).update(&root.0).update(seed);
        let mut stream = hasher.finalize_xof();
        let mut below = move |bound: u128| {
            let mut sixteen = [0; 16];
            stream.fill(&mut sixteen);
            u128::from_le_bytes(sixteen) % bound
        };
        let count = count.clamp(1, MAX_SAMPLES);
        let mut sample = || {
            let mut work = below(self.flops());
            let mut chain = 0;
            while work >= self.chains[chain].flops() {
                work -= self.chains[chain].flops();
                chain += 1;
            }
            let spec = &self.chains[chain];
            Sample {
                chain,
                link: below(spec.links() as u128) as usize,
                block: below(spec.blocks() as u128) as usize,
                row: below(ROWS as u128) as usize,
            }
        };
        (0..count).map(|_| sample()).collect()
    }

    /// Returns the index of a block among the leaves of the Merkle tree. Leaves are ordered by chain, then by link,
    /// then by block.
    fn leaf_index(&self, chain: usize, link: usize, block: usize) -> usize {
        let before: usize = self.chains[..chain].iter().map(ChainSpec::leaves).sum();
        before + link * self.chains[chain].blocks() + block
    }
}

/// Derives the key of a challenge. The key does not depend on the number of products: a peer that computes as many as
/// it can knows that number only at the end.
fn key(peer: &PeerId, seed: &[u8; 32], precision: Precision) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("murmur/v2/flops");
    hasher.update(&peer.0).update(seed).update(precision.name().as_bytes());
    *hasher.finalize().as_bytes()
}

impl From<&SpeedChain> for ChainSpec {
    fn from(chain: &SpeedChain) -> Self {
        let [side, products, depth] = [chain.side, chain.products, chain.depth].map(|number| number as usize);
        Self { side, products, depth }
    }
}

impl From<&ChainSpec> for SpeedChain {
    fn from(spec: &ChainSpec) -> Self {
        // [`Challenge::new`] allows only numbers that fit into 32 bits.
        let [side, products, depth] = [spec.side, spec.products, spec.depth].map(|number| number as u32);
        Self { side, products, depth }
    }
}

/// Returns the precision of speed tests in a run that trains in `precision`. Products in tf32 differ between devices,
/// so runs in tf32 test in fp32.
#[must_use]
pub fn test_precision(precision: Precision) -> Precision {
    match precision {
        Precision::Bf16 => Precision::Bf16,
        Precision::Fp32 | Precision::Tf32 => Precision::Fp32,
    }
}

impl ChainSpec {
    /// Returns the number of links: parts of `depth` products, each with a hashed result.
    fn links(&self) -> usize {
        self.products / self.depth
    }

    /// Returns the number of blocks per matrix.
    fn blocks(&self) -> usize {
        self.side / ROWS
    }

    fn leaves(&self) -> usize {
        self.links() * self.blocks()
    }

    /// Returns the number of operations of all products.
    #[must_use]
    pub fn flops(&self) -> u128 {
        2 * self.products as u128 * (self.side as u128).pow(3)
    }
}

/// A block of rows that the peer must show, as it was at the start and at the end of one link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    chain: usize,
    link: usize,
    block: usize,
    /// The row within the block that the verifier computes again.
    row: usize,
}

/// Returns the probability that `samples` samples miss a peer that left out this share of the rows.
#[must_use]
pub fn miss_probability(share: f64, samples: usize) -> f64 {
    (1.0 - share.clamp(0.0, 1.0)).powf(samples as f64)
}

fn leaf(index: usize, numbers: &[i16]) -> Hash {
    merkle::leaf(index as u32, &to_bytes(numbers))
}

fn to_bytes(numbers: &[i16]) -> Vec<u8> {
    let mut bytes = vec![0; 2 * numbers.len()];
    let (twos, _) = bytes.as_chunks_mut::<2>();
    for (two, number) in twos.iter_mut().zip(numbers) {
        *two = number.to_le_bytes();
    }
    bytes
}

/// The integer arithmetic of a speed test in one precision. It is slow, and gives the same result on every machine.
struct Numbers {
    modulus: i32,
    /// The numbers in the factor, the matrix by which a chain is multiplied, lie within `-most..=most`.
    most: i32,
    /// Whether the precision rounds the sums.
    rounds: bool,
}

impl Numbers {
    fn of(precision: Precision) -> Self {
        match precision {
            // Magnitudes up to 4095 need 12 bits, more than TF32 (11) or bf16 (8) holds. Sums stay below 2^24, so fp32
            // holds them exactly: they have at most 4096 terms (the largest side), each at most 4095 * `most`.
            Precision::Fp32 | Precision::Tf32 => Self {
                modulus: 8191,
                most: 1,
                rounds: false,
            },
            // Magnitudes up to 254 need 8 bits and a sign, more than int8 holds. Sums are exact before they are
            // rounded: they have at most 4096 terms, each at most 254 * `most`, and stay below 2^24.
            Precision::Bf16 => Self {
                modulus: 509,
                most: 2,
                rounds: true,
            },
        }
    }

    fn half(&self) -> i32 {
        (self.modulus - 1) / 2
    }

    /// Returns `value` modulo `modulus`, as the remainder that is nearest to zero.
    fn reduce(&self, value: i64) -> i16 {
        let (m, half) = (i64::from(self.modulus), i64::from(self.half()));
        ((value + half).rem_euclid(m) - half) as i16
    }

    /// Multiplies a row by the matrix `factor`, modulo `modulus`. Every device gives the same result.
    fn times(&self, row: &[i16], factor: &[i8]) -> Vec<i16> {
        let side = row.len();
        let mut sums = vec![0_i32; side];
        for (&x, factors) in row.iter().zip(factor.chunks(side)) {
            for (sum, &b) in sums.iter_mut().zip(factors) {
                *sum += i32::from(x) * i32::from(b);
            }
        }
        let value = |sum: i32| if self.rounds { to_bf16(sum) } else { sum };
        sums.into_iter().map(|sum| self.reduce(i64::from(value(sum)))).collect()
    }
}

/// Rounds an integer below 2^24 to the nearest bfloat16, ties to even.
fn to_bf16(sum: i32) -> i32 {
    let bits = (sum as f32).to_bits();
    let rounded = (bits + 0x7fff + (bits >> 16 & 1)) & 0xffff_0000;
    f32::from_bits(rounded) as i32
}

fn stream(challenge: &Challenge, what: u8, chain: usize, row: usize) -> blake3::OutputReader {
    let mut hasher = blake3::Hasher::new_keyed(&challenge.key);
    hasher.update(&[what, chain as u8]).update(&(row as u32).to_le_bytes());
    hasher.finalize_xof()
}

/// Returns a row of a chain's first matrix.
fn first_row(challenge: &Challenge, chain: usize, row: usize) -> Vec<i16> {
    let numbers = Numbers::of(challenge.precision);
    let mut bytes = vec![0; 4 * challenge.chains[chain].side];
    stream(challenge, 0, chain, row).fill(&mut bytes);
    let (fours, _) = bytes.as_chunks::<4>();
    // The remainders are almost uniform: some are more likely than others, but by less than one in 500,000, which helps
    // no cheat.
    let number =
        |four: &[u8; 4]| (i64::from(u32::from_le_bytes(*four)) % i64::from(numbers.modulus)) as i32 - numbers.half();
    fours.iter().map(|four| number(four) as i16).collect()
}

/// Returns the matrix by which a chain is multiplied (its factor), row by row.
fn factor(challenge: &Challenge, chain: usize) -> Vec<i8> {
    let rows = 0..challenge.chains[chain].side;
    rows.flat_map(|row| factor_row(challenge, chain, row)).collect()
}

fn factor_row(challenge: &Challenge, chain: usize, row: usize) -> Vec<i8> {
    let most = Numbers::of(challenge.precision).most;
    let mut bytes = vec![0; challenge.chains[chain].side];
    stream(challenge, 1, chain, row).fill(&mut bytes);
    let width = (2 * most + 1) as u8;
    bytes
        .into_iter()
        .map(|byte| (byte % width) as i8 - most as i8)
        .collect()
}

#[cfg(test)]
mod tests;
