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
    let sizes = files
        .iter()
        .map(|file| file.bytes.unwrap_or(0).saturating_mul(unpacked(&file.name)));
    let bytes = sizes.fold(0, u64::saturating_add);
    let growth = measured(files, options).unwrap_or_else(|| usual(options));
    (bytes as f64 * growth) as u64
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

/// Returns how many bytes of tokens a byte of the files gives, measured on the first documents. Returns `None` if this
/// machine has no documents to measure.
fn measured(files: &[SourceFile], options: &PrepareOptions) -> Option<f64> {
    let here = files.iter().filter_map(|file| match &file.place {
        // A pipe has no size. It can be read only once, so it is left alone.
        Place::Here(path) if file.bytes.is_some() => Some(path),
        _ => None,
    });
    let items = |path: &PathBuf| source::items(Rules::CURRENT, path, path, &options.reading);
    let inputs = here.flat_map(|path| Slices::new(items(path), &options.tokenizer));
    let seq_len = options.seq_len.clamp(1, MAX_SEQ_LEN);
    let preprocessor = Preprocessor::new(&options.tokenizer, seq_len);
    let (mut sample, mut bytes) = (Vec::new(), 0);
    // The preparation will report an error, or leave the file out.
    for input in inputs.map_while(Result::ok) {
        let size = size_in_file(&input);
        match preprocessor.preprocess(input, 0) {
            Ok(Outcome::Ready(document)) => sample.push(document),
            Ok(_) => {}
            Err(_) if options.skips_bad => {}
            Err(_) => break,
        }
        bytes += size;
        if bytes >= SAMPLE {
            break;
        }
    }
    let width = token_bytes(options.tokenizer.size(), sample.iter().any(Preprocessed::is_chat));
    let (mut layout, mut count) = (Layout::new(0, seq_len, 0, [0; 2]), 0);
    let mut sink = |_, tokens: &[u32]| {
        count += tokens.len();
        Ok::<_, Infallible>(())
    };
    for (document, tokens) in tokens(sample, &options.tokenizer).ok()? {
        let Ok(()) = layout.push(&tokens, document.hash, document.is_packed(), &mut sink);
    }
    let Ok(()) = layout.end_file(&mut sink);
    (count > 0 && bytes > 0).then(|| (count * width) as f64 / bytes as f64)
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

/// Returns how many bytes of tokens a byte of text usually gives. In English, a token stands for about four bytes. A
/// vocabulary with a chat template may be used for conversations, whose tokens take 4 bytes each.
fn usual(options: &PrepareOptions) -> f64 {
    let may_be_chat = matches!(options.tokenizer.chat_template(), Ok(Some(_)));
    match token_bytes(options.tokenizer.size(), may_be_chat) {
        1 => 1.0,
        width => width as f64 / 4.0,
    }
}
