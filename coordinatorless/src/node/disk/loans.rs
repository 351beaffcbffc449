//! The records that the trainer has been given without their contributions. The blob store keeps these contributions
//! until the trainer drops the records, however long an audit waits for its turn.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use crate::node::trainer::ModelSource;
use crate::types::CertifiedRecord;

#[derive(Clone, Default)]
pub(in crate::node) struct Loans(Arc<Mutex<Vec<Weak<CertifiedRecord>>>>);

impl Loans {
    pub fn add(&self, source: &ModelSource) {
        let records = source.records.iter().map(|step| Arc::downgrade(&step.decided));
        self.open().extend(records);
    }

    /// Returns the records that the trainer still has.
    pub fn records(&self) -> Vec<Arc<CertifiedRecord>> {
        self.open().iter().filter_map(Weak::upgrade).collect()
    }

    fn open(&self) -> MutexGuard<'_, Vec<Weak<CertifiedRecord>>> {
        let mut loans = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        loans.retain(|record| record.strong_count() > 0);
        loans
    }
}
