//! The commands with which a user goes on after a run.

use std::fmt;

use serde::Serialize;

use crate::output::quoted;
use crate::peer_dir::PeerDir;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NextStep {
    purpose: &'static str,
    command: String,
}

impl fmt::Display for NextStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.purpose, self.command)
    }
}

/// Returns the commands that try and export a peer's model. `has_answers`: the model has learned conversations.
pub fn for_model(peer: &PeerDir, has_answers: bool) -> [NextStep; 2] {
    let dir = quoted(peer.path());
    let prompt = if has_answers {
        "YOUR QUESTION"
    } else {
        "Once upon a time"
    };
    let trying = ("To try the model", format!("murmur generate --dir {dir} \"{prompt}\""));
    let exporting = match peer.start_graph().exists() {
        true => ("To export it", format!("murmur export --dir {dir} model")),
        false => (
            "To export it for Ollama",
            format!("murmur export --dir {dir} model --gguf"),
        ),
    };
    [trying, exporting].map(|(purpose, command)| NextStep { purpose, command })
}
