//! A run of real peers follows the number of its members.

use serde_json::Value;

use crate::common::{decided, events, murmur, run_file, said, until, up, wait, wait_for_rounds};

#[test]
fn more_members_train_more_and_send_less_with_equal_models() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    // All rounds end when everybody has delivered. The line takes almost nothing, so k falls from the fifth member on.
    let rest =
        "\nmax_inner_steps = 3\nscale = { line_mbit = 0.0001, member_batches = 3 }\n[membership]\nround_batches = 3
        regroup_secs = 300\n[timing]\ntrain_secs = 9.0\nview_timeout_secs = 30\n[storage]\nsnapshot_rounds = 5000";
    run_file(home, "scale", rest);
    let mut peers = vec![("a", up(home, "a", &["new", "run.toml"]))];
    wait(home, "a", &["round>=1"]);
    let mut join = |name: &'static str| {
        let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
        peers.push((name, up(home, name, &["join", ticket.trim()])));
    };
    ["b", "c", "d", "e"].into_iter().for_each(&mut join);
    let tokens = |round: &Value| -> u64 {
        let by = round["tokens_by"].as_object().into_iter().flat_map(|by| by.values());
        by.filter_map(Value::as_u64).sum()
    };
    let is_large = |round: &&Value| tokens(round) >= 10 * 64;
    until(home, "a round of ten steps and a smaller k", 150, || {
        decided(home, "a").iter().any(|round| is_large(&round)) && said(home, "a").contains("has up to 6 members")
    });

    // The last member builds its model from contributions of both sizes.
    let resized = decided(home, "a").pop().unwrap()["round"].as_u64().unwrap();
    join("f");
    let is_later = |audit: &Value| audit["round"].as_u64() > Some(resized);
    until(home, "an audit of a small contribution", 150, || {
        events(home, "a", "audit").iter().any(is_later)
    });
    wait_for_rounds(home, "f", 2);
    let last = decided(home, "f").pop().unwrap();
    wait(home, "a", &[&format!("round>={}", last["round"].as_u64().unwrap() + 1)]);
    let same = decided(home, "a")
        .into_iter()
        .find(|round| round["round"] == last["round"]);
    assert_eq!(same.unwrap()["model_root"], last["model_root"]);
    for (name, _peer) in peers {
        let audits = events(home, name, "audit");
        assert!(audits.iter().all(|audit| audit["verdict"] != "mismatch"), "{audits:?}");
    }
}
