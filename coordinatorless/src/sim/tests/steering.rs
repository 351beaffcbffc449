//! Amendments (R32) and rollbacks (R33). The checker tests their invariants in each of these runs.

use super::*;
use crate::chain::ChainState;
use crate::chain::amendments::{Amendment, Ballot, Enactment};
use crate::chain::branches::verify_next;
use crate::fault_injection::{Bug, plant};
use crate::types::*;
use crate::wire::Keys;

/// A simulated run: its settings, and each record of the first peer with the state before it.
struct Run {
    scenario: Scenario,
    config: Arc<RunConfig>,
    steps: Vec<(ChainState, Record)>,
    last: ChainState,
}

impl Run {
    #[track_caller]
    fn of(name: &str) -> Self {
        let (conditions, scenario) = read_file(&format!("steering/{name}"));
        Self::under(&conditions, scenario)
    }

    #[track_caller]
    fn under(conditions: &Conditions, scenario: Scenario) -> Self {
        let Measured {
            report,
            config,
            records,
            ..
        } = measure(conditions, &scenario);
        assert!(
            report.ok && !report.beyond_model,
            "{}: {:#?}",
            scenario.name,
            report.violations
        );
        let (mut last, mut steps) = (ChainState::genesis(&config), Vec::new());
        for decided in records {
            let (next, _) = verify_next(&last, &config, &decided, scenario.scheme()).unwrap();
            steps.push((std::mem::replace(&mut last, next), decided.record.clone()));
        }
        Self {
            scenario,
            config,
            steps,
            last,
        }
    }

    /// The places of the records that pass amendments.
    fn amended(&self) -> Vec<usize> {
        (0..self.steps.len())
            .filter(|at| self.steps[*at].1.amendment().is_some())
            .collect()
    }

    /// Puts an amendment with the ballots of these keys into the record at `at`, and returns the objection to it.
    fn objection(&self, at: usize, amendment: &Amendment, ballots: &[(Keys, Ballot)]) -> Option<String> {
        let (before, mut record) = self.steps[at].clone();
        let sign = |(keys, ballot): &(Keys, Ballot)| (keys.id(), ballot.sign(amendment.run, keys).signature);
        let mut ballots: Vec<_> = ballots.iter().map(sign).collect();
        ballots.sort();
        let amendment = amendment.clone();
        record.changes = vec![Change::Enactment(Box::new(Enactment { amendment, ballots }))];
        let applied = before.apply(&self.config, &record, self.scenario.scheme());
        applied.err().map(|violation| violation.to_string())
    }
}

#[test]
fn storms_and_liars_keep_no_amendment_from_passing() {
    for name in ["storm", "storm_of_liars", "dispute"] {
        let (conditions, scenario) = read_file(&format!("steering/{name}"));
        let seeds = run_seeds_under(&conditions, &scenario, 4);
        assert!(seeds.failed.is_none(), "{name}: {:#?}", seeds.failed);
    }
}

#[test]
fn the_simulator_finds_audits_with_later_settings_and_accumulators_that_outlive_a_rollback() {
    let (conditions, mut scenario) = read_file("steering/storm");
    (scenario.chaos, scenario.verification.audit_permille) = (None, 1000);
    for (bug, words) in [
        (Bug::AuditWithCurrentSettings, "settings of the audited round"),
        (Bug::KeepAccumulators, "empty accumulators"),
    ] {
        plant(Some(bug));
        let report = measure(&conditions, &scenario).report;
        plant(None);
        let broken: Vec<_> = report.violations.iter().map(|one| one.invariant).collect();
        assert!(broken.iter().any(|name| name.contains(words)), "{bug:?}: {broken:?}");
    }
    assert!(measure(&conditions, &scenario).report.ok);
}

#[test]
fn a_diverged_run_keeps_its_voters_and_trains_again_after_a_rollback() {
    let run = Run::of("diverged");
    let [at] = run.amended()[..] else {
        panic!("one amendment")
    };
    let (before, after) = (&run.steps[at].0, &run.steps[at + 1].0);
    assert!(at > 56 && run.steps[5..=at].iter().all(|(_, record)| record.work().count() == 0));
    assert_eq!(before.votes.weights().len(), 4);
    assert_eq!(after.model_tokens(), run.steps[3].0.batches.tokens());
    assert!(after.batches.tokens() > after.model_tokens() && after.batches.retry_queue().is_empty());
    let task = after.training_task(&run.config, &run.scenario.keys(0).id(), 0);
    assert_eq!(task.tokens_seen, after.model_tokens());
    assert_eq!(run.steps.last().unwrap().1.work().count(), 4);

    let mut record = run.steps[at + 1].1.clone();
    (record.model_root, record.contributions) = (run.steps[at].1.model_root, Vec::new());
    let refused = after.apply(&run.config, &record, run.scenario.scheme()).unwrap_err();
    assert!(refused.to_string().contains("after a rollback"), "{refused}");
}

#[test]
fn both_sides_of_a_partition_end_with_one_charter() {
    let run = Run::of("partition");
    let settings = run.last.settings(&run.config);
    assert_eq!(
        (run.last.charter.passed().len(), settings.membership.round_batches),
        (2, 40)
    );
    let assigned = run.last.assignment(&run.config);
    let batches: u64 = assigned.members.iter().map(|(id, _)| assigned.quota(id)).sum();
    assert!((35..=45).contains(&batches), "{batches}");
}

#[test]
fn a_long_pause_keeps_the_votes_of_those_that_left_and_is_no_part_of_the_schedule() {
    let run = Run::of("pause");
    let [paused, resumed] = run.amended()[..] else {
        panic!("two amendments")
    };
    let pause = &run.steps[paused + 1..=resumed];
    assert!(pause.len() > 500 && pause.iter().any(|(state, _)| state.active().count() == 1));
    assert!(
        pause
            .iter()
            .all(|(state, _)| state.deciders(&run.config).weights().len() == 4)
    );
    let (state, record) = &pause[9];
    let mut again = Amendment::new(state.view(&run.config), record.beacon.proposer, String::new());
    again.set = vec![("training.steering.paused".to_owned(), "true".to_owned())];
    assert!(
        state
            .check_amendment(&run.config, &again)
            .unwrap_err()
            .contains("already")
    );
    let weights = |at: usize| run.steps.get(at).map(|(state, _)| state.votes.weights());
    assert_eq!(
        weights(resumed + 10),
        weights(resumed),
        "one round of work does not replace the weights"
    );
    let (mut state, me) = (run.steps[resumed + 5].0.clone(), run.scenario.keys(0).id());
    state.votes.weights_mut().retain(|(id, _)| *id == me);
    let all: Vec<PeerId> = state.active().collect();
    let returned = state.regrouped(&run.config, 7, &all);
    assert_eq!(
        Some(returned.votes.weights()),
        weights(resumed),
        "members that return get theirs back"
    );
    let round = run.steps[resumed + 1].1.slot.round;
    assert_eq!(run.last.charter.training_round(round), paused as u64 + 2);
    assert_eq!(run.steps.last().unwrap().1.work().count(), 4);
}

#[test]
fn a_minority_alone_can_change_training_but_cannot_take_the_run() {
    let run = Run::of("stolen_key");
    let (me, other) = (run.scenario.keys(0).id(), run.scenario.keys(1).id());
    let alone = run.steps[25].0.regrouped(&run.config, 7, &[me]);
    // Returns the objection to an amendment, and whether the minority's ballot would pass it.
    let check = |key: &str, value: String| {
        let mut amendment = Amendment::new(alone.view(&run.config), me, String::new());
        amendment.set = vec![(key.to_owned(), value)];
        let objection = alone.check_amendment(&run.config, &amendment).err();
        (
            objection,
            alone
                .deciders(&run.config)
                .has_enough_ballots(&amendment, |id| *id == me),
        )
    };
    assert_eq!(check("training.optimizer.lr", "0.001".to_owned()), (None, true));
    for (key, value) in [
        ("training.steering.barred", format!("[\"{other}\"]")),
        ("training.steering.stewards", format!("[\"{me}\"]")),
        ("training.steering.inviters", format!("[\"{me}\"]")),
        ("training.steering.paused", "true".to_owned()),
        ("training.end_tokens", "1".to_owned()),
        ("verification.max_distance", "0.4".to_owned()),
    ] {
        let (objection, _) = check(key, value);
        assert!(objection.is_some_and(|why| why.contains("minority")), "{key}");
    }
}

#[test]
fn an_amendment_ends_a_paused_run_and_none_passes_once_the_points_are_final() {
    let run = Run::of("end");
    assert!(run.last.has_ended_for_good(&run.config));
    let (ending, _) = &run.steps[run.steps.len() - 1];
    let mut late = Amendment::new(ending.view(&run.config), PeerId::default(), String::new());
    late.set = vec![("training.end_tokens".to_owned(), String::new())];
    assert!(
        ending
            .check_amendment(&run.config, &late)
            .unwrap_err()
            .contains("ending")
    );
}

#[test]
fn a_record_passes_no_amendment_with_few_forged_or_replayed_ballots() {
    let run = Run::of("stolen_key");
    let [at] = run.amended()[..] else {
        panic!("one amendment")
    };
    let passed = run.steps[at].1.amendment().unwrap();
    let ballots = |peers: &[usize], id: Hash, yes: bool| -> Vec<_> {
        peers
            .iter()
            .map(|peer| (run.scenario.keys(*peer), Ballot::new(id, yes)))
            .collect()
    };
    let all = [0, 1, 2, 3, 4];
    assert_eq!(run.objection(at, &passed, &ballots(&all, passed.id(), true)), None);
    for (at, ballots, words) in [
        (at, ballots(&[0, 1], passed.id(), true), "lacks weight"),
        (at, ballots(&[0, 0, 0, 1, 1], passed.id(), true), "lacks weight"),
        (at, ballots(&[0, 1, 2, 3, 4, 9], passed.id(), true), "do not count"),
        (at, ballots(&all, passed.id(), false), "invalid signature"),
        (at, ballots(&all, Hash::of(b"another"), true), "invalid signature"),
        (at + 1, ballots(&all, passed.id(), true), "has passed since"),
    ] {
        let found = run.objection(at, &passed, &ballots).unwrap_or_default();
        assert!(found.contains(words), "{words}: {found}");
    }
    let everybody: Vec<String> = all
        .iter()
        .map(|peer| run.scenario.keys(*peer).id().to_string())
        .collect();
    for (key, value, words) in [
        ("rewards.vesting_rounds", "8".to_owned(), "no amendment can change"),
        ("timing.train_secs", "-1".to_owned(), "timing.train_secs"),
        ("timing.train_secs", "\"soon\"".to_owned(), "train_secs"),
        ("timing.train_secs", String::new(), "needs a value"),
        ("protocol", "22".to_owned(), "no amendment can change"),
        ("training.steering.paused", "1".to_owned(), "expected a boolean"),
        ("training.steering.barred", format!("{everybody:?}"), "all voters"),
    ] {
        let mut wrong = passed.clone();
        wrong.set = vec![(key.to_owned(), value)];
        let found = run
            .objection(at, &wrong, &ballots(&all, wrong.id(), true))
            .unwrap_or_default();
        assert!(found.contains(words), "{words}: {found}");
    }
}
