//! When a run opens a statement of its ledger, who signs it, and when it is accepted (R30).

use super::handover::stated_ledger;
use super::{OpenStatement, Signer, Statements, signing_address, signing_key};
use crate::chain::deciders::Deciders;
use crate::chain::view::RunView;
use crate::evm::{Address, EvmSignature, Word};
use crate::types::*;
use crate::wire::{Keys, Scheme};

/// Seconds without an accepted statement after which signatures of more than half of the weight are enough. Contracts
/// have the same limit.
const PATIENCE: u64 = 7 * 24 * 3600;

/// Whether a statement among friends must name new voters: more than a twentieth of the weight belongs to voters that are gone, or
/// more than a sixth of it has moved to others. Otherwise it names the same voters again. Then a contract that was not
/// shown this statement can still check the next one.
fn differ(before: &[Signer], after: &[Signer]) -> bool {
    let total = |voters: &[Signer]| voters.iter().map(|voter| u128::from(voter.weight)).sum::<u128>();
    let (all_before, all_after) = (total(before), total(after));
    let (mut gone, mut common) = (0, 0);
    for voter in before {
        let weight = u128::from(voter.weight);
        match after
            .iter()
            .find(|other| (other.member, other.address) == (voter.member, voter.address))
        {
            Some(other) => common += (weight * all_after).min(u128::from(other.weight) * all_before),
            None => gone += weight,
        }
    }
    gone * 20 > all_before || common * 6 < all_before * all_after * 5
}

impl Statements {
    /// Notes the signatures of the last record's `signers`, and opens a statement about the state after it if one is due.
    pub(in crate::chain) fn update(&mut self, deciders: Deciders<'_>, signers: &[PeerId]) {
        let run = deciders.run;
        let (now, rewards) = (run.agreed.round, &run.config.rewards);
        if let Some(open) = &mut self.open {
            for (voter, has_signed) in self.voters.iter().zip(&mut open.signed) {
                *has_signed |= signers.contains(&voter.member);
            }
        }
        // The limit is a week, but at least twice the usual time between two statements, which is long if rounds are
        // long.
        let usual = rewards
            .statement_rounds
            .saturating_add(run.config.membership.finality_rounds);
        let patience = (PATIENCE / rewards.nominal_round_secs).max(usual.saturating_mul(2));
        let silence = |accepted: Round| now.0.saturating_sub(accepted.0);
        self.accept(now, silence(self.accepted) >= patience);
        if deciders.authority.contested().is_some() {
            return;
        }
        if silence(self.accepted.max(run.agreed.last_released)) >= patience.saturating_mul(4) {
            (self.voters, self.accepted) = (deciders.signers(), now);
            return self.open_statement(now, run.ledger, deciders.signers(), false);
        }
        if let Some(heirs) = self.due_heirs(deciders) {
            return self.open_statement(now, &stated_ledger(run.config, run.ledger, now), heirs, true);
        }
        // Contracts must learn of other validators at once (R45). But a statement that opens in the round of an acceptance would look
        // like the first of a new series.
        let is_outdated = run.has_validators && self.accepted < now && self.voters != deciders.signers();
        if self.open.is_none() && (silence(self.accepted) >= rewards.statement_rounds || is_outdated) {
            let present = deciders.signers();
            let renames = run.has_validators || differ(&self.voters, &present);
            let next_voters = if renames { present } else { self.voters.clone() };
            self.open_statement(now, run.ledger, next_voters, false);
        }
    }

    /// Returns the open statement if voters may sign it now: its record is old enough, it is a hand-over, or all are there for the end.
    pub(super) fn signable(&self, run: RunView<'_>) -> Option<&OpenStatement> {
        let open = self.open.as_ref()?;
        let is_final = run.next_round().0
            > open
                .statement
                .round
                .0
                .saturating_add(run.config.membership.finality_rounds);
        (is_final || run.has_validators || open.is_hand_over || self.signs_at_once(run)).then_some(open)
    }

    /// Returns the digest of the open statement and the address with which `member` must sign it. `None` if the member
    /// has signed already, is not one of the voters, or must wait until the statement's record is old enough.
    fn unsigned(&self, run: RunView<'_>, member: &PeerId) -> Option<(Word, Address)> {
        let open = self.signable(run)?;
        let mut voters = self.voters.iter().zip(&open.signed);
        let (voter, _) = voters.find(|(voter, signed)| voter.member == *member && !**signed)?;
        Some((open.statement.digest(&run.agreed.run), voter.address))
    }

    /// Signs the open statement for this peer, if the members wait for its signature.
    pub fn sign(&self, run: RunView<'_>, keys: &Keys) -> Option<Box<EvmSignature>> {
        let (digest, address) = self.unsigned(run, &keys.id())?;
        // If a run's creator entered another address for this peer, nobody would accept its signature.
        (address == signing_address(keys)).then(|| {
            Box::new(match keys.scheme() {
                Scheme::Ed25519 => signing_key(keys).sign(&digest),
                Scheme::KeyedHash => cheap_signature(&keys.id(), &digest),
            })
        })
    }

    /// Whether `signature` is valid, and the open statement still waits for it.
    pub(crate) fn awaits(&self, run: RunView<'_>, member: &PeerId, signature: &EvmSignature, scheme: Scheme) -> bool {
        let awaited = self.unsigned(run, member);
        awaited.is_some_and(|(digest, address)| match scheme {
            Scheme::Ed25519 => signature.signer(&digest) == Some(address),
            Scheme::KeyedHash => *signature == cheap_signature(member, &digest),
        })
    }
}

/// Replaces the signature in simulations, where real ones would take too long.
fn cheap_signature(member: &PeerId, digest: &Word) -> EvmSignature {
    let mut bytes = [0; 65];
    bytes[..32].copy_from_slice(blake3::keyed_hash(&member.0, digest).as_bytes());
    EvmSignature(bytes)
}
