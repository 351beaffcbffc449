//! Peers that attack the run ("liars").
//!
//! A liar has real keys and runs the real [`State`]. An [`Adversary`] stands between this state and the network. It may
//! change, drop or add any event and any message that the liar's keys can sign. Messages pass through the real
//! encoding, so receivers decode or refuse them as they would on a socket.
//!
//! The simulator's promises hold for honest peers only: liars may make no progress, and may lose their points. Each
//! liar has its own random source, seeded by the run and the peer, so that a run can be repeated.
//!
//! | file | attacks on |
//! |---|---|
//! | `agreement.rs` | votes, proposals and messages |
//! | `contributions.rs` | commits, blobs, heartbeats and speed tests |
//! | `audits.rs` | work that was not done, and verdicts |
//! | `membership.rs` | joining, eviction and the record chain |
//! | `slices.rs` | sums by slice |

use std::sync::Arc;

use rand_chacha::ChaCha12Rng;
use serde::{Deserialize, Serialize};

use crate::chain::{ChainState, Draft};
use crate::config::RunConfig;
use crate::protocol::State;
use crate::protocol::event::{Effect, Event};
use crate::protocol::slices::jobs::{Done, Job};
use crate::types::*;
use crate::wire::{Body, Keys, Signed};

mod agreement;
pub(super) mod audits;
mod contributions;
mod membership;
pub(super) mod slices;

use agreement::*;
use audits::*;
use contributions::*;
use membership::*;

/// Peers of a scenario with the same attack.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Liars {
    pub kind: LiarKind,
    pub peers: Vec<usize>,
}

macro_rules! cheats {
    ($($(#[$doc:meta])* $kind:ident => $make:expr;)*) => {
        /// The attacks that the simulator knows.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum LiarKind {
            $($(#[$doc])* $kind,)*
        }

        impl LiarKind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            pub(super) fn adversary(self) -> Box<dyn Adversary> {
                match self {
                    $(Self::$kind => Box::new($make),)*
                }
            }
        }
    };
}

cheats! {
    /// Proposes different records to different members, and votes for each.
    EquivocatingProposer => EquivocatingProposer::default();
    /// Signs two different votes where only one is allowed.
    DoubleVoter => DoubleVoter;
    /// Announces its contributions, but serves them to nobody.
    Withholder => Withholder::All;
    /// Announces its contributions, but serves them only to some peers.
    SelectiveWithholder => Withholder::Selective;
    /// Claims in its heartbeats to hold every contribution.
    HaveEverything => FalseHeartbeat::Everything(Vec::new());
    /// Claims in its heartbeats to hold no contribution but its own.
    HaveNothing => FalseHeartbeat::Nothing;
    /// Claims in its heartbeats to hear no other member.
    HearsNobody => FalseHeartbeat::HearsNobody;
    /// Proposes records that break a rule.
    RuleBreaker => RuleBreaker::default();
    /// Leaves one honest member out of the records that it proposes.
    Censor => Censor::default();
    /// Claims not to hear one honest member, and proposes to evict that member.
    LapseAbuser => FalseEvictor::default();
    /// Never proposes.
    SilentProposer => SilentProposer;
    /// Publishes contributions that cannot be decoded.
    GarbageBlobs => GarbageBlobs::default();
    /// Submits work of earlier rounds again.
    StaleCommitter => StaleCommitter::default();
    /// Repeats messages of other peers.
    Replayer => Replayer::default();
    /// Signs messages in the name of other peers.
    Impersonator => Impersonator;
    /// Sends bytes that are no message.
    Malformed => Malformed::default();
    /// Serves records that were never decided.
    LyingServer => LyingServer;
    /// Serves an alternative record chain.
    Rewriter => Rewriter::default();
    /// Asks to join under ever new ids.
    JoinFlooder => JoinFlooder::default();
    /// Claims work that it did not do, in every round.
    FalseWork => FalseWork::Always;
    /// Claims work that it did not do, in one round of ten.
    FalseWorkNowAndThen => FalseWork::Tenth;
    /// Claims work that it did not do, and shows auditors no accumulators (what a member has learned but not sent yet).
    WithheldOpening => FalseWork::Unopened;
    /// Claims work that it did not do, and goes offline while an auditor asks.
    Dodger => Dodger::new(1);
    /// Like `Dodger`, but claims false work only in one round of four.
    DodgerNowAndThen => Dodger::new(4);
    /// Does its work, but sends auditors no trace (loss and gradient norm of each training step).
    UntoldSteps => FalseWork::TraceWithheld;
    /// Does its work, but names another trace in its commit, the signed description of the work.
    OtherSteps => FalseWork::OtherTrace;
    /// Does none of its audits, and reports nothing.
    LazyAuditor => LyingAuditor::Lazy;
    /// Reports a match in all its audits, with an invented trace.
    GuessingAuditor => Guesser::default();
    /// Reports a mismatch in all its audits.
    FalseAccuser => LyingAuditor::Accuser;
    /// Reports in all its audits that the member did not show its accumulators.
    DeafAuditor => LyingAuditor::NotOpened;
    /// Claims work that it did not do, covers other liars and accuses honest members.
    Colluder => LyingAuditor::Colluder;
    /// Claims ten times its speed.
    TenfoldBoaster => FalseSpeed::Tenfold;
    /// Sends its speed claim too late.
    LateBoaster => FalseSpeed::Late(None);
    /// Sends its speed claim to only half of the members.
    HalfBoaster => FalseSpeed::Half;
    /// Claims a speed, but does not show the results that prove it.
    SealedBoaster => FalseSpeed::Unopened;
}

/// The information that a liar can use.
pub(super) struct LiarContext<'a> {
    pub config: &'a RunConfig,
    pub keys: &'a Keys,
    /// The liar's own state.
    pub state: &'a State,
    /// Keys of all liars in the run, which work together.
    pub liars: &'a [Keys],
    pub rng: &'a mut ChaCha12Rng,
}

impl LiarContext<'_> {
    pub fn chain(&self) -> &Arc<ChainState> {
        self.state.chain()
    }

    pub fn me(&self) -> PeerId {
        self.keys.id()
    }

    /// All other active members, sorted.
    pub fn others(&self) -> Vec<PeerId> {
        self.chain().active().filter(|id| *id != self.me()).collect()
    }

    /// Active members that are not liars, sorted.
    pub fn honest(&self) -> Vec<PeerId> {
        let honest = |id: &PeerId| !self.liars.iter().any(|keys| keys.id() == *id);
        self.chain().active().filter(honest).collect()
    }

    /// Signs a message, and returns the effects that send it to the peers in `whom`.
    pub fn send_to(&self, whom: &[PeerId], body: &Body) -> Vec<Effect> {
        let message = self.keys.sign(body);
        whom.iter().map(|to| Effect::Send(*to, message.clone())).collect()
    }

    /// The record with a false certificate: votes of the liars only.
    pub fn certify(&self, record: Record, regroup: Vec<(PeerId, Regroup, Signature)>) -> CertifiedRecord {
        let vote = Vote {
            slot: record.slot,
            kind: VoteKind::Precommit,
            record: Some(record.hash()),
        };
        let signed = self.liars.iter().map(|keys| keys.sign(&Body::Vote(vote.clone())));
        let mut votes: Vec<_> = signed.map(|message| (message.signer, message.signature)).collect();
        votes.sort();
        let certificate = Certificate {
            slot: record.slot,
            record: record.hash(),
            votes,
        };
        CertifiedRecord {
            record,
            certificate,
            regroup,
        }
    }

    /// Returns the record with these contributions instead of its own. Computes all fields again that depend on them.
    pub fn with_contributions(&self, record: &Record, contributions: Vec<Contribution>) -> Record {
        let record = record.clone();
        let draft = Draft {
            parent_view: record.parent_view,
            changes: record.changes,
            contributions,
            model_root: record.model_root,
            verdicts: record.verdicts,
            evidence: record.evidence,
            speeds: record.speeds,
            recovered: None,
            beacon: record.beacon,
        };
        self.chain().draft(self.config, draft)
    }
}

/// An attack. A liar behaves honestly in everything that the attack does not override.
pub(super) trait Adversary {
    /// The events that the liar's state receives instead of `event`.
    fn on_event(&mut self, _stage: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        vec![event]
    }
    /// The effects that are carried out instead of those of the liar's state.
    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, effects: Vec<Effect>) -> Vec<Effect> {
        effects
            .into_iter()
            .flat_map(|effect| self.on_effect(ctx, effect))
            .collect()
    }
    /// The effects that are carried out instead of this one.
    fn on_effect(&mut self, _stage: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        vec![effect]
    }
    /// Bytes that the liar sends in addition, each with its receiver. The simulator sends them unchanged, so they need
    /// not be valid messages.
    fn frames(&mut self, _stage: &mut LiarContext<'_>) -> Vec<(PeerId, Vec<u8>)> {
        Vec::new()
    }
    /// Whether the liar's work is false in every round, so that it needs no hardware.
    fn invents_work(&self) -> bool {
        false
    }
    /// Whether the liar reports in every audit that the work was right, without repeating it.
    fn skips_replays(&self) -> bool {
        false
    }
    /// Called when an auditor asks the liar for the accumulators that `commit` names. The auditor may ask until round
    /// `until`.
    fn on_opening_request(&mut self, _commit: &Commit, _until: Round) {}
    /// Whether the liar pretends to be offline.
    fn is_offline(&self) -> bool {
        false
    }
    /// Whether the liar serves this blob to this peer.
    fn serves(&self, _blob: &Hash, _to: &PeerId) -> bool {
        true
    }
    /// Whether the liar serves this piece of a contribution that it serves.
    fn serves_piece(&self, _piece: &Hash, _to: &PeerId) -> bool {
        true
    }
    /// The job that is carried out instead of this one.
    fn on_job(&mut self, _ctx: &mut LiarContext<'_>, job: Job) -> Option<Job> {
        Some(job)
    }
    /// Changes the result of a job.
    fn on_done(&mut self, _ctx: &mut LiarContext<'_>, _done: &mut Done) {}
    /// Whether the liar serves a wrong sum beside each right one.
    fn has_second_sum(&self) -> bool {
        false
    }
    /// Whether the liar published this blob with contents that cannot be decoded.
    fn is_garbage(&self, _blob: &Hash) -> bool {
        false
    }
    /// The liar's response to a request for these records.
    fn on_record_request(
        &mut self,
        _stage: &mut LiarContext<'_>,
        records: Vec<CertifiedRecord>,
    ) -> Vec<CertifiedRecord> {
        records
    }
}

/// Returns the message that an effect sends, if the liar itself signed it. Ignores [`Effect::Multicast`], with which
/// peers send their own messages only in large runs.
fn own_message<'a>(ctx: &LiarContext<'_>, effect: &'a Effect) -> Option<&'a Signed> {
    match effect {
        Effect::Broadcast(message) | Effect::Send(_, message) if message.signer == ctx.me() => Some(message),
        _ => None,
    }
}

/// Replaces the records that a liar proposes, and votes for the replacements. Several attacks share this type.
#[derive(Default)]
struct ProposalSwap {
    replaced: Option<(Hash, Proposal)>,
}

impl ProposalSwap {
    /// Replaces a proposed record by the result of `make`. If the liar's state repeats a proposal, the replacement
    /// stays the same.
    fn on_effect(
        &mut self,
        ctx: &mut LiarContext<'_>,
        effect: Effect,
        make: impl FnOnce(&mut LiarContext<'_>, &Record) -> Record,
    ) -> Vec<Effect> {
        let others = ctx.others();
        let body = match own_message(ctx, &effect).map(|message| &message.body) {
            Some(Body::Proposal(proposal)) => {
                let again = self.replaced.as_ref().filter(|(_, said)| said.slot == proposal.slot);
                let said = match again {
                    Some((_, said)) => said.clone(),
                    None => Proposal {
                        record: make(ctx, &proposal.record),
                        ..proposal.as_ref().clone()
                    },
                };
                self.replaced = Some((proposal.record.hash(), said.clone()));
                Body::Proposal(Box::new(said))
            }
            Some(Body::Vote(vote)) => match &self.replaced {
                Some((honest, said)) if vote.record == Some(*honest) => Body::Vote(Vote {
                    record: Some(said.record.hash()),
                    ..vote.clone()
                }),
                _ => return vec![effect],
            },
            _ => return vec![effect],
        };
        ctx.send_to(&others, &body)
    }
}

#[cfg(test)]
mod tests;
