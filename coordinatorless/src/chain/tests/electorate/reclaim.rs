//! Reclaims, and the electors' part in the choice of branch (R48).

use super::*;
use crate::chain::branches::check_proof;
use crate::chain::forks::Standing;
use crate::wire::Signed;

type Statement = (PeerId, Regroup, Signature);

fn statement(signed: Signed) -> Statement {
    let Body::Regroup(statement) = signed.body else {
        unreachable!()
    };
    (signed.signer, statement, signed.signature)
}

pub(super) fn mandates(swarm: &Swarm, signers: &[usize], leader: usize) -> Vec<Statement> {
    let sign = |at: &usize| {
        swarm
            .chain
            .sign_mandate(&swarm.config, &swarm.keys[*at], Some(swarm.id(leader)))
    };
    let mut all: Vec<_> = signers.iter().map(|at| statement(sign(at).unwrap())).collect();
    all.sort_by_key(|one| one.0);
    all
}

/// Returns the proof with which member 0 leads a reclaim.
fn proof(swarm: &Swarm, mandates: &[Statement]) -> Vec<Statement> {
    let own = swarm.keys[0].sign(&Body::Regroup(swarm.chain.leader_statement(swarm.id(0))));
    [&[statement(own)], mandates].concat()
}

pub(super) fn reclaim(swarm: &Swarm, mandates: &[Statement]) -> Option<ChainState> {
    let checked = check_proof(&swarm.chain, &swarm.config, &proof(swarm, mandates), Scheme::KeyedHash);
    checked.ok().map(|(start, _)| start)
}

fn night() -> Swarm {
    let mut swarm = friends(&[]);
    swarm.keep(&[3], Exit::SignOff);
    swarm.play(20);
    swarm
}

/// Plays some rounds, and returns their records without votes.
fn records(swarm: &mut Swarm, rounds: usize) -> Vec<CertifiedRecord> {
    let play = |_| {
        swarm.play(1);
        let record = Record::clone(swarm.last_record.as_ref().unwrap());
        CertifiedRecord {
            certificate: Certificate {
                slot: record.slot,
                record: record.hash(),
                votes: Vec::new(),
            },
            record,
            regroup: Vec::new(),
        }
    };
    (0..rounds).map(play).collect()
}

#[test]
fn only_signed_mandates_of_a_majority_give_the_votes_to_their_leader() {
    let swarm = night();
    assert!(swarm.chain.member(&swarm.id(0)).is_none());
    let mut all = mandates(&swarm, &[0, 1, 2], 0);
    let start = reclaim(&swarm, &all).unwrap();
    assert!(start.voters().iter().map(|(id, _)| id).eq([swarm.id(0)]));
    assert_eq!(start.electors().unwrap().len(), 4);

    assert!(reclaim(&swarm, &mandates(&swarm, &[0, 1], 0)).is_none());
    assert!(reclaim(&swarm, &mandates(&swarm, &[0, 1, 1], 0)).is_none());
    assert!(reclaim(&swarm, &mandates(&swarm, &[0, 1, 2], 1)).is_none());
    all[1].2 = all[0].2;
    assert!(reclaim(&swarm, &all).is_none());
}

#[test]
fn a_mandate_allows_neither_a_fork_before_its_signers_work_nor_one_after_its_return() {
    let before = night();
    let mut after = before.clone();
    after.keep(&[1, 3], Exit::SignOff);
    after.play(3);
    assert!(reclaim(&after, &mandates(&after, &[0, 1, 2], 0)).is_some());
    assert!(reclaim(&after, &mandates(&before, &[0, 1, 2], 0)).is_none());
    assert!(reclaim(&before, &mandates(&after, &[0, 1, 2], 0)).is_none());
}

#[test]
fn a_second_history_of_the_night_outranks_neither_a_reclaim_nor_the_electors_return() {
    let fork = night();
    let standing =
        |records: &[CertifiedRecord]| Standing::of(&fork.chain, &fork.config, records, Scheme::KeyedHash).unwrap();
    let second = standing(&records(&mut fork.clone(), 20));
    assert!(second.is_final);

    let mut swarm = fork.clone();
    let mut history = records(&mut swarm, 1);
    let all = mandates(&swarm, &[0, 1, 2], 0);
    let statements = proof(&swarm, &all);
    swarm.chain = reclaim(&swarm, &all).unwrap();
    swarm.present = vec![0];
    history.extend(records(&mut swarm, 1));
    history[1].regroup = statements;
    let reclaimed = standing(&history);
    assert!(reclaimed > second);

    let mut swarm = fork.clone();
    swarm.present = vec![0, 1, 2];
    assert!(standing(&records(&mut swarm, 4)) > reclaimed);
}

#[test]
fn a_reclaim_restarts_all_absences_and_can_be_replaced_if_its_leader_fails() {
    let fork = night();
    let mut swarm = fork.clone();
    swarm.chain = reclaim(&fork, &mandates(&fork, &[0, 1, 2], 0)).unwrap();
    swarm.present = vec![0];
    swarm.play(1);
    assert!(fork.chain.lapse_before(fork.chain.agreed.round).is_some());
    assert!(swarm.chain.lapse_before(fork.chain.agreed.round).is_none());
    let second = reclaim(&fork, &mandates(&swarm, &[0, 1, 2], 0)).unwrap();
    assert_eq!(second.reclaims(), 2);
}
