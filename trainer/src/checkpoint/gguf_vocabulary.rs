//! Converts the vocabulary of a GGUF file to the files of a Hugging Face folder. Supported are byte-level BPE
//! vocabularies (Radford and others 2019, section 2.2).

use std::collections::{BTreeMap, BTreeSet};

use datasets::vocabulary::json::{assembled, byte_level, config, generation};
use serde_json::{Value, json};

use super::gguf::{self, Gguf};
use super::gguf_splits::{DIGIT, GPT2_WORDS, SPLITS};
use super::tensors::{ImportError, unexpected};

/// GGUF's type numbers of tokens that are never split or merged: control tokens and user-defined ones.
const WHOLE_TOKENS: [i64; 2] = [CONTROL, 4];
/// The type of special tokens. User-defined tokens, such as `<think>`, are part of the text.
const CONTROL: i64 = 3;

/// Returns the vocabulary of a GGUF file, as the files of a Hugging Face folder.
///
/// # Errors
/// The tokenizer is not a byte-level BPE with a known way to split words, or its tokens are not distinct.
pub fn gguf_vocabulary(gguf: &Gguf) -> Result<BTreeMap<String, String>, ImportError> {
    let key = "tokenizer.ggml.model";
    let model = gguf.text(key).unwrap_or("absent");
    if model != "gpt2" {
        return Err(unexpected(&gguf.path, key, model, "gpt2 (byte-level BPE)"));
    }
    let tokens = texts(gguf, "tokenizer.ggml.tokens")?;
    let distinct: BTreeSet<&String> = tokens.iter().collect();
    if distinct.len() != tokens.len() {
        let found = format!("{} tokens, {} of them distinct", tokens.len(), distinct.len());
        return Err(unexpected(&gguf.path, "tokenizer.ggml.tokens", found, "all distinct"));
    }
    let vocabulary = tokens.iter().cloned().zip((0_u32..).map(Value::from)).collect();
    let types = gguf.integers("tokenizer.ggml.token_type").unwrap_or_default();
    let whole: Vec<(u32, &str)> = (0_u32..)
        .zip(tokens)
        .zip(&types)
        .filter(|(_, kind)| WHOLE_TOKENS.contains(kind))
        .map(|((id, token), _)| (id, token.as_str()))
        .collect();
    let (cut, rest) = cut(gguf)?;
    let mut tokenizer = assembled(vocabulary, texts(gguf, "tokenizer.ggml.merges")?, &whole, cut, rest);
    for (index, (id, _)) in whole.iter().enumerate() {
        tokenizer["added_tokens"][index]["special"] = json!(types[*id as usize] == CONTROL);
    }
    let token = |name: &str| {
        let id = u32::try_from(gguf.integer(&format!("tokenizer.ggml.{name}_token_id"))?).ok()?;
        Some((id, tokens.get(id as usize)?.as_str()))
    };
    if let Some((id, text)) = token("bos").filter(|_| adds_begin(gguf)) {
        tokenizer["post_processor"] = put_first(id, text);
    }
    let mut config = config(token("eos").or(token("eot")).map(|(_, text)| text));
    for (name, key) in [("bos", "bos_token"), ("unknown", "unk_token"), ("padding", "pad_token")] {
        if let Some((_, text)) = token(name) {
            config[key] = json!(text);
        }
    }
    if let Some(template) = gguf.text("tokenizer.chat_template") {
        config["chat_template"] = json!(template);
    }
    let mut files = BTreeMap::from([
        ("tokenizer.json".to_owned(), tokenizer.to_string()),
        ("tokenizer_config.json".to_owned(), config.to_string()),
    ]);
    let ends: BTreeSet<u32> = ["eos", "eot", "eom"]
        .into_iter()
        .filter_map(|name| Some(token(name)?.0))
        .collect();
    if !ends.is_empty() {
        let mut generation = generation(&Vec::from_iter(ends));
        if let Some((id, _)) = token("bos") {
            generation["bos_token_id"] = json!(id);
        }
        files.insert("generation_config.json".to_owned(), generation.to_string());
    }
    Ok(files)
}

/// Returns whether each text begins with the token BOS. If the file does not say, llama.cpp adds it for Llama 3 only.
fn adds_begin(gguf: &Gguf) -> bool {
    match gguf.get("tokenizer.ggml.add_bos_token") {
        Some(gguf::Value::Bool(adds)) => *adds,
        _ => matches!(gguf.text("tokenizer.ggml.pre"), Some("llama-bpe" | "llama3")),
    }
}

/// Returns the `post_processor` that puts a token before each text.
fn put_first(id: u32, text: &str) -> Value {
    let token = json!({"SpecialToken": {"id": text, "type_id": 0}});
    let part = |name: &str| json!({"Sequence": {"id": name, "type_id": 0}});
    json!({
        "type": "TemplateProcessing",
        "single": [token, part("A")],
        "pair": [token, part("A"), token, part("B")],
        "special_tokens": {text: {"id": text, "ids": [id], "tokens": [text]}},
    })
}

fn texts<'a>(gguf: &'a Gguf, key: &str) -> Result<&'a [String], ImportError> {
    gguf.texts(key)
        .ok_or_else(|| unexpected(&gguf.path, key, "absent", "an array of strings"))
}

/// Returns two parts of a `tokenizer.json`: how the file's tokenizer splits a text before it merges tokens, and the
/// other settings in which it differs from the tokenizer of GPT-2.
fn cut(gguf: &Gguf) -> Result<(Value, Value), ImportError> {
    let key = "tokenizer.ggml.pre";
    let name = match gguf.text(key).unwrap_or("gpt-2") {
        "llama3" => "llama-bpe",
        name => name,
    };
    let Some(split) = SPLITS.iter().find(|split| split.name == name) else {
        let [others @ .., last] = SPLITS.each_ref().map(|split| split.name);
        let expected = format!("{} or {last}", others.join(", "));
        return Err(unexpected(&gguf.path, key, name, expected));
    };
    let step = |pattern: &&str| match *pattern {
        DIGIT => json!({"type": "Digits", "individual_digits": true}),
        GPT2_WORDS => byte_level(true),
        _ => json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false}),
    };
    let mut steps: Vec<Value> = split.patterns.iter().map(step).collect();
    if !split.patterns.contains(&GPT2_WORDS) {
        steps.push(byte_level(false));
    }
    let cut = match &steps[..] {
        [only] => only.clone(),
        _ => json!({"type": "Sequence", "pretokenizers": steps}),
    };
    let normalizer = (name == "qwen2").then(|| json!({"type": "NFC"}));
    Ok((
        cut,
        json!({"ignore_merges": split.ignore_merges, "normalizer": normalizer}),
    ))
}
