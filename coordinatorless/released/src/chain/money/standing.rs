//! Trust, proofs and breaks (R29).
//!
//! **A member is trusted** until it fails to open its accumulators to an auditor. Its points vest without proofs, because a
//! short run has too few audits to prove everybody. An open run does not trust its strangers in this way.
//!
//! **Other members need proofs.** One or two matches may come from accomplices, so an account needs three, or one by a reliable
//! voter (`open/budget.rs`). A member that has come shortly before the run's end, and is still there, needs only one: it has had no
//! time for more.
//!
//! **Breaks are free.** Auditors ask as soon as a round is decided, so a member misses them only if it goes away between its commit
//! and that record. It cannot always wait: an exchange may take minutes, and Docker gives ten seconds. Nor can it answer on the next
//! day, when no auditor has that round's model. So the chain *excuses* such an audit. A mismatch still convicts.
//!
//! A cheat could go away whenever an auditor asks, so excuses are rationed: an account begins with a few, and earns one with
//! [`MATCHES_PER_EXCUSE`] matching audits. An excuse covers one break. A stranger is not paid for one round of such a break, because
//! keys and their first excuses are cheap. Protocol 17 excuses only members that have signed off, and gives one excuse for as many
//! rounds as an unexcused audit costs.
//!
//! **Limit.** A cheat that is away for each of its audited lies can invent about a ninth of its work. One that takes a new key after
//! its first excuses is paid for the false rounds until an auditor asks. Those are many for a trusted key, and while a crowd arrives.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use super::ledger::{Account, REQUIRED_PROOFS};
use crate::chain::checks::open_audits::Dispute;
use crate::chain::membership::members::{Member, MemberStatus};
use crate::chain::open::budget::Scope;
use crate::chain::state::ChainState;
use crate::chain::validators::Validators;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::types::*;

const FIRST_EXCUSES: u64 = 4;
const FIRST_EXCUSES_OF_STRANGERS: u64 = 1;
/// An honest member needs far fewer excuses. But liars can delay their audits until it is away, and so use one for each break.
const MATCHES_PER_EXCUSE: u32 = 8;
/// A missed audit costs this many times the rounds that one audit stands for, as in [`crate::config::unopened_costs`].
const PENALTY_TIMES: u64 = 4;

/// The part of an account that concerns breaks.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Standing {
    pub id: PeerId,
    /// The number of breaks in which audits were excused.
    pub excused: u64,
    /// Identifies the stay before the last of these breaks: its last round with work, or in protocol 17 its first round.
    pub excused_stay: Option<Round>,
    /// The member's `confirmed_tokens` when the chain last forgot the member.
    pub confirmed_tokens: u64,
}

impl ChainState {
    /// The number of audits that must have proven an account's work for its points to vest.
    pub fn needed_proofs(&self, config: &RunConfig, account: &Account) -> u32 {
        // The escrow stands in for proofs (R55).
        if Validators::exist(self) {
            return 0;
        }
        // If audits are off, or no other member votes, nobody can prove a member's work.
        let has_other_elector = || {
            self.electors()
                .is_some_and(|all| all.weight_of(&account.id) < all.total())
        };
        let has_auditor = self.agreed.weights.iter().any(|(other, _)| *other != account.id) || has_other_elector();
        // Old keys, each with an accomplice's match, must not return for the end. The chain remembers only recent work.
        let is_late = |one: &Member| one.status == MemberStatus::Active && one.work.len() as u64 >= account.rounds;
        let sees_end = || {
            self.last_rules(config).has_reliable_voters()
                && self.is_trained(config)
                && self.member(&account.id).is_some_and(is_late)
        };
        match config.verification.audit_permille > 0 && has_auditor && !self.trusts(config, account) {
            true if sees_end() => 1,
            true => REQUIRED_PROOFS,
            false => 0,
        }
    }

    /// Counts an audit that has matched a member's work.
    pub(in crate::chain) fn count_match(&mut self, config: &RunConfig, signed: &SignedVerdict, scope: Scope) {
        let id = signed.verdict.member;
        if !self.rules(config).excuses_by_matches() {
            return self.ledger.prove(id);
        }
        let round = self.auditable(signed.verdict.slot.round);
        let is_reliable = round.is_some_and(|round| self.selection(config, round).is_reliable(&signed.auditor));
        let least = if is_reliable { REQUIRED_PROOFS } else { 0 };
        let account = self.ledger.open(id);
        account.proofs = least.max(account.proofs.saturating_add(u32::from(scope == Scope::Whole)));
    }

    /// Gives all accounts their first excuses again, if the next round is the first in which matches earn them.
    pub(in crate::chain) fn renew_excuses(&mut self, config: &RunConfig) {
        if self.rules(config).excuses_by_matches() && !self.last_rules(config).excuses_by_matches() {
            let renewed = |one: &Standing| Standing { excused: 0, ..*one };
            let all: Vec<Standing> = self.ledger.shared_standings().iter().map(renewed).collect();
            self.replace_standings(&all, &[]);
        }
    }

    fn trusts(&self, config: &RunConfig, account: &Account) -> bool {
        account.proven_until == Round(0) && self.rules(config).trusts_members() && !self.is_stranger(&account.id)
    }

    /// Ends a dispute without a penalty, if it is only about the silence of a member that has signed off or was barred.
    /// `outcome` is the voters' finding so far. Returns whether the dispute is over.
    pub(in crate::chain) fn excuse(
        &mut self,
        config: &RunConfig,
        open: &Dispute,
        outcome: Option<Finding>,
        notices: &mut Vec<Notice>,
    ) -> bool {
        // Anybody can report a mismatch. It stands in the way only until the voters have found that they get nothing to replay.
        let is_about_silence = match outcome {
            None => !open.required_replay() && open.votes.iter().all(|(_, found)| *found != Finding::Mismatch),
            Some(found) => found == Finding::NotOpened || (found == Finding::TraceWithheld && !open.has_replay_proof),
        };
        let is_away = self.has_left(&open.member) || self.barred().contains(&open.member);
        self.rules(config).trusts_members() && is_about_silence && is_away && self.use_excuse(config, open, notices)
    }

    /// Whether an excuse covers the break in which the member has missed this audit. Uses one up if the break is new, and a
    /// stranger then loses the points of this round. Further accusations take no more.
    pub(in crate::chain) fn use_excuse(
        &mut self,
        config: &RunConfig,
        open: &Dispute,
        notices: &mut Vec<Notice>,
    ) -> bool {
        let (mut standing, member) = (self.standing(open.member), self.member(&open.member));
        let (rounds, matches) = (self.ledger.get(&open.member)).map_or((0, 0), |one| (one.rounds, one.proofs));
        let (stay, excuses) = match self.rules(config).excuses_by_matches() {
            true => (
                Some(member.map_or(open.round, |member| end_of_stay(member, open.round))),
                self.first_excuses(&open.member) + u64::from(matches / MATCHES_PER_EXCUSE),
            ),
            false => (
                member.map(|member| member.joined),
                FIRST_EXCUSES + rounds / config.verification.unopened_costs(),
            ),
        };
        if standing.excused_stay != stay && standing.excused < excuses {
            (standing.excused, standing.excused_stay) = (standing.excused + 1, stay);
            self.replace_standings(&[standing], &[]);
            if self.rules(config).excuses_by_matches() && self.is_stranger(&open.member) {
                notices.push(Notice::Unpaid {
                    member: open.member,
                    points: self.ledger.void(open.member, open.round),
                    round: open.round,
                    finding: Finding::NotOpened,
                });
            }
        }
        standing.excused_stay == stay
    }

    fn first_excuses(&self, id: &PeerId) -> u64 {
        match self.is_stranger(id) {
            true => FIRST_EXCUSES_OF_STRANGERS,
            false => FIRST_EXCUSES,
        }
    }

    /// Penalizes a member that has not opened its accumulators and has no excuse, in points and in weight. Returns the points that it loses.
    pub(in crate::chain) fn penalize_silence(&mut self, config: &RunConfig, open: &Dispute) -> u128 {
        let (id, account) = (open.member, self.ledger.open(open.member).clone());
        if self.trusts(config, &account) {
            self.ledger.open(id).proven_until = open.round;
        }
        let mut times = config.verification.unopened_costs();
        if self.rules(config).excuses_by_matches() {
            // Each audit of a member that is audited more often stands for fewer rounds.
            times = times.min(PENALTY_TIMES * account.rounds.div_ceil(account.proofs.max(1).into()));
            // The account loses its matches, and with them its debt of the excuses that they have earned.
            let mut standing = self.standing(id);
            standing.excused = standing.excused.min(self.first_excuses(&id));
            self.replace_standings(&[standing], &[]);
        }
        self.forfeit_work(&id, open.claim.tokens.saturating_mul(times));
        (self.ledger).fail_by(self.pay(config), id, open.round, open.claim.tokens, times)
    }

    pub(in crate::chain) fn standing(&self, id: PeerId) -> Standing {
        let all = self.ledger.shared_standings();
        let known = all.binary_search_by_key(&id, |one| one.id).map(|at| all[at]);
        known.unwrap_or(Standing {
            id,
            ..Standing::default()
        })
    }

    /// Notes the confirmations of the forgotten members whose accounts are `kept`, and drops the standings of the `void` ones.
    pub(in crate::chain) fn update_standings(&mut self, kept: &[Member], void: &[Member]) {
        let confirmed = kept.iter().filter(|member| member.is_confirmed());
        let noted = confirmed.map(|member| Standing {
            confirmed_tokens: member.confirmed_tokens,
            ..self.standing(member.id)
        });
        self.replace_standings(&noted.collect::<Vec<_>>(), void);
    }

    /// Writes the part once for all changes, because it has an entry for most accounts.
    fn replace_standings(&mut self, new: &[Standing], void: &[Member]) {
        if new.is_empty() && void.is_empty() {
            return;
        }
        let old = self.ledger.shared_standings();
        let mut all: BTreeMap<PeerId, Standing> = old.iter().chain(new).map(|one| (one.id, *one)).collect();
        for member in void {
            all.remove(&member.id);
        }
        self.ledger.set_standings(&all.into_values().collect());
    }
}

/// Returns the last round of the member's unbroken work from `round` on.
fn end_of_stay(member: &Member, round: Round) -> Round {
    let worked = member.work.iter().map(|(at, _)| *at);
    worked.fold(round, |last, at| if at == last.next() { at } else { last })
}
