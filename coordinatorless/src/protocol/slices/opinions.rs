//! The fellows' opinions on the sums of the round in progress, and this peer's checks as a fellow (R41).

use crate::chain::slices;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::jobs::{Check, Job};
use crate::chain::slices::SignedSum;
use crate::chain::sums::countersignatures::{Countersignature, Opinion};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::round::contributions::{Contributions, is_repeat_due};
use crate::protocol::round::peers::Peers;
use crate::types::*;
use crate::wire::Signed;

/// The share of `fetch_secs` for which a fellow waits for commits that it has not seen.
const PATIENCE: f64 = 0.2;

struct Heard {
    opinion: Opinion,
    message: Signed,
    arrived: Micros,
}

#[derive(Default)]
pub(in crate::protocol) struct Opinions {
    /// By slice, summer and fellow. An opinion may arrive before its sum.
    heard: BTreeMap<(u32, PeerId, PeerId), Heard>,
    /// The sums that this peer has computed again.
    checked: BTreeSet<Hash>,
}

impl Opinions {
    /// Takes an opinion whose signature is valid, and returns whether it is news. A confirmation replaces a doubt.
    pub fn on_opinion(&mut self, ctx: &Context, message: &Signed, opinion: Opinion, out: &mut Outbox) -> bool {
        let (slice, key) = (opinion.slice as usize, (opinion.slice, opinion.summer, message.signer));
        let is_news = opinion.slot == ctx.slot()
            && ctx.seats.rank(slice, &opinion.summer).is_some()
            && ctx.seats.fellows(slice, opinion.summer).any(|id| id == message.signer)
            && (self.heard.get(&key)).is_none_or(|known| opinion.confirms && !known.opinion.confirms);
        if is_news {
            ctx.relay(message.clone(), out);
            let heard = Heard {
                opinion,
                message: message.clone(),
                arrived: ctx.now,
            };
            self.heard.insert(key, heard);
        }
        is_news
    }

    fn of(&self, signed: &SignedSum, fellow: PeerId) -> Option<&Heard> {
        self.heard.get(&(signed.sum.slice, signed.summer, fellow))
    }

    pub fn countersignature(&self, ctx: &Context, signed: &SignedSum) -> Option<Countersignature> {
        let fellows = ctx.seats.fellows(signed.slice(), signed.summer);
        let mut heard = fellows.filter_map(|fellow| self.of(signed, fellow));
        let heard = heard.find(|one| one.opinion == Opinion::on(signed, true))?;
        Some(Countersignature {
            slice: signed.sum.slice,
            fellow: heard.message.signer,
            signature: heard.message.signature,
        })
    }

    /// Whether all living fellows have spoken, and none has countersigned the sum.
    pub fn is_refused(&self, ctx: &Context, peers: &Peers, signed: &SignedSum) -> bool {
        let is_awaited = |id: PeerId| self.of(signed, id).is_none() && (id == ctx.me() || peers.is_here(ctx, &id));
        !ctx.seats.fellows(signed.slice(), signed.summer).any(is_awaited)
            && self.countersignature(ctx, signed).is_none()
    }

    /// Orders the check of a sum, if this peer is one of its fellows and knows a commit of each listed member. If the sum names
    /// other commits, and they do not come soon after it has `arrived`, this peer doubts it, because a liar would never serve them.
    pub fn check(
        &mut self,
        ctx: &Context,
        contributions: &Contributions,
        signed: &SignedSum,
        arrived: Micros,
        out: &mut Outbox,
    ) {
        let is_fellow = ctx
            .seats
            .fellows(signed.slice(), signed.summer)
            .any(|id| id == ctx.me());
        if !is_fellow
            || ctx.model != Some(signed.sum.model_root)
            || self.checked.contains(&signed.sum.blob(&signed.summer))
        {
            return;
        }
        let commits = slices::listed(&ctx.chain.members, &signed.sum).map(|id| contributions.commit_of(&id).cloned());
        let Some(commits) = commits.collect() else { return };
        let check = Check {
            before: ctx.chain.clone(),
            commits,
            signed: signed.clone(),
            providers: ctx.seats.of(signed.slice()).to_vec(),
            until: signed.sum.slot.round,
        };
        let is_overdue = ctx.now >= arrived + micros(ctx.settings.timing.fetch_secs * PATIENCE);
        if is_overdue && self.of(signed, ctx.me()).is_none() && check.known_inputs().is_none() {
            self.send(ctx, Opinion::on(signed, false), out);
        }
        out.order(Job::Check(Arc::new(check)));
    }

    /// Sends the result of this peer's check.
    pub fn on_checked(&mut self, ctx: &Context, opinion: Opinion, out: &mut Outbox) {
        if opinion.slot == ctx.slot() && self.checked.insert(opinion.blob) {
            self.send(ctx, opinion, out);
        }
    }

    fn send(&mut self, ctx: &Context, opinion: Opinion, out: &mut Outbox) {
        self.on_opinion(ctx, &ctx.keys.sign(&opinion.body()), opinion, out);
    }

    /// Sends this peer's opinions again to the first proposers and to the slice's summers, at growing intervals.
    pub fn repeat(&self, ctx: &Context, out: &mut Outbox) {
        let own = self.heard.values().filter(|one| one.message.signer == ctx.me());
        for one in own.filter(|one| is_repeat_due(ctx, one.arrived)) {
            ctx.remind_proposers(one.message.clone(), out);
            let to = ctx.seats.fellows(one.opinion.slice as usize, ctx.me()).collect();
            let message = one.message.clone();
            out.push(Effect::Multicast { to, message });
        }
    }

    /// The size of the collection that grows with messages from other peers.
    pub fn load(&self) -> usize {
        self.heard.len()
    }
}
