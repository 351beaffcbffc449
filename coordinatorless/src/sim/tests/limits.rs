//! Runs that fill their records: with commits, newcomers or verdicts.

use std::collections::BTreeMap;

use super::forwarding::crowd;
use super::*;
use crate::types::*;
use crate::wire::{Canonical, MAX_RECORD};

#[track_caller]
fn records(conditions: &Conditions, scenario: &Scenario) -> Vec<Arc<CertifiedRecord>> {
    let (report, _, mut records) = run_under(conditions, scenario);
    assert!(report.ok, "{:#?}", report.violations);
    records.truncate(scenario.rounds as usize);
    records
}

#[test]
fn members_whose_commits_do_not_fit_take_turns() {
    // The commits of all would take 1,054,000 bytes.
    let (mut conditions, scenario) = crowd(16, 2048, 4);
    let lines = conditions.lines.as_mut().unwrap();
    (lines.up_mbit, lines.down_mbit) = (1000.0, 1000.0);
    let mut turns: BTreeMap<PeerId, usize> = BTreeMap::new();
    for decided in records(&conditions, &scenario) {
        let record = &decided.record;
        assert!(record.contributions.len() == 8 && record.to_canonical().len() < MAX_RECORD);
        for one in &record.contributions {
            *turns.entry(one.member).or_default() += 1;
        }
    }
    assert_eq!(turns.into_values().collect::<Vec<_>>(), [2; 16]);
}

#[test]
fn a_round_waits_for_the_slow_exchange_of_the_members_in_turn() {
    // The eight members of a round have less than a third of the weight.
    let (mut conditions, mut scenario) = crowd(25, 2048, 1);
    let lines = conditions.lines.as_mut().unwrap();
    (lines.up_mbit, lines.down_mbit, lines.contribution_bytes) = (1000.0, 1000.0, 50_000_000);
    scenario.limit_secs = 100.0;
    assert_eq!(records(&conditions, &scenario)[0].record.contributions.len(), 8);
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
