//! Computes the BLAKE3 hash of a model or an accumulator on several threads.
//!
//! BLAKE3 is a tree, so threads can hash whole subtrees. The library's own parallel hashing needs one slice and takes all
//! cores, whatever number of threads the user has allowed.

use blake3::Hasher;
use blake3::hazmat::{ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};

use crate::parallel::{run, split};

/// The bytes of a subtree that one thread hashes. It must be a power of two, and at least BLAKE3's chunk of 1,024.
const SUBTREE: usize = 1 << 20;

/// Returns the BLAKE3 hash of `parts`, one after the other. It is the same for any number of threads.
#[must_use]
pub fn hash_parts(parts: &[&[u8]], threads: usize) -> [u8; 32] {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    let hasher_at = |start: usize| {
        let mut hasher = Hasher::new();
        hasher.set_input_offset(start as u64);
        let mut offset = 0;
        for part in parts {
            let within = |at: usize| at.saturating_sub(offset).min(part.len());
            hasher.update(&part[within(start)..within(start + SUBTREE)]);
            offset += part.len();
        }
        hasher
    };
    if len <= SUBTREE {
        return *hasher_at(0).finalize().as_bytes();
    }
    let subtree = |index: usize| hasher_at(index * SUBTREE).finalize_non_root();
    let jobs = split(len.div_ceil(SUBTREE), threads).map(|range| move || range.map(subtree).collect::<Vec<_>>());
    let (left, right) = children(&run(jobs.collect()).concat());
    *merge_subtrees_root(&left, &right, Mode::Hash).as_bytes()
}

/// Returns the two children of the node above at least two subtrees.
fn children(subtrees: &[ChainingValue]) -> (ChainingValue, ChainingValue) {
    let node = |subtrees: &[ChainingValue]| match subtrees {
        [only] => *only,
        _ => {
            let (left, right) = children(subtrees);
            merge_subtrees_non_root(&left, &right, Mode::Hash)
        }
    };
    let (left, right) = subtrees.split_at(left_subtree_len((subtrees.len() * SUBTREE) as u64) as usize / SUBTREE);
    (node(left), node(right))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_length_parts_and_threads_give_the_librarys_hash() {
        let mut bytes = vec![0; 7 * SUBTREE + 1];
        Hasher::new().finalize_xof().fill(&mut bytes);
        let around = [1, 2, 3, 4, 5, 7].map(|count| [count * SUBTREE - 1, count * SUBTREE, count * SUBTREE + 1]);
        for &len in [0, 1, 1025].iter().chain(around.as_flattened()) {
            let whole = &bytes[..len];
            let (head, rest) = whole.split_at(len.min(1001));
            let (body, tail) = rest.split_at(rest.len() * 2 / 3);
            for threads in [1, 3] {
                let found = hash_parts(&[head, &[], body, tail], threads);
                assert_eq!(&found, blake3::hash(whole).as_bytes(), "{len} bytes, {threads} threads");
            }
        }
    }
}
