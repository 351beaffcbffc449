//! Recognizes a conversation in a record, and reads it into the form that chat templates expect.

use crate::json::Json;

/// The fields of a record that hold a list of messages.
const LISTS: [&str; 2] = ["messages", "conversations"];

/// A conversation in the form that chat templates expect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Conversation {
    /// Objects with `role` and `content`, and perhaps more, such as `tool_calls`.
    pub messages: Vec<Json>,
}

/// Returns whether [`read`] may need the column `name`. `column` is the column that the user named.
pub(super) fn needs(name: &str, column: Option<&str>) -> bool {
    column == Some(name) || LISTS.contains(&name)
}

/// Returns whether a table with these columns may have texts or conversations.
pub(super) fn fits(names: &[&str]) -> bool {
    let has = |wanted: &str| names.iter().any(|name| name.trim().eq_ignore_ascii_case(wanted));
    LISTS.into_iter().any(has) || has("text") || has("content")
}

/// Returns the conversation in a record, or `None` if the record has no layout of a conversation. `column` is the
/// column that the user named.
pub(super) fn read(record: &Json, column: Option<&str>) -> Option<Result<Conversation, String>> {
    let names = column.as_ref().map_or(&LISTS[..], std::slice::from_ref);
    let Json::List(messages) = names.iter().find_map(|name| record.get(name))? else {
        return None;
    };
    let messages = messages.clone();
    Some(Ok(Conversation { messages }))
}
