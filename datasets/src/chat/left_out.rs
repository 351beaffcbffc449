//! The reasons for which a conversation is left out.

/// Why the model cannot learn a conversation as it is meant. Each phrase follows a count in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum LeftOut {
    #[error("conversations with calls of tools that the chat template does not write")]
    Calls,
    #[error("conversations whose answers the chat template leaves out")]
    Answers,
    #[error("conversations whose answers cannot be told from the rest of the chat template's text")]
    Borders,
    #[error("conversations with tool_responses within an answer, which need messages of the role tool instead")]
    Results,
}
