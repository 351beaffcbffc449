//! Encodes text for a tokenizer that splits it by a regular expression of its own, as that of Qwen3.5 does.
//!
//! The library's reader of `tokenizer.json` compiles no expression, and knows only a few common ones. So this module runs
//! the library's steps in the library's order, with compiled expressions: added tokens, normalizers, splits, and the model.

use serde_json::Value;
use tokenizers::pipeline::{
    EncodeOptions, PipelinePreTokenizer, PipelineToken, PipelineTokenizer, PreTokenizer, PreTokenizerScratch, Segment,
    SpecialSegmentIterator, normalize_all,
};
use tokenizers::pre_tokenizers::sequence::PipelineSequence;
use tokenizers::pre_tokenizers::split::Split;

pub(super) struct Patterns {
    splits: PipelinePreTokenizer,
    /// The same tokenizer without the steps before its model. It encodes one word at a time.
    pub of_words: PipelineTokenizer,
}

impl Patterns {
    /// Returns `None` if the library can split text by itself. `json` is the canonical form of `tokenizer`.
    pub fn of(tokenizer: &PipelineTokenizer, mut json: Value) -> tokenizers::Result<Option<Self>> {
        let (splits, mut scratch) = (tokenizer.get_pre_tokenizer(), PreTokenizerScratch::default());
        if splits.pre_tokenize("a 1.", &mut scratch, &mut Vec::new()).is_ok() {
            return Ok(None);
        }
        for step in ["normalizer", "pre_tokenizer", "padding", "truncation"] {
            json[step] = Value::Null;
        }
        json["added_tokens"] = Value::Array(Vec::new());
        Ok(Some(Self {
            splits: compiled(splits)?,
            of_words: tokenizers::from_json(&json.to_string())?,
        }))
    }

    /// Appends the ids that `tokenizer` would give a text, without padding and truncation.
    pub fn encode(
        &self,
        tokenizer: &PipelineTokenizer,
        text: &str,
        options: &EncodeOptions,
        ids: &mut Vec<PipelineToken>,
    ) -> tokenizers::Result<()> {
        let (added, as_text) = (tokenizer.get_added_vocabulary(), options.encode_special_tokens);
        let around = Some(&tokenizer.get_post_processor().single).filter(|_| options.add_special_tokens);
        ids.extend(around.iter().flat_map(|around| &around.prefix).map(|(id, _)| *id));
        for segment in SpecialSegmentIterator::new(text, added, false, as_text) {
            let normal = match segment {
                Segment::Text { text, input_offset } => normalize_all(tokenizer.get_normalizers(), text, input_offset)?,
                Segment::SpecialToken(id) => {
                    ids.push(id.into());
                    continue;
                }
            };
            for segment in SpecialSegmentIterator::new(&normal, added, true, as_text) {
                match segment {
                    Segment::Text { text, .. } => self.encode_words(text, ids)?,
                    Segment::SpecialToken(id) => ids.push(id.into()),
                }
            }
        }
        ids.extend(around.iter().flat_map(|around| &around.suffix).map(|(id, _)| *id));
        Ok(())
    }

    fn encode_words(&self, text: &str, ids: &mut Vec<PipelineToken>) -> tokenizers::Result<()> {
        u32::try_from(text.len())?;
        let (mut words, options) = (Vec::new(), EncodeOptions::no_specials());
        self.splits
            .pre_tokenize(text, &mut PreTokenizerScratch::default(), &mut words)?;
        words
            .iter()
            .try_for_each(|word| self.of_words.encode_into(&text[word.range()], &options, ids))
    }
}

fn compiled(step: &PipelinePreTokenizer) -> tokenizers::Result<PipelinePreTokenizer> {
    Ok(match step {
        PipelinePreTokenizer::Split(split) => {
            PipelinePreTokenizer::Split(Split::new(split.pattern.clone(), split.behavior, split.invert)?)
        }
        PipelinePreTokenizer::Sequence(steps) => {
            let steps = steps.pre_tokenizers().iter().map(compiled);
            PipelinePreTokenizer::Sequence(PipelineSequence::new(steps.collect::<Result<_, _>>()?))
        }
        other => other.clone(),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::super::Vocabulary;
    use super::*;

    /// The pattern of GPT-2, in a spelling that the library does not know.
    const PATTERN: &str = r"(?:'s|'t|'re|'ve|'m|'ll|'d)| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";

    fn splitting(pattern: &str) -> Result<Vocabulary, crate::VocabularyError> {
        let mut files = Vocabulary::named("gpt2").unwrap().files().clone();
        let mut json: Value = serde_json::from_str(&files["tokenizer.json"]).unwrap();
        let split = json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false});
        json["pre_tokenizer"] =
            json!({"type": "Sequence", "pretokenizers": [split, super::super::json::byte_level(false)]});
        files.insert("tokenizer.json".to_owned(), json.to_string());
        Vocabulary::from_files(files)
    }

    #[test]
    fn an_unknown_spelling_of_a_pattern_gives_the_same_ids() {
        let (own, known) = (splitting(PATTERN).unwrap(), Vocabulary::named("gpt2").unwrap());
        assert!(own.0.patterns.is_some() && known.0.patterns.is_none());
        proptest!(|(text in "([a-eé\u{301}0-9 \n'.]|<\\|endoftext\\|>|the){0,40}")| {
            prop_assert_eq!(own.encode(&text).unwrap(), known.encode(&text).unwrap());
            prop_assert_eq!(own.encode_prompt(&text).unwrap(), known.encode_prompt(&text).unwrap());
        });
        assert!(splitting("(").unwrap().encode("a").is_err());
    }
}
