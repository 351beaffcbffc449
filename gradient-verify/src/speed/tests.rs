use coordinatorless::types::PeerId;
use tch::Device;

use super::*;

const PEER: PeerId = PeerId([1; 32]);

fn start(
    x: &[f32],
    b: &[f32],
    side: usize,
    m: u32,
    precision: Precision,
) -> Result<trainer::exact_matmul::Chain, String> {
    trainer::exact_matmul::Chain::new(x, b, side, m, precision, Device::Cpu).map_err(|error| error.to_string())
}

fn specs(precision: Precision) -> Vec<ChainSpec> {
    let spec = |side, products, depth: usize| ChainSpec {
        side,
        products,
        depth: depth.min(max_depth(precision)),
    };
    vec![spec(64, 24, 2), spec(128, 6, 1), spec(96, 3, 3)]
}

fn challenge(precision: Precision) -> Challenge {
    Challenge::new(PEER, &[7; 32], precision, &specs(precision)).unwrap()
}

/// Computes the result of every link (one or more products) by the plain definition, and returns all results in blocks
/// of rows. `change` may falsify each row before a product.
fn all_blocks(challenge: &Challenge, change: &mut dyn FnMut(&mut [i16])) -> Vec<Vec<i16>> {
    let numbers = Numbers::of(challenge.precision());
    let mut blocks = Vec::new();
    for (number, spec) in challenge.chains().iter().enumerate() {
        let factor = factor(challenge, number);
        let mut rows: Vec<Vec<i16>> = (0..spec.side).map(|row| first_row(challenge, number, row)).collect();
        for _ in 0..spec.links() {
            for row in &mut rows {
                for _ in 0..spec.depth {
                    change(row);
                    *row = numbers.times(row, &factor);
                }
            }
            blocks.extend(rows.chunks(ROWS).map(<[Vec<i16>]>::concat));
        }
    }
    blocks
}

/// Returns the Merkle root of these blocks, and the opening of the samples that `seed` selects.
fn present(challenge: &Challenge, blocks: &[Vec<i16>], seed: &[u8; 32], samples: usize) -> (Hash, Vec<u8>) {
    let leaves = blocks
        .iter()
        .enumerate()
        .map(|(index, block)| leaf(index, block))
        .collect();
    let answer = Answer::of_leaves(challenge, leaves);
    let samples = challenge.samples(&answer.root(), seed, samples);
    let block = |chain, link, block| blocks[challenge.leaf_index(chain, link, block)].clone();
    (answer.root(), answer.opening(&samples, &block))
}

#[test]
fn an_answer_passes_and_equals_the_definition() {
    for precision in [Precision::Fp32, Precision::Bf16] {
        let challenge = challenge(precision);
        let answer = answer(&challenge, &start).unwrap();
        let blocks = all_blocks(&challenge, &mut |_| ());
        for seed in [[1; 32], [2; 32]] {
            let opening = answer.open(&seed, 40, &start).unwrap();
            assert_eq!(
                (answer.root(), opening.clone()),
                present(&challenge, &blocks, &seed, 40),
                "{precision:?}"
            );
            let flops = verify(&challenge, &answer.root(), &seed, 40, &opening).unwrap();
            assert_eq!(
                flops,
                2 * (24 * 64_u128.pow(3) + 6 * 128_u128.pow(3) + 3 * 96_u128.pow(3))
            );
        }
    }
}

#[test]
fn skipped_rows_are_found_as_often_as_promised() {
    for precision in [Precision::Fp32, Precision::Bf16] {
        let challenge = challenge(precision);
        let honest = all_blocks(&challenge, &mut |_| ());
        // A tenth of the rows, spread over all blocks, is made up.
        let mut blocks = honest.clone();
        let mut count = 0;
        for (number, block) in blocks.iter_mut().enumerate() {
            let side = block.len() / ROWS;
            for (place, row) in block.chunks_mut(side).enumerate() {
                if blake3::hash(&[(number % 256) as u8, (number / 256) as u8, place as u8]).as_bytes()[0] < 26 {
                    row.rotate_left(1);
                    count += 1;
                }
            }
        }
        let share = f64::from(count) / (honest.len() * ROWS) as f64;
        assert!((share - 0.1).abs() < 0.03, "{share}");
        let samples = 8;
        let tries = 400_u32;
        let caught = |seed: u32| {
            let mut later = [0; 32];
            later[..4].copy_from_slice(&seed.to_le_bytes());
            let (root, opening) = present(&challenge, &blocks, &later, samples);
            verify(&challenge, &root, &later, samples, &opening).is_err()
        };
        let found = f64::from((0..tries).filter(|&seed| caught(seed)).count() as u32) / f64::from(tries);
        // `least` is a lower bound: a made-up row shows both at the end of one link and at the start of the next, and
        // in fp32 all rows of a sample are checked.
        let least = 1.0 - miss_probability(share, samples);
        println!(
            "{precision:?}: {:.1}% of the rows made up, found in {:.1}% of {tries} tests with {samples} samples; at least {:.1}% expected",
            100.0 * share,
            100.0 * found,
            100.0 * least
        );
        let error = (least * (1.0 - least) / f64::from(tries)).sqrt();
        assert!(found >= least - 3.0 * error, "{precision:?}: {found} {least}");
        let usual = |seed: u32| {
            let later = [seed as u8; 32];
            let (root, opening) = present(&challenge, &blocks, &later, SAMPLES);
            verify(&challenge, &root, &later, SAMPLES, &opening).is_err()
        };
        assert!(
            (0..100).all(usual),
            "{SAMPLES} samples miss a tenth once in {:.0} times",
            1.0 / miss_probability(0.1, SAMPLES)
        );
    }
    assert!((miss_probability(0.1, SAMPLES) - 0.00118).abs() < 1e-4);
}

#[test]
fn lower_precision_is_found() {
    for precision in [Precision::Fp32, Precision::Bf16] {
        let challenge = challenge(precision);
        // Computes with less precision than claimed: truncates numbers of fp32 to bf16, and clamps numbers of bf16 to
        // the range of a signed byte.
        let shorter = |x: i16| match precision {
            Precision::Fp32 => f32::from_bits(f32::from(x).to_bits() & 0xffff_0000) as i16,
            _ => x.clamp(-128, 127),
        };
        let blocks = all_blocks(&challenge, &mut |row| row.iter_mut().for_each(|x| *x = shorter(*x)));
        let (root, opening) = present(&challenge, &blocks, &[3; 32], 4);
        let error = verify(&challenge, &root, &[3; 32], 4, &opening).unwrap_err();
        assert!(matches!(error, VerifyError::Product { .. }), "{error}");
    }
}

#[test]
fn results_of_another_peer_or_another_round_are_found() {
    let own = challenge(Precision::Fp32);
    let answer = answer(&own, &start).unwrap();
    let other = PeerId([2; 32]);
    for theirs in [
        Challenge::new(other, &[7; 32], Precision::Fp32, &specs(Precision::Fp32)).unwrap(),
        Challenge::new(PEER, &[8; 32], Precision::Fp32, &specs(Precision::Fp32)).unwrap(),
    ] {
        // The best possible cheat computes only one challenge, and presents these numbers as the answer to another
        // challenge.
        let blocks = all_blocks(&own, &mut |_| ());
        let (root, opening) = present(&theirs, &blocks, &[4; 32], 4);
        assert_eq!(root, answer.root());
        let error = verify(&theirs, &root, &[4; 32], 4, &opening).unwrap_err();
        assert!(matches!(error, VerifyError::Product { .. }), "{error}");
    }
}

#[test]
fn an_opening_that_was_changed_anywhere_is_refused() {
    let challenge = challenge(Precision::Fp32);
    let answer = answer(&challenge, &start).unwrap();
    let seed = [5; 32];
    let opening = answer.open(&seed, 2, &start).unwrap();
    let check = |bytes: &[u8]| verify(&challenge, &answer.root(), &seed, 2, bytes);
    assert!(check(&opening).is_ok());
    for at in (0..opening.len()).step_by(7) {
        let mut changed = opening.clone();
        changed[at] ^= 1;
        assert!(check(&changed).is_err(), "byte {at}");
    }
    for length in [0, 1, opening.len() - 1] {
        assert!(matches!(check(&opening[..length]), Err(VerifyError::Length { .. })));
    }
    let mut changed = opening.clone();
    changed[..2].copy_from_slice(&5000_i16.to_le_bytes());
    assert!(matches!(check(&changed), Err(VerifyError::Number { found: 5000, .. })));
    // The opening does not fit another seed or another commitment.
    assert!(verify(&challenge, &answer.root(), &[6; 32], 2, &opening).is_err());
    assert!(verify(&challenge, &Hash([9; 32]), &seed, 2, &opening).is_err());
}

#[test]
fn a_challenge_out_of_bounds_is_refused_in_words() {
    let message = |spec: ChainSpec| {
        Challenge::new(PEER, &[0; 32], Precision::Bf16, &[spec])
            .unwrap_err()
            .to_string()
    };
    let good = ChainSpec {
        side: 64,
        products: 4,
        depth: 2,
    };
    assert!(message(ChainSpec { side: 8192, ..good }).contains("side is 8192, expected 64 to 4096"));
    assert!(message(ChainSpec { side: 65, ..good }).contains("multiple of 4"));
    assert!(message(ChainSpec { depth: 0, ..good }).contains("depth is 0"));
    assert!(
        message(ChainSpec {
            depth: 65,
            products: 65,
            ..good
        })
        .contains("depth is 65")
    );
    assert!(message(ChainSpec { products: 3, ..good }).contains("a multiple of 2"));
    assert!(message(ChainSpec { products: 0, ..good }).contains("number of products is 0"));
    let large = ChainSpec {
        side: 4096,
        products: 1 << 20,
        depth: 1,
    };
    assert!(message(large).contains("number of leaves"));
    let new = |precision, chains: &[ChainSpec]| Challenge::new(PEER, &[0; 32], precision, chains);
    assert!(new(Precision::Fp32, &[]).is_err() && new(Precision::Fp32, &[good; 17]).is_err());
    assert!(new(Precision::Tf32, &[good]).unwrap_err().to_string().contains("tf32"));
    assert!(new(Precision::Bf16, &[good; 16]).is_ok());
    let powers = new(Precision::Fp32, &[good]).unwrap_err().to_string();
    assert!(powers.contains("depth is 2, expected 1 to 1"), "{powers}");
}

#[test]
fn one_false_link_that_makes_the_others_cheap_is_refused() {
    use Precision::{Bf16, Fp32};
    // A forgery gives, for each row of the first matrix, the true row that replaces it and a multiplier.
    type Forgery = fn(usize) -> (usize, i64);
    let cases: [(&str, &[Precision], Forgery, usize); 5] = [
        ("honest", &[Fp32, Bf16], |row| (row, 1), 20),
        ("zeros", &[Fp32, Bf16], |row| (row, 0), 0),
        ("equal rows", &[Fp32, Bf16], |_| (0, 1), 0),
        ("opposite rows", &[Fp32, Bf16], |row| (row / 2, [1, -1][row % 2]), 0),
        ("multiples", &[Fp32], |row| (0, row as i64 + 1), 0),
    ];
    let spec = ChainSpec {
        side: 64,
        products: 300,
        depth: 1,
    };
    for (name, precisions, forgery, expected) in cases {
        for &precision in precisions {
            let challenge = Challenge::new(PEER, &[7; 32], precision, &[spec]).unwrap();
            let mut forged = (0..spec.side).map(forgery);
            let blocks = all_blocks(&challenge, &mut |row| {
                if let Some((source, times)) = forged.next() {
                    for (value, source) in row.iter_mut().zip(first_row(&challenge, 0, source)) {
                        *value = Numbers::of(precision).reduce(i64::from(source) * times);
                    }
                }
            });
            let passes = |seed: &[u8; 32]| {
                let (root, opening) = present(&challenge, &blocks, seed, RUN_SAMPLES);
                verify(&challenge, &root, seed, RUN_SAMPLES, &opening).is_ok()
            };
            let passed = (0..20).map(|seed| [seed; 32]).filter(passes).count();
            assert_eq!(passed, expected, "{name} in {precision:?}");
        }
    }
}
