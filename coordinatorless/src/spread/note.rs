//! Notes: the frames in which neighbours ask for shards and offer them. A note has no signature, because its link proves
//! the sender, and nobody passes it on.
//!
//! ```text
//! note  = 0xff | entry | entry | ...     no signed message begins with 0xff
//! entry = kind, 1 byte | tag, 8 bytes
//! ```

use crate::types::Hash;

const MARK: u8 = 0xff;
const ENTRY_BYTES: usize = 9;

/// The short name of a shard. It is hashed once more, so that a commit cannot name a hash with another shard's tag.
pub(super) type Tag = u64;

pub(super) fn tag(shard: &Hash) -> Tag {
    let [a, b, c, d, e, f, g, h, ..] = Hash::of(&shard.0).0;
    Tag::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// The meaning of an entry. A provider sends `Offer`, and a client all other kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The provider has the shard, and room on its line to send it.
    Offer,
    /// The client lacks the shard.
    Want,
    /// The client needs no offer of the shard, and drops an open one.
    Skip,
    /// The offered shard has arrived.
    Done,
    /// The rest of the note lists all `Want` and `Busy` of the client, and so repairs lost notes. The tag is unused.
    Summary,
    /// The client is pulling the shard from this provider.
    Busy,
}

const KINDS: [Kind; 6] = [
    Kind::Offer,
    Kind::Want,
    Kind::Skip,
    Kind::Done,
    Kind::Summary,
    Kind::Busy,
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Note(pub(super) Vec<(Kind, Tag)>);

impl Note {
    pub fn to_frame(&self) -> Vec<u8> {
        let entry = |(kind, tag): &(Kind, Tag)| std::iter::once(*kind as u8).chain(tag.to_le_bytes());
        std::iter::once(MARK).chain(self.0.iter().flat_map(entry)).collect()
    }

    /// Returns `None` if the frame is no note. Leaves out entries of a kind that a later release has added.
    pub fn from_frame(frame: &[u8]) -> Option<Self> {
        let (entries, []) = frame.strip_prefix(&[MARK])?.as_chunks::<ENTRY_BYTES>() else {
            return None;
        };
        let read = |&[kind, ref tag @ ..]: &[u8; ENTRY_BYTES]| {
            Some((*KINDS.get(usize::from(kind))?, Tag::from_le_bytes(*tag)))
        };
        Some(Self(entries.iter().filter_map(read).collect()))
    }
}
