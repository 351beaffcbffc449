//! The state from which protocol 21 goes on, in the layout of that protocol's `ChainState`.
//!
//! A tuple has the layout of a struct with the same fields, so each tuple here stands for the owner that its comment names.

use std::sync::Arc;

use rkyv::{Archive, Deserialize, Serialize};

use super::annex::Part;
use super::membership::members::Member;
use super::membership::stall::Stall;
use super::money::ledger::Ledger;
use super::money::statements::OpenStatement;
use super::state::{ChainState, Contested};
use super::validators::escrow::AuditPlan;
use crate::types::{Join, PeerId};
use crate::wire::Canonical;

#[derive(Archive, Serialize, Deserialize)]
enum Authority {
    Friends(Option<Contested>, Option<Stall>, Vec<(PeerId, u64)>),
    Validators(Vec<PeerId>, Vec<AuditPlan>),
}

impl ChainState {
    /// Returns the bytes of the state without its ledger, and those of the ledger.
    ///
    /// The members, the voters, all points and the statements stay. A run with validators keeps its strangers and its open audits too,
    /// since its rules stay. In all other runs the audits end, as at a regroup.
    pub(crate) fn export(&self) -> [Vec<u8>; 2] {
        let state = self.without_retired_parts();
        let (agreed, parts) = (&state.agreed, &state.ledger);

        let position = (
            agreed.run,
            agreed.branch,
            agreed.round,
            agreed.record,
            agreed.seed,
            agreed.round,
        );
        let charter = Arc::new(parts.charter().unwrap_or_default());
        let batches = (agreed.next_batch, agreed.retry_queue.clone(), agreed.tokens);

        let standings = parts.standings().unwrap_or_default();
        let confirmed = standings.iter().filter(|one| one.confirmed_tokens > 0);
        let members = (
            Vec::from_iter(agreed.members.iter().map(member)),
            agreed.has_probation,
            parts.trusted(),
            Vec::from_iter(confirmed.map(|one| (one.id, one.confirmed_tokens))),
        );
        let guests = parts.guests().unwrap_or_default();

        let (schedule, efforts) = (
            parts.schedule().unwrap_or_default(),
            parts.efforts().unwrap_or_default(),
        );
        let strangers = (
            schedule,
            efforts.tested_in,
            efforts.tested,
            parts.waivers().unwrap_or_default(),
            Vec::<(PeerId, Join)>::new(),
        );

        let votes = (
            agreed.weights.clone(),
            agreed.failed_proposers.clone(),
            agreed.proposers.clone(),
        );
        let authority = match parts.validators() {
            Some(list) => Authority::Validators(list, parts.audit_plans().unwrap_or_default()),
            None => Authority::Friends(
                agreed.contested.clone(),
                parts.stall().filter(|_| !state.stalled_voters().is_empty()),
                parts.frozen_weights().unwrap_or_default(),
            ),
        };

        let excused = standings.iter().filter(|one| one.excused_stay.is_some());
        let excuses = Vec::from_iter(excused.map(|one| (one.id, (one.excused, one.excused_stay))));
        let audits = (agreed.auditable_rounds.clone(), agreed.disputes.clone(), excuses);
        let sums = state.sum_audits();
        let sums = (sums.rounds, sums.disputes, parts.countersigners().unwrap_or_default());

        let old = &agreed.statements;
        let open = old.open.clone().map(|open| statement(open, old.voters.len()));
        let statements = (old.voters.clone(), old.accepted, open, parts.settled());

        let speed_tests = agreed.speed_tests.clone();
        let exported = (
            position,
            charter,
            batches,
            members,
            guests,
            strangers,
            votes,
            authority,
            audits,
            sums,
            speed_tests,
            statements,
        );
        let ledger = Ledger {
            issued: parts.issued,
            accounts: parts.members().cloned().collect(),
        };
        [exported.to_canonical(), ledger.to_canonical()]
    }

    /// Drops the strangers and the open audits of a run without validators.
    fn without_retired_parts(&self) -> Self {
        let mut state = self.clone();
        if !state.ledger.has_validators() {
            let of_strangers = [Part::Trusted, Part::Efforts, Part::Schedule, Part::Waivers];
            for part in of_strangers
                .into_iter()
                .chain([Part::Summers, Part::SumDisputes, Part::Countersigners])
            {
                state.ledger.discard(&part.id());
            }
            state.agreed.auditable_rounds.clear();
            state.agreed.disputes.clear();
            state.agreed.speed_tests.clear();
        }
        state
    }
}

/// Adds whether the member has signed off.
fn member(old: &Member) -> (Member, bool) {
    let missed_rounds = if old.has_left() { 0 } else { old.missed_rounds };
    (
        Member {
            missed_rounds,
            ..old.clone()
        },
        old.has_left(),
    )
}

/// Adds whether the statement, which so many `voters` sign, is a hand-over.
fn statement(mut open: OpenStatement, voters: usize) -> (OpenStatement, bool) {
    let is_hand_over = open.signed.len() > voters;
    open.signed.truncate(voters);
    (open, is_hand_over)
}
