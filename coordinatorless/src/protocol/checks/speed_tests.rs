//! The speed tests in progress, as this peer sees them: which claims (results that members report) arrived in time, and
//! which openings (proofs of the selected parts) are correct ([`crate::chain::speed_tests`]).

use std::collections::BTreeMap;

use crate::chain::rules::CENSORSHIP_VIEWS;
use crate::chain::speed_tests::{Key, MAX_TESTS, SpeedTest};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::{Effect, SpeedAnswer, SpeedCheck, SpeedTask};
use crate::protocol::round::peers::Peers;
use crate::types::*;
use crate::wire::{Body, Signed};

/// In the first second, this many voters may ask a tested member itself for its opening, and each second twice as many.
/// All voters first ask other peers that already have the opening.
const FIRST_ASKERS: u64 = 4;

/// The speed tests in progress, and claims that arrived early.
#[derive(Default)]
pub(in crate::protocol) struct SpeedTests {
    tests: BTreeMap<Key, LocalStatus>,
    /// Whether this peer's own agreement engine decided the last record. If not, this peer may have learned of the
    /// record late, and cannot judge which claims are in time.
    decided_here: bool,
    /// Claims that arrived before the record that requests them, one for each member.
    early: BTreeMap<PeerId, Signed>,
}

/// One speed test, as far as this peer knows it.
#[derive(Default)]
struct LocalStatus {
    /// The deadline for the member's claim. `None`: this peer cannot judge whether the claim is in time.
    due: Option<Micros>,
    claim: Option<Signed>,
    /// Whether the member signed two different claims. Then neither counts.
    is_contradicted: bool,
    is_in_time: bool,
    /// The time at which this peer first saw that another peer has the opening.
    opened: Option<Micros>,
    /// Whether this peer has checked an opening that proves the claim.
    is_proven: bool,
}

impl LocalStatus {
    /// Whether the member sent only one claim, and in time.
    fn is_claimed(&self) -> bool {
        self.is_in_time && !self.is_contradicted
    }

    fn confirms(&self, step: &SpeedStep) -> bool {
        match (step, &self.claim) {
            (SpeedStep::Claimed(_, claim, _), Some(known)) => {
                self.is_claimed() && known.body == Body::Speed(claim.clone())
            }
            (SpeedStep::Claimed(..), None) => false,
            (SpeedStep::Proven(_), _) => self.is_proven,
        }
    }

    /// Whether this peer received another claim from the member than the one that `step` names.
    fn contradicts(&self, step: &SpeedStep) -> bool {
        match (step, &self.claim) {
            (SpeedStep::Claimed(_, claim, _), Some(known)) => {
                self.is_contradicted || known.body != Body::Speed(claim.clone())
            }
            _ => false,
        }
    }
}

/// A valid claim that is new to this peer.
pub(in crate::protocol) enum NewClaim {
    First,
    /// The member signed a second, different claim. This peer sends it to all voters, so that none of them accepts
    /// either claim.
    Second,
}

impl SpeedTests {
    /// Notes that this peer's own agreement engine decided a record.
    pub fn on_decided_here(&mut self) {
        self.decided_here = true;
    }

    /// Begins a round. If the last record requests a computation or an opening from this peer, starts it. Returns the
    /// claims that arrived before the round began.
    pub fn start_round(&mut self, ctx: &Context, out: &mut Outbox) -> impl Iterator<Item = Signed> + use<> {
        let (chain, round) = (&ctx.chain, ctx.chain.agreed.round);
        let until = ctx.now + micros(ctx.config.verification.speed_test_secs);
        let decided_here = std::mem::take(&mut self.decided_here);
        self.tests
            .retain(|key, _| chain.speed_tests.of(&key.0).is_some_and(|test| test.key() == *key));
        for test in chain.speed_tests.all() {
            let is_timed = test.requested_in == round && decided_here;
            let status = self.tests.entry(test.key()).or_default();
            if is_timed {
                status.due.get_or_insert(until);
            }
            if test.member != ctx.me() {
                continue;
            }
            if is_timed {
                out.push(Effect::Speed(SpeedTask {
                    branch: chain.agreed.branch,
                    requested_in: test.requested_in,
                    seed: test.seed,
                    until,
                }));
            }
            if test.opening.is_some_and(|drawn| drawn.since == round) {
                out.push(Effect::OpenSpeed(Box::new(test.clone())));
            }
        }
        std::mem::take(&mut self.early).into_values()
    }

    /// Requests the openings that this peer, as a voter, still has to check.
    pub fn check_openings(&mut self, ctx: &Context, peers: &Peers, out: &mut Outbox) {
        let me = ctx.me();
        if ctx.voters.weight_of(&me) == 0 {
            return;
        }
        let drawn = |test: &&SpeedTest| test.opening.is_some() && test.member != me;
        for test in ctx.chain.speed_tests.all().iter().filter(drawn) {
            let providers = self.providers(ctx, peers, test);
            if !providers.is_empty() {
                out.push(Effect::CheckSpeed(Box::new(SpeedCheck {
                    branch: ctx.chain.agreed.branch,
                    test: test.clone(),
                    providers,
                })));
            }
        }
    }

    /// Returns the peers to ask for an opening, in order. Other peers that already have it come first, and each voter
    /// begins with a different one. The tested member comes last, and at first only for a few voters, so that it need
    /// not serve all of them.
    fn providers(&mut self, ctx: &Context, peers: &Peers, test: &SpeedTest) -> Vec<PeerId> {
        let (me, bit) = (ctx.me(), bit_of(ctx, &SpeedStep::Proven(test.member)));
        let has_it = |id: &PeerId| *id != me && bit.is_some_and(|bit| confirms(ctx, peers, id, bit));
        let mut holders: Vec<PeerId> = peers.heartbeats().map(|(id, _)| id).filter(has_it).collect();
        let status = self.tests.get_mut(&test.key()).filter(|status| !status.is_proven);
        let Some(status) = status.filter(|_| !holders.is_empty()) else {
            return Vec::new();
        };
        let waited = ctx.now.saturating_sub(*status.opened.get_or_insert(ctx.now)) / SECOND;
        let first = holders.partition_point(|id| *id < me);
        holders.rotate_left(first);
        holders.retain(|id| *id != test.member);
        let (voters, after) = (ctx.voters.len(), ctx.voters.rank(&test.member));
        let turn = (ctx.voters.rank(&me) + voters - after) % voters.max(1);
        let asks_member = (turn as u64) < FIRST_ASKERS << waited.min(8);
        holders.extend(asks_member.then_some(test.member));
        holders
    }

    /// Sends this peer's own claim again, if no record contains it yet.
    pub fn repeat_claim(&self, ctx: &Context, out: &mut Outbox) {
        let own = ctx.chain.speed_tests.of(&ctx.me()).filter(|test| test.claim.is_none());
        let claim = own.and_then(|test| self.tests.get(&test.key())?.claim.clone());
        if let Some(claim) = claim.filter(|_| !ctx.observing) {
            ctx.send(claim, out);
        }
    }

    /// Signs the claim for this peer's finished computation. `None` if this peer has changed its branch since the test
    /// began.
    pub fn claim(&self, ctx: &Context, answer: SpeedAnswer) -> Option<Signed> {
        let slot = Slot {
            round: answer.requested_in.next(),
            ..ctx.slot()
        };
        let claim = SpeedClaim {
            slot,
            chains: answer.chains,
            root: answer.root,
        };
        (slot.branch == answer.branch).then(|| ctx.keys.sign(&Body::Speed(claim)))
    }

    /// Takes a claim. It is in time if it arrives at most `speed_test_secs` after this peer saw the record that
    /// requested the test.
    pub fn on_claim(&mut self, ctx: &Context, message: &Signed, out: &mut Outbox) -> Option<NewClaim> {
        let (member, Body::Speed(claim)) = (message.signer, &message.body) else {
            return None;
        };
        if claim.slot.round == ctx.height().1.next() {
            self.early.insert(member, message.clone());
            return None;
        }
        let test = ctx.chain.speed_tests.of(&member)?;
        if test.requested_in != claim.slot.round.previous() || test.claim.is_some() {
            return None; // the test is over, or a record has its claim
        }
        let step = SpeedStep::Claimed(member, claim.clone(), message.signature);
        let status = self.tests.get_mut(&test.key());
        let known = status.as_ref().and_then(|status| status.claim.as_ref());
        let is_second = known.is_some_and(|known| known.body != message.body);
        if known.is_some() && !is_second {
            return None;
        }
        if let Err(violation) = ctx.chain.speed_tests.check(&ctx.chain.agreed, &step, ctx.scheme) {
            out.reject(member, "speed", violation.to_string());
            return None;
        }
        let status = status.filter(|status| !status.is_contradicted)?;
        if is_second {
            status.is_contradicted = true;
            out.reject(member, "speed", "two claims of speed for one record");
            return Some(NewClaim::Second);
        }
        status.is_in_time = status.due.is_some_and(|due| ctx.now <= due);
        status.claim = Some(message.clone());
        Some(NewClaim::First)
    }

    /// Takes the result of checking an opening. Returns whether the opening proves the claim.
    pub fn on_checked(&mut self, key: Key, outcome: Result<(), String>, out: &mut Outbox) -> bool {
        let Some(status) = self.tests.get_mut(&key) else {
            return false;
        };
        match outcome {
            Ok(()) => status.is_proven = true,
            Err(reason) => {
                out.reject(key.0, "speed", reason);
                return false;
            }
        }
        true
    }

    /// This peer's findings about the tests in progress, for its heartbeat: one bit for each claim that arrived in
    /// time, and one for each claim that is proven ([`Heartbeat::speeds`]).
    pub fn bits(&self, ctx: &Context) -> u32 {
        let of = |(index, test): (usize, &SpeedTest)| {
            let status = self.tests.get(&test.key());
            let is_claimed = u32::from(status.is_some_and(LocalStatus::is_claimed));
            let is_proven = u32::from(status.is_some_and(|status| status.is_proven));
            is_claimed << index | is_proven << (index + MAX_TESTS)
        };
        let tests = ctx.chain.speed_tests.all().iter().take(MAX_TESTS).enumerate();
        tests.map(of).fold(0, |all, one| all | one)
    }

    /// Whether voters with more than 2/3 of the weight, this peer included, confirm this step of a speed test in their
    /// heartbeats.
    fn is_widely_confirmed(&self, ctx: &Context, peers: &Peers, step: &SpeedStep) -> bool {
        let Some(bit) = bit_of(ctx, step) else { return false };
        let me = ctx.me();
        let says = |id: &PeerId| match *id == me {
            true => self.bits(ctx) & bit != 0,
            false => confirms(ctx, peers, id, bit),
        };
        let voters = ctx.voters.iter().filter(|(id, _)| says(id));
        ctx.voters.quorum(voters.map(|(_, weight)| weight).sum())
    }

    /// The steps of speed tests for the record that this peer proposes: those that this peer and voters with more than
    /// 2/3 of the weight confirm. None after the first views (attempts to agree on the record), because then voters can
    /// no longer object to a wrong step.
    pub fn steps(&self, ctx: &Context, peers: &Peers, view: View) -> Vec<SpeedStep> {
        let step = |test: &SpeedTest| {
            let status = self.tests.get(&test.key())?;
            let step = match (&test.claim, &test.opening, &status.claim) {
                (None, _, Some(message)) => match &message.body {
                    Body::Speed(claim) => SpeedStep::Claimed(test.member, claim.clone(), message.signature),
                    _ => return None,
                },
                (Some(_), Some(_), _) => SpeedStep::Proven(test.member),
                _ => return None,
            };
            let is_known = status.confirms(&step) && self.is_widely_confirmed(ctx, peers, &step);
            is_known.then_some(step)
        };
        let tests = ctx.chain.speed_tests.all().iter().filter(|_| view < CENSORSHIP_VIEWS);
        tests.filter_map(step).collect()
    }

    /// Returns the first member whose speed-test step in `record` this peer does not accept. Either the step
    /// contradicts a claim that this peer received, or neither this peer nor voters with more than 2/3 of the weight
    /// confirm it.
    pub fn unconfirmed(&self, ctx: &Context, peers: &Peers, record: &Record) -> Option<PeerId> {
        let is_unconfirmed = |step: &&SpeedStep| {
            let test = ctx.chain.speed_tests.of(&step.member());
            let Some(status) = test.and_then(|test| self.tests.get(&test.key())) else {
                return true;
            };
            status.contradicts(step) || !(status.confirms(step) || self.is_widely_confirmed(ctx, peers, step))
        };
        record.speeds.iter().find(is_unconfirmed).map(SpeedStep::member)
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.tests.len() + self.early.len()
    }
}

/// Whether the heartbeat of peer `id` for the current round has this bit, which confirms a step of a speed test.
fn confirms(ctx: &Context, peers: &Peers, id: &PeerId, bit: u32) -> bool {
    let heartbeat = peers.heartbeat(id).filter(|heartbeat| heartbeat.slot == ctx.slot());
    heartbeat.is_some_and(|heartbeat| heartbeat.speeds & bit != 0)
}

/// The bit with which a heartbeat confirms this step of a speed test.
fn bit_of(ctx: &Context, step: &SpeedStep) -> Option<u32> {
    let tests = ctx.chain.speed_tests.all();
    let index = tests.binary_search_by_key(&step.member(), |test| test.member).ok()?;
    match step {
        SpeedStep::Claimed(..) => Some(1 << index),
        SpeedStep::Proven(_) => Some(1 << (index + MAX_TESTS)),
    }
}
