//! `murmur payout state`, `claim`, `slash`, `check` and `key`: contracts learn what the members have signed, pay them,
//! and destroy money that was at stake for a cheat.

use anyhow::Result;
use clap::{Args, Subcommand};
use coordinatorless::chain::ledger::{Account, Ledger};
use coordinatorless::chain::statements::{
    convicts, convicts_tree, final_points, points_tree, signing_key, voters_hash,
};
use coordinatorless::evm::{Address, Word, number};
use coordinatorless::types::{PeerId, Round};
use serde_json::json;

use super::accepted::{Accepted, Signed};
use super::contract::{Contract, claim_call, slash_call, state_call};
use super::sending::{Call, SendArgs};
use crate::commands::ledger::{find_member, points, state_after};
use crate::ethereum::{Argument, hex};
use crate::output::{count, print_json, thousands, usage};
use crate::peer_dir::{DirArg, PeerDir};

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
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL")]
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
    /// Bring no statement about a later round. The contract refuses a statement that its money does not cover.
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

/// Returns the fewest statements that bring a contract up to date, oldest first. A contract accepts a statement only
/// from the voters that its previous statement names. If the same voters signed several statements, the last of these
/// is enough.
fn missing(contract_round: u128, mut voters: Word, accepted: &[Signed]) -> Vec<&Signed> {
    let (mut path, mut rest) = (Vec::new(), accepted);
    while let Some(at) = rest
        .iter()
        .rposition(|one| u128::from(one.statement.round.0) > contract_round && voters_hash(&one.voters) == voters)
    {
        path.push(&rest[at]);
        voters = rest[at].statement.voters;
        rest = &rest[at + 1..];
    }
    path
}

fn state(args: &StateArgs) -> Result<()> {
    let dir = args.contract.dir.find()?;
    let (contract, accepted) = (open(&args.contract, &dir)?, Accepted::read(&dir)?);
    let mut statements = &accepted.statements[..];
    if let Some(last) = args.round {
        statements = &statements[..statements.partition_point(|signed| signed.statement.round.0 <= last)];
    }
    let path = missing(contract.round(), contract.last[4], statements);
    if path.is_empty() {
        return nothing_new(&contract, statements, args.contract.json);
    }
    let calls = path.into_iter().map(|signed| Call {
        what: format!("State the ledger after round {}", signed.statement.round),
        to: contract.address,
        data: state_call(signed),
    });
    args.send.finish(
        Some(&args.contract.rpc),
        &calls.collect::<Vec<_>>(),
        false,
        args.contract.json,
    )
}

/// Says why there is no statement for a contract.
fn nothing_new(contract: &Contract, statements: &[Signed], json: bool) -> Result<()> {
    let newest = statements.last().map_or(0, |signed| signed.statement.round.0);
    if u128::from(newest) > contract.round() {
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
fn behind(contract: &Contract, accepted: &Accepted) -> anyhow::Error {
    usage(format!(
        "this peer's records end with round {}, and {} knows the ledger after round {}; start this peer until it has caught up, or let another member run this command, with --member to collect money",
        accepted.last_round,
        contract.address,
        contract.round()
    ))
}

/// The ledger after the round of the last statement that a contract knows.
///
/// # Errors
/// The contract knows no statement yet, this peer's records end before the contract's last statement, or the members
/// have not signed that statement (exit code 2).
fn stated_ledger(contract: &Contract, dir: &PeerDir) -> Result<Ledger> {
    let (address, round) = (contract.address, contract.round());
    let accepted = Accepted::read(dir)?;
    if round == 0 {
        return Err(usage(format!(
            "{address} knows no statement of this run yet; bring it one with `murmur payout state {address}`"
        )));
    }
    if round > accepted.last_round.0.into() {
        return Err(behind(contract, &accepted));
    }
    if accepted.words(round) != Some(contract.last) {
        return Err(usage(format!(
            "what {address} knows about round {round} is not what this run's members have signed; `murmur payout check {address}` tells more"
        )));
    }
    // `round` fits into 64 bits, because it is at most the last round of this peer's records.
    Ok(state_after(dir, Some(Round(round as u64)))?.ledger)
}

fn claim(args: &ClaimArgs) -> Result<()> {
    let dir = args.contract.dir.find()?;
    let contract = open(&args.contract, &dir)?;
    let points = final_points(&stated_ledger(&contract, &dir)?);
    let wanted = match &args.member {
        _ if args.all => None,
        Some(digits) => Some(find_member(digits, &points, |one| one.member, "the members with final points")?.member),
        None => Some(dir.key()?.id()),
    };
    let (tree, mut calls) = (points_tree(&points), Vec::new());
    let chosen = points
        .iter()
        .enumerate()
        .filter(|(_, one)| wanted.is_none_or(|wanted| one.member == wanted));
    for (at, one) in chosen {
        let settled = contract.ask("settled(bytes32)", &[Argument::Fixed(vec![one.member.0])])?;
        if settled < one.points {
            calls.push(Call {
                what: format!("Pay {} for {}", one.account, count(one.points - settled, "point")),
                to: contract.address,
                data: claim_call(one, tree.proof(at)),
            });
        }
    }
    if calls.is_empty() && !args.contract.json {
        println!(
            "Nobody named here has points after round {} that the contract has not paid.",
            contract.round()
        );
        return Ok(());
    }
    args.send
        .finish(Some(&args.contract.rpc), &calls, true, args.contract.json)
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
    let Some((round, proof)) = conviction(&stated_ledger(&contract, &dir)?, member) else {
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
    args.send
        .finish(Some(&args.contract.rpc), &calls, false, args.contract.json)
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

fn check(args: &ContractArgs) -> Result<()> {
    let dir = args.dir.find()?;
    let (contract, accepted) = (open(args, &dir)?, Accepted::read(&dir)?);
    let round = contract.round();
    if round > accepted.last_round.0.into() {
        return Err(behind(&contract, &accepted));
    }
    let is_true = accepted.words(round) == Some(contract.last);
    // A false sponsor could say that this peer has been paid already.
    let own = dir.key()?.id();
    let settled = contract.ask("settled(bytes32)", &[Argument::Fixed(vec![own.0])])?;
    let earned = state_after(&dir, Some(Round(u64::try_from(round).unwrap_or(u64::MAX))))?.ledger;
    let earned = earned.get(&own).map_or(0, Account::final_points);
    let (price, left, token) = (contract.price()?, contract.unearned()?, contract.token()?);
    if args.json {
        return print_json(&json!({
            "ledger_matches": is_true, "round": round as u64, "token": token, "price": price.to_string(), "unearned": left.to_string(),
            "own_points": points(earned), "own_settled": points(settled),
        }));
    }
    println!("run      {}", dir.run_config()?.name);
    match is_true {
        true => println!("ledger   as this run's members have signed it, after round {round}"),
        false => println!(
            "ledger   NOT what this run's members have signed about round {round}: do not rely on this contract"
        ),
    }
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
    println!(
        "This is what the contract says about itself. If you do not know who created it, compare its code with Murmur's."
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use coordinatorless::chain::statements::{FinalPoints, Signer, Statement};
    use coordinatorless::evm::{EvmKey, keccak};
    use coordinatorless::types::{Hash, RunId};
    use serde_json::Value;

    use super::*;

    fn signed(round: u64, by: u8, names: u8) -> Signed {
        let voters = |first| {
            vec![Signer {
                member: PeerId([first; 32]),
                address: Address([first; 20]),
                weight: 1,
            }]
        };
        Signed {
            statement: Statement {
                round: Round(round),
                root: [0; 32],
                points: 0,
                convicts: [0; 32],
                voters: voters_hash(&voters(names)),
            },
            voters: voters(by),
            signatures: vec![None],
        }
    }

    #[test]
    fn a_contract_is_told_only_the_statements_that_name_new_voters_and_the_last_one() {
        let accepted = [
            signed(10, 1, 1),
            signed(20, 1, 1),
            signed(30, 1, 2),
            signed(40, 2, 2),
            signed(50, 2, 3),
            signed(60, 3, 3),
        ];
        let rounds = |round, voters: &Signed| -> Vec<u64> {
            let path = missing(round, voters.statement.voters, &accepted);
            path.iter().map(|signed| signed.statement.round.0).collect()
        };
        assert_eq!(rounds(0, &signed(0, 1, 1)), [30, 50, 60]);
        assert_eq!(rounds(30, &signed(30, 1, 2)), [50, 60]);
        assert!(rounds(60, &signed(60, 3, 3)).is_empty());
        assert!(rounds(0, &signed(0, 1, 9)).is_empty());
    }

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
