//! Remembers verified messages. Members repeat commits and votes until a round ends, and looking a frame up takes a
//! hundredth of the time of checking its signature.

use std::collections::HashMap;
use std::sync::Arc;

use crate::types::{Hash, PeerId, RunId};
use crate::wire::{Body, Scheme, Signed, WireError};

/// The most messages that are remembered. Anybody can sign any number, so the memory is emptied when it is full.
const MAX_MESSAGES: usize = 512;
/// The longest frame that is remembered, in bytes. A commit with 13 shards has about 900.
const MAX_LEN: usize = 2048;

/// The commits and votes of one run, by the hashes of their frames.
#[derive(Default)]
pub(in crate::node) struct Repeats(HashMap<Hash, Arc<Signed>>);

impl Repeats {
    /// Does the same as [`Signed::from_link`].
    pub fn open(&mut self, frame: &[u8], from: PeerId, run: RunId) -> Result<Arc<Signed>, WireError> {
        let key = (frame.len() <= MAX_LEN).then(|| Hash::of(frame));
        // A frame in the short form names no signer, and is valid only on its signer's link.
        let is_valid = |known: &&Arc<Signed>| known.signer == from || known.to_frame() == frame;
        if let Some(known) = key.and_then(|key| self.0.get(&key)).filter(is_valid) {
            return Ok(known.clone());
        }
        let message = Arc::new(Signed::from_link(frame, from, run, Scheme::Ed25519)?);
        if let Some(key) = key.filter(|_| matches!(message.body, Body::Commit(_) | Body::Vote(_))) {
            if self.0.len() >= MAX_MESSAGES {
                self.0.clear();
            }
            self.0.insert(key, message.clone());
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Round, Slot, Vote, VoteKind};
    use crate::wire::Keys;

    fn vote(round: usize) -> Signed {
        let slot = Slot {
            round: Round(round as u64),
            ..Slot::default()
        };
        let (kind, record) = (VoteKind::Prevote, None);
        Keys::new([1; 32], Scheme::Ed25519).sign(&Body::Vote(Vote { slot, kind, record }))
    }

    #[test]
    fn a_repeated_frame_is_verified_once_and_is_valid_where_it_was_before() {
        let (mut repeats, vote, run, other) = (Repeats::default(), vote(1), RunId::default(), PeerId([2; 32]));
        let (short, mut whole) = (vote.to_link(vote.signer, run), vote.to_frame());
        for (frame, second_sender) in [(&short, vote.signer), (&whole, other)] {
            let first = repeats.open(frame, vote.signer, run).unwrap();
            assert_eq!(*first, vote);
            assert!(Arc::ptr_eq(&first, &repeats.open(frame, second_sender, run).unwrap()));
        }
        assert!(repeats.open(&short, other, run).is_err());
        whole[40] ^= 1;
        for _ in 0..2 {
            assert!(repeats.open(&whole, other, run).is_err());
        }
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut repeats = Repeats::default();
        for vote in (0..=MAX_MESSAGES).map(vote) {
            repeats.open(&vote.to_frame(), vote.signer, RunId::default()).unwrap();
        }
        assert_eq!(repeats.0.len(), 1);
    }
}
