//! The counted sums that this peer computes again (R37): those of its own seats, a private sample, and the disputed ones.

use crate::chain::slices;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::jobs::{Check, Job};
use crate::chain::sums::countersignatures::Opinion;
use crate::chain::sums::sum_audits::Report;

use crate::protocol::context::{Context, Outbox};
use crate::types::*;

/// The most voters that are asked for inputs, besides the summers.
const MAX_PROVIDERS: usize = 8;
/// The most rounds that a voter waits for inputs before it accuses a summer. The dispute gives an honest one more time.
const PATIENCE: u64 = 2;

struct OwnCheck {
    job: Arc<Check>,
    began: Micros,
    finding: Option<Finding>,
    /// The reports on members with two commits.
    doubles: Vec<Report>,
}

#[derive(Default)]
pub(in crate::protocol) struct SumChecks {
    checks: BTreeMap<(Slot, u32), OwnCheck>,
    /// The rounds whose sample is drawn.
    drawn: BTreeSet<Slot>,
}

impl SumChecks {
    /// Follows the audits that are open after the last record.
    pub fn start_round(&mut self, ctx: &Context) {
        let is_recent = |slot: &Slot| ctx.chain.sums.rounds().iter().any(|round| round.slot == *slot);
        self.drawn.retain(is_recent);
        self.checks.retain(|(slot, slice), own| {
            let is_open =
                ctx.chain.sums.dispute(*slot, *slice).is_some() || ctx.chain.sums.accusable(*slot, *slice).is_some();
            is_open || (is_recent(slot) && own.finding.is_some())
        });
        if ctx.voters.weight_of(&ctx.me()) == 0 {
            return;
        }
        for round in ctx.chain.sums.rounds() {
            let before = ctx.history.get(&round.slot.round);
            if let Some((before, _)) = before.filter(|_| self.drawn.insert(round.slot)) {
                let seats = before.summers(&ctx.config);
                let is_own = |slice: u32| seats.rank(slice as usize, &ctx.me()).is_some();
                let slices = round.summers.iter().map(|(slice, _)| *slice);
                for slice in slices.filter(|slice| is_own(*slice) || is_sampled(ctx, round.slot, *slice)) {
                    self.add(ctx, round.slot, slice, &[]);
                }
            }
        }
        for open in ctx.chain.sums.disputes() {
            self.add(ctx, open.slot, open.slice, &open.votes);
        }
    }

    /// Adds a check, or gives it the voters that have got the inputs.
    fn add(&mut self, ctx: &Context, slot: Slot, slice: u32, votes: &[(PeerId, Finding)]) -> Option<()> {
        let (before, decided) = ctx.history.get(&slot.round)?;
        let signed = decided.record.sums().into_iter().find(|one| one.sum.slice == slice)?;
        let holders = votes.iter().filter(|(_, finding)| *finding != Finding::NotOpened);
        let holders = holders.map(|(id, _)| *id).take(MAX_PROVIDERS);
        let summers = before.summers(&ctx.config).of(signed.slice()).to_vec();
        let rounds = ctx.config.verification.verdict_rounds;
        let commits = slices::listed(&before.members, &signed.sum)
            .filter_map(|id| decided.record.commit_of(&id).cloned())
            .collect();
        let job = Arc::new(Check {
            before: before.clone(),
            commits,
            signed,
            providers: summers.into_iter().chain(holders).collect(),
            until: Round(slot.round.0.saturating_add(2 * rounds)),
        });
        let own = self.checks.entry((slot, slice)).or_insert_with(|| OwnCheck {
            job: job.clone(),
            began: ctx.now,
            finding: None,
            doubles: Vec::new(),
        });
        own.job = job;
        Some(())
    }

    /// Orders the checks that have no result yet.
    pub fn order(&self, out: &mut Outbox) {
        let open = self.checks.values().filter(|own| own.finding.is_none());
        open.for_each(|own| out.order(Job::Check(own.job.clone())));
    }

    pub fn on_checked(&mut self, parent: Hash, opinion: Opinion, inputs: Vec<Contribution>) {
        // A check from before the record may be about a sum that was not counted.
        let own = self.checks.get_mut(&(opinion.slot, opinion.slice));
        let own = own.filter(|own| own.job.before.agreed.record == parent);
        let Some(own) = own.filter(|own| Opinion::on(&own.job.signed, opinion.confirms) == opinion) else {
            return;
        };
        own.finding = Some(if opinion.confirms {
            Finding::Match
        } else {
            Finding::Mismatch
        });
        let double = |input: Contribution| {
            let counted = own.job.commits.iter().find(|one| one.member == input.member)?;
            (counted.commit != input.commit).then(|| Report::double(counted.clone(), input))
        };
        own.doubles = inputs.into_iter().filter_map(double).collect();
    }

    /// All that this peer could report, whether a record awaits it or not.
    pub fn reports<'a>(&'a self, ctx: &'a Context) -> impl Iterator<Item = Report> {
        self.checks.iter().flat_map(move |(&(slot, slice), own)| {
            let finding = own.finding(ctx);
            let verdict = finding.map(|finding| Report::Verdict { slot, slice, finding });
            verdict.into_iter().chain(own.doubles.iter().cloned())
        })
    }

    /// Whether a check has nothing to report yet.
    pub fn is_busy(&self, ctx: &Context) -> bool {
        self.checks.values().any(|own| own.finding(ctx).is_none())
    }
}

impl OwnCheck {
    /// Inputs count as missing when half of the time for a report is over, and after `fetch_secs` at least. The check goes on,
    /// and may still find a result.
    fn finding(&self, ctx: &Context) -> Option<Finding> {
        let sum = &self.job.signed.sum;
        let half = ctx.config.verification.verdict_rounds / 2;
        let (since, rounds) = match ctx.chain.sums.dispute(sum.slot, sum.slice) {
            Some(open) => (open.since, half),
            None => (sum.slot.round, half.min(PATIENCE)),
        };
        let is_late = ctx.chain.agreed.round.0 >= since.0.saturating_add(rounds);
        self.finding.or(
            (is_late && ctx.now >= self.began + micros(ctx.settings.timing.fetch_secs)).then_some(Finding::NotOpened),
        )
    }
}

/// Draws in private whether this voter checks a sum. The chances of all voters add up to the audit rate, so a summer whose
/// fellows are accomplices is not safe either.
fn is_sampled(ctx: &Context, slot: Slot, slice: u32) -> bool {
    let (round, slice) = (slot.round.0.to_le_bytes(), slice.to_le_bytes());
    let lot = [&ctx.keys.secret()[..], &slot.run.0, &round, &slice].concat();
    let lot = Hash::derive("murmur/v1/sum-sample", &lot).0.first_chunk().copied();
    let chance = u128::from(ctx.config.verification.audit_permille) * u128::from(ctx.voters.weight_of(&ctx.me()));
    u128::from_le_bytes(lot.unwrap_or_default()) % (1000 * u128::from(ctx.voters.total())).max(1) < chance
}
