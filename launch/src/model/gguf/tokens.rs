//! The tokens and merges of a BPE vocabulary, with one token for each row of the model.

use std::collections::HashMap;

use serde_json::Value;

/// Longer tokens, in bytes, are not checked against the merges, which takes quadratic time.
const LONGEST_CHECKED: usize = 256;

/// GGUF's types of tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Normal = 1,
    Control = 3,
    /// An added token that is a part of the text, such as `<think>`.
    UserDefined = 4,
    /// A row of the model that no token has.
    Unused = 5,
    Byte = 6,
}

pub struct Tokens<'a> {
    /// The text and the type for each id. All texts differ.
    pub all: Vec<(String, Kind)>,
    pub merges: Vec<(&'a str, &'a str)>,
    ids: HashMap<&'a str, usize>,
}

impl<'a> Tokens<'a> {
    /// Reads a `tokenizer.json` for a model with so many rows. Returns `None` unless it describes a plain BPE.
    pub fn of(tokenizer: &'a Value, rows: usize) -> Option<Self> {
        let model = &tokenizer["model"];
        let has = |key: &str| model[key].as_str().is_some_and(|text| !text.is_empty());
        if has("continuing_subword_prefix") || has("end_of_word_suffix") {
            return None;
        }
        let merges = model["merges"].as_array()?.iter().filter_map(pair).collect();
        let mut found = HashMap::new();
        for (text, id) in model["vocab"].as_object()? {
            let is_byte = model["byte_fallback"] == true && is_byte(text);
            found.insert(text.as_str(), (id, if is_byte { Kind::Byte } else { Kind::Normal }));
        }
        for token in tokenizer["added_tokens"].as_array().into_iter().flatten() {
            let kind = if token["special"] == true {
                Kind::Control
            } else {
                Kind::UserDefined
            };
            found.insert(token["content"].as_str()?, (&token["id"], kind));
        }
        let (mut slots, mut ids) = (vec![None; rows], HashMap::new());
        for (text, (id, kind)) in &found {
            let id = id.as_u64()? as usize;
            if let Some(slot) = slots.get_mut(id).filter(|_| !text.is_empty()) {
                // An added token replaces an ordinary one with the same id.
                *slot = Some((*kind as i32, *text)).max(*slot);
                ids.insert(*text, id);
            }
        }
        let token = |(id, slot): (usize, Option<(i32, &str)>)| match slot {
            Some((_, text)) => (text.to_owned(), found[text].1),
            None => (unused_name(id, &ids), Kind::Unused),
        };
        let all = slots.into_iter().enumerate().map(token).collect();
        Some(Self { all, merges, ids })
    }

    pub fn id(&self, text: &str) -> Option<usize> {
        self.ids.get(text).copied()
    }

    pub fn of_kind(&self, wanted: Kind) -> impl Iterator<Item = &str> {
        let tokens = self.all.iter().filter(move |(_, kind)| *kind == wanted);
        tokens.map(|(text, _)| text.as_str())
    }

    /// Returns the tokens that a text keeps whole, before it is split into words.
    pub fn added(&self) -> impl Iterator<Item = &str> {
        self.of_kind(Kind::Control).chain(self.of_kind(Kind::UserDefined))
    }

    /// Returns the scores of a SentencePiece vocabulary: the token of the first merge has the highest.
    pub fn scores(&self) -> Vec<f32> {
        let mut scores = vec![-(self.merges.len() as f32); self.all.len()];
        for (rank, (left, right)) in self.merges.iter().enumerate().rev() {
            if let Some(id) = self.id(&format!("{left}{right}")) {
                scores[id] = -(rank as f32);
            }
        }
        scores
    }

    /// Returns for each ordinary token the number of pieces that the merges leave of its text. Usually that is 1.
    pub fn pieces(&self) -> impl Iterator<Item = usize> {
        let ranks: HashMap<(&str, &str), usize> = self.merges.iter().copied().zip(0..).collect();
        let checked = self.of_kind(Kind::Normal).filter(|text| text.len() <= LONGEST_CHECKED);
        checked.map(move |text| pieces(text, &ranks))
    }
}

fn pair(merge: &Value) -> Option<(&str, &str)> {
    match merge.as_str() {
        Some(both) => both.split_once(' ').filter(|_| !both.starts_with("#version")),
        None => merge[0].as_str().zip(merge[1].as_str()),
    }
}

fn is_byte(text: &str) -> bool {
    let digits = text.strip_prefix("<0x").and_then(|rest| rest.strip_suffix('>'));
    digits.is_some_and(|digits| digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

fn unused_name(id: usize, taken: &HashMap<&str, usize>) -> String {
    let mut name = format!("[PAD{id}]");
    while taken.contains_key(name.as_str()) {
        name.push('_');
    }
    name
}

fn pieces(text: &str, ranks: &HashMap<(&str, &str), usize>) -> usize {
    let mut borders: Vec<usize> = text.char_indices().map(|(at, _)| at).chain([text.len()]).collect();
    loop {
        let rank = |three: &[usize]| {
            ranks
                .get(&(&text[three[0]..three[1]], &text[three[1]..three[2]]))
                .copied()
        };
        let pairs = borders.windows(3).enumerate();
        match pairs.filter_map(|(at, three)| Some((rank(three)?, at))).min() {
            Some((_, at)) => borders.remove(at + 1),
            None => return borders.len() - 1,
        };
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_row_gets_a_token_of_its_own() {
        let tokenizer = json!({
            "model": {"vocab": {"a": 0, "b": 1, "ab": 2, "[PAD5]": 3, "ba": 4}, "merges": [["b", "a"], "a b"]},
            "added_tokens": [{"id": 6, "content": "<s>", "special": true}, {"id": 7, "content": "<pad>"}],
        });
        let tokens = Tokens::of(&tokenizer, 7).unwrap();
        let rest = [("[PAD5]_".to_owned(), Kind::Unused), ("<s>".to_owned(), Kind::Control)];
        assert_eq!(tokens.all[5..], rest);
        assert_eq!(tokens.scores()[1..5], [-2.0, -1.0, -2.0, 0.0]);
        assert!(tokens.pieces().eq([1, 1, 1, 6, 1]));
    }
}
