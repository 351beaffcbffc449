//! The pieces of a data set that several tasks have prepared. Each piece was a data set of its own, and `sources.json`
//! keeps its manifest and its sources. The whole data set takes a sequence from each piece in turn, so that every block
//! samples all of the text.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{PIECES, Provenance, ProvenanceError, Stored, provenance_path, read_checked};
use crate::manifest::{Manifest, Part};
use crate::rules::Rules;
use crate::system::SharedSystem;

/// A piece of a data set. [`check`](super::check) takes it as a data set, whose sequences [`Pieces::place`] finds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    pub manifest: Manifest,
    pub list: Provenance,
}

/// The pieces of a data set. One that was prepared as a whole has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pieces(pub(crate) Vec<Piece>);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPieces<'a> {
    pieces: Vec<(Manifest, Stored<'a>)>,
}

impl Pieces {
    /// Reads the sources of a data folder.
    pub fn open(dir: &Path, manifest: &Manifest) -> Result<Self, ProvenanceError> {
        let bytes = read_checked(dir, manifest)?;
        let pieces = match bytes.starts_with(PIECES) {
            true => Self::read(&bytes, manifest),
            false => Provenance::read(&bytes, manifest).map(|list| {
                let manifest = manifest.clone();
                Self(vec![Piece { manifest, list }])
            }),
        };
        let path = provenance_path(dir);
        pieces.map_err(|reason| ProvenanceError::Malformed { path, reason })
    }

    fn read(bytes: &[u8], whole: &Manifest) -> Result<Self, String> {
        let stored: StoredPieces<'_> = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        let read = |(manifest, list): (Manifest, Stored<'_>)| {
            let manifest = Manifest::from_bytes(&manifest.to_bytes()).map_err(|error| error.to_string())?;
            if (&manifest.tokenizer, manifest.seq_len) != (&whole.tokenizer, whole.seq_len) {
                return Err("a piece has another tokenizer or seq_len than the data set".to_owned());
            }
            let list = list.checked(&manifest)?;
            Ok(Piece { manifest, list })
        };
        let pieces = Self(stored.pieces.into_iter().map(read).collect::<Result<_, _>>()?);
        for part in [Part::Train, Part::HeldOut] {
            let (found, expected) = (pieces.before(part, u64::MAX), whole.sequences(part));
            if found != expected {
                return Err(format!(
                    "its pieces give {found} sequences, and the data set has {expected}"
                ));
            }
        }
        Ok(pieces)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let pieces = self.0.iter();
        let pieces = pieces.map(|piece| (piece.manifest.clone(), piece.list.stored(Rules::CURRENT)));
        let pieces = pieces.collect();
        // Cannot fail: all fields are numbers and strings.
        serde_json::to_vec(&StoredPieces { pieces }).unwrap_or_else(|e| unreachable!("pieces serialize: {e}"))
    }

    pub fn all(&self) -> &[Piece] {
        &self.0
    }

    /// Returns [`Provenance::system`] for the whole data set.
    pub fn system(&self) -> Option<String> {
        let mut shared = SharedSystem::default();
        for piece in self.0.iter().filter(|piece| piece.manifest.masked) {
            shared.add(&SharedSystem::Known(piece.list.system.clone()?));
        }
        shared.noted()
    }

    /// Returns the number that a sequence of piece number `piece` has in the whole data set. It grows with `sequence`.
    pub fn place(&self, piece: usize, part: Part, sequence: u64) -> u64 {
        let earlier = self.0.iter().take(piece);
        let in_this_turn = earlier.filter(|earlier| earlier.manifest.sequences(part) > sequence);
        self.before(part, sequence) + in_this_turn.count() as u64
    }

    /// Returns how many sequences the pieces give in the turns before `turn`.
    pub(crate) fn before(&self, part: Part, turn: u64) -> u64 {
        let each = self.0.iter().map(|piece| piece.manifest.sequences(part).min(turn));
        each.fold(0, u64::saturating_add)
    }
}
