//! The voters of a round: their weights (voting power, R5) and the order in which they propose records (R10).

use crate::types::*;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Voter {
    pub(crate) id: PeerId,
    pub(crate) weight: u64,
}

/// The voters of one round, sorted by id, each with a weight above zero. Peers with the same records have the same
/// voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voters {
    members: Vec<Voter>,
    total: u64,
    seed: [u8; 32],
    last: Vec<PeerId>,
}

impl Voters {
    /// Largest weight of one voter. The agreement engine computes three times the total weight, and this limit keeps
    /// the result within a `u64`. Weights in valid records are far smaller: they sum to at most 2^32 (R5).
    const MAX_WEIGHT: u64 = 1 << 48;
    /// Maximum number of voters that this type takes. A run has at most 128 (R5).
    const MAX_VOTERS: usize = 1 << 12;

    /// The voters of a round. Peers without weight are left out; if a peer is named twice, its larger weight counts.
    /// `seed` is that of the last record. `last` names the voters that propose last, because they recently failed as
    /// proposers or delivered no work (R10).
    pub fn new(mut voters: Vec<(PeerId, u64)>, seed: [u8; 32], mut last: Vec<PeerId>) -> Self {
        voters.retain(|(_, weight)| *weight > 0);
        voters.sort_unstable_by_key(|(id, weight)| (*id, std::cmp::Reverse(*weight)));
        voters.dedup_by_key(|(id, _)| *id);
        voters.truncate(Self::MAX_VOTERS);
        let members: Vec<Voter> = voters
            .into_iter()
            .map(|(id, weight)| Voter {
                id,
                weight: weight.min(Self::MAX_WEIGHT),
            })
            .collect();
        last.sort_unstable();
        last.dedup();
        Self {
            total: members.iter().map(|voter| voter.weight).sum(),
            members,
            seed,
            last,
        }
    }

    pub fn len(&self) -> usize {
        self.members.len()
    }
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
    /// The weight of a peer, 0 if it has no vote.
    pub fn weight_of(&self, peer: &PeerId) -> u64 {
        self.find(peer).map_or(0, |voter| voter.weight)
    }
    /// The number of voters with a smaller id.
    pub fn rank(&self, peer: &PeerId) -> usize {
        self.members.partition_point(|voter| voter.id < *peer)
    }
    /// The sum of all weights.
    pub fn total(&self) -> u64 {
        self.total
    }
    /// Returns whether `weight` is more than 2/3 of the total.
    pub fn quorum(&self, weight: u64) -> bool {
        3 * u128::from(weight) > 2 * u128::from(self.total)
    }
    /// Returns whether `weight` is more than 1/3 of the total. Voters that together have this much weight include at
    /// least one honest voter, because liars have less than 1/3.
    pub fn honest(&self, weight: u64) -> bool {
        3 * u128::from(weight) > u128::from(self.total)
    }
    /// Voters with their weights, sorted by id.
    pub fn iter(&self) -> impl Iterator<Item = (PeerId, u64)> + '_ {
        self.members.iter().map(|voter| (voter.id, voter.weight))
    }

    /// The proposer of a view, that is, of an attempt to agree on the round's record (R10). A weighted draw without
    /// replacement determines the order: in `n` successive views, each of the `n` voters proposes once, then the order
    /// repeats. If there are no voters, returns an id of zeros, which no peer has.
    pub fn proposer(&self, round: Round, view: View) -> PeerId {
        self.proposing(round, view).map_or(PeerId::default(), |voter| voter.id)
    }

    pub(crate) fn find(&self, peer: &PeerId) -> Option<&Voter> {
        self.members
            .binary_search_by_key(peer, |voter| voter.id)
            .ok()
            .and_then(|at| self.members.get(at))
    }
    pub(crate) fn at(&self, index: usize) -> Option<&Voter> {
        self.members.get(index)
    }

    pub(crate) fn proposing(&self, round: Round, view: View) -> Option<&Voter> {
        let place = usize::try_from(view).ok()?.checked_rem(self.members.len())?;
        self.proposers(round).nth(place)
    }

    /// All voters, in the order in which they propose.
    pub(crate) fn proposers(&self, round: Round) -> impl Iterator<Item = &Voter> {
        let mut hasher = blake3::Hasher::new_derive_key("murmur/v1/proposer");
        let mut random = hasher.update(&self.seed).update(&round.0.to_le_bytes()).finalize_xof();
        let (mut late, mut first): (Vec<&Voter>, Vec<&Voter>) = self
            .members
            .iter()
            .partition(|voter| self.last.binary_search(&voter.id).is_ok());
        std::iter::from_fn(move || {
            let mut bytes = [0; 16];
            random.fill(&mut bytes);
            let pool = if first.is_empty() { &mut late } else { &mut first };
            draw(pool, u128::from_le_bytes(bytes))
        })
    }
}

/// Takes one voter out of `pool`, with a chance proportional to its weight. `random` is uniform over 128 bits. The
/// weights sum to at most 2^60, so taking the remainder changes a chance by less than 2^-68.
fn draw<'a>(pool: &mut Vec<&'a Voter>, random: u128) -> Option<&'a Voter> {
    let total: u128 = pool.iter().map(|voter| u128::from(voter.weight)).sum();
    let mut ticket = random.checked_rem(total)?;
    let at = pool.iter().position(|voter| {
        let weight = u128::from(voter.weight);
        let hit = ticket < weight;
        if !hit {
            ticket -= weight;
        }
        hit
    })?;
    Some(pool.remove(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(byte: u8) -> PeerId {
        PeerId([byte; 32])
    }

    #[test]
    fn each_voter_proposes_once_before_the_order_repeats() {
        let voters = Voters::new(
            (1..=7).map(|n| (peer(n), u64::from(n) * 100)).collect(),
            [3; 32],
            vec![],
        );
        for round in 1..20 {
            let walk = |from: View| {
                (from..from + 7)
                    .map(|view| voters.proposer(Round(round), view))
                    .collect::<Vec<_>>()
            };
            let mut seen = walk(0);
            assert_eq!(seen, walk(7));
            seen.sort_unstable();
            seen.dedup();
            assert_eq!(seen.len(), 7);
        }
    }

    #[test]
    fn recently_failed_proposers_come_last() {
        let voters = Voters::new(
            (1..=5).map(|n| (peer(n), 10)).collect(),
            [9; 32],
            vec![peer(4), peer(2)],
        );
        for round in 1..50 {
            for view in 0..3 {
                let proposer = voters.proposer(Round(round), view);
                assert!(proposer != peer(2) && proposer != peer(4), "round {round} view {view}");
            }
        }
    }

    #[test]
    fn the_first_proposer_is_drawn_by_weight() {
        let voters = Voters::new(vec![(peer(1), 1), (peer(2), 3)], [5; 32], vec![]);
        let heavy = (0..4000)
            .filter(|round| voters.proposer(Round(*round), 0) == peer(2))
            .count();
        assert!(
            (2850..3150).contains(&heavy),
            "expected about 3000 of 4000, found {heavy}"
        );
    }

    #[test]
    fn exactly_two_thirds_is_no_quorum() {
        let voters = Voters::new(
            vec![(peer(1), 1), (peer(2), 1), (peer(3), 1), (peer(4), 0)],
            [0; 32],
            vec![],
        );
        assert_eq!((voters.len(), voters.total()), (3, 3));
        assert!(!voters.quorum(2));
        assert!(voters.quorum(3));
        assert_eq!(voters.weight_of(&peer(4)), 0);
    }

    #[test]
    fn without_voters_nobody_proposes() {
        let voters = Voters::new(vec![(peer(1), 0)], [0; 32], vec![]);
        assert!(voters.is_empty());
        assert_eq!(voters.proposer(Round(1), 0), PeerId::default());
    }
}
