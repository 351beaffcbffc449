//! Notices voters that count this peer's work, but leave out its accusations (R48).
//!
//! Such voters would use this peer as the witness of false work, and gain weight by it. So the peer stops attending.

use std::collections::BTreeMap;

use crate::chain::limits::is_routine;
use crate::protocol::context::Context;
use crate::types::*;

/// Accusations of a member are censored if one expires after this many records with room for them. Liars with a third of the votes propose
/// all of them in one of 6,561 cases.
const OMISSIONS: u32 = 8;
/// At least so many of these records must count this peer's commit, which shows that the voters heard the peer.
const ATTENDED_OMISSIONS: u32 = 2;

#[derive(Clone, Copy, Default)]
struct Omissions {
    last: Round,
    all: u32,
    attended: u32,
}

#[derive(Default)]
pub(in crate::protocol) struct Censorship {
    /// For each accused member and kind of verdict (`draw`), the omissions since a record last had such an accusation of this peer.
    omitted: BTreeMap<(PeerId, u8), Omissions>,
    /// The member that a censored accusation named, and the number of reclaims until then.
    shielded: Option<(PeerId, u32)>,
}

impl Censorship {
    /// Takes the chain's last record, and the verdicts of this peer that had waited for it.
    pub fn on_record<'a>(&mut self, ctx: &Context, record: &Record, own: impl Iterator<Item = &'a SignedVerdict>) {
        let chain = &ctx.chain;
        self.omitted
            .retain(|(member, _), _| chain.last_attended_by(member).is_some());
        if !chain.is_elector(&ctx.me()) {
            return;
        }
        let has_attended = record.contributions.iter().any(|one| one.member == ctx.me());
        for accusation in own.filter(|one| one.verdict.finding == Finding::Mismatch) {
            let urgent = record.verdicts.iter().filter(|one| !is_routine(one));
            let has_room = chain
                .verdicts_within(chain.limits(&ctx.config), urgent.chain([accusation]))
                .contains(&accusation);
            let kind = (accusation.verdict.member, accusation.verdict.draw);
            if record.verdicts.contains(accusation) {
                self.omitted.remove(&kind);
                continue;
            }
            let omissions = self.omitted.entry(kind).or_default();
            if has_room && omissions.last != record.slot.round {
                omissions.last = record.slot.round;
                omissions.all += 1;
                omissions.attended += u32::from(has_attended);
            }
            let has_expired = !chain.awaits_verdict(ctx.rules(), accusation);
            if has_expired && omissions.all >= OMISSIONS && omissions.attended >= ATTENDED_OMISSIONS {
                self.on_censored(ctx, accusation.verdict.member);
            }
        }
    }

    fn on_censored(&mut self, ctx: &Context, member: PeerId) {
        if self.stops_attendance(ctx) {
            return;
        }
        self.shielded = Some((member, ctx.chain.reclaims()));
        if self.stops_attendance(ctx) {
            tracing::warn!(
                "this peer has found false work of {}, but the voters keep that out of the records. It stops training, so that it vouches for nothing. Tell the other members, and see `murmur reclaim --help`",
                member.short()
            );
        }
    }

    /// Whether a shielded member can still gain weight from its work, and the run is not reclaimed.
    pub fn stops_attendance(&self, ctx: &Context) -> bool {
        self.shielded.is_some_and(|(member, reclaims)| {
            ctx.chain.reclaims() == reclaims && ctx.chain.last_attended_by(&member).is_some()
        })
    }
}
