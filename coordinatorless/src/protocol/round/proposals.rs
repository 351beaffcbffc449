//! Proposed records, and the votes on them (R10 to R12). The engine ([`Agreement`]) counts votes and remembers for
//! which record this peer must go on voting. This part knows what each proposal waits for.

use std::sync::Arc;

use super::contributions::Contributions;
use super::forwarding::{self, Forwarding};
use super::idle;
use super::lost_log::LostLog;
use super::peers::Peers;
use super::workers;
use crate::agreement::{Agreement, AgreementTimer, Output, Timeouts};
use crate::chain::open::places::SignedApplication;
use crate::chain::rules::CENSORSHIP_VIEWS;
use crate::chain::slices::SignedSum;
use crate::fault_injection::{Bug, planted};
use crate::protocol::checks::entry_test::EntryTest;
use crate::protocol::checks::speed_tests::SpeedTests;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::slices::sums::Sums;
use crate::protocol::wal;
use crate::types::*;
use crate::wire::{Body, Signed};

/// The most proposals that wait for this peer's vote. Each view (attempt to agree on the round's record) has at most
/// two, and only few views matter at a time.
const MAX_PENDING: usize = 8;
/// If the round is not decided this long after this peer's first proposal or vote, this peer sends proposals and votes
/// again.
const REPEAT_AFTER: Micros = SECOND / 2;

/// A proposal that follows the rules of the chain and waits until this peer can vote for it (R11).
struct PendingProposal {
    view: View,
    arrived: Micros,
    hash: Hash,
    record: Arc<Record>,
    /// The record's sums in the form in which they are fetched.
    sums: Vec<Contribution>,
    /// The results of an entry test, whose proofs a voter must recompute.
    applications: Vec<SignedApplication>,
    /// This peer's own objection to the record, which other voters may not share. A polka (prevotes of more than 2/3 of
    /// the voting weight for the record) overrules the objection.
    objection: Option<String>,
}

impl PendingProposal {
    /// The blobs that a voter must hold ([`Record::update`]).
    fn update(&self) -> &[Contribution] {
        match &self.sums[..] {
            [] => &self.record.contributions,
            sums => sums,
        }
    }
}

/// The agreement engine for the round in progress, and the proposals that wait for this peer's vote.
pub(in crate::protocol) struct Proposals {
    agreement: Agreement,
    /// The engine's entries in the log since the last decision, for all branches.
    log: Vec<Vec<u8>>,
    /// The view in which the engine waits for this peer to propose a record.
    awaited_view: Option<View>,
    pending: Vec<PendingProposal>,
    /// When this peer first sent a proposal or vote in this round.
    voting_since: Option<Micros>,
    forwarding: Forwarding,
}

impl Proposals {
    /// `log` holds the engine's entries since the last decision.
    pub fn new(ctx: &Context, log: Vec<Vec<u8>>) -> Self {
        Self {
            agreement: Agreement::new(ctx.chain.agreed.run, ctx.keys.clone(), timeouts(ctx)),
            log,
            awaited_view: None,
            pending: Vec::new(),
            voting_since: None,
            forwarding: Forwarding::default(),
        }
    }

    /// Begins a round. The engine first replays the log, so that this peer signs nothing that contradicts its earlier
    /// messages (restart, R19).
    #[must_use]
    pub fn start_round(&mut self, ctx: &Context, votes: bool) -> Vec<Output> {
        (self.awaited_view, self.voting_since) = (None, None);
        self.pending.clear();
        self.forwarding = Forwarding::default();
        if !votes {
            self.agreement.stop();
            return Vec::new();
        }
        let (branch, round) = ctx.height();
        self.agreement.set_timeouts(timeouts(ctx));
        self.agreement
            .start(ctx.now, branch, round, ctx.voters.clone(), &self.log)
    }

    /// Begins to vote in `view` of a round that this peer has only observed.
    #[must_use]
    pub fn resume(&mut self, ctx: &Context, view: View) -> Vec<Output> {
        self.agreement.set_timeouts(timeouts(ctx));
        self.agreement.start_in(ctx.now, ctx.height(), ctx.voters.clone(), view)
    }

    /// The view in progress, or 0 if this peer does not vote.
    pub fn view(&self) -> View {
        self.agreement.view()
    }

    #[must_use]
    pub fn skip_to(&mut self, ctx: &Context, view: View) -> Vec<Output> {
        self.agreement.skip_to(ctx.now, view)
    }

    /// Whether the engine has logged anything since the last decision.
    pub fn has_log(&self) -> bool {
        !self.log.is_empty()
    }

    /// Notes that the write-ahead log was emptied.
    pub fn on_log_cleared(&mut self) {
        self.log.clear();
    }

    /// Stops the engine until the next round.
    pub fn stop(&mut self) {
        self.agreement.stop();
    }

    /// Takes a proposal or vote.
    #[must_use]
    pub fn on_message(&mut self, ctx: &Context, message: &Signed) -> Vec<Output> {
        if let Body::Vote(vote) = &message.body {
            self.forwarding.on_vote(ctx, message.signer, vote);
        }
        self.agreement.message(ctx.now, message)
    }

    /// Takes a member's request for the proposal of this slot and record.
    pub fn on_request(&mut self, ctx: &Context, member: PeerId, wanted: (Slot, Hash)) {
        self.forwarding.on_request(ctx, &self.agreement, member, wanted);
    }

    /// Passes large proposals on, asks for missing ones, and answers such requests.
    pub fn forward(&mut self, ctx: &Context, peers: &Peers, out: &mut Outbox) {
        self.forwarding.proceed(ctx, peers, &self.agreement, out);
    }

    #[must_use]
    pub fn on_timeout(&mut self, ctx: &Context, timer: AgreementTimer) -> Vec<Output> {
        if (timer.branch, timer.round) != ctx.height() {
            return Vec::new();
        }
        let due = ctx.deadline.at() + micros(ctx.settings.timing.fetch_secs);
        if timer.awaits_first_proposal() && ctx.deadline.has_moved() && ctx.now < due {
            return vec![Output::SetTimer(timer, due)];
        }
        self.agreement.timeout(ctx.now, timer)
    }

    /// Ends the wait for the round's first proposal, if the engine still waits for it.
    #[must_use]
    pub fn skip_first_proposer(&mut self, ctx: &Context) -> Vec<Output> {
        let (branch, round) = ctx.height();
        self.agreement
            .timeout(ctx.now, AgreementTimer::first_proposal(branch, round))
    }

    /// Writes an entry of the engine to the log.
    pub fn persist(&mut self, entry: Vec<u8>, out: &mut Outbox) {
        if !planted(Bug::SkipTheLog) {
            out.push(Effect::Persist(wal::agreement(&entry)));
        }
        self.log.push(entry);
    }

    /// Sends a message of the engine.
    pub fn publish(&mut self, ctx: &Context, peers: &Peers, message: Signed, out: &mut Outbox) {
        self.voting_since.get_or_insert(ctx.now);
        if self.forwarding.carries(ctx, &message) {
            return self.forwarding.pass_on(ctx, peers, &message, out);
        }
        match forwarding::drawn_receivers(ctx, &message) {
            Some(to) => out.push(Effect::Multicast { to, message }),
            None => ctx.send(message, out),
        }
    }

    /// Notes that the engine waits for this peer to propose a record in this view.
    pub fn on_awaited(&mut self, view: View) {
        self.awaited_view = Some(view);
    }

    pub fn awaited_view(&self) -> Option<View> {
        self.awaited_view
    }

    /// Proposes the record that the engine awaits.
    #[must_use]
    pub fn propose(&mut self, ctx: &Context, view: View, record: Record) -> Vec<Output> {
        self.awaited_view = None;
        self.agreement.propose(ctx.now, ctx.height().1, view, record)
    }

    pub fn is_pending(&self, view: View, hash: &Hash) -> bool {
        self.pending.iter().any(|one| one.hash == *hash && one.view == view)
    }

    /// Keeps a proposal that follows the rules of the chain until this peer can vote on it. Returns this peer's
    /// objection to the record, unless a polka overrules the objection.
    pub fn add(&mut self, ctx: &Context, peers: &Peers, view: View, record: Arc<Record>, hash: Hash) -> Option<String> {
        if self.pending.len() >= MAX_PENDING {
            self.pending.remove(0);
        }
        let objection = objection(ctx, peers, view, &record);
        self.pending.push(PendingProposal {
            view,
            arrived: ctx.now,
            hash,
            sums: record.sums().iter().map(SignedSum::to_contribution).collect(),
            applications: record.applications().unwrap_or_default(),
            record,
            objection: objection.clone(),
        });
        objection.filter(|_| !self.agreement.has_polka(&hash))
    }

    /// Removes the proposals on which this peer can vote now, and returns their records' hashes. This peer votes for a
    /// record (R11) if it has the same model, holds the blob (data) of every contribution that the record names, and
    /// has no objection. A polka overrules objections. `is_hurried`: the round should end at once, for a hand-over (R30).
    pub fn take_ready(
        &mut self,
        ctx: &Context,
        peers: &Peers,
        (contributions, sums): (&Contributions, &Sums),
        (speed_tests, entry_test): (&SpeedTests, &EntryTest),
        lost_log: &LostLog,
        is_hurried: bool,
    ) -> Vec<Hash> {
        let Some(model) = ctx.model else { return Vec::new() };
        let is_accepted = |one: &PendingProposal| {
            let judges = one.view < CENSORSHIP_VIEWS;
            let judged_at = || {
                if is_hurried {
                    Some(one.arrived)
                } else if ctx.is_idle() && one.view == 0 {
                    idle::judged_at(ctx, peers, contributions, &one.record, one.arrived)
                } else if !ctx.is_idle()
                    && (is_rushed(ctx, &one.record) || workers::are_left_out(ctx, peers, &one.record))
                {
                    (ctx.now >= ctx.deadline.at()).then_some(one.arrived.max(ctx.deadline.at()))
                } else {
                    Some(one.arrived)
                }
            };
            // The first record of a new branch may have to count exactly the contributions of a proposal from before
            // the split (R20), so it may omit others.
            let omits = || {
                one.record.recovered.is_none()
                    && match ctx.is_sliced() {
                        true if one.sums.is_empty() => judged_at().is_none_or(|at| sums.are_passed_over(ctx, &[], at)),
                        true => sums.are_passed_over(ctx, &one.sums, one.arrived),
                        false => judged_at().is_none_or(|at| contributions.is_omitted_by(ctx, peers, &one.record, at)),
                    }
            };
            let is_unconfirmed = || speed_tests.unconfirmed(ctx, peers, &one.record).is_some();
            one.objection.is_none()
                && !(judges && (omits() || is_unconfirmed()))
                && entry_test.confirms(ctx, &one.applications)
        };
        let is_ready = |one: &&PendingProposal| {
            let mut named = one.update().iter();
            one.record.model_root == model
                && lost_log.allows(ctx, &one.hash)
                && named.all(|one| contributions.holds(&one.commit.blob) || planted(Bug::VoteWithoutHolding))
                && (self.agreement.has_polka(&one.hash) || is_accepted(one))
        };
        let ready: Vec<Hash> = self.pending.iter().filter(is_ready).map(|one| one.hash).collect();
        self.pending.retain(|one| !ready.contains(&one.hash));
        ready
    }

    /// Tells the engine that this peer can vote for a record.
    #[must_use]
    pub fn accept(&mut self, ctx: &Context, record: Hash) -> Vec<Output> {
        self.agreement.valid(ctx.now, record)
    }

    /// Whether this peer objects to a pending proposal, or has not checked its applications yet. Then a new vote may complete a
    /// polka that overrules this peer.
    pub fn has_objections(&self) -> bool {
        let has_doubts = |one: &PendingProposal| one.objection.is_some() || !one.applications.is_empty();
        self.pending.iter().any(has_doubts)
    }

    /// The applications of each pending proposal, the newest proposal first.
    pub fn applications(&self) -> impl Iterator<Item = &[SignedApplication]> {
        self.pending.iter().rev().map(|one| &one.applications[..])
    }

    pub fn has_speed_tests(&self) -> bool {
        self.pending.iter().any(|one| !one.record.speeds.is_empty())
    }

    /// The contributions or sums whose blobs the pending proposals need.
    pub fn contributions(&self) -> impl Iterator<Item = &Contribution> {
        self.pending.iter().flat_map(PendingProposal::update)
    }

    /// The polka of the latest view in this round that this peer has seen, with its record.
    pub fn polka(&self) -> Option<(PolkaCertificate, Arc<Record>)> {
        self.agreement.polka()
    }

    /// After a restart on a new branch that has no record yet, finds in the log the latest polka from before the branch
    /// began (regroup, R20). The engine's outputs are ignored, because they were carried out before the restart.
    pub fn recall_polka(&mut self, ctx: &Context) -> Option<(PolkaCertificate, Arc<Record>)> {
        let fork = ctx.chain.fork.as_ref()?;
        let (branch, round) = (fork.agreed.branch, fork.agreed.round.next());
        let _said = self
            .agreement
            .start(ctx.now, branch, round, Arc::new(fork.voters()), &self.log);
        let seen = self.agreement.polka();
        self.agreement.stop();
        seen
    }

    /// Sends proposals and votes again if voting takes long. This peer's own messages go to all voters, those of others
    /// only to a few. Each voter still gets them from several peers, and the number of messages grows with the number
    /// of voters, not with its square. Large proposals are sent again only on request.
    pub fn repeat_votes(&self, ctx: &Context, out: &mut Outbox) {
        if self.voting_since.is_none_or(|since| since + REPEAT_AFTER >= ctx.now) {
            return;
        }
        let listeners = ctx.listeners();
        let is_due = |message: &Signed| !self.forwarding.carries(ctx, message);
        for message in self.agreement.repeat().into_iter().filter(is_due) {
            if message.signer == ctx.me() || listeners.len() + 1 == ctx.voters.len() {
                ctx.send(message, out);
            } else {
                let to = listeners.clone();
                out.push(Effect::Multicast { to, message });
            }
        }
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.pending.len() + self.forwarding.load()
    }
}

fn timeouts(ctx: &Context) -> Timeouts {
    Timeouts {
        propose_first: micros(ctx.settings.timing.collect_secs + ctx.settings.timing.fetch_secs),
        view: micros(ctx.settings.timing.view_timeout_secs),
        view_delta: SECOND / 2,
    }
}

/// Returns this peer's own objection to a record, which other voters may not share. Some voters may be locked on the
/// record (must go on voting for it). If others went on objecting, no record could be decided. So a polka for the
/// record overrules the objection.
fn objection(ctx: &Context, peers: &Peers, view: View, record: &Record) -> Option<String> {
    let evicted = record.changes.iter().find_map(|change| match change {
        Change::Evict(id) => Some(id).filter(|id| peers.must_stay(ctx, id)),
        _ => None,
    });
    if let Some(id) = evicted {
        return Some(format!("it evicts {}, which was heard recently", id.short()));
    }
    // The record before this one may have valid certificates from two views, and this peer may have seen another one
    // than the proposer. So this objection ends after the first views: otherwise this peer could never agree.
    let other_parent = record.parent_view != ctx.parent_view && ctx.chain.agreed.round > Round(0);
    (other_parent && view < CENSORSHIP_VIEWS).then(|| {
        format!(
            "parent_view: expected {}, found {}",
            ctx.parent_view, record.parent_view
        )
    })
}

/// Whether a record leaves out steady members with assigned work that have more than 1/3 of the weight. An honest proposer waits
/// for them until the deadline, so a voter does too (R12). Otherwise a liar could propose at once, and count only other liars.
fn is_rushed(ctx: &Context, record: &Record) -> bool {
    let is_named = |id: &PeerId| record.contributions.binary_search_by_key(id, |one| one.member).is_ok();
    let working = ctx.assignment.members.iter().map(|(id, _)| id);
    let omitted = working.filter(|id| !is_named(id) && ctx.chain.members.is_steady(id, ctx.chain.agreed.round));
    ctx.voters.honest(omitted.map(|id| ctx.voters.weight_of(id)).sum())
}
