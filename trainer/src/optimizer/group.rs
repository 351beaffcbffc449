//! Groups of parameters that share their settings.

use std::ops::Range;

use tch::Tensor;

/// Most elements that a backend updates at once. The plain one makes three temporary copies of them for SGD.
pub(crate) const PIECE: usize = 1 << 24;

/// A range of the flat vector with its own settings.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) range: Range<usize>,
    /// Weight decay.
    pub(super) decay: f64,
    /// AdamW's eps.
    pub(super) eps: f64,
    /// Factor on AdamW's learning rate.
    pub(super) lr_ratio: f64,
}

impl Group {
    /// Returns the group's part of each flat tensor, in pieces of at most [`PIECE`] elements.
    pub(super) fn pieces<const N: usize>(&self, flat: [&Tensor; N]) -> impl Iterator<Item = [Tensor; N]> {
        let piece =
            move |start: usize| flat.map(|all| all.narrow(0, start as i64, PIECE.min(self.range.end - start) as i64));
        self.range.clone().step_by(PIECE).map(piece)
    }
}
