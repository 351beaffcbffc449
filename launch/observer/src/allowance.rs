//! The hours and the traffic that the owner of a computer allows a peer. Both follow the computer's local time.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::str::FromStr;

use chrono::{DateTime, Datelike, Local, Timelike};

use crate::output::Bytes;

const DAY_MINUTES: u32 = 24 * 60;
/// The folders in which chrono looks for the file of a time zone.
const ZONE_FOLDERS: [&str; 4] = [
    "/usr/share/zoneinfo",
    "/share/zoneinfo",
    "/etc/zoneinfo",
    "/usr/share/lib/zoneinfo",
];

/// A moment in local time.
#[derive(Clone, Copy, Debug)]
pub struct LocalTime {
    /// Days since 1 January 1970.
    pub day: i64,
    /// The day of the month, from 1 on.
    pub of_month: i64,
    /// Minutes since midnight.
    pub minute: u32,
}

impl LocalTime {
    pub fn at(unix_secs: f64) -> Self {
        let local = local(unix_secs).naive_local();
        Self {
            day: local.and_utc().timestamp().div_euclid(86_400),
            of_month: local.day().into(),
            minute: 60 * local.hour() + local.minute(),
        }
    }
}

fn local(unix_secs: f64) -> DateTime<Local> {
    let utc = DateTime::from_timestamp(unix_secs as i64, 0).unwrap_or_default();
    utc.with_timezone(&Local)
}

/// Returns the local time with its distance from UTC, such as `14:03 (UTC+01:00)`.
pub fn clock_in_words(unix_secs: f64) -> String {
    local(unix_secs).format("%H:%M (UTC%:z)").to_string()
}

/// Returns whether the clock can follow this value of `TZ`. With any other, it silently takes the system's zone or UTC.
pub fn is_zone(text: &str) -> bool {
    let name = text.strip_prefix(':').unwrap_or(text);
    let is_zone_file = |folder: &&str| {
        let mut start = [0; 4];
        let read = File::open(Path::new(folder).join(name)).and_then(|mut file| file.read_exact(&mut start));
        read.is_ok() && start == *b"TZif"
    };
    ["", "UTC", "Etc/UTC", "localtime"].contains(&name) || ZONE_FOLDERS.iter().any(is_zone_file) || is_zone_rule(text)
}

/// Returns whether a text has the form of a POSIX rule: `JST-9`, `<+07>-7` or `CET-1CEST,M3.5.0,M10.5.0/3`.
fn is_zone_rule(text: &str) -> bool {
    let offset = match text.strip_prefix('<') {
        Some(rest) => rest.split_once('>').map_or("", |(_, offset)| offset),
        None => text.trim_start_matches(|c: char| c.is_ascii_alphabetic()),
    };
    let digits = offset.strip_prefix(['+', '-']).unwrap_or(offset);
    let hours = digits.split(|c: char| !c.is_ascii_digit()).next();
    let summer = digits.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':');
    text.len() - offset.len() >= 3
        && hours.is_some_and(|hours| hours.parse::<u8>().is_ok_and(|hours| hours < 24))
        && (summer.is_empty() || summer.matches(',').count() == 2)
}

pub(crate) fn clock(minute: u32) -> String {
    format!("{:02}:{:02}", minute / 60, minute % 60)
}

/// The value of `--hours`: the first minute of each span, and the minute after it. Without spans, the peer always works.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hours(Vec<(u32, u32)>);

impl Hours {
    /// Returns the minute at which work goes on, if `minute` lies outside the hours.
    pub fn next_start(&self, minute: u32) -> Option<u32> {
        let span = |from: u32, to: u32| (to + DAY_MINUTES - from) % DAY_MINUTES;
        let is_within = |(from, to): &(u32, u32)| span(*from, minute) <= span(*from + 1, *to);
        let next = self
            .0
            .iter()
            .map(|(from, _)| *from)
            .min_by_key(|from| span(minute, *from));
        next.filter(|_| !self.0.iter().any(is_within))
    }

    /// Returns the longest time of work between two rests, or `None` if the peer always works.
    pub fn longest_minutes(&self) -> Option<u32> {
        let work_from = |from: u32| (0..DAY_MINUTES).find(|at| self.next_start((from + at) % DAY_MINUTES).is_some());
        self.0.iter().filter_map(|(from, _)| work_from(*from)).max()
    }
}

/// Reads a time such as `22:30`, `7` or `10pm`, as minutes since midnight.
fn minute(text: &str) -> Option<u32> {
    let digits = text.trim_end_matches(['a', 'p', 'm']);
    let (hour, minute) = digits.split_once([':', '.']).unwrap_or((digits, "00"));
    let (hour, minute): (u8, u8) = (hour.parse().ok()?, minute.parse().ok().filter(|_| minute.len() == 2)?);
    let hour = match (&text[digits.len()..], u32::from(hour)) {
        ("", hour) => hour,
        ("am", hour @ 1..=12) => hour % 12,
        ("pm", hour @ 1..=12) => hour % 12 + 12,
        _ => return None,
    };
    Some(60 * hour + u32::from(minute)).filter(|all| minute < 60 && *all <= DAY_MINUTES)
}

impl FromStr for Hours {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.to_lowercase().replace(char::is_whitespace, "");
        let span = |text: &str| {
            let (from, to) = text.split_once(['-', '–'])?;
            Some((minute(from)? % DAY_MINUTES, minute(to)?)).filter(|(from, to)| from != to)
        };
        match text.split(',').map(span).collect() {
            Some(spans) => Ok(Self(spans)),
            None if ["always", "none"].contains(&&text[..]) => Ok(Self::default()),
            None => Err("expected two different times of the day, such as 22:00-07:00, several such spans with commas between them, or always".to_owned()),
        }
    }
}

/// The value of `--max-traffic`. It counts sent and received bytes together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficLimit {
    pub bytes: Option<u64>,
    pub period: Period,
}

/// A period of the calendar. A week begins on Monday.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Period {
    Day,
    Week,
    #[default]
    Month,
}

impl Period {
    pub fn first_day(self, now: LocalTime) -> i64 {
        match self {
            Self::Day => now.day,
            // 1 January 1970 was a Thursday.
            Self::Week => now.day - (now.day + 3).rem_euclid(7),
            Self::Month => now.day + 1 - now.of_month,
        }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl FromStr for TrafficLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (bytes, period) = text
            .split_once('/')
            .or_else(|| text.split_once(" per "))
            .unwrap_or((text, ""));
        let period = match &period.trim().to_lowercase()[..] {
            "day" | "d" => Period::Day,
            "week" | "w" => Period::Week,
            "month" | "mo" => Period::Month,
            _ if text.trim().eq_ignore_ascii_case("none") => return Ok(Self::default()),
            _ => return Err("expected a size for each day, week or month, such as 200GB/month, or none".to_owned()),
        };
        match bytes.trim().parse()? {
            Bytes(0) => Err("a peer cannot work without traffic; none removes the limit".to_owned()),
            Bytes(bytes) => Ok(Self {
                bytes: Some(bytes),
                period,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn hours_may_cross_midnight() {
        let next = |hours: &str, time| {
            hours
                .parse::<Hours>()
                .unwrap()
                .next_start(minute(time).unwrap())
                .map(clock)
        };
        for night in ["22:00-07:00", "22-7", "10 PM – 7am", "22.00-24:00, 0-7"] {
            assert_eq!(
                ["22:00", "0:00", "6:59"].map(|time| next(night, time)),
                [None, None, None]
            );
            assert_eq!(["7:00", "21:59"].map(|time| next(night, time).unwrap()), ["22:00"; 2]);
        }
        assert_eq!(next("22-7,12-13", "8").unwrap(), "12:00");
        assert_eq!(
            ["always", "0-24", "23:59-0"].map(|hours| next(hours, "23:59")),
            [None, None, None]
        );
        for wrong in ["", "22", "7-7", "22:60-7", "25-7", "13pm-7", "22.5-7", "22-7,"] {
            assert!(wrong.parse::<Hours>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_mistyped_zone_is_no_zone() {
        for zone in ["", "UTC", "JST-9", "IST-5:30", "<+07>-7", "CET-1CEST,M3.5.0,M10.5.0/3"] {
            assert!(is_zone(zone), "{zone}");
        }
        for wrong in [
            "America/NewYork",
            "Europe",
            "Berlin",
            "CEST",
            "+02:00",
            "UTC+0200",
            "zone.tab",
        ] {
            assert!(!is_zone(wrong), "{wrong}");
        }
    }

    #[test]
    fn a_limit_counts_from_the_start_of_its_period() {
        // Wednesday, 30 December 2026.
        let now = LocalTime {
            day: 20_817,
            of_month: 30,
            minute: 0,
        };
        for (text, days) in [("200GB/month", 29), ("200 GB per Week", 2), ("0.2T / day", 0)] {
            let limit: TrafficLimit = text.parse().unwrap();
            assert_eq!(
                (limit.bytes, limit.period.first_day(now)),
                (Some(200_000_000_000), now.day - days)
            );
        }
        for wrong in ["200GB", "200GB/s", "0/day", "much/day"] {
            assert!(wrong.parse::<TrafficLimit>().is_err(), "{wrong}");
        }
    }
}
