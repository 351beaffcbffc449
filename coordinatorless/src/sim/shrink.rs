//! Shortens a failing scenario: fewer rounds, faults and liars, as long as the same invariant fails. Repairs of faults
//! stay, because a run without them may make no progress even if the protocol is correct. The result is small enough to
//! read, and becomes a regression scenario.

use super::{Conditions, Report, Scenario, measure};

/// Maximum number of shorter scenarios that are tried.
const MAX_RUNS: usize = 200;

/// Returns a shorter scenario in which the same invariant fails, with its report; `None` if no invariant fails in
/// `scenario`.
pub fn shrink_under(conditions: &Conditions, scenario: &Scenario) -> Option<(Scenario, Report)> {
    let play = |scenario: &Scenario| measure(conditions, scenario).report;
    let mut best = scenario.expanded(&conditions.validators);
    let mut report = play(&best);
    let broken = report.violations.first()?.invariant;
    let mut tries = 0;
    let mut try_it = |candidate: Scenario, best: &mut Scenario, report: &mut Report| {
        tries += 1;
        if tries > MAX_RUNS || candidate.check().is_err() {
            return false;
        }
        let found = play(&candidate);
        let same = found.violations.iter().any(|violation| violation.invariant == broken);
        if same {
            (*best, *report) = (candidate, found);
        }
        same
    };
    while best.rounds > 1 {
        let rounds = best.rounds / 2;
        if !try_it(Scenario { rounds, ..best.clone() }, &mut best, &mut report) {
            break;
        }
    }
    let mut at = 0;
    while at < best.liars.len() {
        let mut candidate = best.clone();
        candidate.liars.remove(at);
        at += usize::from(!try_it(candidate, &mut best, &mut report));
    }
    // Removes large parts of the faults first, then single ones.
    let mut span = best.faults.len().div_ceil(2);
    while span > 0 {
        let mut from = 0;
        while from < best.faults.len() {
            let mut candidate = best.clone();
            let mut at = 0..;
            let cut = from..from + span;
            candidate
                .faults
                .retain(|fault| fault.is_repair() || !at.next().is_some_and(|at: usize| cut.contains(&at)));
            if candidate.faults.len() == best.faults.len() {
                break;
            }
            if !try_it(candidate, &mut best, &mut report) {
                from += span;
            }
        }
        span /= 2;
    }
    Some((best, report))
}
