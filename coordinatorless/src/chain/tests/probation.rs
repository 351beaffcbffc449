//! Probation: work that no audit has confirmed gives little weight and few batches, however many keys claim it.

use super::*;
use crate::chain::assignment::share_batches;
use crate::chain::members::Member;
use crate::chain::weights::{Weights, weigh};

const NOW: Round = Round(100);

fn weights(run: &Run, members: &[Member], had_probation: bool) -> Weights {
    weigh(&run.config, members, NOW, had_probation)
}

/// Members that have worked in every round. Each group has a number of members, their tokens in a round, and the tokens
/// of their largest confirmed round. The first byte of an id is the number of its group.
fn members(run: &Run, groups: &[(u8, u64, u64)]) -> Vec<Member> {
    let mut all = Vec::new();
    for (group, &(count, tokens, confirmed_tokens)) in (0..).zip(groups) {
        all.extend((0..count).map(|number| Member {
            id: PeerId(std::array::from_fn(|at| if at == 0 { group } else { number })),
            joined: Round(1),
            work: (1..NOW.0).map(|round| (Round(round), tokens)).collect(),
            confirmed_tokens,
            ..run.chain.members.all()[0].clone()
        }));
    }
    all
}

fn share_after_first_group(amounts: &[(PeerId, u64)]) -> f64 {
    let sum = |from| {
        amounts
            .iter()
            .filter(|(id, _)| id.0[0] >= from)
            .map(|one| one.1)
            .sum::<u64>()
    };
    sum(1) as f64 / sum(0) as f64
}

#[test]
fn invented_work_never_has_a_third_of_the_weight() {
    let run = Run::new();
    // One key, many keys, more keys than there are voters, and a key whose one honest round was tiny.
    for attackers in [(1, 1 << 30, 0), (8, 5000, 0), (200, 9000, 0), (1, 1 << 30, 16)] {
        for honest in [1, 3] {
            let members = members(&run, &[(honest, 5000, 5000), attackers]);
            let share = |has_probation| share_after_first_group(&weights(&run, &members, has_probation).voters);
            assert!(
                share(false) > 0.7 && share(true) < 0.11,
                "{honest} against {attackers:?}"
            );
        }
    }
}

#[test]
fn invented_work_does_not_lift_the_cap_on_the_heaviest_voter() {
    let run = Run::new();
    let members = members(&run, &[(4, 25, 25), (1, 900, 900), (3, 111, 0)]);
    let heaviest = |members| weights(&run, members, true).voters[4];
    assert_eq!(heaviest(&members), heaviest(&members[..5]));
}

#[test]
fn many_unconfirmed_members_get_a_quarter_of_the_batches() {
    let mut run = Run::new();
    run.config.membership.round_batches = 160;
    let members = members(&run, &[(3, 5000, 5000), (20, 5000, 0)]);
    assert_eq!(
        share_after_first_group(&share_batches(&run.config.membership, &members, NOW, true)),
        0.25
    );
}

#[test]
fn probation_begins_with_enough_confirmed_work_and_ends_with_the_last_confirmed_voter() {
    let mut run = Run::new();
    let has_probation = |run: &Run, confirmed, others, before| {
        let members = members(run, &[(confirmed, 5000, 5000), (others, 5000, 0)]);
        weights(run, &members, before).has_probation
    };
    assert!(!has_probation(&run, 2, 0, false) && !has_probation(&run, 3, 1, false));
    assert!(has_probation(&run, 3, 0, false) && has_probation(&run, 16, 99, false) && has_probation(&run, 1, 9, true));
    assert!(!has_probation(&run, 0, 9, true));
    run.config.verification.audit_permille = 0;
    assert!(!has_probation(&run, 3, 0, false), "no audit would ever end it");
}

#[test]
fn only_an_auditor_with_confirmed_work_ends_the_probation_of_a_member() {
    for auditor_tokens in [0, 1] {
        let mut run = Run::new();
        run.advance(&run.record());
        let (by, member, selection) = run.selected_auditor();
        run.chain.members.member_mut(&member).confirmed_tokens = 0;
        run.chain.members.member_mut(&run.keys[by].id()).confirmed_tokens = auditor_tokens;
        let verdict = run.matching_verdict(Round(1), member, selection, by);
        while audits::Audits::must_be_withheld(run.chain.view(&run.config), &verdict.verdict) {
            run.advance(&run.record());
        }
        assert!(!run.chain.is_established(&member));
        run.advance(&run.record_of(Vec::new(), Vec::new(), vec![verdict]));
        assert_eq!(run.chain.is_established(&member), auditor_tokens > 0);
    }
}
