//! Commands that need no libtorch, and the options that all commands have. Each module defines the arguments of its commands and runs them. The
//! doc comments of arguments are the `--help` texts, and `help` describes the commands themselves.

mod current;
mod help;
pub mod invite;
pub mod ledger;
mod offer;
pub mod payout;
mod relay;
pub mod rest;
mod service;
mod status;
mod watch;
mod web;
mod work;

use std::ffi::OsString;

use anyhow::Result;
use clap::{Args, FromArgMatches, Subcommand};

pub use self::help::{described, outline};
use crate::output::DEFAULT_LOG;
use crate::peer_dir::DirArg;

/// Options of every command.
#[derive(Debug, Args)]
struct Options {
    /// Messages to print on stderr: error, warn, info, debug or trace, or by part, such as murmur=debug,iroh=info.
    #[arg(
        long,
        global = true,
        env = "MURMUR_LOG",
        value_name = "FILTER",
        default_value = DEFAULT_LOG,
        hide_default_value = true
    )]
    log: String,
}

/// Defines the program `murmur` with its options, but without commands.
pub fn program() -> clap::Command {
    Options::augment_args(clap::Command::new("murmur").bin_name("murmur"))
        .version(env!("CARGO_PKG_VERSION"))
        .about("Trains one language model on many computers whose owners need not trust each other")
        .max_term_width(110)
        .after_help(
            "Exit code: 0 success, 1 failure, 2 wrong usage or input, 3 this peer is banned from the run, 4 the model is ruined.\nExample:\n  murmur demo",
        )
        .subcommand_required(true)
        .arg_required_else_help(true)
}

/// Reads the arguments of a process, which must name one of the commands `C`. Returns the command, and the filter for log messages. If the arguments are
/// wrong or ask for help, prints a message and ends the process.
pub fn parse<C: Subcommand>(arguments: impl IntoIterator<Item = OsString>) -> (C, String) {
    let program = || C::augment_subcommands(program());
    let matches = crate::arguments::read(help::grouped(program()), arguments).unwrap_or_else(|error| error.exit());
    let parsed =
        C::from_arg_matches(&matches).and_then(|command| Ok((command, Options::from_arg_matches(&matches)?.log)));
    parsed.unwrap_or_else(|error| error.format(&mut program()).exit())
}

#[derive(Debug, Subcommand)]
#[command(mut_subcommands = described)]
pub enum Command {
    #[command(after_help = "Example:\n  murmur status --dir ~/murmur --json")]
    Status(status::StatusArgs),
    #[command(after_help = "Example:\n  murmur join $(murmur ticket --dir ~/murmur)")]
    Ticket(DirArg),
    #[command(
        after_help = "Example:\n  murmur wait --dir ~/murmur --until 'round>=10' --until 'members>=3' --timeout 600"
    )]
    Wait(status::WaitArgs),
    #[command(after_help = "Example:\n  murmur watch --dir ~/murmur")]
    Watch(watch::WatchArgs),
    #[command(after_help = "Example:\n  murmur web --dir ~/murmur\n  murmur web --dir ~/murmur --public")]
    Web(web::WebArgs),
    #[command(subcommand, after_help = "Example:\n  murmur ledger verify --dir ~/murmur")]
    Ledger(ledger::LedgerCommand),
    #[command(after_help = "Example:\n  murmur payout --dir ~/murmur\n  murmur payout --csv > payout.csv")]
    Payout(payout::PayoutArgs),
    #[command(
        after_help = "Example:\n  murmur work --token 0xe7f1725E7734CE288F8367e1Bb143E90bb3F0512 --rpc http://127.0.0.1:8545 -- --max-upload 5M"
    )]
    Work(work::WorkArgs),
    #[command(
        after_help = "Example:\n  murmur offer --budget 50 --token 0xe7f1725E7734CE288F8367e1Bb143E90bb3F0512 --rpc http://127.0.0.1:8545 --send --key-file key"
    )]
    Offer(offer::OfferArgs),
    #[command(
        after_help = "Example:\n  murmur relay --bind 0.0.0.0:3340\n  murmur join murmur2abc… --relay http://203.0.113.7:3340"
    )]
    Relay(relay::RelayArgs),
    #[command(subcommand, after_help = "Example:\n  murmur service install --dir ~/murmur")]
    Service(service::ServiceCommand),
}

pub fn run(command: Command) -> Result<()> {
    match command {
        Command::Status(args) => status::status(&args),
        Command::Ticket(args) => invite::ticket(&args),
        Command::Wait(args) => status::wait(&args),
        Command::Watch(args) => watch::run(&args),
        Command::Web(args) => web::run(&args),
        Command::Ledger(command) => ledger::run(&command),
        Command::Payout(args) => payout::run(&args),
        Command::Work(args) => work::run(&args),
        Command::Offer(args) => offer::run(&args),
        Command::Relay(args) => relay::run(&args),
        Command::Service(command) => service::run(&command),
    }
}
