//! Makes an offer exactly once, although `Offers` would take the money as often as it is called.
//!
//! 1. The offer's nonce is in the [`Journal`] before its transaction leaves this machine.
//! 2. Every later transaction for this offer has the same nonce, also in a repeated command. The chain runs at most one.
//! 3. The offer gets a new nonce only when a confirmed block has used the old one, and the chain shows no contract
//!    from it. A missing receipt is no proof of that, since nodes lag and forget.
//! 4. An approval moves no money and sets an absolute amount, so it may be repeated. Each step reads the allowance.

use anyhow::{Context, Result, bail, ensure};
use coordinatorless::evm::{Address, EvmKey, Word, number};

use super::journal::{Entry, Journal};
use crate::commands::payout::sending::Outcome;
use crate::ethereum::{Account, Argument, Node, Token, address_of, call, number_of};
use crate::output::complain;

/// Most steps of one command. It takes up to four if nothing goes wrong.
const STEPS: usize = 12;

/// Encodes the call that lets `offers` take an amount of a token.
pub fn approval(offers: Address, amount: u128) -> Vec<u8> {
    call(
        "approve(address,uint256)",
        &[Argument::Fixed(vec![offers.word(), number(amount)])],
    )
}

pub struct Offer {
    pub offers: Address,
    /// The run, the token, the price and the sponsor.
    pub terms: [Word; 4],
    pub amount: u128,
    /// The call of `Offers`.
    pub data: Vec<u8>,
}

impl Offer {
    pub fn token(&self) -> Address {
        address_of(&self.terms[1])
    }

    pub fn price(&self) -> u128 {
        number_of(&self.terms[2]).unwrap_or(u128::MAX)
    }

    /// Takes the next step that the chain and the journal call for, until the offer's contract exists. Returns what
    /// became of the approval and of the offer.
    pub fn make(&self, node: &Node, key: &EvmKey, token: &Token, journal: &mut Journal) -> Result<[Outcome; 2]> {
        let mut approved = Outcome::Needless;
        if let Some(contract) = journal.made() {
            return Ok([approved, Outcome::Found(contract)]);
        }
        let (account, own) = (Account::open(node, key)?, key.address());
        for _ in 0..STEPS {
            let entry = journal.entry();
            if let Some(entry) = &entry
                && node.nonce(own)? > entry.nonce
            {
                account.await_confirmations()?;
                // A reorganisation may have freed the nonce meanwhile.
                if node.nonce(own)? > entry.nonce {
                    match self.find(node, &account, entry, journal)? {
                        Some((contract, outcome)) => {
                            journal.set_made(contract);
                            return Ok([approved, outcome]);
                        }
                        None if node.nonce(own)? > entry.nonce => journal.forget()?,
                        None => {}
                    }
                }
                continue;
            }
            let (next, held) = (account.next_nonce()?, entry.map(|entry| entry.nonce));
            let (balance, allowance) = (token.balance(node, own)?, token.allowance(node, own, self.offers)?);
            // If the offer has run since the look above, it has used up the money and the allowance.
            if let Some(held) = held
                && node.nonce(own)? > held
            {
                continue;
            }
            ensure!(
                balance >= self.amount,
                "the account {own} has only {}",
                token.amount(balance)
            );
            if allowance < self.amount {
                // USDT changes an allowance only from or to zero.
                let data = approval(self.offers, if allowance == 0 { self.amount } else { 0 });
                // The approval must not wait behind the offer that needs it.
                let nonce = held.map_or(next, |held| held.min(next));
                let transaction = account
                    .prepare(token.address, &data, nonce)
                    .context("cannot approve the amount")?;
                complain(&format!("sending the transaction {}", transaction.hash));
                if let Some(receipt) = account.deliver(&transaction)? {
                    approved = Outcome::Sent(transaction.hash, receipt);
                }
                continue;
            }
            let (nonce, earlier) = (held.unwrap_or(next), node.payouts(self.offers)?.len());
            let transaction = account
                .prepare(self.offers, &self.data, nonce)
                .context("cannot offer the money")?;
            journal.add(nonce, earlier, &transaction.hash)?;
            complain(&format!("sending the transaction {}", transaction.hash));
            // The next step finds out what became of the transaction.
            account.deliver(&transaction)?;
        }
        bail!("the transactions failed or were replaced several times; another program may be using this account")
    }

    /// Looks for the contract of an offer whose nonce is used: in the receipts, then among the contracts created since.
    fn find(
        &self,
        node: &Node,
        account: &Account,
        entry: &Entry,
        journal: &Journal,
    ) -> Result<Option<(Address, Outcome)>> {
        for hash in &entry.transactions {
            if let Some(receipt) = account.receipt(hash)? {
                let contract = receipt
                    .offered
                    .with_context(|| format!("the transaction {hash} has logged no offer"))?;
                return Ok(Some((contract, Outcome::Sent(hash.clone(), receipt))));
            }
        }
        let newer = node.payouts(self.offers)?.into_iter().skip(entry.earlier);
        for contract in newer.filter(|contract| !journal.knows(*contract)) {
            let terms = ["run()", "token()", "price()", "sponsor()"].into_iter();
            let terms = terms.map(|function| Ok(node.ask(contract, &call(function, &[]))?[0]));
            if terms.collect::<Result<Vec<Word>>>()? == self.terms {
                return Ok(Some((contract, Outcome::Found(contract))));
            }
        }
        Ok(None)
    }
}
