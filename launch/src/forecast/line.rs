//! A member's line to the internet, as providers state it: downward first, in Mbit/s.

use std::fmt;
use std::str::FromStr;

use observer::typed;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Line {
    pub down_mbit: f64,
    pub up_mbit: f64,
}

impl Line {
    pub const HOME: Self = Self {
        down_mbit: 100.0,
        up_mbit: 20.0,
    };

    /// Returns the value of `training.scale.line_mbit` for this line.
    pub fn setting(self) -> u64 {
        (self.slower_mbit() as u64).max(1)
    }

    pub fn upload_secs(self, bytes: f64) -> f64 {
        bytes / (self.up_mbit * 125_000.0)
    }

    pub fn slower_mbit(self) -> f64 {
        self.down_mbit.min(self.up_mbit)
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} Mbit/s down and {} up", self.down_mbit, self.up_mbit)
    }
}

impl FromStr for Line {
    type Err = String;

    /// Reads `DOWN/UP`, or one rate for both directions. A unit at the end holds for both.
    fn from_str(text: &str) -> Result<Self, String> {
        let read = || {
            let plain = text.replace("/sec", "").replace("/s", "");
            let (down, up) = plain.split_once('/').unwrap_or((&plain, &plain));
            let unit = up.trim_start_matches(|c: char| !c.is_alphabetic());
            let is_bare = !down.contains(char::is_alphabetic) && !unit.starts_with(['e', 'E']);
            let down = [down, if is_bare { unit } else { "" }].concat();
            Some(Self {
                down_mbit: mbit(&down)?,
                up_mbit: mbit(up)?,
            })
        };
        let line = read().ok_or(
            "expected the rates down and up in Mbit/s, such as 100/20; one rate for both, such as 20; or with units, such as 1G/100M or 12MB/s",
        )?;
        match [line.down_mbit, line.up_mbit]
            .iter()
            .all(|rate| (0.1..=400_000.0).contains(rate))
        {
            true => Ok(line),
            false => Err(format!(
                "this means {line}, but each rate must be from 0.1 to 400,000 Mbit/s; write for example 100/20, or 16M/800k"
            )),
        }
    }
}

/// Reads one rate. Unlike in other options, `20M` and `20mb` are bits: only `B` and `byte` stand for bytes.
fn mbit(text: &str) -> Option<f64> {
    let text = text.trim();
    let text = text.strip_suffix("ps").unwrap_or(text);
    let lower = text.to_ascii_lowercase();
    let name = ["bytes", "byte", "bits", "bit", "b", ""]
        .into_iter()
        .find(|name| lower.ends_with(name))?;
    let number = &text[..text.len() - name.len()];
    // To `typed::number`, a further `b` would be a billion.
    if typed::may_be_thousands(number) || number.ends_with(['b', 'B']) {
        return None;
    }
    let value: f64 = typed::number(number).ok()?.parse().ok()?;
    let bits_each = if name.starts_with("byte") || text.ends_with('B') {
        8.0
    } else {
        1.0
    };
    Some(match text.ends_with(char::is_alphabetic) {
        true => value * bits_each / 1e6,
        false => value,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_read_as_people_write_it() {
        for ((down_mbit, up_mbit), forms) in [
            (
                (100.0, 20.0),
                "100/20|100 / 20|100/20Mbit|100/20 Mbit/s|100M/20M|100Mbps/20Mbps|100mb/s/20mb/s|12.5/2.5MB/s|0.1G/20|100/2e1",
            ),
            ((1000.0, 100.0), "1000/100|1G/100M|1,000/100|1/0.1 Gbit/s|1Gbps/100"),
            ((20.0, 20.0), "20|20M|20 MBit/sec|2.5MB|2.5 Mbyte/s|20000kbps"),
            ((16.0, 0.8), "16/0.8|16M/800k"),
        ] {
            for form in forms.split('|') {
                assert_eq!(form.parse(), Ok(Line { down_mbit, up_mbit }), "{form}");
            }
        }
    }

    #[test]
    fn nonsense_is_refused_with_an_example() {
        let unreadable = "|/|fast|100/|/20|100/20/5|1,5|1.000/100|nan|inf|100/20x|20ü|1bb|100:20";
        for (words, forms) in [
            ("expected", unreadable),
            ("this means", "0|100/-20|20000000|16/800k|1e99"),
        ] {
            for form in forms.split('|') {
                let message = form.parse::<Line>().unwrap_err();
                assert!(
                    message.contains(words) && message.contains("100/20"),
                    "{form}: {message}"
                );
            }
        }
    }
}
