//! Compares the texts, the tokenizer and the start model of a run file with those from which a run was created.
//!
//! A difference is refused only if the run file must have changed. Files may grow, move or vanish under an unchanged
//! command, which has to keep working, so all other differences are warnings. No text is downloaded.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Result;
use coordinatorless::config::RunConfig;
use datasets::provenance::{Pieces, SourceEntry};
use datasets::source::{self, Place, SourceFile};
use datasets::{Provenance, Reading, Vocabulary};
use observer::output::usage;
use observer::peer_dir::PeerDir;

use crate::commands::data::{manifest_of, prepared};
use crate::model::source::AnyModel;
use crate::peer::data::sets::folder;
use crate::run_file::{RunPlan, Text, default_held_out, typed_separator};
use crate::trainer_config::start_root;

/// Larger texts are compared only by the sizes of their files, so that a restart stays quick.
const MAX_HASHED_BYTES: u64 = 256 << 20;

/// Returns warnings about the inputs that differ from those of the run in `dir`.
///
/// # Errors
/// The run file names other inputs (exit code 2).
pub(super) fn compare(plan: &RunPlan, dir: &PeerDir, config: &RunConfig) -> Result<Vec<String>> {
    let mut warnings = Vec::from_iter(compare_text(
        &plan.text,
        &plan.reading,
        plan.held_out_permille,
        &dir.data(),
    )?);
    for set in plan.further().sets() {
        if let Some(stored) = config.to_typed().mix.set(&set.name) {
            let (text, data) = (Text::Paths(set.text.clone()), folder(&dir.data(), stored.manifest));
            warnings.extend(compare_text(&text, &set.reading(), plan.held_out_permille, &data)?);
        }
    }
    // Releases have given the same tokenizer different names.
    if plan.tokenizer.name() != config.data.tokenizer
        && let Ok(stored) = Vocabulary::of_dataset(&dir.data(), &config.data.tokenizer)
        && (stored.size() != plan.tokenizer.size()
            || stored.files().get("tokenizer.json") != plan.tokenizer.files().get("tokenizer.json"))
    {
        warnings.push(
            "the tokenizer has changed, which has no effect: the run keeps its own. Another one needs a new run"
                .to_owned(),
        );
    }
    if let Some(from) = &plan.from {
        let root = start_root(config)?.ok_or_else(|| differs("model.from"))?;
        let found = AnyModel::unread_at(from, "model.from").and_then(|model| model.root());
        if found.is_ok_and(|found| found != root) {
            warnings.push("model.from has other weights than at the run's start, which has no effect: the run goes on with its own model. To start from them, choose another folder".to_owned());
        }
    }
    Ok(warnings)
}

fn differs(what: &str) -> anyhow::Error {
    usage(format!(
        "its {what} differs from the run file; choose another --dir, or use the run file from which it was created"
    ))
}

/// Compares a text, and the way of reading it, with the tokens in the folder `data`. Returns a warning.
///
/// # Errors
/// See [`compare`].
pub(super) fn compare_text(text: &Text, reading: &Reading, held_out: u32, data: &Path) -> Result<Option<String>> {
    // A member that has joined may lack the list of sources.
    let open = |manifest| Some((Pieces::open(data, &manifest).ok()?, manifest));
    let Some((pieces, manifest)) = manifest_of(data).ok().and_then(open) else {
        return Ok(None);
    };
    let stored: Vec<&SourceEntry> = pieces.all().iter().flat_map(|piece| &piece.list.files).collect();
    let changed = changed_reading(reading, held_out, &pieces.all()[0].list);
    let must_read_alike = || changed.first().map_or(Ok(()), |(key, _)| Err(differs(key)));
    let Text::Paths(sources) = text else {
        must_read_alike()?;
        return Ok((stored.len() != datasets::demo::PLAYS).then(|| unused("demo", "is not the run's")));
    };
    let shown = Vec::from_iter(sources.iter().map(|path| path.to_string_lossy())).join(", ");
    let (urls, paths): (Vec<PathBuf>, Vec<PathBuf>) = sources
        .iter()
        .cloned()
        .partition(|path| is_url(&path.to_string_lossy()));
    if let Some(folder) = prepared(sources) {
        if manifest_of(folder).is_ok_and(|named| named.root() != manifest.root()) {
            return Ok(Some(unused(&shown, "is not the run's")));
        }
        return Ok(changed.iter().find(|(_, is_named)| *is_named).map(|(key, _)| {
            format!("{key} has no effect, because the text {shown} is prepared already; name the original files as the text of a new run")
        }));
    }
    let files = match source::list(&paths) {
        _ if paths.is_empty() => Vec::new(),
        Ok(found) if !found.files.is_empty() => found.files,
        _ => return Ok(Some(unused(&shown, "cannot be read"))),
    };
    must_read_alike()?;
    let (remote, local): (Vec<&SourceEntry>, Vec<&SourceEntry>) = stored.iter().partition(|entry| is_url(&entry.name));
    let has_same_urls = urls.is_empty() == remote.is_empty() && urls.iter().all(|url| is_among(url, &remote));
    if has_same_content(&files, &local) {
        return Ok((!has_same_urls).then(|| unused(&shown, "is not among the run's sources")));
    }
    // A file's name begins with the file or folder that the user named. A pattern may match new ones.
    let named: BTreeSet<_> = local.iter().map(|entry| Path::new(&entry.name).iter().next()).collect();
    let is_plain = paths.iter().all(|path| path.exists() && !path.is_symlink());
    if is_plain && !files.is_empty() && files.iter().all(|file| !named.contains(&file.name.iter().next())) {
        return Err(differs("text"));
    }
    Ok(Some(unused(&shown, "has changed")))
}

fn unused(text: &str, how: &str) -> String {
    format!(
        "the text {text} {how}, which has no effect: the run keeps the text with which it was created. `murmur propose --add-text` adds another"
    )
}

/// Returns the keys that differ from `stored`, each with whether it differs from its default too.
fn changed_reading(reading: &Reading, held_out: u32, stored: &Provenance) -> Vec<(&'static str, bool)> {
    let (new, old) = (&reading.separator, &stored.reading.separator);
    let changed = [
        (held_out != stored.held_out_permille).then(|| ("held_out_permille", held_out != default_held_out())),
        (reading.column != stored.reading.column).then_some(("column", reading.column.is_some())),
        (reading.as_stored().label != stored.reading.as_stored().label).then_some(("label", reading.label.is_some())),
        // Earlier releases stored a typed `\n` as two characters.
        (new != old && *new != typed_separator(old)).then(|| ("separator", *new != Reading::default().separator)),
    ];
    changed.into_iter().flatten().collect()
}

fn is_url(name: &str) -> bool {
    name.contains("://")
}

/// Returns whether a URL may have given one of these files. Their names also have the revision, and no pattern or query.
fn is_among(url: &Path, stored: &[&SourceEntry]) -> bool {
    let url = url.to_string_lossy();
    let fixed = url.split(['@', '*', '?', '#', '[', '{']).next().unwrap_or_default();
    stored
        .iter()
        .any(|entry| fixed.split('/').skip(3).all(|part| entry.name.contains(part)))
}

fn has_same_content(files: &[SourceFile], stored: &[&SourceEntry]) -> bool {
    let is_small = stored.iter().map(|entry| entry.bytes).sum::<u64>() <= MAX_HASHED_BYTES;
    let hash = |path: &Path| {
        Some(
            blake3::Hasher::new()
                .update_reader(File::open(path).ok()?)
                .ok()?
                .finalize()
                .to_string(),
        )
    };
    let is_same = |(file, entry): (&SourceFile, &&SourceEntry)| match (&file.place, file.bytes) {
        (Place::Here(path), Some(bytes)) => bytes == entry.bytes && (!is_small || hash(path) == entry.hash),
        // Nobody can read a pipe twice.
        _ => entry.hash.is_none(),
    };
    files.len() == stored.len() && files.iter().zip(stored).all(is_same)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn a_restart_refuses_another_text_and_outlives_a_changed_or_lost_one() {
        let temp = tempfile::tempdir().unwrap();
        let (home, dir) = (temp.path(), PeerDir::new(temp.path()));
        let write = |name: &str, word: &str| {
            let lines = Vec::from_iter((0..9000).map(|n| format!("{n} is {word} line")));
            fs::write(home.join(name), lines.join("<|endoftext|>")).unwrap();
        };
        for (name, word) in [("a.txt", "one"), ("moved.txt", "one"), ("b.txt", "any")] {
            write(name, word);
        }
        let plan = |file: &str| RunPlan::parse(file, &[], home).unwrap();
        crate::commands::data::prepare(&plan(""), &[home.join("a.txt")], &dir.data()).unwrap();
        let config = plan("").draft().unwrap();
        let warnings = |file: &str| compare(&plan(file), &dir, &config).ok().map(|all| all.len());
        for (file, expected) in [
            ("text = 'a.txt'", Some(0)),
            ("text = 'moved.txt'", Some(0)),
            ("text = 'data'", Some(0)),
            ("text = 'data'\nheld_out_permille = 50", Some(1)),
            ("text = 'gone.txt'", Some(1)),
            ("text = ['a.txt', 'b.txt']", Some(1)),
            ("text = 'demo'", Some(1)),
            ("text = 'b.txt'", None),
            ("text = 'a.txt'\nheld_out_permille = 50", None),
            ("text = 'a.txt'\ncolumn = 'body'", None),
            ("text = 'a.txt'\nseparator = '--'", None),
        ] {
            assert_eq!(warnings(file), expected, "{file}");
        }
        write("a.txt", "new");
        assert_eq!(warnings("text = 'a.txt'"), Some(1));
    }
}
