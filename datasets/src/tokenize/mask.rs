//! Finds the tokens of the answers in a conversation that was tokenized as a whole.

use std::ops::Range;

use crate::manifest::NO_LOSS;
use crate::vocabulary::{Vocabulary, VocabularyError};

/// Returns the tokens `ids` of `text`, with the bit [`NO_LOSS`] on all that lie wholly outside the `answers`.
///
/// The model must learn to stop. So if an answer has no end token, it also learns the one that follows: some templates
/// end an answer with the marker of the next speaker. At the end of the text, an end token is added.
pub(super) fn masked(
    text: &str,
    ids: &[u32],
    answers: &[Range<usize>],
    vocabulary: &Vocabulary,
) -> Result<Vec<u32>, VocabularyError> {
    let end = vocabulary.end_of_document()?;
    let is_end = |id: &u32| *id == end || vocabulary.ends().contains(id);
    let borders = Borders::new(text, ids, vocabulary);
    let mut masked: Vec<u32> = ids.iter().map(|id| id | NO_LOSS).collect();
    for answer in answers {
        let first = borders.at(answer.start)?.start;
        let mut last = borders.at(answer.end)?.end.max(first);
        if !ids[first..last].iter().any(is_end) {
            last += usize::from(ids.get(last).is_some_and(is_end));
            masked.extend((answer.end == text.len()).then_some(end));
        }
        masked[first..last].copy_from_slice(&ids[first..last]);
    }
    // The token before the first belongs to another conversation.
    masked.iter_mut().take(1).for_each(|first| *first |= NO_LOSS);
    Ok(masked)
}

/// Finds the token at a place in the text. The tokenizer gives no places, and it may change text or drop some. So the
/// text up to the place is tokenized again, from the last special token on.
struct Borders<'a> {
    text: &'a str,
    ids: &'a [u32],
    vocabulary: &'a Vocabulary,
    /// The place of each special token in `text`, and its index in `ids`.
    special: Vec<(usize, usize)>,
}

impl<'a> Borders<'a> {
    fn new(text: &'a str, ids: &'a [u32], vocabulary: &'a Vocabulary) -> Self {
        let (mut special, mut from) = (Vec::new(), 0);
        for (index, id) in ids
            .iter()
            .enumerate()
            .filter(|(_, id)| vocabulary.text_len([**id]) == 0)
        {
            let name = vocabulary.decode(&[*id]);
            // The token for unknown text is special too, but its name is not in the text.
            if let Some(at) = text[from..].find(&name).filter(|_| !name.is_empty()) {
                special.push((from + at, index));
                from += at + name.len();
            }
        }
        Self {
            text,
            ids,
            vocabulary,
            special,
        }
    }

    /// Returns the index of the token that has text on both sides of `place`, or else the empty range between the tokens
    /// there.
    fn at(&self, place: usize) -> Result<Range<usize>, VocabularyError> {
        if place == self.text.len() {
            return Ok(self.ids.len()..self.ids.len());
        }
        let known = self.special.partition_point(|(at, _)| *at <= place);
        let (from, mut index) = known.checked_sub(1).map_or((0, 0), |last| self.special[last]);
        let before = self.vocabulary.encode_written(&self.text[from..place])?;
        let same = before
            .iter()
            .zip(&self.ids[index..])
            .take_while(|(a, b)| a == b)
            .count();
        index += same;
        // The last words before the place may have other tokens when more text follows.
        let mut bytes = self.vocabulary.text_len(before[same..].iter().copied());
        while let Some(id) = self.ids.get(index).filter(|_| bytes > 0) {
            match self.vocabulary.text_len([*id]) {
                length if (1..=bytes).contains(&length) => (index, bytes) = (index + 1, bytes - length),
                _ => return Ok(index..index + 1),
            }
        }
        Ok(index..index)
    }
}
