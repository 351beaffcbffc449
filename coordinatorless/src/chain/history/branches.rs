//! Checks of decided records from other peers, and of the signed statements with which members begin a branch: a
//! separate continuation of the run after the quorum was lost (regroup, R20). The members that continue are called
//! survivors.

use super::migration;
use crate::agreement::Agreement;
use crate::chain::state::ChainState;
use crate::config::{QuorumLoss, RunConfig};
use crate::notice::Notice;
use crate::types::*;
use crate::wire::{Body, Scheme};

/// Checks a decided record completely and returns the state after it. Checks the certificate, every rule and, if the
/// record begins a branch, the members' statements. Joiners, restarted peers and `murmur ledger verify` call this for
/// each record.
pub fn verify_next(
    state: &ChainState,
    config: &RunConfig,
    decided: &CertifiedRecord,
    scheme: Scheme,
) -> Result<(ChainState, Vec<Notice>), String> {
    let start = branch_base(state, config, decided, scheme)?;
    check_certificate(&start, decided, scheme)?;
    start
        .apply(config, &decided.record, scheme)
        .map_err(|violation| violation.to_string())
}

/// Returns the share of the voting weight that a branch's members had at the fork, in thousandths; 0 if the statements
/// that begin the branch are not valid. `None` if `decided` is not the first record of a branch that began with a
/// regroup.
pub fn fork_share(state: &ChainState, config: &RunConfig, decided: &CertifiedRecord, scheme: Scheme) -> Option<u64> {
    let begins = !decided.regroup.is_empty();
    begins.then(|| branch_start(state, config, decided, scheme).map_or(0, |(_, share)| share))
}

/// Returns the state that a record is applied to. That is `state`, unless the record begins a branch: then it is the
/// state in which only the members that continue on the branch are active. A first record with a roster is applied to the
/// state with the gathered members (R40).
pub fn branch_base(
    state: &ChainState,
    config: &RunConfig,
    decided: &CertifiedRecord,
    scheme: Scheme,
) -> Result<ChainState, String> {
    branch_start(state, config, decided, scheme).map(|(start, _)| start)
}

/// Checks that the voters of `state` decided this record as the next one.
pub fn check_certificate(state: &ChainState, decided: &CertifiedRecord, scheme: Scheme) -> Result<(), String> {
    let (certificate, next) = (&decided.certificate, state.next_slot());
    let slot = Slot {
        view: certificate.slot.view,
        ..next
    };
    if certificate.slot != slot || decided.record.slot != next || certificate.record != decided.record.hash() {
        return Err("certificate for another record, round or branch".into());
    }
    Agreement::certificate_valid(&state.voters(), certificate, scheme).map_err(|error| error.to_string())
}

/// Whether two regroup statements name the same fork, attempt and survivors. The polkas (prevotes of more than 2/3 of
/// the weight for one record) that they name may differ.
pub fn is_same_statement(one: &Regroup, other: &Regroup) -> bool {
    (one.slot, one.attempt, one.tip, &one.survivors) == (other.slot, other.attempt, other.tip, &other.survivors)
}

/// Returns the number of the branch that a regroup statement begins: a hash of the fork, the attempt and the survivors.
/// It is never 0, the number of the run's first branch.
pub fn branch_number(statement: &Regroup) -> Branch {
    let mut bytes = statement.tip.0.to_vec();
    bytes.extend(statement.slot.branch.to_le_bytes());
    bytes.extend(statement.attempt.to_le_bytes());
    bytes.extend(statement.survivors.iter().flat_map(|id| id.0));
    let hash = blake3::derive_key("murmur/v1/branch", &bytes);
    u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1)
}

/// Checks the regroup statements that begin a branch at `fork`. Returns the state that the branch starts from, and the
/// share of the voting weight that its members had at the fork, in thousandths.
pub fn check_proof(
    fork: &ChainState,
    config: &RunConfig,
    proof: &[(PeerId, Regroup, Signature)],
    scheme: Scheme,
) -> Result<(ChainState, u64), &'static str> {
    if config.membership.on_quorum_loss == QuorumLoss::Halt {
        return Err("this run waits for its quorum: no branch begins in it");
    }
    let Some((_, first, _)) = proof.first() else {
        return Err("no statements");
    };
    if first.slot != fork.next_slot() || first.tip != fork.agreed.record {
        return Err("statements for another fork");
    }
    if !first.survivors.iter().eq(proof.iter().map(|(id, _, _)| id)) || !first.survivors.windows(2).all(|p| p[0] < p[1])
    {
        return Err("not one statement of each survivor");
    }
    for (id, statement, signature) in proof {
        let may_continue = fork.is_active(id) || (proof.len() == 1 && fork.members.is_former(id));
        if !may_continue
            || !is_same_statement(statement, first)
            || !Body::Regroup(statement.clone()).is_signed_by(*id, *signature, scheme)
        {
            return Err("a statement is not a member's, differs, or is not signed");
        }
    }
    let voters = fork.voters();
    let weight: u64 = first.survivors.iter().map(|id| voters.weight_of(id)).sum();
    // The share of the smallest voter must not round to that of a peer without weight.
    let share = (u128::from(weight) * 1000 / u128::from(voters.total().max(1))).max(weight.min(1).into());
    let mut start = fork.regrouped(config, branch_number(first), &first.survivors);
    migration::allow_released_start(&mut start, config, proof);
    Ok((start, u64::try_from(share).unwrap_or(0)))
}

/// [`branch_start`] returns this number instead of a share if more than 2/3 of the weight at the fork certified the
/// branch's first record, without a regroup. It is above the largest share, 1000, so such a branch wins against every
/// regroup.
pub const CERTIFIED: u64 = 1001;

/// Returns the state that a branch starts from, and the share of the voting weight that its members had at the fork, in
/// thousandths; [`CERTIFIED`] if it began without a regroup. `decided` is the branch's first record after `fork`.
pub fn branch_start(
    fork: &ChainState,
    config: &RunConfig,
    decided: &CertifiedRecord,
    scheme: Scheme,
) -> Result<(ChainState, u64), String> {
    let start = start_in_this_protocol(fork, config, decided, scheme);
    let migrates = |(start, _): &(ChainState, u64)| start.ledger.root() == decided.record.ledger_root;
    let changes_state = !decided.regroup.is_empty() || fork.agreed.round == Round(0);
    match &fork.released {
        Some(released) if changes_state && !start.as_ref().is_ok_and(migrates) => {
            released.branch_start(fork, config, decided)
        }
        _ => start,
    }
}

fn start_in_this_protocol(
    fork: &ChainState,
    config: &RunConfig,
    decided: &CertifiedRecord,
    scheme: Scheme,
) -> Result<(ChainState, u64), String> {
    if fork.view(config).gatherer().is_some() {
        // This peer may have got another roster than the record has, or none.
        let start = match decided.record.roster() {
            _ if !decided.regroup.is_empty() => return Err("a run with one founder cannot regroup in round 1".into()),
            Some(roster) => roster.start(fork.agreed.run, config, scheme),
            None => Ok(ChainState::genesis_of(fork.agreed.run, config)),
        };
        return Ok((start.map_err(|violation| violation.to_string())?, CERTIFIED));
    }
    if decided.regroup.is_empty() {
        return Ok((fork.clone(), CERTIFIED));
    }
    check_proof(fork, config, &decided.regroup, scheme).map_err(str::to_owned)
}
