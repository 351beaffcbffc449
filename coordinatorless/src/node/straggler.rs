//! Finds the member for which the recent rounds have waited long, so that its friends know whom to ask.

use std::collections::BTreeMap;

use crate::types::{Micros, PeerId, Round, SECOND};

/// The weight of a round falls by this factor with each later one.
const DECAY: f64 = 0.75;
/// A member is named if the rounds wait for it for this share of their time, and for this many seconds each.
const NOTABLE: (f64, f64) = (0.25, 2.0);
/// One long wait says little, so a member is named only after this many rounds have waited for it.
const LEAST_ROUNDS: u32 = 3;

/// A member whose contributions arrive long after all others. It may be this peer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Straggler {
    pub member: PeerId,
    /// The seconds that a recent round has waited for it, and the seconds of a whole round.
    pub waited_secs: f64,
    pub round_secs: f64,
}

#[derive(Default)]
pub(super) struct Waits {
    /// The round in progress and the time at the last look.
    last: (Round, Micros),
    /// The seconds of the round in progress, and for each member the part of them in which the round has waited for it.
    secs: f64,
    waited: BTreeMap<PeerId, f64>,
    /// The same for the decided rounds, as sums that decay. `rounds` is such a sum of ones.
    rounds: f64,
    all_secs: f64,
    /// Each member also has the number of rounds that have waited for it.
    all_waited: BTreeMap<PeerId, (f64, u32)>,
}

impl Waits {
    /// Notes that `round` lacks only the contributions of `awaited` at the time `now`.
    pub fn observe(&mut self, round: Round, now: Micros, awaited: &[PeerId]) {
        let (before, then) = std::mem::replace(&mut self.last, (round, now));
        if before != round {
            self.close_round();
        }
        let secs = now.saturating_sub(then) as f64 / SECOND as f64;
        self.secs += secs;
        for member in awaited {
            *self.waited.entry(*member).or_default() += secs;
        }
    }

    fn close_round(&mut self) {
        self.rounds = DECAY * self.rounds + 1.0;
        self.all_secs = DECAY * self.all_secs + std::mem::take(&mut self.secs);
        self.all_waited.retain(|_, (secs, _)| {
            *secs *= DECAY;
            *secs > NOTABLE.1 / 4.0
        });
        for (member, secs) in std::mem::take(&mut self.waited) {
            let (sum, rounds) = self.all_waited.entry(member).or_default();
            (*sum, *rounds) = (*sum + secs, rounds.saturating_add(1));
        }
    }

    pub fn straggler(&self) -> Option<Straggler> {
        let often = self
            .all_waited
            .iter()
            .filter(|(_, (_, rounds))| *rounds >= LEAST_ROUNDS);
        let (member, (secs, _)) = often.max_by(|a, b| a.1.0.total_cmp(&b.1.0))?;
        let (waited_secs, round_secs) = (secs / self.rounds, self.all_secs / self.rounds);
        (waited_secs >= NOTABLE.1.max(NOTABLE.0 * round_secs)).then_some(Straggler {
            member: *member,
            waited_secs,
            round_secs,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the straggler after rounds of 20 seconds, each of which waits at its end for one member, for some seconds.
    fn after(rounds: &[(u8, u64)]) -> Option<(u8, u64)> {
        let mut waits = Waits::default();
        for (round, (member, secs)) in (0..).zip(rounds.iter().chain([&(0, 0)])) {
            for second in 1..=20 {
                let awaited = (second + secs > 20).then_some(PeerId([*member; 32]));
                waits.observe(Round(round), (20 * round + second) * SECOND, awaited.as_slice());
            }
        }
        let found = waits.straggler()?;
        Some((found.member.0[0], found.waited_secs.round() as u64))
    }

    #[test]
    fn only_a_member_that_keeps_rounds_waiting_is_named() {
        assert_eq!(after(&[(1, 12); 3]), Some((1, 12)));
        assert_eq!(after(&[(1, 2); 9]), None, "the wait is short");
        assert_eq!(after(&[(2, 1), (2, 1), (1, 19)]), None, "once is an accident");
        assert_eq!(
            after(&[(1, 9), (2, 9), (3, 9)].repeat(4)),
            None,
            "somebody is always last"
        );
        assert_eq!(after(&[[(1, 12); 4], [(1, 0); 4]].concat()), None, "it has recovered");
    }
}
