//! Shared machines, the time that replays take, and takeovers.

use super::*;

pub(super) fn play(text: &str) -> Measured {
    let (conditions, scenario) = read(text);
    measure(&conditions, &scenario)
}

/// The tokens of four honest peers that always have more batches than time.
fn tokens(audit_permille: u32, machines: &str) -> f64 {
    let run = play(&format!(
        "rounds = 40\nmembership.round_batches = 400\nverification.audit_permille = {audit_permille}\n{machines}"
    ));
    let work = run.records.iter().take(40).flat_map(|one| &one.record.contributions);
    work.map(|one| one.commit.tokens as f64).sum()
}

#[test]
fn keys_on_one_machine_train_as_much_as_one() {
    let share = tokens(0, "machines.shared = [[0, 1, 2]]") / tokens(0, "[machines]");
    assert!((0.45..0.55).contains(&share), "{share}");
}

#[test]
fn replays_take_time_from_training() {
    // With half an audit for each round of work, two thirds of the time are left, and some of the time between rounds.
    let share = tokens(500, "[machines]") / tokens(500, "");
    assert!((0.6..0.85).contains(&share), "{share}");
}

#[test]
fn a_takeover_fails_the_scenario_unless_hardware_explains_it() {
    let text = include_str!("../../../scenarios/takeovers/day_one.toml");
    let report = play(text).report;
    assert!(!report.ok);
    assert!(
        report.violations[0].trace.ends_with("with 9% of the hardware"),
        "{:?}",
        report.violations
    );
    let report = play(&text.replace("[1.0, 0.1]", "[1.0, 1.0]")).report;
    assert!(report.ok && report.beyond_model, "{:?}", report.violations);
}

#[test]
fn a_peer_is_on_one_machine() {
    for wrong in ["machines.shared = [[0, 4]]", "machines.shared = [[0, 1], [1, 2]]"] {
        assert!(Conditions::take(&mut wrong.parse().unwrap()).is_err(), "{wrong}");
    }
}
