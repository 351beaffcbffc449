//! Proposes records, checks those of others, and votes on them.

use std::sync::Arc;

use crate::agreement::Output;
use crate::chain::Draft;
use crate::protocol::State;
use crate::protocol::event::{Effect, Timer};
use crate::protocol::round::departure::has_withdrawn;
use crate::protocol::round::{caretaker, idle, lost_log};
use crate::types::*;
use crate::wire::{Body, Signed};

impl State {
    /// Carries out the outputs of the agreement engine.
    pub(in crate::protocol) fn run_engine(&mut self, outputs: Vec<Output>) {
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
    /// the deadline has passed, and then briefly for those that most voters hold (R10).
    pub(in crate::protocol) fn propose(&mut self) {
        self.move_deadline();
        self.pass_over_absent_proposer();
        let (Some(view), Some(model_root)) = (self.proposals.awaited_view(), self.ctx.model) else {
            return;
        };
        if self.absence.listens(&self.ctx, &self.peers) || !self.lost_log.may_lead() {
            return;
        }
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
        } else if view == 0 && self.awaits_work(model_root) {
            return;
        }
        let record = self.draft_record(view, model_root);
        let outputs = self.proposals.propose(&self.ctx, view, record);
        self.run_engine(outputs);
    }

    /// Whether the first proposer should still wait for contributions. Sets the timer for the end of that wait.
    fn awaits_work(&mut self, model_root: Hash) -> bool {
        // A hand-over waits for the last sums, because voters would refuse a record with only some of them.
        if self.is_lone_caretaker()
            || (self.leaving.is_cut_off(&self.ctx, &self.contributions) && self.sums.complete_at(&self.ctx).is_none())
        {
            return false;
        }
        let deadline = self.ctx.deadline.at();
        let until = if self.ctx.now < deadline {
            let complete = match self.ctx.is_idle() {
                // Nobody knows how many applicants are still computing.
                _ if self.entry_test.is_running() => None,
                true => idle::complete_at(&self.ctx, &self.peers, &self.contributions),
                false if self.ctx.is_sliced() => self.sums.complete_at(&self.ctx),
                false => self.contributions.complete_at(&self.ctx, &self.peers),
            };
            match complete.filter(|at| *at < deadline) {
                Some(at) => at,
                None if self.ctx.deadline.has_moved() => deadline,
                None => return true,
            }
        } else if !self.ctx.is_sliced() && self.contributions.lacks_widely_held(&self.ctx, model_root) {
            // Rare shards spread first, so the last ones that a peer gets are those that most voters have long held.
            // These would refuse a record without them (R12). The other half of `fetch_secs` is for the proposal's way.
            deadline + micros(self.ctx.settings.timing.fetch_secs) / 2
        } else {
            return false;
        };
        let waits = self.ctx.now < until;
        if waits {
            self.out.push(Effect::SetTimer(Timer::Collect, until));
        }
        waits
    }

    /// Whether the round may end: this peer would propose now, or the first view is over. Later views wait for no work.
    fn is_round_due(&mut self) -> bool {
        self.proposals.view() > 0 || self.ctx.model.is_some_and(|model_root| !self.awaits_work(model_root))
    }

    /// Ends a validator's wait for a first proposer that cannot propose, as soon as that proposal is due.
    fn pass_over_absent_proposer(&mut self) {
        let (ctx, peers) = (&self.ctx, &self.peers);
        if !ctx.chain.is_validator(&ctx.me()) || self.proposals.view() > 0 {
            return;
        }
        let first = ctx.voters.proposer(ctx.height().1, 0);
        let is_absent = !peers.is_here(ctx, &first) && peers.has_quorum(ctx) && !self.absence.listens(ctx, peers);
        if is_absent && self.is_round_due() {
            let outputs = self.proposals.skip_first_proposer(&self.ctx);
            self.run_engine(outputs);
        }
    }

    /// Brings the validators into one view if the round needs one that has lost its log.
    pub(in crate::protocol) fn align_views(&mut self) {
        if let Some(view) = self.lost_log.tick(&self.ctx, &self.peers) {
            let outputs = self.proposals.resume(&self.ctx, view);
            return self.run_engine(outputs);
        }
        let own = self.proposals.view();
        let common = lost_log::common_view(&self.ctx, &self.peers, own).filter(|view| *view > own);
        if let Some(view) = common
            && self.ctx.chain.is_validator(&self.ctx.me())
            && self.is_round_due()
        {
            let outputs = self.proposals.skip_to(&self.ctx, view);
            self.run_engine(outputs);
        }
    }

    fn draft_record(&self, view: View, model_root: Hash) -> Record {
        let (ctx, round) = (&self.ctx, self.ctx.height().1);
        let carried = self.regrouping.recovered_proposal();
        let (sums, contributions) = match carried {
            Some(_) => (Vec::new(), self.regrouping.recovered_contributions().cloned().collect()),
            None if ctx.is_sliced() => self.sums.proposal(ctx, &self.contributions),
            None => {
                let mut available = self.contributions.available(ctx, model_root);
                available.retain(|one| !has_withdrawn(ctx, &self.peers, &one.member));
                (Vec::new(), available)
            }
        };
        // A silent member can speak just before the proposal arrives, and others then refuse the record. So this may cost
        // one view at most.
        let evicted = match view {
            0 => self.peers.members_to_evict(ctx),
            _ => Vec::new(),
        };
        let membership = self.pool.changes(ctx, evicted);
        let caretaker = caretaker::entry(ctx, &self.peers, &membership);
        let mut changes = self.leaving.add_signatures(membership);
        changes.extend(caretaker);
        changes.extend(self.amendments.enactment(ctx));
        let countersignatures = self.sums.countersignatures(ctx, &sums);
        changes.extend(Change::of_sums(sums, countersignatures));
        changes.extend(self.sum_reports.entry(ctx));
        let call = self.test_requests.is_asked().then(Vec::new);
        let tested = self.entry_test.results(ctx).or(call);
        changes.extend(tested.map(Change::Applications));
        changes.extend(self.gathering.roster.clone().map(Change::Roster));
        changes.sort_by_key(Change::subject);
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
    pub(in crate::protocol) fn fetch_named(&mut self) {
        let recovered = self.regrouping.recovered_update();
        let named = self.proposals.contributions().chain(recovered);
        self.contributions.fetch_named(&self.ctx, named, &mut self.out);
    }

    /// Votes for the pending proposals that now fulfil all conditions (voting, R11; no censorship, R12).
    pub(in crate::protocol) fn vote_on_ready_proposals(&mut self) {
        let (ctx, peers) = (&self.ctx, &self.peers);
        let ready = self.proposals.take_ready(
            ctx,
            peers,
            (&self.contributions, &self.sums),
            (&self.speed_tests, &self.entry_test),
            &self.lost_log,
            self.leaving.is_hurried(),
        );
        for hash in ready {
            let outputs = self.proposals.accept(&self.ctx, hash);
            self.run_engine(outputs);
        }
    }

    /// Checks pending proposals with speed-test results again, because new heartbeats or votes may have confirmed the
    /// results.
    pub(in crate::protocol) fn vote_on_speed_tests(&mut self) {
        if self.proposals.has_speed_tests() {
            self.vote_on_ready_proposals();
        }
    }

    /// Checks pending proposals again that may have come too early: before the deadline (R12, R31), or a summer's turn (R36).
    pub(in crate::protocol) fn vote_on_early_proposals(&mut self) {
        self.vote_on_ready_proposals();
    }
}
