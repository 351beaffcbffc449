//! Passes each message and each blob to the part that it concerns.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::protocol::State;
use crate::protocol::checks::speed_tests::NewClaim;
use crate::protocol::step::Heard;
use crate::types::admission::SignedApplication;
use crate::types::steering::Amendment;
use crate::types::sums::{SignedReport, SignedSum};
use crate::types::*;
use crate::wire::{Body, Signed};

/// The highest view (attempt to agree on a round's record) that a message may name. Liars with more than a third of the
/// weight could make the others skip to any view, so there must be a limit. Honest peers reach it only after more than
/// a month of failed views, because late views last a minute each.
const MAX_VIEW: View = 1 << 16;

impl State {
    /// Takes an amendment or a ballot from this peer's user, and sends it to the others for as long as the amendment is
    /// open. Does nothing if this peer has the message already, or if it is of no use now.
    pub(in crate::protocol) fn on_submitted(&mut self, signed: &Signed) {
        if signed.body.slot().run == self.ctx.chain.agreed.run && signed.verify(self.ctx.scheme).is_ok() {
            self.on_steering(signed, true);
        }
    }

    /// Takes a message whose signature was verified.
    pub(in crate::protocol) fn on_message(&mut self, from: PeerId, signed: &Arc<Signed>) {
        let (signer, signature, slot) = (signed.signer, signed.signature, signed.body.slot());
        if let Body::Join(join) = &signed.body {
            self.out
                .pass_up(Heard::Joiner(signed.clone(), join.clone(), from == signer));
        }
        match &signed.body {
            Body::Name(_) => self.out.pass_up(Heard::Name(signed.clone())),
            _ if signer == self.ctx.me() => self.on_own_message(signed),
            _ if slot.run != self.ctx.chain.agreed.run => {
                self.out.reject(signer, signed.body.name(), "for another run")
            }
            _ if slot.view > MAX_VIEW => {
                let reason = format!("expected a view up to {MAX_VIEW}, found {}", slot.view);
                self.out.reject(signer, signed.body.name(), reason);
            }
            // These may come from stewards and former members, so each part checks the signer itself.
            Body::Amendment(_) | Body::Ballot(_) => self.on_steering(signed, false),
            Body::Signature(one) => self.leaving.on_signature(&self.ctx, signer, one.signature),
            Body::Report(report) => {
                let report = SignedReport {
                    voter: signer,
                    report: report.clone(),
                    signature,
                };
                self.sum_reports.on_report(&self.ctx, report, &mut self.out);
            }
            Body::Application(application) => {
                let one = SignedApplication {
                    applicant: signer,
                    application: *application.clone(),
                    signature,
                };
                match application.is_request() {
                    true => self.test_requests.on_request(&self.ctx, &one, &mut self.out),
                    false => self.entry_test.on_application(&self.ctx, from, one),
                }
            }
            Body::Request(request) if from == signer => {
                self.proposals
                    .on_request(&self.ctx, signer, (request.slot, request.record))
            }
            Body::Sum(sum) if self.ctx.is_member(&signer) => {
                self.on_sum(SignedSum {
                    summer: signer,
                    sum: sum.clone(),
                    signature,
                });
                self.on_news_of_sums();
            }
            Body::Opinion(opinion) => {
                if self
                    .sums
                    .opinions
                    .on_opinion(&self.ctx, signed, *opinion, &mut self.out)
                {
                    self.on_news_of_sums();
                }
            }
            Body::Roster(one) if from == signer => self.on_roster(signer, one.roster.clone()),
            Body::Request(_) | Body::Sum(_) | Body::Roster(_) => {}
            Body::Verdict(verdict) if self.is_late_verdict(&signer, verdict) => {
                self.pool.on_verdict(&self.ctx, Signed::clone(signed), &mut self.out);
            }
            body if !self.hear_signer(from, signed, matches!(body, Body::Join(_))) => {}
            Body::Heartbeat(_) => self.on_heartbeat(from, signed),
            Body::Commit(_) => self.on_commit(signed),
            Body::Proposal(_) | Body::Vote(_) => self.on_ballot(signed),
            Body::Join(_) => self.pool.on_request(&self.ctx, Signed::clone(signed), &mut self.out),
            Body::Leave(_) => {
                self.peers.on_leave(&self.ctx, signed);
                self.pool.on_request(&self.ctx, Signed::clone(signed), &mut self.out);
            }
            Body::Verdict(_) => self.pool.on_verdict(&self.ctx, Signed::clone(signed), &mut self.out),
            Body::Evidence(_) => self.pool.on_evidence(&self.ctx, Signed::clone(signed), &mut self.out),
            Body::Speed(_) => self.on_speed_claim(Signed::clone(signed)),
            Body::Regroup(statement) => self.on_regroup_statement(signed, statement),
        }
    }

    /// Whether a verdict counts although a record has removed its auditor. An auditor that did not sign off may
    /// report only matches, because its own lost connection may be the cause of an accusation.
    fn is_late_verdict(&self, auditor: &PeerId, verdict: &Verdict) -> bool {
        let members = &self.ctx.chain.members;
        members.has_left(auditor) || (members.is_former(auditor) && verdict.is_audit_match())
    }

    /// Takes an amendment or a ballot, which `is_submitted` by this peer's user or comes from another peer.
    fn on_steering(&mut self, signed: &Signed, is_submitted: bool) {
        let (ctx, out) = (&self.ctx, &mut self.out);
        if let Body::Ballot(cast) = &signed.body {
            self.amendments.on_ballot(ctx, signed, cast.ballot, is_submitted, out);
        } else if let Some(amendment) = Amendment::of(signed) {
            self.amendments.on_amendment(ctx, signed, amendment, is_submitted, out);
        }
    }

    /// Takes note of a message's signer, and returns whether the message counts.
    fn hear_signer(&mut self, from: PeerId, message: &Signed, is_request: bool) -> bool {
        let signer = message.signer;
        // Anybody can create any number of keys. So this peer ignores messages of strangers (peers that are not
        // members) that others pass on, except requests to join.
        let is_stranger = !self.ctx.is_member(&signer) && !is_request;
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
        if matches!(&message.body, Body::Heartbeat(heartbeat) if self.has_other_roster(signer, heartbeat)) {
            return;
        }
        let Some(heartbeat) = self.peers.check_heartbeat(&self.ctx, from, message, &mut self.out) else {
            return;
        };
        // A branch that begins before the first record knows no other founder.
        let is_founder = || self.ctx.is_founder(&signer);
        if self.ctx.has_worked(&signer) || self.ctx.is_outside() || is_founder() {
            self.sync.compare_tips(&self.ctx, signer, heartbeat, &mut self.out);
        }
        let has_left = self.ctx.chain.members.has_left(&signer) && self.ctx.chain.statements.is_signer(&signer);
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
        self.peers.store_heartbeat(&self.ctx, message, heartbeat);
        if heartbeat.slot == self.ctx.slot() {
            self.contributions.count_holder(&self.ctx, &signer, heartbeat);
            self.vote_on_speed_tests();
            self.vote_on_early_proposals();
        }
        self.propose();
    }

    pub(in crate::protocol) fn on_commit(&mut self, message: &Signed) {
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
        if let Body::Vote(vote) = &message.body {
            self.lost_log.on_vote(&self.ctx, message.signer, vote);
        }
        let outputs = self.proposals.on_message(&self.ctx, message);
        // Other members should not wait until this peer has logged and checked a proposal.
        self.proposals.forward(&self.ctx, &self.peers, &mut self.out);
        self.run_engine(outputs);
        if self.proposals.has_objections() || !self.lost_log.may_lead() {
            self.vote_on_ready_proposals();
        }
        self.vote_on_speed_tests();
    }

    pub(in crate::protocol) fn on_speed_claim(&mut self, message: Signed) {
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
    pub(in crate::protocol) fn on_blob(&mut self, blob: Hash) {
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

    pub(in crate::protocol) fn on_bad_blob(&mut self, blob: Hash, reason: String) {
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
}
