//! Verdicts and disputes (R25, R27): which are accepted, and their consequences.

use super::*;

#[test]
fn a_cheat_is_banned_once_more_than_a_third_of_the_weight_reports_a_mismatch() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::Mismatch);
    let cheat = open.member;
    // So far a quarter of the weight reports a mismatch.
    assert_eq!(run.chain.member(&cheat).unwrap().status, MemberStatus::Active);
    assert!(run.chain.ledger.get(&cheat).unwrap().provisional_points() > 0);
    // Neither the accused nor the accuser may vote.
    for by in [run.index(cheat), run.index(open.accuser)] {
        let verdict = run.verdict(Finding::Match, open.round, cheat, None, by);
        assert!(run.chain.rules(&run.config, SCHEME).check_verdict(&verdict).is_err());
    }
    // Now half of the weight reports a mismatch. The record that bans the cheat also contains its contribution.
    let by = run.missing_voters(&open)[0];
    let record = Record {
        verdicts: vec![run.verdict(Finding::Mismatch, open.round, cheat, None, by)],
        ..run.record()
    };
    let notices = run.advance(&record);
    assert!(
        notices
            .iter()
            .any(|notice| matches!(notice, Notice::Slashed { member, .. } if *member == cheat))
    );
    let account = run.chain.ledger.get(&cheat).unwrap();
    assert_eq!((account.provisional_points(), account.vested), (0, 0));
    assert_eq!(run.chain.member(&cheat).unwrap().status, MemberStatus::Banned);
    assert_eq!(run.chain.voters().weight_of(&cheat), 0);
}

#[test]
fn one_voter_alone_convicts_nobody() {
    let mut run = Run::new();
    // The points must not vest before the dispute ends.
    run.config.rewards.vesting_rounds = 20;
    let record = run.record();
    run.advance(&record);
    let mut open = run.open_dispute(Finding::Mismatch);
    // All other voters are gone, so the accuser has half of the weight.
    let two = [open.member, open.accuser];
    run.chain.votes.weights_mut().retain(|(id, _)| two.contains(id));
    open = run.chain.audits.disputes()[0].clone();
    for _ in 0..run.config.verification.verdict_rounds {
        let before = run.chain.votes.weights().to_vec();
        let record = run.record();
        run.advance(&record);
        *run.chain.votes.weights_mut() = before;
    }
    let account = run.chain.ledger.get(&open.member).unwrap();
    assert!(
        account.slashed == 0 && account.unpaid > 0,
        "the round is not paid, but no other points are lost"
    );
    assert!(run.chain.audits.disputes().is_empty());
}

#[test]
fn a_refuted_accusation_gives_the_accuser_a_strike() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::Mismatch);
    run.vote_in_dispute(&open, Finding::Match);
    assert!(run.chain.ledger.get(&open.member).unwrap().provisional_points() > 0);
    assert_eq!(run.chain.ledger.get(&open.accuser).unwrap().strikes, 1);
    assert!(run.chain.audits.disputes().is_empty());
}

#[test]
fn a_verdict_needs_a_selected_auditor_and_counts_once() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (round, all) = (run.chain.agreed.round, run.selected_auditors());
    let refused = |run: &Run, verdict: SignedVerdict| {
        let record = run.record_of(Vec::new(), Vec::new(), vec![verdict]);
        run.apply(&record).unwrap_err().to_string()
    };
    let (by, member, selection) = all[0].clone();
    let good = run.verdict(Finding::Mismatch, round, member, Some(selection.clone()), by);
    assert!(
        run.apply(&run.record_of(Vec::new(), Vec::new(), vec![good.clone()]))
            .is_ok()
    );
    // Refused: another auditor's proof, a member that was not selected, a changed proof, and no proof.
    let other = (0..4)
        .find(|other| *other != by && run.keys[*other].id() != member)
        .unwrap();
    let stolen = run.verdict(Finding::Mismatch, round, member, Some(selection.clone()), other);
    assert!(refused(&run, stolen).contains("does not show that it was selected"));
    let unselected = |id: &PeerId| *id != run.keys[by].id() && !all.iter().any(|(at, one, _)| (*at, *one) == (by, *id));
    if let Some(id) = run.keys.iter().map(Keys::id).find(unselected) {
        let auditable = run.chain.audits.rounds().last().unwrap();
        let vrf = VrfKeys::derive(&run.keys[by]);
        let above_the_limit = vrf.prove_selection(&auditable.seed, round, &id, |_| true);
        let unselected = run.verdict(Finding::Mismatch, round, id, above_the_limit, by);
        assert!(refused(&run, unselected).contains("does not show that it was selected"));
    }
    let mut bent = selection.clone();
    bent.output[3] ^= 1;
    let bent = run.verdict(Finding::Mismatch, round, member, Some(bent), by);
    assert!(refused(&run, bent).contains("does not show that it was selected"));
    let unproven = run.verdict(Finding::Mismatch, round, member, None, by);
    assert!(refused(&run, unproven).contains("not expected"));
    // Refused: work that was not counted, a future round, and an invalid signature.
    let vrf = VrfKeys::derive(&run.keys[by]);
    let nobody = PeerId([9; 32]);
    let auditable = run.chain.audits.rounds().last().unwrap().clone();
    let on_nobody = vrf.prove_selection(&auditable.seed, round, &nobody, |_| true);
    let on_nobody = run.verdict(Finding::Mismatch, round, nobody, on_nobody, by);
    assert!(refused(&run, on_nobody).contains("not counted"));
    let early = run.verdict(Finding::Mismatch, round.next(), member, Some(selection.clone()), by);
    assert!(refused(&run, early).contains("not expected"));
    let mut forged = good.clone();
    forged.verdict.distance_nanos += 1;
    assert!(refused(&run, forged).contains("signature"));
    // A second verdict of the same auditor is refused.
    run.advance(&run.record_of(Vec::new(), Vec::new(), vec![good]));
    let again = run.verdict(Finding::Match, round, member, Some(selection), by);
    assert!(refused(&run, again).contains("not expected"));
}

#[test]
fn a_round_can_be_audited_for_verdict_rounds() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (round, (by, member, selection)) = (run.chain.agreed.round, run.selected_auditor());
    for _ in 1..run.config.verification.verdict_rounds {
        let record = run.record_of(Vec::new(), Vec::new(), Vec::new());
        run.advance(&record);
    }
    let submit = |run: &Run| {
        let verdict = run.matching_verdict(round, member, selection.clone(), by);
        run.apply(&run.record_of(Vec::new(), Vec::new(), vec![verdict]))
    };
    assert!(submit(&run).is_ok());
    let record = run.record_of(Vec::new(), Vec::new(), Vec::new());
    run.advance(&record);
    assert!(submit(&run).unwrap_err().to_string().contains("too late"));
}

#[test]
fn a_member_that_never_opens_its_accumulators_is_excused_twice_and_banned_the_third_time() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let withholder = run.selected_auditor().1;
    let mut strikes = 0;
    // Continues until the member was selected three times.
    for _ in 0..100 {
        let selected = run
            .selected_auditors()
            .into_iter()
            .find(|(_, member, _)| *member == withholder);
        let round = run.chain.agreed.round;
        let Some((by, member, selection)) = selected else {
            let record = run.record();
            run.advance(&record);
            continue;
        };
        let record = Record {
            verdicts: vec![run.verdict(Finding::NotOpened, round, member, Some(selection), by)],
            ..run.record()
        };
        run.advance(&record);
        let open = run.chain.audits.disputes()[0].clone();
        let before = run.chain.ledger.get(&withholder).unwrap().unpaid;
        let notices = run.vote_in_dispute(&open, Finding::NotOpened);
        strikes += 1;
        let account = run.chain.ledger.get(&withholder).unwrap();
        assert_eq!(account.unpaid, before);
        let slashed = |one: &Notice| matches!(one, Notice::Slashed { member, .. } if *member == withholder);
        assert_eq!(notices.iter().any(slashed), strikes == 3);
        if strikes == 3 {
            break;
        }
    }
    assert_eq!(strikes, 3);
    assert_eq!(run.chain.member(&withholder).unwrap().status, MemberStatus::Banned);
    assert!(run.keys.iter().all(|keys| {
        let account = run.chain.ledger.get(&keys.id()).unwrap();
        keys.id() == withholder || account.strikes == 0
    }));
}

#[test]
fn an_unconfirmed_report_of_an_unopened_accumulator_costs_nobody() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::NotOpened);
    run.vote_in_dispute(&open, Finding::Match);
    for keys in &run.keys {
        let account = run.chain.ledger.get(&keys.id()).unwrap();
        assert_eq!((account.strikes, account.unpaid, account.slashed), (0, 0, 0));
    }
    // A mismatch found by the other voters counts, even if the accuser reported something else.
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::NotOpened);
    run.vote_in_dispute(&open, Finding::Mismatch);
    assert_eq!(run.chain.member(&open.member).unwrap().status, MemberStatus::Banned);
}

#[test]
fn each_report_of_an_unopened_accumulator_starts_a_dispute() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (mut reported, mut rounds) = (BTreeSet::new(), 0);
    while reported.len() < 8 {
        let round = run.chain.agreed.round;
        let mut selected = run.selected_auditors();
        selected.retain(|(_, member, _)| reported.len() < 8 && reported.insert((round, *member)));
        let each = selected.into_iter();
        let mut verdicts: Vec<SignedVerdict> = each
            .map(|(by, member, selection)| run.verdict(Finding::NotOpened, round, member, Some(selection), by))
            .collect();
        verdicts.sort_by_key(audits::key);
        let record = Record {
            verdicts,
            ..run.record()
        };
        run.advance(&record);
        rounds += 1;
    }
    assert!(
        rounds < run.config.verification.verdict_rounds,
        "no dispute has expired"
    );
    assert_eq!(run.chain.audits.disputes().len(), reported.len());
}

#[test]
fn a_dispute_with_too_few_votes_costs_only_the_round() {
    let mut run = Run::new();
    // The points must not vest before the dispute ends.
    run.config.rewards.vesting_rounds = 20;
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::Mismatch);
    for _ in 0..run.config.verification.verdict_rounds {
        let record = run.record();
        run.advance(&record);
    }
    assert!(run.chain.audits.disputes().is_empty());
    for keys in &run.keys {
        let account = run.chain.ledger.get(&keys.id()).unwrap();
        assert_eq!((account.strikes, account.slashed), (0, 0));
        assert_eq!(account.unpaid > 0, keys.id() == open.member);
    }
}

#[test]
fn verdicts_of_a_banned_auditor_are_dropped() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (by, member, selection) = run.selected_auditor();
    let verdict = run.verdict(Finding::Match, run.chain.agreed.round, member, Some(selection), by);
    assert!(run.chain.audits.awaits(run.chain.view(&run.config), &verdict));
    run.chain.members.ban(&run.keys[by].id());
    // A proposer that kept such a verdict would propose only invalid records.
    assert!(!run.chain.audits.awaits(run.chain.view(&run.config), &verdict));
    assert!(run.chain.rules(&run.config, SCHEME).check_verdict(&verdict).is_err());
}
