//! Runs of protocol 16 open, and their members continue them.

use coordinatorless::store::Store;
use coordinatorless::types::Round;

use super::{assert_opens, assert_says, expected, introduce, report, unpack, wait_for_start, words};
use crate::common::{decided, events, murmur, refused, until, up, wait};

#[test]
fn points_model_guests_sums_and_amendments_open() {
    let home = unpack("protocol-16");
    let home = home.path();
    let store = Store::open_read_only(&home.join("a")).unwrap();
    let records = store.records(Round(1), u32::MAX, usize::MAX).unwrap();
    assert!(records.iter().any(|decided| !decided.record.sums().is_empty()));
    assert!(records.iter().any(|decided| decided.record.amendment().is_some()));
    assert!(home.join("b/pass").is_file());

    assert_opens(home);
    assert_says(&report(home, "payout --dir a"), &expected(home, "payout"), "payout");
    assert_says(&report(home, "status --dir b"), &expected(home, "status"), "status");
}

#[test]
fn members_continue_the_run_and_its_stored_ballot_counts() {
    let home = unpack("protocol-16");
    let home = home.path();
    let a = up(home, "a", &["join"]);
    wait_for_start(home, "a", a.0.id());
    let _guests = ["b", "c"].map(|name| {
        introduce(home, name);
        let peer = up(home, name, &["join"]);
        wait_for_start(home, name, peer.0.id());
        peer
    });
    let id = expected(home, "proposed")["id"].as_str().unwrap().to_owned();
    let yes = |name: &str| report(home, &format!("status --dir {name}"))["amendments"]["open"][0]["yes"].as_f64();
    let goal = expected(home, "a-ledger")["round"].as_u64().unwrap() + 10;
    wait(home, "a", &[&format!("round>={goal}"), "members>=3"]);
    until(home, "the stored ballot", 150, || {
        yes("a") > Some(0.0) && yes("b") > Some(0.0)
    });
    refused(
        home,
        &words(&format!("vote {id} no --dir b")),
        2,
        &["already voted yes"],
    );
    until(home, "the amendment passes", 150, || {
        for name in ["a", "c"] {
            murmur(home, &["vote", &id, "yes", "--dir", name]);
        }
        events(home, "b", "amendment_passed")
            .iter()
            .any(|event| event["id"] == id)
    });
    let last = decided(home, "b").pop().unwrap()["round"].as_u64().unwrap() + 5;
    let roots = ["a", "b", "c"].map(|name| {
        wait(home, name, &[&format!("round>={}", last + 1)]);
        let event = decided(home, name).into_iter().rfind(|event| event["round"] == last);
        event.unwrap()["model_root"].clone()
    });
    assert!(roots.iter().all(|root| *root == roots[0]), "{roots:?}");
}
