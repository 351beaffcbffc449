//! Sums the gradient of a weight over rows without atomic operations. Each block writes a part, and a second kernel adds them.

use tch::{Kind, Tensor};

use super::launch::{Grid, MOST_THREADS, Module, WARP, launch};
use crate::kernels::interface::Result;

/// The threads of a kernel that sums the gradient of a weight over rows. More would write more partial sums.
pub(super) const SUMMING_THREADS: i64 = 1 << 18;

/// Returns room for the parts of a weight's gradient, one row for each block, if the weight is trained.
pub(super) fn parts_of(dweight: Option<&Tensor>, blocks: i64) -> Result<Option<Tensor>> {
    let room = |dweight: &Tensor| Tensor::f_empty([blocks, dweight.numel() as i64], (Kind::Float, dweight.device()));
    dweight.map(room).transpose()
}

/// Adds the rows of [`parts_of`] to the weight's gradient.
pub(super) fn add_parts(module: Module, parts: Option<Tensor>, dweight: Option<&Tensor>) -> Result {
    let Some((parts, dweight)) = parts.zip(dweight) else {
        return Ok(());
    };
    let grid = Grid::new([dweight.numel().div_ceil(WARP as usize) as i64, 1], MOST_THREADS);
    launch!(module, add_rows, grid, &parts, dweight)
}
