//! No point appears or disappears: over any history, all points that were issued are provisional, vested or taken.

use proptest::collection::vec;
use proptest::prelude::*;

use crate::chain::ledger::{Ledger, Pay, REQUIRED_PROOFS};
use crate::config::RewardConfig;
use crate::types::{PeerId, Round};

const MEMBERS: u8 = 3;

fn pay(rewards: &RewardConfig) -> Pay<'_> {
    Pay::new(rewards)
}

/// Something that happens to a member's account. Ages count rounds back from the present.
#[derive(Clone, Copy, Debug)]
enum Step {
    Work { tokens: u64, lives: bool },
    Audit { tokens: u64 },
    Proven,
    Convicted,
    NotAuditable { age: u64 },
    AccumulatorsWithheld { age: u64, tokens: u64, times: u64 },
    Gone,
}

fn step() -> impl Strategy<Value = Step> {
    let tokens = || 0u64..1 << 40;
    prop_oneof![
        6 => (tokens(), any::<bool>()).prop_map(|(tokens, lives)| Step::Work { tokens, lives }),
        2 => tokens().prop_map(|tokens| Step::Audit { tokens }),
        3 => Just(Step::Proven),
        1 => Just(Step::Convicted),
        1 => (0u64..12).prop_map(|age| Step::NotAuditable { age }),
        1 => (0u64..12, tokens(), 1u64..30)
            .prop_map(|(age, tokens, times)| Step::AccumulatorsWithheld { age, tokens, times }),
        1 => Just(Step::Gone),
    ]
}

proptest! {
    #[test]
    fn all_points_are_provisional_vested_or_taken(
        rounds in vec(vec((0..MEMBERS, step()), 0..6), 1..120),
        vesting_rounds in 1u64..40,
        minority in proptest::option::of(1u64..120),
    ) {
        let rewards = RewardConfig { vesting_rounds, ..RewardConfig::default() };
        let mut ledger = Ledger::default();
        let mut vested = [0u128; MEMBERS as usize];
        for (now, steps) in (1u64..).zip(rounds) {
            let past = |age: u64| Round(now.saturating_sub(age));
            for (member, step) in steps {
                let id = PeerId([member; 32]);
                match step {
                    Step::Work { tokens, lives } => ledger.grant(pay(&rewards), id, Round(now), tokens, lives),
                    Step::Audit { tokens } => ledger.grant_bounty(pay(&rewards), id, Round(now), tokens),
                    Step::Proven => ledger.count_match(id, false),
                    Step::Convicted => _ = ledger.slash(id),
                    Step::NotAuditable { age } => _ = ledger.void(id, past(age)),
                    Step::AccumulatorsWithheld { age, tokens, times } => {
                        _ = ledger.take_penalty(pay(&rewards), id, past(age), tokens, times);
                    }
                    Step::Gone => ledger.forget_unused(&id),
                }
            }
            let contested = minority.map(Round).filter(|since| since.0 <= now);
            ledger.merge_grants(&rewards, past(8), contested);
            ledger.vest(&rewards, Round(now), contested, |_| REQUIRED_PROOFS);

            let held = |account: &crate::chain::ledger::Account| {
                account.provisional_points() + account.vested + account.slashed + account.unpaid
            };
            prop_assert_eq!(ledger.accounts().map(held).sum::<u128>(), ledger.issued());
            for (member, before) in (0..MEMBERS).zip(&mut vested) {
                let account = ledger.get(&PeerId([member; 32]));
                let now = account.map_or(0, |account| account.vested);
                prop_assert!(now >= *before, "member {} lost vested points", member);
                prop_assert!(account.is_none_or(|account| account.contested <= account.vested));
                *before = now;
            }
        }
    }
}
