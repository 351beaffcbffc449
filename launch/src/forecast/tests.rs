use std::cmp::Ordering::Greater;
use std::path::Path;

use coordinatorless::sim::{self, Conditions, Lines, Scenario};

use super::advice::{Advice, Adviser};
use super::card::{Card, Pace};
use super::rounds::Sizing;
use super::*;
use crate::run_file::Variants;

const LARGE: &str = "model = '1b'\ntokenizer = 'bytes'\n[training]\nseq_len = 1024\nschedule.total_tokens = 20e9\n";

fn load(text: &str, sets: &[&str]) -> (Variants, RunPlan) {
    let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
    Variants::parse(text, &sets, Path::new(".")).unwrap()
}

fn machine(line: &str, tokens_per_sec: f64) -> Machine {
    Machine {
        line: line.parse().unwrap(),
        ping_ms: 75.0,
        pace: Pace::measured(tokens_per_sec),
        cores: 8,
        max_daily_traffic: None,
        tokens_per_sec,
        card: Card::CPU,
        others: Vec::new(),
    }
}

fn advised(text: &str, sets: &[&str], members: usize, machine: Machine) -> (Forecast, String, Vec<Advice>) {
    let (variants, plan) = load(text, sets);
    let base = Forecast::of(&plan, members, &machine).unwrap();
    let adviser = Adviser::new(&variants, &plan, &machine, &base).unwrap();
    (base.clone(), adviser.warnings().join("\n"), adviser.advice())
}

#[test]
fn the_estimate_has_the_length_of_a_whole_contribution_with_every_codec() {
    for set in [
        "k=16",
        "k=64",
        "k=256",
        "chunk=1024",
        "algorithm=dense",
        "algorithm=int8",
    ] {
        let (_, plan) = load("", &[&format!("training.compression.{set}")]);
        let codec = Scaled::of(&plan.draft().unwrap(), 1).unwrap().codec;
        let (zeros, values) = (vec![0.0; codec.params()], heavy_tailed(codec.params(), 7));
        let shards = codec.encode_with(&zeros, &values, 1).unwrap().shards;
        let (real, planned) = (shards.concat().len() as f64, contribution_bytes(&codec).unwrap() as f64);
        assert!((planned / real - 1.0).abs() < 0.01, "{set}: {planned}, {real}");
    }
}

#[test]
fn steps_end_at_the_first_of_their_limits() {
    let (_, plan) = load(
        "training.max_inner_steps = 40\nmembership.round_batches = 120",
        &["training.scale.member_batches=10"],
    );
    let steps = |members, speed| {
        let forecast = Forecast::of(&plan, members, &machine("20", speed)).unwrap();
        (forecast.steps, forecast.steps_limited_by)
    };
    assert_eq!(steps(2, 1024.0), (40, Limit::MaxInnerSteps));
    assert_eq!(steps(4, 1024.0), (30, Limit::RoundBatches));
    assert_eq!(steps(64, 1024.0), (10, Limit::MemberBatches));
    assert_eq!(steps(4, 256.0), (15, Limit::TrainSecs));
    assert_eq!(steps(4, 1.0), (1, Limit::TrainSecs));
}

#[test]
fn days_are_the_tokens_by_the_speed_of_all_plus_waiting_and_audits() {
    let card = Card::USUAL;
    let (forecast, ..) = advised(
        LARGE,
        &[],
        4,
        Machine {
            card,
            ..machine("100/20", 3000.0)
        },
    );
    let training = 20e9 / (4.0 * 3000.0) / 86_400.0;
    let expected = training * (1.0 / forecast.training_share + 0.11);
    assert!((forecast.days.unwrap() / expected - 1.0).abs() < 1e-3, "{forecast:?}");
    let endless = advised("training.schedule.shape = 'constant'", &[], 4, machine("20", 3000.0));
    assert_eq!((endless.0.rounds, endless.0.days), (None, None));
}

#[test]
fn the_whole_time_has_the_download_the_round_trips_and_the_end() {
    let (_, mut plan) = load(
        "model = '135m'\ntiming.train_secs = 600",
        &["training.schedule.total_tokens=100k"],
    );
    let secs = |plan: &RunPlan, members, ping_ms| {
        let machine = Machine {
            ping_ms,
            ..machine("100/20", 300.0)
        };
        let forecast = Forecast::of(plan, members, &machine).unwrap();
        (86_400.0 * forecast.days.unwrap(), forecast)
    };
    let ((near, forecast), (far, _)) = (secs(&plan, 2, 0.0), secs(&plan, 2, 1000.0));
    let rounds = forecast.rounds.unwrap() as f64;
    assert!(far - near > 4.5 * (rounds + 1.0), "{near}, {far}, {forecast:?}");
    assert!(
        forecast.audit_secs > 0.15 * forecast.train_secs,
        "a round waits for either auditor"
    );
    let alone = 86_400.0 * forecast.days_alone.unwrap();
    assert!((333.0..345.0).contains(&alone), "{alone}");

    plan.from = Some("absent".into());
    let bits = 32.0 * plan.model.param_count() as f64;
    let download = secs(&plan, 2, 0.0).0 - near;
    assert!((1.0..1.2).contains(&(download / (bits / 20e6))), "{download}");
    assert!(secs(&plan, 1, 0.0).1.start_secs < 10.0, "the founder has the model");
}

#[test]
fn warnings_name_what_would_spoil_a_run() {
    let warned = |text, sets, line, speed| advised(text, sets, 8, machine(line, speed)).1;
    assert_eq!(warned(LARGE, &[], "100/20", 3000.0), "");
    let crowded = advised(LARGE, &[], 1000, machine("100/20", 3000.0)).1;
    assert!(
        crowded.contains("admits no more") && crowded.contains("from 256 to 16"),
        "{crowded}"
    );
    assert!(warned(LARGE, &["training.outer_lr=4.6"], "100/20", 3000.0).contains("names training.outer_lr"));
    assert!(warned("model = '1b'", &[], "100/20", 3000.0).contains("murmur init"));
    assert!(warned("training.batch_sequences = 4096", &[], "100/20", 1e6).contains("`mirrors`"));
    assert!(warned(LARGE, &[], "100/0.5", 3000.0).contains("no work would count"));
    assert!(warned(LARGE, &[], "100/20", 30.0).contains("One step takes 274 s"));
    assert!(warned(LARGE, &["rewards.vesting_rounds=32"], "100/20", 3000.0).contains("refuses"));
    let open = ["open=true"];
    assert!(warned(LARGE, &open, "100/20", 3000.0).contains("With 1 validator, the run survives no fault"));
    assert!(warned("", &open, "20", 1e6).contains("with as many keys"));
    assert!(!warned("", &[], "20", 1e6).contains("with as many keys"));
    let (_, warning, advice) = advised("", &[], 8, machine("20", 3000.0));
    assert!(warning.contains("fewer than 40 rounds"), "{warning}");
    assert_eq!(advice[0].forecast.rounds, Some(40));
    assert!(warned(LARGE, &["training.schedule.total_tokens=5e7"], "100/20", 3000.0).contains("fewer than 100 rounds"));
}

#[test]
fn advice_brings_the_model_sooner_whatever_the_run_file_has_fixed() {
    for sets in [
        &[][..],
        &["timing.collect_secs=75", "membership.max_quota=10"],
        &["training.precision=bf16"],
        &["rewards.vesting_rounds=300"],
        &["training.micro_batch=2", "membership.round_batches=60"],
    ] {
        let (base, _, advice) = advised(LARGE, sets, 64, machine("100/20", 3000.0));
        let Advice { settings, forecast, .. } = &advice[0];
        let days_to_loss = |of: &Forecast| of.days.unwrap() * of.token_factor.unwrap();
        assert!(
            base.training_share < 0.5 && days_to_loss(forecast) < 0.7 * days_to_loss(&base),
            "{sets:?}: {base:?}, {advice:?}"
        );
        let changes: Vec<String> = settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let (variants, plan) = load(LARGE, sets);
        let verdict = |plan: &RunPlan| plan.check_economics(false).unwrap();
        assert_eq!(verdict(&variants.with(&changes).unwrap()), verdict(&plan), "{sets:?}");
    }
}

#[test]
fn advice_leaves_a_run_enough_rounds_and_a_good_run_alone() {
    let (.., advice) = advised(
        LARGE,
        &["training.schedule.total_tokens=2e9"],
        64,
        machine("20", 3000.0),
    );
    assert!(advice[0].settings.contains_key("timing.train_secs"), "{advice:?}");
    assert!((200..220).contains(&advice[0].forecast.rounds.unwrap()), "{advice:?}");
    assert_eq!(advice[0].forecast.k, Some(96), "members rather wait than send less");
    let (.., advice) = advised(LARGE, &[], 2, machine("1G", 3000.0));
    assert!(advice.is_empty(), "{advice:?}");
}

#[test]
fn k_is_advised_to_follow_the_line_but_never_to_fall_below_64() {
    let k_for = |line| {
        let (base, _, advice) = advised(LARGE, &["timing.train_secs=600"], 16, machine(line, 200.0));
        let mut advice = advice.into_iter();
        let advice = advice.find(|one| one.settings.keys().eq(&["training.scale.line_mbit"]));
        advice.map(|advice| advice.forecast.k.cmp(&base.k))
    };
    assert_eq!(["5", "20", "100"].map(k_for), [None, None, Some(Greater)]);
}

#[test]
fn members_sum_by_slice_only_if_whole_updates_keep_them_waiting() {
    let (_, plan) = load(LARGE, &[]);
    let fitted = |tokens_per_sec| {
        let machine = machine("100/20", tokens_per_sec);
        let sizing = Sizing::new(&plan, &machine, 32, 128_000_000_000);
        sizing.soonest(sizing.usual_work()).unwrap()
    };
    let (sliced, slow) = (fitted(30_000.0), fitted(100.0));
    assert!(sliced.way.sum_k.is_some(), "{sliced:?}");
    assert_eq!(slow.way.sum_k, None);
}

/// Plays two rounds of a run in the simulator, which gets the size of a contribution and the times of computing.
fn simulated(plan: &RunPlan, forecast: &Forecast, machine: &Machine) -> sim::LineUsage {
    let (config, members) = (plan.draft().unwrap(), forecast.members);
    let round = Scaled::of(&config, members).unwrap();
    let (mut lines, mut conditions) = (Lines::default(), Conditions::default());
    (lines.down_mbit, lines.up_mbit) = (machine.line.down_mbit, machine.line.up_mbit);
    lines.contribution_bytes = forecast.contribution_bytes;
    lines.apply_secs = core_secs(&round.codec, 1.0).1 / f64::from(machine.cores);
    conditions.lines = Some(lines);
    if let Some((slices, bytes)) = round.sums().unwrap() {
        let scale = conditions.scale.insert(Default::default());
        (scale.slices_from, scale.slices, scale.sum_bytes) = (1, slices as u64, bytes / slices as u64);
    }
    let mut scenario = Scenario {
        peers: members,
        rounds: 2,
        batch_secs: machine.pace.step_secs(plan.training.tokens_per_step()),
        timing: config.timing,
        membership: config.membership,
        verification: config.verification,
        ..Scenario::default()
    };
    scenario.membership.round_batches = round.batches;
    let measured = sim::measure(&conditions, &scenario);
    assert!(measured.report.ok, "{:?}", measured.report.violations);
    measured.lines.unwrap()
}

#[test]
fn the_simulator_confirms_bytes_and_the_share_of_training_within_a_fifth() {
    for (model, members, line, speed, set) in [
        ("1b", 4, "100/20", 300.0, "timing.train_secs=60"),
        ("1b", 8, "50/500", 3000.0, "training.compression.k=256"),
        ("1b", 16, "1000/100", 1024.0, "membership.round_batches=160"),
        ("135m", 16, "100/20", 1024.0, "training.max_inner_steps=10"),
        ("135m", 24, "100/20", 1000.0, "timing.train_secs=10"),
        ("135m", 26, "100/20", 1000.0, "training.scale.slices_from=25"),
        ("1b", 8, "100/20", 300.0, "training.scale.slices_from=1"),
        ("demo", 8, "16/1", 4000.0, "timing.train_secs=60"),
    ] {
        // The simulator's audits move no bytes.
        let (_, plan) = load("verification.audit_permille = 0", &[&format!("model={model}"), set]);
        let machine = machine(line, speed);
        let forecast = Forecast::of(&plan, members, &machine).unwrap();
        let usage = simulated(&plan, &forecast, &machine);
        let ratios = [
            usage.mean_upload_bytes / forecast.up_bytes as f64,
            usage.training_share / forecast.training_share,
            usage.counted_share,
        ];
        println!("{model}, {members} members, {line}: simulated by planned {ratios:.2?}");
        assert!(
            ratios.iter().all(|ratio| (0.8..=1.2).contains(ratio)),
            "{forecast:?}, {usage:?}"
        );
    }
}

#[test]
fn the_length_is_told_for_the_members_of_the_run_file() {
    let told = |sets: &[&str]| {
        let plan = load("", sets).1;
        let told = Expected::of(&plan).and_then(|expected| length_in_words(&plan, &expected));
        told.unwrap_or_else(|error| error.to_string())
    };
    for (sets, words) in [
        (&[][..], "is planned for 1,843,200 tokens. For 4 members"),
        (&[], "it has 30 rounds"),
        (&["plan.members=2"], "it has 60 rounds"),
        (&["plan.card=4090", "plan.line=50M"], "an RTX 4090 and 50 Mbit/s down"),
        (&["plan.tokens_per_sec=2.5k"], "2500 tokens a second"),
        (&["training.schedule.shape=constant"], "a round takes about"),
        (&["model=1b", "plan.line=0.5"], "would miss their deadline"),
        (
            &["plan.members=0"],
            "plan.members = 0: expected a number from 1 to 1024",
        ),
        (&[], "One such computer alone would take"),
        (&["plan.card=h100", "plan.ping_ms=300ms"], "alone would finish sooner"),
        (&["plan.ping_ms=-1"], "in milliseconds"),
        (&["plan.cores=1.5"], "1 to 4096"),
        (&["plan.tokens_per_sec=nan"], "measures it"),
        (&["plan.card=voodoo"], "rtx4090"),
        (&["plan.card=4060,4090,4060"], "an RTX 4090 or an RTX 4060 and"),
        (&["plan.card=4090,"], "is unknown"),
        (&["plan.peers=2"], "has only members"),
    ] {
        assert!(told(sets).contains(words), "{}", told(sets));
    }
}

#[test]
fn the_largest_runs_sum_by_slice_too() {
    let (_, plan) = load(LARGE, &[]);
    let machine = machine("100/20", 30_000.0);
    for members in [256, 257, 1024] {
        let sizing = Sizing::new(&plan, &machine, members, 500_000_000_000);
        assert!(
            sizing.soonest(sizing.usual_work()).unwrap().way.sum_k.is_some(),
            "{members}"
        );
    }
}

#[test]
fn one_computer_needs_fewer_tokens_for_the_loss_of_a_team() {
    let [one, few, many] = [1, 4, 64].map(|members| advised(LARGE, &[], members, machine("1G", 3000.0)).0);
    assert_eq!(one.days_alone_to_loss, one.days_alone.map(|days| [days; 2]));
    assert_eq!(many.days_alone, one.days_alone, "this field compares equal tokens");
    assert!(Some(1.0) < few.token_factor && few.token_factor < many.token_factor);
    let [shortest, longest] = many.days_alone_to_loss.unwrap();
    assert!((shortest..longest).contains(&(many.days_alone.unwrap() / many.token_factor.unwrap())));
    assert_eq!(
        [[3.0, 12.0], [1.0, 3.0]].map(range_of_days),
        ["3 to 12 days", "24 hours to 3 days"]
    );
}

#[test]
fn the_daily_traffic_covers_that_of_an_idle_member() {
    // Paused runs of real peers took these bytes in a day.
    for (members, measured) in [(3, 304e6), (3, 414e6), (16, 3742e6)] {
        let planned = Exchange::of(members, 0, None).daily_traffic(3600.0) as f64;
        assert!(
            (1.0 / 1.5..1.5).contains(&(measured / planned)),
            "{planned} for {members}"
        );
    }
}

#[test]
fn one_computer_takes_the_best_preset_that_it_holds() {
    let forecast = |model: &str, card: &str| {
        let sets = [
            &format!("model={model}"),
            "training.precision=bf16",
            "training.schedule.total_tokens=2e11",
        ];
        let (_, plan) = load(&format!("plan.card = '{card}'\n{LARGE}"), &sets);
        Forecast::of(&plan, 8, &Expected::of(&plan).unwrap().machine(&plan)).unwrap()
    };
    let too_small = forecast("135m", "4090");
    let best = too_small.best_alone.unwrap();
    assert!(
        best.preset.is_some() && best.days[1] < too_small.days_alone_to_loss.unwrap()[0],
        "{best:?}"
    );
    assert!((best.speedup_range[0]..best.speedup_range[1]).contains(&best.speedup));
    assert!(too_small.rtx4090_alone.is_none());

    let small_cards = forecast("qwen3-0.6b", "4060");
    let (own, large) = (small_cards.best_alone.unwrap(), small_cards.rtx4090_alone.unwrap());
    assert_eq!((own.preset, large.preset), (None, Some("1b")));
    assert!((own.days[0] / small_cards.days_alone_to_loss.unwrap()[0] - 1.0).abs() < 1e-9);
    assert!(large.speedup < own.speedup / 4.0, "{large:?}, {own:?}");
    assert_eq!(
        forecast("16m", "4090").best_alone.unwrap().preset,
        None,
        "the law ranks no small model"
    );
}
