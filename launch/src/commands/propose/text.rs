//! The options of `murmur propose` that add a text and change the weights of a run's data sets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::chain::sets::{KEEP_PORTIONS, SET, STAGE};
use coordinatorless::config::mix::{MAX_SETS, Mix, NOW, Weights, check_name};
use coordinatorless::internal::is_public_url;
use coordinatorless::notice::printable;
use coordinatorless::types::BatchIndex;
use datasets::PrepareOptions;
use datasets::intake::{Demand, StreamOptions};
use observer::output::usage;
use toml::Value;

use crate::commands::data::{ChosenText, manifest_of};
use crate::commands::vote::{Signer, SignerArgs};
use crate::peer::data::sets::folder;
use crate::peer_files::vocabulary;
use crate::run_file::{default_first_bytes, is_on_hub, share_of, whole_weights};

#[derive(Debug, Args)]
pub struct TextArgs {
    /// Add a data set: a file, folder or URL, or a folder of `murmur data prepare`. Repeat it for several parts. This peer serves the text.
    #[arg(long, value_name = "PATH", requires = "mix")]
    add_text: Vec<PathBuf>,
    /// Weights of the data sets, such as main=70,math=30. The run's first text is main, and a new name is that of --add-text.
    #[arg(long, value_name = "NAME=WEIGHT,…")]
    mix: Option<String>,
    /// Use these weights from this batch on [default: as soon as the amendment passes].
    #[arg(long, value_name = "N", requires = "mix")]
    from_batch: Option<BatchIndex>,
    /// Keep only the first N portions of a streamed set, such as main=2. The run drops the later ones, and reads their files anew.
    #[arg(long, value_name = "NAME=N", conflicts_with_all = ["mix", "sets", "restore"])]
    keep_portions: Option<String>,
}

/// The part of an amendment that changes the data.
#[derive(Default)]
pub struct TextChange {
    /// Keys with their values in TOML.
    pub set: Vec<(String, String)>,
    /// The proposer's duty for a new text.
    pub duty: Option<String>,
}

/// Reads `NAME=N`, and returns the change that drops the set's portions after number N.
fn cut_back(mix: &Mix, written: &str) -> Result<TextChange, String> {
    let (name, count) = written
        .split_once('=')
        .ok_or("write a set and a number, such as main=2")?;
    let name = name.trim();
    let portions = mix.portions(name).ok_or("the run has no set with this name")?;
    let kept = portions.kept();
    let count = count
        .trim()
        .parse::<usize>()
        .ok()
        .filter(|count| (1..kept.len()).contains(count));
    let count = count.ok_or_else(|| {
        format!(
            "the set's last portion is number {}; keep fewer, but at least 1",
            kept.len()
        )
    })?;
    Ok(TextChange {
        set: vec![(format!("{KEEP_PORTIONS}{name}"), count.to_string())],
        duty: None,
    })
}

impl TextArgs {
    /// Prepares the new text in the peer's directory. That may take hours, so read the run's state afterwards.
    ///
    /// # Errors
    /// The weights do not fit the run, or the text cannot be used (exit code 2).
    pub fn prepare(&self, signer: &SignerArgs) -> Result<TextChange> {
        if let Some(written) = &self.keep_portions {
            let Signer { first, chain, .. } = Signer::open(signer)?;
            let wrong = |why| usage(format!("--keep-portions {}: {why}", printable(written)));
            return cut_back(&chain.typed_settings(&first).mix, written).map_err(wrong);
        }
        let mut change = TextChange::default();
        let Some(written) = &self.mix else {
            return Ok(change);
        };
        let Signer {
            dir,
            first,
            chain,
            keys,
            store,
            ..
        } = Signer::open(signer)?;
        drop(store);
        // The caller refuses this key.
        if !chain.view(&first).may_propose(&keys.id()) {
            return Ok(change);
        }
        let (mix, next) = (chain.typed_settings(&first).mix.clone(), chain.batches.next_batch());
        if let Some(from) = self.from_batch.filter(|from| *from < next) {
            return Err(usage(format!(
                "--from-batch {from}: at least {next}, because the batches before it are assigned"
            )));
        }
        let from = self.from_batch.unwrap_or(next);
        let wrong = |why| usage(format!("--mix {}: {why}", printable(written)));
        let weights = weights(written).map_err(wrong)?;
        if let Some(name) = new_name(&weights, &mix, from, !self.add_text.is_empty()).map_err(wrong)? {
            let options = PrepareOptions {
                tokenizer: vocabulary(&dir, &first)?,
                seq_len: first.data.seq_len as usize,
                packing: crate::model::captured::packing(
                    crate::trainer_config::trainer_of(&first)?.0.outline().is_some(),
                ),
                ..PrepareOptions::default()
            };
            let before = mix.start_of(from).saturating_mul(first.data.seq_len.into());
            let later = before.saturating_sub(mix.start_of(next).saturating_mul(first.data.seq_len.into()));
            let rest = chain
                .typed_settings(&first)
                .end_tokens
                .map(|end| end.saturating_sub(chain.model_tokens()).saturating_sub(later));
            let demand = Demand {
                // A run that has all its tokens takes the whole text, since it will get a later end.
                tokens: rest
                    .filter(|rest| *rest > 0)
                    .map(|rest| (rest as f64 * share_of(&weights, name)) as u64),
                stream: self.stream(&dir.data()),
            };
            let text = ChosenText::of(options, &self.add_text, demand, false, &dir.data()).context("--add-text")?;
            change.set.extend(text.mark(name));
            let set = text.install(&dir.data()).context("--add-text")?;
            let value = Value::try_from(set)?.to_string();
            change.set.push((format!("{SET}{name}"), value));
            change.duty = Some(format!(
                "keep this peer online, since the others fetch the set from its folder {}",
                folder(&dir.data(), set.manifest).display()
            ));
        }
        let start = self.from_batch.map_or(NOW.to_owned(), |from| from.to_string());
        let value = Value::try_from(&weights)?.to_string();
        change.set.push((format!("{STAGE}{start}"), value));
        Ok(change)
    }

    /// Streams a text on the Hub if the run's first text in `data` is streamed, with a smaller first portion than that had.
    fn stream(&self, data: &Path) -> Option<StreamOptions> {
        let main = manifest_of(data).ok()?;
        (main.is_streamed() && is_on_hub(&self.add_text)).then_some(StreamOptions {
            first_bytes: main.text_bytes.min(default_first_bytes().0) / 4,
            kept_bytes: 0,
            is_legacy: false,
            allows: is_public_url,
        })
    }
}

/// Reads the value of `--mix`.
fn weights(written: &str) -> Result<Weights, String> {
    let mut weights = BTreeMap::new();
    for part in written.split(',').filter(|part| !part.trim().is_empty()) {
        let (name, weight) = part.split_once('=').unwrap_or((part, ""));
        let (name, weight) = (name.trim(), weight.trim().trim_end_matches('%').parse::<f64>());
        let weight = weight.map_err(|_| "expected names with numbers, such as main=70,math=30")?;
        check_name(name)?;
        if weights.insert(name.to_owned(), weight).is_some() {
            return Err(format!("it names {name} twice"));
        }
    }
    match weights.values().any(|weight| *weight > 0.0) {
        true => whole_weights(weights),
        false => Err("one weight must be above 0".to_owned()),
    }
}

/// Checks the names of a stage that begins at the batch `from`. Returns the name of the new text, if there is one.
fn new_name<'a>(weights: &'a Weights, mix: &Mix, from: BatchIndex, adds_text: bool) -> Result<Option<&'a str>, String> {
    let known = mix.sets().map(|(name, _)| name).collect::<Vec<_>>().join(", ");
    let new: Vec<&String> = weights.keys().filter(|name| mix.set(name).is_none()).collect();
    if new.len() != usize::from(adds_text) {
        return Err(match adds_text {
            true => format!("the run has the sets {known}; give exactly one other name, for the new text"),
            false => format!("the run has only the sets {known}; a new one needs --add-text"),
        });
    }
    if mix.sets().count() + new.len() > MAX_SETS {
        return Err(format!("a run has at most {MAX_SETS} sets"));
    }
    let mut used = mix.stage(from).1.iter().filter(|(_, weight)| **weight > 0);
    match used.find(|(name, _)| !weights.contains_key(*name)) {
        Some((name, _)) => Err(format!(
            "it lacks the set {name}; to stop training on it, write {name}=0"
        )),
        None => Ok(new.first().map(|name| name.as_str())),
    }
}
