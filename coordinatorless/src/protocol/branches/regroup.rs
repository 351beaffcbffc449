//! Continuing without a quorum (regroup, R20): members that still hear each other sign that they go on together, on a
//! new branch.
//!
//! - **One statement for each attempt.** A regroup may take several attempts. For each one, a peer signs a single
//!   [`Regroup`] statement, which names the members that would go on together (the survivors). The statement is in the
//!   log before it is sent, and a restarted peer repeats the same one. A peer without its log signs none (R19).
//! - **One fork.** Every regroup begins at the last certified record, the fork. If a new branch loses more members
//!   before it has decided a record, the others make another attempt at the same fork. So anyone can check the
//!   statements against the chain.
//! - **Unanimity.** A peer starts a branch when all survivors that its statement names have signed the same statement.
//!   It never returns to an attempt below the one with which it began its current branch. It writes the statements to
//!   the log before it signs anything on the branch, so that a crash leaves it on that branch.
//! - **New members cannot block it.** Anybody can join, and could then prevent unanimity for ever. So an established
//!   member ([`ChainState::is_established`]) follows only the statements of other established members. It names the
//!   remaining members in the first two attempts. If those fail, it leaves them out, and they join the new branch later.
//! - **Former members.** A peer that left may come back when all members have stopped, so that nobody can admit it. If it
//!   hears no established member, it may begin a branch alone. It had no weight at the fork, so its branch yields to that
//!   of any voter. [`absence`](super::absence) says when a peer waits instead.
//! - **Lock carry-over.** In the round that lost its quorum, a record may have had a polka (prevotes of more than 2/3
//!   of the voting weight), and may even have been decided. So each statement contains the latest polka that its signer
//!   saw. The first record of the branch must recover an old record with the latest of these polkas, or with a later
//!   one: it counts the same contributions on the same model, and contains the old record and its prevotes
//!   ([`RecoveredProposal`]). In every view, a peer votes only for a record that recovers the latest polka that it saw
//!   itself, or a later one. Every peer that precommitted the old record (cast its final vote for it) has seen the
//!   record's polka. If only others name a polka, a peer insists on it only in the first [`CARRY_VIEWS`] views, because
//!   a liar may name a polka and keep its record to itself. If the first record must recover an old one, nobody trains
//!   in the branch's first round, because the round's work is already done.
//! - **The result.** Some peer may know that the old record was decided, while the survivors do not. If an honest
//!   survivor saw the old record's polka, the new branch counts the same contributions and does not contradict the old
//!   record. The new record is still a different one: if the old record turns out to be certified, it wins (R21). If a
//!   branch ends before its first record, polkas on that branch are not recovered, because nothing there was certified.
//!
//! **Limits.**
//! - A liar that stays connected but never votes holds up a branch of three.
//! - A former member's branch also yields to that of a former member with more recent work. A former member without
//!   recent counted work begins no branch, and waits.
//! - The last member that has worked keeps its vote when its program ends. If only members on probation or without
//!   counted work remain, they wait for that member.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::absence::Absence;
use crate::agreement::Agreement;
use crate::chain::branches::{check_proof, is_same_statement};
use crate::chain::{ChainState, limits};
use crate::config::QuorumLoss;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::round::idle;
use crate::protocol::round::peers::Peers;
use crate::protocol::round::proposals::Proposals;
use crate::protocol::wal;
use crate::types::*;
use crate::wire::{Body, Signed};

/// The members have this much time to agree in one attempt. Then they make the next one, which may name fewer
/// survivors.
const ATTEMPT: Micros = 3 * SECOND;
/// Number of attempts for which this peer keeps its own statements, and those of each other member. A statement for an
/// attempt further ahead is refused.
const REMEMBERED: u32 = 8;
/// In a branch's first round, a peer insists for this many views (attempts to agree) that the record recovers the
/// latest polka that other survivors named, even if this peer has not seen that polka itself.
const CARRY_VIEWS: View = 8;

/// This peer's statements for a regroup, and those of others, since the last decided record. Starting another branch
/// does not reset it.
#[derive(Default)]
pub(in crate::protocol) struct Regrouping {
    /// This peer's own statements, by attempt. This peer signs only one for each attempt.
    own: BTreeMap<u32, Signed>,
    /// The time at which this peer's latest statement was first sent.
    since: Micros,
    /// Statements of other members by attempt.
    statements: Statements,
    /// The attempt with which this peer began its current branch; 0 if there was no regroup since the last decided
    /// record.
    acted: u32,
    /// The statements with which this branch began, until its first record is decided.
    proof: Vec<wal::Statement>,
    /// The latest polka from before the regroup that this peer saw itself, with its record. The branch's first record
    /// must count the same contributions.
    recovered: Option<(PolkaCertificate, Arc<Record>)>,
    /// The blobs that this record needs ([`Record::update`]).
    recovered_update: Vec<Contribution>,
    /// The view of the latest polka that the statements in `proof` contain.
    named: Option<View>,
    /// Whether this peer has seen the first record of another branch, and has not followed it.
    pub has_declined: bool,
}

impl Regrouping {
    /// Recalls after a restart what this peer signed at this fork, and which branch it began. Returns the state that
    /// the branch starts from.
    pub fn recall(
        &mut self,
        ctx: &Context,
        own: Vec<wal::Statement>,
        began: Option<Vec<wal::Statement>>,
    ) -> Option<ChainState> {
        let (slot, tip) = (ctx.slot(), ctx.chain.agreed.record);
        for (signer, statement, signature) in own {
            // Statements about an earlier fork are skipped. The log may contain some if this peer crashed after it
            // stored a record and before it emptied the log.
            if signer == ctx.me() && statement.slot == slot && statement.tip == tip {
                let (attempt, body) = (statement.attempt, Body::Regroup(statement));
                let message = Signed {
                    signer,
                    body,
                    signature,
                };
                self.own.insert(attempt, message);
            }
        }
        let proof = began?;
        let (state, _) = check_proof(&ctx.chain, &ctx.config, &proof, ctx.scheme).ok()?;
        self.acted = proof.first().map_or(0, |(_, statement, _)| statement.attempt);
        self.proof = proof;
        Some(state)
    }

    /// Starts a branch with the survivors' statements (`proof`). If a record had a polka before the regroup, the
    /// branch's first record must count the same contributions. `seen` is the latest polka that this peer saw itself.
    pub fn start_branch(&mut self, proof: Vec<wal::Statement>, seen: Option<(PolkaCertificate, Arc<Record>)>) {
        self.acted = proof.first().map_or(0, |(_, statement, _)| statement.attempt);
        self.proof = proof;
        self.recover(seen);
    }

    /// Sets which old record the first record of this branch must recover (count the same contributions). `seen` is the
    /// latest polka that this peer saw before the regroup; the statements in `proof` may contain a later one.
    pub fn recover(&mut self, seen: Option<(PolkaCertificate, Arc<Record>)>) {
        self.recovered = seen;
        let update = self.recovered.as_ref().map(|(_, record)| record.update().into_owned());
        self.recovered_update = update.unwrap_or_default();
        self.named = named_view(&self.proof);
    }

    /// The latest polka from before the regroup that this peer has seen itself, if a branch can recover its record.
    pub fn seen_polka(&self, ctx: &Context, proposals: &Proposals) -> Option<(PolkaCertificate, Arc<Record>)> {
        let seen = match ctx.chain.fork {
            Some(_) => self.recovered.clone(),
            None => proposals.polka(),
        };
        seen.filter(|(_, record)| can_recover(ctx, record))
    }

    /// The contributions that the first record of this branch must count, if this peer knows them.
    pub fn recovered_contributions(&self) -> impl Iterator<Item = &Contribution> {
        self.recovered.iter().flat_map(|(_, record)| &record.contributions)
    }

    /// The contributions or sums whose blobs that record needs.
    pub fn recovered_update(&self) -> impl Iterator<Item = &Contribution> {
        self.recovered_update.iter()
    }

    /// Whether the first record of this branch needs this blob.
    pub fn recovers(&self, blob: &Hash) -> bool {
        self.recovered_update().any(|one| one.commit.blob == *blob)
    }

    /// Whether the work of this round was done before the branch began.
    pub fn is_recovering(&self) -> bool {
        self.recovered.is_some() || self.named.is_some()
    }

    /// If the branch's first record is proposed in `view`, it must recover an old record that had a polka in the
    /// returned view or later. `None`: it need not recover any.
    pub fn required_polka_view(&self, view: View) -> Option<View> {
        self.recovered_view().max(self.named.filter(|_| view < CARRY_VIEWS))
    }

    /// The view of the latest polka that this peer saw before the regroup, and can therefore recover.
    pub fn recovered_view(&self) -> Option<View> {
        self.recovered.as_ref().map(|(polka, _)| polka.view)
    }

    /// The old record that this peer recovers when it proposes the branch's first record, with the polka.
    pub fn recovered_proposal(&self) -> Option<RecoveredProposal> {
        let (polka, record) = self.recovered.clone()?;
        let record = limits::to_recovered(&record);
        Some(RecoveredProposal { polka, record })
    }

    /// Removes and returns the statements with which the branch began. Its first decided record is stored with them.
    pub fn take_proof(&mut self) -> Vec<wal::Statement> {
        std::mem::take(&mut self.proof)
    }

    /// Until this branch has decided a record, sends the statements again with which it began. A survivor that missed a
    /// statement may still wait on the old branch.
    pub fn repeat_proof(&self, out: &mut Outbox) {
        for (signer, statement, signature) in self.proof.clone() {
            let body = Body::Regroup(statement);
            out.push(Effect::Broadcast(Signed {
                signer,
                body,
                signature,
            }));
        }
    }

    /// Called once a second. If a decision is overdue, and the living members have too little weight to make it, sends
    /// a statement that names them. Returns whether it sent one.
    pub fn tick(
        &mut self,
        ctx: &Context,
        peers: &Peers,
        absence: &Absence,
        proposals: &Proposals,
        out: &mut Outbox,
    ) -> bool {
        let halts = ctx.config.membership.on_quorum_loss == QuorumLoss::Halt;
        if halts || ctx.observing || ctx.leaving || ctx.is_finished() {
            return false;
        }
        let mut alive = peers.alive(ctx, ctx.now);
        if !ctx.is_member(&ctx.me()) {
            if alive.iter().any(|id| ctx.chain.is_established(id)) || !ctx.chain.members.is_former(&ctx.me()) {
                return false;
            }
            alive = vec![ctx.me()];
        }
        // A member on another branch may also be a survivor, but its weight does not help to decide on this branch.
        let branch = ctx.chain.agreed.branch;
        let is_here = |id: &&PeerId| {
            peers
                .heartbeat(id)
                .is_none_or(|heartbeat| heartbeat.slot.branch == branch)
        };
        let weight: u64 = alive.iter().filter(is_here).map(|id| ctx.voters.weight_of(id)).sum();
        if ctx.voters.quorum(weight) || !idle::may_regroup(ctx, &alive) {
            return false;
        }
        let (time, membership) = (&ctx.settings.timing, &ctx.config.membership);
        // A minority waits longer, since the majority may train on elsewhere. Once it has declined another branch, the
        // members that it hears count too, because they lose their work there for as long as this group waits.
        let heard: u64 = alive.iter().map(|id| ctx.voters.weight_of(id)).sum();
        let present = if self.has_declined { heard } else { weight };
        let is_minority = present.saturating_mul(2) < ctx.voters.total();
        let factor = if is_minority {
            membership.regroup_minority_factor
        } else {
            1.0
        };
        let overdue = micros(time.collect_secs + time.fetch_secs + membership.regroup_secs * factor);
        // If others have already signed statements for a new attempt, this peer waits half as long.
        let is_asked = self.followed(ctx).keys().any(|(attempt, _)| *attempt > self.acted);
        let patience = if is_asked { overdue / 2 } else { overdue };
        // Established members do not follow other members, so the others give them time to begin.
        let leads = |id: &PeerId| ctx.chain.certified().is_established(id);
        let has_begun = |(attempt, id): &(u32, PeerId)| *attempt > self.acted && leads(id);
        let waits = !leads(&ctx.me()) && alive.iter().any(leads) && !self.statements.keys().any(has_begun);
        let patience = if waits { 2 * overdue } else { patience };
        if ctx.now < ctx.deadline.overdue_from() + patience || !absence.may_regroup(ctx, peers, is_asked) {
            return false;
        }
        self.state_survivors(ctx, proposals, alive, out);
        true
    }

    /// The statements of others that determine this peer's next statement.
    fn followed(&self, ctx: &Context) -> Statements {
        let fork = ctx.chain.certified();
        let mut statements = self.statements.clone();
        if fork.is_established(&ctx.me()) {
            statements.retain(|(_, signer), _| fork.is_established(signer));
        }
        statements
    }

    /// Sends this peer's last statement again. If that statement is older than [`ATTEMPT`], or if another member has
    /// signed for a higher attempt, signs a new statement.
    fn state_survivors(&mut self, ctx: &Context, proposals: &Proposals, alive: Vec<PeerId>, out: &mut Outbox) {
        let highest = highest_attempt(self.acted, &alive, &self.followed(ctx));
        match self.own.last_key_value() {
            Some((attempt, message)) if *attempt >= highest && ctx.now < self.since + ATTEMPT => {
                out.push(Effect::Broadcast(message.clone()));
            }
            last => {
                let attempt = next_attempt(last.map(|(attempt, _)| *attempt), highest);
                self.sign_survivors(ctx, proposals, attempt, &alive, out);
            }
        }
    }

    /// Signs and sends this peer's only statement for an attempt.
    fn sign_survivors(
        &mut self,
        ctx: &Context,
        proposals: &Proposals,
        attempt: u32,
        alive: &[PeerId],
        out: &mut Outbox,
    ) {
        let me = ctx.me();
        let last = self.own.last_key_value();
        let before = last.and_then(|(_, message)| match &message.body {
            Body::Regroup(statement) => Some(statement),
            _ => None,
        });
        let statement = Regroup {
            slot: ctx.chain.certified().next_slot(),
            attempt,
            tip: ctx.chain.agreed.record,
            polka: self.seen_polka(ctx, proposals).map(|(polka, _)| polka),
            survivors: surviving(&me, attempt, alive, before, &self.followed(ctx)),
        };
        let message = ctx.keys.sign(&Body::Regroup(statement.clone()));
        // The statement must be on disk before it is sent.
        let entry = wal::statement((me, statement, message.signature));
        out.push(Effect::Persist(entry));
        out.push(Effect::Broadcast(message.clone()));
        self.own.insert(attempt, message);
        self.since = ctx.now;
        while self.own.len() as u32 > REMEMBERED {
            self.own.pop_first();
        }
    }

    /// Takes a member's statement about this fork. Returns whether it is valid.
    pub fn on_statement(&mut self, ctx: &Context, message: Signed, out: &mut Outbox) -> bool {
        let (signer, Body::Regroup(statement)) = (message.signer, message.body) else {
            return false;
        };
        let refuse = |out: &mut Outbox, reason: String| {
            out.reject(signer, "regroup", reason);
            false
        };
        let fork = ctx.chain.certified();
        let are_members = statement.survivors.iter().all(|id| fork.is_active(id));
        if !are_members || !statement.survivors.is_sorted() || !statement.survivors.contains(&signer) {
            return refuse(out, "names strangers, or not its signer".into());
        }
        if let Some(polka) = &statement.polka
            && let Err(error) = Agreement::polka_valid(&fork.voters(), fork.next_slot(), polka, ctx.scheme)
        {
            return refuse(out, format!("its polka proves nothing: {error}"));
        }
        let own = self.own.last_key_value().map_or(1, |(attempt, _)| *attempt);
        if statement.attempt == 0 || statement.attempt > own.saturating_add(REMEMBERED) {
            return refuse(out, "an attempt far ahead of any other".into());
        }
        let key = (statement.attempt, signer);
        if replaces(self.own.get(&key.0), self.statements.get(&key), &statement) {
            self.statements.insert(key, (statement, message.signature));
        }
        // Keeps only the member's statements for its last `REMEMBERED` attempts.
        let of_signer = self.statements.keys().filter(|(_, id)| *id == signer).copied();
        let surplus: Vec<_> = of_signer.collect();
        for key in surplus.iter().rev().skip(REMEMBERED as usize) {
            self.statements.remove(key);
        }
        true
    }

    /// Returns the statements with which a branch can start: those of an attempt in which every survivor signed the
    /// same statement as this peer.
    pub fn complete(&self, ctx: &Context) -> Option<Vec<wal::Statement>> {
        complete(&ctx.me(), self.acted, &self.own, &self.statements)
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.statements.len() + self.proof.len()
    }
}

/// Statements of other members, by attempt and signer. If a member signs several for one attempt, the map keeps the
/// first one, or the one that agrees with this peer's own.
type Statements = BTreeMap<(u32, PeerId), (Regroup, Signature)>;

/// Returns the attempt to take part in: the highest for which a living member has signed, and at least `acted` plus
/// one. `acted` is the attempt with which this peer began its branch.
fn highest_attempt(acted: u32, alive: &[PeerId], statements: &Statements) -> u32 {
    let theirs = statements
        .keys()
        .filter(|(attempt, id)| *attempt > acted && alive.contains(id))
        .map(|(attempt, _)| *attempt);
    theirs.max().unwrap_or(acted.saturating_add(1))
}

/// Returns the attempt to sign next: `highest`, but always above `last`, the last attempt for which this peer has
/// signed.
fn next_attempt(last: Option<u32>, highest: u32) -> u32 {
    last.map_or(highest, |last| highest.max(last.saturating_add(1)))
}

/// Returns the survivors that this peer names in its next statement: the living members, without those that a recent
/// statement of another living member leaves out. Only statements that name this peer count. From the third attempt on,
/// a survivor must also have signed a recent statement itself. A member that this peer left out of its last statement
/// (`before`) stays out: otherwise two peers could go on copying each other's last statements, and never name the same
/// survivors.
fn surviving(
    me: &PeerId,
    attempt: u32,
    alive: &[PeerId],
    before: Option<&Regroup>,
    statements: &Statements,
) -> Vec<PeerId> {
    let kept = |id: &PeerId| {
        let before = before.filter(|before| before.attempt.saturating_add(1) >= attempt);
        before.is_none_or(|before| before.survivors.contains(id))
    };
    let recent = |at: u32| at.saturating_add(2) >= attempt;
    let stated = |id: &PeerId| statements.keys().any(|(at, other)| other == id && recent(*at));
    let named_by_all = |id: &PeerId| {
        let mut others = statements.iter().filter(|((at, other), (statement, _))| {
            at.saturating_add(1) >= attempt && alive.contains(other) && statement.survivors.contains(me)
        });
        others.all(|(_, (statement, _))| statement.survivors.contains(id))
    };
    let goes_on = |id: &PeerId| id == me || ((attempt <= 2 || stated(id)) && kept(id) && named_by_all(id));
    alive.iter().copied().filter(goes_on).collect()
}

/// Returns the statements of the highest attempt in which every survivor has signed the same. `acted` is the attempt
/// with which this peer began its branch; only higher ones count.
fn complete(
    me: &PeerId,
    acted: u32,
    mine: &BTreeMap<u32, Signed>,
    statements: &Statements,
) -> Option<Vec<wal::Statement>> {
    let mut attempts = mine.range(acted.saturating_add(1)..).rev();
    attempts.find_map(|(_, message)| proof_of(me, message, statements))
}

/// Returns the statements of all survivors that this peer's own statement names. `None` if one is missing or differs.
fn proof_of(me: &PeerId, message: &Signed, statements: &Statements) -> Option<Vec<wal::Statement>> {
    let Body::Regroup(mine) = &message.body else {
        return None;
    };
    let mut proof = vec![(*me, mine.clone(), message.signature)];
    for id in mine.survivors.iter().filter(|id| *id != me) {
        let (other, signature) = statements.get(&(mine.attempt, *id))?;
        if !is_same_statement(other, mine) {
            return None;
        }
        proof.push((*id, other.clone(), *signature));
    }
    proof.sort_by_key(|(id, _, _)| *id);
    Some(proof)
}

/// The view of the latest polka that these statements contain.
fn named_view(proof: &[wal::Statement]) -> Option<View> {
    let polkas = proof.iter().filter_map(|(_, statement, _)| statement.polka.as_ref());
    polkas.map(|polka| polka.view).max()
}

/// Whether a branch can recover a record that had a polka. That of a release it cannot, because other rules have assigned its work (R42).
pub(in crate::protocol) fn can_recover(ctx: &Context, record: &Record) -> bool {
    let fork = ctx.chain.certified();
    fork.released.is_none() || record.ledger_root == fork.ledger.root()
}

/// Returns whether to store the statement `new` of another member. If a statement of this member for the same attempt
/// is stored already (`known`), the new one replaces it only if the new one agrees with this peer's own statement
/// (`mine`) and the stored one does not. Otherwise a liar that first tells this peer something different than the
/// others could keep it off their branch for good.
fn replaces(mine: Option<&Signed>, known: Option<&(Regroup, Signature)>, new: &Regroup) -> bool {
    let with_mine = |other: &Regroup| match mine.map(|mine| &mine.body) {
        Some(Body::Regroup(mine)) => is_same_statement(mine, other),
        _ => false,
    };
    known.is_none_or(|(known, _)| with_mine(new) && !with_mine(known))
}

#[cfg(test)]
mod model;
