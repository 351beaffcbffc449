//! Finds a boxed result, and writes LaTeX that looks alike in one way.

use std::sync::LazyLock;

use regex::Regex;

use super::patterns::regex;

static BOX: LazyLock<Regex> = LazyLock::new(|| regex(r"\\(?:boxed|fbox) *\{"));
/// Commands that only choose a font, with their text.
static FONT: LazyLock<Regex> = LazyLock::new(|| regex(r"\\(?:text|textbf|textrm|mathrm|mathbf|mbox) *\{([^{}]*)\}"));
/// Commands that only choose a size.
static SIZE: LazyLock<Regex> = LazyLock::new(|| regex(r"\\(?:left|right|displaystyle)\b"));
/// Other spellings of signs, separators and spaces.
const SPELLINGS: [(&str, &str); 18] = [
    ("{,}", ","),
    (r",\!", ","),
    (r"\!", ""),
    (r"\,", " "),
    (r"\;", " "),
    (r"\ ", " "),
    ("\u{a0}", " "),
    ("\u{2009}", " "),
    ("\u{202f}", " "),
    ("\u{2212}", "-"),
    ("\u{2013}", "-"),
    ("\u{ff0d}", "-"),
    ("\u{2044}", "/"),
    (r"\approx", "≈"),
    (r"\$", "$"),
    (r"\%", "%"),
    (r"\dfrac", r"\frac"),
    (r"\tfrac", r"\frac"),
];

/// Returns the contents of the last `\boxed{}`, which are empty if that box never closes.
pub(super) fn boxed(text: &str) -> Option<&str> {
    Some(contents(&text[BOX.find_iter(text).last()?.end()..]))
}

/// Returns whether a text has boxes with different contents.
pub(super) fn has_several_results(text: &str) -> bool {
    let mut all = BOX.split(text).skip(1).map(contents);
    all.next().is_some_and(|first| all.any(|other| other != first))
}

/// Returns the text up to the brace that closes an open box.
fn contents(rest: &str) -> &str {
    let mut depth = 1;
    let end = rest.find(|c| {
        depth += i64::from(c == '{') - i64::from(c == '}');
        depth == 0
    });
    rest[..end.unwrap_or(0)].trim()
}

/// Removes what only changes the look of a formula.
pub(super) fn plain(text: &str) -> String {
    let text = SIZE.replace_all(&FONT.replace_all(text, "$1"), "").into_owned();
    SPELLINGS.iter().fold(text, |text, (from, to)| text.replace(from, to))
}
