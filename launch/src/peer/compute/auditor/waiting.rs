//! The order in which the auditor's thread does its tasks.

use std::cmp::Reverse;

/// The kind of a task, with its round. The greatest value is the most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Urgency {
    /// An audit for which this peer was drawn by lot (sortition). The newest round comes first, because its member can
    /// still show its trace (loss and gradient norm of each training step).
    Selected(u64),
    /// An audit in a dispute: another auditor has accused the member, and now all voters check its work.
    Dispute(Reverse<u64>),
    /// An evaluation or a save of a whole model. There are only a few of these tasks at a time, because each holds a
    /// model in memory. After each of them comes an audit, if any waits.
    Model(Reverse<u64>),
}

/// The tasks that wait. A peer may have more to audit than it has time for. Then it does the most urgent in time,
/// instead of everything too late.
pub struct Waiting<T> {
    tasks: Vec<(Urgency, T)>,
    /// Whether the last task was work on a model. Then an audit comes next, so that many models do not keep this peer
    /// from its audits.
    was_model: bool,
    /// The round of the last audit for which sortition selected this peer.
    newest: u64,
    /// Number of rounds in which an auditor's verdict can still be recorded, counted from the audited round.
    verdict_rounds: u64,
}

impl<T> Waiting<T> {
    pub fn new(verdict_rounds: u64) -> Self {
        Self {
            tasks: Vec::new(),
            was_model: false,
            newest: 0,
            verdict_rounds,
        }
    }

    /// Adds a task, and drops the audits that are too late.
    pub fn add(&mut self, urgency: Urgency, task: T) {
        if let Urgency::Selected(round) = urgency {
            // Round numbers may fall when this peer changes to another branch (a separate continuation of the run after
            // a split).
            self.newest = round;
        }
        self.tasks.push((urgency, task));
        let age = |round: u64| self.newest.saturating_sub(round);
        self.tasks.retain(|(urgency, _)| match urgency {
            Urgency::Selected(round) => age(*round) < self.verdict_rounds,
            // A dispute begins up to `verdict_rounds` rounds after the audited round, and lasts up to as many more.
            Urgency::Dispute(Reverse(round)) => age(*round) < 2 * self.verdict_rounds,
            Urgency::Model(_) => true,
        });
    }

    /// Adds a task again that has to be repeated.
    pub fn put_back(&mut self, urgency: Urgency, task: T) {
        self.tasks.push((urgency, task));
    }

    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns whether a dispute waits.
    pub fn has_urgent(&self) -> bool {
        self.tasks
            .iter()
            .any(|(urgency, _)| matches!(urgency, Urgency::Dispute(_)))
    }

    /// Returns the first round of which an audit waits.
    pub fn oldest_audit(&self) -> Option<u64> {
        let rounds = self.tasks.iter().filter_map(|(urgency, _)| match *urgency {
            Urgency::Selected(round) | Urgency::Dispute(Reverse(round)) => Some(round),
            Urgency::Model(_) => None,
        });
        rounds.min()
    }

    /// Takes the most urgent task.
    pub fn next(&mut self) -> Option<T> {
        let is_model = |urgency| matches!(urgency, Urgency::Model(_));
        let rank = |at: &usize| (is_model(self.tasks[*at].0) != self.was_model, self.tasks[*at].0);
        let most = (0..self.tasks.len()).max_by_key(rank)?;
        let (urgency, task) = self.tasks.swap_remove(most);
        self.was_model = is_model(urgency);
        Some(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_urgent_task_comes_first_and_what_is_too_late_is_dropped() {
        use Urgency::{Dispute, Model, Selected};
        let mut waiting = Waiting::new(8);
        let tasks = [
            Selected(1),
            Dispute(Reverse(2)),
            Selected(3),
            Selected(8),
            Dispute(Reverse(3)),
            Model(Reverse(9)),
            Selected(9), // Now it is too late for round 1, but not for a dispute over round 2.
        ];
        tasks.into_iter().for_each(|task| waiting.add(task, task));
        let order: Vec<Urgency> = std::iter::from_fn(|| waiting.next()).collect();
        assert_eq!(order, [tasks[5], tasks[1], tasks[4], tasks[6], tasks[3], tasks[2]]);
        waiting.add(tasks[1], tasks[1]);
        waiting.add(Selected(18), Selected(18));
        assert_eq!((waiting.next(), waiting.next()), (Some(Selected(18)), None));
        // Models and audits take turns.
        let turns = [Model(Reverse(19)), Selected(19), Model(Reverse(20)), Selected(18)];
        turns.into_iter().for_each(|task| waiting.add(task, task));
        assert_eq!(std::iter::from_fn(|| waiting.next()).collect::<Vec<_>>(), turns);
        // On another branch, the rounds may have lower numbers.
        waiting.add(Selected(5), Selected(5));
        assert_eq!(waiting.next(), Some(Selected(5)));
    }
}
