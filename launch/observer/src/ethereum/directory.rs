//! Reads the offers in a contract `Offers` (`launch/contracts/src/Offers.sol`). Providers serve logs only for a few
//! blocks at a time, so the list does not depend on logs.

use anyhow::{Context, Result, ensure};
use coordinatorless::evm::{Address, Word, keccak};
use serde_json::{Value, json};

use super::abi::{Argument, call, from_hex, hex, text_of};
use super::node::{Node, tag};
use super::transaction::created_by;

/// Most offers that are read. Each takes several requests.
const MOST_OFFERS: u128 = 100_000;

/// Returns the value that marks an entry of the chain's log as an offer.
pub(super) fn offered() -> String {
    hex(&keccak(b"Offered(bytes32,address,string)"))
}

impl Node {
    /// Returns the payout contracts that `offers` has created, oldest first. It creates nothing else, so they follow
    /// from its nonce.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn payouts(&self, offers: Address) -> Result<Vec<Address>> {
        let next = self.nonce(offers)?;
        ensure!(
            next <= MOST_OFFERS,
            "{offers} has more than {MOST_OFFERS} offers; use another contract `Offers`"
        );
        Ok((1..next).map(|nonce| created_by(offers, nonce)).collect())
    }

    /// Returns the ticket of an offer. It is empty if the sponsor wrote something that is no text.
    ///
    /// # Errors
    /// The node does not answer, or lacks the old block that an `Offers` without `ticketOf` needs.
    pub fn ticket(&self, offers: Address, payout: Address) -> Result<String> {
        let data = match self.has_function(offers, "ticketOf(address)")? {
            true => self.answer(
                offers,
                &call("ticketOf(address)", &[Argument::Fixed(vec![payout.word()])]),
            )?,
            false => self.logged_ticket(offers, payout).with_context(|| {
                format!("{offers} keeps tickets only in its log, so it needs a node that answers about old blocks")
            })?,
        };
        Ok(text_of(&data).unwrap_or_default())
    }

    fn logged_ticket(&self, offers: Address, payout: Address) -> Result<Vec<u8>> {
        from_hex(&self.logged(offers, payout, "data")?).context("the node's log of the offer has no data")
    }

    /// Returns the hash of the transaction that has created a payout contract.
    ///
    /// # Errors
    /// The node does not answer, or lacks the offer's block or its log.
    pub fn creation(&self, offers: Address, payout: Address) -> Result<String> {
        self.logged(offers, payout, "transactionHash")
    }

    /// Reads a field of an offer's log entry: from all blocks if the provider allows that, else from the offer's block.
    fn logged(&self, offers: Address, payout: Address, field: &str) -> Result<String> {
        let topics = json!([offered(), Value::Null, hex(&payout.word())]);
        let read = |from: u128, to: u128| {
            let filter = json!({"fromBlock": tag(from), "toBlock": tag(to), "address": offers, "topics": topics});
            let logs = self.request("eth_getLogs", &json!([filter]))?;
            logs[0][field]
                .as_str()
                .map(str::to_owned)
                .context("the node has no log of the offer")
        };
        let newest = self.block()?;
        read(0, newest).or_else(|_| {
            // A binary search finds the first block in which the payout contract exists. It goes back in growing steps,
            // because most nodes keep the state of recent blocks only.
            let (mut before, mut after) = (0, newest);
            while after - before > 1 {
                let middle = before.midpoint(after).max(after.saturating_sub(newest - after + 1));
                match self.code_at(payout, middle)?.is_empty() {
                    true => before = middle,
                    false => after = middle,
                }
            }
            read(after, after)
        })
    }

    /// Reads all offers of a contract: the run, the contract that pays, and the ticket.
    ///
    /// # Errors
    /// See [`Self::ticket`].
    pub fn offers(&self, contract: Address) -> Result<Vec<(Word, Address, String)>> {
        let read = |payout| {
            Ok((
                self.ask(payout, &call("run()", &[]))?[0],
                payout,
                self.ticket(contract, payout)?,
            ))
        };
        self.payouts(contract)?.into_iter().map(read).collect()
    }
}
