//! The protocol of one peer, as a state machine without sockets, clocks or disks: `State::step` takes an event and
//! returns what to do. The same code runs in the simulator ([`crate::sim`]) and on the network ([`crate::node`]).
//!
//! [`State`] consists of parts with private fields. A part reads the context (agreed state, keys, time) and some other
//! parts, and puts its effects into one outbox. Parts never change each other: [`State`] passes the results of one part
//! to the others. The folder `state` continues this file. In `state`, the functions of `advance.rs`
//! append records and change to another branch (a
//! separate continuation of the run after a split), and `gathering.rs` takes a roster. No other code changes the chain. `queries.rs` has the functions that
//! only read.
//!
//! | file | what its part keeps |
//! |---|---|
//! | `peers` | heartbeats: which members are alive, and which contributions they hold |
//! | `contributions` | this peer's own training; commits and blobs of the round |
//! | `sums`, `summing` | if the run sums by slice: all sums of the round; this peer's own |
//! | `sum_checks`, `sum_reports` | the sums that this peer audits; reports for the next records |
//! | `opinions` | in an open run: the summers' checks of each other's sums |
//! | `step` | no state; all inputs and outputs |
//! | `jobs` | no state; the work that these five order from the driver |
//! | `deadline` | how long the round waits for contributions |
//! | `workers` | no state; with validators, it says which members a round waits for |
//! | `idle` | no state; it times the rounds after the last training |
//! | `proposals` | proposed records and the votes on them |
//! | `lost_log` | with validators: when this peer may vote again without its log |
//! | `departure` | no state; with validators, it says how long a leaver stays for its last round |
//! | `forwarding` | for `proposals`: who has a large proposal, and who asks for it |
//! | `pool` | requests, verdicts and evidence for the next records |
//! | `amendments` | open amendments and their ballots. `consent` is the rule for following stewards |
//! | `leaving` | signatures of a hand-over; whether a member that leaves must stay for it |
//! | `delivery` | for `leaving`: whether finished updates have arrived |
//! | `caretaker` | no state; it chooses the serving peer that keeps the last worker's votes |
//! | `audits` | audits that this peer must do |
//! | `speed_tests` | claims and openings of speed tests, and when they reached this peer |
//! | `entry_test` | in an open run: this peer's application, and the checks of the others' |
//! | `test_requests` | in an open run: whether a key has asked for an entry test |
//! | `regroup` | statements of members that continue without a quorum |
//! | `absence` | whether this peer was away, and which members have signed off |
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
//! | R16 | a newcomer to a private run needs a pass | [`crate::chain::guests`], [`crate::pass`] |
//! | R17, R18 | snapshots; joining | [`crate::node`], `pool` |
//! | R19 | a restarted peer goes on; one without its log observes a round first | `wal`, `lost_log`, [`State::start`] |
//! | R20 | survivors continue without a quorum | `regroup` |
//! | R20 | a minority waits for members that may only rest; the last voter stands by | `absence`, `standby` |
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
//! | R38 | strangers enter an open run by a test | `chain::open`, `entry_test`, `test_requests` |
//! | R39 | strangers must earn their accounts | [`crate::chain::vesting`] |
//! | R40 | a founder gathers members before round 1 | `chain::roster`, `gathering` |
//! | R41 | with validators, a sum needs a second signature | `chain::countersignatures`, `opinions` |
//! | R42 | a stored run of a release migrates with its next record | [`crate::chain::migration`] |
//! | R43 | named validators decide, with one vote each | `chain::validators` |
//! | R44 | with validators, a round waits for all that train, and every sum is countersigned | `workers`, `chain::countersignatures` |
//! | R45 | validators sign statements at once, and each new list gets one | `chain::deciders`, `leaving` |
//! | R46 to R48 | the validators' audits follow a member's escrow; every round is opened; unclear work is not paid | `chain::validators`, `audits` |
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

mod branches;
mod checks;
pub mod clock;
mod context;
pub mod event;
pub(crate) mod round;
pub(crate) mod slices;
mod state;
mod steering;
pub(crate) mod step;
mod wal;

use std::sync::Arc;

use crate::chain::beacon::VrfKeys;
use crate::chain::roster::Roster;
use crate::chain::{ChainState, StateCache};
use crate::config::RunConfig;
use crate::types::*;
use crate::wire::Keys;
use branches::absence::Absence;
use branches::regroup::Regrouping;
use branches::sync::ChainSync;
use checks::audits::Audits;
use checks::entry_test::EntryTest;
use checks::speed_tests::SpeedTests;
use checks::test_requests::TestRequests;
use context::{Context, Outbox, Topology};
use event::{Effect, Event, Timer};
use round::contributions::{Contributions, Training};
use round::deadline::Deadline;
use round::leaving::Leaving;
use round::lost_log::LostLog;
use round::peers::Peers;
use round::pool::Pool;
use round::proposals::Proposals;
use slices::sum_checks::SumChecks;
use slices::sum_reports::SumReports;
use slices::summing::Summing;
use slices::sums::Sums;
use state::advance::Timing;
use state::gathering::Gathering;
use steering::amendments::Amendments;
use step::{Input, Outputs};

pub(crate) use checks::audits::AuditStage;
pub use round::deadline::longest_round_secs;
pub use round::departure::UnopenedRound;
pub use round::peers::first_sequence;
pub use state::standby::has_undecided_update;
pub use steering::amendments::OpenAmendment;
pub use steering::consent::Consent;

/// A peer sends a heartbeat this often, and repeats messages that may have been lost.
const TICK: Micros = SECOND;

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
    lost_log: LostLog,
    pool: Pool,
    amendments: Amendments,
    leaving: Leaving,
    audits: Audits,
    speed_tests: SpeedTests,
    entry_test: EntryTest,
    test_requests: TestRequests,
    regrouping: Regrouping,
    absence: Absence,
    gathering: Gathering,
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
    /// Whether this peer stands by, and has not begun to decide the round in progress.
    is_round_held: bool,
    out: Outbox,
}

impl State {
    /// Creates a peer whose last decided record is that of `setup.chain`. Call [`State::start`] next.
    pub fn new(setup: Setup) -> Self {
        let share = |state: &ChainState| match &setup.cache {
            Some(cache) => cache.share(state),
            None => Arc::new(state.clone()),
        };
        let parent_view = setup.history.last().map_or(0, |(_, one)| one.certificate.slot.view);
        let log = wal::read(setup.wal.as_deref().unwrap_or_default());
        // A crash after the first record may have left the roster in the log.
        let roster = log.roster.filter(|_| setup.chain.agreed.round == Round(0));
        let gather = |roster: &Roster| roster.start(setup.chain.agreed.run, &setup.config, setup.keys.scheme());
        let gathered = roster.as_ref().and_then(|roster| gather(roster).ok());
        let (chain, history) = (share(gathered.as_ref().unwrap_or(&setup.chain)), setup.history.iter());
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
            settings: chain.typed_settings(&setup.config),
            model: None,
            parent_view,
            round_began: 0,
            deadline: Deadline::default(),
            observing: false,
            leaving: false,
            is_server: false,
            stands_by: false,
            offered_round: None,
            is_waiting: false,
            judged_model: None,
            last_round: setup.last_round,
            cache: setup.cache,
            chain,
            config: setup.config,
            keys: setup.keys,
        };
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
            lost_log: LostLog::default(),
            pool: Pool::new(setup.join),
            amendments: Amendments::default(),
            leaving: Leaving::default(),
            audits: Audits::default(),
            speed_tests: SpeedTests::default(),
            entry_test: EntryTest::default(),
            test_requests: TestRequests::default(),
            regrouping,
            absence: Absence::default(),
            gathering: Gathering::new(gathered.and(roster)),
            sync: ChainSync::default(),
            sums: Sums::default(),
            summing: Summing::default(),
            sum_checks: SumChecks::default(),
            sum_reports: SumReports::default(),
            looked: None,
            logged_commits: log.commits,
            timing: Timing::default(),
            is_log_whole: setup.wal.is_some() && log.whole,
            is_round_held: false,
            out: Outbox::default(),
            ctx,
        }
    }

    /// Begins the round after the last decided record. Like [`Self::handle`], it drops the jobs for sums by slice and for
    /// entry tests, so it suits only tests of the state machine.
    pub fn start(&mut self, now: Micros) -> Vec<Effect> {
        self.step(now, Input::Start).effects
    }

    /// Takes one event, and returns its effects.
    pub fn handle(&mut self, now: Micros, event: Event) -> Vec<Effect> {
        self.step(now, Input::Event(event)).effects
    }

    /// Takes one input, and returns what to do about it. The state's clock never runs back, even if `now` does.
    pub(crate) fn step(&mut self, now: Micros, input: Input<'_>) -> Outputs {
        if self.is_key_in_use() {
            return Outputs::default(); // the other process with this key continues
        }
        self.ctx.now = self.ctx.now.max(now);
        match input {
            Input::Start => self.on_start(),
            Input::Event(event) => self.on_event(event),
            Input::Submitted(message) => self.on_submitted(message),
            Input::Gathered(requests) => self.on_gathered(requests),
            Input::Judged(root) => {
                if std::mem::replace(&mut self.ctx.judged_model, root) != root && self.ctx.is_idle() {
                    self.continue_training();
                }
            }
            Input::Done(done) => self.on_done(done),
            Input::AuditDropped((slot, member, draw)) => {
                if slot.branch == self.ctx.chain.agreed.branch {
                    self.audits.mark_done((slot.round, member, draw));
                    self.continue_training();
                }
            }
            Input::AuditMoved((slot, member, draw), stage) => {
                if slot.branch == self.ctx.chain.agreed.branch {
                    self.audits.on_moved((slot.round, member, draw), stage);
                }
            }
            Input::Tested(result) => {
                let join = self.pool.own_request(&self.ctx);
                if self.entry_test.on_result(&self.ctx, result, join, &mut self.out) {
                    self.vote_on_ready_proposals();
                }
            }
        }
        self.entry_test
            .check_next(&self.ctx, self.proposals.applications(), &mut self.out);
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
            self.lost_log.begin(&self.ctx);
        }
        self.training.take_spent(now);
        if self.ctx.chain.agreed.round > Round(0) {
            self.absence.on_return(&self.ctx, false);
            self.audits.on_behind(&self.ctx);
        }
        if self.ctx.chain.agreed.is_gathered() {
            self.peers.expect_all(&self.ctx);
        }
        if self.ctx.chain.fork.is_some() {
            let seen = self.proposals.recall_polka(&self.ctx);
            self.regrouping
                .recover(seen.filter(|(_, record)| branches::regroup::can_recover(&self.ctx, record)));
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
                if self.audits.is_reported(&self.ctx, &verdict) {
                    self.audits.on_verdict(verdict);
                    self.send_due_verdicts();
                } else {
                    self.audits
                        .mark_done((verdict.slot.round, verdict.member, verdict.draw));
                }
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

    /// Sets the pass with which this peer asks to join a private run.
    pub fn with_pass(mut self, guest: Option<crate::pass::Guest>) -> Self {
        self.pool.guest = guest;
        self
    }

    /// Sets whether this peer only keeps and serves data.
    pub(crate) fn serving_only(mut self, is_server: bool) -> Self {
        self.ctx.is_server = is_server;
        self
    }

    /// Sets whether this peer continues without absent voters, although its work may then be discarded.
    pub(crate) fn going_on_alone(mut self, goes_on: bool) -> Self {
        self.absence.goes_on_alone = goes_on;
        self
    }

    /// Sets whether this validator votes after the loss of its log, even if too few others can show that this is safe.
    pub(crate) fn voting_without_log(mut self, has_owners_word: bool) -> Self {
        self.lost_log.has_owners_word = has_owners_word;
        self
    }

    /// Notes that this peer's computer has slept, or that its process was suspended.
    pub(crate) fn wake(&mut self, now: Micros) {
        // A peer that has seen the others crash must not wait for them because its machine stalls.
        let had_quorum = self.peers.has_quorum(&self.ctx);
        self.ctx.now = self.ctx.now.max(now);
        self.audits.on_behind(&self.ctx);
        if had_quorum {
            self.absence.on_return(&self.ctx, true);
        }
    }

    /// Forgets a logged commit whose accumulator is not among the `stored` ones, so that this peer trains anew. It could not open
    /// that round. With sums by slice, a second commit would be an offence.
    pub(crate) fn with_accumulators(mut self, stored: &[Hash]) -> Self {
        if self.ctx.view().slicing().is_none() {
            self.logged_commits
                .retain(|commit| stored.contains(&commit.accumulator_after));
        }
        self
    }

    /// Takes the [`Self::own_matches`] from before a restart.
    pub(crate) fn recalling(mut self, matches: Vec<Verdict>) -> Self {
        matches.into_iter().for_each(|verdict| self.audits.on_verdict(verdict));
        self
    }

    /// Takes the [`Self::pooled_matches`] from before a restart.
    pub(crate) fn recalling_pooled(mut self, matches: Vec<SignedVerdict>) -> Self {
        self.pool.recall(&self.ctx, matches);
        self
    }

    /// Sends heartbeats, and repeats messages that may have been lost, once a second.
    fn tick(&mut self) {
        self.out.push(Effect::SetTimer(Timer::Tick, self.ctx.now + TICK));
        self.pool.ask_to_join(&self.ctx, &mut self.out);
        self.align_views();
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
        } else if self.lost_log.voting() == Voting::Resumed {
            self.proposals.repeat_votes(&self.ctx, &mut self.out);
        }
        self.amendments.repeat(&self.ctx, &mut self.out);
        self.repeat_roster();
        self.absence.on_leavers(&self.ctx, self.pool.leavers());
        let was_returning = self.absence.is_returning();
        self.absence.tick(&self.ctx, &self.peers);
        self.absence.warn_if_forgotten(&self.ctx, &self.peers, &mut self.out);
        if was_returning && !self.absence.is_returning() && !self.ctx.observing {
            self.order_audits();
        }
        self.release_round();
        self.hand_over();
        // An empty commit may have waited for a verdict to arrive, and training for absent voters or a hand-over.
        self.continue_training();
        self.vote_on_early_proposals();
        self.propose();
        self.regrouping.repeat_proof(&mut self.out);
        self.pool.repeat_evidence(&self.ctx, &mut self.out);
        self.entry_test.repeat(&self.ctx, &mut self.out);
        let (join, has_pass) = (self.pool.own_request(&self.ctx), self.pool.guest.is_some());
        self.test_requests.ask(&self.ctx, join, has_pass, &mut self.out);
        self.speed_tests.repeat_claim(&self.ctx, &mut self.out);
        self.speed_tests.check_openings(&self.ctx, &self.peers, &mut self.out);
        if self
            .regrouping
            .tick(&self.ctx, &self.peers, &self.absence, &self.proposals, &mut self.out)
        {
            self.start_agreed_branch();
        }
    }

    fn send_heartbeat(&mut self) {
        let (held, speeds) = (self.contributions.held_members(), self.speed_tests.bits(&self.ctx));
        let was_away = self.absence.was_away(&self.ctx);
        let duty = match self.ctx.chain.is_validator(&self.ctx.me()) {
            true => Some(self.duty()),
            false => self.ctx.observing.then(|| Duty {
                voting: Voting::Suspended,
                ..Duty::default()
            }),
        };
        self.peers
            .send_heartbeat(&self.ctx, held, speeds, was_away, duty, &mut self.out);
    }

    fn duty(&self) -> Duty {
        let voting = self.lost_log.voting();
        let backlog = self.audits.backlog(&self.ctx, &self.peers);
        Duty {
            voting,
            view: match voting {
                Voting::Suspended => self.lost_log.offered_view(&self.ctx, &self.peers),
                Voting::Usual | Voting::Resumed => self.proposals.view(),
            },
            backlog: backlog.try_into().unwrap_or(u16::MAX),
        }
    }
}
