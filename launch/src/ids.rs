//! Reads the ids of members as people type them: whole, by their first digits, or by the members' names.

use std::collections::{BTreeMap, BTreeSet};

use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::names::Name;
use coordinatorless::notice::printable;
use coordinatorless::types::PeerId;

/// A word with at least so many digits means an id, even if a member has taken it as its name.
const ID_DIGITS: usize = 8;

/// Returns the ids that a run's `settings` name, and those of the present and former members and the applicants in `chain`.
pub fn known_ids(settings: &RunConfig, chain: Option<&ChainState>) -> Vec<PeerId> {
    let steering = settings.to_typed().steering;
    let mut ids = [steering.stewards, steering.inviters, steering.barred].concat();
    ids.extend(settings.genesis.iter().map(|founder| founder.id));
    if let Some(chain) = chain {
        ids.extend(chain.active().chain(chain.ledger.accounts().map(|account| account.id)));
        ids.extend(chain.strangers.waiting());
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
            0 => format!("\"{digits}\" is no id, and begins none of a known member; give an id that `murmur status` lists, or all 64 hexadecimal digits"),
            count => format!("{digits} begins the ids of {count} members; give more digits"),
        }
    })
}

/// Returns the member that has this name; `None` if the word is no name. Members choose their names freely, so a name that
/// could also mean another member is refused.
pub fn id_of_name(word: &str, names: &BTreeMap<PeerId, Name>, known: &[PeerId]) -> Result<Option<PeerId>, String> {
    let named = names.iter().filter(|(_, name)| name.as_str() == word);
    let mut meant: BTreeSet<PeerId> = named.map(|(id, _)| *id).collect();
    let is_id = word.len() >= ID_DIGITS && word.chars().all(|digit| digit.is_ascii_hexdigit());
    if meant.is_empty() || is_id {
        return Ok(None);
    }
    meant.extend(
        known
            .iter()
            .filter(|id| id.to_string().starts_with(&word.to_lowercase())),
    );
    match meant.len() {
        1 => Ok(meant.first().copied()),
        _ => Err(format!(
            "\"{}\" could mean the members {}; give the id of one of them",
            printable(word),
            Vec::from_iter(meant.iter().map(PeerId::short)).join(" and ")
        )),
    }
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

    #[test]
    fn a_name_counts_only_if_it_can_mean_nobody_else() {
        let known = [0xab, 0x22, 0x33, 0x44, 0x55].map(|byte| PeerId([byte; 32]));
        let chosen = ["Ada King", "twin", "twin", "ab", "ababababab"].map(|name| name.parse().unwrap());
        let names = known.into_iter().zip(chosen).collect();
        let read = |word: &str| id_of_name(word, &names, &known);
        assert_eq!(read("Ada King"), Ok(Some(known[0])));
        assert_eq!(["Ada", "22", "ababababab"].map(read), [Ok(None), Ok(None), Ok(None)]);
        assert!(read("twin").is_err() && read("ab").is_err());
    }
}
