//! Reads documents from the files, folders and URLs that a user names. Each file is read in its own format. Files that
//! are left out are counted.
//!
//! A file that cannot be used gives an error with its name. Otherwise users would notice a binary file in their text
//! only many rounds later, by the loss.
//!
//! | file | documents |
//! |---|---|
//! | text | the whole file, or the texts that `<\|endoftext\|>` separates |
//! | JSON, JSON lines, CSV, TSV, Parquet, Arrow | one field of each object or row: a text or a conversation |
//! | tar (WebDataset), MDS (MosaicML) | the files or samples in them, read by the same rules |
//! | `.bin` of nanoGPT, llm.c and Megatron | tokens, which must come from the run's own vocabulary |
//!
//! The content of a file shows its format where it can; otherwise its extension does.
//!
//! All but Parquet and `.bin` files may be compressed with gzip or zstd, and text may be in UTF-8 or UTF-16. Files may
//! lie on this machine, on a web server, in S3, or in a data set on the Hugging Face Hub; see [`hub`].

mod arrow;
mod card;
pub(crate) mod chunks;
mod columns;
pub(crate) mod conversation;
mod documents;
mod file;
mod first_rules;
pub mod hub;
mod item;
mod objects;
pub(crate) mod pages;
mod records;
mod row;
mod s3;
mod second_rules;
mod selection;
mod shards;
mod signatures;
pub(crate) mod spans;
mod stream;
mod table;
mod text;
mod tokens;
mod wildcard;

use std::collections::HashSet;
use std::fs;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};

pub use card::card_value;
pub use documents::{documents, read_records};
pub(crate) use documents::{items, unused_fields};
use file::MAX_DEPTH;
pub use file::{
    Document, Documents, EXTENSIONS, Found, Label, MAX_DOCUMENT_BYTES, Place, Reading, SourceError, SourceFile, Tally,
};
pub(crate) use file::{kind, record};
pub(crate) use item::{Item, Items};
pub(crate) use records::COLUMN_ADVICE;
pub use stream::{decoded, open_text};

/// Returns the files of the sources. A file stands for itself; a folder stands for the files below it that are meant for
/// training, sorted by path, so that the same folder always gives the same data set. A file that is named twice counts
/// once. `*`, `?` and `[` work as in a shell, so they match no hidden file or folder.
pub fn list(sources: &[PathBuf]) -> Result<Found, SourceError> {
    let mut found = Found::default();
    for source in sources {
        if let Some(url) = hub::url(source) {
            hub::list(url, &mut found)?;
            continue;
        }
        for path in matching(source)? {
            if !wildcard::names_hidden_parts(&source.to_string_lossy(), &path.to_string_lossy()) {
                found.skipped.add("hidden");
            } else if path.is_dir() {
                folder(&path, &mut found)?;
            } else {
                found.files.push(SourceFile::here(name_of(&path), path));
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

/// Returns the place of the file that a data set's list of sources calls `name`, if it lies among the `sources`. Finds
/// also the files that [`list`] leaves out, since earlier releases took some of them. Passes over the Hub, where a name
/// alone tells the place.
pub fn find(sources: &[PathBuf], name: &Path) -> Result<Option<Place>, SourceError> {
    for source in sources.iter().filter(|source| !source.starts_with("hf://")) {
        if let Some(url) = hub::url(source) {
            let named = match name.starts_with(source) && !url.starts_with("http") {
                true => name,
                false => source,
            };
            // A stored name may have a login.
            let listed = hub::url(name).map_or_else(|| name.to_owned(), hub::name_of);
            match list(&[named.to_owned()])?
                .files
                .into_iter()
                .find(|file| file.name == listed)
            {
                Some(file) => return Ok(Some(file.place)),
                None => continue,
            }
        }
        for source in matching(source)? {
            // The name may come from an untrusted peer, and must not lead out of the folder.
            let is_below = |rest: &&Path| rest.components().all(|part| matches!(part, Component::Normal(_)));
            let rest = name.strip_prefix(name_of(&source)).ok().filter(is_below);
            let path = rest.map(|rest| source.components().chain(rest.components()).collect::<PathBuf>());
            if let Some(path) = path.filter(|path| path.is_file()) {
                return Ok(Some(Place::Here(path)));
            }
        }
    }
    Ok(None)
}

/// If the file `name` at `url` has tokens, and an index of Megatron lies beside it, downloads that index. `to` is the
/// path of the file's own download, and the index gets the same path with the extension `idx`.
pub fn fetch_index(name: &Path, url: &str, to: &Path) {
    if name.extension().is_none_or(|extension| extension != "bin") {
        return;
    }
    // A web server wants the same login for the index, and the name lacks it.
    let beside = match hub::url(name).is_some_and(hub::is_web) {
        true => Path::new(hub::without_query(url)),
        false => name,
    };
    let (index, to) = (beside.with_extension("idx"), to.with_extension("idx"));
    let fetched = list(std::slice::from_ref(&index)).and_then(|mut found| match found.files.pop() {
        Some(SourceFile {
            place: Place::There(url),
            bytes,
            ..
        }) => hub::download(&index, &url, bytes.unwrap_or(file::MAX_DOCUMENT_BYTES), &to),
        Some(SourceFile {
            place: Place::Here(path),
            ..
        }) => crate::copy_file(&path, &to).map_err(|error| SourceError::io(&to, error)),
        None => Ok(()),
    });
    // Servers say in many ways that a file does not exist, and files of nanoGPT have no index.
    if let Err(error) = fetched {
        tracing::info!(
            "{} is read as one stream of tokens, without an index: {error}",
            name.display()
        );
        // Fails only if there is no such file.
        let _ = fs::remove_file(&to);
    }
}

/// Returns the name of a file or folder in messages and in the list of sources, which every member gets.
fn name_of(source: &Path) -> PathBuf {
    PathBuf::from_iter(source.components().next_back())
}

/// Returns the path itself if it exists, or else the paths that it matches as a pattern, sorted. They include hidden ones:
/// the library's option against those panics at a name that is not UTF-8, and also drops what `.a*` names.
fn matching(pattern: &Path) -> Result<Vec<PathBuf>, SourceError> {
    if pattern.exists() {
        return Ok(vec![pattern.to_owned()]);
    }
    let paths = pattern.to_str().and_then(|pattern| glob::glob(pattern).ok());
    let paths: Vec<PathBuf> = paths.into_iter().flatten().flatten().collect();
    match paths.is_empty() {
        true => Err(SourceError::io(pattern, io::ErrorKind::NotFound.into())),
        false => Ok(paths),
    }
}

/// Adds to `found` the files of a folder that [`selection`] chooses.
fn folder(folder: &Path, found: &mut Found) -> Result<(), SourceError> {
    let mut paths = Vec::new();
    walk(folder, Path::new(""), &mut paths, &mut found.skipped)?;
    let names: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    let names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    let mut read = |name: &str| {
        let mut bytes = Vec::new();
        let file = fs::File::open(folder.join(name));
        let read = file.and_then(|file| file.take(selection::MAX_DESCRIPTION_BYTES).read_to_end(&mut bytes));
        read.map(|_| bytes)
            .map_err(|error| format!("cannot read {name}: {error}"))
    };
    let chosen = selection::choose(&names, false, &mut read, &mut found.skipped);
    let chosen = chosen.map_err(|reason| SourceError::Remote {
        name: folder.display().to_string(),
        reason,
    })?;
    let file = |path: &PathBuf| SourceFile::here(name_of(folder).join(path), folder.join(path));
    found.files.extend(chosen.into_iter().map(|index| file(&paths[index])));
    Ok(())
}

/// Adds to `paths` the files below the folder `below` in `root`, by their paths from `root`. Each level is sorted by
/// name.
fn walk(root: &Path, below: &Path, paths: &mut Vec<PathBuf>, skipped: &mut Tally) -> Result<(), SourceError> {
    let folder: PathBuf = root.components().chain(below.components()).collect();
    if below.components().count() > MAX_DEPTH {
        return Err(SourceError::TooDeep { path: folder });
    }
    let mut entries = fs::read_dir(&folder)
        .and_then(Iterator::collect::<io::Result<Vec<_>>>)
        .map_err(|e| SourceError::io(&folder, e))?;
    entries.sort_by_cached_key(fs::DirEntry::file_name);
    for entry in entries {
        // `file_type` does not follow links, so links to folders cannot make a circle.
        let own = entry.file_type().map_err(|e| SourceError::io(&entry.path(), e))?;
        if selection::is_hidden(&entry.file_name().to_string_lossy()) {
            skipped.add("hidden");
        } else if own.is_dir() {
            walk(root, &below.join(entry.file_name()), paths, skipped)?;
        } else if own.is_file() || entry.path().is_file() {
            paths.push(below.join(entry.file_name()));
        } else {
            skipped.add("links to folders or to nothing");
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
    fn a_file_that_is_left_out_can_be_found_and_no_name_leads_out_of_the_folder() {
        let dir = tempfile::tempdir().unwrap();
        let sources = [dir.path().join("set")];
        fs::create_dir(&sources[0]).unwrap();
        for name in ["set/train.txt", "set/test.txt", "secret.txt"] {
            fs::write(dir.path().join(name), "x").unwrap();
        }
        assert_eq!(list(&sources).unwrap().skipped.to_string(), "1 for tests");
        let test = Some(Place::Here(dir.path().join("set/test.txt")));
        assert_eq!(find(&sources, Path::new("set/test.txt")).unwrap(), test);
        assert_eq!(find(&[dir.path().join("set/t*")], Path::new("test.txt")).unwrap(), test);
        assert_eq!(find(&sources, Path::new("set/../secret.txt")).unwrap(), None);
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

    #[test]
    fn a_pattern_takes_only_the_hidden_files_that_it_names() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        for name in ["a.txt", ".env", ".git/b.txt", "sub/c.txt", "sub/.ssh/d.txt"] {
            fs::create_dir_all(top.join(name).parent().unwrap()).unwrap();
            fs::write(top.join(name), "x").unwrap();
        }
        fs::write(dir.path().join("outside.txt"), "x").unwrap();
        for (pattern, expected) in [
            ("*", "a.txt sub/c.txt"),
            ("**", "sub/c.txt"),
            ("**/*.txt", "a.txt c.txt"),
            ("*/*", "c.txt"),
            ("*env", ""),
            (".e*", ".env"),
            (".*", ".env .git/b.txt"),
            ("*/.ssh/*", "d.txt"),
            ("sub/..", "../a.txt ../sub/c.txt"),
        ] {
            let files = list(&[top.join(pattern)]).unwrap().files;
            let mut names = Vec::from_iter(files.iter().map(|file| file.name.to_str().unwrap()));
            names.sort_unstable();
            assert_eq!(names.join(" "), expected, "{pattern}");
        }
    }

    #[test]
    fn the_name_of_a_url_has_no_login_and_its_download_has() {
        let url = "https://ada:p@ss@example.org/a@1.txt?key=secret";
        let (sources, place) = ([PathBuf::from(url)], Place::There(url.to_owned()));
        let file = list(&sources).unwrap().files.remove(0);
        assert_eq!(file.name, Path::new("https://example.org/a@1.txt"));
        assert_eq!(file.place, place);
        for name in [&file.name, Path::new("https://ada:p@ss@example.org/a@1.txt")] {
            assert_eq!(find(&sources, name).unwrap().as_ref(), Some(&place));
        }
    }

    #[test]
    fn an_index_is_requested_with_the_login_of_its_tokens() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://a:b@{}/text.bin?key", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let (mut client, mut request) = (listener.accept().unwrap().0, [0; 1024]);
            let length = client.read(&mut request).unwrap();
            io::Write::write_all(&mut client, b"HTTP/1.1 200 -\r\nContent-Length: 0\r\n\r\n").unwrap();
            String::from_utf8_lossy(&request[..length]).into_owned()
        });
        let dir = tempfile::tempdir().unwrap();
        fetch_index(&hub::name_of(&url), &url, &dir.path().join("text"));
        let request = server.join().unwrap();
        assert!(
            request.starts_with("GET /text.idx ") && request.contains("Basic YTpi"),
            "{request}"
        );
    }
}
