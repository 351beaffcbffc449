//! `murmur-lab rehearse`: starts `python/rehearse.py`, which plays whole runs with real peers.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python/rehearse.py");

/// Arguments of `murmur-lab rehearse`.
#[derive(Debug, Args)]
pub struct RehearseArgs {
    /// The script's options, which `murmur-lab rehearse --help` lists.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    words: Vec<OsString>,
}

/// Replaces this process by the script. It rehearses the `murmur` beside this program, unless the options name another.
pub fn run(args: &RehearseArgs) -> Result<()> {
    let own = std::env::current_exe().context("cannot find out where this program is")?;
    let error = Command::new("python3")
        .args(["-B", SCRIPT, "--program"])
        .arg(own.with_file_name("murmur"))
        .args(&args.words)
        .exec();
    Err(error).context("cannot start python3; the rehearsal needs Python 3.10 or newer")
}
