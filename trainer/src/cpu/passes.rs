//! Single passes over memory for the operations between two matrix products, forward and backward.
//!
//! **Rotary embedding** (RoFormer, arXiv 2104.09864, half-split form). The same pass changes the layout of queries, keys
//! and values. A matrix product leaves them in one tensor `[batch, seq, heads + 2 kv_heads, hd]`. Attention needs
//! queries as `[batch, heads, seq, hd]`, and keys and values as `[batch, kv_heads, seq, hd]` each. The model has tables
//! of cosines and sines, `[max_seq_len, hd]`. Both halves of a row of cosines are equal, and the first half of the sines
//! is negated. So `rotated[i] = x[i] cos[i] + x[i +- hd/2] sin[i]`, and rotating back negates the sines.
//!
//! **RMSNorm** (arXiv 1910.07467), combined with the residual sum before it: `out = x / sqrt(mean(x^2) + eps) * weight`
//! for each row of `x` `[rows, dim]`.
//!
//! **SwiGLU** (arXiv 2002.05202): `out = silu(gate) * up` with `silu(g) = g / (1 + e^-g)`. Each row of `gate_up`
//! `[rows, 2 ffn]` holds gate, then up; `out` is `[rows, ffn]`.
//!
//! **Smaller passes** convert to fp32, add to rows of the embedding, and compute the cross-entropy and sums for softmax.

use super::{LANES, Number, exp, fold, lane_sum, rows_per_job, run, vectorised};

/// Sizes of the attention heads.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Heads {
    pub(crate) seq: usize,
    pub(crate) heads: usize,
    pub(crate) kv_heads: usize,
    pub(crate) hd: usize,
}

impl Heads {
    /// Returns the number of elements per position: queries, keys and values of all heads.
    pub(crate) fn width(&self) -> usize {
        (self.heads + 2 * self.kv_heads) * self.hd
    }
}

vectorised! {
    /// Applies the rotary embedding to one head at consecutive positions. In `rows`, the positions are `stride`
    /// elements apart.
    fn rotate_head<N>(rows: &[N], stride: usize, cos: &[f32], sin: &[f32], hd: usize, out: &mut [N]) {
        let half = hd / 2;
        let tables = cos.chunks_exact(hd).zip(sin.chunks_exact(hd));
        for ((out, row), (cos, sin)) in out.chunks_exact_mut(hd).zip(rows.chunks(stride)).zip(tables) {
            let (a, b) = row[..hd].split_at(half);
            let (out_a, out_b) = out.split_at_mut(half);
            for i in 0..half {
                let (x, y) = (a[i].wide(), b[i].wide());
                out_a[i] = N::narrow(x * cos[i] + y * sin[i]);
                out_b[i] = N::narrow(y * cos[half + i] + x * sin[half + i]);
            }
        }
    }
}

vectorised! {
    /// Undoes the rotary embedding of all heads at one position. The heads are `apart` elements from each other in
    /// `by_head`, and side by side in `row`.
    fn rotate_row_back<N>(by_head: &[N], apart: usize, cos: &[f32], sin: &[f32], hd: usize, row: &mut [N]) {
        let half = hd / 2;
        for (head, out) in row.chunks_exact_mut(hd).enumerate() {
            let (a, b) = by_head[head * apart..][..hd].split_at(half);
            let (out_a, out_b) = out.split_at_mut(half);
            for i in 0..half {
                let (x, y) = (a[i].wide(), b[i].wide());
                // The pair's sine is `sin[half + i]`; `sin[i]` is the negative.
                out_a[i] = N::narrow(x * cos[i] + y * sin[half + i]);
                out_b[i] = N::narrow(y * cos[half + i] + x * sin[i]);
            }
        }
    }
}

fn copy_head<N: Number>(rows: &[N], stride: usize, hd: usize, out: &mut [N]) {
    for (out, row) in out.chunks_exact_mut(hd).zip(rows.chunks(stride)) {
        out.copy_from_slice(&row[..hd]);
    }
}

/// Reorders queries, keys and values from rows to heads, as the module's documentation defines them. Applies the rotary
/// embedding to queries and keys.
pub(crate) fn split_heads<N: Number>(h: Heads, rows: &[N], cos: &[f32], sin: &[f32], [q, k, v]: [&mut [N]; 3]) {
    let (width, hd) = (h.width(), h.hd);
    let one = h.seq * hd; // one head of one sequence
    let mut jobs: Vec<Box<dyn FnOnce() + Send + '_>> = Vec::new();
    let mut first = 0;
    for (part, (out, count)) in [(q, h.heads), (k, h.kv_heads), (v, h.kv_heads)].into_iter().enumerate() {
        for (i, out) in out.chunks_exact_mut(one).enumerate() {
            let rows = &rows[i / count * h.seq * width + (first + i % count) * hd..];
            jobs.push(match part {
                2 => Box::new(move || copy_head(rows, width, hd, out)),
                _ => Box::new(move || rotate_head(rows, width, cos, sin, hd, out)),
            });
        }
        first += count;
    }
    run(jobs);
}

/// Reorders from heads to rows and undoes the rotary embedding. This is the backward pass of [`split_heads`].
pub(crate) fn join_heads<N: Number>(h: Heads, [q, k, v]: [&[N]; 3], cos: &[f32], sin: &[f32], rows: &mut [N]) {
    let (width, hd, one) = (h.width(), h.hd, h.seq * h.hd);
    let per = rows_per_job(rows.len() / width, width);
    let job = |first: usize, rows: &mut [N]| {
        for (i, row) in rows.chunks_exact_mut(width).enumerate() {
            let (sequence, place) = ((first + i) / h.seq, (first + i) % h.seq);
            let (cos, sin) = (&cos[place * hd..][..hd], &sin[place * hd..][..hd]);
            let (q_row, rest) = row.split_at_mut(h.heads * hd);
            let (k_row, v_row) = rest.split_at_mut(h.kv_heads * hd);
            let at = |heads: usize| sequence * heads * one + place * hd;
            rotate_row_back(&q[at(h.heads)..], one, cos, sin, hd, q_row);
            rotate_row_back(&k[at(h.kv_heads)..], one, cos, sin, hd, k_row);
            for (head, out) in v_row.chunks_exact_mut(hd).enumerate() {
                out.copy_from_slice(&v[at(h.kv_heads) + head * one..][..hd]);
            }
        }
    };
    let job = &job;
    let parts = rows.chunks_mut(per * width).enumerate();
    run(parts.map(|(part, rows)| move || job(part * per, rows)).collect());
}

vectorised! {
    /// Applies RMSNorm to each row of `x`.
    fn rms_norm_rows<N>(x: &[f32], weight: &[f32], eps: f32, out: &mut [N]) {
        let dim = weight.len();
        for (x, out) in x.chunks_exact(dim).zip(out.chunks_exact_mut(dim)) {
            let scale = inverse_rms(x, eps);
            for ((out, &x), &w) in out.iter_mut().zip(x).zip(weight) {
                *out = N::narrow(x * scale * w);
            }
        }
    }
}

vectorised! {
    /// Computes `sum = x + delta` and applies RMSNorm to each row of `sum`.
    fn add_rms_norm_rows<N>(x: &[f32], delta: &[N], weight: &[f32], eps: f32, sum: &mut [f32], out: &mut [N]) {
        let dim = weight.len();
        let given = x.chunks_exact(dim).zip(delta.chunks_exact(dim));
        for ((x, delta), (sum, out)) in given.zip(sum.chunks_exact_mut(dim).zip(out.chunks_exact_mut(dim))) {
            for ((sum, &x), &d) in sum.iter_mut().zip(x).zip(delta) {
                *sum = x + d.wide();
            }
            let scale = inverse_rms(sum, eps);
            for ((out, &x), &w) in out.iter_mut().zip(&*sum).zip(weight) {
                *out = N::narrow(x * scale * w);
            }
        }
    }
}

vectorised! {
    /// Runs the backward pass of RMSNorm. Adds the gradient of `x` to `dx` and that of the weight to `dweight`. Copies
    /// `dx` to `narrow`.
    fn rms_norm_backward_rows<N>(dout: &[N], x: &[f32], weight: &[f32], eps: f32, dx: &mut [f32], narrow: &mut [N], dweight: &mut [f32]) {
        let dim = weight.len();
        let mut dnormed = vec![0.0_f32; dim]; // dout * weight
        let given = dout.chunks_exact(dim).zip(x.chunks_exact(dim));
        for ((dout, x), (dx, narrow)) in given.zip(dx.chunks_exact_mut(dim).zip(narrow.chunks_exact_mut(dim))) {
            let scale = inverse_rms(x, eps);
            for (((d, &dout), &w), (dweight, &x)) in dnormed.iter_mut().zip(dout).zip(weight).zip(dweight.iter_mut().zip(x)) {
                *d = dout.wide() * w;
                *dweight += dout.wide() * (x * scale);
            }
            let pull = lane_sum(&dnormed, x, |d, x| d * x) * scale * scale * scale / dim as f32;
            for (((dx, narrow), &d), &x) in dx.iter_mut().zip(narrow).zip(&dnormed).zip(x) {
                *dx += scale * d - pull * x;
                *narrow = N::narrow(*dx);
            }
        }
    }
}

/// Returns `1 / sqrt(mean(x^2) + eps)`.
#[inline(always)]
pub(super) fn inverse_rms(x: &[f32], eps: f32) -> f32 {
    1.0 / (lane_sum(x, x, |a, b| a * b) / x.len() as f32 + eps).sqrt()
}

/// Applies RMSNorm to each row of `x`.
pub(crate) fn rms_norm<N: Number>(x: &[f32], weight: &[f32], eps: f32, out: &mut [N]) {
    let part = rows_per_job(x.len() / weight.len(), weight.len()) * weight.len();
    let jobs = x.chunks(part).zip(out.chunks_mut(part));
    run(jobs
        .map(|(x, out)| move || rms_norm_rows(x, weight, eps, out))
        .collect());
}

/// Computes `sum = x + delta` and applies RMSNorm to each row of `sum`. The sum is the last operation of a layer
/// (attention or feed-forward), and the norm is the first operation of the next layer.
pub(crate) fn add_rms_norm<N: Number>(
    x: &[f32],
    delta: &[N],
    weight: &[f32],
    eps: f32,
    sum: &mut [f32],
    out: &mut [N],
) {
    let part = rows_per_job(x.len() / weight.len(), weight.len()) * weight.len();
    let given = x.chunks(part).zip(delta.chunks(part));
    let jobs = given.zip(sum.chunks_mut(part).zip(out.chunks_mut(part)));
    run(jobs
        .map(|((x, delta), (sum, out))| move || add_rms_norm_rows(x, delta, weight, eps, sum, out))
        .collect());
}

/// Runs the backward pass of RMSNorm, with `dout` the gradient of its output. Adds the gradient of `x` to `dx`, copies
/// the new `dx` to `narrow`, and adds the gradient of the weight to `dweight` `[dim]`.
pub(crate) fn rms_norm_backward<N: Number>(
    dout: &[N],
    x: &[f32],
    weight: &[f32],
    eps: f32,
    dx: &mut [f32],
    narrow: &mut [N],
    dweight: &mut [f32],
) {
    let dim = weight.len();
    let part = rows_per_job(x.len() / dim, dim) * dim;
    // Each job sums its own rows. The partial sums are added in order.
    let mut partial = vec![0.0_f32; x.len().div_ceil(part) * dim];
    let given = dout.chunks(part).zip(x.chunks(part));
    let taken = dx.chunks_mut(part).zip(narrow.chunks_mut(part));
    let jobs = given.zip(taken).zip(partial.chunks_mut(dim));
    run(jobs
        .map(|(((dout, x), (dx, narrow)), dweight)| {
            move || rms_norm_backward_rows(dout, x, weight, eps, dx, narrow, dweight)
        })
        .collect());
    for partial in partial.chunks(dim) {
        for (sum, part) in dweight.iter_mut().zip(partial) {
            *sum += part;
        }
    }
}

vectorised! {
    fn swiglu_rows<N>(gate_up: &[N], ffn: usize, out: &mut [N]) {
        for (row, out) in gate_up.chunks_exact(2 * ffn).zip(out.chunks_exact_mut(ffn)) {
            let (gate, up) = row.split_at(ffn);
            for ((out, g), u) in out.iter_mut().zip(gate).zip(up) {
                let g = g.wide();
                *out = N::narrow(g / (1.0 + exp(-g)) * u.wide());
            }
        }
    }
}

vectorised! {
    fn swiglu_backward_rows<N>(gate_up: &mut [N], ffn: usize, out: &mut [N]) {
        for (row, out) in gate_up.chunks_exact_mut(2 * ffn).zip(out.chunks_exact_mut(ffn)) {
            let (gate, up) = row.split_at_mut(ffn);
            let (gates, gate) = gate.as_chunks_mut::<LANES>();
            let (ups, up) = up.as_chunks_mut::<LANES>();
            let (outs, out) = out.as_chunks_mut::<LANES>();
            for ((gate, up), out) in gates.iter_mut().zip(ups).zip(outs) {
                // Working on copies shows the compiler that the three slices do not overlap, so it can vectorise.
                let (mut g, mut u, mut o) = (*gate, *up, *out);
                for i in 0..LANES {
                    [g[i], u[i], o[i]] = swiglu_backward_one(g[i], u[i], o[i]);
                }
                (*gate, *up, *out) = (g, u, o);
            }
            for ((gate, up), out) in gate.iter_mut().zip(up).zip(out) {
                [*gate, *up, *out] = swiglu_backward_one(*gate, *up, *out);
            }
        }
    }
}

/// For one element of the gated feed-forward layer (SwiGLU), returns the gradients of its two inputs, `gate` and `up`,
/// and the output.
#[inline(always)]
fn swiglu_backward_one<N: Number>(gate: N, up: N, dout: N) -> [N; 3] {
    let (g, u, d) = (gate.wide(), up.wide(), dout.wide());
    let share = 1.0 / (1.0 + exp(-g));
    let silu = g * share;
    [d * u * share * (1.0 + g * (1.0 - share)), d * silu, silu * u].map(N::narrow)
}

/// Computes `out = silu(gate) * up`.
pub(crate) fn swiglu<N: Number>(gate_up: &[N], ffn: usize, out: &mut [N]) {
    let per = rows_per_job(out.len() / ffn, 3 * ffn);
    let jobs = gate_up.chunks(2 * per * ffn).zip(out.chunks_mut(per * ffn));
    run(jobs
        .map(|(gate_up, out)| move || swiglu_rows(gate_up, ffn, out))
        .collect());
}

/// Replaces `gate_up` by its gradient, and `out`, which holds the output's gradient, by the output.
pub(crate) fn swiglu_backward<N: Number>(gate_up: &mut [N], ffn: usize, out: &mut [N]) {
    let per = rows_per_job(out.len() / ffn, 3 * ffn);
    let jobs = gate_up.chunks_mut(2 * per * ffn).zip(out.chunks_mut(per * ffn));
    run(jobs
        .map(|(gate_up, out)| move || swiglu_backward_rows(gate_up, ffn, out))
        .collect());
}

vectorised! {
    fn widen_part<N>(from: &[N], to: &mut [f32], add: bool) {
        if add {
            for (to, from) in to.iter_mut().zip(from) {
                *to += from.wide();
            }
        } else {
            for (to, from) in to.iter_mut().zip(from) {
                *to = from.wide();
            }
        }
    }
}

/// Converts `from` to `f32` and writes it to `to`, or adds it if `add`.
pub(crate) fn widen<N: Number>(from: &[N], to: &mut [f32], add: bool) {
    let part = rows_per_job(from.len(), 1);
    let jobs = from.chunks(part).zip(to.chunks_mut(part));
    run(jobs.map(|(from, to)| move || widen_part(from, to, add)).collect());
}

/// Adds row i of `from` to row `tokens[i]` of `table` `[vocab, dim]`, in order.
pub(crate) fn scatter_add(from: &[f32], tokens: &[i64], table: &mut [f32], dim: usize) {
    for (from, &token) in from.chunks_exact(dim).zip(tokens) {
        for (sum, x) in table[token as usize * dim..][..dim].iter_mut().zip(from) {
            *sum += x;
        }
    }
}

vectorised! {
    /// Turns logits into `scale` times the gradient of their cross-entropy. Writes each row's cross-entropy to `loss`.
    fn cross_entropy_rows<N>(logits: &mut [N], vocab: usize, targets: &[i64], scale: f32, loss: &mut [f32]) {
        for ((row, &target), loss) in logits.chunks_exact_mut(vocab).zip(targets).zip(loss) {
            if target < 0 {
                row.fill(N::narrow(0.0));
                *loss = 0.0;
                continue;
            }
            let top = largest(row);
            let lse = top + ln(exp_sum(row, top, 1.0));
            let target = target as usize;
            let hit = row[target].wide();
            *loss = lse - hit;
            for x in row.iter_mut() {
                *x = N::narrow(exp(x.wide() - lse) * scale);
            }
            row[target] = N::narrow((exp(hit - lse) - 1.0) * scale);
        }
    }
}

/// Turns logits `[rows, vocab]` into `scale` times the gradient of their cross-entropy against `targets`, in place.
/// Writes each row's cross-entropy in nats to `loss` `[rows]`.
pub(crate) fn cross_entropy<N: Number>(logits: &mut [N], vocab: usize, targets: &[i64], scale: f32, loss: &mut [f32]) {
    let per = rows_per_job(targets.len(), vocab);
    let rows = logits.chunks_mut(per * vocab).zip(targets.chunks(per));
    let jobs = rows.zip(loss.chunks_mut(per));
    run(jobs
        .map(|((logits, targets), loss)| move || cross_entropy_rows(logits, vocab, targets, scale, loss))
        .collect());
}

/// Returns the largest value, ignoring NaN.
#[inline(always)]
pub(crate) fn largest<N: Number>(x: &[N]) -> f32 {
    let (lanes_of, rest) = x.as_chunks::<LANES>();
    let mut lanes = [f32::NEG_INFINITY; LANES];
    let larger = |a: f32, b: f32| if b > a { b } else { a };
    for x in lanes_of {
        for (lane, x) in lanes.iter_mut().zip(x) {
            *lane = larger(*lane, x.wide());
        }
    }
    for (lane, x) in lanes.iter_mut().zip(rest) {
        *lane = larger(*lane, x.wide());
    }
    fold(lanes, larger)
}

/// Returns the sum of `e^(scale (x - top))`.
#[inline(always)]
pub(crate) fn exp_sum<N: Number>(x: &[N], top: f32, scale: f32) -> f32 {
    let (lanes_of, rest) = x.as_chunks::<LANES>();
    let mut lanes = [0.0_f32; LANES];
    for x in lanes_of {
        for (lane, x) in lanes.iter_mut().zip(x) {
            *lane += exp((x.wide() - top) * scale);
        }
    }
    for (lane, x) in lanes.iter_mut().zip(rest) {
        *lane += exp((x.wide() - top) * scale);
    }
    fold(lanes, |a, b| a + b)
}

/// Returns the natural logarithm by the standard library. It is taken once per row, so it need not be vectorised.
pub(crate) fn ln(x: f32) -> f32 {
    x.ln()
}
