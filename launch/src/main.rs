//! The program `murmur`. Loading libtorch takes a third of a second, so this program does not load it. It runs the
//! commands that work without libtorch, and lists all commands. For every other command it becomes the program
//! `murmur-compute`, which lies beside it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result};
use clap::Subcommand;
// Chat templates run in this program, and that crate serves them before `main`.
use datasets as _;
use observer::arguments::process_list;
use observer::commands::{outline, program, rest};
use observer::spinning::short_spin;
use observer::{libtorch, output};

/// The version of PyTorch whose libtorch `murmur-compute` needs, if this is a build for the Python package. Other builds have
/// libtorch's folder written into them. `launch/python/prepare.sh` sets the variable.
const WHEEL_TORCH: Option<&str> = option_env!("MURMUR_WHEEL_TORCH");

fn main() -> ! {
    let words: Vec<OsString> = std::env::args_os().skip(1).collect();
    let asks = |word: &OsString| ["-h", "--help", "-V", "--version"].iter().any(|option| word == option);
    let is_ours = |word: &OsString| word.to_str().is_some_and(observer::commands::Command::has_subcommand);
    let code = match words.first() {
        _ if words.iter().all(asks) => {
            outline(program()).get_matches();
            0
        }
        Some(first) if first == rest::RESTING => output::run(output::DEFAULT_LOG, || match rest::wait(&words[1..])? {
            true => become_compute(&words[1..]),
            false => Ok(()),
        }),
        Some(first) if is_ours(first) => {
            let (command, log) = observer::commands::parse(std::env::args_os());
            output::run(&log, || observer::commands::run(command))
        }
        // `murmur-compute` knows all commands, so it also explains mistakes in the command line.
        _ => output::run(output::DEFAULT_LOG, || become_compute(&words)),
    };
    output::exit(code)
}

/// Replaces this process by `murmur-compute` with the same arguments. The secret ones leave the process list.
///
/// # Errors
/// The program cannot be started, or its libtorch is missing.
fn become_compute(words: &[OsString]) -> Result<()> {
    let own = std::env::current_exe().and_then(std::fs::canonicalize);
    let own = own.context("cannot find out where this program is")?;
    let program = own.with_file_name("murmur-compute");
    let torch = WHEEL_TORCH.zip(own.parent());
    let search_path = torch.map(|(version, folder)| libtorch::search_path(version, folder));
    let mut command = Command::new(&program);
    process_list::add_arguments(&mut command, words);
    let error = command
        .arg0("murmur")
        .envs(short_spin())
        .envs(search_path.transpose()?)
        .exec();
    Err(error).with_context(|| {
        format!(
            "cannot start {}. Murmur consists of two files, murmur and murmur-compute: copy both into one folder, or install Murmur again",
            program.display()
        )
    })
}
