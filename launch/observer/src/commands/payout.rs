//! `murmur payout`: each member's share of the points, for communities that pay their members. The same table says who
//! built an exported model.

pub mod accepted;
mod check;
mod claim;
mod collect;
pub mod contract;
pub mod keys;
pub mod known;
pub mod own;
mod plan;
mod refund;
pub mod sending;
mod slash;
mod state;
mod stated;

use std::cmp::Reverse;
use std::path::Path;

use anyhow::Result;
use clap::Args;
use coordinatorless::evm::Address;
use coordinatorless::journal::{Balance, Balances};
use coordinatorless::names::Names;
use coordinatorless::store::Store;
use coordinatorless::types::{PeerId, Round};
use serde_json::{Value, json};

use self::collect::ContractCommand;
use super::ledger::{balances_after, points, vesting_terms_of};
use crate::end::{RunEnded, after_round};
use crate::names::NameColumn;
use crate::outlook::Outlook;
use crate::output::{print_json, thousands, usage};
use crate::peer_dir::DirArg;

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct PayoutArgs {
    #[command(flatten)]
    table: TableArgs,
    #[command(subcommand)]
    command: Option<ContractCommand>,
}

#[derive(Debug, Args)]
struct TableArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Show the points after this round [default: the last one].
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..))]
    round: Option<u64>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// Print a table for spreadsheets (CSV).
    #[arg(long, conflicts_with = "json")]
    csv: bool,
}

pub fn run(args: &PayoutArgs) -> Result<()> {
    match &args.command {
        Some(command) => collect::run(command),
        None => table(&args.table),
    }
}

/// Prints each member's share of the final points.
fn table(args: &TableArgs) -> Result<()> {
    let dir = args.dir.find()?;
    let balances = balances_after(&dir, args.round.map(Round))?;
    let round = balances.round;
    if let Some(asked) = args.round.filter(|asked| *asked > round.0) {
        let first = Store::open_read_only(dir.path())?.base()?.next();
        return Err(usage(format!(
            "--round {asked}: this directory's records go from round {first} to {round}"
        )));
    }
    if let Some(asked) = args.round.filter(|asked| *asked < round.0) {
        return Err(usage(format!(
            "--round {asked}: this run of protocol 8 has not stored the points of this round; leave the option out for those after round {round}"
        )));
    }
    let shares = shares(&balances, Balance::final_points);
    let total: u128 = shares.iter().map(|share| share.points).sum();
    if args.json {
        return print_json(&json!({"round": round, "points": points(total), "members": to_json(&shares)}));
    }
    if args.csv {
        print!("{}", to_csv(round, &shares)?);
        return Ok(());
    }
    let when = after_round(dir.path(), round);
    let has_end = Outlook::read(dir.path()).is_some_and(|outlook| outlook.end_tokens.is_some());
    if has_end && args.round.is_none() && RunEnded::read(dir.path()).is_none() {
        println!("This peer has not seen the end of the run, so these are not the last shares.");
    }
    if shares.is_empty() {
        let terms = vesting_terms_of(&dir)?;
        println!("Nobody has final points {when}. Points become final {terms}.");
    } else {
        println!("Final points {when}: {} in total.", thousands(total));
        print_shares(dir.path(), &shares);
    }
    Ok(())
}

fn to_json(shares: &[Share]) -> Value {
    let members = shares.iter().map(|share| {
        json!({"id": share.member, "address": share.address, "points": points(share.points), "share": share.part})
    });
    members.collect()
}

fn print_shares(dir: &Path, shares: &[Share]) {
    let names = Names::read(dir);
    let roles = crate::about::About::read(dir).unwrap_or_default().roles;
    let names = NameColumn::with_roles(&names, &roles, &Vec::from_iter(shares.iter().map(|share| share.member)));
    println!("  member{}               points    share  address", names.blank());
    for share in shares {
        let line = format!(
            "  {}  {:>15}  {:>6.2}%  {}",
            share.member.short() + &names.cell(&share.member),
            thousands(share.points),
            100.0 * share.part,
            share.address
        );
        println!("{}", line.trim_end());
    }
}

/// A member's share of the points.
pub struct Share {
    member: PeerId,
    /// Payout address. By default, the address of the key with which the member signs statements.
    address: String,
    points: u128,
    /// The member's part of all counted points, from 0 to 1.
    part: f64,
}

/// Returns the shares of all members that have points, the largest first. `points` says how many of an account's points
/// count.
pub fn shares(balances: &Balances, points: impl Fn(&Balance) -> u128) -> Vec<Share> {
    let total: u128 = balances.accounts.values().map(&points).sum();
    let share = |(id, account): (&PeerId, &Balance)| {
        let points = points(account);
        Share {
            member: *id,
            // An account of protocol 8 has no signer. Money that is sent to the address of zeros is lost.
            address: match account.address.is_empty() && account.signer != Address::default() {
                true => account.signer.to_string(),
                false => account.address.clone(),
            },
            points,
            part: points as f64 / total as f64,
        }
    };
    let mut shares: Vec<Share> = balances.accounts.iter().map(share).collect();
    shares.retain(|share| share.points > 0);
    shares.sort_by_key(|share| Reverse(share.points));
    shares
}

/// Returns a table with one row for each share.
///
/// # Errors
/// None in practice, since the table is written to memory.
pub fn to_csv(round: Round, shares: &[Share]) -> Result<String> {
    let mut table = csv::Writer::from_writer(Vec::new());
    table.write_record(["member", "address", "points", "share", "round"])?;
    for share in shares {
        table.write_record([
            share.member.to_string(),
            without_formula(&share.address),
            share.points.to_string(),
            share.part.to_string(),
            round.to_string(),
        ])?;
    }
    let bytes = table.into_inner().map_err(csv::IntoInnerError::into_error)?;
    Ok(String::from_utf8(bytes)?)
}

/// Puts an apostrophe before an address that a spreadsheet would run as a formula. Members choose their addresses, so a
/// member could attack the people who open the table. Semicolons are encoded, because many spreadsheets
/// begin a new cell there.
fn without_formula(address: &str) -> String {
    let address = address.replace(';', "%3B");
    match address.trim_start().starts_with(['=', '+', '-', '@']) {
        true => format!("'{address}"),
        false => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_with_final_points_share_them_and_the_others_are_left_out() {
        let mut balances = Balances::default();
        for (id, address, vested, contested) in [
            (1, "", 5, 5),
            (2, "0xabc", 10, 0),
            (3, "=1+1", 40, 10),
            (4, "0xdef", 0, 0),
        ] {
            let account = balances.accounts.entry(PeerId([id; 32])).or_default();
            (account.vested, account.contested) = (vested, contested);
            account.address = address.to_owned();
        }
        let table = to_csv(Round(7), &shares(&balances, Balance::final_points)).unwrap();
        let (two, three) = ("02".repeat(32), "03".repeat(32));
        let expected = format!("member,address,points,share,round\n{three},'=1+1,30,0.75,7\n{two},0xabc,10,0.25,7\n");
        assert_eq!(table, expected);
        assert_eq!(without_formula("x;=1+1;"), "x%3B=1+1%3B");
        assert!(shares(&Balances::default(), Balance::final_points).is_empty());
    }
}
