//! Draws the next token of several texts on the device that has their logits, so that only the tokens reach the host.
//!
//! The rules are those of `sampling.rs`, with the same random numbers.

use tch::{Kind, TchError, Tensor};

use super::options::GenerateOptions;
use crate::transfer::send;

/// Returns a token for each row of `logits`, or `None` for a row whose logits are not finite. `texts` has the tokens so far
/// of each row, and `uniforms` its random number.
pub(super) fn draw_all(
    logits: &Tensor,
    texts: &[&[u32]],
    excluded: &[u32],
    options: &GenerateOptions,
    uniforms: &[f64],
) -> Result<Vec<Option<u32>>, TchError> {
    let (mut scores, device, vocab) = (logits.f_to_kind(Kind::Float)?, logits.device(), logits.size()[1]);
    let excluded = Vec::from_iter(
        excluded
            .iter()
            .map(|token| i64::from(*token))
            .filter(|token| *token < vocab),
    );
    if !excluded.is_empty() {
        let _ = scores.f_index_fill_(1, &send(&excluded, device)?, f64::NEG_INFINITY)?;
    }
    if options.repetition_penalty != 1.0 {
        let of_text =
            |(row, text): (i64, &&[u32])| Vec::from_iter(text.iter().map(|token| row * vocab + i64::from(*token)));
        let places = send(&Vec::from_iter((0..).zip(texts).flat_map(of_text)), device)?;
        // A token that occurs several times gets the same value several times.
        let (seen, penalty) = (scores.f_take(&places)?, options.repetition_penalty);
        let lowered = seen.f_div_scalar(penalty)?.f_minimum(&seen.f_mul_scalar(penalty)?)?;
        let _ = scores.f_put_(&places, &lowered, false)?;
    }
    // The largest logit is NaN if any is. The first of equal ones wins.
    let (top, likeliest) = scores.f_max_dim(1, true)?;
    let tokens = match options.temperature == 0.0 {
        true => likeliest,
        false => sampled(&scores, &top, options, &send(uniforms, device)?.f_unsqueeze(1)?)?,
    };
    let tokens = tokens.f_where_scalarother(&top.f_abs()?.f_lt(f64::INFINITY)?, -1)?;
    let tokens = Vec::<i64>::try_from(tokens.f_view([-1])?)?;
    Ok(tokens.into_iter().map(|token| u32::try_from(token).ok()).collect())
}

/// Returns the token at each row's point of the line, `[rows, 1]`.
fn sampled(scores: &Tensor, top: &Tensor, options: &GenerateOptions, uniforms: &Tensor) -> Result<Tensor, TchError> {
    let (sorted, line) = scores.f_sort_stable(true, 1, true)?;
    let count = i64::try_from(options.top_k).ok().filter(|count| *count > 0);
    let below_top = sorted.f_slice(1, 0, count, 1)?.f_to_kind(Kind::Double)?.f_sub(top)?;
    let mut weights = below_top.f_div_scalar(options.temperature)?.f_exp_()?;
    let mut reached = weights.f_cumsum(1, None)?;
    let length = |reached: &Tensor| reached.f_narrow(1, -1, 1);
    if options.top_p < 1.0 {
        let nucleus = length(&reached)?.f_mul_scalar(options.top_p)?;
        weights = weights.f_mul(&reached.f_sub(&weights)?.f_lt_tensor(&nucleus)?)?;
        reached = weights.f_cumsum(1, None)?;
    }
    let count = |holds: Tensor| holds.f_sum_dim_intlist(1, true, Kind::Int64);
    let passed = count(reached.f_le_tensor(&uniforms.f_mul(&length(&reached)?)?)?)?;
    // Rounding may leave a tiny rest of the interval uncovered. It belongs to the last token.
    let last = count(weights.f_gt(0.0)?)?.f_sub_scalar(1)?.f_clamp_min(0)?;
    line.f_gather(1, &passed.f_minimum(&last)?, false)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::sampling::{Draws, apply_repetition_penalty, draw, exclude};
    use super::*;

    #[test]
    fn every_option_draws_the_tokens_of_the_host() {
        let (rows, vocab, mut draws) = (40, 300, Draws::new(1));
        // Few different values, so that the order of equal ones matters.
        let mut all =
            Vec::from_iter((0..rows * vocab).map(|_| (draws.next_uniform() * 24.0).floor() as f32 / 2.0 - 8.0));
        (all[5], all[vocab + 9]) = (f32::NAN, f32::INFINITY);
        all[2 * vocab..3 * vocab].fill(f32::NEG_INFINITY);
        let texts = Vec::from_iter((0..rows as u32).map(|row| Vec::from_iter((0..150).map(|i| (i * i + row) % 300))));
        let (texts, excluded) = (Vec::from_iter(texts.iter().map(Vec::as_slice)), [7, 8, 250, 9999]);
        let uniforms = Vec::from_iter((0..rows).map(|_| draws.next_uniform()));
        for (temperature, top_k, top_p, repetition_penalty) in [
            (0.0, 50, 1.0, 1.0),
            (0.0, 0, 1.0, 1.3),
            (0.8, 50, 1.0, 1.0),
            (1.0, 0, 1.0, 1.0),
            (1.5, 0, 0.63, 1.2),
            (0.7, 5, 0.5, 1.0),
            (1e-9, usize::MAX, 1.0, 4.0),
        ] {
            let options = GenerateOptions {
                temperature,
                top_k,
                top_p,
                repetition_penalty,
                ..GenerateOptions::default()
            };
            let on_host = all
                .chunks(vocab)
                .zip(&texts)
                .zip(&uniforms)
                .map(|((scores, text), uniform)| {
                    let scores = &mut scores.to_vec();
                    exclude(scores, &excluded);
                    apply_repetition_penalty(scores, text, repetition_penalty);
                    draw(scores, &options, *uniform).ok()
                });
            let logits = Tensor::from_slice(&all).view([rows as i64, -1]);
            let found = draw_all(&logits, &texts, &excluded, &options, &uniforms).unwrap();
            assert_eq!(found, Vec::from_iter(on_host), "{options:?}");
            assert_eq!(found.iter().flatten().count(), rows - 3);
        }
    }
}
