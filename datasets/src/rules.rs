//! The version of the rules by which files become tokens.

/// The rules by which a data set was made from its files.
///
/// New data sets follow [`Rules::CURRENT`]. A data set of earlier rules keeps its tokens, but its files may give other ones
/// today. [`check`](crate::provenance::check) then neither confirms nor refutes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rules {
    /// The rules of releases up to protocol 15. `sources.json` names no rules.
    First,
    /// Conversations are packed whole, and texts begin with the tokenizer's first tokens. `sources.json` has `"rules": 2`.
    Second,
    /// Texts and conversations get the ids of `tokenizers` 0.23, and the mask of each conversation is checked.
    /// `sources.json` has `"rules": 3`.
    Third,
}

impl Rules {
    pub const CURRENT: Self = Self::Third;

    /// Returns the number in `sources.json`.
    pub(crate) fn number(self) -> Option<u32> {
        match self {
            Self::First => None,
            Self::Second => Some(2),
            Self::Third => Some(3),
        }
    }
}
