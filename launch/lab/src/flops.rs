//! `murmur-lab flops`: floating-point operations a second that this machine can prove by speed tests. In a speed test a
//! peer computes the matrix products of a challenge, commits to all results by one hash, and then opens some of them,
//! which a verifier computes again.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use coordinatorless::node::Lottery;
use coordinatorless::types::PeerId;
use gradient_verify::speed::{ChainSpec, Challenge, SAMPLES, answer, max_depth, miss_probability, verify};
use murmur::device::{device, threads};
use murmur::peer::lottery::Entrant;
use murmur::peer::speed_test::start;
use observer::output::print_json;
use serde::Serialize;
use serde_json::json;
use tch::Device;
use trainer::config::Precision;
use trainer::local_round::set_threads;

use crate::peak::Peak;

/// Sides of the matrices on a CPU. Each size gets an equal share of the time. Other devices use the larger
/// `SIDES_ELSEWHERE`.
const SIDES: [usize; 3] = [512, 1024, 2048];
const SIDES_ELSEWHERE: [usize; 2] = [2048, 4096];
/// Number of matrix products between two hashes of the results in bf16; in fp32 every product is hashed. A GPU computes
/// more of them in a row (`DEPTH_ELSEWHERE`), because it has to wait for each hash.
const DEPTH: usize = 4;
const DEPTH_ELSEWHERE: usize = 32;

/// Arguments of `murmur-lab flops`.
#[derive(Debug, Args)]
pub struct FlopsArgs {
    /// Approximate seconds that one challenge takes; there are two for each precision.
    #[arg(long, default_value_t = 10.0, value_name = "N", value_parser = seconds)]
    seconds: f64,
    /// Number of peer ids that this machine answers for at once, after a test with a single id.
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u8).range(2..=16))]
    ids: u8,
    /// Threads to compute with [default: all cores].
    #[arg(long, env = "MURMUR_THREADS", value_name = "N")]
    threads: Option<usize>,
    /// Where to compute: cpu, cuda, cuda:N or auto.
    #[arg(long, env = "MURMUR_DEVICE", default_value = "auto")]
    device: String,
    /// One JSON object on stdout.
    #[arg(long)]
    json: bool,
}

/// Parses the seconds of a challenge.
fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text
        .parse::<f64>()
        .ok()
        .filter(|seconds| (0.1..=600.0).contains(seconds));
    seconds.ok_or_else(|| "expected 0.1 to 600 seconds".to_owned())
}

/// One challenge, answered and verified.
#[derive(Debug, Serialize)]
struct Row {
    precision: &'static str,
    /// The number of ids for which this machine answers challenges at the same time.
    ids: usize,
    flops: f64,
    /// Time from the challenge to the commitment.
    seconds: f64,
    gflops: f64,
    /// `gflops` divided by the machine's peak rate of matrix products.
    peak_share: f64,
    commitment_bytes: usize,
    opening_bytes: usize,
    opening_secs: f64,
    verify_secs: f64,
    /// Verification time divided by the time of the answer (`seconds`).
    verify_share: f64,
}

/// One lottery, played and verified.
#[derive(Debug, Serialize)]
struct Played {
    gflops: f64,
    verify_secs: f64,
}

fn played((device, threads): (Device, usize), seconds: f64) -> Result<Option<Played>> {
    let (key, challenge) = (PeerId([1; 32]), [5; 32]);
    let entrant = Entrant::new(key, vec![device], threads);
    let deadline = Instant::now() + Duration::from_secs_f64(seconds);
    let Some(proof) = entrant.play(&challenge, deadline, &|| true) else {
        return Ok(None);
    };
    let began = Instant::now();
    ensure!(
        entrant.check(&challenge, &key, &proof),
        "this device computes other rows than the verifier"
    );
    Ok(Some(Played {
        gflops: proof.operations() as f64 / seconds / 1e9,
        verify_secs: began.elapsed().as_secs_f64(),
    }))
}

/// Answers challenges for one peer id and for several at once, verifies the answers and prints the report.
pub fn run(args: &FlopsArgs) -> Result<()> {
    let device = device(Some(&args.device))?;
    let threads = threads(args.threads)?;
    let peak = Peak::measure(device, threads);
    let mut rows = Vec::new();
    for precision in [Precision::Fp32, Precision::Bf16] {
        let chains = chains(precision, device, args.seconds)?;
        rows.push(answered(precision, &chains, (device, threads), 1, &peak)?.remove(0));
        rows.extend(answered(
            precision,
            &chains,
            (device, threads),
            usize::from(args.ids),
            &peak,
        )?);
    }
    let lottery = played((device, threads), args.seconds)?;
    if args.json {
        return print_json(
            &json!({"lottery": lottery, "device": args.device, "threads": threads, "samples": SAMPLES, "missed_tenth": miss_probability(0.1, SAMPLES), "rows": rows}),
        );
    }
    match &lottery {
        Some(Played { gflops, verify_secs }) => {
            println!("lottery: {gflops:.1} GFLOP/s shown, with a typical error of 18%; verified in {verify_secs:.3} s")
        }
        None => println!("lottery: the time was too short for a proof"),
    }
    println!("The chains of protocol 16 and older:");
    for row in &rows {
        let beside = match row.ids {
            1 => "alone".to_owned(),
            ids => format!("one of {ids} ids at once"),
        };
        println!(
            "{}, {beside}: {:.1} GFLOP/s verified ({:.0}% of the matmul peak): {:.0} GFLOP in {:.2} s; commitment {} bytes, opening {:.2} MB made in {:.2} s, verified in {:.2} s ({:.1}% of the answer's time)",
            row.precision,
            row.gflops,
            100.0 * row.peak_share,
            row.flops / 1e9,
            row.seconds,
            row.commitment_bytes,
            row.opening_bytes as f64 / 1e6,
            row.opening_secs,
            row.verify_secs,
            100.0 * row.verify_share
        );
    }
    println!(
        "{SAMPLES} rows were computed again: who leaves out a tenth of the work is missed with probability {:.2}%",
        100.0 * miss_probability(0.1, SAMPLES)
    );
    Ok(())
}

/// Returns chains of matrix products that take about `seconds` on this machine, estimated from a few products of each
/// size.
fn chains(precision: Precision, device: Device, seconds: f64) -> Result<Vec<ChainSpec>> {
    let cpu = device == Device::Cpu;
    let (sides, depth) = match cpu {
        true => (&SIDES[..], DEPTH),
        false => (&SIDES_ELSEWHERE[..], DEPTH_ELSEWHERE),
    };
    let depth = depth.min(max_depth(precision));
    let chain = |&side: &usize| {
        let spec = |links: usize| ChainSpec {
            side,
            products: links * depth,
            depth,
        };
        let time = |links: usize| -> Result<f64> {
            let challenge = Challenge::new(PeerId([0; 32]), &[0; 32], precision, &[spec(links)])?;
            let begun = Instant::now();
            answer(&challenge, &start(device))?;
            Ok(begun.elapsed().as_secs_f64())
        };
        // The first call warms up. A link is `depth` products and the hash of their result. Its time is a quarter of
        // the difference between five links and one, but at least a quarter of the average over five links.
        time(1)?;
        let (one, five) = (time(1)?, time(5)?);
        let link = ((five - one) / 4.0).max(five / 20.0);
        let links = seconds / sides.len() as f64 / link;
        Ok(spec(links.clamp(1.0, 4000.0) as usize))
    };
    sides.iter().map(chain).collect()
}

/// Answers one challenge for each of `ids` ids at the same time, and verifies the answers.
fn answered(
    precision: Precision,
    chains: &[ChainSpec],
    (device, threads): (Device, usize),
    ids: usize,
    peak: &Peak,
) -> Result<Vec<Row>> {
    let (seed, later): ([u8; 32], [u8; 32]) = (rand::random(), rand::random());
    let one = |id: usize| -> Result<Row> {
        // libtorch has a separate number of threads for each thread that calls it.
        set_threads(threads);
        let mut name = [0; 32];
        name[0] = id as u8;
        let challenge = Challenge::new(PeerId(name), &seed, precision, chains)?;
        let begun = Instant::now();
        let done = answer(&challenge, &start(device))?;
        let seconds = begun.elapsed().as_secs_f64();
        let begun = Instant::now();
        let opening = done.open(&later, SAMPLES, &start(device))?;
        let opening_secs = begun.elapsed().as_secs_f64();
        let begun = Instant::now();
        let flops = verify(&challenge, &done.root(), &later, SAMPLES, &opening)? as f64;
        let verify_secs = begun.elapsed().as_secs_f64();
        let gflops = flops / seconds / 1e9;
        Ok(Row {
            precision: precision.name(),
            ids,
            flops,
            seconds,
            gflops,
            peak_share: gflops / peak.of(precision),
            commitment_bytes: size_of_val(&done.root().0),
            opening_bytes: opening.len(),
            opening_secs,
            verify_secs,
            verify_share: verify_secs / seconds,
        })
    };
    std::thread::scope(|scope| {
        let one = &one;
        let threads: Vec<_> = (0..ids).map(|id| scope.spawn(move || one(id))).collect();
        let joined = threads.into_iter().map(|thread| {
            thread
                .join()
                .map_err(|_| anyhow::anyhow!("a thread that answered stopped"))?
        });
        joined
            .collect::<Result<Vec<Row>>>()
            .context("an answer could not be given")
    })
}
