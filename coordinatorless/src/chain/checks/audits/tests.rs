#![allow(clippy::unwrap_used)]
use crate::chain::audits::*;
use crate::chain::beacon::{VrfKeys, verify_selection};
use crate::wire::{Keys, Scheme};

const SCHEME: Scheme = Scheme::KeyedHash;

fn permille(audit_permille: u32) -> VerificationConfig {
    VerificationConfig {
        audit_permille,
        ..VerificationConfig::default()
    }
}

/// Auditors with these weights and their VRF keys, sorted by id, and a round that they can audit.
fn auditors(weights: &[u64]) -> (Vec<(PeerId, VrfKeys)>, AuditableRound) {
    let mut keys: Vec<Keys> = (0..weights.len())
        .map(|n| Keys::new([n as u8 + 1; 32], SCHEME))
        .collect();
    keys.sort_by_key(Keys::id);
    let weights = keys
        .iter()
        .zip(weights)
        .map(|(keys, weight)| (keys.id(), *weight))
        .collect();
    let auditable = AuditableRound {
        round: Round(7),
        seed: [0; 32],
        weights,
        audited_by: Vec::new(),
        work: Vec::new(),
        settled: Vec::new(),
        trace_published: Vec::new(),
    };
    let keys = keys.iter().map(|keys| (keys.id(), VrfKeys::derive(keys))).collect();
    (keys, auditable)
}

fn seed(of: u64) -> [u8; 32] {
    blake3::derive_key("a seed of this test", &of.to_le_bytes())
}

#[test]
fn auditors_are_selected_in_proportion_to_their_weight() {
    const DRAWS: u64 = 100_000;
    let weights = [1000, 1000, 1000, 1000, 500, 500, 250, 2000, 1000, 1750];
    let (keys, mut auditable) = auditors(&weights);
    let verification = permille(100);
    // The audited member has no weight itself: a newcomer.
    let member = PeerId([99; 32]);
    let total: u64 = weights.iter().sum();
    let mut selected = vec![0u64; weights.len()];
    for draw in 0..DRAWS {
        auditable.seed = seed(draw);
        for (at, (id, vrf)) in keys.iter().enumerate() {
            let hit = |value| auditable.selects(&verification, id, &member, value);
            selected[at] += u64::from(
                vrf.prove_selection(&auditable.seed, auditable.round, &member, hit)
                    .is_some(),
            );
        }
    }
    // Each auditor's count is binomial: 10% of the draws, shared out by weight. The deviations from the expected
    // counts, in standard deviations, have a sum of squares that is chi-squared with ten degrees of freedom: above 29.6
    // in one of a thousand cases.
    let chi_squared: f64 = selected
        .iter()
        .zip(&weights)
        .map(|(selected, weight)| {
            let chance = 0.1 * *weight as f64 / total as f64;
            let expected = chance * DRAWS as f64;
            (*selected as f64 - expected).powi(2) / (expected * (1.0 - chance))
        })
        .sum();
    assert!(chi_squared < 29.6, "{chi_squared}: {selected:?}");
    println!("chi-squared {chi_squared:.2} with 10 degrees of freedom; audits by auditor: {selected:?}");
    let all: u64 = selected.iter().sum();
    assert!(all.abs_diff(DRAWS / 10) < 400, "four standard deviations: {all}");
}

#[test]
fn a_members_own_weight_does_not_lower_its_audit_rate() {
    // The audited member has half of the weight. The others audit it at the full rate, and it never audits itself.
    let (keys, mut auditable) = auditors(&[4000, 1000, 1000, 1000, 1000]);
    let (member, verification) = (keys[0].0, permille(200));
    let mut audits = 0;
    for draw in 0..20_000 {
        auditable.seed = seed(draw);
        for (id, vrf) in &keys {
            let hit = |value| auditable.selects(&verification, id, &member, value);
            let selection = vrf.prove_selection(&auditable.seed, auditable.round, &member, hit);
            assert!(selection.is_none() || *id != member);
            audits += u64::from(selection.is_some());
        }
    }
    // Expected in 20,000 draws, with four auditors and a chance of 5% each: 4000 audits, with a standard deviation of
    // 62.
    assert!((3750..4250).contains(&audits), "{audits}");
}

#[test]
fn choosing_among_many_seeds_does_not_change_how_often_others_audit() {
    const ROUNDS: u64 = 1000;
    const TRIES: u64 = 1000;
    // Three of ten auditors collude. They know which seeds select themselves, and choose the seed that selects as many
    // of them as possible.
    let (keys, mut auditable) = auditors(&[1000; 11]);
    let (member, verification) = (keys[10].0, permille(300));
    let (gang, honest) = keys[..10].split_at(3);
    let selected = |auditable: &AuditableRound, (id, vrf): &(PeerId, VrfKeys)| {
        let hit = |value| auditable.selects(&verification, id, &member, value);
        vrf.prove_selection(&auditable.seed, auditable.round, &member, hit)
            .is_some()
    };
    let (mut by_gang, mut by_honest) = (0, 0);
    for round in 0..ROUNDS {
        let tries = (0..TRIES).map(|at| seed(round * TRIES + at));
        let best = tries.max_by_key(|seed| {
            auditable.seed = *seed;
            gang.iter().filter(|one| selected(&auditable, one)).count()
        });
        auditable.seed = best.unwrap();
        by_gang += gang.iter().filter(|one| selected(&auditable, one)).count();
        by_honest += honest.iter().filter(|one| selected(&auditable, one)).count();
    }
    println!(
        "{} seeds tried: honest auditors draw {by_honest} audits in {ROUNDS} rounds, 210 expected",
        ROUNDS * TRIES
    );
    assert!(by_gang > 1500, "the colluders chose their seeds: {by_gang}");
    // Expected in 1000 rounds, with seven honest auditors and a chance of 3% each: 210 audits, with a standard
    // deviation of 14.
    assert!(
        (154..=266).contains(&by_honest),
        "four standard deviations: {by_honest}"
    );
}

#[test]
fn a_selection_proof_is_valid_for_one_key_seed_round_and_member() {
    for scheme in [Scheme::Ed25519, Scheme::KeyedHash] {
        let vrf = VrfKeys::derive(&Keys::new([7; 32], scheme));
        let other = VrfKeys::derive(&Keys::new([8; 32], scheme));
        let (seed, round, member) = ([1; 32], Round(5), PeerId([2; 32]));
        let mut seen = None;
        let selection = vrf.prove_selection(&seed, round, &member, |value| {
            seen = Some(value);
            true
        });
        let selection = selection.unwrap();
        let (mine, theirs) = (vrf.public(), other.public());
        let read = |selection: &SortitionProof, key: &[u8; 32], seed: &[u8; 32], round, member: &PeerId| {
            verify_selection(selection, key, seed, round, member, scheme)
        };
        assert_eq!(read(&selection, &mine, &seed, round, &member), seen);
        assert_eq!(read(&selection, &theirs, &seed, round, &member), None);
        assert_eq!(read(&selection, &mine, &[2; 32], round, &member), None);
        assert_eq!(read(&selection, &mine, &seed, Round(6), &member), None);
        assert_eq!(read(&selection, &mine, &seed, round, &PeerId([3; 32])), None);
        let mut forged = selection.clone();
        forged.output[0] ^= 1;
        assert_eq!(read(&forged, &mine, &seed, round, &member), None);
        let mut forged = selection;
        forged.proof.0[9] ^= 1;
        assert_eq!(read(&forged, &mine, &seed, round, &member), None);
        assert!(vrf.prove_selection(&seed, round, &member, |_| false).is_none());
    }
}

#[test]
fn no_voter_clears_a_trace_that_an_honest_auditor_accuses() {
    use crate::chain::trace_proof::TraceLimits;
    for (max_distance, trace_bound) in [(0.01, 1e-3), (0.24, 0.3), (1e-9, 1.0)] {
        let verification = VerificationConfig {
            max_distance,
            trace_bound,
            ..VerificationConfig::default()
        };
        let at = |distance: f64| {
            let verdict = Verdict {
                slot: Slot {
                    run: RunId([0; 32]),
                    branch: 0,
                    round: Round(1),
                    view: 0,
                },
                member: PeerId([1; 32]),
                draw: 0,
                selection: None,
                finding: Finding::Match,
                distance_nanos: (distance * 1e9) as u64,
                replay_proof: None,
            };
            TraceLimits::new(&verification, &verdict)
        };
        // The auditor has the member's kernels, and the voter has others.
        let (auditor, voter) = (at(0.0), at(0.7));
        assert!(auditor.accuse >= 2.0 * voter.clear && voter.clear >= trace_bound);
        // Honest traces of such a round differ by about 1. A member that claims losses higher by half is 33 away.
        assert!(voter.convict > 5.0 && voter.accuse < 33.0);
    }
}
