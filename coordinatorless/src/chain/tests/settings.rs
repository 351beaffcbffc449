//! The typed settings of a round follow the first settings and the amendments.

use std::sync::Arc;

use super::*;
use crate::chain::charter::Charter;
use crate::config::steering::keys::{BARRED, BATCH_SEQUENCES, END_TOKENS, MAX_QUOTA, PAUSED, SLICES_FROM, TRACE_BOUND};

fn set(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|&(key, text)| (key.into(), text.into())).collect()
}

/// Reads a state whose only amendment has these settings, although the rules may not let it pass.
fn opened_with(pairs: &[(&str, &str)]) -> Option<ChainState> {
    let mut run = Run::new();
    run.pass_data(run.data_amendment(&set(&[(MAX_QUOTA, "9")])));
    let mut passed = run.chain.charter.passed()[0].clone();
    passed.set = set(pairs);
    run.chain.charter = Charter::default().with(passed).into();
    ChainState::from_bytes(&run.chain.to_bytes()).ok()
}

#[test]
fn each_round_has_its_own_settings_and_they_are_decoded_once() {
    let mut run = Run::new();
    for tenths in 1..=12 {
        let noise = (f64::from(tenths) / 10.0).to_string();
        run.pass_data(run.data_amendment(&set(&[("training.scale.outer_noise", &noise)])));
    }
    let of = |round: u32| run.chain.charter.typed_settings(&run.config, Round(round.into()));
    for tenths in 0..=12 {
        assert_eq!(of(tenths + 1).scale.outer_noise, f64::from(tenths) / 10.0);
    }
    assert!(Arc::ptr_eq(&of(13), &of(99)));
}

#[test]
fn one_charter_keeps_the_settings_of_different_runs_apart() {
    let Run { chain, config, .. } = Run::new();
    for key in [
        "data.batch_sequences",
        "timing.fetch_secs",
        "storage.snapshot_rounds",
        MAX_QUOTA,
        TRACE_BOUND,
        END_TOKENS,
    ] {
        let other = config.with(&set(&[(key, "77")])).unwrap();
        assert_ne!(chain.typed_settings(&config), chain.typed_settings(&other), "{key}");
    }
}

#[test]
fn a_state_with_a_value_of_the_wrong_type_does_not_open() {
    for key in [
        "protocol",
        "timing.train_secs",
        BARRED,
        BATCH_SEQUENCES,
        END_TOKENS,
        SLICES_FROM,
    ] {
        assert!(opened_with(&[(key, "'x'")]).is_none(), "{key}");
    }
}

#[test]
fn a_state_with_retired_settings_opens() {
    let state = opened_with(&[("protocol", "19"), ("training.steering.later", "1"), (PAUSED, "true")]).unwrap();
    assert!(state.is_paused());
}
