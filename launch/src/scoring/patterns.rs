//! Compiles the scorers' built-in patterns.

use regex::Regex;

pub(super) fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).unwrap_or_else(|error| unreachable!("the built-in patterns are valid: {error}"))
}
