//! Estimates the size of a data set before it is made, so that a disk without room for it is noticed at the start.

use std::path::Path;

use crate::manifest::token_bytes;
use crate::prepare::PrepareOptions;
use crate::source::{self, Document, Place, SourceFile};
use crate::tokenize::{Preprocessed, Preprocessor, tokens};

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
    let documents = here.flat_map(|path| source::documents(path, path, &options.reading));
    let preprocessor = Preprocessor::new(&options.tokenizer);
    let (mut sample, mut bytes) = (Vec::new(), 0);
    for document in documents {
        let Ok((document, size)) = document.map(shortened) else {
            break; // The preparation will report this error, or leave the file out.
        };
        match preprocessor.preprocess(crate::source::Item::Document(document), 0) {
            Ok(Some(document)) => sample.push(document),
            Ok(None) => continue,
            Err(_) if options.skips_bad => {}
            Err(_) => break,
        }
        bytes += size;
        if bytes >= SAMPLE {
            break;
        }
    }
    let width = token_bytes(options.tokenizer.size(), sample.iter().any(Preprocessed::is_chat));
    let sample = tokens(sample, &options.tokenizer).ok()?;
    let count: usize = sample.iter().map(|(_, tokens)| tokens.len()).sum();
    (bytes > 0).then(|| (count * width) as f64 / bytes as f64)
}

/// Cuts a text to its first [`SAMPLE`] characters. Returns the document, and about how many bytes it takes in a file.
fn shortened(document: Document) -> (Document, usize) {
    match document {
        Document::Text(text) => {
            let text: String = text.chars().take(SAMPLE).collect();
            let size = text.len();
            (Document::Text(text), size)
        }
        Document::Chat(messages) => {
            let size = messages.iter().map(|message| message.to_string().len()).sum();
            (Document::Chat(messages), size)
        }
        Document::Tokens { ids, is_whole } => {
            let size = 2 * ids.len();
            (Document::Tokens { ids, is_whole }, size)
        }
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
