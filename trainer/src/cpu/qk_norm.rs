//! QK-norm (arXiv 2505.09388): an RMSNorm on each head's query and key, before the rotary embedding.
//!
//! Both passes work in place on the output of the first product, `[rows, heads + 2 kv_heads, hd]`, and leave the values
//! alone. `weights` is `[2, hd]`: that of all queries, then that of all keys. `raw` is `[rows, heads + kv_heads, hd]`.

use super::passes::{Heads, inverse_rms};
use super::{Number, lane_sum, rows_per_job, run, vectorised};

/// Returns the elements of `raw` for each row.
pub(crate) fn raw_width(h: Heads) -> usize {
    (h.heads + h.kv_heads) * h.hd
}

vectorised! {
    fn forward_rows<N>(h: Heads, weights: &[f32], eps: f32, rows: &mut [N], raw: &mut [f32]) {
        for (row, raw) in rows.chunks_exact_mut(h.width()).zip(raw.chunks_exact_mut(raw_width(h))) {
            for (raw, value) in raw.iter_mut().zip(&*row) {
                *raw = value.wide();
            }
            for (head, (out, x)) in row.chunks_exact_mut(h.hd).zip(raw.chunks_exact(h.hd)).enumerate() {
                let (scale, at) = (inverse_rms(x, eps), usize::from(head >= h.heads) * h.hd);
                for ((out, &x), &w) in out.iter_mut().zip(x).zip(&weights[at..]) {
                    *out = N::narrow(x * scale * w);
                }
            }
        }
    }
}

vectorised! {
    fn backward_rows<N>(h: Heads, weights: &[f32], eps: f32, raw: &[f32], drows: &mut [N], dweights: &mut [f32]) {
        let mut dnormed = vec![0.0_f32; h.hd]; // dout * weight
        for (drow, raw) in drows.chunks_exact_mut(h.width()).zip(raw.chunks_exact(raw_width(h))) {
            for (head, (dout, x)) in drow.chunks_exact_mut(h.hd).zip(raw.chunks_exact(h.hd)).enumerate() {
                let (scale, at) = (inverse_rms(x, eps), usize::from(head >= h.heads) * h.hd);
                let of_weight = weights[at..].iter().zip(&mut dweights[at..]);
                for (((d, dout), &x), (&w, dweight)) in dnormed.iter_mut().zip(&*dout).zip(x).zip(of_weight) {
                    *d = dout.wide() * w;
                    *dweight += dout.wide() * (x * scale);
                }
                let pull = lane_sum(&dnormed, x, |d, x| d * x) * scale * scale * scale / h.hd as f32;
                for ((dx, &d), &x) in dout.iter_mut().zip(&dnormed).zip(x) {
                    *dx = N::narrow(scale * d - pull * x);
                }
            }
        }
    }
}

/// Normalises the queries and keys in `rows`, and keeps their former values in `raw`.
pub(crate) fn forward<N: Number>(h: Heads, weights: &[f32], eps: f32, rows: &mut [N], raw: &mut [f32]) {
    let per = rows_per_job(rows.len() / h.width(), h.width());
    let jobs = rows.chunks_mut(per * h.width()).zip(raw.chunks_mut(per * raw_width(h)));
    run(jobs
        .map(|(rows, raw)| move || forward_rows(h, weights, eps, rows, raw))
        .collect());
}

/// Replaces the gradient of the output in `drows` by that of the input, and adds that of the weights to `dweights`.
pub(crate) fn backward<N: Number>(
    h: Heads,
    weights: &[f32],
    eps: f32,
    raw: &[f32],
    drows: &mut [N],
    dweights: &mut [f32],
) {
    let per = rows_per_job(drows.len() / h.width(), h.width());
    let jobs = drows.chunks_mut(per * h.width()).zip(raw.chunks(per * raw_width(h)));
    // Each job sums its own rows. The partial sums are added in order.
    let mut partial = vec![0.0_f32; jobs.len() * weights.len()];
    run(jobs
        .zip(partial.chunks_mut(weights.len()))
        .map(|((drows, raw), sums)| move || backward_rows(h, weights, eps, raw, drows, sums))
        .collect());
    for sums in partial.chunks(weights.len()) {
        dweights.iter_mut().zip(sums).for_each(|(sum, part)| *sum += part);
    }
}
