//! Reads a chain. Every read names its block, and that block never goes back. So a node that lags behind another one
//! of the same provider answers with an error, which is retried, and not with an old state.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coordinatorless::evm::{Address, Word, keccak};
use serde_json::{Value, json};

use super::abi::{from_hex, hex, to_number};
use super::provider::Provider;

/// Reads use the same block for this long. Nodes keep the state of recent blocks only.
const FRESH: Duration = Duration::from_secs(5);

/// A node of a chain.
pub struct Node {
    provider: Provider,
    /// The highest block that the provider has shown, and when it was last asked.
    newest: Mutex<(u128, Option<Instant>)>,
}

impl Node {
    /// # Errors
    /// The URL is invalid, or this machine cannot make HTTP requests.
    pub fn new(url: &str) -> Result<Self> {
        Ok(Self {
            provider: Provider::new(url)?,
            newest: Mutex::default(),
        })
    }

    pub(super) fn request(&self, method: &str, parameters: &Value) -> Result<Value> {
        self.provider.request(method, parameters)
    }

    pub(super) fn number(&self, method: &str, parameters: &Value) -> Result<u128> {
        let answer = self.request(method, parameters)?;
        to_number(&answer).with_context(|| format!("the node's answer to {method} is no number"))
    }

    fn newest(&self) -> MutexGuard<'_, (u128, Option<Instant>)> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that the chain has reached a block. Returns the highest known block.
    pub(super) fn reach(&self, block: u128) -> u128 {
        let mut newest = self.newest();
        *newest = (newest.0.max(block), Some(Instant::now()));
        newest.0
    }

    /// Asks for the newest block. Returns the highest known block.
    pub(super) fn refresh(&self) -> Result<u128> {
        Ok(self.reach(self.number("eth_blockNumber", &json!([]))?))
    }

    /// Returns the block that reads use now.
    pub(super) fn block(&self) -> Result<u128> {
        let (block, asked) = *self.newest();
        match asked.is_some_and(|asked| asked.elapsed() < FRESH) {
            true => Ok(block),
            false => self.refresh(),
        }
    }

    /// Returns the time of the newest block, in seconds since 1970.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn time(&self) -> Result<u128> {
        let block = self.request("eth_getBlockByNumber", &json!(["latest", false]))?;
        to_number(&block["timestamp"]).context("the node's newest block has no time")
    }

    /// Returns an account's next *nonce*: the number of its transactions in blocks. A chain runs at most one
    /// transaction for each nonce of an account.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn nonce(&self, account: Address) -> Result<u128> {
        self.number("eth_getTransactionCount", &json!([account, tag(self.block()?)]))
    }

    pub(super) fn code_at(&self, contract: Address, block: u128) -> Result<Vec<u8>> {
        let code = self.request("eth_getCode", &json!([contract, tag(block)]))?;
        code.as_str()
            .and_then(from_hex)
            .context("the node's answer to eth_getCode is no code")
    }

    /// Whether the code at an address has a function. This tells Murmur's contracts and their versions apart.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn has_function(&self, contract: Address, function: &str) -> Result<bool> {
        // Solidity compares a call's first four bytes with a constant, which the instruction PUSH4 (0x63) loads.
        let wanted = [&[0x63], &keccak(function.as_bytes())[..4]].concat();
        let code = self.code_at(contract, self.block()?)?;
        Ok(code.windows(wanted.len()).any(|code| code == wanted))
    }

    /// Calls a contract's function without a transaction, and returns the values of its answer.
    ///
    /// # Errors
    /// The node does not answer, the contract refuses, or there is no such contract.
    pub fn ask(&self, contract: Address, data: &[u8]) -> Result<Vec<Word>> {
        let bytes = self.answer(contract, data)?;
        let (words, _) = bytes.as_chunks::<32>();
        ensure!(
            !words.is_empty(),
            "{contract} is not the expected contract, or is on another chain"
        );
        Ok(words.to_vec())
    }

    /// Does the same as [`Self::ask`], but returns plain bytes. An account without code returns none.
    pub(super) fn answer(&self, contract: Address, data: &[u8]) -> Result<Vec<u8>> {
        let call = json!({"to": contract, "data": hex(data)});
        let answer = self.request("eth_call", &json!([call, tag(self.block()?)]))?;
        answer
            .as_str()
            .and_then(from_hex)
            .context("the node's answer to eth_call has no data")
    }
}

/// Writes a block's number for a request.
pub(super) fn tag(block: u128) -> String {
    format!("{block:#x}")
}
