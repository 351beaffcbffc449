//! `murmur seat`: shows who has taken this validator's invitations, and proposes to name these members as validators.

use anyhow::{Result, bail};
use clap::Args;
use observer::output::{count, usage};
use observer::owners::{self, Owners};
use observer::peer_dir::DirArg;
use observer::validators::tolerance;

use super::vote::{Signer, SignerArgs};
use crate::peer::attendance::confirm;
use crate::peer::seating::{self, COMPARE_IDS};

#[derive(Debug, Args)]
pub struct SeatArgs {
    /// Do not ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &SeatArgs) -> Result<()> {
    let signer = Signer::open(&SignerArgs::of_peer(&args.dir))?;
    let Signer { first, chain, dir, .. } = &signer;
    let Some(present) = chain.validators().filter(|_| chain.is_validator(&signer.keys.id())) else {
        return Err(usage("only a validator can name further ones, and this peer is none"));
    };
    let Some(owners) = Owners::read(dir) else {
        return Err(usage(
            "this peer awaits no owners; invite some with `murmur invite --owners N`",
        ));
    };
    let (candidates, awaited) = (owners.candidates(chain, first), owners.awaited(chain));
    if candidates.is_empty() {
        return Err(usage(
            "no present member has taken a valid invitation of this peer; wait until `murmur status` lists the owners",
        ));
    }
    seating::must_be_awaited(&candidates, awaited, dir)?;
    eprintln!(
        "The invitation was taken by {} of {}: {}. {COMPARE_IDS}\nWith them, {}.",
        candidates.len(),
        count(awaited as u64, "owner"),
        owners::in_words(&candidates, dir),
        tolerance(present.count() + candidates.len())
    );
    if !args.yes && !confirm("Name them as validators?", "to name them, add --yes")? {
        bail!("nothing was proposed");
    }
    let id = seating::propose(&candidates, chain, first, dir)?;
    signer.must_be_taken(id)?;
    signer.report(id, args.json)
}
