//! Tells users whom they trust in a run with validators, and how the validators are doing.

use coordinatorless::chain::{ChainState, Validators};
use coordinatorless::config::RunConfig;
use coordinatorless::types::{Duty, PeerId, Voting};
use serde::{Deserialize, Serialize};

use crate::output::count;
use crate::peer_dir::OwnSettings;

/// With fewer validators, the run survives no fault.
pub const FEWEST_SAFE: usize = 4;

/// The end of the evidence against a convicted validator, which is not banned.
pub const KEEPS_ITS_VOTE: &str = ". A validator keeps its vote until the others replace it";

/// The figures that warn before a run with validators stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Margins {
    /// The voting validators that this peer hears beyond a quorum. It is negative while the run waits for them.
    pub spare_validators: i64,
    /// The most overdue audits that one of these validators has.
    pub audit_backlog: u64,
    /// The rounds since the last statement was accepted, or since the run's start.
    pub statement_age_rounds: u64,
}

impl Margins {
    /// `duties` are the reports of the validators that this peer hears. Returns `None` in a run without validators.
    pub fn of(chain: &ChainState, duties: &[(PeerId, Duty)]) -> Option<Self> {
        let (quorum, agreed) = (chain.validators()?.quorum(), &chain.agreed);
        let voting = duties.iter().filter(|(_, duty)| duty.voting != Voting::Suspended);
        Some(Self {
            spare_validators: voting.count() as i64 - quorum as i64,
            audit_backlog: duties.iter().map(|(_, duty)| duty.backlog).max().unwrap_or(0).into(),
            statement_age_rounds: agreed.round.0.saturating_sub(chain.statements.accepted().0),
        })
    }

    pub fn in_words(&self) -> String {
        let spare = match u64::try_from(self.spare_validators) {
            Ok(spare) => format!("has {}", count(spare, "spare validator")),
            Err(_) => format!("lacks {}", count(self.spare_validators.unsigned_abs(), "validator")),
        };
        format!(
            "The run {spare}. The validators are {} behind, and have signed no statement for {}.",
            count(self.audit_backlog, "audit"),
            count(self.statement_age_rounds, "round")
        )
    }
}

/// Returns the steps that each validator replays in a round at most, under these settings.
pub fn audit_steps(config: &RunConfig) -> u64 {
    match config.to_typed().steering.audit_steps {
        0 => config.membership.max_quota.div_ceil(2),
        steps => steps,
    }
}

/// Says what a run with so many validators survives, as a clause.
pub fn tolerance(count: usize) -> String {
    match (count, count.saturating_sub(1) / 3) {
        (..=1, _) => "a sole validator must be trusted entirely, and the run waits while it is away".to_owned(),
        (_, 0) => format!(
            "all {count} validators must be trusted, and the run waits while any of them is away; four survive one fault"
        ),
        (_, faults) => format!("the run survives {faults} of its {count} validators that lie or are away"),
    }
}

/// Names the validators of a run that has some, and those that should be replaced.
pub fn in_words(chain: &ChainState) -> Option<String> {
    let all = chain.validators()?;
    let names =
        |is_meant: &dyn Fn(&PeerId) -> bool| Vec::from_iter(all.ids().filter(is_meant).map(|id| id.short())).join(", ");
    let mut text = format!(
        "Only validators vote ({}): {}.",
        names(&|_| true),
        tolerance(all.count())
    );
    if all.count() < FEWEST_SAFE {
        text += " The run should have four. Their owners join with the line from murmur new or murmur invite --owners N, and murmur seat names them.";
    }
    let discredited = names(&|id| Validators::is_discredited(&chain.ledger, id));
    Some(match discredited.is_empty() {
        true => text,
        false => format!(
            "{text} The others have found faults of {discredited}, but a validator keeps its vote until they replace it with murmur propose --set validators=ID,ID,ID,ID."
        ),
    })
}

/// Returns an option that would keep a validator from its duties.
pub fn unfit_option(local: &OwnSettings) -> Option<&'static str> {
    match local.is_server() {
        true => Some("--no-training"),
        false => local.wants_rests().then_some("--hours or --max-traffic"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_follow_the_number_of_validators() {
        for (count, survived) in [
            (1, "trusted entirely"),
            (3, "any of them"),
            (4, "survives 1 of its 4"),
            (6, "survives 1 of its 6"),
            (7, "survives 2 of its 7"),
        ] {
            assert!(tolerance(count).contains(survived), "{}", tolerance(count));
        }
    }
}
