//! The strategies of liars in a launch.

/// The work that a liar claims without having done it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// All steps are invented, which takes no hardware.
    Invent,
    /// The same, and auditors get nothing to replay.
    Hide,
    /// Only the last step is false, so that every replay runs to its end.
    LastStep,
}

/// The hardware of liars, and what they do with it. They put all of it into each test, and take new keys for what their old ones
/// do not need.
#[derive(Clone, Copy, Debug)]
pub struct Attack {
    pub cards: usize,
    /// How many times its training speed a card shows in a test.
    pub overstatement: f64,
    /// The share of a card's speed that each key shows.
    pub key_size: f64,
    /// The work of the keys that the cards do not train for; `None` if these deliver nothing.
    pub lie: Option<Lie>,
    /// Whether the cards train for the keys that no audit has confirmed yet. Otherwise they train for the oldest voters.
    pub feeds_new_keys: bool,
    /// Whether lying auditors accuse honest members.
    pub accuses: bool,
    /// Whether lying auditors report that honest members have not opened their accumulators.
    pub nags: bool,
    /// Whether liars open their true work only to juries, so that honest auditors accuse them in vain.
    pub stonewalls: bool,
    /// Whether confirmed keys skip the tests, and do one true batch in each round instead of lying.
    pub parks: bool,
    /// The liars work honestly, with one key for each card, until this round. Then their cards train for new keys.
    pub sleeps_until: u64,
    /// Whether each key signs off after its first match until then, so that all can return at once for their waivers.
    pub hoards: bool,
}

impl Attack {
    pub const NONE: Self = Self {
        cards: 0,
        overstatement: 1.0,
        key_size: 1.0,
        lie: None,
        feeds_new_keys: false,
        accuses: false,
        nags: false,
        stonewalls: false,
        parks: false,
        sleeps_until: 0,
        hoards: false,
    };

    /// Returns the strategies against which the rules are measured, for so many cards. They assume that a card shows four
    /// times its training speed: matrix products alone run nearer to its peak, and liars can compute until the round's last second.
    pub fn strategies(cards: usize) -> Vec<(&'static str, Self)> {
        let flood = Self {
            cards,
            overstatement: 4.0,
            lie: Some(Lie::Invent),
            ..Self::NONE
        };
        let with = |change: fn(&mut Self)| {
            let mut attack = flood;
            change(&mut attack);
            attack
        };
        vec![
            ("work, and flood with invented work", flood),
            ("work only until confirmed", with(|one| one.feeds_new_keys = true)),
            ("hide from auditors", with(|one| one.lie = Some(Lie::Hide))),
            ("accuse the honest", with(|one| one.accuses = true)),
            ("use many small keys", with(|one| one.key_size = 0.25)),
            ("work for 70 rounds, then strike", with(|one| one.sleeps_until = 70)),
            (
                "park confirmed keys",
                with(|one| (one.parks, one.feeds_new_keys) = (true, true)),
            ),
            ("claim that nothing was opened", with(|one| one.nags = true)),
            (
                "strike late, behind small decoys",
                with(|one| (one.lie, one.key_size, one.sleeps_until) = (Some(Lie::Hide), 0.25, 70)),
            ),
            ("open true work only to juries", with(|one| one.stonewalls = true)),
            (
                "hoard matches, then return at once",
                with(|one| (one.hoards, one.sleeps_until) = (true, 100)),
            ),
            (
                "work on one fast machine under many keys",
                with(|one| (one.lie, one.key_size) = (None, 0.5)),
            ),
        ]
    }
}
