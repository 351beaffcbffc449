//! `murmur audit`: recomputes what somebody claims, in a proof file or in a round of the run.

pub mod proof;
mod round;
pub mod score;

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use observer::output::usage;

use self::proof::ProofArgs;
use self::round::RoundArgs;
use crate::device::ComputeArgs;
use crate::model::source::ModelArgs;

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// The proof to check.
    #[arg(required_unless_present = "round")]
    file: Option<PathBuf>,
    #[command(flatten)]
    source: ModelArgs,
    #[command(flatten)]
    compute: ComputeArgs,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    proof: ProofArgs,
    #[command(flatten)]
    round: RoundArgs,
}

pub fn run(args: &AuditArgs) -> Result<()> {
    match (&args.file, args.round.round, &args.round.member) {
        (Some(file), ..) => proof::run(file, &args.proof, &args.source, &args.compute, args.json),
        (None, Some(round), Some(member)) => {
            let dir = args.source.dir.find()?;
            round::run(round, member, args.round.fetch, &dir, &args.compute, args.json)
        }
        _ => Err(usage("audit: name a proof file, or a member and a round")),
    }
}
