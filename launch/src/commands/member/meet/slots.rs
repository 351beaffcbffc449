//! Slots: the peers' directories in a shared folder. A task needs no rank. It locks the free slot with the newest records,
//! or else a new one, and is that slot's peer until it ends.

use std::cmp::Reverse;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;

use anyhow::Result;
use coordinatorless::chain::members::MAX_MEMBERS;
use coordinatorless::types::Round;
use observer::output::usage;
use observer::peer_dir::{PeerDir, is_in_use};

use super::folder::Folder;

/// What a slot holds. Tasks prefer the later variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holds {
    Nothing,
    /// The founder's slot, whose run is not created yet.
    Creation,
    /// A peer that has left no ticket.
    Peer,
    /// A peer whose ticket names this round.
    Records(Round),
}

/// A locked slot.
pub struct Slot {
    pub number: usize,
    _lock: File,
}

impl Slot {
    /// Locks the best free slot.
    ///
    /// # Errors
    /// The file system has no locks, or no slot is free (exit code 2).
    pub fn take(folder: &Folder) -> Result<Self> {
        let shown = folder.path().display();
        let mut numbers: Vec<usize> = ranked(folder).into_iter().map(|(_, number)| number).collect();
        numbers.extend(numbers.len()..MAX_MEMBERS);
        match first_free(folder, &numbers, Some) {
            Ok(Some(slot)) => Ok(slot),
            Ok(None) => Err(usage(format!(
                "--meet {shown}: all {MAX_MEMBERS} slots are in use, and a run has no more members; start fewer tasks"
            ))),
            Err(error) => Err(usage(format!(
                "--meet {shown}: cannot lock a slot ({error}). If this file system has no locks, give each task its own --dir on one that has"
            ))),
        }
    }

    pub fn dir(&self, folder: &Folder) -> PeerDir {
        dir(folder, self.number)
    }

    /// Returns whether a free slot holds more than `own`.
    pub fn has_better(folder: &Folder, own: Holds) -> bool {
        let better = ranked(folder).into_iter().filter(|(holds, _)| *holds > own);
        let numbers: Vec<usize> = better.map(|(_, number)| number).collect();
        !numbers.is_empty() && matches!(first_free(folder, &numbers, |_| Some(())), Ok(Some(())))
    }
}

/// Returns the path of a slot within the shared folder.
pub fn name(number: usize) -> String {
    format!("peers/{number}")
}

fn dir(folder: &Folder, number: usize) -> PeerDir {
    PeerDir::new(folder.path().join(name(number)))
}

/// Returns the slots up to the highest that exists, the best first.
fn ranked(folder: &Folder) -> Vec<(Holds, usize)> {
    let entries = fs::read_dir(folder.peers()).into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.path().file_stem()?.to_str()?.parse::<usize>().ok());
    let count = numbers.filter(|number| *number < MAX_MEMBERS).max();
    let founder = folder.founder().filter(|_| !folder.run().run_file().is_file());
    let holds = |number| {
        let dir = dir(folder, number);
        let has = |file: &str| dir.path().join(file).is_file();
        // `PeerDir::key` creates a missing key, and only the slot's holder may do that.
        let keys = (has("records.redb") && has("key")).then(|| dir.key().ok()).flatten();
        match keys.and_then(|keys| folder.tickets().of(keys.id())) {
            Some(left) => Holds::Records(left.round()),
            None if dir.run_file().is_file() => Holds::Peer,
            None if founder == Some(name(number)) => Holds::Creation,
            None => Holds::Nothing,
        }
    };
    let numbers = 0..count.map_or(0, |highest| highest + 1);
    let mut slots: Vec<(Holds, usize)> = numbers.map(|number| (holds(number), number)).collect();
    slots.sort_by_key(|(holds, _)| Reverse(*holds));
    slots
}

/// Locks the first free slot of `numbers`, and gives it to `keep`. Tasks do this in turn: otherwise a task that only looks
/// at a slot could make another task pass it over.
fn first_free<T>(folder: &Folder, numbers: &[usize], keep: fn(Slot) -> Option<T>) -> io::Result<Option<T>> {
    let turn = lock_file(&folder.peers().join("lock"))?;
    turn.lock()?;
    for &number in numbers {
        let dir = dir(folder, number);
        let lock = lock_file(&dir.path().with_extension("lock"))?;
        match lock.try_lock() {
            // Somebody may have started the slot's peer without `--meet`.
            Ok(()) if !is_in_use(dir.path()) => return Ok(keep(Slot { number, _lock: lock })),
            Ok(()) | Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(None)
}

fn lock_file(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).open(path)
}

#[cfg(test)]
mod tests {
    use super::super::tickets::tests::ticket;
    use super::*;

    #[test]
    fn tasks_take_the_newest_records_first_then_the_creation_and_then_new_slots() {
        let home = tempfile::tempdir().unwrap();
        let folder = Folder::new(home.path());
        folder.create().unwrap();
        folder.claim(&name(1)).unwrap();
        folder.claim(&name(0)).unwrap();
        for (number, round) in [(2, Some(140)), (3, None), (4, Some(204))] {
            let dir = dir(&folder, number);
            dir.create().unwrap();
            fs::write(dir.run_file(), "").unwrap();
            fs::write(dir.path().join("records.redb"), "").unwrap();
            let id = dir.key().unwrap().id();
            round.inspect(|round| folder.tickets().write(id, &ticket(id, *round)).unwrap());
        }
        assert!(Slot::has_better(&folder, Holds::Records(Round(203))));
        assert!(!Slot::has_better(&folder, Holds::Records(Round(204))));
        let slots = [(); 6].map(|()| Slot::take(&folder).unwrap());
        assert_eq!(slots.each_ref().map(|slot| slot.number), [4, 2, 3, 1, 0, 5]);
        assert!(!Slot::has_better(&folder, Holds::Nothing));
    }
}
