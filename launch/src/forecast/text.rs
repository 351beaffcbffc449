//! The size and the cost of a run's text, before the text is prepared.

use std::path::PathBuf;

pub use datasets::intake::SURVEYED;
use datasets::intake::{Cost, MARGIN, SMALL_BYTES};
use datasets::manifest::token_bytes;
use datasets::{Manifest, PrepareOptions, Survey};
use observer::output::{Bytes, time};
use observer::peer_dir::OwnSettings;

use super::line::Line;
use super::text_traffic::file_bytes_per_token;
use crate::prepared_ahead::Prepared;
use crate::run_file::{PlannedText, RunPlan, is_on_hub};

/// Up to this many passes, repeated text is almost as good as new text (arXiv 2305.16264).
pub const MOST_EPOCHS: u64 = 4;
/// The size of a file of fineweb-edu.
const USUAL_FILE: u64 = 2_200_000_000;
/// The bytes of a file that a line of one Mbit/s carries in a second, without headers.
const BYTES_PER_MBIT: f64 = 116_000.0;

/// Returns the manifest if `sources` is one folder that `murmur data prepare` has written.
pub fn manifest_in(sources: &[PathBuf]) -> Option<Manifest> {
    let [folder] = sources else { return None };
    Manifest::from_bytes(&std::fs::read(datasets::manifest_path(folder)).ok()?).ok()
}

pub fn is_remote(sources: &[PathBuf]) -> bool {
    sources
        .iter()
        .any(|source| datasets::source::hub::url(source).is_some())
}

/// Returns the tokens of a text: those that are prepared, or else an estimate. Returns `None` if it cannot be read.
pub fn estimated_tokens(sources: &[PathBuf], options: &PrepareOptions) -> Option<u64> {
    if let Some(manifest) = manifest_in(sources).or_else(|| Some(Prepared::find(sources, options)?.manifest)) {
        return Some(manifest.tokens(datasets::Part::Train));
    }
    let files = datasets::source::list(sources).ok()?.files;
    Some(Survey::of(&files, options, SURVEYED).ok()??.tokens(options.seq_len))
}

/// Says what a remote text costs the founder before round 1.
pub fn cost_in_words(cost: Cost, streams: bool, line: Line) -> String {
    let later = if streams {
        " Members fetch their text from its source, and read further files of the Hub during the run."
    } else {
        ""
    };
    format!(
        "Before round 1, the founder downloads {} of text, which takes about {} at {} Mbit/s, and needs {} of disk for it.{later}",
        Bytes(cost.download),
        time(cost.download as f64 / (line.down_mbit * BYTES_PER_MBIT)),
        line.down_mbit,
        Bytes(cost.peak)
    )
}

/// Guesses that cost without the network. Returns `None` unless the run needs much of a remote text.
pub fn guessed_cost(plan: &RunPlan, line: Line) -> Option<String> {
    let each = Vec::from_iter(plan.texts().filter_map(|text| guess(plan, &text)));
    let cost = each.iter().map(|(cost, _)| *cost).reduce(Cost::then)?;
    let later = match each.iter().map(|(_, later)| *later).fold(0, u64::saturating_add) {
        0 => String::new(),
        bytes => format!(
            " For that, the founder or another voter downloads {} more.",
            Bytes(bytes)
        ),
    };
    let cost = cost_in_words(cost, plan.texts().any(|text| text.streams), line);
    Some(format!(
        "{cost}{later} These sizes assume enough English text in Parquet; `murmur new` measures them."
    ))
}

/// Returns the cost of a large remote text before round 1, and the bytes of its later portions.
fn guess(plan: &RunPlan, text: &PlannedText<'_>) -> Option<(Cost, u64)> {
    let demand = plan.demand(text.name, &OwnSettings::default());
    let per_token = file_bytes_per_token(plan);
    let needed = demand.tokens.map(|tokens| (tokens as f64 * per_token * MARGIN) as u64);
    let first = demand
        .stream
        .filter(|_| is_on_hub(text.sources))
        .map(|stream| stream.first_bytes);
    let bytes = needed.into_iter().chain(first).min()?;
    let download = bytes.max(1).checked_next_multiple_of(USUAL_FILE)?;
    let tokens = (download as f64 / per_token * token_bytes(plan.tokenizer.size(), false) as f64) as u64;
    let cost = Cost::new(download, tokens, download.min(2 * USUAL_FILE), demand.stream);
    let all = needed.unwrap_or(bytes);
    (all > SMALL_BYTES && is_remote(text.sources)).then_some((cost, all.saturating_sub(download)))
}
