//! Speed tests: a member shows its minimum speed by a timed computation, and records agree on the result. It sets
//! a first quota (R7), and the multiplier of points (R29).
//!
//! `gradient_verify` defines the computation and why it cannot be faked: chains of matrix products that follow from the
//! member's id and a seed (random bytes), a Merkle root over the results, and openings. An opening shows some of the
//! results, which a later seed selects, with a proof that they are under the root. This module defines when members are
//! tested, and what follows. With `verification.speed_test_secs = W` above zero:
//!
//! ```text
//! record r       requested   Its seed selects members: new ones always, sometimes all. Seed and record determine the
//!                            computation. Within W after it saw record r, the member sends its claim: what it
//!                            computed, and the root.
//! record r+1..   claimed     Contains claims that more than 2/3 of the weight received in time. Each voter measures
//!                            W from the moment at which it saw record r itself.
//! the next one   opening     Its seed selects the parts to open. Every voter fetches and checks the opening.
//! ...            proven      Names openings that more than 2/3 of the weight found valid.
//! ```
//! The agreed speed is the claimed work divided by `W`. The member may have had a little more time: messages take time,
//! and it may have learned the task earlier. The computation depends on the seed and on record `r` itself. The record's
//! proposer knows the seed one round before, but not the record, which depends on the contributions of others; and
//! record `r` does not request a test of its own proposer. All others learn the computation with the proposal. The
//! selection of openings depends on a seed alone. Otherwise a proposer could try several records until one selects
//! parts that its accomplice can show.
//!
//! **Each voter judges whether a claim came in time,** and reports it in its heartbeats, one bit for each claim (R9).
//! In the first two views (attempts to agree on a record), a voter rejects a record in two cases: the record contains
//! another claim than the one that the voter received; or neither this voter nor, by their heartbeats, voters with more
//! than 2/3 of the weight received the claim in time. Later heartbeats may end the second case, and prevotes of more
//! than 2/3 of the weight for the record (a polka) overrule the voter in both cases. If a member signs two different
//! claims, peers pass both on and neither counts. In later views, nobody rejects a record for its results: a restarted
//! peer does not know which claims came in time, and could never agree with voters that are locked on such a record
//! (may vote for no other). So a record that is first proposed in a later view may contain no results. This leaves a
//! gap: a liar that proposes after two failed views may pretend that its record was first proposed in view 0, by
//! reusing the proposer's beacon (VRF output) of that view, and include a late claim. The member with this claim had
//! more time.
//!
//! **Openings** are served by every peer that has checked them. At first only a few voters ask the tested member
//! itself, and each second more do. A wrong opening, even from the member, does not prove that there is no right one.
//!
//! **Results.** A new member's first quota follows from its measured speed. A member fails the test if it proves
//! nothing within [`CLAIM_ROUNDS`] and [`OPEN_ROUNDS`], or leaves meanwhile. Until it passes another test, its liveness
//! multiplier (R29) does not grow. There is no other penalty: a restart at the wrong moment is no offence, and neither
//! is a wrong claim. All members are tested in the same round (or [`MAX_TESTS`] of them in a large run), so a machine
//! with two ids shows half of its speed for each.
//!
//! **Limit.** A proposer may tell an accomplice its record in advance. The accomplice then has a few seconds more than
//! `W`.
//!
//! Above 16 members, tests fall into different rounds, so several ids of one machine can each show all of its speed.
//! But from its second round on, a member's quota follows what it delivers. A test uses only the first device of a
//! peer, and a busy machine shows less than it has.

use rkyv::{Archive, Deserialize, Serialize};

pub use super::open_tests::*;
use crate::chain::membership::members::Member;
use crate::chain::outcome::Outcome;
use crate::chain::position::Position;
use crate::chain::view::RunView;
use crate::chain::violation::RuleViolation;
use crate::types::*;
use crate::wire::{Body, Scheme};

/// Maximum number of speed tests that are open at a time. A heartbeat has two bits for each: one for the claim, one for
/// the opening.
pub const MAX_TESTS: usize = 16;
/// After a test was requested, this many records may contain the member's claim. There are several, because a dishonest
/// proposer may omit the claim.
pub const CLAIM_ROUNDS: u64 = 3;
/// After a seed has selected the parts that a member must open, this many records may confirm that the member opened
/// them.
pub const OPEN_ROUNDS: u64 = 8;
/// Maximum number of chains of matrix products in a claim.
const MAX_CHAINS: usize = 4;
/// Allowed sides of the square matrices, in rows. Each side must be a multiple of [`ROWS`].
pub const SIDES: std::ops::RangeInclusive<u32> = 64..=4096;
/// The number of matrix rows that share a leaf of the Merkle tree over the results.
pub const ROWS: u32 = 4;
/// Maximum number of matrix products in a chain.
pub const MAX_PRODUCTS: u32 = 1 << 20;
/// The largest `depth` of a chain: the Merkle root covers the result after every `depth` matrix products.
pub const MAX_DEPTH: u32 = 64;
/// The most multiplications that checking one opened row may take: `depth * side^2`.
pub const MAX_ROW: u64 = 1 << 24;

/// Identifies a test on any branch (a separate continuation of the run after a split): the tested member, and the seed
/// of its computation.
pub type Key = (PeerId, [u8; 32]);

impl SpeedTest {
    pub fn key(&self) -> Key {
        (self.member, self.seed)
    }

    fn is_over(&self, now: Round) -> bool {
        let past = |since: Round, rounds: u64| since.0.saturating_add(rounds) <= now.0;
        match (&self.claim, &self.opening) {
            (_, Some(opening)) => past(opening.since, OPEN_ROUNDS),
            (Some(_), None) => false,
            (None, None) => past(self.requested_in, CLAIM_ROUNDS),
        }
    }
}

/// The number of operations in these chains. Each matrix product has `side^3` terms, and each term takes a
/// multiplication and an addition.
#[must_use]
pub fn operations(chains: &[SpeedChain]) -> u128 {
    let of = |chain: &SpeedChain| 2 * u128::from(chain.products) * u128::from(chain.side).pow(3);
    chains.iter().map(of).sum()
}

/// Whether these chains can be checked at bounded cost.
fn are_plausible(chains: &[SpeedChain]) -> bool {
    // The ranges are checked first. Within them, the multiplication in the last line cannot overflow.
    let one = |chain: &SpeedChain| {
        SIDES.contains(&chain.side)
            && chain.side.is_multiple_of(ROWS)
            && (1..=MAX_DEPTH).contains(&chain.depth)
            && (1..=MAX_PRODUCTS).contains(&chain.products)
            && chain.products.is_multiple_of(chain.depth)
            && u64::from(chain.depth) * u64::from(chain.side).pow(2) <= MAX_ROW
    };
    (1..=MAX_CHAINS).contains(&chains.len()) && chains.iter().all(one)
}

/// The owner of the open speed tests, which are sorted by member.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct SpeedTests(Vec<SpeedTest>);

impl SpeedTests {
    pub fn all(&self) -> &[SpeedTest] {
        &self.0
    }

    /// The open test of this member.
    pub fn of(&self, member: &PeerId) -> Option<&SpeedTest> {
        let at = self.0.binary_search_by_key(member, |test| test.member);
        at.ok().map(|at| &self.0[at])
    }

    /// Checks whether the next record may contain this step of a speed test. Does not check whether a claim came in
    /// time: each voter judges that itself.
    pub fn check(&self, agreed: &Position, step: &SpeedStep, scheme: Scheme) -> Result<(), RuleViolation> {
        let refuse = |why| {
            Err(RuleViolation::Refused {
                what: "speed test",
                member: step.member(),
                why,
            })
        };
        let Some(test) = self.of(&step.member()) else {
            return refuse("no speed test is open for this member");
        };
        match step {
            SpeedStep::Proven(_) if test.opening.is_none() => refuse("no opening was requested yet"),
            SpeedStep::Proven(_) => Ok(()),
            SpeedStep::Claimed(..) if test.claim.is_some() => refuse("a record already has its claim"),
            SpeedStep::Claimed(member, claim, signature) => {
                let slot = Slot {
                    round: test.requested_in.next(),
                    ..agreed.next_slot()
                };
                if claim.slot != slot {
                    return refuse("a claim for another run, branch or round");
                }
                if !are_plausible(&claim.chains) {
                    return refuse("matrix sizes out of bounds");
                }
                if !Body::Speed(claim.clone()).is_signed_by(*member, *signature, scheme) {
                    return refuse("invalid signature");
                }
                Ok(())
            }
        }
    }

    /// Takes the steps that the last `record` contains, and closes the tests that are over.
    pub(in crate::chain) fn take_steps(&mut self, run: RunView<'_>, record: &Record) -> Vec<Outcome> {
        let (now, seed, mut ended) = (run.agreed.round, run.agreed.seed, Vec::new());
        let window = u128::from(micros(run.config.verification.speed_test_secs).max(1));
        for step in &record.speeds {
            let Ok(at) = self.0.binary_search_by_key(&step.member(), |test| test.member) else {
                continue;
            };
            match step {
                SpeedStep::Claimed(_, claim, _) => {
                    self.0[at].claim = Some(AcceptedClaim {
                        since: now,
                        chains: claim.chains.clone(),
                        root: claim.root,
                    });
                }
                SpeedStep::Proven(_) => {
                    let test = self.0.remove(at);
                    let speed = |claim: &AcceptedClaim| u64::try_from(operations(&claim.chains) / window);
                    let proven = test.claim.as_ref().map(|claim| speed(claim).unwrap_or(u64::MAX).max(1));
                    ended.push((test, proven));
                }
            }
        }
        // A member that leaves fails its test. When it is back, it is tested again.
        let away: Vec<SpeedTest> = self
            .0
            .extract_if(.., |test| !run.members.is_active(&test.member))
            .collect();
        for test in &mut self.0 {
            // An earlier record contains the claim, so nobody knew this seed when the claim was made.
            if test.claim.as_ref().is_some_and(|claim| claim.since < now) {
                test.opening.get_or_insert(OpeningChallenge { since: now, seed });
            }
        }
        let failed = self.0.extract_if(.., |test| test.is_over(now)).chain(away);
        ended.extend(failed.map(|test| (test, None)));
        ended.retain(|(test, _)| run.members.get(&test.member).is_some());
        let outcome = |(test, proven): (SpeedTest, _)| Outcome::SpeedTested {
            member: test.member,
            requested_in: test.requested_in,
            proven,
        };
        ended.into_iter().map(outcome).collect()
    }

    /// Begins speed tests. Always tests new members, and now and then, as the state's seed decides, all others. Never tests
    /// the proposer, which knew the seed early.
    pub(in crate::chain) fn start(&mut self, run: RunView<'_>, proposer: &PeerId) {
        let (now, seed) = (run.agreed.round, run.agreed.seed);
        let challenge = run.agreed.challenge();
        let lot = |id: &[u8]| {
            let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/speed");
            hasher.update(&seed).update(id);
            let [a, b, c, d, e, f, g, h, ..] = *hasher.finalize().as_bytes();
            u64::from_le_bytes([a, b, c, d, e, f, g, h])
        };
        // All members are tested after round 1, because its seed is the first that nobody knew when the run was created.
        let all = now == Round(1) || lot(&[]).is_multiple_of(run.config.verification.speed_every.max(1));
        let is_new = |member: &Member| member.joined == now.next();
        let mut selected: Vec<(bool, u64, PeerId)> = run
            .members
            .iter()
            .filter(|one| one.is_active() && one.id != *proposer && (all || is_new(one)))
            .filter(|one| self.of(&one.id).is_none())
            .map(|one| (!is_new(one), lot(&one.id.0), one.id))
            .collect();
        selected.sort_unstable();
        selected.truncate(MAX_TESTS.saturating_sub(self.0.len()));
        let tests = selected.into_iter().map(|(_, _, member)| SpeedTest {
            member,
            requested_in: now,
            seed: challenge,
            claim: None,
            opening: None,
        });
        self.0.extend(tests);
        self.0.sort_unstable_by_key(|test| test.member);
    }

    /// Ends all tests without a result.
    pub(in crate::chain) fn cancel(&mut self) {
        self.0.clear();
    }
}
