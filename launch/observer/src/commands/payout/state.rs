//! `murmur payout state`: brings a contract the statements that the members have signed.

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;

use super::accepted::{AllSeries, Signed};
use super::contract::{Contract, Funds, state_call, state_part_call};
use super::known::ContractArgs;
use super::plan::{Plan, Position, plan};
use super::sending::{Call, SendArgs, announce};
use crate::ethereum::abi::{PATIENCECall, lastTimeCall};
use crate::output::{complain, count, print_json, usage};
use crate::peer_dir::PeerDir;

#[derive(Debug, Args)]
pub struct StateArgs {
    #[command(flatten)]
    pub contract: ContractArgs,
    /// Bring no statement about a later round. 0 brings none.
    #[arg(long, value_name = "R")]
    pub round: Option<u64>,
    #[command(flatten)]
    pub send: SendArgs,
}

impl StateArgs {
    /// Reads the run's statements, and then does some work with each contract. Reading the statements may take long, and a
    /// contract may change meanwhile.
    pub(super) fn for_each(&self, work: impl Fn(&PeerDir, &AllSeries, Contract) -> Result<()>) -> Result<()> {
        let dir = self.contract.node.dir.find()?;
        let (all, lack) = AllSeries::read_known(&dir)?;
        if let Some(lack) = lack {
            complain(&lack);
        }
        self.contract.for_each(&dir, |contract| work(&dir, &all, contract))
    }

    /// Returns the statements that the user wants to bring.
    pub(super) fn wanted<'a>(&self, all: &'a AllSeries) -> Vec<&'a Signed> {
        let mut statements = all.statements();
        statements.retain(|signed| self.round.is_none_or(|last| signed.statement.round.0 <= last));
        statements
    }
}

/// The statements that bring a contract as far as it can come now.
pub(super) struct Update<'a> {
    whole: Vec<&'a Signed>,
    /// The statement after these, if the contract can pay it in part.
    part: Option<&'a Signed>,
    /// Why the contract cannot take the next statement whole.
    pub obstacle: Option<String>,
    /// Whether the members share the rest of the money for that statement.
    pub is_shared: bool,
}

impl<'a> Update<'a> {
    pub fn plan(contract: &Contract, funds: &Funds, statements: &[&'a Signed]) -> Result<Self> {
        let patience = contract.ask(&PATIENCECall {})?;
        let late_at = contract.ask(&lastTimeCall {})?.saturating_add(patience);
        let wait = late_at.saturating_sub(contract.node().time()?);
        let position = Position {
            round: contract.round(),
            voters: contract.last.voters,
            is_late: wait == 0,
            part: funds.part.as_ref().map_or(0, |part| part.round.0.into()),
        };
        let plan = plan(position, statements, |signed| {
            funds.cost(signed.statement.points) <= funds.covered
        });
        let last = plan.whole.last();
        let stated = last.map_or(contract.points(), |signed| signed.statement.points);
        let is_open = funds.part.is_some() && last.is_none();
        let can_share = funds.pays_parts && !is_open && funds.covered > funds.cost(stated);
        let part = plan.uncovered.filter(|_| can_share);
        let is_shared = is_open || part.is_some();
        let wait = if last.is_none() { wait } else { patience };
        Ok(Self {
            obstacle: obstacle(&plan, funds, is_shared, wait),
            whole: plan.whole,
            part,
            is_shared,
        })
    }

    /// The newest statement that the update brings, whole or in part.
    pub fn newest(&self) -> Option<&'a Signed> {
        self.part.or(self.whole.last().copied())
    }

    pub fn calls(&self, contract: &Contract) -> Vec<Call> {
        let call = |signed: &Signed, how: &str, data| Call {
            what: format!("State the ledger after round {}{how}", signed.statement.round),
            to: contract.address,
            data,
        };
        let whole = self.whole.iter().map(|signed| call(signed, "", state_call(signed)));
        let part = self
            .part
            .map(|signed| call(signed, ", in part", state_part_call(signed)));
        whole.chain(part).collect()
    }

    /// Changes what was read from a contract into what it will say after the update.
    pub fn apply(&self, contract: &mut Contract, funds: &mut Funds) {
        if let Some(last) = self.whole.last() {
            (contract.last, funds.part) = (last.statement.clone(), None);
        }
        if let Some(part) = self.part {
            funds.part = Some(part.statement.clone());
        }
    }
}

pub fn run(args: &StateArgs) -> Result<()> {
    args.for_each(|dir, all, contract| state(args, dir, all, contract))
}

fn state(args: &StateArgs, dir: &PeerDir, all: &AllSeries, mut contract: Contract) -> Result<()> {
    let json = args.contract.node.json;
    let (mut funds, statements) = (contract.funds()?, args.wanted(all));
    let update = Update::plan(&contract, &funds, &statements)?;
    let calls = update.calls(&contract);
    match &update.obstacle {
        Some(obstacle) if calls.is_empty() && !update.is_shared => bail!("{obstacle}"),
        Some(obstacle) => complain(obstacle),
        None if calls.is_empty() => return nothing_new(&contract, all, &statements, json),
        None => {}
    }
    if !calls.is_empty() {
        let before = funds.cost(contract.points());
        update.apply(&mut contract, &mut funds);
        let promised = match funds.part {
            Some(_) => funds.covered,
            None => funds.cost(contract.points()),
        };
        let amount = funds.token.amount(promised.saturating_sub(before));
        let amount = format!("{amount} of the contract's money become the members'");
        announce(contract.node(), Some(&funds.token), &amount, &calls, None)?;
    }
    args.send.finish(&contract, dir, &calls, calls.len(), json)
}

/// Says why a contract cannot take the next statement whole. `wait` is in seconds.
fn obstacle(plan: &Plan, funds: &Funds, is_shared: bool, wait: u128) -> Option<String> {
    if let Some(weak) = plan.weak {
        return Some(format!(
            "members with at most two thirds of the signing power have signed the statement of round {}, so the contract accepts it only a week after the one before it; bring it in {}",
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
