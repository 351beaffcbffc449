//! A source file: its name and place, what may be wrong with it, and the documents that come from it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, Read};
use std::iter;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The extensions of the usual files with documents, compressed or not. A file that the user names is taken with any
/// extension.
pub const EXTENSIONS: [&str; 9] = ["txt", "md", "rst", "jsonl", "ndjson", "parquet", "arrow", "mds", "tar"];

/// The largest size in bytes of a document, a batch or a shard that is read into memory as a whole.
pub const MAX_DOCUMENT_BYTES: u64 = 1 << 31;

/// The largest depth of nested folders.
pub(super) const MAX_DEPTH: usize = 64;

/// A file with text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// The file's path, beginning with the file or folder that the user named, such as `texts/a.txt`, or its URL. This
    /// name appears in messages and in the data set's list of sources.
    pub name: PathBuf,
    /// Size in bytes, if it is known.
    pub bytes: Option<u64>,
    pub place: Place,
}

/// The place of a file: on this machine, or on a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    Here(PathBuf),
    /// A URL.
    There(String),
}

impl SourceFile {
    pub(super) fn here(name: PathBuf, path: PathBuf) -> Self {
        // A pipe has no size.
        let found = fs::metadata(&path).ok().filter(fs::Metadata::is_file);
        Self {
            name,
            bytes: found.map(|file| file.len()),
            place: Place::Here(path),
        }
    }

    /// Returns the path of a file on this machine.
    pub fn path(self) -> Option<PathBuf> {
        match self.place {
            Place::Here(path) => Some(path),
            Place::There(_) => None,
        }
    }
}

/// The files to read, and how many files were left out, by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    pub files: Vec<SourceFile>,
    pub skipped: Tally,
}

/// How documents are taken from files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reading {
    /// The field of an object, or the column of a table, that has the text or the conversation. Default: the first that
    /// exists of `text`, `content`, `messages` and `conversations`. Two names with a comma between them are those of a
    /// question and its answer.
    pub column: Option<String>,
    /// The text between two documents of one file. If it is empty, each text file is one document.
    pub separator: Cow<'static, str>,
    /// The meaning of a conversation's field `label`. Without one, a number or a word such as `bad` there is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<Label>,
}

/// The meaning of the field `label` beside a conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Label {
    /// It names a class, and every row counts.
    Class,
    /// It judges the answer, and rows with 0 or `bad` are left out.
    Verdict,
}

/// The fault of a record whose `label` could have either meaning.
pub(super) const UNCERTAIN_LABEL: &str = "\"label\" may name a class or judge the answer. Add --label class to use every row, or --label verdict to leave out the rows with 0 or \"bad\". In a run file, write label = \"class\" or \"verdict\"";

impl std::str::FromStr for Label {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "class" => Ok(Self::Class),
            "verdict" => Ok(Self::Verdict),
            _ => Err("expected class or verdict"),
        }
    }
}

impl Reading {
    /// Returns the way in which the files of a stored data set give its tokens. Release 0.5.0 took every label for a verdict.
    #[must_use]
    pub fn as_stored(&self) -> Self {
        Self {
            label: self.label.or(Some(Label::Verdict)),
            ..self.clone()
        }
    }
}

impl Default for Reading {
    fn default() -> Self {
        Self {
            column: None,
            separator: Cow::Borrowed("<|endoftext|>"),
            label: None,
        }
    }
}

/// Why a source gives no text.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("cannot read {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// The first bytes show that the file has another format.
    #[error("{} is {kind}", path.display())]
    NotText { path: PathBuf, kind: &'static str },
    /// The file has a zero byte, which text never has.
    #[error("{} is not text: it has a zero byte at offset {offset}", path.display())]
    Binary { path: PathBuf, offset: usize },
    #[error(
        "{} is not UTF-8 text: the byte at offset {offset} is out of place. If Windows wrote it, convert it: iconv -f WINDOWS-1252 -t UTF-8",
        path.display()
    )]
    NotUtf8 {
        path: PathBuf,
        /// The position of the first invalid byte.
        offset: usize,
    },
    /// A JSON object or a row of a table gives no text.
    #[error("{}, {place}: {fault}", path.display())]
    Record {
        path: PathBuf,
        /// The place in the file, such as `line 3` or `document 3`.
        place: String,
        fault: String,
    },
    #[error("{} has a document of more than {limit} bytes: split it", path.display())]
    TooLarge { path: PathBuf, limit: u64 },
    #[error("{} lies more than {MAX_DEPTH} folders deep", path.display())]
    TooDeep { path: PathBuf },
    /// A URL is not valid, its server did not send the file, or the user must choose among the files of a data set.
    #[error("{name}: {reason}")]
    Remote { name: String, reason: String },
    /// All files were left out, or all are empty.
    #[error("no text in {named}{}", if skipped.is_empty() { String::new() } else { format!(" (skipped: {skipped})") })]
    NoText { named: String, skipped: String },
}

impl SourceError {
    /// Returns whether the record is sound, and the user must say what it means. No option skips such a record.
    pub(crate) fn needs_choice(&self) -> bool {
        matches!(self, Self::Record { fault, .. } if fault == UNCERTAIN_LABEL)
    }

    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}

/// Counts files or documents by kind, such as `.md` or `empty`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tally(pub BTreeMap<String, u64>);

impl Tally {
    pub fn add(&mut self, kind: impl Into<String>) {
        *self.0.entry(kind.into()).or_default() += 1;
    }

    /// Adds up two tallies.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        for (kind, count) in other.0 {
            *self.0.entry(kind).or_default() += count;
        }
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }
}

impl std::fmt::Display for Tally {
    /// Writes the largest count first, as in `9 .png, 2 empty`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut kinds: Vec<_> = self.0.iter().collect();
        kinds.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        let kinds: Vec<String> = kinds.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        f.write_str(&kinds.join(", "))
    }
}

/// One text, such as a file or a row of a table.
#[derive(Clone, Debug, PartialEq)]
pub enum Document {
    Text(String),
    /// The messages of a conversation: objects with `role` and `content`.
    Chat(Vec<Value>),
    /// A text that another program has turned into tokens.
    Tokens {
        ids: Vec<u32>,
        /// `true` for a whole document, `false` for a part of a stream that already has end tokens.
        is_whole: bool,
    },
}

/// The documents of a file, in order. A document that cannot be read gives an error, and more documents may follow.
pub type Documents = Box<dyn Iterator<Item = Result<Document, SourceError>>>;

/// A file that is read from its beginning to its end.
pub(super) type Reader = Box<dyn BufRead + Send>;

pub(super) fn failed(error: SourceError) -> Documents {
    Box::new(iter::once(Err(error)))
}

pub(super) fn whole(path: &Path, reader: Reader) -> Result<Vec<u8>, SourceError> {
    let mut bytes = Vec::new();
    let read = reader.take(MAX_DOCUMENT_BYTES + 1).read_to_end(&mut bytes);
    read.map_err(|error| SourceError::io(path, error))?;
    match bytes.len() as u64 > MAX_DOCUMENT_BYTES {
        true => Err(too_large(path)),
        false => Ok(bytes),
    }
}

pub(super) fn too_large(path: &Path) -> SourceError {
    SourceError::TooLarge {
        path: path.to_owned(),
        limit: MAX_DOCUMENT_BYTES,
    }
}

/// Returns the extension in lower case, without the extension of a compressed file: `txt` for `a.TXT.gz`.
pub(super) fn extension(path: &Path) -> String {
    match is_compressed(path) {
        true => last_extension(&path.with_extension("")),
        false => last_extension(path),
    }
}

fn last_extension(path: &Path) -> String {
    path.extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

/// Returns whether a name ends as that of a compressed file which Murmur reads.
pub(super) fn is_compressed(path: &Path) -> bool {
    ["gz", "gzip", "zst", "zstd"].contains(&last_extension(path).as_str())
}

/// Returns the kind of a file for a report, such as `.md` or `.json.gz`.
pub(crate) fn kind(path: &Path) -> String {
    let (inner, last) = (last_extension(&path.with_extension("")), last_extension(path));
    let is_packed = is_compressed(path) || ["xz", "bz2", "lz4"].contains(&last.as_str());
    let kind = match () {
        () if last.is_empty() => return "without an extension".to_owned(),
        () if is_packed && inner.starts_with(char::is_alphabetic) => format!(".{inner}.{last}"),
        () => format!(".{last}"),
    };
    kind.replace(char::is_control, "\u{fffd}")
}

/// Returns the error for one record of a file.
pub(crate) fn record(path: &Path, place: String, fault: String) -> SourceError {
    SourceError::Record {
        path: path.to_owned(),
        place,
        fault,
    }
}
