//! Reads the offers in a contract `Offers` (`launch/contracts/src/Offers.sol`). Providers serve logs only for a few
//! blocks at a time, so the list does not depend on logs.

use alloy_sol_types::{SolCall, SolEvent};
use anyhow::{Context, Result, ensure};
use coordinatorless::evm::Address;
use serde_json::{Value, json};

use super::abi::{Offered, offerCall, ticketOfCall};
use super::hexadecimal::{from_hex, hex};
use super::money::Chain;
use super::node::{Node, tag, to_bytes, to_positive};
use super::transaction::created_by;

/// Most offers that are read. Each takes several requests.
const MOST_OFFERS: u128 = 100_000;

/// Returns the value that marks an entry of the chain's log as an offer.
pub(super) fn offered() -> String {
    hex(&Offered::SIGNATURE_HASH.0)
}

impl Node {
    /// Checks that an address has a contract `Offers`.
    ///
    /// # Errors
    /// It has none, or the node does not answer.
    pub fn require_offers(&self, offers: Address) -> Result<()> {
        ensure!(
            self.is_contract(offers)? && self.has_function::<offerCall>(offers)?,
            "{offers} is no contract `Offers` on the chain {}; check --offers and --rpc",
            Chain::of(self)?
        );
        Ok(())
    }

    /// Returns the payout contracts that `offers` has created, oldest first. It creates nothing else, so they follow
    /// from its nonce.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn payouts(&self, offers: Address) -> Result<Vec<Address>> {
        // A contract's nonce begins at 1, so 0 comes from a node that lacks the block.
        let parameters = json!([offers, tag(self.block()?)]);
        let next = self.read("eth_getTransactionCount", &parameters, to_positive)?;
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
        let data = match self.has_function::<ticketOfCall>(offers)? {
            true => self.answer(
                offers,
                &ticketOfCall {
                    payout: payout.0.into(),
                }
                .abi_encode(),
            )?,
            false => self.logged_ticket(offers, payout).with_context(|| {
                format!("{offers} keeps tickets only in its log, so it needs a node that answers about old blocks")
            })?,
        };
        // The log has the ticket as its only value, like the answer.
        Ok(ticketOfCall::abi_decode_returns_validate(&data).unwrap_or_default())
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
        let filter = |from: u128, to: u128| json!([{"fromBlock": tag(from), "toBlock": tag(to), "address": offers, "topics": topics}]);
        let pick = |logs: &Value| logs[0][field].as_str().map(str::to_owned);
        let newest = self.block()?;
        let logs = self.request("eth_getLogs", &filter(0, newest));
        if let Some(found) = logs.ok().as_ref().and_then(pick) {
            return Ok(found);
        }
        // A binary search finds the first block in which the payout contract exists. It goes back in growing steps,
        // because most nodes keep the state of recent blocks only.
        let (mut before, mut after) = (0, newest);
        while after - before > 1 {
            let middle = before.midpoint(after).max(after.saturating_sub(newest - after + 1));
            let code = self.read("eth_getCode", &json!([payout, tag(middle)]), to_bytes)?;
            match code.is_empty() {
                true => before = middle,
                false => after = middle,
            }
        }
        self.read("eth_getLogs", &filter(after, after), pick)
    }
}
