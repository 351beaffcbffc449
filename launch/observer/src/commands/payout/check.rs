//! `murmur payout check`: compares a contract with the run, and shows the money in it.

use anyhow::Result;
use coordinatorless::chain::statements::voters_hash;
use coordinatorless::evm::Word;
use coordinatorless::types::Round;
use serde_json::json;

use super::accepted::{AllSeries, ledger_at_statement};
use super::contract::Contract;
use super::keys::keys_in_words;
use super::known::ContractArgs;
use super::own::note_settled;
use super::refund::date;
use super::state::Update;
use super::stated::behind;
use crate::commands::ledger::{points, state_after};
use crate::output::{count, print_json, thousands};
use crate::peer_dir::PeerDir;

/// Says how many keys can take the money of a contract, which knows its signers by their hash.
fn print_keys(dir: &PeerDir, all: &AllSeries, hash: Word) {
    let Ok(state) = state_after(dir, None) else {
        return;
    };
    let present = state.statements.voters();
    let earlier = all.statements().into_iter().map(|signed| &signed.voters[..]);
    if let Some(signers) = earlier.chain([present]).find(|signers| voters_hash(signers) == hash) {
        println!("keys     {}", keys_in_words(signers, &state.authority));
        if state.has_validators() && signers != present && !present.is_empty() {
            println!(
                "         these are former validators; `murmur payout state` brings the contract to the present ones"
            );
        }
    }
}

pub fn run(args: &ContractArgs) -> Result<()> {
    let dir = args.node.dir.find()?;
    let all = AllSeries::read(&dir)?;
    args.for_each(&dir, |contract| check(&dir, &all, &contract, args.node.json))
}

fn check(dir: &PeerDir, all: &AllSeries, contract: &Contract, json: bool) -> Result<()> {
    let (round, funds) = (contract.round(), contract.funds()?);
    if round > all.present.last_round.0.into() {
        return Err(behind(contract, all.present.last_round, round));
    }
    let series = all.series_of(&contract.last);
    let (is_true, is_followed) = (series.is_some(), all.is_followed_from(&contract.last));
    let is_part_true = funds.part.as_ref().is_none_or(|part| all.series_of(part).is_some());
    // A false sponsor could say that this peer has been paid already.
    let own = dir.key()?.id();
    let settled = contract.settled(own)?;
    let earned = match series.filter(|_| round == 0) {
        Some(series) => series
            .first_points
            .iter()
            .find(|one| one.member == own)
            .map_or(0, |one| one.points),
        None => match ledger_at_statement(dir, Round(round as u64)) {
            Ok(ledger) => ledger.points_of(own),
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
    let update = Update::plan(contract, &funds, &all.statements())?;
    let waiting = update.newest().map(|signed| signed.statement.round);
    let refund_at = contract.refund_time()?;
    note_settled(dir, contract);
    if json {
        return print_json(&json!({
            "ledger_matches": is_true, "round": round as u64, "token": token, "price": price.to_string(), "unearned": left.to_string(),
            "own_points": points(earned), "own_settled": points(settled), "follows_run": is_followed, "for_new_work": free.to_string(),
            "part_matches": is_part_true, "waiting_round": waiting, "obstacle": update.obstacle,
            "refund_at": u64::try_from(refund_at).unwrap_or(u64::MAX),
        }));
    }
    println!("run      {}", dir.run_config()?.name);
    match is_true {
        true => println!("ledger   as this run's members have signed it, after round {round}"),
        false => println!(
            "ledger   NOT what this run's members have signed about round {round}: do not rely on this contract"
        ),
    }
    let part = funds.part.as_ref().map(|part| u128::from(part.round.0));
    if let Some(part) = part.filter(|_| !is_part_true) {
        println!(
            "part     NOT in this peer's records: the contract pays a statement of round {part} in part. Unless this peer is behind, send it no more money"
        );
    }
    if all.has_left_behind(&contract.last) {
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
        } else if let Some(waiting) = waiting {
            println!(
                "         it can still pay the statement of round {waiting} in part; run `murmur payout state` first"
            );
        } else if (round > 0 || contract.points() == 0) && part.is_none() {
            println!("         the sponsor can pay for those with `murmur offer --since {round}`");
        }
    }
    print_keys(dir, all, contract.last.voters);
    match settled > earned {
        true => println!("paid     NOT TRUE: it says that you were paid for {settled} points, but you had {earned}"),
        false => println!(
            "paid     you were paid for {} of your {} points",
            thousands(settled),
            thousands(earned)
        ),
    }
    if let Some(waiting) = waiting {
        let ledger = ledger_at_statement(dir, waiting)?;
        println!(
            "waiting  statements up to round {waiting} wait for the contract, with {} of yours in all; `murmur payout claim` brings them, and pays you",
            count(ledger.points_of(own), "point")
        );
    }
    if let Some(obstacle) = &update.obstacle {
        println!("waiting  {obstacle}");
    }
    println!("token    {token}");
    println!("price    {}", funds.token.price(price));
    println!(
        "left     {} for points that the contract does not know yet",
        funds.token.amount(left)
    );
    if is_followed {
        println!(
            "free     {} for new work, after all points that members have today",
            funds.token.amount(free)
        );
    }
    println!(
        "refund   from {} on, `murmur payout refund` returns what is left to the sponsor; each new statement postpones that",
        date(refund_at)
    );
    println!(
        "This is what the contract says about itself. If you do not know who created it, compare its code with Murmur's."
    );
    Ok(())
}
