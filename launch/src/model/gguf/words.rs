//! Finds the way of llama.cpp to split a text that fits a `tokenizer.json`.

use serde_json::Value;
use trainer::checkpoint::gguf_splits::{DIGIT, GPT2_WORDS, SPLITS, Split};

use super::differences::Differences;
use super::tokens::{Kind, Tokens};

/// The letter that SentencePiece writes for a space.
const SPACE: &str = "\u{2581}";
const ENDINGS: &str = "(?i:'s|'t|'re|'ve|'m|'ll|'d)";
const LOWERCASE_ENDINGS: &str = "'s|'t|'re|'ve|'m|'ll|'d";
/// Parts of patterns, each with the spelling that [`SPLITS`] has for it.
const SPELLINGS: [(&str, &str); 17] = [
    ("\r", r"\r"),
    ("\n", r"\n"),
    ("'(?i:[sdmt]|ll|ve|re)", ENDINGS),
    ("(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])", ENDINGS),
    ("'(?:[sdmt]|ll|ve|re)", LOWERCASE_ENDINGS),
    ("(?:'s|'t|'re|'ve|'m|'ll|'d)|", "'s|'t|'re|'ve|'m|'ll|'d|"),
    (r"\p{N}{1}", r"\p{N}"),
    (r"\p{N}]?+", r"\p{N}]?"),
    (r"\p{N}]++", r"\p{N}]+"),
    (r"\p{L}++", r"\p{L}+"),
    (r"\p{N}++", r"\p{N}+"),
    (r"[\r\n]*+", r"[\r\n]*"),
    (r"|\s*[\r\n]|", r"|\s*[\r\n]+|"),
    (r"\u4e00-\u9fa5", "\u{4e00}-\u{9fa5}"),
    (r"\u3040-\u309f", "\u{3040}-\u{309f}"),
    (r"\u30a0-\u30ff", "\u{30a0}-\u{30ff}"),
    (r"\/", "/"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Words {
    /// Tokens are sequences of bytes, and words are split by patterns.
    Bytes(&'static Split),
    /// Tokens are sequences of characters, as in SentencePiece.
    Pieces(Prefix),
}

/// The places where a SentencePiece vocabulary adds a space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefix {
    Nowhere,
    AtStart,
    /// At the start and after each added token, unless a space is there.
    WhereMissing,
    /// At the start and after each added token. llama.cpp does this, or nothing.
    Everywhere,
}

impl Words {
    /// Returns the way that comes closest, or `None` if the tokenizer is of neither kind.
    pub fn of(tokenizer: &Value, tokens: &Tokens<'_>, differences: &mut Differences) -> Option<Self> {
        let mut normalizers = steps(&tokenizer["normalizer"], "normalizers");
        let splitters = steps(&tokenizer["pre_tokenizer"], "pretokenizers");
        let ignore_merges = tokenizer["model"]["ignore_merges"] == true;
        let words = if splitters.iter().any(|step| step["type"] == "ByteLevel") {
            Self::Bytes(closest_split(&splitters, ignore_merges, tokens, differences))
        } else {
            let prefix = take_prefix(&mut normalizers, &splitters)?;
            check_pieces(&splitters, tokens, differences);
            Self::Pieces(prefix)
        };
        match normalizers[..] {
            [] => {}
            [only] if only["type"] == "NFC" => differences.add_minor("llama.cpp and Ollama do not apply Unicode's normal form NFC. So they read an accent differently from training if it is typed as a separate character."),
            _ => differences.add_major("llama.cpp and Ollama lack the tokenizer's normalizer, so each text that it changes gets other tokens than in training."),
        }
        Some(words)
    }
}

/// Returns the steps of a part of a `tokenizer.json`. A sequence has its own under `key`.
fn steps<'a>(part: &'a Value, key: &str) -> Vec<&'a Value> {
    match part[key].as_array() {
        Some(inner) => inner.iter().flat_map(|step| steps(step, key)).collect(),
        None if part.is_null() => Vec::new(),
        None => vec![part],
    }
}

fn closest_split(
    splitters: &[&Value],
    ignore_merges: bool,
    tokens: &Tokens<'_>,
    differences: &mut Differences,
) -> &'static Split {
    let patterns: Vec<String> = splitters.iter().filter_map(|step| pattern(step)).collect();
    let joined: String = patterns.join("\n").chars().take(1000).collect();
    let distance = |split: &&Split| {
        let edits = strsim::levenshtein(&joined, &split.patterns.join("\n"));
        (edits, split.ignore_merges != ignore_merges)
    };
    let split = SPLITS.iter().min_by_key(distance).unwrap_or(&SPLITS[0]);
    // Without longer tokens, each byte is a token however the text is split.
    let has_longer = || tokens.of_kind(Kind::Normal).any(|text| text.chars().count() > 1);
    if patterns != split.patterns && has_longer() {
        differences.add_major(format!(
            "llama.cpp and Ollama do not know the pattern by which the tokenizer splits words. They use the most similar one ({}), so some texts get other tokens than in training, and the model is worse there.",
            split.name
        ));
    } else if split.ignore_merges != ignore_merges && tokens.pieces().any(|pieces| pieces > 1) {
        differences.add_major("llama.cpp and Ollama do not follow the tokenizer's setting ignore_merges with its pattern, so a few words get other tokens than in training.");
    }
    if splitters.iter().any(|step| step["add_prefix_space"] == true) {
        differences.add_major("The tokenizer puts a space before each text, and llama.cpp and Ollama do not. So the first word gets other tokens than in training, unless you type that space.");
    }
    split
}

/// Returns the pattern by which a step splits a text, or `None` if it does not. An unknown step gets its name.
fn pattern(step: &Value) -> Option<String> {
    let kind = step["type"].as_str().unwrap_or_default();
    // The known patterns match all of a text, so nothing is removed between their matches.
    let isolates = match step["invert"] == true {
        true => step["behavior"] == "Removed",
        false => step["behavior"] == "Isolated",
    };
    let respelled = |pattern: &str| {
        let each = SPELLINGS.iter();
        each.fold(pattern.to_owned(), |pattern, (other, usual)| {
            pattern.replace(other, usual)
        })
    };
    match (kind, step["pattern"]["Regex"].as_str()) {
        ("ByteLevel", _) => (step["use_regex"] != false).then(|| GPT2_WORDS.to_owned()),
        ("Digits", _) if step["individual_digits"] == true => Some(DIGIT.to_owned()),
        ("Split", Some(pattern)) if isolates => Some(respelled(pattern)),
        _ => Some(kind.to_owned()),
    }
}

/// Removes the normalizers that write [`SPACE`], and returns where the tokenizer adds one. Returns `None` if it never writes it.
fn take_prefix(normalizers: &mut Vec<&Value>, splitters: &[&Value]) -> Option<Prefix> {
    let mut take = |is_wanted: fn(&Value) -> bool| normalizers.extract_if(.., |step| is_wanted(step)).count() > 0;
    let prepends = take(|step| step["type"] == "Prepend" && step["prepend"] == SPACE);
    let replaces = take(|step| step["pattern"]["String"] == " " && step["content"] == SPACE);
    let metaspace = splitters.iter().find(|step| step["replacement"] == SPACE);
    match metaspace.map(|step| step["prepend_scheme"].as_str()) {
        None if !replaces => None,
        _ if prepends => Some(Prefix::Everywhere),
        None | Some(Some("never")) => Some(Prefix::Nowhere),
        Some(Some("first")) => Some(Prefix::AtStart),
        Some(_) => Some(Prefix::WhereMissing),
    }
}

/// llama.cpp splits no words with a SentencePiece vocabulary, and joins any two pieces that make a token.
fn check_pieces(splitters: &[&Value], tokens: &Tokens<'_>, differences: &mut Differences) {
    let spans_words = || tokens.of_kind(Kind::Normal).any(|text| text.rfind(SPACE) > Some(0));
    let matters = |step: &&Value| match step["replacement"] == SPACE {
        true => step["split"] != false && spans_words(),
        // No space is left at which this step could split.
        false => step["pattern"]["String"] != " ",
    };
    if splitters.iter().any(matters) || tokens.pieces().any(|pieces| pieces == 2) {
        differences.add_major("llama.cpp and Ollama cannot split and merge words exactly as this tokenizer does, so some texts get other tokens than in training.");
    }
    if tokens.of_kind(Kind::Byte).count() < 256 {
        differences.add_major("The tokenizer has no tokens for single bytes (byte_fallback), so llama.cpp and Ollama fail on a character that it does not know.");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trainer::checkpoint::gguf_splits::QWEN2_WORDS;

    use super::*;

    fn words(mut tokenizer: Value, ignore_merges: bool) -> (Option<Words>, String) {
        let vocab = json!({"a": 0, "b": 1, "aa": 2, "abab": 3});
        tokenizer["model"] = json!({"vocab": vocab, "merges": ["a a"], "ignore_merges": ignore_merges});
        let (tokens, mut differences) = (Tokens::of(&tokenizer, 4).unwrap(), Differences::default());
        (Words::of(&tokenizer, &tokens, &mut differences), differences.listed())
    }

    #[test]
    fn a_pattern_gets_its_name_in_any_spelling_or_a_warning() {
        let gpt4 = r"'(?i:[sdmt]|ll|ve|re)|[^\r\n\p{L}\p{N}]?+\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]++[\r\n]*|\s*[\r\n]|\s+(?!\S)|\s+";
        for (pattern, ignore_merges, name, warning) in [
            (gpt4, true, "llama-bpe", ""),
            (gpt4, false, "dbrx", ""),
            (&gpt4.replace("{1,3}", "{1,2}"), false, "dbrx", "most similar"),
            (QWEN2_WORDS, false, "qwen2", ""),
            (QWEN2_WORDS, true, "qwen2", "ignore_merges"),
        ] {
            let split = json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated"});
            let steps = json!([split, {"type": "ByteLevel", "use_regex": false}]);
            let (found, said) = words(json!({"pre_tokenizer": {"pretokenizers": steps}}), ignore_merges);
            assert!(
                matches!(found, Some(Words::Bytes(split)) if split.name == name),
                "{found:?}"
            );
            assert!(
                said.contains(warning) && said.is_empty() == warning.is_empty(),
                "{said}"
            );
        }
    }

    #[test]
    fn other_steps_are_followed_or_named() {
        let replace = json!({"type": "Replace", "pattern": {"String": " "}, "content": SPACE});
        let legacy = json!({"normalizers": [{"type": "Prepend", "prepend": SPACE}, replace]});
        let (found, said) = words(json!({"normalizer": legacy}), false);
        assert_eq!(found, Some(Words::Pieces(Prefix::Everywhere)));
        assert!(said.contains("byte_fallback") && !said.contains("normalizer"), "{said}");
        let level = json!({"type": "ByteLevel", "add_prefix_space": true});
        let (_, said) = words(
            json!({"normalizer": {"type": "Lowercase"}, "pre_tokenizer": level}),
            false,
        );
        assert!(said.contains("normalizer") && said.contains("a space"), "{said}");
        assert!(!said.contains("minor"), "{said}");
        let level = json!({"type": "ByteLevel"});
        let (_, said) = words(json!({"normalizer": {"type": "NFC"}, "pre_tokenizer": level}), false);
        assert!(said.starts_with("minor") && said.contains("NFC"), "{said}");
        assert_eq!(words(json!({"pre_tokenizer": {"type": "Whitespace"}}), false).0, None);
    }
}
