//! A lone voter signs two histories with the same branch and rounds (R50).

use super::*;
use crate::chain::border::Message;
use crate::chain::slices::Sum;
use crate::chain::sums::countersignatures::Opinion;
use crate::chain::sums::sum_audits::Report;

const CHEAP: Scheme = Scheme::KeyedHash;

/// Returns two histories that differ only in an entry of their last record.
fn twins(mut one: Swarm) -> [Swarm; 2] {
    let mut other = one.clone();
    one.play(1);
    other.decide(vec![resignation(&other, 3)]).unwrap();
    assert_eq!(one.chain.next_slot(), other.chain.next_slot());
    assert_eq!(one.chain.agreed.seed, other.chain.agreed.seed);
    [one, other]
}

#[test]
fn accusations_and_votes_count_only_in_their_own_history() {
    for draw in [0, 1] {
        let mut swarm = friends(&[
            ("verification.audit_permille", "1000"),
            ("verification.verdict_rounds", "4"),
            ("rewards.vesting_rounds", "8"),
        ]);
        swarm.liars = vec![0];
        let [mut one, other] = twins(swarm);
        let mut verdicts = Vec::new();
        for auditor in 0..3 {
            one.liars = vec![auditor];
            verdicts.extend(one.accusations());
        }
        verdicts.retain(|signed| signed.verdict.draw == draw);
        let is_common = |signed: &SignedVerdict| draw == 0 && signed.verdict.slot.round < one.chain.agreed.round;
        assert!(!verdicts.iter().all(is_common));
        for signed in verdicts {
            let check = |signed| other.chain.check_verdict(&other.config, signed, CHEAP);
            assert_eq!(check(&signed).is_ok(), is_common(&signed));
            let keys = one.keys.iter().find(|keys| keys.id() == signed.auditor).unwrap();
            let unbound = SignedVerdict {
                signature: keys.sign(&Body::Verdict(signed.verdict.clone())).signature,
                ..signed.clone()
            };
            assert!(check(&unbound).unwrap_err().to_string().contains("invalid signature"));
        }
    }
}

#[test]
fn sums_opinions_and_reports_count_only_in_their_own_history() {
    let [one, other] = twins(friends(&[]));
    let keys = &one.keys[0];
    let sum = Sum {
        slot: one.chain.next_slot(),
        slice: 0,
        model_root: Hash::default(),
        members: MemberSet::new(4, |_| true),
        inputs: Hash::default(),
        shards: Vec::new(),
        len: 0,
    };
    let signed = sum.sign(&one.chain, keys);
    let message = signed.to_message(&one.chain);
    assert!(message.verify(CHEAP).is_ok());
    assert!(signed.to_message(&other.chain).verify(CHEAP).is_err());
    let opinion = Opinion::on(&signed, true);
    assert_ne!(opinion.body(&one.chain), opinion.body(&other.chain));
    assert_eq!(
        Message::read(&message, one.chain.rules(&one.config)),
        Ok(Message::Sum(signed))
    );

    let report = Report::Verdict {
        slot: one.last_record.as_ref().unwrap().slot,
        slice: 0,
        finding: Finding::Mismatch,
    };
    let signed = report.sign(&one.chain, keys);
    assert!(signed.is_proven(&one.chain, CHEAP) && !signed.is_proven(&other.chain, CHEAP));
}

#[test]
fn commits_in_two_histories_are_no_offence() {
    let [one, other] = twins(friends(&[]));
    let commit = |swarm: &Swarm, batches: u64| {
        let mut swarm = swarm.clone();
        swarm.batches[0] = batches;
        swarm.play(1);
        swarm
            .last_record
            .as_ref()
            .unwrap()
            .commit_of(&swarm.id(0))
            .unwrap()
            .clone()
    };
    for (first, second, is_offence) in [(&one, &one, true), (&one, &other, false), (&other, &other, false)] {
        let report = Report::double(commit(first, 4), commit(second, 3)).sign(&one.chain, &one.keys[1]);
        assert_eq!(report.is_proven(&one.chain, CHEAP), is_offence);
    }
}

#[test]
fn two_commits_in_one_history_give_an_elector_a_strike() {
    let mut swarm = friends(&[]);
    let one = swarm.last_record.as_ref().unwrap().contributions[0].clone();
    let mut other = one.clone();
    other.commit.tokens -= 1;
    let id = one.member;
    swarm
        .chain
        .punish_double(&swarm.config, &(one, other), Round(13), &mut Vec::new());
    assert_eq!(swarm.chain.ledger.get(&id).unwrap().strikes, 1);
}

/// Returns two histories of the last friend's night, whose open statements have one number, but pay the cheat at different addresses.
fn nights_with_two_statements() -> [Swarm; 2] {
    let mut evening = friends(&[("rewards.statement_rounds", "20")]);
    evening.keep(&[3], Exit::SignOff);
    evening.non_signers = vec![3];
    let mut nights = [evening.clone(), evening];
    let cheat = nights[1].id(3);
    nights[1].chain.ledger.open(cheat).address = format!("0x{}", "1".repeat(40));
    nights.iter_mut().for_each(|night| night.play(30));
    let [one, other] = nights.each_ref().map(|night| &night.chain.agreed.statements);
    assert!(one.accepted == other.accepted && one.open != other.open);
    nights
}

/// Lets one friend work beside the cheat for some rounds.
fn visit(swarm: &mut Swarm, friend: usize) {
    swarm.keep(&[friend, 3], Exit::SignOff);
    swarm.play(3);
    swarm.keep(&[3], Exit::SignOff);
}

#[test]
fn a_signer_gives_up_a_discarded_statement_only_once_a_quorum_has_ratified_another_history() {
    let [mut discarded, mut kept] = nights_with_two_statements();
    visit(&mut discarded, 0);
    assert!(discarded.chain.agreed.statements.has_signed(&discarded.id(0)));
    kept.locks[0] = discarded.locks[0].clone();
    let accepted = kept.chain.agreed.statements.accepted;
    visit(&mut kept, 0);
    assert!(!kept.chain.agreed.statements.has_signed(&kept.id(0)));
    for friend in [1, 2] {
        visit(&mut kept, friend);
    }
    assert_eq!(kept.chain.agreed.statements.accepted, accepted);
    visit(&mut kept, 0);
    assert!(kept.chain.agreed.statements.accepted > accepted);
}

#[test]
fn a_signer_that_has_seen_a_statement_accepted_signs_no_other_of_that_number() {
    let [mut discarded, mut kept] = nights_with_two_statements();
    let accepted = kept.chain.agreed.statements.accepted;
    for friend in [2, 1, 0] {
        visit(&mut discarded, friend);
    }
    assert!(discarded.chain.agreed.statements.accepted > accepted);
    kept.locks[0] = discarded.locks[0].clone();
    kept.keep(&[0, 1, 2, 3], Exit::SignOff);
    kept.play(30);
    assert_eq!(kept.chain.agreed.statements.accepted, accepted);
}

/// Returns a run whose friends have left after the training. Its last statement gives the cheat so many further points.
fn closed_alone(further_points: u128) -> Swarm {
    let mut swarm = friends(&[("training.end_tokens", "3072"), ("rewards.statement_rounds", "1000")]);
    let cheat = swarm.id(3);
    swarm.chain.ledger.open(cheat).vested += further_points;
    swarm.keep(&[3], Exit::SignOff);
    swarm.play(30);
    swarm
}

#[test]
fn an_elector_gives_up_its_end_only_after_its_users_reclaim_and_the_allowed_absence() {
    const ABSENCE: Micros = 1000;
    let [mut discarded, kept] = [0, 1].map(closed_alone);
    visit(&mut discarded, 0);
    let mut reclaimed = kept.clone();
    reclaimed.chain = reclaim::reclaim(&kept, &reclaim::mandates(&kept, &[0, 1, 2], 0)).unwrap();
    // Each step has a chain, the time since the last step, and whether the user then orders a reclaim.
    let backs = |steps: &[(&Swarm, Micros, bool)]| {
        let mut locks = discarded.locks[0].clone();
        for (swarm, elapsed, orders) in steps {
            locks.reconsider_end(&swarm.chain, &swarm.config, *elapsed, ABSENCE);
            locks.follow(&swarm.chain, &swarm.config, &swarm.id(0));
            if *orders {
                locks.note_reclaim_order();
            }
        }
        let allows_signature = locks.allow_signature(&kept.chain, &kept.config);
        assert_eq!(allows_signature, locks.allow_commit(&kept.chain, &kept.config));
        assert_ne!(allows_signature, locks.backs_other_end(&kept.chain, &kept.config));
        allows_signature
    };
    let (ordered, waited) = ((&kept, 0, true), (&reclaimed, ABSENCE, false));
    assert!(backs(&[ordered, waited]));
    assert!(backs(&[(&kept, 1, true), (&reclaimed, ABSENCE - 1, false)]));
    assert!(backs(&[(&reclaimed, 0, true), waited]), "a late order");
    assert!(!backs(&[ordered, (&reclaimed, ABSENCE - 1, false)]));
    assert!(!backs(&[ordered, (&kept, ABSENCE, false)]), "no reclaim");
    assert!(!backs(&[(&kept, 0, false), waited]), "a reclaim by others");
    assert!(!backs(&[(&discarded, 0, true), waited]), "an order before the warning");
    assert!(!backs(&[ordered, (&discarded, 0, false), waited]), "a new conflict");
}
