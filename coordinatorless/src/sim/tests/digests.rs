//! Every scenario still runs as it did: `scenarios/digests.txt` holds two digests for each scenario and seed, one over
//! decided records and the root hashes of models, one over every message sent. Moving code changes neither; changing
//! what peers do changes at least the second.
//!
//! `scenarios/released` holds the digests of records that each release has computed. They are never renewed: members
//! of running runs have signed records under these rules.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Mutex;

use super::scenarios::affordable;
use super::*;

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
/// The number of seeds for each scenario, from the scenario's own seed on. Scenarios with more than `LARGE` peers run
/// with one seed only.
const SEEDS: u64 = 5;
const LARGE: usize = 12;
/// The environment variable that makes the test write `digests.txt` anew.
const RENEW: &str = "MURMUR_RENEW_DIGESTS";

/// Digests of records and messages, by scenario file and seed.
type Digests = BTreeMap<(String, u64), (String, String)>;

/// All scenario files, by name.
fn shipped() -> BTreeMap<String, Scenario> {
    let folders = [SCENARIOS.to_owned(), format!("{SCENARIOS}/regressions")];
    let files = folders
        .iter()
        .flat_map(|folder| fs::read_dir(folder).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "toml"));
    let read = |path: &Path| affordable(&fs::read_to_string(path).unwrap());
    files
        .map(|path| (path.file_stem().unwrap().to_string_lossy().into_owned(), read(&path)))
        .collect()
}

/// Runs all scenarios, on all cores.
fn run_all() -> Digests {
    let jobs: Vec<(String, Scenario)> = shipped()
        .into_iter()
        .flat_map(|(name, scenario)| {
            let seeds = if scenario.peers > LARGE { 1 } else { SEEDS };
            (0..seeds).map(move |at| {
                let seed = scenario.seed + at;
                (
                    name.clone(),
                    Scenario {
                        seed,
                        ..scenario.clone()
                    },
                )
            })
        })
        .collect();
    let (jobs, digests) = (Mutex::new(jobs), Mutex::new(Digests::new()));
    let worker = || {
        while let Some((name, scenario)) = { jobs.lock().unwrap().pop() } {
            let report = run(&scenario);
            let found = (report.digest.short(), report.messages_digest.short());
            digests.lock().unwrap().insert((name, scenario.seed), found);
        }
    };
    std::thread::scope(|scope| {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        (0..cores).for_each(|_| drop(scope.spawn(worker)));
    });
    digests.into_inner().unwrap()
}

fn read(text: &str) -> Digests {
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let [name, seed, records, messages] = words[..] else {
                panic!("digests.txt: expected four words, found {line:?}");
            };
            let digests = (records.to_owned(), messages.to_owned());
            ((name.to_owned(), seed.parse().unwrap()), digests)
        })
        .collect()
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
fn assert_released_records(found: &Digests) {
    let files: Vec<_> = fs::read_dir(format!("{SCENARIOS}/released")).unwrap().collect();
    assert!(!files.is_empty(), "no release has digests on file");
    for file in files {
        let path = file.unwrap().path();
        let released = read(&fs::read_to_string(&path).unwrap());
        let differs: Vec<_> = released
            .iter()
            .filter(|(key, (records, _))| found.get(key).is_none_or(|(found, _)| found != records))
            .map(|(key, _)| key)
            .collect();
        assert!(
            !released.is_empty() && differs.is_empty(),
            "these scenarios and seeds decide other records than {} says: {differs:?}\nRuns of a release must keep their rules. Make the new behaviour a setting that is off unless a scenario names it.",
            path.display()
        );
    }
}

#[test]
fn every_scenario_has_the_digests_on_file() {
    let (path, found) = (format!("{SCENARIOS}/digests.txt"), run_all());
    assert_released_records(&found);
    if std::env::var_os(RENEW).is_some() {
        fs::write(&path, write(&found)).unwrap();
    }
    let expected = read(&fs::read_to_string(&path).unwrap());
    let names: std::collections::BTreeSet<_> = expected.keys().chain(found.keys()).collect();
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
