//! Speed tests on a GPU. Each test runs itself again in a process that has the simulated GPU, and none depends on the
//! machine's speed.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use coordinatorless::chain::speed_tests::{AcceptedClaim, OpeningChallenge, SpeedTest};
use coordinatorless::node::TrainerEvent;
use coordinatorless::protocol::event::SpeedTask;
use coordinatorless::types::{PeerId, Round};
use gradient_verify::speed::{ChainSpec, Challenge, RUN_SAMPLES, answer, max_depth, verify};
use murmur::peer::speed_test::{Prover, Task, start};
use tch::Device;
use trainer::config::Precision;
use trainer::device::{allow_tf32, gpus};

use crate::common::gpu::{Gpu, counters};
use crate::common::stderr;

const ME: PeerId = PeerId([3; 32]);
const GPU: Device = Device::Cuda(0);
/// Marks the process that has the simulated GPU.
const INSIDE: &str = "SPEED_TEST_INSIDE";

/// Runs `work` in another process of the calling test, on `gpu`. Returns whether this is the first process.
fn on(gpu: &Gpu, home: &Path, work: impl FnOnce()) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        trainer::local_round::set_threads(1);
        assert_eq!(gpus(), 1);
        work();
        return false;
    }
    let of_murmur = gpu.command(home, &[]);
    let mut again = Command::new(of_murmur.get_program());
    again.envs(of_murmur.get_envs().filter_map(|(name, value)| Some((name, value?))));
    again
        .env(INSIDE, "1")
        .current_dir(home)
        .arg(std::env::current_exe().unwrap());
    let output = again
        .args(["--exact", std::thread::current().name().unwrap()])
        .output()
        .unwrap();
    let told = String::from_utf8_lossy(&output.stdout);
    assert!(told.contains("1 passed"), "{told}{}", stderr(&output));
    true
}

/// Takes a speed test as a peer does, and checks the proof as the others do. `between` runs before the opening. Returns
/// the side of the first chain, which tells the device.
fn proves_its_speed(precision: Precision, between: impl FnOnce()) -> u32 {
    let mut prover = Prover::new(ME, precision, GPU);
    let (requested_in, seed) = (Round(7), [5; 32]);
    let order = SpeedTask {
        branch: 0,
        requested_in,
        seed,
        until: 0,
    };
    // The first link is computed however long it takes, if a failed attempt on the GPU has left any time.
    let deadline = Instant::now() + Duration::from_secs(5);
    let Some(TrainerEvent::SpeedAnswered(claim)) = prover.take(Task::Prove { order, deadline }) else {
        panic!("no claim")
    };
    let (since, drawn) = (Round(8), [6; 32]);
    let test = SpeedTest {
        member: ME,
        requested_in,
        seed,
        claim: Some(AcceptedClaim {
            since,
            chains: claim.chains.clone(),
            root: claim.root,
        }),
        opening: Some(OpeningChallenge { since, seed: drawn }),
    };
    between();
    let Some(TrainerEvent::SpeedOpened { opening, .. }) = prover.take(Task::Open(Box::new(test.clone()))) else {
        panic!("no opening")
    };
    let challenge = Challenge::of_run(&test, precision).unwrap();
    verify(&challenge, &claim.root, &drawn, RUN_SAMPLES, &opening).unwrap();
    claim.chains[0].side
}

#[test]
fn a_gpu_passes_in_a_tf32_run_and_if_cublas_splits_bf16_sums() {
    let home = tempfile::tempdir().unwrap();
    on(&Gpu::simulated().with("SPLIT_BF16", 1), home.path(), || {
        assert_eq!(proves_its_speed(Precision::Bf16, || ()), 2048);
        allow_tf32(true);
        assert_eq!(proves_its_speed(Precision::Tf32, || ()), 2048);
    });
}

#[test]
fn the_cpu_stands_in_for_a_full_gpu() {
    let home = tempfile::tempdir().unwrap();
    on(&super::shared_gpu(), home.path(), || {
        let leave_free = |bytes| super::leave_free(Path::new("."), bytes);
        assert_eq!(proves_its_speed(Precision::Fp32, || leave_free(0.0)), 2048);
        // The factors of side 2048 fit, and their product does not.
        leave_free(40e6);
        assert_eq!(proves_its_speed(Precision::Fp32, || ()), 256);
    });
}

#[test]
fn a_gpu_gives_the_bits_of_a_cpu_and_sends_two_bytes_for_each_number() {
    const SIDE: usize = 256;
    const LINKS: [usize; 3] = [1, 2, 5];
    let home = tempfile::tempdir().unwrap();
    let gpu = Gpu::simulated().with("SPLIT_BF16", 1).with("REPORT", "counters.json");
    let is_first = on(&gpu, home.path(), || {
        for (precision, tf32) in [
            (Precision::Fp32, false),
            (Precision::Fp32, true),
            (Precision::Bf16, false),
        ] {
            allow_tf32(tf32);
            let depth = max_depth(precision).min(3);
            let chains = LINKS.map(|links| ChainSpec {
                side: SIDE,
                products: links * depth,
                depth,
            });
            let challenge = Challenge::new(ME, &[5; 32], precision, &chains).unwrap();
            let root = |device| answer(&challenge, &start(device)).unwrap().root();
            assert_eq!(root(GPU), root(Device::Cpu), "{precision:?} {tf32}");
        }
    });
    if is_first {
        let numbers = 3 * LINKS.iter().sum::<usize>() * SIDE * SIDE;
        assert_eq!(counters(&home.path().join("counters.json"))["downloaded"], 2 * numbers);
    }
}
