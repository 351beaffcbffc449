//! Lists the long blobs that are being fetched, so that the user can see their progress.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::types::Hash;

/// Only fetches of more bytes than a shard has are listed.
const LONG: u64 = 4 << 20;

/// The maximum length and the hash of each long blob that is being fetched.
#[derive(Debug, Default)]
pub(super) struct Downloads(Mutex<Vec<(u64, Hash)>>);

/// Keeps a fetch in the list until it is dropped.
pub(super) struct Listed<'a>(&'a Downloads, (u64, Hash));

impl Downloads {
    pub fn list(&self, hash: Hash, max_len: u64) -> Option<Listed<'_>> {
        (max_len > LONG).then(|| {
            self.all().push((max_len, hash));
            Listed(self, (max_len, hash))
        })
    }

    pub fn longest(&self) -> Option<(u64, Hash)> {
        self.all().iter().max().copied()
    }

    fn all(&self) -> MutexGuard<'_, Vec<(u64, Hash)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        let mut all = self.0.all();
        if let Some(at) = all.iter().position(|one| *one == self.1) {
            all.swap_remove(at);
        }
    }
}
