//! Generates text: computes the logits of the next token (`scores` in the code), draws a token, repeats.
//!
//! With a cache of keys and values, the model reads only the newest token at each step. Several prompts share each pass
//! over the weights, and the tokens with which they all begin, such as a system message, are read once.
//!
//! **Beyond the context.** Of a prompt that is longer than `max_seq_len`, the model reads the end. When the cache is full,
//! it drops the older half, and the keys of the rest are rotated to their new positions, as in llama.cpp. The first few
//! tokens stay, because models put their spare attention there (attention sinks, arXiv 2309.17453). Learned positions
//! and a graph's keys cannot be rotated, so such a model reads the newer half again.
//!
//! **On a GPU**, tokens are drawn on the device. A model from [`Model::in_bf16`] computes in bf16, and any other in fp32.
//!
//! The random numbers for the draws come from BLAKE3 over the seed. The same seed gives the same text on one machine
//! with the same number of threads, and anyone can repeat the draws: [`SamplingCheck`] tells whether a text can come
//! from given logits and a given seed.
//!
//! [`prefill`] reads a whole text in one pass, to check it. This costs far less than one pass per token and gives the
//! same numbers within rounding.

use std::ops::Range;

use tch::{Kind, Tensor};

use crate::backend;
use crate::config::Precision;
use crate::decoder::Generation;
use crate::eval::{EvalError, check_text};
use crate::model::{Batch, Model, ModelError, Pass, or_panic};
use crate::transfer::host_vec;

mod on_gpu;
mod options;
mod sampling;
mod verify;

pub use options::{GenerateError, GenerateOptions, check_options};
use sampling::{Draws, apply_repetition_penalty, draw, exclude};
pub use verify::SamplingCheck;

/// The most prompts that share a pass.
pub const PROMPTS_AT_ONCE: usize = 32;
/// The most bytes of their caches, unless a single prompt needs more.
const CACHE_BYTES: usize = 1 << 30;
/// Fewer shared tokens are not worth a pass of their own.
const FEWEST_SHARED: usize = 4;
/// The first tokens of a text that stay in a full cache.
const SINKS: usize = 4;

/// A text to continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prompt {
    pub tokens: Vec<u32>,
    /// The seed of this prompt's random numbers, in the place of [`GenerateOptions::seed`].
    pub seed: u64,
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
    model.load_flat(params)?;
    let prompts = [Prompt {
        tokens: prompt.to_vec(),
        seed: options.seed,
    }];
    Ok(generate_all(model, &prompts, options, &mut |_, token| on_token(token))?.concat())
}

/// Continues all `prompts` with the model's current parameters. Calls `on_token` with the index of a prompt and its new
/// token; the result says whether that prompt goes on. Returns the new tokens of each prompt.
///
/// The other prompts change an answer only by rounding, and on a CPU not at all.
pub fn generate_all(
    model: &Model,
    prompts: &[Prompt],
    options: &GenerateOptions,
    on_token: &mut dyn FnMut(usize, u32) -> bool,
) -> Result<Vec<Vec<u32>>, GenerateError> {
    for prompt in prompts {
        check_prompt(model, &prompt.tokens)?;
    }
    check_options(options)?;
    let together = model.decoder().map(|config| {
        let bytes = slots(model, prompts, options) * config.layers * 2 * config.kv_dim() * size_of::<f32>();
        (CACHE_BYTES / bytes.max(1)).clamp(1, PROMPTS_AT_ONCE)
    });
    let mut answers = Vec::new();
    // A graph caches only one text.
    for group in prompts.chunks(together.unwrap_or(1)) {
        let first = answers.len();
        let mut on_token = |index, token| on_token(first + index, token);
        answers.extend(generate_together(
            model,
            group,
            options,
            Precision::Fp32,
            &mut on_token,
            None,
        )?);
    }
    Ok(answers)
}

/// Continues `prompt` like [`generate`], in any precision. Also passes the hidden states after the last norm,
/// `[positions, dim]`, to `on_hidden`: first of the whole prompt, then of each new token except the last, which the
/// model never reads. That holds while the text fits into `max_seq_len`. A graph shows no hidden states.
pub fn generate_watched(
    model: &mut Model,
    params: &[f32],
    prompt: &[u32],
    options: &GenerateOptions,
    precision: Precision,
    on_token: &mut dyn FnMut(u32) -> bool,
    on_hidden: &mut dyn FnMut(&[f32]),
) -> Result<Vec<u32>, GenerateError> {
    check_prompt(model, prompt)?;
    check_options(options)?;
    model.load_flat(params)?;
    let prompts = [Prompt {
        tokens: prompt.to_vec(),
        seed: options.seed,
    }];
    let watcher = model.outline().is_none().then_some(on_hidden);
    Ok(generate_together(
        model,
        &prompts,
        options,
        precision,
        &mut |_, token| on_token(token),
        watcher,
    )?
    .concat())
}

/// Takes the hidden states of all tokens of a pass.
type Watcher<'a, 'b> = &'a mut (dyn FnMut(&[f32]) + 'b);

/// Continues checked prompts, with one pass for the next token of all.
fn generate_together(
    model: &Model,
    prompts: &[Prompt],
    options: &GenerateOptions,
    precision: Precision,
    on_token: &mut dyn FnMut(usize, u32) -> bool,
    mut watcher: Option<Watcher<'_, '_>>,
) -> Result<Vec<Vec<u32>>, GenerateError> {
    let mut pass = pass_for(model, precision, watcher.is_some())?;
    pass.allocate_cache(prompts.len(), slots(model, prompts, options));
    let mut texts = Vec::from_iter(prompts.iter().map(|prompt| Text::new(model, prompt)));
    read_shared_start(&mut *pass, &mut texts)?;
    let mut going_on = Vec::from_iter(0..texts.len());
    for _ in 0..options.max_tokens {
        let hidden = read_unread(model, &mut *pass, &mut texts, &going_on, watcher.as_deref_mut())?;
        let uniforms = Vec::from_iter(going_on.iter().map(|index| texts[*index].draws.next_uniform()));
        let so_far = Vec::from_iter(going_on.iter().map(|index| &texts[*index].tokens[..]));
        let tokens = next_tokens(model, &*pass, &hidden, &so_far, options, &uniforms)?;
        for (index, token) in std::mem::take(&mut going_on).into_iter().zip(tokens) {
            let token = token.ok_or(GenerateError::NonFinite)?;
            texts[index].add_token(token);
            if on_token(index, token) {
                going_on.push(index);
            }
        }
        if going_on.is_empty() {
            break;
        }
    }
    let answers = texts.iter_mut().zip(prompts);
    Ok(Vec::from_iter(
        answers.map(|(text, prompt)| text.tokens.split_off(prompt.tokens.len())),
    ))
}

/// Returns the pass that generates. A watcher gets the states of the pass that checks them later.
fn pass_for(model: &Model, precision: Precision, is_watched: bool) -> Result<Box<dyn Pass + '_>, ModelError> {
    if is_watched || !model.is_in_bf16() {
        return Ok(model.inference(precision)?);
    }
    Ok(Box::new(Generation::new(
        model,
        backend::for_decoder(model, Kind::BFloat16)?,
    )?))
}

/// Draws the token after each row of `hidden`, with that row's text and random number. Logits that are not finite give `None`.
fn next_tokens(
    model: &Model,
    pass: &dyn Pass,
    hidden: &Tensor,
    texts: &[&[u32]],
    options: &GenerateOptions,
    uniforms: &[f64],
) -> Result<Vec<Option<u32>>, ModelError> {
    if let Some(logits) = pass.logits_on_gpu(hidden)? {
        return Ok(on_gpu::draw_all(&logits, texts, model.excluded(), options, uniforms)?);
    }
    let mut logits = pass.logits(hidden)?;
    let rows = logits.chunks_mut(model.vocab_size()).zip(texts).zip(uniforms);
    Ok(Vec::from_iter(rows.map(|((scores, text), uniform)| {
        exclude(scores, model.excluded());
        apply_repetition_penalty(scores, text, options.repetition_penalty);
        draw(scores, options, *uniform).ok()
    })))
}

/// Reads the tokens with which several texts all begin, and gives each text their keys and values.
fn read_shared_start(pass: &mut dyn Pass, texts: &mut [Text]) -> Result<(), ModelError> {
    let [first, others @ ..] = &*texts else { return Ok(()) };
    // Each text must read its last token itself, which gives its logits.
    let shared_with = |other: &Text| {
        let pairs = first.unread_tokens().iter().zip(other.unread_tokens());
        let most = first.unread.min(other.unread) - 1;
        pairs.take(most).take_while(|(one, other)| one == other).count()
    };
    let Some(len) = others.iter().map(shared_with).min().filter(|len| *len >= FEWEST_SHARED) else {
        return Ok(());
    };
    let mut batch = Batch::of_text(&first.unread_tokens()[..len]);
    batch.wanted = vec![len - 1];
    let _hidden = pass.read(&batch)?;
    pass.share_start(texts.len(), len)?;
    for text in texts {
        (text.cached, text.unread) = (len, text.unread - len);
    }
    Ok(())
}

/// Reads the unread tokens of the texts that are `going_on`. Returns the last hidden state of each, `[going_on, dim]`.
fn read_unread(
    model: &Model,
    pass: &mut dyn Pass,
    texts: &mut [Text],
    going_on: &[usize],
    watcher: Option<Watcher<'_, '_>>,
) -> Result<Tensor, ModelError> {
    let mut batch = Batch::default();
    for &index in going_on {
        let text = &mut texts[index];
        text.make_room(model, pass, index)?;
        let rows = batch.push(index, text.cached, 0..0, text.unread_tokens());
        batch.wanted.push(rows.end - 1);
        (text.cached, text.unread) = (text.cached + text.unread, 0);
    }
    let Some(watcher) = watcher else {
        return Ok(pass.read(&batch)?);
    };
    let last_rows = going_on.len() as i64;
    batch.wanted.extend(0..batch.len());
    let hidden = pass.read(&batch)?;
    watcher(&host_vec(&hidden.narrow(0, last_rows, batch.len() as i64)));
    Ok(hidden.narrow(0, 0, last_rows))
}

/// Returns the slots of the cache that each prompt gets.
fn slots(model: &Model, prompts: &[Prompt], options: &GenerateOptions) -> usize {
    let longest = prompts.iter().map(|prompt| prompt.tokens.len()).max().unwrap_or(0);
    longest.saturating_add(options.max_tokens).min(model.context())
}

/// A prompt with the tokens that were added so far.
struct Text {
    tokens: Vec<u32>,
    draws: Draws,
    /// The number of filled slots in the text's cache.
    cached: usize,
    /// The number of the last tokens that the next pass must read.
    unread: usize,
}

impl Text {
    fn new(model: &Model, prompt: &Prompt) -> Self {
        Self {
            tokens: prompt.tokens.clone(),
            draws: Draws::new(prompt.seed),
            cached: 0,
            unread: prompt.tokens.len().min(model.context()),
        }
    }

    fn unread_tokens(&self) -> &[u32] {
        &self.tokens[self.tokens.len() - self.unread..]
    }

    /// Frees slots if the cache is full, as the module's documentation describes.
    fn make_room(&mut self, model: &Model, pass: &mut dyn Pass, index: usize) -> Result<(), ModelError> {
        let context = model.context();
        if self.cached < context {
            return Ok(());
        }
        if !model.decoder().is_ok_and(|config| config.family.has_rope()) {
            (self.cached, self.unread) = (0, context / 2 + 1);
            return Ok(());
        }
        let sinks = SINKS.min(context / 4);
        let dropped = sinks..sinks + (context - sinks) / 2;
        self.cached -= dropped.len();
        Ok(pass.shift(index, dropped, context)?)
    }

    fn add_token(&mut self, token: u32) {
        self.tokens.push(token);
        self.unread += 1;
    }
}

/// Checks that the model can continue a prompt.
pub fn check_prompt(model: &Model, prompt: &[u32]) -> Result<(), GenerateError> {
    let vocab_size = model.vocab_size();
    if prompt.is_empty() {
        return Err(GenerateError::EmptyPrompt);
    }
    if let Some(&found) = prompt.iter().find(|&&token| token as usize >= vocab_size) {
        return Err(GenerateError::Token { found, vocab_size });
    }
    Ok(())
}

/// The hidden states of a text after the last norm, from one pass.
pub struct Prefill<'a> {
    model: &'a Model,
    pass: Box<dyn Pass + 'a>,
    /// Hidden states after the last norm, `[tokens, dim]`. For a graph, these are its logits.
    hidden: Tensor,
}

/// Reads up to `max_seq_len` tokens in one pass, with the model's current parameters. `copies` of the text are read
/// side by side, as a server with several users does; the result is that of the first.
pub fn prefill<'a>(
    model: &'a Model,
    tokens: &[u32],
    precision: Precision,
    copies: usize,
) -> Result<Prefill<'a>, EvalError> {
    check_text(model, tokens)?;
    let mut batch = Batch::of_text(tokens);
    for copy in 1..copies {
        batch.push(copy, 0, 0..0, tokens);
    }
    let mut pass = model.inference(precision).map_err(ModelError::from)?;
    let hidden = pass.read(&batch).map_err(ModelError::from)?;
    Ok(Prefill { model, pass, hidden })
}

impl Prefill<'_> {
    /// Returns the hidden states after the last norm, `[tokens * dim]`.
    pub fn hidden(&self) -> Vec<f32> {
        host_vec(&self.hidden.contiguous())
    }

    /// Returns the logits of the next token after each of `positions`, `vocab` floats each.
    pub fn scores(&self, positions: Range<usize>) -> Vec<Vec<f32>> {
        let x = self.hidden.narrow(0, positions.start as i64, positions.len() as i64); // [positions, dim]
        let scores = or_panic(self.pass.logits(&x));
        let mut rows = Vec::from_iter(scores.chunks(self.model.vocab_size()).map(<[f32]>::to_vec));
        rows.iter_mut().for_each(|row| exclude(row, self.model.excluded()));
        rows
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::{Family, ModelConfig};
    use crate::model::{init_flat, token_tensor};
    use tch::Device;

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

    /// Returns a model with one block and a context of 12 tokens. Its keys and values do not depend on earlier tokens.
    fn shallow(family: Family) -> Model {
        let config = ModelConfig {
            family,
            layers: 1,
            kv_heads: 2,
            max_seq_len: 12,
            ..small().0.config().clone()
        };
        let mut model = Model::new(&config, Device::Cpu).unwrap();
        let params = Vec::from_iter(init_flat(&config, 3).iter().map(|value| value * 9.0));
        model.load_flat(&params).unwrap();
        model
    }

    #[test]
    fn each_prompt_of_a_batch_gets_the_answer_that_it_gets_alone() {
        let prompts = Vec::from_iter((0..PROMPTS_AT_ONCE as u32 + 3).map(|i| Prompt {
            tokens: (i..=i + i % 15).collect(),
            seed: u64::from(i % 3),
        }));
        // These begin with the whole of the shortest one, and the longest fills the context.
        let alike = [&[][..], &[1], &[2, 3], &[4; 6]].map(|rest| Prompt {
            tokens: [&[9, 8, 7, 6, 5, 4], rest].concat(),
            seed: 0,
        });
        let options = GenerateOptions {
            max_tokens: 20,
            ..GenerateOptions::default()
        };
        for model in [Family::Llama, Family::Gpt2].map(shallow) {
            let answers = |prompts| generate_all(&model, prompts, &options, &mut |_, token| token % 16 > 0).unwrap();
            let together = answers(&prompts);
            assert_eq!(together, Vec::from_iter(prompts.chunks(1).flat_map(answers)));
            assert!(together.iter().any(|answer| answer.len() != together[0].len()));
            assert_eq!(answers(&alike), Vec::from_iter(alike.chunks(1).flat_map(answers)));
        }
    }

    #[test]
    fn a_full_cache_drops_its_older_half() {
        for (family, dropped) in [(Family::Llama, 3..7), (Family::Gpt2, 0..6)] {
            let model = shallow(family);
            let options = GenerateOptions {
                max_tokens: 30,
                temperature: 20.0,
                ..GenerateOptions::default()
            };
            let prompts = [Prompt {
                tokens: (0..20).collect(),
                seed: options.seed,
            }];
            let answers = generate_all(&model, &prompts, &options, &mut |_, _| true).unwrap();
            let mut window = prompts[0].tokens[8..].to_vec();
            let mut check = SamplingCheck::new(&window, &options).unwrap();
            for &token in &answers[0] {
                let read = prefill(&model, &window, Precision::Fp32, 1).unwrap();
                let scores = read.scores(window.len() - 1..window.len()).concat();
                assert!(check.check_next(scores, token).unwrap() < 1e-3, "{family:?}");
                if window.len() == 12 {
                    window.drain(dropped.clone());
                }
                window.push(token);
            }
        }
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
