//! The data sets of a run, and the share of each in every batch. They are stored in the table `training.data`:
//!
//! ```toml
//! [training.data.sets]
//! code = { manifest = "3fa9…", sequences = 81234 }
//! [training.data.stages]
//! 5000 = { main = 700, code = 300 } # weights from batch 5000 on
//! [training.data.streamed]
//! code = true
//! [training.data.portions.code]
//! 2 = { manifest = "77c1…", sequences = 90210, from = 6400 } # more text, from batch 6400 on
//! ```
//!
//! The set of `[data]` is called [`MAIN`]. It fills all batches before the first stage.
//!
//! A *position* counts the sequences of all batches. A stage deals its positions to its sets in a fixed, even pattern,
//! and each set continues at the point that it reached in earlier stages. So a new stage changes no batch before it.

mod portions;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use toml::Value;

pub(crate) use self::portions::MAX_PORTIONS_AND_CUTS;
pub use self::portions::{MAX_PORTIONS, Portion, Portions};
use crate::notice::printable;
use crate::types::{BatchIndex, Hash};

/// The key in a run's `[training]` table for its [`Mix`].
pub const DATA: &str = "data";
/// The key in `[training]` for the sizes that amendments have given to batches, each under its first batch.
pub(crate) const BATCHES: &str = "batches";
/// The name of a run's first set.
pub const MAIN: &str = "main";
/// The start of a stage in an amendment that has not passed yet. No batch lies in such a stage.
pub const NOW: &str = "now";
/// The most sets of a run, with the first one. A member fetches at least one block of each in every round.
pub const MAX_SETS: usize = 16;
pub const MAX_STAGES: usize = 256;
pub const MAX_WEIGHT: u32 = 1_000_000;

/// The relative weights of sets, by their names. A set that is not named has the weight 0.
pub type Weights = BTreeMap<String, u32>;

/// A data set besides the first one. It has the run's tokenizer and sequence length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataSet {
    /// BLAKE3 of the manifest, which describes the data.
    pub manifest: Hash,
    /// Number of training sequences; at least 1.
    pub sequences: u64,
}

impl DataSet {
    pub fn new(manifest: Hash, sequences: u64) -> Self {
        Self { manifest, sequences }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Stored {
    sets: BTreeMap<String, DataSet>,
    stages: BTreeMap<String, Weights>,
    streamed: BTreeMap<String, bool>,
    /// For each set, its portions by their numbers. The set itself is portion 1.
    portions: BTreeMap<String, BTreeMap<String, StoredPortion>>,
    /// For each set, the number of portions that its last cut has kept. The cut itself stands among `portions`.
    keep_portions: BTreeMap<String, usize>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPortion {
    manifest: Hash,
    sequences: u64,
    /// The first batch that may read the portion; `None` in an amendment that has not passed yet.
    from: Option<BatchIndex>,
}

/// The checked sets and stages of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mix {
    /// All sets, with [`MAIN`].
    sets: BTreeMap<String, Portions>,
    /// Whether a further set is streamed, so that the members that are present may add its next portion.
    streamed: BTreeMap<String, bool>,
    /// Sorted by their start. The first one starts at batch 0.
    stages: Vec<Stage>,
    /// Sorted by their start. The first one starts at batch 0.
    sizes: Vec<Size>,
}

/// The number of sequences in each batch, from one batch on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Size {
    from: BatchIndex,
    /// The position at which the batch `from` begins.
    position: u64,
    sequences: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Stage {
    from: BatchIndex,
    weights: Weights,
    /// The number of sequences that each set gave to earlier stages.
    before: BTreeMap<String, u64>,
}

impl Stage {
    /// Returns for each set with a weight how many of the stage's first `count` positions it gets, and whether it gets
    /// the next one. Each set takes its even share of the positions that the sets before it have left.
    fn deal(&self, count: u64) -> impl Iterator<Item = (&str, u64, bool)> {
        let mut total: u128 = self.weights.values().copied().map(u128::from).sum();
        let (mut left, mut is_open) = (u128::from(count), true);
        let weighted = self.weights.iter().filter(|(_, weight)| **weight > 0);
        weighted.map(move |(name, &weight)| {
            let weight = u128::from(weight);
            let taken = left * weight / total;
            let is_next = is_open && (left + 1) * weight / total > taken;
            (left, total, is_open) = (left - taken, total - weight, is_open && !is_next);
            (name.as_str(), taken as u64, is_next)
        })
    }

    /// Returns the number of sequences that each set has given after the stage's first `count` positions.
    fn given(&self, count: u64) -> BTreeMap<String, u64> {
        let mut given = self.before.clone();
        for (name, taken, _) in self.deal(count) {
            *given.entry(name.to_owned()).or_default() += taken;
        }
        given
    }
}

impl Mix {
    /// Returns the mix of a run with one set.
    pub(super) fn single(main: DataSet, batch_sequences: u32) -> Self {
        Self {
            sets: BTreeMap::from([(MAIN.to_owned(), Portions::new(main))]),
            streamed: BTreeMap::new(),
            stages: vec![Stage {
                from: 0,
                weights: Weights::from([(MAIN.to_owned(), 1)]),
                before: BTreeMap::new(),
            }],
            sizes: vec![Size {
                from: 0,
                position: 0,
                sequences: batch_sequences.into(),
            }],
        }
    }

    /// Adds the sizes of the table `training.batches` to the mix of a run with one set.
    pub(super) fn resized(mut self, table: &Value, seq_len: u32) -> Result<Self, String> {
        let mut sizes = BTreeMap::new();
        for (start, size) in table.as_table().ok_or("the sizes of batches are no table")? {
            let from = batch_of(start).ok_or("a size of batches must start at a batch")?;
            sizes.insert(from, batch_size(size, seq_len)?);
        }
        for (from, sequences) in sizes {
            let position = self.start_of(from);
            self.sizes.push(Size {
                from,
                position,
                sequences,
            });
        }
        Ok(self)
    }

    fn size_at(&self, batch: BatchIndex) -> Size {
        self.sizes[self.sizes.partition_point(|size| size.from <= batch) - 1]
    }

    /// Returns the number of sequences in the batches that are assigned under these settings.
    pub fn batch_sequences(&self) -> u64 {
        self.size_at(BatchIndex::MAX).sequences
    }

    /// Adds the sets and stages of the table `training.data` to the mix of a run with one set.
    pub(super) fn with(mut self, table: &Value) -> Result<Self, String> {
        let read = table.clone().try_into();
        let stored: Stored = read.map_err(|error: toml::de::Error| printable(error.message()))?;
        if stored.sets.len() >= MAX_SETS || stored.stages.len() > MAX_STAGES {
            return Err(format!("a run has at most {MAX_SETS} sets and {MAX_STAGES} stages"));
        }
        for (name, set) in stored.sets {
            self.add_set(name, set)?;
        }
        let mut stages = BTreeMap::new();
        for (start, weights) in stored.stages {
            self.check_weights(&weights)?;
            match batch_of(&start) {
                Some(from) => drop(stages.insert(from, weights)),
                None if start == NOW => {}
                None => return Err(format!("a stage starts at a batch, not at {}", printable(&start))),
            }
        }
        for (from, weights) in stages {
            let before = self.given(from);
            self.stages.retain(|stage| stage.from < from);
            self.stages.push(Stage { from, weights, before });
        }
        let mut names = stored
            .streamed
            .keys()
            .chain(stored.portions.keys())
            .chain(stored.keep_portions.keys());
        if let Some(name) = names.find(|name| !self.sets.contains_key(*name)) {
            return Err(format!("the run has no set {}", printable(name)));
        }
        if stored.portions.values().map(BTreeMap::len).sum::<usize>() > MAX_PORTIONS_AND_CUTS {
            return Err(format!("a run adds at most {MAX_PORTIONS_AND_CUTS} portions and cuts"));
        }
        for (name, portions) in &stored.portions {
            self.add_portions(name, portions)?;
        }
        self.streamed = stored.streamed;
        Ok(self)
    }

    fn add_portions(&mut self, name: &str, stored: &BTreeMap<String, StoredPortion>) -> Result<(), String> {
        for number in 2..stored.len() + 2 {
            let portion = stored.get(&number.to_string());
            let portion = portion.ok_or_else(|| format!("the set {name} lacks portion {number}"))?;
            let data = DataSet::new(portion.manifest, portion.sequences);
            if !self.portions(name).is_some_and(|portions| portions.has_had(data)) {
                self.check_new_text(name, data)?;
            }
            let arrival = portion.from.map_or(u64::MAX, |from| self.given_by(name, from));
            if let Some(portions) = self.sets.get_mut(name) {
                portions.append(data, arrival);
            }
        }
        Ok(())
    }

    fn add_set(&mut self, name: String, set: DataSet) -> Result<(), String> {
        check_name(&name)?;
        if self.sets.contains_key(&name) {
            return Err(format!("the run has a set {name} already"));
        }
        self.check_new_text(&name, set)?;
        self.sets.insert(name, Portions::new(set));
        Ok(())
    }

    fn check_new_text(&self, name: &str, set: DataSet) -> Result<(), String> {
        if let Some((same, _)) = self.all_portions().find(|(_, other)| other.manifest == set.manifest) {
            return Err(format!("the sets {name} and {same} are the same text"));
        }
        if !(1..1 << 48).contains(&set.sequences) {
            return Err(format!("the set {name} has {} sequences", set.sequences));
        }
        Ok(())
    }

    fn check_weights(&self, weights: &Weights) -> Result<(), String> {
        if let Some(name) = weights.keys().find(|name| !self.sets.contains_key(*name)) {
            let known: Vec<&str> = self.sets().map(|(name, _)| name).collect();
            let (name, known) = (printable(name), known.join(", "));
            return Err(format!("a stage names the set {name}, and the run has only {known}"));
        }
        match weights.values().max() {
            Some(1..=MAX_WEIGHT) => Ok(()),
            _ => Err(format!("a stage needs weights up to {MAX_WEIGHT}, one of them above 0")),
        }
    }

    /// Returns all sets with their names, the first set among them. A set with several portions is described by its first one.
    pub fn sets(&self) -> impl Iterator<Item = (&str, DataSet)> {
        self.sets.iter().map(|(name, set)| (name.as_str(), set.all()[0].data))
    }

    /// Returns the sets besides the first one.
    pub fn further_sets(&self) -> impl Iterator<Item = (&str, DataSet)> {
        self.sets().filter(|(name, _)| *name != MAIN)
    }

    pub fn set(&self, name: &str) -> Option<DataSet> {
        Some(self.sets.get(name)?.all()[0].data)
    }

    pub fn portions(&self, name: &str) -> Option<&Portions> {
        self.sets.get(name)
    }

    /// Returns the portions of all sets, each with the name of its set.
    pub fn all_portions(&self) -> impl Iterator<Item = (&str, DataSet)> {
        let sets = self.sets.iter();
        sets.flat_map(|(name, set)| set.all().iter().map(|portion| (name.as_str(), portion.data)))
    }

    /// Does the same without the first portion of [`MAIN`].
    pub fn further_portions(&self) -> impl Iterator<Item = (&str, DataSet)> {
        self.all_portions().filter(|(_, data)| Some(*data) != self.set(MAIN))
    }

    /// Returns the first batch and the weights of each stage.
    pub fn stages(&self) -> impl Iterator<Item = (BatchIndex, &Weights)> {
        self.stages.iter().map(|stage| (stage.from, &stage.weights))
    }

    /// Returns the first batch and the weights of the stage in which a batch lies.
    pub fn stage(&self, batch: BatchIndex) -> (BatchIndex, &Weights) {
        let (stage, _) = self.stage_at(self.start_of(batch));
        (stage.from, &stage.weights)
    }

    /// Returns each sequence of a batch as the name of its set and its position in that set, counted over all epochs.
    pub fn batch(&self, batch: BatchIndex) -> impl Iterator<Item = (&str, u64)> {
        let size = self.size_at(batch);
        let first = size
            .position
            .wrapping_add((batch - size.from).wrapping_mul(size.sequences));
        (0..size.sequences).map(move |i| {
            let (stage, count) = self.stage_at(first.wrapping_add(i));
            // The last set with a weight takes every position that is left, so one is found.
            let (name, taken, _) = stage.deal(count).find(|dealt| dealt.2).unwrap_or((MAIN, 0, true));
            (name, stage.before.get(name).unwrap_or(&0) + taken)
        })
    }

    /// Returns the number of sequences that each set gives to all batches before this one.
    pub fn given(&self, batch: BatchIndex) -> BTreeMap<String, u64> {
        let (stage, count) = self.stage_at(self.start_of(batch));
        stage.given(count)
    }

    /// Does the same as [`Self::given`] for one set.
    pub fn given_by(&self, name: &str, batch: BatchIndex) -> u64 {
        self.given_among(name, self.start_of(batch))
    }

    /// Returns how many of the run's first `sequences` come from a set.
    pub fn given_among(&self, name: &str, sequences: u64) -> u64 {
        let (stage, count) = self.stage_at(sequences);
        stage.given(count).get(name).copied().unwrap_or(0)
    }

    /// Returns the number of sequences in all batches before this one.
    pub fn start_of(&self, batch: BatchIndex) -> u64 {
        let size = self.size_at(batch);
        size.position
            .saturating_add((batch - size.from).saturating_mul(size.sequences))
    }

    /// Returns the stage of a position, and the number of the stage's positions before it.
    fn stage_at(&self, position: u64) -> (&Stage, u64) {
        let has_begun = |stage: &Stage| self.start_of(stage.from) <= position;
        let stage = &self.stages[self.stages.partition_point(has_begun) - 1];
        (stage, position - self.start_of(stage.from))
    }
}

/// Reads the number of sequences that an amendment gives to a batch.
pub(crate) fn batch_size(value: &Value, seq_len: u32) -> Result<u64, String> {
    let most = i64::from(u32::MAX / seq_len.max(1)).min(65_536);
    let size = value.as_integer().filter(|size| (1..=most).contains(size));
    size.map(i64::unsigned_abs)
        .ok_or_else(|| format!("a batch has 1 to {most} sequences"))
}

/// Reads the key of a stage. Each batch has only one spelling.
pub(crate) fn batch_of(key: &str) -> Option<BatchIndex> {
    key.parse().ok().filter(|batch: &u64| batch.to_string() == key)
}

/// # Errors
/// The text cannot be the name of a set.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    match (1..=32).contains(&name.len()) && name.bytes().all(is_plain) {
        true => Ok(()),
        false => Err(format!(
            "\"{}\" cannot name a set: a name has 1 to 32 ASCII letters, digits, - and _",
            printable(name)
        )),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    const NAMES: [&str; 4] = ["code", MAIN, "math", "web"];

    fn read(text: &str, batch_sequences: u32) -> Result<Mix, String> {
        let table = Value::Table(text.parse().unwrap());
        Mix::single(DataSet::new(Hash::of(MAIN.as_bytes()), 9), batch_sequences).with(&table)
    }

    fn set(name: &str) -> String {
        let root = Hash::of(name.as_bytes());
        format!("sets.{name} = {{ manifest = '{root}', sequences = 9 }}\n")
    }

    fn mix(stages: &BTreeMap<u64, Vec<u32>>, batch_sequences: u32) -> Mix {
        let mut text = ["code", "math", "web"].map(set).concat();
        for (from, weights) in stages {
            for (name, weight) in NAMES.iter().zip(weights) {
                text += &format!("stages.{from}.{name} = {weight}\n");
            }
        }
        read(&text, batch_sequences).unwrap()
    }

    fn weights() -> impl Strategy<Value = Vec<u32>> {
        let one = prop_oneof![Just(0), 1..10_u32, 1..=MAX_WEIGHT];
        vec(one, 4).prop_filter("one weight is above 0", |all| all.iter().any(|weight| *weight > 0))
    }

    proptest! {
        #[test]
        fn each_set_is_read_in_order_without_gaps(stages in btree_map(0..40_u64, weights(), 0..5), n in 1..9_u32) {
            let (mix, mut next) = (mix(&stages, n), BTreeMap::<String, u64>::new());
            for batch in 0..50 {
                let mut given = mix.given(batch);
                given.retain(|_, count| *count > 0);
                prop_assert_eq!(&given, &next);
                for (name, position) in mix.batch(batch) {
                    let expected = next.entry(name.to_owned()).or_default();
                    prop_assert_eq!(position, *expected);
                    prop_assert!(mix.stage(batch).1[name] > 0);
                    *expected += 1;
                }
            }
        }

        #[test]
        fn a_new_stage_changes_no_earlier_batch(
            stages in btree_map(0..40_u64, weights(), 0..5), from in 0..40_u64, weights in weights(), n in 1..9_u32,
        ) {
            let mut more = stages.clone();
            more.insert(from, weights);
            let (old, new) = (mix(&stages, n), mix(&more, n));
            prop_assert!((0..from).all(|batch| old.batch(batch).eq(new.batch(batch))));
        }

        #[test]
        fn every_batch_has_the_shares_of_its_stage(weights in weights(), batch in 0..1_u64 << 54) {
            let mix = mix(&BTreeMap::from([(0, weights.clone())]), 200);
            let total = f64::from(weights.iter().sum::<u32>());
            for (name, weight) in NAMES.iter().zip(weights) {
                let found = mix.batch(batch).filter(|(set, _)| set == name).count() as f64;
                prop_assert!((found - 200.0 * f64::from(weight) / total).abs() < 4.0, "{name}: {found}");
            }
        }

        #[test]
        fn a_run_without_stages_counts_through_its_first_set(batch: u64, n in 1..9_u32) {
            let positions = (0..n).map(|i| (MAIN, batch.wrapping_mul(n.into()).wrapping_add(i.into())));
            prop_assert!(mix(&BTreeMap::new(), n).batch(batch).eq(positions));
        }
    }

    /// These values are part of the protocol: all peers must deal alike.
    #[test]
    fn the_pattern_never_changes() {
        let mix = mix(&BTreeMap::from([(1, vec![2, 3, 0, 1])]), 6);
        let expected = [
            ("web", 0),
            ("main", 6),
            ("code", 0),
            ("main", 7),
            ("main", 8),
            ("code", 1),
        ];
        assert_eq!(mix.batch(1).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_wrong_table_is_refused_with_its_fault() {
        let many: String = (0..MAX_SETS).map(|i| set(&format!("s{i}"))).collect();
        for (text, words) in [
            (many.as_str(), "at most 16 sets"),
            (&set(MAIN), "a set main already"),
            (&set(MAIN).replace("sets.main", "sets.copy"), "the same text"),
            (&set("'a b'"), "cannot name a set"),
            (&set("a").replace("= 9 }", "= 0 }"), "0 sequences"),
            ("stages.5.code = 1", "has only main"),
            ("stages.now.main = 0", "above 0"),
            ("stages.5.main = 1000001", "up to 1000000"),
            ("stages.05.main = 1", "not at 05"),
            ("stage = 1", "unknown field"),
        ] {
            let message = read(text, 1).unwrap_err();
            assert!(message.contains(words), "{text}: {message}");
        }
    }
}
