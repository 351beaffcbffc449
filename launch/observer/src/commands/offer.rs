//! `murmur offer`: a sponsor offers money to a run's members (`launch/contracts/src/Offers.sol`).

mod budget;
mod journal;
mod once;
mod ticket;
mod trust;

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;

use alloy_primitives::U256;
use alloy_sol_types::SolValue;
use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::evm::{Address, EvmKey, keccak, number};
use coordinatorless::names::own_offers;
use coordinatorless::types::{Round, RunId};

use self::journal::Journal;
use self::once::{Offer, approval};
use self::ticket::TicketArgs;
use super::current::{doubt, last_state};
use super::payout::accepted::{AllSeries, Signed, ledger_at_statement};
use super::payout::contract::Contract;
use super::payout::known::remember;
use super::payout::sending::{Call, Outcome, SendArgs, announce, report, with_advice};
use crate::ethereum::{Account, Chain, Coins, Deployment, Node, Token, abi, cost, hex, standard_offers};
use crate::output::{complain, describe, thousands, usage};
use crate::pay::usual_hour;
use crate::peer_dir::{DirArg, PeerDir};

/// The time in which a user at a terminal can stop an offer whose price does not fit.
const TIME_TO_STOP: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub struct OfferArgs {
    /// Money for the rest of the run, in whole tokens, such as 50 or 12.5. Murmur chooses the price.
    #[arg(long, value_name = "AMOUNT", conflicts_with_all = ["price", "amount"], required_unless_present_any = ["price", "amount"])]
    budget: Option<Coins>,
    /// Address of the token in which members are paid.
    #[arg(long, value_name = "ADDRESS")]
    token: Address,
    /// In place of --budget: the price of 1,000,000,000,000 points, in the token's smallest unit.
    #[arg(long, value_name = "N", requires = "amount")]
    price: Option<u128>,
    /// With --price: the money to offer, in the token's smallest unit.
    #[arg(long, value_name = "N", requires = "price")]
    amount: Option<u128>,
    /// Account that gets back what nobody has earned [default: the account that sends the offer].
    #[arg(long, value_name = "ADDRESS")]
    sponsor: Option<Address>,
    /// Address of the contract that lists all offers [default: Murmur's own, which this command creates if the chain lacks it].
    #[arg(long, value_name = "ADDRESS")]
    offers: Option<Address>,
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
    /// Do not tell the members of the offer. An announcement shows them which peer has made it.
    #[arg(long)]
    no_announce: bool,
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

/// The points by which an offer's money is measured.
struct Points {
    /// The new points in the run's newest statement; 0 if that is unknown.
    statement: u128,
    /// An estimate of all points that the contract will be asked to pay; `None` if the run has no end.
    rest: Option<u128>,
}

pub fn run(args: &OfferArgs) -> Result<()> {
    let dir = args.dir.find()?;
    if args.rpc.is_none() && (args.send.is_wanted() || args.budget.is_some() || args.offers.is_none()) {
        return Err(usage(
            "this offer needs --rpc URL, a node of the token's chain. Only one with --offers and --price, and without --send, needs none",
        ));
    }
    let key = args.send.key()?;
    let sponsor = args.sponsor.or(key.as_ref().map(EvmKey::address));
    let sponsor =
        sponsor.ok_or_else(|| usage("add --send --key-file FILE, or name your wallet's account with --sponsor"))?;
    let (last, me) = (last_state(&dir)?.0, dir.key()?.id());
    // A run that has had no other member cannot go on without this peer.
    let is_alone = last
        .active()
        .chain(last.ledger.accounts().map(|one| one.id))
        .all(|id| id == me);
    if args.since.is_none_or(|since| since > last.agreed.round.0)
        && !is_alone
        && let Some(doubt) = doubt(&dir)?
    {
        return Err(usage(format!("this offer needs current records, but {doubt}")));
    }
    if args.since.is_none() {
        trust::await_signers(&dir)?;
    }
    let (offer, points) = describe_offer(args, &dir, sponsor)?;
    let Some(rpc) = &args.rpc else {
        budget::must_pay_somebody(points.rest)?;
        warn_of_misfit(&offer, &points);
        return print_calls(None, &offer, args.json);
    };
    let node = Arc::new(Node::new(rpc)?);
    let draft = Draft::new(args, &node, offer, points);
    let Some(key) = key else {
        let checked = draft.and_then(|mut draft| draft.present(&dir, None, sponsor).map(|_| draft));
        let draft = match args.budget.is_none() && args.offers.is_some() {
            true => {
                checked.context("the calls have failed their check, which is left out without --rpc and ETH_RPC_URL")?
            }
            false => checked?,
        };
        return print_calls(draft.deployment.as_ref(), &draft.offer, args.json);
    };
    draft?.send(&dir, &key)
}

/// An offer whose contracts were looked up on their chain.
struct Draft<'a> {
    args: &'a OfferArgs,
    node: &'a Arc<Node>,
    /// With a budget, its price is 0 until [`Self::present`] has chosen one.
    offer: Offer,
    points: Points,
    token: Token,
    deployment: Option<Deployment>,
}

impl<'a> Draft<'a> {
    fn new(args: &'a OfferArgs, node: &'a Arc<Node>, mut offer: Offer, points: Points) -> Result<Self> {
        // A call of an address without code succeeds, and that address would keep the right to take the money.
        let deployment = match args.offers {
            Some(offers) => node.require_offers(offers).map(|()| None)?,
            None => Deployment::needed(node)?,
        };
        let token = Token::read(node, offer.token())?;
        token.balance(node, offer.offers)?;
        if let Some(budget) = args.budget {
            let decimals = token.decimals.ok_or_else(|| {
                usage("the token does not say how many units make a whole one; use --price and --amount")
            })?;
            offer.amount = budget
                .units(decimals)
                .map_err(|why| usage(format!("--budget: {why}")))?;
        }
        Ok(Self {
            args,
            node,
            offer,
            points,
            token,
            deployment,
        })
    }

    /// Returns what tells this command from others. The ticket, the newest statement and the price of a budget change by
    /// themselves, so they are no part of it.
    fn name(&self) -> String {
        let since = self.args.since.map_or([0xff; 32], |since| number(since.into()));
        let name = [self.offer.offers.word(), number(self.offer.amount), since];
        let kind: &[u8] = if self.args.budget.is_some() { b"budget" } else { b"" };
        hex(&keccak(
            &[&self.offer.terms.abi_encode(), name.as_flattened(), kind].concat(),
        ))
    }

    /// Gives a budget its price, which is the `earlier` one in a repeated command. Then says what the offer costs and pays.
    /// Returns whether it has warned of the price.
    fn present(&mut self, dir: &PeerDir, earlier: Option<u128>, sender: Address) -> Result<bool> {
        if earlier.is_none() {
            budget::must_pay_somebody(self.points.rest)?;
        }
        if self.args.budget.is_some() {
            let price = earlier.map_or_else(|| budget::price_for(self.offer.amount, self.points.rest), Ok)?;
            self.offer.terms.price = U256::from(price);
        }
        let Self {
            node,
            offer,
            points,
            token,
            ..
        } = &*self;
        let (amount, price) = (offer.amount, offer.price());
        // The node can estimate an offer of no money before the approval, and that takes nearly the same gas.
        let mut estimated = calls(self.deployment.as_ref(), offer, 0);
        estimated.pop_if(|_| self.deployment.is_some());
        let money = format!("{}, at {}", token.amount(amount), token.price(price));
        announce(node, Some(token), &money, &estimated, Some(sender))?;
        if self.deployment.is_some() {
            eprintln!(
                "         to create the contract `Offers`, which this chain lacks, and about {} more for the offer itself",
                Chain::of(node)?.present_fee(node, offer.usual_gas())?
            );
        }
        if let Some(rest) = points.rest {
            eprintln!("run      {}", budget::rest_in_words(rest, price, token));
        }
        if let Some(money) = usual_hour(dir.path(), price, amount) {
            eprintln!("hour     an hour of an RTX 3090 earns up to {}", token.amount(money));
        }
        let statement = cost(points.statement, price);
        if let Some(statements) = amount.checked_div(statement) {
            eprintln!(
                "covers   {} of the run's statements, at {} each",
                thousands(statements),
                token.amount(statement)
            );
        }
        Ok(earlier.is_none() && warn_of_misfit(offer, points))
    }

    fn send(mut self, dir: &PeerDir, key: &EvmKey) -> Result<()> {
        let (args, node) = (self.args, self.node);
        let mut journal = Journal::open(dir, Chain::of(node)?, key.address(), self.name())?;
        journal.choose(args.again)?;
        let earlier = journal.entry().and_then(|entry| entry.price);
        // A question would stop scripts.
        let is_doubtful = self.present(dir, earlier, key.address())?;
        // A budget always fits its price, even with a digit too many.
        if (is_doubtful || (args.budget.is_some() && earlier.is_none())) && std::io::stderr().is_terminal() {
            complain(&format!(
                "the offer is sent in {} seconds; Ctrl-C stops it",
                TIME_TO_STOP.as_secs()
            ));
            std::thread::sleep(TIME_TO_STOP);
        }
        let Self {
            offer,
            token,
            deployment,
            ..
        } = self;
        let (mut account, mut outcomes) = (Account::open(node, key, dir)?, Vec::new());
        if let Some(deployment) = &deployment {
            offer.must_afford(key.address(), token.balance(node, key.address())?, &token)?;
            let receipt = deployment.send(node, &mut account).map_err(with_advice)?;
            outcomes.push(receipt.map_or(Outcome::Needless, Outcome::Sent));
        }
        outcomes.extend(
            offer
                .make(node, &mut account, &token, &mut journal)
                .map_err(with_advice)?,
        );
        if let Some(Outcome::Found(contract)) = outcomes.last()
            && journal.entry().is_some_and(|entry| entry.contract == Some(*contract))
            && !args.once
        {
            return Err(usage(format!(
                "this account has made the same offer before, so no money was sent; the money is in the contract {contract}. To add money, send tokens to that contract, or make a further offer with --again"
            )));
        }
        report(&calls(deployment.as_ref(), &offer, offer.amount), &outcomes, args.json)?;
        let is_new = matches!(outcomes.last(), Some(Outcome::Sent(_)));
        if let Some(contract) = journal.made().filter(|_| !args.no_announce)
            && let Err(error) = tell_members(dir, node, contract, RunId(offer.terms.run.0), is_new)
        {
            complain(&format!(
                "the offer is made, but not announced to the members ({}). To announce it: murmur payout announce {contract}",
                describe(&error)
            ));
        }
        // Only now is the offer finished. A command that is killed sooner continues it, and --again makes no second one.
        journal.close()
    }
}

/// Announces a contract, unless an earlier command has made and announced it.
fn tell_members(dir: &PeerDir, node: &Arc<Node>, contract: Address, run: RunId, is_new: bool) -> Result<()> {
    let new = (Chain::of(node)?.0, contract);
    if is_new
        || own_offers(dir.path())
            .iter()
            .all(|known| (known.chain, known.contract) != new)
    {
        remember(dir, &Contract::open(node.clone(), contract, run)?)?;
    }
    Ok(())
}

/// Returns whether it has printed a warning.
fn warn_of_misfit(offer: &Offer, points: &Points) -> bool {
    let misfit = points
        .rest
        .and_then(|rest| budget::misfit(rest, offer.price(), offer.amount));
    misfit.inspect(|words| complain(words)).is_some()
}

fn print_calls(deployment: Option<&Deployment>, offer: &Offer, json: bool) -> Result<()> {
    let calls = calls(deployment, offer, offer.amount);
    report(&calls, &Vec::from_iter(calls.iter().map(|_| Outcome::Printed)), json)
}

/// Returns the deployment if there is one, the approval, and the offer. The offer moves `amount`.
fn calls(deployment: Option<&Deployment>, offer: &Offer, amount: u128) -> Vec<Call> {
    let deployment = deployment.map(|deployment| Call {
        what: format!("Create the contract `Offers` at {}", offer.offers),
        to: deployment.to,
        data: deployment.data.clone(),
    });
    let approval = Call {
        what: format!(
            "Let the contract take {} of the token's smallest unit",
            thousands(offer.amount)
        ),
        to: offer.token(),
        data: approval(offer.offers, offer.amount),
    };
    let offer = Call {
        what: "Offer the money".to_owned(),
        to: offer.offers,
        data: offer.data(amount),
    };
    deployment.into_iter().chain([approval, offer]).collect()
}

/// Returns the offer as far as it is known without its chain: a budget leaves its price and amount at 0.
fn describe_offer(args: &OfferArgs, dir: &PeerDir, sponsor: Address) -> Result<(Offer, Points)> {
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
        price: U256::from(args.price.unwrap_or(0)),
        sponsor: sponsor.0.into(),
    };
    let settled = settled.iter().map(|one| abi::Settled {
        member: one.member.0.into(),
        points: U256::from(one.points),
    });
    let statement = match &accepted.statements[..] {
        [.., before, last] => last.statement.points.saturating_sub(before.statement.points),
        _ => 0,
    };
    // After the end, points that no statement has never become final.
    let payable = match accepted.statements.last().filter(|_| state.has_ended(&config)) {
        Some(last) => last.statement.points,
        None => accepted.all_points,
    };
    let earned = payable.saturating_sub(latest.points);
    let rest = budget::future_points(&state, &config).map(|future| future.saturating_add(earned));
    let offer = Offer {
        offers: args.offers.unwrap_or_else(standard_offers),
        terms,
        amount: args.amount.unwrap_or(0),
        latest,
        settled: settled.collect(),
        ticket: args.ticket.published(dir, run, state.view(&config).is_open())?,
    };
    Ok((offer, Points { statement, rest }))
}
