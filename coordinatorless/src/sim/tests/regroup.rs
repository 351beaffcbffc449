//! Restarts, regroup and branches (R19 to R22). When too many members are gone, the others (survivors) regroup: they go
//! on alone on a new branch. Peers never contradict what they signed before.

use std::collections::BTreeSet;

use super::super::Scenario;
use super::bench::Bench;
use crate::chain::Draft;
use crate::chain::beacon::VrfKeys;
use crate::chain::branches::branch_number;
use crate::notice::Notice;
use crate::protocol::event::Event;
use crate::types::*;
use crate::wire::{Body, Signed};

fn bench(seed: u64, peers: usize) -> Bench {
    Bench::new(Scenario {
        seed,
        peers,
        ..Scenario::default()
    })
}

fn all(bench: &Bench, round: u64) -> bool {
    (0..bench.peers.len()).all(|peer| bench.peers[peer].state.is_none() || bench.round(peer) >= Round(round))
}

#[test]
fn peers_that_all_restart_at_once_continue_from_their_logs() {
    // Each seed breaks every peer's log at another entry, while a round is voted on.
    for seed in 0..24u64 {
        let mut bench = bench(seed, 4);
        assert!(bench.until(60, |bench| all(bench, 2)), "seed {seed}");
        let mut goal = 2;
        for again in 0..3 {
            for peer in 0..4usize {
                bench.tear(peer, (seed as usize * 7 + peer * 5 + again * 3) % 23);
            }
            // Once too few peers run to decide anything, the running ones may write no further entry. So they crash
            // between two entries.
            bench.until(4, |bench| bench.peers.iter().all(|peer| peer.state.is_none()));
            (0..4).for_each(|peer| bench.crash(peer));
            // At the third restart, one peer has lost its whole log.
            (0..4).for_each(|peer| bench.start(peer, again != 2 || peer as u64 != seed % 4));
            goal += 3;
            assert!(
                bench.until(300, |bench| all(bench, goal)),
                "seed {seed}, restart {again}: {}",
                bench.tell()
            );
        }
        assert_eq!(
            bench.branch(0),
            0,
            "seed {seed}: all members were there, so none regroups"
        );
    }
}

#[test]
fn members_without_their_logs_are_left_out_of_a_regroup_and_rejoin() {
    let mut bench = bench(1, 4);
    assert!(bench.until(60, |bench| all(bench, 2)));
    (0..4).for_each(|peer| bench.crash(peer));
    (0..4).for_each(|peer| bench.start(peer, peer < 2));
    // Two members have lost their logs and may not sign, and two votes of four are no quorum. So the other two go on
    // alone.
    assert!(bench.until(300, |bench| all(bench, 6)), "{}", bench.tell());
    assert_ne!(bench.branch(0), 0);
    let forgetful: BTreeSet<PeerId> = [2, 3].map(|peer| bench.peers[peer].keys.id()).into();
    assert!(bench.statements.iter().all(|(signer, ..)| !forgetful.contains(signer)));
    let members: Vec<PeerId> = bench.peers[0].state.as_ref().unwrap().chain().active().collect();
    assert_eq!(members.len(), 4, "the others have joined again");
}

#[test]
fn peers_that_left_can_continue_alone_until_the_members_are_back() {
    let members = |bench: &Bench, at: usize| bench.peers[at].state.as_ref().unwrap().chain().active().count();
    for (seed, leavers) in (0..12).zip([1, 2, 4].into_iter().cycle()) {
        let mut bench = bench(seed, 4);
        assert!(bench.until(60, |bench| all(bench, 2)));
        (0..leavers).for_each(|peer| bench.event(peer, Event::Leave));
        // If all leave at once, one stays a member.
        let have_left = |bench: &Bench| (0..4).all(|peer| members(bench, peer) == (4 - leavers).max(1));
        assert!(bench.until(60, have_left), "seed {seed}: {}", bench.tell());
        let round = bench.round(0).0;
        (0..4).for_each(|peer| bench.crash(peer));
        let early = leavers.min(2);
        bench.go_on_alone = true;
        (0..early).for_each(|peer| bench.start(peer, true));
        let go_on = |bench: &Bench| all(bench, round + 3) && members(bench, 0) == early;
        assert!(bench.until(300, go_on), "seed {seed}: {}", bench.tell());
        (early..4).for_each(|peer| bench.start(peer, true));
        let are_united = |bench: &Bench| (0..4).all(|peer| members(bench, peer) == 4);
        assert!(bench.until(300, are_united), "seed {seed}: {}", bench.tell());
    }
}

/// Cuts peers 0 and 1 of four off from the others in round 3, and stops when peer 0 has started a branch that has no
/// record yet.
fn begun(seed: u64) -> Bench {
    let mut bench = bench(seed, 4);
    assert!(bench.until(60, |bench| all(bench, 2)));
    bench.groups = vec![[0, 1].into(), [2].into(), [3].into()];
    assert!(bench.until(120, |bench| bench.branch(0) != 0));
    bench
}

#[test]
fn a_restarted_peer_repeats_its_statement_and_signs_no_other() {
    // Before members regroup, they sign statements that say with whom they would go on. The bench fails if a peer signs
    // two of them for one attempt. Peers crash while they write a statement, just after it, and later. In some runs
    // they crash too often to sign any statement.
    let mut stated = 0;
    for seed in 0..12u64 {
        let mut bench = bench(seed, 4);
        assert!(bench.until(60, |bench| all(bench, 2)));
        bench.groups = vec![[0, 1].into(), [2, 3].into()];
        bench.go_on_alone = true;
        for step in 0..6usize {
            let peer = (seed as usize + step) % 4;
            bench.tear(peer, step % 3);
            bench.until(6 + seed % 5, |bench| bench.peers[peer].state.is_none());
            bench.crash(peer);
            bench.start(peer, true);
        }
        stated += usize::from(!bench.statements.is_empty());
        bench.groups = vec![(0..4).collect()];
        assert!(bench.until(600, |bench| all(bench, 6)), "seed {seed}: {}", bench.tell());
    }
    assert!(stated >= 9, "{stated}");
}

#[test]
fn a_peer_that_restarts_before_its_branch_has_a_record_returns_to_that_branch() {
    let mut bench = begun(3);
    let branch = bench.branch(0);
    // Peer 0 has voted on the branch, but no record is decided yet.
    bench.until(3, |bench| !bench.peers[0].wal.is_empty() && bench.branch(1) == branch);
    bench.crash(0);
    bench.start(0, true);
    assert_eq!(bench.branch(0), branch);
    assert!(bench.until(120, |bench| bench.round(0) >= Round(5)));
    assert_eq!(bench.peers[0].records.last().unwrap().record.slot.branch, branch);
}

#[test]
fn survivors_that_lose_a_member_before_their_first_record_regroup_again_at_the_same_fork() {
    let mut bench = begun(5);
    let first = bench.branch(0);
    bench.crash(1);
    assert!(bench.until(300, |bench| bench.round(0) >= Round(5)));
    assert_ne!(bench.branch(0), first);
    // Every peer can check the records that peer 0 decided alone, and so can peer 0 after a restart.
    bench.crash(0);
    bench.start(0, true);
    bench.start(1, true);
    bench.groups = vec![(0..4).collect()];
    assert!(bench.until(600, |bench| all(bench, 9)), "{}", bench.tell());
    let branches: BTreeSet<Branch> = (0..4).map(|peer| bench.branch(peer)).collect();
    assert_eq!(branches.len(), 1);
    let refused = |notice: &Notice| matches!(notice, Notice::Rejected { kind: "record", .. });
    assert!(!bench.peers.iter().flat_map(|peer| &peer.notices).any(refused));
}

fn is_vote(message: &Signed, kind: VoteKind) -> bool {
    matches!(&message.body, Body::Vote(vote) if vote.slot.branch == 0 && vote.slot.round == Round(3) && vote.kind == kind)
}

/// The first record on peer 0's branch, that of round 3.
fn first_on_branch(bench: &Bench) -> Record {
    bench.peers[0].records[2].record.clone()
}

#[test]
fn a_new_branch_recovers_a_record_that_voters_were_locked_on() {
    for seed in 0..8u64 {
        // All members precommit the record of round 3, but no precommit arrives. So no survivor can know that the
        // record was not decided.
        let mut bench = bench(seed, 4);
        assert!(bench.until(60, |bench| all(bench, 2)));
        bench.lost = |_, _, message| is_vote(message, VoteKind::Precommit);
        bench.until(5, |_| false);
        bench.groups = vec![[0, 1].into(), [2].into(), [3].into()];
        if seed % 2 == 1 {
            // A restarted peer learns from its log which record it precommitted, and may not vote against that record.
            assert!(bench.until(120, |bench| bench.branch(0) != 0), "{}", bench.tell());
            (0..2).for_each(|peer| bench.crash(peer));
            (0..2).for_each(|peer| bench.start(peer, true));
        }
        assert!(
            bench.until(200, |bench| bench.round(0) >= Round(4)),
            "seed {seed}: {}",
            bench.tell()
        );
        let record = first_on_branch(&bench);
        assert_ne!(record.slot.branch, 0);
        let carried = record.recovered.clone().unwrap();
        assert!(carried.polka.prevotes.len() >= 3, "seed {seed}");
        // All four members contributed to that record and are paid for it, including those that are cut off.
        assert_eq!(record.contributions.len(), 4, "seed {seed}");
        assert!(record.contributions.iter().all(|one| one.commit.slot.branch == 0));
        let chain = bench.peers[0].state.as_ref().unwrap().chain().clone();
        let rounds = |peer: usize| chain.ledger.get(&bench.peers[peer].keys.id()).unwrap().rounds;
        assert_eq!((rounds(2), rounds(3)), (3, 3), "seed {seed}");
        // Only the first record of a branch carries over a proposal from before the split.
        assert!(bench.peers[0].records[3].record.recovered.is_none());
        bench.groups = vec![(0..4).collect()];
        assert!(
            bench.until(900, |bench| all(bench, 12)),
            "seed {seed}: {}",
            bench.tell()
        );
    }
}

#[test]
fn a_recovered_record_does_not_list_its_contributions_twice() {
    let mut bench = Bench::new(Scenario::default());
    assert!(bench.until(60, |bench| all(bench, 2)));
    bench.lost = |_, _, message| is_vote(message, VoteKind::Precommit);
    bench.until(5, |_| false);
    bench.groups = vec![[0, 1].into(), [2].into(), [3].into()];
    assert!(bench.until(200, |bench| bench.round(0) >= Round(4)), "{}", bench.tell());
    let record = first_on_branch(&bench);
    let old: Record = crate::wire::Canonical::from_canonical(&record.recovered.unwrap().record).unwrap();
    assert_eq!((record.contributions.len(), old.contributions.len()), (4, 0));
}

#[test]
fn a_polka_that_one_survivor_saw_is_recovered_by_all() {
    for seed in 0..4u64 {
        let mut bench = bench(seed, 4);
        assert!(bench.until(60, |bench| all(bench, 2)));
        bench.lost =
            |_, to, message| is_vote(message, VoteKind::Precommit) || (to != 0 && is_vote(message, VoteKind::Prevote));
        bench.until(5, |_| false);
        bench.groups = vec![[0, 1].into(), [2].into(), [3].into()];
        assert!(
            bench.until(200, |bench| bench.round(0) >= Round(3)),
            "seed {seed}: {}",
            bench.tell()
        );
        assert!(first_on_branch(&bench).recovered.is_some(), "seed {seed}");
    }
}

#[test]
fn a_record_decided_before_a_regroup_wins_over_its_recovered_copy() {
    let mut bench = bench(2, 4);
    assert!(bench.until(60, |bench| all(bench, 2)));
    // Only peer 3 learns of the decision, and its later messages reach nobody.
    bench.lost = |from, to, message| {
        (to != 3 && is_vote(message, VoteKind::Precommit)) || (from == 3 && message.body.slot().round >= Round(4))
    };
    assert!(bench.until(20, |bench| bench.round(3) == Round(3)), "{}", bench.tell());
    bench.groups = vec![[0, 1].into(), [2].into(), [3].into()];
    assert!(bench.until(200, |bench| bench.round(0) >= Round(3)), "{}", bench.tell());
    let (carrying, decided) = (first_on_branch(&bench), bench.peers[3].records[2].record.clone());
    assert_eq!(carrying.recovered.unwrap().polka.record, decided.hash());
    assert_eq!(carrying.contributions, decided.contributions);
    bench.groups = vec![(0..4).collect()];
    bench.lost = |_, _, _| false;
    assert!(bench.until(900, |bench| all(bench, 8)), "{}", bench.tell());
    assert!((0..4).all(|peer| bench.peers[peer].records[2].record == decided));
}

#[test]
fn a_statement_with_a_polka_that_proves_nothing_is_refused() {
    let mut bench = bench(1, 4);
    assert!(bench.until(60, |bench| all(bench, 2)));
    let chain = bench.peers[0].state.as_ref().unwrap().chain().clone();
    let keys = &bench.peers[1].keys;
    let (me, liar) = (bench.peers[0].keys.id(), keys.id());
    let mut survivors = vec![me, liar];
    survivors.sort();
    let prevotes = vec![(liar, Signature([1; 64]))];
    let body = Body::Regroup(Regroup {
        slot: chain.next_slot(),
        attempt: 1,
        tip: chain.agreed.record,
        polka: Some(PolkaCertificate {
            view: 7,
            record: Hash::of(b"never proposed"),
            prevotes,
        }),
        survivors,
    });
    let message = std::sync::Arc::new(keys.sign(&body));
    bench.event(0, Event::Message { from: liar, message });
    let refused = |notice: &Notice| matches!(notice, Notice::Rejected { kind: "regroup", reason, .. } if reason.contains("polka"));
    assert!(bench.peers[0].notices.iter().any(refused));
}

#[test]
fn a_liar_alone_on_its_branch_cannot_certify_a_record_of_another() {
    let mut bench = bench(1, 4);
    assert!(bench.until(60, |bench| all(bench, 2)));
    let chain = bench.peers[0].state.as_ref().unwrap().chain().clone();
    let (keys, round) = (bench.peers[3].keys.clone(), chain.agreed.round.next());
    let liar = keys.id();
    let statement = Regroup {
        slot: chain.next_slot(),
        attempt: 1,
        tip: chain.agreed.record,
        polka: None,
        survivors: vec![liar],
    };
    let signature = keys.sign(&Body::Regroup(statement.clone())).signature;
    let branch = branch_number(&statement);
    // The record follows every rule of the honest branch, but the votes that certify it are from the liar's own branch.
    let view = (0..8)
        .find(|view| chain.voters().proposer(round, *view) == liar)
        .unwrap();
    let draft = Draft {
        parent_view: 0,
        changes: Vec::new(),
        contributions: Vec::new(),
        model_root: bench.peers[0].state.as_ref().unwrap().model_root().unwrap_or_default(),
        verdicts: Vec::new(),
        evidence: Vec::new(),
        speeds: Vec::new(),
        beacon: VrfKeys::derive(&keys).beacon(liar, &chain.agreed.seed, round, view),
        recovered: None,
    };
    let record = chain.draft(&bench.config, draft);
    let slot = Slot { branch, ..record.slot };
    let vote = Vote {
        slot,
        kind: VoteKind::Precommit,
        record: Some(record.hash()),
    };
    let certificate = Certificate {
        slot,
        record: record.hash(),
        votes: vec![(liar, keys.sign(&Body::Vote(vote)).signature)],
    };
    let decided = CertifiedRecord {
        record,
        certificate,
        regroup: vec![(liar, statement, signature)],
    };
    // After a minute without messages, peer 0 may follow a new branch even if it is no member there. It must still
    // refuse this one, whose certificate is wrong.
    bench.now += 60 * SECOND;
    let records = vec![std::sync::Arc::new(decided)];
    bench.event(0, Event::Records { from: liar, records });
    assert_eq!(bench.round(0), chain.agreed.round);
    assert_eq!(bench.branch(0), 0);
}

#[test]
fn an_impossibly_late_view_is_refused() {
    let mut bench = bench(1, 4);
    assert!(bench.until(60, |bench| all(bench, 2)));
    let chain = bench.peers[0].state.as_ref().unwrap().chain().clone();
    // If peers with more than a third of the weight (voting power) vote in a later view (attempt to agree), the
    // agreement engine skips to that view. There is no view after `View::MAX`.
    for liar in [1, 2] {
        let keys = bench.peers[liar].keys.clone();
        let slot = Slot {
            view: View::MAX,
            ..chain.next_slot()
        };
        for kind in [VoteKind::Prevote, VoteKind::Precommit] {
            let message = std::sync::Arc::new(keys.sign(&Body::Vote(Vote {
                slot,
                kind,
                record: None,
            })));
            let from = keys.id();
            bench.event(0, Event::Message { from, message });
        }
    }
    let refused = |notice: &&Notice| matches!(notice, Notice::Rejected { kind: "vote", reason, .. } if reason.contains("4294967295"));
    assert_eq!(bench.peers[0].notices.iter().filter(refused).count(), 4);
    let goal = bench.round(0).0 + 3;
    assert!(bench.until(60, |bench| all(bench, goal)), "{}", bench.tell());
}

#[test]
fn a_rewritten_chain_replaces_no_final_records() {
    let mut scenario = Scenario {
        seed: 7,
        ..Scenario::default()
    };
    scenario.membership.finality_rounds = 5;
    // Forges another history: the same run without peer 3. The other three founders have more than 2/3 of the initial
    // weight, so their keys can certify it.
    let mut forged = Bench::new(scenario.clone());
    forged.crash(3);
    assert!(forged.until(300, |forged| all(forged, 20)), "{}", forged.tell());
    let records = forged.peers[0].records.clone();
    let meet = |rounds: u64| {
        let mut bench = Bench::new(scenario.clone());
        assert!(bench.until(300, |bench| all(bench, rounds)), "{}", bench.tell());
        let (from, records) = (bench.peers[0].keys.id(), records.clone());
        bench.decided.clear();
        bench.event(3, Event::Records { from, records });
        bench
    };
    // If a peer's own chain has gone on for `finality_rounds` since the fork, the peer keeps it, whatever the other
    // chain's weight and length, and informs its user.
    let bench = meet(6);
    assert_eq!(bench.branch(3), 0);
    assert!(bench.round(3) < Round(20));
    let split = Notice::PermanentSplit {
        branch: 0,
        fork: Round(0),
    };
    assert!(bench.peers[3].notices.contains(&split), "{}", bench.tell());
    // If its own chain has not gone on for that long, the peer follows the longer of two certified chains.
    let bench = meet(2);
    assert_eq!(bench.round(3), Round(20));
}

#[test]
fn points_earned_after_a_minority_regroup_are_contested() {
    let mut scenario = Scenario {
        seed: 4,
        ..Scenario::default()
    };
    scenario.membership.regroup_minority_factor = 1.0;
    let mut bench = Bench::new(scenario);
    assert!(bench.until(60, |bench| all(bench, 2)));
    bench.groups = vec![[0, 1].into(), [2].into(), [3].into()];
    // Each side has at most half of the weight at the fork, so the points that it earns alone are contested: their
    // payout is not final.
    let is_contested = |bench: &Bench, peer: usize| {
        let chain = bench.peers[peer].state.as_ref().unwrap().chain();
        let account = chain.ledger.get(&bench.peers[peer].keys.id()).unwrap();
        chain
            .authority
            .contested()
            .is_some_and(|contested| contested.from == Round(3))
            && account.contested > 0
            && account.contested < account.vested
    };
    let both = |bench: &Bench| [0, 2].iter().all(|peer| is_contested(bench, *peer));
    assert!(bench.until(300, both), "{}", bench.tell());
}

#[test]
fn a_member_without_weight_neither_blocks_nor_splits_a_regroup() {
    const LIAR: usize = 4;
    for names_the_receiver in [false, true] {
        let mut bench = Bench::new(Scenario {
            peers: 5,
            faults: vec![super::fault(0.0, &[LIAR], crate::sim::FaultKind::Join)],
            ..Scenario::default()
        });
        // The liar joins and sends heartbeats, but neither work nor honest statements.
        bench.lost = |from, _, message| from == LIAR && matches!(message.body, Body::Commit(_) | Body::Regroup(_));
        assert!(bench.until(60, |bench| all(bench, 4)), "{}", bench.tell());
        (2..4).for_each(|peer| bench.crash(peer));
        let liar = bench.peers[LIAR].keys.clone();
        let fork = bench.peers[0].state.as_ref().unwrap().chain().clone();
        assert!(fork.is_active(&liar.id()));
        for _ in 0..120 {
            let attempt = bench.statements.iter().map(|one| one.2).max().unwrap_or(1);
            for to in 0..2 {
                let mut survivors = vec![liar.id()];
                survivors.extend(names_the_receiver.then(|| bench.peers[to].keys.id()));
                survivors.sort();
                let statement = Regroup {
                    slot: fork.next_slot(),
                    attempt,
                    tip: fork.agreed.record,
                    polka: None,
                    survivors,
                };
                let (from, message) = (liar.id(), liar.sign(&Body::Regroup(statement)).into());
                bench.event(to, Event::Message { from, message });
            }
            if bench.until(1, |bench| bench.branch(0) != 0 && bench.branch(1) != 0) {
                break;
            }
        }
        assert!(
            bench.branch(0) != 0 && bench.branch(0) == bench.branch(1),
            "{}",
            bench.tell()
        );
        assert!(bench.until(120, |bench| bench.round(0) >= Round(8)), "{}", bench.tell());
    }
}
