//! Lets the training thread and the auditor's thread take turns with one model, if a second one would take too much
//! memory ([`crate::peer::resources::capacity::takes_turns`]).

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

/// A lock for two threads. If one thread waits, the other cannot take two turns in a row. A plain mutex does not
/// promise that, so a long queue of audits could keep the peer from training.
pub struct Turns<T> {
    /// A thread holds this lock while it waits for `value`.
    next: Mutex<()>,
    value: Mutex<T>,
}

impl<T> Turns<T> {
    pub fn new(value: T) -> Self {
        Self {
            next: Mutex::new(()),
            value: Mutex::new(value),
        }
    }

    /// Waits for this thread's turn. A panic of the other thread does no harm, because every turn begins by loading
    /// new parameters.
    pub fn take(&self) -> MutexGuard<'_, T> {
        let _next = self.next.lock();
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the other thread has its turn, but no longer than `patience`, and only while `may_come` holds.
    pub fn give_way(&self, patience: Duration, may_come: impl Fn() -> bool) {
        let began = Instant::now();
        while self.value.try_lock().is_ok() && began.elapsed() < patience && may_come() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Like [`Self::take`], but calls `meanwhile` again and again while it waits. `meanwhile` should pause.
    pub fn take_while(&self, mut meanwhile: impl FnMut()) -> MutexGuard<'_, T> {
        let _next = self.next.lock();
        loop {
            match self.value.try_lock() {
                Ok(turn) => return turn,
                Err(TryLockError::Poisoned(turn)) => return turn.into_inner(),
                Err(TryLockError::WouldBlock) => meanwhile(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_gives_way_comes_second_unless_the_other_stays_away() {
        let turns = Turns::new(Vec::new());
        turns.give_way(Duration::from_millis(20), || true);
        turns.give_way(Duration::from_secs(3600), || false);
        std::thread::scope(|scope| {
            let evaluation = scope.spawn(|| turns.give_way(Duration::from_secs(3600), || true));
            std::thread::sleep(Duration::from_millis(50));
            assert!(!evaluation.is_finished());
            let mut turn = turns.take();
            evaluation.join().unwrap();
            turn.push("training");
        });
        assert_eq!(*turns.take(), ["training"]);
    }

    #[test]
    fn a_waiting_thread_comes_before_the_second_turn_of_the_other() {
        let turns = Turns::new(Vec::new());
        let (waits, is_waiting) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            let mut first = turns.take();
            scope.spawn(|| {
                let pause = || {
                    waits.send(()).unwrap();
                    std::thread::sleep(std::time::Duration::from_millis(20));
                };
                turns.take_while(pause).push("training");
            });
            is_waiting.recv().unwrap();
            first.push("audit");
            drop(first);
            turns.take().push("audit");
        });
        assert_eq!(*turns.take(), ["audit", "training", "audit"]);
    }
}
