//! The tables of the comparison, as Markdown and as CSV.
//!
//! **Modelled time.** A token takes the same computing time in every arm: the median over all runs of the series. After
//! computing, a worker receives the contributions of the `N - 1` other workers over a link of its own. If the workers
//! can sum round a ring (`ddp`, `diloco`), it receives only `2 (N - 1) / N` times the bytes of one contribution.
//! Computing and receiving do not overlap.

use observer::output::time;

use std::fmt::Write as _;

use super::attack::Attack;
use super::plan::{Kind, Series, Trouble};
use super::simulate::{Outcome, Point, Repeats};

/// Speeds of the modelled links in Mbit/s.
pub const LINKS: [f64; 3] = [10.0, 100.0, 1000.0];

/// The report on one series.
pub struct Report<'a> {
    series: &'a Series,
    outcomes: &'a [Outcome],
    /// Seconds that a worker computes for a token.
    token_seconds: f64,
}

impl<'a> Report<'a> {
    #[must_use]
    pub fn new(series: &'a Series, outcomes: &'a [Outcome]) -> Self {
        let mut paces: Vec<f64> = outcomes.iter().filter_map(pace).collect();
        paces.sort_by(f64::total_cmp);
        Self {
            series,
            outcomes,
            token_seconds: paces.get(paces.len() / 2).copied().unwrap_or(0.0),
        }
    }

    /// Returns the best runs of every arm, in the order of the plan. Runs with a trouble (absences, attacks or another
    /// aggregation rule) do not count.
    #[must_use]
    pub fn best(&self) -> Vec<Repeats<'a>> {
        let arms = self.series.arms.iter();
        arms.filter_map(|arm| Repeats::best(self.outcomes, &arm.name)).collect()
    }

    pub fn troubled(&self) -> impl Iterator<Item = &'a Outcome> {
        self.outcomes
            .iter()
            .filter(|outcome| outcome.task.trouble != Trouble::default())
    }

    /// Returns the modelled time of a run over a link of `mbit` Mbit/s.
    #[must_use]
    pub fn seconds(&self, outcome: &Outcome, mbit: f64) -> f64 {
        let Some(last) = outcome.points.last() else { return 0.0 };
        let workers = outcome.task.setting.workers as f64;
        let received = match outcome.task.kind.ring() {
            true => 2.0 * (workers - 1.0) / workers,
            false => workers - 1.0,
        };
        let link = received * outcome.contribution_bytes * last.exchanges as f64 * 8.0 / (mbit * 1e6);
        self.token_seconds * last.tokens as f64 / workers + link
    }

    #[must_use]
    pub fn markdown(&self) -> String {
        let setting = &self.series.setting;
        let params = self.outcomes.first().map_or(0, |outcome| outcome.params);
        let mut out = format!(
            "**{}** ({:.2}M parameters), {} workers, H = {}, {} tokens a step, {} rounds, {:.2}M tokens; each arm at the best learning rate tried\n\n",
            setting.model,
            params as f64 / 1e6,
            setting.workers,
            setting.inner_steps,
            setting.step_tokens(),
            setting.rounds,
            setting.tokens() as f64 / 1e6,
        );
        out.push_str("| arm | lr | bytes a parameter and exchange | exchanges | MB sent by a worker | seeds | loss, nats a token | against the best dense | at 10 / 100 / 1000 Mbit/s |\n|---|---|---|---|---|---|---|---|---|\n");
        let dense = self.dense();
        for best in self.best() {
            let _ = writeln!(out, "{}", self.row(&best, dense));
        }
        if self.troubled().next().is_some() {
            out.push_str("\n| arm | trouble | rule | loss | against no trouble |\n|---|---|---|---|---|\n");
        }
        for outcome in self.troubled() {
            let _ = writeln!(out, "{}", self.troubled_row(outcome));
        }
        out
    }

    /// Returns the loss of the best data-parallel arm, or NaN if there is none.
    fn dense(&self) -> f64 {
        let dense = self
            .best()
            .into_iter()
            .filter(|best| matches!(best.first().task.kind, Kind::Ddp { .. }));
        dense.map(|best| best.loss()).fold(f64::NAN, f64::min)
    }

    fn row(&self, best: &Repeats<'_>, dense: f64) -> String {
        let outcome = best.first();
        let deviation = best.deviation().filter(|deviation| deviation.is_finite());
        let last = outcome.points.last();
        let [slow, middle, fast] = LINKS.map(|mbit| time(self.seconds(outcome, mbit)));
        format!(
            "| {} | {} | {:.4} | {} | {:.2} | {} | {}{} | {} | {slow} / {middle} / {fast} |",
            outcome.task.arm,
            outcome.task.lr,
            outcome.contribution_bytes / outcome.params as f64,
            last.map_or(0, |point| point.exchanges),
            last.map_or(0.0, |point| point.bytes) / 1e6,
            best.seeds(),
            loss(best.loss()),
            deviation.map_or(String::new(), |deviation| format!(" ± {deviation:.3}")),
            against(best.loss(), dense),
        )
    }

    fn troubled_row(&self, outcome: &Outcome) -> String {
        let trouble = outcome.task.trouble;
        let what = match trouble.attack {
            Some(attack) => format!(
                "{} of {}: {}",
                trouble.attackers,
                outcome.task.setting.workers + trouble.attackers,
                attack.name()
            ),
            None if trouble.dropout_permille > 0 => format!("{}% of rounds missed", trouble.dropout_permille / 10),
            None => "none".to_owned(),
        };
        let without = Repeats::best(self.outcomes, &outcome.task.arm).map_or(f64::NAN, |best| best.first().loss());
        let rule = trouble.rule_name();
        let (name, loss) = (&outcome.task.arm, loss(outcome.loss()));
        format!(
            "| {name} | {what} | {rule} | {loss} | {} |",
            against(outcome.loss(), without)
        )
    }

    /// Returns every evaluation of every run.
    #[must_use]
    pub fn csv(&self) -> String {
        let mut out = String::from(
            "model,workers,arm,lr,dropout_permille,attackers,attack,rule,params,tokens,exchanges,bytes,bytes_per_param,loss,diverged",
        );
        LINKS.iter().for_each(|mbit| {
            let _ = write!(out, ",seconds_at_{mbit}_mbit");
        });
        out.push_str(",rounds,seed\n");
        for outcome in self.outcomes {
            for point in &outcome.points {
                self.csv_row(&mut out, outcome, point);
            }
        }
        out
    }

    fn csv_row(&self, out: &mut String, outcome: &Outcome, point: &Point) {
        let (task, trouble) = (&outcome.task, outcome.task.trouble);
        let _ = write!(
            out,
            "{},{},\"{}\",{},{},{},{},{},{},{},{},{:.0},{:.6},{:.5},{}",
            task.setting.model,
            task.setting.workers,
            task.arm,
            task.lr,
            trouble.dropout_permille,
            trouble.attackers,
            trouble.attack.map_or("", Attack::name),
            trouble.rule_name(),
            outcome.params,
            point.tokens,
            point.exchanges,
            point.bytes,
            outcome.contribution_bytes / outcome.params as f64,
            point.loss,
            outcome.diverged.is_some(),
        );
        let until = Outcome {
            points: vec![*point],
            ..outcome.clone()
        };
        for mbit in LINKS {
            let _ = write!(out, ",{:.1}", self.seconds(&until, mbit));
        }
        let _ = writeln!(out, ",{},{}", task.setting.rounds, task.setting.seed);
    }
}

/// Returns the computing time of a token, if the run has reached an evaluation.
fn pace(outcome: &Outcome) -> Option<f64> {
    let tokens = outcome.points.last()?.tokens;
    Some(outcome.work_seconds / tokens as f64)
}

fn loss(loss: f64) -> String {
    match loss.is_finite() {
        true => format!("{loss:.3}"),
        false => "diverged".to_owned(),
    }
}

fn against(loss: f64, other: f64) -> String {
    match loss.is_finite() && other.is_finite() {
        true => format!("{:+.1}%", 100.0 * (loss / other - 1.0)),
        false => "–".to_owned(),
    }
}
