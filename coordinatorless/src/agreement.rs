//! Agreement of the voters on one record (which work counts, who joins and who leaves) for each round, by malachite's
//! Tendermint engine (`arc-malachitebft-core-consensus`).
//!
//! Only this module uses the engine. The caller passes in messages, timeouts and records, and carries out the
//! [`Output`]s that come back. There is no clock, socket or randomness here: the same calls give the same outputs.
//!
//! - **Heights (A1).** A height is a branch (a separate continuation of the run after a split) and a round. One height
//!   runs at a time, from [`Agreement::start`] to [`Output::Decided`] or [`Agreement::stop`]. A limited number of
//!   messages for the next height is kept. Messages for any other height are ignored.
//! - **Senders (A2).** Only voters' messages count, and a proposal only from the proposer of its view (an attempt to
//!   agree on the round's record). The caller has verified all signatures. A prevote (first vote in a view) with this
//!   peer's key that this process did not sign comes from another process with the same key. It counts towards a polka
//!   (prevotes of more than 2/3 of the voting weight for one record), like any double vote.
//! - **Validity (A3).** A proposal carries its record. This peer prevotes the record only after the caller has
//!   confirmed through [`Agreement::valid`] that the voting rule (R11) holds. Until then this peer does not vote, and
//!   at the view's timeout it prevotes nil (no record).
//! - **Log before sending (A4).** Whatever the engine must remember comes out as [`Output::Persist`], before the
//!   [`Output::Publish`] that depends on it. A restarted peer that replays these entries never contradicts what it
//!   signed before (restart, R19).
//! - **Lost messages (A5).** Any message may be lost. [`Agreement::repeat`], called about once a second, returns the
//!   messages that others may have missed. Certificates (sets of votes) are not sent whole, but vote by vote.
//! - **Certificates (A6).** A certificate proves that a record was decided. It holds precommits (final votes) in our
//!   own canonical encoding, so any peer can check it ([`Agreement::certificate_valid`]) and apply the record without
//!   running this engine.
//!
//! | file | contents |
//! |---|---|
//! | this file | the agreement as the caller sees it; what goes into the engine |
//! | `host.rs` | what comes out of the engine, as outputs for the caller; votes that the engine does not keep |
//! | `context.rs` | the engine's types around ours; entries of the write-ahead log |
//! | `certificate.rs` | checking certificates |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_malachitebft_core_consensus as core;
use arc_malachitebft_core_types as bft;
use core::{Error, Input, LocallyProposedValue, Params, State, ValuePayload};

use crate::types::*;
use crate::voters::Voters;
use crate::wire::{Body, Keys, Scheme, Signed};

mod certificate;
mod context;
mod host;

pub use certificate::CertificateError;
pub use host::{AgreementTimer, Output, Timeouts};

use context::{Ballot, Height, Members, Motion, Murmur, Value, timeout_of, view_of};
use host::{Equivocations, Host, LOOKAHEAD, Part, VoteTally, signed_proposal};

/// Maximum number of votes for the next round that this peer keeps, for each voter and kind of vote.
const EARLY_VOTES: usize = 4;
/// Maximum number of proposals for the next round that this peer keeps. The number is small because proposals can be
/// large.
const EARLY_PROPOSALS: usize = 16;

/// One peer's part in the agreement on records. The module's documentation has the rules A1 to A6.
pub struct Agreement {
    run: RunId,
    keys: Keys,
    timeouts: Timeouts,
    running: Option<Running>,
    /// Branch and round of the last agreement that was started, and its voters.
    last: Option<(Height, Arc<Voters>)>,
    early: BTreeMap<(PeerId, Part), Vec<Signed>>,
}

impl Agreement {
    pub fn new(run: RunId, keys: Keys, timeouts: Timeouts) -> Self {
        Self {
            run,
            keys,
            timeouts,
            running: None,
            last: None,
            early: BTreeMap::new(),
        }
    }

    /// Sets the timeouts of the agreements that start from now on.
    pub(crate) fn set_timeouts(&mut self, timeouts: Timeouts) {
        self.timeouts = timeouts;
    }

    /// Starts the agreement on the record of this branch and round, and gives up the agreement in progress, if any.
    /// Without voters, no agreement starts.
    ///
    /// `wal` holds the entries that [`Output::Persist`] gave since the last decision, in order. Those of this branch
    /// and round are replayed, so that a restarted peer contradicts none of its earlier messages. If an entry other
    /// than the last is unreadable, this peer observes without signing until the next round.
    pub fn start(
        &mut self,
        now: Micros,
        branch: Branch,
        round: Round,
        voters: Arc<Voters>,
        wal: &[Vec<u8>],
    ) -> Vec<Output> {
        let height = Height {
            run: self.run,
            branch,
            round,
        };
        let early = std::mem::take(&mut self.early);
        let mut out = self.halt();
        self.last = Some((height, voters.clone()));
        if voters.is_empty() {
            tracing::error!(%height, "this height has no voters");
            return out;
        }
        let host = Host::new(self.keys.clone(), self.timeouts, height, voters, now);
        let running = self.running.insert(Running::new(host));
        running.begin(wal);
        out.extend(running.host.drain());
        for message in early.into_values().flatten() {
            out.extend(self.message(now, &message));
        }
        out
    }

    /// Starts an agreement without a log in `view`. This peer signs nothing for an earlier view.
    pub(crate) fn start_in(
        &mut self,
        now: Micros,
        (branch, round): (Branch, Round),
        voters: Arc<Voters>,
        view: View,
    ) -> Vec<Output> {
        self.early.clear();
        let _of_view_zero = self.start(now, branch, round, voters, &[]);
        self.skip_to(now, view)
    }

    /// Leaves all views before `view`. That is always safe, because this peer stays locked on the record that it has precommitted.
    pub(crate) fn skip_to(&mut self, now: Micros, view: View) -> Vec<Output> {
        self.act(now, |running| {
            for past in view_of(running.engine.round())..view {
                let timeout = bft::Timeout::new(bft::Round::new(past), bft::TimeoutKind::Precommit);
                running.feed(Input::TimeoutElapsed(timeout));
            }
            running.forget_the_past();
        })
    }

    /// Ends the agreement in progress without a decision. This peer then signs nothing until the next
    /// [`Agreement::start`].
    pub fn stop(&mut self) {
        self.running = None;
    }

    /// Proposes a record, in answer to [`Output::GetRecord`]. The call has no effect if the view has passed, if this
    /// peer is not the view's proposer, or if it has already proposed in this view.
    pub fn propose(&mut self, now: Micros, round: Round, view: View, record: Record) -> Vec<Output> {
        self.act(now, |running| {
            let Host { height, own, .. } = &running.host;
            if height.round != round || own.contains_key(&(view, Part::Proposal)) {
                return;
            }
            let (height, value) = (*height, Value::new(record));
            running.feed(Input::Propose(LocallyProposedValue::new(
                height,
                bft::Round::new(view),
                value,
            )));
        })
    }

    /// Takes in a message whose signature the caller has verified.
    ///
    /// Only proposals and votes of voters count. They must be for the round in progress; those for the next round are
    /// kept until it starts. Messages with this peer's own key count only if they are prevotes (senders, A2).
    pub fn message(&mut self, now: Micros, message: &Signed) -> Vec<Output> {
        let Some(part) = Part::of(&message.body) else {
            return Vec::new();
        };
        let Some((height, voters)) = &self.last else {
            return Vec::new();
        };
        if voters.weight_of(&message.signer) == 0 {
            return Vec::new();
        }
        let own = message.signer == self.keys.id();
        let of_message = Height::of(&message.body.slot());
        if of_message == height.next() && !own {
            self.keep_early(part, message);
            return Vec::new();
        }
        if of_message != *height {
            return Vec::new();
        }
        self.act(now, |running| match &message.body {
            Body::Vote(vote) if own => running.own_vote(vote, message.signature),
            _ if own => {}
            Body::Proposal(proposal) => running.proposal(message.signer, proposal, message.signature),
            Body::Vote(vote) => running.vote(message.signer, vote, message.signature),
            _ => {}
        })
    }

    /// Confirms that the record of an [`Output::Check`] in this round passes the voting rule (R11), so that this peer
    /// can vote for the record. A second call has no effect.
    pub fn valid(&mut self, now: Micros, record: Hash) -> Vec<Output> {
        self.act(now, |running| {
            if running.host.valid.contains(&record) {
                return;
            }
            if let Some(value) = running.host.known.get(&record).cloned() {
                running.feed(Input::ProposedValue(value, bft::ValueOrigin::Consensus));
            }
        })
    }

    /// Takes a timer that has expired. Ignores cancelled timers and those of other rounds. The engine could not do
    /// that, because its timeouts name only a view, not a round.
    pub fn timeout(&mut self, now: Micros, timer: AgreementTimer) -> Vec<Output> {
        self.act(now, |running| {
            if let (true, Some(kind)) = (running.host.timers.remove(&timer), timeout_of(timer.kind)) {
                running.feed(Input::TimeoutElapsed(bft::Timeout::new(
                    bft::Round::new(timer.view),
                    kind,
                )));
            }
        })
    }

    /// Checks that a certificate proves that its record was decided (A6): its voters are sorted, each is a voter of the
    /// round with a valid precommit for this record in this slot, and together they hold more than 2/3 of the weight.
    /// The caller must check that the slot (branch, round and view) is the expected one.
    pub fn certificate_valid(
        voters: &Voters,
        certificate: &Certificate,
        scheme: Scheme,
    ) -> Result<(), CertificateError> {
        certificate::check(voters, certificate, scheme)
    }

    /// Returns whether `entry` is a readable log entry of [`Output::Persist`], of any branch and round.
    pub fn reads(entry: &[u8]) -> bool {
        context::is_entry(entry)
    }

    /// Checks a polka (prevotes of more than 2/3 of the weight for one record) in the round of `slot`.
    pub fn polka_valid(
        voters: &Voters,
        slot: Slot,
        polka: &PolkaCertificate,
        scheme: Scheme,
    ) -> Result<(), CertificateError> {
        certificate::check_polka(voters, slot, polka, scheme)
    }

    /// Returns the latest polka for a record that this peer has found valid, with this record. A voter precommits a
    /// record (casts its final vote for it) only after it has seen a polka for the record, so this record may have been
    /// decided. If the members lose their quorum in this round and continue on a new branch, the branch's first record
    /// must count the same contributions (regroup, R20).
    pub fn polka(&self) -> Option<(PolkaCertificate, Arc<Record>)> {
        let running = self.running.as_ref()?;
        let record = running.engine.driver.valid_value()?.value.record.clone();
        let polka = running.polka()?;
        Some((polka, record))
    }

    /// The view in progress, or 0 if no agreement runs.
    pub fn view(&self) -> View {
        self.running
            .as_ref()
            .map_or(0, |running| view_of(running.engine.round()))
    }

    /// The proposers of this round's failed views, in the order of views (R10). Each voter appears once at most.
    pub fn failed_proposers(&self) -> Vec<PeerId> {
        let Some((height, voters)) = &self.last else {
            return Vec::new();
        };
        (0..self.view())
            .take(voters.len())
            .map(|view| voters.proposer(height.round, view))
            .collect()
    }

    /// Returns whether more than 2/3 of the weight prevoted this record in one view of the round in progress, as far as
    /// this peer has seen.
    pub fn has_polka(&self, record: &Hash) -> bool {
        let Some(running) = self.running.as_ref() else {
            return false;
        };
        let valid = running.engine.driver.valid_value();
        running.tally.has_polka(record, &running.host.voters) || valid.is_some_and(|valid| valid.value.hash == *record)
    }

    /// The view and the record's hash of each proposal that other voters have made in the round in progress.
    pub(crate) fn received_proposals(&self) -> impl Iterator<Item = (View, Hash)> {
        let all = self.running.iter().flat_map(|running| &running.host.proposals);
        all.filter(|(_, one)| one.proposer != self.keys.id())
            .map(|(key, _)| *key)
    }

    pub(crate) fn has_proposal(&self, view: View, record: Hash) -> bool {
        let running = self.running.as_ref();
        running.is_some_and(|running| running.host.proposals.contains_key(&(view, record)))
    }

    /// A proposal of the round in progress, with its proposer's signature.
    pub(crate) fn proposal(&self, view: View, record: Hash) -> Option<Signed> {
        let proposals = &self.running.as_ref()?.host.proposals;
        proposals.get(&(view, record)).map(signed_proposal)
    }

    /// Whether this peer lacks a proposal of the round in progress, and the engine would take it.
    pub(crate) fn wants_proposal(&self, view: View, record: Hash) -> bool {
        let has_room = |running: &Running| running.host.proposed.get(&view).is_none_or(|seen| seen.len() < 2);
        view <= self.view().saturating_add(LOOKAHEAD)
            && self.running.as_ref().is_some_and(has_room)
            && !self.has_proposal(view, record)
    }

    /// Messages to send again, about once a second (A5): this peer's proposal and votes of the current view, and its
    /// votes of the view before.
    ///
    /// From view 1 on, also the latest proposal that has a polka, with the prevotes for it. A voter that precommitted
    /// this record is locked: it cannot vote for another record. The polka lets the other voters propose this record
    /// again and vote for it.
    pub fn repeat(&self) -> Vec<Signed> {
        let Some(running) = self.running.as_ref().filter(|running| !running.host.over) else {
            return Vec::new();
        };
        let view = view_of(running.engine.round());
        let own = running.host.own.range((view.saturating_sub(1), Part::Proposal)..);
        let mut messages: Vec<Signed> = own
            .filter(|((of, part), _)| *of == view || *part != Part::Proposal)
            .map(|(_, message)| message.clone())
            .collect();
        if view > 0 && running.engine.is_active_validator() {
            for message in running.polka_messages() {
                if !messages.contains(&message) {
                    messages.push(message);
                }
            }
        }
        messages
    }

    /// Runs one step of the agreement in progress and collects its outputs.
    fn act(&mut self, now: Micros, step: impl FnOnce(&mut Running)) -> Vec<Output> {
        let Some(running) = self.running.as_mut().filter(|running| !running.host.over) else {
            return Vec::new();
        };
        running.host.now = now;
        step(running);
        running.settle();
        running.host.drain()
    }

    /// Gives up the agreement in progress and cancels its timers.
    fn halt(&mut self) -> Vec<Output> {
        let timers = self
            .running
            .take()
            .map(|running| running.host.timers)
            .unwrap_or_default();
        timers.into_iter().map(Output::CancelTimer).collect()
    }

    fn keep_early(&mut self, part: Part, message: &Signed) {
        let proposals = self.early.keys().filter(|(_, part)| *part == Part::Proposal).count();
        let kept = self.early.get(&(message.signer, part)).map_or(&[][..], Vec::as_slice);
        let room = match part {
            Part::Proposal => kept.is_empty() && proposals < EARLY_PROPOSALS,
            Part::Prevote | Part::Precommit => kept.len() < EARLY_VOTES,
        };
        if room && !kept.contains(message) {
            self.early
                .entry((message.signer, part))
                .or_default()
                .push(message.clone());
        }
    }
}

/// The agreement on one height (branch and round): the engine, the host that carries out the engine's effects, and the
/// votes that the engine does not keep.
struct Running {
    engine: State<Murmur>,
    host: Host,
    tally: VoteTally,
    equivocations: Equivocations,
    accused: BTreeSet<(PeerId, &'static str)>,
}

impl Running {
    fn new(host: Host) -> Self {
        let params = Params {
            address: host.keys.id(),
            threshold_params: Default::default(),
            value_payload: ValuePayload::ProposalAndParts,
            enabled: true,
        };
        // The last two arguments are the size of the engine's own queue for later rounds. The queue stays empty,
        // because `Agreement` passes on only messages of the round in progress.
        let engine = State::new(Murmur, host.height, Members(host.voters.clone()), params, 1, 1);
        Self {
            engine,
            host,
            tally: VoteTally::default(),
            equivocations: Equivocations::default(),
            accused: BTreeSet::new(),
        }
    }

    /// Starts the agreement and replays its log. The engine needs this order: index the entries, start the height, feed
    /// the entries, reset the index.
    fn begin(&mut self, wal: &[Vec<u8>]) {
        let height = self.host.height;
        let replay = context::read_log(self.host.keys.id(), height, wal);
        let restart = !replay.inputs.is_empty();
        self.engine.params.enabled = replay.whole;
        replay.inputs.iter().for_each(|input| self.host.recall(input));
        self.host.logged = wal.iter().map(|entry| Hash::of(entry)).collect();
        if restart {
            self.engine.index_wal_entries(&replay.inputs);
        }
        let members = Members(self.host.voters.clone());
        self.feed(Input::StartHeight(
            height,
            members,
            restart,
            None,
            bft::VoteExtensionPolicy::Disabled,
        ));
        for input in replay.inputs {
            self.feed(input);
        }
        self.engine.reset_entries_index();
        self.host.logged.clear();
        self.settle();
        self.forget_the_past();
    }

    /// After a replay of the log or a skip, drops outputs that no longer matter: requests to propose in past views, and checks
    /// of records already found valid.
    fn forget_the_past(&mut self) {
        let now = view_of(self.engine.round());
        let proposing = self.engine.driver.step_is_propose() && !self.host.own.contains_key(&(now, Part::Proposal));
        let valid = &self.host.valid;
        self.host.out.retain(|output| match output {
            Output::GetRecord { view, .. } => proposing && *view == now,
            Output::Check { record, .. } => !valid.contains(&record.hash()),
            _ => true,
        });
    }

    /// Runs the engine on one input.
    fn feed(&mut self, input: Input<Murmur>) {
        let Self { engine, host, .. } = self;
        let result: Result<(), Error<Murmur>> =
            core::process!(input: input, state: engine, metrics: &(), with: effect => host.handle(effect));
        match result {
            Ok(()) => {}
            Err(error @ Error::ReplayDivergence(..)) => {
                // Signing more could contradict messages from before the crash, so this peer observes
                // until the next round.
                tracing::error!(%error, "replaying the agreement's log gave other messages than it contains");
                self.engine.params.enabled = false;
                self.accuse(
                    self.host.keys.id(),
                    "the log contradicts itself; silent until the next round",
                    None,
                );
            }
            Err(error) => tracing::warn!(%error, "the agreement refused an input"),
        }
    }

    fn accuse(&mut self, peer: PeerId, what: &'static str, evidence: Option<Evidence>) {
        if self.accused.insert((peer, what)) {
            let evidence = evidence.map(Box::new);
            self.host.out.push(Output::Equivocation { peer, what, evidence });
        }
    }

    fn proposal(&mut self, signer: PeerId, proposal: &Proposal, signature: Signature) {
        let slot = proposal.slot;
        let reach = view_of(self.engine.round()).saturating_add(LOOKAHEAD);
        let proposer = self.host.voters.proposer(slot.round, slot.view);
        if slot.view > reach || signer != proposer || proposal.record.slot.run != slot.run {
            return;
        }
        let value = Value::new(proposal.record.clone());
        let said = (value.hash, proposal.polka_view);
        let seen = self.host.proposed.get(&slot.view).map_or(&[][..], Vec::as_slice);
        if seen.contains(&said) {
            return;
        }
        if !seen.is_empty() {
            self.accuse(signer, "two proposals in one view", None);
        }
        let motion = Motion::new(signer, proposal, value);
        self.feed(Input::Proposal(bft::SignedMessage::new(motion, signature)));
    }

    fn vote(&mut self, signer: PeerId, vote: &Vote, signature: Signature) {
        let height = self.host.height;
        if vote.slot.view > view_of(self.engine.round()).saturating_add(LOOKAHEAD) {
            if let Some(skip) = self.tally.ahead(height, &self.host.voters, signer, vote, signature) {
                self.feed(Input::RoundCertificate(skip));
            }
            return;
        }
        let ballot = bft::SignedMessage::new(Ballot::new(signer, vote), signature);
        if let Some(evidence) = self
            .equivocations
            .vote(view_of(self.engine.round()), signer, vote, signature)
        {
            self.accuse(signer, "two votes in one slot", Some(evidence));
        }
        self.feed(Input::Vote(ballot));
        if vote.kind == VoteKind::Prevote && !self.host.over {
            self.count_prevote(signer, vote, signature);
        }
    }

    /// Takes in a vote with this peer's own key: its own vote that comes back, or a vote of another process with the
    /// same key.
    ///
    /// The engine has already counted what this process signed. But the other process's prevote may complete a polka,
    /// and other voters may lock on its record (vote for no other). So this prevote must count here, too; otherwise
    /// this peer could never vote with them.
    fn own_vote(&mut self, vote: &Vote, signature: Signature) {
        let reach = view_of(self.engine.round()).saturating_add(LOOKAHEAD);
        if vote.kind == VoteKind::Prevote && vote.slot.view <= reach {
            self.count_prevote(self.host.keys.id(), vote, signature);
        }
    }

    /// Counts a prevote. If this prevote completes a polka that the engine has missed, passes the polka to the engine.
    /// The engine misses some polkas because it ignores a voter's second vote.
    fn count_prevote(&mut self, signer: PeerId, vote: &Vote, signature: Signature) {
        let Host {
            height, voters, known, ..
        } = &self.host;
        let known = vote.record.is_some_and(|record| known.contains_key(&record));
        let Some(polka) = self.tally.prevote(*height, voters, signer, vote, signature, known) else {
            return;
        };
        if self.engine.polka_certificate(polka.round, &polka.value_id).is_none() {
            self.feed(Input::PolkaCertificate(polka));
        }
    }

    /// Called after each step of the engine. Counts this peer's own prevotes, and forgets votes that are no longer
    /// needed.
    fn settle(&mut self) {
        while let Some(own) = self.host.uncounted.pop() {
            if let (Body::Vote(vote), false) = (&own.body, self.host.over) {
                self.count_prevote(own.signer, vote, own.signature);
            }
        }
        let view = view_of(self.engine.round());
        self.tally.reached(view);
        self.equivocations.reached(view);
    }

    /// The latest polka for a record that this peer has found valid, with all prevotes that the engine and
    /// [`VoteTally`] have for the record.
    fn polka(&self) -> Option<PolkaCertificate> {
        let valid = self.engine.driver.valid_value()?;
        let (round, record) = (valid.round, valid.value.hash);
        let wanted = |vote: &&bft::SignedVote<Murmur>| {
            vote.message.kind == bft::VoteType::Prevote && vote.message.value == bft::NilOrVal::Val(record)
        };
        let counted = self.engine.driver.votes().per_round(round).into_iter();
        let counted = counted.flat_map(|votes| votes.received_votes()).filter(wanted);
        let handed = self.engine.polka_certificate(round, &record).into_iter();
        let handed = handed.flat_map(|polka| &polka.polka_signatures);
        let view = view_of(round);
        let prevotes: BTreeMap<PeerId, Signature> = counted
            .map(|vote| (vote.message.voter, vote.signature))
            .chain(handed.map(|one| (one.address, one.signature)))
            .chain(self.tally.prevotes(view, record))
            .collect();
        let weight = prevotes.keys().map(|id| self.host.voters.weight_of(id)).sum();
        let prevotes = prevotes.into_iter().collect();
        self.host
            .voters
            .quorum(weight)
            .then_some(PolkaCertificate { view, record, prevotes })
    }

    /// The latest proposal that has a polka, and the prevotes for its record.
    fn polka_messages(&self) -> impl Iterator<Item = Signed> + '_ {
        let valid = self.engine.driver.valid_value();
        let proposal = valid.and_then(|valid| {
            self.engine
                .driver
                .valid_proposal_for_round_and_value(valid.round, valid.value.hash)
        });
        let votes = valid.into_iter().flat_map(move |valid| {
            let (view, record) = (view_of(valid.round), valid.value.hash);
            let slot = self.host.height.slot(view);
            let vote = Vote {
                slot,
                kind: VoteKind::Prevote,
                record: Some(record),
            };
            self.tally
                .prevotes(view, record)
                .map(move |(signer, signature)| Signed {
                    signer,
                    body: Body::Vote(vote.clone()),
                    signature,
                })
        });
        proposal.into_iter().map(signed_proposal).chain(votes)
    }
}

#[cfg(test)]
mod tests;
