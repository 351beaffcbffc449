//! The text that a member fetches in a round.

use anyhow::Result;
use datasets::manifest::token_bytes;
use datasets::order::MIXED_BLOCKS;

use crate::run_file::{PlannedText, RunPlan, share_of};

/// The bytes of a Parquet file for each token of English, and for each byte of it, as in fineweb-edu.
const FILE_BYTES: (f64, f64) = (2.85, 0.6);
/// The size of the text in one of its row groups.
const USUAL_SPAN: f64 = 2_850_000.0;

pub fn file_bytes_per_token(plan: &RunPlan) -> f64 {
    if plan.tokenizer.size() > 256 {
        FILE_BYTES.0
    } else {
        FILE_BYTES.1
    }
}

/// Returns the mean bytes of text that one of so many `members` fetches in a round in which it trains on `tokens`, and
/// repeats `audits` rounds of others.
///
/// # Errors
/// The run's settings are not valid (exit code 2).
pub fn round_bytes(plan: &RunPlan, tokens: u64, members: usize, audits: f64) -> Result<u64> {
    let width = token_bytes(plan.tokenizer.size(), false) as u64;
    if !plan.texts().any(|text| text.streams) {
        return Ok(tokens * width);
    }
    let seq_len = plan.training.seq_len as u64;
    let block_tokens = (plan.prepare_options().block_bytes / width) as f64;
    let usual_block = block_tokens * file_bytes_per_token(plan) + USUAL_SPAN;
    let bytes_of = |text: &PlannedText<'_>, tokens: f64| {
        if !text.streams {
            return tokens * width as f64;
        }
        // Blocks take turns, so a member fetches whole groups of them, but never more than all members train on.
        let own = tokens / block_tokens;
        let touched = (own + MIXED_BLOCKS as f64).min(tokens / seq_len as f64);
        let blocks = (touched * (1.0 + audits)).min(own * members as f64);
        blocks * text.block_download.map_or(usual_block, |bytes| bytes.0 as f64)
    };
    let mix = plan.drafted_mix()?;
    let all = plan.tokens_to_come().map_or(u64::MAX, |tokens| tokens / seq_len).max(1);
    let mut end = all;
    let mut mean = 0.0;
    for (from, weights) in Vec::from_iter(mix.stages()).into_iter().rev() {
        let start = mix.start_of(from).min(end);
        let bytes: f64 = plan
            .texts()
            .map(|text| bytes_of(&text, tokens as f64 * share_of(weights, text.name)))
            .sum();
        mean += bytes * (end - start) as f64 / all as f64;
        end = start;
    }
    Ok(mean as u64)
}
