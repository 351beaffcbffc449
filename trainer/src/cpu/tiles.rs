//! Matrices in tiles of 16 by 16 floats, for work that chains many products of the same few matrices.
//!
//! A library copies both factors of every product into such a layout, and computes both halves of a symmetric result. Here
//! the matrices stay in tiles, and a symmetric product computes only the tiles on and below the diagonal.
//!
//! The products need fused multiply-add ([`Vectors`]). Their bits are the same with AVX2 and AVX-512, and for any number
//! of threads.

use super::{rows_per_job, run, vectorised};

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
    vectors: Vectors,
}

/// A tile's matrix, row of tiles and panel.
type Position = (usize, usize, usize);

impl<'a> Tiles<'a> {
    /// Divides the scratch memory `room` into tiles, without clearing it. The first result holds the matrices of `shape`,
    /// with their shorter side as columns. Each of the `N` others holds as many square matrices of that side.
    pub(crate) fn with_squares<const N: usize>(
        shape: Shape,
        room: &'a mut [f32],
        vectors: Vectors,
    ) -> (Self, [Self; N]) {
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
                vectors,
            }
        };
        (take(height), [width; N].map(take))
    }

    /// Copies matrices into these tiles, each times its factor. Matrices with more columns than rows are transposed.
    pub(crate) fn copy_from(&mut self, values: &[f32], Shape { rows, columns, .. }: Shape, factors: &[f32]) {
        let vectors = self.vectors;
        self.each_tile(|(matrix, down, across), tile| {
            let (values, factor) = (&values[matrix * rows * columns..][..rows * columns], factors[matrix]);
            let part = |down: usize, across: usize| &values[(down * columns + across) * SIDE..];
            if columns > rows {
                let mut wide = Tile::default();
                load(&mut wide, part(across, down), columns, columns - down * SIDE, factor);
                vectors.transpose(tile, &wide);
            } else {
                load(tile, part(down, across), columns, columns - across * SIDE, factor);
            }
        });
    }

    /// Copies the matrices back into the shape that [`Self::copy_from`] got.
    pub(crate) fn copy_to(&self, values: &mut [f32], Shape { rows, columns, .. }: Shape) {
        let view = self.view();
        let copy = |matrix: usize, down: usize, band: &mut [f32]| {
            let mut wide = Tile::default();
            for across in 0..columns.div_ceil(SIDE) {
                let tile = if columns > rows {
                    view.vectors.transpose(&mut wide, &view.panel(matrix, down)[across]);
                    &wide
                } else {
                    &view.panel(matrix, across)[down]
                };
                for (to, from) in band.chunks_mut(columns).zip(tile) {
                    let to = &mut to[across * SIDE..];
                    match to.first_chunk_mut() {
                        Some(whole) => *whole = *from,
                        None => to.copy_from_slice(&from[..to.len()]),
                    }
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
    pub(crate) fn multiply_by(&mut self, squares: &Self) {
        let (right, height, width, vectors) = (squares.view(), self.height, self.width, self.vectors);
        let multiply = |matrix: usize, mut panels: Vec<&mut [Tile]>| {
            let mut rows = Vec::with_capacity(BAND * width);
            for down in 0..panels[0].len() {
                panels
                    .iter()
                    .for_each(|panel| rows.extend_from_slice(&panel[down..=down]));
            }
            for (across, panel) in panels.iter_mut().enumerate() {
                for (tile, row) in panel.iter_mut().zip(rows.chunks(width)) {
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
    pub(crate) fn lower_half(&mut self, a: &Self, b: &Self) -> LowerHalf<'_> {
        let (a, b, vectors) = (a.view(), b.view(), self.vectors);
        self.each_tile(|(matrix, down, across), tile| {
            if down >= across {
                vectors.product::<true>(tile, a.panel(matrix, down), b.panel(matrix, across));
            }
        });
        LowerHalf(self.view())
    }

    /// Sets these squares to the whole of the symmetric matrices `half`.
    pub(crate) fn mirror(&mut self, half: LowerHalf<'_>) {
        self.each_tile(|at, tile| half.copy(at, tile));
    }

    /// Sets these squares to `a + b x + c square`.
    pub(crate) fn polynomial(&mut self, [a, b, c]: [f32; 3], x: &Self, square: LowerHalf<'_>) {
        let x = x.view();
        self.each_tile(|at @ (matrix, down, across), tile| {
            square.copy(at, tile);
            mix(tile, c, &x.panel(matrix, across)[down], b);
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
            vectors: self.vectors,
        }
    }

    /// Runs `each` on all tiles, on libtorch's threads.
    fn each_tile(&mut self, each: impl Fn(Position, &mut Tile) + Sync) {
        let (height, width, each) = (self.height, self.width, &each);
        let per_job = rows_per_job(self.matrices * width, height * SIDE * SIDE);
        let jobs = self.tiles.chunks_mut(per_job * height).enumerate();
        let jobs = jobs.map(|(job, tiles)| {
            move || {
                let panels = (job * per_job..).zip(tiles.chunks_mut(height));
                let mut panels = Vec::from_iter(panels.map(|(panel, tiles)| (panel / width, panel % width, tiles)));
                // Neighbouring panels of a product read the same part of its left factor, which then comes from the cache.
                for down in 0..height {
                    for (matrix, across, tiles) in &mut panels {
                        each((*matrix, down, *across), &mut tiles[down]);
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
    vectors: Vectors,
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
    fn copy(self, (matrix, down, across): Position, to: &mut Tile) {
        match down >= across {
            true => *to = self.0.panel(matrix, across)[down],
            false => self.0.vectors.transpose(to, &self.0.panel(matrix, down)[across]),
        }
    }
}

vectorised! {
    /// Sets `tile` to `factor` times the first rows and columns of `values`, and fills it up with zeros. The rows begin
    /// `stride` values apart, and have `columns` values left.
    fn load(tile: &mut Tile, values: &[f32], stride: usize, columns: usize, factor: f32) {
        for (row, to) in tile.iter_mut().enumerate() {
            let from = values.get(row * stride..).unwrap_or_default();
            match from.first_chunk::<SIDE>().filter(|_| columns >= SIDE) {
                Some(whole) => *to = std::array::from_fn(|column| whole[column] * factor),
                None => {
                    *to = [0.0; SIDE];
                    to.iter_mut().zip(from).take(columns).for_each(|(to, from)| *to = from * factor);
                }
            }
        }
    }
}

vectorised! {
    /// Sets `tile` to `keep * tile + factor * other`.
    fn mix(tile: &mut Tile, keep: f32, other: &Tile, factor: f32) {
        for (value, other) in tile.as_flattened_mut().iter_mut().zip(other.as_flattened()) {
            *value = keep * *value + factor * other;
        }
    }
}
