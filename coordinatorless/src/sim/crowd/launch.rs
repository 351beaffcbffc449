//! One launch, round by round.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::attack::Lie;
use super::evenings::{Presence, presence};
use super::{CARD, Crowd, Outcome};
use crate::chain::audits::{self, trace_request_deadline};
use crate::chain::border::Entries;
use crate::chain::ledger::REQUIRED_PROOFS;
use crate::chain::lottery::{Proof, ROW_OPERATIONS, WINNERS};
use crate::chain::members::MemberStatus;
use crate::chain::open::places::{Application, MAX_APPLICATIONS, SignedApplication};
use crate::chain::{ChainState, Draft, limits, subject};
use crate::config::{PROTOCOL, Rules, RunConfig};
use crate::pass::{Invitation, Terms};
use crate::protocol::ExtraAudits;
use crate::sim::scenario::Scenario;
use crate::types::*;
use crate::wire::{Body, Keys, Scheme};

const UNSIGNED: Signature = Signature([0; 64]);

/// An honest peer.
#[derive(Default)]
struct Card {
    /// Its audits that are not done yet, each with the batches that remain.
    audits: VecDeque<(SignedVerdict, u64)>,
    extra: ExtraAudits,
    has_counted: bool,
    is_helper: bool,
}

pub(super) struct Launch {
    crowd: Crowd,
    config: RunConfig,
    chain: ChainState,
    rng: ChaCha12Rng,
    founder: PeerId,
    honest: BTreeMap<PeerId, Card>,
    /// The signed requests of all keys that try to join without a test.
    requests: Vec<Change>,
    idle: BTreeSet<PeerId>,
    /// The liars' keys that have signed off with a match.
    hoard: BTreeSet<PeerId>,
    /// The claimed work that was not done.
    lies: BTreeMap<(Round, PeerId), Lie>,
    /// The verdicts that wait for a record.
    verdicts: BTreeMap<audits::Key, SignedVerdict>,
    /// The votes in disputes that voters have begun to work on.
    begun: BTreeSet<audits::Key>,
    outcome: Outcome,
}

fn request(slot: Slot) -> Join {
    Join {
        slot,
        vrf_key: [0; 32],
        signer: Default::default(),
        payout_address: String::new(),
    }
}

impl Launch {
    pub fn new(crowd: Crowd, seed: u64) -> Self {
        let scenario = Scenario {
            seed,
            peers: 1,
            vesting_rounds: 1500,
            ..Scenario::default()
        };
        let (founder, mut config) = (scenario.keys(0), scenario.config(PROTOCOL));
        let inviters = vec![founder.id().to_string()];
        let (is_open, quota) = (crowd.is_open, config.membership.max_quota as i64);
        config.training = toml::toml! { scale.member_batches = quota };
        if is_open {
            config
                .training
                .extend(toml::toml! { steering = { open = true, inviters = inviters } });
        }
        config.verification.verdict_rounds = 10;
        (config.storage.max_contribution_bytes, config.rewards.nominal_round_secs) = (1 << 20, 600);
        let chain = ChainState::genesis(&config);

        let keys: Vec<Keys> = (1..=crowd.guests + crowd.strangers + crowd.idle_keys)
            .map(|at| scenario.keys(at))
            .collect();
        let (honest, idle) = keys.split_at(crowd.guests + crowd.strangers);
        let pass = Invitation::new(
            chain.agreed.run,
            &founder,
            Terms::new(u32::MAX, u64::MAX, Round(u64::MAX)),
            [1; 32],
        );
        let ask = |(at, keys): (usize, &Keys)| {
            let mut join = request(chain.next_slot());
            if at < crowd.guests && is_open {
                join = join.of_guest(pass.accept(chain.agreed.run, keys));
            }
            Change::Join(join.clone(), keys.id(), keys.sign(&Body::Join(join)).signature)
        };
        let mut launch = Self {
            requests: keys.iter().enumerate().map(ask).collect(),
            honest: honest
                .iter()
                .chain([&founder])
                .map(|keys| (keys.id(), Card::default()))
                .collect(),
            idle: idle.iter().map(Keys::id).collect(),
            founder: founder.id(),
            rng: ChaCha12Rng::seed_from_u64(seed),
            hoard: BTreeSet::new(),
            lies: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            begun: BTreeSet::new(),
            outcome: Outcome::default(),
            crowd,
            config,
            chain,
        };
        for keys in honest.iter().rev().take(crowd.helpers) {
            launch.honest.entry(keys.id()).or_default().is_helper = true;
        }
        // Without a test, liars take as many keys as they like.
        for at in (0..8 * crowd.attack.cards).filter(|_| !is_open) {
            let (keys, join) = (scenario.keys(usize::MAX - at), request(launch.chain.next_slot()));
            let signature = keys.sign(&Body::Join(join.clone())).signature;
            launch.requests.insert(0, Change::Join(join, keys.id(), signature));
        }
        launch
    }

    pub fn run(mut self) -> Outcome {
        while self.round().0 <= self.crowd.rounds && !self.outcome.is_takeover() {
            self.play_round();
            self.observe();
        }
        self.outcome
    }

    /// The round in progress.
    fn round(&self) -> Round {
        self.chain.agreed.round.next()
    }

    fn is_liar(&self, id: &PeerId) -> bool {
        !self.honest.contains_key(id) && !self.idle.contains(id)
    }

    fn presence(&self, id: &PeerId) -> Presence {
        match self.honest.get(id).is_some_and(|card| card.is_helper) {
            true => presence(self.round()),
            false => Presence::Whole,
        }
    }

    fn batch(&self) -> u64 {
        self.config.data.batch_tokens()
    }

    fn play_round(&mut self) {
        self.begin_audits();
        let is_test = self.chain.is_test(&self.config);
        let (assignment, mut work, mut results) = (self.chain.assignment(&self.config), Vec::new(), Vec::new());
        for id in self.honest.keys().copied().collect::<Vec<_>>() {
            let (presence, is_helper) = (self.presence(&id), self.honest[&id].is_helper);
            self.outcome.helpers_online +=
                CARD * u64::from(is_helper && !matches!(presence, Presence::Away | Presence::Leaves));
            if presence != Presence::Whole {
                continue;
            }
            self.outcome.helpers_trained += u64::from(is_helper) * assignment.quota(&id).min(CARD);
            let tests = is_test && self.chain.needs_test(&self.config, &id);
            let left = self.audit(id, if tests { CARD / 2 } else { CARD - 1 });
            match tests {
                true => results.push(self.application(id, left as f64)),
                false => work.push((id, left.min(assignment.quota(&id)))),
            }
        }
        if is_test {
            results.extend(self.liars_applications());
            self.outcome.tests += 1;
        }
        let quotas = assignment.members.iter().map(|(id, _)| (*id, assignment.quota(id)));
        let of_liars: Vec<(PeerId, u64)> = quotas.filter(|(id, _)| self.is_liar(id)).collect();
        if self.outcome.tests == 1 && !is_test && self.outcome.liars_batches == 0 {
            self.outcome.liars_batches = of_liars.iter().map(|(_, quota)| quota).sum::<u64>();
        }
        work.extend(self.liars_work(of_liars, is_test));
        work.retain(|(_, batches)| *batches > 0);
        work.sort();
        let is_asked = self.chain.can_call_test(&self.config) && self.is_test_wanted();
        self.decide(&work, (is_test || is_asked).then_some(results));
    }

    fn is_test_wanted(&self) -> bool {
        let is_there = |id: &PeerId| matches!(self.presence(id), Presence::Whole | Presence::Arrives);
        let has_pass = |one: &Change| matches!(one, Change::Join(join, ..) if join.visit().is_some());
        let guests: Vec<PeerId> = self.requests.iter().filter(|one| has_pass(one)).map(subject).collect();
        let asks = |id: &PeerId| is_there(id) && !guests.contains(id) && self.chain.must_apply(&self.config, id);
        self.crowd.attack.cards > 0 || self.honest.keys().any(asks)
    }

    /// Returns the requests of the keys that sign off in this round, or return without a test.
    fn comings_and_goings(&mut self) -> Vec<Change> {
        let (chain, is_hoarding) = (&self.chain, self.crowd.attack.hoards && self.is_asleep());
        let leaves = |id: &PeerId| match self.is_liar(id) {
            true => is_hoarding && !chain.is_on_probation(id),
            false => self.presence(id) == Presence::Leaves,
        };
        let leaving: Vec<PeerId> = chain.active().filter(leaves).collect();
        let is_back = |id: &&PeerId| matches!(self.presence(id), Presence::Whole | Presence::Arrives);
        let may_return = |id: &&PeerId| {
            let is_outside = chain.member(id).is_none_or(|one| one.status == MemberStatus::Inactive);
            is_outside && chain.is_stranger(id) && !chain.must_apply(&self.config, id)
        };
        let keys = (self.honest.keys().filter(is_back)).chain(self.hoard.iter().filter(|_| !is_hoarding));
        let slot = chain.next_slot();
        let joins = keys
            .filter(may_return)
            .map(|id| Change::Join(request(slot), *id, UNSIGNED));
        let all = leaving.iter().map(|id| Change::Leave(Leave { slot }, *id, UNSIGNED));
        let all = all.chain(joins).collect();
        self.hoard
            .extend(leaving.into_iter().filter(|id| !self.honest.contains_key(id)));
        all
    }

    /// Gives voters the audits of the last round, and the disputes that ask them.
    fn begin_audits(&mut self) {
        let (chain, mut due, mut extra) = (&self.chain, Vec::new(), BTreeSet::new());
        if let Some(auditable) = chain.auditable(chain.agreed.round) {
            let drawn = chain.selection(&self.config, auditable);
            let weights = || auditable.weights.iter().map(|(_, weight)| *weight);
            let others = weights().sum::<u64>() - weights().max().unwrap_or(0);
            for (auditor, weight) in &auditable.weights {
                // No chance exceeds the auditor's share of the others' weight, so most values need no exact draw.
                let may_select = |value: u64| (u128::from(value) * u128::from(others)) >> 64 <= u128::from(*weight);
                let selected = |claim: &&audits::Claim| {
                    let value = self.rng.random();
                    may_select(value) && drawn.selects(auditor, &claim.member, value)
                };
                let mut members: Vec<PeerId> = auditable.work.iter().filter(selected).map(|one| one.member).collect();
                if let Some(card) = self.honest.get_mut(auditor).filter(|_| drawn.is_reliable(auditor)) {
                    let rank = |_: &PeerId| self.rng.random::<u64>();
                    let chosen = card
                        .extra
                        .choose(chain, &self.config, auditor, auditable, &members, rank);
                    extra.extend(chosen.iter().map(|member| (*auditor, *member)));
                    members.extend(chosen);
                }
                let claims = members.iter().filter_map(|member| auditable.claim(member));
                due.extend(claims.map(|claim| (auditable.round, *claim, 0, *auditor)));
            }
        }
        let juries = chain.juries();
        for open in &chain.agreed.disputes {
            let asked = chain.agreed.weights.iter().filter(|(id, _)| juries.ask(open, id));
            let new = asked.filter(|(id, _)| self.begun.insert((open.round, open.member, 1, *id)));
            due.extend(new.map(|(id, _)| (open.round, open.claim, 1, *id)));
        }
        for (round, claim, draw, auditor) in due {
            let (lie, steps) = (self.lies.get(&(round, claim.member)), claim.tokens / self.batch());
            let (finding, steps) = match lie {
                _ if self.is_liar(&auditor) && self.is_liar(&claim.member) => (Finding::Match, 0),
                _ if self.is_liar(&auditor) && self.crowd.attack.nags => (Finding::NotOpened, 0),
                _ if self.is_liar(&auditor) && (draw > 0 || self.crowd.attack.accuses) => (Finding::Mismatch, 0),
                _ if self.is_liar(&auditor) => continue,
                None if draw == 0 && self.crowd.attack.stonewalls && self.is_liar(&claim.member) => {
                    (Finding::NotOpened, 0)
                }
                // A helper that leaves in this round opens its accumulators, but is gone when the auditor asks for the trace.
                None if self.presence(&claim.member) == Presence::Leaves => continue,
                None if self.presence(&claim.member) != Presence::Whole => (Finding::NotOpened, 0),
                None => (Finding::Match, steps),
                Some(Lie::Hide) => (Finding::NotOpened, 0),
                Some(Lie::Invent) if draw > 0 => (Finding::Mismatch, 1),
                Some(Lie::Invent | Lie::LastStep) => (Finding::Mismatch, steps),
            };
            let verdict = Verdict {
                slot: Slot {
                    round,
                    ..self.chain.next_slot()
                },
                member: claim.member,
                draw,
                // Only an extra audit shows a lot, which the chain then nearly always finds to be a blank.
                selection: (draw == 0 && extra.contains(&(auditor, claim.member))).then_some(SortitionProof {
                    output: [0; 32],
                    proof: UNSIGNED,
                }),
                finding,
                distance_nanos: 0,
                replay_proof: None,
            };
            let signed = SignedVerdict {
                auditor,
                verdict,
                signature: UNSIGNED,
            };
            match self.honest.get_mut(&auditor) {
                Some(card) => card.audits.push_back((signed, steps)),
                None => drop(self.verdicts.insert(audits::key(&signed), signed)),
            }
        }
    }

    /// Lets an honest card audit for up to `most` batches, and returns the batches that are left of its round.
    fn audit(&mut self, id: PeerId, most: u64) -> u64 {
        let (chain, mut time) = (&self.chain, most);
        let Some(card) = self.honest.get_mut(&id) else { return 0 };
        card.audits
            .retain(|(signed, _)| chain.awaits_verdict(Rules::of(PROTOCOL), signed));
        let is_routine = |(signed, _): &(SignedVerdict, u64)| signed.verdict.draw == 0;
        card.audits.make_contiguous().sort_by_key(is_routine);
        while let Some((_, left)) = card.audits.front_mut() {
            let done = time.min(*left);
            (*left, time) = (*left - done, time - done);
            let Some((signed, _)) = (*left == 0).then(|| card.audits.pop_front()).flatten() else {
                break;
            };
            // A match needs the member's trace.
            let deadline = trace_request_deadline(&self.config.verification, signed.verdict.slot.round);
            if !limits::is_routine(&signed) || chain.agreed.round <= deadline {
                self.verdicts.insert(audits::key(&signed), signed);
            }
        }
        CARD - most + time
    }

    /// Returns the application of a key that has spent the work of so many batches on the test.
    fn application(&mut self, applicant: PeerId, batches: f64) -> SignedApplication {
        let rows = batches * (self.batch() * self.config.rewards.flops_per_token) as f64 / ROW_OPERATIONS as f64;
        // The last winner's number, times the rows, is a sum of exponential gaps.
        let last: f64 = (0..WINNERS).map(|_| -(1.0 - self.rng.random::<f64>()).ln()).sum();
        let proof = Proof {
            rows: (rows * (WINNERS - 1) as f64 / last) as u64,
            winners: [0; WINNERS],
        };
        let join = request(self.chain.next_slot());
        SignedApplication {
            applicant,
            application: Application { join, proof },
            signature: UNSIGNED,
        }
    }

    /// Sorts keys so that voters come first, and among equals the older ones.
    fn seniority(&self, id: &PeerId) -> impl Ord + use<> {
        self.chain
            .member(id)
            .map(|one| (Reverse(one.is_confirmed()), one.joined, one.id))
    }

    fn is_asleep(&self) -> bool {
        self.round().0 < self.crowd.attack.sleeps_until
    }

    fn liars_applications(&mut self) -> Vec<SignedApplication> {
        let attack = self.crowd.attack;
        let (mut keys, seasoned): (Vec<PeerId>, Vec<PeerId>) = (self.chain.active())
            .filter(|id| self.is_liar(id))
            .partition(|id| self.chain.needs_test(&self.config, id));
        keys.sort_by_key(|id| self.seniority(id));
        if attack.parks {
            keys.retain(|id| self.chain.is_on_probation(id));
        }
        let count = match self.is_asleep() && !attack.hoards {
            true => attack.cards.saturating_sub(seasoned.len()),
            false => (attack.cards as f64 * attack.overstatement / attack.key_size).round() as usize,
        };
        keys.resize_with(count, || PeerId(self.rng.random()));
        let batches = CARD as f64 * if self.is_asleep() { 1.0 } else { attack.key_size };
        keys.into_iter().map(|id| self.application(id, batches)).collect()
    }

    /// Returns the batches that the liars claim of their quotas.
    fn liars_work(&mut self, mut quotas: Vec<(PeerId, u64)>, is_test: bool) -> Vec<(PeerId, u64)> {
        let (attack, round, is_asleep) = (self.crowd.attack, self.round(), self.is_asleep());
        let feeds_new_keys = attack.feeds_new_keys || (attack.sleeps_until > 0 && !is_asleep);
        let is_last = |id: &PeerId| feeds_new_keys && !self.chain.is_on_probation(id);
        quotas.sort_by_key(|(id, _)| (is_last(id), self.seniority(id)));
        let is_testing = is_test && !is_asleep;
        let mut time = CARD * attack.cards as u64 * u64::from(!is_testing);
        let is_parked = |id: &PeerId| attack.parks && !self.chain.is_on_probation(id);
        let mut kept = time.min(quotas.iter().filter(|(id, _)| is_parked(id)).count() as u64);
        time -= kept;
        for (id, batches) in &mut quotas {
            if is_parked(id) {
                let (one, more) = (kept.min(1), time.min(batches.saturating_sub(1)).min(CARD - 1));
                (*batches, kept, time) = (one + more, kept - one, time - more);
                continue;
            }
            let real = time.min(*batches).min(CARD);
            let lie = match attack.lie {
                Some(Lie::LastStep) => Some(Lie::LastStep),
                // Keys that the cards feed would rather miss a round than be caught.
                _ if real > 0 || is_asleep || (is_testing && !feeds_new_keys) => None,
                lie => lie,
            };
            if !matches!(lie, Some(Lie::Invent | Lie::Hide)) {
                (*batches, time) = (real, time - real);
            }
            self.lies.extend(lie.map(|lie| ((round, *id), lie)));
        }
        quotas
    }

    /// Appends the record that the round's first proposer would write.
    fn decide(&mut self, work: &[(PeerId, u64)], mut results: Option<Vec<SignedApplication>>) {
        let others = self.comings_and_goings();
        let (chain, config) = (&self.chain, &self.config);
        let proposer = chain.voters().proposer(self.round(), 0);
        let is_shown = |id: &PeerId| self.is_liar(id) || !self.is_liar(&proposer);
        if let Some(all) = &mut results {
            let is_enough = |one: &SignedApplication| chain.worth(config, &one.application.proof) >= self.batch();
            all.retain(|one| is_shown(&one.applicant) && is_enough(one));
            all.sort_by_key(SignedApplication::rank);
            all.truncate(MAX_APPLICATIONS);
            all.sort_by_key(|one| one.applicant);
        }
        let is_valid = |one: &&Change| chain.check_change(config, one, Scheme::KeyedHash).is_ok();
        let asking = self
            .requests
            .iter()
            .filter(|_| self.round().0 <= crate::chain::rules::JOIN_ROUNDS);
        let changes = others.iter().chain(
            asking
                .filter(is_valid)
                .filter(|one| others.iter().all(|other| subject(other) != subject(one))),
        );
        let membership: Vec<&Change> = changes.take(chain.limits(config).changes).collect();
        let is_due = |one: &&SignedVerdict| {
            is_shown(&one.auditor) && !chain.must_be_withheld(&config.verification, &one.verdict)
        };
        let mut verdicts: Vec<&SignedVerdict> = self.verdicts.values().filter(is_due).collect();
        chain.sort_by_urgency(&mut verdicts);
        let mut verdicts = chain.verdicts_within(chain.limits(config), verdicts);
        verdicts.sort_by_key(|one| audits::key(one));
        let contribution = |(member, batches): &(PeerId, u64)| Contribution {
            member: *member,
            commit: Commit {
                tokens: batches * self.batch(),
                ..chain.empty_commit(Hash::default())
            },
            signature: UNSIGNED,
        };
        let draft = Draft {
            parent_view: 0,
            changes: Vec::new(),
            contributions: work.iter().map(contribution).collect(),
            model_root: Hash::default(),
            verdicts: verdicts.into_iter().cloned().collect(),
            evidence: Vec::new(),
            speeds: Vec::new(),
            beacon: Beacon {
                proposer,
                view: 0,
                output: Hash::of(&chain.agreed.seed).0,
                proof: UNSIGNED,
            },
            recovered: None,
        };
        let entries = Entries {
            membership,
            applications: results,
            ..Entries::default()
        };
        self.chain = chain.advance(config, &chain.draft(config, draft), entries).0;
        self.verdicts
            .retain(|_, one| self.chain.awaits_verdict(Rules::of(PROTOCOL), one));
        for (id, batches) in work {
            let tokens = batches * self.batch();
            let sum = match self.honest.get_mut(id) {
                Some(card) => {
                    card.has_counted = true;
                    &mut self.outcome.honest_tokens
                }
                None if self.lies.contains_key(&(self.chain.agreed.round, *id)) => &mut self.outcome.false_tokens,
                None => &mut self.outcome.liars_tokens,
            };
            *sum += tokens;
        }
    }

    fn observe(&mut self) {
        let (chain, voters) = (&self.chain, self.chain.voters());
        let lying: u64 = voters
            .iter()
            .filter(|(id, _)| self.is_liar(id))
            .map(|(_, weight)| weight)
            .sum();
        let is_proven = |id: &&PeerId| chain.ledger.get(id).is_some_and(|one| one.proofs >= REQUIRED_PROOFS);
        let proven = self
            .honest
            .keys()
            .filter(|id| chain.is_stranger(id))
            .filter(is_proven)
            .count();
        let is_banned = |id: &&PeerId| chain.member(id).is_some_and(|one| one.status == MemberStatus::Banned);
        let waived = chain
            .active()
            .filter(|id| self.is_liar(id))
            .map(|id| chain.waived_tokens(&id) / self.batch())
            .sum();
        let (outcome, now) = (&mut self.outcome, chain.agreed.round.0);
        outcome.liars_votes = outcome.liars_votes.max(lying as f64 / voters.total() as f64);
        outcome.liars_waived_batches = outcome.liars_waived_batches.max(waived);
        outcome.idle_members = outcome
            .idle_members
            .max(chain.active().filter(|id| self.idle.contains(id)).count());
        outcome.honest_banned = outcome.honest_banned.max(self.honest.keys().filter(is_banned).count());
        for (first, has_happened) in [
            (
                &mut outcome.all_count,
                self.honest.values().all(|card| card.has_counted),
            ),
            (
                &mut outcome.founder_is_light,
                3 * voters.weight_of(&self.founder) < voters.total(),
            ),
            (&mut outcome.most_are_proven, 10 * proven >= 9 * self.crowd.strangers),
        ] {
            *first = first.or(has_happened.then_some(now));
        }
    }
}
