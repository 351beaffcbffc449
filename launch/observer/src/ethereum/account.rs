//! Sends an account's transactions, and finds out what became of them.
//!
//! The answer to `eth_sendRawTransaction` proves nothing: a gateway can fail after it has passed a transaction on, and
//! a node can lose one that it has accepted. So the hash is computed here, the same bytes are sent as often as needed,
//! and only the chain's blocks decide. Each transaction has a *nonce*, which is the number of the account's earlier
//! ones, and a chain runs at most one transaction for each nonce.
//!
//! A transaction never queues behind another one, which might do the same work. It has the first nonce that no block
//! has used. If a transaction of Murmur waits with that nonce, the new one replaces it, with higher fees. One of
//! another program is never replaced.

use std::cell::Cell;
use std::time::{Duration, Instant};

use alloy_sol_types::{SolType, sol_data};
use anyhow::{Context, Result, bail, ensure};
use coordinatorless::evm::{Address, EvmKey, keccak};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::account_file::AccountFile;
use super::directory::offered;
use super::fees::{Fees, Market};
use super::hexadecimal::{from_hex, hex, to_number};
use super::money::Chain;
use super::node::{Node, SECOND_LOOK, outwait_lag, poll, tag, to_positive};
use super::provider::Refusal;
use super::transaction::Transaction;
use crate::output::complain;
use crate::peer_dir::PeerDir;

/// How long to wait until a transaction is in a block.
const LONGEST_WAIT: Duration = Duration::from_secs(300);
/// How long to wait for blocks that confirm a transaction, or for another program's transactions.
const SHORT_WAIT: Duration = Duration::from_secs(45);
/// A transaction that is in no block is sent again after this time.
const RESEND_AFTER: Duration = Duration::from_secs(4);
/// A block counts as lasting when so many blocks follow it. A *reorganisation* replaces the newest blocks.
const CONFIRMATIONS: u128 = 2;
/// A transaction follows a rising price up to this many times the one that was first announced.
const MOST_RISE: u128 = 10;
/// Maximum amount of gas of a transaction (EIP-7825), unless the node's estimate is higher.
const MOST_GAS: u128 = 1 << 24;
/// So many signed transactions are remembered.
const REMEMBERED: usize = 64;
/// Words by which nodes say that they know a transaction with this nonce. That may be the one that is being sent.
const KNOWN: [&str; 5] = ["known", "already", "nonce", "replace", "exists"];

/// The result of a transaction that is in a block.
pub struct Receipt {
    pub hash: String,
    pub is_success: bool,
    pub gas: u128,
    /// The payout contract that the transaction created, if it did.
    pub offered: Option<Address>,
}

impl Receipt {
    fn read(hash: &str, receipt: &Value) -> Self {
        let mut logs = receipt["logs"].as_array().into_iter().flatten();
        // The token logs in the same transaction, and could imitate the entry.
        let offered = logs.find(|log| log["topics"][0] == offered().as_str() && log["address"] == receipt["to"]);
        let offered = offered.and_then(|log| from_hex(log["topics"][2].as_str()?));
        let offered = offered.and_then(|topic| sol_data::Address::abi_decode(&topic).ok());
        Self {
            hash: hash.to_owned(),
            is_success: receipt["status"] == "0x1",
            gas: to_number(&receipt["gasUsed"]).unwrap_or_default(),
            offered: offered.map(|address| Address(address.into())),
        }
    }
}

/// A call that the contract would accept, with the node's estimate of its gas.
pub struct Prepared<'a> {
    contract: Address,
    data: &'a [u8],
    nonce: u128,
    gas: u128,
}

impl Prepared<'_> {
    pub fn gas(&self) -> u128 {
        self.gas
    }
}

/// The note of a transaction that Murmur has signed.
#[derive(Serialize, Deserialize)]
struct Signed {
    nonce: u128,
    hash: String,
    fees: Fees,
}

/// An account that pays for transactions.
pub struct Account<'a> {
    node: &'a Node,
    key: &'a EvmKey,
    chain: Chain,
    file: AccountFile,
    /// The last transactions of this command and of earlier ones, oldest first.
    signed: Vec<Signed>,
    /// Whether the node has shown a transaction of the account in a block.
    has_sent: Cell<bool>,
}

impl<'a> Account<'a> {
    /// Opens an account, and the notes of its transactions in the peer's directory.
    ///
    /// # Errors
    /// The node does not answer, or the notes cannot be opened.
    pub fn open(node: &'a Node, key: &'a EvmKey, dir: &PeerDir) -> Result<Self> {
        let chain = Chain::of(node)?;
        let file = AccountFile::open(dir, "transactions", chain, key.address())?;
        Ok(Self {
            node,
            key,
            chain,
            signed: file.read()?,
            file,
            has_sent: Cell::new(false),
        })
    }

    pub fn address(&self) -> Address {
        self.key.address()
    }

    /// Returns the number of the account's transactions that are in blocks.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn nonce(&self) -> Result<u128> {
        let mut block = tag(self.node.block()?);
        let nonce = outwait_lag(|| {
            if let Some(nonce) = to_positive(&self.count(&block)?) {
                return Ok(Some(nonce));
            }
            // A gateway that lacks the block answers 0 too, but it has a latest block.
            if !self.has_sent.get() && to_number(&self.count("latest")?) == Some(0) {
                return Ok(Some(0));
            }
            // The first transaction may be in a later block. The next tries keep that block, since the node may never have its newest one.
            block = tag(self.node.refresh()?);
            Ok(None)
        })?;
        self.has_sent.set(nonce > 0);
        Ok(nonce)
    }

    fn count(&self, block: &str) -> Result<Value> {
        let parameters = json!([self.address(), block]);
        self.node.request("eth_getTransactionCount", &parameters)
    }

    /// Returns the nonce for a new transaction. Waits a while if another program's transaction has it.
    ///
    /// # Errors
    /// The node does not answer, or the other transaction does not get into a block.
    pub fn next_nonce(&self) -> Result<u128> {
        let mut nonce = 0;
        let free = poll(SHORT_WAIT, || {
            self.node.refresh()?;
            nonce = self.nonce()?;
            let is_unused = to_number(&self.count("pending")?) <= Some(nonce);
            Ok((is_unused || self.is_own_waiting(nonce)?).then_some(nonce))
        })?;
        free.with_context(|| {
            format!(
                "a transaction of {} with the nonce {nonce} has waited for a block for {} seconds, and holds up all later ones. It was not sent with this directory, so speed it up or cancel it with your wallet",
                self.address(),
                SHORT_WAIT.as_secs()
            )
        })
    }

    fn signed_with(&self, nonce: u128) -> impl Iterator<Item = &Signed> {
        self.signed.iter().filter(move |signed| signed.nonce == nonce)
    }

    /// Whether the transaction that waits with this nonce is one of Murmur's.
    fn is_own_waiting(&self, nonce: u128) -> Result<bool> {
        for signed in self.signed_with(nonce) {
            let found = self.look_up("eth_getTransactionByHash", &signed.hash)?;
            if found.is_object() && found["blockNumber"].is_null() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Asks about a transaction. The answer is `null` if the node does not know it.
    fn look_up(&self, method: &str, hash: &str) -> Result<Value> {
        match self.node.request(method, &json!([hash])) {
            // Nodes that are still building their index answer with an error.
            Err(error) if error.is::<Refusal>() => Ok(Value::Null),
            found => found,
        }
    }

    /// Tries a call against the chain's state. Sends nothing.
    ///
    /// # Errors
    /// The node does not answer, or the contract would refuse the call ([`Refusal`]).
    pub fn prepare<'b>(&self, contract: Address, data: &'b [u8], nonce: u128) -> Result<Prepared<'b>> {
        Ok(Prepared {
            contract,
            data,
            nonce,
            gas: self.node.estimate_gas(Some(self.address()), contract, data)?,
        })
    }

    /// Sends a call until it is in a block, and raises its fees when the chain's price passes them. `note` gets the hash
    /// of each transaction before that leaves this machine.
    ///
    /// Returns `None` if the caller must read the chain and decide again: the call failed, another transaction took the
    /// nonce, the node shows no receipt, or a reorganisation removed an earlier transaction. So `None` does not prove
    /// that the call has no effect.
    ///
    /// # Errors
    /// The node refuses the transaction or does not answer, the price soars, or it takes too long. The transaction may
    /// still run.
    pub fn deliver(&mut self, call: &Prepared, mut note: impl FnMut(&str) -> Result<()>) -> Result<Option<Receipt>> {
        let (begun, first) = (Instant::now(), Market::of(self.node)?);
        let (mut bytes, mut fees) = self.sign(call, first, &mut note)?;
        let (mut hashes, mut is_new) = (vec![hex(&keccak(&bytes))], true);
        let waiting = format!("the transaction of {} with the nonce {}", self.address(), call.nonce);
        while begun.elapsed() < LONGEST_WAIT {
            let sent = self.node.request("eth_sendRawTransaction", &json!([hex(&bytes)]));
            // A clear refusal, such as for too little money, ends the wait. Any other error leaves the question open.
            let is_clear = |refusal: &Refusal| is_new && !refusal.says(&KNOWN);
            let refusal = sent.err().filter(|error| error.downcast_ref().is_some_and(is_clear));
            let moved = poll(RESEND_AFTER, || {
                self.node.refresh()?;
                Ok(Some(self.nonce()?).filter(|nonce| *nonce != call.nonce))
            })?;
            match moved {
                Some(nonce) if nonce < call.nonce => return Ok(None),
                Some(_) => return Ok(self.receipt(&hashes)?.filter(|receipt| receipt.is_success)),
                None => {}
            }
            let market = Market::of(self.node)?;
            is_new = market.exceeds(fees);
            if is_new {
                ensure!(
                    market.price <= first.price.saturating_mul(MOST_RISE),
                    "the fee has risen to {}, more than {MOST_RISE} times what was announced, so {waiting} waits. A repeated command pays the higher fee",
                    self.chain.fee(call.gas, market.price)
                );
                (bytes, fees) = self.sign(call, market, &mut note)?;
                hashes.push(hex(&keccak(&bytes)));
            } else if let Some(refusal) = refusal {
                return Err(refusal.context(format!("cannot send {waiting}")));
            }
        }
        bail!(
            "{waiting} is in no block after {} seconds. A repeated command replaces it, with a higher fee",
            LONGEST_WAIT.as_secs()
        )
    }

    /// Signs a call, notes the transaction on disk, and announces it with its fee.
    fn sign(
        &mut self,
        call: &Prepared,
        market: Market,
        note: &mut impl FnMut(&str) -> Result<()>,
    ) -> Result<(Vec<u8>, Fees)> {
        let (nonce, gas) = (call.nonce, call.gas);
        let fees = market.fees(self.signed_with(nonce).map(|signed| signed.fees));
        let transaction = Transaction {
            chain: self.chain.0,
            nonce,
            fees,
            gas: gas.saturating_add(gas / 4).min(MOST_GAS).max(gas),
            contract: call.contract,
            data: call.data,
        };
        let bytes = transaction.signed(self.key);
        let hash = hex(&keccak(&bytes));
        note(&hash)?;
        let announcement = format!(
            "sending the transaction {hash} with the nonce {nonce}, for a fee of about {}",
            self.chain.fee(gas, market.price)
        );
        self.signed.retain(|signed| signed.hash != hash);
        self.signed.push(Signed { nonce, hash, fees });
        self.signed.drain(..self.signed.len().saturating_sub(REMEMBERED));
        self.file.write(&self.signed)?;
        complain(&announcement);
        Ok((bytes, fees))
    }

    /// Returns the receipt of one of these transactions, whose nonce a block has used. It may come a little after its
    /// block, so this waits for a few seconds.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn receipt(&self, hashes: &[String]) -> Result<Option<Receipt>> {
        poll(SECOND_LOOK, || {
            for hash in hashes {
                let receipt = self.look_up("eth_getTransactionReceipt", hash)?;
                // Some chains show a receipt before its block exists. Later reads must see the transaction's effect.
                if let Some(block) = to_number(&receipt["blockNumber"])
                    && (block <= self.node.block()? || block <= self.node.refresh()?)
                {
                    return Ok(Some(Receipt::read(hash, &receipt)));
                }
            }
            Ok(None)
        })
    }

    /// Waits for a few seconds until the account's blocks have used all nonces below this one. Returns whether they have.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn reaches(&self, nonce: u128) -> Result<bool> {
        let reached = poll(SECOND_LOOK, || {
            self.node.refresh()?;
            Ok((self.nonce()? >= nonce).then_some(()))
        })?;
        Ok(reached.is_some())
    }

    /// Waits for the blocks that confirm the newest one, so that reads afterwards show a short reorganisation. A chain
    /// that makes no empty blocks may never bring them, so the wait is limited.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn await_confirmations(&self) -> Result<()> {
        let more = if self.chain.is_local() { 0 } else { CONFIRMATIONS };
        let wanted = self.node.block()?.saturating_add(more);
        poll(SHORT_WAIT, || Ok((self.node.refresh()? >= wanted).then_some(())))?;
        Ok(())
    }
}
