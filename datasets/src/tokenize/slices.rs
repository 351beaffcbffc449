//! Cuts long texts into slices, because the tokenizer needs about forty bytes of memory for a byte of text. Together,
//! the slices have the tokens of the whole text.

use crate::rules::Rules;
use crate::source::{Document, Item, Items, SourceError};
use crate::vocabulary::Vocabulary;

/// The largest size of a slice in bytes.
const SLICE: usize = 1 << 20;
/// Amount of text on each side of a cut that is tokenized to try the cut, in bytes.
const AROUND: usize = 256;
/// Number of places of each kind that are tried for a cut.
const TRIES: usize = 32;

/// A text, or a part of a long one.
pub(crate) struct Slice {
    /// The end of the slice before, which the tokenizer must see, and then this slice.
    pub text: String,
    /// The size of that end in bytes, and its number of tokens.
    pub overlap: (usize, usize),
    pub is_first: bool,
    pub is_last: bool,
    /// The hash of the document up to the end of this slice.
    pub hash: blake3::Hash,
}

pub(crate) enum Input {
    Slice(Slice),
    /// Anything but text.
    Other(Item),
}

/// Passes on what a reader gives, with all texts as slices. Where a text is cut depends only on the text.
pub(crate) struct Slices<'a> {
    items: Items,
    vocabulary: &'a Vocabulary,
    /// Texts up to this size stay whole.
    whole: usize,
    /// Number of documents that have begun.
    pub documents: u64,
    open: Option<Open>,
    /// An error that has ended the open text.
    error: Option<SourceError>,
}

/// A text that has not been passed on completely.
#[derive(Default)]
struct Open {
    text: String,
    /// The place of the next slice in `text`, with its overlap.
    start: usize,
    overlap: (usize, usize),
    is_complete: bool,
    hasher: blake3::Hasher,
}

impl<'a> Slices<'a> {
    pub fn new(items: Items, vocabulary: &'a Vocabulary) -> Self {
        Self {
            items,
            vocabulary,
            whole: if vocabulary.rules() == Rules::First {
                usize::MAX
            } else {
                SLICE + 2 * AROUND
            },
            documents: 0,
            open: None,
            error: None,
        }
    }

    /// Returns the next slice of the open text, if enough of it has been read.
    fn slice(&mut self) -> Option<Slice> {
        let open = self.open.as_mut()?;
        let rest = &open.text[open.start..];
        let is_last = rest.len() <= self.whole;
        if is_last && !open.is_complete {
            return None;
        }
        let (end, next) = if is_last {
            (rest.len(), (0, 0))
        } else {
            cut(rest, self.vocabulary)
        };
        let is_first = open.hasher.count() == 0;
        let hash = open.hasher.update(&rest.as_bytes()[open.overlap.0..end]).finalize();
        let text = if is_first && is_last {
            std::mem::take(&mut open.text)
        } else {
            rest[..end].to_owned()
        };
        let overlap = std::mem::replace(&mut open.overlap, next);
        open.start += end - next.0;
        self.open.take_if(|_| is_last);
        Some(Slice {
            text,
            overlap,
            is_first,
            is_last,
            hash,
        })
    }

    fn add(&mut self, text: String, is_complete: bool) {
        let open = self.open.get_or_insert_default();
        open.text.drain(..std::mem::take(&mut open.start));
        match open.text.is_empty() {
            true => open.text = text,
            false => open.text += &text,
        }
        open.is_complete = is_complete;
    }
}

impl Iterator for Slices<'_> {
    type Item = Result<Input, SourceError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(slice) = self.slice() {
                return Some(Ok(Input::Slice(slice)));
            }
            if let Some(error) = self.error.take() {
                return Some(Err(error));
            }
            self.documents += u64::from(self.open.is_none());
            match self.items.next() {
                Some(Ok(Item::Part(text))) => self.add(text, false),
                Some(Ok(Item::Document(Document::Text(text)))) => self.add(text, true),
                Some(Ok(other)) => return Some(Ok(Input::Other(other))),
                ended if self.open.is_some() => {
                    self.error = ended.and_then(Result::err);
                    self.add(String::new(), true);
                }
                ended => return ended?.err().map(Err),
            }
        }
    }
}

/// Returns where the first slice of a long text ends, and the overlap of the next. A place is good if the text after it
/// does not change the tokens before it. Ends of words are tried first.
fn cut(text: &str, vocabulary: &Vocabulary) -> (usize, (usize, usize)) {
    let last = text.floor_char_boundary(SLICE);
    let places = (last - SLICE / 64..=last).rev().filter(|at| text.is_char_boundary(*at));
    let ends_word = |at: &usize| text[*at..].starts_with([' ', '\n']) && !text[..*at].ends_with(char::is_whitespace);
    let mut tried = places.clone().filter(ends_word).take(TRIES).chain(places.take(TRIES));
    let good = tried.find_map(|at| {
        let (from, to) = (
            text.floor_char_boundary(at - AROUND),
            text.floor_char_boundary(at + AROUND),
        );
        let before = vocabulary.encode(&text[from..at]).ok()?;
        let both = vocabulary.encode(&text[from..to]).ok()?;
        both.starts_with(&before).then_some((at, (at - from, before.len())))
    });
    good.unwrap_or((last, (0, 0)))
}
