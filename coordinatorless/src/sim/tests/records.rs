//! The contents of records, and the check of many records at once.

use std::sync::Arc;

use super::bench::Bench;
use super::*;
use crate::chain::ChainState;
use crate::chain::branches::verify_next;
use crate::chain::verify::verify_many;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::{Body, Keys, Scheme};

fn bench() -> Bench {
    Bench::new(Scenario {
        peers: 4,
        real_signatures: true,
        ..Scenario::default()
    })
}

#[test]
fn many_records_are_checked_as_one_after_another() {
    let mut bench = bench();
    assert!(bench.until(600, |bench| bench.round(0) >= Round(7)), "{}", bench.tell());
    let (config, genesis) = (bench.config.clone(), ChainState::genesis(&bench.config));
    let mut records: Vec<CertifiedRecord> = bench.peers[0].records.iter().map(|one| (**one).clone()).collect();

    let mut state = genesis.clone();
    let together = verify_many(&genesis, &config, &records, Scheme::Ed25519).unwrap();
    assert_eq!(together.len(), records.len());
    for (decided, (found, notices)) in records.iter().zip(&together) {
        let (next, expected) = verify_next(&state, &config, decided, Scheme::Ed25519).unwrap();
        assert_eq!((found, notices), (&next, &expected));
        state = next;
    }

    // Two forged signatures: the first one is named, with the reason that `verify_next` gives.
    let before = together[3].0.clone();
    for forged in [4, 5] {
        records[forged].certificate.votes[0].1.0[0] ^= 1;
    }
    let expected = verify_next(&before, &config, &records[4], Scheme::Ed25519).unwrap_err();
    let found = verify_many(&genesis, &config, &records, Scheme::Ed25519).unwrap_err();
    assert_eq!((found.index, found.reason), (4, expected));
    // Later checks on this thread look at signatures again.
    assert!(verify_next(&before, &config, &records[4], Scheme::Ed25519).is_err());
}

#[test]
fn a_flood_of_requests_to_join_keeps_no_member_from_leaving() {
    let mut bench = bench();
    assert!(bench.until(600, |bench| bench.round(0) >= Round(2)), "{}", bench.tell());
    let slot = Slot {
        round: bench.round(0),
        view: 0,
        ..bench.peers[0].state.as_ref().unwrap().chain().next_slot()
    };
    let leaver = bench.peers[3].keys.id();
    for number in 0..200u8 {
        let keys = Keys::new([number; 32], Scheme::Ed25519);
        // Records sort changes by key, so keys that come before the leaver's do the harm.
        if keys.id() > leaver {
            continue;
        }
        let join = Join {
            slot,
            vrf_key: crate::chain::beacon::VrfKeys::derive(&keys).public(),
            signer: crate::chain::statements::signing_address(&keys),
            payout_address: String::new(),
            guest: None,
        };
        let message = Arc::new(keys.sign(&Body::Join(join)));
        for peer in 0..4 {
            let (from, message) = (keys.id(), message.clone());
            bench.event(peer, Event::Message { from, message });
        }
    }
    bench.event(3, Event::Leave);
    let round = bench.round(0);
    let has_left = |bench: &Bench| {
        let records = bench.peers[0].records.iter();
        let mut changes = records.flat_map(|decided| &decided.record.changes);
        changes.any(|change| matches!(change, Change::Leave(_, id, _) if *id == leaver))
    };
    assert!(bench.until(60, has_left), "{}", bench.tell());
    assert!(bench.round(0).0 <= round.0 + 2, "{}", bench.tell());
}

#[test]
fn a_copied_commit_does_not_keep_its_author_from_being_counted() {
    let mut bench = bench();
    let (author, liar) = (bench.peers[1].keys.id(), bench.peers[3].keys.clone());
    // Peer 3 sends no commits but copies of peer 1's, which arrive before the originals.
    bench.lost = |from, _, message| from == 3 && matches!(message.body, Body::Commit(_));
    let mut last = Round(2);
    for _ in 0..5 {
        let is_new = |bench: &Bench| {
            bench
                .commit_on_the_way(&author)
                .filter(|commit| commit.slot.round > last)
        };
        assert!(bench.until(60, |bench| is_new(bench).is_some()), "{}", bench.tell());
        let original = is_new(&bench).unwrap();
        last = original.slot.round;
        let copy = Commit {
            tokens: bench.config.data.batch_tokens(),
            accumulator_before: bench.config.verification.accumulator_zero,
            statement_signature: None,
            ..original
        };
        let message = Arc::new(liar.sign(&Body::Commit(copy)));
        for peer in 0..3 {
            let (from, message) = (liar.id(), message.clone());
            bench.event(peer, Event::Message { from, message });
        }
    }
    assert!(bench.until(60, |bench| bench.round(0) >= last), "{}", bench.tell());
    for decided in &bench.peers[0].records {
        let counted = decided.record.contributions.iter().any(|one| one.member == author);
        assert!(counted, "round {}: {}", decided.record.slot.round, bench.tell());
    }
}
