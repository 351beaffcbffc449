//! The innermost loop of a product of tiles, for AVX2 and AVX-512.

/// The number of rows and of columns in a tile.
pub(super) const SIDE: usize = 16;

pub(super) type Tile = [[f32; SIDE]; SIDE];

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
        *out = Tile::default();
        self.add_product::<TRANSPOSED>(out, left, right);
    }

    /// Adds the result of [`Self::product`] to `out`.
    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
    pub(super) fn add_product<const TRANSPOSED: bool>(self, out: &mut Tile, left: &[Tile], right: &[Tile]) {
        /// One pass adds so many pairs. They stay in the first-level cache, and short sums round less.
        const DEPTH: usize = 8;

        for (left, right) in left.chunks(DEPTH).zip(right.chunks(DEPTH)) {
            match self {
                // SAFETY: only `available` makes this value, and it has found the features.
                #[cfg(target_arch = "x86_64")]
                Self::Avx512(_) => unsafe { x86::add_with_avx512::<TRANSPOSED>(out, left, right) },
                // SAFETY: as above.
                #[cfg(target_arch = "x86_64")]
                Self::Avx2(_) => unsafe { x86::add_with_avx2::<TRANSPOSED>(out, left, right) },
            }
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
    pub(super) fn add_with_avx512<const TRANSPOSED: bool>(sum: &mut Tile, left: &[Tile], right: &[Tile]) {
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
            add(sum, unsafe { transmute::<__m512, Row>(row) });
        }
    }

    /// Takes three passes, because AVX2 has 16 registers and a row needs two.
    #[target_feature(enable = "avx2,fma")]
    pub(super) fn add_with_avx2<const TRANSPOSED: bool>(sum: &mut Tile, left: &[Tile], right: &[Tile]) {
        add_rows::<TRANSPOSED, 0, 6>(sum, left, right);
        add_rows::<TRANSPOSED, 6, 5>(sum, left, right);
        add_rows::<TRANSPOSED, 11, 5>(sum, left, right);
    }

    #[target_feature(enable = "avx2,fma")]
    fn add_rows<const TRANSPOSED: bool, const FIRST: usize, const ROWS: usize>(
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
            add(sum, unsafe { transmute::<[__m256; 2], Row>(row) });
        }
    }

    #[inline(always)]
    fn add(sum: &mut Row, row: Row) {
        sum.iter_mut().zip(row).for_each(|(sum, value)| *sum += value);
    }
}
