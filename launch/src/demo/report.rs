//! The final report of the demo, from the files of its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use coordinatorless::types::{Hash, PeerId};
use observer::commands::ledger::{self, Verified};
use observer::events::{self, Entry, Event, EventLog, Line};
use observer::held_out::HeldOutLosses;
use observer::output::{Progress, count, thousands};
use observer::peer_dir::PeerDir;
use serde::Serialize;
use serde_json::Value;
use tch::Device;
use trainer::eval::HeldOut;
use trainer::generate::GenerateOptions;

use super::cheat::Cheat;
use super::losses::draw_losses;
use super::script::{Kill, ScriptArgs};
use super::summary::{Caught, Figures, PeerFigures, matches, proven};
use super::swarm::Swarm;
use crate::commands::generate::Speaker;
use crate::peer::divergence::FAR_WORSE;
use crate::peer_files::dataset;

/// Number of held-out sequences to evaluate.
const EVALUATED: u64 = 200;

/// The output of `murmur demo --json`.
#[derive(Debug, Serialize)]
pub struct Report {
    /// Whether `faults` is empty.
    pub ok: bool,
    rounds: u64,
    tokens: u64,
    loss_first: Option<f64>,
    loss_last: Option<f64>,
    val_loss: f64,
    seconds: f64,
    peers: Vec<PeerFigures>,
    killed: Vec<PeerId>,
    rejoined: Vec<PeerId>,
    joined: Vec<PeerId>,
    roots_equal: bool,
    /// The number of audits that have matched, for each member that has any.
    audits_matched: BTreeMap<PeerId, u64>,
    /// The output of `murmur payout --json`.
    payout: Value,
    /// Path of the plot of the losses.
    plot: String,
    dir: String,
    sample: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    cheats: Option<BTreeSet<PeerId>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    caught: Option<Vec<CaughtCheat>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    accused_honest: Option<BTreeSet<PeerId>>,
    /// Everything that the demo should have shown and did not.
    pub faults: Vec<String>,
    /// The directory of a peer that has the last model.
    #[serde(skip)]
    pub(super) with_model: std::path::PathBuf,
}

#[derive(Debug, Serialize)]
struct CaughtCheat {
    id: PeerId,
    /// The kind of cheat, or `None` if the peer was honest.
    cheat: Option<String>,
    round: u64,
    rel_l2: f64,
    bound: f64,
}

/// Evaluates the run and prints the report.
///
/// # Errors
/// Files of the peers are missing or damaged.
pub fn report(args: &ScriptArgs, swarm: &Swarm, progress: &Progress) -> Result<Report> {
    // A peer that has reached the last round has the final model.
    let source = swarm
        .peers
        .iter()
        .rev()
        .max_by_key(|peer| last_round(&peer.dir))
        .filter(|peer| last_round(&peer.dir) >= args.rounds)
        .context("no peer has the last round")?;
    let mut speaker = Speaker::open(&source.dir, Device::Cpu)?;
    let found = evaluate(&source.dir, &mut speaker)?;
    let val_loss = found.loss;
    let round = speaker.version.map_or(0, |version| version.round);
    EventLog::open(source.dir.path())?.log(Entry::Event(Event::Eval {
        round,
        val_loss: found.loss,
        bits_per_byte: found.bits_per_byte,
    }))?;
    let logs: Vec<(PeerId, Vec<Line>)> = swarm
        .peers
        .iter()
        .map(|peer| (peer.id, events::read(peer.dir.path())))
        .collect();
    let figures = Figures::of(&logs);
    let verified: Vec<(PeerId, Result<Verified>)> = swarm
        .peers
        .iter()
        .map(|peer| (peer.id, ledger::verify(&peer.dir)))
        .collect();
    let options = GenerateOptions {
        max_tokens: 300,
        seed: swarm.seed,
        ..GenerateOptions::default()
    };
    let sample = speaker.say("KING.", &options, false)?;
    let cheats: Option<BTreeSet<PeerId>> = (!swarm.cheats.is_empty()).then(|| swarm.cheats.keys().copied().collect());
    let proven = proven(&figures, &logs);
    let mut faults = faults(args, &swarm.cheats, &figures, &verified, &proven);
    let start = HeldOutLosses::read(source.dir.path()).and_then(|losses| losses.main()?.first.loss);
    if !val_loss.is_finite() || start.is_some_and(|start| val_loss > start + FAR_WORSE) {
        faults.push(format!("the model is ruined: its held-out loss is {val_loss:.2}"));
    }
    let (plot, audits_matched) = (draw_losses(&figures, &swarm.folder)?, matches(&logs));
    print_model(progress, &figures, val_loss, &sample, &plot);
    print_work(progress, &figures, &verified, &audits_matched);
    progress.head("\nEach member's share, by `murmur payout`");
    progress.line(source.ask(&["payout"])?.trim_end());
    let payout: Value = serde_json::from_str(&source.ask(&["payout", "--json"])?)?;
    if payout["points"] != 0 {
        progress.line(&format!(
            "The points of the last {} are not final yet: a member that is caught cheating would lose them.",
            count(swarm.config.rewards.vesting_rounds, "round")
        ));
    }
    let losses = figures.losses();
    Ok(Report {
        ok: faults.is_empty(),
        rounds: figures.rounds.keys().next_back().copied().unwrap_or(0),
        tokens: figures.tokens(),
        loss_first: losses.first().map(|point| point.1),
        loss_last: losses.last().map(|point| point.1),
        val_loss,
        seconds: figures.seconds,
        killed: figures.killed.clone(),
        rejoined: figures.rejoined.clone(),
        joined: figures.joined.clone(),
        roots_equal: figures.roots_equal(),
        audits_matched,
        payout,
        plot: plot.to_string_lossy().into_owned(),
        dir: swarm.folder.to_string_lossy().into_owned(),
        with_model: source.dir.path().to_owned(),
        sample,
        caught: cheats.is_some().then(|| {
            proven
                .iter()
                .map(|caught| caught_cheat(caught, &swarm.cheats))
                .collect()
        }),
        accused_honest: cheats.is_some().then(|| honest_accused(&figures, &swarm.cheats)),
        cheats,
        peers: figures.peers,
        faults,
    })
}

/// Returns the honest peers that an honest auditor accused.
fn honest_accused(figures: &Figures, cheats: &BTreeMap<PeerId, Cheat>) -> BTreeSet<PeerId> {
    let honest = figures
        .accused
        .iter()
        .filter(|(auditor, member)| !cheats.contains_key(auditor) && !cheats.contains_key(member));
    honest.map(|(_, member)| *member).collect()
}

fn caught_cheat(caught: &Caught, cheats: &BTreeMap<PeerId, Cheat>) -> CaughtCheat {
    CaughtCheat {
        id: caught.id,
        cheat: cheats.get(&caught.id).map(|kind| kind.name()),
        round: caught.round,
        rel_l2: caught.rel_l2,
        bound: caught.bound,
    }
}

fn last_round(dir: &PeerDir) -> u64 {
    let rounds = events::read(dir.path())
        .into_iter()
        .filter_map(|line| match line.event {
            Event::RoundDecided { round, .. } => Some(round),
            _ => None,
        });
    rounds.max().unwrap_or(0)
}

/// Measures the final model's loss on held-out text.
fn evaluate(dir: &PeerDir, speaker: &mut Speaker) -> Result<HeldOut> {
    speaker.held_out(&dataset(dir, &dir.run_config()?)?, EVALUATED)
}

/// Returns everything that the demo should have shown and did not.
fn faults(
    args: &ScriptArgs,
    cheats: &BTreeMap<PeerId, Cheat>,
    figures: &Figures,
    verified: &[(PeerId, Result<Verified>)],
    proven: &[Caught],
) -> Vec<String> {
    let mut faults = figures.disagreements.clone();
    let mut must = |holds: bool, fault: &str| {
        if !holds {
            faults.push(fault.to_owned());
        }
    };
    must(
        figures.rounds.len() as u64 >= args.rounds,
        "not every round is in the logs",
    );
    if args.kill != Kill::None {
        must(figures.killed.len() == 1, "not exactly one peer was killed");
        must(figures.rejoined == figures.killed, "the killed peer did not come back");
    }
    must(figures.joined.len() == 1, "the newcomer was not counted");
    must(verified.iter().all(|(_, one)| one.is_ok()), "a ledger does not verify");
    // Leaves out peers that cheat or were banned: a banned peer stops before the last record.
    let roots: Vec<Hash> = verified
        .iter()
        .filter(|(id, _)| !cheats.contains_key(id) && proven.iter().all(|caught| caught.id != *id))
        .filter_map(|(_, one)| one.as_ref().ok().map(|one| one.record))
        .collect();
    must(
        roots.windows(2).all(|pair| pair[0] == pair[1]),
        "the ledgers end in different records",
    );
    must(
        proven.iter().all(|caught| cheats.contains_key(&caught.id)),
        "an honest peer was banned",
    );
    must(
        honest_accused(figures, cheats).is_empty() || cheats.is_empty(),
        "an honest peer was accused",
    );
    let ledger = verified
        .iter()
        .find_map(|(id, one)| one.as_ref().ok().filter(|_| !cheats.contains_key(id)));
    for (id, _) in cheats.iter().filter(|(_, kind)| kind.is_banned()) {
        must(proven.iter().any(|caught| caught.id == *id), "the cheat was not caught");
        must(
            ledger.map(|ledger| ledger.points_of(id)) == Some(0),
            "the cheat kept points",
        );
    }
    for (id, verified) in verified {
        if let Err(error) = verified {
            faults.push(format!("{}: {error:#}", id.short()));
        }
    }
    faults
}

fn print_model(progress: &Progress, figures: &Figures, val_loss: f64, sample: &str, plot: &Path) {
    progress.head(&format!(
        "\nThe model writes, after {:.0} s of training",
        figures.seconds
    ));
    progress.line(&format!("KING.{}", observer::plain::for_terminal(sample.trim_end())));
    progress.head("\nLoss (lower is better)");
    let losses: Vec<f64> = figures.losses().into_iter().map(|(_, loss)| loss).collect();
    if let (Some(first), Some(last)) = (losses.first(), losses.last()) {
        progress.line(&format!("  training  {first:.4} {} {last:.4}", sparkline(&losses)));
    }
    progress.line(&format!(
        "  held out  {val_loss:.4} on text that no peer has trained on"
    ));
    progress.line(&format!("  plot      {}", plot.display()));
}

fn print_work(
    progress: &Progress,
    figures: &Figures,
    verified: &[(PeerId, Result<Verified>)],
    matches: &BTreeMap<PeerId, u64>,
) {
    let ledger = verified.iter().find_map(|(_, verified)| verified.as_ref().ok());
    progress.head("\nWho did the work");
    progress.line("  member      rounds      tokens  matching audits  points so far");
    for peer in &figures.peers {
        let fate = match (figures.killed.contains(&peer.id), figures.joined.contains(&peer.id)) {
            (true, _) => "  killed and restarted",
            (_, true) => "  joined late",
            _ => "",
        };
        progress.line(&format!(
            "  {}  {:>6}  {:>10}  {:>15}  {:>13}{fate}",
            peer.id.short(),
            peer.counted,
            thousands(peer.tokens),
            matches.get(&peer.id).unwrap_or(&0),
            thousands(ledger.map_or(0, |ledger| ledger.points_of(&peer.id)))
        ));
    }
    if figures.roots_equal() && verified.iter().all(|(_, verified)| verified.is_ok()) {
        progress.line("  All peers had the same model after every round, bit for bit, and their records are correct.");
    }
}

/// Maximum number of bars in a sparkline.
const SPARKLINE: usize = 60;

/// Draws values as a line of bars, one for each value or, if there are too many, one for each group of neighbouring
/// values.
fn sparkline(values: &[f64]) -> String {
    const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let lowest = values.iter().copied().fold(f64::INFINITY, f64::min);
    let highest = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let bar = |values: &[f64]| {
        let mean = values.iter().sum::<f64>() / values.len() as f64;
        let height = (mean - lowest) / (highest - lowest).max(f64::MIN_POSITIVE);
        BARS[(height * 7.0).round() as usize]
    };
    values
        .chunks(values.len().div_ceil(SPARKLINE).max(1))
        .map(bar)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparkline_falls_with_its_values_and_fits_the_width() {
        assert_eq!(sparkline(&[5.0, 4.0, 1.5]), "█▆▁");
        assert_eq!(sparkline(&[2.0; 3]), "▁▁▁");
        assert_eq!(sparkline(&[]), "");
        let long: Vec<f64> = (0..1000).map(f64::from).collect();
        let line = sparkline(&long);
        assert!(
            line.chars().count() <= SPARKLINE && line.starts_with('▁') && line.ends_with('█'),
            "{line}"
        );
    }
}
