//! Attacks on membership and the record chain: floods of joins, unjustified evictions, and records that were never
//! decided.

use rand::RngExt;

use super::{Adversary, LiarContext, ProposalSwap, own_message};
use crate::chain::beacon::VrfKeys;
use crate::chain::branches::branch_base;
use crate::chain::{ChainState, Draft};
use crate::evm::Address;
use crate::protocol::event::{Effect, Event, Timer};
use crate::types::*;
use crate::wire::{Body, Keys};

/// Number of new ids that one liar creates per second.
const IDS_PER_SEC: u64 = 20;
/// Maximum number of new ids that one liar creates.
const MAX_IDS: u64 = 400;

#[derive(Default)]
pub(in crate::sim) struct JoinFlooder {
    names: u64,
    due: bool,
}

impl Adversary for JoinFlooder {
    fn on_event(&mut self, _stage: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        self.due |= matches!(event, Event::Timer(Timer::Tick));
        vec![event]
    }

    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, mut effects: Vec<Effect>) -> Vec<Effect> {
        if !std::mem::take(&mut self.due) || self.names >= MAX_IDS {
            return effects;
        }
        let chain = ctx.chain();
        let slot = Slot {
            round: chain.agreed.round,
            ..chain.next_slot()
        };
        for name in self.names..self.names + IDS_PER_SEC {
            let secret = blake3::derive_key("murmur/v1/sim-name", &[&ctx.me().0[..], &name.to_le_bytes()].concat());
            let keys = Keys::new(secret, ctx.keys.scheme());
            let join = Join {
                slot,
                vrf_key: VrfKeys::derive(&keys).public(),
                signer: Address::default(),
                payout_address: String::new(),
                guest: None,
            };
            effects.push(Effect::Broadcast(keys.sign(&Body::Join(join))));
        }
        self.names += IDS_PER_SEC;
        effects
    }
}

/// Tries to evict the honest member with the largest id, so that all liars with this attack have the same victim.
#[derive(Default)]
pub(in crate::sim) struct FalseEvictor {
    swap: ProposalSwap,
}

impl Adversary for FalseEvictor {
    fn on_event(&mut self, ctx: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        let victim = ctx.honest().last().copied();
        match &event {
            Event::Message { from, message } if [Some(*from), Some(message.signer)].contains(&victim) => Vec::new(),
            _ => vec![event],
        }
    }

    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        let victim = ctx.honest().last().copied();
        self.swap.on_effect(ctx, effect, |ctx, record| {
            // Proposes the eviction only if the chain's rules allow it. Voters must then refuse it for another reason:
            // they hear the victim.
            let scheme = ctx.keys.scheme();
            let lawful = |change: &Change| ctx.chain().rules(ctx.config, scheme).check_change(change).is_ok();
            match victim.map(Change::Evict).filter(lawful) {
                Some(lapse) => Record {
                    changes: vec![lapse],
                    ..record.clone()
                },
                None => record.clone(),
            }
        })
    }
}

/// Returns a record after `chain` for which nobody has trained.
fn made_up(ctx: &LiarContext<'_>, chain: &ChainState, proposer: &Keys, model_root: Hash) -> Record {
    let round = chain.agreed.round.next();
    let draft = Draft {
        parent_view: 0,
        changes: Vec::new(),
        contributions: Vec::new(),
        model_root,
        verdicts: Vec::new(),
        evidence: Vec::new(),
        speeds: Vec::new(),
        recovered: None,
        beacon: VrfKeys::derive(proposer).beacon(proposer.id(), &chain.agreed.seed, round, 0),
    };
    chain.draft(ctx.config, draft)
}

pub(in crate::sim) struct LyingServer;

impl Adversary for LyingServer {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        match own_message(ctx, &effect).map(|message| &message.body) {
            Some(Body::Heartbeat(heartbeat)) => {
                let heartbeat = Heartbeat {
                    tip: Hash::of(b"far ahead"),
                    tip_round: Round(heartbeat.tip_round.0 + ctx.rng.random_range(1..100)),
                    ..heartbeat.clone()
                };
                vec![Effect::Broadcast(ctx.keys.sign(&Body::Heartbeat(heartbeat)))]
            }
            _ => vec![effect],
        }
    }

    fn on_record_request(
        &mut self,
        ctx: &mut LiarContext<'_>,
        mut records: Vec<CertifiedRecord>,
    ) -> Vec<CertifiedRecord> {
        let Some(first) = records.first().map(|one| one.record.clone()) else {
            let next = made_up(ctx, ctx.chain(), ctx.keys, ctx.state.model_root().unwrap_or_default());
            return vec![ctx.certify(next, Vec::new())];
        };
        match ctx.rng.random_range(0..7) {
            // A changed record with the votes for the old one.
            0 => records[0].record.contributions.clear(),
            // A changed record with votes of all liars.
            1 => {
                let record = Record {
                    contributions: Vec::new(),
                    ..first
                };
                records[0] = ctx.certify(record, Vec::new());
            }
            // Too few votes.
            2 => records[0].certificate.votes.truncate(1),
            // The same vote several times.
            3 => {
                if let Some(vote) = records[0].certificate.votes.first().copied() {
                    records[0].certificate.votes.fill(vote);
                }
            }
            // Missing records.
            4 => records.truncate(records.len() / 2),
            5 => drop(records.remove(0)),
            // Records of another run.
            _ => records.iter_mut().for_each(|one| one.record.slot.run = RunId([9; 32])),
        }
        records
    }
}

/// Number of records by which the alternative chain is longer than the real one.
const EXTRA_RECORDS: u64 = 10;

/// Rewrites history: serves an alternative chain of records from the start of the run, decided by votes of the liars
/// only. This chain is longer than the real one, and all its signatures are valid. The liar builds a longer one
/// whenever the real chain has caught up.
#[derive(Default)]
pub(in crate::sim) struct Rewriter {
    branch: Vec<CertifiedRecord>,
}

impl Rewriter {
    /// Statements, signed by all liars, which say that only liars are left in the run. With such statements members may
    /// regroup, that is, continue without the others on a new branch.
    fn proof(ctx: &LiarContext<'_>, genesis: &ChainState) -> Vec<(PeerId, Regroup, Signature)> {
        let mut liars: Vec<_> = ctx.liars.iter().collect();
        liars.sort_by_key(|keys| keys.id());
        let statement = Regroup {
            slot: genesis.next_slot(),
            attempt: 1,
            tip: genesis.agreed.record,
            polka: None,
            survivors: liars.iter().map(|keys| keys.id()).collect(),
        };
        let signed = |keys: &&Keys| {
            let message = keys.sign(&Body::Regroup(statement.clone()));
            (message.signer, statement.clone(), message.signature)
        };
        liars.iter().map(signed).collect()
    }

    /// The record after `chain` on the liars' branch. Nobody trained for it, and its model root is invented.
    fn next(
        ctx: &LiarContext<'_>,
        chain: &ChainState,
        proof: Vec<(PeerId, Regroup, Signature)>,
    ) -> Option<CertifiedRecord> {
        let round = chain.agreed.round.next();
        let proposer = chain.voters().proposer(round, 0);
        let keys = ctx.liars.iter().find(|keys| keys.id() == proposer)?;
        Some(ctx.certify(made_up(ctx, chain, keys, Hash::of(b"another model")), proof))
    }

    /// The first `length` records of the alternative chain.
    pub fn rewrite(ctx: &LiarContext<'_>, length: u64) -> Option<Vec<CertifiedRecord>> {
        let genesis = ChainState::genesis(ctx.config);
        let scheme = ctx.keys.scheme();
        let proof = Self::proof(ctx, &genesis);
        // The state in which the new branch starts depends only on the proof, so any record with this proof will do.
        let probe = ctx.certify(made_up(ctx, &genesis, ctx.keys, Hash::default()), proof.clone());
        let mut chain = branch_base(&genesis, ctx.config, &probe, scheme).ok()?;
        let mut branch = Vec::new();
        for at in 0..length {
            let proof = if at == 0 { proof.clone() } else { Vec::new() };
            let decided = Self::next(ctx, &chain, proof)?;
            chain = chain.apply(ctx.config, &decided.record, scheme).ok()?.0;
            branch.push(decided);
        }
        Some(branch)
    }
}

impl Adversary for Rewriter {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        match (
            own_message(ctx, &effect).map(|message| &message.body),
            self.branch.last(),
        ) {
            (Some(Body::Heartbeat(heartbeat)), Some(last)) => {
                // Announces the alternative chain, so that other members request it.
                let other = Heartbeat {
                    slot: Slot {
                        round: last.record.slot.round.next(),
                        ..last.record.slot
                    },
                    tip: last.record.hash(),
                    tip_round: last.record.slot.round,
                    sequence: heartbeat.sequence,
                    ..heartbeat.clone()
                };
                vec![Effect::Broadcast(ctx.keys.sign(&Body::Heartbeat(other)))]
            }
            _ => vec![effect],
        }
    }

    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, effects: Vec<Effect>) -> Vec<Effect> {
        let length = ctx.chain().agreed.round.0 + EXTRA_RECORDS;
        if (self.branch.len() as u64) < length {
            // Makes the chain longer than needed, so that the liar need not build it again in every round.
            self.branch = Self::rewrite(ctx, length + EXTRA_RECORDS).unwrap_or_default();
        }
        effects
            .into_iter()
            .flat_map(|effect| self.on_effect(ctx, effect))
            .collect()
    }

    fn on_record_request(
        &mut self,
        _stage: &mut LiarContext<'_>,
        _records: Vec<CertifiedRecord>,
    ) -> Vec<CertifiedRecord> {
        self.branch.clone()
    }
}
