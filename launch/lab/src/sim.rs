//! `murmur-lab sim`: runs the protocol's state machine in a simulated network with faults, in virtual time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::verify::{RECORDS_AT_ONCE, verify_many};
use coordinatorless::config::RunConfig;
use coordinatorless::sim::{Conditions, LineUsage, Report, Scenario, Seeds, measure, run_seeds_under, shrink_under};
use coordinatorless::store::Store;
use coordinatorless::types::CertifiedRecord;
use coordinatorless::wire::Scheme;
use observer::output::{print_json, usage};
use observer::peer_dir::PeerDir;

/// Arguments of `murmur-lab sim`.
#[derive(Debug, Args)]
pub struct SimArgs {
    /// The scenario [default: four friends, no faults].
    scenario: Option<PathBuf>,
    /// Seed of everything random [default: the scenario's].
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Peers [default: the scenario's].
    #[arg(long, value_name = "N")]
    peers: Option<u32>,
    /// Rounds [default: the scenario's].
    #[arg(long, value_name = "N")]
    rounds: Option<u64>,
    /// Let the first N peers be validators [default: the scenario's, or a run among friends].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=16))]
    validators: Option<u8>,
    /// Admit only the newcomers that have a pass, which all of them get.
    #[arg(long)]
    private: bool,
    /// Run this many seeds in a row, on all cores, and report the first that fails. The sweep also fails if liars turn the checks off in over 33% of them.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Folder for the shortest scenario that repeats a failure.
    #[arg(long, value_name = "DIR")]
    regress: Option<PathBuf>,
    /// Save the first peer's records in this new folder, for `murmur ledger`. All peers then sign with real keys.
    #[arg(long, value_name = "DIR", conflicts_with = "seeds")]
    save: Option<PathBuf>,
    /// The report as one JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// The object that `--json` prints.
#[derive(serde::Serialize)]
struct Printed<'a> {
    #[serde(flatten)]
    report: &'a Report,
    #[serde(skip_serializing_if = "Option::is_none")]
    lines: Option<LineUsage>,
}

/// Simulates a scenario with one seed, which determines all random choices, or with many until one fails.
///
/// # Errors
/// The file is not a scenario (exit code 2), or the run breaks an invariant of the protocol.
pub fn run(args: &SimArgs) -> Result<()> {
    let (conditions, mut scenario) = match &args.scenario {
        Some(path) => {
            let text = std::fs::read_to_string(path)
                .map_err(|error| usage(format!("cannot read the scenario {}: {error}", path.display())))?;
            read(&text, args).map_err(|error| usage(format!("{}: {error}", path.display())))?
        }
        None => read("", args).map_err(usage)?,
    };
    scenario.seed = args.seed.unwrap_or(scenario.seed);
    scenario.rounds = args.rounds.unwrap_or(scenario.rounds);
    scenario.real_signatures |= args.save.is_some();
    scenario.check().map_err(usage)?;
    let (report, lines) = if args.seeds > 1 {
        let began = Instant::now();
        let seeds = run_seeds_under(&conditions, &scenario, args.seeds);
        let (are_checked, Seeds { passed, beyond, failed }) = (seeds.are_mostly_checked(), seeds);
        eprintln!(
            "{}: {passed} of {} seeds from {} on passed in {:.1} s; in {beyond} of them the checks were off, because liars reached a third of the weight",
            scenario.name,
            args.seeds,
            scenario.seed,
            began.elapsed().as_secs_f64()
        );
        match failed {
            Some(report) => (report, None),
            None if !are_checked => bail!(
                "the checks were off in more than {}% of the seeds, so the sweep shows too little; give the liars less weight",
                Seeds::MOST_UNCHECKED_PERCENT
            ),
            None if args.json => {
                return print_json(
                    &serde_json::json!({"ok": true, "scenario": scenario.name, "seeds": passed, "unchecked": beyond}),
                );
            }
            None => return Ok(()),
        }
    } else {
        let measured = measure(&conditions, &scenario);
        if let Some(folder) = &args.save {
            save(folder, &measured.config, &measured.records)?;
        }
        (measured.report, measured.lines)
    };
    if args.json {
        print_json(&Printed { report: &report, lines })?;
    } else {
        show(&report, lines.as_ref())?;
    }
    if report.ok {
        return Ok(());
    }
    scenario.seed = report.seed;
    shorten(&conditions, &scenario, args.regress.as_deref())?;
    bail!(
        "{} violations in {} with seed {}",
        report.violations.len(),
        report.scenario,
        report.seed
    );
}

/// Reads a scenario, with the options that decide which runs are valid in place of its own values.
fn read(text: &str, args: &SimArgs) -> Result<(Conditions, Scenario)> {
    let written: toml::Table = text.parse()?;
    let mut present = written.clone();
    if let Some(peers) = args.peers {
        present.insert("peers".into(), peers.into());
    }
    if let Some(count) = args.validators {
        present.insert("validators".into(), Vec::from_iter(0..count).into());
    }
    if args.private {
        present.insert("private".into(), true.into());
    }
    let conditions = Conditions::take(&mut present)?;
    let scenario = match present == written {
        // Errors in the file's own text name their line.
        true => Scenario::from_toml(text)?,
        false => Scenario::from_toml(&present.to_string())?,
    };
    Ok((conditions, scenario))
}

/// Writes the records into a folder as a peer does.
fn save(folder: &Path, config: &RunConfig, records: &[Arc<CertifiedRecord>]) -> Result<()> {
    std::fs::create_dir(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    PeerDir::new(folder).write_run_config(config)?;
    let (store, mut state) = (Store::open(folder)?, ChainState::genesis(config));
    let records: Vec<CertifiedRecord> = records.iter().map(|one| (**one).clone()).collect();
    for some in records.chunks(RECORDS_AT_ONCE) {
        let states = verify_many(&state, config, some, Scheme::Ed25519);
        let states = states.map_err(|invalid| anyhow!("the simulation made an invalid record: {}", invalid.reason))?;
        let entries = coordinatorless::chain::journal::entries(config, &state, some, &states);
        state = states.into_iter().next_back().map_or(state, |(last, _)| last);
        store.put_with_entries(some, &entries, &state.to_bytes(), 0)?;
    }
    Ok(())
}

fn show(report: &Report, lines: Option<&LineUsage>) -> Result<()> {
    println!(
        "{}: {} peers, {} rounds, seed {}",
        report.scenario, report.peers, report.rounds, report.seed
    );
    println!("digest     {}", report.digest);
    println!(
        "time       {:.1} s simulated in {:.2} s; median agreement {:.3} s",
        report.virtual_secs, report.secs, report.agree_secs_median
    );
    println!(
        "messages   {:.0} per peer and round, {:.0} bytes",
        report.msgs_per_peer_round, report.bytes_per_peer_round
    );
    if let Some(lines) = lines {
        println!(
            "training   {:.1}% of the time, in rounds of {:.1} s; {:.1}% of the contributions counted",
            100.0 * lines.training_share,
            lines.round_secs,
            100.0 * lines.counted_share
        );
        println!(
            "upload     {:.1} MB per peer and round; the largest is {:.2} times the mean",
            lines.mean_upload_bytes / 1e6,
            lines.max_upload_ratio
        );
    }
    println!("promises   {:>9} checks  broken", "");
    for one in &report.invariants {
        println!("  {:>16}  {:>6}  {}", one.checks, one.violations, one.name);
    }
    for violation in &report.violations {
        println!("violation  {}", serde_json::to_string(violation)?);
    }
    Ok(())
}

/// Looks for a shorter scenario that breaks the same invariant, and writes it into `folder`, or to stderr if no folder
/// is given.
fn shorten(conditions: &Conditions, scenario: &Scenario, folder: Option<&Path>) -> Result<()> {
    let Some((short, report)) = shrink_under(conditions, scenario) else {
        return Ok(());
    };
    let text = conditions.to_toml(&short)?;
    match folder {
        Some(folder) => {
            std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
            let file = folder.join(format!("{}-{}.toml", short.name, short.seed));
            std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))?;
            eprintln!("the shortest form found is in {}", file.display());
        }
        None => eprintln!("the shortest form found:\n{text}"),
    }
    if let Some(violation) = report.violations.first() {
        eprintln!(
            "it breaks: {} (round {}): {}",
            violation.invariant, violation.round, violation.trace
        );
    }
    Ok(())
}
