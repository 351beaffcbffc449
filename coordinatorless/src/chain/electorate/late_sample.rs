//! Chooses the rounds that a late audit replays.
//!
//! The auditor's secret ranks all rounds, and those with more tokens tend to come first. A round keeps its rank when the auditor
//! restarts, so a member that hides a false round is asked for it again.

use std::ops::RangeInclusive;

use super::late_audits::LATE_DRAW;
use super::receipts::LONG_SAMPLE;
use crate::chain::apply::contribution_of;
use crate::chain::branches::branch_base;
use crate::chain::checks::audits::AuditTask;
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::types::*;
use crate::wire::Scheme;

/// The run's audit rate applies to at most this many rounds, because a sample of a longer span need not be larger.
const RATED_ROUNDS: usize = 64;

/// An order to draw a sample of a member's work from the stored records.
#[derive(Clone)]
pub(crate) struct Sampling {
    pub member: PeerId,
    pub rounds: Vec<RangeInclusive<u64>>,
    /// The rounds that other auditors have found false. They are replayed first, and besides the sample.
    pub accused: Vec<Round>,
    pub secret: [u8; 32],
    pub scheme: Scheme,
}

impl Sampling {
    /// Returns the audits of the sample. `state` gives the state after a round. Returns `None` if a record or a state is missing.
    pub fn draw(
        &self,
        config: &RunConfig,
        record: impl Fn(Round) -> Option<CertifiedRecord>,
        mut state: impl FnMut(Round) -> Option<ChainState>,
    ) -> Option<Vec<AuditTask>> {
        let mut ranked = Vec::new();
        for round in self.rounds.iter().cloned().flatten().map(Round) {
            let decided = record(round)?;
            let work = decided.record.work().find(|one| one.member == self.member);
            ranked.extend(work.map(|one| (self.rank(one), round)));
        }
        ranked.sort_unstable();
        let size = sample_size(config.verification.audit_permille, ranked.len());
        let places = ranked.into_iter().map(|(_, round)| round).enumerate();
        let chosen = places.filter(|(place, round)| *place < size || self.accused.contains(round));
        let mut chosen: Vec<Round> = chosen.map(|(_, round)| round).collect();
        chosen.sort_unstable();
        let mut tasks = Vec::new();
        for round in chosen {
            tasks.push(self.task(config, state(round.previous())?, &record(round)?)?);
        }
        tasks.sort_by_key(|task| !self.accused.contains(&task.work.round));
        Some(tasks)
    }

    fn rank(&self, work: &Contribution) -> u64 {
        let random = blake3::keyed_hash(&self.secret, &work.signature.0);
        let [a, b, c, d, e, f, g, h, ..] = *random.as_bytes();
        u64::from_le_bytes([a, b, c, d, e, f, g, h]) / work.commit.tokens.max(1)
    }

    fn task(&self, config: &RunConfig, before: ChainState, decided: &CertifiedRecord) -> Option<AuditTask> {
        let record = &decided.record;
        // Recovered work was assigned on the old branch.
        let base = match record.recovered {
            Some(_) => before,
            None => branch_base(&before, config, decided, self.scheme).ok()?,
        };
        Some(AuditTask {
            work: base.training_task(config, &self.member, 0),
            contribution: contribution_of(&record.contributions, &self.member)?.clone(),
            draw: LATE_DRAW,
            selection: None,
            accusation: None,
            leaf_seed: record.leaf_seed(record.slot.round, &self.member),
        })
    }
}

fn sample_size(audit_permille: u32, rounds: usize) -> usize {
    let share = |rounds: usize| (rounds * audit_permille as usize).div_ceil(1000);
    share(rounds).min(share(RATED_ROUNDS).max(LONG_SAMPLE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_follows_the_audit_rate_up_to_a_bound() {
        let sizes = |permille| [1, 45, 480, 10_000].map(|rounds| sample_size(permille, rounds));
        assert_eq!(sizes(100), [1, 5, 32, 32]);
        assert_eq!(sizes(1000), [1, 45, 64, 64]);
    }
}
