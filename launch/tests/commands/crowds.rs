//! The files of `murmur init` for open runs with mixed cards, and their plans.

use serde_json::Value;

use super::init::{huge_text, init, report};

const MIXED: &str = "--card 4090,3090,4070,4060";

/// Writes a run file, and returns its plan.
fn planned(options: &str, plan_options: &str) -> Value {
    let home = tempfile::tempdir().unwrap();
    huge_text(home.path());
    init(home.path(), &format!("--text huge {options}"));
    report(home.path(), &format!("plan init.toml {plan_options}"))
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
    let plan = planned(
        &format!("--model 360m --tokens 100B --members 12 --validators 4 {MIXED}"),
        "",
    );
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
    let options = "--model 1b --tokens 20B --members 12 --card 4090 --line 5 --validators 4";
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
    let options = format!("--model 360m --tokens 100B --members 32 --validators 4 {MIXED}");
    let free = planned(&options, "--max-traffic 20GB/day");
    let both_k = ["training.scale.slice_k", "training.scale.sum_k"].map(|key| setting(&free, key));
    assert_eq!((both_k, figure(&free, "k")), ([512.0, 2048.0], 512.0));
    assert!(free["warnings"].to_string().contains("more than the limit"), "{free}");

    let limited = planned(&format!("{options} --max-traffic 175GB/week"), "");
    assert!((20e9..=25e9).contains(&figure(&limited, "daily_traffic")), "{limited}");
    assert!(figure(&limited, "token_factor") > figure(&free, "token_factor"));
    assert!(limited["traffic_limit"]["slowdown"].as_f64() > Some(1.05), "{limited}");
}
