//! One statement of the ledger, in the form that contracts read, and the keys that sign it.

use rkyv::{Archive, Deserialize, Serialize};

use super::ledger::Ledger;
use crate::evm::{Address, EvmKey, MerkleTree, Word, keccak, number};
use crate::types::*;
use crate::wire::{Keys, Scheme};

/// A description of the ledger, in the form that contracts read (`launch/contracts/src/Payout.sol`).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Statement {
    /// The round of the record after which the ledger had this content.
    pub round: Round,
    /// Root of the Merkle tree over the members' final points ([`final_points`]).
    pub root: Word,
    /// The sum of all members' final points.
    pub points: u128,
    /// Root of the Merkle tree over all members that were proven to cheat ([`convicts`]). Zeros if there are none.
    pub convicts: Word,
    /// Hash of the list of voters that sign the next statement.
    pub voters: Word,
}

impl Statement {
    /// Describes the ledger after a round, and names `voters` for the next statement.
    pub(in crate::chain) fn of(round: Round, ledger: &Ledger, voters: &[Signer]) -> Self {
        let points = final_points(ledger);
        Self {
            round,
            root: points_tree(&points).root(),
            points: points.iter().map(|one| one.points).sum(),
            convicts: convicts_tree(convicts(ledger)).root(),
            voters: voters_hash(voters),
        }
    }

    /// The digest that voters sign.
    pub fn digest(&self, run: &RunId) -> Word {
        let name = b"murmur/v1/statement";
        let mut text = [0; 32];
        text[..name.len()].copy_from_slice(name);
        // The encoding is Solidity's `abi.encode(name, run, statement)`. It puts a text at the end, after the text's
        // length. In the text's place is its position in bytes: here it begins after seven words.
        let mut words = vec![number(7 * 32), run.0];
        words.extend(self.words());
        words.extend([number(name.len() as u128), text]);
        keccak(words.as_flattened())
    }

    /// The statement as contracts read it.
    pub fn words(&self) -> [Word; 5] {
        [
            number(self.round.0.into()),
            self.root,
            number(self.points),
            self.convicts,
            self.voters,
        ]
    }
}

/// A voter on statements. Contracts know only its address and its weight.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Signer {
    pub member: PeerId,
    /// The address of the member's second key ([`signing_address`]).
    pub address: Address,
    pub weight: u64,
}

/// Members with these weights, as contracts know them.
pub(in crate::chain) fn as_signers(ledger: &Ledger, weights: &[(PeerId, u64)]) -> Vec<Signer> {
    let signers = weights.iter().filter_map(|(id, weight)| {
        Some(Signer {
            member: *id,
            address: ledger.get(id)?.signer,
            weight: *weight,
        })
    });
    signers.collect()
}

/// The weight of the signers for which `counts` holds.
pub(in crate::chain) fn weight_of(signers: &[Signer], counts: impl Fn(&PeerId) -> bool) -> u128 {
    let counted = signers.iter().filter(|signer| counts(&signer.member));
    counted.map(|signer| u128::from(signer.weight)).sum()
}

/// Whether the members for which `signs` holds have more than 2/3 of the signers' weight.
pub(in crate::chain) fn has_quorum(signers: &[Signer], signs: impl Fn(&PeerId) -> bool) -> bool {
    3 * weight_of(signers, signs) > 2 * weight_of(signers, |_| true)
}

/// The hash by which a statement names the next voters: that of Solidity's `abi.encode(voters)`, which begins with the
/// position of the list and its length.
pub fn voters_hash(voters: &[Signer]) -> Word {
    let mut words = vec![number(32), number(voters.len() as u128)];
    words.extend(
        voters
            .iter()
            .flat_map(|voter| [voter.address.word(), number(voter.weight.into())]),
    );
    keccak(words.as_flattened())
}

/// A member's final points, and the account to which a contract pays them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalPoints {
    pub member: PeerId,
    pub account: Address,
    pub points: u128,
}

/// The final points of all members that have some, sorted by member. If a member's payout address is not an Ethereum
/// address, the address of its second key is paid, so nothing is lost.
pub fn final_points(ledger: &Ledger) -> Vec<FinalPoints> {
    let accounts = ledger.accounts().map(|account| FinalPoints {
        member: account.id,
        account: account.address.parse().unwrap_or(account.signer),
        points: account.final_points(),
    });
    accounts.filter(|one| one.points > 0).collect()
}

/// The Merkle tree over final points, in the order of `points`.
pub fn points_tree(points: &[FinalPoints]) -> MerkleTree {
    MerkleTree::new(
        points
            .iter()
            .map(|one| [one.member.0, one.account.word(), number(one.points)]),
    )
}

/// The members that were proven to cheat, each with the round of its false work, sorted by member.
pub fn convicts(ledger: &Ledger) -> Vec<(PeerId, Round)> {
    let accounts = ledger.accounts().filter(|account| account.convicted > Round(0));
    accounts.map(|account| (account.id, account.convicted)).collect()
}

/// The Merkle tree over [`convicts`], in their order.
pub fn convicts_tree(convicts: impl IntoIterator<Item = (PeerId, Round)>) -> MerkleTree {
    MerkleTree::new(
        convicts
            .into_iter()
            .map(|(member, round)| [member.0, number(round.0.into())]),
    )
}

/// The key with which a peer signs statements. It follows from the peer's secret key, so there is no second file to
/// keep.
pub fn signing_key(keys: &Keys) -> EvmKey {
    let secret = blake3::derive_key("murmur/v1/evm-key", &keys.secret());
    EvmKey::new(&secret).unwrap_or_else(|| unreachable!("one of 2^128 hashes is no secp256k1 key"))
}

/// The address of a peer's [`signing_key`].
pub fn signing_address(keys: &Keys) -> Address {
    match keys.scheme() {
        Scheme::Ed25519 => signing_key(keys).address(),
        // Simulated peers have no second key. Any 20 bytes that differ from peer to peer will do.
        Scheme::KeyedHash => Address(keys.id().0[..20].try_into().unwrap_or_default()),
    }
}
