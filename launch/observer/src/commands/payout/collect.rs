//! The commands of `murmur payout` for contracts: these learn what the members have signed, pay them, and destroy money
//! that was at stake for a cheat.

use anyhow::Result;
use clap::Subcommand;
use coordinatorless::chain::statements::signing_key;

use super::check;
use super::claim::{self, ClaimArgs};
use super::known::{self, AnnounceArgs, ContractArgs};
use super::refund::{self, RefundArgs};
use super::slash::{self, SlashArgs};
use super::state::{self, StateArgs};
use crate::ethereum::hex;
use crate::peer_dir::{DirArg, PeerDir};

#[derive(Debug, Subcommand)]
pub enum ContractCommand {
    /// Brings a sponsor's contract the statements of the ledger that the members have signed.
    #[command(
        after_help = "Example:\n  murmur payout state 0x5FbDB2315678afecb367f032d93F642f64180aa3 --rpc http://127.0.0.1:8545 --send --key-file key"
    )]
    State(StateArgs),
    /// Brings a sponsor's contract the newest statements, and lets it pay this peer, or other members.
    #[command(after_help = "Example:\n  murmur payout claim --rpc http://127.0.0.1:8545 --send --key-file key")]
    Claim(ClaimArgs),
    /// Destroys the money that an operator has put at stake, if the run has convicted its member of false work.
    #[command(
        after_help = "Example:\n  murmur payout slash 0x5FbDB2315678afecb367f032d93F642f64180aa3 0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266 \
        --rpc http://127.0.0.1:8545 --send --key-file key"
    )]
    Slash(SlashArgs),
    /// Prints the secret key of the account to which contracts pay this peer if it has no payout address.
    #[command(after_help = "Example:\n  murmur payout key --dir ~/murmur")]
    Key(DirArg),
    /// Compares a sponsor's contract with the run, and shows the money in it.
    #[command(
        after_help = "Example:\n  murmur payout check 0x5FbDB2315678afecb367f032d93F642f64180aa3 --rpc http://127.0.0.1:8545"
    )]
    Check(ContractArgs),
    /// Returns a contract's unearned money to its sponsor, four weeks after the contract's last statement.
    #[command(after_help = "Example:\n  murmur payout refund --rpc http://127.0.0.1:8545 --send --key-file key")]
    Refund(RefundArgs),
    /// Tells the members of a contract, if this peer is a validator or a voter. `murmur offer` does that by itself.
    #[command(
        after_help = "Example:\n  murmur payout announce 0x5FbDB2315678afecb367f032d93F642f64180aa3 --rpc http://127.0.0.1:8545"
    )]
    Announce(AnnounceArgs),
}

pub fn run(command: &ContractCommand) -> Result<()> {
    match command {
        ContractCommand::State(args) => state::run(args),
        ContractCommand::Claim(args) => claim::run(args),
        ContractCommand::Slash(args) => slash::run(args),
        ContractCommand::Key(dir) => key(&dir.find()?),
        ContractCommand::Check(args) => check::run(args),
        ContractCommand::Refund(args) => refund::run(args),
        ContractCommand::Announce(args) => known::announce(args),
    }
}

fn key(dir: &PeerDir) -> Result<()> {
    let key = signing_key(&dir.key()?);
    eprintln!(
        "Whoever has this key can spend the money of {}. A wallet can import it.",
        key.address()
    );
    println!("{}", hex(&key.secret()));
    Ok(())
}
