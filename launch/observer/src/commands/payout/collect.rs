//! `murmur payout state`, `claim`, `slash`, `check` and `key`: contracts learn what the members have signed, pay them,
//! and destroy money that was at stake for a cheat.

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use coordinatorless::chain::handover;
use coordinatorless::chain::ledger::{Account, Ledger};
use coordinatorless::chain::statements::{
    FinalPoints, convicts, convicts_tree, final_points, points_tree, signing_key, voters_hash,
};
use coordinatorless::evm::{Address, Word, number};
use coordinatorless::internal::Validators;
use coordinatorless::types::{PeerId, Round};
use serde_json::json;

use super::accepted::{AllSeries, Signed, ledger_at_statement};
use super::contract::{Contract, Funds, claim_call, claim_part_call, slash_call, state_call, state_part_call};
use super::plan::{Plan, Position, plan};
use super::sending::{Call, SendArgs, announce};
use crate::commands::ledger::{find_member, points, state_after};
use crate::ethereum::{Argument, hex, number_of};
use crate::output::{complain, count, describe, print_json, thousands, usage};
use crate::peer_dir::{DirArg, PeerDir};
use crate::validators::keys_in_words;

/// Gas of the calls, rounded up from the table in `launch/contracts/README.md`. It only serves to announce the fee.
const STATE_GAS: u128 = 90_000;
const VOTER_GAS: u128 = 7_000;
const CLAIM_GAS: u128 = 100_000;
const SLASH_GAS: u128 = 280_000;

#[derive(Debug, Subcommand)]
pub enum ContractCommand {
    /// Brings a sponsor's contract the statements of the ledger that the members have signed.
    #[command(
        after_help = "Example:\n  murmur payout state 0x5FbDB2315678afecb367f032d93F642f64180aa3 --rpc http://127.0.0.1:8545 --send --key-file key"
    )]
    State(StateArgs),
    /// Lets a sponsor's contract pay this peer, or other members.
    #[command(
        after_help = "Example:\n  murmur payout claim 0x5FbDB2315678afecb367f032d93F642f64180aa3 --rpc http://127.0.0.1:8545 --send --key-file key"
    )]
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
}

/// A contract on a chain.
#[derive(Debug, Args)]
pub struct ContractArgs {
    /// Address of the contract.
    contract: Address,
    /// URL of a node of the contract's chain.
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL", hide_env_values = true)]
    rpc: String,
    #[command(flatten)]
    dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub struct StateArgs {
    #[command(flatten)]
    contract: ContractArgs,
    /// Bring no statement about a later round.
    #[arg(long, value_name = "R")]
    round: Option<u64>,
    #[command(flatten)]
    send: SendArgs,
}

#[derive(Debug, Args)]
pub struct ClaimArgs {
    #[command(flatten)]
    contract: ContractArgs,
    #[command(flatten)]
    send: SendArgs,
    /// Pay this member instead of this peer. The first digits of its id suffice.
    #[arg(long, value_name = "ID", conflicts_with = "all")]
    member: Option<String>,
    /// Pay all members.
    #[arg(long)]
    all: bool,
}

#[derive(Debug, Args)]
pub struct SlashArgs {
    #[command(flatten)]
    contract: ContractArgs,
    /// Address of the operator.
    operator: Address,
    #[command(flatten)]
    send: SendArgs,
}

pub fn run(command: &ContractCommand) -> Result<()> {
    match command {
        ContractCommand::State(args) => state(args),
        ContractCommand::Claim(args) => claim(args),
        ContractCommand::Slash(args) => slash(args),
        ContractCommand::Key(dir) => key(&dir.find()?),
        ContractCommand::Check(args) => check(args),
    }
}

fn open(args: &ContractArgs, dir: &PeerDir) -> Result<Contract> {
    Contract::open(&args.rpc, args.contract, dir.checked_config()?.id())
}

fn state(args: &StateArgs) -> Result<()> {
    let dir = args.contract.dir.find()?;
    // The records come first: replaying them takes long, and the contract may change meanwhile.
    let (all, lack) = AllSeries::read_known(&dir)?;
    if let Some(lack) = lack {
        complain(&lack);
    }
    let contract = open(&args.contract, &dir)?;
    let (node, funds) = (contract.node(), contract.funds()?);
    let mut statements = all.statements();
    statements.retain(|signed| args.round.is_none_or(|last| signed.statement.round.0 <= last));
    let patience = contract.ask("PATIENCE()", &[])?;
    let wait = contract
        .ask("lastTime()", &[])?
        .saturating_add(patience)
        .saturating_sub(node.time()?);
    let position = Position {
        round: contract.round(),
        voters: contract.last[4],
        is_late: wait == 0,
        part: funds.part.map_or(0, |part| number_in(&part[0])),
    };
    let plan = plan(position, &statements, |signed| {
        funds.cost(signed.statement.points) <= funds.covered
    });
    let stated = plan
        .whole
        .last()
        .map_or(contract.points(), |signed| signed.statement.points);
    let is_open = funds.part.is_some() && plan.whole.is_empty();
    let can_share = funds.pays_parts && !is_open && funds.covered > funds.cost(stated);
    let part = plan.uncovered.filter(|_| can_share);

    let call = |signed: &Signed, how: &str, data| Call {
        what: format!("State the ledger after round {}{how}", signed.statement.round),
        to: contract.address,
        data,
    };
    let mut calls: Vec<Call> = plan
        .whole
        .iter()
        .map(|signed| call(signed, "", state_call(signed)))
        .collect();
    calls.extend(part.map(|signed| call(signed, ", in part", state_part_call(signed))));
    let is_shared = is_open || part.is_some();
    match obstacle(
        &plan,
        &funds,
        is_shared,
        if plan.whole.is_empty() { wait } else { patience },
    ) {
        Some(obstacle) if calls.is_empty() && !is_shared => bail!(obstacle),
        Some(obstacle) => complain(&obstacle),
        None if calls.is_empty() => return nothing_new(&contract, &all, &statements, args.contract.json),
        None => {}
    }
    if !calls.is_empty() {
        let promised = if part.is_some() {
            funds.covered
        } else {
            funds.cost(stated)
        };
        let amount = funds
            .token
            .amount(promised.saturating_sub(funds.cost(contract.points())));
        let gas = |signed: &Signed| STATE_GAS + VOTER_GAS * signed.voters.len() as u128;
        let gas = plan.whole.iter().copied().chain(part).map(gas).sum();
        announce(
            node,
            Some(&funds.token),
            &format!("{amount} of the contract's money become the members'"),
            gas,
        )?;
    }
    args.send.finish_at(Some(node), &calls, false, args.contract.json)
}

fn number_in(word: &Word) -> u128 {
    number_of(word).unwrap_or(u128::MAX)
}

/// Says why a contract cannot take the next statement whole. `wait` is in seconds.
fn obstacle(plan: &Plan, funds: &Funds, is_shared: bool, wait: u128) -> Option<String> {
    if let Some(weak) = plan.weak {
        return Some(format!(
            "members with at most two thirds of the signing power have signed the statement of round {}, so the contract accepts it only a week after the one before it; run this command again in {}",
            weak.statement.round,
            count(wait.div_ceil(3600), "hour")
        ));
    }
    let statement = &plan.uncovered?.statement;
    let lack = funds
        .token
        .amount(funds.cost(statement.points).saturating_sub(funds.covered));
    let effect = if is_shared {
        "members share the rest of its money by their points"
    } else {
        "it cannot pay for it"
    };
    Some(format!(
        "the contract lacks {lack} for the statement of round {}, so {effect}; a sponsor can send it more",
        statement.round
    ))
}

/// Says why there is no statement for a contract.
fn nothing_new(contract: &Contract, all: &AllSeries, statements: &[&Signed], json: bool) -> Result<()> {
    let newest = statements.last().map_or(0, |signed| signed.statement.round.0);
    if u128::from(newest) > contract.round() && all.series_of(&contract.last).is_none() {
        return Err(usage(format!(
            "no statement of this run continues from what {} knows, the ledger after round {}; `murmur payout check` tells more",
            contract.address,
            contract.round()
        )));
    }
    match json {
        true => print_json(&json!({"calls": []})),
        false => {
            println!(
                "The contract knows the ledger after round {}. This peer's records have no later statement for it.",
                contract.round()
            );
            Ok(())
        }
    }
}

/// The error if a contract knows a later round than this peer.
fn behind(contract: &Contract, own: Round, known: u128) -> anyhow::Error {
    usage(format!(
        "this peer's records end with round {}, and {} knows the ledger after round {}; start this peer until it has caught up, or let another member run this command, with --member to collect money",
        own, contract.address, known
    ))
}

/// Returns the ledger that a statement in a contract describes. The contract checks claims against the statement's
/// roots alone, so any copy of the records that gives these roots will do.
///
/// # Errors
/// The contract knows no statement yet, this peer's records end before the statement, or they give another ledger
/// (exit code 2).
fn stated_ledger(contract: &Contract, words: &[Word; 5], dir: &PeerDir) -> Result<Ledger> {
    let (address, round) = (contract.address, number_in(&words[0]));
    if round == 0 {
        return Err(usage(format!(
            "{address} knows no statement of this run yet; bring it one with `murmur payout state {address}`"
        )));
    }
    let (found, ledger) = ledger_at_statement(dir, Round(u64::try_from(round).unwrap_or(u64::MAX)))?;
    if round > found.0.into() {
        return Err(behind(contract, found, round));
    }
    let is_stated = |ledger: &Ledger| {
        points_tree(&final_points(ledger)).root() == words[1] && convicts_tree(convicts(ledger)).root() == words[3]
    };
    let handed_over = handover::stated_ledger(&dir.agreed_config()?.settings, &ledger, found);
    [ledger, handed_over].into_iter().find(is_stated).ok_or_else(|| {
        usage(format!(
            "what {address} knows about round {round} is not what this run's members have signed; `murmur payout check {address}` tells more"
        ))
    })
}

fn claim(args: &ClaimArgs) -> Result<()> {
    let dir = args.contract.dir.find()?;
    let contract = open(&args.contract, &dir)?;
    let funds = contract.funds()?;
    let points_in = |words| stated_ledger(&contract, words, &dir).map(|ledger| final_points(&ledger));
    let whole = match contract.round() == 0 && funds.part.is_some() {
        true => Vec::new(),
        false => points_in(&contract.last)?,
    };
    let part = match funds.part.as_ref().map(points_in).transpose() {
        Err(error) if contract.round() > 0 => {
            complain(&format!(
                "claiming only for the statement of round {}, and no share of the next one: {}",
                contract.round(),
                describe(&error)
            ));
            Vec::new()
        }
        part => part?.unwrap_or_default(),
    };
    let mut members: Vec<PeerId> = whole.iter().chain(&part).map(|one| one.member).collect();
    members.sort_unstable();
    members.dedup();
    match &args.member {
        _ if args.all => {}
        Some(digits) => {
            members = vec![*find_member(
                digits,
                &members,
                |id| *id,
                "the members with final points",
            )?]
        }
        None => members = vec![dir.key()?.id()],
    }
    let (calls, amount) = claims(&contract, &funds, &members, [&whole, &part])?;
    if !calls.is_empty() {
        let amount = format!(
            "{} from the contract, in {}",
            funds.token.amount(amount),
            count(calls.len() as u64, "payment")
        );
        announce(
            contract.node(),
            Some(&funds.token),
            &amount,
            CLAIM_GAS * calls.len() as u128,
        )?;
    } else if !args.contract.json {
        println!(
            "Nobody named here has points after round {} that the contract has not paid.",
            contract.round()
        );
        return Ok(());
    }
    let sent = args
        .send
        .finish_at(Some(contract.node()), &calls, true, args.contract.json);
    if !args.send.is_wanted() || part.is_empty() {
        return sent;
    }
    // `claimPart` pays less than a share while advances for the last statement use up its limit.
    let advice = "a share was not paid in full; the contract holds back shares until other members' claims for its last statement are made, which --all does";
    let is_short = claims(&contract, &funds, &members, [&[], &part]).map(|(left, _)| !left.is_empty());
    match (sent, is_short) {
        (Ok(()), Ok(true)) => bail!(advice),
        (sent, Ok(true)) => sent.context(advice),
        (sent, is_short) => sent.and(is_short.map(drop)),
    }
}

/// Returns the calls that pay `members` for the contract's last statement and for the one that it pays in part, and the
/// sum of the money. The calls for the last statement come first, because the shares depend on them.
fn claims(
    contract: &Contract,
    funds: &Funds,
    members: &[PeerId],
    [whole, part]: [&[FinalPoints]; 2],
) -> Result<(Vec<Call>, u128)> {
    let (whole_tree, part_tree) = (points_tree(whole), points_tree(part));
    let stated = funds.cost(contract.points());
    let asked = funds
        .part
        .map_or(0, |part| funds.cost(number_in(&part[2])).saturating_sub(stated));
    let spare = funds.covered.saturating_sub(stated).min(asked);
    let (mut calls, mut shares, mut sum) = (Vec::new(), Vec::new(), 0_u128);
    for &member in members {
        let mut settled = contract.ask_about("settled(bytes32)", member)?;
        let advance = if funds.pays_parts {
            contract.ask_about("advance(bytes32)", member)?
        } else {
            0
        };
        let before = funds.cost(settled);
        let place = |points: &[FinalPoints]| points.iter().position(|one| one.member == member);
        if let Some(at) = place(whole).filter(|at| whole[*at].points > settled) {
            let one = &whole[at];
            calls.push(Call {
                what: format!("Pay {} for {}", one.account, count(one.points - settled, "point")),
                to: contract.address,
                data: claim_call(one, whole_tree.proof(at)),
            });
            settled = one.points;
        }
        let earned = funds.cost(settled) - before;
        sum = sum.saturating_add(earned.saturating_sub(advance));
        // The contract computes the share with 256 bits. Here it is an estimate if 128 are too few.
        let due = |one: &FinalPoints| {
            let price = funds.cost(one.points).saturating_sub(funds.cost(settled));
            let estimate = (price as f64 * spare as f64 / asked as f64) as u128;
            let share = price.checked_mul(spare).and_then(|product| product.checked_div(asked));
            share.unwrap_or(estimate).saturating_sub(advance.saturating_sub(earned))
        };
        // Rounding and the estimate may leave a rest of a paid share that the contract never pays.
        let rest = if advance > earned {
            part.len() as u128 + (spare >> 40)
        } else {
            0
        };
        if let Some(at) = place(part).filter(|at| due(&part[*at]) > rest) {
            let one = &part[at];
            sum = sum.saturating_add(due(one));
            shares.push(Call {
                what: format!(
                    "Pay {} its share for {}",
                    one.account,
                    count(one.points - settled, "point")
                ),
                to: contract.address,
                data: claim_part_call(one, part_tree.proof(at)),
            });
        }
    }
    calls.extend(shares);
    Ok((calls, sum))
}

fn slash(args: &SlashArgs) -> Result<()> {
    let dir = args.contract.dir.find()?;
    let (contract, operator) = (open(&args.contract, &dir)?, args.operator);
    let address = contract.address;
    let Some(member) = contract.member_of(operator)? else {
        return Err(usage(format!(
            "the operator {operator} has named no member in {address}, so it has nothing at stake there"
        )));
    };
    let Some((round, proof)) = conviction(&stated_ledger(&contract, &contract.last, &dir)?, member) else {
        let advice = match conviction(&state_after(&dir, None)?.ledger, member) {
            Some(_) => format!(
                "; the run has convicted it since, so bring the newest statement with `murmur payout state {address}`"
            ),
            None => String::new(),
        };
        return Err(usage(format!(
            "the last statement that {address} knows does not convict {operator}'s member {}{advice}",
            member.short()
        )));
    };
    let lie = [Argument::Fixed(vec![operator.word(), number(round.0.into())])];
    if contract.ask("slashed(address,uint64)", &lie)? > 0 {
        return Err(usage(format!(
            "{operator} was already slashed for its member's false work in round {round}"
        )));
    }
    let calls = [Call {
        what: format!("Destroy the money that {operator} has put at stake"),
        to: address,
        data: slash_call(operator, round, proof),
    }];
    announce(
        contract.node(),
        None,
        &format!("all that {operator} has put at stake is destroyed"),
        SLASH_GAS,
    )?;
    args.send
        .finish_at(Some(contract.node()), &calls, false, args.contract.json)
}

/// Returns the round in which a member's work was false, and the proof that a statement about this ledger contains the
/// conviction. `None` if the member was not convicted.
fn conviction(ledger: &Ledger, member: PeerId) -> Option<(Round, Vec<Word>)> {
    let convicts = convicts(ledger);
    let at = convicts.iter().position(|(convict, _)| *convict == member)?;
    Some((convicts[at].1, convicts_tree(convicts).proof(at)))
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

/// Says how many validators can take the money of a contract, which knows its signers by their hash.
fn print_keys(dir: &PeerDir, all: &AllSeries, hash: Word) {
    let Some(state) = state_after(dir, None).ok().filter(Validators::exist) else {
        return;
    };
    let present = &state.agreed.statements.voters;
    let mut lists = all
        .statements()
        .into_iter()
        .map(|signed| &signed.voters)
        .chain([present]);
    if let Some(signers) = lists.find(|signers| voters_hash(signers) == hash) {
        println!("keys     {}", keys_in_words(signers));
        if signers != present && !present.is_empty() {
            println!(
                "         these are former validators; `murmur payout state` brings the contract to the present ones"
            );
        }
    }
}

fn check(args: &ContractArgs) -> Result<()> {
    let dir = args.dir.find()?;
    let all = AllSeries::read(&dir)?;
    let contract = open(args, &dir)?;
    let (round, funds) = (contract.round(), contract.funds()?);
    if round > all.present.last_round.0.into() {
        return Err(behind(&contract, all.present.last_round, round));
    }
    let series = all.series_of(&contract.last);
    let (is_true, is_followed) = (series.is_some(), all.is_followed_from(&contract.last));
    let is_part_true = funds.part.is_none_or(|part| all.series_of(&part).is_some());
    // A false sponsor could say that this peer has been paid already.
    let own = dir.key()?.id();
    let settled = contract.ask_about("settled(bytes32)", own)?;
    let earned = match series.filter(|_| round == 0) {
        Some(series) => series
            .first_points
            .iter()
            .find(|one| one.member == own)
            .map_or(0, |one| one.points),
        None => match ledger_at_statement(&dir, Round(round as u64)) {
            Ok((_, ledger)) => ledger.get(&own).map_or(0, Account::final_points),
            // A false contract may name an old round without a statement.
            Err(_) if !is_true => 0,
            Err(error) => return Err(error),
        },
    };
    let (price, left, token) = (funds.price, contract.unearned()?, funds.token.address);
    // Members have earned points that the contract does not know yet.
    let free = funds
        .covered
        .saturating_sub(funds.cost(all.present.all_points))
        .min(left);
    if args.json {
        return print_json(&json!({
            "ledger_matches": is_true, "round": round as u64, "token": token, "price": price.to_string(), "unearned": left.to_string(),
            "own_points": points(earned), "own_settled": points(settled), "follows_run": is_followed, "for_new_work": free.to_string(),
            "part_matches": is_part_true,
        }));
    }
    println!("run      {}", dir.run_config()?.name);
    match is_true {
        true => println!("ledger   as this run's members have signed it, after round {round}"),
        false => println!(
            "ledger   NOT what this run's members have signed about round {round}: do not rely on this contract"
        ),
    }
    let part = funds.part.map(|part| number_in(&part[0]));
    if let Some(part) = part.filter(|_| !is_part_true) {
        println!(
            "part     NOT in this peer's records: the contract pays a statement of round {part} in part. Unless this peer is behind, send it no more money"
        );
    }
    if is_true && !is_followed {
        println!("signers  gone: the contract pays what they have signed, but can learn of no later points");
        // The contract refuses statements from before one that it pays in part.
        let reach = all.reach_of(&contract.last, |signed| {
            Some(u128::from(signed.statement.round.0)) >= part && funds.cost(signed.statement.points) <= funds.covered
        });
        if reach > round {
            println!(
                "         it can still take the statement of round {reach}; run `murmur payout state` before its refund"
            );
        } else if let Some(part) = part.filter(|_| is_part_true) {
            println!(
                "         it pays the statement of round {part} only in part; `murmur payout state` names the missing money, which the sponsor should send before a new offer"
            );
        } else if round > 0 && part.is_none() {
            println!("         after its refund, the sponsor can pay for those with `murmur offer --since {round}`");
        }
    }
    print_keys(&dir, &all, contract.last[4]);
    match settled > earned {
        true => println!("paid     NOT TRUE: it says that you were paid for {settled} points, but you had {earned}"),
        false => println!(
            "paid     you were paid for {} of your {} points",
            thousands(settled),
            thousands(earned)
        ),
    }
    println!("token    {token}");
    println!(
        "price    {} for 1,000,000,000,000 points, in the token's smallest unit",
        thousands(price)
    );
    println!(
        "left     {} for points that the contract does not know yet",
        thousands(left)
    );
    if is_followed {
        println!(
            "free     {} for new work, after all points that members have today",
            funds.token.amount(free)
        );
    }
    println!(
        "This is what the contract says about itself. If you do not know who created it, compare its code with Murmur's."
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use coordinatorless::chain::statements::{Signer, Statement};
    use coordinatorless::evm::{EvmKey, keccak};
    use coordinatorless::types::{Hash, RunId};
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_conviction_has_the_proof_that_the_contract_expects() {
        let mut ledger = Ledger::default();
        for (id, round) in [(1, 0), (2, 7), (3, 9), (4, 5)] {
            ledger.open(PeerId([id; 32])).convicted = Round(round);
        }
        let stated = convicts_tree(convicts(&ledger)).root();
        for (id, expected) in [(2, 7), (3, 9), (4, 5)] {
            let (round, proof) = conviction(&ledger, PeerId([id; 32])).unwrap();
            assert_eq!(round, Round(expected));
            let leaf = keccak(&keccak([[id; 32], number(expected.into())].as_flattened()));
            let parent = |node: Word, other: &Word| keccak([node.min(*other), node.max(*other)].as_flattened());
            assert_eq!(proof.iter().fold(leaf, parent), stated);
        }
        assert_eq!(conviction(&ledger, PeerId([1; 32])), None);
        assert_eq!(conviction(&ledger, PeerId([5; 32])), None);
    }

    /// The contracts' own tests accept exactly these calls.
    #[test]
    fn calls_are_those_that_the_contracts_expect() {
        let example: Value = serde_json::from_str(include_str!("../../../../contracts/test/statement.json")).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let word = |value: &Value| Hash::from_hex(text(value).trim_start_matches("0x")).unwrap().0;
        let address = |value: &Value| text(value).parse::<Address>().unwrap();
        let number = |value: &Value| value.as_u64().unwrap();
        let each = |name: &str| example[name].as_array().unwrap().clone().into_iter();

        let points: Vec<FinalPoints> = each("members")
            .map(|one| FinalPoints {
                member: PeerId(word(&one["member"])),
                account: address(&one["account"]),
                points: number(&one["points"]).into(),
            })
            .collect();
        let voters: Vec<Signer> = each("voters")
            .map(|one| Signer {
                // Contracts know only the address of a voter, not its id.
                member: PeerId::default(),
                address: address(&one["signer"]),
                weight: number(&one["weight"]),
            })
            .collect();
        let convicts = each("convicts").map(|one| (PeerId(word(&one["member"])), Round(number(&one["round"]))));
        let stated = &example["statement"];
        let statement = Statement {
            round: Round(number(&stated["round"])),
            root: points_tree(&points).root(),
            points: points.iter().map(|one| one.points).sum(),
            convicts: convicts_tree(convicts).root(),
            voters: voters_hash(&voters),
        };
        let roots = [&stated["root"], &stated["convicts"], &stated["voters"]].map(word);
        assert_eq!([statement.root, statement.convicts, statement.voters], roots);

        let digest = statement.digest(&RunId(word(&example["run"])));
        assert_eq!(digest, word(&example["digest"]));
        let mut secret = [0; 32];
        secret[31] = number(&example["key"]) as u8;
        assert_eq!(
            hex(&EvmKey::new(&secret).unwrap().sign(&digest).0),
            text(&example["signature"])
        );

        let last = points.len() - 1;
        assert_eq!(
            hex(&claim_call(&points[last], points_tree(&points).proof(last))),
            text(&example["claim"])
        );
    }
}
