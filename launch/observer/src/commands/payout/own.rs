//! A member's own money, for `murmur status` and the page. It follows from the peer's files, so these ask no node.

use anyhow::Result;
use coordinatorless::types::offers::AnnouncedOffer;
use coordinatorless::types::{PeerId, Round};
use serde::{Deserialize, Serialize};

use super::accepted::{AllSeries, ledger_at_statement};
use super::contract::Contract;
use crate::ethereum::{Chain, Token, cost};
use crate::output::{describe, quoted};
use crate::pay::{Pay, known_offers};
use crate::peer_dir::{PeerDir, json_file};

/// This peer's settled points in each known contract, as its user has last seen them.
#[derive(Default, Serialize, Deserialize)]
pub struct Settled(Vec<(AnnouncedOffer, u128)>);

json_file!(Settled, "settled.json");

/// Reads how many of this peer's points a contract has paid, and keeps that for `status` if the peer knows the contract.
pub fn note_settled(dir: &PeerDir, contract: &Contract) {
    let note = || {
        let mut offers = known_offers(dir.path());
        offers.retain(|offer| offer.contract == contract.address);
        if offers.is_empty() {
            return Ok(());
        }
        let (chain, points) = (Chain::of(contract.node())?, contract.settled(dir.key()?.id())?);
        let mut settled = Settled::read(dir.path()).unwrap_or_default();
        for offer in offers.into_iter().filter(|offer| offer.chain == chain.0) {
            settled.0.retain(|(other, _)| !other.has_contract_of(&offer));
            settled.0.push((offer, points));
        }
        settled.write(dir.path())
    };
    if let Err(error) = note() {
        tracing::debug!("`status` cannot learn what was paid: {}", describe(&error));
    }
}

/// An offer, and what it owes this peer.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OwnMoney {
    #[serde(flatten)]
    pay: Pay,
    /// In the token's smallest unit. Absent if the peer's records do not tell.
    claimable: Option<String>,
    #[serde(skip)]
    pub words: String,
    /// The command that claims the money, if there is any.
    #[serde(skip)]
    pub command: Option<String>,
}

/// Money in the token's smallest unit.
#[derive(Debug, PartialEq, Eq)]
struct Due {
    claimable: u128,
    /// For points that no signed statement has yet.
    later: u128,
    /// Whether the announced money covers all signed points.
    is_covered: bool,
}

impl Due {
    /// The array has the member's points: those that were paid, stated when the offer was announced, signed, and earned. `stated` is
    /// the sum of all members' signed ones. The announced amount is for the points after the announcement.
    fn of(offer: &AnnouncedOffer, [settled, announced, signed, earned]: [u128; 4], stated: u128) -> Self {
        let between = |from: u128, to: u128| cost(to, offer.price).saturating_sub(cost(from, offer.price));
        Self {
            claimable: between(settled, announced) + between(settled.max(announced), signed).min(offer.amount),
            later: between(settled.max(signed), earned).min(offer.amount),
            is_covered: between(offer.points, stated) <= offer.amount,
        }
    }

    fn read(dir: &PeerDir, all: &AllSeries, offer: &AnnouncedOffer, me: PeerId, earned: u128) -> Result<Self> {
        let points_at = |round: Round| ledger_at_statement(dir, round).map(|ledger| ledger.points_of(me));
        let seen = Settled::read(dir.path()).unwrap_or_default().0;
        let seen = seen.into_iter().find(|(other, _)| other.has_contract_of(offer));
        let seen = seen.map(|(_, points)| points);
        let announced = match (offer.points, offer.since) {
            (0, _) => 0,
            (_, 0) => {
                let own = all.present.first_points.iter().find(|one| one.member == me);
                own.map_or(0, |one| one.points)
            }
            (_, since) => points_at(Round(since)).or_else(|error| seen.ok_or(error))?,
        };
        let newest = all.statements().pop().map(|signed| &signed.statement);
        let signed = newest.map_or(Ok(0), |statement| points_at(statement.round))?;
        Ok(Self::of(
            offer,
            [seen.unwrap_or(announced), announced, signed, earned],
            newest.map_or(0, |statement| statement.points),
        ))
    }

    fn in_words(&self, token: &Token) -> String {
        let mut text = format!("{} to claim", token.amount(self.claimable));
        if self.later > 0 {
            text += &format!(
                ", and {} more once these points are final and signed",
                token.amount(self.later)
            );
        }
        if !self.is_covered {
            text += "; you get less unless the sponsor adds money, because the offer is used up";
        }
        text
    }
}

impl OwnMoney {
    /// Returns one entry for each offer that the member `me` knows. It has `earned` points, final or not.
    pub fn read(dir: &PeerDir, me: PeerId, earned: u128) -> Vec<Self> {
        let offers = known_offers(dir.path());
        let all = (!offers.is_empty()).then(|| AllSeries::read(dir).ok()).flatten();
        let describe = |offer: &AnnouncedOffer| {
            let due = all.as_ref().and_then(|all| Due::read(dir, all, offer, me, earned).ok());
            Self {
                pay: Pay::of(offer, dir.path()),
                claimable: due.as_ref().map(|due| due.claimable.to_string()),
                command: due.as_ref().filter(|due| due.claimable > 0).map(|_| {
                    format!(
                        "murmur payout claim --rpc URL --send --key-file FILE --dir {}",
                        quoted(dir.path())
                    )
                }),
                words: match due {
                    Some(due) => due.in_words(&Token::of(offer)),
                    None => "unknown until this peer has the run's earlier statements".to_owned(),
                },
            }
        };
        offers.iter().map(describe).collect()
    }

    pub fn print(&self) {
        let Pay {
            text,
            chain,
            token,
            contract,
        } = &self.pay;
        println!("pay      {text}");
        println!("         chain {chain}, token {token}, contract {contract}");
        println!("money    {}", self.words);
        if let Some(command) = &self.command {
            println!("         unless somebody has claimed it for you: {command}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_can_claim_its_signed_points_that_are_not_settled() {
        // A point costs 2.5 units, and the contract rounds each total down.
        let offer = AnnouncedOffer {
            price: 2_500_000_000_000,
            points: 100,
            amount: 1000,
            ..AnnouncedOffer::default()
        };
        let due = |own, stated| {
            let due = Due::of(&offer, own, stated);
            (due.claimable, due.later, due.is_covered)
        };
        assert_eq!(due([1, 1, 4, 7], 500), (8, 7, true));
        assert_eq!(due([4, 0, 4, 4], 501), (0, 0, false));
        // The contract knows a later statement than this peer.
        assert_eq!(due([6, 0, 4, 8], 200), (0, 5, true));
        assert_eq!(due([0, 0, 900, 900], 900), (1000, 0, false));
        // A late announcement names only the money that is left.
        assert_eq!(due([0, 80, 900, 900], 900), (1200, 0, false));
    }
}
