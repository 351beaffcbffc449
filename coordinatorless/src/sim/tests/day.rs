//! A day of accidents in the book's public run.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::*;
use crate::sim::world::World;
use crate::types::{PeerId, micros};

/// The day begins once the members have all their steps. Times are scaled as in the scenario.
const DAWN: f64 = 11_500.0;
const DAY: f64 = 8640.0;
/// A member stays away for five minutes to two hours.
const ABSENCE: std::ops::Range<f64> = 30.0..720.0;

/// Returns the tokens that the records of the day count for each member.
fn tokens_of_the_day(conditions: &Conditions, scenario: &Scenario) -> BTreeMap<PeerId, u64> {
    let mut world = World::under(conditions, scenario);
    world.run_until(|world| world.now() >= micros(DAWN));
    let earlier = world.saved().1.len();
    world.run_until(|world| world.now() >= micros(DAWN + DAY));
    assert!(world.now() >= micros(DAWN + DAY));
    let invariants = world.invariants();
    assert!(invariants.iter().all(|one| one.violations == 0), "{invariants:#?}");
    let mut tokens = BTreeMap::new();
    for decided in &world.saved().1[earlier..] {
        for one in &decided.record.contributions {
            *tokens.entry(one.member).or_default() += one.commit.tokens;
        }
    }
    tokens
}

#[test]
#[ignore = "nightly"]
fn a_day_of_vanishing_members_keeps_nine_tenths_of_the_tokens_of_their_hours_online() {
    let (conditions, calm) = read_file("validators/billion");
    let mut rng = ChaCha12Rng::seed_from_u64(calm.seed);
    let mut absences = vec![(3, DAWN + 0.4 * DAY, DAY / 4.0)];
    for peer in conditions.validators.len()..calm.peers {
        for half in [DAWN, DAWN + DAY / 2.0] {
            let secs = rng.random_range(ABSENCE);
            absences.push((peer, half + rng.random_range(0.0..DAY / 2.0 - secs), secs));
        }
    }
    let mut troubled = calm.clone();
    for (peer, from, secs) in &absences {
        troubled.faults.push(fault(*from, &[*peer], FaultKind::Crash));
        troubled.faults.push(fault(from + secs, &[*peer], FaultKind::Restart));
    }
    troubled.faults.sort_by(|a, b| a.at_secs.total_cmp(&b.at_secs));

    let [usual, counted] = std::thread::scope(|scope| {
        let days = [&calm, &troubled].map(|one| scope.spawn(|| tokens_of_the_day(&conditions, one)));
        days.map(|day| day.join().unwrap())
    });
    let while_away = |(peer, _, secs): &(usize, f64, f64)| usual[&calm.keys(*peer).id()] as f64 * secs / DAY;
    let possible = usual.values().sum::<u64>() as f64 - absences.iter().map(while_away).sum::<f64>();
    let share = counted.values().sum::<u64>() as f64 / possible;
    println!("the day counts {:.1}% of the possible tokens", 100.0 * share);
    assert!(share >= 0.9, "{share}");
}
