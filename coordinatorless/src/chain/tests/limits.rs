//! Records of runs with many members and large models: what fits.

use super::*;
use crate::chain::limits::{self};
use crate::evm::EvmSignature;
use crate::wire::{Canonical, MAX_RECORD};

/// The longest contributions with 1B and 8B parameters.
const BILLION: u64 = 54_000_000;
const EIGHT_BILLION: u64 = 430_000_000;
const UNSIGNED: Signature = Signature([0; 64]);

fn id(number: usize) -> PeerId {
    PeerId(Hash::of(&number.to_le_bytes()).0)
}

/// A run whose members have no keys, so that its records are applied without a check.
fn crowd(members: usize, max_contribution_bytes: u64) -> Run {
    let mut run = Run::new();
    let first = run.config.genesis[0].clone();
    let founder = |at| GenesisMember {
        id: id(at),
        ..first.clone()
    };
    run.config.genesis = (0..members).map(founder).collect();
    run.config.genesis.sort();
    run.config.storage.max_contribution_bytes = max_contribution_bytes;
    run.config.membership.round_batches = 64 * members as u64;
    run.config.verification.audit_permille = 100;
    run.config.validate().unwrap();
    run.chain = ChainState::genesis(&run.config);
    run
}

impl Run {
    /// A draft with the longest commits of all members. `batches` gives what a member does of its quota.
    fn longest(&self, batches: impl Fn(&PeerId, u64) -> u64) -> Draft {
        let (small, assignment) = (Run::new(), self.chain.assignment(&self.config));
        let commit = Commit {
            shards: vec![Hash::default(); self.chain.view(&self.config).max_shards()],
            statement_signature: Some(Box::new(EvmSignature([0; 65]))),
            ..small.commit(0, 1)
        };
        let work = |(member, _): &(PeerId, _)| Contribution {
            member: *member,
            commit: Commit {
                tokens: batches(member, assignment.quota(member)) * self.config.data.batch_tokens(),
                ..commit.clone()
            },
            signature: UNSIGNED,
        };
        let mut contributions: Vec<Contribution> = assignment.members.iter().map(work).collect();
        contributions.retain(|one| one.commit.tokens > 0);
        contributions.sort_by_key(|one| one.member);
        Draft {
            parent_view: 0,
            changes: Vec::new(),
            contributions,
            model_root: self.model_root,
            verdicts: Vec::new(),
            evidence: Vec::new(),
            speeds: Vec::new(),
            beacon: small.record_of(Vec::new(), Vec::new(), Vec::new()).beacon,
            recovered: None,
        }
    }

    fn go_on(&mut self, draft: Draft) -> Record {
        let record = self.chain.draft(&self.config, draft);
        self.chain = apply::advance(&self.chain, &self.config, &record).0;
        record
    }

    /// Lets these peers join. Only `workers` deliver.
    fn admit_all(&mut self, ids: impl Iterator<Item = PeerId>, workers: impl Fn(&PeerId) -> bool) -> Record {
        let Change::Join(join, ..) = self.request(&self.keys[0]) else {
            panic!("the key is a member");
        };
        let changes = ids.map(|id| Change::Join(join.clone(), id, UNSIGNED)).collect();
        let draft = self.longest(|id, quota| quota * u64::from(workers(id)));
        self.go_on(Draft { changes, ..draft })
    }
}

/// Sorted matches with traces of this many steps.
fn proofs(count: usize, steps: u64) -> Vec<SignedVerdict> {
    let trace = Trace(vec![[0; 12]; steps as usize]);
    let verdict = |at| SignedVerdict {
        auditor: id(0),
        verdict: Verdict {
            slot: Slot::default(),
            member: id(at),
            draw: 0,
            selection: None,
            finding: Finding::Match,
            distance_nanos: 0,
            replay_proof: Some(ReplayProof {
                salt: [0; 32],
                trace: trace.clone(),
                member_trace: trace.clone(),
                member_signature: UNSIGNED,
            }),
        },
        signature: UNSIGNED,
    };
    let mut all: Vec<SignedVerdict> = (0..count).map(verdict).collect();
    all.sort_by_key(audits::key);
    all
}

fn proposal_bytes(record: &Record) -> usize {
    let proposal = Proposal {
        slot: record.slot,
        polka_view: Some(0),
        record: record.clone(),
    };
    proposal.to_canonical().len()
}

#[test]
fn the_fullest_record_of_any_model_can_be_proposed_and_recovered() {
    for bytes in [1, BILLION, EIGHT_BILLION, 1 << 30, 1 << 34] {
        let mut run = crowd(1000, bytes);
        let single = |at: u64| DataRange {
            start: 2 * at,
            len: 1,
            failed_attempts: 0,
        };
        *run.chain.batches.retry_queue_mut() = (0..64_000).map(single).collect();
        let mut draft = run.longest(|_, _| 1);
        draft.verdicts = proofs(100, MAX_STEPS);
        draft.verdicts[99].verdict.finding = Finding::Mismatch;
        let old = run.chain.draft(&run.config, draft.clone());
        assert!(limits::room(&old).is_some_and(|room| room < 25_000), "{bytes}");
        assert!(old.contributions == draft.contributions && old.contributions.len() >= 5);
        assert!(old.verdicts.len() >= 7 && old.verdicts.is_sorted_by_key(audits::key));
        assert!(old.verdicts.last() == draft.verdicts.last(), "an accusation stays");

        let polka = PolkaCertificate {
            view: 0,
            record: old.hash(),
            prevotes: vec![(id(0), UNSIGNED); weights::MAX_VOTERS],
        };
        let record = limits::to_recovered(&old);
        draft.recovered = Some(RecoveredProposal {
            polka,
            record: record.clone(),
        });
        draft.changes = vec![run.request(&run.keys[0]); 1000];
        let new = run.chain.draft(&run.config, draft);
        assert!(proposal_bytes(&new) <= MAX_RECORD, "{bytes}");
        assert!(limits::from_recovered(&record, &new) == Some(old.clone()));
        assert!(limits::from_recovered(&old.to_canonical(), &new).is_none());
    }
}

#[test]
fn voters_refuse_a_long_record_and_a_commit_with_too_many_shards() {
    let mut run = Run::new();
    let long = Record {
        verdicts: proofs(42, MAX_STEPS),
        ..run.record()
    };
    let refusal = run.apply(&long).unwrap_err();
    assert_eq!(refusal, RuleViolation::Shape("longer than a record may be"));

    run.config.storage.max_contribution_bytes = BILLION;
    for (count, is_valid) in [(19, true), (20, false)] {
        let commit = Commit {
            shards: vec![Hash::default(); count],
            blob: Hash::of(&vec![0; 32 * count]),
            ..run.commit(0, 1)
        };
        let record = run.record_of(vec![run.sign(0, commit)], Vec::new(), Vec::new());
        assert_eq!(run.apply(&record).is_ok(), is_valid, "{count} shards");
    }
}

#[test]
fn a_record_of_a_thousand_members_has_room_for_a_fifth_more_audits_than_are_drawn() {
    for (bytes, steps) in [(1_000_000, 128), (BILLION, 64)] {
        let run = crowd(1000, bytes);
        let verdicts = proofs(120, steps);
        let selected = run.chain.audits.fitting(run.chain.view(&run.config), &verdicts);
        let draft = Draft {
            verdicts: selected.into_iter().cloned().collect(),
            ..run.longest(|_, quota| quota)
        };
        assert_eq!(run.chain.draft(&run.config, draft).verdicts.len(), 120, "{bytes}");
    }
}

#[test]
fn a_run_is_full_before_its_commits_outgrow_a_record() {
    assert_eq!([1, EIGHT_BILLION].map(limits::max_members), [1024, 161]);
    for founders in [100, 160] {
        let mut run = crowd(founders, EIGHT_BILLION);
        let newcomer = Keys::new([9; 32], SCHEME);
        while run
            .chain
            .rules(&run.config, SCHEME)
            .check_change(&run.request(&newcomer))
            .is_ok()
        {
            let (members, most) = (run.chain.active().count(), run.chain.view(&run.config).max_changes());
            run.admit_all((members..members + most).map(id), |_| true);
        }
        assert_eq!(run.chain.active().count(), 162);
        assert_eq!(run.chain.assignment(&run.config).members.len(), 162);
        assert_eq!(run.chain.view(&run.config).max_changes(), 2);
    }
}

#[test]
fn no_amendment_lengthens_contributions_beyond_what_a_record_can_count() {
    let run = crowd(200, BILLION);
    let check = |bytes: u64| {
        let mut amendment = amendments::Amendment::new(run.chain.view(&run.config), id(0), String::new());
        amendment.set = vec![("storage.max_contribution_bytes".to_owned(), bytes.to_string())];
        run.chain.check_amendment(&run.config, &amendment).map(drop)
    };
    assert_eq!(check(2 * BILLION), Ok(()));
    assert!(check(EIGHT_BILLION).unwrap_err().contains("only 162"));
}

#[test]
fn no_amendment_ends_the_slices_of_a_run_that_is_too_large_without_them() {
    let check = |members: usize, from: u64| {
        let mut run = crowd(members, EIGHT_BILLION);
        let scale = toml::toml! { scale = { slices_from = 25, slices = 4, sum_bytes = 32 } };
        run.config.training.extend(scale);
        run.chain = ChainState::genesis(&run.config);
        let mut amendment = amendments::Amendment::new(run.chain.view(&run.config), id(0), String::new());
        amendment.set = vec![("training.scale.slices_from".to_owned(), from.to_string())];
        run.chain.check_amendment(&run.config, &amendment).map(drop)
    };
    assert_eq!([check(50, 0), check(200, 1)], [Ok(()), Ok(())]);
    for from in [0, 100, 500] {
        assert!(check(200, from).unwrap_err().contains("only 162"));
    }
}

#[test]
fn a_run_may_double_in_a_round_unless_its_newcomers_do_nothing() {
    let admitted = |do_work: bool| {
        let mut run = crowd(20, 1);
        let founders: BTreeSet<PeerId> = run.chain.active().collect();
        let round = |_| {
            let (members, most) = (run.chain.active().count(), run.chain.view(&run.config).max_changes());
            let record = run.admit_all((members..members + most).map(id), |id| do_work || founders.contains(id));
            record.changes.len()
        };
        (0..5).map(round).collect::<Vec<_>>()
    };
    assert_eq!(admitted(true), [20, 40, 64, 64, 64]);
    assert_eq!(admitted(false), [20, 40, 40, 8, 8]);
    let run = Run::new();
    assert_eq!(run.chain.view(&run.config).max_changes(), limits::MAX_CHANGES);
}
