//! The step from one agreed state to the next. [`ChainState::draft`] writes the record for this step.
//! [`ChainState::apply`] checks a record against every rule and returns the state after it.

mod membership;
mod outcomes;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::authority::Authority;

use super::deciders::Deciders;
use super::limits;
use super::money::ledger::Account;
use super::money::vesting;
use super::outcome::Outcome;
use super::state::{ChainState, Owners};
use super::steering::amendments::Amendment;
use super::steering::enactment;
use super::validators::openings;
use super::view::RunView;
use super::violation::RuleViolation;
use crate::config::RunConfig;
use crate::config::steering::keys;
use crate::fault_injection::{Bug, planted};
use crate::notice::Notice;
use crate::types::*;
use crate::wire::Scheme;

/// The parts of a record that its proposer chooses.
#[derive(Clone, Debug)]
pub struct Draft {
    /// The view (attempt to agree) in which the parent record was decided.
    pub parent_view: View,
    /// Changes of membership.
    pub changes: Vec<Change>,
    pub contributions: Vec<Contribution>,
    /// Root of the model after the parent record.
    pub model_root: Hash,
    pub verdicts: Vec<SignedVerdict>,
    /// Evidence of double votes.
    pub evidence: Vec<Evidence>,
    /// Results of speed tests.
    pub speeds: Vec<SpeedStep>,
    pub beacon: Beacon,
    /// Only in the first record of a branch (a separate continuation of the run after a split): a proposal from before
    /// the split, whose contributions the record counts (R20).
    pub recovered: Option<RecoveredProposal>,
}

impl ChainState {
    /// Turns a draft into the next record: adds every value that follows from the chain. It leaves out
    /// what a record has no room for, but never a contribution.
    pub fn draft(&self, config: &RunConfig, draft: Draft) -> Record {
        let base = assignment_base(self, draft.recovered.as_ref());
        let assignment = base.assignment(config);
        let (requeued, dropped) = assignment.uncounted(&draft.contributions, base.view(config).batch_tokens());
        let mut record = Record {
            slot: self.next_slot(),
            parent: self.agreed.record,
            parent_view: draft.parent_view,
            changes: draft.changes,
            contributions: draft.contributions,
            requeued,
            dropped,
            model_root: draft.model_root,
            state_root: self.state_root(),
            ledger_root: self.ledger.root(),
            verdicts: draft.verdicts,
            evidence: draft.evidence,
            speeds: draft.speeds,
            beacon: draft.beacon,
            recovered: draft.recovered,
        };
        limits::shorten(&mut record);
        record
    }

    /// Checks a record against every rule that follows from the chain, and returns the state after it, with notices for
    /// users. The caller must compare the record's `model_root` with its own model, which this state does not know.
    pub fn apply(
        &self,
        config: &RunConfig,
        record: &Record,
        scheme: Scheme,
    ) -> Result<(Self, Vec<Notice>), RuleViolation> {
        if let Some(released) = self
            .released
            .as_ref()
            .filter(|_| record.ledger_root != self.ledger.root())
        {
            let next = released.apply(config, record).map_err(RuleViolation::Released)?;
            return Ok((next, Vec::new()));
        }
        self.rules(config, scheme).check_record(record)?;
        Ok(advance(self, config, record))
    }
}

/// The state from which the work of the record after `chain` was assigned: the one at the fork if the record counts the
/// contributions of a proposal from before the split (`recovered`), otherwise `chain`.
fn assignment_base<'a>(chain: &'a ChainState, recovered: Option<&RecoveredProposal>) -> &'a ChainState {
    recovered.map_or(chain, |_| chain.certified())
}

/// Returns the state after `record`, and notices for users. The record must follow every rule. The order of these steps is part
/// of the rules.
pub(crate) fn advance(before: &ChainState, config: &RunConfig, record: &Record) -> (ChainState, Vec<Notice>) {
    let mut step = Transition::new(before, config, record.slot.round);
    step.next.votes.demote_failed_proposers(record);
    let (roster, amendment) = (record.roster(), record.amendment());
    let gathered = roster.iter().flat_map(|roster| &roster.joins);
    step.notices
        .extend(gathered.map(|(_, id, _)| Notice::Joined(*id, record.slot.round)));

    // The record first judges earlier rounds. So a member that it bans is not paid for this one.
    step.disarm_double_voters(record);
    step.take_verdicts(record);
    step.audit_sums(record);

    step.count_work(record);
    if roster.is_some() {
        step.disarm_absent(record);
    }
    step.change_members(&record.membership(), record.caretaker());
    if before.has_validators() {
        let is_test = before.strangers.is_test(before.view(config));
        step.update_places(is_test, record.applications().as_deref(), &record.membership());
    }

    // From here on, the state has the record's round and seed, and prepares the next round.
    step.next.agreed = before.agreed.after(record);
    if let Some(amendment) = &amendment {
        step.enact(amendment);
    }
    step.open_audits(record);
    step.test_speeds(record);

    step.end_contested_time(record);
    step.vest();
    step.next.members.normalise_speeds();
    step.choose_voters(amendment.is_some());
    step.follow_size();
    step.update_statements(record);
    step.finish()
}

/// A state on its way from one record to the next. Each step calls owners, and passes their outcomes on.
pub(super) struct Transition<'a> {
    config: &'a RunConfig,
    before: &'a ChainState,
    /// The round of the record.
    now: Round,
    next: ChainState,
    notices: Vec<Notice>,
}

impl<'a> Transition<'a> {
    pub fn new(before: &'a ChainState, config: &'a RunConfig, now: Round) -> Self {
        let next = ChainState {
            fork: None,
            released: None,
            ..before.clone()
        };
        Self {
            config,
            before,
            now,
            next,
            notices: Vec::new(),
        }
    }

    pub fn finish(self) -> (ChainState, Vec<Notice>) {
        (self.next, self.notices)
    }

    fn run(&self) -> RunView<'_> {
        self.next.view(self.config)
    }

    fn split(&mut self) -> (RunView<'_>, Owners<'_>) {
        self.next.split(self.config)
    }

    /// Removes the voting weight of members that signed two contradicting votes for one slot (branch, round and view;
    /// R22). They earn weight again with new work.
    ///
    /// These members keep their points and stay in the run. An honest peer votes twice, too, if its directory was
    /// copied and both copies run, and nobody can tell it from a liar. Points pay for work, which audits check, and a
    /// liar without weight can do no more harm than any new member.
    fn disarm_double_voters(&mut self, record: &Record) {
        for evidence in &record.evidence {
            let (member, round) = (evidence.culprit, evidence.first.0.slot.round);
            self.next.members.disarm(&member, self.now);
            self.notices.push(Notice::DoubleVote { member, round });
        }
    }

    /// Carries out the verdicts (R25, R47), and ends the disputes (R27) and the rounds that are over.
    fn take_verdicts(&mut self, record: &Record) {
        for signed in &record.verdicts {
            self.notices.push(Notice::Audit(signed.clone()));
            let (run, owners) = self.split();
            let mut outcomes = owners.audits.take_verdict(run, signed);
            if let Authority::Validators(validators) = owners.authority
                && openings::is_report(run, &signed.verdict)
                && let Some(auditable) = owners.audits.auditable(signed.verdict.slot.round)
            {
                outcomes.extend(validators.count_unopened(run, auditable, signed.verdict.member));
            }
            self.carry_out(outcomes);
        }
        let disputes = self.next.audits.disputes().to_vec();
        for open in &disputes {
            self.ask(|run, owners| owners.audits.resolve(run, owners.authority, open));
        }
        self.ask(|run, owners| owners.audits.close_expired(run));
    }

    /// Carries out the reports on sums, ends the disputes that are over, and opens the record's own sums for audits (R37).
    fn audit_sums(&mut self, record: &Record) {
        self.next.sums.drop_banned(&self.next.members);
        for report in &record.reports() {
            self.ask(|run, owners| owners.sums.take_report(run, report));
        }
        let disputes = self.next.sums.disputes().to_vec();
        for open in &disputes {
            self.ask(|run, owners| owners.sums.resolve(run, open));
        }
        let (run, owners) = self.split();
        owners
            .sums
            .open_round(run, &record.own_sums(), &record.countersignatures());
    }

    /// Counts and pays the record's work (R13, R29), and queues the batches that it lacks (R7).
    fn count_work(&mut self, record: &Record) {
        let base = assignment_base(self.before, record.recovered.as_ref());
        let assignment = base.assignment(self.config);
        if self.before.is_idle(self.config) {
            self.next.members.count_presence(record, &base.members);
        } else {
            let horizon = self.run().remembered_rounds();
            let outcomes = self
                .next
                .members
                .count_work(record, base.view(self.config), &assignment, horizon);
            self.carry_out(outcomes);
        }
        self.next.batches.advance(&assignment, &record.requeued);
    }

    /// Puts an amendment into force (R32, R33).
    fn enact(&mut self, amendment: &Amendment) {
        let (charter, mut passed) = (self.next.charter.clone(), enactment::passed(self.run(), amendment));
        let (idle_after, weights) = (self.run().idle_after(), self.next.deciders(self.config).weights());
        self.next.charter = Arc::new(charter.with(passed.clone()));
        if let Some(since) = idle_after.filter(|_| !self.run().is_idle()) {
            passed.idle_rounds += self.now.0.saturating_sub(since.0);
            self.next.charter = Arc::new(charter.with(passed));
            if let Authority::Friends(friends) = &mut self.next.authority {
                friends.resume(weights);
            }
        }
        if amendment.sets(keys::BATCH_SEQUENCES) || amendment.restore.is_some() {
            self.next.batches.drop_retries();
        }
        if amendment.restore.is_some() && !planted(Bug::KeepAccumulators) {
            self.next
                .members
                .reset_accumulators(self.config.verification.accumulator_zero);
        }
        self.remove_barred();
        self.seat_validators();
        // The amendment may have ended a pause.
        let (run, owners) = self.split();
        owners.strangers.grant_waivers(run);
    }

    /// Opens the record's work for audits (R24, R46).
    fn open_audits(&mut self, record: &Record) {
        self.next.sums.drop_banned(&self.next.members);
        // If the record recovers a proposal from before a split, its work was signed on the old branch. Signatures are
        // valid only on their own branch (R1), so this work cannot be audited here.
        if record.recovered.is_some() || self.before.is_idle(self.config) {
            return;
        }
        let (run, owners) = self.split();
        owners.audits.open_round(run, record);
        if let Authority::Validators(validators) = owners.authority {
            validators.plan_audits(run, owners.audits.rounds());
        }
    }

    /// Follows the speed tests, and begins new ones. A run with validators has its entry test instead.
    fn test_speeds(&mut self, record: &Record) {
        if self.run().is_idle() || self.next.has_validators() {
            self.next.speed_tests.cancel();
        } else if self.config.verification.speed_test_secs > 0.0 {
            self.ask(|run, owners| owners.speed_tests.take_steps(run, record));
            let (run, owners) = self.split();
            owners.speed_tests.start(run, &record.beacon.proposer);
        }
    }

    /// Makes contested points final once their branch is (R21).
    fn end_contested_time(&mut self, record: &Record) {
        let (run, owners) = self.split();
        if let Authority::Friends(friends) = owners.authority {
            friends.end_contested_time(run, record);
        }
        if self.next.authority.contested().is_none() {
            self.next.ledger.confirm_contested();
        }
    }

    /// Lets points vest (become final) that are due (R29), and merges the ledger's entries for rounds that can no
    /// longer be audited.
    fn vest(&mut self) {
        let (now, rewards) = (self.now, &self.config.rewards);
        let (run, owners) = self.split();
        if !owners.audits.are_open() && !owners.sums.are_open() {
            owners.statements.settle_early(run);
        }
        // At the end of a run, all points are due at once (R31). Later changes of the voters let no further ones vest.
        let is_end = match owners.statements.settles_in(run) {
            Some(last) if now > last => return,
            last => last == Some(now),
        };
        let needed = |one: &Account| match !is_end && vesting::lacks_work(run, one) {
            true => u32::MAX,
            false => vesting::needed_proofs(run, one),
        };
        let waiting = run.ledger.accounts().filter(|account| !account.provisional.is_empty());
        let needed: BTreeMap<PeerId, u32> = waiting.map(|one| (one.id, needed(one))).collect();
        let contested_from = owners.authority.contested().map(|contested| contested.from);
        let settled = owners.audits.oldest_in_question(run);

        let due = if is_end { Round(u64::MAX) } else { now };
        self.next.ledger.merge_grants(rewards, settled, contested_from);
        self.next
            .ledger
            .vest(rewards, due, contested_from, |id| needed.get(id).copied().unwrap_or(0));
    }

    /// Sets the voters of the next record (R5, R43).
    fn choose_voters(&mut self, is_amended: bool) {
        let (run, owners) = self.split();
        match owners.authority {
            Authority::Friends(friends) => friends.follow_stall(run),
            Authority::Validators(validators) if is_amended => validators.replace(&run.settings().steering.validators),
            Authority::Validators(_) => {}
        }
        self.next.update_voters(self.config);
    }

    /// Sets the size for the next round (R34).
    fn follow_size(&mut self) {
        let run = self.run();
        let working = run.members.working(self.now).count() as u64;
        if !run.is_idle()
            && let Some(charter) = run.charter.resized(self.config, run.next_round(), working)
        {
            self.next.charter = Arc::new(charter);
        }
    }

    /// Counts signatures, opens the next statement (R30), and ends the run when that is due (R31).
    fn update_statements(&mut self, record: &Record) {
        let signers: Vec<PeerId> = record.signatures().map(|(id, _)| id).collect();
        let before = &self.before.statements;
        let (
            run,
            Owners {
                authority, statements, ..
            },
        ) = self.split();
        let deciders = Deciders { run, authority };
        statements.update(deciders, &signers);
        statements.approach_end(deciders, before);
    }

    /// Lets an owner act, and carries out its outcomes.
    fn ask(&mut self, act: impl FnOnce(RunView<'_>, Owners<'_>) -> Vec<Outcome>) {
        let (run, owners) = self.split();
        let outcomes = act(run, owners);
        self.carry_out(outcomes);
    }
}
