//! Sends calls of contracts as transactions, or prints them for another program to send.

use std::path::{Path, PathBuf};
use std::slice;

use alloy_sol_types::SolError;
use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use coordinatorless::evm::{Address, EvmKey};
use coordinatorless::types::Hash;
use serde_json::json;

use super::contract::Contract;
use crate::ethereum::abi::Known::{AlreadySettled, AlreadySlashed, NotNewer, NothingDue, PartOpen};
use crate::ethereum::{Account, Chain, Node, Receipt, Refusal, Token, hex};
use crate::output::{count, describe, print_json, thousands, usage};
use crate::peer_dir::PeerDir;

/// How often a command goes through its calls before it gives up. Only a reorganisation, or another transaction that
/// comes first, makes it go through them again.
const PASSES: usize = 5;
/// Errors by which Murmur's contracts say that a call's work is done.
const DONE: [[u8; 4]; 4] = [
    NotNewer::SELECTOR,
    AlreadySettled::SELECTOR,
    NothingDue::SELECTOR,
    AlreadySlashed::SELECTOR,
];
/// The most gas for a call of a contract that the user has not named, and what each byte of the call adds. Murmur's contracts
/// need a small part of this, but a false contract or token could use up the account's money for fees.
const UNNAMED_GAS: u128 = 1_000_000;
const UNNAMED_GAS_PER_BYTE: u128 = 200;
/// Advice after an error that leaves open whether a transaction will run.
const REPEAT: &str = "the same command is safe to run again: it sends nothing twice";

/// Options that decide whether a command sends its calls to contracts, or only prints them.
#[derive(Debug, Args)]
pub struct SendArgs {
    /// Send the calls. Without this option, they are only printed, for a wallet or another program to send.
    #[arg(long, requires = "key_file")]
    send: bool,
    /// File with the secret key of the account that pays for the transactions, in hexadecimal.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// A call for a contract, with its purpose in words.
pub struct Call {
    pub what: String,
    pub to: Address,
    pub data: Vec<u8>,
}

/// The result of a call.
pub(crate) enum Outcome {
    /// The user sends the call with another program.
    Printed,
    /// The chain shows the call's effect without a transaction of this command.
    Needless,
    /// An offer's contract exists, but the node shows no receipt of its transaction.
    Found(Address),
    /// A transaction of this command has succeeded.
    Sent(Receipt),
    Failed(anyhow::Error),
}

impl SendArgs {
    pub fn is_wanted(&self) -> bool {
        self.send
    }

    /// Returns the key that signs, or `None` if the calls are only printed.
    pub(crate) fn key(&self) -> Result<Option<EvmKey>> {
        self.key_file.as_deref().filter(|_| self.send).map(read_key).transpose()
    }

    /// Sends the calls one after the other, or prints them. Later calls depend on the first `leading` ones, so a failure
    /// of one of these stops the command. The others are independent, such as payments to several members: it sends all
    /// of them, and reports the failures at the end. `contract` is the one that the calls were planned with, so no read of
    /// its node goes back in time.
    ///
    /// A call whose transaction is lost is sent again, so its contract must refuse to do it twice. `Payout` and `Stake`
    /// do: they store the last statement, each member's paid points, and each slashing. For the same reason, a command
    /// that uses this function may be interrupted anywhere and repeated.
    ///
    /// # Errors
    /// The key file is missing or invalid (exit code 2), or the chain refuses a call.
    pub fn finish(&self, contract: &Contract, dir: &PeerDir, calls: &[Call], leading: usize, json: bool) -> Result<()> {
        let outcomes = match self.key()? {
            Some(key) if !calls.is_empty() => {
                let mut account = Account::open(contract.node(), &key, dir)?;
                send_all(&mut account, calls, leading, contract.is_named).map_err(with_advice)?
            }
            _ => calls.iter().map(|_| Outcome::Printed).collect(),
        };
        report(calls, &outcomes, json)
    }
}

/// Adds to an error that the command may be repeated.
pub(crate) fn with_advice(error: anyhow::Error) -> anyhow::Error {
    anyhow!("{}; {REPEAT}", describe(&error))
}

/// Says what a command is about to do, on stderr: the chain, the token, the money, and the fee by the node's estimate.
pub(crate) fn announce(
    node: &Node,
    token: Option<&Token>,
    amount: &str,
    calls: &[Call],
    sender: Option<Address>,
) -> Result<()> {
    let (mut gas, mut unknown) = (0_u128, 0_u64);
    for call in calls {
        match node.estimate_gas(sender, call.to, &call.data) {
            Ok(estimate) => gas = gas.saturating_add(estimate),
            // The contract may accept the call once the calls before it have run.
            Err(error) if error.downcast_ref().is_some_and(Refusal::is_by_contract) => unknown += 1,
            Err(error) if error.is::<Refusal>() => {
                unknown = calls.len() as u64;
                break;
            }
            Err(error) => return Err(error),
        }
    }
    let chain = Chain::of(node)?;
    let fee = match unknown {
        0 => format!("about {}", chain.present_fee(node, gas)?),
        _ if unknown == calls.len() as u64 => "the node cannot estimate it yet".to_owned(),
        _ => format!(
            "about {}, and more for {} that the node cannot estimate yet",
            chain.present_fee(node, gas)?,
            count(unknown, "call")
        ),
    };
    eprintln!("chain    {chain}");
    if let Some(token) = token {
        eprintln!("token    {}", token.address);
    }
    eprintln!("amount   {amount}\nfee      {fee}");
    Ok(())
}

/// Sends calls until each is in a confirmed block, needless, or has failed.
fn send_all(account: &mut Account, calls: &[Call], leading: usize, is_named: bool) -> Result<Vec<Outcome>> {
    let mut outcomes: Vec<Option<Outcome>> = calls.iter().map(|_| None).collect();
    for _ in 0..PASSES {
        for (at, (call, outcome)) in calls.iter().zip(&mut outcomes).enumerate() {
            if outcome.is_none() {
                *outcome = send_one(account, call, is_named).with_context(|| call.what.clone())?;
            }
            if at < leading && matches!(outcome, None | Some(Outcome::Failed(_))) {
                break;
            }
        }
        account.await_confirmations()?;
        for outcome in &mut outcomes {
            if let Some(Outcome::Sent(sent)) = outcome
                && !account
                    .receipt(slice::from_ref(&sent.hash))?
                    .is_some_and(|now| now.is_success)
            {
                *outcome = None;
            }
        }
        // A contract may have refused a call only because an earlier one is missing.
        let first_missing = outcomes.iter().position(Option::is_none).unwrap_or(calls.len());
        for outcome in &mut outcomes[first_missing..] {
            outcome.take_if(|outcome| !matches!(outcome, Outcome::Sent(..)));
        }
        let is_stopped = outcomes
            .iter()
            .take(leading)
            .any(|one| matches!(one, Some(Outcome::Failed(_))));
        if is_stopped || outcomes.iter().all(Option::is_some) {
            return Ok(outcomes.into_iter().map_while(|outcome| outcome).collect());
        }
    }
    bail!("the transactions failed or were replaced {PASSES} times; another program may be using this account")
}

/// Sends a call unless the contract would refuse it. Returns `None` if the call must be tried again.
fn send_one(account: &mut Account, call: &Call, is_named: bool) -> Result<Option<Outcome>> {
    let prepared = match account.prepare(call.to, &call.data, account.next_nonce()?) {
        Ok(prepared) => prepared,
        Err(error) => {
            return match error.downcast_ref::<Refusal>() {
                Some(refusal)
                    if DONE.iter().any(|done| refusal.data().starts_with(done))
                        || is_own_part(refusal.data(), &call.data) =>
                {
                    Ok(Some(Outcome::Needless))
                }
                Some(_) => Ok(Some(Outcome::Failed(error))),
                None => Err(error),
            };
        }
    };
    if !is_named && prepared.gas() > UNNAMED_GAS + UNNAMED_GAS_PER_BYTE * call.data.len() as u128 {
        return Ok(Some(Outcome::Failed(anyhow!(
            "it was not sent, because it needs {} gas, far more than usual. If you trust the contract and its token, name its address, {}",
            thousands(prepared.gas()),
            call.to
        ))));
    }
    Ok(account.deliver(&prepared, |_| Ok(()))?.map(Outcome::Sent))
}

/// Whether a contract's error says that the call's own statement is paid in part. Both begin with their round.
fn is_own_part(error: &[u8], call: &[u8]) -> bool {
    let round = error.strip_prefix(&PartOpen::SELECTOR);
    round.is_some_and(|round| call.get(4..36) == Some(round))
}

/// Prints what became of the calls.
///
/// # Errors
/// A call has failed.
pub(crate) fn report(calls: &[Call], outcomes: &[Outcome], json: bool) -> Result<()> {
    let (mut results, mut failures) = (Vec::new(), Vec::new());
    for (Call { what, to, data }, outcome) in calls.iter().zip(outcomes) {
        let mut result = json!({"what": what, "to": to, "data": hex(data), "gas": null, "contract": null});
        let line = match outcome {
            Outcome::Printed => format!("{what}. Send this to {to}:\n{}", hex(data)),
            Outcome::Needless => format!("{what}: was done already"),
            Outcome::Found(contract) => {
                result["contract"] = json!(contract);
                format!("{what}: was done already\nThe money is in the contract {contract}.")
            }
            Outcome::Sent(Receipt { hash, gas, offered, .. }) => {
                (result["gas"], result["contract"]) = (json!(*gas as u64), json!(offered));
                result["transaction"] = json!(hash);
                let place = offered.map(|contract| format!("\nThe money is in the contract {contract}."));
                format!("{what}: done, for {} gas{}", thousands(*gas), place.unwrap_or_default())
            }
            Outcome::Failed(error) => {
                failures.push(format!("{what}: {}", describe(error)));
                continue;
            }
        };
        match json {
            true => results.push(result),
            false => println!("{line}"),
        }
    }
    if json {
        print_json(&json!({"calls": results}))?;
    }
    match failures.is_empty() {
        true => Ok(()),
        false => bail!("{}", failures.join("; ")),
    }
}

fn read_key(path: &Path) -> Result<EvmKey> {
    let is_key = |text: &str| Hash::from_hex(text.trim().trim_start_matches("0x")).is_some();
    if path.to_str().is_some_and(is_key) && !path.exists() {
        return Err(usage(
            "--key-file takes the name of a file, not the secret key itself; write the key into a file",
        ));
    }
    let text =
        std::fs::read_to_string(path).map_err(|error| usage(format!("cannot read {}: {error}", path.display())))?;
    let secret = Hash::from_hex(text.trim().trim_start_matches("0x")).and_then(|secret| EvmKey::new(&secret.0));
    secret.ok_or_else(|| {
        usage(format!(
            "{} is no secret key: expected 64 hexadecimal digits",
            path.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use alloy_sol_types::SolCall;
    use coordinatorless::evm::number;

    use super::*;
    use crate::ethereum::abi::Known::HeldBack;
    use crate::ethereum::abi::statePartCall;

    #[test]
    fn a_statement_that_a_later_part_shuts_out_is_not_done() {
        let with_round = |selector: [u8; 4], round| [&selector[..], &number(round)].concat();
        let (open, state) = (PartOpen::SELECTOR, with_round(statePartCall::SELECTOR, 1));
        assert!(is_own_part(&with_round(open, 1), &state));
        assert!(!is_own_part(&with_round(open, 10), &state));
        assert!(!is_own_part(&with_round(HeldBack::SELECTOR, 1), &state));
        assert!(!DONE.contains(&open));
    }
}
