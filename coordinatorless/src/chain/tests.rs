#![allow(clippy::unwrap_used)]
mod accusations;
mod breaks;
mod conservation;
mod ending;
mod guests;
mod handover;
mod limits;
mod migration;
mod open;
mod probation;
mod replays;
mod roster;
mod scale;
mod sets;
mod settings;
mod speeds;
mod statements;
mod strangers;
mod validators;

use std::collections::BTreeSet;

use super::audits::{self, Dispute};
use super::beacon::VrfKeys;
use super::members::{MemberStatus, founder};
use super::*;
use crate::config::*;
use crate::evm::Address;
use crate::notice::Notice;
use crate::types::*;
use crate::wire::{Body, Keys, Scheme};

const SCHEME: Scheme = Scheme::Ed25519;

/// A run among four equal friends, at its genesis, with a root for the model that all of them hold.
pub(crate) struct Run {
    pub config: RunConfig,
    pub keys: Vec<Keys>,
    pub chain: ChainState,
    model_root: Hash,
}

impl Run {
    pub fn new() -> Self {
        let mut keys: Vec<Keys> = (1..=4).map(|n| Keys::new([n; 32], SCHEME)).collect();
        keys.sort_by_key(Keys::id);
        let genesis = keys.iter().map(founder).collect();
        let config = RunConfig {
            protocol: PROTOCOL,
            name: "chain".into(),
            nonce: "1".into(),
            data: DataConfig {
                manifest: Hash::of(b"m"),
                sequences: 1000,
                seq_len: 8,
                batch_sequences: 2,
                tokenizer: "bytes".into(),
                mirrors: Vec::new(),
            },
            timing: TimingConfig::default(),
            membership: MembershipConfig::default(),
            verification: VerificationConfig {
                audit_permille: 1000,
                verdict_rounds: 8,
                ..VerificationConfig::default()
            },
            rewards: RewardConfig {
                vesting_rounds: 8,
                flops_per_token: 1_000_000_000,
                nominal_round_secs: 60,
                audit_bounty_permille: 500,
                statement_rounds: 60,
            },
            storage: StorageConfig::default(),
            model: toml::Table::new(),
            training: toml::Table::new(),
            genesis,
        };
        config.validate().unwrap();
        let chain = ChainState::genesis(&config);
        Self {
            config,
            keys,
            chain,
            model_root: Hash::of(b"model"),
        }
    }

    fn commit(&self, member: usize, batches: u64) -> Commit {
        let shards = vec![Hash::of(&[member as u8])];
        Commit {
            slot: self.chain.next_slot(),
            parent: self.chain.agreed.record,
            model_root: self.model_root,
            blob: Hash::of(&shards[0].0),
            shards,
            len: 10,
            tokens: batches * self.config.data.batch_tokens(),
            loss_micros: 1,
            trace_root: trace_of(self.keys[member].id()).root(),
            accumulator_before: self.chain.member(&self.keys[member].id()).unwrap().accumulator,
            accumulator_after: Hash::of(&[member as u8, self.chain.agreed.round.0 as u8]),
            statement_signature: self
                .chain
                .statements
                .sign(self.chain.view(&self.config), &self.keys[member]),
        }
    }

    fn sign(&self, member: usize, commit: Commit) -> Contribution {
        let signed = self.keys[member].sign(&Body::Commit(commit.clone()));
        Contribution {
            member: signed.signer,
            commit,
            signature: signed.signature,
        }
    }

    fn record_of(
        &self,
        contributions: Vec<Contribution>,
        changes: Vec<Change>,
        verdicts: Vec<SignedVerdict>,
    ) -> Record {
        let round = self.chain.agreed.round.next();
        let proposer = self.chain.voters().proposer(round, 0);
        let keys = self.keys.iter().find(|keys| keys.id() == proposer).unwrap();
        let beacon = VrfKeys::derive(keys).beacon(proposer, &self.chain.agreed.seed, round, 0);
        let model_root = self.model_root;
        let draft = Draft {
            parent_view: 0,
            changes,
            contributions,
            model_root,
            verdicts,
            evidence: Vec::new(),
            speeds: Vec::new(),
            beacon,
            recovered: None,
        };
        self.chain.draft(&self.config, draft)
    }

    /// A record that counts one batch of each member.
    fn record(&self) -> Record {
        let all = (0..4).map(|member| self.sign(member, self.commit(member, 1))).collect();
        self.record_of(all, Vec::new(), Vec::new())
    }

    fn apply(&self, record: &Record) -> Result<(ChainState, Vec<Notice>), RuleViolation> {
        self.chain.apply(&self.config, record, SCHEME)
    }

    fn advance(&mut self, record: &Record) -> Vec<Notice> {
        let (next, notices) = self.apply(record).unwrap();
        self.chain = next;
        notices
    }

    fn index(&self, id: PeerId) -> usize {
        self.keys.iter().position(|keys| keys.id() == id).unwrap()
    }

    /// The first selected auditor of the last round, the member that it audits, and the proof of selection.
    fn selected_auditor(&self) -> (usize, PeerId, SortitionProof) {
        self.selected_auditors().into_iter().next().unwrap()
    }

    /// All selected auditors of the last round, each with the member that it audits and the proof of selection.
    fn selected_auditors(&self) -> Vec<(usize, PeerId, SortitionProof)> {
        let auditable = self.chain.audits.rounds().last().unwrap();
        let mut all = Vec::new();
        for (by, keys) in self.keys.iter().enumerate() {
            for member in self.keys.iter().map(Keys::id) {
                let hit = |selection| auditable.selects(&self.config.verification, &keys.id(), &member, selection);
                let selection = VrfKeys::derive(keys).prove_selection(&auditable.seed, auditable.round, &member, hit);
                all.extend(selection.map(|selection| (by, member, selection)));
            }
        }
        all
    }

    fn verdict(
        &self,
        finding: Finding,
        round: Round,
        member: PeerId,
        selection: Option<SortitionProof>,
        by: usize,
    ) -> SignedVerdict {
        let slot = Slot {
            round,
            ..self.chain.next_slot()
        };
        let verdict = Verdict {
            slot,
            member,
            draw: u8::from(selection.is_none()),
            selection,
            finding,
            distance_nanos: 1,
            replay_proof: None,
        };
        self.sign_verdict(verdict, by)
    }

    /// A verdict that reports a match, with a valid proof that the auditor replayed the round.
    fn matching_verdict(&self, round: Round, member: PeerId, selection: SortitionProof, by: usize) -> SignedVerdict {
        let unproven = self.verdict(Finding::Match, round, member, Some(selection), by);
        let shown = self.replay_proof(&unproven, trace_of(member), [7; 32]);
        self.sign_verdict(
            Verdict {
                replay_proof: Some(shown),
                ..unproven.verdict
            },
            by,
        )
    }

    /// A replay proof for the verdict `of`, from an auditor that committed to `trace`.
    fn replay_proof(&self, of: &SignedVerdict, trace: Trace, salt: [u8; 32]) -> ReplayProof {
        let (slot, member) = (of.verdict.slot, of.verdict.member);
        let commitment = trace_proof::commitment(&slot, &member, &of.auditor, &trace, &salt);
        let claimed = trace_of(member);
        let keys = &self.keys[self.index(member)];
        let answer = trace_proof::sign_response(keys, &slot, &of.auditor, &commitment, &claimed.root());
        ReplayProof {
            salt,
            trace,
            member_trace: claimed,
            member_signature: answer,
        }
    }

    fn sign_verdict(&self, verdict: Verdict, by: usize) -> SignedVerdict {
        let signed = self.keys[by].sign(&verdict.body());
        SignedVerdict {
            auditor: signed.signer,
            verdict,
            signature: signed.signature,
        }
    }

    /// Opens a dispute: a selected auditor reports this finding on the last round, in a record that counts all members.
    fn open_dispute(&mut self, finding: Finding) -> Dispute {
        let (by, member, selection) = self.selected_auditor();
        let accusation = self.verdict(finding, self.chain.agreed.round, member, Some(selection), by);
        let record = Record {
            verdicts: vec![accusation],
            ..self.record()
        };
        self.advance(&record);
        let open = self.chain.audits.disputes().last().unwrap().clone();
        assert_eq!((open.member, open.accuser), (member, self.keys[by].id()));
        let missing: Vec<PeerId> = self
            .missing_voters(&open)
            .into_iter()
            .map(|by| self.keys[by].id())
            .collect();
        assert!(missing.len() == 2 && !missing.contains(&member) && !missing.contains(&open.accuser));
        open
    }

    /// Voters that still have to vote in a dispute.
    fn missing_voters(&self, open: &Dispute) -> Vec<usize> {
        (0..4).filter(|by| open.awaits_vote_of(&self.keys[*by].id())).collect()
    }

    /// Gives every account all the proofs that vesting requires.
    fn prove_all(&mut self) {
        for keys in &self.keys {
            for _ in 0..crate::chain::ledger::REQUIRED_PROOFS {
                self.chain.ledger.count_match(keys.id(), false);
            }
        }
    }

    /// Lets all missing voters report this finding, in a record that counts all members.
    fn vote_in_dispute(&mut self, open: &Dispute, finding: Finding) -> Vec<Notice> {
        let missing = self.missing_voters(open).into_iter();
        let mut verdicts: Vec<SignedVerdict> = missing
            .map(|by| self.verdict(finding, open.round, open.member, None, by))
            .collect();
        verdicts.sort_by_key(audits::key);
        let record = Record {
            verdicts,
            ..self.record()
        };
        self.advance(&record)
    }
}

/// The trace (loss and gradient norm of each training step) that a member has in every round of these tests.
fn trace_of(member: PeerId) -> Trace {
    Trace::of((0..8u8).map(|step| (2.0 + f32::from(member.0[usize::from(step)]), 1.0 + f64::from(step))))
}

#[test]
fn a_record_that_follows_the_rules_counts_work_and_grants_points() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let batch = run.config.data.batch_tokens();
    assert_eq!(run.chain.batches.tokens(), 4 * batch);
    for keys in &run.keys {
        let account = run.chain.ledger.get(&keys.id()).unwrap();
        assert_eq!(
            (account.tokens, account.provisional_points()),
            (batch, u128::from(batch))
        );
    }
    // 60 batches were assigned and four done, so 56 are assigned again first.
    let waiting: u64 = run.chain.batches.retry_queue().iter().map(|range| range.len).sum();
    assert_eq!((run.chain.batches.next_batch(), waiting), (60, 56));
    assert_eq!(ChainState::from_bytes(&run.chain.to_bytes()).unwrap(), run.chain);
}

#[test]
fn every_broken_rule_is_named() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let good = run.record();
    assert!(run.apply(&good).is_ok());
    let broken = |change: &dyn Fn(&mut Record)| {
        let mut record = good.clone();
        change(&mut record);
        run.apply(&record).unwrap_err().to_string()
    };
    assert!(broken(&|r| r.parent = Hash::of(b"other")).starts_with("parent"));
    assert!(broken(&|r| r.slot.branch = 9).starts_with("slot"));
    assert!(broken(&|r| r.state_root = Hash::of(b"other")).starts_with("state_root"));
    assert!(broken(&|r| r.ledger_root = Hash::of(b"other")).starts_with("ledger_root"));
    assert!(broken(&|r| r.requeued.clear()).starts_with("requeued"));
    assert!(
        broken(&|r| r.dropped.push(DataRange {
            start: 0,
            len: 1,
            failed_attempts: 3
        }))
        .starts_with("dropped")
    );
    assert!(broken(&|r| r.contributions.swap(0, 1)).contains("not sorted"));
    assert!(broken(&|r| r.contributions.push(r.contributions[3].clone())).contains("repeated"));
    assert!(broken(&|r| r.contributions[0].commit.loss_micros += 1).contains("signature"));
    assert!(broken(&|r| r.model_root = Hash::of(b"other")).starts_with("model_root"));
    assert!(broken(&|r| r.beacon.output[0] ^= 1).contains("invalid proof"));
    assert!(broken(&|r| r.beacon.proposer = PeerId([9; 32])).starts_with("beacon proposer"));
    assert!(broken(&|r| r.changes.push(Change::Evict(r.contributions[0].member))).contains("contributed recently"));
    assert!(broken(&|r| r.changes.push(Change::Reports(Vec::new()))).contains("empty list"));
    assert!(broken(&|r| r.changes = vec![Change::Caretaker(PeerId::default()); 2]).contains("repeated"));
    let released = ReleasedJoin {
        slot: good.slot,
        vrf_key: [0; 32],
        signer: Address::default(),
        payout_address: String::new(),
    };
    let released = Change::Released(released, PeerId::default(), Signature([0; 64]));
    assert!(broken(&|r| r.changes.push(released.clone())).contains("only a release"));
}

#[test]
fn a_commit_must_be_a_prefix_of_whole_batches_on_the_agreed_model_and_accumulator() {
    let run = Run::new();
    let quota = run.chain.assignment(&run.config).quota(&run.keys[0].id());
    let refused = |change: &dyn Fn(&mut Commit)| {
        let mut commit = run.commit(0, 1);
        change(&mut commit);
        let record = run.record_of(vec![run.sign(0, commit)], Vec::new(), Vec::new());
        run.apply(&record).unwrap_err().to_string()
    };
    assert!(refused(&|c| c.tokens += 1).contains("prefix"));
    assert!(refused(&|c| c.tokens = 0).contains("prefix"));
    assert!(refused(&|c| c.tokens = (quota + 1) * 16).contains("prefix"));
    assert!(refused(&|c| c.parent = Hash::of(b"x")).contains("another round"));
    assert!(refused(&|c| c.blob = Hash::of(b"x")).contains("hash sequence"));
    assert!(refused(&|c| c.len = u64::MAX).contains("longer"));
    assert!(refused(&|c| c.accumulator_before = Hash::of(b"x")).contains("accumulator"));
    assert!(refused(&|c| c.model_root = Hash::of(b"x")).contains("model_root"));
    let stranger = Keys::new([99; 32], SCHEME).sign(&Body::Commit(run.commit(0, 1)));
    let foreign = Contribution {
        member: stranger.signer,
        commit: run.commit(0, 1),
        signature: stranger.signature,
    };
    let record = run.record_of(vec![foreign], Vec::new(), Vec::new());
    assert!(run.apply(&record).unwrap_err().to_string().contains("not a member"));
}

#[test]
fn a_member_may_declare_its_accumulator_lost_but_not_replace_it() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let mut commit = run.commit(0, 1);
    assert_ne!(commit.accumulator_before, run.config.verification.accumulator_zero);
    commit.accumulator_before = run.config.verification.accumulator_zero;
    let record = run.record_of(vec![run.sign(0, commit)], Vec::new(), Vec::new());
    assert!(run.apply(&record).is_ok());
}

#[test]
fn a_member_that_rejoins_needs_its_former_vrf_key() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let leave = Leave {
        slot: run.chain.next_slot(),
    };
    let signed = run.keys[0].sign(&Body::Leave(leave.clone()));
    let change = Change::Leave(leave, signed.signer, signed.signature);
    run.advance(&run.record_of(Vec::new(), vec![change], Vec::new()));
    let back = |vrf_key| {
        let join = Join {
            slot: run.chain.next_slot(),
            vrf_key,
            signer: Address::default(),
            payout_address: String::new(),
            guest: None,
        };
        let signed = run.keys[0].sign(&Body::Join(join.clone()));
        let change = Change::Join(Box::new(join), signed.signer, signed.signature);
        run.chain.rules(&run.config, SCHEME).check_change(&change)
    };
    assert!(back([7; 32]).unwrap_err().to_string().contains("another VRF key"));
    assert!(back(VrfKeys::derive(&run.keys[0]).public()).is_ok());
}

#[test]
fn points_vest_after_vesting_rounds() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let id = run.keys[0].id();
    run.prove_all();
    for round in 2..=9 {
        let record = run.record();
        run.advance(&record);
        let vested = run.chain.ledger.get(&id).unwrap().vested;
        assert_eq!(vested > 0, round >= 9, "round {round}");
    }
}

#[test]
fn a_new_member_trains_in_the_next_round_and_votes_later() {
    let mut run = Run::new();
    let newcomer = Keys::new([50; 32], SCHEME);
    let slot = run.chain.next_slot();
    let join = Join {
        slot,
        vrf_key: VrfKeys::derive(&newcomer).public(),
        signer: Address::default(),
        payout_address: "0xabc".into(),
        guest: None,
    };
    let signed = newcomer.sign(&Body::Join(join.clone()));
    let change = Change::Join(Box::new(join), newcomer.id(), signed.signature);
    let record = run.record_of(Vec::new(), vec![change.clone()], Vec::new());
    run.advance(&record);
    assert!(run.chain.assignment(&run.config).quota(&newcomer.id()) > 0);
    assert_eq!(run.chain.voters().weight_of(&newcomer.id()), 0);
    assert_eq!(run.chain.ledger.get(&newcomer.id()).unwrap().address, "0xabc");
    let again = run.record_of(Vec::new(), vec![change], Vec::new());
    assert!(run.apply(&again).unwrap_err().to_string().contains("already a member"));
}

#[test]
fn requests_with_the_largest_round_are_refused_without_an_overflow() {
    let run = Run::new();
    let slot = Slot {
        round: Round(u64::MAX),
        ..run.chain.next_slot()
    };
    let leave = Leave { slot };
    let signed = run.keys[0].sign(&Body::Leave(leave.clone()));
    let change = Change::Leave(leave, signed.signer, signed.signature);
    assert!(run.chain.rules(&run.config, SCHEME).check_change(&change).is_err());
    let newcomer = Keys::new([51; 32], SCHEME);
    let join = Join {
        slot,
        vrf_key: [0; 32],
        signer: Address::default(),
        payout_address: String::new(),
        guest: None,
    };
    let signed = newcomer.sign(&Body::Join(join.clone()));
    let change = Change::Join(Box::new(join), signed.signer, signed.signature);
    assert!(run.chain.rules(&run.config, SCHEME).check_change(&change).is_err());
}

/// Two votes of a member for one slot.
fn two_votes(run: &Run, member: usize, slot: Slot) -> Evidence {
    let signed = |record| {
        let vote = Vote {
            slot,
            kind: VoteKind::Prevote,
            record,
        };
        let signature = run.keys[member].sign(&Body::Vote(vote.clone())).signature;
        (vote, signature)
    };
    Evidence::new(run.keys[member].id(), signed(Some(Hash::of(b"one"))), signed(None))
}

fn with_evidence(run: &Run, evidence: Vec<Evidence>) -> Record {
    let all = (0..4).map(|member| run.sign(member, run.commit(member, 1))).collect();
    let record = run.record_of(all, Vec::new(), Vec::new());
    Record { evidence, ..record }
}

#[test]
fn a_double_voter_loses_its_weight_until_it_has_worked_again() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let culprit = run.keys[2].id();
    let evidence = two_votes(&run, 2, run.chain.next_slot());
    let record = with_evidence(&run, vec![evidence.clone()]);
    let notices = run.advance(&record);
    let reported = |notice: &Notice| matches!(notice, Notice::DoubleVote { member, .. } if *member == culprit);
    assert!(notices.iter().any(reported), "{notices:?}");
    assert_eq!(run.chain.voters().weight_of(&culprit), 0);
    assert!(run.chain.voters().total() > 0);
    // The member keeps its points and still gets work.
    let account = run.chain.ledger.get(&culprit).unwrap();
    let batch = u128::from(run.config.data.batch_tokens());
    assert_eq!((account.provisional_points(), account.slashed), (2 * batch, 0));
    assert!(run.chain.assignment(&run.config).quota(&culprit) > 0);
    // The same evidence cannot take the member's weight a second time.
    let again = run
        .chain
        .rules(&run.config, SCHEME)
        .check_evidence(&evidence)
        .unwrap_err()
        .to_string();
    assert!(again.contains("no weight already"), "{again}");
    let delay = run.config.membership.weight_delay;
    for at in 0..delay {
        assert_eq!(run.chain.voters().weight_of(&culprit), 0, "after {at} rounds");
        let record = run.record();
        run.advance(&record);
    }
    assert!(run.chain.voters().weight_of(&culprit) > 0);
}

#[test]
fn the_weights_that_stay_after_a_pause_follow_penalties() {
    let mut run = Run::new();
    for paused in ["true", "false"] {
        run.pass_data(run.data_amendment(&[(crate::config::steering::keys::PAUSED.into(), paused.into())]));
    }
    let evidence = two_votes(&run, 2, run.chain.next_slot());
    run.advance(&with_evidence(&run, vec![evidence]));
    assert!(run.chain.charter.resumed_in().is_some());
    assert_eq!(run.chain.voters().weight_of(&run.keys[2].id()), 0);
}

#[test]
fn a_record_with_invalid_evidence_is_refused() {
    let mut run = Run::new();
    let record = run.record();
    run.advance(&record);
    let slot = run.chain.next_slot();
    let good = two_votes(&run, 2, slot);
    let refused = |evidence: Vec<Evidence>| run.apply(&with_evidence(&run, evidence)).unwrap_err().to_string();
    let changed = |change: &dyn Fn(&mut Evidence)| {
        let mut evidence = good.clone();
        change(&mut evidence);
        refused(vec![evidence])
    };
    assert!(run.apply(&with_evidence(&run, vec![good.clone()])).is_ok());
    assert!(refused(vec![good.clone(), good.clone()]).contains("repeated"));
    assert!(refused(vec![good.clone(); 9]).contains("too many"));
    assert!(changed(&|e| e.second = e.first.clone()).contains("same vote twice"));
    assert!(changed(&|e| std::mem::swap(&mut e.first, &mut e.second)).contains("not sorted"));
    assert!(changed(&|e| e.culprit = PeerId([9; 32])).contains("not a member"));
    assert!(changed(&|e| e.culprit = run.keys[1].id()).contains("signature"));
    assert!(changed(&|e| e.second.1 = e.first.1).contains("signature"));
    assert!(changed(&|e| e.second.0.kind = VoteKind::Precommit).contains("different slots"));
    assert!(changed(&|e| e.second.0.slot.view += 1).contains("different slots"));
    // Evidence (R22) is valid on one branch, for a limited number of rounds.
    let of = |slot| refused(vec![two_votes(&run, 2, slot)]);
    assert!(of(Slot { branch: 9, ..slot }).contains("branch"));
    assert!(
        of(Slot {
            run: RunId([1; 32]),
            ..slot
        })
        .contains("run")
    );
    assert!(
        of(Slot {
            round: slot.round.next(),
            ..slot
        })
        .contains("future round")
    );
    let mut old = Run::new();
    old.chain = run.chain.clone();
    old.chain.agreed.round = Round(200);
    let error = old
        .chain
        .rules(&old.config, SCHEME)
        .check_evidence(&good)
        .unwrap_err()
        .to_string();
    assert!(error.contains("too old"), "{error}");
}
