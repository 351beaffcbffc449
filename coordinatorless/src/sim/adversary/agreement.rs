//! Attacks on agreement: double votes, proposals that break rules, and messages that are forged, repeated or malformed.

use std::collections::BTreeMap;

use rand::RngExt;

use super::{Adversary, LiarContext, ProposalSwap, own_message};
use crate::evm::Address;
use crate::protocol::event::{Effect, Event, Timer};
use crate::types::*;
use crate::wire::{Body, HEADER, MAX_SMALL, Signed};

pub(in crate::sim) struct DoubleVoter;

impl Adversary for DoubleVoter {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        let Some(Body::Vote(vote)) = own_message(ctx, &effect).map(|message| &message.body) else {
            return vec![effect];
        };
        // The second vote is for no record (nil) if the first one names a record. Otherwise it is for an unknown
        // record.
        let other = match vote.record {
            Some(_) => None,
            None => Some(Hash::of(&ctx.me().0)),
        };
        let second = Body::Vote(Vote {
            record: other,
            ..vote.clone()
        });
        let others = ctx.others();
        if ctx.rng.random_bool(0.3) {
            let mut both = ctx.send_to(&others, &second);
            both.push(effect);
            return both;
        }
        let (ones, twos) = others.split_at(ctx.rng.random_range(0..=others.len()));
        let mut sent = ctx.send_to(ones, &Body::Vote(vote.clone()));
        sent.extend(ctx.send_to(twos, &second));
        sent
    }
}

#[derive(Default)]
pub(in crate::sim) struct EquivocatingProposer {
    /// For each record that the liar proposed, the hash of the second record that it proposed in the same view (attempt
    /// to agree).
    second_records: BTreeMap<Hash, Hash>,
}

impl Adversary for EquivocatingProposer {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        let others = ctx.others();
        let (ones, twos) = others.split_at(others.len() / 2);
        match own_message(ctx, &effect).map(|message| &message.body) {
            Some(Body::Proposal(proposal)) => {
                let mut fewer = proposal.record.contributions.clone();
                if fewer.pop().is_none() {
                    return vec![effect];
                }
                let mut twin = proposal.as_ref().clone();
                twin.record = ctx.with_contributions(&proposal.record, fewer);
                if self.second_records.len() > 64 {
                    self.second_records.clear();
                }
                self.second_records.insert(proposal.record.hash(), twin.record.hash());
                let mut sent = ctx.send_to(ones, &Body::Proposal(proposal.clone()));
                sent.extend(ctx.send_to(twos, &Body::Proposal(Box::new(twin))));
                sent
            }
            Some(Body::Vote(vote)) => {
                let Some(twin) = vote.record.and_then(|record| self.second_records.get(&record)) else {
                    return vec![effect];
                };
                let second = Vote {
                    record: Some(*twin),
                    ..vote.clone()
                };
                let mut sent = ctx.send_to(ones, &Body::Vote(vote.clone()));
                sent.extend(ctx.send_to(twos, &Body::Vote(second)));
                sent
            }
            _ => vec![effect],
        }
    }
}

pub(in crate::sim) struct SilentProposer;

impl Adversary for SilentProposer {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        match own_message(ctx, &effect).map(|message| &message.body) {
            Some(Body::Proposal(_)) => Vec::new(),
            _ => vec![effect],
        }
    }
}

/// Omits the contributions of the honest member with the smallest id, so that all censors have the same victim.
#[derive(Default)]
pub(in crate::sim) struct Censor {
    swap: ProposalSwap,
}

impl Adversary for Censor {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        let victim = ctx.honest().first().copied();
        self.swap.on_effect(ctx, effect, |ctx, record| {
            let mut kept = record.contributions.clone();
            kept.retain(|one| Some(one.member) != victim);
            ctx.with_contributions(record, kept)
        })
    }
}

/// A way to break one rule of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum BrokenRule {
    Branch,
    Parent,
    ParentView,
    StateRoot,
    LedgerRoot,
    ModelRoot,
    Requeued,
    Dropped,
    Unsorted,
    Repeated,
    ForgedContribution,
    TooManyTokens,
    NoTokens,
    StaleCommit,
    WrongShards,
    TooLong,
    WrongAccumulator,
    OtherModel,
    UnjustifiedEviction,
    ForgedJoin,
    ForgedLeave,
    TooManyChanges,
    UnselectedAuditor,
    ForgedEvidence,
    UnrequestedSpeedTest,
    BeaconOutput,
    BeaconOfAnother,
    BeaconOfLaterView,
}

impl BrokenRule {
    pub const ALL: [Self; 28] = [
        Self::Branch,
        Self::Parent,
        Self::ParentView,
        Self::StateRoot,
        Self::LedgerRoot,
        Self::ModelRoot,
        Self::Requeued,
        Self::Dropped,
        Self::Unsorted,
        Self::Repeated,
        Self::ForgedContribution,
        Self::TooManyTokens,
        Self::NoTokens,
        Self::StaleCommit,
        Self::WrongShards,
        Self::TooLong,
        Self::WrongAccumulator,
        Self::OtherModel,
        Self::UnjustifiedEviction,
        Self::ForgedJoin,
        Self::ForgedLeave,
        Self::TooManyChanges,
        Self::UnselectedAuditor,
        Self::ForgedEvidence,
        Self::UnrequestedSpeedTest,
        Self::BeaconOutput,
        Self::BeaconOfAnother,
        Self::BeaconOfLaterView,
    ];

    /// Returns the record changed so that it breaks this rule. Returns it unchanged if it lacks what would be changed,
    /// such as another member's contribution.
    pub fn of(self, ctx: &LiarContext<'_>, mut record: Record) -> Record {
        let other = Hash::of(b"other");
        let me = ctx.me();
        let stranger = PeerId([7; 32]);
        let nobody = Signature([0; 64]);
        let slot = record.slot;
        match self {
            Self::Branch => record.slot.branch ^= 1,
            Self::Parent => record.parent = other,
            Self::ParentView => record.parent_view = record.parent_view.saturating_add(1),
            Self::StateRoot => record.state_root = other,
            Self::LedgerRoot => record.ledger_root = other,
            Self::ModelRoot => {
                // Removes the contributions, because their signed descriptions (commits) name the true model root.
                record = ctx.with_contributions(&record, Vec::new());
                record.model_root = other;
            }
            Self::Requeued => record.requeued.push(DataRange {
                start: 0,
                len: 1,
                failed_attempts: 0,
            }),
            Self::Dropped => record.dropped.push(DataRange {
                start: 0,
                len: 1,
                failed_attempts: 3,
            }),
            Self::Unsorted => record.contributions.reverse(),
            Self::Repeated => {
                let last = record.contributions.last().cloned();
                record.contributions.extend(last);
            }
            Self::ForgedContribution => {
                if let Some(one) = record.contributions.iter_mut().find(|one| one.member != me) {
                    one.commit.accumulator_after = other;
                }
            }
            Self::TooManyTokens => {
                return Self::recommit(ctx, &record, |commit| commit.tokens = u64::MAX / 4096 * 1024);
            }
            Self::NoTokens => return Self::recommit(ctx, &record, |commit| commit.tokens = 0),
            Self::StaleCommit => {
                return Self::recommit(ctx, &record, |commit| {
                    commit.slot.round = commit.slot.round.previous();
                });
            }
            Self::WrongShards => return Self::recommit(ctx, &record, |commit| commit.blob = other),
            Self::TooLong => return Self::recommit(ctx, &record, |commit| commit.len = u64::MAX),
            Self::WrongAccumulator => {
                return Self::recommit(ctx, &record, |commit| commit.accumulator_before = other);
            }
            Self::OtherModel => return Self::recommit(ctx, &record, |commit| commit.model_root = other),
            Self::UnjustifiedEviction => {
                let victim = record.contributions.iter().find(|one| one.member != me);
                record.changes = victim.map(|one| Change::Evict(one.member)).into_iter().collect();
            }
            Self::ForgedJoin => {
                let join = Join {
                    slot: record.slot,
                    vrf_key: [7; 32],
                    signer: Address::default(),
                    payout_address: String::new(),
                    guest: None,
                };
                record.changes = vec![Change::Join(Box::new(join), stranger, nobody)];
            }
            Self::ForgedLeave => {
                let leave = Leave { slot: record.slot };
                let victim = record.contributions.iter().find(|one| one.member != me);
                record.changes = victim
                    .map(|one| Change::Leave(leave, one.member, nobody))
                    .into_iter()
                    .collect();
            }
            Self::TooManyChanges => record.changes = (0..9).map(|n| Change::Evict(PeerId([n; 32]))).collect(),
            Self::UnselectedAuditor => {
                let verdict = Verdict {
                    slot: record.slot,
                    member: stranger,
                    draw: 0,
                    selection: None,
                    finding: Finding::Mismatch,
                    distance_nanos: 1,
                    replay_proof: None,
                };
                let signature = ctx.keys.sign(&verdict.body()).signature;
                record.verdicts = vec![SignedVerdict {
                    auditor: me,
                    verdict,
                    signature,
                }];
            }
            Self::ForgedEvidence => {
                // Accuses an honest member of two votes, both signed by the liar.
                let vote = |record| {
                    let vote = Vote {
                        slot,
                        kind: VoteKind::Precommit,
                        record,
                    };
                    let signature = ctx.keys.sign(&Body::Vote(vote.clone())).signature;
                    (vote, signature)
                };
                let victim = ctx.others().first().copied().unwrap_or(stranger);
                record.evidence = vec![Evidence::new(victim, vote(Some(other)), vote(None))];
            }
            Self::UnrequestedSpeedTest => record.speeds = vec![SpeedStep::Proven(stranger)],
            Self::BeaconOutput => record.beacon.output[0] ^= 1,
            Self::BeaconOfAnother => record.beacon.proposer = ctx.others().first().copied().unwrap_or(stranger),
            Self::BeaconOfLaterView => record.beacon.view = record.beacon.view.saturating_add(1),
        }
        record
    }

    /// Returns the record with the liar's own commit changed and signed again, so that nothing else in the record is
    /// wrong.
    fn recommit(ctx: &LiarContext<'_>, record: &Record, change: impl Fn(&mut Commit)) -> Record {
        let mut contributions = record.contributions.clone();
        if let Some(mine) = contributions.iter_mut().find(|one| one.member == ctx.me()) {
            change(&mut mine.commit);
            mine.signature = ctx.keys.sign(&Body::Commit(mine.commit.clone())).signature;
        }
        ctx.with_contributions(record, contributions)
    }
}

#[derive(Default)]
pub(in crate::sim) struct RuleBreaker {
    swap: ProposalSwap,
}

impl Adversary for RuleBreaker {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        self.swap.on_effect(ctx, effect, |ctx, record| {
            let breach = BrokenRule::ALL[ctx.rng.random_range(0..BrokenRule::ALL.len())];
            breach.of(ctx, record.clone())
        })
    }
}

/// The number of received messages that the liar keeps in order to repeat them.
const KEPT_MESSAGES: usize = 256;
/// The most messages that it repeats in a second. Peers answer its old heartbeats, and it may repeat a message after every answer,
/// so its traffic could grow without end. Runs without validators have no limit, because the digests of releases depend on them.
const REPLAYS_PER_SECOND: usize = 50;

#[derive(Default)]
pub(in crate::sim) struct Replayer {
    heard: Vec<Signed>,
    /// The messages that it has repeated since its last tick.
    replays: usize,
}

impl Adversary for Replayer {
    fn on_event(&mut self, ctx: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        if matches!(event, Event::Timer(Timer::Tick)) {
            self.replays = 0;
        }
        if let Event::Message { message, .. } = &event {
            if self.heard.len() < KEPT_MESSAGES {
                self.heard.push((**message).clone());
            } else {
                let at = ctx.rng.random_range(0..KEPT_MESSAGES);
                self.heard[at] = (**message).clone();
            }
        }
        vec![event]
    }

    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, mut effects: Vec<Effect>) -> Vec<Effect> {
        let is_spent = self.replays >= REPLAYS_PER_SECOND && ctx.chain().has_validators();
        if self.heard.is_empty() || is_spent || !ctx.rng.random_bool(0.2) {
            return effects;
        }
        self.replays += 1;
        let at = ctx.rng.random_range(0..self.heard.len());
        let message = self.heard[at].clone();
        // The same message with the liar as its author. Receivers refuse it, since the signature no longer fits.
        let stolen = Signed {
            signer: ctx.me(),
            ..message.clone()
        };
        effects.extend([Effect::Broadcast(message), Effect::Broadcast(stolen)]);
        effects
    }
}

pub(in crate::sim) struct Impersonator;

impl Impersonator {
    fn foreign(slot: Slot) -> [Slot; 4] {
        [
            Slot {
                run: RunId([9; 32]),
                ..slot
            },
            Slot { branch: 77, ..slot },
            Slot {
                round: Round(u64::MAX),
                ..slot
            },
            Slot {
                view: View::MAX,
                ..slot
            },
        ]
    }
}

impl Adversary for Impersonator {
    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, mut effects: Vec<Effect>) -> Vec<Effect> {
        let others = ctx.others();
        if others.is_empty() || !ctx.rng.random_bool(0.2) {
            return effects;
        }
        let victim = others[ctx.rng.random_range(0..others.len())];
        let slot = ctx.chain().next_slot();
        let vote = |slot| {
            Body::Vote(Vote {
                slot,
                kind: VoteKind::Precommit,
                record: None,
            })
        };
        for body in [vote(slot), Body::Leave(Leave { slot })] {
            let mine = ctx.keys.sign(&body);
            effects.push(Effect::Broadcast(Signed { signer: victim, ..mine }));
        }
        let strange = Self::foreign(slot)[ctx.rng.random_range(0..4)];
        effects.extend(ctx.send_to(&others, &vote(strange)));
        effects
    }
}

#[derive(Default)]
pub(in crate::sim) struct Malformed {
    last: Option<Signed>,
}

impl Adversary for Malformed {
    fn on_effect(&mut self, _stage: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        if let Effect::Broadcast(message) = &effect {
            self.last = Some(message.clone());
        }
        vec![effect]
    }

    fn frames(&mut self, ctx: &mut LiarContext<'_>) -> Vec<(PeerId, Vec<u8>)> {
        let others = ctx.others();
        let (Some(message), false) = (&self.last, others.is_empty()) else {
            return Vec::new();
        };
        let mut frame = match ctx.rng.random_bool(0.5) {
            true => message.to_frame(),
            false => message.to_link(ctx.keys.id(), ctx.chain().agreed.run),
        };
        match ctx.rng.random_range(0..7) {
            0 => frame.truncate(ctx.rng.random_range(0..frame.len())),
            1 => frame.truncate(ctx.rng.random_range(0..HEADER)),
            2 => frame[0] ^= 1,
            3 => frame[2] = ctx.rng.random_range(0..=u8::MAX),
            4 => frame.extend([0; 16]),
            5 => frame.resize(HEADER + MAX_SMALL + 4096, 0),
            _ => {
                let at = ctx.rng.random_range(0..frame.len());
                frame[at] ^= 1 << ctx.rng.random_range(0..8);
            }
        }
        let to = others[ctx.rng.random_range(0..others.len())];
        vec![(to, frame)]
    }
}
