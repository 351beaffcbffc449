//! Decides when a peer rests: at its user's request, outside its hours, or when its traffic is used up.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::allowance::{LocalTime, Period, TrafficLimit, clock, clock_in_words};
use crate::output::{Bytes, time};
use crate::peer_dir::{OwnSettings, read_whole, write_whole};

/// The end of the requested rest, in Unix seconds.
const REQUEST: &str = "rest.json";
const TRAFFIC: &str = "traffic.json";
/// The number of days whose traffic stays known.
const DAYS: usize = 31;

/// The bytes that a peer has sent and received, over all its starts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub total: u64,
    /// By [`LocalTime::day`].
    days: BTreeMap<i64, u64>,
}

impl Traffic {
    pub fn read(dir: &Path) -> Self {
        serde_json::from_slice(&read_whole(&dir.join(TRAFFIC)).unwrap_or_default()).unwrap_or_default()
    }

    /// # Errors
    /// The disk fails.
    pub fn write(&self, dir: &Path) -> Result<()> {
        write_whole(&dir.join(TRAFFIC), &serde_json::to_vec(self)?)
    }

    pub fn add(&mut self, now: f64, bytes: u64) {
        let today = self.days.entry(LocalTime::at(now).day).or_default();
        (*today, self.total) = (today.saturating_add(bytes), self.total.saturating_add(bytes));
        if self.days.len() > DAYS {
            self.days.pop_first();
        }
    }

    pub fn within(&self, period: Period, now: f64) -> u64 {
        let now = LocalTime::at(now);
        let days = self.days.range(period.first_day(now).min(now.day)..=now.day);
        days.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }
}

/// Asks the peer in `dir` to rest until this time, in Unix seconds.
pub(crate) fn request(dir: &Path, until: f64) -> Result<()> {
    write_whole(&dir.join(REQUEST), until.to_string().as_bytes())
}

/// If the peer in `dir` must rest at the time `now`, returns sentences that say why and for how long.
pub fn due(dir: &Path, local: &OwnSettings, traffic: &Traffic, now: f64) -> Option<String> {
    let TrafficLimit { period, bytes } = local.traffic_limit();
    if let Some(limit) = bytes.filter(|limit| traffic.within(period, now) >= *limit) {
        return Some(format!(
            "Resting until the next {period} begins: this peer has used the {} of --max-traffic. To go on sooner, start it with a higher limit.",
            Bytes(limit)
        ));
    }
    let requested = read_whole(&dir.join(REQUEST))
        .ok()
        .and_then(|bytes| String::from_utf8_lossy(&bytes).trim().parse::<f64>().ok());
    if let Some(until) = requested.filter(|until| *until > now) {
        return Some(format!(
            "Resting for {}, as you asked. To go on sooner: murmur rest 0",
            time((until - now).ceil())
        ));
    }
    let start = clock(local.hours.as_ref()?.value.next_start(LocalTime::at(now).minute)?);
    Some(format!(
        "Resting until {start}, because of --hours; this computer's clock shows {}. To go on sooner, start this peer with --hours always.",
        clock_in_words(now)
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn traffic_outlasts_a_restart_and_a_rest_ends_by_itself() {
        let (temp, now) = (tempfile::tempdir().unwrap(), 1_797_300_000.0);
        let local = OwnSettings {
            max_traffic: Some("1kB/month".parse().unwrap()),
            ..OwnSettings::default()
        };
        let rests = |days: f64| due(temp.path(), &local, &Traffic::read(temp.path()), now + 86_400.0 * days).is_some();
        for (day, is_due) in [(0.0, false), (1.0, true)] {
            let mut traffic = Traffic::read(temp.path());
            traffic.add(now + 86_400.0 * day, 500);
            traffic.write(temp.path()).unwrap();
            assert_eq!(rests(day), is_due);
        }
        assert!(rests(10.0) && !rests(20.0));
        request(temp.path(), now + 21.0 * 86_400.0).unwrap();
        assert!(rests(20.0) && !rests(21.0));
    }
}
