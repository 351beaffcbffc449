//! Writes and checks the [`Roster`] of a gathered start (R40).

use super::apply::Transition;
use super::membership::roster::{MAX_GATHERED, Roster};
use super::rules::Rules;
use super::state::ChainState;
use super::view::RunView;
use super::violation::{RuleViolation, require};
use crate::config::RunConfig;
use crate::types::*;
use crate::wire::{Keys, Scheme};

impl Roster {
    /// Writes the founder's roster with the first valid `requests` that have room and seats.
    pub fn new(chain: &ChainState, config: &RunConfig, founder: &Keys, mut requests: Vec<Change>) -> Self {
        let (run, rules) = (chain.view(config), chain.rules(config, founder.scheme()));
        requests.retain(|one| check_request(rules, run, one).is_ok());
        chain.guests.keep_seated(run, &mut requests);
        requests.truncate(most_gathered(run));
        requests.sort_by_key(Change::subject);
        let joins = requests.into_iter().filter_map(|request| match request {
            Change::Join(join, id, signature) => Some((*join, id, signature)),
            _ => None,
        });
        Self {
            salt: Hash::derive(
                "murmur/v1/roster-salt",
                &[founder.secret(), chain.agreed.run.0].concat(),
            ),
            joins: joins.collect(),
        }
    }

    /// Checks this roster, and returns the state from which round 1 is assigned under it.
    pub fn start(&self, run: RunId, config: &RunConfig, scheme: Scheme) -> Result<ChainState, RuleViolation> {
        let (genesis, changes) = (ChainState::genesis_of(run, config), self.changes());
        let (run, joins) = (genesis.view(config), Vec::from_iter(&changes));
        let is_sorted = joins.windows(2).all(|pair| pair[0].subject() < pair[1].subject());
        require(
            run.gatherer().is_some() && is_sorted && joins.len() <= most_gathered(run),
            "has a roster in a run that cannot gather, or a long or unsorted one",
        )?;
        for join in &joins {
            check_request(genesis.rules(config, scheme), run, join)?;
        }
        genesis.guests.check_seats(run, &joins)?;

        let mut transition = Transition::new(&genesis, config, Round(0));
        transition.change_members(&joins, None);
        let (mut state, _) = transition.finish();
        state.members.share_founding_votes();
        state.agreed.record = self.hash();
        Ok(state)
    }
}

fn most_gathered(run: RunView<'_>) -> usize {
    MAX_GATHERED.min(run.max_members() - 1)
}

fn check_request(rules: Rules<'_>, run: RunView<'_>, request: &Change) -> Result<(), RuleViolation> {
    match request {
        Change::Join(_, id, _) if run.members.get(id).is_none() => rules.check_change(request),
        _ => Err(RuleViolation::Shape("its roster has more than requests of new members")),
    }
}
