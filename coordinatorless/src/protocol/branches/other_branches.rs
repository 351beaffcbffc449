//! Chooses between this peer's branch and another one, the separate continuations of the run after a split (choice of
//! branch, R21).
//!
//! Another peer sends its records in answers of limited length. The first answer may not show that its branch is final:
//! members with little weight may have worked alone for hundreds of rounds before the others came back to them. So a
//! peer that prefers its own branch still reads on in the other one, until it finds records that prove that the
//! other branch is final, or reaches the end. This costs little: it checks signatures only in such records.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::chain::ChainState;
use crate::chain::branches::{CERTIFIED, branch_start, verify_next};
use crate::chain::forks::{Standing, has_majority};
use crate::protocol::context::Context;
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// The greatest number of peers whose branches are remembered. If there are more, this peer forgets all of them and
/// reads their branches from the fork again.
const MAX_READ: usize = 256;
/// If there are more peers on other branches, this peer asks only about this many in a minute, and others in the next
/// minute. Otherwise all of them would send it the same records.
const ASKED_AT_ONCE: usize = 4;
/// After this time without an answer, a peer is asked again for the same records.
const ANSWER_TIME: Micros = 2 * SECOND;
/// When this peer has changed to a final branch, it stays there for at least this long after the last new record, even
/// if its own records do not show yet that the branch is final.
const CATCH_UP_TIME: Micros = 600 * SECOND;

/// The choice between this peer's branch and another one.
pub(in crate::protocol) enum Choice {
    /// This peer stays on its own branch. `sends_tip`: it tells the other peer about this branch, because the other
    /// peer may not know it.
    Stay { sends_tip: bool },
    /// Both branches are final, so the run stays split. While liars have less than a third of the voting weight, this
    /// happens only to branches that a release has stored.
    Split,
    /// This peer changes to the other branch, which begins with the state `start`.
    Switch { start: Box<ChainState> },
}

/// The next request to a peer on another branch.
pub(in crate::protocol) enum Question {
    /// The records from this round on.
    From(Round),
    /// Records from further and further back, until they show where the branches part.
    Search,
    /// Nothing now.
    Nothing,
}

/// Branches that this peer is not on.
#[derive(Default)]
pub(in crate::protocol) struct OtherBranches {
    /// The branch of each peer, read only from this peer's answers: a liar can continue any branch with records that
    /// nobody has decided.
    read: BTreeMap<PeerId, OtherBranch>,
    adopted: Option<AdoptedBranch>,
}

/// Another peer's branch, as far as this peer has read it.
struct OtherBranch {
    /// The state after the last record that both peers have.
    fork: Arc<ChainState>,
    /// The hash of the branch's first record.
    first: Hash,
    /// Round and hash of the last record that was read.
    last: (Round, Hash),
    /// Whether members with most of the weight at the fork signed that they work on the last record that was read.
    has_majority: bool,
    /// Whether the fork's voters have made the branch final.
    is_final: bool,
    /// The hash before the first record of the last answer. A second answer with the same records is ignored.
    last_answer: Option<Hash>,
    /// The time of the last request for more records.
    asked: Micros,
}

/// The branch that this peer changed to because it is final. Until this peer has the records that prove it, it relies on
/// what it has read.
struct AdoptedBranch {
    /// The hash of the first record after the fork.
    first: Hash,
    /// The round whose record proves that the branch is final.
    proof: Round,
    /// The last round that this peer had when it last looked, and the time when this changed.
    reached: (Round, Micros),
}

impl OtherBranch {
    /// Reads the next records, as far as each follows the one before.
    fn read(&mut self, ctx: &Context, records: &[Arc<CertifiedRecord>]) {
        for decided in records {
            let record = &decided.record;
            if self.wins() || (record.slot.round, record.parent) != (self.last.0.next(), self.last.1) {
                return;
            }
            self.last = (record.slot.round, record.hash());
            let before = std::mem::replace(
                &mut self.has_majority,
                has_majority(&self.fork, &ctx.config, record, ctx.scheme),
            );
            // The majority that works after the record before proves that it was decided.
            self.is_final |= before && self.has_majority;
        }
    }

    /// Whether the records so far prove that the branch beats this peer's own.
    fn wins(&self) -> bool {
        self.is_final
    }
}

/// Whether the absent members of a release may have chosen the branch that leads from `fork` to `last` (R42).
fn may_be_chosen(ctx: &Context, fork: &ChainState, standing: &Standing, last: &ChainState) -> bool {
    let released = last.agreed.last_released.0.saturating_sub(fork.agreed.round.0);
    fork.has_absent_deciders() && (standing.weight > CERTIFIED || released >= ctx.config.membership.finality_rounds)
}

impl OtherBranches {
    /// Returns the next request to a peer on another branch. `tip` is the last round that the peer says it has.
    pub fn question(&mut self, ctx: &Context, peer: &PeerId, tip: Round) -> Question {
        let turns = self.read.len().div_ceil(ASKED_AT_ONCE).max(1) as u64;
        let Some(branch) = self.read.get_mut(peer) else {
            return Question::Search;
        };
        let next = branch.last.0.next();
        if branch.wins() || next > tip {
            return Question::From(branch.fork.agreed.round.next());
        }
        let turn = ctx.now / (60 * SECOND) + u64::from(peer.0[0]);
        if !turn.is_multiple_of(turns) || ctx.now < branch.asked.saturating_add(ANSWER_TIME) {
            return Question::Nothing;
        }
        branch.asked = ctx.now;
        Question::From(next)
    }

    /// Reads on in the branch of `from`. Returns false if these are not its next records.
    pub fn read_on(&mut self, ctx: &Context, from: &PeerId, records: &[Arc<CertifiedRecord>]) -> bool {
        let (Some(branch), Some(next)) = (self.read.get_mut(from), records.first().map(|one| &one.record)) else {
            return false;
        };
        if branch.last_answer == Some(next.parent) {
            return true;
        }
        if next.slot.round != branch.last.0.next() {
            return false;
        }
        if next.parent != branch.last.1 {
            // The peer has changed its branch, or had sent a record that was not decided.
            self.read.remove(from);
            return false;
        }
        (branch.last_answer, branch.asked) = (Some(next.parent), 0);
        branch.read(ctx, records);
        true
    }

    /// Chooses between this peer's records after a fork and those of `from`, which begin at the fork. The branch with
    /// the greater [`Standing`] wins. Checks all records of the other peer before this peer gives up its own.
    ///
    /// # Errors
    /// One of the records is not valid.
    pub fn choose(
        &mut self,
        ctx: &Context,
        peers: &Peers,
        from: &PeerId,
        fork: &Arc<ChainState>,
        mut own: Standing,
        theirs: &[Arc<CertifiedRecord>],
    ) -> Result<Choice, String> {
        let Some(first) = theirs.first() else {
            return Ok(Choice::Stay { sends_tip: false });
        };
        if fork.has_validators() {
            // Every record is final at once (R43). A former validator can sign a second history from its own time.
            verify_next(fork, &ctx.config, first, ctx.scheme)?;
            return Ok(Choice::Split);
        }
        let (start, _) = branch_start(fork, &ctx.config, first, ctx.scheme)?;
        let mut other = Standing::of(fork, &ctx.config, theirs.iter().map(|one| &**one), ctx.scheme)?;
        // The other peer may have sent only some of its records. So the length of its branch follows from the last
        // round in its heartbeat, or from what was read before, if that is more.
        let known = self.read.get(from).filter(|known| known.first == other.first.0);
        let read = known.map_or(Round(0), |known| known.last.0);
        let tip = peers
            .heartbeat(from)
            .map_or(read, |heartbeat| heartbeat.tip_round.max(read));
        let length = tip.0.saturating_sub(fork.agreed.round.0);
        other.length = other.length.max(length.min(ctx.config.membership.finality_rounds));
        let winner = self
            .read
            .values()
            .find(|known| known.first == other.first.0 && known.wins());
        let proof = winner.map(|known| known.last.0);
        // The records may claim more than members have signed. This check costs less than the one of all records below.
        if other.is_final && other.weight < CERTIFIED {
            let is_signed = |one: &Arc<CertifiedRecord>| has_majority(fork, &ctx.config, &one.record, ctx.scheme);
            other.is_final = theirs.iter().any(is_signed);
        }
        other.is_final |= proof.is_some();
        let last_state = || {
            let next = |state, decided: &Arc<CertifiedRecord>| {
                verify_next(&state, &ctx.config, decided, ctx.scheme).map(|next| next.0)
            };
            theirs.iter().try_fold((**fork).clone(), next)
        };
        // A branch that began shortly before the end of the run never gets long enough to be final otherwise (R31).
        if fork.is_idle(&ctx.config) && !other.is_final {
            other.is_final = last_state()?.has_ended_for_good(&ctx.config);
        }
        if self.has_adopted(ctx, own.first.0) {
            own.is_final = true;
        }
        own.is_final |= ctx.chain.has_ended_for_good(&ctx.config);
        // A release let absent members choose among its branches. This peer gives up none that they may have chosen (R42).
        if may_be_chosen(ctx, fork, &own, &ctx.chain) {
            // Only the users can tell which of two such branches has lost.
            if may_be_chosen(ctx, fork, &other, &last_state()?) {
                return Ok(Choice::Split);
            }
            own.is_final = true;
        }
        let stays = own >= other && !other.is_final;
        if stays && !own.is_final {
            self.remember(ctx, *from, fork, theirs);
        }
        if stays {
            // If this peer's branch has the greater standing, the other peer may not know of it.
            return Ok(Choice::Stay { sends_tip: own > other });
        }
        let mut state = (**fork).clone();
        for decided in theirs {
            state = verify_next(&state, &ctx.config, decided, ctx.scheme)?.0;
        }
        if own.is_final {
            return Ok(Choice::Split);
        }
        self.read.clear();
        if let Some(proof) = proof {
            self.adopted = Some(AdoptedBranch {
                first: other.first.0,
                proof,
                reached: (fork.agreed.round, ctx.now),
            });
        }
        Ok(Choice::Switch { start: Box::new(start) })
    }

    /// Whether this peer changed to the branch that begins with the record `first` because it is final, and may still
    /// be fetching the records that prove it.
    fn has_adopted(&mut self, ctx: &Context, first: Hash) -> bool {
        let round = ctx.chain.agreed.round;
        let is_this = |adopted: &&mut AdoptedBranch| adopted.first == first && round < adopted.proof;
        let Some(adopted) = self.adopted.as_mut().filter(is_this) else {
            return false;
        };
        if round > adopted.reached.0 {
            adopted.reached = (round, ctx.now);
        }
        ctx.now < adopted.reached.1.saturating_add(CATCH_UP_TIME)
    }

    /// Remembers the branch of a peer, so that this peer can read on in it. `theirs` are its first records. Ignores peers
    /// that had no weight at the fork: a branch cannot become final without peers that had some. But if this peer had
    /// none either, the lengths of the branches decide, so it must read on.
    fn remember(&mut self, ctx: &Context, from: PeerId, fork: &Arc<ChainState>, theirs: &[Arc<CertifiedRecord>]) {
        let Some(first) = theirs.first().map(|one| one.record.hash()) else {
            return;
        };
        let voters = fork.voters();
        let matters = voters.weight_of(&from) > 0 || (voters.weight_of(&ctx.me()) == 0 && fork.member(&from).is_some());
        if !matters || self.read.get(&from).is_some_and(|known| known.first == first) {
            return;
        }
        if self.read.len() >= MAX_READ {
            self.read.clear();
        }
        let mut branch = OtherBranch {
            fork: fork.clone(),
            first,
            last: (fork.agreed.round, fork.agreed.record),
            has_majority: false,
            is_final: false,
            last_answer: None,
            asked: 0,
        };
        branch.read(ctx, theirs);
        self.read.insert(from, branch);
    }

    /// The size of the collection that grows with messages from other peers. The simulator checks that it stays bounded.
    pub fn load(&self) -> usize {
        self.read.len()
    }
}
