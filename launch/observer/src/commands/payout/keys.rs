//! Counts the keys that can take the money in a contract, by signing a false statement.

use std::collections::BTreeMap;

use coordinatorless::chain::Authority;
use coordinatorless::chain::statements::Signer;

/// The fewest keys whose signatures a contract accepts (`verify` in `launch/contracts/src/Payout.sol`).
#[derive(Debug, PartialEq, Eq)]
pub struct FewestKeys {
    /// These have more than two thirds of the signing power.
    pub at_once: usize,
    /// These have more than half, which is enough after a week without a statement.
    pub late: usize,
}

impl FewestKeys {
    pub fn of(signers: &[Signer]) -> Self {
        // A contract counts a key for each signer that has named it.
        let mut by_key = BTreeMap::new();
        for signer in signers {
            *by_key.entry(signer.address).or_insert(0) += u128::from(signer.weight);
        }
        let mut weights: Vec<u128> = by_key.into_values().collect();
        weights.sort_unstable_by(|one, other| other.cmp(one));
        let all: u128 = weights.iter().sum();
        let fewest_above = |limit: u128| {
            let sums = weights.iter().scan(0, |sum, weight| {
                *sum += weight;
                Some(*sum)
            });
            sums.take_while(|sum| *sum <= limit).count() + 1
        };
        Self {
            at_once: fewest_above(2 * all / 3),
            late: fewest_above(all / 2),
        }
    }
}

/// Says how many keys can take the money of a contract with these signers.
pub fn keys_in_words(signers: &[Signer], authority: &Authority) -> String {
    match authority {
        Authority::Friends(_) => {
            "1 key can take the money: in a run among friends, the last member online gets all signing power".to_owned()
        }

        Authority::Validators(_) => in_words(signers),
    }
}

fn in_words(signers: &[Signer]) -> String {
    let (all, FewestKeys { at_once, late }) = (signers.len(), FewestKeys::of(signers));
    match at_once {
        _ if all == 1 => "1 key can take the money: the sole validator must be trusted entirely".to_owned(),
        1 => format!("1 key can take the money: one of {all} validators has more than two thirds of the signing power"),
        _ if late == at_once => format!("{at_once} of {all} validators' keys can take the money together"),
        _ => format!(
            "{at_once} of {all} validators' keys can take the money together, or {late} after a week without a statement"
        ),
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::evm::Address;
    use coordinatorless::types::PeerId;

    use super::*;

    fn signers(weights: &[u64]) -> Vec<Signer> {
        let signer = |(key, &weight)| Signer {
            member: PeerId([key; 32]),
            address: Address([key; 20]),
            weight,
        };
        (1..).zip(weights).map(signer).collect()
    }

    #[test]
    fn the_heaviest_keys_count_first_and_half_is_not_enough() {
        for (weights, at_once, late) in [
            (&[5][..], 1, 1),
            (&[1, 1], 2, 2),
            (&[1, 2], 2, 1),
            (&[10, 67, 23], 1, 1),
            (&[24, 25, 51], 2, 1),
            (&[25, 25, 50], 2, 2),
        ] {
            assert_eq!(FewestKeys::of(&signers(weights)), FewestKeys { at_once, late });
        }
        let mut shared = signers(&[1, 1, 1]);
        shared[2].address = shared[0].address;
        assert_eq!(FewestKeys::of(&shared).late, 1);
    }

    #[test]
    fn the_words_follow_the_number_of_validators() {
        for (count, words) in [
            (1, "1 key can"),
            (3, "3 of 3 validators' keys can take the money together, or 2 after"),
            (4, "3 of 4"),
            (6, "5 of 6"),
            (7, "5 of 7 validators' keys can take the money together, or 4 after"),
        ] {
            let said = in_words(&signers(&vec![1; count]));
            assert!(said.starts_with(words), "{said}");
        }
    }
}
