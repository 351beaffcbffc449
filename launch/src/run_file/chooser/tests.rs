use trainer::config::{RampConfig, TrainingConfig};

use crate::run_file::tests::{parse, refused};

const LONG: &str = "training.schedule.total_tokens=14745600";

#[test]
fn outer_lr_and_beta_change_during_a_run_unless_one_of_them_is_given() {
    let chosen = |sets: &[&str]| {
        let training = parse("", sets).unwrap().training;
        [1, 1000].map(|round| training.outer_lr_and_beta(round))
    };
    assert_eq!(chosen(&[]), [(4.6, 0.5), (2.1, 0.95)]);
    assert_eq!(chosen(&["training.compression.k=64"]), [(7.0, 0.5), (2.1, 0.95)]);
    for k in ["training.compression.k=1024", "training.compression.k=4096"] {
        assert_eq!(chosen(&[k])[0], (1.9, 0.5));
    }
    assert_eq!(chosen(&["training.late.beta=0.9"]), [(4.6, 0.5), (2.1, 0.9)]);
    assert_eq!(chosen(&["training.outer_lr=1.5"]), [(1.5, 0.6); 2]);
    assert_eq!(chosen(&[LONG, "training.outer_lr=1.5"]), [(1.5, 0.85); 2]);
    assert_eq!(chosen(&["training.compression.beta=0.7"]), [(4.0, 0.7); 2]);
    assert_eq!(chosen(&[LONG, "training.compression.rotate=false"]), [(2.0, 0.95); 2]);
    assert_eq!(chosen(&["training.algorithm=diloco"]).map(|(rate, _)| rate), [0.7; 2]);
    assert_eq!(
        chosen(&["training.outer_lr=3", "training.late={}"]),
        [(3.0, 0.5), (2.1, 0.95)]
    );
    assert!(refused("", &["training.late.round=1"]).contains("at least 2"));
}

#[test]
fn long_rounds_get_sketches_a_wider_bound_for_traces_and_time_for_probes() {
    let of = |sets: &[&str]| {
        let config = parse("", sets).unwrap().draft().unwrap();
        let sketched = coordinatorless::chain::audits::sketched_steps(&config);
        (
            sketched,
            config.verification.trace_bound,
            config.verification.verdict_rounds,
        )
    };
    let (bf16, long) = ("training.precision=bf16", "training.max_inner_steps=60");
    assert_eq!(of(&[]), (15, 1e-3, 10));
    assert_eq!(of(&[bf16]), (15, 0.3, 10));
    assert_eq!(of(&[long]), (60, 1e-3, 10));
    assert_eq!(of(&[bf16, long]), (60, 0.8, 16));
    // Points must not become final before a dispute can end.
    assert_eq!(of(&[bf16, long, "rewards.vesting_rounds=20"]), (60, 0.8, 8));
    // Their accumulators are zeros, which nobody has to send.
    assert_eq!(of(&["training.algorithm=diloco"]).0, 0);
    assert_eq!(of(&["verification.audit_permille=0"]).0, 0);
}

#[test]
fn the_rates_are_told_for_the_first_and_last_round() {
    assert_eq!(
        parse("", &[]).unwrap().rates_in_words(Some(30)),
        "outer_lr = 4.6 and compression.beta = 0.5 at first, and with 3.2 and 0.76 by round 30"
    );
    let endless = parse("", &["training.schedule.shape=constant"])
        .unwrap()
        .rates_in_words(None);
    assert!(endless.ends_with("2.1 and 0.95 by round 240"), "{endless}");
}

#[test]
fn the_optimizer_is_tuned_for_sparse_rounds_that_start_afresh() {
    let chosen = |set: &str| {
        let optimizer = parse("", &[set]).unwrap().training.optimizer;
        (optimizer.embedding_eps, optimizer.ramp)
    };
    let ramp = Some(RampConfig::default());
    assert_eq!(chosen("training.batch_sequences=4"), (Some(5.0 / 512.0), ramp));
    assert!(
        chosen("tokenizer=gpt2")
            .0
            .is_some_and(|eps| (4e-4..5e-4).contains(&eps))
    );
    assert_eq!(chosen("training.optimizer.embedding_eps=1e-8"), (Some(1e-8), ramp));
    assert_eq!(chosen("training.compression.algorithm=dense"), (None, None));
    assert!(refused("", &["training.optimizer.ramp.steps=0"]).contains("at least 1"));
}

#[test]
fn audits_in_bf16_allow_more_if_the_run_has_a_ramp() {
    let bound = |codec: &str| {
        let plan = parse("training.precision = \"bf16\"", &[codec]).unwrap();
        plan.shared.verification.max_distance
    };
    assert_eq!(bound("training.compression.algorithm=sparse"), 0.24);
    assert_eq!(bound("training.compression.algorithm=dense"), 0.12);
}

#[test]
fn a_run_still_fits_its_file_if_an_older_version_made_other_choices() {
    let plan = parse("", &[]).unwrap();
    let mut older = plan.clone();
    older.training = TrainingConfig::default();
    assert_ne!(older.training, plan.training);
    let config = older.draft().unwrap();
    plan.must_fit(&config).unwrap();
    for other in ["training.outer_lr=1.5", "training.optimizer.lr=0.001"] {
        assert!(parse("", &[other]).unwrap().must_fit(&config).is_err(), "{other}");
    }
    let diloco = |rate: &[&str]| parse("training.algorithm = \"diloco\"", rate).unwrap();
    let config = diloco(&["training.outer_lr=0.5"]).draft().unwrap();
    diloco(&["training.outer_lr=0.5"]).must_fit(&config).unwrap();
    assert!(diloco(&[]).must_fit(&config).is_err());
}

#[test]
fn a_setting_follows_the_members_unless_the_run_file_fixes_it() {
    let chosen = |sets: &[&str]| {
        let scale = parse("", sets).unwrap().draft().unwrap().to_typed().scale;
        (scale.member_batches, scale.line_mbit, scale.outer_noise)
    };
    assert_eq!(chosen(&[]), (15, 20.0, 0.6));
    assert_eq!(chosen(&["training.max_inner_steps=40"]), (40, 20.0, 0.6));
    assert_eq!(chosen(&["membership.round_batches=100"]), (0, 20.0, 0.6));
    assert_eq!(chosen(&["training.compression.k=64"]), (15, 0.0, 0.6));
    assert_eq!(chosen(&["training.outer_lr=3"]), (15, 0.0, 0.0));
    assert_eq!(chosen(&["training.algorithm=diloco"]), (15, 0.0, 0.0));
    let both = ["training.compression.k=64", "training.scale.line_mbit=2.5"];
    assert_eq!(chosen(&both), (15, 2.5, 0.6));
    for (wrong, words) in [
        ("line_mbit=-1", "line_mbit = -1: 0 to 1000000"),
        (
            "member_batches=1.5",
            "scale.member_batches: invalid type: floating point `1.5`, expected a whole number",
        ),
        ("outer_noise=nan", "outer_noise = NaN: 0 to 4"),
        ("members=9", "expected one of `member_batches`, `line_mbit`"),
    ] {
        let message = refused("", &[&format!("training.scale.{wrong}")]);
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn a_small_new_model_gets_a_first_momentum_and_other_runs_must_ask_for_it() {
    let share = |sets: &[&str]| {
        parse("", sets)
            .unwrap()
            .draft()
            .unwrap()
            .to_typed()
            .scale
            .first_momentum
    };
    assert_eq!([share(&[]), share(&["model=5m", "training.outer_lr=2"])], [0.015; 2]);
    for other in [
        "model=135m",
        "training.precision=bf16",
        "training.algorithm=diloco",
        "training.optimizer.kind=adamw",
        "training.optimizer.momentum=0.95",
        "training.scale.first_momentum=0",
    ] {
        assert_eq!(share(&[other]), 0.0, "{other}");
    }
    let asked = "training.scale.first_momentum=0.01";
    assert_eq!(share(&[asked, "model=135m"]), 0.01);
    for (wrong, words) in [
        ("training.optimizer.kind=sgd", "needs training.optimizer.kind"),
        ("training.optimizer.state=carry", "state = \"reset\""),
        ("training.scale.first_momentum=1", "0 to 0.5"),
    ] {
        let message = refused("verification.audit_permille = 0", &[asked, wrong]);
        assert!(
            message.contains("first_momentum") && message.contains(words),
            "{message}"
        );
    }
}

#[test]
fn a_run_fits_its_file_unless_the_file_names_another_scale() {
    let config = parse("", &["training.scale.line_mbit=100"]).unwrap().draft().unwrap();
    let fits = |sets: &[&str]| parse("", sets).unwrap().must_fit(&config).is_ok();
    assert!(fits(&[]) && fits(&["training.scale.line_mbit=100"]));
    assert!(!fits(&["training.scale.line_mbit=20"]));
}
