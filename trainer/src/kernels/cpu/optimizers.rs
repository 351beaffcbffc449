//! The optimizers' updates on a processor. One pass reads and writes each element once, where tensor operations would
//! take a dozen. The passes are elementwise, so their bits do not depend on the number of threads.

use tch::{Device, Kind};

use crate::cpu::tiles::{Shape, Vectors};
use crate::cpu::{Buffer, Number, elements, elements_mut, rows_per_job, run, vectorised};
use crate::kernels::interface::{AdamWScalars, Result, SgdScalars};
use crate::kernels::muon::{MuonStep, Stack};
use crate::kernels::newton_schulz::{GAIN, THIN, orthogonalise_from_host, orthogonalise_in_tiles, room_in_tiles};
use crate::kernels::plain::muon_batch;

/// Elements in one job of a pass over a matrix.
const PART: usize = 1 << 14;

vectorised! {
    fn adamw_part(params: &mut [f32], gradient: &[f32], mean: &mut [f32], square: &mut [f32], c: AdamWScalars) {
        for (((t, &g), m), s) in params.iter_mut().zip(gradient).zip(mean).zip(square) {
            let g = g * c.scale;
            *m += (g - *m) * c.fresh1;
            *s = *s * c.beta2 + g * g * c.fresh2;
            *t = *t * c.keep - c.rate * *m / (s.sqrt() * c.root + c.eps);
        }
    }
}

pub(super) fn adamw(params: &mut [f32], gradient: &[f32], mean: &mut [f32], square: &mut [f32], c: AdamWScalars) {
    let part = rows_per_job(params.len(), 1);
    let given = params.chunks_mut(part).zip(gradient.chunks(part));
    let jobs = given.zip(mean.chunks_mut(part).zip(square.chunks_mut(part)));
    run(jobs.map(|((t, g), (m, s))| move || adamw_part(t, g, m, s, c)).collect());
}

vectorised! {
    fn sgd_part(params: &mut [f32], gradient: &[f32], buffer: &mut [f32], c: SgdScalars) {
        for ((t, &g), b) in params.iter_mut().zip(gradient).zip(buffer) {
            *b = *b * c.momentum + (g * c.scale + *t * c.decay);
            *t -= c.lr * *b;
        }
    }
}

pub(super) fn sgd(params: &mut [f32], gradient: &[f32], buffer: &mut [f32], c: SgdScalars) {
    let part = rows_per_job(params.len(), 1);
    let given = params.chunks_mut(part).zip(gradient.chunks(part));
    let jobs = given.zip(buffer.chunks_mut(part));
    run(jobs.map(|((t, g), b)| move || sgd_part(t, g, b, c)).collect());
}

/// Runs a step of Muon, whose iteration works with `N`. It takes tiles in fp32 if there are `vectors`.
pub(super) fn muon<N: Number>(step: &MuonStep<'_>, vectors: Option<Vectors>) -> Result {
    let is_fp32_on_cpu = step.device == Device::Cpu && N::KIND == Kind::Float;
    thick_matrices::<N>(step, vectors.filter(|_| is_fp32_on_cpu))?;
    let mut thin = step.batches.iter().filter(|batch| batch.short < THIN);
    thin.try_for_each(|batch| muon_batch(step, batch))
}

/// Updates all matrices whose sides are at least [`THIN`]. They share their buffers, because fresh pages are slow.
fn thick_matrices<N: Number>(step: &MuonStep<'_>, vectors: Option<Vectors>) -> Result {
    // SAFETY: the three tensors do not overlap, and libtorch computes only on the two buffers below.
    let [params, mean] = [step.params, step.mean].map(|tensor| unsafe { elements_mut::<f32>(tensor) });
    let gradient = elements::<f32>(step.gradient);
    let batches = step.batches.iter().filter(|batch| batch.short >= THIN);
    let stacks = batches.flat_map(|batch| batch.stacks.iter().map(|stack| (stack, batch.factor(step.lr))));
    let tiled = |stack: &Stack| vectors.map_or(0, |_| room_in_tiles(shape_of(stack)));
    let most = |need: &dyn Fn(&Stack) -> usize| stacks.clone().map(|(stack, _)| need(stack)).max().unwrap_or(0);
    let mut buffer = Buffer::<f32>::new(most(&|stack| tiled(stack) + len_of(stack)))?;
    let mut untiled = Buffer::<N>::new(if vectors.is_some() { 0 } else { 2 * most(&len_of) })?;
    let (scale, momentum, keep) = (step.scale as f32, step.momentum as f32, step.keep() as f32);
    for (stack, factor) in stacks {
        let (shape, first, apart) = (shape_of(stack), stack.offset as usize, stack.block_len as usize);
        let (room, rest) = buffer.slice_mut().split_at_mut(tiled(stack));
        let (update, one) = (&mut rest[..len_of(stack)], shape.rows * shape.columns);
        let mut jobs = Vec::new();
        let blocks = gradient[first..].chunks(apart).zip(mean[first..].chunks_mut(apart));
        for (update, (gradient, mean)) in update.chunks_mut(one).zip(blocks) {
            let parts = update
                .chunks_mut(PART)
                .zip(gradient.chunks(PART).zip(mean.chunks_mut(PART)));
            jobs.extend(
                parts.map(|(update, (gradient, mean))| move || nesterov(update, mean, gradient, scale, momentum)),
            );
        }
        run(jobs);
        if let Some(vectors) = vectors {
            orthogonalise_in_tiles(update, shape, room, vectors);
            apply(stack, params, keep, update, factor);
        } else {
            let update = orthogonalise_from_host(update, shape, &mut untiled, step.device)?;
            apply(stack, params, keep, update, factor / GAIN);
        }
    }
    Ok(())
}

fn shape_of(stack: &Stack) -> Shape {
    let [matrices, rows, columns] = stack.shape.map(|size| size as usize);
    Shape {
        matrices,
        rows,
        columns,
    }
}

fn len_of(stack: &Stack) -> usize {
    stack.shape.iter().product::<i64>() as usize
}

/// Sets a stack's part of the blocks' `params` to `keep * params + factor * update`.
fn apply<N: Number>(stack: &Stack, params: &mut [f32], keep: f32, update: &[N], factor: f64) {
    let blocks = params[stack.offset as usize..].chunks_mut(stack.block_len as usize);
    let matrices = update.chunks((stack.shape[1] * stack.shape[2]) as usize).zip(blocks);
    let parts = matrices.flat_map(|(update, params)| update.chunks(PART).zip(params.chunks_mut(PART)));
    run(parts
        .map(|(update, params)| move || decay_and_add(params, keep, update, factor as f32))
        .collect());
}

vectorised! {
    /// Moves the mean towards the gradient, and writes Nesterov's direction. The shortest slice sets the length.
    fn nesterov(direction: &mut [f32], mean: &mut [f32], gradient: &[f32], scale: f32, momentum: f32) {
        for ((direction, mean), gradient) in direction.iter_mut().zip(mean).zip(gradient) {
            let fresh = gradient * scale * (1.0 - momentum);
            *mean = momentum * *mean + fresh;
            *direction = momentum * *mean + fresh;
        }
    }
}

vectorised! {
    /// Sets `params` to `keep * params + factor * update`. The shorter slice sets the length.
    fn decay_and_add<N>(params: &mut [f32], keep: f32, update: &[N], factor: f32) {
        for (param, update) in params.iter_mut().zip(update) {
            *param = keep * *param + factor * update.wide();
        }
    }
}
