//! Sends an account's transactions, and finds out what became of them.
//!
//! The answer to `eth_sendRawTransaction` proves nothing: a gateway can fail after it has passed a transaction on, and
//! a node can lose one that it has accepted. So the hash is computed here, the same bytes are sent as often as needed,
//! and only the chain's blocks decide. The chain runs those bytes at most once, because they contain the nonce.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use coordinatorless::evm::{Address, EvmKey, keccak};
use serde_json::{Value, json};

use super::abi::{address_of, from_hex, hex, to_number};
use super::directory::offered;
use super::money::Chain;
use super::node::{Node, tag};
use super::provider::Refusal;
use super::transaction::Transaction;

/// How long to wait until a transaction is in a block.
const LONGEST_WAIT: Duration = Duration::from_secs(300);
/// How long to wait for blocks that confirm a transaction, or for earlier transactions of the account.
const SHORT_WAIT: Duration = Duration::from_secs(45);
/// A block counts as lasting when so many blocks follow it. A *reorganisation* replaces the newest blocks.
const CONFIRMATIONS: u128 = 2;
const POLL: Duration = Duration::from_millis(500);
/// A transaction that is in no block is sent again after so many polls.
const POLLS_TO_RESEND: u32 = 8;
/// A receipt may come so many polls after its block.
const POLLS_FOR_RECEIPT: u32 = 6;
/// Maximum amount of gas of a transaction (EIP-7825).
const MOST_GAS: u128 = 1 << 24;
/// Words by which nodes say that they know a transaction with this nonce. That may be the one that is being sent.
const KNOWN: [&str; 5] = ["known", "already", "nonce", "replacement", "exists"];

/// The result of a transaction.
pub struct Receipt {
    pub gas: u128,
    /// The payout contract that the transaction created, if it did.
    pub offered: Option<Address>,
}

impl Receipt {
    fn read(receipt: &Value) -> Self {
        let mut logs = receipt["logs"].as_array().into_iter().flatten();
        // The token logs in the same transaction, and could imitate the entry.
        let offered = logs.find(|log| log["topics"][0] == offered().as_str() && log["address"] == receipt["to"]);
        let offered = offered.and_then(|log| from_hex(log["topics"][2].as_str()?)?.try_into().ok());
        Self {
            gas: to_number(&receipt["gasUsed"]).unwrap_or_default(),
            offered: offered.as_ref().map(address_of),
        }
    }
}

/// A signed transaction.
pub struct Prepared {
    pub hash: String,
    bytes: Vec<u8>,
    nonce: u128,
    /// The account's next nonce in the state against which the call was tried.
    tried_at: u128,
}

/// An account that pays for transactions.
pub struct Account<'a> {
    node: &'a Node,
    key: &'a EvmKey,
    chain: Chain,
}

impl<'a> Account<'a> {
    /// Opens an account, and waits a while for its transactions that are in no block yet. An interrupted command may
    /// have left one, and a second one for the same purpose would waste its fee.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn open(node: &'a Node, key: &'a EvmKey) -> Result<Self> {
        let chain = Chain::of(node)?;
        let account = Self { node, key, chain };
        let next = account.next_nonce()?;
        account.wait_until(|_| Ok(node.nonce(key.address())? >= next))?;
        Ok(account)
    }

    /// Returns the nonce after those of all transactions of the account, whether they are in a block or not.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn next_nonce(&self) -> Result<u128> {
        let own = self.key.address();
        let pending = self.node.number("eth_getTransactionCount", &json!([own, "pending"]))?;
        Ok(pending.max(self.node.nonce(own)?))
    }

    /// Tries a call against the chain's state, and signs it. Sends nothing.
    ///
    /// # Errors
    /// The node does not answer, or the contract would refuse the call ([`Refusal`]).
    pub fn prepare(&self, contract: Address, data: &[u8], nonce: u128) -> Result<Prepared> {
        let (node, own) = (self.node, self.key.address());
        let tried_at = node.nonce(own)?;
        let call = json!({"from": own, "to": contract, "data": hex(data)});
        let gas = match node.number("eth_estimateGas", &json!([call, tag(node.block()?)])) {
            // Some nodes take no block here.
            Err(error) if refusal_says(&error, &["argument", "param"]) && !refusal_says(&error, &["revert"]) => {
                node.number("eth_estimateGas", &json!([call]))?
            }
            gas => gas?,
        };
        let price = node.number("eth_gasPrice", &json!([]))?;
        let tip = node
            .number("eth_maxPriorityFeePerGas", &json!([]))
            .unwrap_or(price / 10);
        let transaction = Transaction {
            chain: self.chain.0,
            nonce,
            // The tip is a part of the price, so it cannot be higher.
            tip: tip.min(price),
            price: price.saturating_mul(2),
            gas: gas.saturating_add(gas / 4).min(MOST_GAS).max(gas),
            contract,
            data,
        };
        let bytes = transaction.signed(self.key);
        Ok(Prepared {
            hash: hex(&keccak(&bytes)),
            bytes,
            nonce,
            tried_at,
        })
    }

    /// Sends a transaction until it is in a block. Returns `None` if the caller must read the chain and decide again:
    /// the call failed, another transaction took the nonce, the node shows no receipt, or a reorganisation removed an
    /// earlier transaction. So `None` does not prove that the transaction has no effect.
    ///
    /// # Errors
    /// The node refuses the transaction or does not answer, or it takes too long. The transaction may still run.
    pub fn deliver(&self, transaction: &Prepared) -> Result<Option<Receipt>> {
        let (node, hash, begun) = (self.node, &transaction.hash, Instant::now());
        let (mut polls, mut polls_without_receipt) = (0, 0);
        while begun.elapsed() < LONGEST_WAIT {
            if polls % POLLS_TO_RESEND == 0 {
                let sent = node.request("eth_sendRawTransaction", &json!([hex(&transaction.bytes)]));
                // A clear refusal, such as for too little money, ends the wait. Any other error leaves the question open.
                if let Err(error) = sent
                    && polls == 0
                    && error.is::<Refusal>()
                    && !refusal_says(&error, &KNOWN)
                    && self.outcome(hash)?.is_none()
                {
                    return Err(error);
                }
            }
            if let Some(outcome) = self.outcome(hash)? {
                return Ok(outcome);
            }
            node.refresh()?;
            let nonce = node.nonce(self.key.address())?;
            polls_without_receipt += u32::from(nonce > transaction.nonce);
            if nonce < transaction.tried_at || polls_without_receipt > POLLS_FOR_RECEIPT {
                return Ok(None);
            }
            polls += 1;
            sleep(POLL);
        }
        bail!("the transaction {hash} is in no block yet")
    }

    /// Returns the receipt of a transaction that has succeeded.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn receipt(&self, hash: &str) -> Result<Option<Receipt>> {
        Ok(self.outcome(hash)?.flatten())
    }

    /// Whether a transaction is in a block, where its call has failed.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn has_failed(&self, hash: &str) -> Result<bool> {
        Ok(matches!(self.outcome(hash)?, Some(None)))
    }

    /// Returns `None` if the node knows no block with the transaction, and `Some(None)` if its call failed there.
    fn outcome(&self, hash: &str) -> Result<Option<Option<Receipt>>> {
        let receipt = match self.node.request("eth_getTransactionReceipt", &json!([hash])) {
            // Nodes that are still building their index answer with an error.
            Err(error) if error.is::<Refusal>() => return Ok(None),
            receipt => receipt?,
        };
        Ok(to_number(&receipt["blockNumber"]).map(|block| {
            // All later reads see the transaction's effect.
            self.node.reach(block);
            (receipt["status"] == "0x1").then(|| Receipt::read(&receipt))
        }))
    }

    /// Waits for the blocks that confirm the newest one, so that reads afterwards show a short reorganisation.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn await_confirmations(&self) -> Result<()> {
        let more = if self.chain.is_local() { 0 } else { CONFIRMATIONS };
        let wanted = self.node.block()?.saturating_add(more);
        self.wait_until(|block| Ok(block >= wanted))
    }

    /// Waits until `is_reached` holds for the newest block, but at most for [`SHORT_WAIT`].
    fn wait_until(&self, is_reached: impl Fn(u128) -> Result<bool>) -> Result<()> {
        let begun = Instant::now();
        while !is_reached(self.node.refresh()?)? && begun.elapsed() < SHORT_WAIT {
            sleep(POLL);
        }
        Ok(())
    }
}

fn refusal_says(error: &anyhow::Error, texts: &[&str]) -> bool {
    error
        .downcast_ref::<Refusal>()
        .is_some_and(|refusal| refusal.says(texts))
}

impl Node {
    /// Sends a call as one transaction and waits until it is in a block.
    ///
    /// # Errors
    /// The contract refuses the call, the account has too little money for it, or it takes too long.
    pub fn send(&self, key: &EvmKey, contract: Address, data: &[u8]) -> Result<Receipt> {
        let account = Account::open(self, key)?;
        let transaction = account.prepare(contract, data, account.next_nonce()?)?;
        let advice = || format!("look for the transaction {} before you send it again", transaction.hash);
        let receipt = account.deliver(&transaction).with_context(advice)?;
        receipt
            .context("it failed, or another one came first")
            .with_context(advice)
    }
}
