//! Generates text: computes the logits of the next token (`scores` in the code), draws a token, repeats.
//!
//! With a cache of keys and values, the model reads only the newest token at each step. Once the text is longer than
//! `max_seq_len`, the model reads its last `max_seq_len` tokens. Their positions change with each new token, so they
//! are all read again.
//!
//! The random numbers for the draws come from BLAKE3 over the seed. The same seed gives the same text on one machine
//! with the same number of threads, and anyone can repeat the draws: [`SamplingCheck`] tells whether a text can come
//! from given logits and a given seed.
//!
//! [`prefill`] reads a whole text in one pass, to check it. This costs far less than one pass per token and gives the
//! same numbers within rounding.

use std::ops::Range;

use tch::Tensor;

use crate::config::Precision;
use crate::cpu::host_vec;
use crate::eval::{EvalError, check_text};
use crate::model::{KvCache, Model, ModelError, OutputHead, scores, token_tensor};

mod verify;

pub use verify::SamplingCheck;

/// How tokens are drawn.
#[derive(Debug, Clone, PartialEq)]
pub struct GenerateOptions {
    /// Number of tokens to generate.
    pub max_tokens: usize,
    /// Number by which the logits are divided before a token is drawn. 0 always takes the likeliest token.
    pub temperature: f64,
    /// Number of likeliest tokens among which the next one is drawn; 0 for all.
    pub top_k: usize,
    /// The next token is drawn among the likeliest ones that together reach this probability (nucleus sampling, arXiv
    /// 1904.09751); 1 for all.
    pub top_p: f64,
    /// Makes tokens less likely that the text already contains: divides their logits by this number if they are
    /// positive, and multiplies them by it if they are negative (CTRL, arXiv 1909.05858, section 4.1); 1 for no change.
    pub repetition_penalty: f64,
    pub seed: u64,
}

impl Default for GenerateOptions {
    fn default() -> Self {
        Self {
            max_tokens: 200,
            temperature: 0.8,
            top_k: 50,
            top_p: 1.0,
            repetition_penalty: 1.0,
            seed: 0,
        }
    }
}

/// Why no text was generated.
#[derive(Debug, thiserror::Error)]
pub enum GenerateError {
    #[error(transparent)]
    Model(#[from] ModelError),
    #[error("the prompt is empty; give at least one token")]
    EmptyPrompt,
    #[error("the prompt has token {found} in a vocabulary of {vocab_size}")]
    Token { found: u32, vocab_size: usize },
    #[error("{option} is {found}, but must be {bound}")]
    Option {
        option: &'static str,
        found: f64,
        bound: &'static str,
    },
    #[error("the model's scores are not finite; its parameters are broken")]
    NonFinite,
}

/// Continues `prompt` under the parameters `params`. Calls `on_token` with each new token; its result says whether to
/// go on. Returns all new tokens.
pub fn generate(
    model: &mut Model,
    params: &[f32],
    prompt: &[u32],
    options: &GenerateOptions,
    on_token: &mut dyn FnMut(u32) -> bool,
) -> Result<Vec<u32>, GenerateError> {
    generate_watched(model, params, prompt, options, Precision::Fp32, on_token, &mut |_| ())
}

/// Continues `prompt` like [`generate`], in any precision. Also passes the hidden states after the last norm,
/// `[positions, dim]`, to `on_hidden`: first of the whole prompt, then of each new token except the last, which the
/// model never reads. Once the text is longer than `max_seq_len`, `on_hidden` gets the states of the last `max_seq_len`
/// tokens each time. A graph shows no hidden states.
pub fn generate_watched(
    model: &mut Model,
    params: &[f32],
    prompt: &[u32],
    options: &GenerateOptions,
    precision: Precision,
    on_token: &mut dyn FnMut(u32) -> bool,
    on_hidden: &mut dyn FnMut(&[f32]),
) -> Result<Vec<u32>, GenerateError> {
    check(model, prompt, options)?;
    model.load_flat(params)?;
    let mut draws = Draws::new(options.seed);
    let (mut tokens, mut cache) = (prompt.to_vec(), KvCache::default());
    for _ in 0..options.max_tokens {
        let uniform = draws.next_uniform();
        let mut scores = next_scores(model, &tokens, &mut cache, precision, on_hidden)?;
        apply_repetition_penalty(&mut scores, &tokens, options.repetition_penalty);
        let token = draw(&scores, options, uniform)?;
        tokens.push(token);
        if !on_token(token) {
            break;
        }
    }
    Ok(tokens.split_off(prompt.len()))
}

/// The random numbers that decide which tokens are drawn: one per token, determined by the seed.
struct Draws(blake3::OutputReader);

impl Draws {
    fn new(seed: u64) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"murmur/generate/1\0").update(&seed.to_le_bytes());
        Self(hasher.finalize_xof())
    }

    /// Returns the next number in `[0, 1)`.
    fn next_uniform(&mut self) -> f64 {
        let mut eight = [0; 8];
        self.0.fill(&mut eight);
        (u64::from_le_bytes(eight) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

fn check(model: &Model, prompt: &[u32], options: &GenerateOptions) -> Result<(), GenerateError> {
    let vocab_size = model.config().vocab_size;
    if prompt.is_empty() {
        return Err(GenerateError::EmptyPrompt);
    }
    if let Some(&found) = prompt.iter().find(|&&token| token as usize >= vocab_size) {
        return Err(GenerateError::Token { found, vocab_size });
    }
    check_options(options)
}

/// Checks that all options are in range.
pub fn check_options(options: &GenerateOptions) -> Result<(), GenerateError> {
    if !(0.0..=100.0).contains(&options.temperature) {
        return Err(GenerateError::Option {
            option: "temperature",
            found: options.temperature,
            bound: "0 to 100",
        });
    }
    if !(options.top_p > 0.0 && options.top_p <= 1.0) {
        return Err(GenerateError::Option {
            option: "top_p",
            found: options.top_p,
            bound: "above 0, at most 1",
        });
    }
    if !(1.0..=100.0).contains(&options.repetition_penalty) {
        return Err(GenerateError::Option {
            option: "repetition_penalty",
            found: options.repetition_penalty,
            bound: "1 to 100",
        });
    }
    Ok(())
}

/// Sets the logits of `tokens` to minus infinity, so that they are never drawn.
fn exclude(scores: &mut [f32], tokens: &[u32]) {
    for &token in tokens {
        if let Some(score) = scores.get_mut(token as usize) {
            *score = f32::NEG_INFINITY;
        }
    }
}

/// Lowers the logit of each token that the text already contains: once, however often the token occurs.
fn apply_repetition_penalty(scores: &mut [f32], tokens: &[u32], penalty: f64) {
    if penalty == 1.0 {
        return;
    }
    let penalty = penalty as f32;
    let mut seen = vec![false; scores.len()];
    for &token in tokens {
        let place = token as usize;
        if let Some(score) = scores
            .get_mut(place)
            .filter(|_| !std::mem::replace(&mut seen[place], true))
        {
            *score = if *score > 0.0 {
                *score / penalty
            } else {
                *score * penalty
            };
        }
    }
}

/// Returns the logits of the token after `tokens`. The model reads at most the last `max_seq_len` tokens; `cache` holds
/// keys and values of the tokens that earlier calls read.
fn next_scores(
    model: &Model,
    tokens: &[u32],
    cache: &mut KvCache,
    precision: Precision,
    on_hidden: &mut dyn FnMut(&[f32]),
) -> Result<Vec<f32>, ModelError> {
    let first = tokens.len().saturating_sub(model.config().max_seq_len);
    if model.outline().is_some() {
        let mut scores = host_vec(&model.graph_logits(&tokens[first..], tokens.len() - first - 1, precision)?);
        exclude(&mut scores, model.excluded());
        return Ok(scores);
    }
    if first > 0 {
        *cache = KvCache::default();
    }
    let news = tokens[first + cache.positions()..].to_vec();
    let columns = news.len();
    let input: Tensor = token_tensor(&[news], columns, model.device()); // [1, columns]
    let (scores, hidden) = tch::no_grad(|| model.next_scores(&input, cache, precision.kind()));
    on_hidden(&host_vec(&hidden.contiguous()));
    let mut scores = host_vec(&scores);
    exclude(&mut scores, model.excluded());
    Ok(scores)
}

/// Draws a token. `scores` holds the logits of all tokens; `uniform` is the random number in `[0, 1)` that decides.
fn draw(scores: &[f32], options: &GenerateOptions, uniform: f64) -> Result<u32, GenerateError> {
    // Tokens with a logit of minus infinity are excluded.
    let mut order: Vec<usize> = (0..scores.len()).filter(|&i| scores[i] != f32::NEG_INFINITY).collect();
    if order.is_empty() || order.iter().any(|&i| !scores[i].is_finite()) {
        return Err(GenerateError::NonFinite);
    }
    // The sort is stable, so tokens with equal logits stay in the order of their ids.
    order.sort_by(|&a, &b| scores[b].total_cmp(&scores[a]));
    if options.temperature == 0.0 {
        return Ok(order[0] as u32);
    }
    if options.top_k > 0 {
        order.truncate(options.top_k);
    }
    let best = f64::from(scores[order[0]]);
    let weights: Vec<f64> = order
        .iter()
        .map(|&i| ((f64::from(scores[i]) - best) / options.temperature).exp())
        .collect();
    let nucleus = weights.iter().sum::<f64>() * options.top_p;
    let mut reached = 0.0;
    let kept = weights.iter().take_while(|&&weight| {
        let within = reached < nucleus;
        reached += weight;
        within
    });
    let kept = kept.count().max(1);
    let mut left = uniform * weights[..kept].iter().sum::<f64>();
    let drawn = weights[..kept].iter().position(|weight| {
        left -= weight;
        left < 0.0
    });
    // Rounding may leave a tiny rest of the interval uncovered. It belongs to the last token.
    Ok(order[drawn.unwrap_or(kept - 1)] as u32)
}

/// The hidden states of a text after the last norm, from one pass.
pub struct Prefill {
    /// Hidden states after the last norm, `[tokens, dim]`.
    hidden: Tensor,
    /// The output head, `[vocab, dim]`. A graph has none, and `hidden` holds its logits.
    head: Option<OutputHead>,
    /// Tokens that the model never writes.
    excluded: Vec<u32>,
}

/// Reads up to `max_seq_len` tokens in one pass, with the model's current parameters. `copies` of the text are read
/// side by side, as a server with several users does; the result is that of the first.
pub fn prefill(model: &Model, tokens: &[u32], precision: Precision, copies: usize) -> Result<Prefill, EvalError> {
    check_text(model, tokens)?;
    let batch = vec![tokens.to_vec(); copies.max(1)];
    let input = token_tensor(&batch, tokens.len(), model.device()); // [copies, tokens]
    let (hidden, head) = tch::no_grad(|| model.final_hidden(&input, precision))?;
    Ok(Prefill {
        hidden: hidden.narrow(0, 0, tokens.len() as i64),
        head,
        excluded: model.excluded().to_vec(),
    })
}

impl Prefill {
    /// Returns the hidden states after the last norm, `[tokens * dim]`.
    pub fn hidden(&self) -> Vec<f32> {
        host_vec(&self.hidden.contiguous())
    }

    /// Returns the logits of the next token after each of `positions`, `vocab` floats each.
    pub fn scores(&self, positions: Range<usize>) -> Vec<Vec<f32>> {
        let x = self.hidden.narrow(0, positions.start as i64, positions.len() as i64); // [positions, dim]
        let scores = tch::no_grad(|| scores(&x, self.head.as_ref())).contiguous(); // [positions, vocab]
        let vocab = scores.size()[1] as usize;
        let mut rows: Vec<Vec<f32>> = host_vec(&scores).chunks(vocab).map(<[f32]>::to_vec).collect();
        rows.iter_mut().for_each(|row| exclude(row, &self.excluded));
        rows
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::ModelConfig;
    use crate::model::init_flat;
    use tch::Device;

    const SCORES: [f32; 4] = [0.0, 2.0, 1.0, -1.0];

    fn shares(options: &GenerateOptions) -> Vec<f64> {
        let mut counts = vec![0.0; SCORES.len()];
        for i in 0..10_000 {
            counts[draw(&SCORES, options, f64::from(i) / 10_000.0).unwrap() as usize] += 1e-4;
        }
        counts
    }

    #[test]
    fn tokens_are_drawn_by_their_probability() {
        let options = GenerateOptions {
            temperature: 1.0,
            top_k: 0,
            ..GenerateOptions::default()
        };
        let total: f64 = SCORES.iter().map(|&score| f64::from(score).exp()).sum();
        for (share, score) in shares(&options).iter().zip(SCORES) {
            assert!((share - f64::from(score).exp() / total).abs() < 2e-4);
        }
    }

    #[test]
    fn top_k_and_top_p_cut_the_tail_and_no_temperature_takes_the_best() {
        let all = GenerateOptions {
            temperature: 1.0,
            top_k: 0,
            ..GenerateOptions::default()
        };
        let kept = |options: GenerateOptions| shares(&options).iter().filter(|&&share| share > 0.0).count();
        assert_eq!(
            kept(GenerateOptions {
                top_k: 2,
                ..all.clone()
            }),
            2
        );
        // The likeliest token has probability 0.64 and the next 0.24, so 0.7 needs both.
        assert_eq!(
            kept(GenerateOptions {
                top_p: 0.7,
                ..all.clone()
            }),
            2
        );
        assert_eq!(
            kept(GenerateOptions {
                top_p: 1e-9,
                ..all.clone()
            }),
            1
        );
        assert_eq!(
            shares(&GenerateOptions {
                temperature: 0.0,
                ..all
            })[1]
                .round(),
            1.0
        );
    }

    #[test]
    fn what_was_said_is_less_likely_once_and_not_once_for_each_time() {
        let mut scores = SCORES;
        apply_repetition_penalty(&mut scores, &[1, 3, 1, 1], 2.0);
        assert_eq!(scores, [0.0, 1.0, 1.0, -2.0]);
        apply_repetition_penalty(&mut scores, &[0, 1, 2, 3], 1.0);
        assert_eq!(scores, [0.0, 1.0, 1.0, -2.0]);
    }

    #[test]
    fn broken_scores_are_refused() {
        let scores = [0.0, f32::NAN];
        assert!(matches!(
            draw(&scores, &GenerateOptions::default(), 0.5),
            Err(GenerateError::NonFinite)
        ));
    }

    fn small() -> (Model, Vec<f32>) {
        let config = ModelConfig {
            dim: 16,
            layers: 2,
            heads: 2,
            kv_heads: 1,
            ffn: 24,
            ..ModelConfig::demo()
        };
        let params = init_flat(&config, 3).iter().map(|value| value * 5.0).collect();
        (Model::new(&config, Device::Cpu).unwrap(), params)
    }

    #[test]
    fn excluded_tokens_are_never_drawn_and_no_check_accepts_them() {
        let (mut model, params) = small();
        model.exclude((100..256).collect());
        let options = GenerateOptions {
            max_tokens: 40,
            temperature: 5.0,
            top_k: 0,
            ..GenerateOptions::default()
        };
        let drawn = generate(&mut model, &params, &[1, 2], &options, &mut |_| true).unwrap();
        assert!(drawn.iter().all(|&token| token < 100), "{drawn:?}");
        let text = [vec![1, 2], drawn.clone()].concat();
        let scores = prefill(&model, &text, Precision::Fp32, 1).unwrap().scores(1..41);
        let mut check = SamplingCheck::new(&[1, 2], &options).unwrap();
        for (scores, &token) in scores.iter().zip(&drawn) {
            assert!(check.check_next(scores.clone(), token).unwrap() < 1e-3);
        }
        assert_eq!(check.check_next(scores[0].clone(), 200).unwrap(), f64::INFINITY);
    }

    #[test]
    fn one_pass_gives_what_token_by_token_gives() {
        let (mut model, params) = small();
        let options = GenerateOptions {
            max_tokens: 20,
            ..GenerateOptions::default()
        };
        let mut shown = Vec::new();
        let added = generate_watched(
            &mut model,
            &params,
            &[1, 2, 3],
            &options,
            Precision::Fp32,
            &mut |_| true,
            &mut |hidden| shown.extend_from_slice(hidden),
        );
        let tokens = [vec![1, 2, 3], added.unwrap()].concat();
        let tokens = &tokens[..tokens.len() - 1];
        let near = |a: &[f32], b: &[f32]| a.len() == b.len() && a.iter().zip(b).all(|(a, b)| (a - b).abs() < 1e-4);
        for copies in [1, 3] {
            let read_at_once = prefill(&model, tokens, Precision::Fp32, copies).unwrap();
            assert!(near(&read_at_once.hidden(), &shown));
            assert_eq!(shown.len(), tokens.len() * 16);
            let scores = read_at_once.scores(4..7);
            let input = token_tensor(&[tokens.to_vec()], tokens.len(), Device::Cpu);
            let expected = host_vec(&tch::no_grad(|| model.logits(&input)).contiguous()); // [1, tokens, vocab]
            assert!(scores.iter().zip(expected.chunks(256).skip(4)).all(|(a, b)| near(a, b)));
        }
        assert!(prefill(&model, &[], Precision::Fp32, 1).is_err());
        assert!(prefill(&model, &[256], Precision::Fp32, 1).is_err());
        assert!(prefill(&model, &[0; 257], Precision::Fp32, 1).is_err());
    }
}
