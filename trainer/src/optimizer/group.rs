//! Groups of parameters that share their settings.

use std::ops::Range;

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
