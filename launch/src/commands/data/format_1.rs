//! `murmur data` for prepared text of format 1, and its conversion for a new run. The folder itself is only read.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use coordinatorless::released::protocol_8::Settings;
use coordinatorless::released::protocol_8::text::Text;
use datasets::{FromTokens, Manifest, Part, PrepareOptions};
use observer::output::{Bytes, count, print_json, thousands, usage};
use serde_json::json;

/// The numbers of a batch's sequences, and their tokens if the user has asked for them.
pub type Batch = (Vec<u64>, Option<Vec<Vec<u32>>>);

pub fn inspect(dir: &Path, text: &Text, json: bool) -> Result<()> {
    let (manifest, shards) = (&text.manifest, text.manifest.shards.len());
    if json {
        return print_json(&json!({
            "report": null,
            "dir": dir.to_string_lossy(), "root": text.root, "tokenizer": manifest.tokenizer, "seq_len": manifest.seq_len,
            "documents": manifest.documents, "text_bytes": manifest.text_bytes, "blocks": shards, "shards": shards,
            "train_tokens": manifest.train_tokens, "held_out_tokens": manifest.held_out_tokens,
            "train_sequences": manifest.train_sequences(), "held_out_sequences": manifest.held_out_sequences(),
        }));
    }
    let (train, held_out) = (thousands(manifest.train_tokens), thousands(manifest.held_out_tokens));
    println!("hash       {}", text.root);
    println!(
        "text       {}, {}",
        count(manifest.documents, "document"),
        Bytes(manifest.text_bytes)
    );
    println!(
        "tokens     {train} to train on, {held_out} held out ({})",
        manifest.tokenizer
    );
    println!(
        "sequences  {} of {} tokens",
        thousands(manifest.train_sequences()),
        manifest.seq_len
    );
    println!(
        "format     1, with {}; `murmur new` converts a copy",
        count(shards as u64, "shard")
    );
    Ok(())
}

pub fn verify(dir: &Path, text: &Text, json: bool) -> Result<()> {
    let (started, shards) = (Instant::now(), text.manifest.shards.len());
    let verified = (0..shards).try_for_each(|shard| text.shard(shard).map(drop));
    let secs = started.elapsed().as_secs_f64();
    if json {
        let (fault, missing) = (
            verified.as_ref().err().map(ToString::to_string),
            verified.is_ok().then_some(0),
        );
        print_json(&json!({
            "ok": fault.is_none(), "root": text.root, "blocks": shards, "shards": shards, "missing": missing, "fault": fault, "secs": secs,
        }))?;
    }
    verified.with_context(|| format!("{} is damaged", dir.display()))?;
    if !json {
        let shards = count(shards as u64, "shard");
        println!(
            "All data here are intact: {shards} of the data set {} ({secs:.1} s).",
            text.root
        );
    }
    Ok(())
}

/// Returns the numbers of the sequences in a batch of a run, and with `has_tokens` their tokens.
pub fn batch(text: &mut Text, run: &Settings, batch: u64, has_tokens: bool) -> Result<Batch> {
    let size = u64::from(run.data.batch_sequences);
    let positions = (0..size).map(|row| batch.wrapping_mul(size).wrapping_add(row));
    let sequences: Vec<u64> = positions.map(|position| text.sequence_at(run, position)).collect();
    let tokens = has_tokens.then(|| sequences.iter().map(|sequence| text.train(*sequence)).collect());
    let tokens = tokens.map_or(Ok(None), |read: Result<_, _>| read.map(Some))?;
    Ok((sequences, tokens))
}

/// Returns the bytes that [`convert`] needs on the disk: the tokens in the order of the text, and shuffled.
pub fn conversion_bytes(text: &Text) -> u64 {
    2 * (text.manifest.train_tokens + text.manifest.held_out_tokens) * text.manifest.token_bytes
}

/// Writes the same sequences as a data set of today's format. Held-out text stays held out.
///
/// # Errors
/// A shard is damaged (exit code 2), or the disk fails.
pub fn convert(text: &Text, options: PrepareOptions, out: &Path) -> Result<Manifest> {
    let old = &text.manifest;
    let options = PrepareOptions {
        held_out_permille: (1000 * old.held_out_tokens / (old.train_tokens + old.held_out_tokens)).min(500) as u32,
        ..options
    };
    let mut new = FromTokens::begin(out, options)?;
    for shard in 0..old.shards.len() {
        let part = if shard < old.train_shards() {
            Part::Train
        } else {
            Part::HeldOut
        };
        new.push(part, &text.shard(shard).map_err(usage)?)?;
    }
    Ok(new.finish(
        format!("the data set {} of format 1", text.root),
        old.documents,
        old.text_bytes,
    )?)
}
