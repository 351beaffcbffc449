//! Tests with an elector whose process outlives an absence that lasts beyond the end of training (R46).

use super::World;
use crate::config::PROTOCOL;
use crate::sim::conditions::Conditions;
use crate::sim::scenario::Scenario;
use crate::types::*;

const SLEEPER: usize = 0;
const WAKES_AT: Micros = 1500 * SECOND;

#[test]
fn an_elector_that_wakes_after_the_end_stays_until_it_has_sealed_it() {
    for asleep_at in [40, 80, 120] {
        let secs = WAKES_AT / SECOND - asleep_at;
        let text = format!(
            r#"
            peers = 3
            speeds = [0.4, 0.3, 0.3]
            rounds = 100000
            limit_secs = 3000.0
            vesting_rounds = 1500
            faults = [{{ at_secs = {asleep_at}.0, peers = [{SLEEPER}], kind = "pause", secs = {secs}.0 }}]"#
        );
        let conditions = Conditions {
            protocol: PROTOCOL,
            absence_secs: Some(3 * 24 * 3600),
            end_tokens: Some(2_500_000),
            ..Conditions::default()
        };
        let mut world = World::under(&conditions, &Scenario::from_toml(&text).unwrap());
        let has_ended = |world: &World| world.chain(SLEEPER).unwrap().has_ended_for_good(&world.config);
        world.run_until(|world| world.now >= WAKES_AT - SECOND);
        let awaited = world.chain(1).unwrap().awaited_electors(&world.config);
        assert_eq!(awaited, [world.peers[SLEEPER].keys.id()], "{asleep_at}");
        assert!(world.may_stop(1) && world.may_stop(2), "{asleep_at}");

        let knows_end = |world: &World| world.chain(SLEEPER).unwrap().is_overdue(&world.config);
        world.run_until(|world| has_ended(world) || (knows_end(world) && world.may_stop(SLEEPER)));
        assert!(has_ended(&world), "{asleep_at}");
        assert!(world.checker.violations.is_empty(), "{:#?}", world.checker.violations);
    }
}
