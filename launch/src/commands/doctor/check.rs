//! One line of the report.

use std::fmt;

use serde::Serialize;

/// The result of one check.
#[derive(Debug, Serialize)]
pub struct Check {
    pub name: &'static str,
    pub state: State,
    /// The finding, and advice on it.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    Ok,
    /// The machine can take part, but not as well as it could.
    Warning,
    /// The machine cannot take part.
    Problem,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Problem => "problem",
        })
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<8} {:<8} {}", self.state, self.name, self.text)
    }
}

impl Check {
    pub fn new(name: &'static str, state: State, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { name, state, text }
    }
}
