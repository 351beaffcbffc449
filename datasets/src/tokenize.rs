//! Turns documents into tokens. Preparing a data set and checking it later ([`provenance`](crate::provenance)) both use
//! this code, because both must get exactly the same tokens. The vocabulary says by which [`Rules`].

mod mask;
mod slices;
mod special;
#[cfg(test)]
mod transformers;

use std::borrow::Cow;
use std::cell::OnceCell;

use serde_json::Value;

use self::slices::Slice;
pub(crate) use self::slices::{Input, Slices};
use self::special::SpecialNames;
use crate::chat::{ChatError, ChatTemplate, FirstTemplate, LeftOut};
use crate::manifest::NO_LOSS;
use crate::message::{Conversation, is_answer, is_learned, is_void, texts};
use crate::rules::Rules;
use crate::source::{Document, Item};
use crate::system::SharedSystem;
use crate::vocabulary::{Vocabulary, VocabularyError};

/// The result of preprocessing a document.
pub(crate) enum Outcome {
    Ready(Preprocessed),
    /// It is left out. The reason follows a count in the report.
    Skipped(Cow<'static, str>),
    /// It is a conversation with this many tokens, which no sequence can hold.
    TooLong(usize),
}

/// A document that is not empty, or a slice of one, and is ready to become tokens.
pub(crate) struct Preprocessed {
    body: Body,
    /// The first 8 bytes of the hash of its text.
    pub hash: u64,
    /// The index of the source file that it comes from.
    pub file: usize,
    /// The size of its text in bytes.
    pub bytes: usize,
    /// The parts of a conversation that its tokens lack, as phrases for the report.
    pub missing: Vec<String>,
    /// The role of each message whose role nobody knows.
    pub unknown_roles: Vec<String>,
    /// The first name of a special token in its text, or in the texts of its messages.
    pub special_name: Option<String>,
    pub system: SharedSystem,
}

enum Body {
    Text(Slice),
    Chat { ids: Vec<u32>, is_packed: bool },
    Tokens { ids: Vec<u32>, is_whole: bool },
}

/// Makes documents ready to become tokens: tokenizes conversations, and checks the ids of documents that already consist
/// of tokens.
pub(crate) struct Preprocessor<'a> {
    vocabulary: &'a Vocabulary,
    seq_len: usize,
    template: OnceCell<Result<ChatTemplate, String>>,
    first_template: OnceCell<Result<Option<FirstTemplate>, String>>,
    special_names: OnceCell<SpecialNames>,
}

impl<'a> Preprocessor<'a> {
    pub fn new(vocabulary: &'a Vocabulary, seq_len: usize) -> Self {
        Self {
            vocabulary,
            seq_len,
            template: OnceCell::new(),
            first_template: OnceCell::new(),
            special_names: OnceCell::new(),
        }
    }

    /// Makes a document ready to become tokens. `file` is the index of its source file.
    ///
    /// # Errors
    /// The vocabulary has no chat template that can write a conversation, or a token id is outside the vocabulary.
    pub fn preprocess(&self, input: Input, file: usize) -> Result<Outcome, String> {
        let mut outcome = match input {
            Input::Slice(slice) if slice.is_first && slice.is_last && slice.text.trim().is_empty() => EMPTY,
            Input::Slice(slice) => {
                let (hash, bytes) = (slice.hash, slice.text.len() - slice.overlap.0);
                Outcome::Ready(Preprocessed {
                    special_name: self.special_name_in(&slice.text),
                    ..Preprocessed::new(Body::Text(slice), &hash, bytes)
                })
            }
            Input::Other(Item::Conversation(conversation)) => self.conversation(&conversation)?,
            Input::Other(Item::Document(Document::Chat(messages))) => {
                let pieces = self.first_pieces(&messages)?;
                pieces.and_then(|pieces| self.by_first_rules(pieces)).unwrap_or(EMPTY)
            }
            Input::Other(Item::Document(Document::Tokens { ids, is_whole })) if !ids.is_empty() => {
                self.finished_tokens(ids, is_whole)?
            }
            Input::Other(Item::Skipped(reason)) => Outcome::Skipped(reason.into()),
            Input::Other(_) => EMPTY,
        };
        if let Outcome::Ready(ready) = &mut outcome {
            ready.file = file;
        }
        Ok(outcome)
    }

    fn special_name_in(&self, text: &str) -> Option<String> {
        let names = self.special_names.get_or_init(|| SpecialNames::of(self.vocabulary));
        names.first_in(text).map(str::to_owned)
    }

    fn conversation(&self, conversation: &Conversation) -> Result<Outcome, String> {
        let messages = &conversation.messages;
        if messages.is_empty() {
            return Ok(EMPTY);
        }
        let vocabulary = self.vocabulary.for_conversations();
        let template = self.template.get_or_init(|| {
            let own = vocabulary.chat_template().transpose();
            let plain = || Some(ChatTemplate::new(&vocabulary.plain_template()?, Vec::new()));
            let missing = || format!(
                "this is a conversation, and the vocabulary {} has no chat template, and no token with which an answer could end: choose another tokenizer, such as gpt2",
                vocabulary.name()
            );
            own.or_else(plain).ok_or_else(missing)?.map_err(|error| error.to_string())
        });
        let template = template.as_ref().map_err(Clone::clone)?;
        if messages.iter().any(is_void) {
            return Ok(Outcome::Skipped(
                "conversations with a message that has no content".into(),
            ));
        }
        if !messages.iter().any(is_learned) {
            return Ok(Outcome::Skipped(match messages.iter().any(is_answer) {
                true => "conversations whose answers are all marked as not to be learned".into(),
                false => "conversations without an answer (the role assistant)".into(),
            }));
        }
        let applied = template.applied(conversation);
        let unwritten = messages.iter().filter(|_| applied.is_none()).flat_map(texts);
        let unwritten: Vec<&str> = unwritten.map(|text| template.without_ending(text)).collect();
        let special_name = unwritten.iter().find_map(|text| self.special_name_in(text));
        let is_nested = |header: &&str| {
            self.special_name_in(header).is_some() && unwritten.iter().any(|text| text.contains(header))
        };
        if special_name.is_some() && template.headers().iter().any(is_nested) {
            return Ok(Outcome::Skipped(
                "conversations with a message that has turns of the chat template in its text".into(),
            ));
        }
        let came_written = applied.is_some();
        let written = match applied.map_or_else(|| template.write(conversation), Ok) {
            Ok(written) => written,
            Err(ChatError::LeftOut(reason)) => return Ok(Outcome::Skipped(reason.to_string().into())),
            Err(error) => return Err(error.to_string()),
        };
        // So much text fits into no sequence. Tokenizing it would only take memory.
        if written.text.len() > 2 << 20 && written.text.len() / 64 > self.seq_len {
            return Ok(Outcome::TooLong(written.text.len() / 4));
        }
        let encode = || {
            let ids = vocabulary.encode_written(&written.text)?;
            match ids.len() > self.seq_len {
                true => Ok(ids),
                false => mask::masked(&written.text, &ids, &written.answers, vocabulary),
            }
        };
        let ids = encode().map_err(|error| error.to_string())?;
        if ids.len() > self.seq_len {
            return Ok(Outcome::TooLong(ids.len()));
        }
        if ids.iter().all(|id| id & NO_LOSS != 0) {
            return Ok(Outcome::Skipped(LeftOut::Answers.to_string().into()));
        }
        let hash = hash_of(&ids);
        let unused = conversation.unused.iter();
        let unused = unused.map(|name| format!("fields {name:?} that do not fit into their conversation"));
        Ok(Outcome::Ready(Preprocessed {
            missing: written.missing.into_iter().chain(unused).collect(),
            special_name,
            unknown_roles: written.unknown_roles,
            system: match came_written {
                true => SharedSystem::Unknown,
                false => SharedSystem::of(conversation, &written.text),
            },
            ..Preprocessed::new(Body::Chat { ids, is_packed: true }, &hash, written.text.len())
        }))
    }

    /// Returns the pieces of a conversation, unless [`Rules::First`] refused it.
    fn first_pieces(&self, messages: &[Value]) -> Result<Option<Vec<(String, bool)>>, String> {
        let read = || {
            self.vocabulary
                .first_chat_template()
                .transpose()
                .map_err(|error| error.to_string())
        };
        match self.first_template.get_or_init(read).as_ref()? {
            Some(template) => template.pieces(messages).map_err(|error| error.to_string()),
            None => Ok(None),
        }
    }

    /// Tokenizes a conversation piece by piece.
    fn by_first_rules(&self, pieces: Vec<(String, bool)>) -> Option<Outcome> {
        let vocabulary = self.vocabulary;
        let end = vocabulary.end_of_document().ok()?;
        let (mut ids, mut hasher, mut has_end) = (Vec::new(), blake3::Hasher::new(), false);
        for (text, is_answer) in pieces {
            hasher.update(text.as_bytes()).update(&[u8::from(is_answer)]);
            let own = vocabulary.encode_rendered(&[&text]).ok()?.concat();
            has_end = own.iter().any(|id| *id == end || vocabulary.ends().contains(id));
            ids.extend(own.into_iter().map(|id| if is_answer { id } else { id | NO_LOSS }));
        }
        ids.extend((!has_end).then_some(end));
        let body = Body::Chat { ids, is_packed: false };
        Some(Outcome::Ready(Preprocessed::new(
            body,
            &hasher.finalize(),
            hasher.count() as usize,
        )))
    }

    fn finished_tokens(&self, ids: Vec<u32>, is_whole: bool) -> Result<Outcome, String> {
        let size = self.vocabulary.size();
        if let Some(id) = ids.iter().find(|id| **id as usize >= size) {
            return Err(format!(
                "token {id} is outside the vocabulary, which has {size}: name the tokenizer that made these tokens"
            ));
        }
        let (hash, bytes) = (hash_of(&ids), self.vocabulary.text_len(ids.iter().copied()));
        Ok(Outcome::Ready(Preprocessed::new(
            Body::Tokens { ids, is_whole },
            &hash,
            bytes,
        )))
    }
}

const EMPTY: Outcome = Outcome::Skipped(Cow::Borrowed("empty"));

fn hash_of(ids: &[u32]) -> blake3::Hash {
    blake3::hash(&ids.iter().flat_map(|id| id.to_le_bytes()).collect::<Vec<u8>>())
}

impl Preprocessed {
    fn new(body: Body, hash: &blake3::Hash, bytes: usize) -> Self {
        let first_bytes = hash.as_bytes()[..8].iter();
        Self {
            body,
            hash: first_bytes.fold(0, |value, &byte| value << 8 | u64::from(byte)),
            file: 0,
            bytes,
            missing: Vec::new(),
            unknown_roles: Vec::new(),
            special_name: None,
            system: SharedSystem::default(),
        }
    }

    pub fn is_chat(&self) -> bool {
        matches!(self.body, Body::Chat { .. })
    }

    /// Returns whether its tokens must stay in one sequence.
    pub fn is_packed(&self) -> bool {
        matches!(self.body, Body::Chat { is_packed: true, .. })
    }

    /// Returns whether no more slices of its document follow.
    pub fn ends_document(&self) -> bool {
        !matches!(&self.body, Body::Text(slice) if !slice.is_last)
    }

    pub fn plain_text(&self) -> Option<&str> {
        match &self.body {
            Body::Text(slice) => Some(&slice.text),
            _ => None,
        }
    }
}

/// Returns each document with its tokens. A text begins with the tokens that the tokenizer puts before a text. A whole
/// document ends with the token for the end of a document. Tokens that the model is not trained to predict have the bit
/// [`NO_LOSS`].
pub(crate) fn tokens(
    documents: Vec<Preprocessed>,
    vocabulary: &Vocabulary,
) -> Result<Vec<(Preprocessed, Vec<u32>)>, VocabularyError> {
    let end = vocabulary.end_of_document()?;
    let begin = if vocabulary.rules() == Rules::First {
        &[]
    } else {
        vocabulary.begin()
    };
    let texts: Vec<&str> = documents.iter().filter_map(Preprocessed::plain_text).collect();
    let mut texts = vocabulary.encode_all(&texts)?.into_iter();
    let mut all = Vec::with_capacity(documents.len());
    for mut document in documents {
        let ids = match &mut document.body {
            Body::Text(slice) => {
                let mut ids = texts.next().unwrap_or_default();
                let first = if slice.is_first { begin } else { &[] };
                ids.splice(..slice.overlap.1.min(ids.len()), first.iter().copied());
                ids.extend(slice.is_last.then_some(end));
                ids
            }
            Body::Chat { ids, .. } => std::mem::take(ids),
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
