//! The innermost loops of products and transposes of tiles, for AVX2 and AVX-512.

/// The number of rows and of columns in a tile.
pub(super) const SIDE: usize = 16;

pub(super) type Tile = [[f32; SIDE]; SIDE];

/// One pass of a product adds so many pairs of tiles. They stay in the first-level cache, and short sums round less.
const DEPTH: usize = 8;

/// Vector instructions with fused multiply-add that this processor has.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Vectors {
    #[cfg(target_arch = "x86_64")]
    Avx2(x86::Found),
    #[cfg(target_arch = "x86_64")]
    Avx512(x86::Found),
}

impl Vectors {
    /// Returns all vectors that this process may use, the widest first.
    pub(crate) fn available() -> Vec<Self> {
        #[cfg(target_arch = "x86_64")]
        if crate::cpu::has_avx2() && std::arch::is_x86_feature_detected!("fma") {
            let wide = crate::cpu::has_avx512().then_some(Self::Avx512(x86::Found(())));
            return wide.into_iter().chain([Self::Avx2(x86::Found(()))]).collect();
        }
        Vec::new()
    }

    /// Sets `out` to the sum of the products of `left` and `right`, pair by pair. `TRANSPOSED` transposes each left tile.
    pub(super) fn product<const TRANSPOSED: bool>(self, out: &mut Tile, left: &[Tile], right: &[Tile]) {
        let first = DEPTH.min(left.len()).min(right.len());
        self.pass::<TRANSPOSED, false>(out, &left[..first], &right[..first]);
        self.add_product::<TRANSPOSED>(out, &left[first..], &right[first..]);
    }

    /// Adds the result of [`Self::product`] to `out`.
    pub(super) fn add_product<const TRANSPOSED: bool>(self, out: &mut Tile, left: &[Tile], right: &[Tile]) {
        for (left, right) in left.chunks(DEPTH).zip(right.chunks(DEPTH)) {
            self.pass::<TRANSPOSED, true>(out, left, right);
        }
    }

    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
    fn pass<const TRANSPOSED: bool, const ADDS: bool>(self, out: &mut Tile, left: &[Tile], right: &[Tile]) {
        match self {
            // SAFETY: only `available` makes this value, and it has found the features.
            #[cfg(target_arch = "x86_64")]
            Self::Avx512(_) => unsafe { x86::pass_with_avx512::<TRANSPOSED, ADDS>(out, left, right) },
            // SAFETY: as above.
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(_) => unsafe { x86::pass_with_avx2::<TRANSPOSED, ADDS>(out, left, right) },
        }
    }

    /// Sets `out` to the transpose of `tile`.
    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
    pub(super) fn transpose(self, out: &mut Tile, tile: &Tile) {
        match self {
            // SAFETY: `available` makes either value only if it has found AVX2.
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(_) | Self::Avx512(_) => unsafe { x86::transpose(out, tile) },
        }
    }
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    use std::arch::x86_64::*;
    use std::mem::transmute;

    use super::{SIDE, Tile};

    type Row = [f32; SIDE];

    /// The proof that the processor was asked for its features.
    #[derive(Clone, Copy, Debug)]
    pub(crate) struct Found(pub(super) ());

    #[target_feature(enable = "avx512f")]
    pub(super) fn pass_with_avx512<const TRANSPOSED: bool, const ADDS: bool>(
        sum: &mut Tile,
        left: &[Tile],
        right: &[Tile],
    ) {
        let mut rows = [_mm512_setzero_ps(); SIDE];
        for (left, right) in left.iter().zip(right) {
            for (k, right) in right.iter().enumerate() {
                // SAFETY: both types are 16 floats.
                let right = unsafe { transmute::<Row, __m512>(*right) };
                for (i, row) in rows.iter_mut().enumerate() {
                    let left = if TRANSPOSED { left[k][i] } else { left[i][k] };
                    *row = _mm512_fmadd_ps(_mm512_set1_ps(left), right, *row);
                }
            }
        }
        for (sum, row) in sum.iter_mut().zip(rows) {
            // SAFETY: as above.
            store::<ADDS>(sum, unsafe { transmute::<__m512, Row>(row) });
        }
    }

    /// Takes three passes, because AVX2 has 16 registers and a row needs two.
    #[target_feature(enable = "avx2,fma")]
    pub(super) fn pass_with_avx2<const TRANSPOSED: bool, const ADDS: bool>(
        sum: &mut Tile,
        left: &[Tile],
        right: &[Tile],
    ) {
        pass_over_rows::<TRANSPOSED, ADDS, 0, 6>(sum, left, right);
        pass_over_rows::<TRANSPOSED, ADDS, 6, 5>(sum, left, right);
        pass_over_rows::<TRANSPOSED, ADDS, 11, 5>(sum, left, right);
    }

    #[target_feature(enable = "avx2,fma")]
    fn pass_over_rows<const TRANSPOSED: bool, const ADDS: bool, const FIRST: usize, const ROWS: usize>(
        sum: &mut Tile,
        left: &[Tile],
        right: &[Tile],
    ) {
        let mut rows = [[_mm256_setzero_ps(); 2]; ROWS];
        for (left, right) in left.iter().zip(right) {
            for (k, right) in right.iter().enumerate() {
                // SAFETY: both types are 16 floats.
                let [low, high] = unsafe { transmute::<Row, [__m256; 2]>(*right) };
                for (i, row) in (FIRST..).zip(&mut rows) {
                    let left = _mm256_set1_ps(if TRANSPOSED { left[k][i] } else { left[i][k] });
                    *row = [_mm256_fmadd_ps(left, low, row[0]), _mm256_fmadd_ps(left, high, row[1])];
                }
            }
        }
        for (sum, row) in sum[FIRST..].iter_mut().zip(rows) {
            // SAFETY: as above.
            store::<ADDS>(sum, unsafe { transmute::<[__m256; 2], Row>(row) });
        }
    }

    #[inline(always)]
    fn store<const ADDS: bool>(sum: &mut Row, row: Row) {
        for (sum, value) in sum.iter_mut().zip(row) {
            *sum = value + if ADDS { *sum } else { 0.0 };
        }
    }

    /// Takes eight rows and four columns at a time. A register has a row of the upper four beside one of the lower four, so
    /// the shuffles stay within its halves.
    #[target_feature(enable = "avx2")]
    pub(super) fn transpose(out: &mut Tile, tile: &Tile) {
        for (down, rows) in tile.as_chunks::<8>().0.iter().enumerate() {
            for (across, out) in out.as_chunks_mut::<4>().0.iter_mut().enumerate() {
                // SAFETY: both types are four floats.
                let part = |row: usize| unsafe { transmute::<[f32; 4], __m128>(rows[row].as_chunks().0[across]) };
                let both = |row: usize| _mm256_set_m128(part(row + 4), part(row));
                let (a, b, c, d) = (both(0), both(1), both(2), both(3));
                let (ab_low, ab_high) = (_mm256_unpacklo_ps(a, b), _mm256_unpackhi_ps(a, b));
                let (cd_low, cd_high) = (_mm256_unpacklo_ps(c, d), _mm256_unpackhi_ps(c, d));
                let columns = [
                    _mm256_shuffle_ps::<0x44>(ab_low, cd_low),
                    _mm256_shuffle_ps::<0xee>(ab_low, cd_low),
                    _mm256_shuffle_ps::<0x44>(ab_high, cd_high),
                    _mm256_shuffle_ps::<0xee>(ab_high, cd_high),
                ];
                for (row, column) in out.iter_mut().zip(columns) {
                    // SAFETY: both types are eight floats.
                    row.as_chunks_mut().0[down] = unsafe { transmute::<__m256, [f32; 8]>(column) };
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transpose_moves_every_value_and_a_product_forgets_what_its_tile_held() {
        let tile: Tile = std::array::from_fn(|row| std::array::from_fn(|column| (SIDE * row + column) as f32));
        let transposed: Tile = std::array::from_fn(|row| std::array::from_fn(|column| tile[column][row]));
        let unit: Tile = std::array::from_fn(|row| std::array::from_fn(|column| f32::from(row == column)));
        for vectors in Vectors::available() {
            let mut out = [[f32::NAN; SIDE]; SIDE];
            vectors.transpose(&mut out, &tile);
            assert_eq!(out, transposed);
            for pairs in [0, 1, DEPTH, DEPTH + 1] {
                vectors.product::<true>(&mut out, &vec![tile; pairs], &vec![unit; pairs]);
                assert_eq!(out, transposed.map(|row| row.map(|value| pairs as f32 * value)));
            }
        }
    }
}
