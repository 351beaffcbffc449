//! The pay of members that save a part of their work, so that their audits end unclear (R48).

use super::*;
use crate::sim::conditions::Unclear;

/// Work costs this share of its pay.
const COST: f64 = 0.8;
/// The share of an honest member's rounds that are unclear, and of the rounds in which a member saves work
/// (`launch/lab/results/audits.md`). A saver's mismatches count as unclear, so it is never convicted.
const HONEST: f64 = 0.02;
const SAVING: f64 = 0.8;

/// Plays four validators and strangers, each of which saves work in this share of its rounds. Returns the share of its points that
/// each stranger loses.
fn losses(savers: &[f64], lying: bool, rounds: u64, seed: u64) -> Vec<f64> {
    let strangers = Vec::from_iter(4..4 + savers.len());
    let shares = [0.0; 4].iter().chain(savers);
    let conditions = Conditions {
        unclear: Some(Unclear {
            shares: shares.map(|share| HONEST + share * (SAVING - HONEST)).collect(),
            liars: Vec::from_iter(lying.then_some(3)),
        }),
        ..with_validators(among_friends())
    };
    let scenario = Scenario {
        seed,
        rounds,
        peers: 4 + savers.len(),
        limit_secs: 1e6,
        vesting_rounds: 2304,
        faults: vec![fault(1.0, &strangers, FaultKind::Join)],
        ..Scenario::default()
    };
    let mut world = world::World::under(&conditions, &scenario);
    world.run();
    let chain = world.chain(0).unwrap();
    assert!(chain.agreed.round.0 >= rounds);
    assert!(chain.ledger.accounts().all(|one| one.strikes == 0 && one.slashed == 0));
    let lost = |peer: &usize| {
        let account = chain.ledger.get(&scenario.keys(*peer).id()).unwrap();
        account.unpaid as f64 / (account.unpaid + account.vested + account.provisional_points()) as f64
    };
    strangers.iter().map(lost).collect()
}

#[test]
fn a_member_that_always_saves_loses_more_than_it_saves_and_honest_ones_keep_their_pay() {
    for lying in [false, true] {
        let lost = losses(&[1.0, 0.0], lying, 300, 1);
        assert!(lost[0] > 0.3 * COST && lost[1] < 0.005, "{lost:?}, a liar: {lying}");
    }
}

#[test]
#[ignore = "nightly"]
fn saving_in_some_rounds_gains_little_in_2000_rounds() {
    const SEEDS: u64 = 3;
    let savers = [0.0, 0.0, 0.0, 0.1, 0.2, 0.3, 0.5, 1.0];
    for lying in [false, true] {
        let all = Vec::from_iter((1..=SEEDS).map(|seed| losses(&savers, lying, 2000, seed)));
        let lost = |at: usize| all.iter().map(|one| one[at]).sum::<f64>() / SEEDS as f64;
        let honest = (0..3).map(lost).sum::<f64>() / 3.0;
        println!("a liar: {lying}; honest members lose {honest:.4}");
        assert!(honest < 0.005);
        for (at, share) in savers.iter().enumerate().skip(3) {
            let gains = [0.1, 0.3].map(|saved| share * saved * COST - lost(at));
            println!(
                "  saves in {share} of its rounds, loses {:.3}, and gains {gains:.3?}",
                lost(at)
            );
            assert!(gains[1] < if *share == 1.0 { 0.0 } else { 0.05 });
        }
    }
}
