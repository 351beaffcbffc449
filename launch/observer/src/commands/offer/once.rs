//! Makes an offer exactly once, although `Offers` would take the money as often as it is called.
//!
//! 1. The offer's nonce is in the [`Journal`] before its transaction leaves this machine.
//! 2. Every later transaction for this offer has the same nonce, also with a higher fee or in a repeated command. The
//!    chain runs at most one.
//! 3. The offer gets a new nonce only when a confirmed block has used the old one, and the offer has failed there
//!    or the list of contracts in that block has none from it. A missing receipt is no proof of that, since nodes lag and forget.
//! 4. An approval moves no money and sets an absolute amount, so it may be repeated. Each step reads the allowance.

use alloy_primitives::U256;
use alloy_sol_types::SolCall;
use anyhow::{Context, Result, bail, ensure};
use coordinatorless::chain::statements::Statement;
use coordinatorless::evm::Address;

use super::journal::{Entry, Journal};
use crate::commands::payout::sending::Outcome;
use crate::ethereum::{Account, Node, Token, abi};
use crate::output::count;

/// Most steps of one command. It takes up to four if nothing goes wrong.
const STEPS: usize = 12;

/// Encodes the call that lets `offers` take an amount of a token.
pub fn approval(offers: Address, amount: u128) -> Vec<u8> {
    abi::approveCall::new((offers.0.into(), U256::from(amount))).abi_encode()
}

pub struct Offer {
    pub offers: Address,
    pub terms: abi::Terms,
    pub amount: u128,
    /// The statement that the contract begins with.
    pub latest: Statement,
    /// The members and their points for which the contract does not pay.
    pub settled: Vec<abi::Settled>,
    pub ticket: String,
}

impl Offer {
    pub fn token(&self) -> Address {
        Address(self.terms.token.into())
    }

    pub fn price(&self) -> u128 {
        self.terms.price.saturating_to()
    }

    /// Returns the gas by the figures of `launch/contracts/README.md`. A node cannot estimate it before `Offers` exists.
    pub fn usual_gas(&self) -> u128 {
        1_600_000 + 700 * self.ticket.len() as u128 + 25_000 * self.settled.len() as u128
    }

    /// Encodes the call of `Offers` that makes this offer with an amount.
    pub fn data(&self, amount: u128) -> Vec<u8> {
        let call = abi::offerCall {
            terms: self.terms.clone(),
            latest: (&self.latest).into(),
            unpaid: self.settled.clone(),
            amount: U256::from(amount),
            ticket: self.ticket.clone(),
        };
        call.abi_encode()
    }

    /// # Errors
    /// The account's balance is below the offer's amount.
    pub fn must_afford(&self, account: Address, balance: u128, token: &Token) -> Result<()> {
        ensure!(
            balance >= self.amount,
            "the account {account} has only {}",
            token.amount(balance)
        );
        Ok(())
    }

    /// Takes the next step that the chain and the journal call for, until the offer's contract exists. Returns what
    /// became of the approval and of the offer.
    pub fn make(
        &self,
        node: &Node,
        account: &mut Account,
        token: &Token,
        journal: &mut Journal,
    ) -> Result<[Outcome; 2]> {
        let mut approved = Outcome::Needless;
        let own = account.address();
        for _ in 0..STEPS {
            let entry = journal.entry();
            if let Some(entry) = &entry
                && account.nonce()? > entry.nonce
            {
                account.await_confirmations()?;
                // A reorganisation may have freed the nonce meanwhile.
                if account.nonce()? > entry.nonce {
                    match self.find(node, account, entry, journal)? {
                        Some((contract, outcome)) => {
                            journal.set_made(contract);
                            let is_old = entry.contract == Some(contract);
                            return Ok([approved, if is_old { Outcome::Found(contract) } else { outcome }]);
                        }
                        None if account.nonce()? > entry.nonce => journal.forget()?,
                        None => {}
                    }
                }
                continue;
            }
            let (next, held) = (account.next_nonce()?, entry.map(|entry| entry.nonce));
            let (balance, allowance) = (token.balance(node, own)?, token.allowance(node, own, self.offers)?);
            // If the offer has run since the look above, it has used up the money and the allowance.
            if let Some(held) = held
                && account.nonce()? > held
            {
                continue;
            }
            self.must_afford(own, balance, token)?;
            if allowance < self.amount {
                // USDT changes an allowance only from or to zero.
                let data = approval(self.offers, if allowance == 0 { self.amount } else { 0 });
                let prepared = account.prepare(token.address, &data, next);
                let prepared = prepared.context("cannot approve the amount")?;
                if let Some(receipt) = account.deliver(&prepared, |_| Ok(()))? {
                    approved = Outcome::Sent(receipt);
                }
                continue;
            }
            // A chain runs an account's transactions in order, so the offer would wait behind a gap for ever. Murmur
            // does not fill the gap: another node may still have the user's transaction with that nonce.
            if let Some(held) = held.filter(|held| *held > next) {
                ensure!(
                    account.reaches(held)?,
                    "the offer has the nonce {held}, but the node knows no transaction of {own} with the nonce {next}; send {} from this account with a wallet, such as 0 coins to itself, or delete {} if the chain was reset",
                    count(held - next, "transaction"),
                    journal.path().display()
                );
                continue;
            }
            let (nonce, earlier) = (held.unwrap_or(next), node.payouts(self.offers)?.len());
            let data = self.data(self.amount);
            let prepared = account.prepare(self.offers, &data, nonce);
            let prepared = prepared.context("cannot offer the money")?;
            // The next step finds out what became of the transaction.
            account.deliver(&prepared, |hash| journal.add(nonce, earlier, self.price(), hash))?;
        }
        bail!("the transactions failed or were replaced several times; another program may be using this account")
    }

    /// Looks for the contract of an offer whose nonce is used: in the receipts, then among the contracts created since.
    /// Returns `None` only if the offer was not made.
    fn find(
        &self,
        node: &Node,
        account: &Account,
        entry: &Entry,
        journal: &Journal,
    ) -> Result<Option<(Address, Outcome)>> {
        match account.receipt(&entry.transactions)? {
            Some(receipt) if receipt.is_success => {
                let logged = receipt.offered;
                let contract =
                    logged.with_context(|| format!("the transaction {} has logged no offer", receipt.hash))?;
                return Ok(Some((contract, Outcome::Sent(receipt))));
            }
            Some(_) => return Ok(None),
            None => {}
        }
        let mut doubtful = None;
        for contract in node.payouts(self.offers)?.into_iter().skip(entry.earlier) {
            let terms = abi::Terms {
                run: node.ask(contract, &abi::runCall {})?,
                token: node.ask(contract, &abi::tokenCall {})?,
                price: node.ask(contract, &abi::priceCall {})?,
                sponsor: node.ask(contract, &abi::sponsorCall {})?,
            };
            if terms != self.terms {
                continue;
            }
            // Anybody can create a contract with these terms. A wallet that speeds up the offer changes its hash, so
            // another hash does not prove that the contract is another offer.
            let creation = node.creation(self.offers, contract);
            if creation.map_or(entry.contract == Some(contract), |hash| {
                entry.transactions.contains(&hash)
            }) {
                return Ok(Some((contract, Outcome::Found(contract))));
            }
            if !journal.knows(contract) {
                doubtful = Some(contract);
            }
        }
        if let Some(contract) = doubtful {
            bail!(
                "it is uncertain whether the offer was made: {contract} has its terms, but the node does not show that the transaction {} created it; look up the account's transaction with the nonce {}, and only if that is not this offer, delete {}",
                entry.transactions.join(" or "),
                entry.nonce,
                journal.path().display()
            );
        }
        Ok(None)
    }
}
