//! The offers of money that a peer knows: those of its user, and those that the run's validators or voters have announced.
//!
//! Nothing here asks a node of a chain, because a request would show that node this machine's address.

use std::path::Path;

use coordinatorless::evm::Address;
use coordinatorless::names::{Names, own_offers};
use coordinatorless::types::offers::AnnouncedOffer;
use serde::Serialize;

use crate::about::About;
use crate::ethereum::{Chain, Token, cost};
use crate::outlook::Outlook;

/// An offer in words, for members and visitors. The token's symbol is a member's text, so it must stay text in a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Pay {
    /// Such as `50 USDC offered, at 0.002 USDC for a million points. An hour of an RTX 3090 earns up to 0.25 USDC.`
    pub text: String,
    /// Such as `8453 (Base)`.
    pub chain: String,
    /// Anybody can give a token any symbol, so only this address identifies it.
    pub token: Address,
    pub contract: Address,
}

impl Pay {
    /// Returns the offers that the peer in `dir` knows.
    pub fn read(dir: &Path) -> Vec<Self> {
        known_offers(dir).iter().map(|offer| Self::of(offer, dir)).collect()
    }

    pub(crate) fn of(offer: &AnnouncedOffer, dir: &Path) -> Self {
        let token = Token::of(offer);
        let (amount, price) = (token.amount(offer.amount), token.price(offer.price));
        let is_trained = Outlook::read(dir).is_some_and(|outlook| outlook.trained_round.is_some());
        let hour = usual_hour(dir, offer.price, offer.amount)
            .filter(|_| !is_trained)
            .map(|money| format!(" An hour of an RTX 3090 earns up to {}.", token.amount(money)));
        Self {
            text: format!("{amount} offered, at {price}.{}", hour.unwrap_or_default()),
            chain: Chain(offer.chain).to_string(),
            token: offer.token,
            contract: offer.contract,
        }
    }
}

/// Returns each contract that the peer in `dir` knows once. Those of its own user come first.
pub(crate) fn known_offers(dir: &Path) -> Vec<AnnouncedOffer> {
    let mut known = own_offers(dir);
    for offer in Names::read(dir).offers() {
        if !known.iter().any(|other| other.has_contract_of(offer)) {
            known.push(offer.clone());
        }
    }
    known
}

/// Returns the money that the usual GPU earns by an hour of training in the run of `dir`, with two digits, and at most `amount`.
pub(crate) fn usual_hour(dir: &Path, price: u128, amount: u128) -> Option<u128> {
    let points = About::read(dir)?.usual_points_per_hour?;
    Some(leading_digits(cost(points.into(), price), 2).min(amount))
}

/// Rounds a number down to so many leading digits.
pub(crate) fn leading_digits(number: u128, digits: u32) -> u128 {
    let step = 10_u128.pow((number.max(1).ilog10() + 1).saturating_sub(digits));
    number / step * step
}

#[cfg(test)]
mod tests {
    use coordinatorless::names::add_own_offer;

    use super::*;

    #[test]
    fn an_offer_names_its_money_its_price_and_the_hour_of_a_gpu() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Pay::read(dir.path()), []);
        let offer = AnnouncedOffer {
            chain: 8453,
            symbol: "US\u{1b}D".to_owned(),
            decimals: Some(6),
            price: 2_000_000_000,
            amount: 50_000_000,
            ..AnnouncedOffer::default()
        };
        add_own_offer(dir.path(), offer).unwrap();
        let about = About {
            usual_points_per_hour: Some(126_000_000),
            ..About::default()
        };
        about.write(dir.path()).unwrap();
        let [pay] = &Pay::read(dir.path())[..] else {
            panic!("expected one offer")
        };
        assert_eq!(
            pay.text.replace('\u{fffd}', ""),
            "50 USD offered, at 0.002 USD for a million points. An hour of an RTX 3090 earns up to 0.25 USD."
        );
        assert_eq!(pay.chain, "8453 (Base)");
        assert_eq!(usual_hour(dir.path(), u128::MAX, 7), Some(7));
    }
}
