//! The files of `murmur init` for open runs with mixed cards, and their plans against the simulator.

use coordinatorless::sim::{self, Conditions, Fault, FaultKind, Lines, Scenario};
use serde_json::Value;

use super::init::{huge_text, init, report};

const MIXED: &str = "--card 4090,3090,4070,4060";
/// So many peers stand for all members. With sums by slice, a member's traffic hardly depends on their number.
const PEERS: usize = 32;
/// The founder and the holders of a pass, among all members. The others are strangers, who come at once.
const TRUSTED: usize = 8;
/// The simulator takes time for each heartbeat, so cards and lines get faster until a round trains for so many seconds.
const TRAIN_SECS: f64 = 30.0;

/// Writes a run file, and returns its plan as an open run.
fn planned(options: &str, plan_options: &str) -> Value {
    let home = tempfile::tempdir().unwrap();
    huge_text(home.path());
    init(home.path(), &format!("--text huge {options}"));
    report(home.path(), &format!("plan init.toml --set open=true {plan_options}"))
}

fn setting(plan: &Value, key: &str) -> f64 {
    let found = plan["settings"]
        .as_array()
        .unwrap()
        .iter()
        .find(|one| one["key"] == key);
    found.expect(key)["value"].as_f64().unwrap()
}

fn figure(plan: &Value, key: &str) -> f64 {
    plan["forecasts"][0][key].as_f64().expect(key)
}

#[test]
fn a_round_has_a_fixed_time_which_every_card_fills() {
    let plan = planned(&format!("--model 360m --tokens 100B --members 12 --open {MIXED}"), "");
    let train_secs = setting(&plan, "timing.train_secs");
    for card in plan["forecasts"][0]["cards"].as_array().unwrap() {
        let [steps, secs] = ["steps", "step_secs"].map(|key| card[key].as_f64().unwrap());
        assert!(
            steps >= 8.0 && (steps * secs - train_secs).abs() < secs,
            "{train_secs}: {card}"
        );
    }
    assert!(figure(&plan, "entry_test_secs") < 0.05 * train_secs, "{plan}");
    assert!(setting(&plan, "rewards.vesting_rounds") < 1000.0 && setting(&plan, "verification.verdict_rounds") == 16.0);
    let (memory, model) = (&plan["main_memory"], 4.0 * plan["parameters"].as_f64().unwrap());
    assert!(
        memory["whole_bytes"] == 2.0 * model && memory["streamed_bytes"].as_f64() > Some(4.0 * model),
        "{memory}"
    );
    assert!(figure(&plan, "join_bytes") > model && plan["relay_advice"].is_string());
}

#[test]
fn a_slow_line_keeps_its_k_and_an_unplanned_slow_card_delays_no_round() {
    let options = "--model 1b --tokens 20B --members 12 --card 4090 --line 5 --open";
    let [equal, mixed] = ["", "--card 4090,4060"].map(|cards| planned(options, cards));
    assert!(
        figure(&equal, "k") == 64.0 && figure(&equal, "training_share") < 0.75,
        "{equal}"
    );
    assert!(
        figure(&mixed, "round_secs") < 1.15 * figure(&equal, "round_secs"),
        "{mixed}"
    );
}

#[test]
fn the_public_run_uses_its_lines_unless_the_founder_limits_the_traffic() {
    let options = format!("--model 360m --tokens 100B --members 32 --open {MIXED}");
    let free = planned(&options, "--max-traffic 20GB/day");
    let both_k = ["training.scale.slice_k", "training.scale.sum_k"].map(|key| setting(&free, key));
    assert_eq!((both_k, figure(&free, "k")), ([256.0, 2048.0], 256.0));
    assert!(free["warnings"].to_string().contains("more than the limit"), "{free}");

    let limited = planned(&format!("{options} --max-traffic 175GB/week"), "");
    assert!((20e9..=25e9).contains(&figure(&limited, "daily_traffic")), "{limited}");
    assert!(figure(&limited, "token_factor") > figure(&free, "token_factor"));
    assert!(limited["traffic_limit"]["slowdown"].as_f64() > Some(1.05), "{limited}");
}

/// Returns the plan's run with all times divided by `haste`.
fn scenario(plan: &Value, rounds: u64, haste: f64) -> (Conditions, Scenario) {
    let (mut conditions, mut scenario, mut lines) = (Conditions::default(), Scenario::default(), Lines::default());
    let (whole, secs) = (|key| setting(plan, key) as u64, |key| setting(plan, key) / haste);
    let (members, slices) = (figure(plan, "members"), plan["forecasts"][0]["slices"].as_f64());
    (lines.down_mbit, lines.up_mbit) = (100.0 * haste, 20.0 * haste);
    lines.contribution_bytes = figure(plan, "contribution_bytes") as u64;
    lines.apply_secs = figure(plan, "compute_secs") / PEERS as f64 / haste;
    (conditions.protocol, conditions.open, conditions.sampled) = (coordinatorless::config::PROTOCOL, true, true);
    conditions.lines = Some(lines);
    conditions.machines.insert(Default::default()).take_turns = true;
    let scale = conditions.scale.insert(Default::default());
    scale.member_batches = whole("training.scale.member_batches");
    if let Some(slices) = slices {
        (scale.slices, scale.sum_bytes) = (slices as u64, whole("training.scale.sum_bytes"));
        scale.slices_from = whole("training.scale.slices_from");
    }
    let cards = plan["forecasts"][0]["cards"].as_array().unwrap();
    let steps = Vec::from_iter(cards.iter().map(|card| card["step_secs"].as_f64().unwrap()));
    (scenario.peers, scenario.rounds, scenario.limit_secs) = (PEERS, rounds, 1e5);
    (scenario.batch_secs, scenario.vesting_rounds) = (steps[0] / haste, whole("rewards.vesting_rounds"));
    scenario.speeds = steps
        .iter()
        .cycle()
        .take(scenario.peers)
        .map(|secs| steps[0] / secs)
        .collect();
    (scenario.link.latency_ms, scenario.link.jitter_ms) = (20.0 / haste, 10.0 / haste);
    let (timing, membership) = (&mut scenario.timing, &mut scenario.membership);
    [timing.train_secs, timing.collect_secs, timing.fetch_secs] =
        ["timing.train_secs", "timing.collect_secs", "timing.fetch_secs"].map(secs);
    [membership.round_batches, membership.max_quota] = ["membership.round_batches", "membership.max_quota"].map(whole);
    scenario.verification.verdict_rounds = whole("verification.verdict_rounds");
    scenario.verification.speed_test_secs = secs("verification.speed_test_secs");
    scenario.faults.push(Fault {
        at_secs: 1.0,
        peers: (TRUSTED * PEERS / members as usize..PEERS).collect(),
        kind: FaultKind::Join,
        ..Fault::default()
    });
    (conditions, scenario)
}

/// Simulates the first rounds, and lets the last third of them stand for the rest of the run. Only counted steps are training.
fn must_train(options: &str, most_days: f64) {
    let (plan, rounds) = (planned(&format!("{options} {MIXED}"), ""), 90);
    let haste = setting(&plan, "timing.train_secs") / TRAIN_SECS;
    let (conditions, scenario) = scenario(&plan, rounds as u64, haste);
    let measured = sim::measure(&conditions, &scenario);
    assert!(measured.report.ok, "{:?}", measured.report.violations);
    let tokens = measured.records[..rounds]
        .iter()
        .map(|one| one.record.work().map(|work| work.commit.tokens).sum::<u64>());
    let steps = Vec::from_iter(tokens.map(|tokens| tokens / measured.config.data.batch_tokens()));
    let later = steps[rounds - rounds / 3..].iter().sum::<u64>() as f64 / (rounds / 3) as f64;
    let step_tokens = setting(&plan, "training.batch_sequences") * setting(&plan, "training.seq_len");
    let part = PEERS as f64 / figure(&plan, "members");
    let (all, usage) = (
        part * plan["tokens"].as_f64().unwrap() / step_tokens,
        measured.lines.unwrap(),
    );
    let secs = usage.round_secs * (rounds as f64 + (all - steps.iter().sum::<u64>() as f64) / later);
    let share = all * scenario.batch_secs / scenario.speeds.iter().sum::<f64>() / secs;
    let pairs = [
        (secs / usage.round_secs, figure(&plan, "rounds")),
        (secs * haste / 86_400.0, figure(&plan, "days")),
        (usage.round_secs * haste, figure(&plan, "round_secs")),
    ];
    println!(
        "{options}: training {share:.3}; simulated and planned rounds, days and seconds of a round {pairs:.2?}\n{usage:?}\nsteps {steps:?}"
    );
    assert!(
        secs * haste / 86_400.0 <= most_days
            && pairs
                .iter()
                .all(|(simulated, planned)| (planned / simulated - 1.0).abs() < 0.1)
    );
}

#[test]
#[ignore = "nightly"]
fn a_crowd_of_32_trains_360m_as_planned() {
    must_train("--model 360m --tokens 100B --members 32", 4.0);
}

#[test]
#[ignore = "nightly"]
fn a_crowd_of_128_trains_1b_as_planned() {
    must_train("--model 1b --tokens 350B --members 128", 8.1);
}
