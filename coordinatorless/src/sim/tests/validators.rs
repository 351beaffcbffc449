//! Runs with validators. The digests' test plays every small file in `scenarios/validators`.

use super::*;
use crate::config::scale::ScaleConfig;

/// Four validators, and so many strangers.
fn with_strangers(strangers: usize) -> (Conditions, Scenario) {
    let conditions = with_validators(among_friends());
    let scenario = Scenario {
        peers: 4 + strangers,
        vesting_rounds: 1500,
        faults: vec![fault(1.0, &Vec::from_iter(4..4 + strangers), FaultKind::Join)],
        ..Scenario::default()
    };
    (conditions, scenario)
}

/// The share of the rounds after round `after` that count the work of the peers that are no validators.
fn counted(measured: &Measured, scenario: &Scenario, after: usize) -> f64 {
    let ids: Vec<_> = (4..scenario.peers).map(|peer| scenario.keys(peer).id()).collect();
    let records = &measured.records[after..];
    let work = records.iter().flat_map(|one| &one.record.contributions);
    work.filter(|one| ids.contains(&one.member)).count() as f64 / (ids.len() * records.len()) as f64
}

#[test]
fn the_run_goes_on_without_one_validator_and_waits_without_two() {
    let rounds_by = |crashed: &[usize]| {
        let (conditions, mut scenario) = with_strangers(2);
        scenario.faults.push(fault(20.0, crashed, FaultKind::Crash));
        (scenario.rounds, scenario.limit_secs) = (1000, 200.0);
        measure(&conditions, &scenario).records.len()
    };
    let (one_away, two_away) = (rounds_by(&[3]), rounds_by(&[2, 3]));
    assert!(one_away > two_away + 15, "{one_away} and {two_away}");

    let (conditions, mut scenario) = with_strangers(2);
    scenario.faults.extend([
        fault(20.0, &[2, 3], FaultKind::Crash),
        fault(400.0, &[2, 3], FaultKind::Restart),
    ]);
    scenario.rounds = two_away as u64 + 5;
    let report = played(&conditions, &scenario).report;
    assert!(report.virtual_secs > 400.0, "{}", report.virtual_secs);
}

#[test]
fn the_checker_reports_the_broken_promise_if_half_of_the_validators_lie() {
    for kind in [LiarKind::FalseAccuser, LiarKind::DeafAuditor] {
        let (mut conditions, mut scenario) = with_strangers(2);
        conditions.end_tokens = Some(300_000);
        scenario.limit_secs = 600.0;
        scenario.liars = vec![Liars { kind, peers: vec![2] }];
        played(&conditions, &scenario);

        scenario.liars[0].peers.push(3);
        let violations = measure(&conditions, &scenario).report.violations;
        let is_unpaid = |one: &Violation| one.invariant == "with validators, honest work is paid";
        assert!(violations.iter().any(is_unpaid), "{kind:?}: {violations:#?}");
    }
}

#[test]
fn the_seats_of_members_that_switch_off_go_down_the_queue() {
    let (conditions, scenario) = read_file("validators/queue");
    let records = played(&conditions, &scenario).records;
    let workers = |at: usize| {
        let work = &records[at].record.contributions;
        Vec::from_iter(
            (4..scenario.peers).filter(|peer| work.iter().any(|one| one.member == scenario.keys(*peer).id())),
        )
    };
    assert!((0..records.len()).all(|at| workers(at).len() <= 3));
    assert!((0..records.len()).any(|at| workers(at) == [4, 5, 6]));
    let last = workers(records.len() - 1);
    assert!(last.len() == 3 && last[0] == 6 && last[1] > 7, "{last:?}");
}

#[test]
fn members_on_slow_lines_count_beside_a_lying_proposer() {
    let (conditions, scenario) = read_file("validators/slow_lines");
    let share = counted(&played(&conditions, &scenario), &scenario, 2);
    assert!(share >= 0.99, "{share}");
}

#[test]
fn one_member_on_a_slow_line_counts_among_fast_ones() {
    let (mut conditions, mut scenario) = read_file("validators/slow_lines");
    conditions.lines.as_mut().unwrap().rates = vec![50.0; scenario.peers - 1];
    // All are founders, and one step fills a round.
    (scenario.faults, scenario.liars) = Default::default();
    (scenario.rounds, scenario.batch_secs) = (8, 3.9);
    assert_eq!(counted(&played(&conditions, &scenario), &scenario, 1), 1.0);
}

#[test]
fn one_key_that_withholds_its_updates_stretches_rounds_only_by_the_exchange() {
    let (conditions, mut scenario) = read_file("validators/slow_lines");
    scenario.rounds = 8;
    scenario.liars = vec![Liars {
        kind: LiarKind::Withholder,
        peers: vec![9],
    }];
    // Thirteen contributions of 4 MiB take 21.8 s at 20 Mbit/s, and the agreement takes under a second.
    let longest = scenario.timing.collect_secs + 21.8 + 1.0;
    let secs = played(&conditions, &scenario).report.virtual_secs;
    assert!(secs <= 8.0 * longest, "{secs}");
}

#[test]
#[ignore = "nightly"]
fn a_crowd_on_home_lines_counts_beside_a_lying_summer_or_proposer() {
    for kind in [SliceLie::ColludersOnly, SliceLie::ChoosyProposer] {
        let (mut conditions, scenario) = read_file("validators/crowd");
        conditions.slices.as_mut().unwrap().liars[0].kind = kind;
        let measured = played(&conditions, &scenario);
        let share = counted(&measured, &scenario, 0);
        println!("{kind:?}: {share:.4} count, in {:.0} s", measured.report.virtual_secs);
        assert!(share >= 0.99, "{kind:?}: {share}");
    }
}

#[test]
fn one_lying_validator_steers_no_sum() {
    for kind in [SliceLie::WrongSum, SliceLie::WithheldInputs, SliceLie::ColludersOnly] {
        let (mut conditions, scenario) = with_strangers(4);
        let sliced = "slices_from = 1\nslices = 4\nsum_bytes = 100000";
        conditions.scale = Some(toml::from_str::<ScaleConfig>(sliced).unwrap());
        conditions.slices = Some(SliceTrouble {
            liars: vec![SliceLiars { kind, peers: vec![3] }],
            vanish: Vec::new(),
        });
        let measured = played(&conditions, &scenario);
        let sums = measured.records.iter().flat_map(|one| one.record.sums());
        let (own, others): (Vec<_>, Vec<_>) = sums.partition(|one| one.summer == scenario.keys(3).id());
        assert!(others.len() > 50, "{kind:?}: {}", others.len());
        assert!(
            own.is_empty() || kind == SliceLie::ColludersOnly,
            "{kind:?}: {}",
            own.len()
        );
        let share = counted(&measured, &scenario, 12);
        assert!(share >= 0.99, "{kind:?}: {share}");
    }
}

#[test]
fn a_scenario_names_only_founders_as_validators() {
    let text = "validators = [3]\nfaults = [{ at_secs = 1.0, peers = [3], kind = 'join' }]";
    let error = Conditions::take(&mut text.parse().unwrap()).unwrap_err().to_string();
    assert!(error.contains("only founders"), "{error}");
}
