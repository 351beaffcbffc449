//! Estimates the size of a data set before it is made, so that a disk without room for it is noticed at the start.

use std::convert::Infallible;
use std::path::{Path, PathBuf};

use crate::layout::Layout;
use crate::manifest::{MAX_SEQ_LEN, token_bytes};
use crate::message::Conversation;
use crate::prepare::PrepareOptions;
use crate::rules::Rules;
use crate::source::{self, Document, Item, Place, SourceFile};
use crate::tokenize::{Input, Outcome, Preprocessed, Preprocessor, Slices, tokens};

/// Amount of text that is tokenized for an estimate, in bytes.
const SAMPLE: usize = 1 << 20;

/// Estimates the size of the data set that these files will give, in bytes.
pub fn estimate(files: &[SourceFile], options: &PrepareOptions) -> u64 {
    let survey = Survey::of(files, options, SAMPLE);
    survey.tokens.saturating_mul(survey.token_bytes as u64)
}

/// What the first documents of some files tell about all of them.
///
/// This type is internal: only Murmur's own crates may use it, and any release may change it.
#[doc(hidden)]
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The estimated tokens of all files, with padding.
    pub tokens: u64,
    pub token_bytes: usize,
    /// The tokens of each conversation that was read, also of those that are too long.
    pub conversations: Vec<usize>,
    /// Whether other documents than conversations were read.
    pub has_plain_text: bool,
    /// Why a document could not be read.
    pub fault: Option<String>,
}

impl Survey {
    /// Reads up to `most` bytes of the files that are on this machine.
    pub fn of(files: &[SourceFile], options: &PrepareOptions, most: usize) -> Self {
        let sizes = files
            .iter()
            .map(|file| file.bytes.unwrap_or(0).saturating_mul(unpacked(&file.name)));
        let all_bytes = sizes.fold(0, u64::saturating_add);
        let mut survey = Self::default();
        let measured = survey.measure(files, options, most);
        let has_read_all = survey.fault.is_none() && files.iter().all(|file| readable(file).is_some());
        survey.tokens = match measured {
            Some((tokens, bytes)) if has_read_all && bytes < most => tokens as u64,
            Some((tokens @ 1.., bytes @ 1..)) => (all_bytes as f64 * tokens as f64 / bytes as f64) as u64,
            _ => {
                // In English, a token stands for about four bytes. A vocabulary with a chat template may be used for
                // conversations, whose tokens take 4 bytes each.
                let may_be_chat = matches!(options.tokenizer.chat_template(), Ok(Some(_)));
                survey.token_bytes = token_bytes(options.tokenizer.size(), may_be_chat);
                all_bytes / if survey.token_bytes == 1 { 1 } else { 4 }
            }
        };
        survey
    }

    /// Tokenizes the first documents. Returns their tokens, and their bytes in the files.
    fn measure(&mut self, files: &[SourceFile], options: &PrepareOptions, most: usize) -> Option<(usize, usize)> {
        let items = |path: &PathBuf| source::items(Rules::CURRENT, path, path, &options.reading);
        let inputs = files
            .iter()
            .filter_map(readable)
            .flat_map(|path| Slices::new(items(path), &options.tokenizer));
        let seq_len = options.seq_len.clamp(1, MAX_SEQ_LEN);
        let preprocessor = Preprocessor::new(&options.tokenizer, seq_len);
        let (mut sample, mut bytes) = (Vec::new(), 0);
        for input in inputs {
            let size = input.as_ref().map_or(0, size_in_file);
            let is_skipped = options.skips_bad && input.is_ok();
            match input
                .map_err(|error| error.to_string())
                .and_then(|input| preprocessor.preprocess(input, 0))
            {
                Ok(Outcome::Ready(document)) => sample.push(document),
                Ok(Outcome::TooLong(tokens)) => self.conversations.push(tokens),
                Ok(Outcome::Skipped(_)) => {}
                Err(_) if is_skipped => {}
                Err(fault) => {
                    self.fault = Some(fault);
                    break;
                }
            }
            bytes += size;
            if bytes >= most {
                break;
            }
        }
        self.token_bytes = token_bytes(options.tokenizer.size(), sample.iter().any(Preprocessed::is_chat));
        let (mut layout, mut count) = (Layout::new(0, seq_len, 0, [0; 2]), 0);
        let mut sink = |_, tokens: &[u32]| {
            count += tokens.len();
            Ok::<_, Infallible>(())
        };
        for (document, tokens) in tokens(sample, &options.tokenizer).ok()? {
            self.conversations.extend(document.is_chat().then_some(tokens.len()));
            self.has_plain_text |= !document.is_chat();
            let Ok(()) = layout.push(&tokens, document.hash, document.is_packed(), &mut sink);
        }
        let Ok(()) = layout.end_file(&mut sink);
        Some((count, bytes))
    }
}

/// Returns the path of a file on this machine. A pipe has no size; it can be read only once, so it is left alone.
fn readable(file: &SourceFile) -> Option<&PathBuf> {
    match &file.place {
        Place::Here(path) if file.bytes.is_some() => Some(path),
        _ => None,
    }
}

/// Estimates how many times larger a file becomes when it is decompressed: about four times for text, and twice for
/// Parquet.
fn unpacked(file: &Path) -> u64 {
    match file.extension().and_then(|extension| extension.to_str()) {
        Some("gz" | "gzip" | "zst" | "zstd" | "tgz") => 4,
        Some("parquet") => 2,
        _ => 1,
    }
}

/// Returns about how many bytes a document takes in a file.
fn size_in_file(input: &Input) -> usize {
    match input {
        Input::Slice(slice) => slice.text.len(),
        Input::Other(Item::Conversation(Conversation {
            messages, variables, ..
        })) => serde_json::to_vec(&(messages, variables)).map_or(0, |json| json.len()),
        Input::Other(Item::Document(Document::Tokens { ids, .. })) => 2 * ids.len(),
        Input::Other(_) => 0,
    }
}
