//! Names a chain and a token, and writes amounts in whole coins.

use std::fmt;

use alloy_primitives::U256;
use alloy_sol_types::SolCall;
use anyhow::{Context, Result};
use coordinatorless::evm::Address;
use coordinatorless::notice::printable;
use coordinatorless::types::offers::{AnnouncedOffer, MAX_SYMBOL};
use serde_json::json;

use super::abi::{allowanceCall, balanceOfCall, decimalsCall, symbolCall};
use super::fees::Market;
use super::node::Node;
use super::provider::Refusal;
use crate::output::thousands;

/// A chain, by its id (EIP-155).
#[derive(Clone, Copy, Debug)]
pub struct Chain(pub u128);

impl Chain {
    /// # Errors
    /// The node does not answer.
    pub fn of(node: &Node) -> Result<Self> {
        node.number("eth_chainId", &json!([])).map(Self)
    }

    /// Whether this is a developer's own chain, such as anvil's. It makes blocks only for transactions.
    pub(super) fn is_local(self) -> bool {
        matches!(self.0, 1337 | 31337)
    }

    /// Writes what an amount of gas costs now, rounded up to two digits.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn present_fee(self, node: &Node, gas: u128) -> Result<String> {
        Ok(self.fee(gas, Market::of(node)?.price))
    }

    /// Writes what an amount of gas costs at a price, rounded up to two digits.
    pub(super) fn fee(self, gas: u128, price: u128) -> String {
        let fee = gas.saturating_mul(price);
        let step = 10_u128.pow(fee.max(10).ilog10() - 1);
        let rounded = fee.div_ceil(step).saturating_mul(step);
        format!("{} {}", whole(rounded, 18), self.names().1)
    }

    /// Returns the names of the chain and of the currency of its fees.
    fn names(self) -> (&'static str, &'static str) {
        match self.0 {
            1 => ("Ethereum", "ETH"),
            10 => ("OP Mainnet", "ETH"),
            137 => ("Polygon", "POL"),
            8453 => ("Base", "ETH"),
            42161 => ("Arbitrum One", "ETH"),
            11_155_111 => ("Sepolia, for tests", "ETH"),
            _ => ("", "of the chain's own currency"),
        }
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.names().0 {
            "" => write!(f, "{}", self.0),
            name => write!(f, "{} ({name})", self.0),
        }
    }
}

/// A token (ERC-20). Its creator chooses the symbol, so only the address identifies it.
pub struct Token {
    pub address: Address,
    /// As the token's creator has written it.
    pub symbol: String,
    pub decimals: Option<u8>,
}

impl Token {
    /// Reads a token's symbol and decimals. A token need have neither.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn read(node: &Node, address: Address) -> Result<Self> {
        let optional = |call: Vec<u8>| match node.answer(address, &call) {
            Err(error) if error.is::<Refusal>() => Ok(Vec::new()),
            answer => answer,
        };
        let symbol = symbolCall::abi_decode_returns_validate(&optional(symbolCall {}.abi_encode())?).ok();
        let symbol = symbol.filter(|symbol| (1..=MAX_SYMBOL).contains(&symbol.len()));
        let decimals = decimalsCall::abi_decode_returns_validate(&optional(decimalsCall {}.abi_encode())?).ok();
        Ok(Self {
            address,
            symbol: symbol.unwrap_or_else(|| "tokens".to_owned()),
            decimals,
        })
    }

    /// Returns the token of an offer, as the offer's announcement describes it.
    pub fn of(offer: &AnnouncedOffer) -> Self {
        Self {
            address: offer.token,
            symbol: offer.symbol.clone(),
            decimals: offer.decimals,
        }
    }

    /// Writes a contract's price exactly, such as `0.002 USDT for a million points`.
    pub fn price(&self, price: u128) -> String {
        format!("{} for a million points", self.shifted(price, 6))
    }

    /// Writes an amount of the token's smallest unit in whole tokens, such as `1,250.5 USDT`.
    pub fn amount(&self, units: u128) -> String {
        self.shifted(units, 0)
    }

    /// Writes an amount that is divided by 10^`places`.
    fn shifted(&self, units: u128, places: u16) -> String {
        match self.decimals.map(u16::from) {
            Some(decimals) => format!("{} {}", whole(units, decimals + places), printable(&self.symbol)),
            None => format!("{} of the token's smallest unit", whole(units, places)),
        }
    }

    /// # Errors
    /// The node does not answer, or the address is no token.
    pub fn balance(&self, node: &Node, owner: Address) -> Result<u128> {
        self.ask(node, &balanceOfCall { owner: owner.0.into() })
    }

    /// Returns how much of the owner's money `spender` may take.
    ///
    /// # Errors
    /// The node does not answer, or the address is no token.
    pub fn allowance(&self, node: &Node, owner: Address, spender: Address) -> Result<u128> {
        let (owner, spender) = (owner.0.into(), spender.0.into());
        self.ask(node, &allowanceCall { owner, spender })
    }

    fn ask(&self, node: &Node, call: &impl SolCall<Return = U256>) -> Result<u128> {
        let answer = node.ask(self.address, call);
        let answer = answer.with_context(|| format!("cannot read the token {}", self.address))?;
        Ok(answer.saturating_to())
    }
}

/// A contract's price is for so many points.
pub const PRICED_POINTS: u128 = 1_000_000_000_000;

/// Returns what points cost at a price for 10^12 of them, rounded down as contracts do. Saturates.
pub fn cost(points: u128, price: u128) -> u128 {
    let fraction = points.saturating_mul(price % PRICED_POINTS) / PRICED_POINTS;
    points.saturating_mul(price / PRICED_POINTS).saturating_add(fraction)
}

/// Writes `units / 10^decimals` exactly.
fn whole(units: u128, decimals: u16) -> String {
    let one = 10_u128.checked_pow(decimals.into());
    let (whole, rest) = one.map_or((0, units), |one| (units / one, units % one));
    match rest {
        0 => thousands(whole),
        _ => {
            let rest = format!("{rest:0width$}", width = decimals.into());
            format!("{}.{}", thousands(whole), rest.trim_end_matches('0'))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_written_exactly_in_whole_tokens() {
        assert_eq!(whole(50_000_000, 6), "50");
        assert_eq!(whole(1_250_500_000, 6), "1,250.5");
        assert_eq!(whole(50_000_000, 18), "0.00000000005");
        assert_eq!((whole(0, 6), whole(1200, 0)), ("0".to_owned(), "1,200".to_owned()));
        assert_eq!(whole(1, 40), format!("0.{}1", "0".repeat(39)));
    }
}
