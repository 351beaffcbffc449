//! A run of real peers that sums by slice.

use serde_json::Value;

use crate::common::{decided, events, json, leave, murmur, run_file, said, stderr, until, up, wait, wait_for_rounds};

fn round_of(event: &Value) -> u64 {
    event["round"].as_u64().unwrap()
}

#[test]
fn models_stay_equal_while_a_peer_joins_late_and_a_summer_is_killed() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // All rounds end when everybody has delivered.
    let rest = "\nmax_inner_steps = 3\nscale = { slices_from = 1, member_batches = 3 }\n[membership]\nround_batches = 3
        regroup_secs = 3\n[timing]\ntrain_secs = 4.0\nview_timeout_secs = 5\n[storage]\nsnapshot_rounds = 8
        [verification]\naudit_permille = 500";
    run_file(home, "slices", rest);
    let a = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let join = |name: &str| {
        let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
        up(home, name, &["join", ticket.trim()])
    };
    let (_b, _c, killed) = (join("b"), join("c"), join("d"));
    let counted = |name: &str, members: usize| {
        let count = |round: &&Value| round["tokens_by"].as_object().map_or(0, |by| by.len()) == members;
        decided(home, name).iter().filter(count).count()
    };
    // By then all four have weight, and so seats.
    until(home, "twelve rounds of four members", 150, || counted("a", 4) >= 12);
    assert!(said(home, "a").contains("slices of the model for each other"));
    drop(killed);
    wait_for_rounds(home, "a", 3);

    // The last member builds its model from a snapshot and the sums since.
    let _e = join("e");
    until(home, "a round with the last member", 150, || counted("e", 4) >= 1);
    until(home, "an audit", 150, || {
        events(home, "a", "audit")
            .iter()
            .any(|audit| audit["verdict"] == "match")
    });
    let last = decided(home, "e").pop().unwrap();
    for name in ["a", "b", "c"] {
        wait(home, name, &[&format!("round>={}", round_of(&last) + 1)]);
        let same = decided(home, name)
            .into_iter()
            .rfind(|round| round["round"] == last["round"]);
        assert_eq!(same.unwrap()["model_root"], last["model_root"], "{name}");
        let audits = events(home, name, "audit");
        assert!(audits.iter().all(|audit| audit["verdict"] != "mismatch"), "{audits:?}");
        assert_eq!(events(home, name, "slashed"), [] as [Value; 0]);
    }
    let losses: Vec<f64> = decided(home, "a")
        .iter()
        .filter_map(|round| round["loss"].as_f64())
        .collect();
    assert!(losses[losses.len() - 1] < losses[0] - 0.5, "{losses:?}");

    // A user can replay a round from its pieces, and check all records.
    let me = events(home, "a", "started")[0]["peer"].as_str().unwrap().to_owned();
    leave(home, "a", a);
    let rounds = decided(home, "a");
    let own = rounds
        .iter()
        .rev()
        .skip(2)
        .find(|round| round["tokens_by"].get(&me).is_some());
    let round = round_of(own.unwrap()).to_string();
    let audit = murmur(
        home,
        &["audit", "--dir", "a", "--round", &round, "--member", &me, "--json"],
    );
    assert!(audit.status.success(), "{}", stderr(&audit));
    assert_eq!(json(&audit)["verdict"], "match");
    let verified = murmur(home, &["ledger", "verify", "--dir", "a"]);
    assert!(verified.status.success(), "{}", stderr(&verified));
}
