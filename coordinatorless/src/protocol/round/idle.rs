//! This peer's part in the rounds of an idle run (R31): its empty commit, and the length of these rounds.
//!
//! A round of a pause lasts `collect_secs`. One after training is as short as its purpose allows. Deadlines of audits count in rounds, so an auditor holds its commit
//! back until its audits are done, and the proposer waits for it as for a member that trains. So does a peer that still judges the last model.

use super::contributions::Contributions;
use super::peers::Peers;
use crate::chain::audits::trace_request_deadline;
use crate::chain::ending;
use crate::chain::ending::Phase;
use crate::chain::limits::is_routine;
use crate::protocol::context::Context;
use crate::types::*;

/// The time for a verdict to reach the proposer. An auditor repeats it once a second.
const VERDICT_TIME: Micros = 3 * SECOND / 2;
/// The length of such a round if a member is silent. After some rounds the member is evicted, and loses the pay for work
/// that can still be audited. A restart must not cost that.
const RESTART_TIME: Micros = 60 * SECOND;

/// Returns this peer's empty commit if it is due. `is_auditing`: one of its audits is still in progress.
pub(in crate::protocol) fn commit(ctx: &Context, is_auditing: bool) -> Option<Commit> {
    if (is_auditing && ctx.chain.phase(&ctx.config) == Phase::Auditing) || awaits_judgement(ctx) {
        return None;
    }
    Some(Commit {
        statement_signature: ctx.statement_signature(),
        ..ctx.chain.agreed.empty_commit(ctx.model?)
    })
}

/// Whether this peer's owner still judges the last model, and an amendment could still replace it.
fn awaits_judgement(ctx: &Context) -> bool {
    let can_amend = |settles: Round| settles > ctx.chain.agreed.round.next();
    ctx.judged_model.is_some_and(|root| Some(root) != ctx.model)
        && ctx.chain.statements.settles_in(ctx.view()).is_some_and(can_amend)
}

/// Whether this peer holds its commit back until its `own` verdicts have had time to arrive. A match needs no time in the first
/// round that may contain it, unless that is also the last one.
pub(in crate::protocol) fn awaits_delivery<'a>(
    ctx: &Context,
    mut own: impl Iterator<Item = &'a SignedVerdict>,
) -> bool {
    let (verification, now) = (&ctx.config.verification, ctx.chain.agreed.round);
    let can_wait = |one: &SignedVerdict| {
        let round = one.verdict.slot.round;
        is_routine(one)
            && now == trace_request_deadline(verification, round).next()
            && now.next().0 < round.0.saturating_add(verification.verdict_rounds)
    };
    ctx.now < ctx.round_began + VERDICT_TIME && !own.all(can_wait)
}

/// Returns the time from which the proposer need not wait for more commits. `None`: it waits until the deadline.
pub(in crate::protocol) fn complete_at(ctx: &Context, peers: &Peers, contributions: &Contributions) -> Option<Micros> {
    let present = contributions.available(ctx, ctx.model?);
    let is_present = |id: &PeerId| present.binary_search_by_key(id, |one| one.member).is_ok();
    // Keys cost nothing, so only members with weight or work are awaited.
    let counts = |id: &PeerId| ctx.voters.weight_of(id) > 0 || ctx.chain.members.trusted_tokens(id) > 0;
    let missing = || ctx.chain.active().filter(|id| !is_present(id) && counts(id));
    let is_complete = !present.is_empty() && !missing().any(|id| peers.is_alive(ctx, ctx.now, &id));
    let has_audits = ctx.config.verification.audit_permille > 0 && ctx.topology.len() > 1;
    match ctx.chain.phase(&ctx.config) {
        Phase::Auditing if has_audits => {
            // Reports on sums have no auditor that waits for them.
            let is_prompt = || !ctx.chain.sums.are_open();
            let least = || match missing().next() {
                Some(_) => RESTART_TIME,
                None if is_prompt() => 0,
                None => VERDICT_TIME,
            };
            is_complete.then(|| ctx.round_began + least())
        }
        Phase::Paused => None,
        Phase::Waiting => ctx
            .chain
            .statements
            .ends_wait(ctx.deciders(), &present)
            .then_some(ctx.now),
        _ if is_complete => Some(ctx.now),
        // Liars must not slow these many rounds. So the others get as long again as the quorum has taken.
        _ => contributions
            .quorum_arrived(ctx)
            .map(|at| at + at.saturating_sub(ctx.round_began)),
    }
}

/// Returns the time as of which a voter judges a round's first proposal, which has `arrived`. `None`: the voter waits,
/// because an honest proposer would still wait too.
///
/// Empty commits cost nothing. Without this wait, a liar could propose at once and leave all others out. They would then
/// come last among the proposers, and the liar would decide every round up to the end.
pub(in crate::protocol) fn judged_at(
    ctx: &Context,
    peers: &Peers,
    contributions: &Contributions,
    record: &Record,
    arrived: Micros,
) -> Option<Micros> {
    let weight = record.contributions.iter().map(|one| ctx.voters.weight_of(&one.member));
    let has_quorum = ctx.voters.quorum(weight.sum());
    let is_due = match ctx.chain.phase(&ctx.config) {
        Phase::Paused => false,
        Phase::Waiting => ctx.chain.statements.ends_wait(ctx.deciders(), &record.contributions),
        Phase::Auditing => has_quorum && complete_at(ctx, peers, contributions).is_some_and(|at| at <= ctx.now),
        _ => has_quorum,
    };
    let deadline = ctx.deadline.at();
    match is_due {
        true => Some(arrived),
        false => (ctx.now >= deadline).then_some(arrived.max(deadline)),
    }
}

/// Whether these members may go on without the others. After training they need more than half of the weight: the
/// others may have ended the run, and a minority would then end it a second time, with other points.
pub(in crate::protocol) fn may_regroup(ctx: &Context, alive: &[PeerId]) -> bool {
    // A branch of servers would train nothing, and the members that return would follow it.
    let has_worked =
        |id: &PeerId| *id != ctx.me() && ctx.chain.ledger.get(id).is_some_and(|account| account.tokens > 0);
    // Only the founder can certify a roster.
    if ctx.chain.agreed.is_gathered() || ctx.is_server && !alive.iter().any(has_worked) {
        return false;
    }
    if !ctx.chain.is_trained(&ctx.config) {
        return true;
    }
    let fork = ctx.chain.certified();
    let voters = fork.voters();
    let weight: u64 = alive.iter().map(|id| voters.weight_of(id)).sum();
    weight.saturating_mul(2) > voters.total()
}

/// Whether this peer should stop waiting for the end: it has had too few members for a record for as long as the run
/// waits for absent ones.
pub(in crate::protocol) fn is_stranded(ctx: &Context, peers: &Peers, now: Micros) -> bool {
    let (config, time) = (&ctx.config, &ctx.settings.timing);
    if !ctx.chain.is_trained(config) || ctx.chain.has_ended(config) {
        return false;
    }
    let rounds = ending::waiting_rounds(ctx.chain.view(config)) as f64;
    // A majority regroups within half of this time.
    let regroup = 2.0 * (time.collect_secs + time.fetch_secs + config.membership.regroup_secs);
    let weight = || peers.alive(ctx, now).iter().map(|id| ctx.voters.weight_of(id)).sum();
    now >= ctx.round_began + micros(rounds * time.collect_secs + regroup) && !ctx.voters.quorum(weight())
}
