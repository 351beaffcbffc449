//! Speed tests in the record chain.

use super::*;
use crate::chain::speed_tests::{CLAIM_ROUNDS, MAX_TESTS, OPEN_ROUNDS, operations};

const SECS: f64 = 2.0;

fn run(every: u64) -> Run {
    let mut run = Run::new();
    run.config.verification.speed_test_secs = SECS;
    run.config.verification.speed_every = every;
    run.config.timing.train_secs = 60.0;
    run.config.validate().unwrap();
    run.chain = ChainState::genesis(&run.config);
    run
}

fn products(products: u32) -> Vec<SpeedChain> {
    vec![SpeedChain {
        side: 512,
        products,
        depth: 4,
    }]
}

impl Run {
    fn keys_of(&self, member: &PeerId) -> &Keys {
        self.keys.iter().find(|keys| keys.id() == *member).unwrap()
    }

    fn claim(&self, member: &PeerId, chains: Vec<SpeedChain>) -> SpeedStep {
        let requested_in = self
            .chain
            .speed_tests
            .of(member)
            .map_or(Round(0), |test| test.requested_in);
        let claim = SpeedClaim {
            slot: Slot {
                round: requested_in.next(),
                ..self.chain.next_slot()
            },
            chains,
            root: Hash::of(b"root"),
        };
        let signed = self.keys_of(member).sign(&Body::Speed(claim.clone()));
        SpeedStep::Claimed(*member, claim, signed.signature)
    }

    fn apply_with(&mut self, mut speeds: Vec<SpeedStep>) -> Result<Vec<Notice>, RuleViolation> {
        speeds.sort_by_key(SpeedStep::member);
        let record = Record {
            speeds,
            ..self.record()
        };
        let (next, notices) = self.chain.apply(&self.config, &record, SCHEME)?;
        self.chain = next;
        Ok(notices)
    }

    fn tested(&self) -> Vec<PeerId> {
        self.chain.speed_tests.all().iter().map(|test| test.member).collect()
    }
}

#[test]
fn a_run_without_speed_tests_tests_nobody() {
    let mut run = Run::new();
    run.apply_with(Vec::new()).unwrap();
    assert_eq!(run.tested(), []);
    let step = run.claim(&run.keys[0].id(), products(4));
    assert!(run.apply_with(vec![step]).is_err());
}

#[test]
fn the_first_record_tests_all_but_its_proposer_and_results_take_three_more() {
    let mut run = run(1 << 20);
    let first = run.record();
    run.apply_with(Vec::new()).unwrap();
    let tested = run.tested();
    assert_eq!(tested.len(), 3);
    assert!(
        !tested.contains(&first.beacon.proposer),
        "the proposer knew the seed before"
    );

    let member = tested[0];
    assert!(
        run.apply_with(vec![SpeedStep::Proven(member)]).is_err(),
        "nothing was claimed"
    );
    let step = run.claim(&member, products(400));
    run.apply_with(vec![step.clone()]).unwrap();
    let seed_of_the_claim = run.chain.agreed.seed;
    assert_eq!(run.chain.speed_tests.of(&member).unwrap().opening, None);
    assert!(run.apply_with(vec![step]).is_err(), "claimed already");
    assert!(
        run.apply_with(vec![SpeedStep::Proven(member)]).is_err(),
        "no opening was requested"
    );
    run.apply_with(Vec::new()).unwrap();
    let opening = run.chain.speed_tests.of(&member).unwrap().opening.unwrap();
    assert_eq!(opening.seed, run.chain.agreed.seed);
    assert_ne!(opening.seed, seed_of_the_claim, "the claim was fixed before it");

    let notices = run.apply_with(vec![SpeedStep::Proven(member)]).unwrap();
    let expected = u64::try_from(operations(&products(400)) / 2_000_000).unwrap();
    assert_eq!(expected, 2 * 400 * 512 * 512 * 512 / 2_000_000);
    let noticed = notices.iter().any(
        |notice| matches!(notice, Notice::Speed { member: of, proven: Some(speed), .. } if (*of, *speed) == (member, expected)),
    );
    assert!(noticed, "{notices:?}");
    let found = run.chain.member(&member).unwrap();
    assert_eq!((found.proven_speed, found.speed_test_failed), (expected, false));
    assert_eq!(run.chain.speed_tests.of(&member), None);
}

#[test]
fn the_challenge_depends_on_the_contributions_and_not_on_the_seed_alone() {
    let run = run(1 << 20);
    let tests = |batches: u64| {
        let all = (0..4)
            .map(|member| run.sign(member, run.commit(member, batches)))
            .collect();
        let record = run.record_of(all, Vec::new(), Vec::new());
        let (next, _) = run.apply(&record).unwrap();
        (next.agreed.seed, next.speed_tests.all().to_vec())
    };
    let ((seed, one), (same, other)) = (tests(1), tests(2));
    assert_eq!(seed, same, "the same proposer");
    assert_eq!(one.len(), 3);
    assert!(
        one.iter()
            .zip(&other)
            .all(|(one, other)| one.member == other.member && one.seed != other.seed)
    );
    assert!(one.iter().all(|test| test.seed != seed));
}

#[test]
fn claims_that_break_a_rule_are_refused() {
    let mut run = run(1 << 20);
    run.apply_with(Vec::new()).unwrap();
    let member = run.tested()[0];
    let with = |side, products, depth| vec![SpeedChain { side, products, depth }];
    let odd = [
        Vec::new(),
        vec![products(4)[0]; 5],
        with(63, 4, 4),
        with(66, 4, 4),
        with(4100, 4, 4),
        with(4096, 8, 8),
        with(512, 6, 4),
        with(512, 0, 4),
        with(512, 4, 0),
        with(512, u32::MAX, 1),
        with(u32::MAX, u32::MAX, u32::MAX),
        with(4096, 2, 2),
        with(1 << 31, 4, 4),
    ];
    for chains in odd {
        let step = run.claim(&member, chains.clone());
        assert!(run.apply_with(vec![step]).is_err(), "{chains:?}");
    }
    let SpeedStep::Claimed(_, claim, signature) = run.claim(&member, products(4)) else {
        unreachable!()
    };
    let other = *run.tested().last().unwrap();
    let changed = SpeedClaim {
        root: Hash::of(b"another"),
        ..claim.clone()
    };
    let later = SpeedClaim {
        slot: Slot {
            round: claim.slot.round.next(),
            ..claim.slot
        },
        ..claim.clone()
    };
    let late = run.keys_of(&member).sign(&Body::Speed(later.clone())).signature;
    for step in [
        SpeedStep::Claimed(member, changed, signature),
        SpeedStep::Claimed(other, claim.clone(), signature),
        SpeedStep::Claimed(member, later, late),
    ] {
        assert!(run.apply_with(vec![step]).is_err());
    }
    let step = SpeedStep::Claimed(member, claim, signature);
    assert!(run.apply_with(vec![step.clone(), step.clone()]).is_err(), "repeated");
    run.apply_with(vec![step]).unwrap();
}

#[test]
fn the_liveness_multiplier_stands_still_from_a_failed_speed_test_to_the_next_success() {
    let mut run = run(1);
    run.apply_with(Vec::new()).unwrap();
    let (silent, unopened) = (run.tested()[0], run.tested()[1]);
    let rewarded = |run: &Run, id: &PeerId| run.chain.ledger.get(id).unwrap().rewarded_rounds;
    let step = run.claim(&unopened, products(4));
    run.apply_with(vec![step]).unwrap();
    // The test began with the first record. `CLAIM_ROUNDS` later, members without a claim fail it.
    for _ in 1..CLAIM_ROUNDS {
        assert!(!run.chain.member(&silent).unwrap().speed_test_failed);
        run.apply_with(Vec::new()).unwrap();
    }
    assert!(run.chain.member(&silent).unwrap().speed_test_failed);
    assert!(
        !run.chain.member(&unopened).unwrap().speed_test_failed,
        "it may still open"
    );
    let before = rewarded(&run, &silent);
    run.apply_with(Vec::new()).unwrap();
    assert_eq!(rewarded(&run, &silent), before);
    assert_eq!(rewarded(&run, &unopened), before + 1);
    for _ in 0..OPEN_ROUNDS {
        run.apply_with(Vec::new()).unwrap();
    }
    assert!(run.chain.member(&unopened).unwrap().speed_test_failed);
    // Continues until a record begins a new test of `silent`.
    while run
        .chain
        .speed_tests
        .of(&silent)
        .is_none_or(|test| test.requested_in != run.chain.agreed.round)
    {
        run.apply_with(Vec::new()).unwrap();
    }
    let step = run.claim(&silent, products(4));
    run.apply_with(vec![step]).unwrap();
    run.apply_with(Vec::new()).unwrap();
    run.apply_with(vec![SpeedStep::Proven(silent)]).unwrap();
    assert!(!run.chain.member(&silent).unwrap().speed_test_failed);
    let before = rewarded(&run, &silent);
    run.apply_with(Vec::new()).unwrap();
    assert_eq!(rewarded(&run, &silent), before + 1);
}

#[test]
fn a_new_member_is_tested_at_once_and_gets_a_quota_by_its_speed() {
    let mut run = run(1 << 20);
    run.apply_with(Vec::new()).unwrap();
    let founders = run.tested();
    let claims = founders.iter().map(|id| run.claim(id, products(400))).collect();
    run.apply_with(claims).unwrap();
    run.apply_with(Vec::new()).unwrap();
    run.apply_with(founders.iter().map(|id| SpeedStep::Proven(*id)).collect())
        .unwrap();
    assert_eq!(run.tested(), []);

    // The new member is three times as fast as the others.
    let keys = Keys::new([9; 32], SCHEME);
    let join = Join {
        slot: Slot {
            round: run.chain.agreed.round,
            ..run.chain.next_slot()
        },
        vrf_key: VrfKeys::derive(&keys).public(),
        signer: Address::default(),
        payout_address: String::new(),
        guest: None,
    };
    let signature = keys.sign(&Body::Join(join.clone())).signature;
    let record = Record {
        changes: vec![Change::Join(Box::new(join), keys.id(), signature)],
        ..run.record()
    };
    run.chain = run.chain.apply(&run.config, &record, SCHEME).unwrap().0;
    assert_eq!(run.tested(), [keys.id()]);
    run.keys.push(keys.clone());
    let step = run.claim(&keys.id(), products(1200));
    let speed = |run: &Run, id: &PeerId| run.chain.member(id).unwrap().speed;
    run.apply_with(vec![step]).unwrap();
    run.apply_with(Vec::new()).unwrap();
    run.apply_with(vec![SpeedStep::Proven(keys.id())]).unwrap();
    let (new, old) = (speed(&run, &keys.id()) as f64, speed(&run, &founders[0]) as f64);
    assert!((new / old - 3.0).abs() < 0.01, "{new} and {old}");
}

#[test]
fn at_most_max_tests_run_at_once_and_all_members_get_their_turn() {
    let mut run = run(1);
    let template = run.record_of(Vec::new(), Vec::new(), Vec::new());
    for n in 0..40u8 {
        let id = Keys::new([n + 50; 32], SCHEME).id();
        let mut member = run.chain.members.all()[0].clone();
        (member.id, member.joined) = (id, Round(0));
        let at = run.chain.members.all().partition_point(|other| other.id < id);
        run.chain.members.all_mut().insert(at, member);
    }
    let mut seen = BTreeSet::new();
    for n in 0..30 {
        let speeds = run.chain.speed_tests.all().len();
        assert!(speeds <= MAX_TESTS);
        seen.extend(run.tested());
        let mut record = template.clone();
        (record.slot, record.beacon.output) = (run.chain.next_slot(), [n; 32]);
        run.chain = apply::advance(&run.chain, &run.config, &record).0;
    }
    assert!(seen.len() > 40, "{}", seen.len());
    run.chain.agreed.branch = 7;
    let survivors: Vec<PeerId> = run.chain.active().collect();
    assert!(!run.chain.speed_tests.all().is_empty());
    let next = run.chain.regrouped(&run.config, 8, &survivors);
    assert_eq!(next.speed_tests.all(), [], "tests end with their branch");
}
