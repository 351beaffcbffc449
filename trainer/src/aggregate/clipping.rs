//! Finds a limit for the norms of a round's contributions that changes smoothly, and that a minority cannot raise.

/// Returns the weighted mean of the pairs `(norm, weight)`, without the lowest third and the upper half of the weight.
///
/// Fast GPUs take more steps, so their updates are longer. If they have about half of the weight, the median jumps between
/// two kinds of GPU when one member leaves. This mean moves in proportion to that member's weight. Liars need more than
/// half of the weight to raise it above all honest norms, and more than a third to push it below them.
pub(super) fn trimmed_mean(norms: &mut [(u64, u64)]) -> u64 {
    norms.sort_unstable();
    // Positions count sixths of a weight. Norms are below 2^56, so no product overflows.
    let total: u128 = norms.iter().map(|(_, weight)| u128::from(*weight)).sum();
    let within = |position: u128| position.clamp(2 * total, 3 * total);
    let mut start = 0;
    let mut sum = 0;
    for (norm, weight) in norms {
        let end = start + 6 * u128::from(*weight);
        sum += u128::from(*norm) * (within(end) - within(start));
        start = end;
    }
    (sum / total.max(1)) as u64
}

#[cfg(test)]
mod tests {
    use crate::aggregate::{Filter, Share, norm_limit};

    /// Each group has a number of members, their norm, and the weight of each.
    fn limit(groups: &[(usize, u64, u64)], filter: Filter) -> u64 {
        let members = |&(count, norm, weight): &(usize, u64, u64)| vec![Share { weight, norm, clip: 0 }; count];
        norm_limit(&Vec::from_iter(groups.iter().flat_map(members)), filter)
    }

    #[test]
    fn the_limit_hardly_moves_when_one_fast_gpu_leaves() {
        let largest_change = |filter| {
            let with = |fast| limit(&[(fast, 600, 60), (32, 320, 32), (32, 180, 18), (32, 90, 9)], filter) as f64;
            (1..96).map(|fast| with(fast + 1) / with(fast)).fold(0.0, f64::max)
        };
        assert!(largest_change(Filter::Pairs) > 1.8);
        assert!(largest_change(Filter::SmoothPairs) < 1.07);
    }

    #[test]
    fn half_of_the_weight_cannot_raise_the_limit_and_a_third_cannot_lower_it() {
        let with = |liars| limit(&[(6, 100, 10), liars], Filter::SmoothPairs);
        for liars in [
            (1, 1 << 55, 60),
            (60, 1 << 55, 1),
            (1, 1, 30),
            (30, 1, 1),
            (99, 0, 9),
            (9, 1, 0),
        ] {
            assert_eq!(with(liars), 100, "{liars:?}");
        }
        assert!(with((1, 1 << 55, 61)) > 100 && with((1, 1, 31)) < 100);
    }

    #[test]
    fn up_to_four_equal_members_get_the_median() {
        let all = [(1, 40, 7), (1, 10, 7), (1, 30, 7), (1, 20, 7)];
        for count in 0..=4 {
            assert_eq!(
                limit(&all[..count], Filter::SmoothPairs),
                limit(&all[..count], Filter::Pairs)
            );
        }
    }
}
