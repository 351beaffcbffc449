//! Attacks on sums by slice.

use crate::chain::slices;
use std::collections::BTreeSet;

use super::{Adversary, LiarContext, ProposalSwap, own_message};
use crate::chain::slices::are_enough;
use crate::chain::sums::sum_audits::Report;
use crate::protocol::event::{Effect, Event, Timer};
use crate::protocol::slices::jobs::{Done, Job};
use crate::sim::slices::SliceLie;
use crate::types::*;
use crate::wire::{Body, Canonical};

pub(in crate::sim) struct SliceLiar {
    lie: SliceLie,
    /// Blobs that the liar does not serve.
    withheld: BTreeSet<Hash>,
    swap: ProposalSwap,
    /// Whether the liar's state has just had a tick, after which the liar sends its accusations.
    has_ticked: bool,
}

impl SliceLiar {
    pub fn new(lie: SliceLie) -> Self {
        Self {
            lie,
            withheld: BTreeSet::new(),
            swap: ProposalSwap::default(),
            has_ticked: false,
        }
    }
}

/// Returns the shards of a wrong sum in place of these.
pub(in crate::sim) fn spoilt(shards: &[Hash]) -> Vec<Hash> {
    let spoil = |shard: &Hash| Hash::derive("murmur/v1/sim-wrong-sum", &shard.0);
    shards.iter().map(spoil).collect()
}

fn is_liar(ctx: &LiarContext<'_>, id: &PeerId) -> bool {
    ctx.liars.iter().any(|keys| keys.id() == *id)
}

/// Sends `one` to the members with an even id, and `other` to the rest.
fn split(ctx: &LiarContext<'_>, one: &Body, other: &Body) -> Vec<Effect> {
    let (even, odd): (Vec<PeerId>, Vec<PeerId>) = ctx.others().into_iter().partition(|id| id.0[0] % 2 == 0);
    [ctx.send_to(&even, one), ctx.send_to(&odd, other)].concat()
}

/// Returns the record without as many sums of honest summers as it can lose.
fn choose(ctx: &LiarContext<'_>, record: &Record) -> Record {
    let (mut sums, slices) = (record.sums(), ctx.chain().summers(ctx.config).slices());
    while let Some(at) = sums.iter().position(|one| !is_liar(ctx, &one.summer))
        && are_enough(sums.len() - 1, slices)
    {
        sums.remove(at);
    }
    let (mut countersignatures, mut record) = (record.countersignatures(), record.clone());
    countersignatures.retain(|one| sums.iter().any(|signed| signed.sum.slice == one.slice));
    record.changes.retain(|change| !change.counts_sums());
    record.changes.extend(Change::of_sums(sums.clone(), countersignatures));
    record.changes.sort_by_key(Change::subject);
    let listed: BTreeSet<PeerId> = sums
        .iter()
        .flat_map(|one| slices::listed(&ctx.chain().members, &one.sum))
        .collect();
    let counted = record.contributions.iter().filter(|one| listed.contains(&one.member));
    ctx.with_contributions(&record, counted.cloned().collect())
}

impl Adversary for SliceLiar {
    fn on_event(&mut self, _ctx: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        self.has_ticked = matches!(event, Event::Timer(Timer::Tick));
        vec![event]
    }

    fn on_job(&mut self, ctx: &mut LiarContext<'_>, job: Job) -> Option<Job> {
        match (self.lie, job) {
            (SliceLie::Silent, Job::Sum(..)) | (SliceLie::FalseAccuser | SliceLie::DeafAccuser, Job::Check(_)) => None,
            (SliceLie::ColludersOnly, Job::Sum(mut sum, mut inputs)) => {
                inputs.retain(|one| is_liar(ctx, &one.member));
                let members: Vec<PeerId> = ctx.chain().active().collect();
                sum.members = MemberSet::new(members.len(), |at| inputs.iter().any(|one| one.member == members[at]));
                sum.inputs = Hash::of(&inputs.to_canonical());
                Some(Job::Sum(sum, inputs))
            }
            (SliceLie::WithheldInputs, Job::Sum(mut sum, inputs)) => {
                sum.inputs = Hash::of(&sum.inputs.0);
                Some(Job::Sum(sum, inputs))
            }
            (_, job) => Some(job),
        }
    }

    fn on_done(&mut self, ctx: &mut LiarContext<'_>, done: &mut Done) {
        match (self.lie, done) {
            (SliceLie::WrongSum | SliceLie::WithheldInputs, Done::Summed(sum, _)) => {
                sum.shards = spoilt(&sum.shards);
                self.withheld
                    .extend((self.lie == SliceLie::WithheldInputs).then_some(sum.inputs));
            }
            (SliceLie::WithheldSum, Done::Summed(sum, _)) => drop(self.withheld.insert(sum.blob(&ctx.me()))),
            (SliceLie::WrongSum | SliceLie::WithheldInputs, Done::Checked { opinion, .. }) => opinion.confirms = true,
            _ => {}
        }
    }

    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, effects: Vec<Effect>) -> Vec<Effect> {
        let mut effects: Vec<Effect> = effects.into_iter().flat_map(|one| self.on_effect(ctx, one)).collect();
        let finding = match self.lie {
            SliceLie::FalseAccuser => Finding::Mismatch,
            SliceLie::DeafAccuser => Finding::NotOpened,
            _ => return effects,
        };
        let audits = std::mem::take(&mut self.has_ticked).then(|| &ctx.chain().sums);
        for round in audits.iter().filter_map(|audits| audits.rounds().last()) {
            for &(slice, _) in round.summers.iter().filter(|(_, id)| !is_liar(ctx, id)) {
                let slot = round.slot;
                let report = Report::Verdict { slot, slice, finding }.sign(ctx.keys);
                effects.push(Effect::Broadcast(report.to_message()));
            }
        }
        effects
    }

    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        let own = own_message(ctx, &effect);
        match (self.lie, own.map(|message| &message.body)) {
            (SliceLie::ChoosyProposer, _) => self.swap.on_effect(ctx, effect, |ctx, record| choose(ctx, record)),
            (SliceLie::TwoSums, Some(right @ Body::Sum(sum))) => {
                let mut sum = sum.clone();
                sum.shards = spoilt(&sum.shards);
                split(ctx, right, &sum.body())
            }
            (SliceLie::TwoCommits, Some(first @ Body::Commit(commit))) if !commit.is_empty() => {
                let loss_micros = commit.loss_micros + 1;
                let second = Commit {
                    loss_micros,
                    ..commit.clone()
                };
                split(ctx, first, &Body::Commit(second))
            }
            _ => vec![effect],
        }
    }

    fn serves(&self, blob: &Hash, _to: &PeerId) -> bool {
        !self.withheld.contains(blob)
    }

    fn serves_piece(&self, piece: &Hash, to: &PeerId) -> bool {
        self.lie != SliceLie::PartialAuthor || Hash::of([piece.0, to.0].as_flattened()).0[0].is_multiple_of(2)
    }

    fn has_second_sum(&self) -> bool {
        self.lie == SliceLie::TwoSums
    }
}
