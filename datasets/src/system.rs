//! Notes the system message that all conversations of a text have, so that the model can be asked with it.

use serde::{Deserialize, Serialize};

use crate::message::{Conversation, role, texts};

/// The system message that some documents share, as far as it is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SharedSystem {
    /// They have no conversation.
    #[default]
    Unseen,
    /// All conversations have this message. It is empty if they share none.
    Known(String),
    /// The text of a conversation has a system message that its messages do not tell, such as a list of tools.
    Unknown,
}

impl SharedSystem {
    /// `text` is what the template has written for the conversation. A message that it drops is not noted, because the members
    /// would read it.
    pub fn of(conversation: &Conversation, text: &str) -> Self {
        let leading = conversation
            .messages
            .iter()
            .take_while(|one| ["system", "developer"].contains(&role(one)));
        let message = match Vec::from_iter(leading)[..] {
            [] => Some(String::new()),
            [only] if role(only) == "system" => Some(texts(only).concat()),
            _ => None,
        };
        let is_whole = |message: &String| conversation.variables.is_empty() && text.contains(message.trim());
        message.filter(is_whole).map_or(Self::Unknown, Self::Known)
    }

    pub fn add(&mut self, other: &Self) {
        match (&mut *self, other) {
            (Self::Known(own), Self::Known(other)) if own != other => own.clear(),
            (Self::Unseen, _) | (_, Self::Unknown) => self.clone_from(other),
            _ => {}
        }
    }

    /// Returns the note for `sources.json`.
    pub fn noted(self) -> Option<String> {
        match self {
            Self::Known(message) => Some(message),
            Self::Unseen | Self::Unknown => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SharedSystem::{Known, Unknown, Unseen};

    #[test]
    fn a_message_is_shared_only_if_every_conversation_is_known_to_have_it() {
        let [a, b] = ["a", "b"].map(|text| Known(text.to_owned()));
        for (all, noted) in [
            ([&a, &Unseen, &a], Some("a")),
            ([&a, &b, &a], Some("")),
            ([&a, &Unknown, &a], None),
            ([&Unseen; 3], None),
        ] {
            let mut shared = Unseen;
            all.into_iter().for_each(|one| shared.add(one));
            assert_eq!(shared.noted().as_deref(), noted);
        }
    }
}
