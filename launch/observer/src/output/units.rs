//! Sizes, counts and durations in words.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::typed;

/// A number of bytes, or of bytes per second. People write `800k`, `5M`, `10GiB` or `40Mbit/s`; see [`typed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub struct Bytes(pub u64);

impl FromStr for Bytes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        typed::bytes(text).map(Self)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    /// Takes a string or a number.
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl TryFrom<String> for Bytes {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Bytes> for String {
    fn from(bytes: Bytes) -> Self {
        bytes.0.to_string()
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = self.0 as f64;
        match self.0 {
            0..1_000 => write!(f, "{} B", self.0),
            1_000..1_000_000 => write!(f, "{:.1} kB", bytes / 1e3),
            1_000_000..1_000_000_000 => write!(f, "{:.1} MB", bytes / 1e6),
            _ => write!(f, "{:.2} GB", bytes / 1e9),
        }
    }
}

/// Returns a number with its noun: `1 peer`, `2 peers`.
pub fn count(number: impl Into<u128>, noun: &str) -> String {
    let number = number.into();
    let ending = if number == 1 { "" } else { "s" };
    format!("{} {noun}{ending}", thousands(number))
}

/// Returns a number with commas between groups of three digits: `1,843,200`.
pub fn thousands(number: impl Into<u128>) -> String {
    let digits = number.into().to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Returns a duration in the unit that suits it, with one decimal below ten: `14 minutes`, `2.5 hours`.
pub fn time(secs: f64) -> String {
    let (value, unit) = match secs {
        ..120.0 => (secs.max(0.0), "second"),
        ..7200.0 => (secs / 60.0, "minute"),
        ..172_800.0 => (secs / 3600.0, "hour"),
        _ => (secs / 86_400.0, "day"),
    };
    let tenths = (10.0 * value).round() / 10.0;
    if tenths < 10.0 && tenths.fract() != 0.0 {
        format!("{tenths} {unit}s")
    } else {
        count(value.round() as u64, unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_told_in_the_unit_that_suits_it() {
        for (secs, words) in [
            (-3.0, "0 seconds"),
            (0.26, "0.3 seconds"),
            (1.0, "1 second"),
            (9.97, "10 seconds"),
            (90.4, "90 seconds"),
            (300.0, "5 minutes"),
            (9.9 * 3600.0, "9.9 hours"),
            (1234.0 * 86_400.0, "1,234 days"),
        ] {
            assert_eq!(time(secs), words);
        }
    }

    #[test]
    fn amounts_are_read_as_people_write_them() {
        for (text, bytes) in [
            ("800k", 800_000),
            ("5M", 5_000_000),
            ("2.5G", 2_500_000_000),
            ("17", 17),
            ("5 MB/s", 5_000_000),
        ] {
            assert_eq!(text.parse(), Ok(Bytes(bytes)), "{text}");
        }
        for text in ["", "M", "-5", "0", "five", "1e400", "nan"] {
            assert!(text.parse::<Bytes>().is_err(), "{text}");
        }
    }

    #[test]
    fn numbers_are_shown_in_groups_of_three() {
        let shown = [0_u64, 999, 1000, 61_440, 1_843_200].map(thousands);
        assert_eq!(shown, ["0", "999", "1,000", "61,440", "1,843,200"]);
        assert_eq!(Bytes(45_300).to_string(), "45.3 kB");
        assert_eq!(
            [0_u64, 1, 2000].map(|n| count(n, "peer")),
            ["0 peers", "1 peer", "2,000 peers"]
        );
    }
}
