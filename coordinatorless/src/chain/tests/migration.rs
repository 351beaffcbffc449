//! A run of protocol 20 goes on under protocol 21 (R42).

use super::*;
use crate::chain::amendments::Amendment;
use crate::chain::branches::check_proof;
use crate::chain::ending;
use crate::config::steering::keys;

impl Run {
    /// A run that release 0.4.0 has created with these settings in `[training]`.
    fn released(training: toml::Table) -> Self {
        let mut run = Self::new();
        (run.config.protocol, run.config.training) = (20, training);
        run.chain = ChainState::genesis(&run.config);
        run
    }

    fn released_among_friends() -> Self {
        Self::released(toml::toml! { steering.absence_secs = 0 })
    }

    /// Returns the record that the release would have made in place of this one.
    fn as_released(&self, record: Record) -> Record {
        let [state_root, ledger_root] = self.chain.stored_roots();
        assert_ne!(ledger_root, record.ledger_root);
        Record {
            state_root,
            ledger_root,
            ..record
        }
    }
}

#[test]
fn the_first_new_record_keeps_the_points_and_ends_the_old_rules() {
    let (mut old, mut new) = (Run::released_among_friends(), Run::released_among_friends());
    for round in 1..=20 {
        old.advance(&old.as_released(old.record()));
        let record = new.record();
        let record = if round <= 12 { new.as_released(record) } else { record };
        new.advance(&record);
        // A restart finds the same state.
        let stored = ChainState::from_bytes(&new.chain.to_bytes()).unwrap();
        assert_eq!(stored.stored_roots(), new.chain.stored_roots());
        assert_eq!(stored.released.is_some(), round <= 12);
    }
    assert_eq!(new.chain.agreed.last_released, Round(12));
    let points = |run: &Run| Vec::from_iter(run.chain.ledger.accounts().map(|one| (one.id, one.vested, one.tokens)));
    assert!(points(&old).iter().all(|(_, vested, _)| *vested > 0));
    assert_eq!(points(&new), points(&old));

    let late = Record {
        ledger_root: old.chain.stored_roots()[1],
        ..new.record()
    };
    assert!(new.apply(&late).is_err());
}

#[test]
fn the_frozen_rules_refuse_a_record_that_breaks_them() {
    let run = Run::released_among_friends();
    let mut record = run.as_released(run.record());
    record.contributions[0].commit.tokens *= 2;
    assert!(matches!(run.apply(&record), Err(RuleViolation::Released(_))));
}

#[test]
fn a_branch_that_a_release_has_begun_takes_a_first_record_of_either_kind() {
    let mut run = Run::released_among_friends();
    run.advance(&run.as_released(run.record()));
    let statement = Regroup {
        slot: run.chain.next_slot(),
        attempt: 1,
        tip: run.chain.agreed.record,
        survivors: run.keys[..3].iter().map(Keys::id).collect(),
        polka: None,
    };
    let signed = run.keys[..3]
        .iter()
        .map(|keys| keys.sign(&Body::Regroup(statement.clone())));
    let proof = Vec::from_iter(signed.map(|one| (one.signer, statement.clone(), one.signature)));
    run.chain = check_proof(&run.chain, &run.config, &proof, SCHEME).unwrap().0;

    let work = (0..3).map(|at| run.sign(at, run.commit(at, 1))).collect();
    let record = run.record_of(work, Vec::new(), Vec::new());
    assert!(run.apply(&record).unwrap().0.released.is_none());
    assert!(run.apply(&run.as_released(record)).unwrap().0.released.is_some());
}

#[test]
fn an_open_run_without_validators_keeps_its_guest_list() {
    let run = Run::released(toml::toml! { steering.open = true });
    assert!(run.chain.has_absent_deciders() && !run.chain.view(&run.config).is_open());
    assert!(run.chain.guest_list(&run.config).is_some());
    for value in ["true", "false"] {
        let mut amendment = Amendment::new(run.chain.view(&run.config), run.keys[0].id(), "why not".into());
        amendment.set = vec![(keys::OPEN.to_owned(), value.to_owned())];
        let refusal = run.chain.check_amendment(&run.config, &amendment).unwrap_err();
        assert!(refusal.to_string().contains("needs validators"), "{refusal}");
    }
}

#[test]
fn settings_that_no_release_has_accepted_are_refused() {
    let read = |training| AgreedConfig::read(Run::released(training).config.to_canonical_toml().as_bytes(), None);
    assert!(read(toml::toml! { steering.absence_secs = 0 }).is_ok());
    assert!(read(toml::toml! { steering.absence_secs = "long" }).is_err());
}

#[test]
fn the_wait_for_absent_signers_begins_again_at_the_migration() {
    const HALF: &[usize] = &[0, 1];
    // Returns the round in which the run gives up the signers of its last statement.
    let gives_up_in = |run: &mut Run| {
        for _ in 0..100 {
            run.advance(&run.idle_record(HALF, Vec::new()));
            if run.statements().accepted() == run.chain.agreed.round {
                return run.chain.agreed.round.0;
            }
        }
        panic!("the run waits for ever");
    };
    let mut new = Run::trained();
    let stopped_in = gives_up_in(&mut new) - 1;

    let mut run = Run::released_among_friends();
    run.config.training.extend(new.config.training.clone());
    (run.config.rewards, run.config.membership) = (new.config.rewards.clone(), new.config.membership.clone());
    run.chain = ChainState::genesis(&run.config);
    for round in 1..=stopped_in {
        let record = match round {
            1..=2 => run.record(),
            _ => run.idle_record(HALF, Vec::new()),
        };
        run.advance(&run.as_released(record));
    }
    let wait = ending::waiting_rounds(run.chain.view(&run.config));
    assert!(wait > 1);
    assert_eq!(gives_up_in(&mut run), stopped_in + wait);
}
