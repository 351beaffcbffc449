//! What readers hand to the tokenizer.

use super::file::{Document, SourceError};
use crate::message::Conversation;

/// A document, or a part of a long one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Item {
    /// A text, the last part of a text, or tokens. Only [`Rules::First`](crate::Rules) give [`Document::Chat`].
    Document(Document),
    Conversation(Conversation),
    /// A part of a long text, cut between any two characters. More parts or a [`Document::Text`] follow, and the latter
    /// ends the text.
    Part(String),
    /// Something that a reader has left out. The reason follows a count in the report.
    Skipped(String),
}

pub(crate) type Items = Box<dyn Iterator<Item = Result<Item, SourceError>>>;
