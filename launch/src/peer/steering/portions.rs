//! The rules by which a streamed text grows. Every peer derives the same from the chain.
//!
//! Amendments append *portions* to a set until it has the sequences that its weights ask for. Each has as many tokens as all
//! earlier ones together. The last one may be twice as large, so that the run does not end on the topics of a few files.
//!
//! Under protocol 18, only `main` grows. Its portions are the sets `main-2`, `main-3` and so on, each with a stage in which it
//! takes the place of the one before. A run that has such a set keeps that way.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::sets::{PORTION, SET, STAGE};
use coordinatorless::config::RunConfig;
use coordinatorless::config::mix::{DataSet, MAIN, MAX_PORTIONS, MAX_SETS, Mix, NOW};

use coordinatorless::types::{BatchIndex, PeerId};
use toml::Value;

/// A run without an end keeps so many times the text that it has trained on.
const AHEAD: u64 = 4;

/// The portion that a set needs next.
pub struct Need {
    /// The name of the set.
    pub name: String,
    pub sequences: u64,
    /// The set's first portion, and its last one so far.
    pub first: DataSet,
    pub last: DataSet,
    /// The portions that an amendment can name only to cut the set back.
    kept: Vec<DataSet>,
    /// The first batch that would repeat text without this portion.
    due: BatchIndex,
    readers: usize,
    /// The key under which an amendment adds the portion.
    key: String,
    stage: Option<(String, String)>,
}

/// Returns the sequences of the next portion of a text, of which `read` are in the run and `given` are assigned. `end` is the
/// number that the whole run takes.
fn next_size(read: u64, given: u64, end: Option<u64>) -> Option<u64> {
    match end {
        Some(end) if read < end / 3 => Some(read),
        // A little more spares another portion if the files are poorer than the last ones.
        Some(end) if read < end => Some(end - read + end / 20),
        None if read / AHEAD <= given => Some(read),
        _ => None,
    }
}

/// Returns the number of voters that may read the next portion, `given` sequences after the start of the `last` one. It grows,
/// so a reader that fails cannot withhold the text. It grows only with the square root, since each downloads the whole portion.
fn reader_count(given: u64, last: DataSet) -> usize {
    let half_epochs = given.saturating_mul(2) / last.sequences;
    1 + half_epochs.saturating_mul(2).isqrt() as usize
}

/// Finds the last batch from `least` on before which a set has given at most so many `sequences`.
fn last_batch_within(mix: &Mix, name: &str, sequences: u64, least: BatchIndex) -> BatchIndex {
    (0..40).rev().fold(least, |batch, bit| {
        let later = batch.saturating_add(1 << bit);
        if mix.given_by(name, later) <= sequences {
            later
        } else {
            batch
        }
    })
}

/// Returns the name of the set that holds a portion in a stored run of protocol 18. The first one has the number 1.
pub(super) fn portion_name(number: usize) -> String {
    match number {
        1 => MAIN.to_owned(),
        _ => format!("{MAIN}-{number}"),
    }
}

impl Need {
    /// Returns the needs of all streamed sets, the most urgent first.
    pub fn all(chain: &ChainState, first: &RunConfig, is_streamed: impl Fn(DataSet) -> bool) -> Vec<Self> {
        let settings = chain.typed_settings(first);
        let mix = &settings.mix;
        if chain.is_trained(first) {
            return Vec::new();
        }
        let tokens = settings
            .end_tokens
            .map(|end| end.saturating_sub(first.inherited_tokens()));
        let end = tokens.map(|tokens| tokens / u64::from(first.data.seq_len));
        let next = chain.batches.next_batch();
        let has_own_sets = first.protocol < 19 && mix.set(&portion_name(2)).is_some();
        let need = |(name, _)| match name {
            MAIN if has_own_sets => Self::as_set(mix, next, end),
            _ => Self::appended(mix, name, next, end),
        };
        let is_portion = |name: &str| has_own_sets && (2..=MAX_SETS).any(|number| portion_name(number) == name);
        let streamed = mix.sets().filter(|(name, set)| is_streamed(*set) && !is_portion(name));
        let mut all = Vec::from_iter(streamed.filter_map(need));
        all.sort_by_key(|need| need.due);
        all
    }

    /// `next` is the first batch that is not assigned, and `end` the number of sequences in the whole run.
    fn appended(mix: &Mix, name: &str, next: BatchIndex, end: Option<u64>) -> Option<Self> {
        let has_room = mix.all_portions().count() - mix.sets().count() < MAX_PORTIONS;
        let portions = mix.portions(name).filter(|_| has_room)?;
        let last = portions.last();
        let given = mix.given_by(name, next);
        Some(Self {
            name: name.to_owned(),
            sequences: next_size(portions.sequences(), given, end.map(|end| mix.given_among(name, end)))?,
            first: mix.set(name)?,
            last: last.data,
            kept: portions.kept().iter().map(|portion| portion.data).collect(),
            due: last_batch_within(mix, name, last.end(), 0),
            readers: reader_count(given.saturating_sub(last.start), last.data),
            key: format!("{PORTION}{name}.{}", portions.all().len() + 1),
            stage: None,
        })
    }

    /// Does the same for `main` in the way of protocol 18.
    fn as_set(mix: &Mix, next: BatchIndex, end: Option<u64>) -> Option<Self> {
        let portions = Vec::from_iter((1..).map_while(|number| mix.set(&portion_name(number))));
        let last = *portions.last()?;
        let sequences = next_size(portions.iter().map(|set| set.sequences).sum(), mix.start_of(next), end)?;
        let [old, name] = [0, 1].map(|later| portion_name(portions.len() + later));
        let (from, weights) = mix.stages().last().filter(|_| mix.sets().count() < MAX_SETS)?;
        let mut weights = weights.clone();
        let weight = weights.remove(&old).filter(|weight| *weight > 0)?;
        weights.insert(name.clone(), weight);
        let due = last_batch_within(mix, &old, last.sequences, from.saturating_add(1));
        let start = if due < next { NOW.to_owned() } else { due.to_string() };
        Some(Self {
            name: MAIN.to_owned(),
            sequences,
            first: portions[0],
            kept: Vec::new(),
            last,
            due,
            readers: reader_count(mix.given_by(&old, next), last),
            key: format!("{SET}{name}"),
            stage: Some((format!("{STAGE}{start}"), Value::try_from(weights).ok()?.to_string())),
        })
    }

    /// Returns the voters whose portion the others accept: the founder, and then those that have joined first.
    pub fn readers(&self, chain: &ChainState, first: &RunConfig) -> Vec<PeerId> {
        let is_voter = |id: &PeerId| {
            chain.votes.weights().iter().any(|(voter, _)| voter == id) && chain.view(first).may_propose(id)
        };
        let mut voters = Vec::from_iter(chain.members.all().iter().filter(|member| is_voter(&member.id)));
        voters.sort_by_key(|member| {
            (
                first.genesis.iter().all(|founder| founder.id != member.id),
                member.joined,
            )
        });
        voters.iter().take(self.readers).map(|member| member.id).collect()
    }

    /// Returns the settings of the amendment that adds `set` as this portion.
    pub fn settings(&self, set: DataSet) -> Vec<(String, String)> {
        let value = format!("{{ manifest = \"{}\", sequences = {} }}", set.manifest, set.sequences);
        [(self.key.clone(), value)]
            .into_iter()
            .chain(self.stage.clone())
            .collect()
    }

    /// Returns the set that an amendment's settings add, if they add this portion and do nothing else.
    pub fn added_by(&self, settings: &[(String, String)]) -> Option<DataSet> {
        let set = settings.first()?.1.parse::<Value>().ok()?.try_into().ok()?;
        (self.settings(set) == settings && !self.kept.contains(&set)).then_some(set)
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::types::Hash;

    use super::*;
    use crate::run_file::RunPlan;

    fn run() -> RunConfig {
        let mut config = RunPlan::parse("training.batch_sequences = 4", &[], ".".as_ref())
            .unwrap()
            .draft()
            .unwrap();
        config.data.sequences = 102;
        config
    }

    #[test]
    fn portions_double_until_the_end_and_no_sequence_is_repeated() {
        let (mut config, mut sizes) = (run(), Vec::new());
        while let Some(need) = Need::as_set(&config.to_typed().mix, 0, Some(600)) {
            let set = DataSet::new(Hash::of(need.key.as_bytes()), need.sequences);
            config = config.with(&need.settings(set)).unwrap();
            sizes.push(need.sequences);
        }
        assert_eq!(sizes, [102, 426]);
        assert_eq!(
            Vec::from_iter(config.to_typed().mix.given(150).into_values()),
            [100, 100, 400]
        );
    }

    #[test]
    fn each_set_reads_ahead_by_its_own_weight() {
        let math = format!("{{ manifest = '{}', sequences = 20 }}", Hash::of(b"math"));
        let decay = (format!("{STAGE}100"), "{ main = 1, math = 1 }".to_owned());
        let config = run().with(&[(format!("{SET}math"), math), decay]).unwrap();
        for (name, due, expected) in [(MAIN, 25, [102, 321]), ("math", 110, [20, 65])] {
            let need = |config: &RunConfig| Need::appended(&config.to_typed().mix, name, 0, Some(600));
            let mut grown = config.clone();
            assert_eq!(need(&grown).unwrap().due, due);
            for sequences in expected {
                let next = need(&grown).unwrap();
                assert_eq!(next.sequences, sequences);
                grown = grown
                    .with(&next.settings(DataSet::new(Hash::of(next.key.as_bytes()), sequences)))
                    .unwrap();
            }
            assert!(need(&grown).is_none());
            assert!(grown.to_typed().mix.stages().eq(config.to_typed().mix.stages()));
        }
    }

    #[test]
    fn a_late_portion_gets_more_readers_and_begins_at_once() {
        let need =
            |next| Need::as_set(&run().to_typed().mix, next, None).map(|need| (need.readers, need.stage.unwrap().0));
        assert_eq!(need(5), None);
        assert_eq!(need(7), Some((1, format!("{STAGE}25"))));
        assert_eq!(need(1632), Some((17, format!("{STAGE}{NOW}"))), "after 64 epochs");
        assert_eq!(need(26), Some((3, format!("{STAGE}{NOW}"))));
    }

    #[test]
    fn an_amendment_that_does_more_or_begins_earlier_is_no_portion() {
        let need = Need::as_set(&run().to_typed().mix, 0, Some(600)).unwrap();
        let set = DataSet::new(Hash::of(b"text"), 9);
        let (mut more, mut earlier) = (need.settings(set), need.settings(set));
        assert_eq!(need.added_by(&more), Some(set));
        more.push(("training.optimizer.lr".to_owned(), "1.0".to_owned()));
        earlier[1].0 = format!("{STAGE}{NOW}");
        assert_eq!([need.added_by(&more), need.added_by(&earlier)], [None, None]);
    }
}
