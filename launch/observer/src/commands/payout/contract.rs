//! A sponsor's contract (`launch/contracts/src/Payout.sol`) or one for money at stake (`Stake.sol`): its state, and the
//! calls that it accepts.

use std::sync::Arc;

use alloy_primitives::aliases::U96;
use alloy_primitives::{B256, Bytes, U256};
use alloy_sol_types::{SolCall, SolValue};
use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::chain::statements::{FinalPoints, Statement};
use coordinatorless::evm::{Address, EvmSignature, Word};
use coordinatorless::types::{Hash, PeerId, Round, RunId};

use super::accepted::Signed;
use crate::ethereum::{Node, Token, abi, cost};
use crate::output::usage;
use crate::peer_dir::{DirArg, PeerDir};

/// A contract on a chain.
#[derive(Debug, Args)]
pub struct ContractArgs {
    /// Address of the contract.
    contract: Address,
    /// URL of a node of the contract's chain.
    #[arg(long, value_name = "URL", env = "ETH_RPC_URL", hide_env_values = true)]
    rpc: String,
    #[command(flatten)]
    pub dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

impl ContractArgs {
    /// Reads the contract's state.
    ///
    /// # Errors
    /// See [`Contract::open`].
    pub fn open(&self, dir: &PeerDir) -> Result<Contract> {
        Contract::open(
            Arc::new(Node::new(&self.rpc)?),
            self.contract,
            dir.checked_config()?.id(),
        )
    }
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
    /// The statement that the contract pays in part now.
    pub part: Option<Statement>,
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
    /// The last statement that the contract knows.
    pub last: Statement,
}

impl Contract {
    /// Reads a contract's state.
    ///
    /// # Errors
    /// The node does not answer, or the contract does not pay the members of this run (exit code 2).
    pub fn open(node: Arc<Node>, address: Address, run: RunId) -> Result<Self> {
        let found = node.ask(address, &abi::runCall {})?;
        if found != run.0 {
            return Err(usage(format!(
                "{address} pays the members of another run: expected {run}, found {}",
                Hash(found.0)
            )));
        }
        let answer = node.answer(address, &abi::lastCall {}.abi_encode())?;
        let last = abi::Statement::abi_decode_validate(&answer).ok();
        let Some(last) = last
            .filter(|last| last.abi_encoded_size() == answer.len())
            .map(Statement::from)
        else {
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
        let pays_parts = self.node.has_function::<abi::statePartCall>(self.address)?;
        let (mut covered, mut part) = (token.balance(&self.node, self.address)?, None);
        covered = covered.saturating_add(self.ask(&abi::settledPriceCall {})?);
        if pays_parts {
            covered = covered.saturating_add(self.ask(&abi::advancesCall {})?);
            part = Some(Statement::from(self.node.ask(self.address, &abi::partCall {})?));
        }
        Ok(Funds {
            token,
            price: self.price()?,
            covered,
            pays_parts,
            part: part.filter(|part| part.round > self.last.round),
        })
    }

    /// The points of a member that the contract has paid, or does not pay for.
    pub fn settled(&self, member: PeerId) -> Result<u128> {
        self.ask(&abi::settledCall {
            member: member.0.into(),
        })
    }

    /// The round of the last statement that the contract knows; 0 if it knows none.
    pub fn round(&self) -> u128 {
        self.last.round.0.into()
    }

    /// The sum of all members' final points in the last statement that the contract knows.
    pub fn points(&self) -> u128 {
        self.last.points
    }

    /// The price of 10^12 points, in the token's smallest unit.
    pub fn price(&self) -> Result<u128> {
        self.ask(&abi::priceCall {})
    }

    /// The money that is left for points in later statements.
    pub fn unearned(&self) -> Result<u128> {
        self.ask(&abi::unearnedCall {})
    }

    pub fn token(&self) -> Result<Address> {
        Ok(Address(self.node.ask(self.address, &abi::tokenCall {})?.into()))
    }

    /// Asks the contract for a number. If it has more than 128 bits, returns the largest `u128`.
    pub fn ask(&self, call: &impl SolCall<Return = U256>) -> Result<u128> {
        Ok(self.node.ask(self.address, call)?.saturating_to())
    }

    /// The member that an operator has named, if any. Only a `Stake` contract knows it.
    pub fn member_of(&self, operator: Address) -> Result<Option<PeerId>> {
        let operator = operator.0.into();
        let member = self.node.ask(self.address, &abi::memberOfCall { operator });
        let member = member.with_context(|| format!("{} may be no `Stake` contract", self.address))?;
        Ok((!member.is_zero()).then_some(PeerId(member.0)))
    }
}

/// Encodes the call that brings a contract a new statement.
pub fn state_call(signed: &Signed) -> Vec<u8> {
    abi::stateCall::new(state_arguments(signed)).abi_encode()
}

/// Encodes the call that brings a contract a statement which its money covers only in part.
pub fn state_part_call(signed: &Signed) -> Vec<u8> {
    abi::statePartCall::new(state_arguments(signed)).abi_encode()
}

fn state_arguments(signed: &Signed) -> (abi::Statement, Vec<abi::Voter>, Bytes) {
    let voters = signed.voters.iter().map(|voter| abi::Voter {
        signer: voter.address.0.into(),
        weight: U96::from(voter.weight),
    });
    let signatures = signed
        .signatures
        .iter()
        .flat_map(|signature| signature.as_ref().map_or([0; 65], |EvmSignature(bytes)| *bytes));
    ((&signed.statement).into(), voters.collect(), signatures.collect())
}

/// Encodes the call with which a contract pays a member. `proof` shows that the last statement contains these points.
pub fn claim_call(one: &FinalPoints, proof: Vec<Word>) -> Vec<u8> {
    abi::claimCall::new(claim_arguments(one, proof)).abi_encode()
}

/// Encodes the call with which a contract pays a member's share of the statement that it pays in part.
pub fn claim_part_call(one: &FinalPoints, proof: Vec<Word>) -> Vec<u8> {
    abi::claimPartCall::new(claim_arguments(one, proof)).abi_encode()
}

fn claim_arguments(one: &FinalPoints, proof: Vec<Word>) -> (B256, alloy_primitives::Address, U256, Vec<B256>) {
    let proof = proof.into_iter().map(B256::from).collect();
    (one.member.0.into(), one.account.0.into(), U256::from(one.points), proof)
}

/// Encodes the call that destroys an operator's money, because its member's work was false in this round. `proof` shows
/// that the last statement contains the conviction.
pub fn slash_call(operator: Address, round: Round, proof: Vec<Word>) -> Vec<u8> {
    let call = abi::slashCall {
        operator: operator.0.into(),
        round: round.0,
        proof: proof.into_iter().map(B256::from).collect(),
    };
    call.abi_encode()
}

#[cfg(test)]
mod tests {
    use coordinatorless::chain::statements::{Signer, convicts_tree, points_tree, voters_hash};
    use coordinatorless::evm::EvmKey;
    use serde_json::Value;

    use super::*;
    use crate::ethereum::hex;

    /// The contracts' own tests accept exactly these calls.
    #[test]
    fn calls_are_those_that_the_contracts_expect() {
        let example: Value = serde_json::from_str(include_str!("../../../../contracts/test/statement.json")).unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let word = |value: &Value| Hash::from_hex(text(value).trim_start_matches("0x")).unwrap().0;
        let address = |value: &Value| text(value).parse::<Address>().unwrap();
        let number = |value: &Value| value.as_u64().unwrap();
        let each = |name: &str| example[name].as_array().unwrap().clone().into_iter();

        let points: Vec<FinalPoints> = each("members")
            .map(|one| FinalPoints {
                member: PeerId(word(&one["member"])),
                account: address(&one["account"]),
                points: number(&one["points"]).into(),
            })
            .collect();
        let voters: Vec<Signer> = each("voters")
            .map(|one| Signer {
                // Contracts know only the address of a voter, not its id.
                member: PeerId::default(),
                address: address(&one["signer"]),
                weight: number(&one["weight"]),
            })
            .collect();
        let convicts = each("convicts").map(|one| (PeerId(word(&one["member"])), Round(number(&one["round"]))));
        let stated = &example["statement"];
        let statement = Statement {
            round: Round(number(&stated["round"])),
            root: points_tree(&points).root(),
            points: points.iter().map(|one| one.points).sum(),
            convicts: convicts_tree(convicts).root(),
            voters: voters_hash(&voters),
        };
        let roots = [&stated["root"], &stated["convicts"], &stated["voters"]].map(word);
        assert_eq!([statement.root, statement.convicts, statement.voters], roots);

        let digest = statement.digest(&RunId(word(&example["run"])));
        assert_eq!(digest, word(&example["digest"]));
        let mut secret = [0; 32];
        secret[31] = number(&example["key"]) as u8;
        assert_eq!(
            hex(&EvmKey::new(&secret).unwrap().sign(&digest).0),
            text(&example["signature"])
        );

        let last = points.len() - 1;
        assert_eq!(
            hex(&claim_call(&points[last], points_tree(&points).proof(last))),
            text(&example["claim"])
        );
    }
}
