//! Turns documents into tokens. Preparing a data set and checking it later ([`provenance`](crate::provenance)) both use
//! this code, because both must get exactly the same tokens.

use std::cell::OnceCell;

use crate::chat::{ChatError, ChatTemplate, Piece};
use crate::manifest::NO_LOSS;
use crate::source::{Document, Item};
use crate::vocabulary::{Vocabulary, VocabularyError};

/// The largest share of the text that may be held out, in thousandths.
pub(crate) const MAX_HELD_OUT_PERMILLE: u32 = 500;

/// A document that is not empty, and is ready to become tokens.
pub(crate) struct Preprocessed {
    body: Body,
    /// The first 8 bytes of the hash of its text.
    pub hash: u64,
    /// The index of the source file that it comes from.
    pub file: usize,
}

enum Body {
    Text(String),
    Chat(Vec<Piece>),
    Tokens { ids: Vec<u32>, is_whole: bool },
}

/// Makes documents ready to become tokens: writes conversations as text, and checks the ids of documents that already
/// consist of tokens.
pub(crate) struct Preprocessor<'a> {
    vocabulary: &'a Vocabulary,
    template: OnceCell<Result<ChatTemplate, String>>,
}

impl<'a> Preprocessor<'a> {
    pub fn new(vocabulary: &'a Vocabulary) -> Self {
        Self {
            vocabulary,
            template: OnceCell::new(),
        }
    }

    /// Makes a document ready to become tokens, or returns `None` if it is empty. `file` is the index of its source
    /// file.
    ///
    /// # Errors
    /// A conversation has no answer, the vocabulary has no chat template that can write it, or a token id is outside
    /// the vocabulary.
    pub fn preprocess(&self, item: Item, file: usize) -> Result<Option<Preprocessed>, String> {
        let document = match item {
            Item::Document(document) => document,
            Item::Skipped(_) => return Ok(None),
            Item::Conversation(conversation) => {
                let messages = conversation.messages.iter().map(|message| serde_json::json!(message));
                Document::Chat(messages.collect())
            }
            Item::Part(text) => Document::Text(text),
        };
        let mut hasher = blake3::Hasher::new();
        let body = match document {
            Document::Text(text) if text.trim().is_empty() => return Ok(None),
            Document::Chat(messages) if messages.is_empty() => return Ok(None),
            Document::Tokens { ids, .. } if ids.is_empty() => return Ok(None),
            Document::Text(text) => {
                hasher.update(text.as_bytes());
                Body::Text(text)
            }
            Document::Chat(messages) => {
                let template = self.template.get_or_init(|| match self.vocabulary.chat_template() {
                    Ok(Some(template)) => Ok(template),
                    Ok(None) => Err(format!(
                        "this is a conversation, and the vocabulary {} has no chat template: choose the tokenizer of a model that was made for chat",
                        self.vocabulary.name()
                    )),
                    Err(error) => Err(error.to_string()),
                });
                let template = template.as_ref().map_err(Clone::clone)?;
                let pieces = template
                    .pieces(&messages)
                    .map_err(|error: ChatError| error.to_string())?;
                for piece in &pieces {
                    hasher
                        .update(piece.text.as_bytes())
                        .update(&[u8::from(piece.is_answer)]);
                }
                Body::Chat(pieces)
            }
            Document::Tokens { ids, is_whole } => {
                let size = self.vocabulary.size();
                if let Some(id) = ids.iter().find(|id| **id as usize >= size) {
                    return Err(format!(
                        "token {id} is outside the vocabulary, which has {size}: name the tokenizer that made these tokens"
                    ));
                }
                for id in &ids {
                    hasher.update(&id.to_le_bytes());
                }
                Body::Tokens { ids, is_whole }
            }
        };
        let hash = first_bytes(&hasher.finalize());
        Ok(Some(Preprocessed { body, hash, file }))
    }
}

impl Preprocessed {
    pub fn is_chat(&self) -> bool {
        matches!(self.body, Body::Chat(_))
    }

    /// Returns the size of the text in bytes.
    pub fn text_bytes(&self, vocabulary: &Vocabulary) -> usize {
        match &self.body {
            Body::Text(text) => text.len(),
            Body::Chat(pieces) => pieces.iter().map(|piece| piece.text.len()).sum(),
            Body::Tokens { ids, .. } => vocabulary.text_len(ids.iter().copied()),
        }
    }
}

/// Returns each document with its tokens. Adds the token for the end of a document where a whole document lacks it.
/// Tokens that the model is not trained to predict have the bit [`NO_LOSS`].
pub(crate) fn tokens(
    documents: Vec<Preprocessed>,
    vocabulary: &Vocabulary,
) -> Result<Vec<(Preprocessed, Vec<u32>)>, VocabularyError> {
    let end = vocabulary.end_of_document()?;
    let (mut texts, mut rendered): (Vec<&str>, Vec<&str>) = (Vec::new(), Vec::new());
    for document in &documents {
        match &document.body {
            Body::Text(text) => texts.push(text),
            Body::Chat(pieces) => rendered.extend(pieces.iter().map(|piece| piece.text.as_str())),
            Body::Tokens { .. } => {}
        }
    }
    let mut texts = vocabulary.encode_all(&texts)?.into_iter();
    let mut rendered = vocabulary.encode_rendered(&rendered)?.into_iter();
    let mut all = Vec::with_capacity(documents.len());
    for mut document in documents {
        let ids = match &mut document.body {
            Body::Text(_) => {
                let mut ids = texts.next().unwrap_or_default();
                ids.push(end);
                ids
            }
            Body::Chat(pieces) => {
                let mut ids = Vec::new();
                let mut has_end = false;
                for piece in pieces {
                    let own = rendered.next().unwrap_or_default();
                    has_end = own.iter().any(|id| *id == end || vocabulary.ends().contains(id));
                    let mark = if piece.is_answer { 0 } else { NO_LOSS };
                    ids.extend(own.into_iter().map(|id| id | mark));
                }
                // Most chat templates write an end token after an answer themselves.
                ids.extend((!has_end).then_some(end));
                ids
            }
            Body::Tokens { ids, is_whole } => {
                let mut ids = std::mem::take(ids);
                let lacks_end = *is_whole && ids.last() != Some(&end);
                ids.extend(lacks_end.then_some(end));
                ids
            }
        };
        all.push((document, ids));
    }
    Ok(all)
}

fn first_bytes(hash: &blake3::Hash) -> u64 {
    hash.as_bytes()[..8]
        .iter()
        .fold(0, |value, &byte| value << 8 | u64::from(byte))
}

/// Once the data set has this many sequences, the ends of documents are held out until they make up one sequence, even
/// if `held_out_permille` is tiny. If it is 0, nothing is held out.
const SMALL_TEXT: u64 = 8;

/// Decides how many tokens at the end of each document are held out, so that the model is not trained on them.
///
/// A long document has a share of its own tokens held out, so that the held-out loss covers every kind of text. If that
/// share is shorter than a sequence, the document's hash decides: either its last sequence is held out (the whole
/// document, if it is shorter than a sequence), or nothing. Copies of a short text have the same hash, so they are all
/// held out or all trained on (except where [`SMALL_TEXT`] applies).
///
/// The model does not learn to predict the questions in a conversation. A held-out sequence inside one long question
/// would have no token to predict. So the held-out tokens never include `seq_len` tokens of a question in a row; see
/// [`answered`].
pub(crate) struct Split {
    permille: u64,
    seq_len: u64,
    seen: u64,
    held_out: u64,
}

impl Split {
    /// Begins after earlier documents with `seen` tokens, of which `held_out` were held out.
    pub fn new(permille: u32, seq_len: usize, seen: u64, held_out: u64) -> Self {
        Self {
            permille: permille.min(MAX_HELD_OUT_PERMILLE).into(),
            seq_len: seq_len as u64,
            seen,
            held_out,
        }
    }

    /// Returns how many tokens at the end of the next document are held out.
    pub fn held_out_of(&mut self, document: &[u32], hash: u64) -> usize {
        let (tokens, sequence) = (document.len() as u64, self.seq_len + 1);
        self.seen += tokens;
        let share = tokens * self.permille; // in thousandths
        let piece = tokens.min(sequence);
        // Hashes are uniform, so this is true with probability `share / (1000 * piece)`. On average, the share is then
        // held out.
        let is_drawn = (u128::from(hash) * u128::from(1000 * piece)) >> 64 < u128::from(share);
        let is_due = self.permille > 0 && self.held_out < sequence && self.seen >= SMALL_TEXT * sequence;
        let taken = match share / 1000 {
            share if share >= sequence => share,
            _ if is_drawn || is_due => piece,
            _ => 0,
        };
        let taken = answered(document, taken, self.seq_len);
        self.held_out += taken as u64;
        taken
    }
}

/// Returns the length of the longest end of a document, up to `most` tokens, in which fewer than `seq_len` tokens in a
/// row have the bit [`NO_LOSS`].
///
/// The last token of a document never has this bit. So no `seq_len` tokens in a row have it in the whole held-out
/// stream, and every sequence has at least one target that the model is trained to predict.
fn answered(document: &[u32], most: u64, seq_len: u64) -> usize {
    let mut given = 0;
    let mut is_near_answer = |token: u32| {
        given = if token & NO_LOSS == 0 { 0 } else { given + 1 };
        given < seq_len
    };
    let last = document.iter().rev().take(most as usize);
    last.take_while(|token| is_near_answer(**token)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_holds_for_long_and_for_short_documents_and_copies_lie_on_one_side() {
        for (len, hashes) in [(100_000, 10), (3000, 2000), (40, 100_000)] {
            let mut split = Split::new(20, 256, 0, 0);
            let hash = |i: u64| first_bytes(&blake3::hash(&i.to_le_bytes()));
            let document = vec![0; len];
            let first: Vec<usize> = (0..hashes).map(|i| split.held_out_of(&document, hash(i))).collect();
            let share = 1000 * split.held_out / split.seen;
            assert!(
                (17..=23).contains(&share),
                "{share} thousandths of documents with {len} tokens"
            );
            let again = (0..hashes).map(|i| split.held_out_of(&document, hash(i)));
            let other = first.iter().zip(again).filter(|(first, again)| *first != again);
            assert!(other.count() <= 7, "only those that made up the first sequence");
        }
    }
}
