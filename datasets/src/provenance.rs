//! Shows from which source file each token of a data set comes. `sources.json` lists the source files with their
//! hashes, and how many tokens each gave. The manifest contains the hash of `sources.json`, and a run's configuration
//! contains the hash of the manifest. So anyone who has one of the files, or can download it, can check that the run
//! trains on it: [`check`] reads the file again, and compares its tokens with those at their places in the data set.

mod pieces;

use std::borrow::Cow;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

pub use self::pieces::{Piece, Pieces};
use crate::layout::Layout;
use crate::manifest::{Manifest, Part};
use crate::order::Permutation;
use crate::rules::Rules;
use crate::source::{self, Place, Reading, SourceError, SourceFile};
use crate::tokenize::{Outcome, Preprocessor, Slices, tokens};
use crate::vocabulary::{Vocabulary, VocabularyError};

/// The largest size of `sources.json` in bytes.
pub const MAX_PROVENANCE_BYTES: usize = 64 << 20;

/// The first bytes of `sources.json` in a data set of several pieces.
const PIECES: &[u8] = br#"{"pieces":"#;

/// Amount of text that is tokenized at once, in bytes.
const BATCH: usize = 4 << 20;

/// Returns the path of the list of sources in a data folder.
pub fn provenance_path(dir: &Path) -> PathBuf {
    dir.join("sources.json")
}

/// The sources of a data set, and how they were read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored<'static>")]
pub struct Provenance {
    pub reading: Reading,
    pub held_out_permille: u32,
    pub files: Vec<SourceEntry>,
    /// The system message of all conversations, which is empty if they share none. Absent without conversations, if some have
    /// tools or came written already, and in data sets of release 0.5.0 or earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system: Option<String>,
}

/// A file from which a data set was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceEntry {
    /// The file's path, beginning with the file or folder that the user named, or its URL.
    pub name: String,
    pub bytes: u64,
    /// The BLAKE3 hash of the file in hex, or `None` for a pipe, which nobody can read again.
    pub hash: Option<String>,
    /// Number of this file's documents that are in the data set.
    pub documents: u64,
    pub train_tokens: u64,
    pub held_out_tokens: u64,
    /// The indices of this file's documents that were left out because an earlier document has the same text. Each
    /// megabyte of a long text has an index of its own.
    pub copies: Vec<u64>,
}

impl SourceEntry {
    /// Describes the file at `path`. The numbers of documents and tokens are zero until the file has been read.
    pub(crate) fn new(file: &SourceFile, path: &Path) -> io::Result<Self> {
        let found = fs::metadata(path)?;
        let hash = found.is_file().then(|| hash_of(path)).transpose()?;
        Ok(Self {
            // Other users will see the name in their terminals, so control characters are replaced.
            name: file.name.to_string_lossy().replace(char::is_control, "\u{fffd}"),
            bytes: found.len(),
            hash,
            documents: 0,
            train_tokens: 0,
            held_out_tokens: 0,
            copies: Vec::new(),
        })
    }
}

fn hash_of(path: &Path) -> io::Result<String> {
    // The file is not mapped into memory, because another program may shorten it meanwhile.
    let mut hasher = blake3::Hasher::new();
    Ok(hasher.update_reader(File::open(path)?)?.finalize().to_hex().to_string())
}

/// A list of sources cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ProvenanceError {
    #[error("cannot read {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} is not the list of sources that the manifest names", path.display())]
    WrongHash { path: PathBuf },
    #[error("{} is not valid: {reason}", path.display())]
    Malformed { path: PathBuf, reason: String },
}

/// The content of `sources.json`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored<'a> {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    rules: Option<u32>,
    reading: Cow<'a, Reading>,
    held_out_permille: u32,
    files: Cow<'a, [SourceEntry]>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    system: Option<String>,
    /// The spans of a streamed data set, which `stream::Index` reads.
    #[serde(default, skip_serializing, rename = "stream")]
    _stream: IgnoredAny,
}

impl From<Stored<'_>> for Provenance {
    fn from(stored: Stored<'_>) -> Self {
        Self {
            reading: stored.reading.into_owned(),
            held_out_permille: stored.held_out_permille,
            files: stored.files.into_owned(),
            system: stored.system,
        }
    }
}

impl Provenance {
    fn stored(&self, rules: Rules) -> Stored<'_> {
        Stored {
            rules: rules.number(),
            reading: Cow::Borrowed(&self.reading),
            held_out_permille: self.held_out_permille,
            files: Cow::Borrowed(&self.files),
            system: self.system.clone(),
            _stream: IgnoredAny,
        }
    }

    pub(crate) fn to_bytes(&self, rules: Rules) -> Vec<u8> {
        // Cannot fail: all fields are numbers and strings.
        serde_json::to_vec(&self.stored(rules)).unwrap_or_else(|e| unreachable!("a list of sources serializes: {e}"))
    }

    /// Returns the rules by which the data set of `manifest` was made. The manifest's hash of this list covers them.
    /// For a streamed data set, only its index knows them, and this returns the earliest that can stream.
    pub fn rules(&self, manifest: &Manifest) -> Rules {
        let is_named = |rules: &Rules| *blake3::hash(&self.to_bytes(*rules)).as_bytes() == manifest.sources;
        let earliest = if manifest.is_streamed() {
            Rules::Second
        } else {
            Rules::First
        };
        [Rules::Third, Rules::Second]
            .into_iter()
            .find(is_named)
            .unwrap_or(earliest)
    }

    /// Reads the list of sources of a data folder that was prepared as a whole. [`Pieces::open`] reads any.
    pub fn open(dir: &Path, manifest: &Manifest) -> Result<Self, ProvenanceError> {
        let (bytes, path) = (read_checked(dir, manifest)?, provenance_path(dir));
        Self::read(&bytes, manifest).map_err(|reason| ProvenanceError::Malformed { path, reason })
    }

    pub(crate) fn read(bytes: &[u8], manifest: &Manifest) -> Result<Self, String> {
        if bytes.starts_with(PIECES) {
            return Err("it lists several pieces, which `Pieces::open` reads".to_owned());
        }
        let stored: Stored<'_> = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
        stored.checked(manifest)
    }
}

/// Reads `sources.json`, and checks its hash.
pub(crate) fn read_checked(dir: &Path, manifest: &Manifest) -> Result<Vec<u8>, ProvenanceError> {
    let path = provenance_path(dir);
    match fs::read(&path) {
        Ok(bytes) if *blake3::hash(&bytes).as_bytes() == manifest.sources => Ok(bytes),
        Ok(_) => Err(ProvenanceError::WrongHash { path }),
        Err(source) => Err(ProvenanceError::Io { path, source }),
    }
}

impl Stored<'_> {
    /// Checks that the files give the sequences of `manifest`.
    fn checked(self, manifest: &Manifest) -> Result<Provenance, String> {
        if self.rules > Rules::CURRENT.number() {
            return Err("a later version of Murmur made it: update Murmur".to_owned());
        }
        // The last target of packed conversations belongs to no file.
        let last_target = u64::from(self.rules.is_none() || !manifest.masked);
        let list = Provenance::from(self);
        if list.files.iter().any(|file| file.name.contains(char::is_control)) {
            return Err("a name has control characters".to_owned());
        }
        // The tokens of all files fill the sequences of a part, except for a short rest at the end.
        for (part, name) in [(Part::Train, "training"), (Part::HeldOut, "held-out")] {
            let each = list.files.iter().map(|file| file.tokens(part));
            let tokens = each.fold(0, u64::saturating_add);
            // A streamed data set counts its held-out sequences without their last targets.
            let last_target = last_target * u64::from(part == Part::Train || !manifest.is_streamed());
            let (found, expected) = (
                manifest.sequences(part),
                tokens.saturating_sub(last_target) / manifest.seq_len as u64,
            );
            if found != expected {
                return Err(format!(
                    "its files give {expected} {name} sequences, and the data set has {found}"
                ));
            }
        }
        Ok(list)
    }
}

impl SourceEntry {
    pub(crate) fn tokens(&self, part: Part) -> u64 {
        match part {
            Part::Train => self.train_tokens,
            Part::HeldOut => self.held_out_tokens,
        }
    }
}

/// Why a source file could not be confirmed as the origin of its part of the data set.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    /// The file differs from the one that was prepared.
    #[error("{name} is not the file that was prepared: its hash is {found}, and the data set names {expected}")]
    OtherFile {
        name: String,
        expected: String,
        found: String,
    },
    #[error("{name} came from a pipe or from tokens of an earlier format, and cannot be read again")]
    Pipe { name: String },
    #[error(
        "{name} gives other tokens than the data set has: sequence {sequence} differs. The data set was not made from this file alone"
    )]
    OtherTokens { name: String, sequence: u64 },
    #[error("{name} gives {found} tokens, and the data set says {expected}")]
    OtherCount { name: String, expected: u64, found: u64 },
    /// The tokens differ, but the data set follows earlier [`Rules`].
    #[error(
        "{name} gives other tokens than the data set has, but an earlier version of Murmur prepared it by other rules. So this neither confirms the data set nor shows a forgery. Check it with that version, or prepare it again"
    )]
    EarlierRules { name: String },
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Vocabulary(#[from] VocabularyError),
    /// A sequence of the data set cannot be read.
    #[error("{0}")]
    Sequence(String),
}

/// Returns a sequence of the data set by its part and number, or a message why it cannot be read.
pub type ReadSequence<'a> = &'a mut dyn FnMut(Part, u64) -> Result<Vec<u32>, String>;

/// Checks that the data set has the tokens of source file number `file`. `path` is where that file lies now, and `read`
/// returns sequences of the data set. Compares up to `most` of the file's sequences in each part, spread evenly, and
/// returns how many it compared.
/// `vocabulary` must have the data set's [rules](Provenance::rules).
///
/// # Panics
/// If there is no such file.
pub fn check(
    manifest: &Manifest,
    list: &Provenance,
    file: usize,
    path: &Path,
    vocabulary: &Vocabulary,
    most: u64,
    read: ReadSequence<'_>,
) -> Result<u64, CheckError> {
    let entry = &list.files[file];
    let name = || entry.name.clone();
    let expected = entry.hash.clone().ok_or_else(|| CheckError::Pipe { name: name() })?;
    let found = hash_of(path).map_err(|error| SourceError::io(path, error))?;
    if found != expected {
        return Err(CheckError::OtherFile {
            name: name(),
            expected,
            found,
        });
    }
    let before = |part: Part| list.files[..file].iter().map(|file| file.tokens(part)).sum::<u64>();
    let starts = [Part::Train, Part::HeldOut].map(before);
    let end = vocabulary.end_of_document()?;
    let mut layout = Layout::new(list.held_out_permille, manifest.seq_len, end, starts).with_packing(manifest.packing);
    let mut parts = [Part::Train, Part::HeldOut]
        .map(|part| Comparison::new(manifest, part, before(part), entry.tokens(part), most));
    let is_earlier = list.rules(manifest) < Rules::CURRENT;
    let explain = |fault| match fault {
        Difference::At(_) if is_earlier => CheckError::EarlierRules { name: name() },
        Difference::At(sequence) => CheckError::OtherTokens { name: name(), sequence },
        Difference::Unread(reason) => CheckError::Sequence(reason),
    };
    let mut compare = |part: Part, tokens: &[u32]| parts[part as usize].push(tokens, read).map_err(explain);
    let preprocessor = Preprocessor::new(vocabulary, manifest.seq_len);
    let items = source::items(
        vocabulary.rules(),
        Path::new(&entry.name),
        path,
        &list.reading.as_stored(),
    );
    let inputs = (0..).zip(Slices::new(items, vocabulary));
    let inputs = inputs.filter(|(number, _)| entry.copies.binary_search(number).is_err());
    // Documents that cannot be used are passed over, as in preparation.
    let mut documents = inputs
        .filter_map(|(_, input)| match preprocessor.preprocess(input.ok()?, file) {
            Ok(Outcome::Ready(document)) => Some(document),
            _ => None,
        })
        .fuse();
    loop {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH
            && let Some(document) = documents.next()
        {
            bytes += document.bytes + 1;
            batch.push(document);
        }
        if batch.is_empty() {
            break;
        }
        for (document, tokens) in tokens(batch, vocabulary)? {
            layout.push(&tokens, document.hash, document.is_packed(), &mut compare)?;
        }
    }
    layout.end_file(&mut compare)?;
    for part in &mut parts {
        if manifest.masked {
            part.finish(read).map_err(explain)?;
        }
        if part.found != part.expected && is_earlier {
            return Err(CheckError::EarlierRules { name: name() });
        }
        if part.found != part.expected {
            return Err(CheckError::OtherCount {
                name: name(),
                expected: part.expected,
                found: part.found,
            });
        }
    }
    Ok(parts.iter().map(|part| part.compared).sum())
}

/// Compares the tokens of a file with the sequences of a part.
struct Comparison {
    part: Part,
    seq_len: u64,
    /// Maps each sequence, in the order of the text, to its place in the shuffled part. `None` if the part is empty.
    places: Option<Permutation>,
    sequences: u64,
    /// Every `stride`-th sequence is compared.
    stride: u64,
    /// The number of the next sequence that begins in this file, in the order of the text.
    next: u64,
    /// The position of the first token in `rest`, among all tokens of the part in the order of the text. `rest` holds
    /// the tokens that are still needed, to compare the next sequence.
    position: u64,
    rest: Vec<u32>,
    expected: u64,
    found: u64,
    compared: u64,
}

enum Difference {
    At(u64),
    Unread(String),
}

impl Comparison {
    fn new(manifest: &Manifest, part: Part, start: u64, expected: u64, most: u64) -> Self {
        let (sequences, seq_len) = (manifest.sequences(part), manifest.seq_len as u64);
        Self {
            part,
            seq_len,
            places: (sequences > 0).then(|| crate::shuffle::places(sequences)),
            sequences,
            stride: (expected / seq_len).div_ceil(most.max(1)).max(1),
            next: start.div_ceil(seq_len),
            position: start,
            rest: Vec::new(),
            expected,
            found: 0,
            compared: 0,
        }
    }

    fn push(&mut self, tokens: &[u32], read: ReadSequence<'_>) -> Result<(), Difference> {
        self.found += tokens.len() as u64;
        self.rest.extend_from_slice(tokens);
        let Some(places) = self.places else { return Ok(()) };
        loop {
            // Never negative: `rest` begins at the next sequence or before it.
            let start = (self.next * self.seq_len - self.position) as usize;
            let end = start + self.seq_len as usize + 1;
            if end > self.rest.len() || self.next >= self.sequences {
                let dropped = start.min(self.rest.len());
                self.rest.drain(..dropped);
                self.position += dropped as u64;
                return Ok(());
            }
            self.compare(places, start..end, read)?;
        }
    }

    /// Compares the file's last sequence, if it lacks only its last target. So it is with packed conversations.
    fn finish(&mut self, read: ReadSequence<'_>) -> Result<(), Difference> {
        match self.places {
            Some(places) if self.rest.len() as u64 == self.seq_len && self.next < self.sequences => {
                self.compare(places, 0..self.rest.len(), read)
            }
            _ => Ok(()),
        }
    }

    /// Compares the next sequence with these tokens of `rest`, unless it is passed over.
    fn compare(&mut self, places: Permutation, tokens: Range<usize>, read: ReadSequence<'_>) -> Result<(), Difference> {
        if self.next.is_multiple_of(self.stride) {
            let place = places.at(self.next);
            if !read(self.part, place)
                .map_err(Difference::Unread)?
                .starts_with(&self.rest[tokens])
            {
                return Err(Difference::At(place));
            }
            self.compared += 1;
        }
        self.next += 1;
        Ok(())
    }
}

/// Returns the place from which a source file can be read again, if it comes from the Hugging Face Hub. Other URLs are
/// not followed unless the user names them, because the list may come from an untrusted peer.
pub fn place_of(entry: &SourceEntry) -> Result<Option<Place>, SourceError> {
    let name = Path::new(&entry.name);
    match entry.name.starts_with("hf://") {
        true => Ok(source::list(&[name.to_owned()])?.files.pop().map(|file| file.place)),
        false => Ok(None),
    }
}
