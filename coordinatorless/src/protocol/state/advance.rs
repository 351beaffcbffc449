//! How this peer moves along the chain: it starts rounds, appends decided records, and changes to another branch (a
//! separate continuation of the run after a split). Apart from a roster, only this file changes the chain in the
//! [`Context`](crate::protocol::context::Context).

use std::sync::Arc;

use crate::chain::ChainState;
use crate::chain::branches::{branch_base, branch_number};
use crate::chain::forks::{Fork, Standing};
use crate::notice::{Missed, Notice};
use crate::protocol::branches::other_branches::Choice;
use crate::protocol::branches::regroup::Regrouping;
use crate::protocol::branches::sync::{self, Located, NextRecord};
use crate::protocol::context::Topology;
use crate::protocol::event::{Effect, Timer};
use crate::protocol::round::deadline::Deadline;
use crate::protocol::round::workers;
use crate::protocol::{State, history_window, wal};
use crate::types::*;

/// Durations in the last decided round, for [`Notice::Advanced`], which explains them.
#[derive(Clone, Copy, Default)]
pub(in crate::protocol) struct Timing {
    train: Micros,
    exchange: Micros,
    agree: Micros,
    span: Micros,
    busy: Micros,
    missed: Option<Missed>,
}

impl State {
    /// Begins the round after the chain's last record. If `votes` is false, this peer only observes the round: it signs
    /// nothing.
    pub(in crate::protocol) fn start_round(&mut self, votes: bool) {
        let ctx = &mut self.ctx;
        ctx.settings = ctx.chain.typed_settings(&ctx.config);
        ctx.voters = Arc::new(ctx.chain.voters());
        ctx.topology = Topology::new(&ctx.chain, &ctx.voters, &ctx.me()).after(&ctx.topology);
        ctx.assignment = ctx.chain.assignment(&ctx.config);
        ctx.seats = ctx.chain.summers(&ctx.config);
        ctx.round_began = ctx.now;
        // A member sends all sums once on average, and its own pieces take less.
        let slicing = ctx.view().slicing();
        let bytes = slicing.map_or(0, |slicing| 2 * slicing.count as u64 * slicing.sum_bytes);
        let deadline = Deadline::new(&ctx.settings.timing, ctx.now).expecting(bytes);
        ctx.deadline = deadline.delayed(workers::exchange_time(ctx));
        ctx.observing = !votes;
        self.start_slices();
        self.peers.start_round(&self.ctx);
        let early_commits = self.contributions.start_round(&self.ctx, &self.peers);
        self.pool.start_round(&self.ctx);
        self.amendments.start_round(&self.ctx);
        self.leaving.start_round(&self.ctx, &self.peers);
        let wants_place = || self.pool.own_request(&self.ctx).is_some();
        self.entry_test.start_round(&self.ctx, wants_place, &mut self.out);
        self.test_requests.start_round(&self.ctx);
        self.out.push(Effect::SetTimer(Timer::Collect, self.ctx.deadline.at()));
        let takes_part = votes && !self.ctx.is_finished() && !self.ctx.is_waiting;
        self.is_round_held = takes_part && self.is_unwanted();
        let outputs = self.proposals.start_round(&self.ctx, takes_part && !self.is_round_held);
        self.run_engine(outputs);
        early_commits.for_each(|message| self.on_commit(&message));
        let early_claims = self.speed_tests.start_round(&self.ctx, &mut self.out);
        early_claims.for_each(|message| self.on_speed_claim(message));
        self.speed_tests.check_openings(&self.ctx, &self.peers, &mut self.out);
        self.training.start_round(&self.ctx, &mut self.out);
        self.continue_training();
    }

    /// Lets the round's deadline follow what this peer still waits for (R10).
    pub(in crate::protocol) fn move_deadline(&mut self) {
        if self.ctx.is_sliced() {
            self.follow_sums();
        } else if self.ctx.deadline.needs_look(self.ctx.now) {
            let are_late = || {
                workers::are_late(&self.ctx, &self.peers, |id| {
                    self.contributions.has_work_of(&self.ctx, id)
                })
            };
            let bytes = self.contributions.on_the_way(&self.ctx, &self.peers);
            let bytes = bytes.or_else(|| are_late().then_some(0));
            self.ctx.deadline.on_exchange(self.ctx.now, bytes);
        }
        // A validator that was away gives the members time to reach it, and to deliver the work that they have finished meanwhile.
        let is_back = || self.ctx.chain.is_validator(&self.ctx.me()) && self.absence.listens(&self.ctx, &self.peers);
        if self.ctx.model.is_none() || is_back() {
            self.ctx.deadline.on_applying(self.ctx.now);
        }
    }

    /// Appends a decided record (R13). Either this peer's own engine decided it, or its certificate was checked.
    pub(in crate::protocol) fn decided(&mut self, decided: Arc<CertifiedRecord>) {
        let record = &decided.record;
        let (next, notices) = match self.ctx.check(record, decided.certificate.record) {
            Ok(applied) => applied,
            Err(violation) => {
                // Voters with more than 2/3 of the weight decided a record that this peer finds invalid. Perhaps this
                // peer runs another version of the program, or its disk is broken. It stops voting and warns the user.
                let round = record.slot.round;
                self.proposals.stop();
                let warning = format!("round {round} was decided against this peer's rules: {violation}");
                return self.out.warn(warning);
            }
        };
        let round = record.slot.round;
        self.timing = self.measure(record);
        // The last member keeps its votes, although the record has its request.
        let leaves = record.changes.iter().filter(|one| matches!(one, Change::Leave(..)));
        self.absence.on_leavers(
            &self.ctx,
            leaves.filter_map(Change::member).filter(|id| next.is_active(id)),
        );
        self.out.push(Effect::Store {
            decided: decided.clone(),
            state: next.clone(),
            before: self.ctx.chain.clone(),
            notices: notices.clone(),
        });
        // The log is emptied only after the record is stored. So after a crash, this peer finds either the record or
        // its votes on it. The note of a lost log stays for as long as it matters.
        let has_new_list = next.votes.weights() != self.ctx.chain.votes.weights();
        let is_log_lost = self
            .lost_log
            .on_decided(round, next.is_validator(&self.ctx.me()), has_new_list);
        if !is_log_lost {
            self.out.push(Effect::ClearWal);
        }
        self.proposals.on_log_cleared();
        self.logged_commits.clear();
        if self.ctx.model.is_some_and(|mine| mine != record.model_root) {
            let voters = decided.certificate.votes.iter().map(|(id, _)| *id);
            let providers = voters.filter(|id| *id != self.ctx.me()).collect();
            self.fetch_model(round.previous(), record.model_root, providers);
        }
        self.out.notice(Notice::Decided {
            branch: record.slot.branch,
            round,
            record: next.agreed.record,
            view: decided.certificate.slot.view,
            contributors: contributors(record),
            loss_micros: mean_loss(record),
        });
        notices.into_iter().for_each(|notice| self.out.notice(notice));
        self.out.push(Effect::Apply(decided.clone()));
        let has_new_members = !record.changes.is_empty() || next.active().ne(self.ctx.chain.active());
        let before = std::mem::replace(&mut self.ctx.chain, next);
        self.ctx.history.insert(round, (before, decided.clone()));
        while self.ctx.history.len() as u64 > history_window(&self.ctx.config) {
            self.ctx.history.pop_first();
        }
        self.ctx.model = None;
        self.ctx.parent_view = decided.certificate.slot.view;
        self.regrouping = Regrouping::default();
        // A founder that has lost its records gets them from the others.
        (self.gathering, self.ctx.is_waiting) = Default::default();
        if has_new_members {
            self.connect(&self.ctx.chain.clone());
        }
        self.audits.on_decided(&self.ctx);
        self.start_round(!is_log_lost);
        self.order_audits();
    }

    /// Asks for connections to the members with which this peer exchanges messages.
    pub(in crate::protocol) fn connect(&mut self, chain: &ChainState) {
        let topology = Topology::new(chain, &chain.voters(), &self.ctx.me());
        self.out.push(Effect::Members(topology.neighbours()));
    }

    /// Requests the agreed model, because this peer's own has another root (R14).
    fn fetch_model(&mut self, round: Round, model_root: Hash, providers: Vec<PeerId>) {
        let warning = format!("this peer's model after round {round} is not the agreed one; it is fetched anew");
        self.out.warn(warning);
        self.out.push(Effect::Resync {
            round,
            model_root,
            providers,
        });
    }

    /// Measures how long the parts of a round took. `record` is the record that ended the round.
    fn measure(&mut self, record: &Record) -> Timing {
        let now = self.ctx.now;
        let (began, ended) = self.training.times(record.slot.round);
        // After a regroup (members continue on a new branch without a quorum), training may have ended before the
        // branch began.
        let sent = ended.map(|end| end.max(self.ctx.round_began));
        let (span, busy) = self.training.take_spent(now);
        let is_counted = record.contributions.iter().any(|one| one.member == self.ctx.me());
        // A hand-over may end a round without any work. That is no fault of this peer.
        let has_leave = record.changes.iter().any(|one| matches!(one, Change::Leave(..)));
        let is_cut_short = (has_leave || self.leaving.holds_training()) && record.contributions.is_empty();
        Timing {
            train: ended.zip(began).map_or(0, |(end, began)| end - began),
            exchange: sent.map_or(0, |sent| self.contributions.last_blob().saturating_sub(sent)),
            agree: self.contributions.last_commit(record).map_or(0, |at| now - at),
            span,
            busy,
            missed: (!is_counted && !is_cut_short).then(|| self.training.missed(record.slot.round)),
        }
    }

    /// Notes that this peer has computed the model after a round. If it is the newest model, this peer can now train,
    /// vote and propose.
    pub(in crate::protocol) fn applied(&mut self, branch: Branch, round: Round, model_root: Hash) {
        let known = self.ctx.history.get(&round).map(|(_, decided)| decided.clone());
        let known_branch = known.as_ref().map(|decided| decided.record.slot.branch);
        if branch != self.ctx.chain.agreed.branch && known_branch.is_some_and(|known| known != branch) {
            return; // this peer has left the branch meanwhile
        }
        // An idle round leaves the model as it is.
        let before = self.ctx.history.get(&round).map(|(before, _)| before);
        let was_idle = before.is_some_and(|before| before.is_idle(&self.ctx.config));
        if let Some(decided) = known.filter(|_| known_branch == Some(branch) && !was_idle) {
            let (record, timing) = (&decided.record, self.timing);
            self.out.notice(Notice::Advanced {
                branch,
                round,
                record: decided.certificate.record,
                model_root,
                contributors: contributors(record),
                loss_micros: mean_loss(record),
                train: timing.train,
                exchange: timing.exchange,
                agree: timing.agree,
                span: timing.span,
                busy: timing.busy,
                missed: timing.missed,
            });
        }
        let tip = self.ctx.chain.agreed.round;
        if round == tip {
            self.move_deadline();
            self.ctx.model = Some(model_root);
            if self.ctx.is_sliced() {
                self.contributions.hold_commits(&self.ctx);
                self.fetch_pieces(None);
            }
            self.continue_training();
            self.vote_on_ready_proposals();
            return self.propose();
        }
        // If the model is older than the last record, this peer is catching up. Then the record after `round` is known,
        // and contains the agreed root of this model.
        let next = self.ctx.history.get(&round.next()).filter(|_| round < tip);
        let agreed = next.map(|(_, next)| next.record.model_root);
        if let Some(agreed) = agreed.filter(|agreed| *agreed != model_root) {
            let providers = self.peers.heartbeats().map(|(id, _)| id).collect();
            self.fetch_model(round, agreed, providers);
        }
    }

    /// Takes decided records from another peer.
    pub(in crate::protocol) fn on_records(&mut self, from: PeerId, records: Vec<Arc<CertifiedRecord>>) {
        if self.sync.others.read_on(&self.ctx, &from, &records) {
            // The other peer may not know this peer's branch.
            return self.peers.send_tip(&self.ctx, from, &mut self.out);
        }
        self.place_records(from, records);
    }

    /// Takes decided records from another peer, if they follow a record of this peer.
    fn place_records(&mut self, from: PeerId, records: Vec<Arc<CertifiedRecord>>) {
        let (base, records) = match sync::locate(&self.ctx, records) {
            Located::Here(base, records) => (base, records),
            Located::Older(records) => {
                // A search in the store takes long, so strangers cannot ask for one. A founder may have left this branch
                // before any of its work was counted.
                if self.ctx.is_founder(&from) || self.ctx.has_worked(&from) || self.ctx.is_outside() {
                    self.out.push(Effect::FindFork { from, records });
                }
                return;
            }
            Located::Earlier => return self.sync.on_unknown_records(&self.ctx, from, &mut self.out),
            Located::Known(round) if round > Round(0) && self.sync.is_searching(&from) => {
                return self.sync.on_same_records(&self.ctx, from, round, &mut self.out);
            }
            Located::Known(_) => return,
        };
        let tip = &self.ctx.chain.agreed;
        if (base.agreed.round, base.agreed.record) == (tip.round, tip.record) {
            return self.append(from, base, records);
        }
        let own = self.ctx.history.range(base.agreed.round.next()..);
        let own = own.map(|(_, (_, decided))| &**decided);
        match Standing::of(&base, &self.ctx.config, own, self.ctx.scheme) {
            Ok(own) => self.meet_branch(from, base, own, records),
            Err(reason) => self.out.warn(format!("this peer's own branch is not valid: {reason}")),
        }
    }

    /// Takes records from another peer whose chain leaves this peer's chain at `fork`. The fork is older than the
    /// records in memory, so the store was searched for it.
    pub(in crate::protocol) fn on_fork_found(&mut self, from: PeerId, fork: Fork, records: Vec<Arc<CertifiedRecord>>) {
        // This peer may have changed its branch since the search began. Then the result is outdated.
        if fork.branch != self.ctx.chain.agreed.branch {
            return;
        }
        // The other peer may have sent old records before new ones, so that the store was searched without need. If the
        // new ones continue this peer's chain, other rules apply than for a choice between two branches.
        let round = fork.state.agreed.round;
        if round == self.ctx.chain.agreed.round || self.ctx.history.contains_key(&round.next()) {
            return self.place_records(from, records);
        }
        self.meet_branch(from, fork.state, fork.own, records);
    }

    /// Appends records that continue this peer's chain. Checks each one against the state after the record before it.
    fn append(&mut self, from: PeerId, mut base: Arc<ChainState>, records: Vec<Arc<CertifiedRecord>>) {
        let first = base.agreed.round.next();
        for decided in records {
            let state = match sync::check_next(&self.ctx, &self.peers, &self.absence, &base, &decided) {
                Ok(NextRecord::Follows(state)) => *state,
                Ok(NextRecord::Declined) => {
                    self.regrouping.has_declined = true;
                    return;
                }
                Ok(NextRecord::Avoided) => return self.sync.on_avoided(&self.ctx, from),
                Err(reason) => {
                    return self.out.reject(from, "record", reason);
                }
            };

            if state.agreed.branch != self.ctx.chain.agreed.branch {
                self.out.notice(Notice::Regrouped {
                    branch: state.agreed.branch,
                    round: decided.record.slot.round,
                    survivors: state.active().collect(),
                });
                self.ctx.chain = Arc::new(state);
            } else if state.agreed.record != self.ctx.chain.agreed.record || state.released != self.ctx.chain.released {
                // The first record has a roster that this peer has missed, or a release has begun the same branch as this peer.
                self.ctx.chain = Arc::new(state);
            }
            self.decided(decided);
            self.absence.on_caught_up(&self.ctx);
            base = self.ctx.chain.clone();
        }
        self.sync.on_synced(&from);
        let to = self.ctx.chain.agreed.round;
        if to > first {
            self.audits.on_behind(&self.ctx);
            self.out.notice(Notice::CaughtUp { from: first, to });
        }
        // A request to join names this peer's last round, and expires a few rounds later. So the best time to ask is
        // now, when this peer has just caught up.
        self.pool.ask_to_join(&self.ctx, &mut self.out);
    }

    /// Compares this peer's branch with another one that begins at `fork`, and changes to the other branch if that one
    /// is preferred (choice of branch, R21).
    fn meet_branch(&mut self, from: PeerId, fork: Arc<ChainState>, own: Standing, theirs: Vec<Arc<CertifiedRecord>>) {
        let others = &mut self.sync.others;
        let start = match others.choose(&self.ctx, &self.peers, &from, &fork, own, &theirs) {
            Ok(Choice::Switch { start }) => start,
            Ok(Choice::Stay { sends_tip: true }) => return self.peers.send_tip(&self.ctx, from, &mut self.out),
            Ok(Choice::Stay { sends_tip: false }) => return,
            Ok(Choice::Split) => {
                let branch = theirs.first().map_or(0, |one| one.record.slot.branch);
                let fork = fork.agreed.round;
                self.sync.on_avoided(&self.ctx, from);
                return self.out.notice(Notice::PermanentSplit { branch, fork });
            }
            Err(reason) => return self.out.reject(from, "record", reason),
        };
        self.roll_back(fork, start.agreed.branch);
        self.connect(&start);
        for decided in theirs {
            // The other chain may contain several regroups. Before the first record after a regroup, the chain must
            // have the state in which the new branch begins. All records were checked above, so `branch_base` does not
            // fail.
            if let Ok(base) = branch_base(&self.ctx.chain, &self.ctx.config, &decided, self.ctx.scheme) {
                self.ctx.chain = Arc::new(base);
            }
            self.decided(decided);
        }
        self.sync.on_synced(&from);
    }

    /// Leaves the records after `fork`, for another `branch`.
    pub(in crate::protocol) fn roll_back(&mut self, fork: Arc<ChainState>, branch: Branch) {
        let round = fork.agreed.round;
        self.out.push(Effect::Rollback { branch, round });
        self.out.notice(Notice::Switched {
            from: self.ctx.chain.agreed.branch,
            to: branch,
            fork: round,
        });
        self.ctx.history.split_off(&round.next());
        self.ctx.chain = fork;
        self.ctx.model = None;
    }

    /// Starts a new branch once all survivors (the members that continue after the quorum was lost) have signed the
    /// same statement (regroup, R20).
    pub(in crate::protocol) fn start_agreed_branch(&mut self) {
        let Some(proof) = self.regrouping.complete(&self.ctx) else {
            return;
        };
        let Some((_, statement, _)) = proof.first().cloned() else {
            return;
        };
        let (branch, survivors) = (branch_number(&statement), statement.survivors);
        let seen = self.regrouping.seen_polka(&self.ctx, &self.proposals);
        let chain = self.ctx.chain.regrouped(&self.ctx.config, branch, &survivors);
        self.begin_branch(chain, proof, seen);
    }

    /// Begins the first round of the branch that starts from `chain`. `seen` is the polka that its first record must recover.
    pub(in crate::protocol) fn begin_branch(
        &mut self,
        chain: ChainState,
        proof: Vec<wal::Statement>,
        seen: Option<(PolkaCertificate, Arc<Record>)>,
    ) {
        let branch = chain.agreed.branch;
        let survivors = chain.active().collect();
        // The log is not emptied here. This peer must remember what it signed on the old branch until the new branch
        // has decided a record.
        self.out.push(Effect::Persist(wal::began(&proof)));
        self.regrouping.start_branch(proof, seen);
        self.connect(&chain);
        self.ctx.chain = Arc::new(chain);
        self.ctx.parent_view = 0;
        let round = self.ctx.height().1;
        self.out.notice(Notice::Regrouped {
            branch,
            round,
            survivors,
        });
        self.start_round(true);
        if let Some(root) = self.ctx.model {
            self.applied(branch, round.previous(), root);
        }
    }
}

fn contributors(record: &Record) -> Vec<(PeerId, u64)> {
    record.work().map(|one| (one.member, one.commit.tokens)).collect()
}

/// The mean of the losses that members state in their commits, weighted by tokens, in millionths of a nat per token.
/// A member that had no token to predict states 0, and does not count.
fn mean_loss(record: &Record) -> u64 {
    let tokens = |one: &Contribution| u128::from(one.commit.tokens) * u128::from(one.commit.stated_loss_micros() > 0);
    let weighted = |one: &Contribution| u128::from(one.commit.stated_loss_micros()) * tokens(one);
    let sum: u128 = record.contributions.iter().map(weighted).sum();
    let all: u128 = record.contributions.iter().map(tokens).sum();
    u64::try_from(sum / all.max(1)).unwrap_or(u64::MAX)
}
