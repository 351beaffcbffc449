//! Compares the two marks of a soak.

use serde::Serialize;

use super::mark::Mark;

/// A figure may grow by this factor from the early mark to the late one.
const MAX_GROWTH: f64 = 1.1;
/// Peers keep a blob for half a minute, however fast the rounds are, and then take some seconds to delete it. So their
/// figures are steady only this long after the start, and no blob is older than this.
const SETTLE_SECS: f64 = 60.0;

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub ok: bool,
    pub early: Mark,
    pub late: Mark,
    /// Whether the early mark came late enough for its figures to be compared.
    pub compared: bool,
    /// Files of blobs that arrived before the early mark and are still there at the late one. `None` if the marks are
    /// too close.
    pub leaked_files: Option<usize>,
    /// Mean length of a shard in the last record.
    pub shard_bytes: u64,
    /// Audits that ended with a match.
    pub audits: u64,
    pub kills: usize,
    pub failures: Vec<String>,
}

impl Report {
    /// Adds the failures that the figures show, and sets `ok`.
    pub fn judged(mut self) -> Self {
        self.compared = self.early.secs[0] >= SETTLE_SECS;
        let are_apart = self.late.secs[1] - self.early.secs[1] >= SETTLE_SECS;
        self.leaked_files = self.leaked_files.filter(|_| are_apart);
        for ((name, early), (_, late)) in self.early.figures().into_iter().zip(self.late.figures()) {
            if self.compared && late > MAX_GROWTH * early {
                self.failures.push(format!("{name} grew from {early:.1} to {late:.1}"));
            }
        }
        match self.leaked_files {
            Some(0) => {}
            Some(files) => self
                .failures
                .push(format!("{files} files of early blobs were never deleted")),
            None => self.failures.push(format!(
                "the marks are less than {SETTLE_SECS} s apart, which shows nothing; ask for more --rounds"
            )),
        }
        self.ok = self.failures.is_empty();
        self
    }

    pub fn print(&self) {
        let (early, late) = (&self.early, &self.late);
        println!("{:20} {:>10} {:>10}", "round", early.round, late.round);
        let speed = |mark: &Mark| ("rounds a second", mark.rounds_per_sec);
        let rows = |mark: &Mark| [speed(mark)].into_iter().chain(mark.figures());
        for ((name, early), (_, late)) in rows(early).zip(rows(late)) {
            println!(
                "{name:20} {early:10.1} {late:10.1} {:+6.1}%",
                100.0 * (late / early - 1.0)
            );
        }
        println!(
            "{} audits, {} kills, shards of {} bytes",
            self.audits, self.kills, self.shard_bytes
        );
        if !self.compared {
            println!("The early mark came within {SETTLE_SECS} s of the start, so only leaked files are judged.");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures(early_secs: f64, late_files: f64, leaked_files: usize) -> Vec<String> {
        let mark = |secs, files| Mark {
            secs: [secs, secs + 1.0],
            files,
            ..Mark::default()
        };
        let report = Report {
            early: mark(early_secs, 100.0),
            late: mark(200.0, late_files),
            leaked_files: Some(leaked_files),
            ..Report::default()
        };
        report.judged().failures
    }

    #[test]
    fn growth_leaks_and_a_soak_that_shows_nothing_fail() {
        assert!(failures(70.0, 109.0, 0).is_empty());
        assert_eq!(failures(70.0, 111.0, 0), ["files grew from 100.0 to 111.0"]);
        assert!(failures(5.0, 500.0, 0).is_empty(), "the peers were still filling up");
        assert_eq!(failures(5.0, 100.0, 6), ["6 files of early blobs were never deleted"]);
        assert!(failures(190.0, 100.0, 0)[0].contains("more --rounds"));
    }
}
