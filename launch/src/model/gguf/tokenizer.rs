//! The keys of a GGUF file that describe its tokenizer. Each client has its own default for an absent key, so all are written.
//!
//! llama.cpp adds a first token, and a space after each special token, either to all prompts or to none. If a tokenizer
//! treats chats and plain texts differently there, the chats count.

use datasets::Vocabulary;
use datasets::vocabulary::Description;
use trainer::checkpoint::gguf::Value;
use trainer::checkpoint::gguf_splits::QWEN2_WORDS;
use trainer::checkpoint::gguf_writer::{floats, integers};
use trainer::config::{Family, ModelConfig};

use super::differences::Differences;
use super::template::sample_prompt;
use super::tokens::{Kind, Tokens};
use super::words::{Prefix, Words};

/// The tokens at which llama.cpp stops even if no key names them.
const KNOWN_ENDS: [&str; 7] = [
    "<|endoftext|>",
    "<|end_of_text|>",
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end|>",
    "<end_of_turn>",
];
/// The keys that can name an end token for llama.cpp.
const END_KEYS: [&str; 3] = ["eos_token_id", "eot_token_id", "eom_token_id"];
const UNKNOWN_KIND: &str = "the model's tokenizer is neither a byte-level BPE nor a BPE of SentencePiece, which are the kinds that Murmur can write";

pub struct Tokenizer {
    pub metadata: Vec<(String, Value)>,
    /// The text of the token that clients put before each prompt.
    pub begin: Option<String>,
    /// The texts of the special tokens that end an answer.
    pub stops: Vec<String>,
}

impl Tokenizer {
    /// # Errors
    /// The reason why GGUF cannot hold the vocabulary.
    pub fn of(vocabulary: &Vocabulary, model: &ModelConfig, differences: &mut Differences) -> Result<Self, String> {
        // Without an end token, clients would stop at one of their choice. So `bytes` gets the byte that UTF-8 never uses.
        let vocabulary = vocabulary.for_conversations();
        let description = vocabulary.description().map_err(|error| error.to_string())?;
        let tokens = Tokens::of(&description.tokenizer, model.vocab_size).ok_or(UNKNOWN_KIND)?;
        let words = Words::of(&description.tokenizer, &tokens, differences).ok_or(UNKNOWN_KIND)?;
        let mut writer = Writer {
            vocabulary,
            description: &description,
            tokens: &tokens,
            chat: sample_prompt(vocabulary),
            metadata: Vec::new(),
            differences,
        };
        writer.add_tokens(words);
        writer.check_added_tokens(words);
        if model.family == Family::Qwen3 {
            writer.check_for_qwen3(words);
        }
        let (begin, ends) = (writer.begin(), writer.ends());
        let last = ends.first().copied();
        let first = begin.or(writer.id_of("bos_token")).or(last);
        writer.add_special_tokens(first, begin.is_some(), &ends);
        writer.add_templates([("bos_token", first), ("eos_token", last)]);
        let special = ends
            .iter()
            .map(|id| &tokens.all[*id])
            .filter(|(_, kind)| *kind == Kind::Control);
        Ok(Self {
            metadata: writer.metadata,
            begin: begin.map(|id| tokens.all[id].0.clone()),
            stops: special.map(|(text, _)| text.clone()).collect(),
        })
    }
}

struct Writer<'a> {
    vocabulary: &'a Vocabulary,
    description: &'a Description,
    tokens: &'a Tokens<'a>,
    /// A prompt of the chat template, if there is one.
    chat: Option<String>,
    metadata: Vec<(String, Value)>,
    differences: &'a mut Differences,
}

impl Writer<'_> {
    fn add(&mut self, key: &str, value: Value) {
        self.metadata.push((format!("tokenizer.ggml.{key}"), value));
    }

    fn id_of(&self, role: &str) -> Option<usize> {
        let (_, text) = self.description.roles.iter().find(|(name, _)| name == role)?;
        self.tokens.id(text.as_ref()?)
    }

    fn add_tokens(&mut self, words: Words) {
        let tokens = self.tokens;
        let (texts, kinds): (_, Vec<Kind>) = tokens.all.iter().cloned().unzip();
        self.add("tokens", Value::Texts(texts));
        self.add("token_type", integers(kinds.into_iter().map(|kind| kind as i32)));
        let (model, pre) = match words {
            Words::Bytes(split) => {
                let merges = tokens.merges.iter().map(|(left, right)| format!("{left} {right}"));
                self.add("merges", Value::Texts(merges.collect()));
                ("gpt2", split.name)
            }
            Words::Pieces(prefix) => {
                let adds_space = self.adds_space(prefix);
                self.add("add_space_prefix", Value::Bool(adds_space));
                self.add("scores", floats(tokens.scores()));
                ("llama", "default")
            }
        };
        self.add("model", Value::Text(model.to_owned()));
        self.add("pre", Value::Text(pre.to_owned()));
    }

    /// Returns whether llama.cpp is to put a space at the start of a text, and after each added token.
    fn adds_space(&mut self, prefix: Prefix) -> bool {
        let chat = self.chat.clone().unwrap_or_default();
        let used = Vec::from_iter(self.tokens.added().filter(|token| chat.contains(token)));
        let differs = match prefix {
            Prefix::Nowhere => return false,
            Prefix::AtStart if used.iter().any(|token| chat.starts_with(token)) => {
                self.differences.add_major("llama.cpp and Ollama read chats as in training. For that, they put no space before a plain text as the tokenizer does, so begin such a text with a space.");
                return false;
            }
            Prefix::AtStart => !used.is_empty(),
            Prefix::WhereMissing => used.iter().any(|token| chat.contains(&format!("{token} "))),
            Prefix::Everywhere => false,
        };
        if differs {
            self.differences.add_major("llama.cpp and Ollama put a space after each special token, and the tokenizer does not. So a chat gets other tokens there than in training.");
        }
        true
    }

    fn check_added_tokens(&mut self, words: Words) {
        let is_unusual = |token: &serde_json::Value| {
            // The normalizer puts a space before such a token's own text, too.
            let needs_space = token["normalized"] == true && words == Words::Pieces(Prefix::Everywhere);
            needs_space || ["lstrip", "rstrip", "single_word"].iter().any(|key| token[key] == true)
        };
        let added = self.description.tokenizer["added_tokens"].as_array();
        let unusual = Vec::from_iter(added.into_iter().flatten().filter(|token| is_unusual(token)));
        let is_in_ordinary_use = |token: &&serde_json::Value| {
            let in_chat = self.chat.as_deref().zip(token["content"].as_str());
            token["special"] != true || in_chat.is_some_and(|(chat, text)| chat.contains(text))
        };
        let difference = "The tokenizer has rules for the spaces around some added tokens, which GGUF cannot state. So llama.cpp and Ollama may give other tokens beside them than in training.";
        if unusual.iter().any(is_in_ordinary_use) {
            self.differences.add_major(difference);
        } else if !unusual.is_empty() {
            self.differences.add_minor(difference);
        }
    }

    /// Before 0.30, Ollama runs this family in an engine of its own, whose tokenizer is always Qwen's and keeps each known
    /// word whole.
    fn check_for_qwen3(&mut self, words: Words) {
        let is_alike = match words {
            Words::Bytes(_) if self.tokens.merges.is_empty() => true,
            Words::Bytes(split) => split.patterns == [QWEN2_WORDS] && self.tokens.pieces().all(|pieces| pieces == 1),
            Words::Pieces(_) => false,
        };
        if !is_alike {
            self.differences.add_minor("Ollama before 0.30 splits words by Qwen's rules for every model of the family qwen3, whatever its tokenizer is. So some texts get other tokens there than in training; llama.cpp and later versions of Ollama have no such limit.");
        }
    }

    /// Returns the token that clients are to put before each prompt.
    fn begin(&mut self) -> Option<usize> {
        let (first, others) = self.vocabulary.begin().split_first()?;
        let (text, _) = self.tokens.all.get(*first as usize)?;
        if self.chat.as_ref().is_some_and(|chat| !chat.starts_with(text)) {
            self.differences.add_major("The tokenizer puts a special token before a plain text, and the chat template does not. llama.cpp and Ollama follow the template, so a plain text lacks that token there.");
            return None;
        }
        if !others.is_empty() {
            self.differences.add_major(
                "The tokenizer puts several tokens before a plain text, and llama.cpp and Ollama add only the first.",
            );
        }
        Some(*first as usize)
    }

    /// Returns the end tokens, beginning with those that most need a key.
    fn ends(&mut self) -> Vec<usize> {
        let all = &self.tokens.all;
        let mut ends = Vec::from_iter(self.vocabulary.ends().iter().map(|id| *id as usize));
        ends.retain(|id| *id < all.len());
        let (main, is_known) = (self.id_of("eos_token"), |id: &usize| {
            KNOWN_ENDS.contains(&all[*id].0.as_str())
        });
        ends.sort_by_key(|id| (Some(*id) != main, is_known(id)));
        if ends.is_empty() {
            self.differences.add_major("The tokenizer names no token that ends a text, so llama.cpp and Ollama stop at a token of their own choice.");
        }
        if !ends.iter().skip(END_KEYS.len()).all(is_known) {
            self.differences.add_major(
                "llama.cpp stops at only three of the model's end tokens, so an answer may go on after another one.",
            );
        }
        ends
    }

    fn add_special_tokens(&mut self, first: Option<usize>, adds_first: bool, ends: &[usize]) {
        let named = [
            ("bos_token_id", first),
            ("unknown_token_id", self.id_of("unk_token")),
            ("padding_token_id", self.id_of("pad_token")),
        ];
        let named = named.into_iter().filter_map(|(key, id)| Some((key, id?)));
        for (key, id) in named.chain(END_KEYS.into_iter().zip(ends.iter().copied())) {
            self.add(key, Value::Unsigned(id as u64));
        }
        // Only Ollama's own engine reads this list.
        self.add("eos_token_ids", integers(ends.iter().map(|id| *id as i32)));
        self.add("add_bos_token", Value::Bool(adds_first));
        self.add("add_eos_token", Value::Bool(false));
    }

    /// Adds the Jinja templates for llama.cpp. `given` are the only special tokens that it passes to a template, so the
    /// template sets the others itself.
    fn add_templates(&mut self, given: [(&str, Option<usize>); 2]) {
        let description = self.description;
        let complete = |template: &String| {
            let is_wrong = |(role, _): &&(String, Option<String>)| {
                let passed = given.iter().find(|(name, _)| name == role).and_then(|(_, id)| *id);
                template.contains(role.as_str()) && passed != self.id_of(role)
            };
            let set = |(role, text): &(String, Option<String>)| {
                let text = serde_json::Value::from(text.as_deref().unwrap_or_default());
                format!("{{% set {role} = {text} %}}")
            };
            Value::Text(String::from_iter(description.roles.iter().filter(is_wrong).map(set)) + template)
        };
        let templates = [
            ("tokenizer.chat_template", &description.template),
            ("tokenizer.chat_template.tool_use", &description.template_for_tools),
        ];
        let keys = templates.map(|(key, template)| Some((key.to_owned(), complete(template.as_ref()?))));
        self.metadata.extend(keys.into_iter().flatten());
        let mut texts = templates.into_iter().filter_map(|(_, template)| template.as_ref());
        if texts.any(|template| template.contains("tools")) {
            self.differences.add_minor(
                "The Modelfile lacks the chat template's form for tools, so Ollama before 0.30 does not let the model call them.",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the keys and the warnings for a SentencePiece vocabulary whose special tokens have the ids 0 to 4.
    fn written(template: Option<&str>, ends: &[u32]) -> (impl Fn(&str) -> Value + use<>, String) {
        let special = ["<s>", "</s>", "<a>", "<b>", "<c>"].map(str::to_owned);
        let bytes = (0..256).map(|byte| format!("<0x{byte:02X}>"));
        let texts = special.iter().cloned().chain(["\u{2581}".to_owned()]).chain(bytes);
        let vocab = serde_json::Map::from_iter(texts.zip((0..).map(|id| json!(id))));
        let whole = Vec::from_iter((0..).zip(special.iter().map(String::as_str)));
        let metaspace =
            json!({"type": "Metaspace", "replacement": "\u{2581}", "prepend_scheme": "first", "split": false});
        let mut tokenizer = datasets::vocabulary::json::assembled(vocab, &[], &whole, metaspace, json!({}));
        tokenizer["model"]["byte_fallback"] = json!(true);
        tokenizer["decoder"] = json!({"type": "ByteFallback"});
        tokenizer["post_processor"] = json!({"type": "BertProcessing", "cls": ["<s>", 0], "sep": ["</s>", 1]});
        let config = json!({"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<c>", "chat_template": template});
        let files = [
            ("tokenizer.json", tokenizer),
            ("tokenizer_config.json", config),
            ("generation_config.json", json!({"eos_token_id": ends})),
        ];
        let files = files.map(|(name, keys)| (name.to_owned(), keys.to_string()));
        let model = ModelConfig {
            vocab_size: 262,
            ..ModelConfig::demo()
        };
        let (vocabulary, mut differences) = (Vocabulary::from_files(files.into()).unwrap(), Differences::default());
        let keys = Tokenizer::of(&vocabulary, &model, &mut differences).unwrap().metadata;
        let get = move |end: &str| keys.iter().find(|(key, _)| key.ends_with(end)).unwrap().1.clone();
        (get, differences.listed())
    }

    #[test]
    fn the_first_token_and_the_space_follow_the_chat_template() {
        for (before, adds_first, adds_space, warning) in [
            (None, true, true, ""),
            (Some("{{ bos_token }}"), true, false, "begin such a text with a space"),
            (Some("Question: "), false, true, "lacks that token"),
        ] {
            let template = before.map(|before| format!("{before}{{{{ messages[0].content }}}}"));
            let (get, said) = written(template.as_deref(), &[1]);
            let found = [get("add_bos_token"), get("add_space_prefix")];
            assert_eq!(found, [adds_first, adds_space].map(Value::Bool), "{before:?}");
            assert!(
                said.contains(warning) && said.is_empty() == warning.is_empty(),
                "{said}"
            );
        }
    }

    #[test]
    fn end_tokens_get_the_keys_that_there_are() {
        let (get, said) = written(None, &[3, 1, 2]);
        assert_eq!(
            (END_KEYS.map(get), said),
            ([1, 3, 2].map(Value::Unsigned), String::new())
        );
        assert!(written(None, &[1, 2, 3, 4]).1.contains("only three"));
    }

    #[test]
    fn a_template_sets_the_tokens_that_llama_cpp_does_not_pass() {
        let template = "{{ bos_token }}{{ pad_token }}{{ eos_token }}";
        let expected = format!("{{% set pad_token = \"<c>\" %}}{template}");
        assert_eq!(written(Some(template), &[1]).0("chat_template"), Value::Text(expected));
    }
}
