//! The prover of a speed test (see [`super`]): computes the chains of matrix products, hashes the results, and later
//! shows the blocks of rows that a seed selects, with their Merkle paths.

use std::collections::BTreeMap;

use coordinatorless::types::{Hash, PeerId};
use trainer::config::Precision;
use trainer::exact_matmul::{Chain, beside_products};

use super::{
    ChainSpec, Challenge, ChallengeError, MAX_LEAVES, MAX_PRODUCTS, Numbers, ROWS, Sample, factor_row, first_row, leaf,
    to_bytes,
};
use crate::merkle;

/// The products of a challenge could not be computed.
#[derive(Debug, thiserror::Error)]
pub enum AnswerError {
    #[error("this device could not compute the products: {0}")]
    Device(String),
    #[error(transparent)]
    Challenge(#[from] ChallengeError),
}

/// The computed challenge: a hash of each block of rows after each link (one or more products). The rows themselves are
/// not kept.
pub struct Answer {
    challenge: Challenge,
    leaves: Vec<Hash>,
    root: Hash,
}

/// Computes all products of a challenge, on the device where `start` creates chains.
///
/// # Errors
/// The device failed.
pub fn answer(challenge: &Challenge, start: &StartChain<'_>) -> Result<Answer, AnswerError> {
    let mut leaves = Vec::with_capacity(challenge.leaves());
    for (number, spec) in challenge.chains().iter().enumerate() {
        let rows: Vec<usize> = (0..spec.side).collect();
        let mut chain = begin(challenge, number, &rows, start)?;
        let mut hash = |numbers: &[i16]| hash_blocks(numbers, ROWS * spec.side, &mut leaves);
        for _ in 0..spec.links() {
            chain.link(spec.depth, &mut hash).map_err(failed)?;
        }
        chain.finish(&mut hash).map_err(failed)?;
    }
    Ok(Answer::of_leaves(challenge, leaves))
}

/// Computes as many products as there is time for. `kinds` lists for each chain the side of its matrices and its depth:
/// the number of products between two hashed results (a *link*). Before each link, `more(kind, links)` decides whether
/// to compute another link of the chain `kinds[kind]`, which has `links` links so far. Chains without links are left
/// out. Returns `None` if there is no link at all.
///
/// # Errors
/// The device failed, or a kind is out of bounds.
pub fn answer_while(
    peer: PeerId,
    seed: &[u8; 32],
    precision: Precision,
    kinds: &[(usize, usize)],
    more: &mut dyn FnMut(usize, usize) -> bool,
    start: &StartChain<'_>,
) -> Result<Option<Answer>, AnswerError> {
    let (mut specs, mut leaves): (Vec<ChainSpec>, Vec<Hash>) = (Vec::new(), Vec::new());
    for (kind, &(side, depth)) in kinds.iter().enumerate() {
        // Leave room among the `MAX_LEAVES` hashes for one link of each later chain.
        let later: usize = kinds[kind + 1..].iter().map(|(side, _)| side / ROWS).sum();
        let room = MAX_LEAVES.saturating_sub(leaves.len() + later) / (side / ROWS).max(1);
        if room == 0 || !more(kind, 0) {
            continue;
        }
        let first = ChainSpec {
            side,
            products: depth,
            depth,
        };
        specs.push(first);
        let challenge = Challenge::new(peer, seed, precision, &specs)?;
        let (number, rows): (usize, Vec<usize>) = (specs.len() - 1, (0..side).collect());
        let mut chain = begin(&challenge, number, &rows, start)?;
        let mut links = 0;
        let mut hash = |numbers: &[i16]| hash_blocks(numbers, ROWS * side, &mut leaves);
        while links == 0 || (links < room.min(MAX_PRODUCTS / depth) && more(kind, links)) {
            chain.link(depth, &mut hash).map_err(failed)?;
            links += 1;
        }
        chain.finish(&mut hash).map_err(failed)?;
        specs[number].products = links * depth;
    }
    if specs.is_empty() {
        return Ok(None);
    }
    let challenge = Challenge::new(peer, seed, precision, &specs)?;
    Ok(Some(Answer::of_leaves(&challenge, leaves)))
}

/// Cuts `numbers` into blocks of `length` numbers, and appends their hashes to `leaves`.
fn hash_blocks(numbers: &[i16], length: usize, leaves: &mut Vec<Hash>) {
    /// The number of jobs that hash blocks. With several jobs per thread, all threads are busy until the end.
    const JOBS: usize = 16;
    let (first, blocks) = (leaves.len(), numbers.len().div_ceil(length));
    leaves.resize(first + blocks, Hash::default());
    let per = blocks.div_ceil(JOBS).max(1);
    let parts = leaves[first..].chunks_mut(per).zip(numbers.chunks(per * length));
    let mut jobs = Vec::with_capacity(JOBS);
    for (part, (leaves, numbers)) in parts.enumerate() {
        let from = first + part * per;
        jobs.push(move || {
            for (place, (hash, block)) in leaves.iter_mut().zip(numbers.chunks(length)).enumerate() {
                *hash = leaf(from + place, block);
            }
        });
    }
    beside_products(jobs);
}

/// A function that starts a chain of matrix products on a device ([`trainer::exact_matmul::Chain::new`]). Its arguments
/// are the rows to start with, the factor (the square matrix that each step multiplies them by), the side length of
/// that matrix, the modulus of the results, and the precision.
pub type StartChain<'a> = dyn Fn(&[f32], &[f32], usize, u32, Precision) -> Result<Chain, String> + 'a;

fn begin(challenge: &Challenge, number: usize, rows: &[usize], start: &StartChain<'_>) -> Result<Chain, AnswerError> {
    let spec = &challenge.chains()[number];
    let mut x = vec![0.0; rows.len() * spec.side];
    let mut b = vec![0.0; spec.side * spec.side];
    let fill = |out: &mut [f32], numbers: &mut dyn Iterator<Item = f32>| {
        out.iter_mut().zip(numbers).for_each(|(out, number)| *out = number);
    };
    let mut jobs: Vec<Box<dyn FnOnce() + Send>> = Vec::with_capacity(rows.len() + spec.side);
    for (&row, out) in rows.iter().zip(x.chunks_mut(spec.side)) {
        let job = move || fill(out, &mut first_row(challenge, number, row).into_iter().map(f32::from));
        jobs.push(Box::new(job));
    }
    for (row, out) in b.chunks_mut(spec.side).enumerate() {
        let job = move || fill(out, &mut factor_row(challenge, number, row).into_iter().map(f32::from));
        jobs.push(Box::new(job));
    }
    beside_products(jobs);
    let modulus = Numbers::of(challenge.precision()).modulus as u32;
    start(&x, &b, spec.side, modulus, challenge.precision()).map_err(AnswerError::Device)
}

fn advance(chain: &mut Chain, products: usize) -> Result<(), AnswerError> {
    (0..products).try_for_each(|_| chain.step()).map_err(failed)
}

fn failed(error: impl ToString) -> AnswerError {
    AnswerError::Device(error.to_string())
}

impl Answer {
    pub(super) fn of_leaves(challenge: &Challenge, leaves: Vec<Hash>) -> Self {
        Self {
            challenge: challenge.clone(),
            root: merkle::root(&leaves),
            leaves,
        }
    }

    /// Returns the commitment: the root of the Merkle tree over all hashes.
    #[must_use]
    pub fn root(&self) -> Hash {
        self.root
    }

    #[must_use]
    pub fn challenge(&self) -> &Challenge {
        &self.challenge
    }

    /// Returns the rows that `seed` selects, with their Merkle paths. The peer learns this seed only after it has
    /// published the commitment. The rows are computed again, because only hashes were kept. That takes a small part of
    /// the time of the challenge.
    ///
    /// # Errors
    /// The device failed.
    pub fn open(&self, seed: &[u8; 32], samples: usize, start: &StartChain<'_>) -> Result<Vec<u8>, AnswerError> {
        let challenge = &self.challenge;
        let samples = challenge.samples(&self.root, seed, samples);
        let mut blocks = BTreeMap::new();
        for (number, spec) in challenge.chains().iter().enumerate() {
            // For each block that the samples need, the links after which its rows are needed.
            let mut wanted: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
            for sample in samples.iter().filter(|sample| sample.chain == number) {
                let links = wanted.entry(sample.block).or_default();
                links.extend(sample.link.checked_sub(1));
                links.push(sample.link);
            }
            let Some(last) = wanted.values().flatten().max().copied() else {
                continue;
            };
            let rows: Vec<usize> = wanted
                .keys()
                .flat_map(|block| block * ROWS..(block + 1) * ROWS)
                .collect();
            let mut chain = begin(challenge, number, &rows, start)?;
            for link in 0..=last {
                advance(&mut chain, spec.depth)?;
                for (place, (block, links)) in wanted.iter().enumerate() {
                    if links.contains(&link) {
                        blocks.insert((number, link, *block), chain.rows(place * ROWS, ROWS));
                    }
                }
            }
        }
        let block = |chain, link, block| blocks.get(&(chain, link, block)).cloned().unwrap_or_default();
        Ok(self.opening(&samples, &block))
    }

    /// Writes the rows of these samples with their Merkle paths, in the layout that `read_opening` describes. `block`
    /// returns the rows of a block by chain, link and index.
    pub(super) fn opening(&self, samples: &[Sample], block: &dyn Fn(usize, usize, usize) -> Vec<i16>) -> Vec<u8> {
        let paths = merkle::Paths::new(&self.leaves);
        let mut out = Vec::new();
        for sample in samples {
            let links = sample.link.checked_sub(1).into_iter().chain([sample.link]);
            for link in links {
                let index = self.challenge.leaf_index(sample.chain, link, sample.block);
                out.extend(to_bytes(&block(sample.chain, link, sample.block)));
                paths.of(index).iter().for_each(|hash| out.extend(hash.0));
            }
        }
        out
    }
}
