//! Pins the ids of released peers in the cases where `tokenizers` 1.0.1 differs from 1.0.0-rc.3.
//!
//! Members rebuild streamed blocks from their source, so these ids must stay, even where they are not those of plain BPE.
//! A library that fails a test here needs new [`Rules`](crate::rules::Rules), and earlier data sets still need this one.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{TOKENIZER, Vocabulary};

/// Returns the `tokenizer.json` of the 256 bytes, with `more` tokens from id 256 on.
fn bytes_and(more: &[&str]) -> Value {
    let mut tokenizer = super::json::bytes();
    for (token, id) in more.iter().zip(256..) {
        tokenizer["model"]["vocab"][token] = json!(id);
    }
    tokenizer
}

fn added(id: u32, content: &str) -> Value {
    json!({
        "id": id, "content": content, "single_word": false, "lstrip": false, "rstrip": false, "normalized": true, "special": false,
    })
}

fn ids(tokenizer: &Value, text: &str) -> Vec<u32> {
    let files = BTreeMap::from([(TOKENIZER.to_owned(), tokenizer.to_string())]);
    Vocabulary::from_files(files).unwrap().encode(text).unwrap()
}

#[test]
fn a_word_of_one_character_is_its_token_even_without_a_merge() {
    // `Ã©` are the letters of the two bytes of `é`.
    assert_eq!(ids(&bytes_and(&["Ã©"]), "é"), [256]);
}

#[test]
fn the_bytes_of_a_character_merge_before_their_rank() {
    let mut tokenizer = bytes_and(&["Ã©", "Ã©x", "xy"]);
    tokenizer["model"]["merges"] = json!(["Ã© x", "x y", "Ã ©"]);
    assert_eq!(ids(&tokenizer, "éxy"), [257, 121]);
}

#[test]
fn a_word_of_one_character_gets_no_suffix() {
    let mut tokenizer = bytes_and(&["a</w>"]);
    tokenizer["model"]["end_of_word_suffix"] = json!("</w>");
    assert_eq!(ids(&tokenizer, "a"), [97]);
}

#[test]
fn added_tokens_count_in_the_order_of_their_ids() {
    let mut tokenizer = bytes_and(&[]);
    tokenizer["added_tokens"] = json!([added(257, "<b>"), added(256, "<a>")]);
    assert_eq!(ids(&tokenizer, "<a><b>"), [256, 257]);
}

#[test]
fn an_added_token_is_not_found_inside_a_false_start() {
    let mut tokenizer = bytes_and(&[]);
    tokenizer["added_tokens"] = json!([added(256, "abaa")]);
    assert_eq!(ids(&tokenizer, "ababaa abaa"), [97, 98, 97, 98, 97, 97, 32, 256]);
}

#[test]
fn metaspace_runs_before_added_tokens_are_found() {
    let mut tokenizer = bytes_and(&["▁"]);
    tokenizer["pre_tokenizer"] = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "always"});
    tokenizer["decoder"] = Value::Null;
    tokenizer["added_tokens"] = json!([added(257, "<a>")]);
    assert_eq!(ids(&tokenizer, "<a>b"), [256, 257, 98]);
}

#[test]
fn a_file_with_an_unknown_key_is_read() {
    let mut tokenizer = bytes_and(&[]);
    tokenizer["comment"] = json!("trained on stories");
    assert_eq!(ids(&tokenizer, "a"), [97]);
}
