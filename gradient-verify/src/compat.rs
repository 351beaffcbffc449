//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.

use crate::examination::{Examination, Examiner, examine_round};
use crate::replay::{Audit, ReplayError};

/// Audits a round whose optimizer began with zeros.
#[deprecated(note = "use `examine_round`, which also knows runs with `training.scale.first_momentum`")]
pub fn examine<E: From<ReplayError>>(audit: Audit<'_>, examiner: Examiner<'_, E>) -> Result<Examination, E> {
    examine_round(audit, &[], examiner)
}
