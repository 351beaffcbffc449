//! `murmur-lab rehearse` and `miniature`: start the scripts that play whole runs with real peers.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/python");

#[derive(Debug, Args)]
pub struct ScriptArgs {
    /// The script's options, which `--help` lists.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    words: Vec<OsString>,
}

/// Replaces this process by the script. It runs the `murmur` beside this program, unless the options name another.
pub fn run(script: &str, args: &ScriptArgs) -> Result<()> {
    let own = std::env::current_exe().context("cannot find out where this program is")?;
    let error = Command::new("python3")
        .args(["-B", &format!("{FOLDER}/{script}"), "--program"])
        .arg(own.with_file_name("murmur"))
        .args(&args.words)
        .exec();
    Err(error).context("cannot start python3; this command needs Python 3.10 or newer")
}
