//! Runs that fill their records: with commits, newcomers or verdicts.

use super::forwarding::crowd;
use super::*;
use crate::types::*;
use crate::wire::{Canonical, MAX_RECORD};

#[track_caller]
fn records(conditions: &Conditions, scenario: &Scenario) -> Vec<Arc<CertifiedRecord>> {
    let Measured {
        report, mut records, ..
    } = measure(conditions, scenario);
    assert!(report.ok, "{:#?}", report.violations);
    records.truncate(scenario.rounds as usize);
    records
}

#[test]
fn newcomers_whose_commits_would_not_fit_stay_outside() {
    // A record has room for eight of these commits.
    let (mut conditions, mut scenario) = crowd(16, 2048, 4);
    let lines = conditions.lines.as_mut().unwrap();
    (lines.up_mbit, lines.down_mbit) = (1000.0, 1000.0);
    scenario.faults = vec![fault(0.01, &(4..16).collect::<Vec<_>>(), FaultKind::Join)];
    scenario.limit_secs = 30.0;
    let records = measure(&conditions, &scenario).records;
    assert!(records.iter().all(|one| one.record.to_canonical().len() < MAX_RECORD));
    assert_eq!(records.iter().map(|one| one.record.contributions.len()).max(), Some(8));
}

#[test]
fn a_founder_admits_64_newcomers_in_four_rounds() {
    let (conditions, mut scenario) = crowd(65, 1, 4);
    scenario.faults = vec![fault(0.01, &(1..65).collect::<Vec<_>>(), FaultKind::Join)];
    scenario.timing.train_secs = 2.0;
    let records = records(&conditions, &scenario);
    let joins: Vec<usize> = records.iter().map(|one| one.record.changes.len()).collect();
    assert_eq!(joins, [8, 9, 18, 29]);
}

#[test]
fn audits_keep_up_with_more_than_sixteen_a_round() {
    let (conditions, mut scenario) = crowd(28, 1, 8);
    (
        scenario.verification.audit_permille,
        scenario.verification.verdict_rounds,
    ) = (1000, 6);
    let records = records(&conditions, &scenario);
    let proofs: Vec<usize> = records.iter().map(|one| one.record.verdicts.len()).collect();
    assert!(proofs[4..].iter().sum::<usize>() > 4 * 22, "{proofs:?}");
}
