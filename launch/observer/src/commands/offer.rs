//! `murmur offer`: a sponsor offers money to a run's members (`launch/contracts/src/Offers.sol`).

mod journal;
mod once;
mod ticket;

use anyhow::{Result, ensure};
use clap::Args;
use coordinatorless::chain::statements::{final_points, voters_hash};
use coordinatorless::evm::{Address, Word, keccak, number};
use coordinatorless::internal::{Deciders, Validators};
use coordinatorless::types::Round;

use self::journal::Journal;
use self::once::{Offer, approval};
use super::payout::accepted::{AllSeries, Signed, ledger_at_statement};
use super::payout::contract::cost;
use super::payout::sending::{Call, Outcome, SendArgs, announce, report, with_advice};
use crate::ethereum::{Argument, Chain, Node, Token, bytes, call, hex, list};
use crate::output::{complain, describe, thousands, usage};
use crate::peer_dir::{DirArg, PeerDir};
use crate::peer_view::PeerView;
use crate::validators::keys_in_words;

/// The function of `Offers` that makes an offer.
pub(super) const OFFER: &str = "offer((bytes32,address,uint256,address),(uint64,bytes32,uint256,bytes32,bytes32),(bytes32,uint256)[],uint256,string)";
/// Gas of an offer with its approval, and for each byte of its call. It only serves to announce the fee.
const GAS: u128 = 1_800_000;
const BYTE_GAS: u128 = 550;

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
    /// Ticket of the run, with which machines that look for work join it [default: this peer's own]. It is published without the peers' IP addresses; `none` publishes no ticket.
    #[arg(long)]
    ticket: Option<String>,
    /// Publish this peer's IP addresses, and that of its relay, for ever. A run needs them unless its relay has a name.
    #[arg(long)]
    publish_address: bool,
    /// Make no offer if this account has made the same one with this peer's directory. Without this option, only an offer that was interrupted or ended with an error is not made twice.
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
    let calls = [
        Call {
            what: format!("Let the contract take {} of the token", thousands(args.amount)),
            to: args.token,
            data: approval(args.offers, args.amount),
        },
        Call {
            what: "Offer the money".to_owned(),
            to: args.offers,
            data: offer.data.clone(),
        },
    ];
    let (Some(key), Some(rpc)) = (key, &args.rpc) else {
        // Printing the calls needs no node, so a failed check is only a warning.
        let checked = args
            .rpc
            .as_ref()
            .map(|rpc| check(&Node::new(rpc)?, &offer, statement_cost));
        if let Some(Err(error)) = checked {
            complain(&format!("check this before you send the calls: {}", describe(&error)));
        }
        return report(&calls, &[Outcome::Printed, Outcome::Printed], args.json);
    };
    let node = Node::new(rpc)?;
    let token = check(&node, &offer, statement_cost)?;
    // The ticket and the newest statement change by themselves, so they do not tell two commands apart.
    let since = args.since.map_or([0xff; 32], |since| number(since.into()));
    let name = [&offer.terms[..], &[args.offers.word(), number(args.amount), since]].concat();
    let mut journal = Journal::open(
        &dir,
        Chain::of(&node)?,
        key.address(),
        hex(&keccak(name.as_flattened())),
    )?;
    journal.choose(args.once);
    let outcomes = offer.make(&node, &key, &token, &mut journal).map_err(with_advice)?;
    report(&calls, &outcomes, args.json)?;
    // Only now does the same command make a second offer: the user has been told of the first.
    journal.close()
}

/// Checks that the contracts exist on the node's chain, and announces the offer.
fn check(node: &Node, offer: &Offer, statement_cost: u128) -> Result<Token> {
    // A call of an address without code succeeds, and that address would keep the right to take the money.
    ensure!(
        node.has_function(offer.offers, OFFER)?,
        "--offers {} is no contract `Offers` on the chain {}; check the address and --rpc",
        offer.offers,
        Chain::of(node)?
    );
    let token = Token::read(node, offer.token())?;
    token.balance(node, offer.offers)?;
    let (amount, price) = (token.amount(offer.amount), token.amount(offer.price()));
    let amount = format!("{amount}, at {price} for 1,000,000,000,000 points");
    announce(node, Some(&token), &amount, GAS + BYTE_GAS * offer.data.len() as u128)?;
    if let Some(statements) = offer.amount.checked_div(statement_cost) {
        eprintln!(
            "covers   {} of the run's statements, at {} each",
            thousands(statements),
            token.amount(statement_cost)
        );
    }
    Ok(token)
}

/// Says who could take a sponsor's money without doing the work. A run `is_guarded` if it is open or private.
fn risk(deciders: Deciders<'_>, is_guarded: bool) -> Option<&'static str> {
    match (deciders, is_guarded) {
        (Deciders::Electors(_), true) | (Deciders::Validators(_), _) => None,
        (Deciders::Electors(_), false) => Some(
            "the run is neither open nor private, so strangers that get its ticket could invent work, outvote the members and take the money; first open it with `murmur propose --set open=true`",
        ),
        (Deciders::Present(_), true) => Some(
            "the run has no electors, so the members that are online decide everything, and one that is alone could take the money. Unless you trust every member, sponsor a successor with electors: `murmur new RUN --continue DIR`",
        ),
        (Deciders::Present(_), false) => Some(
            "the run is neither open nor private, and has no electors. The members that are online decide everything, so one that is alone could take the money, and so could strangers that get the ticket. Unless you trust them all, sponsor a successor with electors: `murmur new RUN --continue DIR --open`",
        ),
    }
}

/// Returns the ticket to publish, and warns of what it opens.
fn public_ticket(args: &OfferArgs, dir: &PeerDir) -> Result<String> {
    let (state, config) = super::invite::last_state(dir)?;
    let is_private = state.guest_list(&config).is_some();
    let is_guarded = is_private || state.is_open(&config);
    if let Some(risk) = risk(state.deciders(), is_guarded) {
        complain(risk);
    }
    let ticket = match &args.ticket {
        Some(ticket) => ticket.clone(),
        None if is_private => {
            return Err(usage(
                "the run is private, so nobody could join with a published ticket; add --ticket none",
            ));
        }
        None => PeerView::read(dir).ticket()?.to_owned(),
    };
    let own = args.publish_address.then(|| dir.key()).transpose()?;
    let Some(ticket) = ticket::without_addresses(&ticket, own.map(|key| key.id()))? else {
        return Ok(ticket);
    };
    if ticket
        .peers
        .iter()
        .all(|peer| peer.direct.is_empty() && peer.relay.is_none())
    {
        complain(
            "the ticket names no relay, and is published without IP addresses, so `murmur work` may find no peer; --publish-address adds those of this peer",
        );
    }
    Ok(ticket.to_string())
}

/// Refuses a contract whose first `signers`, given by their hash, are not the run's present validators. Former ones could take
/// its money. Says how many keys can.
fn must_begin_with_validators(dir: &PeerDir, signers: Word) -> Result<()> {
    let (state, _) = super::invite::last_state(dir)?;
    let Some(validators) = Validators::of(&state) else {
        return Ok(());
    };
    let named = &state.agreed.statements.voters;
    if !validators.ids().eq(named.iter().map(|signer| signer.member)) || voters_hash(named) != signers {
        return Err(usage(
            "the contract would begin with a statement that names former validators, and these could take the money. Wait two rounds after a change of validators, and leave --since out or name a round after that change",
        ));
    }
    eprintln!("keys     {}", keys_in_words(named));
    Ok(())
}

/// Returns the offer, and what the run's newest statement would have cost at its price; 0 if that is unknown.
fn describe_offer(args: &OfferArgs, dir: &PeerDir) -> Result<(Offer, u128)> {
    let ticket = public_ticket(args, dir)?;
    let all = AllSeries::read(dir)?;
    let accepted = &all.present;
    // The new contract starts from a *statement*: the final points of all members after some round, signed by the
    // voters. It pays only for points that became final later.
    let is_known = |signed: &&Signed| args.since.is_none_or(|since| signed.statement.round.0 <= since);
    let present = accepted.statements.iter().rfind(is_known);
    let start = present
        .map(|signed| (signed.statement.words(), signed))
        .or_else(|| all.continuation(Round(args.since?)));
    let (latest, settled) = match (start, args.since) {
        (Some((words, signed)), _) => {
            let (_, ledger) = ledger_at_statement(dir, signed.statement.round)?;
            (words, final_points(&ledger))
        }
        (None, Some(0)) => (accepted.first_words(), Vec::new()),
        (None, Some(since)) => {
            return Err(usage(format!(
                "--since {since}: the members have signed no statement about this round or an earlier one; 0 pays for all points"
            )));
        }
        (None, None) => (accepted.start_words(), accepted.first_points.clone()),
    };
    must_begin_with_validators(dir, latest[4])?;
    let terms = [
        dir.checked_config()?.id().0,
        args.token.word(),
        number(args.price),
        args.sponsor.word(),
    ];
    let settled = settled.iter().map(|one| [one.member.0, number(one.points)]);
    let data = call(
        OFFER,
        &[
            Argument::Fixed(terms.to_vec()),
            Argument::Fixed(latest.to_vec()),
            list(settled),
            Argument::Fixed(vec![number(args.amount)]),
            bytes(ticket.as_bytes()),
        ],
    );
    let points = match &accepted.statements[..] {
        [.., before, last] => last.statement.points.saturating_sub(before.statement.points),
        _ => 0,
    };
    let offer = Offer {
        offers: args.offers,
        terms,
        amount: args.amount,
        data,
    };
    Ok((offer, cost(points, args.price)))
}
