//! The vocabulary of any model. Murmur may be unable to read it.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use coordinatorless::types::Hash;
use datasets::source::{Document, documents};
use datasets::{Reading, Rules, VocabularyError};
use observer::output::usage;
use serde_json::{Value, json};
use trainer::checkpoint::gguf::Gguf;
use trainer::checkpoint::gguf_vocabulary;

pub const GENERATION: &str = "generation_config.json";
/// The key of `generation_config.json` that is true if a run has trained the model on conversations. A GGUF file has
/// the key only then.
pub const CHAT_KEY: &str = "murmur_chat";

/// The vocabulary of a model.
pub enum Vocabulary {
    Known(datasets::Vocabulary),
    /// No readable vocabulary, with the reason. Such a model still reads and writes token ids.
    None(String),
}

impl Vocabulary {
    /// Reads the vocabulary of a Hugging Face folder or a GGUF file.
    pub fn of_path(path: &Path) -> Self {
        if path.is_dir() {
            return datasets::Vocabulary::open(path).into();
        }
        let read = |gguf: Gguf| Ok((gguf_vocabulary(&gguf)?, gguf.get(CHAT_KEY).is_some()));
        let (mut files, has_learned_chat) = match Gguf::open(path).and_then(read) {
            Ok(found) => found,
            Err(error) => return Self::None(error.to_string()),
        };
        if has_learned_chat {
            let text = files.entry(GENERATION.to_owned()).or_default();
            let mut keys: Value = serde_json::from_str(text).unwrap_or_default();
            keys[CHAT_KEY] = json!(true);
            *text = keys.to_string();
        }
        datasets::Vocabulary::from_files(files).into()
    }

    /// Returns the token ids of a text that the model will continue. So no end token follows them, even if the tokenizer
    /// appends one. The first rules did append it.
    ///
    /// # Errors
    /// There is no vocabulary (exit code 2).
    pub fn encode(&self, text: &str) -> Result<Vec<u32>> {
        let vocabulary = self.required()?;
        if vocabulary.rules() == Rules::First {
            return vocabulary.encode_prompt(text).map_err(not_tokenized);
        }
        let ids = vocabulary.encode_rendered(&[text]).map_err(not_tokenized)?;
        Ok([vocabulary.begin(), &ids.concat()].concat())
    }

    /// Returns the vocabulary as releases up to protocol 15 read it, for checking their proofs. From a GGUF file they
    /// took no token that begins a text, and made all added tokens special.
    pub fn as_released(&self, is_from_gguf: bool) -> Self {
        let Self::Known(vocabulary) = self else {
            return Self::None("it has none".to_owned());
        };
        let mut files = vocabulary.files().clone();
        let Some(text) = files.get_mut("tokenizer.json").filter(|_| is_from_gguf) else {
            return vocabulary.by_rules(Rules::First).into();
        };
        let mut json: Value = serde_json::from_str(text).unwrap_or_default();
        json["post_processor"] = Value::Null;
        for token in json["added_tokens"].as_array_mut().into_iter().flatten() {
            token["special"] = json!(true);
        }
        *text = json.to_string();
        let read = datasets::Vocabulary::from_files(files);
        read.and_then(|vocabulary| vocabulary.by_rules(Rules::First)).into()
    }

    pub(crate) fn required(&self) -> Result<&datasets::Vocabulary> {
        match self {
            Self::Known(vocabulary) => Ok(vocabulary),
            Self::None(why) => Err(usage(format!(
                "this model has no readable vocabulary ({why}); give token ids with --ids"
            ))),
        }
    }

    /// Returns the token ids of a file, or of standard input for `-`. Each document begins with the tokens that begin a
    /// prompt. As in training, the token for the end of a document separates it from the next.
    ///
    /// # Errors
    /// The file has no text, or there is no vocabulary (exit code 2).
    pub fn encode_file(&self, file: &Path) -> Result<Vec<u32>> {
        let vocabulary = self.required()?;
        let begin = self.encode("")?;
        let path = match file == Path::new("-") {
            true => Path::new("/dev/stdin"),
            false => file,
        };
        let mut ids = Vec::new();
        for document in documents(file, path, &Reading::default()) {
            let Document::Text(text) = document.map_err(usage)? else {
                return Err(usage(format!(
                    "{} has conversations or tokens, and a proof needs plain text; leave out --prove",
                    file.display()
                )));
            };
            if !ids.is_empty() {
                ids.extend(vocabulary.end_of_document().ok());
            }
            ids.extend_from_slice(&begin);
            ids.extend(vocabulary.encode(&text).map_err(not_tokenized)?);
        }
        Ok(ids)
    }

    /// Returns the text of token ids, or `None` without a vocabulary.
    pub fn decode(&self, ids: &[u32]) -> Option<String> {
        self.known().map(|vocabulary| vocabulary.decode(ids))
    }

    /// Returns the text that generated token ids add to a prompt, without the token that ends it.
    pub(crate) fn decode_continuation(&self, prompt: &[u32], ids: &[u32]) -> Option<String> {
        let ended = ids.split_last().filter(|(last, _)| self.is_end(**last));
        Some(decode_after(self.known()?, prompt, ended.map_or(ids, |(_, rest)| rest)))
    }

    pub fn known(&self) -> Option<&datasets::Vocabulary> {
        match self {
            Self::Known(vocabulary) => Some(vocabulary),
            Self::None(_) => None,
        }
    }

    /// Returns the token ids below `size` that have no text. Embeddings often have more rows than the vocabulary has
    /// tokens.
    pub fn ids_without_text(&self, size: usize) -> Vec<u32> {
        let Some(vocabulary) = self.known() else {
            return Vec::new();
        };
        let known = vocabulary.size() as u32;
        // `text_len` counts special tokens as 0 bytes, but `decode` returns their names.
        let has_text = |id: u32| id < known && (vocabulary.text_len([id]) > 0 || !vocabulary.decode(&[id]).is_empty());
        (0..size as u32).filter(|id| !has_text(*id)).collect()
    }

    /// Returns whether the model ends its text with this token.
    pub fn is_end(&self, token: u32) -> bool {
        self.known()
            .is_some_and(|vocabulary| vocabulary.ends().contains(&token))
    }

    /// Returns the hash of the `tokenizer.json`, or zero without one. Proofs name the vocabulary by this hash.
    pub fn hash(&self) -> Hash {
        let json = self
            .known()
            .and_then(|vocabulary| vocabulary.files().get("tokenizer.json"));
        json.map_or(Hash::default(), |json| {
            Hash::derive("murmur/v1/tokenizer", json.as_bytes())
        })
    }

    /// Returns whether a proof with this hash names this vocabulary. Proofs of protocol 8 have the hash of the
    /// `tokenizer.json` with sorted keys and without spaces.
    pub fn has_hash(&self, hash: Hash) -> bool {
        let compact = || {
            let json: Value = serde_json::from_str(self.known()?.files().get("tokenizer.json")?).ok()?;
            Some(Hash::derive("murmur/v1/tokenizer", json.to_string().as_bytes()))
        };
        self.hash() == hash || compact() == Some(hash)
    }

    /// Returns the vocabulary's files by name, for an exported model.
    pub fn files(&self) -> BTreeMap<String, String> {
        self.known()
            .map_or_else(BTreeMap::new, |vocabulary| vocabulary.files().clone())
    }
}

/// Returns a vocabulary's `generation_config.json` with these end tokens.
pub fn generation(vocabulary: &datasets::Vocabulary, ends: &[u32]) -> Value {
    let own = vocabulary
        .files()
        .get(GENERATION)
        .and_then(|text| serde_json::from_str(text).ok());
    let mut keys = own
        .filter(Value::is_object)
        .unwrap_or_else(|| json!({"do_sample": true, "temperature": 0.8, "top_k": 50}));
    match ends {
        [] => {}
        [only] if !keys["eos_token_id"].is_array() => keys["eos_token_id"] = json!(only),
        all => keys["eos_token_id"] = json!(all),
    }
    keys
}

/// Returns the text that `ids` add to that of `before`. Some decoders drop the space with which a text begins.
pub fn decode_after(vocabulary: &datasets::Vocabulary, before: &[u32], ids: &[u32]) -> String {
    let whole = vocabulary.decode(&[before, ids].concat());
    let added = whole.strip_prefix(&vocabulary.decode(before));
    added.map_or_else(|| vocabulary.decode(ids), str::to_owned)
}

fn not_tokenized(error: VocabularyError) -> anyhow::Error {
    usage(format!("the text cannot be tokenized: {error}"))
}

impl From<Result<datasets::Vocabulary, VocabularyError>> for Vocabulary {
    fn from(read: Result<datasets::Vocabulary, VocabularyError>) -> Self {
        match read {
            Ok(vocabulary) => Self::Known(vocabulary),
            Err(error) => Self::None(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rows_beyond_the_vocabulary_have_no_text() {
        // GPT-2 has 50,257 tokens. The last one marks the end of a text, and its name counts as text.
        let gpt2 = Vocabulary::Known(datasets::Vocabulary::named("gpt2").unwrap());
        assert_eq!(gpt2.ids_without_text(50_260), [50_257, 50_258, 50_259]);
        assert!(gpt2.ids_without_text(50_257).is_empty());
    }

    #[test]
    fn a_prompt_gets_no_end_token_and_released_proofs_still_find_theirs() {
        let mut json: Value = serde_json::from_str(&datasets::Vocabulary::bytes().files()["tokenizer.json"]).unwrap();
        let plain = Vocabulary::Known(datasets::Vocabulary::bytes());
        json["post_processor"] = json!({"type": "BertProcessing", "cls": ["!", 33], "sep": ["?", 63]});
        let files = BTreeMap::from([("tokenizer.json".to_owned(), json.to_string())]);
        let vocabulary = Vocabulary::from(datasets::Vocabulary::from_files(files));
        assert_eq!(vocabulary.encode("ab").unwrap(), [33, 97, 98]);
        assert_eq!(vocabulary.as_released(false).encode("ab").unwrap(), [33, 97, 98, 63]);
        assert!(!vocabulary.has_hash(plain.hash()) && vocabulary.as_released(true).has_hash(plain.hash()));
    }

    #[test]
    fn a_model_without_a_vocabulary_asks_for_ids() {
        let nothing = Vocabulary::of_path(Path::new("/absent"));
        let message = nothing.encode("x").unwrap_err().to_string();
        assert!(message.contains("/absent") && message.contains("--ids"), "{message}");
        assert_eq!(nothing.decode(&[1]), None);
    }

    #[test]
    fn a_continuation_keeps_its_first_space() {
        let json = json!({
            "version": "1.0", "added_tokens": [],
            "model": {"type": "BPE", "vocab": {"a": 0, " ": 1}, "merges": []},
            "decoder": {"type": "Sequence", "decoders": [{"type": "Fuse"}, {"type": "Strip", "content": " ", "start": 1, "stop": 0}]},
        });
        let vocabulary =
            datasets::Vocabulary::from_files([("tokenizer.json".to_owned(), json.to_string())].into()).unwrap();
        assert_eq!(decode_after(&vocabulary, &[0], &[1, 0]), " a");
        assert_eq!(decode_after(&vocabulary, &[], &[1, 0]), "a");
    }
}
