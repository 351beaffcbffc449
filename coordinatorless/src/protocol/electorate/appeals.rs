//! Sends this elector's [`Appeal`], and keeps and repeats those of others until a record has them (R49).

use std::collections::BTreeMap;

use crate::chain::border::appeals_entry;
use crate::chain::electorate::appeals::{APPEAL_ROUNDS, Appeal};
use crate::protocol::context::{Context, Outbox};
use crate::types::*;
use crate::wire::Signed;

/// An appeal is overdue once this many records with this peer's work lack it. Liars without a veto seldom propose so many in a row.
const OVERDUE_OMISSIONS: u32 = 6;

struct Waiting {
    appeal: Appeal,
    omissions: u32,
}

#[derive(Default)]
pub(in crate::protocol) struct Appeals {
    waiting: BTreeMap<PeerId, Waiting>,
    /// The number of rounds for which this peer has had the model since its work last counted.
    uncounted_rounds: u64,
}

impl Appeals {
    /// Notes that this peer could train the round in progress, and appeals if it has long been left out.
    pub fn on_ready(&mut self, ctx: &Context, out: &mut Outbox) {
        self.uncounted_rounds += 1;
        if self.uncounted_rounds > APPEAL_ROUNDS
            && let Some(last_seen) = ctx.chain.may_appeal(&ctx.config, &ctx.me())
        {
            let message = ctx.sign_and_send(Appeal::body(ctx.slot().run, last_seen), out);
            let appeal = Appeal {
                elector: message.signer,
                last_seen,
                signature: message.signature,
            };
            self.on_appeal(ctx, appeal);
        }
    }

    /// Takes an appeal whose signature is checked. Its sender may be a record ahead, and then repeats it.
    pub fn on_appeal(&mut self, ctx: &Context, appeal: Appeal) {
        if ctx.chain.awaits_appeal(&ctx.config, &appeal) {
            self.waiting
                .entry(appeal.elector)
                .or_insert(Waiting { appeal, omissions: 0 });
        }
    }

    /// Takes the chain's last record.
    pub fn on_record(&mut self, ctx: &Context, record: &Record, out: &mut Outbox) {
        self.waiting
            .retain(|_, one| ctx.chain.awaits_appeal(&ctx.config, &one.appeal));
        // Only a record with this peer's work shows that the voters hear this peer.
        if record.contributions.iter().all(|one| one.member != ctx.me()) {
            return;
        }
        self.uncounted_rounds = 0;
        for Waiting { appeal, omissions } in self.waiting.values_mut() {
            *omissions = omissions.saturating_add(1);
            let message = Signed {
                signer: appeal.elector,
                body: Appeal::body(ctx.slot().run, appeal.last_seen),
                signature: appeal.signature,
            };
            if *omissions > 1 {
                ctx.send(message, out);
            }
        }
    }

    /// Whether the voters keep an appeal out of the records.
    pub fn is_overdue(&self) -> bool {
        self.waiting.values().any(|one| one.omissions >= OVERDUE_OMISSIONS)
    }

    /// Returns the entry with the appeals for the next record, if there are any.
    pub fn entry(&self, ctx: &Context) -> Option<Change> {
        let all = self.waiting.values().map(|one| one.appeal);
        let awaited = all.filter(|appeal| ctx.chain.awaits_appeal(&ctx.config, appeal));
        appeals_entry(ctx.slot().run, &awaited.collect())
    }

    /// The size of the collection that grows with messages from other peers.
    pub fn load(&self) -> usize {
        self.waiting.len()
    }
}
