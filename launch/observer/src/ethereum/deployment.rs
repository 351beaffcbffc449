//! Puts the contract `Offers` on a chain, at an address that depends only on its code.
//!
//! Most chains have the *deterministic deployment proxy*, a contract that creates others with `CREATE2` (EIP-1014). So all
//! sponsors and workers find the same `Offers` without naming it, no other code can have its address, and it is created only once.

use anyhow::{Context, Result};
use coordinatorless::evm::{Address, keccak};

use super::account::{Account, Receipt};
use super::money::Chain;
use super::node::Node;
use crate::output::usage;

const PROXY: Address = Address(alloy_primitives::hex!("4e59b44847b379578588920ca78fbf26c0b4956c"));
const SALT: [u8; 32] = [0; 32];
/// The compiled `launch/contracts/src/Offers.sol`. `launch/contracts/test.sh` compares the two.
const CODE: &[u8] = include_bytes!("offers.bin");

/// Returns the address that this release's `Offers` has on every chain.
pub fn standard_offers() -> Address {
    let hash = keccak(&[&[0xff], &PROXY.0[..], &SALT, &keccak(CODE)].concat());
    Address(alloy_primitives::Address::from_word(hash.into()).into())
}

/// The call that creates [`standard_offers`].
pub struct Deployment {
    pub to: Address,
    pub data: Vec<u8>,
}

impl Deployment {
    /// Returns `None` if the chain has the contract already.
    ///
    /// # Errors
    /// The node does not answer, or the chain lacks the proxy too (exit code 2).
    pub fn needed(node: &Node) -> Result<Option<Self>> {
        if node.is_contract(standard_offers())? {
            return Ok(None);
        }
        if !node.is_contract(PROXY)? {
            return Err(usage(format!(
                "the chain {} has neither Murmur's contract `Offers` nor the proxy {PROXY} that would create it. Create `Offers` as launch/contracts/README.md says, and name it with --offers",
                Chain::of(node)?
            )));
        }
        Ok(Some(Self {
            to: PROXY,
            data: [&SALT, CODE].concat(),
        }))
    }

    /// Sends the call, and checks that the contract exists. Returns `None` if the node shows no receipt of a success.
    ///
    /// # Errors
    /// The chain refuses the call, or lacks the contract afterwards.
    pub fn send(&self, node: &Node, account: &mut Account) -> Result<Option<Receipt>> {
        let prepared = account.prepare(self.to, &self.data, account.next_nonce()?);
        let prepared = prepared.context("cannot create the contract `Offers`")?;
        let receipt = account.deliver(&prepared, |_| Ok(()))?;
        account.await_confirmations()?;
        node.require_offers(standard_offers())?;
        Ok(receipt)
    }
}
