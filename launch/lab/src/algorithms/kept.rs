//! The weight that the filter left to honest workers and to attackers during a run.

use std::fmt;

use serde::{Deserialize, Serialize};
use trainer::aggregate::Share;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Kept {
    pub honest: Tally,
    pub attackers: Tally,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tally {
    pub contributions: u64,
    /// Contributions without weight.
    pub removed: u64,
    /// The sum of the weights, each over the largest of its round. All workers have equal tokens.
    pub weight: f64,
}

impl Kept {
    /// Counts a round whose first `honest` shares are those of honest workers.
    pub fn count(&mut self, shares: &[Share], honest: usize) {
        let full = shares.iter().map(|share| share.weight).max().unwrap_or(0).max(1);
        for (index, share) in shares.iter().enumerate() {
            let tally = if index < honest {
                &mut self.honest
            } else {
                &mut self.attackers
            };
            tally.contributions += 1;
            tally.removed += u64::from(share.weight == 0);
            tally.weight += share.weight as f64 / full as f64;
        }
    }
}

impl fmt::Display for Kept {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "honest: {}", self.honest)?;
        match self.attackers.contributions {
            0 => Ok(()),
            _ => write!(out, "; attackers: {}", self.attackers),
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (removed, all) = (self.removed, self.contributions);
        let percent = 100.0 * self.weight / all.max(1) as f64;
        write!(out, "{removed} of {all} removed, {percent:.1}% of the weight kept")
    }
}
