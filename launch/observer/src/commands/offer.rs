//! `murmur offer`: a sponsor offers money to a run's members (`launch/contracts/src/Offers.sol`).

mod journal;
mod once;
mod ticket;
mod trust;

use alloy_primitives::U256;
use alloy_sol_types::SolValue;
use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::evm::{Address, keccak, number};
use coordinatorless::types::Round;

use self::journal::Journal;
use self::once::{Offer, approval};
use self::ticket::TicketArgs;
use super::invite::last_state;
use super::payout::accepted::{AllSeries, Signed, ledger_at_statement};
use super::payout::sending::{Call, Outcome, SendArgs, announce, report, with_advice};
use crate::ethereum::{Account, Chain, Node, Token, abi, cost, hex};
use crate::output::{thousands, usage};
use crate::peer_dir::{DirArg, PeerDir};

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
    #[command(flatten)]
    ticket: TicketArgs,
    /// Offer the money although one key could take all of it: a signer with more than half of the signing power, or any member of a run among friends.
    #[arg(long)]
    trust_one_key: bool,
    /// Make a further offer, although this account has made the same one with this peer's directory, or has not finished another one.
    #[arg(long, requires = "send", conflicts_with = "once")]
    again: bool,
    /// Succeed without a new offer if this account has made the same one with this peer's directory. Without this option, that is an error.
    #[arg(long, requires = "send")]
    once: bool,
    /// URL of a node of the token's chain.
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL", hide_env_values = true)]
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
    let key = args.send.key()?;
    let (offer, statement_cost) = describe_offer(args, &dir)?;
    let calls = calls(&offer, offer.amount);
    let (Some(key), Some(rpc)) = (key, &args.rpc) else {
        if let Some(rpc) = &args.rpc {
            let checked = check(&Node::new(rpc)?, &offer, args.sponsor, statement_cost);
            checked.context("the calls have failed their check, which is left out without --rpc and ETH_RPC_URL")?;
        }
        return report(&calls, &[Outcome::Printed, Outcome::Printed], args.json);
    };
    let node = Node::new(rpc)?;
    let token = check(&node, &offer, key.address(), statement_cost)?;
    // The ticket and the newest statement change by themselves, so they do not tell two commands apart.
    let since = args.since.map_or([0xff; 32], |since| number(since.into()));
    let name = [args.offers.word(), number(args.amount), since];
    let name = [&offer.terms.abi_encode(), name.as_flattened()].concat();
    let mut journal = Journal::open(&dir, Chain::of(&node)?, key.address(), hex(&keccak(&name)))?;
    journal.choose(args.again)?;
    let mut account = Account::open(&node, &key, &dir)?;
    let outcomes = offer.make(&node, &mut account, &token, &mut journal);
    let outcomes = outcomes.map_err(with_advice)?;
    if let Outcome::Found(contract) = outcomes[1]
        && journal.entry().is_some_and(|entry| entry.contract == Some(contract))
        && !args.once
    {
        return Err(usage(format!(
            "this account has made the same offer before, so no money was sent; the money is in the contract {contract}. To add money, send tokens to that contract, or make a further offer with --again"
        )));
    }
    report(&calls, &outcomes, args.json)?;
    // Only now does --again make a second offer: the user has been told of the first.
    journal.close()
}

/// Returns the approval and the offer. The offer moves `amount`.
fn calls(offer: &Offer, amount: u128) -> [Call; 2] {
    [
        Call {
            what: format!("Let the contract take {} of the token", thousands(offer.amount)),
            to: offer.token(),
            data: approval(offer.offers, offer.amount),
        },
        Call {
            what: "Offer the money".to_owned(),
            to: offer.offers,
            data: offer.data(amount),
        },
    ]
}

/// Checks that the contracts exist on the node's chain, and announces the offer.
fn check(node: &Node, offer: &Offer, sender: Address, statement_cost: u128) -> Result<Token> {
    // A call of an address without code succeeds, and that address would keep the right to take the money.
    node.require_offers(offer.offers)?;
    let token = Token::read(node, offer.token())?;
    token.balance(node, offer.offers)?;
    let (amount, price) = (token.amount(offer.amount), token.amount(offer.price()));
    let amount = format!("{amount}, at {price} for 1,000,000,000,000 points");
    // The node can estimate an offer of no money before the approval, and that takes nearly the same gas.
    announce(node, Some(&token), &amount, &calls(offer, 0), Some(sender))?;
    if let Some(statements) = offer.amount.checked_div(statement_cost) {
        eprintln!(
            "covers   {} of the run's statements, at {} each",
            thousands(statements),
            token.amount(statement_cost)
        );
    }
    Ok(token)
}

/// Returns the offer, and what the run's newest statement would have cost at its price; 0 if that is unknown.
fn describe_offer(args: &OfferArgs, dir: &PeerDir) -> Result<(Offer, u128)> {
    let (state, config) = last_state(dir)?;
    let run = dir.checked_config()?.id();
    let all = AllSeries::read(dir)?;
    let accepted = &all.present;
    // The new contract starts from a *statement*: the final points of all members after some round, signed by the
    // voters. It pays only for points that became final later.
    let is_known = |signed: &&Signed| args.since.is_none_or(|since| signed.statement.round.0 <= since);
    let present = accepted.statements.iter().rfind(is_known);
    let start = present
        .map(|signed| (signed.statement.clone(), signed))
        .or_else(|| all.continuation(Round(args.since?)));
    let (latest, settled) = match (start, args.since) {
        (Some((latest, signed)), _) => (latest, ledger_at_statement(dir, signed.statement.round)?.points),
        (None, Some(0)) => (accepted.first_state(), Vec::new()),
        (None, Some(since)) => {
            return Err(usage(format!(
                "--since {since}: the members have signed no statement about this round or an earlier one; 0 pays for all points"
            )));
        }
        (None, None) => (accepted.start_state(), accepted.first_points.clone()),
    };
    trust::check(&state, accepted, &latest, args.trust_one_key)?;
    let terms = abi::Terms {
        run: run.0.into(),
        token: args.token.0.into(),
        price: U256::from(args.price),
        sponsor: args.sponsor.0.into(),
    };
    let settled = settled.iter().map(|one| abi::Settled {
        member: one.member.0.into(),
        points: U256::from(one.points),
    });
    let points = match &accepted.statements[..] {
        [.., before, last] => last.statement.points.saturating_sub(before.statement.points),
        _ => 0,
    };
    let offer = Offer {
        offers: args.offers,
        terms,
        amount: args.amount,
        latest,
        settled: settled.collect(),
        ticket: args.ticket.published(dir, run, state.view(&config).is_open())?,
    };
    Ok((offer, cost(points, args.price)))
}
