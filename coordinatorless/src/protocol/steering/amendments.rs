//! Open amendments and their ballots, until a record passes one of them (R32).
//!
//! Nobody asks for these messages. The peer at which a message was submitted repeats it, and so do two voters, ever
//! more seldom. So members that join later, or were cut off, get it too, even if its signer has gone.

use std::collections::BTreeMap;

use crate::chain::amendments::{Amendment, Ballot, Enactment};
use crate::chain::sets::is_portion;
use crate::protocol::context::{Context, Outbox};
use crate::types::*;
use crate::wire::Signed;

/// The most open amendments. Portions of a text have as many places of their own.
const MAX_OPEN: usize = 16;
/// The longest time between two repetitions of a message.
const LONGEST_PAUSE: Micros = 60 * SECOND;
/// Number of voters that repeat the messages of a signer.
const REPEATERS: usize = 2;

/// An open amendment, with the ballots that this peer knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenAmendment {
    pub id: Hash,
    pub amendment: Amendment,
    /// Whether each member or steward that has voted says yes.
    pub ballots: BTreeMap<PeerId, bool>,
}

/// A message that this peer keeps.
struct Kept {
    message: Signed,
    /// Whether this peer's user has submitted the message.
    is_own: bool,
    since: Micros,
    sent: Micros,
}

impl Kept {
    fn new(ctx: &Context, message: &Signed, is_own: bool, out: &mut Outbox) -> Self {
        if is_own {
            ctx.send(message.clone(), out);
        }
        Self {
            message: message.clone(),
            is_own,
            since: ctx.now,
            sent: ctx.now,
        }
    }

    fn repeat(&mut self, ctx: &Context, out: &mut Outbox) {
        let pause = ((ctx.now - self.since) / 4).min(LONGEST_PAUSE);
        if ctx.now >= self.sent + pause && (self.is_own || ctx.relays_for(&self.message.signer, REPEATERS)) {
            self.sent = ctx.now;
            ctx.send(self.message.clone(), out);
        }
    }
}

struct Open {
    amendment: Amendment,
    proposed: Kept,
    ballots: BTreeMap<PeerId, (bool, Kept)>,
}

#[derive(Default)]
pub(in crate::protocol) struct Amendments {
    open: BTreeMap<Hash, Open>,
}

impl Amendments {
    /// Drops the amendments that can no longer pass, and the ballots that no longer matter.
    pub fn start_round(&mut self, ctx: &Context) {
        self.open.retain(|_, open| {
            open.ballots
                .retain(|id, (_, kept)| kept.is_own || may_vote(ctx, &open.amendment, id));
            ctx.chain.check_amendment(&ctx.config, &open.amendment).is_ok()
        });
    }

    /// Takes a ballot on an open amendment. Drops others without a report: their sender may be a record ahead or behind.
    pub fn on_ballot(&mut self, ctx: &Context, message: &Signed, ballot: Ballot, is_own: bool, out: &mut Outbox) {
        if let Some(open) = self.open.get_mut(&ballot.amendment)
            && (is_own || may_vote(ctx, &open.amendment, &message.signer))
        {
            let new = || (ballot.yes, Kept::new(ctx, message, is_own, out));
            open.ballots.entry(message.signer).or_insert_with(new).1.is_own |= is_own;
        }
    }

    /// Takes an amendment that can still pass, and drops others.
    pub fn on_amendment(
        &mut self,
        ctx: &Context,
        message: &Signed,
        amendment: Amendment,
        is_own: bool,
        out: &mut Outbox,
    ) {
        if ctx.view().may_propose(&message.signer) {
            let id = amendment.id();
            if let Some(open) = self.open.get_mut(&id) {
                open.proposed.is_own |= is_own;
            } else if ctx.chain.check_amendment(&ctx.config, &amendment).is_ok() && self.make_room(ctx, &amendment) {
                let open = Open {
                    amendment,
                    proposed: Kept::new(ctx, message, is_own, out),
                    ballots: BTreeMap::new(),
                };
                self.open.insert(id, open);
            }
        }
    }

    /// Returns whether a new amendment gets a place. It replaces an earlier one of its author. If all places are
    /// taken, a steward or a heavier voter displaces the lightest author.
    fn make_room(&mut self, ctx: &Context, new: &Amendment) -> bool {
        let rank = |one: &Amendment| {
            let is_steward = ctx.settings.steering.stewards.contains(&one.author);
            let votes = ctx.voters.weight_of(&one.author);
            (is_steward, votes, one.expires, one.id())
        };
        let is_rival = |one: &&Amendment| is_portion(&one.set) == is_portion(&new.set);
        let all = || self.open.values().map(|open| &open.amendment).filter(is_rival);
        let lightest = || all().min_by_key(|one| rank(one)).filter(|_| all().count() >= MAX_OPEN);
        let Some(old) = all().find(|one| one.author == new.author).or_else(lightest) else {
            return true;
        };
        let (id, yields) = (old.id(), rank(old) < rank(new));
        yields && self.open.remove(&id).is_some()
    }

    pub fn repeat(&mut self, ctx: &Context, out: &mut Outbox) {
        for open in self.open.values_mut() {
            open.proposed.repeat(ctx, out);
            open.ballots.values_mut().for_each(|(_, kept)| kept.repeat(ctx, out));
        }
    }

    /// Returns the entry that passes an amendment in the next record. The smallest id wins if several could pass.
    pub fn enactment(&self, ctx: &Context) -> Option<Change> {
        self.open.values().find_map(|open| {
            let yes = |id: &PeerId| open.ballots.get(id).filter(|(yes, _)| *yes);
            let voters = ctx.deciders().passing_voters(&open.amendment, |id| yes(id).is_some())?;
            let signed = |id: PeerId| Some((id, yes(&id)?.1.message.signature));
            let enactment = Enactment {
                amendment: open.amendment.clone(),
                ballots: voters.into_iter().filter_map(signed).collect(),
            };
            Some(Change::Enactment(Box::new(enactment)))
        })
    }

    pub fn open(&self) -> Vec<OpenAmendment> {
        let each = self.open.iter().map(|(id, open)| OpenAmendment {
            id: *id,
            amendment: open.amendment.clone(),
            ballots: open.ballots.iter().map(|(id, (yes, _))| (*id, *yes)).collect(),
        });
        each.collect()
    }

    /// The size of the collections that grow with messages from other peers.
    pub fn load(&self) -> usize {
        self.open.values().map(|open| 1 + open.ballots.len()).sum()
    }
}

/// Whether a key's ballots are worth keeping and repeating. Anybody can make any number of members without work.
fn may_vote(ctx: &Context, amendment: &Amendment, id: &PeerId) -> bool {
    ctx.voters.weight_of(id) > 0
        || ctx.chain.members.trusted_tokens(id) > 0
        || ctx.settings.steering.stewards.contains(id)
        || ctx
            .chain
            .validators()
            .is_some_and(|all| all.nominees(amendment).contains(id))
}
