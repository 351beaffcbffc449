//! Every scenario still runs as it did: `scenarios/digests` holds two digests for each protocol, scenario and seed, one over
//! decided records and the root hashes of models, one over every message sent. Moving code changes neither; changing
//! what peers do changes at least the second.
//!
//! `scenarios/released` holds the digests of records that each release has computed. They are never renewed: members
//! of running runs have signed records under these rules. The gate plays each scenario's first seed under those protocols,
//! and the nightly run plays all seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::scenarios::affordable;
use super::*;
use crate::config::OLDEST_PROTOCOL;

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
/// Scenarios with more peers run with one seed only.
const LARGE: usize = 12;
/// Scenarios with more peers are measurements, and have no digests.
const LARGEST: usize = 20;
/// The environment variable that makes the test write the digests anew.
const RENEW: &str = "MURMUR_RENEW_DIGESTS";

/// Digests of records and messages, by scenario file and seed.
type Digests = BTreeMap<(String, u64), (String, String)>;

/// The seeds of each scenario that a test plays.
#[derive(Clone, Copy, PartialEq)]
enum Sample {
    FirstSeed,
    AllSeeds,
}

/// Returns the scenario files in a folder and below it.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] })
        .filter(|path| path.extension() == Some("toml".as_ref()))
        .collect()
}

/// Returns all scenarios that can run under a protocol, by name.
fn shipped(protocol: u16) -> Vec<(String, Conditions, Scenario)> {
    let mut all = Vec::new();
    for path in files_in(SCENARIOS.as_ref()) {
        let name = path.strip_prefix(SCENARIOS).unwrap().with_extension("");
        let name = name.to_str().unwrap();
        let mut file: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
        let conditions = Conditions::take(&mut file).unwrap();
        let scenario = affordable(&file.to_string());
        let is_measurement = scenario.peers > LARGEST && name.contains('/');
        // `upgrade` plays two protocols.
        if conditions.protocol <= protocol && !is_measurement && name != "steering/upgrade" {
            let name = name.trim_start_matches("regressions/").to_owned();
            all.push((name, Conditions { protocol, ..conditions }, scenario));
        }
    }
    all
}

/// Returns the number of seeds for a scenario, from its own on.
fn seeds(protocol: u16, sample: Sample, scenario: &Scenario) -> u64 {
    match protocol {
        _ if sample == Sample::FirstSeed || scenario.peers > LARGE => 1,
        OLDEST_PROTOCOL => 5,
        _ if scenario.rounds > 200 => 1,
        _ => 2,
    }
}

/// Runs all scenarios, on all cores. Each must keep every promise, except the takeovers, which show how a run is lost.
fn run_all(protocol: u16, sample: Sample) -> Digests {
    let all = shipped(protocol);
    let jobs = all
        .iter()
        .flat_map(|one| (0..seeds(protocol, sample, &one.2)).map(move |at| (one, at)));
    let (jobs, digests) = (Mutex::new(jobs), Mutex::new(Digests::new()));
    let worker = || {
        while let Some(((name, conditions, scenario), at)) = { jobs.lock().unwrap().next() } {
            let seed = scenario.seed + at;
            let report = measure(
                conditions,
                &Scenario {
                    seed,
                    ..scenario.clone()
                },
            )
            .report;
            let may_fail = name.starts_with("takeovers/");
            assert!(report.ok || may_fail, "{name} seed {seed}: {:#?}", report.violations);
            let found = (report.digest.short(), report.messages_digest.short());
            digests.lock().unwrap().insert((name.clone(), seed), found);
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        (0..cores).for_each(|_| drop(scope.spawn(worker)));
    });
    digests.into_inner().unwrap()
}

/// Reads the digests of the sampled seeds from a file.
fn on_file(path: &str, sample: Sample) -> Digests {
    let text = fs::read_to_string(path).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let mut digests: Digests = lines
        .map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let [name, seed, records, messages] = words[..] else {
                panic!("expected four words, found {line:?}");
            };
            let digests = (records.to_owned(), messages.to_owned());
            ((name.to_owned(), seed.parse().unwrap()), digests)
        })
        .collect();
    if sample == Sample::FirstSeed {
        let mut names = BTreeSet::new();
        digests.retain(|(name, _), _| names.insert(name.clone()));
    }
    digests
}

fn write(digests: &Digests) -> String {
    let head =
        "# scenario, seed, digest of decided records and model roots, digest of all messages (sim/tests/digests.rs)\n";
    let lines = digests
        .iter()
        .map(|((name, seed), (records, messages))| format!("{name} {seed} {records} {messages}\n"));
    std::iter::once(head.to_owned()).chain(lines).collect()
}

/// Checks that every scenario of a release decides the records that it decided in this release.
fn assert_released_records(path: &str, sample: Sample, found: &Digests) {
    let released = on_file(path, sample);
    let differs: Vec<_> = released
        .iter()
        .filter(|(key, (records, _))| found.get(key).is_none_or(|(found, _)| found != records))
        .map(|(key, _)| key)
        .collect();
    assert!(
        !released.is_empty() && differs.is_empty(),
        "these scenarios and seeds decide other records than {path} says: {differs:?}\nRuns of a release must keep their rules. Give the new behaviour a switch in config/protocol.rs."
    );
}

#[test]
fn earlier_protocols_have_the_digests_on_file() {
    (OLDEST_PROTOCOL..PROTOCOL).for_each(|protocol| assert_on_file(protocol, Sample::FirstSeed));
}

#[test]
#[ignore = "nightly"]
fn earlier_protocols_have_the_digests_on_file_with_all_seeds() {
    (OLDEST_PROTOCOL..PROTOCOL).for_each(|protocol| assert_on_file(protocol, Sample::AllSeeds));
}

#[test]
fn the_newest_protocol_has_the_digests_on_file() {
    assert_on_file(PROTOCOL, Sample::AllSeeds);
}

fn assert_on_file(protocol: u16, sample: Sample) {
    let renews = std::env::var_os(RENEW).is_some();
    let sample = if renews { Sample::AllSeeds } else { sample };
    let [path, released] =
        ["digests", "released"].map(|folder| format!("{SCENARIOS}/{folder}/protocol-{protocol}.txt"));
    let found = run_all(protocol, sample);
    if protocol < PROTOCOL || Path::new(&released).exists() {
        assert_released_records(&released, sample, &found);
    }
    if renews {
        fs::write(&path, write(&found)).unwrap();
    }
    let expected = on_file(&path, sample);
    let names: BTreeSet<_> = expected.keys().chain(found.keys()).collect();
    let differs = names.into_iter().filter_map(|key| {
        let what = match (expected.get(key), found.get(key)) {
            (one, other) if one == other => return None,
            (Some((one, _)), Some((other, _))) if one == other => "the same records, but other messages",
            (Some(_), Some(_)) => "other records or models",
            (None, _) => "not on file",
            (_, None) => "on file, but there is no such scenario",
        };
        Some(format!("{} seed {}: {what}", key.0, key.1))
    });
    let differs: Vec<String> = differs.collect();
    assert!(
        differs.is_empty(),
        "peers behave differently than before:\n{}\nIf that is intended, run this test again with {RENEW}=1 and commit {path}.",
        differs.join("\n")
    );
}
