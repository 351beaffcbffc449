//! Chooses the statements that `murmur payout state` brings to a contract.

use coordinatorless::chain::statements::voters_hash;
use coordinatorless::evm::Word;

use super::accepted::Signed;

/// What decides whether a contract accepts a statement.
#[derive(Clone, Copy)]
pub struct Position {
    /// The round of the contract's last statement, and the hash of the voters that this statement names.
    pub round: u128,
    pub voters: Word,
    /// Whether that statement came a week ago or earlier, so that half of the weight is enough.
    pub is_late: bool,
    /// The round of the statement that the contract pays in part, or 0. It accepts no earlier one.
    pub part: u128,
}

impl Position {
    fn continues_with(&self, signed: &Signed) -> bool {
        let round = u128::from(signed.statement.round.0);
        round > self.round && round >= self.part && voters_hash(&signed.voters) == self.voters
    }

    fn accepts(&self, signed: &Signed) -> bool {
        self.continues_with(signed) && (self.is_late || signed.is_strong())
    }
}

/// The statements for a contract.
pub struct Plan<'a> {
    /// The fewest statements that bring the contract as far as it can come now, oldest first.
    pub whole: Vec<&'a Signed>,
    /// The next statement, if it lacks only money.
    pub uncovered: Option<&'a Signed>,
    /// The next statement, if it has too little weight until the contract has waited for a week.
    pub weak: Option<&'a Signed>,
}

/// Plans the way through `statements`, which are sorted by round. A contract accepts a statement only from the voters
/// that its previous statement names. If the same voters signed several statements, the last of these is enough.
pub fn plan<'a>(mut at: Position, statements: &[&'a Signed], is_covered: impl Fn(&Signed) -> bool) -> Plan<'a> {
    let (mut whole, each) = (Vec::new(), || statements.iter().copied());
    while let Some(next) = each().rfind(|signed| is_covered(signed) && at.accepts(signed)) {
        whole.push(next);
        (at.round, at.voters, at.is_late) = (next.statement.round.0.into(), next.statement.voters, false);
    }
    // A weak statement that the money covers goes first: a later one that is paid in part would shut it out.
    let next = each().find(|signed| at.continues_with(signed));
    Plan {
        whole,
        uncovered: next.filter(|signed| at.accepts(signed)),
        weak: next.filter(|signed| !at.accepts(signed)),
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::chain::statements::{Signer, Statement};
    use coordinatorless::evm::{Address, EvmSignature};
    use coordinatorless::types::{PeerId, Round};

    use super::*;

    fn signed(round: u64, by: u8, names: u8) -> Signed {
        let voters = |first| {
            vec![Signer {
                member: PeerId([first; 32]),
                address: Address([first; 20]),
                weight: 1,
            }]
        };
        Signed {
            statement: Statement {
                round: Round(round),
                root: [0; 32],
                points: 0,
                convicts: [0; 32],
                voters: voters_hash(&voters(names)),
            },
            voters: voters(by),
            signatures: vec![Some(EvmSignature([1; 65]))],
        }
    }

    fn after(signed: &Signed) -> Position {
        Position {
            round: signed.statement.round.0.into(),
            voters: signed.statement.voters,
            is_late: false,
            part: 0,
        }
    }

    /// The rounds of a plan, if the money covers all statements up to the round `covered`.
    fn rounds(at: Position, statements: &[Signed], covered: u64) -> (Vec<u64>, Option<u64>, Option<u64>) {
        let round = |signed: &Signed| signed.statement.round.0;
        let plan = plan(at, &statements.iter().collect::<Vec<_>>(), |signed| {
            round(signed) <= covered
        });
        (
            plan.whole.into_iter().map(round).collect(),
            plan.uncovered.map(round),
            plan.weak.map(round),
        )
    }

    fn six() -> [Signed; 6] {
        [(10, 1, 1), (20, 1, 1), (30, 1, 2), (40, 2, 2), (50, 2, 3), (60, 3, 3)]
            .map(|(round, by, names)| signed(round, by, names))
    }

    #[test]
    fn a_contract_is_told_only_the_statements_that_name_new_voters_and_the_last_one() {
        let whole = |last: Signed| rounds(after(&last), &six(), 60).0;
        assert_eq!(whole(signed(0, 1, 1)), [30, 50, 60]);
        assert_eq!(whole(signed(30, 1, 2)), [50, 60]);
        assert!(whole(signed(60, 3, 3)).is_empty());
        assert!(whole(signed(0, 1, 9)).is_empty());
    }

    #[test]
    fn a_contract_gets_what_its_money_covers_and_nothing_before_its_open_part() {
        let start = after(&signed(0, 1, 1));
        assert_eq!(rounds(start, &six(), 40), (vec![30, 40], Some(50), None));
        assert_eq!(rounds(start, &six(), 0), (vec![], Some(10), None));
        assert_eq!(
            rounds(Position { part: 20, ..start }, &six(), 10),
            (vec![], Some(20), None)
        );
    }

    #[test]
    fn a_statement_with_half_of_the_weight_waits_for_a_week_after_the_one_before_it() {
        let mut statements = six();
        let weak = &mut statements[4];
        weak.signatures.push(None);
        weak.voters.push(weak.voters[0]);
        let voters = voters_hash(&weak.voters);
        statements[3].statement.voters = voters;
        assert_eq!(
            rounds(after(&statements[2]), &statements, 60),
            (vec![40], None, Some(50))
        );
        let late = Position {
            is_late: true,
            ..after(&statements[3])
        };
        assert_eq!(rounds(late, &statements, 60), (vec![50, 60], None, None));
    }
}
