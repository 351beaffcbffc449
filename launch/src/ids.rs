//! Reads the ids of members as people type them: whole, or by their first digits.

use std::collections::BTreeSet;

use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::notice::printable;
use coordinatorless::types::PeerId;

/// Returns the ids that a run's `settings` name, and those of the present and former members in `chain`.
pub fn known_ids(settings: &RunConfig, chain: Option<&ChainState>) -> Vec<PeerId> {
    let steering = settings.to_typed().steering;
    let mut ids = [steering.stewards, steering.inviters, steering.barred].concat();
    ids.extend(settings.genesis.iter().map(|founder| founder.id));
    if let Some(chain) = chain {
        ids.extend(chain.active().chain(chain.ledger.accounts().map(|account| account.id)));
    }
    ids
}

/// Reads a whole id, or the beginning of exactly one of the `known` ones.
pub fn id_of(digits: &str, known: &[PeerId]) -> Result<PeerId, String> {
    let digits = digits.trim().to_lowercase();
    let fits = |id: &PeerId| !digits.is_empty() && id.to_string().starts_with(&digits);
    let fitting: BTreeSet<PeerId> = known.iter().copied().filter(fits).collect();
    let only = fitting.first().copied().filter(|_| fitting.len() == 1);
    PeerId::from_hex(&digits).or(only).ok_or_else(|| {
        let digits = printable(&digits);
        match fitting.len() {
            0 => format!("\"{digits}\" is no id, and begins none of a known member; give all 64 hexadecimal digits"),
            count => format!("{digits} begins the ids of {count} members; give more digits"),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unique_beginning_names_a_known_member() {
        let [one, other, stranger] = [0xab, 0xac, 0x11].map(|byte| PeerId([byte; 32]));
        let read = |digits: &str| id_of(digits, &[one, other, one]);
        assert_eq!(read(" AB"), Ok(one));
        assert_eq!(read(&stranger.to_string()), Ok(stranger));
        assert!(["a", "11", ""].into_iter().all(|digits| read(digits).is_err()));
    }
}
