//! A model of the regroup rules (by which members continue without a quorum, R20), explored at random. It calls the
//! functions of the protocol itself ([`highest_attempt`], [`surviving`], [`replaces`], [`complete`], [`branch_number`])
//! under every kind of event.
//!
//! There are three honest peers and a liar of equal voting weight. The links between the honest peers are whole, split
//! them in two groups, or are all cut. Statements arrive in any order or never. A peer may crash at any time and come
//! back with its log: its own statements and the attempt with which it began its branch, but nothing that it received.
//! The liar may tell each peer something else.
//!
//! The test makes 800 random walks of 60 steps each, with up to three attempts. Peers may wrongly take each other for
//! dead, and the links change. ([`exhaustive`] visits every state within bounds instead.) The test checks every state:
//! an honest peer has one statement for each attempt; no peer begins a branch with an attempt below that of an earlier
//! branch; peers on one branch agree on its survivors, and peers that do not agree are on different branches; no branch
//! can decide two records, even if the liar votes for both. At the end of each walk, the honest peers hear each other
//! again and the liar is silent. Then a bounded number of rounds must lead to a branch that can decide. The other peers
//! then change to that branch (R21).
#![allow(clippy::unwrap_used)]

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::*;
use crate::chain::branches::branch_number;
use crate::wire::{Keys, Scheme};

mod exhaustive;
mod fair;
mod oracle;
mod search;

const HONEST: usize = 3;
const LIAR: usize = 3;
/// The arrays have room for this many attempts: those of the random walk, and those that follow until a branch can
/// decide.
const ATTEMPTS: usize = 12;
/// After a random walk, the links between honest peers stay whole. Then a branch must be able to decide
/// within this many rounds.
const FAIR: usize = 5;

/// A set of peers as a bit mask. An empty set stands for a missing statement.
type Set = u8;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct World {
    /// For each peer and attempt, the survivors (members that would continue together) that the peer's own statement
    /// names. They are in its log, so a crash does not lose them.
    mine: [[Set; ATTEMPTS]; HONEST],
    /// The attempt with which each peer began its branch, or 0. The peer's log contains this number, too.
    acted: [usize; HONEST],
    /// Received statements by receiver, attempt and signer. A crash loses them.
    heard: [[[Set; 4]; ATTEMPTS]; HONEST],
}

struct Model {
    ids: Vec<PeerId>,
    keys: Vec<Keys>,
}

impl Model {
    fn new() -> Self {
        let mut keys: Vec<Keys> = (1..=4).map(|n| Keys::new([n; 32], Scheme::KeyedHash)).collect();
        keys.sort_by_key(Keys::id);
        let ids = keys.iter().map(Keys::id).collect();
        Self { ids, keys }
    }

    fn peers(&self, set: Set) -> Vec<PeerId> {
        (0..4)
            .filter(|at| set & (1 << at) != 0)
            .map(|at| self.ids[at])
            .collect()
    }

    fn set(&self, peers: &[PeerId]) -> Set {
        (0..4)
            .filter(|at| peers.contains(&self.ids[*at]))
            .map(|at| 1 << at)
            .sum()
    }

    fn statement(&self, attempt: usize, survivors: Set) -> Regroup {
        let slot = Slot {
            run: RunId([0; 32]),
            branch: 0,
            round: Round(1),
            view: 0,
        };
        Regroup {
            slot,
            attempt: attempt as u32,
            tip: Hash::of(b"fork"),
            polka: None,
            survivors: self.peers(survivors),
        }
    }

    fn statements(&self, world: &World, peer: usize) -> Statements {
        let mut statements = Statements::new();
        for (attempt, heard) in world.heard[peer].iter().enumerate() {
            for (signer, set) in heard.iter().enumerate().filter(|(_, set)| **set != 0) {
                let statement = (self.statement(attempt, *set), Signature([0; 64]));
                statements.insert((attempt as u32, self.ids[signer]), statement);
            }
        }
        statements
    }

    /// Returns attempt and survivors of the next statement that a peer signs if it hears the peers in `alive`.
    fn signs(&self, world: &World, peer: usize, alive: Set) -> (usize, Set) {
        let (statements, alive) = (self.statements(world, peer), self.peers(alive));
        let highest = highest_attempt(world.acted[peer] as u32, &alive, &statements) as usize;
        let last = (1..ATTEMPTS).rev().find(|attempt| world.mine[peer][*attempt] != 0);
        let attempt = next_attempt(last.map(|last| last as u32), highest as u32) as usize;
        let before = last.map(|last| self.statement(last, world.mine[peer][last]));
        let going_on = surviving(&self.ids[peer], attempt as u32, &alive, before.as_ref(), &statements);
        (attempt, self.set(&going_on))
    }

    /// Delivers a statement to a peer: `signer` names the survivors `said`. Returns whether the peer stores it.
    fn hear(&self, world: &mut World, peer: usize, attempt: usize, signer: usize, said: Set) -> bool {
        let statement = |set: Set| (set != 0).then(|| (self.statement(attempt, set), Signature([0; 64])));
        let mine = statement(world.mine[peer][attempt]).map(|(mine, _)| self.keys[peer].sign(&Body::Regroup(mine)));
        let known = statement(world.heard[peer][attempt][signer]);
        let fresh = statement(said).is_some_and(|(new, _)| replaces(mine.as_ref(), known.as_ref(), &new));
        if fresh {
            world.heard[peer][attempt][signer] = said;
        }
        fresh
    }

    /// Lets a peer start a branch, if its statements allow that.
    fn act(&self, world: &mut World, peer: usize) {
        let mine: BTreeMap<u32, Signed> = (1..ATTEMPTS)
            .filter(|attempt| world.mine[peer][*attempt] != 0)
            .map(|attempt| {
                let body = Body::Regroup(self.statement(attempt, world.mine[peer][attempt]));
                (attempt as u32, self.keys[peer].sign(&body))
            })
            .collect();
        let acted = world.acted[peer] as u32;
        if let Some(proof) = complete(&self.ids[peer], acted, &mine, &self.statements(world, peer)) {
            let attempt = proof[0].1.attempt;
            assert!(attempt > acted, "acted on a lower attempt");
            world.acted[peer] = attempt as usize;
        }
    }

    /// Returns all possible next states. Each honest peer hears the liar and its own group in `groups`. It may wrongly
    /// take one of the `suspected` peers for dead.
    fn next(&self, world: &World, groups: &[Set], suspected: &[usize], attempts: usize) -> Vec<World> {
        let mut next = Vec::new();
        for peer in 0..HONEST {
            let group = groups.iter().find(|group| **group & (1 << peer) != 0).unwrap() | 1 << LIAR;
            // The peer signs a statement. It hears all of its group, or all but one that it wrongly suspects.
            let without = |other: &usize| group & !(1 << other) | 1 << peer;
            let mut alive: Vec<Set> = suspected.iter().map(without).collect();
            alive.push(group);
            alive.sort_unstable();
            alive.dedup();
            for alive in alive {
                let (attempt, survivors) = self.signs(world, peer, alive);
                if attempt <= attempts {
                    let mut after = world.clone();
                    after.mine[peer][attempt] = survivors;
                    self.act(&mut after, peer);
                    next.push(after);
                }
            }
            // The peer receives a statement of an honest peer, or any statement that the liar could make.
            for attempt in 1..=attempts {
                for other in (0..HONEST).filter(|other| *other != peer && group & (1 << other) != 0) {
                    let mut after = world.clone();
                    if self.hear(&mut after, peer, attempt, other, world.mine[other][attempt]) {
                        self.act(&mut after, peer);
                        next.push(after);
                    }
                }
                for said in (0..16).filter(|set| set & (1 << peer) != 0 && set & (1 << LIAR) != 0) {
                    let mut after = world.clone();
                    if self.hear(&mut after, peer, attempt, LIAR, said) {
                        self.act(&mut after, peer);
                        next.push(after);
                    }
                }
            }
            // The peer crashes and comes back with its log.
            if world.heard[peer] != [[0; 4]; ATTEMPTS] {
                let mut after = world.clone();
                after.heard[peer] = [[0; 4]; ATTEMPTS];
                next.push(after);
            }
        }
        next
    }

    /// Checks the invariants of a state.
    fn check(&self, world: &World) {
        for peer in 0..HONEST {
            let branch = world.mine[peer][world.acted[peer]];
            assert!(
                world.acted[peer] == 0 || branch & (1 << peer) != 0,
                "on a branch without itself"
            );
            let (size, honest, liar) = (
                branch.count_ones(),
                (branch & 7).count_ones(),
                u32::from(branch >> LIAR & 1),
            );
            let quorum = size * 2 / 3 + 1;
            assert!((quorum - liar) * 2 > honest, "two records on one branch");
        }
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            let on = |peer: usize| (world.acted[peer], world.mine[peer][world.acted[peer]]);
            let number = |(attempt, set)| branch_number(&self.statement(attempt, set));
            assert_eq!(number(on(one)) == number(on(other)), on(one) == on(other));
        }
    }

    /// Whether the branch that this peer is on can decide without the liar.
    fn lives(&self, world: &World, peer: usize) -> bool {
        let (attempt, branch) = (world.acted[peer], world.mine[peer][world.acted[peer]]);
        let on = (0..HONEST).filter(|other| world.acted[*other] == attempt && world.mine[*other][attempt] == branch);
        let size = if attempt == 0 { 4 } else { branch.count_ones() };
        on.count() as u32 * 3 > size * 2
    }

    /// Returns the rounds until a branch can decide, if from here on honest peers hear each other, all statements
    /// arrive, and the liar is silent.
    fn fair_end(&self, mut world: World) -> Option<usize> {
        for round in 0..=FAIR {
            if (0..HONEST).any(|peer| self.lives(&world, peer)) {
                return Some(round);
            }
            for peer in 0..HONEST {
                let branch = world.mine[peer][world.acted[peer]];
                // Before a peer has begun a branch, it hears all three honest peers. On a branch, it hears the branch's
                // honest members. If they are too few to decide, it signs a statement.
                let alive = if world.acted[peer] == 0 { 7 } else { branch & 7 };
                let size = if world.acted[peer] == 0 { 4 } else { branch.count_ones() };
                if alive.count_ones() * 3 <= size * 2 {
                    let (attempt, survivors) = self.signs(&world, peer, alive);
                    world.mine[peer][attempt] = survivors;
                    self.act(&mut world, peer);
                }
            }
            for peer in 0..HONEST {
                for other in (0..HONEST).filter(|other| *other != peer) {
                    for attempt in 1..ATTEMPTS {
                        let said = world.mine[other][attempt];
                        self.hear(&mut world, peer, attempt, other, said);
                        // A peer that began a branch with the liar repeats the liar's statement from its log.
                        if world.acted[other] == attempt && said & (1 << LIAR) != 0 {
                            self.hear(&mut world, peer, attempt, LIAR, said);
                        }
                    }
                }
                self.act(&mut world, peer);
            }
        }
        None
    }
}

fn first() -> World {
    World {
        mine: [[0; ATTEMPTS]; HONEST],
        acted: [0; HONEST],
        heard: [[[0; 4]; ATTEMPTS]; HONEST],
    }
}

const SPLITS: [&[Set]; 3] = [&[0b111], &[0b011, 0b100], &[0b001, 0b010, 0b100]];
const STUCK: &str = "nobody can decide, however long the links hold";

#[test]
fn random_walks_over_three_attempts_keep_the_rules_and_lead_to_a_decision() {
    let (model, mut rng) = (Model::new(), ChaCha12Rng::seed_from_u64(1));
    let (mut steps, mut longest, mut branches) = (0, 0, 0);
    for walk in 0..800 {
        let mut world = first();
        for _ in 0..60 {
            // The groups change every 20 steps.
            let mut next = model.next(&world, SPLITS[(walk + steps / 20) % 3], &[0, 1, 2, LIAR], 3);
            if next.is_empty() {
                break;
            }
            world = next.swap_remove(rng.random_range(0..next.len()));
            model.check(&world);
            steps += 1;
        }
        branches += usize::from(world.acted != [0; HONEST]);
        longest = longest.max(
            model
                .fair_end(world.clone())
                .unwrap_or_else(|| panic!("{STUCK}: {world:?}")),
        );
    }
    println!("{steps} steps, {branches} walks onto a branch; a decision is at most {longest} fair rounds away");
    assert!(branches > 100);
}

#[test]
fn a_liar_that_tells_one_survivor_something_else_keeps_it_off_no_branch() {
    let (model, mut world) = (Model::new(), first());
    (0..HONEST).for_each(|peer| world.mine[peer][1] = 0b1111);
    // The liar tells peer 0 that it would go on without peer 1. It tells the others what they say themselves.
    assert!(model.hear(&mut world, 0, 1, LIAR, 0b1101));
    for peer in [1, 2] {
        for signer in (0..4).filter(|signer| *signer != peer) {
            model.hear(&mut world, peer, 1, signer, 0b1111);
        }
        model.act(&mut world, peer);
    }
    assert_eq!(world.acted, [0, 1, 1]);
    assert!(model.fair_end(world).is_some(), "{STUCK}");
}
