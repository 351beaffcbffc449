//! The steps in which a record changes the members.

use super::Transition;
use crate::chain::friends::caretaker;

use crate::chain::membership::members::{Member, MemberStatus};
use crate::chain::membership::votes::NOMINAL_WEIGHT;
use crate::chain::money::vesting;
use crate::chain::open::places::SignedApplication;
use crate::chain::outcome::Outcome;
use crate::notice::Notice;
use crate::types::*;

impl Transition<'_> {
    /// Takes the votes of the gathered members that had batches in round 1, and delivered nothing (R40).
    /// A friend whose computer fails in its first step would otherwise leave the founder without a majority.
    pub(super) fn disarm_absent(&mut self, record: &Record) {
        let (founder, assignment) = (
            self.before.view(self.config).gatherer(),
            self.before.assignment(self.config),
        );
        let is_absent = |id: &PeerId| assignment.quota(id) > 0 && record.commit_of(id).is_none();
        self.next
            .members
            .take_founding_votes(|id| Some(*id) != founder && is_absent(id));
    }

    /// Carries out joins, leaves and evictions (R15, R18), and gives the votes to a `caretaker` (R30).
    pub(in crate::chain) fn change_members(&mut self, changes: &[&Change], caretaker: Option<PeerId>) {
        let caretaker = caretaker.filter(|id| self.next.is_active(id));
        let stays = caretaker::last_member(self.run(), changes).filter(|_| caretaker.is_none());
        if let Some(id) = caretaker {
            self.next.votes.set_weights(vec![(id, NOMINAL_WEIGHT)]);
        }
        for change in changes {
            match change {
                Change::Join(join, id, _) => self.join(*id, join),
                Change::Leave(_, id, _) if stays == Some(*id) => self.next.members.renew(id, self.now.next()),
                Change::Leave(_, id, _) => {
                    self.next.members.sign_off(id);
                    self.notices.push(Notice::Left(*id, self.now));
                }
                Change::Evict(id) => self.evict(*id),
                _ => {}
            }
        }
        self.forget_members();
    }

    fn join(&mut self, id: PeerId, join: &Join) {
        if self
            .next
            .member(&id)
            .is_some_and(|one| one.status != MemberStatus::Inactive)
        {
            // Only the address changes.
            self.next.ledger.set_addresses(id, &join.payout_address, join.signer);
            return self.next.members.renew(&id, self.now.next());
        }
        self.admit(id, join);
        if let Some(guest) = &join.guest {
            self.next.guests.take_seat(id, &guest.pass);
        }
        if join.guest.is_some() || !self.next.members.is_stranger(&id) {
            self.next.members.trust(id);
        }
    }

    pub(super) fn admit(&mut self, id: PeerId, join: &Join) {
        self.next.ledger.set_addresses(id, &join.payout_address, join.signer);
        let zero = self.config.verification.accumulator_zero;
        self.next.members.admit(id, join.vrf_key, self.now.next(), zero);
        self.notices.push(Notice::Joined(id, self.now));
    }

    pub(super) fn evict(&mut self, id: PeerId) {
        self.next.members.deactivate(&id);
        self.notices.push(Notice::Evicted(id, self.now));
    }

    /// Removes former members once their work no longer matters for weights or audits. Keys cost nothing, so peers that
    /// join and leave without working must leave nothing behind. An account stays only if it contains more than
    /// addresses, and a banned member stays in the list only if it has such an account.
    fn forget_members(&mut self) {
        // Work can be audited for `verdict_rounds`. A dispute may begin in the last of these, and lasts up to
        // `verdict_rounds` more.
        let disputed = self
            .config
            .verification
            .verdict_rounds
            .saturating_mul(2)
            .saturating_add(1);
        let (now, horizon) = (
            self.run().idle_after().unwrap_or(self.now),
            self.run().remembered_rounds(),
        );
        self.next.members.forget_old_work(now, horizon.max(disputed));

        let (run, next) = (self.run(), &self.next);
        let is_needed = |one: &Member| {
            // A signer that has left stays until a statement has replaced it.
            (one.has_left() && next.statements.is_signer(&one.id))
                || next
                    .authority
                    .friends()
                    .is_some_and(|friends| friends.has_frozen_weight(&one.id))
                || (one.is_banned() && !run.ledger.is_unused(&one.id) && !vesting::leaves_nothing(run, one))
        };
        let gone = run
            .members
            .iter()
            .filter(|one| !one.is_active() && one.work.is_empty() && !is_needed(one));
        let gone: Vec<(PeerId, bool)> = gone.map(|one| (one.id, vesting::leaves_nothing(run, one))).collect();
        for (id, leaves_nothing) in gone {
            self.next.members.forget(&id, !leaves_nothing);
            if leaves_nothing {
                self.next.ledger.discard(&id);
                self.next.audits.forget(&id);
            } else {
                self.next.ledger.forget_unused(&id);
            }
        }
    }

    /// Follows the entry test and the queue (R38). `applications` is the record's list, if it has one.
    pub(in crate::chain) fn update_places(
        &mut self,
        is_test: bool,
        applications: Option<&[SignedApplication]>,
        changes: &[&Change],
    ) {
        let results = applications.filter(|_| is_test);
        let is_changed = |id: &PeerId| changes.iter().any(|change| change.member() == Some(*id));
        self.ask(|run, owners| {
            owners.strangers.take_applications(run, is_test, applications);
            owners.strangers.grant_waivers(run);
            let untested = owners.strangers.untested(run, results.is_some());
            if let Some(results) = results {
                owners.strangers.enqueue(run, results, is_changed);
            }
            owners.strangers.put_first(run, &untested);
            untested.into_iter().map(Outcome::Evicted).collect()
        });
        self.ask(|run, owners| owners.strangers.admit_queued(run, results.unwrap_or_default()));
        // A former member may wait until the end, and its points must reach the address that it names now.
        for one in results.unwrap_or_default() {
            let (id, join) = (one.applicant, &one.application.join);
            let has_account = self.next.ledger.get(&id).is_some_and(|old| old.signer == join.signer);
            if has_account && self.next.strangers.place_in_queue(&id).is_some() {
                self.next.ledger.set_addresses(id, &join.payout_address, join.signer);
            }
        }
    }

    /// Removes the members that amendments have barred.
    pub(super) fn remove_barred(&mut self) {
        // The other members may leave with the same record. A run always keeps a member.
        let barred = self.run().barred();
        if !self.next.active().all(|id| barred.contains(&id)) {
            barred.iter().for_each(|id| self.next.members.deactivate(id));
        }
    }

    /// Makes the validators that an amendment names trusted members, and bans the convicted ones that it drops (R43).
    pub(super) fn seat_validators(&mut self) {
        let (before, settings) = (self.before, self.run().settings());
        let (Some(old), list) = (before.validators(), &settings.steering.validators) else {
            return;
        };
        let next = &mut self.next;
        for id in list {
            // The same record may have removed a new validator from the members, and even dropped its account.
            if let Some((member, account)) = before.member(id).zip(before.ledger.get(id)) {
                if !next.is_active(id) {
                    next.members
                        .admit(*id, member.vrf_key, member.joined, member.accumulator);
                }
                if next.ledger.get(id).is_none_or(|kept| kept.signer != account.signer) {
                    next.ledger.set_addresses(*id, &account.address, account.signer);
                }
            }
            next.members.trust(*id);
        }
        for id in old
            .ids()
            .filter(|id| !list.contains(id) && next.ledger.is_convicted(id))
        {
            next.members.ban(&id);
            // The round of its conviction is not known here, so all open rounds are settled.
            next.audits.settle_for_ban(id, Round(0));
        }
    }
}
