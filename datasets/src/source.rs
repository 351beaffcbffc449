//! Reads documents from the files, folders and URLs that a user names. Each file is read in its own format. Files that
//! are left out are counted.
//!
//! A file that cannot be used gives an error with its name. Otherwise users would notice a binary file in their text
//! only many rounds later, by the loss.
//!
//! | file | documents |
//! |---|---|
//! | text | the whole file, or the texts that `<|endoftext|>` separates |
//! | JSON, JSON lines, CSV, TSV, Parquet, Arrow | one field of each object or row: a text or a conversation |
//! | tar (WebDataset), MDS (MosaicML) | the files or samples in them, read by the same rules |
//! | `.bin` of nanoGPT, llm.c and Megatron | tokens, which must come from the run's own vocabulary |
//!
//! All but Parquet and `.bin` files may be compressed with gzip or zstd, and text may be in UTF-8 or UTF-16. Files may
//! lie on this machine, on a web server, in S3, or in a data set on the Hugging Face Hub; see [`hub`].

mod arrow;
mod columns;
pub(crate) mod conversation;
mod documents;
mod file;
pub mod hub;
mod item;
mod records;
mod s3;
mod shards;
mod signatures;
mod tokens;

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use documents::documents;
pub use file::{
    Document, Documents, EXTENSIONS, Found, MAX_DOCUMENT_BYTES, Place, Reading, SourceError, SourceFile, Tally,
};
use file::{MAX_DEPTH, extension};
pub(crate) use file::{kind, record};
pub(crate) use item::{Item, Items};

use crate::rules::Rules;

/// Returns what the file at `path` gives by `rules`; see [`documents`].
pub(crate) fn items(_rules: Rules, name: &Path, path: &Path, how: &Reading) -> Items {
    Box::new(documents(name, path, how).map(|document| document.map(Item::Document)))
}

/// Returns the files of the sources. A file stands for itself; a folder stands for the text files below it, sorted by
/// path, so that the same folder always gives the same data set. A file that is named twice counts once. `*`, `?` and
/// `[` work as in a shell.
pub fn list(sources: &[PathBuf]) -> Result<Found, SourceError> {
    let mut found = Found::default();
    for source in sources {
        if let Some(url) = hub::url(source) {
            hub::list(url, &mut found)?;
            continue;
        }
        let matching = match source.exists() {
            true => vec![source.clone()],
            false => matching(source)?,
        };
        for source in matching {
            let name = PathBuf::from(source.file_name().unwrap_or(source.as_os_str()));
            match source.is_dir() {
                true => walk(&source, &name, 0, &mut found)?,
                false => found.files.push(SourceFile::here(name, source)),
            }
        }
    }
    let mut seen = HashSet::new();
    let is_new = |file: &SourceFile| match &file.place {
        // `canonicalize` fails for a pipe, which has no path of its own.
        Place::Here(path) => seen.insert(fs::canonicalize(path).unwrap_or_else(|_| path.clone())),
        Place::There(url) => seen.insert(PathBuf::from(url)),
    };
    found.files.retain(is_new);
    Ok(found)
}

/// Returns the paths that a pattern matches, sorted.
fn matching(pattern: &Path) -> Result<Vec<PathBuf>, SourceError> {
    let paths = pattern.to_str().and_then(|pattern| glob::glob(pattern).ok());
    let paths: Vec<PathBuf> = paths.into_iter().flatten().flatten().collect();
    match paths.is_empty() {
        true => Err(SourceError::io(pattern, io::ErrorKind::NotFound.into())),
        false => Ok(paths),
    }
}

/// Adds the text files below `folder` to `found`. `name` is the folder's name in messages and in the list of sources.
/// Each level is sorted by name.
fn walk(folder: &Path, name: &Path, depth: usize, found: &mut Found) -> Result<(), SourceError> {
    if depth > MAX_DEPTH {
        return Err(SourceError::TooDeep {
            path: folder.to_owned(),
        });
    }
    let mut entries = fs::read_dir(folder)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(|e| SourceError::io(folder, e))?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let (path, name) = (entry.path(), name.join(entry.file_name()));
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            found.skipped.add("hidden");
            continue;
        }
        // `file_type` does not follow links, so links to folders cannot make a circle.
        let own = entry.file_type().map_err(|e| SourceError::io(&path, e))?;
        if own.is_dir() {
            walk(&path, &name, depth + 1, found)?;
        } else if !path.is_file() {
            found.skipped.add("links to folders or to nothing");
        } else if EXTENSIONS.contains(&extension(&path).as_str()) || tokens::is_megatron(&path) {
            found.files.push(SourceFile::here(name, path));
        } else {
            found.skipped.add(kind(&path));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_gives_its_text_files_sorted_by_path_and_names_the_rest() {
        let dir = tempfile::tempdir().unwrap();
        for name in [
            "b/z.md",
            "b/a.txt.gz",
            "a.rst",
            "c.png",
            "d.png",
            "README",
            ".git/x.txt",
            "B.TXT",
        ] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "x").unwrap();
        }
        std::os::unix::fs::symlink(dir.path(), dir.path().join("circle")).unwrap();
        let found = list(&[dir.path().to_owned()]).unwrap();
        let names: Vec<_> = found.files.iter().map(|file| file.name.clone()).collect();
        let folder = Path::new(dir.path().file_name().unwrap());
        assert_eq!(
            names,
            ["B.TXT", "a.rst", "b/a.txt.gz", "b/z.md"].map(|name| folder.join(name))
        );
        assert_eq!(
            found.skipped.to_string(),
            "2 .png, 1 hidden, 1 links to folders or to nothing, 1 without an extension"
        );
    }

    #[test]
    fn a_file_named_by_itself_needs_no_extension_and_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("notes");
        fs::write(&file, "x").unwrap();
        let found = list(&[file.clone(), dir.path().join("./notes")]).unwrap().files;
        assert_eq!(found, [SourceFile::here("notes".into(), file)]);
    }

    #[test]
    fn patterns_name_files_as_in_a_shell() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["b.txt", "a.txt", "a.md"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        let found = list(&[dir.path().join("*.txt")]).unwrap().files;
        let names: Vec<_> = found.iter().map(|file| file.name.to_str().unwrap()).collect();
        assert_eq!(names, ["a.txt", "b.txt"]);
        assert!(list(&[dir.path().join("*.csv")]).is_err());
    }
}
