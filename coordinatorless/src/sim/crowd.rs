//! Simulates the launch of an open run record by record: a founder, a crowd of honest strangers, and liars with hardware and any
//! number of keys.
//!
//! [`measure`](super::measure) needs minutes for one seed of so many peers. This simulator has no messages, so it needs seconds.
//! The chain's own code assigns the batches, draws auditors and juries, weighs the votes, and keeps the ledger. Everything else is a model:
//!
//! - A card trains [`CARD`] batches in a round, and a replay takes as long as training. Disputes come first, then audits, then training.
//! - An audit begins right after its record. A jury finds invented work at its first step.
//! - Honest cards show their speed in a test, with the lottery's error. Those of liars show more ([`Attack::overstatement`]).
//! - Lying voters vouch for each other without a replay, and do no other audit. Their proposals leave out the honest
//!   applications and verdicts.
//! - A test is called as soon as a key asks, and liars ask all the time.
//! - No message is lost, and nobody signs anything. Only [helpers](Crowd::helpers) are ever away, and then answer no auditor.

mod attack;
mod evenings;
mod launch;

pub use attack::{Attack, Lie};

/// The batches that a card trains in a round.
const CARD: u64 = 60;

/// A launch. All honest peers have one card each.
#[derive(Clone, Copy, Debug)]
pub struct Crowd {
    /// Whether the run is open. Otherwise it has the rules of a run among friends.
    pub is_open: bool,
    /// Honest peers with a pass, besides the founder.
    pub guests: usize,
    /// Honest peers without one.
    pub strangers: usize,
    /// So many of these help only for two hours each evening, with rounds of ten minutes and one power cut a week.
    pub helpers: usize,
    /// Keys without hardware that ask to join.
    pub idle_keys: usize,
    pub attack: Attack,
    pub rounds: u64,
}

/// The result of a launch. A round is `None` if its event never happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    /// The liars' largest share of the votes. The launch ends when that is a third.
    pub liars_votes: f64,
    /// The first round by which the work of every honest stranger has counted.
    pub all_count: Option<u64>,
    /// The first round after which the founder has less than a third of the votes.
    pub founder_is_light: Option<u64>,
    /// The first round after which nine tenths of the honest strangers have three matches.
    pub most_are_proven: Option<u64>,
    /// The tokens of honest peers, and those that liars have claimed with and without the work.
    pub honest_tokens: u64,
    pub liars_tokens: u64,
    pub false_tokens: u64,
    /// The batches that the liars' keys were assigned in the round after the first test.
    pub liars_batches: u64,
    /// The most batches that waivers have given the liars in one round.
    pub liars_waived_batches: u64,
    /// The batches that the helpers' cards could have trained while they were on, and those that they were given.
    pub helpers_online: u64,
    pub helpers_trained: u64,
    /// The number of entry tests.
    pub tests: u64,
    /// The number of idle keys that became members.
    pub idle_members: usize,
    /// The number of honest peers that were banned.
    pub honest_banned: usize,
}

impl Crowd {
    /// A founder and so many honest strangers in an open run of 100 rounds.
    pub fn of(strangers: usize) -> Self {
        Self {
            is_open: true,
            guests: 0,
            strangers,
            helpers: 0,
            idle_keys: 0,
            attack: Attack::NONE,
            rounds: 100,
        }
    }

    /// The liars' share of all cards.
    pub fn liars_hardware(&self) -> f64 {
        self.attack.cards as f64 / (self.attack.cards + 1 + self.guests + self.strangers) as f64
    }

    pub fn launch(&self, seed: u64) -> Outcome {
        launch::Launch::new(*self, seed).run()
    }
}

impl Outcome {
    pub fn is_takeover(&self) -> bool {
        3.0 * self.liars_votes >= 1.0
    }
}
