//! The strangers of a run with validators, whose ticket may be posted in public (R38, R39).
//!
//! Keys cost nothing, and a record counts work before anybody has checked it. So the run ties everything that a key can
//! get to something that costs hardware:
//!
//! | a key gets | for | file |
//! |---|---|---|
//! | a place, and batches | the work that it shows in the *entry test*, which all newcomers take in the same round | `places`, `schedule` |
//! | both without a test | a recent matching audit, if few keys rely on that | `waivers` |
//! | a lasting account | points that it has kept, and more work if the ledger is large | `accounts` |
//!
//! The *trusted* keys are exempt (`trust`). All other keys are *strangers*. A stranger is a *newcomer* until its recent work entitles
//! it to batches.

mod accounts;
pub(crate) mod places;
pub(super) mod schedule;
pub(crate) mod trust;
pub(super) mod waivers;
