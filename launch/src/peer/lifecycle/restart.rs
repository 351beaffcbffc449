//! Replaces a peer's process around a rest. That frees all memory, also on the GPU, and keeps the process id.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Args;
use observer::commands::rest::RESTING;
use observer::peer_dir::{MachineOptions, NetworkOptions, PeerDir};

use crate::peer::state::invocation::Invocation;

/// Becomes the process of a resting peer. Returns only if that fails.
pub fn rest(dir: &PeerDir, invocation: &Invocation) -> Result<()> {
    replace_process(Some(RESTING), dir, invocation)
}

/// Becomes a new start of the peer. Returns only if that fails.
pub fn start_again(dir: &PeerDir, invocation: &Invocation) -> Result<()> {
    replace_process(None, dir, invocation)
}

/// Returns the arguments that continue an invocation. `given` are those of this process, whose `--log` stays.
pub fn arguments(dir: &PeerDir, invocation: &Invocation, given: &[OsString]) -> Result<Vec<OsString>> {
    let mut words = vec!["join".into(), "--dir".into(), std::path::absolute(dir.path())?.into()];
    words.push(format!("--invocation={}", serde_json::to_string(invocation)?).into());
    if let Some(at) = given
        .iter()
        .position(|word| word.as_encoded_bytes().starts_with(b"--log"))
    {
        words.extend(given[at..].iter().take(1 + usize::from(given[at] == "--log")).cloned());
    }
    Ok(words)
}

fn replace_process(first_word: Option<&str>, dir: &PeerDir, invocation: &Invocation) -> Result<()> {
    let program = observer::program::beside("murmur")?;
    let given: Vec<OsString> = std::env::args_os().collect();
    let mut command = Command::new(&program);
    command.args(first_word).args(arguments(dir, invocation, &given)?);
    // The peer has stored its options. A variable must not win over the option that has overridden it.
    let options = NetworkOptions::augment_args(MachineOptions::augment_args(clap::Command::new("join")));
    for variable in options.get_arguments().filter_map(clap::Arg::get_env) {
        command.env_remove(variable);
    }
    Err(command.exec()).with_context(|| {
        format!(
            "this peer cannot rest without {}; install Murmur again",
            program.display()
        )
    })
}
