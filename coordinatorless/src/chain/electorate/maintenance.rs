//! Maintenance: the two amendments that the voters pass without the electorate, because training would otherwise stop for the night.
//!
//! - **The next portion** of a streamed text can pass once the last one is in use. It appends to its set. In a run that has made
//!   its portions sets of their own under protocol 18, it takes the place of the last one, once that is used up.
//! - **A repair** discards only rounds that the electorate has not attended, and lowers the learning rates.

use crate::chain::state::ChainState;
use crate::chain::steering::amendments::Amendment;
use crate::chain::steering::charter::Passed;
use crate::chain::steering::sets::{PORTION, SET, STAGE, next_portion};
use crate::config::RunConfig;
use crate::config::mix::{DataSet, MAIN, Weights, batch_of};
use crate::types::Round;

/// The settings that a repair may lower.
const RATES: [&str; 2] = ["training.optimizer.lr", "training.outer_lr"];
/// A repair divides a rate by at most this number.
const MAX_DIVISOR: f64 = 4.0;
/// The most repairs during one absence of the electorate.
const MAX_REPAIRS: usize = 2;
/// The most portions of a set in that time. Each usually doubles the text.
const MAX_PORTIONS: usize = 3;
/// An appended portion has at most so many times the sequences of its set.
const MAX_GROWTH: u64 = 4;

/// Returns the name of the set that holds a streamed text's portion under protocol 18. The first one has the number 1.
pub fn portion_name(number: usize) -> String {
    match number {
        1 => MAIN.to_owned(),
        _ => format!("{MAIN}-{number}"),
    }
}

fn parse<T: serde::de::DeserializeOwned>(value: &str) -> Option<T> {
    value.parse::<toml::Value>().ok()?.try_into().ok()
}

impl ChainState {
    pub(crate) fn is_maintenance(&self, first: &RunConfig, amendment: &Amendment) -> bool {
        self.is_next_portion(first, amendment) || self.is_next_set(first, amendment) || self.is_repair(first, amendment)
    }

    /// Counts the amendments of some kind that have passed since the electorate last attended.
    fn count_unattended(&self, is_of_kind: impl Fn(&Passed) -> bool) -> usize {
        let attended = self.attended_round();
        let charter = self.charter();
        charter
            .passed()
            .iter()
            .filter(|one| one.round > attended && is_of_kind(one))
            .count()
    }

    fn is_next_portion(&self, first: &RunConfig, amendment: &Amendment) -> bool {
        let settings = self.typed_settings(first);
        let mix = &settings.mix;
        let Some((name, added)) = next_portion(mix, &amendment.set) else {
            return false;
        };
        let Some(portions) = mix.portions(name) else {
            return false;
        };
        let is_streamed = mix.is_streamed(name) || (name == MAIN && settings.steering.streams_text);
        let own_keys = format!("{PORTION}{name}.");
        let is_own = |passed: &Passed| passed.set.iter().any(|(key, _)| key.starts_with(&own_keys));
        (is_streamed || portions.all().len() > 1)
            && !portions.has_had(added)
            && added.sequences <= portions.sequences().saturating_mul(MAX_GROWTH)
            && self.count_unattended(is_own) < MAX_PORTIONS
            && portions.last().start <= mix.given_by(name, self.agreed.next_batch)
    }

    fn is_next_set(&self, first: &RunConfig, amendment: &Amendment) -> bool {
        let settings = self.typed_settings(first);
        let mix = &settings.mix;
        let ([(set, added), (stage, weights)], None) = (&amendment.set[..], amendment.restore) else {
            return false;
        };
        let portions = Vec::from_iter((1..).map_while(|number| mix.set(&portion_name(number))));
        let (Some(last), Some((last_start, last_weights))) = (portions.last(), mix.stages().last()) else {
            return false;
        };
        let old = portion_name(portions.len());
        let new = portion_name(portions.len() + 1);
        let mut expected = last_weights.clone();
        let (Some(weight), Some(start)) = (expected.remove(&old), stage.strip_prefix(STAGE)) else {
            return false;
        };
        expected.insert(new.clone(), weight);
        let start = batch_of(start).unwrap_or(self.agreed.next_batch);
        let is_used_up = |batch| mix.given(batch).get(&old).is_some_and(|given| *given > last.sequences);
        !self.charter().rules(first, Round(1)).appends_portions()
            && portions.len() > 1
            && set.strip_prefix(SET) == Some(&new)
            && parse::<Weights>(weights) == Some(expected)
            && parse::<DataSet>(added).is_some_and(|added| added.sequences >= last.sequences / 2)
            && self.count_unattended(|passed| passed.restore.is_none()) < MAX_PORTIONS
            && last_start <= self.agreed.next_batch
            && start > last_start
            && (start <= self.agreed.next_batch || !is_used_up(start))
            && is_used_up(start.saturating_add(1))
    }

    fn is_repair(&self, first: &RunConfig, amendment: &Amendment) -> bool {
        let electorate = self.ledger.shared_electorate();
        let Some((restore, quorum)) = amendment.restore.zip(electorate.last_of_quorum()) else {
            return false;
        };
        let settings = self.settings(first);
        let lowers_rate = |(key, value): &(String, String)| {
            let present = settings.value(key).and_then(|rate| rate.try_into::<f64>().ok());
            let rates = present.zip(parse::<f64>(value));
            RATES.contains(&key.as_str()) && rates.is_some_and(|(old, new)| (old / MAX_DIVISOR..old).contains(&new))
        };
        self.typed_settings(first).steering.self_repair
            && restore.round.0.is_multiple_of(first.storage.snapshot_rounds)
            && restore.round >= quorum.attended
            && restore.tokens >= quorum.attended_tokens
            && self.count_unattended(|passed| passed.restore.is_some()) < MAX_REPAIRS
            && amendment.set.iter().all(lowers_rate)
    }
}
