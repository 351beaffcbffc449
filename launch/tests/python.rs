//! Checks that the Python package knows all events that a peer logs. With `MURMUR_RENEW_EVENTS=1`, this test writes the
//! package's list of events again.

use std::fs;
use std::path::Path;

const HEAD: &str = r#""""What happened to a peer: the lines of `events.jsonl`. `ev` is the kind, by which type checkers know the other fields.

Written from `launch/observer/src/events.rs` by `launch/tests/python.rs`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, TypedDict, Union

if TYPE_CHECKING:
    from typing_extensions import NotRequired
"#;

/// The Python type of a field.
fn python_type(rust: &str) -> String {
    let inner = |outer: &str| rust.strip_prefix(outer).and_then(|rest| rest.strip_suffix('>'));
    if let Some(one) = inner("Option<") {
        return python_type(one);
    }
    if let Some(one) = inner("Vec<") {
        return format!("list[{}]", python_type(one));
    }
    if let Some((key, value)) = inner("BTreeMap<").and_then(|pair| pair.split_once(", ")) {
        return format!("dict[{}, {}]", python_type(key), python_type(value));
    }
    let plain = match rust {
        "u32" | "u64" | "usize" => "int",
        "f64" => "float",
        "bool" => "bool",
        "String" | "PeerId" | "Hash" => "str",
        other => panic!("events have a new type of field, {other}; add it here"),
    };
    plain.to_owned()
}

/// `RoundDecided` becomes `round_decided`.
fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}

/// An event: its name, what it means, and its fields with their types.
struct Kind {
    name: String,
    meaning: String,
    fields: Vec<(String, String)>,
}

fn field(line: &str, is_optional: bool) -> (String, String) {
    let (name, rust) = line.trim_end_matches(',').split_once(": ").unwrap();
    let kind = python_type(rust);
    let kind = if is_optional {
        format!("NotRequired[{kind}]")
    } else {
        kind
    };
    (name.to_owned(), kind)
}

fn events(source: &str) -> Vec<Kind> {
    let body = source
        .split("pub enum Event {\n")
        .nth(1)
        .unwrap()
        .split("\n}\n")
        .next()
        .unwrap();
    let (mut kinds, mut doc, mut is_optional, mut is_open) = (Vec::<Kind>::new(), Vec::new(), false, false);
    for line in body.lines().map(str::trim) {
        let mut begin = |name: &str, fields| {
            let meaning = std::mem::take(&mut doc).join(" ");
            kinds.push(Kind {
                name: name.to_owned(),
                meaning,
                fields,
            });
        };
        if let Some(comment) = line.strip_prefix("///") {
            if !is_open {
                doc.push(comment.trim());
            }
        } else if line.starts_with("#[") {
            is_optional = line.contains("skip_serializing_if");
        } else if line == "}," {
            is_open = false;
        } else if is_open {
            kinds.last_mut().unwrap().fields.push(field(line, is_optional));
            is_optional = false;
        } else if let Some(name) = line.strip_suffix(" {") {
            begin(name, Vec::new());
            is_open = true;
        } else if let Some((name, fields)) = line.split_once(" { ") {
            let fields = fields.trim_end_matches(" },").split(", ");
            begin(name, fields.map(|one| field(one, false)).collect());
        } else if line == "Health(Health)," {
            begin(
                "Health",
                vec![field("state: String", false), field("text: String", false)],
            );
        }
    }
    kinds
}

fn run_ended(source: &str) -> Kind {
    struct_event(source, "RunEnded")
}

/// An event that is a struct of its own.
fn struct_event(source: &str, name: &str) -> Kind {
    let (head, body) = source.split_once(&format!("pub struct {name} {{\n")).unwrap();
    let meaning = head.lines().rev().find_map(|line| line.strip_prefix("/// ")).unwrap();
    let lines = body.lines().take_while(|line| *line != "}");
    let fields = lines.filter_map(|line| line.trim().strip_prefix("pub "));
    Kind {
        name: name.to_owned(),
        meaning: meaning.to_owned(),
        fields: fields.map(|line| field(line, line.contains("Option<"))).collect(),
    }
}

fn python_types(kinds: &[Kind]) -> String {
    let mut text = HEAD.to_owned();
    for Kind { name, meaning, fields } in kinds {
        let own = [
            ("t".to_owned(), "float".to_owned()),
            ("ev".to_owned(), format!("Literal[\"{}\"]", snake_case(name))),
        ];
        let fields = own.iter().chain(fields);
        // `from` is a keyword of Python, so no attribute of a class can have that name.
        if fields.clone().any(|(name, _)| name == "from") {
            let fields: String = fields
                .map(|(name, kind)| format!("        \"{name}\": {kind},\n"))
                .collect();
            text += &format!("\n\n# {meaning}\n{name} = TypedDict(\n    \"{name}\",\n    {{\n{fields}    }},\n)\n");
        } else {
            let fields: String = fields.map(|(name, kind)| format!("    {name}: {kind}\n")).collect();
            text += &format!("\n\nclass {name}(TypedDict):\n    \"\"\"{meaning}\"\"\"\n\n{fields}");
        }
    }
    let names: Vec<&str> = kinds.iter().map(|kind| kind.name.as_str()).collect();
    text + &format!("\n\nEvent = Union[\n    {},\n]\n", names.join(",\n    "))
}

#[test]
fn the_package_knows_every_event() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = |name: &str| fs::read_to_string(folder.join("observer/src").join(name)).unwrap();
    let mut kinds = events(&source("events.rs"));
    kinds.push(struct_event(&source("sets.rs"), "SetEval"));
    kinds.push(run_ended(&source("end.rs")));
    let wanted = python_types(&kinds);
    let file = folder.join("python/murmur/events.py");
    if std::env::var_os("MURMUR_RENEW_EVENTS").is_some() {
        fs::write(&file, &wanted).unwrap();
    }
    let found = fs::read_to_string(&file).unwrap_or_default();
    assert!(
        found == wanted,
        "events have changed; run this test with MURMUR_RENEW_EVENTS=1\n{wanted}"
    );
}
