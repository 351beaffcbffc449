//! Matrices in tiles of 16 by 16 floats, for work that chains many products of the same few matrices.
//!
//! A library copies both factors of every product into such a layout, and computes both halves of a symmetric result. Here
//! the matrices stay in tiles, and a symmetric product computes only the tiles on and below the diagonal.
//!
//! The products need fused multiply-add ([`Vectors`]). Their bits are the same with AVX2 and AVX-512, and for any number
//! of threads.

use super::{rows_per_job, run};

mod attention;
mod kernel;

pub(crate) use attention::TiledAttention;
pub(crate) use kernel::Vectors;
use kernel::{SIDE, Tile};

/// A job of [`Tiles::multiply_by`] takes so many rows of tiles, and reads the right factor once for all of them.
const BAND: usize = 4;

/// The shape of equally large matrices that lie one after the other, each row by row.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    pub(crate) matrices: usize,
    pub(crate) rows: usize,
    pub(crate) columns: usize,
}

impl Shape {
    /// Returns the number of tiles along the longer side, and along the shorter side.
    fn tiles(self) -> (usize, usize) {
        let (long, short) = (self.rows.max(self.columns), self.rows.min(self.columns));
        (long.div_ceil(SIDE), short.div_ceil(SIDE))
    }

    /// Returns the number of floats that [`Tiles::with_squares`] needs.
    pub(crate) fn room(self, squares: usize) -> usize {
        let (height, width) = self.tiles();
        self.matrices * (height + squares * width) * width * SIDE * SIDE
    }
}

/// Equally large matrices, filled up with zeros to whole tiles. Each is a sequence of panels: 16 columns of all its rows.
pub(crate) struct Tiles<'a> {
    tiles: &'a mut [Tile],
    matrices: usize,
    /// The number of tiles in a panel.
    height: usize,
    /// The number of panels in a matrix.
    width: usize,
}

/// A tile's matrix, row of tiles and panel.
type Position = (usize, usize, usize);

impl<'a> Tiles<'a> {
    /// Divides the scratch memory `room` into tiles, without clearing it. The first result holds the matrices of `shape`,
    /// with their shorter side as columns. Each of the `N` others holds as many square matrices of that side.
    pub(crate) fn with_squares<const N: usize>(shape: Shape, room: &'a mut [f32]) -> (Self, [Self; N]) {
        let (matrices, (height, width)) = (shape.matrices, shape.tiles());
        let mut rest: &mut [Tile] = room.as_chunks_mut().0.as_chunks_mut().0;
        let mut take = |height: usize| {
            let tiles;
            (tiles, rest) = std::mem::take(&mut rest).split_at_mut(matrices * height * width);
            Self {
                tiles,
                matrices,
                height,
                width,
            }
        };
        (take(height), [width; N].map(take))
    }

    /// Copies matrices into these tiles, each times its factor. Matrices with more columns than rows are transposed.
    pub(crate) fn copy_from(&mut self, values: &[f32], Shape { rows, columns, .. }: Shape, factors: &[f32]) {
        let is_wide = columns > rows;
        self.each_tile(|(matrix, down, across), tile| {
            *tile = Tile::default();
            let (down, across) = if is_wide { (across, down) } else { (down, across) };
            let source = values[matrix * rows * columns..][..rows * columns].chunks(columns);
            for (to, from) in tile.iter_mut().zip(source.skip(down * SIDE)) {
                let pairs = to.iter_mut().zip(&from[across * SIDE..]);
                pairs.for_each(|(to, from)| *to = from * factors[matrix]);
            }
            if is_wide {
                *tile = transposed(tile);
            }
        });
    }

    /// Copies the matrices back into the shape that [`Self::copy_from`] got.
    pub(crate) fn copy_to(&self, values: &mut [f32], Shape { rows, columns, .. }: Shape) {
        let view = self.view();
        let copy = |matrix: usize, down: usize, band: &mut [f32]| {
            for across in 0..columns.div_ceil(SIDE) {
                let tile = match columns > rows {
                    true => transposed(&view.panel(matrix, down)[across]),
                    false => view.panel(matrix, across)[down],
                };
                for (to, from) in band.chunks_mut(columns).zip(tile) {
                    let pairs = to[across * SIDE..].iter_mut().zip(from);
                    pairs.for_each(|(to, from)| *to = from);
                }
            }
        };
        let mut jobs = Vec::new();
        for (matrix, values) in values.chunks_mut(rows * columns).enumerate() {
            let bands = values.chunks_mut(SIDE * columns).enumerate();
            jobs.extend(bands.map(|(down, band)| move || copy(matrix, down, band)));
        }
        run(jobs);
    }

    /// Multiplies these matrices from the right by square ones.
    pub(crate) fn multiply_by(&mut self, squares: &Self, vectors: Vectors) {
        let (right, height, width) = (squares.view(), self.height, self.width);
        let multiply = |matrix: usize, mut panels: Vec<&mut [Tile]>| {
            let downs = 0..panels[0].len();
            let rows: Vec<Vec<Tile>> = downs
                .map(|down| panels.iter().map(|panel| panel[down]).collect())
                .collect();
            for (across, panel) in panels.iter_mut().enumerate() {
                for (tile, row) in panel.iter_mut().zip(&rows) {
                    vectors.product::<false>(tile, row, right.panel(matrix, across));
                }
            }
        };
        let mut jobs = Vec::new();
        for (matrix, tiles) in self.tiles.chunks_mut(height * width).enumerate() {
            let mut panels: Vec<_> = tiles.chunks_mut(height).map(|panel| panel.chunks_mut(BAND)).collect();
            while let Some(band) = panels.iter_mut().map(Iterator::next).collect::<Option<Vec<_>>>() {
                jobs.push(move || multiply(matrix, band));
            }
        }
        run(jobs);
    }

    /// Computes the products `transposed(a) b`, which must be symmetric, and stores their lower tiles in these squares.
    pub(crate) fn lower_half(&mut self, a: &Self, b: &Self, vectors: Vectors) -> LowerHalf<'_> {
        let (a, b) = (a.view(), b.view());
        self.each_tile(|(matrix, down, across), tile| {
            if down >= across {
                vectors.product::<true>(tile, a.panel(matrix, down), b.panel(matrix, across));
            }
        });
        LowerHalf(self.view())
    }

    /// Sets these squares to the whole of the symmetric matrices `half`.
    pub(crate) fn mirror(&mut self, half: LowerHalf<'_>) {
        self.each_tile(|at, tile| *tile = half.tile(at));
    }

    /// Sets these squares to `a + b x + c square`.
    pub(crate) fn polynomial(&mut self, [a, b, c]: [f32; 3], x: &Self, square: LowerHalf<'_>) {
        let x = x.view();
        self.each_tile(|at @ (matrix, down, across), tile| {
            *tile = square.tile(at);
            let x = x.panel(matrix, across)[down].as_flattened();
            let pairs = tile.as_flattened_mut().iter_mut().zip(x);
            pairs.for_each(|(value, x)| *value = c * *value + b * x);
            if down == across {
                (0..SIDE).for_each(|i| tile[i][i] += a);
            }
        });
    }

    fn view(&self) -> View<'_> {
        View {
            tiles: self.tiles,
            height: self.height,
            width: self.width,
        }
    }

    /// Runs `each` on all tiles, on libtorch's threads.
    fn each_tile(&mut self, each: impl Fn(Position, &mut Tile) + Sync) {
        let (height, width, each) = (self.height, self.width, &each);
        let per_job = rows_per_job(self.matrices * width, height * SIDE * SIDE);
        let jobs = self.tiles.chunks_mut(per_job * height).enumerate();
        let jobs = jobs.map(|(job, tiles)| {
            move || {
                // Neighbouring panels of a product read the same part of its left factor, which then comes from the cache.
                for down in 0..height {
                    for (panel, tiles) in (job * per_job..).zip(tiles.chunks_mut(height)) {
                        each((panel / width, down, panel % width), &mut tiles[down]);
                    }
                }
            }
        });
        run(jobs.collect());
    }
}

/// [`Tiles`] that several threads read.
#[derive(Clone, Copy)]
struct View<'a> {
    tiles: &'a [Tile],
    height: usize,
    width: usize,
}

impl<'a> View<'a> {
    fn panel(self, matrix: usize, across: usize) -> &'a [Tile] {
        &self.tiles[(matrix * self.width + across) * self.height..][..self.height]
    }
}

/// Symmetric matrices of which only the tiles on and below the diagonal are stored.
#[derive(Clone, Copy)]
pub(crate) struct LowerHalf<'a>(View<'a>);

impl LowerHalf<'_> {
    fn tile(self, (matrix, down, across): Position) -> Tile {
        match down >= across {
            true => self.0.panel(matrix, across)[down],
            false => transposed(&self.0.panel(matrix, down)[across]),
        }
    }
}

fn transposed(tile: &Tile) -> Tile {
    std::array::from_fn(|row| std::array::from_fn(|column| tile[column][row]))
}
