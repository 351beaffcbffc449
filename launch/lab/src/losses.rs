//! `murmur-lab plot`: draws the losses that peers have logged.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::types::PeerId;
use murmur::demo::losses::draw_losses;
use murmur::demo::summary::Figures;
use observer::events::{self, Event, Line};
use observer::output::usage;

/// Arguments of `murmur-lab plot`.
#[derive(Debug, Args)]
pub struct PlotArgs {
    /// A peer's directory, or a folder with several of them, such as a demo's.
    dir: PathBuf,
    /// Folder for loss.svg [default: DIR].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Draws the losses of the peers in a folder. `loss.svg` goes into `--out`, or else into the same folder.
///
/// # Errors
/// No peer in the folder has decided a round (exit code 2), or a file cannot be written.
pub fn run(args: &PlotArgs) -> Result<()> {
    let figures = Figures::of(&logs(&args.dir));
    if figures.rounds.is_empty() {
        return Err(usage(format!(
            "{}: no peer has decided a round there; name a peer's directory, or a folder of several",
            args.dir.display()
        )));
    }
    let out = args.out.as_ref().unwrap_or(&args.dir);
    std::fs::create_dir_all(out).with_context(|| format!("cannot make {}", out.display()))?;
    println!("{}", draw_losses(&figures, out)?.display());
    Ok(())
}

/// The event logs in `dir` and in its subfolders, each with the id of its peer.
fn logs(dir: &Path) -> Vec<(PeerId, Vec<Line>)> {
    let mut folders: Vec<PathBuf> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    folders.sort();
    folders.insert(0, dir.to_owned());
    let log = |folder: &PathBuf| {
        let lines = events::read(folder);
        let id = lines.iter().find_map(|line| match line.event {
            Event::Started { peer, .. } => Some(peer),
            _ => None,
        })?;
        Some((id, lines))
    };
    folders.iter().filter_map(log).collect()
}
