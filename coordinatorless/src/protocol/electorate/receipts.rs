//! Signs the receipts for late audits of this peer's work ([`crate::chain::receipts`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::chain::receipts::{Excerpt, MAX_EXCERPTS, Receipt, ReceiptRequest};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::types::*;

#[derive(Default)]
pub(in crate::protocol) struct Receipts(BTreeMap<PeerId, Auditor>);

#[derive(Default)]
struct Auditor {
    next_request: Micros,
    /// The rounds for which it has sent a wrong excerpt. It gets no second guess.
    missed: BTreeSet<Round>,
}

impl Receipts {
    /// Has the driver read this peer's excerpts for a valid request.
    pub fn on_request(&mut self, ctx: &Context, auditor: PeerId, request: ReceiptRequest, out: &mut Outbox) {
        let unwitnessed = ctx.chain.unwitnessed();
        let excerpts = &request.excerpts;
        let is_valid = ctx.chain.is_elector(&auditor)
            && unwitnessed.may_audit(&ctx.me(), request.until)
            && excerpts.len() <= MAX_EXCERPTS
            && excerpts.is_sorted_by(|one, next| one.round < next.round)
            && excerpts.iter().all(|excerpt| excerpt.round <= request.until);
        if !is_valid {
            return;
        }
        self.0.retain(|id, _| ctx.chain.is_elector(id));
        let known = self.0.entry(auditor).or_default();
        known.missed.retain(|round| unwitnessed.may_audit(&ctx.me(), *round));
        if ctx.now >= known.next_request && known.missed.len() < MAX_EXCERPTS {
            known.next_request = ctx.now + SECOND / 2;
            out.order_excerpts(auditor, request);
        }
    }

    /// Answers a request with the receipt for those of its excerpts that match this peer's `own` ones.
    pub fn answer(
        &mut self,
        ctx: &Context,
        auditor: PeerId,
        request: &ReceiptRequest,
        own: &[Excerpt],
        out: &mut Outbox,
    ) {
        let Some(known) = self.0.get_mut(&auditor) else { return };
        let unwitnessed = ctx.chain.unwitnessed();
        let mut matched = Vec::new();
        for excerpt in own.iter().filter(|one| unwitnessed.may_audit(&ctx.me(), one.round)) {
            let bound = ctx.chain.trace_bound(&ctx.config, excerpt.round);
            let theirs = request.excerpts.iter().find(|one| one.round == excerpt.round);
            if theirs.is_some_and(|one| one.matches(excerpt, bound)) && !known.missed.contains(&excerpt.round) {
                matched.push(excerpt.clone());
            } else {
                known.missed.insert(excerpt.round);
            }
        }
        let run = ctx.slot().run;
        let receipt = Receipt::sign(&ctx.keys, run, auditor, request.until, &matched);
        out.push(Effect::Send(auditor, ctx.keys.sign(&receipt.body(run))));
    }

    /// The size of the collection that grows with messages from other peers.
    pub fn load(&self) -> usize {
        self.0.len()
    }
}
