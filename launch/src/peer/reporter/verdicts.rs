//! Judges whether the run's audits come to verdicts, for the peer's health.
//!
//! An auditor stays silent if rounding moves a round too far, or if its replays take too long. No record shows that. But
//! all peers know how many verdicts the audit rate promises.

use coordinatorless::chain::Validators;
use coordinatorless::chain::audits::AuditableRound;
use coordinatorless::config::VerificationConfig;
use coordinatorless::types::Round;

/// The peer judges each time that so many verdicts were due. Chance alone hardly ever leaves only a quarter of
/// them, even with a third of the auditors silent.
const DUE: f64 = 40.0;
const TOO_FEW: f64 = DUE / 4.0;

/// Counts the verdicts that were due, and those that records contain.
#[derive(Debug, Default)]
pub struct Verdicts {
    /// The last round that was counted.
    counted: Option<Round>,
    due: f64,
    arrived: usize,
    trouble: Option<String>,
}

impl Verdicts {
    /// Counts the round whose time for verdicts ends with the record after `now`. In a run with `validators`, their draw
    /// says how many verdicts are due.
    pub fn count(
        &mut self,
        verification: &VerificationConfig,
        now: Round,
        auditable: &[AuditableRound],
        validators: Option<&Validators>,
    ) {
        let ends = |open: &&AuditableRound| now.0.saturating_sub(open.round.0) + 1 == verification.verdict_rounds;
        let Some(open) = auditable.iter().find(ends) else {
            return;
        };
        // A single voter has nobody who audits it.
        if self.counted.replace(open.round) == Some(open.round) || (open.weights.len() < 2 && validators.is_none()) {
            return;
        }
        let usual = open.work.len() as f64 * f64::from(verification.audit_permille) / 1000.0;
        self.due += validators.map_or(usual, |all| all.expected_audits(open));
        self.arrived += open.audited_by.len();
        if self.due >= DUE {
            let (due, arrived) = (std::mem::take(&mut self.due), std::mem::take(&mut self.arrived));
            self.trouble = (arrived as f64 * DUE < TOO_FEW * due).then(|| {
                if validators.is_some() {
                    return format!(
                        "Only {arrived} of about {due:.0} audits came to a verdict, so cheats may go unnoticed. \
                         The validators are too slow: they need faster GPUs, or a lower audit_steps."
                    );
                }
                format!(
                    "Only {arrived} of about {due:.0} audits came to a verdict, so cheats go unnoticed and new members' points do not become final. \
                     Rounds are too long to check: the run needs a lower training.max_inner_steps."
                )
            });
        }
    }

    pub fn trouble(&self) -> Option<&str> {
        self.trouble.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::chain::audits::Claim;
    use coordinatorless::types::{Hash, PeerId};

    use super::*;

    /// Shows each round twice to the counter. All members work, and a tenth of the work is audited.
    fn watch(verdicts: &mut Verdicts, rounds: std::ops::Range<u64>, members: u8, audited: impl Fn(u64) -> bool) {
        let ids = || (0..members).map(|n| PeerId([n; 32]));
        let claim = |member| Claim {
            member,
            trace_root: Hash::default(),
            tokens: 1,
        };
        for round in rounds {
            let open = [AuditableRound {
                round: Round(round),
                seed: [0; 32],
                weights: ids().map(|id| (id, 1)).collect(),
                audited_by: ids().zip(ids().skip(1)).take(audited(round).into()).collect(),
                work: ids().map(claim).collect(),
                settled: Vec::new(),
                trace_published: Vec::new(),
            }];
            for now in [round, round + 7, round + 7] {
                verdicts.count(&VerificationConfig::default(), Round(now), &open, None);
            }
        }
    }

    #[test]
    fn few_verdicts_are_a_trouble_until_more_arrive() {
        let mut verdicts = Verdicts::default();
        watch(&mut verdicts, 0..39, 10, |round| round < 9);
        assert_eq!(verdicts.trouble(), None);
        watch(&mut verdicts, 39..40, 10, |_| false);
        assert!(
            verdicts
                .trouble()
                .is_some_and(|text| text.starts_with("Only 9 of about 40 audits"))
        );
        watch(&mut verdicts, 40..80, 10, |round| round % 4 == 0);
        assert_eq!(verdicts.trouble(), None);
    }

    #[test]
    fn a_member_alone_expects_no_verdicts() {
        let mut verdicts = Verdicts::default();
        watch(&mut verdicts, 0..1000, 1, |_| false);
        assert_eq!(verdicts.trouble(), None);
    }
}
