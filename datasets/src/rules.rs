//! The version of the rules by which files become tokens.

/// The rules by which a data set was made from its files.
///
/// New data sets follow [`Rules::CURRENT`]. Earlier rules remain so that [`check`](crate::provenance::check_by_rules) can
/// reproduce earlier data sets. They matter only for inputs from which they made tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Rules {
    /// The rules of releases up to protocol 15. `sources.json` names no rules.
    First,
    /// Texts and conversations get the tokens that `transformers` gives them, and conversations are packed whole.
    /// `sources.json` has `"rules": 2`.
    Second,
}

impl Rules {
    pub const CURRENT: Self = Self::Second;

    /// Returns the number in `sources.json`.
    pub(crate) fn number(self) -> Option<u32> {
        match self {
            Self::First => None,
            Self::Second => Some(2),
        }
    }
}
