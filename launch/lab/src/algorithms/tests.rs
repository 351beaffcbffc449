//! Every algorithm learns, gives the same result again, and survives missing workers and attackers.

use std::path::PathBuf;
use std::sync::Mutex;

use datasets::{Dataset, PrepareOptions, prepare};
use toml::Table;
use trainer::config::{AggregationRule, OptimizerConfig, OptimizerKind, Precision};

use super::attack::Attack;
use super::plan::{Arm, Kind, Plan, Series, Setting, Task, Trouble};
use super::report::Report;
use super::runner::{Bench, Progress};
use super::simulate::{Data, Outcome, Point, simulate};

/// A language that can be learned in seconds: a few words in a fixed grammar.
fn text(folder: &tempfile::TempDir) -> PathBuf {
    let words = [
        "light ", "over ", "the ", "slow ", "river ", "and ", "under ", "stones ",
    ];
    let mut state = 7u32;
    let sentence = |_| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        format!(
            "{}{}{}\n",
            words[(state >> 29) as usize],
            words[2],
            words[(state >> 26 & 7) as usize]
        )
    };
    let path = folder.path().join("text.txt");
    std::fs::write(&path, (0..6000).map(sentence).collect::<String>()).unwrap();
    path
}

fn data(folder: &tempfile::TempDir) -> Data {
    // libtorch's threads would wait for one another when many tests run at once.
    trainer::local_round::set_threads(1);
    let out = folder.path().join("data");
    let options = PrepareOptions {
        seq_len: 32,
        held_out_permille: 50,
        ..PrepareOptions::default()
    };
    let (manifest, _) = prepare(&[text(folder)], &out, &options).unwrap();
    Data::new(Dataset::open(&out, &manifest.root()).unwrap(), 20).unwrap()
}

fn setting() -> Setting {
    Setting {
        model: "demo".to_owned(),
        tokenizer: None,
        workers: 3,
        inner_steps: 5,
        batch_sequences: 2,
        seq_len: 32,
        rounds: 6,
        precision: Precision::Fp32,
        seed: 1,
        momentum: None,
        linear_decay: None,
        shape: toml::Table::new(),
    }
}

fn task(kind: Kind, lr: f64, trouble: Trouble) -> Task {
    Task {
        setting: setting(),
        arm: "arm".to_owned(),
        kind,
        lr,
        training: Table::new(),
        trouble,
    }
}

fn sparse() -> Kind {
    Kind::Sparse {
        optimizer: OptimizerKind::Muon,
        carry: false,
        accumulator: true,
        k: 256,
        k_last: None,
        beta: 0.95,
        outer_lr: 2.0,
        outer_momentum: 0.0,
        rotate: true,
        variant: Default::default(),
    }
}

/// Sends as many values in total as `sparse`, but most of them in the first rounds.
fn thinning() -> Kind {
    let mut kind = sparse();
    if let Kind::Sparse { k, k_last, .. } = &mut kind {
        (*k, *k_last) = (448, Some(64));
    }
    kind
}

#[test]
#[ignore = "nightly"]
fn every_algorithm_learns_and_does_the_same_again() {
    let folder = tempfile::tempdir().unwrap();
    let data = data(&folder);
    let (muon, adamw) = (OptimizerKind::Muon, OptimizerKind::AdamW);
    let carrying = Kind::Sparse {
        optimizer: adamw,
        carry: true,
        accumulator: false,
        k: 256,
        k_last: None,
        beta: 0.95,
        outer_lr: 2.0,
        outer_momentum: 0.0,
        rotate: true,
        variant: Default::default(),
    };
    let kinds = [
        (Kind::Ddp { optimizer: muon }, 4e-3, 4.0),
        (
            Kind::Diloco {
                optimizer: adamw,
                int8: false,
            },
            4e-3,
            4.0,
        ),
        (
            Kind::Diloco {
                optimizer: adamw,
                int8: true,
            },
            4e-3,
            1.001,
        ),
        (Kind::Demo { k: 32 }, 1e-3, 0.02),
        (sparse(), 4e-3, 0.08),
        (carrying, 4e-3, 0.08),
        (thinning(), 4e-3, 0.08),
    ];
    for (kind, lr, most_bytes) in kinds {
        let task = task(kind, lr, Trouble::default());
        let outcome = simulate(&task, &data, &|_| ()).unwrap();
        assert!(outcome.loss() < 3.8, "{:?}: {}", task.kind, outcome.loss());
        let bytes = outcome.contribution_bytes / outcome.params as f64;
        assert!(bytes <= most_bytes * 1.01, "{:?}: {bytes}", task.kind);
        let exchanges = outcome.points.last().unwrap().exchanges;
        let steps = u64::from(task.training().unwrap().max_inner_steps);
        assert_eq!(exchanges * steps, 6 * 5, "{:?}", task.kind);
        // Only these kinds are repeated, because the others use the same code.
        if matches!(
            task.kind,
            Kind::Ddp { .. } | Kind::Diloco { int8: true, .. } | Kind::Sparse { carry: true, .. }
        ) {
            let again = simulate(&task, &data, &|_| ()).unwrap();
            assert_eq!(again.points, outcome.points, "{:?}", task.kind);
        }
    }
}

#[test]
fn an_arm_changes_single_settings_and_unknown_ones_are_refused() {
    let with = |text: &str| Task {
        training: text.parse().unwrap(),
        ..task(sparse(), 4e-3, Trouble::default())
    };
    let found = with("batch_sequences = 1\noptimizer.ramp.last = 2").training().unwrap();
    let OptimizerConfig { lr, ramp, .. } = found.optimizer;
    assert_eq!((found.batch_sequences, lr, ramp.unwrap().last), (1, 4e-3, 2.0));
    let error = with("optimizer.rmap = {}").training().unwrap_err().to_string();
    assert!(error.contains("unknown field `rmap`"), "{error}");
}

#[test]
#[ignore = "nightly"]
fn missed_rounds_are_made_up_for_and_one_liar_is_held_to_the_median() {
    let folder = tempfile::tempdir().unwrap();
    let data = data(&folder);
    let run = |trouble| simulate(&task(sparse(), 4e-3, trouble), &data, &|_| ()).unwrap();
    let calm = run(Trouble::default());
    let missing = run(Trouble {
        dropout_permille: 300,
        ..Trouble::default()
    });
    let (last, calm_last) = (missing.points.last().unwrap(), calm.points.last().unwrap());
    assert!(
        last.exchanges > calm_last.exchanges && last.tokens >= calm_last.tokens,
        "{last:?}"
    );
    assert!(missing.loss() < 3.8, "{}", missing.loss());
    let lie = |rule| Trouble {
        attackers: 1,
        attack: Some(Attack::Thousandfold),
        rule,
        ..Trouble::default()
    };
    let (open, held) = (run(lie(AggregationRule::Mean)), run(lie(AggregationRule::MedianNorm)));
    assert!(
        open.diverged.is_some(),
        "the plain mean goes where the liar wants: {}",
        open.loss()
    );
    assert!(held.loss() < 4.5, "{}", held.loss());
}

#[test]
fn a_bench_that_was_stopped_goes_on_with_what_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    let setting = Setting { rounds: 2, ..setting() };
    let arm = |name: &str, kind: Kind| Arm {
        name: name.to_owned(),
        kind,
        lrs: vec![2e-3, 4e-3],
        seeds: None,
        training: Table::new(),
    };
    let series = Series {
        setting,
        arms: vec![
            arm(
                "ddp Muon",
                Kind::Ddp {
                    optimizer: OptimizerKind::Muon,
                },
            ),
            arm("sparse", sparse()),
        ],
        troubles: vec![(
            "sparse".to_owned(),
            Trouble {
                dropout_permille: 300,
                ..Trouble::default()
            },
        )],
    };
    let bench = Bench {
        plan: Plan { series: vec![series] },
        data: vec![data(&folder)],
        folder: folder.path().join("bench"),
        jobs: 2,
    };
    let computed = Mutex::new(Vec::new());
    let note = |news: Progress<'_>| {
        if let Progress::Point(task, _) = news {
            computed.lock().unwrap().push(task.arm.clone());
        }
    };
    let outcomes = bench.run(&note).unwrap();
    assert_eq!(outcomes[0].len(), 5);
    let files: Vec<_> = std::fs::read_dir(bench.folder.join("runs"))
        .unwrap()
        .map(|file| file.unwrap().path())
        .collect();
    assert_eq!(files.len(), 5);
    let one = files
        .iter()
        .find(|path| path.to_string_lossy().contains("ddp"))
        .unwrap();
    std::fs::write(one, "torn").unwrap();
    computed.lock().unwrap().clear();
    let again = bench.run(&note).unwrap();
    let points = |outcomes: &[Vec<Outcome>]| outcomes[0].iter().map(|o| o.points.clone()).collect::<Vec<_>>();
    assert_eq!(points(&again), points(&outcomes));
    let computed = computed.lock().unwrap();
    assert!(
        !computed.is_empty() && computed.iter().all(|arm| arm == "ddp Muon"),
        "{computed:?}"
    );
    let report = Report::new(&bench.plan.series[0], &again[0]);
    let markdown = report.markdown();
    assert!(
        markdown.contains("| ddp Muon | ") && markdown.contains("30% of rounds missed"),
        "{markdown}"
    );
    let points: usize = again[0].iter().map(|outcome| outcome.points.len()).sum();
    assert_eq!(report.csv().lines().count(), 1 + points);
    let [ddp, sparse] = &report.best()[..] else {
        panic!("two arms")
    };
    assert!(
        report.seconds(ddp.first(), 10.0) > 5.0 * report.seconds(sparse.first(), 10.0),
        "slow links are what sparse is for"
    );
}

#[test]
fn the_best_learning_rate_has_the_lowest_mean_loss_over_all_seeds() {
    let series = Series {
        setting: setting(),
        arms: vec![Arm {
            name: "sparse".to_owned(),
            kind: sparse(),
            lrs: vec![2e-3, 4e-3],
            seeds: 2.try_into().ok(),
            training: Table::new(),
        }],
        troubles: Vec::new(),
    };
    let ended = |(task, loss)| Outcome {
        task,
        params: 1,
        points: vec![Point {
            tokens: 1,
            exchanges: 1,
            bytes: 1.0,
            loss,
        }],
        contribution_bytes: 1.0,
        work_seconds: 1.0,
        kept: Default::default(),
        diverged: None,
    };
    let outcomes: Vec<_> = series
        .trials()
        .into_iter()
        .zip([1.0, 3.0, 1.4, 1.6])
        .map(ended)
        .collect();
    let seeds: Vec<u64> = outcomes.iter().map(|one| one.task.setting.seed).collect();
    assert_eq!(seeds, [1, 2, 1, 2]);
    let markdown = Report::new(&series, &outcomes).markdown();
    assert!(
        markdown.contains("| sparse | 0.004 |") && markdown.contains("| 2 | 1.500 ± 0.141 |"),
        "{markdown}"
    );
}
