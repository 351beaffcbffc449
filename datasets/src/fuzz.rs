//! Feeds damaged copies of valid files to the readers of this crate. Random bytes seldom get past a file's header; these
//! copies do. A reader must return a result or an error: it must not panic, hang or exhaust the memory.
//!
//! The seed is fixed, so that ordinary tests always give the same result. `PROPTEST_CASES=100000` searches longer.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use crate::chat::Writer;
use crate::{Dataset, PrepareOptions, Provenance, Reading, Vocabulary, prepare, provenance, source};

const FILES: [&str; 17] = [
    "lz4.feather",
    "polars.arrow",
    "kinds.parquet",
    "chat.arrow",
    "file.arrow",
    "stream.arrow",
    "chat.parquet",
    "snappy.parquet",
    "webdataset.tar",
    "megatron.bin",
    "megatron.idx",
    "shard.00000.mds.zstd",
    "a.mds",
    "a.jsonl",
    "a.json",
    "a.csv",
    "a.txt",
];
const TALK: &str = r#"[{"role": "user", "content": "Hö"}, {"role": "assistant", "content": "Hello"}]"#;
const TEMPLATE: &str =
    "{% for m in messages[0:99] %}{{ '=' * 3 + m['role'] + m.content.split('l')[-1].strip() | tojson }}{% endfor %}";

fn valid(name: &str) -> Vec<u8> {
    match name {
        "a.mds" => zstd::decode_all(&valid("shard.00000.mds.zstd")[..]).unwrap(),
        "a.jsonl" | "a.json" => format!("{{\"text\": \"a\"}}\n{{\"messages\": {TALK}}}\n").into(),
        "a.csv" => "id;text\r\n1;\"a \"\"ö\"\"\nc\"\r\n2;d\r\n".into(),
        "a.txt" => "\u{feff}𝄞\r\n<|endoftext|>b"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect(),
        _ => fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name)).unwrap(),
    }
}

/// One change to a file: its kind, its place, and new bytes.
type Change = (u8, Index, Vec<u8>);

fn changes() -> impl Strategy<Value = Vec<Change>> {
    let extreme = (select(&[0, 0x7f, 0xff, b'9'][..]), 1..9_usize).prop_map(|(byte, len)| vec![byte; len]);
    let bytes = prop_oneof![vec(any::<u8>(), 1), vec(0..24_u8, 1), extreme];
    vec((0..12_u8, any::<Index>(), bytes), 1..4)
}

fn damaged(mut bytes: Vec<u8>, changes: &[Change]) -> Vec<u8> {
    for (kind, place, new) in changes {
        // Most formats describe their content in their first or last bytes.
        let near = place.index(bytes.len().min(1200) + 1);
        let at = [near, bytes.len() - near, place.index(bytes.len() + 1)][usize::from(kind % 3)];
        match kind {
            0 => bytes.truncate(at),
            1 => drop(bytes.splice(at..at, new.iter().copied())),
            _ => bytes[at..].iter_mut().zip(new).for_each(|(old, new)| *old = *new),
        }
    }
    bytes
}

/// Changes to a JSON value: each has the way to a part, and the part's new value.
fn replacements() -> impl Strategy<Value = Vec<(Vec<Index>, Value)>> {
    let odd = json!([
        null,
        true,
        false,
        0,
        1,
        -1,
        300,
        u32::MAX,
        u64::MAX,
        1e300,
        "",
        "a",
        "▁",
        "(",
        [],
        [[]],
        [0],
        {}
    ]);
    vec(
        (vec(any::<Index>(), 1..8), select(odd.as_array().unwrap().clone())),
        1..3,
    )
}

fn replace(value: &mut Value, way: &[Index], new: &Value) {
    let mut parts: Vec<&mut Value> = match value {
        Value::Array(parts) => parts.iter_mut().collect(),
        Value::Object(parts) => parts.values_mut().collect(),
        _ => Vec::new(),
    };
    match way.split_first().filter(|_| !parts.is_empty()) {
        Some((step, rest)) => replace(parts.swap_remove(step.index(parts.len())), rest, new),
        None => *value = new.clone(),
    }
}

/// Returns a small `tokenizer.json` of each kind.
fn tokenizers() -> [Value; 4] {
    let ids = json!({"<s>": 0, "▁": 1, "a": 2, "b": 3, "ab": 4});
    let with = |model: Value| {
        let spaces = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": false});
        json!({
            "version": "1.0", "model": model, "pre_tokenizer": spaces, "decoder": spaces,
            "normalizer": {"type": "Replace", "pattern": {"Regex": "c+"}, "content": "a"},
            "added_tokens": [{"id": 0, "content": "<s>", "special": true, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false}],
        })
    };
    let mut bytes: Value = serde_json::from_str(&Vocabulary::bytes().files()["tokenizer.json"]).unwrap();
    // Without a difference, the built-in vocabulary would be used.
    bytes["model"]["vocab"]["ab"] = json!(256);
    [
        bytes,
        with(json!({"type": "BPE", "vocab": ids, "merges": [["a", "b"]], "unk_token": "<s>"})),
        with(json!({"type": "Unigram", "unk_id": 0, "vocab": [["<s>", 0.0], ["▁", -1.0], ["a", -2.0], ["ab", -2.5]]})),
        with(
            json!({"type": "WordPiece", "vocab": ids, "unk_token": "<s>", "continuing_subword_prefix": "##", "max_input_chars_per_word": 9}),
        ),
    ]
}

fn open(tokenizer: &Value) -> Result<Vocabulary, crate::VocabularyError> {
    Vocabulary::from_files(BTreeMap::from([("tokenizer.json".to_owned(), tokenizer.to_string())]))
}

#[test]
fn the_tokenizers_are_valid_before_they_are_damaged() {
    for tokenizer in tokenizers() {
        assert!(!open(&tokenizer).unwrap().encode("ab a").unwrap().is_empty());
    }
}

#[test]
fn a_huge_id_cannot_hide_behind_an_added_token() {
    let [_, mut tokenizer, ..] = tokenizers();
    tokenizer["model"]["vocab"]["<s>"] = json!(1 << 24);
    assert!(open(&tokenizer).unwrap_err().to_string().contains("ids below"));
}

fn settings() -> ProptestConfig {
    ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(settings())]

    #[test]
    fn a_damaged_source_gives_documents_or_errors_with_its_name(changes in changes()) {
        let dir = tempfile::tempdir().unwrap();
        for name in FILES {
            let bytes = damaged(valid(name), &changes);
            fs::write(dir.path().join(name), &bytes).unwrap();
            let file = dir.path().join(name.replace(".idx", ".bin"));
            for (count, document) in source::documents(&file, &file, &Reading::default()).enumerate() {
                prop_assert!(count <= bytes.len(), "{name} does not end");
                if let Err(error) = document {
                    prop_assert!(error.to_string().contains(dir.path().to_str().unwrap()), "{name}: {error}");
                }
            }
        }
    }

    #[test]
    fn a_damaged_tokenizer_is_refused_or_gives_ids_of_its_own(kind in 0..4_usize, changes in replacements()) {
        let mut tokenizer = tokenizers()[kind].take();
        changes.iter().for_each(|(way, new)| replace(&mut tokenizer, way, new));
        if let Ok(vocabulary) = open(&tokenizer) {
            let text = "ab a<s> cö\n𝄞  b";
            for ids in [vocabulary.encode(text), vocabulary.encode_prompt(text)].into_iter().flatten() {
                prop_assert!(ids.iter().all(|id| (*id as usize) < vocabulary.size()));
                vocabulary.decode(&[&ids[..], &[0, 1, 299, u32::MAX]].concat());
            }
        }
    }

    #[test]
    fn a_damaged_chat_template_never_panics(changes in changes()) {
        let template = damaged(TEMPLATE.into(), &changes);
        if let Ok(template) = Writer::new(&String::from_utf8_lossy(&template), None, &[]) {
            let messages = serde_json::from_str(TALK).unwrap();
            let _ = template.write(&crate::message::Conversation { messages, ..Default::default() });
        }
    }
}

#[test]
fn a_forged_list_of_sources_never_panics() {
    let dir = tempfile::tempdir().unwrap();
    let (files, out) = (["a", "b"].map(|name| dir.path().join(name)), dir.path().join("data"));
    fs::write(&files[0], "One text. ".repeat(200)).unwrap();
    fs::write(&files[1], "Another. ".repeat(200)).unwrap();
    let options = PrepareOptions::default();
    let (manifest, _) = prepare(&files, &out, &options).unwrap();
    let (data, path) = (
        Dataset::open(&out, &manifest.root()).unwrap(),
        crate::provenance_path(&out),
    );
    let list: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let read = |part, i| Ok(data.sequence(part, i).unwrap());
    proptest!(settings(), |(changes in replacements())| {
        let (mut list, mut manifest, mut read) = (list.clone(), manifest.clone(), read);
        changes.iter().for_each(|(way, new)| replace(&mut list, way, new));
        fs::write(&path, list.to_string()).unwrap();
        manifest.sources = *blake3::hash(list.to_string().as_bytes()).as_bytes();
        if let Ok(list) = Provenance::open(&out, &manifest) {
            let _ = provenance::check(&manifest, &list, 1, &files[1], &options.tokenizer, 9, &mut read);
        }
    });
}
