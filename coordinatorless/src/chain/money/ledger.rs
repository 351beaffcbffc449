//! The ledger, which owns every peer's points (R29). Points are provisional until they vest (become final), and a proven cheat
//! loses those that have not vested. Everything follows from the record chain in integer arithmetic (R6), so each peer
//! that replays the chain has the same balances and the same root.
//!
//! **Proofs.** A member loses points ([`Ledger::take_penalty`]) if it does not open its accumulators, that is, does not show an
//! auditor what it has learned but not sent yet. Its later points vest only after [`REQUIRED_PROOFS`] audits have proven
//! its work. Until then they wait and are not lost.
//!
//! **Accounts stay small.** If vesting takes long, grants (the points of single rounds) that no audit can question any
//! more are merged into spans of a sixteenth of `vesting_rounds`. A span vests with its last round. So an account has a
//! few dozen entries at most.

mod pay;

use rkyv::{Archive, Deserialize, Serialize};

pub use self::pay::Pay;
use crate::config::RewardConfig;
use crate::evm::Address;
use crate::types::*;
use crate::wire::Canonical;

/// Number of spans into which `vesting_rounds` is divided, each of at least one round. Old grants of one span are
/// merged. A merged grant vests with the last round of its span, so less than one span late.
const SPANS: u64 = 16;

/// Number of audits that must prove an account's work before its points vest. One or two of the auditors may be
/// accomplices.
pub const REQUIRED_PROOFS: u32 = 3;

/// A missed audit costs this many times the rounds that one audit stands for, as in [`crate::config::unopened_costs`].
const PENALTY_TIMES: u64 = 4;

/// Points of one round, or of several merged ones, that have not vested.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The round in which the points were earned; of merged rounds, the last.
    pub round: Round,
    /// Billions of training FLOPs, times the liveness multiplier ([`liveness_millionths`]). For an audit, the audited
    /// work's FLOPs times `rewards.audit_bounty_permille / 1000` count.
    pub points: u128,
}

/// The account of one peer. It remains when the peer leaves the run.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Account {
    pub id: PeerId,
    /// Payout address; may be empty.
    pub address: String,
    /// The address of the key with which this peer signs statements of the ledger.
    pub signer: Address,
    /// Tokens in this peer's counted contributions.
    pub tokens: u64,
    /// Rounds in which this peer's work was counted.
    pub rounds: u64,
    /// Rounds in which this peer's work was counted, except those from a failed speed test to the next one that it
    /// passed. The liveness multiplier, a factor on the peer's points, grows with their number. It stays 0 in a run
    /// with validators.
    pub rewarded_rounds: u64,
    /// Audits by this peer that earned a reward.
    pub audits: u64,
    /// Points earned up to this round vest without further audits: this peer was trusted or proven when it
    /// failed to open its accumulators of this round. 0 if that never happened.
    pub proven_until: Round,
    /// Audits that have proven this peer's work since it was last penalized for not opening its accumulators. A reliable
    /// voter's match raises the number to at least [`REQUIRED_PROOFS`].
    pub proofs: u32,
    /// Grants that have not vested, oldest first.
    pub provisional: Vec<Grant>,
    /// Points that have vested. They cannot be lost.
    pub vested: u128,
    /// The part of `vested` that was earned after members with at most half of the voting weight went on alone (R21).
    /// The other members may have continued elsewhere, so a payout of these points is not final.
    pub contested: u128,
    /// Unvested points lost when the peer was banned.
    pub slashed: u128,
    /// Points lost without proof of cheating: the peer left before its work could be audited, withheld its trace (loss
    /// and gradient norm of each training step) or did not open its accumulators, or a dispute over its work had too
    /// few votes.
    pub unpaid: u128,
    /// Failures that do not prove cheating: refuted accusations against others, withheld traces, and accumulators that
    /// were not opened.
    pub strikes: u32,
    /// The round of the last strike.
    pub last_strike: Round,
    /// The round for which voters convicted this peer of false work; 0 if they never did.
    pub convicted: Round,
}

impl Account {
    /// An account without addresses or points.
    pub fn new(id: PeerId) -> Self {
        Self {
            id,
            address: String::new(),
            signer: Address::default(),
            tokens: 0,
            rounds: 0,
            rewarded_rounds: 0,
            audits: 0,
            proven_until: Round(0),
            proofs: 0,
            provisional: Vec::new(),
            vested: 0,
            contested: 0,
            slashed: 0,
            unpaid: 0,
            strikes: 0,
            last_strike: Round(0),
            convicted: Round(0),
        }
    }

    /// Returns whether the account contains nothing but addresses.
    fn is_unused(&self) -> bool {
        let (address, signer) = (self.address.clone(), self.signer);
        *self
            == Self {
                address,
                signer,
                ..Self::new(self.id)
            }
    }

    /// Whether the peer has never failed to open its accumulators.
    pub(super) fn is_trusted(&self) -> bool {
        self.proven_until == Round(0)
    }

    /// The current liveness multiplier, in millionths.
    fn multiplier(&self, pay: Pay<'_>) -> u64 {
        liveness_millionths(self.rewarded_rounds.saturating_mul(pay.rewards.nominal_round_secs))
    }

    /// Adds points to the grant of `round`. Points for training and for audits in one round share one grant.
    fn receive(&mut self, round: Round, points: u128) {
        match self.provisional.last_mut().filter(|last| last.round == round) {
            Some(last) => last.points = last.points.saturating_add(points),
            None => self.provisional.push(Grant { round, points }),
        }
    }

    /// Points that neither a penalty nor another branch of the run can take.
    pub fn final_points(&self) -> u128 {
        self.vested.saturating_sub(self.contested)
    }

    /// Points that have not vested.
    pub fn provisional_points(&self) -> u128 {
        self.provisional
            .iter()
            .map(|grant| grant.points)
            .fold(0, u128::saturating_add)
    }
}

/// All accounts, sorted by id.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Ledger {
    issued: u128,
    accounts: Vec<Account>,
}

impl Ledger {
    /// Holds balances that no record follows, such as those of a stored run.
    pub fn of(issued: u128, mut accounts: Vec<Account>) -> Self {
        accounts.sort_by_key(|account| account.id);
        Self { issued, accounts }
    }

    /// The `ledger_root` of the next record. It never equals that of a release, even if the accounts are the same (R42).
    pub fn root(&self) -> Hash {
        Hash::derive("murmur/v2/ledger", &self.to_canonical())
    }

    /// All points that were ever granted to the accounts.
    pub fn issued(&self) -> u128 {
        self.issued
    }

    pub fn accounts(&self) -> std::slice::Iter<'_, Account> {
        self.accounts.iter()
    }

    pub fn get(&self, id: &PeerId) -> Option<&Account> {
        self.accounts
            .binary_search_by_key(id, |account| account.id)
            .ok()
            .map(|at| &self.accounts[at])
    }

    /// The account of a peer, created if it has none.
    fn open(&mut self, id: PeerId) -> &mut Account {
        let at = match self.accounts.binary_search_by_key(&id, |account| account.id) {
            Ok(at) => at,
            Err(at) => {
                self.accounts.insert(at, Account::new(id));
                at
            }
        };
        &mut self.accounts[at]
    }

    #[cfg(test)]
    pub(crate) fn account_mut(&mut self, id: PeerId) -> &mut Account {
        self.open(id)
    }

    /// Notes the address to which a peer's points are paid, and that of its key for statements.
    pub(in crate::chain) fn set_addresses(&mut self, id: PeerId, address: &str, signer: Address) {
        let account = self.open(id);
        (account.address, account.signer) = (address.to_owned(), signer);
    }

    pub fn is_convicted(&self, id: &PeerId) -> bool {
        self.get(id).is_some_and(|account| account.convicted > Round(0))
    }

    /// Notes for the statements that a peer's work in `round` was false, unless it has an earlier conviction.
    pub(in crate::chain) fn convict(&mut self, id: PeerId, round: Round) {
        if !self.is_convicted(&id) {
            self.open(id).convicted = round;
        }
    }

    /// Returns this ledger without the convictions for work after `round`.
    pub(in crate::chain) fn with_convictions_up_to(&self, round: Round) -> Self {
        let mut ledger = self.clone();
        for account in ledger.accounts.iter_mut().filter(|account| account.convicted > round) {
            account.convicted = Round(0);
        }
        ledger
    }

    /// Returns whether a peer never earned or lost anything.
    pub fn is_unused(&self, id: &PeerId) -> bool {
        self.get(id).is_none_or(Account::is_unused)
    }

    /// Removes a peer's account if the peer never earned or lost anything. Keys cost nothing, so otherwise the ledger
    /// would grow with every key that joins and leaves.
    pub(in crate::chain) fn forget_unused(&mut self, id: &PeerId) {
        if self.is_unused(id) {
            self.accounts.retain(|account| account.id != *id);
        }
    }

    /// Removes an account without final points, as if it had never earned any.
    pub(in crate::chain) fn discard(&mut self, id: &PeerId) {
        for account in self.accounts.extract_if(.., |account| account.id == *id) {
            let granted = account.provisional_points() + account.slashed + account.unpaid;
            self.issued = self.issued.saturating_sub(granted);
        }
    }

    /// Returns the points that a member would get now for training on `tokens` tokens.
    pub(in crate::chain) fn training_points(&self, pay: Pay<'_>, id: PeerId, tokens: u64) -> u128 {
        let new = Account::new(id);
        let account = self.get(&id).unwrap_or(&new);
        pay.training(account.multiplier(pay), account.tokens, tokens)
    }

    /// Grants a member the points for its counted work in `round` (R29). `lives` is false if the member failed its last
    /// speed test; its liveness multiplier then does not grow.
    pub(in crate::chain) fn grant(&mut self, pay: Pay<'_>, id: PeerId, round: Round, tokens: u64, lives: bool) {
        let points = self.training_points(pay, id, tokens);
        let account = self.open(id);
        account.tokens = account.tokens.saturating_add(tokens);
        account.rounds = account.rounds.saturating_add(1);
        account.rewarded_rounds = account.rewarded_rounds.saturating_add(u64::from(lives));
        account.receive(round, points);
        self.issued = self.issued.saturating_add(points);
    }

    /// Grants an auditor the reward for a proven audit of `tokens` tokens. `round` is the round whose record settles
    /// the audit. The reward vests or is lost with the auditor's other points of this round.
    pub(in crate::chain) fn grant_bounty(&mut self, pay: Pay<'_>, id: PeerId, round: Round, tokens: u64) {
        let account = self.open(id);
        let points = pay.audit(account.multiplier(pay), account.audits, tokens);
        account.audits = account.audits.saturating_add(1);
        account.receive(round, points);
        self.issued = self.issued.saturating_add(points);
    }

    /// Merges the grants of each span of rounds (`SPANS`), if they are from before the round `settled`: no audit can
    /// question them any more. Points earned from round `contested_from` on are contested (their payout is not final,
    /// R21) and stay separate from earlier ones.
    pub(crate) fn merge_grants(&mut self, rewards: &RewardConfig, settled: Round, contested_from: Option<Round>) {
        for Account { provisional, .. } in &mut self.accounts {
            let place = |grant: &Grant| {
                let is_contested = contested_from.is_some_and(|since| grant.round >= since);
                (merged_from(rewards, grant.round), is_contested)
            };
            let mut at = 1;
            while let Some(grant) = provisional.get(at).filter(|grant| grant.round < settled) {
                if place(grant) == place(&provisional[at - 1]) {
                    provisional[at].points = provisional[at].points.saturating_add(provisional[at - 1].points);
                    provisional.remove(at - 1);
                } else {
                    at += 1;
                }
            }
        }
    }

    /// Lets grants vest (become final) that are `vesting_rounds` old at round `now`, if enough audits have proven the
    /// account's work. `needed` gives the number of audits that an account needs. Points earned from round `minority`
    /// on are contested: members with at most half of the weight earned them alone, so their payout is not final (R21).
    pub(in crate::chain) fn vest(
        &mut self,
        rewards: &RewardConfig,
        now: Round,
        minority: Option<Round>,
        needed: impl Fn(&PeerId) -> u32,
    ) {
        let contested = |grant: &Grant| minority.is_some_and(|since| grant.round >= since);
        for account in &mut self.accounts {
            let ripe = account
                .provisional
                .partition_point(|grant| grant.round.0.saturating_add(rewards.vesting_rounds) <= now.0);
            let mut ripe: Vec<Grant> = account.provisional.drain(..ripe).collect();
            if account.proofs < needed(&account.id) {
                let proven = ripe.partition_point(|grant| grant.round <= account.proven_until);
                let mut waiting = ripe.split_off(proven);
                // Waiting grants are merged into two entries at most.
                waiting.dedup_by(|next, grant| {
                    let together = contested(next) == contested(grant);
                    if together {
                        grant.round = next.round;
                        grant.points = grant.points.saturating_add(next.points);
                    }
                    together
                });
                account.provisional.splice(..0, waiting);
            }
            for grant in ripe {
                account.vested = account.vested.saturating_add(grant.points);
                if contested(&grant) {
                    account.contested = account.contested.saturating_add(grant.points);
                }
            }
        }
    }

    /// Makes all contested points final.
    pub(in crate::chain) fn confirm_contested(&mut self) {
        for account in &mut self.accounts {
            account.contested = 0;
        }
    }

    /// Counts an audit that has matched this peer's work. That of a reliable auditor proves it at once.
    pub(in crate::chain) fn count_match(&mut self, id: PeerId, is_reliable: bool) {
        let least = if is_reliable { REQUIRED_PROOFS } else { 0 };
        let account = self.open(id);
        account.proofs = least.max(account.proofs.saturating_add(1));
    }

    /// Removes all points of a peer that have not vested, and returns their number.
    pub(in crate::chain) fn slash(&mut self, id: PeerId) -> u128 {
        let account = self.open(id);
        let points = account.provisional_points();
        account.provisional.clear();
        account.slashed = account.slashed.saturating_add(points);
        points
    }

    /// Removes a peer's unvested points of one round, and returns their number.
    pub(in crate::chain) fn void(&mut self, id: PeerId, round: Round) -> u128 {
        let account = self.open(id);
        let (gone, kept): (Vec<Grant>, Vec<Grant>) = account.provisional.iter().partition(|grant| grant.round == round);
        account.provisional = kept;
        let points = gone.iter().map(|grant| grant.points).fold(0, u128::saturating_add);
        account.unpaid = account.unpaid.saturating_add(points);
        points
    }

    /// Penalizes a friend that did not open its accumulators of `round` to an auditor, by at most `most_times` its claim of
    /// `tokens` tokens in this round. Returns the number of points taken.
    pub(in crate::chain) fn penalize(
        &mut self,
        pay: Pay<'_>,
        id: PeerId,
        round: Round,
        tokens: u64,
        most_times: u64,
    ) -> u128 {
        let account = self.open(id);
        if account.is_trusted() {
            account.proven_until = round;
        }
        // Each audit of a member that is audited more often stands for fewer rounds.
        let times = PENALTY_TIMES * account.rounds.div_ceil(account.proofs.max(1).into());
        self.take_penalty(pay, id, round, tokens, times.min(most_times))
    }

    /// Does the same as [`Self::take_pay`]. Afterwards the account needs new audits that prove its work.
    pub(in crate::chain) fn take_penalty(
        &mut self,
        pay: Pay<'_>,
        id: PeerId,
        round: Round,
        tokens: u64,
        times: u64,
    ) -> u128 {
        let points = self.take_pay(pay, id, round, tokens, times);
        let account = self.open(id);
        if account.proofs >= REQUIRED_PROOFS {
            account.proven_until = round;
        }
        account.proofs = 0;
        points
    }

    /// Takes `times` as many points as a claim of `tokens` tokens is worth, as far as they have not vested: first those of
    /// `round` and of earlier rounds, then those of later ones. Returns the number of points taken.
    pub(in crate::chain) fn take_pay(
        &mut self,
        pay: Pay<'_>,
        id: PeerId,
        round: Round,
        tokens: u64,
        times: u64,
    ) -> u128 {
        let mut points = self.void(id, round);
        let account = self.open(id);
        let owed = pay.penalty(account.multiplier(pay), tokens, times);
        let mut left = owed.saturating_sub(points);
        let after = account.provisional.partition_point(|grant| grant.round <= round);
        let (before, after) = account.provisional.split_at_mut(after);
        for grant in before.iter_mut().rev().chain(after) {
            let taken = grant.points.min(left);
            grant.points -= taken;
            left -= taken;
            points = points.saturating_add(taken);
            account.unpaid = account.unpaid.saturating_add(taken);
        }
        account.provisional.retain(|grant| grant.points > 0);
        points
    }

    /// Adds a strike (a failure that is no proof of cheating) at round `now`, and returns the number of strikes.
    /// Earlier strikes expire if the last one is older than `vesting_rounds`, so that an honest member's rare failures
    /// do not add up.
    pub(in crate::chain) fn strike(&mut self, rewards: &RewardConfig, id: PeerId, now: Round) -> u32 {
        let account = self.open(id);
        if account.last_strike.0.saturating_add(rewards.vesting_rounds) < now.0 {
            account.strikes = 0;
        }
        account.strikes = account.strikes.saturating_add(1);
        account.last_strike = now;
        account.strikes
    }
}

/// The first round whose grant may be merged into that of `round`.
pub(in crate::chain) fn merged_from(rewards: &RewardConfig, round: Round) -> Round {
    let span = (rewards.vesting_rounds / SPANS).max(1);
    Round(round.0 / span * span)
}

/// The liveness multiplier of a member that was rewarded for this much time, in millionths: `1 + ln(1 + hours/12)/5`,
/// at most 2 (R29). It is computed in integers, so that every machine has the same result.
pub fn liveness_millionths(seconds: u64) -> u64 {
    // 1 + hours/12 in units of 2^-32.
    let seconds = u128::from(seconds.min(1 << 40));
    let x = (1u128 << 32) + (seconds << 32) / (12 * 3600);
    // ln x = log2 x * ln 2, with ln 2 in millionths.
    let ln = (log2_fixed(x) * 693_147) >> 32;
    1_000_000 + u64::try_from(ln / 5).unwrap_or(u64::MAX).min(1_000_000)
}

/// The binary logarithm of `x * 2^-32` (x >= 2^32), in units of 2^-32. Shifting gives the integer part, repeated
/// squaring the other 32 bits.
fn log2_fixed(x: u128) -> u128 {
    let whole = x.ilog2() - 32;
    let mut mantissa = x >> whole; // in [2^32, 2^33)
    let mut log = u128::from(whole) << 32;
    for bit in (0..32).rev() {
        mantissa = (mantissa * mantissa) >> 32;
        if mantissa >= 1 << 33 {
            mantissa >>= 1;
            log |= 1 << bit;
        }
    }
    log
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pay(rewards: &RewardConfig) -> Pay<'_> {
        Pay::new(rewards)
    }

    #[test]
    fn the_liveness_multiplier_follows_its_formula() {
        for hours in [0u64, 1, 6, 12, 24, 100, 1000, 100_000] {
            let expected = (1.0 + (1.0 + hours as f64 / 12.0).ln() / 5.0).min(2.0) * 1e6;
            let found = liveness_millionths(hours * 3600) as f64;
            assert!(
                (expected - found).abs() < 3.0,
                "{hours} h: expected {expected}, found {found}"
            );
        }
        assert_eq!(liveness_millionths(u64::MAX), 2_000_000);
    }

    #[test]
    fn long_vesting_needs_few_entries_and_loses_no_points() {
        let rewards = RewardConfig {
            vesting_rounds: 1600,
            ..RewardConfig::default()
        };
        let (id, mut ledger) = (PeerId([1; 32]), Ledger::default());
        let minority = Some(Round(4050));
        for now in (1..=5000).map(Round) {
            ledger.grant(pay(&rewards), id, now, 1_000_000_000, true);
            ledger.merge_grants(&rewards, Round(now.0.saturating_sub(16)), minority);
            ledger.vest(&rewards, now, minority, |_| 0);
            let account = ledger.get(&id).unwrap();
            assert!(account.provisional.len() <= 36, "{now}: {}", account.provisional.len());
            assert_eq!(account.vested + account.provisional_points(), ledger.issued, "{now}");
        }
        let account = ledger.get(&id).unwrap();
        let last = account.provisional.iter().rev().take(16).map(|grant| grant.round.0);
        assert!(last.eq((4985..=5000).rev()), "what an audit can ask for stays apart");
        assert!(account.provisional[0].round.0 + 1600 > 5000);
        assert!(
            account.provisional[0].round.0 <= 5000 - 1600 + 100,
            "no later than by a span"
        );
        let of_both_sides = account
            .provisional
            .iter()
            .filter(|grant| grant.round.0 / 100 == 40)
            .count();
        assert_eq!(of_both_sides, 2, "the rounds before 4050, and those from it on");
    }

    #[test]
    fn short_vesting_keeps_one_entry_per_round() {
        let rewards = RewardConfig {
            vesting_rounds: 16,
            ..RewardConfig::default()
        };
        let (id, mut ledger) = (PeerId([1; 32]), Ledger::default());
        for round in (1..=16).map(Round) {
            ledger.grant(pay(&rewards), id, round, 1_000_000_000, true);
        }
        let before = ledger.clone();
        ledger.merge_grants(&rewards, Round(100), None);
        assert_eq!(ledger, before);
    }

    #[test]
    fn slashing_takes_only_points_that_have_not_vested() {
        let mut ledger = Ledger::default();
        let id = PeerId([1; 32]);
        ledger.open(id).vested = 7;
        ledger.open(id).provisional = vec![
            Grant {
                round: Round(1),
                points: 5,
            },
            Grant {
                round: Round(2),
                points: 6,
            },
        ];
        assert_eq!(ledger.void(id, Round(1)), 5);
        assert_eq!(ledger.slash(id), 6);
        let account = ledger.get(&id).unwrap();
        assert_eq!(
            (
                account.vested,
                account.slashed,
                account.unpaid,
                account.provisional.len()
            ),
            (7, 6, 5, 0)
        );
    }

    /// A run with `vesting_rounds` 16, and an account with 10 points in each of the first `rounds` rounds.
    fn earning(rounds: u64) -> (RewardConfig, PeerId, Ledger) {
        let rewards = RewardConfig {
            vesting_rounds: 16,
            flops_per_token: 1_000_000_000,
            nominal_round_secs: 0,
            ..RewardConfig::default()
        };
        let (id, mut ledger) = (PeerId([1; 32]), Ledger::default());
        for round in (1..=rounds).map(Round) {
            ledger.grant(pay(&rewards), id, round, 10, true);
        }
        (rewards, id, ledger)
    }

    #[test]
    fn points_wait_until_three_audits_have_proven_the_account() {
        let (rewards, id, mut ledger) = earning(40);
        let minority = Some(Round(5));
        let vest = |ledger: &mut Ledger| {
            ledger.vest(&rewards, Round(40), minority, |_| REQUIRED_PROOFS);
            let account = ledger.get(&id).unwrap();
            (account.vested, account.provisional_points(), account.provisional.len())
        };
        // Rounds up to 24 are old enough to vest, but wait for audits. They take two entries, one for rounds 1 to 4 and
        // one for 5 to 24. The other 16 rounds have an entry each.
        assert_eq!(vest(&mut ledger), (0, 400, 2 + 16));
        for proof in 1..=REQUIRED_PROOFS {
            assert_eq!(vest(&mut ledger).0, 0, "before proof {proof}");
            ledger.count_match(id, false);
        }
        assert_eq!(vest(&mut ledger), (240, 160, 16));
        assert_eq!(ledger.get(&id).unwrap().contested, 200);
        // The member does not open its accumulators of round 30, and no later audit proves its work. The penalty is 3 *
        // 10 = 30 of the 60 points of rounds 25 to 30. Only the other 30 vest.
        assert_eq!(ledger.take_penalty(pay(&rewards), id, Round(30), 10, 3), 30);
        ledger.vest(&rewards, Round(100), minority, |_| REQUIRED_PROOFS);
        let account = ledger.get(&id).unwrap();
        assert_eq!((account.vested, account.provisional_points()), (240 + 30, 100));
    }

    #[test]
    fn a_failed_opening_costs_points_of_other_rounds_and_all_proofs() {
        let (rewards, id, mut ledger) = earning(12);
        ledger.count_match(id, false);
        // The penalty for round 8 is 5 * 7 = 35 points: those of rounds 8, 7 and 6, and half of those of round 5.
        assert_eq!(ledger.clone().take_penalty(pay(&rewards), id, Round(8), 7, 5), 35);
        assert_eq!(ledger.take_penalty(pay(&rewards), id, Round(8), 7, 5), 35);
        let left = |ledger: &Ledger| {
            let grants = ledger.get(&id).unwrap().provisional.iter();
            grants.map(|grant| (grant.round.0, grant.points)).collect::<Vec<_>>()
        };
        let rest = [9, 10, 11, 12].map(|round| (round, 10));
        assert_eq!(
            left(&ledger),
            [&[(1, 10), (2, 10), (3, 10), (4, 10), (5, 5)], &rest[..]].concat()
        );
        assert_eq!(ledger.get(&id).unwrap().proofs, 0);
        // The penalty is 6 * 10 = 60 points. Rounds 1 to 4 have 40, so it also takes points of the next rounds.
        assert_eq!(ledger.take_penalty(pay(&rewards), id, Round(4), 10, 6), 60);
        assert_eq!(left(&ledger), [(10, 5), (11, 10), (12, 10)]);
        assert_eq!(
            ledger.take_penalty(pay(&rewards), id, Round(12), 1_000_000, u64::MAX),
            25
        );
        assert_eq!(left(&ledger), []);
        assert_eq!(ledger.get(&id).unwrap().unpaid, 120);
    }

    #[test]
    fn strikes_far_apart_do_not_add_up() {
        let rewards = RewardConfig {
            vesting_rounds: 10,
            ..RewardConfig::default()
        };
        let (id, mut ledger) = (PeerId([1; 32]), Ledger::default());
        let strikes = [5, 15, 26, 26].map(|round| ledger.strike(&rewards, id, Round(round)));
        assert_eq!(strikes, [1, 2, 1, 2]);
    }
}
