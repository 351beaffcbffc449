//! Makes `transformers` tokenize texts for a written model as the training did.
//!
//! From version 5 on, a family's tokenizer class takes only the tokens and merges from `tokenizer.json`, and has rules of
//! its own for splitting a text. With SmolLM2, for example, `GPT2Tokenizer` gives other tokens for a numbered list.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

const CONFIG: &str = "tokenizer_config.json";
const KEY: &str = "tokenizer_class";
/// The class that follows all of `tokenizer.json`, in versions 4 and 5.
const GENERIC: &str = "PreTrainedTokenizerFast";
/// The classes that models name although their `tokenizer.json` has other rules, each with the side on which it pads.
const REPLACED: [(&str, &str); 2] = [("GPT2Tokenizer", "right"), ("LlamaTokenizer", "left")];

/// Names the generic class in a tokenizer's files. That class has no default for special tokens, so a tokenizer that
/// relies on the defaults keeps its class.
pub fn make_generic(files: &mut BTreeMap<String, String>) {
    let Some(text) = files.get_mut(CONFIG) else {
        return;
    };
    let mut keys: Map<String, Value> = serde_json::from_str(text).unwrap_or_default();
    let class = keys.get(KEY).and_then(|class| class.as_str()).unwrap_or_default();
    let replaced = REPLACED
        .iter()
        .find(|(name, _)| *name == class.trim_end_matches("Fast"));
    let Some((_, padding_side)) = replaced.filter(|_| keys.contains_key("eos_token")) else {
        return;
    };
    keys.entry("padding_side").or_insert((*padding_side).into());
    keys.insert(KEY.to_owned(), GENERIC.into());
    *text = format!("{:#}\n", Value::Object(keys));
}
