//! Auditors prove that they replayed a round (R25). Members withhold their trace (loss and gradient norm of each
//! training step) or send another one.

use super::*;

/// A run in which the deadline for trace requests on the first round is over, so verdicts may show its traces. Returns
/// that round, a selected auditor, the member that it audits, and the proof of selection.
fn after_deadline() -> (Run, Round, usize, PeerId, SortitionProof) {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (round, (by, member, selection)) = (run.chain.agreed.round, run.selected_auditor());
    while run.chain.agreed.round <= audits::trace_request_deadline(&run.config.verification, round) {
        let early = run.matching_verdict(round, member, selection.clone(), by);
        let refused = run.chain.rules(&run.config, SCHEME).check_verdict(&early).unwrap_err();
        assert!(
            refused.to_string().contains("other auditors may still ask"),
            "{refused}"
        );
        let record = run.record_of(Vec::new(), Vec::new(), Vec::new());
        run.advance(&record);
    }
    (run, round, by, member, selection)
}

#[test]
fn a_match_needs_a_valid_replay_proof() {
    let (run, round, by, member, selection) = after_deadline();
    let refused = |verdict: SignedVerdict, why: &str| {
        let found = run
            .chain
            .rules(&run.config, SCHEME)
            .check_verdict(&verdict)
            .unwrap_err();
        assert!(found.to_string().contains(why), "{found}");
    };
    let good = run.matching_verdict(round, member, selection.clone(), by);
    run.chain.rules(&run.config, SCHEME).check_verdict(&good).unwrap();
    let proof = good.verdict.replay_proof.clone().unwrap();
    let with = |proof: Option<ReplayProof>, finding| {
        let verdict = Verdict {
            finding,
            replay_proof: proof,
            ..good.verdict.clone()
        };
        run.sign_verdict(verdict, by)
    };
    refused(with(None, Finding::Match), "without a replay proof");
    refused(with(Some(proof.clone()), Finding::NotOpened), "must not have");
    // A mismatch verdict with equal traces is valid: the member may have published another result than its steps gave.
    let scaled = with(Some(proof.clone()), Finding::Mismatch);
    run.chain.rules(&run.config, SCHEME).check_verdict(&scaled).unwrap();
    // The auditor committed to a guess before it got the member's trace.
    let guess = Trace::of((0..8).map(|_| (3.0, 2.0)));
    let guessed = run.replay_proof(&good, guess, [7; 32]);
    refused(with(Some(guessed.clone()), Finding::Match), "differs from the member");
    // The auditor copied the member's trace, to which it had not committed.
    let copied = ReplayProof {
        trace: proof.member_trace.clone(),
        ..guessed
    };
    refused(with(Some(copied), Finding::Match), "did not sign a response");
    let salted = ReplayProof {
        salt: [8; 32],
        ..proof.clone()
    };
    refused(with(Some(salted), Finding::Match), "did not sign a response");
    // The member signed this response to another auditor.
    let other = (0..4).find(|other| *other != by).unwrap();
    let auditor = run.keys[other].id();
    let borrowed = SignedVerdict {
        auditor,
        ..good.clone()
    };
    let borrowed = ReplayProof {
        member_signature: run.replay_proof(&borrowed, trace_of(member), [7; 32]).member_signature,
        ..proof.clone()
    };
    refused(with(Some(borrowed), Finding::Match), "did not sign a response");
    // The auditor invented the member's trace.
    let invented = ReplayProof {
        member_trace: Trace::of([(1.0, 1.0)]),
        ..proof.clone()
    };
    refused(
        with(Some(invented), Finding::Match),
        "not the one that the member committed to",
    );
    let long = ReplayProof {
        trace: Trace(vec![[0; 12]; 1025]),
        ..proof
    };
    refused(with(Some(long), Finding::Match), "more steps than a round");
}

#[test]
fn a_proven_audit_earns_the_configured_share_of_the_works_pay() {
    let (mut run, round, by, member, selection) = after_deadline();
    let auditor = run.keys[by].id();
    let before = run.chain.ledger.get(&auditor).unwrap().provisional_points();
    let verdict = run.matching_verdict(round, member, selection, by);
    run.advance(&run.record_of(Vec::new(), Vec::new(), vec![verdict]));
    let account = run.chain.ledger.get(&auditor).unwrap();
    let gained = account.provisional_points() - before;
    // The pay for one batch of 16 tokens at a GFLOP each, with the liveness multiplier after one counted round.
    let of_one_round = 16 * u128::from(crate::chain::ledger::liveness_millionths(60)) / 1_000_000;
    assert_eq!((account.audits, gained), (1, of_one_round / 2));
    let all: u128 = run
        .chain
        .ledger
        .accounts()
        .map(|one| one.provisional_points() + one.vested)
        .sum();
    assert_eq!(all, run.chain.ledger.issued());
    // A mismatch is paid once other voters have confirmed it.
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::Mismatch);
    assert_eq!(run.chain.ledger.get(&open.accuser).unwrap().audits, 0);
    run.vote_in_dispute(&open, Finding::Mismatch);
    assert_eq!(run.chain.ledger.get(&open.accuser).unwrap().audits, 1);
}

#[test]
fn a_match_on_a_banned_member_pays_its_auditor_and_proves_nothing() {
    let (mut run, round, by, member, selection) = after_deadline();
    let auditor = run.keys[by].id();
    run.chain.members.ban(&member);
    let matching = run.matching_verdict(round, member, selection, by);
    let accusation = Verdict {
        finding: Finding::Mismatch,
        ..matching.verdict.clone()
    };
    let accusation = run.sign_verdict(accusation, by);
    let refused = run.chain.rules(&run.config, SCHEME).check_verdict(&accusation);
    assert!(refused.unwrap_err().to_string().contains("already banned"));

    let points = |run: &Run| run.chain.ledger.get(&auditor).unwrap().provisional_points();
    let before = points(&run);
    run.advance(&run.record_of(Vec::new(), Vec::new(), vec![matching]));
    assert!(points(&run) > before);
    assert_eq!(run.chain.ledger.get(&member).unwrap().proofs, 0);
}

#[test]
fn a_match_on_the_convicted_round_or_a_later_one_earns_nothing() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let open = run.open_dispute(Finding::Mismatch);
    run.vote_in_dispute(&open, Finding::Mismatch);
    assert!(run.chain.members.is_banned(&open.member));
    let accomplice = (0..4).find(|at| ![open.member, open.accuser].contains(&run.keys[*at].id()));
    let (_, _, selection) = run.selected_auditor();
    for round in (open.round.0..=run.chain.agreed.round.0).map(Round) {
        let verdict = run.matching_verdict(round, open.member, selection.clone(), accomplice.unwrap());
        let mut audits = run.chain.audits.clone();
        assert!(audits.auditable(round).unwrap().claim(&open.member).is_some());
        assert!(audits.take_verdict(run.chain.view(&run.config), &verdict).is_empty());
    }
}

#[test]
fn a_member_answers_one_commitment_of_each_selected_auditor_until_the_deadline() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (round, (by, member, selection)) = (run.chain.agreed.round, run.selected_auditor());
    let (auditor, keys) = (run.keys[by].id(), run.keys[run.index(member)].clone());
    let slot = Slot {
        round,
        ..run.chain.next_slot()
    };
    let mut traces = trace_proof::Traces::default();
    traces.insert(&run.config, slot.branch, round, trace_of(member));
    let salt = [7; 32];
    let commitment = trace_proof::commitment(&slot, &member, &auditor, &trace_of(member), &salt);
    let selection = Some(selection);
    let request = trace_proof::TraceRequest {
        slot,
        selection,
        commitment,
    };
    let mut answer = |run: &Run, who: PeerId, request: &trace_proof::TraceRequest| {
        traces.respond(&run.chain, &run.config, &keys, who, request)
    };
    let first = answer(&run, auditor, &request).unwrap();
    // A second commitment gets the same response.
    let again = trace_proof::TraceRequest {
        commitment: Hash::of(b"another"),
        ..request.clone()
    };
    assert_eq!(answer(&run, auditor, &again).unwrap(), first);
    let other = run
        .keys
        .iter()
        .map(Keys::id)
        .find(|id| *id != auditor && *id != member)
        .unwrap();
    assert!(answer(&run, other, &request).unwrap_err().contains("selected"));
    let claim = *run.chain.audits.auditable(round).unwrap().claim(&member).unwrap();
    let check = |trace: &Trace, answer: &trace_proof::TraceResponse| {
        let commitment = trace_proof::ReplayCommitment {
            slot,
            member,
            auditor,
            trace: trace.clone(),
            salt,
        };
        commitment.check(&claim, answer.clone(), 1e-3, SCHEME)
    };
    assert!(matches!(
        check(&trace_of(member), &first),
        trace_proof::TraceCheck::Proven(_)
    ));
    assert_eq!(
        check(&trace_of(other), &first),
        trace_proof::TraceCheck::OtherCommitment
    );
    let mut forged = first.clone();
    forged.trace.0.pop();
    assert_eq!(check(&trace_of(member), &forged), trace_proof::TraceCheck::Invalid);
    while run.chain.agreed.round <= audits::trace_request_deadline(&run.config.verification, round) {
        let record = run.record_of(Vec::new(), Vec::new(), Vec::new());
        run.advance(&record);
    }
    assert!(answer(&run, auditor, &request).unwrap_err().contains("too late"));
}

/// The verdict of an auditor whose replay gave another trace than the member's.
fn other_trace_verdict(run: &Run, round: Round, member: PeerId, selection: SortitionProof, by: usize) -> SignedVerdict {
    let unproven = run.verdict(Finding::TraceWithheld, round, member, Some(selection), by);
    let proof = run.replay_proof(&unproven, Trace::of([(9.0, 9.0); 8]), [7; 32]);
    let verdict = Verdict {
        replay_proof: Some(proof),
        ..unproven.verdict
    };
    run.sign_verdict(verdict, by)
}

#[test]
fn a_member_that_commits_to_another_trace_is_unpaid_and_its_auditor_is_paid() {
    let (mut run, round, by, member, selection) = after_deadline();
    let same = run.matching_verdict(round, member, selection.clone(), by).verdict;
    let same = run.sign_verdict(
        Verdict {
            finding: Finding::TraceWithheld,
            ..same
        },
        by,
    );
    let refused = run.chain.rules(&run.config, SCHEME).check_verdict(&same).unwrap_err();
    assert!(refused.to_string().contains("but both traces match"), "{refused}");
    let record = Record {
        verdicts: vec![other_trace_verdict(&run, round, member, selection, by)],
        ..run.record()
    };
    run.advance(&record);
    let open = run.chain.audits.disputes()[0].clone();
    assert!(open.accusation().replay && open.finding == Finding::TraceWithheld);
    run.vote_in_dispute(&open, Finding::TraceWithheld);
    let account = |id: PeerId| run.chain.ledger.get(&id).unwrap();
    assert!(account(member).unpaid > 0 && account(member).strikes == 1 && account(member).slashed == 0);
    assert_eq!((account(open.accuser).audits, account(open.accuser).strikes), (1, 0));
}

#[test]
fn an_auditor_whose_trace_the_voters_refute_has_a_strike() {
    let (mut run, round, by, member, selection) = after_deadline();
    let record = Record {
        verdicts: vec![other_trace_verdict(&run, round, member, selection, by)],
        ..run.record()
    };
    run.advance(&record);
    let open = run.chain.audits.disputes()[0].clone();
    run.vote_in_dispute(&open, Finding::Match);
    let account = |id: PeerId| run.chain.ledger.get(&id).unwrap();
    assert_eq!((account(member).unpaid, account(member).strikes), (0, 0));
    assert_eq!((account(open.accuser).audits, account(open.accuser).strikes), (0, 1));
}

#[test]
fn a_member_that_withholds_its_trace_from_all_voters_is_unpaid_and_has_a_strike() {
    for (found, strikes) in [(Finding::TraceWithheld, 1), (Finding::Match, 0)] {
        let mut run = Run::new();
        let record = run.record();
        run.advance(&record);
        let open = run.open_dispute(Finding::TraceWithheld);
        // Voters need no replay to ask for the trace.
        assert!(!open.accusation().replay);
        run.vote_in_dispute(&open, found);
        let account = |id: PeerId| run.chain.ledger.get(&id).unwrap();
        assert_eq!(account(open.member).strikes, strikes);
        assert_eq!(account(open.member).unpaid > 0, strikes > 0);
        assert_eq!((account(open.accuser).audits, account(open.accuser).strikes), (0, 0));
    }
}

#[test]
fn voters_get_a_trace_only_in_a_dispute_about_it_and_after_the_deadline() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let round = run.chain.agreed.round;
    let open = run.open_dispute(Finding::TraceWithheld);
    let (member, voter) = (open.member, run.missing_voters(&open)[0]);
    let (voter, keys) = (run.keys[voter].id(), run.keys[run.index(member)].clone());
    let slot = Slot {
        round,
        ..run.chain.next_slot()
    };
    let mut traces = trace_proof::Traces::default();
    traces.insert(&run.config, slot.branch, round, trace_of(member));
    let commitment = trace_proof::ReplayCommitment {
        slot,
        member,
        auditor: voter,
        trace: Trace::default(),
        salt: [0; 32],
    };
    let request = commitment.request(None);
    let mut answer = |run: &Run, who: PeerId| traces.respond(&run.chain, &run.config, &keys, who, &request);
    assert!(answer(&run, voter).unwrap_err().contains("may still ask"));
    while run.chain.agreed.round <= audits::trace_request_deadline(&run.config.verification, round) {
        let record = run.record_of(Vec::new(), Vec::new(), Vec::new());
        run.advance(&record);
    }
    assert!(answer(&run, PeerId([9; 32])).unwrap_err().contains("no voter"));
    let response = answer(&run, voter).unwrap();
    let judge = |commitment: &trace_proof::ReplayCommitment, response: &trace_proof::TraceResponse| {
        commitment.finding(&open.claim, response, 1e-3, SCHEME)
    };
    assert_eq!(judge(&commitment, &response), Finding::Match);
    // A voter that replayed compares the traces.
    let with = |trace: Trace| trace_proof::ReplayCommitment {
        trace,
        ..commitment.clone()
    };
    assert_eq!(judge(&with(trace_of(member)), &response), Finding::Match);
    assert_eq!(judge(&with(trace_of(voter)), &response), Finding::TraceWithheld);
    let mut forged = response;
    forged.trace.0.pop();
    assert_eq!(judge(&commitment, &forged), Finding::TraceWithheld);
    // Once the dispute is over, nobody gets the trace.
    run.vote_in_dispute(&open, Finding::Match);
    assert!(answer(&run, voter).unwrap_err().contains("no dispute"));
}

#[test]
fn traces_of_a_branch_stay_while_the_peer_is_on_another_one() {
    let run = Run::new();
    let mut traces = trace_proof::Traces::default();
    let (member, other) = (run.keys[0].id(), run.keys[1].id());
    traces.insert(&run.config, 0, Round(46), trace_of(member));
    // The peer is alone on branch 7 for a long time.
    let alone = |round: u64| Trace::of([(round as f32, 1.0)]);
    for round in 47..=400 {
        traces.insert(&run.config, 7, Round(round), alone(round));
    }
    assert_eq!(traces.find(trace_of(member).root()), Some(trace_of(member)));
    // On branch 7, traces of old rounds are dropped. If there are too many branches, the traces stored first are
    // dropped.
    assert_eq!(traces.find(alone(300).root()), None);
    assert!(traces.find(alone(400).root()).is_some());
    traces.insert(&run.config, 0, Round(300), trace_of(other));
    assert_eq!(traces.find(trace_of(member).root()), None);
    for branch in 8..200 {
        traces.insert(&run.config, branch, Round(300), alone(u64::from(branch)));
    }
    assert_eq!(traces.find(alone(400).root()), None);
}

#[test]
fn a_mismatch_verdict_shows_the_first_step_that_differs() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let (round, (by, member, selection)) = (run.chain.agreed.round, run.selected_auditor());
    let bare = run.verdict(Finding::Mismatch, round, member, Some(selection), by);
    // The replay agrees with the member's trace in the first two steps only.
    let mut replay = trace_of(member);
    for step in replay.0.iter_mut().skip(2) {
        *step = Trace::of([(9.0, 9.0)]).0[0];
    }
    let proof = run.replay_proof(&bare, replay, [7; 32]);
    let bound = run.config.verification.trace_bound;
    assert_eq!(proof.first_difference(bound), Some(2));
    let with = |proof| {
        let replayed = Some(proof);
        run.sign_verdict(
            Verdict {
                replay_proof: replayed,
                ..bare.verdict.clone()
            },
            by,
        )
    };
    let forged = ReplayProof {
        member_trace: Trace::of([(1.0, 1.0)]),
        ..proof.clone()
    };
    let refused = run
        .chain
        .rules(&run.config, SCHEME)
        .check_verdict(&with(forged))
        .unwrap_err();
    assert!(refused.to_string().contains("committed to"), "{refused}");
    let record = Record {
        verdicts: vec![with(proof)],
        ..run.record()
    };
    run.advance(&record);
    let open = run.chain.audits.disputes()[0].clone();
    assert_eq!((open.finding, open.member), (Finding::Mismatch, member));
    run.vote_in_dispute(&open, Finding::Mismatch);
    assert_eq!(run.chain.member(&member).unwrap().status, MemberStatus::Banned);
}
