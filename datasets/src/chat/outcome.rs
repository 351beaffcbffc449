//! The result of writing a conversation.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::left_out::LeftOut;

/// A conversation as text.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Written {
    pub text: String,
    /// The places of what the model learns to write, in order.
    pub answers: Vec<Range<usize>>,
    /// A phrase for each part of the conversation that the text lacks.
    pub missing: Vec<String>,
    /// The role of each message whose role nobody knows.
    pub unknown_roles: Vec<String>,
}

/// Why a conversation cannot be used.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ChatError {
    #[error("the chat template cannot be used: {0}")]
    Template(String),
    #[error("no message has the role assistant, so there is nothing to learn")]
    NoAnswer,
    #[error("Murmur leaves out {0}")]
    LeftOut(#[from] LeftOut),
}
