//! The rules of a run with validators, record by record.

mod audits;
mod crowd;

use super::*;
use crate::chain::amendments::{Amendment, Ballot, Enactment};
use crate::config::steering::keys;

/// The founders of [`validated`].
const FOUNDERS: usize = 8;

/// A run of eight founders, of which the first `count` are validators.
fn validated(count: usize) -> Run {
    let mut run = Run::new();
    run.keys = (1..=FOUNDERS as u8).map(|n| Keys::new([n; 32], SCHEME)).collect();
    run.keys.sort_by_key(Keys::id);
    run.config.genesis = run.keys.iter().map(founder).collect();
    let validators = ids(&run, &Vec::from_iter(0..count));
    run.config.training = toml::toml! { steering = { open = true,  validators = validators } };
    run.config.membership.on_quorum_loss = QuorumLoss::Halt;
    (
        run.config.rewards.vesting_rounds,
        run.config.verification.audit_permille,
    ) = (100, 100);
    run.config.validate().unwrap();
    run.chain = ChainState::genesis(&run.config);
    run
}

fn ids(run: &Run, members: &[usize]) -> Vec<String> {
    members.iter().map(|at| run.keys[*at].id().to_string()).collect()
}

fn listed(run: &Run) -> Vec<usize> {
    run.chain.validators().unwrap().ids().map(|id| run.index(id)).collect()
}

/// A record in which the members from `first` on do their whole quotas.
fn record_from(run: &Run, first: usize, mut changes: Vec<Change>, mut verdicts: Vec<SignedVerdict>) -> Record {
    let assignment = run.chain.assignment(&run.config);
    let quotas = (first..FOUNDERS).map(|at| (at, assignment.quota(&run.keys[at].id())));
    let work = quotas
        .filter(|(_, quota)| *quota > 0)
        .map(|(at, quota)| run.sign(at, run.commit(at, quota)));
    changes.sort_by_key(Change::subject);
    verdicts.sort_by_key(crate::chain::audits::key);
    run.record_of(work.collect(), changes, verdicts)
}

fn play(run: &mut Run, rounds: u64) {
    for _ in 0..rounds {
        run.advance(&record_from(run, 0, Vec::new(), Vec::new()));
    }
}

fn amendment(run: &Run, key: &str, members: &[usize]) -> Amendment {
    run.data_amendment(&[(key.to_owned(), toml::Value::from(ids(run, members)).to_string())])
}

fn enactment(run: &Run, amendment: &Amendment, voters: &[usize]) -> Change {
    let sign = |at: &usize| Ballot::new(amendment.id(), true).sign(amendment.run, &run.keys[*at]);
    let ballots = voters.iter().map(sign).map(|one| (one.signer, one.signature)).collect();
    let amendment = amendment.clone();
    Change::Enactment(Box::new(Enactment { amendment, ballots }))
}

/// Lets all present and future validators vote for this list. The record has the `other` changes too.
fn appoint(run: &mut Run, list: &[usize], mut other: Vec<Change>) {
    let voters = BTreeSet::from_iter(listed(run).into_iter().chain(list.iter().copied()));
    other.push(enactment(
        run,
        &amendment(run, keys::VALIDATORS, list),
        &Vec::from_iter(voters),
    ));
    run.advance(&record_from(run, 0, other, Vec::new()));
}

#[test]
fn validators_have_one_vote_each_whoever_works_and_all_of_them_propose() {
    let (mut run, mut proposers) = (validated(4), BTreeSet::new());
    for _ in 0..40 {
        run.advance(&record_from(&run, 3, Vec::new(), Vec::new()));
        proposers.insert(run.index(run.chain.voters().proposer(run.chain.agreed.round.next(), 0)));
    }
    assert_eq!(listed(&run), [0, 1, 2, 3]);
    assert_eq!(run.chain.voters().total(), 4);
    assert_eq!(Vec::from_iter(proposers), [0, 1, 2, 3]);
    assert_eq!(ChainState::from_bytes(&run.chain.to_bytes()).unwrap(), run.chain);

    for change in [Change::Evict(run.keys[0].id()), run.request(&run.keys[0])] {
        let refusal = run.chain.rules(&run.config, SCHEME).check_change(&change).unwrap_err();
        assert!(refusal.to_string().contains("validator"), "{refusal}");
    }
}

#[test]
fn the_present_validators_can_invite() {
    let inviters = |run: &Run| {
        let list = run.chain.guests.passes(run.chain.view(&run.config)).unwrap();
        Vec::from_iter(list.inviters().map(|id| run.index(id)))
    };
    let mut run = validated(2);
    assert_eq!(inviters(&run), [0, 1]);
    appoint(&mut run, &[1, 2, 3], Vec::new());
    assert_eq!(inviters(&run), [1, 2, 3]);
}

#[test]
fn a_new_list_needs_a_quorum_of_the_old_one_and_each_new_validator() {
    let mut run = validated(4);
    play(&mut run, 1);
    let change = amendment(&run, keys::VALIDATORS, &[1, 2, 3, 4, 5]);
    let passes = |voters: &[usize]| {
        run.apply(&record_from(
            &run,
            0,
            vec![enactment(&run, &change, voters)],
            Vec::new(),
        ))
        .is_ok()
    };
    assert!(passes(&[1, 2, 3, 4, 5]), "the replaced one has no veto");
    assert!(!passes(&[0, 1, 2, 3, 4]));
    assert!(!passes(&[2, 3, 4, 5]));
    assert!(!run.chain.view(&run.config).may_propose(&run.keys[4].id()));
}

#[test]
fn a_list_that_could_not_decide_is_refused_with_the_reason() {
    let run = validated(4);
    let unknown = format!("[\"{}\"]", PeerId([7; 32]));
    for (amendment, words) in [
        (amendment(&run, keys::VALIDATORS, &[]), "at least one"),
        (amendment(&run, keys::VALIDATORS, &[0, 1, 1]), "different ids"),
        (run.data_amendment(&[(keys::VALIDATORS.into(), unknown)]), "no member"),
        (amendment(&run, keys::BARRED, &[1]), "no validator"),
        (amendment(&run, "training.steering.stewards", &[1]), "not independent"),
    ] {
        let refusal = run.chain.check_amendment(&run.config, &amendment).unwrap_err();
        assert!(refusal.contains(words), "{refusal}");
    }

    let other = Run::new();
    let refusal = other
        .chain
        .check_amendment(&other.config, &amendment(&other, keys::VALIDATORS, &[0]));
    assert!(refusal.unwrap_err().contains("successor"));
}

#[test]
fn a_new_validator_that_leaves_with_the_same_record_stays() {
    let mut run = validated(1);
    let (leave, account) = (
        run.request(&run.keys[1]),
        run.chain.ledger.get(&run.keys[1].id()).cloned(),
    );
    let change = enactment(&run, &amendment(&run, keys::VALIDATORS, &[1]), &[0, 1]);
    run.advance(&record_from(&run, 2, vec![leave, change], Vec::new()));
    assert_eq!(run.chain.ledger.get(&run.keys[1].id()).cloned(), account);
    play(&mut run, 2);
    assert!(listed(&run) == [1] && run.chain.is_active(&run.keys[1].id()));
}

#[test]
fn every_new_list_becomes_the_signers_within_two_rounds() {
    let mut run = validated(1);
    play(&mut run, 1);
    for list in [
        &[0, 1, 2, 3][..],
        &[0, 1, 2, 3, 4, 5],
        &[0, 1, 2, 3, 4, 5, 6],
        &[1, 2, 3, 4, 5, 6, 7],
    ] {
        appoint(&mut run, list, Vec::new());
        play(&mut run, 2);
        let signers = run.chain.statements.voters().iter();
        assert_eq!(Vec::from_iter(signers.map(|signer| run.index(signer.member))), list);
    }
}

#[test]
fn a_record_has_room_for_each_validators_report_on_each_claim() {
    let mut run = validated(4);
    let room = |run: &Run| run.chain.audits.max_verdicts(run.chain.view(&run.config));
    let without_claims = room(&run);
    play(&mut run, 8);
    let claims = run.chain.audits.rounds().last().unwrap().work.len();
    assert!(claims > 0 && room(&run) >= without_claims + 4 * claims, "{claims}");
}
