//! Tells users whether their run's ticket may be posted, when its founder may leave, and what their peer's [`Place`] is.

use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use serde::{Deserialize, Serialize};

use crate::place::Place;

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
    /// Says when this peer's work counts and votes. Absent unless it is a newcomer in an open run.
    pub place: Option<String>,
    /// Names the validators, and says what the run survives. Absent in a run without any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub validators: Option<String>,
}

impl Standing {
    pub fn of(chain: &ChainState, config: &RunConfig, place: Place) -> Self {
        Self {
            is_open: chain.view(config).is_open(),
            ticket: ticket(chain, config).to_owned(),
            founder: founder(chain, config).filter(|_| !chain.has_validators()),
            validators: crate::validators::in_words(chain),
            entry_test: place.entry_test(),
            place: place.in_words(),
        }
    }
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
