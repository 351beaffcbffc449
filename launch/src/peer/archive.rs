//! Decides whether a peer keeps all records. Founders, servers and validators do, unless their user declines with `--archive=false`.

use anyhow::Result;
use coordinatorless::store::Store;

/// The name of a value in the store, which is 1 if the user has declined.
const DECLINED: &str = "archive_declined";

/// Stores the user's choice.
///
/// # Errors
/// The disk fails.
pub fn choose(store: &Store, keeps_all: bool) -> Result<()> {
    store.meta_put(DECLINED, &[u8::from(!keeps_all)])?;
    Ok(store.set_prunes(!keeps_all)?)
}

/// Forgets the user's choice, and stores the default for a peer that is no validator.
///
/// # Errors
/// The disk fails.
pub fn reset(store: &Store, keeps_all: bool) -> Result<()> {
    store.meta_put(DECLINED, &[0])?;
    Ok(store.set_prunes(!keeps_all)?)
}

/// Lets a validator keep all records, so that they outlive the founder. Its node fetches those that it lacks.
///
/// # Errors
/// The disk fails.
pub fn keep_for_validator(store: &Store) -> Result<()> {
    if store.prunes()? && store.meta_get(DECLINED)?.is_none_or(|value| value != [1]) {
        store.set_prunes(false)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_validator_keeps_all_records_unless_its_user_has_declined() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let prunes_as_validator = || keep_for_validator(&store).map(|()| store.prunes().unwrap()).unwrap();
        store.set_prunes(true).unwrap();
        assert!(!prunes_as_validator());
        choose(&store, false).unwrap();
        assert!(prunes_as_validator());
        reset(&store, false).unwrap();
        assert!(store.prunes().unwrap() && !prunes_as_validator());
    }
}
