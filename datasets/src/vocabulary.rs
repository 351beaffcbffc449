//! Vocabularies: text to token ids and back.
//!
//! Any `tokenizer.json` that `transformers` reads works, and gives the same ids. A vocabulary also includes the other
//! files in which a Hugging Face folder keeps its special tokens and its chat template. They travel with the data set,
//! and an exported model gets them back, except for keys that name paths of the machine on which they were saved.
//!
//! Two vocabularies are built in: `bytes`, the 256 bytes, for small models, and `gpt2`, the byte-level BPE of GPT-2
//! (Radford et al. 2019, section 2.2). All others are named by the hash of their files.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::thread;

use serde_json::Value;

use self::encoder::{Encoder, SpecialTokens};
pub use self::files::is_named_template;
pub use self::files::{ADDED_TOKENS, FILES, MAX_VOCABULARY, MAX_VOCABULARY_BYTES, VocabularyError};
use self::files::{
    CONFIG, GENERATION, Ids, TEMPLATE, TEMPLATES, TOKENIZER, adds_tokens, beside, named_templates, read,
};
pub use self::local_keys::remove_local_keys;
use self::special::text_of_token;
use crate::chat::{ChatError, ChatTemplate, FirstTemplate};
use crate::rules::Rules;

mod encoder;
mod files;
pub mod json;
mod local_keys;
mod special;
mod words;

/// The special tokens that `transformers` knows for every tokenizer. The files may name further ones.
const TOKEN_ROLES: [&str; 7] = ["bos", "eos", "pad", "unk", "sep", "cls", "mask"];

/// In a chat template, this comment ends the part that adds the system message of a run. The original template follows.
pub const END_OF_DEFAULT_SYSTEM: &str = "{# Murmur has added the default system message above. #}";

/// Returns a chat template without the part that [`END_OF_DEFAULT_SYSTEM`] ends.
pub fn without_default_system(template: &str) -> &str {
    template.rsplit(END_OF_DEFAULT_SYSTEM).next().unwrap_or(template)
}

/// These stand before and behind a template that [`asking_with`] has changed.
const ASKS: [&str; 2] = [
    "{% set murmur_asks = add_generation_prompt %}{% set add_generation_prompt = false %}",
    "{% if murmur_asks %}",
];

/// Returns a chat template that writes conversations alike, and asks for an answer with nothing but these words.
pub fn asking_with(template: &str, words: &str) -> String {
    let system = &template[..template.len() - without_default_system(template).len()];
    let ([before, behind], words) = (ASKS, Value::from(words));
    format!(
        "{system}{before}{}{behind}{{{{ {words} }}}}{{% endif %}}",
        original(template)
    )
}

/// Returns a chat template without what a run has added, and without a last line break, which Jinja drops.
fn original(template: &str) -> &str {
    let template = without_default_system(template);
    let wrapped = template
        .strip_prefix(ASKS[0])
        .and_then(|rest| rest.rsplit_once(ASKS[1]));
    wrapped.map_or(template.strip_suffix('\n').unwrap_or(template), |(inner, _)| inner)
}

/// A vocabulary that is ready for use. Cloning is cheap, because clones share their data.
#[derive(Clone)]
pub struct Vocabulary(Arc<Inner>);

/// The contents of a vocabulary's files.
pub struct Description {
    /// The `tokenizer.json`, with the added tokens of all files.
    pub tokenizer: Value,
    /// Each name that a chat template has for a special token, such as `eos_token`, with the token's text if there is one.
    pub roles: Vec<(String, Option<String>)>,
    pub template: Option<String>,
    pub template_for_tools: Option<String>,
}

struct Inner {
    name: String,
    files: BTreeMap<String, String>,
    encoder: Encoder,
    /// Number of bytes of text that each id stands for. Special tokens stand for none.
    lengths: Vec<u16>,
    end_of_document: Option<u32>,
    ends: Vec<u32>,
    begin: Vec<u32>,
    rules: Rules,
    /// The same files, read by [`Rules::First`].
    by_first_rules: OnceLock<Vocabulary>,
}

impl fmt::Debug for Vocabulary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Vocabulary({})", self.0.name)
    }
}

impl PartialEq for Vocabulary {
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Vocabulary {}

static BYTES: LazyLock<Vocabulary> = LazyLock::new(|| {
    // A line break ends a document, but not a generated text. So the list of tokens that end a generated text is empty.
    let files = BTreeMap::from([
        (TOKENIZER.to_owned(), json::bytes().to_string()),
        (CONFIG.to_owned(), json::config(None).to_string()),
    ]);
    built_in("bytes", files, u32::from(b'\n'), Vec::new())
});

static CHAT_BYTES: LazyLock<Vocabulary> = LazyLock::new(|| {
    let files = BTreeMap::from([
        (TOKENIZER.to_owned(), json::bytes_with_answer_end().to_string()),
        (CONFIG.to_owned(), json::config(Some(json::ANSWER_END_TEXT)).to_string()),
    ]);
    Vocabulary::from_files(files).unwrap_or_else(|error| unreachable!("bytes with an end token are valid: {error}"))
});

static GPT2: LazyLock<Vocabulary> = LazyLock::new(|| {
    let end = json::GPT2_END;
    let files = BTreeMap::from([
        (TOKENIZER.to_owned(), json::gpt2().to_string()),
        (CONFIG.to_owned(), json::config(Some(json::GPT2_END_TEXT)).to_string()),
        (GENERATION.to_owned(), json::generation(&[end]).to_string()),
    ]);
    built_in("gpt2", files, end, vec![end])
});

fn built_in(name: &str, files: BTreeMap<String, String>, end_of_document: u32, ends: Vec<u32>) -> Vocabulary {
    let made = Inner::new(name.to_owned(), files, Rules::CURRENT, |_| {
        Ok((Some(end_of_document), ends))
    });
    Vocabulary(Arc::new(made.unwrap_or_else(|error| {
        unreachable!("the built-in vocabulary {name} is valid: {error}")
    })))
}

impl Inner {
    fn new(
        name: String,
        files: BTreeMap<String, String>,
        rules: Rules,
        ends: impl FnOnce(&Ids) -> Result<(Option<u32>, Vec<u32>), VocabularyError>,
    ) -> Result<Self, VocabularyError> {
        let malformed = |reason: String| VocabularyError::Malformed {
            file: TOKENIZER,
            reason,
        };
        let text = files
            .get(TOKENIZER)
            .ok_or_else(|| malformed("it is missing".to_owned()))?;
        let mut value: Value = serde_json::from_str(text).map_err(|error| malformed(error.to_string()))?;
        if rules > Rules::First {
            beside(&files)?.add_to(&mut value);
        }
        let mut ids = Ids::of(&value)
            .ok_or_else(|| malformed(format!("it has no vocabulary with ids below {MAX_VOCABULARY}")))?;
        let size = |ids: &Ids| ids.0.values().map(|(id, _)| *id as usize + 1).max().unwrap_or(0);
        let (named, is_byte_level) = (size(&ids), value["decoder"]["type"] == "ByteLevel");
        let encoder = Encoder::new(value).map_err(|error| malformed(error.to_string()))?;
        ids.0.extend(encoder.added_tokens());
        let most = named.max(size(&ids));
        if !(1..=MAX_VOCABULARY).contains(&most) {
            return Err(malformed(format!(
                "it has {most} token ids; 1 to {MAX_VOCABULARY} are read"
            )));
        }
        let mut lengths = vec![0; most];
        for (token, (id, is_special)) in &ids.0 {
            if !is_special {
                lengths[*id as usize] = length(token, is_byte_level);
            }
        }
        let (end_of_document, ends) = ends(&ids)?;
        Ok(Self {
            begin: tokens_before_text(&encoder, most),
            rules,
            by_first_rules: OnceLock::new(),
            name,
            files,
            encoder,
            lengths,
            end_of_document,
            ends,
        })
    }
}

/// Returns the tokens that a tokenizer puts before a text. Some tokenizers also put tokens after it.
fn tokens_before_text(encoder: &Encoder, size: usize) -> Vec<u32> {
    let both = [
        encoder.encode_prompt("a 1"),
        encoder.encode("a 1", SpecialTokens::AsIds),
    ];
    // A tokenizer that fails here reports its error when it gets a real text.
    let [with, without] = both.map(|ids| known(ids.unwrap_or_default(), size));
    let start = (0..with.len()).find(|at| with[*at..].starts_with(&without));
    with[..start.unwrap_or(0)].to_vec()
}

/// Drops the ids outside the vocabulary, which a `post_processor` can name.
fn known(mut ids: Vec<u32>, size: usize) -> Vec<u32> {
    ids.retain(|id| (*id as usize) < size);
    ids
}

/// Returns the number of bytes of text that a token stands for.
fn length(token: &str, is_byte_level: bool) -> u16 {
    let is_byte = token.len() == 6 && token.starts_with("<0x") && token.ends_with('>');
    let bytes = match (is_byte_level, is_byte) {
        // Each letter stands for a byte.
        (true, _) => token.chars().count(),
        (false, true) => 1,
        // U+2581 stands for a space.
        (false, false) => token.replace('\u{2581}', " ").len(),
    };
    u16::try_from(bytes).unwrap_or(u16::MAX)
}

impl Vocabulary {
    /// Returns the vocabulary of the 256 bytes.
    pub fn bytes() -> Self {
        BYTES.clone()
    }

    /// Returns a built-in vocabulary: `bytes` or `gpt2`.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "bytes" => Some(BYTES.clone()),
            "gpt2" => Some(GPT2.clone()),
            _ => None,
        }
    }

    /// Reads the vocabulary of a Hugging Face folder, or a single `tokenizer.json`.
    pub fn open(path: &Path) -> Result<Self, VocabularyError> {
        let folder = match path.is_dir() {
            true => path,
            false => path.parent().unwrap_or(Path::new("")),
        };
        let mut files = named_templates(folder)?;
        for name in FILES {
            let file = match name {
                TOKENIZER if !path.is_dir() => path.to_owned(),
                _ => folder.join(name),
            };
            match fs::read_to_string(&file) {
                Ok(text) => drop(files.insert(name.to_owned(), text)),
                Err(error) if error.kind() == io::ErrorKind::NotFound && name != TOKENIZER => {}
                Err(source) => return Err(VocabularyError::Io { path: file, source }),
            }
        }
        // The files make the vocabulary's name, so a file that changes no token stays out.
        if let Ok(text) = fs::read_to_string(folder.join(ADDED_TOKENS))
            && adds_tokens(&text, &files)?
        {
            files.insert(ADDED_TOKENS.to_owned(), text);
        }
        // Some models say only in `config.json` which tokens end a text.
        let model = fs::read(folder.join("config.json")).unwrap_or_default();
        let model: Value = serde_json::from_slice(&model).unwrap_or_default();
        if !files.contains_key(GENERATION) && !model["eos_token_id"].is_null() {
            let text = serde_json::json!({"eos_token_id": model["eos_token_id"]}).to_string();
            files.insert(GENERATION.to_owned(), text);
        }
        remove_local_keys(&mut files);
        Self::from_files(files)
    }

    /// Creates a vocabulary from the files of a Hugging Face folder, by name. `tokenizer.json` must be among them.
    pub fn from_files(files: BTreeMap<String, String>) -> Result<Self, VocabularyError> {
        if files.get(TOKENIZER) == BYTES.files().get(TOKENIZER) {
            // Murmur writes this file when it exports a model with the vocabulary `bytes`.
            return Ok(Self::bytes());
        }
        let bytes = serde_json::to_vec(&files).unwrap_or_default();
        if bytes.len() > MAX_VOCABULARY_BYTES {
            return Err(VocabularyError::TooLarge { found: bytes.len() });
        }
        let name = blake3::hash(&bytes).to_hex().to_string();
        Self::read_by(Rules::CURRENT, name, &files)
    }

    fn read_by(rules: Rules, name: String, files: &BTreeMap<String, String>) -> Result<Self, VocabularyError> {
        let inner = Inner::new(name, files.clone(), rules, |ids| ids.ends(files, rules))?;
        Ok(Self(Arc::new(inner)))
    }

    /// Opens the vocabulary of a data folder, by the name in its manifest.
    pub fn of_dataset(dir: &Path, name: &str) -> Result<Self, VocabularyError> {
        if let Some(built_in) = Self::named(name) {
            return Ok(built_in);
        }
        let path = vocabulary_path(dir);
        let bytes = fs::read(&path).map_err(|source| VocabularyError::Io { path, source })?;
        let found = blake3::hash(&bytes).to_hex().to_string();
        if found != name {
            let expected = name.to_owned();
            return Err(VocabularyError::WrongHash { expected, found });
        }
        let files = serde_json::from_slice(&bytes).map_err(|error| VocabularyError::Malformed {
            file: "vocabulary.json",
            reason: error.to_string(),
        })?;
        Self::from_files(files)
    }

    /// Returns this vocabulary as it reads its files by `rules`. All but [`Rules::First`] read them alike.
    pub fn by_rules(&self, rules: Rules) -> Result<Self, VocabularyError> {
        let rules = if rules == Rules::First { rules } else { Rules::CURRENT };
        // The built-in vocabularies are the same by all rules.
        if rules == self.0.rules || Self::named(&self.0.name).is_some() {
            return Ok(self.clone());
        }
        let read = || Self::read_by(rules, self.0.name.clone(), &self.0.files);
        match (rules, self.0.by_first_rules.get()) {
            (Rules::First, Some(known)) => Ok(known.clone()),
            (Rules::First, None) => read().map(|read| self.0.by_first_rules.get_or_init(|| read).clone()),
            _ => read(),
        }
    }

    /// Returns whether both vocabularies prepare every text and conversation alike, however their files are written.
    /// A run's additions to a template do not count, so a run's model still fits the data on which it was trained.
    pub fn encodes_like(&self, other: &Self) -> bool {
        let essence = |one: &Self| {
            let (tokenizer, beside) = (one.0.encoder.settings()?, beside(one.files()).ok()?);
            let templates = ["default", "tool_use"]
                .map(|name| Some(original(one.template_named(&beside.config, name)?).to_owned()));
            let is_used = |name: &String| templates.iter().flatten().any(|template| template.contains(name));
            let mut tokens = beside.named_tokens();
            tokens.retain(|name, _| is_used(name));
            Some((tokenizer, templates, tokens, one.0.begin.clone(), one.0.end_of_document))
        };
        self == other || essence(self).is_some_and(|own| Some(own) == essence(other))
    }

    /// Returns the rules by which this vocabulary encodes text.
    pub fn rules(&self) -> Rules {
        self.0.rules
    }

    /// Returns the tokens that the tokenizer puts before a text, such as `<s>`.
    pub fn begin(&self) -> &[u32] {
        &self.0.begin
    }

    /// Returns the form in which other peers fetch the vocabulary, or `None` if it is built in.
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        let is_built_in = Self::named(&self.0.name).is_some();
        (!is_built_in).then(|| serde_json::to_vec(&self.0.files).unwrap_or_default())
    }

    /// Returns `bytes`, `gpt2`, or the BLAKE3 hash of [`to_bytes`](Self::to_bytes) in hex.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the files that a Hugging Face folder has for this vocabulary, by name.
    pub fn files(&self) -> &BTreeMap<String, String> {
        &self.0.files
    }

    /// Returns the number of token ids.
    pub fn size(&self) -> usize {
        self.0.lengths.len()
    }

    /// Returns the token that ends each document.
    ///
    /// # Errors
    /// [`VocabularyError::NoEnd`] if the vocabulary's files name no such token. It can still encode and decode text.
    pub fn end_of_document(&self) -> Result<u32, VocabularyError> {
        self.0.end_of_document.ok_or(VocabularyError::NoEnd)
    }

    /// Returns the tokens that end a generated text.
    pub fn ends(&self) -> &[u32] {
        &self.0.ends
    }

    /// Returns the chat template, or `None` if the vocabulary has none.
    pub fn chat_template(&self) -> Result<Option<ChatTemplate>, ChatError> {
        let failed = |error: VocabularyError| ChatError::Template(error.to_string());
        let config = read(self.files(), CONFIG).map_err(failed)?;
        let beside = beside(self.files()).map_err(failed)?;
        let tokens = beside.named_tokens().into_iter();
        let [usual, for_tools] = ["default", "tool_use"].map(|name| self.template_named(&config, name));
        let for_tools = for_tools.filter(|_| for_tools != usual);
        let read = |usual| ChatTemplate::with_tools(usual, for_tools, &tokens.collect::<Vec<_>>());
        usual.map(read).transpose()
    }

    /// Returns what the files say, for writing the vocabulary in another format.
    pub fn description(&self) -> Result<Description, VocabularyError> {
        let (mut tokenizer, beside) = (read(self.files(), TOKENIZER)?, beside(self.files())?);
        if self.0.rules > Rules::First {
            beside.add_to(&mut tokenizer);
        }
        let mut roles = BTreeMap::from(TOKEN_ROLES.map(|role| (format!("{role}_token"), None)));
        roles.extend(beside.named_tokens().into_iter().map(|(name, text)| (name, Some(text))));
        let template = |name| self.template_named(&beside.config, name).map(str::to_owned);
        Ok(Description {
            tokenizer,
            roles: Vec::from_iter(roles),
            template: template("default"),
            template_for_tools: template("tool_use").filter(|own| Some(own) != template("default").as_ref()),
        })
    }

    /// Returns the vocabulary in which conversations are written. Only `bytes` needs another one, because it has no special
    /// token that could end an answer. The size and the ids of all text stay the same.
    pub fn for_conversations(&self) -> &Self {
        if *self == *BYTES { &CHAT_BYTES } else { self }
    }

    /// Returns the template with which a model learns conversations if its vocabulary has none. Answers end with the token
    /// for the end of a document, so that must be a special token.
    pub fn plain_template(&self) -> Option<String> {
        let end = self.0.end_of_document.filter(|end| self.text_len([*end]) == 0)?;
        let [begin, end] = [self.begin(), &[end]].map(|ids| Value::from(self.decode(ids)));
        Some(format!(
            "{{{{ {begin} }}}}{{% for message in messages %}}{{{{ message.role | capitalize }}}}{{{{ ':\\n' }}}}{{{{ message.content }}}}\
             {{% if message.role == 'assistant' %}}{{{{ {end} }}}}{{% endif %}}{{{{ '\\n' }}}}{{% endfor %}}\
             {{% if add_generation_prompt %}}{{{{ 'Assistant:\\n' }}}}{{% endif %}}"
        ))
    }

    /// Returns the chat template as [`Rules::First`] read it, unless they refused it.
    pub(crate) fn first_chat_template(&self) -> Option<Result<FirstTemplate, ChatError>> {
        let config = read(self.files(), CONFIG).ok()?;
        let tokens = ["bos_token", "eos_token", "pad_token", "unk_token"].into_iter();
        let tokens = tokens.filter_map(|name| Some((name.to_owned(), text_of_token(&config[name])?.to_owned())));
        FirstTemplate::new(self.template_named(&config, "default")?, tokens.collect()).transpose()
    }

    /// Returns the text of the template with this name, or of the only one.
    fn template_named<'a>(&'a self, config: &'a Value, name: &str) -> Option<&'a str> {
        let template = match &config["chat_template"] {
            Value::Array(all) => all.iter().find(|one| one["name"] == name).map(|one| &one["template"]),
            one => Some(one),
        };
        self.files()
            .get(&format!("{TEMPLATES}/{name}.jinja"))
            .or(self.files().get(TEMPLATE))
            .map(String::as_str)
            .or(template.and_then(Value::as_str))
    }

    /// Returns the ids of a document; see [`encode_all`](Self::encode_all).
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, VocabularyError> {
        Ok(self.encode_all(&[text])?.concat())
    }

    /// Returns the ids of each document, on all cores. The names of special tokens in a text (`<|endoftext|>`) are
    /// encoded like any other words, so no document can fake its end.
    pub fn encode_all(&self, texts: &[&str]) -> Result<Vec<Vec<u32>>, VocabularyError> {
        self.encode_in_parallel(texts, SpecialTokens::AsText)
    }

    /// Returns the ids of each text that a chat template has written, on all cores. The names of special tokens in a
    /// text become their ids. No other special tokens are added.
    pub fn encode_rendered(&self, texts: &[&str]) -> Result<Vec<Vec<u32>>, VocabularyError> {
        self.encode_in_parallel(texts, SpecialTokens::AsIds)
    }

    /// Does the same as [`encode_rendered`](Self::encode_rendered) for one text, on this thread.
    pub(crate) fn encode_written(&self, text: &str) -> Result<Vec<u32>, VocabularyError> {
        self.checked(self.0.encoder.encode(text, SpecialTokens::AsIds))
    }

    fn encode_in_parallel(&self, texts: &[&str], special: SpecialTokens) -> Result<Vec<Vec<u32>>, VocabularyError> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut done = Vec::new();
            loop {
                let at = next.fetch_add(1, Ordering::Relaxed);
                let Some(text) = texts.get(at) else { return done };
                done.push((at, self.checked(self.0.encoder.encode(text, special))));
            }
        };
        let threads = threads().min(texts.len());
        let mut done: Vec<_> = thread::scope(|scope| {
            let running: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            let join = |thread: thread::ScopedJoinHandle<'_, Vec<_>>| {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            running.into_iter().flat_map(join).collect()
        });
        done.sort_unstable_by_key(|(at, _)| *at);
        done.into_iter().map(|(_, ids)| ids).collect()
    }

    /// Returns the ids of a prompt, as `transformers` does: adds the tokens that begin a text, and replaces the names
    /// of special tokens by their ids.
    pub fn encode_prompt(&self, text: &str) -> Result<Vec<u32>, VocabularyError> {
        self.checked(self.0.encoder.encode_prompt(text))
    }

    fn checked(&self, ids: tokenizers::Result<Vec<u32>>) -> Result<Vec<u32>, VocabularyError> {
        let ids = ids.map_err(|error| VocabularyError::Malformed {
            file: TOKENIZER,
            reason: error.to_string(),
        })?;
        Ok(known(ids, self.size()))
    }

    /// Returns the text of ids. Never fails: invalid UTF-8 gives U+FFFD, and ids outside the vocabulary give no text.
    pub fn decode(&self, ids: &[u32]) -> String {
        self.0.encoder.decode(ids).unwrap_or_default()
    }

    /// Returns the number of bytes of text that ids stand for.
    pub fn text_len(&self, ids: impl IntoIterator<Item = u32>) -> usize {
        let length = |id: u32| self.0.lengths.get(id as usize).copied().unwrap_or(0);
        ids.into_iter().map(|id| usize::from(length(id))).sum()
    }
}

/// Returns the number of threads that tokenize: one for each core, unless the variable that Hugging Face's tools use
/// for this has another number.
fn threads() -> usize {
    let given = std::env::var("RAYON_NUM_THREADS")
        .ok()
        .and_then(|count| count.parse().ok());
    given
        .or_else(|| thread::available_parallelism().ok())
        .map_or(1, usize::from)
}

/// Returns the path of the vocabulary in a data folder. Built-in vocabularies have no such file.
pub fn vocabulary_path(dir: &Path) -> PathBuf {
    dir.join("vocabulary.json")
}

#[cfg(test)]
mod tests;
