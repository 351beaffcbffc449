//! The consequences of amendments as users type them.
#![allow(clippy::unwrap_used)]
use std::path::Path;

use coordinatorless::config::steering::amendable_keys;

use coordinatorless::chain::ChainState;
use coordinatorless::chain::charter::Restore;
use coordinatorless::types::{Hash, PeerId};

use super::*;
use crate::run_file::RunPlan;
use crate::trainer_config::trainer_of;

fn amend(file: &str, set: &str, check: impl Fn(&Change<'_>)) {
    let mut plan = RunPlan::parse(file, &[], Path::new(".")).unwrap();
    plan.is_private = true;
    let old = &plan.draft().unwrap();
    let chain = &ChainState::genesis_of(old.id(), old);
    let mut amendment = Amendment::new(chain.view(old), PeerId::default(), String::new());
    amendment.set = Vec::from_iter(values::read(&[set.to_owned()], old, &[]).unwrap());
    check(&Change {
        chain,
        amendment: &amendment,
        old,
        new: &old.with(&amendment.set).unwrap(),
    });
}

#[test]
fn an_amendment_names_its_consequences() {
    let k = "training.compression.k=512";
    let validated = "validators = ['self']\nopen = false";
    for (file, set, words) in [
        ("", "inviters=none", "becomes public"),
        (validated, "open=true", "can fetch the model and the text"),
        (validated, "open=true", "get no vote"),
        ("stewards = 'self'", "stewards=none", "nobody is steward"),
        ("", &format!("stewards={}", PeerId([7; 32])), "no known member"),
        ("", k, "from 256 to 512 values"),
        ("training.scale.slices_from = 2", k, "still hold 64 values"),
        (
            "training.optimizer.kind = 'adamw'",
            "training.optimizer.momentum=0.5",
            "no effect",
        ),
        ("", "training.optimizer.momentum=0.95", "can harm the model"),
        ("", &format!("barred={}", PeerId([7; 32])), "these passes"),
        ("", "end_tokens=1000", "before its schedule"),
    ] {
        amend(file, set, |change| {
            let lines = change.consequences().unwrap().join("\n");
            assert!(lines.contains(words), "{set}: {lines}");
        });
    }
}

#[test]
fn every_amendable_setting_always_acts_or_has_its_obstacle_named() {
    let acting = "protocol max_quota max_contribution_bytes collect_secs fetch_secs omission_secs train_secs \
        view_timeout_secs end_tokens grad_clip late late.beta late.outer_lr late.round embedding_lr_ratio optimizer.lr \
        ramp weight_decay decay_tokens shape batch_sequences micro_batch mirrors";
    amend("", "paused=true", |change| {
        let (_, training) = trainer_of(change.new).unwrap();
        let defined = change.new.to_typed().describe();
        for key in amendable_keys() {
            let acts = acting.split(' ').any(|end| key.ends_with(end))
                || defined.iter().any(|one| one.key == key && one.always_acts);
            assert_eq!(
                acts,
                change.obstacle(key, &training).is_none(),
                "{key}: define it with `acts always`, or list it in `obstacle`"
            );
        }
    });
}

#[test]
fn a_rollback_holds_only_on_the_branch_on_which_it_was_written() {
    let config = RunPlan::parse("", &[], Path::new(".")).unwrap().draft().unwrap();
    let on_branch = |branch| {
        let mut chain = ChainState::genesis(&config);
        (chain.agreed.branch, chain.agreed.round) = (branch, Round(40));
        chain
    };
    for (written, checked) in [(0, 0), (3, 3), (0, 3), (3, 0), (3, 13)] {
        let (chain, first_model) = (on_branch(written), Restore::new(Round(0), Hash::default(), 0, 0));
        let mut amendment = Amendment::new(chain.view(&config), config.genesis[0].id, "a spike".to_owned());
        amendment.go_back(chain.view(&config), first_model);
        let refusal = on_branch(checked).check_amendment(&config, &amendment).err();
        assert_eq!(
            refusal.is_some(),
            written != checked,
            "{written} on {checked}: {refusal:?}"
        );
    }
}
