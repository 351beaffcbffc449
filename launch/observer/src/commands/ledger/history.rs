//! How a member came by its points, in words: one line for each posting of its history.

use std::fmt;

use coordinatorless::journal::{Cause, Posting};
use coordinatorless::types::Round;
use serde_json::{Value, json};

use crate::output::count;

/// A line of a member's history: what happened in one round, or in several.
pub struct Line<'a>(pub &'a Posting);

impl Line<'_> {
    /// Names the line's rounds for people. `trained` is the last round with training, if the run is complete.
    pub fn when(&self, trained: Option<Round>) -> String {
        let Posting { from, to, .. } = *self.0;
        match trained {
            Some(trained) if from > trained => "at the end".to_owned(),
            Some(trained) if to > trained => format!("from round {from} to the end"),
            _ if from == to => format!("round {from}"),
            _ => format!("rounds {from} to {to}"),
        }
    }

    pub fn to_json(&self) -> Value {
        let change = self.0.points.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        let (points, vested) = match self.0.cause {
            Cause::Vesting => (0, change),
            _ => (change, 0),
        };
        json!({"from": self.0.from, "to": self.0.to, "points": points, "final": vested, "text": self.to_string()})
    }
}

impl fmt::Display for Line<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (points, amount) = (count(self.0.points.unsigned_abs(), "point"), self.0.amount);
        let event = match &self.0.cause {
            Cause::Training => return write!(f, "{points} for training on {}", count(amount, "token")),
            Cause::Audits => return write!(f, "{points} for {} of other members", count(amount, "audit")),
            Cause::UnwitnessedAudits => {
                let audits = count(amount, "ordinary audit");
                return write!(
                    f,
                    "no points for {audits} while too few members were online to witness the work"
                );
            }
            Cause::Vesting => return write!(f, "{points} became final"),
            Cause::OpeningBalance => "the balance before this directory's first record",
            Cause::Founded => "was one of the run's first members",
            Cause::Joined => "became a member",
            Cause::Left => "left the run",
            Cause::Evicted => {
                "is no longer a member, because it had no recent work, or no sufficient entry test in an open run"
            }
            Cause::CutOff => "was cut off; the others went on without it, on a new branch",
            Cause::Convicted {
                round,
                is_banned,
                proof,
            } => {
                let fate = if *is_banned { "banned" } else { "convicted" };
                &format!("was {fate} after an audit of round {round}, because {proof}")
            }
            Cause::WithheldTrace { round } => &format!("did not show its auditors the training steps of round {round}"),
            Cause::Unclear { round } => &format!("its audits kept ending unclear, last in round {round}"),
            Cause::WithheldData { round } => &format!("did not show its auditors the data of round {round}"),
            Cause::Unchecked { was_away, lacked_votes } => match (was_away, lacked_votes) {
                (true, false) => "was gone before others could check its work",
                (false, true) => "too few members voted in a dispute over its work",
                (true, true) => "was gone before others could check its work, or too few voted in a dispute over it",
                (false, false) => "the records do not show why",
            },
            Cause::Unexplained => "the records do not show what for",
            Cause::Other(what) => what,
        };
        match self.0.points {
            0 => f.write_str(event),
            1.. => write!(f, "{points}: {event}"),
            _ => write!(f, "lost {points}: {event}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::journal::History;

    use super::*;

    #[test]
    fn an_eviction_does_not_blame_missing_work_alone() {
        let told = Line(&Posting::new(Round(9), Cause::Evicted, 0, 0)).to_string();
        assert!(told.contains("entry test"), "{told}");
    }

    #[test]
    fn a_hundred_rounds_are_told_in_a_few_lines() {
        let gone = Cause::Unchecked {
            was_away: true,
            lacked_votes: false,
        };
        let mut history = History::default();
        for round in 1..=108 {
            let mut add = |cause, amount, points| history.add(Posting::new(Round(round), cause, amount, points));
            match round {
                1..100 => add(Cause::Training, 1000, 10),
                100 => add(Cause::Left, 0, 0),
                _ => add(gone.clone(), 0, -10),
            }
            add(Cause::Vesting, 0, if round > 16 { 5 } else { 0 });
            if round == 60 {
                add(Cause::WithheldData { round: Round(55) }, 0, -30);
            }
        }
        let lines = history.0.iter().map(Line);
        let lines: Vec<_> = lines.map(|line| format!("{}: {line}", line.when(None))).collect();
        let expected = [
            "rounds 1 to 60: 600 points for training on 60,000 tokens",
            "rounds 17 to 60: 220 points became final",
            "round 60: lost 30 points: did not show its auditors the data of round 55",
            "rounds 61 to 99: 390 points for training on 39,000 tokens",
            "rounds 61 to 99: 195 points became final",
            "round 100: left the run",
            "round 100: 5 points became final",
            "rounds 101 to 108: lost 80 points: was gone before others could check its work",
            "rounds 101 to 108: 40 points became final",
        ];
        assert_eq!(lines, expected);
    }
}
