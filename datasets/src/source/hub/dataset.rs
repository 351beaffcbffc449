//! Finds the files of a data set on the Hub that an address names.

use std::collections::BTreeSet;
use std::fs;

use super::http::{Http, Refusal};
use super::repository::{Entry, PARQUET, Repository};
use super::settings::is_offline;
use crate::source::card;
use crate::source::file::{Found, Place, SourceFile, Tally};
use crate::source::selection::MAX_DESCRIPTION_BYTES;
use crate::source::wildcard::{self, Listing};

/// The bytes of a file that show whether it is a list of addresses.
const HEAD_BYTES: u64 = 4096;

/// Adds to `found` the files that `repository.path` names: a file, a folder, a pattern, or a configuration.
pub(super) fn list(repository: &mut Repository, found: &mut Found) -> Result<(), Refusal> {
    let path = repository.path.clone();
    if let Some((folder, commit)) = repository.snapshot().filter(|_| is_offline())
        && let Ok(file) = fs::metadata(folder.join(&path))
        && file.is_file()
    {
        // Only a single file is taken from the cache, which may lack some files of a folder.
        repository.revision = commit;
        found
            .files
            .push(source_file(repository, &Entry::file(path, file.len())));
        return Ok(());
    }
    let (http, mut skipped) = (Http::new()?, Tally::default());
    let mut files = at(repository, &http, &path, &mut skipped)?;
    if files.is_none() && !path.contains('/') {
        files = of_configuration(repository, &http, &path, &mut skipped)?;
    }
    let files = files.ok_or_else(|| {
        Refusal::Invalid("the data set has no such file, folder or configuration: check the name".to_owned())
    })?;
    if files.is_empty() {
        return Err(Refusal::Invalid(format!(
            "there is no text that Murmur can read (skipped: {skipped}). The Hub may have a copy in Parquet: try hf://datasets/{}@~parquet",
            repository.name
        )));
    }
    found.skipped = std::mem::take(&mut found.skipped).and(skipped);
    found
        .files
        .extend(files.iter().map(|file| source_file(repository, file)));
    Ok(())
}

fn source_file(repository: &Repository, file: &Entry) -> SourceFile {
    SourceFile {
        name: repository.name_of(&file.path),
        bytes: Some(file.size),
        place: match repository.downloaded(&file.path) {
            Some(path) => Place::Here(path),
            None => Place::There(repository.url_of(&file.path)),
        },
    }
}

/// Returns the files to read for a file, a folder or a pattern, or `None` if nothing has this path.
fn at(
    repository: &mut Repository,
    http: &Http,
    path: &str,
    skipped: &mut Tally,
) -> Result<Option<Vec<Entry>>, Refusal> {
    let files = repository.files(http, wildcard::fixed_part(path))?;
    let Some(first) = files.first() else { return Ok(None) };
    let path = match repository.revision == PARQUET && path.is_empty() {
        true => default_folder(&files)?,
        false => path,
    };
    repository.pin(http, &first.path)?;
    let listing = Listing {
        paths: files.iter().map(|file| file.path.as_str()).collect(),
        is_published: true,
        read: &|path| {
            let page = http.page(&repository.url_of(path), MAX_DESCRIPTION_BYTES);
            page.map(|page| page.bytes)
                .map_err(|refusal| refusal.explain(&repository.name))
        },
    };
    let chosen = listing.choose(path, skipped).map_err(Refusal::Invalid)?;
    let has_script = path.is_empty() && files.iter().any(|file| file.path.ends_with(".py"));
    if has_script && let Some(&first) = chosen.iter().flatten().next() {
        must_not_list_addresses(repository, http, &files[first].path)?;
    }
    Ok(chosen.map(|chosen| chosen.into_iter().map(|index| files[index].clone()).collect()))
}

/// Refuses a file that only tells a loading script where the text is.
fn must_not_list_addresses(repository: &Repository, http: &Http, path: &str) -> Result<(), Refusal> {
    let head = http.page(&repository.url_of(path), HEAD_BYTES)?.bytes;
    let head = String::from_utf8_lossy(&head);
    // The last line may be cut short.
    let lines = head.rsplit_once('\n').map_or("", |(whole, _)| whole.trim());
    if !lines.is_empty()
        && lines
            .split_whitespace()
            .all(|word| word.starts_with("http") && word.contains("://"))
    {
        return Err(Refusal::AddressList(repository.name_of(path)));
    }
    Ok(())
}

/// Returns the folder of the default configuration in the Hub's Parquet copy, whose files are `CONFIGURATION/SPLIT/FILE`.
fn default_folder(files: &[Entry]) -> Result<&str, Refusal> {
    let folders = files.iter().filter_map(|file| Some(file.path.split_once('/')?.0));
    let folders = Vec::from_iter(folders.collect::<BTreeSet<&str>>());
    match folders[..] {
        [] => Ok(""),
        [only] => Ok(only),
        _ if folders.contains(&"default") => Ok("default"),
        _ => Err(Refusal::Invalid(format!(
            "this data set has {} configurations, and no default. Add a slash and one of them to its name, such as {}",
            folders.len(),
            folders[..folders.len().min(20)].join(", ")
        ))),
    }
}

/// Returns the training files of the configuration with this name, or `None` if the card has no such configuration.
fn of_configuration(
    repository: &mut Repository,
    http: &Http,
    name: &str,
    skipped: &mut Tally,
) -> Result<Option<Vec<Entry>>, Refusal> {
    let readme = match http.page(&repository.url_of("README.md"), MAX_DESCRIPTION_BYTES) {
        Err(refusal) if refusal.has_status(reqwest::StatusCode::NOT_FOUND) => return Ok(None),
        readme => readme?.bytes,
    };
    let card = card::configurations(&readme).map_err(Refusal::Invalid)?;
    let Some(configuration) = card.into_iter().flatten().find(|one| one.name == name) else {
        return Ok(None);
    };
    let splits = &configuration.splits;
    let paths = match splits.iter().find(|split| split.name == "train") {
        Some(split) => split.patterns.clone(),
        None if splits.is_empty() => vec![configuration.folder.trim_end_matches('/').to_owned()],
        None => {
            let patterns: Vec<String> = splits
                .iter()
                .flat_map(|split| split.patterns.clone())
                .take(20)
                .collect();
            return Err(Refusal::Invalid(format!(
                "this configuration has no split named train. Replace its name by the path of the files that you want: {}",
                patterns.join(", ")
            )));
        }
    };
    let mut all = Vec::new();
    for path in paths {
        all.extend(at(repository, http, &path, skipped)?.unwrap_or_default());
    }
    Ok(Some(all))
}
