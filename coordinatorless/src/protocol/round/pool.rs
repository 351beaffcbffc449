//! Everything that waits to enter a record: join and leave requests, verdicts of auditors, evidence of double votes
//! (R18, R22, R25).
//!
//! # Evidence
//! - Two contradicting votes of one voter for one slot (branch, round and view) are evidence. An honest process never
//!   signs two, not even after a restart, because it logs each vote before sending it (R19). A second *commit* proves
//!   nothing, because a peer that restarts in the middle of a round trains it again, with less time left. A second
//!   *proposal* is not used as evidence: the record would have to contain both proposals, and one alone can fill it.
//!   Proposing twice gains nothing without voting twice.
//! - If two processes vote with one key, the key loses its voting weight like any other double voter, unless one of
//!   them has stopped before ([`peers`](super::peers)).
//! - A peer that sees the second vote signs the evidence and sends it once. Others pass it on once, and repeat it each
//!   second until a record has it. One piece for each culprit is kept, so the pool stays small.

use crate::chain::admission;
use crate::chain::audits::Audits;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::chain::audits;
use crate::chain::members::MemberStatus;
use crate::chain::rules::MAX_EVIDENCE;
use crate::chain::statements::signing_address;
use crate::config::NO_PAYOUT_ADDRESS;
use crate::pass::Guest;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::types::*;
use crate::wire::{Body, Signed};

/// The number of kept requests from which on this peer refuses new requests to join. The same limit applies to pieces of evidence.
/// This peer keeps as many verdicts, or four records' worth.
const MAX_WAITING: usize = 256;
/// Maximum number of pieces of evidence that this peer sends again in a second.
const REPEATED_EVIDENCE: usize = 4;
/// Maximum number of own audit verdicts that this peer sends again in a second.
const REPEATED_VERDICTS: usize = 4;

pub(in crate::protocol) struct Pool {
    /// The payout address with which this peer asks to join whenever it is not a member. `None`: it never asks to join.
    join: Option<String>,
    /// This peer's pass for a private run.
    pub guest: Option<Guest>,
    /// Join and leave requests, by the peer that made them.
    requests: BTreeMap<PeerId, Change>,
    verdicts: BTreeMap<audits::Key, SignedVerdict>,
    /// Proofs of double votes, by culprit.
    evidence: BTreeMap<PeerId, Evidence>,
}

/// Whether evidence comes too late to change anything: the culprit is no member any more, or has already lost its
/// weight for these votes.
fn is_settled(ctx: &Context, culprit: &PeerId, evidence: &Evidence) -> bool {
    let member = ctx.chain.member(culprit).filter(|_| ctx.is_member(culprit));
    member.is_none_or(|member| evidence.first.0.slot.round <= member.weightless_until)
}

/// Whether a record could contain this verdict. A match on a discarded branch fails only by its proofs, which are checked once.
fn is_awaited(ctx: &Context, signed: &SignedVerdict) -> bool {
    ctx.is_on_chain(&signed.verdict.slot) && ctx.chain.audits.awaits(ctx.view(), signed)
}

fn is_early(ctx: &Context, signed: &SignedVerdict) -> bool {
    Audits::must_be_withheld(ctx.view(), &signed.verdict)
}

impl Pool {
    pub fn new(join: Option<String>) -> Self {
        Self {
            join,
            guest: None,
            requests: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            evidence: BTreeMap::new(),
        }
    }

    /// Drops everything that the last record contains, or that can no longer enter a record.
    pub fn start_round(&mut self, ctx: &Context) {
        let (chain, scheme) = (&ctx.chain, ctx.scheme);
        self.requests
            .retain(|_, change| chain.rules(&ctx.config, scheme).check_change(change).is_ok());
        self.verdicts.retain(|_, verdict| is_awaited(ctx, verdict));
        self.evidence
            .retain(|_, evidence| chain.rules(&ctx.config, scheme).check_evidence(evidence).is_ok());
    }

    /// Whether this peer wants to be a member, or to remain one.
    pub fn wants_place(&self, ctx: &Context) -> bool {
        let has_left = ctx.leaving || ctx.is_through() || ctx.chain.has_ended(&ctx.config);
        !has_left && !ctx.has_nothing_to_offer() && (self.join.is_some() || ctx.is_member(&ctx.me()))
    }

    /// Returns the address that this peer wants in the ledger; `None` if it never asks to join. A peer without an address keeps
    /// the ledger's, because it may have lost all of its files but its key.
    fn payout_address<'a>(&'a self, ctx: &'a Context) -> Option<&'a str> {
        Some(match self.join.as_deref()? {
            "" => ctx.chain.ledger.get(&ctx.me()).map_or("", |own| own.address.as_str()),
            NO_PAYOUT_ADDRESS => "",
            given => given,
        })
    }

    /// This peer's request to join; `None` if it does not want to be a member.
    pub fn own_request(&self, ctx: &Context) -> Option<Join> {
        if !self.wants_place(ctx) {
            return None;
        }
        let payout_address = self.payout_address(ctx)?.to_owned();
        let slot = Slot {
            round: ctx.chain.agreed.round,
            ..ctx.slot()
        };
        Some(Join {
            slot,
            vrf_key: ctx.vrf.public(),
            signer: signing_address(&ctx.keys),
            payout_address,
            guest: None,
        })
    }

    /// Asks to join the run if this peer wants to be a member but is not, or has another payout address (R18).
    pub fn ask_to_join(&mut self, ctx: &Context, out: &mut Outbox) {
        let Some(payout_address) = self.payout_address(ctx) else {
            return;
        };
        let is_outside = ctx
            .chain
            .member(&ctx.me())
            .is_none_or(|me| me.status == MemberStatus::Inactive);
        let is_known = ctx
            .chain
            .ledger
            .get(&ctx.me())
            .is_some_and(|own| own.address == payout_address);
        if !is_outside && is_known {
            return;
        }
        let Some(join) = self.own_request(ctx) else { return };
        let is_wanted = |guest: &Guest| ctx.chain.guests.wants_pass(ctx.view(), &ctx.me(), &guest.pass);

        if is_outside {
            let guest = self.guest.clone().filter(is_wanted).map(Box::new);
            ctx.sign_and_send(Body::Join(Join { guest, ..join }), out);
        } else if admission::is_renewal(ctx.view(), &join, &ctx.me()) {
            // This peer may be the only proposer.
            let request = ctx.sign_and_send(Body::Join(join), out);
            self.on_request(ctx, request, out);
        }
    }

    /// Keeps a join or leave request for the next record that this peer proposes.
    pub fn on_request(&mut self, ctx: &Context, message: Signed, out: &mut Outbox) {
        let id = message.signer;
        let change = match message.body.clone() {
            Body::Join(join) => Change::Join(Box::new(join), id, message.signature),
            // The member keeps its place until it is evicted, as it would after a crash.
            Body::Leave(_) if ctx.chain.strangers.holds_scarce_place(ctx.view(), &id) => return,
            Body::Leave(leave) => Change::Leave(leave, id, message.signature),
            _ => return,
        };
        // Peers repeat their requests, so this one may already be granted or have expired. That is no fault of its
        // sender, so it is dropped without a report.
        if ctx.rules().check_change(&change).is_err() {
            return;
        }
        let is_new = !self.requests.contains_key(&id);
        // Members that leave or come back need no limit, since anybody else can only ask to join.
        let is_stranger = matches!(change, Change::Join(..)) && !ctx.has_worked(&id);
        if is_new && is_stranger && self.requests.len() >= MAX_WAITING {
            return out.reject(id, "join", "too many requests are waiting");
        }
        // A late request for another address must not keep a member from leaving.
        if matches!(
            (self.requests.get(&id), &change),
            (Some(Change::Leave(..)), Change::Join(..))
        ) {
            return;
        }
        self.requests.insert(id, change);
        if is_new {
            ctx.relay(message, out);
        }
    }

    pub fn forget_requests(&mut self) {
        self.requests.clear();
    }

    /// Whether a request to join waits for a record.
    pub fn has_joiners(&self) -> bool {
        self.requests.values().any(|one| matches!(one, Change::Join(..)))
    }

    /// The members whose requests to leave wait for a record.
    pub fn leavers(&self) -> Vec<PeerId> {
        let leaves = self.requests.values().filter(|one| matches!(one, Change::Leave(..)));
        leaves.filter_map(Change::member).collect()
    }

    /// Keeps a verdict that the chain awaits. Refuses a verdict if its auditor was not selected.
    pub fn on_verdict(&mut self, ctx: &Context, message: Signed, out: &mut Outbox) {
        let Body::Verdict(verdict) = message.body.clone() else {
            return;
        };
        let signed = SignedVerdict {
            auditor: message.signer,
            verdict,
            signature: message.signature,
        };
        let key = audits::key(&signed);
        // A verdict that comes too early is kept: its auditor is leaving, or is a record ahead.
        // The few validators have one verdict for each claim, and a lying one must not use up the room of the others.
        let is_full = || {
            !ctx.chain.has_validators()
                && self.verdicts.len() >= MAX_WAITING.max(4 * ctx.chain.audits.max_verdicts(ctx.view()))
        };
        if self.verdicts.contains_key(&key) || is_full() || !is_awaited(ctx, &signed) {
            return;
        }
        match ctx.rules().check_audit(&signed) {
            Ok(()) => {
                self.verdicts.insert(key, signed);
                ctx.relay(message, out);
            }
            Err(violation) => out.reject(message.signer, "verdict", violation.to_string()),
        }
    }

    /// Signs and sends evidence of a double vote that this peer's agreement engine found.
    pub fn report_equivocation(&mut self, ctx: &Context, evidence: Evidence, out: &mut Outbox) {
        let message = ctx.keys.sign(&Body::Evidence(evidence));
        self.on_evidence(ctx, message, out);
    }

    /// Keeps evidence for the next record and passes it on once.
    pub fn on_evidence(&mut self, ctx: &Context, message: Signed, out: &mut Outbox) {
        let Body::Evidence(evidence) = &message.body else {
            return;
        };
        let culprit = evidence.culprit;
        if self.evidence.contains_key(&culprit) || self.evidence.len() >= MAX_WAITING {
            return;
        }
        match ctx.rules().check_evidence(evidence) {
            Ok(()) => {
                self.evidence.insert(culprit, evidence.clone());
                out.push(Effect::Broadcast(message));
            }
            // The evidence is late: its culprit has left, or has already lost its weight. That is no fault of the
            // sender.
            Err(_) if is_settled(ctx, &culprit, evidence) => {}
            Err(violation) => out.reject(message.signer, "evidence", violation.to_string()),
        }
    }

    /// The matches of other auditors that no record contains yet.
    pub fn others_matches(&self, ctx: &Context) -> impl Iterator<Item = &SignedVerdict> {
        let me = ctx.me();
        let verdicts = self.verdicts.values();
        verdicts.filter(move |one| one.auditor != me && one.verdict.is_audit_match())
    }

    /// Keeps those verdicts from before a restart that a record can still take.
    pub fn recall(&mut self, ctx: &Context, mut verdicts: Vec<SignedVerdict>) {
        verdicts.retain(|one| is_awaited(ctx, one) && ctx.rules().check_audit(one).is_ok());
        self.verdicts
            .extend(verdicts.into_iter().map(|one| (audits::key(&one), one)));
    }

    /// This peer's own verdicts that no record contains yet.
    pub fn own_verdicts(&self, ctx: &Context) -> impl Iterator<Item = &SignedVerdict> {
        let me = ctx.me();
        self.verdicts.values().filter(move |one| one.auditor == me)
    }

    /// Sends those of this peer's own verdicts again that no record contains yet.
    pub fn repeat_verdicts(&self, ctx: &Context, out: &mut Outbox) {
        for signed in self.own_verdicts(ctx).take(REPEATED_VERDICTS) {
            let message = Signed {
                signer: signed.auditor,
                body: signed.verdict.body(),
                signature: signed.signature,
            };
            ctx.remind_proposers(message, out);
        }
    }

    /// Sends evidence again that no record contains yet.
    pub fn repeat_evidence(&self, ctx: &Context, out: &mut Outbox) {
        for evidence in self.evidence.values().take(REPEATED_EVIDENCE) {
            ctx.sign_and_send(Body::Evidence(evidence.clone()), out);
        }
    }

    /// The changes of membership for the next record: the waiting requests, and the eviction of `evicted`.
    ///
    /// Keys cost nothing, so anybody can flood a run with requests to join. These come after all other changes, so that
    /// members can still leave, be evicted and come back. Nobody else can know their order, so nobody can choose keys
    /// that come first.
    pub fn changes(&self, ctx: &Context, evicted: Vec<PeerId>) -> Vec<Change> {
        // A request for another address protects nobody from eviction.
        let (leavers, requested) = (self.leavers(), self.requests.values());
        let evicted: Vec<PeerId> = evicted.into_iter().filter(|id| !leavers.contains(id)).collect();
        let requested = requested
            .filter(|one| !one.member().is_some_and(|id| evicted.contains(&id)))
            .cloned();
        let mut changes: Vec<Change> = requested.chain(evicted.iter().copied().map(Change::Evict)).collect();
        ctx.chain.guests.keep_seated(ctx.view(), &mut changes);
        let most = ctx.view().max_changes();
        if changes.len() > most {
            let (secret, record) = (ctx.keys.secret(), ctx.chain.agreed.record.0);
            changes.sort_by_cached_key(|change| match change {
                Change::Evict(_) => (0, Hash([0; 32])),
                Change::Leave(..) => (1, Hash([0; 32])),
                Change::Join(_, id, _) if ctx.has_worked(id) && !ctx.is_member(id) => (2, Hash([0; 32])),
                other => (
                    3,
                    Hash::of(&[secret, record, other.member().unwrap_or_default().0].concat()),
                ),
            });
            changes.truncate(most);
        }
        changes.sort_by_key(Change::subject);
        changes
    }

    /// Selects verdicts for the next record. Accusations and votes in disputes come first, because matches from
    /// ordinary audits can wait.
    pub fn verdicts(&self, ctx: &Context) -> Vec<SignedVerdict> {
        let mut verdicts: Vec<&SignedVerdict> = self.verdicts.values().filter(|one| !is_early(ctx, one)).collect();
        // The sort is stable: within each kind, verdicts stay sorted by key.
        Audits::sort_by_urgency(ctx.view(), &mut verdicts);
        let mut verdicts = ctx.chain.audits.fitting(ctx.view(), verdicts);
        verdicts.sort_by_key(|signed| audits::key(signed));
        verdicts.into_iter().cloned().collect()
    }

    /// Selects evidence for the next record: that against the culprits with the most weight, sorted by culprit.
    pub fn evidence(&self, ctx: &Context) -> Vec<Evidence> {
        let mut evidence: Vec<(&PeerId, &Evidence)> = self.evidence.iter().collect();
        evidence.sort_by_key(|(culprit, _)| Reverse(ctx.voters.weight_of(culprit)));
        evidence.truncate(MAX_EVIDENCE);
        evidence.sort_by_key(|(culprit, _)| **culprit);
        evidence.into_iter().map(|(_, evidence)| evidence.clone()).collect()
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.requests.len() + self.verdicts.len() + self.evidence.len()
    }
}
