//! Decides whether a written answer is right.
//!
//! Unless the user names a scorer, each expected answer gets the one that reads it whole. So no verdict depends on the other
//! questions of a file.

use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use regex::{Regex, RegexBuilder};

use super::patterns::regex;
use super::{first, json, latex, number};

/// A short answer has at most so many words and bytes.
const SHORT: (usize, usize) = (6, 64);
/// A task gets a score by itself if this share of its expected answers has a scorer.
const FITTING: f64 = 0.9;
/// The longest pattern. Parsing takes memory before any other limit applies.
const PATTERN_LENGTH: usize = 1024;
/// The most memory of a user's pattern, in bytes. A search takes time in proportion to that size and to the answer's length.
const PATTERN_BYTES: usize = 1 << 20;
/// In a proof, the name of a scorer begins with this. Release 0.5.0 wrote no such beginning.
const EDITION: &str = "2:";

/// The filters `strict-match` and `flexible-extract` of lm-evaluation-harness.
static STRICT: LazyLock<Regex> = LazyLock::new(|| regex(r"#### (-?[0-9.,]+)"));
static FLEXIBLE: LazyLock<Regex> = LazyLock::new(|| regex(r"-?[$0-9.,]{2,}|-?[0-9]+"));

#[derive(Clone, Debug)]
pub enum Scorer {
    /// The whole text without the spaces around it, or the contents of its last box.
    Exact,
    /// The number in the last box, or else the last number.
    Number,
    /// All JSON objects and lists, whatever their spaces and the order of their keys.
    Json,
    /// The first match of a pattern, or its first group.
    Pattern(Regex),
    /// The number after `####`.
    Gsm8k,
    /// The last number, as the harness finds it for GSM8K.
    Gsm8kFlexible,
    /// For each question, the scorer that reads its expected answer whole. If that is always the same, it gives its name.
    Chosen(Option<Box<Self>>),
    /// A scorer as release 0.5.0 ran it, for the proofs of that release.
    First(Box<Self>),
}

impl Scorer {
    /// # Errors
    /// The pattern is malformed or too large.
    pub fn pattern(pattern: &str) -> Result<Self, String> {
        if pattern.len() > PATTERN_LENGTH {
            return Err(format!("a pattern has at most {PATTERN_LENGTH} bytes"));
        }
        let built = RegexBuilder::new(pattern).size_limit(PATTERN_BYTES).build();
        built.map(Self::Pattern).map_err(|error| error.to_string())
    }

    /// Returns the scorer for a task with these expected answers, unless too many of them are free text.
    pub fn choose(expected: &[&str]) -> Option<Self> {
        let mut each = Vec::from_iter(expected.iter().filter_map(|text| Self::reading_whole(text)));
        let has_enough = each.len() as f64 >= FITTING * expected.len() as f64;
        each.dedup_by_key(|scorer| std::mem::discriminant(scorer));
        has_enough.then(|| Self::Chosen(each.pop().filter(|_| each.is_empty()).map(Box::new)))
    }

    /// Returns the scorer that leaves nothing of this expected answer unread, apart from the way to a declared result.
    fn reading_whole(expected: &str) -> Option<Self> {
        if json::read(expected).is_some_and(|found| found.is_all) {
            Some(Self::Json)
        } else if latex::has_several_results(expected) {
            None
        } else if number::declared_in(expected).is_some() {
            Some(Self::Number)
        } else {
            is_short(latex::boxed(expected).unwrap_or(expected)).then_some(Self::Exact)
        }
    }

    /// Returns whether an answer with this expected text can be right at all.
    pub fn fits(&self, expected: &str) -> bool {
        match self {
            Self::Pattern(_) | Self::Gsm8k | Self::Gsm8kFlexible => true,
            Self::First(scorer) if !matches!(**scorer, Self::Number | Self::Json) => true,
            _ => self.is_right(expected, expected),
        }
    }

    pub fn is_right(&self, answer: &str, expected: &str) -> bool {
        self.judge(answer, expected) == Some(true)
    }

    /// Returns whether an answer is right, or `None` if the scorer finds nothing to compare in it.
    pub fn judge(&self, answer: &str, expected: &str) -> Option<bool> {
        let of_gsm8k =
            |result: &str| gsm8k_key(result) == gsm8k_key(expected.rsplit("#### ").next().unwrap_or(expected));
        Some(match self {
            Self::Exact => same_text(answer, expected)?,
            Self::Number => {
                let expected = number::declared_in(expected).or_else(|| number::result_of(expected))?;
                number::result_of(answer)? == expected
            }
            Self::Json => json::read(answer)?.equals(&json::read(expected)?),
            // The expected text may be only what the pattern extracts, such as `B` for `Answer: (\w)`.
            Self::Pattern(pattern) => {
                first_group(pattern, answer)? == first_group(pattern, expected).unwrap_or(expected.trim())
            }
            Self::Gsm8k => of_gsm8k(first_group(&STRICT, answer)?),
            Self::Gsm8kFlexible => of_gsm8k(FLEXIBLE.find_iter(answer).last()?.as_str()),
            Self::Chosen(_) => Self::reading_whole(expected)?.judge(answer, expected)?,
            Self::First(scorer) => match **scorer {
                Self::Exact => answer.trim() == expected.trim(),
                Self::Number => first::last_number(answer)? == first::last_number(expected)?,
                Self::Json => first::json_in(answer)? == first::json_in(expected)?,
                _ => scorer.judge(answer, expected)?,
            },
        })
    }

    /// Returns the texts at which an answer ends, besides the end tokens.
    pub fn stops(&self) -> &'static [&'static str] {
        match self {
            Self::Gsm8k | Self::Gsm8kFlexible => &["Question:", "</s>", "<|im_end|>"],
            Self::First(scorer) => scorer.stops(),
            _ => &[],
        }
    }

    /// Says what the scorer compares.
    pub fn in_words(&self) -> &'static str {
        match self {
            Self::Exact => "by exact text",
            Self::Number | Self::Gsm8kFlexible => "by the last number",
            Self::Json => "as JSON",
            Self::Pattern(_) => "by the pattern",
            Self::Gsm8k => "by the number after ####",
            Self::Chosen(None) => "as a number, as JSON or by exact text, whichever the expected answer is",
            Self::Chosen(Some(scorer)) | Self::First(scorer) => scorer.in_words(),
        }
    }

    /// Returns the name under which a proof has this scorer.
    pub fn in_proof(&self) -> String {
        match self {
            Self::Chosen(_) => format!("{EDITION}chosen"),
            Self::First(scorer) => scorer.to_string(),
            scorer => format!("{EDITION}{scorer}"),
        }
    }

    /// # Errors
    /// No scorer has this name in a proof.
    pub fn of_proof(name: &str) -> Result<Self, String> {
        match name.strip_prefix(EDITION) {
            Some("chosen") => Ok(Self::Chosen(None)),
            Some(name) => name.parse(),
            None => Ok(Self::First(Box::new(name.parse()?))),
        }
    }
}

/// The name of a scorer in options and reports.
impl fmt::Display for Scorer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact => f.write_str("exact"),
            Self::Number => f.write_str("number"),
            Self::Json => f.write_str("json"),
            Self::Pattern(pattern) => write!(f, "pattern:{pattern}"),
            Self::Gsm8k => f.write_str("gsm8k"),
            Self::Gsm8kFlexible => f.write_str("gsm8k-flexible"),
            Self::Chosen(None) => f.write_str("mixed"),
            Self::Chosen(Some(scorer)) | Self::First(scorer) => scorer.fmt(f),
        }
    }
}

impl FromStr for Scorer {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        if let Some(pattern) = name.strip_prefix("pattern:") {
            return Self::pattern(pattern);
        }
        let mut named = [Self::Exact, Self::Number, Self::Json, Self::Gsm8k].into_iter();
        let found = named.find(|scorer| scorer.to_string() == name);
        found.ok_or_else(|| format!("there is no scorer {name:?}"))
    }
}

/// Returns the first group that takes part in the first match, or else that whole match.
fn first_group<'a>(pattern: &Regex, text: &'a str) -> Option<&'a str> {
    let groups = pattern.captures(text)?;
    let group = groups.iter().skip(1).flatten().next().or(groups.get(0))?;
    Some(group.as_str().trim())
}

fn is_short(text: &str) -> bool {
    let words = text
        .split_whitespace()
        .filter(|word| word.contains(char::is_alphanumeric));
    words.count() <= SHORT.0 && text.len() <= SHORT.1
}

/// Compares two texts, or their results if one has a box. Returns `None` for a long answer to which a short one is expected.
fn same_text(answer: &str, expected: &str) -> Option<bool> {
    let formula = |text: &str| {
        let text = latex::plain(latex::boxed(text).unwrap_or(text));
        // A space matters only between two words or numbers.
        let mut parts = text.split_whitespace();
        let first = parts.next().unwrap_or_default().to_owned();
        let joined = parts.fold(first, |joined, part| {
            let is_needed = joined.ends_with(char::is_alphanumeric) && part.starts_with(char::is_alphanumeric);
            joined + if is_needed { " " } else { "" } + part
        });
        joined.trim_matches('$').to_owned()
    };
    let (answer, expected) = (answer.trim(), expected.trim());
    if latex::boxed(answer).or(latex::boxed(expected)).is_some() {
        let result = formula(answer);
        return (!result.is_empty() && (latex::boxed(answer).is_some() || is_short(answer)))
            .then(|| result == formula(expected));
    }
    (is_short(answer) || !is_short(expected)).then_some(answer == expected)
}

/// Removes what the harness ignores in a result.
fn gsm8k_key(result: &str) -> String {
    let result = result.replace([',', '$'], "");
    result.strip_suffix('.').unwrap_or(&result).to_owned()
}

#[cfg(test)]
mod tests;
