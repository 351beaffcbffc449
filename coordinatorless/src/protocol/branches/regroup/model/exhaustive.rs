//! Tests of the regroup rules (by which members continue without a quorum, R20) by an exhaustive search, with its
//! results.
//!
//! The search calls the functions of the protocol itself: [`highest_attempt`], [`next_attempt`], [`surviving`],
//! [`complete`], [`replaces`] and [`branch_number`]. A state holds what is in the logs of four peers: one statement for
//! each attempt, and the attempt with which the peer began its branch. Received statements are no part of the state: a
//! peer may crash at any time and forget them, and any peer may repeat old ones. So before each step a peer holds any
//! subset of what honest peers have signed. This covers every order of delivery, loss, repetition, crashes, and any
//! partition that begins and heals at any time: a peer hears any subset of the members of its branch, and signs if they
//! are no quorum. The liar has no state; it says anything to each peer at any time. States that differ only in the
//! names of honest peers count as one. In some searches there was a fifth peer, with more voting weight than all
//! others, which is gone from the fork on.
//!
//! | searched | attempts | weights | states |
//! |---|---|---|---|
//! | three honest, one liar | 2 | a heavy fifth peer is gone | 46544 |
//! | three honest, one liar | 3 | equal | 98408 |
//! | four honest | 1 | a heavy fifth peer is gone | 658 |
//! | four honest | 2 | equal | 10606 |
//! | four honest, no gaps in fair ends | 3 | equal | 642118 |
//!
//! No peer ever has to take a step, so the search covers crashed peers, too. It checks in every state:
//!
//! - an honest peer signs one statement for each attempt, names itself in it, and begins each branch with a higher
//!   attempt than the one before;
//! - a peer that enters a branch finds that all honest survivors have signed the same. So two peers that name each
//!   other in one attempt are on one branch. Two branches never share a number, and peers on one branch agree on its
//!   survivors;
//! - **fair ends**: from here on the links stay as they are. However they are cut, the peers that still hear each other
//!   must reach a branch that can decide within ten rounds (at most five were needed). The other peers then change to
//!   that branch (R21). If there are two such branches, no two of their peers name each other as members. The liar is
//!   silent. If the heavy fifth peer is gone, the search also tries a liar that is heard but signs nothing. Each peer
//!   may hold statements of silent and unreachable peers, matching its own or not. Either all earlier statements of the
//!   others have arrived, or none. With gaps, two peers that hear a third need not hear each other. Only one order of
//!   events is tried: a peer that is an attempt behind signs at once, and all sign again only if no peer is behind.
//!
//! Two more tests go through every branch and fork: survivors insist on the latest polka (prevotes of more than 2/3 of
//! the weight for one record) that one of them states, and statements of different forks begin no branch. Other tests
//! break one rule each, and the search must find it by the right check. A broken [`replaces`] would not be found here,
//! because a peer that is kept off a branch goes on alone. The test
//! `a_liar_that_tells_one_survivor_something_else_keeps_it_off_no_branch` covers it.
//!
//! Not covered:
//!
//! - more attempts, peers or liars; three attempts with a liar where the heavy fifth peer is gone; two attempts of four
//!   honest peers where it is gone;
//! - statements of a liar for several attempts, held at once. With two attempts and equal weights they add no state.
//!   Its statements that do not name the receiver count as one, because [`surviving`] only asks whether they exist;
//! - other orders of events in a fair end. If every answer takes longer than an attempt, a peer that is ahead stays
//!   ahead, and peers may never agree. A liar that is heard, signs nothing and holds a third of a branch can keep it
//!   from deciding;
//! - statements that are refused, and the timers.

use std::collections::HashSet;

use super::oracle::*;
use super::search::*;
use super::*;

const LIED_TO: Bounds = Bounds {
    honest: 3,
    attempts: 2,
    headless: true,
    many_lies: false,
    gaps: true,
};

const FOUR: Bounds = Bounds {
    honest: 4,
    attempts: 2,
    headless: false,
    many_lies: false,
    gaps: true,
};

/// Checks that no state within `bounds` breaks a rule, and that there are as many states as expected.
fn covers(bounds: Bounds, states: usize) {
    match Search::run(bounds, REAL) {
        Ok(covered) => {
            println!("{covered:?}");
            assert_eq!(covered.states, states);
        }
        Err(violation) => panic!("{violation}"),
    }
}

#[test]
#[ignore = "nightly"]
fn three_honest_peers_and_a_liar_keep_the_rules_in_two_attempts_whatever_the_weights() {
    covers(LIED_TO, 46544);
}

#[test]
fn three_honest_peers_and_a_liar_of_equal_weight_keep_the_rules_in_three_attempts() {
    let bounds = Bounds {
        attempts: 3,
        headless: false,
        ..LIED_TO
    };
    covers(bounds, 98408);
}

#[test]
fn four_honest_peers_keep_the_rules_in_one_attempt_whatever_the_weights() {
    let bounds = Bounds {
        honest: 4,
        attempts: 1,
        ..LIED_TO
    };
    covers(bounds, 658);
}

#[test]
#[ignore = "nightly"]
fn four_honest_peers_of_equal_weight_keep_the_rules_in_two_attempts_with_gaps_and_in_three_without() {
    covers(FOUR, 10606);
    let three = Bounds {
        attempts: 3,
        gaps: false,
        ..FOUR
    };
    covers(three, 642_118);
}

#[test]
fn lies_held_from_an_earlier_attempt_add_no_state() {
    let one_lie = Bounds {
        headless: false,
        gaps: false,
        ..LIED_TO
    };
    let many_lies = Bounds {
        many_lies: true,
        ..one_lie
    };
    let states = |bounds| Search::run(bounds, REAL).unwrap().states;
    assert_eq!(states(one_lie), states(many_lies));
}

/// A broken rule: a peer names every peer that it hears.
fn heedless(_: &PeerId, _: u32, alive: &[PeerId], _: Option<&Regroup>, _: &Statements) -> Vec<PeerId> {
    alive.to_vec()
}

/// A broken rule: a peer names others again that its last statement left out.
fn forgetful(me: &PeerId, attempt: u32, alive: &[PeerId], _: Option<&Regroup>, held: &Statements) -> Vec<PeerId> {
    surviving(me, attempt, alive, None, held)
}

/// A broken rule: a peer goes on naming peers that never sign.
fn patient(me: &PeerId, _: u32, alive: &[PeerId], before: Option<&Regroup>, held: &Statements) -> Vec<PeerId> {
    surviving(me, 2, alive, before, held)
}

/// A broken rule: a peer leaves itself out if another peer does.
fn selfless(_: &PeerId, _: u32, alive: &[PeerId], _: Option<&Regroup>, held: &Statements) -> Vec<PeerId> {
    let by_all = |id: &PeerId| held.values().all(|(said, _)| said.survivors.contains(id));
    alive.iter().copied().filter(by_all).collect()
}

/// A broken rule: a peer takes every statement for one that matches its own.
fn hasty(me: &PeerId, acted: u32, mine: &BTreeMap<u32, Signed>, held: &Statements) -> Option<Vec<wal::Statement>> {
    let mut held = held.clone();
    for ((attempt, _), (said, _)) in &mut held {
        if let Some(Body::Regroup(mine)) = mine.get(attempt).map(|mine| &mine.body) {
            *said = mine.clone();
        }
    }
    complete(me, acted, mine, &held)
}

/// A broken rule: a peer forgets with which attempt it began its branch.
fn returning(me: &PeerId, _: u32, mine: &BTreeMap<u32, Signed>, held: &Statements) -> Option<Vec<wal::Statement>> {
    complete(me, 0, mine, held)
}

fn signs_again(_: Option<u32>, highest: u32) -> u32 {
    highest
}

fn numbers_alike(said: &Regroup) -> Branch {
    branch_number(&Regroup {
        attempt: 1,
        ..said.clone()
    })
}

/// Checks that the search finds this broken rule.
fn finds(bounds: Bounds, rules: Rules, what: &str) {
    let found = Search::run(bounds, rules).err().unwrap_or_default();
    assert!(found.starts_with(what), "expected: {what}, found: {found:?}");
}

#[test]
fn a_broken_choice_of_survivors_is_found() {
    let broken = |surviving| Rules { surviving, ..REAL };
    finds(FOUR, broken(selfless), "leaves itself out");
    finds(LIED_TO, broken(heedless), "nobody can decide");
    finds(LIED_TO, broken(forgetful), "nobody can decide");
    finds(LIED_TO, broken(patient), "nobody can decide");
}

#[test]
fn a_branch_begun_against_the_rules_is_found() {
    let broken = |complete| Rules { complete, ..REAL };
    finds(
        FOUR,
        broken(hasty),
        "enters a branch whose survivors didn't all say the same",
    );
    finds(FOUR, broken(returning), "acts on no attempt above the last");
    let number = numbers_alike;
    finds(FOUR, Rules { number, ..REAL }, "two branches with one number");
}

#[test]
fn a_second_statement_for_one_attempt_is_found() {
    let next = signs_again;
    finds(FOUR, Rules { next, ..REAL }, "signs twice");
}

#[test]
fn every_branch_insists_on_every_polka_that_an_honest_survivor_names() {
    let (model, polkas) = (Model::new(), [None, Some(0), Some(1)]);
    let polka = |view| PolkaCertificate {
        view,
        record: Hash::of(b"half agreed"),
        prevotes: Vec::new(),
    };
    for (branch, views) in (1..16).flat_map(|branch| (0..81).map(move |views| (branch, views))) {
        let view = |peer: usize| polkas[views / 3usize.pow(peer as u32) % 3];
        let say = |peer| Regroup {
            polka: view(peer).map(polka),
            ..model.statement(1, branch)
        };
        let survivors: Vec<usize> = (0..4).filter(|peer| has(branch, *peer)).collect();
        let said = survivors
            .iter()
            .map(|peer| ((1, model.ids[*peer]), (say(*peer), Signature([0; 64]))));
        let held: Statements = said.collect();
        for me in &survivors {
            let mine = BTreeMap::from([(1, model.keys[*me].sign(&Body::Regroup(say(*me))))]);
            let proof = complete(&model.ids[*me], 0, &mine, &held).unwrap();
            let regroup = Regrouping {
                named: named_view(&proof),
                ..Regrouping::default()
            };
            let highest = survivors.iter().filter_map(|peer| view(*peer)).max();
            (0..CARRY_VIEWS).for_each(|view| assert_eq!(regroup.required_polka_view(view), highest));
        }
    }
}

#[test]
fn statements_of_two_forks_begin_no_branch_and_never_share_a_number() {
    let (model, mut numbers) = (Model::new(), HashSet::new());
    for (attempt, branch) in (1..=3).flat_map(|attempt| (1..16).map(move |branch| (attempt, branch))) {
        let here = model.statement(attempt, branch);
        let elsewhere = Regroup {
            tip: Hash::of(b"another fork"),
            ..here.clone()
        };
        assert!(numbers.insert(branch_number(&here)) && numbers.insert(branch_number(&elsewhere)));
        let (me, others) = here.survivors.split_first().unwrap();
        let at = model.ids.iter().position(|id| id == me).unwrap();
        let mine = BTreeMap::from([(attempt as u32, model.keys[at].sign(&Body::Regroup(here.clone())))]);
        let key = |id: &PeerId| ((attempt as u32, *id), (elsewhere.clone(), Signature([0; 64])));
        let held: Statements = others.iter().map(key).collect();
        assert_eq!(complete(me, 0, &mine, &held).is_some(), others.is_empty());
    }
}
