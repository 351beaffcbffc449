//! `murmur offer`: a sponsor offers money to a run's members (`launch/contracts/src/Offers.sol`).

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::statements::final_points;
use coordinatorless::evm::{Address, number};

use super::ledger::state_after;
use super::payout::accepted::Accepted;
use super::payout::sending::{Call, SendArgs};
use crate::ethereum::{Argument, bytes, call, list};
use crate::events::Status;
use crate::output::{thousands, usage};
use crate::peer_dir::DirArg;

#[derive(Debug, Args)]
pub struct OfferArgs {
    /// Address of the contract that lists all offers (`launch/contracts/src/Offers.sol`).
    #[arg(long, value_name = "ADDRESS")]
    offers: Address,
    /// Address of the token in which members are paid.
    #[arg(long, value_name = "ADDRESS")]
    token: Address,
    /// Price of 1,000,000,000,000 points, in the token's smallest unit.
    #[arg(long, value_name = "N")]
    price: u128,
    /// Money to offer, in the token's smallest unit.
    #[arg(long, value_name = "N")]
    amount: u128,
    /// Account that gets back what nobody has earned.
    #[arg(long, value_name = "ADDRESS")]
    sponsor: Address,
    /// Pay for points that became final after this round [default: the last signed statement of the ledger]. 0 pays for all.
    #[arg(long, value_name = "R")]
    since: Option<u64>,
    /// Ticket of the run, with which machines that look for work join it [default: this peer's own].
    #[arg(long)]
    ticket: Option<String>,
    /// URL of a node of the token's chain.
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL")]
    rpc: Option<String>,
    #[command(flatten)]
    dir: DirArg,
    #[command(flatten)]
    send: SendArgs,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &OfferArgs) -> Result<()> {
    let dir = args.dir.find()?;
    if args.send.is_wanted() && args.rpc.is_none() {
        return Err(usage("--send needs --rpc URL, a node of the token's chain"));
    }
    let ticket = match &args.ticket {
        Some(ticket) => ticket.clone(),
        None => Status::of(&dir)?.fresh_ticket(&dir)?.to_owned(),
    };
    let accepted = Accepted::read(&dir)?;
    // The new contract starts from a *statement*: the final points of all members after some round, signed by the
    // voters. It pays only for points that became final later.
    let known = |round: u64| args.since.is_none_or(|since| round <= since);
    let start = accepted
        .statements
        .iter()
        .rfind(|signed| known(signed.statement.round.0));
    let (latest, settled) = match (start, args.since) {
        (Some(signed), _) => {
            let round = signed.statement.round;
            (
                signed.statement.words(),
                final_points(&state_after(&dir, Some(round))?.ledger),
            )
        }
        (None, Some(0)) => (accepted.first_words(), Vec::new()),
        (None, Some(since)) => {
            return Err(usage(format!(
                "--since {since}: the members have signed no statement about this round or an earlier one; 0 pays for all points"
            )));
        }
        (None, None) => (accepted.first_words(), accepted.first_points.clone()),
    };
    let terms = vec![
        dir.checked_config()?.id().0,
        args.token.word(),
        number(args.price),
        args.sponsor.word(),
    ];
    let settled = settled.iter().map(|one| [one.member.0, number(one.points)]);
    let offer = call(
        "offer((bytes32,address,uint256,address),(uint64,bytes32,uint256,bytes32,bytes32),(bytes32,uint256)[],uint256,string)",
        &[
            Argument::Fixed(terms),
            Argument::Fixed(latest.to_vec()),
            list(settled),
            Argument::Fixed(vec![number(args.amount)]),
            bytes(ticket.as_bytes()),
        ],
    );
    let approval = [Argument::Fixed(vec![args.offers.word(), number(args.amount)])];
    let calls = [
        Call {
            what: format!("Let the contract take {} of the token", thousands(args.amount)),
            to: args.token,
            data: call("approve(address,uint256)", &approval),
        },
        Call {
            what: "Offer the money".to_owned(),
            to: args.offers,
            data: offer,
        },
    ];
    args.send.finish(args.rpc.as_deref(), &calls, false, args.json)
}
