//! Tells users whether their run's ticket may be posted, when its founder may leave, and what their peer's [`Place`] is.

use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::output::count;
use crate::place::Place;
use crate::seats::Seats;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standing {
    /// Whether strangers join by the entry test.
    pub is_open: bool,
    /// Says who may get the ticket.
    pub ticket: String,
    /// Says whether the run needs its founders. Absent once they have left.
    pub founder: Option<String>,
    /// The round of the entry test that this peer waits for, or takes.
    pub entry_test: Option<u64>,
    /// The size of an open run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seats: Option<Seats>,
    /// This peer's place in the queue of a full run, from 1 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_place: Option<usize>,
    /// Says what this peer loses in a full run if it stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost_of_a_break: Option<String>,
    /// Says when this peer's work counts and votes. Absent unless it is a newcomer in an open run.
    pub place: Option<String>,
    /// Names the validators, and says what the run survives. Absent in a run without any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub validators: Option<String>,
}

impl Standing {
    pub fn of(chain: &ChainState, config: &RunConfig, me: &PeerId, place: Place) -> Self {
        Self {
            is_open: chain.view(config).is_open(),
            ticket: ticket(chain, config).to_owned(),
            founder: founder(chain, config).filter(|_| !chain.has_validators()),
            validators: crate::validators::in_words(chain),
            entry_test: place.entry_test(),
            seats: Seats::of(chain, config),
            queue_place: place.in_queue(),
            cost_of_a_break: cost_of_a_break(chain, config, me, place),
            place: place.in_words(),
        }
    }
}

fn cost_of_a_break(chain: &ChainState, config: &RunConfig, me: &PeerId, place: Place) -> Option<String> {
    if place.in_queue().is_some() {
        return Some("This peer loses its place in the queue if it misses an entry test.".to_owned());
    }
    let rounds = count(config.membership.evict_after_rounds, "round");
    let is_at_risk = chain.strangers.holds_scarce_place(chain.view(config), me);
    is_at_risk.then(|| format!("The run is full, so this peer must wait for a new seat after a break of {rounds}."))
}

fn ticket(chain: &ChainState, config: &RunConfig) -> &'static str {
    if chain.view(config).is_open() && chain.validators().is_some_and(|all| all.count() == 1) {
        "Do not post the ticket until the run has named further validators, because strangers would have to trust the only one entirely."
    } else if chain.view(config).is_open() {
        "The ticket may be posted in public: strangers take a test of their hardware, and get no vote."
    } else if chain.guest_list(config).is_some() {
        "The ticket admits nobody new, because the run is private. Guests need one from `murmur invite`."
    } else if chain.has_validators() {
        "The ticket admits nobody new, because the run has closed. An amendment can open it again, or name inviters."
    } else if chain.members.has_probation() {
        "Do not post the ticket, because the run is not open. New members get a tenth of the votes and their pay without an audit."
    } else {
        "Give the ticket only to people that you trust, because the run is not open."
    }
}

fn founder(chain: &ChainState, config: &RunConfig) -> Option<String> {
    let voters = chain.voters();
    let founders = config.genesis.iter().filter(|founder| chain.is_active(&founder.id));
    let (heaviest, total) = (
        founders.map(|one| voters.weight_of(&one.id)).max()?,
        voters.total().max(1),
    );
    // A hand-over needs heirs with more than a fifth of the votes.
    let advice = if 5 * heaviest >= 4 * total {
        "It should stay until the others have more than a fifth"
    } else if 3 * heaviest >= total && chain.is_paused() {
        "It should stay until the pause ends, because that needs its votes"
    } else if 3 * heaviest >= total {
        "It may leave with Ctrl-C. Until it has less than a third, a crash of it interrupts the run"
    } else {
        "The run goes on if it leaves or crashes"
    };
    let who = if config.genesis.len() == 1 {
        "The founder"
    } else {
        "The largest founder"
    };
    Some(format!("{who} has {}% of the votes. {advice}.", 100 * heaviest / total))
}
