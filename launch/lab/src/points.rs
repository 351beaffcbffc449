//! `murmur-lab points`: the time to build the Merkle tree from which contracts pay many members.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::ledger::{Account, Ledger};
use coordinatorless::chain::statements::{FinalPoints, final_points, points_tree};
use coordinatorless::types::{Hash, PeerId};
use observer::output::file::FileKind;
use observer::output::{print_json, thousands};
use serde_json::json;

const VALUES_FILE: FileKind = FileKind {
    name: "list of a tree's values",
    matches: |start| start.starts_with(b"[[\"0x"),
};

#[derive(Debug, Args)]
pub struct PointsArgs {
    /// Members with points, each with its own payout address.
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    members: u32,
    /// Also write the values of the tree to this file, as JSON, so that another library can build the same tree.
    #[arg(long, value_name = "FILE")]
    values: Option<PathBuf>,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// # Errors
/// The file cannot be written.
pub fn run(args: &PointsArgs) -> Result<()> {
    let ledger = ledger(args.members);
    let started = Instant::now();
    let points = final_points(&ledger);
    let tree = points_tree(&points);
    let (root, secs) = (format!("0x{}", Hash(tree.root())), started.elapsed().as_secs_f64());
    if let Some(file) = &args.values {
        write(file, &points)?;
    }
    if args.json {
        return print_json(&json!({"members": points.len(), "secs": secs, "root": root}));
    }
    println!("members  {}", thousands(points.len() as u128));
    println!("time     {secs:.2} s");
    println!("root     {root}");
    Ok(())
}

/// A ledger in which every account has an address and final points.
fn ledger(members: u32) -> Ledger {
    let account = |id: PeerId| Account {
        address: format!("0x{}", &id.to_string()[..40]),
        vested: u128::from(id.0[0]) + 1,
        ..Account::new(id)
    };
    let ids = (0..members).map(|number| PeerId(Hash::of(&number.to_le_bytes()).0));
    Ledger::of(0, ids.map(account).collect())
}

fn write(file: &Path, points: &[FinalPoints]) -> Result<()> {
    let mut out = Vec::new();
    for (index, one) in points.iter().enumerate() {
        let start = if index == 0 { '[' } else { ',' };
        writeln!(
            out,
            "{start}[\"0x{}\",\"{}\",\"{}\"]",
            one.member, one.account, one.points
        )?;
    }
    writeln!(out, "]")?;
    VALUES_FILE.write(file, &out)
}
