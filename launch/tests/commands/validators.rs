//! `murmur init`, `plan` and `doctor` for a run with validators.

use serde_json::{Value, json};

use super::init::{huge_text, init, report};
use crate::common::{murmur, refused, run_file, stderr, text};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap()
}

#[test]
fn a_run_with_validators_keeps_its_days_and_waits_for_home_lines() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    huge_text(home);
    for (options, days, validators, mbit) in [
        ("--model 1b --members 32 --card 4090,3090", 14.0, 4, 20),
        ("--model 360m --members 128 --card 4090 --line 50/10", 3.0, 1, 10),
    ] {
        let file = init(
            home,
            &format!("--text huge {options} --days {days} --validators {validators}"),
        );
        assert_eq!((&file["validators"], &file["open"]), (&json!(["self"]), &json!(true)));
        let steps = number(&file["training"]["max_inner_steps"]);
        assert_eq!(number(&file["audit_steps"]), (steps / 2.0).ceil());

        let plan = report(home, "plan init.toml");
        let run = &plan["forecasts"][0];
        assert_eq!(run["validators"]["count"], validators);
        assert!((0.95..=1.0).contains(&(number(&run["days"]) / days)), "{run}");
        assert!((1.9..2.2).contains(&(number(&run["vesting_secs"]) / 86_400.0)), "{run}");
        assert_eq!(
            file["training"]["scale"]["line_mbit"], mbit,
            "the deadline adds the exchange on this line"
        );
        let mut settings = plan["settings"].as_array().unwrap().iter();
        let verdict_rounds = settings.find(|one| one["key"] == "verification.verdict_rounds");
        assert!(
            number(&verdict_rounds.unwrap()["value"]) >= 16.0,
            "noisy rounds need time"
        );
        let warnings = plan["warnings"].to_string();
        assert_eq!(warnings.contains("trusted entirely"), validators == 1, "{warnings}");
        assert!(!warnings.contains("miss rounds"), "{warnings}");

        let (planned, seats) = (number(&run["members"]), number(&file["max_members"]));
        assert!((planned..=2.0 * planned).contains(&seats), "{seats}");
        assert_eq!(
            seats > planned,
            validators == 4,
            "a sole validator audits no more: {seats}"
        );
        let crowd = &report(home, "plan init.toml --members 300")["forecasts"][0];
        assert_eq!(
            [&crowd["members"], &crowd["waiting"]].map(number),
            [seats, 300.0 - seats]
        );
        assert!(number(&crowd["days"]) <= number(&run["days"]), "{crowd}");
    }
    let [one, seven] = ["", " --validators 7"].map(|more| report(home, &format!("plan init.toml{more}")));
    assert!(number(&seven["forecasts"][0]["days"]) < 0.8 * number(&one["forecasts"][0]["days"]));
}

#[test]
fn numbers_of_validators_that_cannot_work_are_refused_or_warned_of() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    text(home);
    let start = "init --model 1m --text text.txt --card cpu";
    for (options, reason) in [
        ("--validators 0", "from 1 to 16"),
        ("--validators -1", "not negative"),
        ("--validators 1000", "from 1 to 16"),
        ("--validators ab12,cd34", "is not a number"),
        ("--validators 7 --members 4", "Count them in --members"),
    ] {
        refused(home, &words(&format!("{start} {options}")), 2, &[reason]);
    }
    refused(home, &words("plan small --validators 4"), 2, &["the run has none"]);
    for (options, advice) in [
        ("--validators 3", "waits while any of them is away"),
        (
            "--validators 7 --open",
            "With 7 members, each of the 7 validators needs",
        ),
        ("--open", "Plan for 4 with --validators 4"),
    ] {
        let output = murmur(home, &words(&format!("{start} {options}")));
        assert!(
            output.status.success() && stderr(&output).contains(advice),
            "{}",
            stderr(&output)
        );
        assert!(!stderr(&output).contains("miss rounds"), "{}", stderr(&output));
        assert!(String::from_utf8_lossy(&output.stdout).contains("validators = [\"self\"]"));
    }
}

#[test]
fn new_creates_nothing_that_is_neither_among_friends_nor_has_validators() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "kinds", "");
    for (options, reason) in [
        ("--set absence_secs=3d", "has no electors"),
        ("--set protocol=19", "Remove this setting"),
        ("--open --set validators=[]", "always has validators"),
        ("--open --steward self", "always has validators"),
        ("--open --hours 22-7", "first validator"),
        ("--open --set seed=1", "in an open run"),
    ] {
        let line = format!("new run.toml --dir a --relay none --bind 127.0.0.1:0 --rounds 1 {options}");
        refused(home, &words(&line), 2, &[reason]);
        assert!(!home.join("a").exists(), "{options}");
    }
}

#[test]
fn doctor_warns_a_founder_that_is_too_slow_for_its_audits() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let path = run_file(home, "validated", "\n[timing]\ntrain_secs = 2.0");
    let file = std::fs::read_to_string(&path).unwrap();
    std::fs::write(path, format!("validators = ['self']\naudit_steps = 1000000\n{file}")).unwrap();
    let report = report(home, "doctor run.toml --device cpu --relay none");
    let mut checks = report["checks"].as_array().unwrap().iter();
    let audits = checks.find(|check| check["name"] == "audits").unwrap();
    assert_eq!(audits["state"], "warning", "{audits}");
}
