//! Whether cheating pays in a run (R28). `murmur new` refuses a configuration in which it does.
//!
//! The unit is the reward of one round. Honest work earns 1 and costs `c`, so it leaves `1 - c`. A contribution has `p`
//! auditors on average, selected independently. If a share `r` of the weight (voting power) colludes, an honest auditor
//! replays (repeats) the work with probability `q = 1 - e^(-p(1-r))`, and the other voters confirm the result. A caught
//! cheat loses its membership and all points that have not vested (become final): those of this round and of the last
//! `V = vesting_rounds` rounds.
//!
//! 1. **Cheating once** must cost more than it saves: `q * (1 + V) > c`, the expected loss against the cost of the
//!    work.
//! 2. **Cheating under new ids.** A new id costs nothing, so a caught cheat can return. A round is paid only if the
//!    cheat is not caught in the next `V` rounds. The paid share, `(1-q)^V`, must be less than `1 - c`. Cheating in
//!    only some rounds gains less: the savings grow with the share of these rounds, but the risk grows faster.
//! 3. **Conviction before vesting.** A verdict takes up to `verdict_rounds`, and its confirmation as long again. Points
//!    must not vest earlier.
//! 4. **Wrong verdicts.** If a replay wrongly accuses honest work with probability `alpha`, honest work must still pay:
//!    `p * alpha * V <= 1 - c`, the expected loss in a round against what the work leaves.
//! 5. **Auditing must pay.** A replay costs as much as the work, so a proven audit must earn more: `bounty > c`. An
//!    accomplice of the cheat earns this bounty without a replay, unless an honest auditor catches the cheat in the
//!    same round. So condition 2 adds their bounties to the cheat's income: `(1-q) * p * r * bounty`, where `p * r` is
//!    the mean number of auditors that are accomplices.
//! 6. **Opening nothing.** A peer that does no work can refuse to show auditors its accumulators (what it has learned
//!    but not sent yet), or go offline when an auditor asks. With the accomplices' bounties, it must be paid less than
//!    `1 - c` of what it claims, whether it keeps its id or not:
//!    - *One id.* Each refusal costs the pay of `n = 4/p` rounds ([`VerificationConfig::unopened_costs`]), as far as
//!      they have not vested when the refusal is confirmed, up to `2 * verdict_rounds` later. So a round is paid only
//!      if no honest auditor asks about any of the next `m = min(n, V - 2 * verdict_rounds)` rounds: a share of
//!      `(1-q)^m`.
//!    - *New ids.* The peer takes a new id whenever an honest auditor asks. An id is paid only if its first `k`
//!      auditors ([`REQUIRED_PROOFS`]) are all accomplices, which has probability `r^k`. Counted in spans from one
//!      audit to the next, an id claims `1 + r + .. + r^(k-1)` spans on average, and is paid for `k * r^k`. The paid
//!      share is the quotient. But a run trusts an id until it fails an audit, so new
//!      ids can pay all the same, and `murmur new` says so. The formulas leave out excuses, and the proofs of reliable voters;
//!      `chain/money/standing.rs` states what a cheat gains by them.
//!
//! One more cheat is a [`Loophole`]: `murmur new` warns of it, and creates the run all the same. A peer has many *sleeping ids*,
//! which work honestly but little: one batch in a round. Each falsely claims the largest quota once. It risks the pay of only
//! `V` batches, so this pays if the quota exceeds `q * V`. An id that is younger than `V` rounds risks less still, which no
//! condition covers. Only probation and the slow growth of its quota hinder such an id.
//!
//! The conditions leave out savings that rounding hides from an audit. `launch/docs/src/trust.md` states their size.
//!
//! `r`, `c` and `alpha` are [`Assumptions`] of the person who creates the run. They are not part of its configuration.

use std::fmt;

use crate::chain::ledger::REQUIRED_PROOFS;
use crate::config::setting::settings;
use crate::config::{RewardConfig, VerificationConfig, unopened_costs};

/// The probability that a cheat is caught within [`Economics::rounds_to_catch`] rounds.
const SURETY: f64 = 0.99;
/// Largest `vesting_rounds` that [`Economics::vesting_needed`] tries.
const MOST_ROUNDS: u32 = 1 << 16;

settings! {
    /// Assumptions about participants and machines.
    #[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    pub struct Assumptions in "economics" {
        /// The check that cheating does not pay assumes that cheats with this share of the votes work together.
        /// Agreement tolerates less than a third.
        pub colluding_share: f64 = 1.0 / 3.0, within 0.0..=0.5, chosen "⅓";
        /// The check assumes that honest work costs this share of its pay. The higher the share is, the more a cheat
        /// saves.
        pub cost_share: f64 = 0.8, within 0.0..=0.99;
        /// The check assumes that this share of audits wrongly accuses honest work.
        // `murmur-lab calibrate` measures distances between honest replays.
        pub false_positives: f64 = 1e-4, within 0.0..=1.0;
    }
}

impl Assumptions {
    /// Describes the first value out of bounds.
    #[must_use]
    pub fn out_of_bounds(&self) -> Option<String> {
        self.check_bounds().err().map(|error| error.to_string())
    }
}

/// The settings and assumptions that determine whether cheating pays in a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Economics {
    audit_rate: f64,
    vesting_rounds: f64,
    verdict_rounds: f64,
    bounty: f64,
    assumed: Assumptions,
}

/// Why cheating would pay, or honest work would not.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum Objection {
    #[error("no work is audited (verification.audit_permille = 0), so anybody who claims work is paid for it")]
    NoAudits,
    /// Condition 3 (conviction before vesting) does not hold.
    #[error(
        "points become final after {vesting} rounds, but it can take {convicted} rounds to convict a cheat (twice verification.verdict_rounds)"
    )]
    VestsEarly {
        /// Rounds until points vest.
        vesting: f64,
        /// Rounds until a cheat is convicted at the latest.
        convicted: f64,
    },
    /// Condition 1 (cheating once) does not hold.
    #[error("cheating once saves {}% of a round's reward and loses only {}% on average", percent(.saved), percent(.lost))]
    OneRound {
        /// Cost that the cheat saves.
        saved: f64,
        /// Expected loss.
        lost: f64,
    },
    /// Condition 2 (cheating under new ids) does not hold.
    #[error(
        "a peer that always cheats, and takes a new identity whenever it is caught, keeps {}% of what it claims, while honest work earns {}% after costs",
        percent(.kept), percent(.honest)
    )]
    NewNames {
        /// Share of the claimed reward that is paid.
        kept: f64,
        /// Reward of honest work after its costs.
        honest: f64,
    },
    /// Condition 6 (opening nothing) does not hold.
    #[error(
        "a peer that does no work and hides its data from auditors keeps {}% of what it claims, while honest work earns {}% after costs",
        percent(.kept), percent(.honest)
    )]
    OpeningNothing {
        /// Share of the claimed reward that is paid.
        kept: f64,
        /// Reward of honest work after its costs.
        honest: f64,
    },
    /// Condition 5 (auditing must pay) does not hold.
    #[error(
        "an audit pays {}% of the reward for the work (rewards.audit_bounty_permille) and costs {}%, so nobody audits",
        percent(.bounty), percent(.cost)
    )]
    Audits {
        bounty: f64,
        /// Cost of the replay.
        cost: f64,
    },
    /// Condition 4 (wrong verdicts) does not hold.
    #[error(
        "wrong audits cost honest work {}% of its reward on average, and it earns only {}% after costs",
        percent(.lost), percent(.honest)
    )]
    Errors {
        /// Expected loss per round.
        lost: f64,
        /// Reward of honest work after its costs.
        honest: f64,
    },
}

/// A cheat that pays although all six conditions hold. The text says what to change.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error(
    "a peer can keep many identities that mostly sleep, and let each falsely claim {quota} steps once. To make that harder, set membership.max_quota = {quota_allowed}{}",
    .vesting_needed.map_or(String::new(), |rounds| format!(", or rewards.vesting_rounds = {rounds}"))
)]
pub struct Loophole {
    /// The most batches that a member gets in a round.
    quota: u64,
    /// See [`Economics::vesting_against_sleepers`].
    vesting_needed: Option<u64>,
    /// The largest quota that does not pay with the run's `vesting_rounds`.
    quota_allowed: u64,
}

impl Economics {
    #[must_use]
    pub fn of(verification: &VerificationConfig, rewards: &RewardConfig, assumed: Assumptions) -> Self {
        Self {
            audit_rate: f64::from(verification.audit_permille) / 1000.0,
            vesting_rounds: rewards.vesting_rounds as f64,
            verdict_rounds: verification.verdict_rounds as f64,
            bounty: rewards.audit_bounty_permille as f64 / 1000.0,
            assumed,
        }
    }

    /// Probability `q` that a cheat in one round is caught and convicted.
    #[must_use]
    pub fn caught(&self) -> f64 {
        -(-self.audit_rate * (1.0 - self.assumed.colluding_share)).exp_m1()
    }

    /// Rounds after which a cheat is caught with 99% certainty, if it cheats in this share of its rounds. Infinite
    /// without audits.
    #[must_use]
    pub fn rounds_to_catch(&self, share: f64) -> f64 {
        ((1.0 - SURETY).ln() / (-self.caught() * share).ln_1p()).ceil()
    }

    /// Share of the claimed reward that is paid to a peer that cheats in every round, with its accomplices' bounties
    /// (condition 2).
    #[must_use]
    pub fn kept(&self) -> f64 {
        (1.0 - self.caught()).powf(self.vesting_rounds) + self.accomplices(self.audit_rate)
    }

    /// Mean bounties that a cheat's accomplices earn in one round, for audits of its work that they only pretend to do.
    fn accomplices(&self, audit_rate: f64) -> f64 {
        let uncaught = (-audit_rate * (1.0 - self.assumed.colluding_share)).exp();
        uncaught * audit_rate * self.assumed.colluding_share * self.bounty
    }

    /// Share of the claimed reward that a peer is paid if it opens nothing to auditors (condition 6).
    #[must_use]
    pub fn hidden(&self) -> f64 {
        let costs = unopened_costs((self.audit_rate * 1000.0).round() as u32);
        let unvested = (self.vesting_rounds - 2.0 * self.verdict_rounds).max(0.0);
        let rounds = unvested.min(costs as f64);
        let one_name = (1.0 - self.caught()).powf(rounds);
        one_name.max(self.names()) + self.accomplices(self.audit_rate)
    }

    /// Share of the claimed reward that a peer is paid if it opens nothing, and takes a new id whenever
    /// an honest auditor asks.
    fn names(&self) -> f64 {
        let share = self.assumed.colluding_share;
        let claimed: f64 = (0..REQUIRED_PROOFS).map(|seen| share.powf(f64::from(seen))).sum();
        f64::from(REQUIRED_PROOFS) * share.powf(f64::from(REQUIRED_PROOFS)) / claimed
    }

    /// The smallest audit rate at which all six conditions hold, in steps of a thousandth. Infinite if there is none.
    #[must_use]
    pub fn audits_needed(&self) -> f64 {
        let rates = (1..=1000).map(|permille| f64::from(permille) / 1000.0);
        self.least(rates, |audit_rate| Self { audit_rate, ..*self })
    }

    /// The smallest `vesting_rounds` with which all six conditions hold. Infinite if there is none.
    #[must_use]
    pub fn vesting_needed(&self) -> f64 {
        let rounds = (1..=MOST_ROUNDS).map(f64::from);
        self.least(rounds, |vesting_rounds| Self {
            vesting_rounds,
            ..*self
        })
    }

    /// Returns the first of `values` with which all six conditions hold, or infinity.
    fn least(&self, mut values: impl Iterator<Item = f64>, with: impl Fn(f64) -> Self) -> f64 {
        let sound = |value: &f64| with(*value).objection().is_none();
        values.find(sound).unwrap_or(f64::INFINITY)
    }

    /// The first condition that does not hold.
    #[must_use]
    pub fn objection(&self) -> Option<Objection> {
        let (saved, honest) = (self.assumed.cost_share, 1.0 - self.assumed.cost_share);
        let convicted = 2.0 * self.verdict_rounds;
        let lost = self.caught() * (1.0 + self.vesting_rounds);
        let kept = self.kept();
        let errors = self.audit_rate * self.assumed.false_positives * self.vesting_rounds;
        let vesting = self.vesting_rounds;
        let hidden = self.hidden();
        if self.audit_rate <= 0.0 {
            Some(Objection::NoAudits)
        } else if self.bounty <= saved {
            let bounty = self.bounty;
            Some(Objection::Audits { bounty, cost: saved })
        } else if vesting < convicted {
            Some(Objection::VestsEarly { vesting, convicted })
        } else if lost <= saved {
            Some(Objection::OneRound { saved, lost })
        } else if kept >= honest {
            Some(Objection::NewNames { kept, honest })
        } else if hidden >= honest {
            Some(Objection::OpeningNothing { kept: hidden, honest })
        } else if errors > honest {
            Some(Objection::Errors { lost: errors, honest })
        } else {
            None
        }
    }

    /// The smallest `vesting_rounds` with which sleeping ids gain nothing by claiming `quota` batches once, and at least
    /// the present one. `None` if one of the six conditions would not hold with it.
    #[must_use]
    pub fn vesting_against_sleepers(&self, quota: u64) -> Option<u64> {
        let vesting_rounds = (quota as f64 / self.caught()).ceil().max(self.vesting_rounds);
        let is_sound = Self {
            vesting_rounds,
            ..*self
        }
        .objection()
        .is_none();
        (is_sound && vesting_rounds <= f64::from(MOST_ROUNDS)).then_some(vesting_rounds as u64)
    }

    /// Returns the cheat that pays beside those of [`Self::objection`], if there is one. `quota` is the most batches that a member
    /// gets in a round.
    #[must_use]
    pub fn loophole(&self, quota: u64) -> Option<Loophole> {
        // With a quota of one batch, an id cannot claim more than it usually works.
        let quota_allowed = ((self.caught() * self.vesting_rounds) as u64).max(1);
        (quota > quota_allowed).then(|| Loophole {
            quota,
            vesting_needed: self.vesting_against_sleepers(quota),
            quota_allowed,
        })
    }

    /// Settings with which cheating would not pay, as advice for the user.
    #[must_use]
    pub fn remedy(&self) -> String {
        if matches!(self.objection(), Some(Objection::Audits { .. })) {
            return format!(
                "let a proven audit pay more than the replay costs (rewards.audit_bounty_permille above {:.0})",
                1000.0 * self.assumed.cost_share
            );
        }
        // Too many audits need the nearest lower rate, and not the lowest.
        let lower = (1..(1000.0 * self.audit_rate) as u32)
            .rev()
            .map(|permille| f64::from(permille) / 1000.0);
        let fewer = self.least(lower, |audit_rate| Self { audit_rate, ..*self });
        let rate = if fewer.is_finite() { fewer } else { self.audits_needed() };
        let found = [
            (rate, "verification.audit_permille", 1000.0),
            (self.vesting_needed(), "rewards.vesting_rounds", 1.0),
        ];
        let ways: Vec<String> = found
            .into_iter()
            .filter(|(value, ..)| value.is_finite())
            .map(|(value, name, unit)| format!("{name} = {:.0}", value * unit))
            .collect();
        match ways.is_empty() {
            true => "audit more of the work and let points become final later".to_owned(),
            false => format!("set {}", ways.join(", or ")),
        }
    }
}

/// Explains the numbers to the creator of a run.
impl fmt::Display for Economics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  Assumptions: {} of the votes cheat together, and work costs {} of its reward.",
            Percent(self.assumed.colluding_share),
            Percent(self.assumed.cost_share),
        )?;
        writeln!(
            f,
            "  Audits recompute {} of the work. A peer that always cheats is caught within {} rounds, one that cheats in every tenth round within {} \
             (99% certain).",
            Percent(self.audit_rate),
            self.rounds_to_catch(1.0),
            self.rounds_to_catch(0.1),
        )?;
        writeln!(
            f,
            "  Points become final after {} rounds, and a caught cheat loses the others: on average {:.1} times a round's reward.",
            self.vesting_rounds,
            self.caught() * (1.0 + self.vesting_rounds),
        )?;
        write!(
            f,
            "  A peer that always cheats keeps {} of what it claims, one that also hides its data from auditors {}. Honest work earns {} after costs.",
            Percent(self.kept()),
            Percent(self.hidden()),
            Percent(1.0 - self.assumed.cost_share),
        )
    }
}

/// Returns a share in percent, with one decimal.
fn percent(share: &f64) -> String {
    format!("{:.1}", 100.0 * share)
}

/// Displays a share as a percentage.
struct Percent(f64);

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 * 100.0 {
            percent if percent >= 10.0 => write!(f, "{percent:.0}%"),
            percent if percent >= 0.01 => write!(f, "{percent:.2}%"),
            percent if percent > 0.0 => f.write_str("less than 0.01%"),
            _ => f.write_str("0%"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Default settings, apart from these values and `verdict_rounds = 8`.
    fn economics(permille: u32, vesting_rounds: u64, assumed: Assumptions) -> Economics {
        let verification = VerificationConfig {
            audit_permille: permille,
            verdict_rounds: 8,
            ..VerificationConfig::default()
        };
        let rewards = RewardConfig {
            vesting_rounds,
            ..RewardConfig::default()
        };
        Economics::of(&verification, &rewards, assumed)
    }

    /// Nobody colludes, work costs half of its reward, and audits are never wrong.
    const PLAIN: Assumptions = Assumptions {
        colluding_share: 0.0,
        cost_share: 0.5,
        false_positives: 0.0,
    };

    #[track_caller]
    fn near(found: f64, expected: f64) {
        assert!(
            (found / expected - 1.0).abs() < 1e-3,
            "expected {expected}, found {found}"
        );
    }

    #[test]
    fn rounds_to_catch_a_cheat_match_manual_calculation() {
        let five = economics(50, 1500, PLAIN);
        // A cheat escapes the audits of one round with probability e^-0.05, and those of n rounds with 1% if
        // `n = ln(100) / 0.05 = 92.1`. If it cheats in every tenth round, it escapes in a round with
        // `1 - (1 - e^-0.05) / 10 = 0.995123`, so `n = ln(100) / -ln(0.995123) = 941.9`.
        assert_eq!((five.rounds_to_catch(1.0), five.rounds_to_catch(0.1)), (93.0, 942.0));
        // If a third of the auditors collude, `0.05 * 2/3` honest ones are left for each round:
        // `n = ln(100) / 0.03333 = 138.2`.
        let a_third = economics(50, 1500, Assumptions::default());
        assert_eq!(a_third.rounds_to_catch(1.0), 139.0);
        assert_eq!(economics(0, 1500, PLAIN).rounds_to_catch(1.0), f64::INFINITY);
    }

    #[test]
    fn income_without_opening_anything_matches_manual_calculation() {
        // A refusal costs the pay of `4 / 0.4 = 10` rounds, so a round is paid if no auditor asks about any of the next
        // 10: `e^-(0.4 * 10)`. If points vest after 20 rounds, only `20 - 2 * 8 = 4` rounds are left to take:
        // `e^-(0.4 * 4)`.
        near(economics(400, 36, PLAIN).hidden(), 0.018_316);
        near(economics(400, 20, PLAIN).hidden(), 0.201_897);
        // If a third of the weight colludes (`r = 1/3`), new ids pay more: `3 * r^3 / (1 + r + r^2) = 1/13`.
        // Accomplices earn a bounty for `0.4 * 1/3` audits in each round, unless an honest auditor asks:
        // `e^-(0.4 * 2/3) = 0.765928`.
        let colluding = economics(400, 1500, Assumptions::default());
        near(colluding.hidden(), 1.0 / 13.0 + 0.765_928 * 0.4 / 3.0);
    }

    #[test]
    fn each_condition_has_its_own_objection_with_numbers() {
        let objection = |permille, vesting, assumed| economics(permille, vesting, assumed).objection();
        assert_eq!(objection(0, 1500, PLAIN), Some(Objection::NoAudits));
        let early = Objection::VestsEarly {
            vesting: 15.0,
            convicted: 16.0,
        };
        assert_eq!(objection(500, 15, PLAIN), Some(early));
        // The expected loss, `q * (1 + V) = 0.00995 * 21 = 0.2090`, is less than the saving of 0.5.
        assert!(
            matches!(objection(10, 20, PLAIN), Some(Objection::OneRound { saved, lost }) if saved == 0.5 && (lost - 0.2090).abs() < 1e-4)
        );
        let thankless = Economics {
            bounty: 0.5,
            ..economics(50, 14, PLAIN)
        };
        let audits = Objection::Audits { bounty: 0.5, cost: 0.5 };
        assert_eq!(thankless.objection(), Some(audits));
        assert!(thankless.remedy().contains("audit_bounty_permille above 500"));
        // The expected loss, `q * (1 + V) = 0.02955 * 18 = 0.53`, is more than the saving of 0.5. But a cheat that
        // always returns is paid `e^-(0.03 * 17) = 0.6005` of its claims.
        assert!(
            matches!(objection(30, 17, PLAIN), Some(Objection::NewNames { kept, honest }) if (kept - 0.6005).abs() < 1e-4 && honest == 0.5)
        );
        // When the refusal to open is confirmed, only `17 - 2 * 8 = 1` round has not vested. A round is paid if no
        // auditor asks in this one: `e^-0.5`.
        assert!(
            matches!(objection(500, 17, PLAIN), Some(Objection::OpeningNothing { kept, honest }) if (kept - 0.6065).abs() < 1e-4 && honest == 0.5)
        );
        assert_eq!(objection(100, 100, PLAIN), None);
        let erring = Assumptions {
            false_positives: 0.01,
            ..PLAIN
        };
        // The expected loss, `p * alpha * V = 0.1 * 0.01 * 1500 = 1.5`, is more than the 0.5 that honest work leaves.
        assert!(
            matches!(objection(100, 1500, erring), Some(Objection::Errors { lost, .. }) if (lost - 1.5).abs() < 1e-9)
        );
    }

    #[test]
    fn the_advised_settings_are_the_smallest_that_suffice() {
        let sound = |found: Economics| found.objection().is_none();
        for (permille, vesting) in [(20, 16), (50, 64), (100, 64), (100, 1500), (400, 64)] {
            let found = economics(permille, vesting, Assumptions::default());
            let with = |audit_rate| sound(Economics { audit_rate, ..found });
            let needed = found.audits_needed();
            assert!(
                needed.is_infinite() || with(needed) && !with(needed - 0.001),
                "{permille} {vesting}: {needed}"
            );
            let with = |vesting_rounds| {
                sound(Economics {
                    vesting_rounds,
                    ..found
                })
            };
            let needed = found.vesting_needed();
            assert!(
                needed.is_infinite() || with(needed) && !with(needed - 1.0),
                "{permille} {vesting}: {needed}"
            );
        }
        let remedy = |permille, vesting| economics(permille, vesting, Assumptions::default()).remedy();
        assert_eq!(
            remedy(100, 32),
            "set verification.audit_permille = 180, or rewards.vesting_rounds = 43"
        );
        let is_sound = |permille: &_| {
            economics(*permille, 20_000, Assumptions::default())
                .objection()
                .is_none()
        };
        let most = (1..1000).rfind(is_sound).unwrap();
        assert_eq!(
            remedy(1000, 20_000),
            format!("set verification.audit_permille = {most}")
        );
        let hopeless = Assumptions {
            cost_share: 0.99,
            ..Assumptions::default()
        };
        assert!(
            economics(100, 64, hopeless)
                .remedy()
                .starts_with("audit more of the work")
        );
    }

    #[test]
    fn cheating_in_some_rounds_never_gains_more() {
        let found = economics(150, 28, Assumptions::default());
        let (cost, caught) = (found.assumed.cost_share, found.caught());
        let gain = |part: f64| (1.0 - part * caught).powf(28.0) - (1.0 - part) * cost;
        let honest = 1.0 - cost;
        assert!((0..=100).all(|part| gain(f64::from(part) / 100.0) <= honest + 1e-12));
    }

    #[test]
    fn the_default_settings_are_sound_and_described_in_four_lines() {
        let found = Economics::of(
            &VerificationConfig::default(),
            &RewardConfig::default(),
            Assumptions::default(),
        );
        assert_eq!(found.objection(), None);
        let told = found.to_string();
        assert_eq!(told.lines().count(), 4);
        assert!(
            told.contains("Audits recompute 10% of the work") && told.contains("within 70 rounds"),
            "{told}"
        );
    }

    #[test]
    fn sleeping_ids_pay_until_either_advised_setting_is_taken() {
        let with = |vesting| economics(100, vesting, Assumptions::default());
        // `q = 1 - e^-(0.1 * 2/3) = 0.064493`, so `q * 64 = 4.1` and `60 / q = 930.3`.
        let sleeping = Loophole {
            quota: 60,
            vesting_needed: Some(931),
            quota_allowed: 4,
        };
        assert_eq!(with(64).loophole(60), Some(sleeping));
        let pays = |vesting, quota| with(vesting).loophole(quota).is_some();
        assert_eq!([pays(930, 60), pays(931, 60)], [true, false]);
        assert_eq!([pays(64, 5), pays(64, 4), pays(2, 1)], [true, false, false]);
    }

    #[test]
    fn assumptions_out_of_bounds_are_named() {
        let wrong = Assumptions {
            cost_share: f64::NAN,
            ..PLAIN
        };
        assert!(wrong.out_of_bounds().unwrap().contains("economics.cost_share = NaN"));
        assert_eq!(Assumptions::default().out_of_bounds(), None);
    }
}
