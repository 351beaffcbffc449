//! `murmur demo`: a whole run on one machine.
//!
//! Several peers, each a process, train one model on real text. After a third of the rounds, the demo kills one of them
//! (SIGKILL) and restarts it some rounds later. After half of the rounds, a new peer joins with a ticket. The final report
//! comes from the files of the peers: their event logs ([`summary`]), ledgers and models. It ends with the table of
//! `murmur payout`.

pub mod cheat;
pub mod losses;
mod open;
pub mod plot;
mod report;
mod rescue;
mod script;
mod story;
pub mod summary;
pub mod swarm;
mod tuning;
mod validators;

use std::path::PathBuf;

use anyhow::{Result, bail};
use clap::Args;
use observer::output::{Progress, print_json};
use observer::peer_dir::PeerDir;

use self::cheat::{Cheat, corrupt};
use self::script::ScriptArgs;
use self::swarm::SwarmArgs;
use crate::commands::member::PeerOptions;
use crate::peer::lifecycle::session::ChangeNode;
use crate::peer::lifecycle::supervisor::Supervisor;

#[derive(Debug, Args)]
pub struct DemoArgs {
    #[command(flatten)]
    script: ScriptArgs,
    #[command(flatten)]
    swarm: SwarmArgs,
    /// Show another story: the members ruin their model by vote, go back to an earlier one, add a text, and end the run.
    #[arg(long, conflicts_with_all = ["rounds", "kill", "cheat"])]
    rescue: bool,
    /// Show an open run whose founder is its only validator: strangers get in by its entry test and are paid, and cheats do not last. Without --cheat, two of them collude.
    #[arg(long, conflicts_with_all = ["rounds", "kill", "rescue"])]
    open: bool,
    /// Show a run with this many validators: they catch a cheat among three strangers, and the run waits while too many of them are away.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=10), conflicts_with_all = ["rounds", "kill", "rescue", "open", "peers"])]
    validators: Option<u8>,
    /// Print the report as one JSON object, and the progress on stderr.
    #[arg(long)]
    json: bool,
}

/// The hidden command `murmur peer`.
#[derive(Debug, Args)]
pub struct PeerArgs {
    /// Folder with the peer's key, settings and data.
    #[arg(long)]
    dir: PathBuf,
    /// Cheat in this way.
    #[arg(long, value_enum)]
    cheat: Option<Cheat>,
    /// Train up to this round.
    #[arg(long)]
    rounds: Option<u64>,
    #[command(flatten)]
    peer: PeerOptions,
}

/// Runs one peer of the demo. Its directory must already contain the run's configuration and data.
pub fn run_peer(args: &PeerArgs) -> Result<()> {
    let dir = PeerDir::find(Some(&args.dir))?;
    let local = args.peer.applied_to(dir.own_settings()?);
    let change = args
        .cheat
        .map(|cheat| Box::new(move |node| corrupt(node, cheat)) as ChangeNode);
    Supervisor::embedded(args.rounds, change)?.run(dir, local)
}

pub fn run(args: &DemoArgs) -> Result<()> {
    let progress = Progress::new(args.json);
    if args.rescue {
        return rescue::run(&args.swarm, &progress, args.json);
    }
    if args.open {
        return open::run(&args.swarm, &progress, args.json);
    }
    if let Some(count) = args.validators {
        return validators::run(&args.swarm, count.into(), &progress, args.json);
    }
    let mut swarm = swarm::prepare(&tuning::tuned(&args.swarm, args.script.rounds)?, &progress)?;
    tuning::vest_early(&args.swarm, &mut swarm)?;
    let outcome = script::run(&args.script, &mut swarm, &progress);
    let stubborn = swarm::stop(&mut swarm.peers, script::PATIENCE);
    for id in &stubborn {
        progress.note(&format!("{} did not stop within 30 s and was killed", id.short()));
    }
    if let Err(error) = outcome {
        progress.line(&format!("All files are kept in {}.", swarm.folder.display()));
        return Err(error);
    }
    let report = report::report(&args.script, &swarm, &progress)?;
    if args.json {
        print_json(&report)?;
    }
    if !report.ok {
        bail!("the demo did not show what it should: {}", report.faults.join("; "));
    }
    progress.head("\nTry next");
    progress.line(match swarm.cheats.is_empty() {
        true => "  murmur demo --cheat skip    One peer claims false work, and the others catch it.",
        false => "  murmur demo --open          Strangers get into a public run, and cheats among them do not last.",
    });
    progress.line("  murmur new small            Starts a run of your own, and prints a ticket for your friends.");
    progress.line(&format!(
        "To export the demo's model for Ollama: murmur export --dir {} model --gguf",
        observer::output::quoted(&report.with_model)
    ));
    Ok(())
}
