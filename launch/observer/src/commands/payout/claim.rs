//! `murmur payout claim`: brings a contract up to date, and lets it pay members.

use anyhow::{Context, Result, bail};
use clap::Args;
use coordinatorless::chain::statements::{FinalPoints, points_tree};
use coordinatorless::types::PeerId;

use super::accepted::AllSeries;
use super::contract::{Contract, Funds, claim_call, claim_part_call};
use super::own::note_settled;
use super::sending::{Call, announce};
use super::state::{StateArgs, Update};
use super::stated::stated_ledger;
use crate::commands::ledger::find_member;
use crate::ethereum::abi::advanceCall;
use crate::output::{complain, count, describe};
use crate::peer_dir::PeerDir;

#[derive(Debug, Args)]
pub struct ClaimArgs {
    #[command(flatten)]
    state: StateArgs,
    /// Pay this member instead of this peer. The first digits of its id suffice.
    #[arg(long, value_name = "ID", conflicts_with = "all")]
    member: Option<String>,
    /// Pay all members.
    #[arg(long)]
    all: bool,
}

pub fn run(args: &ClaimArgs) -> Result<()> {
    args.state.for_each(|dir, all, mut contract| {
        let claimed = claim(args, dir, all, &mut contract);
        note_settled(dir, &contract);
        claimed
    })
}

fn claim(args: &ClaimArgs, dir: &PeerDir, all: &AllSeries, contract: &mut Contract) -> Result<()> {
    let (send, json) = (&args.state.send, args.state.contract.node.json);
    let mut funds = contract.funds()?;
    let update = Update::plan(contract, &funds, &args.state.wanted(all))?;
    let mut calls = update.calls(contract);
    let leading = calls.len();
    if let Some(obstacle) = &update.obstacle {
        complain(obstacle);
    }
    if let Some(newest) = update.newest() {
        complain(&format!(
            "the contract first gets the statement of round {}; --round 0 claims only what it knows already",
            newest.statement.round
        ));
    }
    update.apply(contract, &mut funds);
    if all.has_left_behind(&contract.last) {
        let limit = format!(
            "{} has lost its signers, and pays only for what they have signed; `murmur payout check` tells how the sponsor can pay for the rest",
            contract.address
        );
        if contract.round() == 0 && funds.part.is_none() {
            bail!(limit);
        }
        complain(&limit);
    }

    let [whole, part] = stated_points(contract, &funds, dir)?;
    let members = named_members(args, dir, [&whole, &part])?;
    let (payments, amount) = claims(contract, &funds, &members, [&whole, &part])?;
    let amount = format!(
        "{} from the contract, in {}",
        funds.token.amount(amount),
        count(payments.len() as u64, "payment")
    );
    calls.extend(payments);
    if !calls.is_empty() {
        announce(contract.node(), Some(&funds.token), &amount, &calls, None)?;
    } else if update.obstacle.is_some() && !update.is_shared {
        bail!(
            "nobody was paid, because the contract cannot take the statements after round {} yet",
            contract.round()
        );
    } else if !json {
        println!(
            "Nobody was paid, because nothing is due: the contract has paid for the claimed points up to its statement of round {}, or there were none. Later points can be claimed once they are final.",
            contract.round()
        );
        return Ok(());
    }
    let sent = send.finish(contract, dir, &calls, leading, json);
    if !send.is_wanted() || part.is_empty() {
        return sent;
    }
    // `claimPart` pays less than a share while advances for the last statement use up its limit.
    let advice = "a share was not paid in full; the contract holds back shares until other members' claims for its last statement are made, which --all does";
    let is_short = claims(contract, &funds, &members, [&[], &part]).map(|(left, _)| !left.is_empty());
    match (sent, is_short) {
        (Ok(()), Ok(true)) => bail!(advice),
        (sent, Ok(true)) => sent.context(advice),
        (sent, is_short) => sent.and(is_short.map(drop)),
    }
}

/// Returns the members' points in the contract's last statement, and in the one that it pays in part.
fn stated_points(contract: &Contract, funds: &Funds, dir: &PeerDir) -> Result<[Vec<FinalPoints>; 2]> {
    let points_in = |statement| stated_ledger(contract, statement, dir).map(|ledger| ledger.points);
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
    Ok([whole, part])
}

/// Returns the members that the user wants to pay.
fn named_members(args: &ClaimArgs, dir: &PeerDir, [whole, part]: [&[FinalPoints]; 2]) -> Result<Vec<PeerId>> {
    let mut members: Vec<PeerId> = whole.iter().chain(part).map(|one| one.member).collect();
    members.sort_unstable();
    members.dedup();
    Ok(match &args.member {
        _ if args.all => members,
        Some(digits) => vec![*find_member(
            digits,
            &members,
            |id| *id,
            "the members with final points",
        )?],
        None => vec![dir.key()?.id()],
    })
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
        .as_ref()
        .map_or(0, |part| funds.cost(part.points).saturating_sub(stated));
    let spare = funds.covered.saturating_sub(stated).min(asked);
    let (mut calls, mut shares, mut sum) = (Vec::new(), Vec::new(), 0_u128);
    for &member in members {
        let mut settled = contract.settled(member)?;
        let advance = if funds.pays_parts {
            contract.ask(&advanceCall {
                member: member.0.into(),
            })?
        } else {
            0
        };
        let before = funds.cost(settled);
        let place = |points: &[FinalPoints]| points.iter().position(|one| one.member == member);
        // A claim for no money would only cost a fee, unless an advance or a share depends on it.
        let is_worthwhile = |points| funds.cost(points) > before || advance > 0 || place(part).is_some();
        if let Some(at) = place(whole).filter(|at| whole[*at].points > settled && is_worthwhile(whole[*at].points)) {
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
