//! Open runs of protocol 19 open, their members continue them among friends, and they can have successors of both kinds.

use std::path::Path;

use coordinatorless::chain::Authority;
use coordinatorless::chain::ChainState;
use coordinatorless::store::Store;
use observer::peer_dir::PeerDir;

use super::{assert_continues_with_its_ballot, assert_opens, assert_says, expected, report, unpack, words};
use crate::common::{decided, murmur, refused, stderr};

fn deciders(home: &Path, name: &str) -> &'static str {
    let config = PeerDir::new(home.join(name)).run_config().unwrap();
    match ChainState::genesis(&config).authority {
        Authority::Friends(_) => "friends",

        Authority::Validators(_) => "validators",
    }
}

#[test]
fn points_model_and_amendments_of_protocol_19_open() {
    let home = unpack("protocol-19");
    let home = home.path();
    assert_opens(home);
    // The release also listed the electors for whom points waited.
    let mut payout = expected(home, "payout");
    payout
        .as_object_mut()
        .unwrap()
        .retain(|name, _| name != "awaited" && name != "expected");
    assert_says(&report(home, "payout --dir a"), &payout, "payout");
    assert_says(&report(home, "status --dir b"), &expected(home, "status"), "status");
}

#[test]
fn members_continue_a_run_of_protocol_19_and_its_stored_ballot_counts() {
    let home = unpack("protocol-19");
    let home = home.path();
    let is_migrated = || Store::open_read_only(&home.join("a")).unwrap().is_migrated().unwrap();
    refused(
        home,
        &words("join --dir a --relay none"),
        2,
        &["--dir a --among-friends", "--open", "validators=self"],
    );
    assert!(!is_migrated(), "the release must still be able to continue the run");

    assert_continues_with_its_ballot(home, "join --among-friends");
    assert!(is_migrated());
    assert_eq!(deciders(home, "a"), "friends");
    let verified = report(home, "ledger verify --dir a");
    assert!(
        verified["ok"] == true && verified["rules_checked"] == true,
        "{verified}"
    );
    assert_eq!(report(home, "status --dir a")["outlook"]["standing"]["is_open"], false);
}

#[test]
fn the_successor_of_a_stored_run_is_among_friends_or_has_validators() {
    let home = unpack("protocol-19");
    let home = home.path();
    std::fs::write(home.join("next.toml"), "timing.train_secs = 600").unwrap();
    for (kind, set) in [("validators", "open=true"), ("friends", "name=next")] {
        let line = format!("train next.toml --continue a --dir {kind} --set {set} --rounds 1 --threads 1 --device cpu");
        let output = murmur(home, &words(&line));
        let told = stderr(&output);
        assert!(output.status.success(), "{told}");
        assert_eq!(deciders(home, kind), kind);
        assert_eq!(
            told.contains("absent members kept their say"),
            kind == "friends",
            "{told}"
        );
        assert!(decided(home, kind)[0]["tokens"].as_u64() > Some(0));
    }
}
