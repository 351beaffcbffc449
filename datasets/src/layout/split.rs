//! Decides which tokens are held out.

use crate::manifest::NO_LOSS;

/// The largest share of the text that may be held out, in thousandths.
pub(crate) const MAX_HELD_OUT_PERMILLE: u32 = 500;

/// Once the data set has this many sequences, the ends of documents are held out until they make up one sequence, even
/// if `held_out_permille` is tiny. If it is 0, nothing is held out.
const SMALL_TEXT: u64 = 8;

/// Decides how many tokens at the end of each document are held out, so that the model is not trained on them.
///
/// A long document has a share of its own tokens held out, so that the held-out loss covers every kind of text. If that
/// share is shorter than a sequence, the document's hash decides: either its last sequence is held out (the whole
/// document, if it is shorter than a sequence), or nothing. Copies of a short text have the same hash, so they are all
/// held out or all trained on (except where [`SMALL_TEXT`] applies).
///
/// A conversation fits into a sequence, so it is held out as a whole or not at all. [`Rules::First`](crate::Rules) also
/// took longer ones, and never held out `seq_len` tokens of a question in a row; see [`answered`].
pub(super) struct Split {
    permille: u64,
    seq_len: u64,
    seen: u64,
    held_out: u64,
}

impl Split {
    /// Begins after earlier documents with `seen` tokens, of which `held_out` were held out.
    pub fn new(permille: u32, seq_len: usize, seen: u64, held_out: u64) -> Self {
        Self {
            permille: permille.min(MAX_HELD_OUT_PERMILLE).into(),
            seq_len: seq_len as u64,
            seen,
            held_out,
        }
    }

    /// Returns how many tokens at the end of the next document are held out.
    pub fn held_out_of(&mut self, document: &[u32], hash: u64) -> usize {
        let (tokens, sequence) = (document.len() as u64, self.seq_len + 1);
        self.seen += tokens;
        let share = tokens * self.permille; // in thousandths
        let piece = tokens.min(sequence);
        // Hashes are uniform, so this is true with probability `share / (1000 * piece)`. On average, the share is then
        // held out.
        let is_drawn = (u128::from(hash) * u128::from(1000 * piece)) >> 64 < u128::from(share);
        let is_due = self.permille > 0 && self.held_out < sequence && self.seen >= SMALL_TEXT * sequence;
        let taken = match share / 1000 {
            share if share >= sequence => share,
            _ if is_drawn || is_due => piece,
            _ => 0,
        };
        let taken = answered(document, taken, self.seq_len);
        self.held_out += taken as u64;
        taken
    }
}

/// Returns the length of the longest end of a document, up to `most` tokens, in which fewer than `seq_len` tokens in a
/// row have the bit [`NO_LOSS`].
///
/// The last token of a document never has this bit. So no `seq_len` tokens in a row have it in the whole held-out
/// stream, and every sequence has at least one target that the model is trained to predict.
fn answered(document: &[u32], most: u64, seq_len: u64) -> usize {
    let mut given = 0;
    let mut is_near_answer = |token: u32| {
        given = if token & NO_LOSS == 0 { 0 } else { given + 1 };
        given < seq_len
    };
    let last = document.iter().rev().take(most as usize);
    last.take_while(|token| is_near_answer(**token)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_holds_for_long_and_for_short_documents_and_copies_lie_on_one_side() {
        for (len, hashes) in [(100_000, 10), (3000, 2000), (40, 100_000)] {
            let mut split = Split::new(20, 256, 0, 0);
            let hash = |i: u64| u64::from_le_bytes(blake3::hash(&i.to_le_bytes()).as_bytes()[..8].try_into().unwrap());
            let document = vec![0; len];
            let first: Vec<usize> = (0..hashes).map(|i| split.held_out_of(&document, hash(i))).collect();
            let share = 1000 * split.held_out / split.seen;
            assert!(
                (17..=23).contains(&share),
                "{share} thousandths of documents with {len} tokens"
            );
            let again = (0..hashes).map(|i| split.held_out_of(&document, hash(i)));
            let other = first.iter().zip(again).filter(|(first, again)| *first != again);
            assert!(other.count() <= 7, "only those that made up the first sequence");
        }
    }
}
