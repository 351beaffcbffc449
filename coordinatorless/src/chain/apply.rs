//! The step from one agreed state to the next. [`ChainState::draft`] writes the record for this step.
//! [`ChainState::apply`] checks a record against every rule and returns the state after it.

use std::collections::BTreeMap;

use super::border::Entries;
use super::checks::{audits, beacon, speed_tests};
use super::limits;
use super::membership::assignment;
use super::membership::guests;
use super::membership::members::{HAS_LEFT, MEAN_SPEED, Member, MemberStatus};
use super::money::ledger::Account;
use super::state::ChainState;
use super::violation::RuleViolation;
use crate::chain::validators::Validators;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::types::*;
use crate::wire::Scheme;

/// A member that failed as proposer comes last in the order of proposers for this many rounds (R10).
const DEMOTED_ROUNDS: u64 = 2;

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
    /// The state from which the next record's work was assigned: the one at the fork if the record counts the
    /// contributions of a proposal from before the split (`recovered`), otherwise `self`.
    fn assignment_base(&self, recovered: Option<&RecoveredProposal>) -> &Self {
        recovered.map_or(self, |_| self.certified())
    }

    /// Turns a draft into the next record: adds every value that follows from the chain. It leaves out
    /// what a record has no room for, but never a contribution.
    pub fn draft(&self, config: &RunConfig, draft: Draft) -> Record {
        let base = self.assignment_base(draft.recovered.as_ref());
        let assignment = base.assignment(config);
        let (requeued, dropped) =
            assignment.unfinished_batches(done_batches(base.batch_tokens(config), &draft.contributions));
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
        let entries = self.check_record(config, record, scheme)?;
        Ok(self.advance(config, record, entries))
    }

    /// Returns the state after `record`, and notices for users. The record must follow every rule.
    pub(crate) fn advance(&self, config: &RunConfig, record: &Record, mut entries: Entries<'_>) -> (Self, Vec<Notice>) {
        let (mut next, mut notices) = (self.clone(), Vec::new());
        (next.fork, next.released) = (None, None);
        let round = record.slot.round;
        // Members that failed as proposers in the parent's round come last in the order of proposers (R10).
        let failed = self.agreed.proposers[0].iter().take(record.parent_view as usize);
        next.agreed.failed_proposers.retain(|(_, until)| *until > round);
        next.agreed
            .failed_proposers
            .extend(failed.map(|id| (*id, Round(round.0 + DEMOTED_ROUNDS))));
        next.agreed.failed_proposers.sort();
        next.agreed.failed_proposers.dedup();

        let gathered = entries.roster.iter().flat_map(|roster| &roster.joins);
        notices.extend(gathered.map(|join| Notice::Joined(subject(join), round)));
        let seed = beacon::next_seed(&self.agreed.seed, &record.beacon.output);

        next.disarm_double_voters(record, &mut notices);
        audits::apply_verdicts(&mut next, config, record, &mut notices);
        next.audit_sums(
            config,
            record.slot,
            &entries.sums,
            &entries.countersignatures,
            std::mem::take(&mut entries.reports),
            &mut notices,
        );
        let base = self.assignment_base(record.recovered.as_ref());
        let was_idle = self.is_idle(config);
        match was_idle {
            true => next.count_presence(record, base),
            false => {
                let has_leaver = entries.membership.iter().any(|one| matches!(one, Change::Leave(..)));
                next.count_work(config, record, base, has_leaver);
            }
        }
        if entries.roster.is_some() {
            next.disarm_absent(config, record, self);
        }
        next.update_retry_queue(config, record, base);
        let changes = |id: &PeerId| entries.membership.iter().any(|change| subject(change) == *id);
        let caretaker = entries.caretaker.filter(|id| next.is_active(id));
        next.change_members(round, &entries.membership, caretaker, config, &mut notices);
        next.update_places(
            config,
            round,
            self.is_test(config),
            entries.applications.take(),
            changes,
            &mut notices,
        );

        next.agreed.round = round;
        next.agreed.record = record.hash();
        next.agreed.seed = seed;

        if let Some(enactment) = &entries.enactment {
            next.enact(config, enactment.amendment.clone());

            Validators::follow_amendment(&mut next, config, self);
            // The amendment may have ended a pause.
            next.grant_waivers(config);
        }
        // If the record recovers a proposal from before a split, its work was signed on the old branch. Signatures are
        // valid only on their own branch (R1), so this work cannot be audited here.
        if record.recovered.is_none() && !was_idle {
            audits::open_round(&mut next, record);
            if next.has_validators() {
                Validators::plan_audits(&mut next, config);
            }
        }
        // A run with validators has its entry test instead.
        match next.is_idle(config) || next.has_validators() {
            true => next.agreed.speed_tests.clear(),
            false => speed_tests::apply_speed_tests(&mut next, config, record, &mut notices),
        }

        next.end_contested_time(config, record);
        next.settle_early(config);

        next.vest(config);
        next.normalise_speeds();
        next.follow_stall(config);
        next.update_voters(config);

        next.update_size(config);
        next.update_statements(config, record);
        next.approach_end(config, self);

        (next, notices)
    }

    /// Ends a contested time (in which a minority went on alone) once this branch is final: at least `finality_rounds`
    /// have passed, and members that held more than half of the weight at the beginning of this time work here. No
    /// other branch can replace it then (R21).
    fn end_contested_time(&mut self, config: &RunConfig, record: &Record) {
        self.agreed.contested.take_if(|contested| {
            let length = record.slot.round.next().0.saturating_sub(contested.since.0);
            let works = |id: &PeerId| contribution_of(&record.contributions, id).is_some();
            length >= config.membership.finality_rounds && contested.has_majority(works)
        });
        if self.agreed.contested.is_none() {
            self.ledger.confirm_contested();
        }
    }

    /// Lets points vest (become final) that are due (R29), and merges the ledger's entries for rounds that can no
    /// longer be audited.
    fn vest(&mut self, config: &RunConfig) {
        let now = self.agreed.round;
        // At the end of a run, all points are due at once (R31). Later changes of the voters let no further ones vest.
        let is_end = match self.settles_in(config) {
            Some(last) if now > last => return,
            last => last == Some(now),
        };

        let due = if is_end { Round(u64::MAX) } else { now };
        let contested_from = self.agreed.contested.as_ref().map(|contested| contested.from);
        let auditable = Round(now.0.saturating_sub(2 * config.verification.verdict_rounds));
        let open = self.agreed.disputes.iter().map(|open| open.round);
        let settled = open.fold(auditable, Round::min);

        self.ledger.merge_grants(&config.rewards, settled, contested_from);
        let waiting = self.ledger.members().filter(|account| !account.provisional.is_empty());
        // A run with strangers can never drop an account with final points, so these wait for the minimum of work, or for the end (R39).

        let must_wait =
            |one: &Account| !is_end && self.missing_batches(config, one) > 0 && self.member(&one.id).is_some();
        let needed = |one: &Account| match must_wait(one) {
            true => u32::MAX,
            false => self.needed_proofs(config, one),
        };
        let needed: BTreeMap<PeerId, u32> = waiting.map(|one| (one.id, needed(one))).collect();

        let needed = |id: &PeerId| needed.get(id).copied().unwrap_or(0);
        self.ledger.vest(&config.rewards, due, contested_from, needed);
    }

    /// Removes the voting weight of members that signed two contradicting votes for one slot (branch, round and view;
    /// R22). They earn weight again with new work.
    ///
    /// These members keep their points and stay in the run. An honest peer votes twice, too, if its directory was
    /// copied and both copies run, and nobody can tell it from a liar. Points pay for work, which audits check, and a
    /// liar without weight can do no more harm than any new member.
    fn disarm_double_voters(&mut self, record: &Record, notices: &mut Vec<Notice>) {
        for evidence in &record.evidence {
            let (id, round) = (evidence.culprit, evidence.first.0.slot.round);
            let Some(member) = self.member_mut(&id) else { continue };
            (member.weightless_until, member.genesis_tokens) = (record.slot.round, 0);
            notices.push(Notice::DoubleVote { member: id, round });
        }
    }

    /// Bans a member and takes its unvested points, after proven cheating or a third strike. `round` is the audited
    /// round. `proof` gives the reason in words for users.
    pub(super) fn slash_and_ban(
        &mut self,
        member: PeerId,
        round: Round,
        proof: &'static str,
        notices: &mut Vec<Notice>,
    ) {
        // One record may convict a member for two rounds. Only the first conviction has an effect.
        if self
            .member(&member)
            .is_some_and(|one| one.status == MemberStatus::Banned)
        {
            return;
        }
        let points = self.ledger.slash(member);
        if !Validators::include(self, &member) {
            self.ban(&member);
        }
        notices.push(Notice::Slashed {
            member,
            points,
            round,
            proof,
        });
    }

    /// Bans a member for false work in `round`, and notes the conviction for the statements.
    pub(super) fn convict(&mut self, member: PeerId, round: Round, proof: &'static str, notices: &mut Vec<Notice>) {
        self.slash_and_ban(member, round, proof, notices);
        let account = self.ledger.open(member);
        if account.convicted == Round(0) {
            account.convicted = round;
        }
    }

    /// Whether a member has been convicted.
    pub(super) fn is_convicted(&self, id: &PeerId) -> bool {
        self.ledger.get(id).is_some_and(|account| account.convicted > Round(0))
    }

    /// Moves the position in the data stream past the batches that were assigned from the state `base`, and queues
    /// those that `record` does not count (R7).
    fn update_retry_queue(&mut self, config: &RunConfig, record: &Record, base: &Self) {
        let assignment = base.assignment(config);
        self.agreed.next_batch = assignment.next_batch;
        self.agreed.retry_queue = assignment.retry_queue;
        self.agreed.retry_queue.extend(record.requeued.iter().copied());
        self.agreed.retry_queue.sort();
    }

    /// Updates the members that were assigned work from the state `base`: their points, their speeds, and the roots of
    /// their accumulators (what they have learned but not sent yet; R7, R13, R29). If the record `has_leaver`, a hand-over
    /// may have ended the training early (R30). A few steps then cost no more speed than a missed round.
    fn count_work(&mut self, config: &RunConfig, record: &Record, base: &Self, has_leaver: bool) {
        let assignment = base.assignment(config);
        let (round, batch) = (record.slot.round, base.batch_tokens(config));
        let horizon = self.remembered_rounds(config);

        // With validators, the escrow is the reason to keep a key, and equal work earns equal points (R55).
        let raises_multiplier = !Validators::exist(base);

        let working = assignment.members.iter().filter_map(|(id, _)| base.member(id));
        let fastest = working.map(|member| member.speed).max().unwrap_or(MEAN_SPEED);
        let is_unfinished = |one: &Contribution| one.commit.tokens / batch < assignment.quota(&one.member);
        let has_spare_time = !record.contributions.iter().any(is_unfinished);
        for (id, _) in &assignment.members {
            let counted = contribution_of(&record.contributions, id);
            let tokens = counted.map_or(0, |contribution| contribution.commit.tokens);
            let quota = assignment.quota(id);
            let is_convicted_validator = Validators::include(self, id) && self.is_convicted(id);
            let Some(member) = self.member_mut(id) else { continue };
            let lives = !member.speed_test_failed && raises_multiplier;
            let is_first_work = member.work.iter().all(|(at, _)| *at < member.joined);
            if is_first_work && tokens / batch >= quota {
                member.speed = assignment::speed_on_arrival(member.speed, member.missed_rounds, fastest);
            }
            if has_spare_time && tokens > 0 {
                member.speed = assignment::speed_with_spare_time(member.speed, fastest);
            }
            let speed_after = |done| assignment::speed_after(member.speed, quota, done);
            let least = if has_leaver { speed_after(0) } else { 0 };
            member.speed = speed_after(tokens / batch).max(least);
            member.missed_rounds = if tokens > 0 {
                0
            } else {
                member.missed_rounds.saturating_add(1)
            };
            member.work.retain(|(at, _)| at.0 + horizon > round.0);
            if let Some(contribution) = counted {
                member.work.push((round, tokens));
                member.accumulator = contribution.commit.accumulator_after;
                // A member that this record bans is not paid, though its contribution is in the model.
                if member.status != MemberStatus::Banned && !is_convicted_validator {
                    self.ledger.grant_by(base.pay(config), *id, round, tokens, lives);
                }
                self.agreed.tokens = self.agreed.tokens.saturating_add(tokens);
            }
        }
    }

    /// Notes which members of the state `base` have missed an idle round (R31).
    fn count_presence(&mut self, record: &Record, base: &Self) {
        for id in base.active() {
            if let Some(member) = self.member_mut(&id) {
                let present = contribution_of(&record.contributions, &id);
                member.missed_rounds = present.map_or(member.missed_rounds.saturating_add(1), |_| 0);
            }
        }
    }

    pub(super) fn change_members(
        &mut self,
        round: Round,
        changes: &[&Change],
        caretaker: Option<PeerId>,
        config: &RunConfig,
        notices: &mut Vec<Notice>,
    ) {
        let stays = self.last_member(changes).filter(|_| caretaker.is_none());

        if let Some(id) = caretaker {
            self.appoint_caretaker(id);
        }
        for change in changes {
            match change {
                Change::Join(join, id, _) => {
                    self.note_addresses(*id, join);
                    if let Some(member) = self.member_mut(id).filter(|one| one.status != MemberStatus::Inactive) {
                        // Only the address changes. The member's earlier requests are too old from now on.
                        member.joined = round.next();
                        continue;
                    }
                    self.take_seat(join, *id);
                    self.admit(*id, join.vrf_key, round.next(), config.verification.accumulator_zero);
                    if join.visit().is_some() || !self.is_stranger(id) {
                        self.trust(*id);
                    }
                    notices.push(Notice::Joined(*id, round));
                }
                Change::Leave(_, id, _) if stays == Some(*id) => {
                    // The member counts as having joined again, so that nobody can use its request a second time.
                    if let Some(member) = self.member_mut(id) {
                        member.joined = round.next();
                    }
                }
                Change::Leave(_, id, _) => {
                    self.deactivate(id);
                    if let Some(member) = self.member_mut(id) {
                        member.missed_rounds = HAS_LEFT;
                    }
                    notices.push(Notice::Left(*id, round));
                }
                Change::Evict(id) => {
                    self.deactivate(id);
                    notices.push(Notice::Evicted(*id, round));
                }
            }
        }
        self.forget_members(config, self.idle_after(config).unwrap_or(round));
    }

    /// If a record would remove all members that have worked, returns the one that stays: the member with the most weight
    /// among those that asked to leave. Otherwise the run would have no members, or belong to keys that cost nothing.
    pub(super) fn last_member(&self, changes: &[&Change]) -> Option<PeerId> {
        let changes = || changes.iter().copied();
        let has_worked = |id: &PeerId| self.is_established(id) || self.trusted_tokens(id) > 0;
        let anybody_has_worked = self.active().any(|id| has_worked(&id));
        let can_continue = |id: &PeerId| self.is_active(id) && (has_worked(id) || !anybody_has_worked);
        let is_removed =
            |id: PeerId| changes().any(|change| subject(change) == id && !matches!(change, Change::Join(..)));
        if !self.active().filter(can_continue).all(is_removed) {
            return None;
        }
        let voters = self.voters();
        let leaves = changes().filter(|one| matches!(one, Change::Leave(..)));
        let leaving = leaves.map(subject).filter(can_continue);
        leaving.max_by_key(|id| voters.weight_of(id))
    }

    /// Removes former members once their work no longer matters for weights or audits. Keys cost nothing, so peers that
    /// join and leave without working must leave nothing behind. An account stays only if it contains more than
    /// addresses, and a banned member stays in the list only if it has such an account.
    fn forget_members(&mut self, config: &RunConfig, round: Round) {
        // Work can be audited for `verdict_rounds`. A dispute may begin in the last of these, and lasts up to
        // `verdict_rounds` more.
        let disputed = config.verification.verdict_rounds.saturating_mul(2).saturating_add(1);
        let (horizon, stalled) = (self.remembered_rounds(config).max(disputed), self.stalled_voters());
        let mut members = std::mem::take(&mut self.agreed.members);
        let forgotten = |member: &mut Member| {
            if member.status == MemberStatus::Active {
                return false;
            }
            member.work.retain(|(at, _)| at.0 + horizon > round.0);
            // A signer that has left stays until a statement has replaced it.
            let is_signer = member.has_left() && self.agreed.statements.is_signer(&member.id);
            !is_signer
                && !stalled.contains(&member.id)
                && member.work.is_empty()
                && (member.status == MemberStatus::Inactive
                    || self.ledger.is_unused(&member.id)
                    || self.leaves_nothing(config, member))
        };
        let gone: Vec<Member> = members.extract_if(.., forgotten).collect();
        self.agreed.members = members;
        let (void, kept): (Vec<Member>, Vec<Member>) =
            gone.into_iter().partition(|one| self.leaves_nothing(config, one));
        void.iter().for_each(|member| self.ledger.discard(&member.id));
        kept.iter().for_each(|member| self.ledger.forget_unused(&member.id));
        self.update_standings(&kept, &void);
    }

    /// The number of rounds for which a member's work is remembered: as long as it gives weight or can be audited.
    fn remembered_rounds(&self, config: &RunConfig) -> u64 {
        let weighs = config.membership.weight_delay + self.weight_window(config) + 1;
        weighs.max(config.verification.verdict_rounds + 1)
    }

    pub(super) fn note_addresses(&mut self, id: PeerId, join: &Join) {
        let account = self.ledger.open(id);
        (account.address, account.signer) = (guests::payout_address(join), join.signer);
    }

    pub(super) fn admit(&mut self, id: PeerId, vrf_key: [u8; 32], from: Round, zero: Hash) {
        if let Some(member) = self.member_mut(&id) {
            (member.status, member.vrf_key, member.joined, member.missed_rounds) =
                (MemberStatus::Active, vrf_key, from, 0);
            member.speed = MEAN_SPEED;
            return;
        }
        let member = Member {
            id,
            vrf_key,
            status: MemberStatus::Active,
            joined: from,
            genesis_tokens: 0,
            weightless_until: Round(0),
            work: Vec::new(),
            confirmed_tokens: self.standing(id).confirmed_tokens,
            speed: MEAN_SPEED,
            missed_rounds: 0,
            accumulator: zero,
            proven_speed: 0,
            speed_test_failed: false,
        };
        let at = self.agreed.members.partition_point(|other| other.id < id);
        self.agreed.members.insert(at, member);
    }

    pub(super) fn deactivate(&mut self, id: &PeerId) {
        // A member that this record bans stays banned, even if the record has its leave request, too.
        if let Some(member) = self
            .member_mut(id)
            .filter(|member| member.status == MemberStatus::Active)
        {
            member.status = MemberStatus::Inactive;
            member.genesis_tokens = 0;
        }
    }

    /// Marks a member as banned, so that it can never take part again.
    pub(super) fn ban(&mut self, id: &PeerId) {
        if let Some(member) = self.member_mut(id) {
            member.status = MemberStatus::Banned;
        }
    }
}

/// Returns a function that gives the number of batches counted for a member. A batch has `batch` tokens.
pub(super) fn done_batches(batch: u64, contributions: &[Contribution]) -> impl Fn(&PeerId) -> u64 {
    move |id| contribution_of(contributions, id).map_or(0, |one| one.commit.tokens / batch)
}

/// Finds a member's contribution. `contributions` must be sorted by member.
pub(super) fn contribution_of<'a>(contributions: &'a [Contribution], id: &PeerId) -> Option<&'a Contribution> {
    let at = contributions.binary_search_by_key(id, |one| one.member).ok()?;
    contributions.get(at)
}

/// The member that joins, leaves or is evicted. A record has at most one change for each member.
pub fn subject(change: &Change) -> PeerId {
    match change {
        Change::Join(_, id, _) | Change::Leave(_, id, _) | Change::Evict(id) => *id,
    }
}
