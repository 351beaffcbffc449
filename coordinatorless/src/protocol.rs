//! The protocol of one peer, as a state machine without sockets, clocks or disks: `State::step` takes an event and
//! returns what to do. The same code runs in the simulator ([`crate::sim`]) and on the network ([`crate::node`]).
//!
//! [`State`] consists of parts with private fields. A part reads the context (agreed state, keys, time) and some other
//! parts, and puts its effects into one outbox. Parts never change each other: [`State`] passes the results of one part
//! to the others. `advance.rs` continues this file: its functions append records and change to another branch (a
//! separate continuation of the run after a split). No other code does that. `queries.rs` has the functions that
//! only read.
//!
//! | file | what its part keeps |
//! |---|---|
//! | `peers` | heartbeats: which members are alive, and which contributions they hold |
//! | `contributions` | this peer's own training; commits and blobs of the round |
//! | `sums`, `summing` | if the run sums by slice: all sums of the round; this peer's own |
//! | `sum_checks`, `sum_reports` | the sums that this peer audits; reports for the next records |
//! | `jobs` | no state; the work that these four order from the driver |
//! | `deadline` | how long the round waits for contributions |
//! | `idle` | no state; it times the rounds after the last training |
//! | `proposals` | proposed records and the votes on them |
//! | `forwarding` | for `proposals`: who has a large proposal, and who asks for it |
//! | `pool` | requests, verdicts and evidence for the next records |
//! | `amendments` | open amendments and their ballots. `consent` is the rule for following stewards |
//! | `leaving` | signatures of a hand-over; whether a member that leaves must stay for it |
//! | `audits` | audits that this peer must do |
//! | `speed_tests` | claims and openings of speed tests, and when they reached this peer |
//! | `regroup` | statements of members that continue without a quorum |
//! | `sync` | requests for other peers' records |
//!
//! # The rules, and where each is implemented
//!
//! A *view* is an attempt to agree on a round's record. A *slot* is branch, round and view together. Work is *counted*
//! if a decided record names it.
//!
//! | rule | | where |
//! |---|---|---|
//! | R1 | signatures cover run, branch, round and view; only canonical bytes are accepted | [`crate::wire`] |
//! | R2 | one configuration, hashed into the run's id | [`crate::config`] |
//! | R3 | a ticket names a record that the joiner trusts | [`crate::ticket`], [`crate::node`] |
//! | R4 | a commit covers whole batches, in the assigned order | [`crate::chain`] |
//! | R5 | voting weight comes from counted work; it is delayed, capped, and fades | [`crate::chain::members`] |
//! | R6 | ledger sums are `u128` | [`crate::chain::ledger`] |
//! | R7 | quotas are filled from one stream, requeued batches first | [`crate::chain::assignment`] |
//! | R7 | a run admits as many members as a record can count | `chain::limits` |
//! | R8 | a member trains until its quota is done or time is up, then commits | `contributions` |
//! | R9 | members fetch committed blobs at once and say what they hold | `contributions`, `peers`, `context` |
//! | R9 | members pass the shards of blobs on | `crate::spread` |
//! | R10 | the proposer names the contributions that more than 2/3 of the weight hold | `contributions`, `deadline` |
//! | R10 | voters pass large proposals on | `forwarding` |
//! | R11 | a prevote says: I hold every blob, and the record follows the rules | `proposals` |
//! | R12 | a record that omits an available contribution gets no vote in views 0 and 1 | `contributions` |
//! | R13 | a decided record is applied; a contribution that it does not count has no effect | `advance` |
//! | R14 | a peer with another model does not vote, and fetches the agreed one | `advance` |
//! | R15 | a member without counted work gets fewer batches; a silent one is evicted | `chain::members`, `peers` |
//! | R17, R18 | snapshots; joining | [`crate::node`], `pool` |
//! | R19 | a restarted peer goes on; one without its log observes a round first | `wal`, [`State::start`] |
//! | R20 | survivors continue without a quorum | `regroup` |
//! | R21 | a peer that meets another branch chooses between the two | `sync` |
//! | R22 | two contradicting votes in one slot cost the voter its weight | [`crate::chain`], `pool` |
//! | R23 | each seed follows from a VRF output of the proposer | [`crate::chain::beacon`] |
//! | R24, R25, R27 | private selection of auditors; verdicts; disputes | [`crate::chain::audits`], `audits` |
//! | R25 | a verdict that matches proves that its auditor replayed the round | [`crate::chain::trace_proof`] |
//! | R28 | a run in which cheating would pay is not created | [`crate::economics`] |
//! | R29 | points | [`crate::chain::ledger`] |
//! | R30 | voters sign statements of the ledger, by which contracts pay members | [`crate::chain::statements`] |
//! | R30 | signers that leave hand over first | [`crate::chain::handover`], `leaving` |
//! | R31 | a run ends at `end_tokens`, after its last audits and a last statement | [`crate::chain::ending`], `idle` |
//! | R32 | amendments change the settings | [`crate::chain::amendments`], [`crate::chain::charter`], `amendments` |
//! | R33 | an amendment can restore an earlier model | [`crate::chain::amendments`], [`crate::node`] |
//! | R34 | a run follows the number of its members | [`crate::chain::scale`] |
//! | R35 | summers sum the slices of a large run | `chain::seats`, `summing`, `sums` |
//! | R36 | a record counts the members that its sums list | [`crate::chain::slices`], `sums` |
//! | R37 | sums are audited | `chain::sum_audits`, `sum_checks`, `sum_reports` |
//! | | speed tests | [`crate::chain::speed_tests`], `speed_tests` |
//! | | clocks that jump; two processes with one key | [`clock`], `peers` |
//!
//! # Reasons for some choices
//! - Records contain whole signed commits, not their hashes. So anyone can check a record without other data.
//! - A member that delivered nothing in the last round proposes last, like a member whose view failed. So a dead peer
//!   delays only one round, and not each round in which it is drawn as first proposer.
//! - A requeued range counts as a failed attempt (R7) only if its member delivered nothing: then the data may have
//!   crashed the member. If a slow member delivers a part of its quota, the rest of the quota is not suspicious.
//! - A record evicts at most a fifth of the weight *or one member* (R15). Without this exception, a run of four members
//!   could evict nobody, since each has more than a fifth.
//! - If the quorum is lost, the remaining members regroup: they continue on a new branch. Some record of the old branch
//!   may have had a polka (prevotes of more than 2/3 of the weight). The new branch cannot propose this record again,
//!   because the record's slot, state and proposers are those of the old branch. Instead, the first record of the new
//!   branch counts the same contributions, and contains the polka as proof (R20). If the old record turns out to be
//!   certified, it still wins (R21).
//! - A branch's number is a hash that covers the fork and the members that continue on the branch, so the two sides of
//!   a split have different numbers.
//! - Only votes are evidence of equivocation (R22): see `pool`.
//! - The cap on weight (R5) applies to a key, not to a machine. A member that does more than a quarter of all work
//!   keeps its full weight by splitting the work over several keys. Below the cap, splitting gains nothing.

mod advance;
mod amendments;
mod audits;
pub mod clock;
mod consent;
mod context;
mod contributions;
mod deadline;
pub mod event;
pub(crate) mod forwarding;
mod idle;
pub(crate) mod jobs;
mod leaving;
mod other_branches;
mod peers;
mod pool;
mod proposals;
mod queries;
mod regroup;
mod speed_tests;
pub(crate) mod step;
mod sum_checks;
mod sum_reports;
mod summing;
mod sums;
mod sync;
mod wal;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::agreement::Output;
use crate::chain::beacon::VrfKeys;
use crate::chain::border::{Message, sums_entry};
use crate::chain::slices::SignedSum;
use crate::chain::{ChainState, Draft, StateCache, subject};
use crate::config::{PROTOCOL, RunConfig};
use crate::types::*;
use crate::wire::{Body, Keys, Signed};
use advance::Timing;
use amendments::Amendments;
use audits::Audits;
use context::{Context, Outbox, Topology};
use contributions::{Contributions, Training};
use deadline::Deadline;
use event::{Effect, Event, Timer};
use jobs::Done;
use leaving::Leaving;
use peers::Peers;
use pool::Pool;
use proposals::Proposals;
use regroup::Regrouping;
use speed_tests::{NewClaim, SpeedTests};
use step::{Heard, Input, Outputs};
use sum_checks::SumChecks;
use sum_reports::SumReports;
use summing::Summing;
use sums::Sums;
use sync::ChainSync;

pub use amendments::OpenAmendment;
pub use consent::Consent;
pub use deadline::longest_round_secs;
pub use peers::first_sequence;

/// A peer sends a heartbeat this often, and repeats messages that may have been lost.
const TICK: Micros = SECOND;
/// Without news, this peer looks at the sums at most this often. Each heartbeat asks for a look.
const SUMS_PAUSE: Micros = SECOND / 4;
/// The highest view (attempt to agree on a round's record) that a message may name. Liars with more than a third of the
/// weight could make the others skip to any view, so there must be a limit. Honest peers reach it only after more than
/// a month of failed views, because late views last a minute each.
const MAX_VIEW: View = 1 << 16;

/// Returns the number of past rounds that the protocol keeps in memory. It needs them for audits and to change to
/// another branch. If a branch begins earlier, the store has the records.
pub fn history_window(config: &RunConfig) -> u64 {
    let verdicts = config.verification.verdict_rounds.saturating_mul(2);
    config.membership.finality_rounds.max(verdicts).saturating_add(2)
}

/// The data with which a new state machine begins.
pub struct Setup {
    pub config: Arc<RunConfig>,
    pub keys: Keys,
    /// The state after the last decided record, or the genesis.
    pub chain: ChainState,
    /// The last decided records, oldest first, each with the state before it. They are needed when this peer meets
    /// another branch (R21), and for audits. There may be fewer than [`history_window`].
    pub history: Vec<(ChainState, Arc<CertifiedRecord>)>,
    /// The write-ahead log since the last decision. `None` if it was lost: then this peer observes one round before it
    /// signs anything (R19).
    pub wal: Option<Vec<Vec<u8>>>,
    /// The payout address with which this peer asks to join whenever it is not a member. `None`: it never asks to join.
    pub join: Option<String>,
    /// Heartbeats are numbered from here. The number must be above those of all heartbeats that this peer sent before a
    /// restart ([`first_sequence`]).
    pub sequence: u64,
    /// The last round in which this peer takes part. Afterwards it only serves data to others.
    pub last_round: Option<Round>,
    /// Only in simulations: results of record checks, which all peers of this process share.
    pub cache: Option<Arc<StateCache>>,
}

/// One peer of a run, as a state machine. The module documentation lists the parts that it consists of.
pub struct State {
    ctx: Context,
    peers: Peers,
    contributions: Contributions,
    training: Training,
    proposals: Proposals,
    pool: Pool,
    amendments: Amendments,
    leaving: Leaving,
    audits: Audits,
    speed_tests: SpeedTests,
    regrouping: Regrouping,
    sync: ChainSync,
    sums: Sums,
    summing: Summing,
    sum_checks: SumChecks,
    sum_reports: SumReports,
    /// The time of the last look at the sums, and how many commits and sums were available then. `None` after other news.
    looked: Option<(Micros, usize)>,
    /// The commits in this peer's log.
    logged_commits: Vec<Commit>,
    /// Durations measured in the last decided round, for the notice to the user.
    timing: Timing,
    /// Whether the write-ahead log is complete. If not, this peer observes one round before it signs anything (R19).
    is_log_whole: bool,
    out: Outbox,
}

impl State {
    /// Creates a peer whose last decided record is that of `setup.chain`. Call [`State::start`] next.
    pub fn new(setup: Setup) -> Self {
        let share = |state: &ChainState| match &setup.cache {
            Some(cache) => cache.share(state),
            None => Arc::new(state.clone()),
        };
        let (chain, history) = (share(&setup.chain), setup.history.iter());
        let parent_view = setup.history.last().map_or(0, |(_, one)| one.certificate.slot.view);
        let log = wal::read(setup.wal.as_deref().unwrap_or_default());
        let mut ctx = Context {
            vrf: VrfKeys::derive(&setup.keys),
            scheme: setup.keys.scheme(),
            now: 0,
            history: history
                .map(|(state, decided)| (decided.record.slot.round, (share(state), decided.clone())))
                .collect(),
            voters: Arc::new(chain.voters()),
            topology: Topology::default(),
            assignment: chain.assignment(&setup.config),
            seats: Default::default(),
            timing: setup.config.timing.clone(),
            steering: setup.config.steering(),
            amended: Hash::default(),
            newest_protocol: PROTOCOL,
            model: None,
            parent_view,
            round_began: 0,
            deadline: Deadline::default(),
            observing: false,
            leaving: false,
            last_round: setup.last_round,
            cache: setup.cache,
            chain,
            config: setup.config,
            keys: setup.keys,
        };
        ctx.follow_charter();
        let mut regrouping = Regrouping::default();
        if let Some(branch) = regrouping.recall(&ctx, log.statements, log.began) {
            ctx.voters = Arc::new(branch.voters());
            ctx.chain = Arc::new(branch);
            ctx.parent_view = 0;
        }
        Self {
            peers: Peers::new(setup.sequence),
            contributions: Contributions::default(),
            training: Training::default(),
            proposals: Proposals::new(&ctx, log.agreement),
            pool: Pool::new(setup.join),
            amendments: Amendments::default(),
            leaving: Leaving::default(),
            audits: Audits::default(),
            speed_tests: SpeedTests::default(),
            regrouping,
            sync: ChainSync::default(),
            sums: Sums::default(),
            summing: Summing::default(),
            sum_checks: SumChecks::default(),
            sum_reports: SumReports::default(),
            looked: None,
            logged_commits: log.commits,
            timing: Timing::default(),
            is_log_whole: setup.wal.is_some() && log.whole,
            out: Outbox::default(),
            ctx,
        }
    }

    /// Lets a simulated peer act as a later release.
    pub(crate) fn know_protocol(&mut self, protocol: u16) {
        self.ctx.newest_protocol = protocol;
    }

    /// Takes one input, and returns what to do about it.
    pub(crate) fn step(&mut self, now: Micros, input: Input<'_>) -> Outputs {
        if self.is_key_in_use() {
            return Outputs::default(); // the other process with this key continues
        }
        self.ctx.now = now;
        match input {
            Input::Start => self.on_start(),
            Input::Event(event) => self.on_event(event),
            Input::Submitted(message) => self.on_submitted(message),
            Input::Done(done) => self.on_done(done),
        }
        self.out.take()
    }

    fn on_start(&mut self) {
        let now = self.ctx.now;
        self.out.push(Effect::SetTimer(Timer::Tick, now + TICK));
        self.connect(&self.ctx.chain.clone());
        // A peer that is the only voter may vote without its log: no other voter could receive two different votes from
        // it.
        let votes = self.is_log_whole || self.ctx.chain.voters().len() == 1;
        if !votes {
            self.out.push(Effect::Persist(wal::lost()));
        }
        self.training.take_spent(now);
        if self.ctx.chain.fork.is_some() {
            let seen = self.proposals.recall_polka(&self.ctx);
            self.regrouping.recover(&self.ctx, seen);
        }
        self.start_round(votes);
        if votes {
            self.order_audits();
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Message { from, message } => self.on_message(from, &message),
            Event::Timer(Timer::Tick) => self.tick(),
            Event::Timer(Timer::Collect) => self.propose(),
            Event::Timer(Timer::Heartbeat) => self.send_heartbeat(),
            Event::Timer(Timer::Agreement(timer)) => {
                self.move_deadline();
                self.vote_on_early_proposals();
                let outputs = self.proposals.on_timeout(&self.ctx, timer);
                self.run_engine(outputs);
            }
            Event::Trained { branch, round, update } => {
                self.training.on_trained(&self.ctx, branch, round, update);
                self.continue_training();
            }
            Event::BlobHeld { blob } => self.on_blob(blob),
            Event::BlobBad { blob, reason } => self.on_bad_blob(blob, reason),
            Event::Applied {
                branch,
                round,
                model_root,
            } => self.applied(branch, round, model_root),
            Event::Audited(verdict) => {
                self.audits.on_verdict(verdict);
                self.send_due_verdicts();
                self.continue_training();
            }
            Event::SpeedAnswered(answer) => {
                if let Some(claim) = self.speed_tests.claim(&self.ctx, answer) {
                    self.on_speed_claim(claim);
                }
            }
            Event::SpeedChecked { key, outcome } => {
                if self.speed_tests.on_checked(key, outcome, &mut self.out) {
                    self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
                    self.vote_on_ready_proposals();
                    self.propose();
                }
            }
            Event::Records { from, records } => self.on_records(from, records),
            Event::ForkFound { from, fork, records } => self.on_fork_found(from, fork, records),
            Event::SameRecords { from, round } => self.sync.on_same_records(&self.ctx, from, round, &mut self.out),
            Event::UnknownRecords { from } => self.sync.on_unknown_records(&self.ctx, from, &mut self.out),
            Event::Leave => self.leave(),
        }
        self.proposals.forward(&self.ctx, &self.peers, &mut self.out);
    }

    /// Takes an amendment or a ballot from this peer's user, and sends it to the others for as long as the amendment is
    /// open. Does nothing if this peer has the message already, or if it is of no use now.
    fn on_submitted(&mut self, signed: &Signed) {
        let (ctx, out) = (&self.ctx, &mut self.out);
        if signed.body.slot().run == ctx.chain.agreed.run && signed.verify(ctx.scheme).is_ok() {
            match Message::read(signed, ctx.rules()) {
                Ok(Message::Amendment(amendment)) => self.amendments.on_amendment(ctx, signed, amendment, true, out),
                Ok(Message::Ballot(ballot)) => self.amendments.on_ballot(ctx, signed, ballot, true, out),
                _ => {}
            }
        }
    }

    /// Takes a message whose signature was verified.
    fn on_message(&mut self, from: PeerId, signed: &Arc<Signed>) {
        let (signer, slot) = (signed.signer, signed.body.slot());
        let message = match Message::read(signed, self.ctx.rules()) {
            Ok(message) => message,
            Err(error) => return self.out.reject(signer, "message", error.to_string()),
        };
        if let Message::Join(join) = message {
            self.out
                .pass_up(Heard::Joiner(signed.clone(), join.clone(), from == signer));
        }
        match message {
            Message::Name(version, text) => self.out.pass_up(Heard::Name(signed.clone(), version, text)),
            _ if signer == self.ctx.me() => self.on_own_message(signed),
            _ if slot.run != self.ctx.chain.agreed.run => {
                self.out.reject(signer, signed.body.name(), "for another run")
            }
            _ if slot.view > MAX_VIEW => {
                let reason = format!("expected a view up to {MAX_VIEW}, found {}", slot.view);
                self.out.reject(signer, signed.body.name(), reason);
            }
            // These may come from stewards and former members, so each part checks the signer itself.
            Message::Amendment(one) => self
                .amendments
                .on_amendment(&self.ctx, signed, one, false, &mut self.out),
            Message::Ballot(one) => self.amendments.on_ballot(&self.ctx, signed, one, false, &mut self.out),
            Message::Signature(signature) => self.leaving.on_signature(&self.ctx, signer, signature),
            Message::Report(report) => self.sum_reports.on_report(&self.ctx, report, &mut self.out),
            Message::Request(slot, record) if from == signer => {
                self.proposals.on_request(&self.ctx, signer, (slot, record))
            }
            Message::Sum(sum) if self.ctx.is_member(&signer) => {
                self.on_sum(sum);
                self.on_news_of_sums();
            }
            Message::Request(..) | Message::Sum(_) | Message::Unknown => {}
            _ if !self.hear_signer(from, signed) => {}
            Message::Heartbeat => self.on_heartbeat(from, signed),
            Message::Commit => self.on_commit(signed),
            Message::Proposal | Message::Vote => self.on_ballot(signed),
            Message::Join(_) | Message::Leave => self.pool.on_request(&self.ctx, Signed::clone(signed), &mut self.out),
            Message::Verdict => self.pool.on_verdict(&self.ctx, Signed::clone(signed), &mut self.out),
            Message::Evidence => self.pool.on_evidence(&self.ctx, Signed::clone(signed), &mut self.out),
            Message::Speed => self.on_speed_claim(Signed::clone(signed)),
            Message::Regroup(statement) => self.on_regroup_statement(signed, statement),
        }
    }

    /// Takes note of a message's signer, and returns whether the message counts.
    fn hear_signer(&mut self, from: PeerId, message: &Signed) -> bool {
        let signer = message.signer;
        // Anybody can create any number of keys. So this peer ignores messages of strangers (peers that are not
        // members) that others pass on, except requests to join.
        let is_stranger = !self.ctx.is_member(&signer) && !matches!(message.body, Body::Join(_));
        if is_stranger && from != signer {
            return false;
        }
        if is_stranger && !matches!(message.body, Body::Heartbeat(_)) {
            // The signer may be a member on another branch, or may have joined in a record that this peer lacks. This
            // peer ignores the message, but asks the signer for records.
            self.sync
                .request_records(&self.ctx, signer, message.body.slot(), &mut self.out);
            return false;
        }
        if from == signer && self.ctx.is_member(&signer) {
            self.peers.on_direct_message(&self.ctx, signer);
        }
        true
    }

    /// Sets the pass with which this peer asks to join a private run.
    pub fn with_pass(mut self, guest: Option<crate::pass::Guest>) -> Self {
        self.pool.guest = guest;
        self
    }

    /// Takes a message with this peer's own signature. Either others sent this peer's message back, or another process
    /// uses the same key.
    fn on_own_message(&mut self, message: &Signed) {
        match &message.body {
            Body::Heartbeat(heartbeat) => self.peers.on_own_heartbeat(&self.ctx, heartbeat),
            Body::Vote(vote) if (vote.slot.branch, vote.slot.round) == self.ctx.height() => self.on_ballot(message),
            _ => {}
        }
    }

    /// Returns whether a message is for another branch, or at least two rounds ahead. If so, asks its signer for the
    /// missing records.
    fn is_ahead(&mut self, message: &Signed) -> bool {
        let slot = message.body.slot();
        let is_ahead = self.ctx.is_ahead(slot);
        if is_ahead {
            self.sync
                .request_records(&self.ctx, message.signer, slot, &mut self.out);
        }
        is_ahead
    }

    fn on_heartbeat(&mut self, from: PeerId, message: &Signed) {
        let signer = message.signer;
        let Some(heartbeat) = self.peers.check_heartbeat(&self.ctx, from, message, &mut self.out) else {
            return;
        };
        // A branch that begins before the first record knows no other founder.
        let is_founder = || self.ctx.rules().remembers_founders() && self.ctx.is_founder(&signer);
        if self.ctx.has_worked(&signer) || self.ctx.is_outside() || is_founder() {
            self.sync.compare_tips(&self.ctx, signer, heartbeat, &mut self.out);
        }
        let has_left = self.ctx.chain.has_left(&signer) && self.ctx.chain.agreed.statements.is_signer(&signer);
        // A sender that is ahead, or on another branch, may take this peer for a stranger and answer every answer.
        let is_known =
            heartbeat.slot.branch == self.ctx.slot().branch && heartbeat.tip_round <= self.ctx.chain.agreed.round;
        if has_left && is_known && self.ctx.is_member(&self.ctx.me()) {
            // A signer that waits for its hand-over must hear that the members are alive.
            return self.peers.send_tip(&self.ctx, signer, &mut self.out);
        }
        if !self.ctx.is_member(&signer) {
            return self.peers.answer_stranger(&self.ctx, signer, heartbeat, &mut self.out);
        }
        self.peers.store_heartbeat(message, heartbeat);
        if heartbeat.slot == self.ctx.slot() {
            self.contributions.count_holder(&self.ctx, &signer, heartbeat);
            self.vote_on_speed_tests();
            self.vote_on_early_proposals();
        }
        self.propose();
    }

    fn on_commit(&mut self, message: &Signed) {
        if self.is_ahead(message) {
            return;
        }
        let held = self.contributions.held_members().len();
        self.contributions
            .on_commit(&self.ctx, &self.peers, message, &mut self.out);
        // An empty commit has no blob whose arrival would be reported.
        if (self.ctx.is_idle() || self.ctx.is_sliced()) && self.contributions.held_members().len() > held {
            self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
            self.fetch_pieces(Some(&message.signer));
        }
    }

    /// Takes a proposal or vote.
    fn on_ballot(&mut self, message: &Signed) {
        if self.is_ahead(message) {
            return;
        }
        let outputs = self.proposals.on_message(&self.ctx, message);
        // Other members should not wait until this peer has logged and checked a proposal.
        self.proposals.forward(&self.ctx, &self.peers, &mut self.out);
        self.run_engine(outputs);
        if self.proposals.has_objections() {
            self.vote_on_ready_proposals();
        }
        self.vote_on_speed_tests();
    }

    fn on_speed_claim(&mut self, message: Signed) {
        if self.is_ahead(&message) {
            return;
        }
        let Some(claim) = self.speed_tests.on_claim(&self.ctx, &message, &mut self.out) else {
            return;
        };
        self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
        let is_silent = self.ctx.observing && message.signer == self.ctx.me();
        match claim {
            NewClaim::Second => self.ctx.send(message, &mut self.out),
            NewClaim::First if is_silent => {}
            NewClaim::First => self.ctx.relay(message, &mut self.out),
        }
        self.vote_on_speed_tests();
        self.propose();
    }

    fn on_regroup_statement(&mut self, message: &Signed, statement: &Regroup) {
        let fork = self.ctx.chain.certified();
        if statement.slot != fork.next_slot() || statement.tip != fork.agreed.record {
            return self
                .sync
                .request_records(&self.ctx, message.signer, statement.slot, &mut self.out);
        }
        if self.regrouping.on_statement(&self.ctx, message.clone(), &mut self.out) {
            self.start_agreed_branch();
        }
    }

    /// Notes that this peer holds all shards (parts) of a blob, the data of a contribution, and that they decode.
    fn on_blob(&mut self, blob: Hash) {
        if self.regrouping.recovers(&blob) {
            self.contributions.on_recovered_blob(blob);
        } else if self.ctx.is_sliced() {
            return self.on_sum_held(blob);
        } else {
            let authors = self.authors(&blob);
            if authors.is_empty() {
                return;
            }
            if self.contributions.on_blob(&self.ctx, blob, &authors) {
                self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
            }
        }
        self.vote_on_ready_proposals();
        self.propose();
    }

    fn on_bad_blob(&mut self, blob: Hash, reason: String) {
        let authors = self.authors(&blob);
        if authors.is_empty() {
            return;
        }
        self.contributions.on_bad_blob(blob);
        for author in authors {
            self.out.reject(author, "contribution", reason.clone());
        }
        self.propose();
    }

    /// Returns the members whose contributions contain this blob, according to their commits or to a pending proposal.
    fn authors(&self, blob: &Hash) -> BTreeSet<PeerId> {
        let sums = self.sums.blobs(&self.ctx).map(|(_, one)| one);
        let named = self.proposals.contributions().chain(sums);
        let named = named.filter(|one| one.commit.blob == *blob).map(|one| one.member);
        self.contributions.authors(blob).chain(named).collect()
    }

    /// Sends heartbeats, and repeats messages that may have been lost, once a second.
    fn tick(&mut self) {
        self.out.push(Effect::SetTimer(Timer::Tick, self.ctx.now + TICK));
        self.pool.ask_to_join(&self.ctx, &mut self.out);
        self.send_heartbeat();
        self.peers.contact_absent_peer(&self.ctx, &mut self.out);
        self.contributions.fetch_missing(&self.ctx, &self.peers, &mut self.out);
        self.fetch_named();
        self.tick_slices();
        if !self.ctx.observing {
            let is_listed = self.sums.lists_own(&self.ctx);
            self.contributions
                .repeat_commits(&self.ctx, &self.peers, is_listed, &mut self.out);
            self.proposals.repeat_votes(&self.ctx, &mut self.out);
            self.pool.repeat_verdicts(&self.ctx, &mut self.out);
        }
        self.amendments.repeat(&self.ctx, &mut self.out);
        self.hand_over();
        self.vote_on_early_proposals();
        self.propose();
        self.regrouping.repeat_proof(&mut self.out);
        self.pool.repeat_evidence(&self.ctx, &mut self.out);
        self.speed_tests.repeat_claim(&self.ctx, &mut self.out);
        self.speed_tests.check_openings(&self.ctx, &self.peers, &mut self.out);
        if self
            .regrouping
            .tick(&self.ctx, &self.peers, &self.proposals, &mut self.out)
        {
            self.start_agreed_branch();
        }
    }

    fn send_heartbeat(&mut self) {
        let (held, speeds) = (self.contributions.held_members(), self.speed_tests.bits(&self.ctx));
        self.peers.send_heartbeat(&self.ctx, held, speeds, &mut self.out);
    }

    fn leave(&mut self) {
        self.ctx.leaving = true;
        self.ask_to_leave();
        if self.ctx.rules().hands_over() {
            let leavers = self.pool.leavers();
            self.leaving.update(&self.ctx, &self.peers, &leavers, &mut self.out);
        }
    }

    fn ask_to_leave(&mut self) {
        if self.ctx.is_member(&self.ctx.me()) {
            let slot = self.ctx.slot();
            let request = self.ctx.sign_and_send(Body::Leave(Leave { slot }), &mut self.out);
            // This peer may stay for long enough to propose the record with its own request.
            if self.ctx.rules().hands_over() {
                self.pool.on_request(&self.ctx, request, &mut self.out);
            }
        }
    }

    /// Takes the next step of a hand-over, if one is needed (R30).
    fn hand_over(&mut self) {
        if !self.ctx.rules().hands_over() {
            return;
        }
        if self.ctx.leaving {
            self.ask_to_leave();
        }
        let leavers = self.pool.leavers();
        self.leaving.update(&self.ctx, &self.peers, &leavers, &mut self.out);
        if self.leaving.is_proposal_overdue(&self.ctx) {
            let outputs = self.proposals.skip_first_proposer(&self.ctx);
            self.run_engine(outputs);
        }
    }

    /// Sends the commit (the signed description of this peer's contribution) if local training has finished, or starts
    /// training if it has not begun. Does nothing while this peer only observes (restart, R19), or if the branch
    /// recovers a proposal from before the split: then the work of this round is already done (regroup, R20).
    fn continue_training(&mut self) {
        let trains = !self.ctx.leaving && !self.ctx.is_finished() && self.ctx.is_member(&self.ctx.me());
        if trains && !self.ctx.observing && !self.regrouping.is_recovering() {
            self.publish_commit();
            if self.logged_commit().is_none() {
                self.training.train(&self.ctx, &mut self.out);
            }
        }
    }

    /// The commit that this peer has signed for the round in progress, if the round sums by slice.
    fn logged_commit(&self) -> Option<&Commit> {
        self.logged_commits.iter().find(|commit| commit.slot == self.ctx.slot())
    }

    /// Signs and sends the commit for this peer's own contribution, once the contribution is ready (R8).
    fn publish_commit(&mut self) {
        let member = self.ctx.me();
        let commit = match self.ctx.is_idle() {
            true => {
                let is_busy = self.audits.is_busy() || self.sum_checks.is_busy(&self.ctx, &self.sum_reports.audits);
                idle::commit(&self.ctx, is_busy)
            }
            false => self
                .logged_commit()
                .cloned()
                .or_else(|| self.training.commit(&self.ctx)),
        };
        let Some(commit) = commit.filter(|_| !self.contributions.has_commit_of(&member)) else {
            return;
        };
        let message = self.ctx.keys.sign(&Body::Commit(commit.clone()));
        let blob = commit.blob;
        let contribution = Contribution {
            member,
            commit,
            signature: message.signature,
        };
        let (chain, config) = (&self.ctx.chain, &self.ctx.config);
        if let Err(violation) = chain.check_commit(config, &self.ctx.assignment, &contribution, self.ctx.scheme) {
            let warning = format!("this peer's own contribution breaks a rule and was not sent: {violation}");
            return self.out.warn(warning);
        }
        if self.ctx.is_sliced() && self.logged_commit().is_none() {
            self.out.push(Effect::Persist(wal::commit(&contribution.commit)));
            self.logged_commits.push(contribution.commit.clone());
        }
        self.contributions.add(&self.ctx, contribution);
        self.ctx.pass_commit_on(&message, &mut self.out);
        self.ctx.send(message, &mut self.out);
        if self.ctx.is_idle() || self.ctx.is_sliced() {
            self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
            self.fetch_pieces(Some(&member));
        }
        self.on_blob(blob);
    }

    /// Carries out the outputs of the agreement engine.
    fn run_engine(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::GetRecord { view, .. } => {
                    self.proposals.on_awaited(view);
                    self.propose();
                }
                Output::Check { view, record, .. } => self.on_proposal(view, record),
                Output::Persist(entry) => self.proposals.persist(entry, &mut self.out),
                Output::Publish(message) => self.proposals.publish(&self.ctx, &self.peers, message, &mut self.out),
                Output::SetTimer(timer, at) => self.out.push(Effect::SetTimer(Timer::Agreement(timer), at)),
                Output::CancelTimer(timer) => self.out.push(Effect::CancelTimer(Timer::Agreement(timer))),
                Output::Decided { record, certificate } => {
                    self.speed_tests.on_decided_here();
                    let decided = CertifiedRecord {
                        record: (*record).clone(),
                        certificate,
                        regroup: self.regrouping.take_proof(),
                    };
                    return self.decided(Arc::new(decided));
                }
                Output::Equivocation { peer, what, evidence } => {
                    self.out.reject(peer, what, "two messages for one slot");
                    if let Some(evidence) = evidence {
                        self.pool.report_equivocation(&self.ctx, *evidence, &mut self.out);
                    }
                }
            }
        }
    }

    /// Proposes a record if it is this peer's turn. In view 0, waits until all expected contributions are available or
    /// the deadline has passed (R10).
    fn propose(&mut self) {
        self.move_deadline();
        let (Some(view), Some(model_root)) = (self.proposals.awaited_view(), self.ctx.model) else {
            return;
        };
        let required = self.regrouping.required_polka_view(view);
        if required.is_some() {
            // The first record of a branch must count the contributions of an old record that had a polka in view
            // `required` or later; voters refuse any other (R20). So this peer proposes nothing until it knows this old
            // record and holds its contributions.
            let mut recovered = self.regrouping.recovered_update();
            let is_held = recovered.all(|one| self.contributions.holds(&one.commit.blob));
            if self.regrouping.recovered_view() < required || !is_held {
                return;
            }
        } else if view == 0 && (!self.leaving.is_hurried() || self.sums.complete_at(&self.ctx).is_some()) {
            // A hand-over waits for the last sums, because voters would refuse a record with only some of them.
            let deadline = self.ctx.deadline.at();
            if self.ctx.now < deadline {
                let complete = match self.ctx.is_idle() {
                    true => idle::complete_at(&self.ctx, &self.peers, &self.contributions),
                    false if self.ctx.is_sliced() => self.sums.complete_at(&self.ctx),
                    false => self.contributions.complete_at(&self.ctx, &self.peers),
                };
                match complete.filter(|at| *at < deadline) {
                    Some(at) if at <= self.ctx.now => {}
                    Some(at) => return self.out.push(Effect::SetTimer(Timer::Collect, at)),
                    None if self.ctx.deadline.has_moved() => {
                        return self.out.push(Effect::SetTimer(Timer::Collect, deadline));
                    }
                    None => return,
                }
            }
        }
        let record = self.draft_record(view, model_root);
        let outputs = self.proposals.propose(&self.ctx, view, record);
        self.run_engine(outputs);
    }

    fn draft_record(&self, view: View, model_root: Hash) -> Record {
        let (ctx, round) = (&self.ctx, self.ctx.height().1);
        let carried = self.regrouping.recovered_proposal(ctx);
        let (sums, contributions) = match carried {
            Some(_) => (Vec::new(), self.regrouping.recovered_contributions().cloned().collect()),
            None if ctx.is_sliced() => self.sums.proposal(ctx, &self.contributions),
            None => (Vec::new(), self.contributions.available(ctx, model_root)),
        };
        // A silent member can speak just before the proposal arrives, and others then refuse the record. So this may cost
        // one view at most.
        let evicted = match view {
            0 => self.peers.members_to_evict(ctx),
            _ => Vec::new(),
        };
        let mut changes = self.leaving.add_signatures(ctx, self.pool.changes(ctx, evicted));
        changes.extend(self.amendments.enactment(ctx));
        changes.extend(sums_entry(ctx.slot().run, &sums));
        changes.extend(self.sum_reports.entry(ctx));
        changes.sort_by_key(subject);
        let draft = Draft {
            parent_view: ctx.parent_view,
            changes,
            contributions,
            model_root,
            verdicts: self.pool.verdicts(ctx),
            evidence: self.pool.evidence(ctx),
            speeds: self.speed_tests.steps(ctx, &self.peers, view),
            beacon: ctx.vrf.beacon(ctx.me(), &ctx.chain.agreed.seed, round, view),
            recovered: carried,
        };
        ctx.chain.draft(&ctx.config, draft)
    }

    /// Takes a proposal from the agreement engine. If its record follows the rules, keeps the proposal until this peer
    /// holds all contributions that the record names, and can vote (R11).
    fn on_proposal(&mut self, view: View, record: Arc<Record>) {
        let hash = record.hash();
        if !self.proposals.is_pending(view, &hash) {
            let refused = match self.check_rules(view, &record, hash) {
                Ok(()) => {
                    self.take_commits(&record);
                    let objection = self.proposals.add(&self.ctx, &self.peers, view, record.clone(), hash);
                    self.fetch_named();
                    objection
                }
                Err(reason) => Some(reason),
            };
            if let Some(reason) = refused {
                let proposer = self.ctx.voters.proposer(record.slot.round, view);
                self.out.reject(proposer, "proposal", reason);
            }
        }
        self.vote_on_ready_proposals();
    }

    fn check_rules(&self, view: View, record: &Record, hash: Hash) -> Result<(), String> {
        if record.beacon.view > view {
            return Err("its beacon is from a later view".into());
        }
        // Lock carry-over (R20): if some record had a polka before the regroup, the first record of the branch must
        // recover it: count the same contributions.
        let recovered = record.recovered.as_ref().map(|carried| carried.polka.view);
        let required = self.regrouping.required_polka_view(view);
        if recovered < required {
            return Err(format!(
                "polka carried over: expected view {required:?} or later, found {recovered:?}"
            ));
        }
        let checked = self.ctx.check(record, hash);
        checked.map(drop).map_err(|violation| violation.to_string())
    }

    /// Takes the commits and sums that a proposed record contains. Some may not have reached this peer before.
    fn take_commits(&mut self, record: &Record) {
        // If the record recovers a proposal from before the regroup (R20), its commits belong to the old branch, not to
        // this slot.
        for contribution in record.contributions.iter().filter(|_| record.recovered.is_none()) {
            self.on_commit(&Signed {
                signer: contribution.member,
                body: Body::Commit(contribution.commit.clone()),
                signature: contribution.signature,
            });
        }
        record.sums().into_iter().for_each(|signed| self.on_sum(signed));
    }

    /// Requests the blobs (contributions' data) that pending proposals name, and those of the old proposal that this
    /// branch recovers (R20).
    fn fetch_named(&mut self) {
        let recovered = self.regrouping.recovered_update();
        let named = self.proposals.contributions().chain(recovered);
        self.contributions.fetch_named(&self.ctx, named, &mut self.out);
    }

    /// Votes for the pending proposals that now fulfil all conditions (voting, R11; no censorship, R12).
    fn vote_on_ready_proposals(&mut self) {
        let (ctx, peers) = (&self.ctx, &self.peers);
        let ready = self.proposals.take_ready(
            ctx,
            peers,
            (&self.contributions, &self.sums),
            &self.speed_tests,
            self.leaving.is_hurried(),
        );
        for hash in ready {
            let outputs = self.proposals.accept(&self.ctx, hash);
            self.run_engine(outputs);
        }
    }

    /// Checks pending proposals with speed-test results again, because new heartbeats or votes may have confirmed the
    /// results.
    fn vote_on_speed_tests(&mut self) {
        if self.proposals.has_speed_tests() {
            self.vote_on_ready_proposals();
        }
    }

    /// Checks pending proposals again that may have come too early: before the deadline (R12, R31), or a summer's turn (R36).
    fn vote_on_early_proposals(&mut self) {
        if self.ctx.is_idle() || self.ctx.rules().adapts_deadline() {
            self.vote_on_ready_proposals();
        }
    }

    fn send_due_verdicts(&mut self) {
        for message in self.audits.take_due(&self.ctx) {
            self.pool.on_verdict(&self.ctx, message, &mut self.out);
        }
    }

    fn order_audits(&mut self) {
        self.send_due_verdicts();
        self.audits.start_new(&self.ctx, &mut self.out);
        self.check_sums();
    }
}

/// Sums by slice (R35 to R37).
impl State {
    /// Takes the result of a job.
    fn on_done(&mut self, done: Done) {
        match done {
            Done::Fetched(one, pieces) if self.contributions.commit_of(&one.member) == Some(&one) => {
                self.summing.on_fetched(&self.ctx, one.member, &pieces, &mut self.out);
                self.on_news_of_sums();
            }
            Done::Summed(sum) if sum.slot == self.ctx.slot() => {
                let signed = sum.sign(&self.ctx.keys);
                self.ctx.send(signed.to_message(), &mut self.out);
                let blob = signed.sum.blob(&signed.summer);
                if self.sums.on_sum(&self.ctx, signed, &mut self.out) {
                    self.on_sum_held(blob);
                }
            }
            Done::Checked {
                slot,
                slice,
                matches,
                inputs,
            } => {
                self.sum_checks.on_checked((slot, slice), matches, inputs);
                self.send_reports();
                self.continue_training();
            }
            Done::Fetched(..) | Done::Summed(_) => {}
        }
    }

    fn start_slices(&mut self) {
        (self.sums, self.summing) = (Sums::default(), Summing::new(&self.ctx));
        self.looked = None;
        self.sum_reports.start_round(&self.ctx);
        self.sum_checks.start_round(&self.ctx, &self.sum_reports.audits);
    }

    fn on_sum(&mut self, signed: SignedSum) {
        let blob = signed.sum.blob(&signed.summer);
        if self.sums.on_sum(&self.ctx, signed, &mut self.out) {
            self.fetch_sums(|other| *other == blob);
        }
    }

    fn fetch_sums(&mut self, is_wanted: impl Fn(&Hash) -> bool) {
        let (ctx, contributions) = (&self.ctx, &self.contributions);
        for (bit, one) in self.sums.blobs(ctx).filter(|(_, one)| is_wanted(&one.commit.blob)) {
            contributions.fetch_from_holders(ctx, &self.peers, one, Some(bit), &mut self.out);
        }
    }

    /// Notes that this peer holds a sum, and that it decodes.
    fn on_sum_held(&mut self, blob: Hash) {
        let bit = self.sums.blobs(&self.ctx).find(|(_, one)| one.commit.blob == blob);
        let bit = bit.map(|(bit, _)| bit);
        if bit.is_some() || self.proposals.contributions().any(|one| one.commit.blob == blob) {
            self.contributions.on_sum(&self.ctx, blob, bit);
            self.peers.schedule_heartbeat(&self.ctx, &mut self.out);
            self.on_news_of_sums();
        }
    }

    /// Requests this peer's pieces of a member's contribution, or of all.
    fn fetch_pieces(&mut self, member: Option<&PeerId>) {
        let fetch = |one| self.summing.fetch(&self.ctx, one, &mut self.out);
        match member {
            Some(member) => self.contributions.commit_of(member).into_iter().for_each(fetch),
            None => self.contributions.commits().for_each(fetch),
        }
    }

    fn on_news_of_sums(&mut self) {
        self.looked = None;
        self.propose();
        self.vote_on_ready_proposals();
    }

    /// Computes the summers' turns, moves the round's deadline to the last of them, and orders this peer's sums.
    fn follow_sums(&mut self) {
        let (now, available) = (self.ctx.now, self.contributions.available_count());
        if self
            .looked
            .is_some_and(|(at, count)| count == available && now < at + SUMS_PAUSE)
        {
            return;
        }
        self.looked = Some((now, available));
        let (ctx, peers, contributions) = (&self.ctx, &self.peers, &self.contributions);
        let announce_by = self.summing.move_deadline(ctx, peers, contributions);
        self.sums.update(ctx, peers, contributions, announce_by);
        if !self.regrouping.is_recovering() {
            self.summing.order(ctx, peers, contributions, &self.sums, &mut self.out);
        }
        // Without a living quorum nothing becomes available, and a regroup (R20) must not be delayed.
        match peers.has_quorum(ctx) {
            true => self.ctx.deadline.wait_until(self.sums.ends_at()),
            false => self.ctx.deadline.stop_waiting(now),
        }
    }

    /// Repeats what may have been lost, once a second.
    fn tick_slices(&mut self) {
        self.fetch_sums(|_| true);
        self.fetch_pieces(None);
        if !self.ctx.observing {
            self.sums
                .repeat(&self.ctx, &self.peers, &self.contributions, &mut self.out);
            self.sum_reports.repeat(&self.ctx, &mut self.out);
            self.check_sums();
        }
    }

    fn check_sums(&mut self) {
        self.sum_checks.order(&mut self.out);
        self.send_reports();
    }

    fn send_reports(&mut self) {
        let reports = self.sum_checks.reports(&self.ctx, &self.sum_reports.audits).collect();
        self.sum_reports.send(&self.ctx, reports, &mut self.out);
    }
}
