//! A member's claim: the pseudo-gradient and the sketches that follow from its shards and accumulators.

use std::ops::Range;

use coordinatorless::types::Hash;
use trainer::codec::{AnyCodec, Codec};
use trainer::sketch::{SKETCH_VALUES, Sketch};

use crate::openings::{Opening, OpeningError, Which, open_leaves};
use crate::verdict::{Distance, Selection, Sums};

/// The parts of each accumulator that an auditor asks for.
pub(super) struct Asked<'a> {
    /// The number of the model's parameters, and of those in `leaves`.
    pub(super) params: usize,
    pub(super) compared: usize,
    pub(super) sketched_steps: usize,
    /// `None` stands for the whole accumulator.
    pub(super) leaves: Option<&'a [u64]>,
    /// The hash of an accumulator of zeros, which members need not send.
    pub(super) zero: Hash,
}

/// A member's accumulator (what it has learned but not sent yet), as the auditor received it.
pub(super) struct Opened<'a> {
    received: Received<'a>,
    /// The number of values that belong to parameters. Sketches follow them.
    len: usize,
}

/// All values, or those of the sampled parts (leaves), in order.
enum Received<'a> {
    Whole(Opening<'a>),
    Leaves(Vec<f32>),
}

impl<'a> Opened<'a> {
    /// Checks `bytes` against the `root` in the member's commit.
    pub(super) fn new(asked: &Asked<'_>, which: Which, bytes: &'a [u8], root: &Hash) -> Result<Self, OpeningError> {
        let (len, behind) = (asked.compared, asked.sketched_steps * SKETCH_VALUES);
        let all = asked.params + behind;
        let received = match asked.leaves {
            _ if bytes.is_empty() && *root == asked.zero => Received::Leaves(vec![0.0; len + behind]),
            None => Received::Whole(Opening::open(which, bytes, root, all)?),
            Some(leaves) => Received::Leaves(open_leaves(which, bytes, root, all, leaves)?),
        };
        let opened = Self { received, len };
        match opened.all().count() == len + behind {
            true => Ok(opened),
            false => Err(OpeningError::Proof {
                which,
                why: "the leaves lack some of the sketches".to_owned(),
            }),
        }
    }

    fn all(&self) -> Box<dyn Iterator<Item = f32> + '_> {
        match &self.received {
            Received::Whole(opening) => Box::new(opening.values()),
            Received::Leaves(values) => Box::new(values.iter().copied()),
        }
    }

    fn values(&self) -> impl Iterator<Item = f32> + '_ {
        self.all().take(self.len)
    }

    pub(super) fn sketches(&self) -> Vec<Sketch> {
        Sketch::from_values(&self.all().skip(self.len).collect::<Vec<_>>())
    }
}

/// The member's accumulators and the values that it sent, decoded from its bytes.
pub(super) struct Claim<'a> {
    pub(super) before: Opened<'a>,
    pub(super) after: Opened<'a>,
    /// One value per parameter of `parts`; zero at the positions that were not sent.
    pub(super) sent: &'a [f32],
    /// The ranges of parameters to compare.
    pub(super) parts: &'a [Range<usize>],
}

impl Claim<'_> {
    /// Returns the range of each part in a vector that has only the parts.
    fn places(&self) -> impl Iterator<Item = Range<usize>> {
        self.parts.iter().scan(0, |end, part| {
            *end += part.len();
            Some(*end - part.len()..*end)
        })
    }

    /// Returns whether encoding `delta`, the replayed pseudo-gradient, gives the member's shards and new accumulator
    /// bit for bit.
    pub(super) fn is_reproduced(&self, codec: &AnyCodec, shards: &[&[u8]], delta: &[f32]) -> bool {
        let before: Vec<f32> = self.before.values().collect();
        // Encoding fails if accumulator and pseudo-gradient add up to an infinite value. An honest member would then
        // have published nothing, so this round is not reproduced.
        let Ok(encoded) = codec.encode(&before, delta) else {
            return false;
        };
        encoded.shards == shards && self.keeps(&encoded.accumulator)
    }

    /// Like `is_reproduced`, but only for the leaves that the member showed: returns whether `delta` gives their values
    /// in the new accumulator bit for bit, and whether the codec selects the values that the member sent from these
    /// leaves.
    pub(super) fn is_reproduced_in_part(&self, codec: &AnyCodec, delta: &[f32]) -> bool {
        let AnyCodec::Sparse(codec) = codec else { return false };
        let before: Vec<f32> = self.before.values().collect();
        codec.for_part(delta.len()).is_ok_and(|codec| {
            codec.encode_with(&before, delta, 1).is_ok_and(|encoded| {
                self.keeps(&encoded.accumulator) && codec.to_dense(&encoded.shards).is_ok_and(|sent| sent == self.sent)
            })
        })
    }

    /// Returns whether the member's new accumulator has these bits.
    fn keeps(&self, accumulator: &[f32]) -> bool {
        accumulator
            .iter()
            .map(|value| value.to_bits())
            .eq(self.after.values().map(f32::to_bits))
    }

    /// Returns the distance between the claimed pseudo-gradient and `delta`, and whether the member sent the values
    /// that the codec selects, in every chunk.
    pub(super) fn compare(&self, codec: &AnyCodec, delta: &[f32], params: &[f32]) -> (Distance, bool) {
        let (mut before, mut after) = (self.before.values(), self.after.values());
        let (mut sums, mut selection, mut selection_ok) = (Sums::default(), Selection::default(), true);
        let (mut kept, mut claim, rotation) = (Vec::new(), Vec::new(), codec.rotation());
        // Dense codecs send everything: they ignore the old accumulator, and the new one is zero.
        let beta = match codec {
            AnyCodec::Sparse(codec) => codec.beta(),
            AnyCodec::Dense(_) => 0.0,
        };
        for part in self.places() {
            let [sent, delta, params] = [self.sent, delta, params].map(|all| &all[part.clone()]);
            kept.clear();
            kept.extend(after.by_ref().take(sent.len()));
            claim.clear();
            let mut moved = sent.to_vec();
            rotation.backward(&mut moved);
            let values = kept.iter().zip(&moved).zip(before.by_ref());
            claim.extend(values.map(|((kept, sent), before)| {
                // The product is rounded to `f32`, as the member rounded it. The sum is not, to add no further error.
                f64::from(*kept) + f64::from(*sent) - f64::from(beta * before)
            }));
            sums.add(&claim, delta, params);
            selection_ok &= match codec {
                AnyCodec::Sparse(codec) => selection.follows(&mut kept, sent, codec.k(), &rotation),
                AnyCodec::Dense(_) => kept.iter().all(|kept| *kept == 0.0),
            };
        }
        (sums.distance(), selection_ok)
    }
}
