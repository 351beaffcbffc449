//! The host of the agreement engine. [`Host`] carries out the effects that the engine asks for, most of them as
//! [`Output`]s for the caller.
//!
//! The engine (malachite) leaves some duties to its host: to order the outputs, to find records by their hashes, and to
//! keep messages that are sent again. [`VoteTally`] and [`Equivocations`] keep votes that the engine drops, but that
//! are needed here.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::sync::Arc;

use arc_malachitebft_core_consensus as core;
use arc_malachitebft_core_types as bft;
use core::{Effect, Input, LivenessMsg, ProposedValue, Resumable, Resume, SignedConsensusMsg};

use super::context::{Ballot, Height, Motion, Murmur, Value, as_valid, kind_of, polka_certificate, to_entry, view_of};
use crate::types::*;
use crate::voters::Voters;
use crate::wire::{Body, Keys, Signed};

/// A timeout of the agreement engine. The engine names only kind and view. Round and branch (a separate continuation of
/// the run after a split) are added here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AgreementTimer {
    pub branch: Branch,
    pub round: Round,
    /// The kind of timeout, as a number. `kind_of` in `context.rs` lists the numbers.
    pub kind: u8,
    pub view: View,
}

impl AgreementTimer {
    /// The timeout [`Timeouts::propose_first`] of a round.
    pub(crate) fn first_proposal(branch: Branch, round: Round) -> Self {
        Self {
            branch,
            round,
            kind: kind_of(bft::TimeoutKind::Propose),
            view: 0,
        }
    }

    /// Whether this is the timeout [`Timeouts::propose_first`].
    pub(crate) fn awaits_first_proposal(&self) -> bool {
        self.view == 0 && self.kind == kind_of(bft::TimeoutKind::Propose)
    }
}

/// An instruction to the caller, which must carry out all instructions in the order given.
#[derive(Clone, Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "outputs are few and moved once; a box for each vote costs more"
)]
pub enum Output {
    /// This peer is the view's proposer. Answer with [`Agreement::propose`](super::Agreement::propose) before the
    /// view's timeout.
    GetRecord {
        round: Round,
        view: View,
    },
    /// A proposal to check. Fetch the contributions that its record names, check the rules, then call
    /// [`Agreement::valid`](super::Agreement::valid) with the record's hash.
    Check {
        view: View,
        /// The proposer of this view. Another proposer may have proposed the record in an earlier view.
        proposer: PeerId,
        record: Arc<Record>,
        /// The earlier view in which more than 2/3 of the voting weight prevoted the record, according to the proposer.
        polka_view: Option<View>,
    },
    /// Append this entry to the write-ahead log and sync it before carrying out any later output.
    Persist(Vec<u8>),
    /// Send this message to all members.
    Publish(Signed),
    /// Call [`Agreement::timeout`](super::Agreement::timeout) at this time. If the timer is already set, the new time
    /// replaces the old one.
    SetTimer(AgreementTimer, Micros),
    CancelTimer(AgreementTimer),
    /// The round is decided. No more outputs follow for this round.
    Decided {
        record: Arc<Record>,
        certificate: Certificate,
    },
    /// A voter signed two different messages for one slot, or this peer's own log contradicts itself.
    Equivocation {
        peer: PeerId,
        /// A description of the fault.
        what: &'static str,
        /// The proof, if both messages were votes.
        evidence: Option<Box<Evidence>>,
    },
}

/// Upper limit of every timeout except [`Timeouts::propose_first`], however many views have failed.
const MAX_TIMEOUT: Micros = 60_000_000;

/// Timeouts for the steps of a view (an attempt to agree on a round's record).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// Timeout for the proposal of view 0. It is longer, because members first collect and fetch contributions.
    pub propose_first: Micros,
    /// Timeout for proposals of later views, and for the votes of all views.
    pub view: Micros,
    /// Added to `view` for each view of the round that has failed before.
    pub view_delta: Micros,
}

impl Timeouts {
    fn duration(&self, kind: bft::TimeoutKind, view: View) -> Micros {
        match kind {
            bft::TimeoutKind::Propose if view == 0 => self.propose_first,
            _ => self
                .view
                .saturating_add(self.view_delta.saturating_mul(u64::from(view)))
                .min(MAX_TIMEOUT),
        }
    }
}

/// The kinds of message that an agreement consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Proposal,
    Prevote,
    Precommit,
}

impl Part {
    /// The kind of a message, or `None` if it is no proposal or vote.
    pub(super) fn of(body: &Body) -> Option<Self> {
        match body {
            Body::Proposal(_) => Some(Self::Proposal),
            Body::Vote(Vote {
                kind: VoteKind::Prevote,
                ..
            }) => Some(Self::Prevote),
            Body::Vote(Vote {
                kind: VoteKind::Precommit,
                ..
            }) => Some(Self::Precommit),
            _ => None,
        }
    }
}

/// An error: this peer has already signed a different message for this slot.
#[derive(Debug)]
pub(super) struct DoubleSign {
    #[allow(dead_code, reason = "read by the engine's log line through Debug")]
    slot: Slot,
}

/// The engine's host: the state of an agreement that the engine itself does not keep.
pub(super) struct Host {
    pub(super) keys: Keys,
    timeouts: Timeouts,
    pub(super) height: Height,
    pub(super) voters: Arc<Voters>,
    /// The caller's time, set before each step.
    pub(super) now: Micros,
    /// The records proposed in this round, by hash, because the engine names a decided record by its hash alone. Each
    /// entry also contains the view and proposer of the record's first proposal. When the caller has checked a record,
    /// [`super::Agreement::valid`] passes its entry to the engine, which may then vote for the record.
    pub(super) known: BTreeMap<Hash, ProposedValue<Murmur>>,
    /// Records that pass the voting rule (R11).
    pub(super) valid: BTreeSet<Hash>,
    /// Records proposed in each view, at most two, since the engine keeps no more. Each entry is the record's hash, and
    /// the earlier view in which more than 2/3 of the voting weight prevoted the record, according to the proposer.
    pub(super) proposed: BTreeMap<View, Vec<(Hash, Option<View>)>>,
    /// The proposals in `proposed`, to be passed on to other members.
    pub(super) proposals: BTreeMap<(View, Hash), bft::SignedProposal<Murmur>>,
    /// Messages that this peer has signed in this round. Kept to send them again, and to refuse to sign a different
    /// message for the same slot.
    pub(super) own: BTreeMap<(View, Part), Signed>,
    /// Own prevotes that [`VoteTally`] has not counted yet.
    pub(super) uncounted: Vec<Signed>,
    pub(super) timers: BTreeSet<AgreementTimer>,
    /// While the log is replayed, the hashes of its entries, so that none is written again.
    pub(super) logged: BTreeSet<Hash>,
    pub(super) out: Vec<Output>,
    decision: Option<Output>,
    /// Whether the round is decided. No more outputs follow then.
    pub(super) over: bool,
}

impl Host {
    pub(super) fn new(keys: Keys, timeouts: Timeouts, height: Height, voters: Arc<Voters>, now: Micros) -> Self {
        Self {
            keys,
            timeouts,
            height,
            voters,
            now,
            known: BTreeMap::new(),
            valid: BTreeSet::new(),
            proposed: BTreeMap::new(),
            proposals: BTreeMap::new(),
            own: BTreeMap::new(),
            uncounted: Vec::new(),
            timers: BTreeSet::new(),
            logged: BTreeSet::new(),
            out: Vec::new(),
            decision: None,
            over: false,
        }
    }

    /// Takes the outputs since the last call. The decision comes last: the engine may publish a vote after it has
    /// decided.
    pub(super) fn drain(&mut self) -> Vec<Output> {
        if let Some(decision) = self.decision.take() {
            self.over = true;
            self.cancel_all();
            self.out.push(decision);
        }
        std::mem::take(&mut self.out)
    }

    pub(super) fn handle(&mut self, effect: Effect<Murmur>) -> Result<Resume<Murmur>, DoubleSign> {
        match effect {
            Effect::CancelAllTimeouts(_) => self.cancel_all(),
            Effect::CancelTimeout(timeout, _) => self.cancel(timeout),
            Effect::ScheduleTimeout(timeout, _) => self.schedule(timeout),
            Effect::PublishConsensusMsg(message, _) => self.publish(message),
            Effect::PublishLivenessMsg(message, _) => self.publish_liveness(&message),
            Effect::RepublishVote(vote, _) => self.out.push(Output::Publish(signed_vote(&vote))),
            Effect::RepublishRoundCertificate(certificate, _) => self.publish_each(certificate.votes(&Murmur)),
            Effect::GetValue(_, round, _, _) => {
                self.out.push(Output::GetRecord {
                    round: self.height.round,
                    view: view_of(round),
                });
            }
            Effect::Decide(certificate, _, _) => self.decide(&certificate),
            Effect::WalAppend(height, input, _) => self.append(height, &input),
            // A proposal carries its record whole, so nothing is left to stream again. Peers that lag behind apply
            // certified records without the engine, so its sync effects never occur.
            Effect::StartRound(..)
            | Effect::RestreamProposal(..)
            | Effect::CertVerifiedSyncValue(..)
            | Effect::CertRejectedSyncValue(..)
            | Effect::Finalize(..) => {}
            Effect::SignVote(vote, r) => return Ok(r.resume_with(self.sign_vote(vote)?)),
            Effect::SignProposal(motion, r) => return Ok(r.resume_with(self.sign_proposal(motion)?)),
            // The caller has verified the signatures of all messages that reach the engine. Own messages need no check.
            Effect::VerifySignature(_, _, r) => return Ok(r.resume_with(true)),
            // The engine builds these certificates from votes that were verified one by one.
            Effect::VerifyCommitCertificate(_, _, _, r)
            | Effect::VerifyExtendedCommitCertificate(_, _, _, _, r)
            | Effect::VerifyPolkaCertificate(_, _, _, r)
            | Effect::VerifyRoundCertificate(_, _, _, r) => return Ok(r.resume_with(Ok(()))),
            // Votes carry no extensions.
            Effect::ExtendVote(_, _, _, _, r) => return Ok(r.resume_with(None)),
            Effect::VerifyVoteExtension(_, _, _, _, _, _, r) => {
                return Ok(r.resume_with(Err(core::VoteExtensionError::InvalidVoteExtension)));
            }
        }
        Ok(Resume::Continue)
    }

    fn timer(&self, timeout: bft::Timeout) -> AgreementTimer {
        AgreementTimer {
            branch: self.height.branch,
            round: self.height.round,
            kind: kind_of(timeout.kind),
            view: view_of(timeout.round),
        }
    }

    fn schedule(&mut self, timeout: bft::Timeout) {
        let timer = self.timer(timeout);
        self.timers.insert(timer);
        let due = self
            .now
            .saturating_add(self.timeouts.duration(timeout.kind, timer.view));
        self.out.push(Output::SetTimer(timer, due));
    }

    fn cancel(&mut self, timeout: bft::Timeout) {
        let timer = self.timer(timeout);
        if self.timers.remove(&timer) {
            self.out.push(Output::CancelTimer(timer));
        }
    }

    fn cancel_all(&mut self) {
        let timers = std::mem::take(&mut self.timers);
        self.out.extend(timers.into_iter().map(Output::CancelTimer));
    }

    fn publish(&mut self, message: SignedConsensusMsg<Murmur>) {
        let signed = match &message {
            SignedConsensusMsg::Vote(vote) => signed_vote(vote),
            SignedConsensusMsg::Proposal(proposal) => signed_proposal(proposal),
        };
        self.keep(&signed);
        self.out.push(Output::Publish(signed));
    }

    /// Sends a certificate vote by vote. Each vote has its voter's signature, so there is no message for whole
    /// certificates.
    fn publish_liveness(&mut self, message: &LivenessMsg<Murmur>) {
        match message {
            LivenessMsg::Vote(vote) => self.out.push(Output::Publish(signed_vote(vote))),
            LivenessMsg::PolkaCertificate(polka) => self.publish_each(polka.votes(&Murmur)),
            LivenessMsg::SkipRoundCertificate(certificate) => self.publish_each(certificate.votes(&Murmur)),
        }
    }

    fn publish_each(&mut self, votes: impl Iterator<Item = bft::SignedVote<Murmur>>) {
        self.out.extend(votes.map(|vote| Output::Publish(signed_vote(&vote))));
    }

    /// Keeps a message that this peer has signed, for [`super::Agreement::repeat`].
    fn keep(&mut self, signed: &Signed) {
        let Some(part) = Part::of(&signed.body).filter(|_| signed.signer == self.keys.id()) else {
            return;
        };
        if let Entry::Vacant(place) = self.own.entry((signed.body.slot().view, part)) {
            place.insert(signed.clone());
            if part == Part::Prevote {
                self.uncounted.push(signed.clone());
            }
        }
    }

    fn decide(&mut self, certificate: &bft::CommitCertificate<Murmur>) {
        let Some(known) = self.known.get(&certificate.value_id) else {
            // The engine decides only proposed records, and `append` stores each of them.
            unreachable!("decided {}, which was never proposed", certificate.value_id);
        };
        let mut votes: Vec<_> = certificate
            .commit_signatures
            .iter()
            .map(|commit| (commit.address, commit.signature))
            .collect();
        votes.sort_unstable();
        votes.dedup_by_key(|(voter, _)| *voter);
        let slot = certificate.height.slot(view_of(certificate.round));
        let certificate = Certificate {
            slot,
            record: certificate.value_id,
            votes,
        };
        self.decision = Some(Output::Decided {
            record: known.value.record.clone(),
            certificate,
        });
    }

    fn sign_vote(&self, vote: Ballot) -> Result<bft::SignedVote<Murmur>, DoubleSign> {
        let signature = self.sign(Body::Vote(vote.to_vote()))?;
        Ok(bft::SignedMessage::new(vote, signature))
    }

    fn sign_proposal(&self, motion: Motion) -> Result<bft::SignedProposal<Murmur>, DoubleSign> {
        let signature = self.sign(Body::Proposal(Box::new(motion.to_proposal())))?;
        Ok(bft::SignedMessage::new(motion, signature))
    }

    /// Signs a message, unless this peer signed another one for the same slot. The engine should never ask for that;
    /// this is a second check.
    fn sign(&self, body: Body) -> Result<Signature, DoubleSign> {
        let slot = body.slot();
        let before = Part::of(&body).and_then(|part| self.own.get(&(slot.view, part)));
        match before {
            Some(before) if before.body != body => Err(DoubleSign { slot }),
            Some(before) => Ok(before.signature),
            None => Ok(self.keys.sign(&body).signature),
        }
    }

    /// Restores a message of this peer from the log, before the engine replays the log.
    pub(super) fn recall(&mut self, input: &Input<Murmur>) {
        match input {
            Input::Vote(vote) => self.keep(&signed_vote(vote)),
            Input::Proposal(proposal) => self.keep(&signed_proposal(proposal)),
            _ => {}
        }
    }

    /// Writes an input of the engine to the log. The engine logs a proposal after checking it, and reports it in no
    /// other way. So this function also passes the proposal's record to the caller.
    fn append(&mut self, height: Height, input: &Input<Murmur>) {
        let Some(entry) = to_entry(height, input) else {
            return;
        };
        if self.logged.is_empty() || !self.logged.contains(&Hash::of(&entry)) {
            self.out.push(Output::Persist(entry));
        }
        match input {
            Input::Proposal(proposal) => self.note_proposal(proposal),
            Input::ProposedValue(value, _) => {
                self.note(&value.value, value.round, value.proposer);
                self.valid.insert(value.value.hash);
            }
            _ => {}
        }
    }

    fn note(&mut self, value: &Value, round: bft::Round, proposer: PeerId) {
        let height = self.height;
        self.known
            .entry(value.hash)
            .or_insert_with(|| as_valid(height, round, proposer, value.clone()));
    }

    fn note_proposal(&mut self, proposal: &bft::SignedProposal<Murmur>) {
        let Motion {
            round,
            value,
            polka,
            proposer,
            ..
        } = &proposal.message;
        self.note(value, *round, *proposer);
        let seen = self.proposed.entry(view_of(*round)).or_default();
        seen.push((value.hash, polka.as_u32()));
        let key = (view_of(*round), value.hash);
        self.proposals.entry(key).or_insert_with(|| proposal.clone());
        if *proposer == self.keys.id() {
            self.keep(&signed_proposal(proposal));
        } else if !self.valid.contains(&value.hash) {
            self.out.push(Output::Check {
                view: view_of(*round),
                proposer: *proposer,
                record: value.record.clone(),
                polka_view: polka.as_u32(),
            });
        }
    }
}

/// The engine's vote as the message that we send.
fn signed_vote(vote: &bft::SignedVote<Murmur>) -> Signed {
    Signed {
        signer: vote.message.voter,
        body: Body::Vote(vote.message.to_vote()),
        signature: vote.signature,
    }
}

/// The engine's proposal as the message that we send.
pub(super) fn signed_proposal(proposal: &bft::SignedProposal<Murmur>) -> Signed {
    Signed {
        signer: proposal.message.proposer,
        body: Body::Proposal(Box::new(proposal.message.to_proposal())),
        signature: proposal.signature,
    }
}

/// Number of views ahead for which the engine accepts votes and proposals (its `MAX_FUTURE_ROUND_LOOKAHEAD`).
pub(super) const LOOKAHEAD: View = 10;

/// Prevotes for one record in one view, and their weight.
#[derive(Default)]
struct Prevotes {
    votes: BTreeMap<PeerId, Signature>,
    weight: u64,
}

/// Counts votes that the engine drops. The engine expects to get them later in a certificate, but peers send
/// certificates vote by vote. This matters in two cases:
///
/// - **Polkas with double votes.** A polka is a set of prevotes of more than 2/3 of the weight for one record. Voters
///   that see a polka may lock on its record (vote for no other). The engine counts only a voter's first vote. So if a
///   liar prevotes a record to some voters and nil to others, some could lock on a record whose polka the others never
///   see. Here both votes count, and the engine gets the whole polka.
/// - **Voters far ahead.** The engine drops votes for views more than [`LOOKAHEAD`] ahead, so a peer that slept would
///   never learn of these views. Here each voter's latest vote of this kind is kept. Votes of more than 1/3 of the
///   weight for one view prove that an honest voter has reached the view.
///
/// Memory is bounded. For each view up to [`LOOKAHEAD`] ahead, a voter's first prevote is kept, and one for each known
/// record (the engine keeps two records a view). For views further ahead, only the latest vote of each voter is kept.
#[derive(Default)]
pub(super) struct VoteTally {
    prevotes: BTreeMap<(View, Hash), Prevotes>,
    first: BTreeSet<(View, PeerId)>,
    handed: BTreeSet<(View, Hash)>,
    ahead: BTreeMap<PeerId, (Vote, Signature)>,
}

impl VoteTally {
    /// Counts a prevote for a view within [`LOOKAHEAD`]. If its record is not `known`, the prevote counts only if it is
    /// the voter's first in this view. If this prevote completes a polka, returns the polka, each polka only once.
    pub(super) fn prevote(
        &mut self,
        height: Height,
        voters: &Voters,
        voter: PeerId,
        vote: &Vote,
        signature: Signature,
        known: bool,
    ) -> Option<bft::PolkaCertificate<Murmur>> {
        let (view, record) = (vote.slot.view, vote.record?);
        let first = self.first.insert((view, voter));
        if !first && !known {
            return None;
        }
        let prevotes = self.prevotes.entry((view, record)).or_default();
        if prevotes.votes.insert(voter, signature).is_none() {
            prevotes.weight += voters.weight_of(&voter);
        }
        let complete = voters.quorum(prevotes.weight) && self.handed.insert((view, record));
        complete.then(|| {
            let votes = prevotes.votes.iter().map(|(peer, signature)| (*peer, *signature));
            polka_certificate(height, view, record, votes.collect())
        })
    }

    /// Returns whether the record has a polka in some view.
    pub(super) fn has_polka(&self, record: &Hash, voters: &Voters) -> bool {
        let mut of_record = self.prevotes.iter().filter(|((_, of), _)| of == record);
        of_record.any(|(_, prevotes)| voters.quorum(prevotes.weight))
    }

    /// The prevotes counted for a record in a view.
    pub(super) fn prevotes(&self, view: View, record: Hash) -> impl Iterator<Item = (PeerId, Signature)> + '_ {
        let prevotes = self.prevotes.get(&(view, record)).into_iter();
        prevotes
            .flat_map(|prevotes| &prevotes.votes)
            .map(|(peer, signature)| (*peer, *signature))
    }

    /// Keeps a vote beyond [`LOOKAHEAD`]. Once more than 1/3 of the weight has voted in the same view, returns the
    /// engine's certificate that this view was reached.
    pub(super) fn ahead(
        &mut self,
        height: Height,
        voters: &Voters,
        voter: PeerId,
        vote: &Vote,
        signature: Signature,
    ) -> Option<bft::RoundCertificate<Murmur>> {
        let view = vote.slot.view;
        if self.ahead.get(&voter).is_none_or(|(held, _)| held.slot.view < view) {
            self.ahead.insert(voter, (vote.clone(), signature));
        }
        let there = || self.ahead.iter().filter(|(_, (vote, _))| vote.slot.view == view);
        if !voters.honest(there().map(|(voter, _)| voters.weight_of(voter)).sum()) {
            return None;
        }
        Some(skip(
            height,
            view,
            there().map(|(voter, (vote, signature))| (*voter, vote, *signature)),
        ))
    }

    /// Called when the agreement has reached `view`. Drops votes for views up to this one that were kept because they
    /// were far ahead.
    pub(super) fn reached(&mut self, view: View) {
        self.ahead.retain(|_, (vote, _)| vote.slot.view > view);
    }
}

/// Creates the engine's certificate that voters have reached a view. With it, the engine skips the views before.
fn skip<'a>(
    height: Height,
    view: View,
    votes: impl Iterator<Item = (PeerId, &'a Vote, Signature)>,
) -> bft::RoundCertificate<Murmur> {
    let signatures = votes.map(|(voter, vote, signature)| {
        let ballot = Ballot::new(voter, vote);
        bft::RoundSignature::new(ballot.kind, ballot.value, voter, signature)
    });
    bft::RoundCertificate {
        height,
        round: bft::Round::new(view),
        cert_type: bft::RoundCertificateType::Skip,
        round_signatures: signatures.collect(),
    }
}

/// Number of past views in which double votes are still noticed.
const LOOKBACK: View = 2;

/// The first prevote and the first precommit of each voter in each slot. A second, different vote of the same kind is
/// proof of equivocation (evidence, R22). Memory is bounded: two votes of each voter for each view from [`LOOKBACK`]
/// behind to [`LOOKAHEAD`] ahead.
#[derive(Default)]
pub(super) struct Equivocations {
    first: BTreeMap<(View, VoteKind, PeerId), (Vote, Signature)>,
}

impl Equivocations {
    /// Notes a verified vote while the agreement is in view `now`. Returns the proof if the voter signed another vote
    /// for the same slot.
    pub(super) fn vote(&mut self, now: View, voter: PeerId, vote: &Vote, signature: Signature) -> Option<Evidence> {
        let view = vote.slot.view;
        if view.saturating_add(LOOKBACK) < now || view > now.saturating_add(LOOKAHEAD) {
            return None;
        }
        let said = (vote.clone(), signature);
        let first = self
            .first
            .entry((view, vote.kind, voter))
            .or_insert_with(|| said.clone());
        (first.0 != *vote).then(|| Evidence::new(voter, first.clone(), said))
    }

    /// Called when the agreement has reached `view`. Drops votes that are more than [`LOOKBACK`] views old.
    pub(super) fn reached(&mut self, view: View) {
        let oldest = view.saturating_sub(LOOKBACK);
        self.first.retain(|(view, _, _), _| *view >= oldest);
    }
}
