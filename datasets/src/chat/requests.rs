//! The requests to a template's process, and how that process answers them.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::first::FirstWriter;
use super::outcome::ChatError;
use super::writer::Writer;
use crate::json::Json;
use crate::message::Conversation;

/// The first request reads a template, and the others use it.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns the `Habits` of the usual template.
    Read {
        usual: String,
        for_tools: Option<String>,
        tokens: Vec<(String, String)>,
    },
    /// Returns the text of messages, with the request for an answer if the flag is set.
    Render(Vec<Json>, bool),
    /// Returns a `Written`. The values are JSON texts, because only these keep all digits of a large number.
    Write {
        messages: Vec<String>,
        variables: Vec<(String, String)>,
    },
    /// Returns whether the first rules accept the template.
    ReadFirst(String, Vec<(String, String)>),
    /// Returns the result of [`FirstWriter::pieces`].
    FirstPieces(Vec<Value>),
}

impl Request {
    pub fn write(conversation: &Conversation) -> Self {
        let variables = conversation.variables.iter();
        Self::Write {
            messages: conversation.messages.iter().map(Json::to_string).collect(),
            variables: variables
                .map(|(name, value)| (name.clone(), value.to_string()))
                .collect(),
        }
    }
}

/// The template that a process has read.
#[derive(Default)]
pub(super) struct Server {
    writer: Option<Writer>,
    first: Option<FirstWriter>,
}

impl Server {
    /// Answers a line of JSON that holds a [`Request`]. The result is JSON too.
    pub fn answer(&mut self, line: &str) -> Result<String, ChatError> {
        let parsed = |text: &str| Json::parse(text.as_bytes()).map_err(failed);
        let answer = match serde_json::from_str(line).map_err(failed)? {
            Request::Read {
                usual,
                for_tools,
                tokens,
            } => {
                let writer = Writer::new(&usual, for_tools.as_deref(), &tokens)?;
                success(self.writer.insert(writer).habits())
            }
            Request::Render(messages, asks) => success(self.writer()?.render(messages, asks)?),
            Request::Write { messages, variables } => {
                let variables = variables.into_iter().map(|(name, text)| Ok((name, parsed(&text)?)));
                success(
                    self.writer()?.write(&Conversation {
                        messages: messages
                            .into_iter()
                            .map(|text| parsed(&text))
                            .collect::<Result<_, _>>()?,
                        variables: variables.collect::<Result<_, ChatError>>()?,
                        unused: Vec::new(),
                    })?,
                )
            }
            Request::ReadFirst(template, tokens) => {
                self.first = FirstWriter::new(&template, tokens);
                success(self.first.is_some())
            }
            Request::FirstPieces(messages) => success(self.first.as_ref().and_then(|first| first.pieces(&messages))),
        };
        answer.map_err(failed)
    }

    fn writer(&self) -> Result<&Writer, ChatError> {
        self.writer.as_ref().ok_or_else(|| failed("it has not been read"))
    }
}

fn success(value: impl Serialize) -> serde_json::Result<String> {
    serde_json::to_string(&Ok::<_, ChatError>(value))
}

pub(super) fn failed(reason: impl ToString) -> ChatError {
    ChatError::Template(reason.to_string())
}
