//! A sponsor's contract (`launch/contracts/src/Payout.sol`) or one for money at stake (`Stake.sol`): its state, and the
//! calls that it accepts.

use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::chain::statements::FinalPoints;
use coordinatorless::evm::{Address, EvmSignature, Word, keccak, number};
use coordinatorless::types::{Hash, PeerId, Round, RunId};

use super::accepted::Signed;
use crate::ethereum::{Argument, Node, Token, address_of, bytes, call, list, number_of};
use crate::output::usage;

const STATE_PART: &str = "statePart((uint64,bytes32,uint256,bytes32,bytes32),(address,uint96)[],bytes)";

/// Returns what points cost at a price for 10^12 of them, rounded down as contracts do. Saturates.
pub fn cost(points: u128, price: u128) -> u128 {
    const UNIT: u128 = 1_000_000_000_000;
    let fraction = points.saturating_mul(price % UNIT) / UNIT;
    points.saturating_mul(price / UNIT).saturating_add(fraction)
}

/// The money of a sponsor's contract. Amounts are in the token's smallest unit.
pub struct Funds {
    pub token: Token,
    /// Price of 10^12 points.
    pub price: u128,
    /// The highest price of all points that the contract can pay: its money, and what counts as paid.
    pub covered: u128,
    /// Whether the contract can pay a statement in part. Contracts of Murmur's protocol 15 cannot.
    pub pays_parts: bool,
    /// The statement that the contract pays in part now, in the form of `Statement::words`.
    pub part: Option<[Word; 5]>,
}

impl Funds {
    pub fn cost(&self, points: u128) -> u128 {
        cost(points, self.price)
    }
}

/// The state of a sponsor's contract.
pub struct Contract {
    node: Arc<Node>,
    pub address: Address,
    /// The last statement that the contract knows, in the form of `Statement::words`.
    pub last: [Word; 5],
}

impl Contract {
    /// Reads a contract's state.
    ///
    /// # Errors
    /// The node does not answer, or the contract does not pay the members of this run (exit code 2).
    pub fn open(rpc: &str, address: Address, run: RunId) -> Result<Self> {
        Self::open_at(Arc::new(Node::new(rpc)?), address, run)
    }

    /// Does the same as [`Self::open`] with a node that is in use, so no read goes back in time.
    pub(crate) fn open_at(node: Arc<Node>, address: Address, run: RunId) -> Result<Self> {
        let found = node.ask(address, &call("run()", &[]))?;
        if found[0] != run.0 {
            return Err(usage(format!(
                "{address} pays the members of another run: expected {run}, found {}",
                Hash(found[0])
            )));
        }
        let last = node.ask(address, &call("last()", &[]))?;
        let Ok(last) = last.try_into() else {
            return Err(usage(format!(
                "{address} is no payout contract of this version of Murmur"
            )));
        };
        Ok(Self { node, address, last })
    }

    pub fn node(&self) -> &Node {
        &self.node
    }

    /// # Errors
    /// The node does not answer.
    pub fn funds(&self) -> Result<Funds> {
        let token = Token::read(&self.node, self.token()?)?;
        let pays_parts = self.node.has_function(self.address, STATE_PART)?;
        let (mut covered, mut part) = (token.balance(&self.node, self.address)?, None);
        covered = covered.saturating_add(self.ask("settledPrice()", &[])?);
        if pays_parts {
            covered = covered.saturating_add(self.ask("advances()", &[])?);
            part = <[Word; 5]>::try_from(self.node.ask(self.address, &call("part()", &[]))?).ok();
        }
        Ok(Funds {
            token,
            price: self.price()?,
            covered,
            pays_parts,
            part: part.filter(|part| part[0] > self.last[0]),
        })
    }

    /// Asks the contract for a number about a member.
    ///
    /// # Errors
    /// The node does not answer.
    pub fn ask_about(&self, function: &str, member: PeerId) -> Result<u128> {
        self.ask(function, &[Argument::Fixed(vec![member.0])])
    }

    /// The round of the last statement that the contract knows; 0 if it knows none.
    pub fn round(&self) -> u128 {
        number_of(&self.last[0]).unwrap_or(u128::MAX)
    }

    /// The sum of all members' final points in the last statement that the contract knows.
    pub fn points(&self) -> u128 {
        number_of(&self.last[2]).unwrap_or(u128::MAX)
    }

    /// The price of 10^12 points, in the token's smallest unit.
    pub fn price(&self) -> Result<u128> {
        self.ask("price()", &[])
    }

    /// The money that is left for points in later statements.
    pub fn unearned(&self) -> Result<u128> {
        self.ask("unearned()", &[])
    }

    pub fn token(&self) -> Result<Address> {
        Ok(address_of(&self.word("token()", &[])?))
    }

    /// Asks the contract for a number. If it has more than 128 bits, returns the largest `u128`.
    pub fn ask(&self, function: &str, arguments: &[Argument]) -> Result<u128> {
        Ok(number_of(&self.word(function, arguments)?).unwrap_or(u128::MAX))
    }

    /// The member that an operator has named, if any. Only a `Stake` contract knows it.
    pub fn member_of(&self, operator: Address) -> Result<Option<PeerId>> {
        let member = self.word("memberOf(address)", &[Argument::Fixed(vec![operator.word()])]);
        let member = member.with_context(|| format!("{} may be no `Stake` contract", self.address))?;
        Ok((member != [0; 32]).then_some(PeerId(member)))
    }

    /// Asks the contract for one value.
    fn word(&self, function: &str, arguments: &[Argument]) -> Result<Word> {
        Ok(self.node.ask(self.address, &call(function, arguments))?[0])
    }
}

/// Encodes the call that brings a contract a new statement.
pub fn state_call(signed: &Signed) -> Vec<u8> {
    let voters = signed
        .voters
        .iter()
        .map(|voter| [voter.address.word(), number(voter.weight.into())]);
    let signatures: Vec<u8> = signed
        .signatures
        .iter()
        .flat_map(|signature| signature.as_ref().map_or([0; 65], |EvmSignature(bytes)| *bytes))
        .collect();
    call(
        "state((uint64,bytes32,uint256,bytes32,bytes32),(address,uint96)[],bytes)",
        &[
            Argument::Fixed(signed.statement.words().to_vec()),
            list(voters),
            bytes(&signatures),
        ],
    )
}

/// Encodes the call with which a contract pays a member. `proof` shows that the last statement contains these points.
pub fn claim_call(one: &FinalPoints, proof: Vec<Word>) -> Vec<u8> {
    let values = vec![one.member.0, one.account.word(), number(one.points)];
    let proof = list(proof.iter().map(|word| [*word]));
    call(
        "claim(bytes32,address,uint256,bytes32[])",
        &[Argument::Fixed(values), proof],
    )
}

/// Encodes the call that brings a contract a statement which its money covers only in part.
pub fn state_part_call(signed: &Signed) -> Vec<u8> {
    renamed(state_call(signed), STATE_PART)
}

/// Encodes the call with which a contract pays a member's share of the statement that it pays in part.
pub fn claim_part_call(one: &FinalPoints, proof: Vec<Word>) -> Vec<u8> {
    renamed(claim_call(one, proof), "claimPart(bytes32,address,uint256,bytes32[])")
}

/// Turns a call into one of another function with the same arguments.
fn renamed(mut call: Vec<u8>, function: &str) -> Vec<u8> {
    call[..4].copy_from_slice(&keccak(function.as_bytes())[..4]);
    call
}

/// Encodes the call that destroys an operator's money, because its member's work was false in this round. `proof` shows
/// that the last statement contains the conviction.
pub fn slash_call(operator: Address, round: Round, proof: Vec<Word>) -> Vec<u8> {
    let values = vec![operator.word(), number(round.0.into())];
    let proof = list(proof.iter().map(|word| [*word]));
    call("slash(address,uint64,bytes32[])", &[Argument::Fixed(values), proof])
}
