//! `murmur payout slash`: destroys the money that was at stake for a cheat.

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::statements::convicts_tree;
use coordinatorless::evm::{Address, Word};
use coordinatorless::types::{PeerId, Round};

use super::accepted::StatedLedger;
use super::contract::slash_call;
use super::known::NodeArgs;
use super::sending::{Call, SendArgs, announce};
use super::stated::stated_ledger;
use crate::commands::ledger::balances_after;
use crate::ethereum::abi::slashedCall;
use crate::output::usage;

#[derive(Debug, Args)]
pub struct SlashArgs {
    /// Address of the contract.
    contract: Address,
    /// Address of the operator.
    operator: Address,
    #[command(flatten)]
    node: NodeArgs,
    #[command(flatten)]
    send: SendArgs,
}

pub fn run(args: &SlashArgs) -> Result<()> {
    let dir = args.node.dir.find()?;
    let (contract, operator) = (args.node.open(&dir, args.contract)?, args.operator);
    let address = contract.address;
    let Some(member) = contract.member_of(operator)? else {
        return Err(usage(format!(
            "the operator {operator} has named no member in {address}, so it has nothing at stake there"
        )));
    };
    let Some((round, proof)) = conviction(&stated_ledger(&contract, &contract.last, &dir)?.convicts, member) else {
        let present = StatedLedger::of_balances(&balances_after(&dir, None)?);
        let advice = match conviction(&present.convicts, member) {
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
    let lie = slashedCall {
        operator: operator.0.into(),
        round: round.0,
    };
    if contract.node().ask(address, &lie)? {
        return Err(usage(format!(
            "{operator} was already slashed for its member's false work in round {round}"
        )));
    }
    let calls = [Call {
        what: format!("Destroy the money that {operator} has put at stake"),
        to: address,
        data: slash_call(operator, round, proof),
    }];
    let amount = format!("all that {operator} has put at stake is destroyed");
    announce(contract.node(), None, &amount, &calls, None)?;
    args.send.finish(&contract, &dir, &calls, calls.len(), args.node.json)
}

/// Returns the round in which a member's work was false, and the proof that a statement with these convicts contains
/// the conviction. `None` if the member was not convicted.
fn conviction(convicts: &[(PeerId, Round)], member: PeerId) -> Option<(Round, Vec<Word>)> {
    let at = convicts.iter().position(|(convict, _)| *convict == member)?;
    Some((convicts[at].1, convicts_tree(convicts.iter().copied()).proof(at)))
}

#[cfg(test)]
mod tests {
    use coordinatorless::evm::{keccak, number};
    use coordinatorless::journal::Balances;

    use super::*;

    #[test]
    fn a_conviction_has_the_proof_that_the_contract_expects() {
        let mut balances = Balances::default();
        for (id, round) in [(1, 0), (2, 7), (3, 9), (4, 5)] {
            balances.accounts.entry(PeerId([id; 32])).or_default().convicted = Round(round);
        }
        let convicts = StatedLedger::of_balances(&balances).convicts;
        let stated = convicts_tree(convicts.clone()).root();
        for (id, expected) in [(2, 7), (3, 9), (4, 5)] {
            let (round, proof) = conviction(&convicts, PeerId([id; 32])).unwrap();
            assert_eq!(round, Round(expected));
            let leaf = keccak(&keccak([[id; 32], number(expected.into())].as_flattened()));
            let parent = |node: Word, other: &Word| keccak([node.min(*other), node.max(*other)].as_flattened());
            assert_eq!(proof.iter().fold(leaf, parent), stated);
        }
        assert_eq!(conviction(&convicts, PeerId([1; 32])), None);
        assert_eq!(conviction(&convicts, PeerId([5; 32])), None);
    }
}
