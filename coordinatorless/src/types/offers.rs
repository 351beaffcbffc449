//! The announcement of a sponsor's contract, which a member signs with its name (`node::naming`).

use rkyv::{Archive, Deserialize, Serialize};

use crate::evm::Address;

/// The most offers that one member announces.
pub const MAX_OFFERS: usize = 16;
/// The longest symbol of a token, in bytes.
pub const MAX_SYMBOL: usize = 16;

/// A sponsor's contract, as a member has read it from its chain. Amounts are in the token's smallest unit. Only that chain can
/// confirm these values.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct AnnouncedOffer {
    /// The chain's id (EIP-155).
    pub chain: u128,
    pub contract: Address,
    pub token: Address,
    pub symbol: String,
    pub decimals: Option<u8>,
    /// The price of 10^12 points.
    pub price: u128,
    /// The round of the contract's last statement, and the sum of the points in it.
    pub since: u64,
    pub points: u128,
    /// The money for later points.
    pub amount: u128,
}

impl AnnouncedOffer {
    pub fn has_contract_of(&self, other: &Self) -> bool {
        (self.chain, self.contract) == (other.chain, other.contract)
    }
}
