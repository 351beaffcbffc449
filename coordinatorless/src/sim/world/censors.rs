//! Tests with a member that stays alone for a night, and then shuts its three friends out (R48).

use std::collections::BTreeSet;

use super::World;
use crate::chain::amendments::{Amendment, Ballot};
use crate::chain::border::{Entries, Message};
use crate::chain::electorate::seals::Locks;
use crate::chain::{ChainState, subject};
use crate::config::{PROTOCOL, Rules};
use crate::protocol::event::{Effect, Event, Timer};
use crate::protocol::step::Input;
use crate::sim::adversary::{Adversary, LiarContext, LiarKind};
use crate::sim::conditions::Conditions;
use crate::sim::scenario::Scenario;
use crate::types::*;
use crate::wire::{Body, Signed};

const FRIENDS: [usize; 3] = [0, 1, 2];
const CENSOR: usize = 3;
const ABSENCE_SECS: u64 = 900;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Censor {
    Nothing,
    Joins,
    Commits,
    /// The censor serves none of its updates.
    Updates,
    /// The censor hears commits only in every eighth round, and so keeps most of the votes.
    MostCommits,
    /// The censor keeps one friend's requests and appeals out of the records, and lets the others in.
    OneFriend(PeerId),
    /// The censor hears neither attestations nor ballots, so its work stays unverified and no amendment passes.
    Decisions,
    /// The censor sends heartbeats, but makes no records.
    Records,
}

impl Censor {
    /// Whether the censor ignores this message, because it would give the friends their say.
    fn refuses_admission(self, message: &Signed) -> bool {
        let rules = Rules::of(PROTOCOL);
        match (self, &message.body) {
            (Self::OneFriend(victim), Body::Join(_)) => message.signer == victim,
            (Self::OneFriend(victim), Body::Proposal(proposal)) => {
                let entries = Entries::of(&proposal.record, rules).unwrap();
                !entries.appeals.is_empty() || entries.membership.iter().any(|one| subject(one) == victim)
            }
            (Self::Commits | Self::MostCommits, _) => matches!(Message::read(message, rules), Ok(Message::Appeal(_))),
            (Self::Decisions, body) => {
                body.steers() || matches!(Message::read(message, rules), Ok(Message::Attestation(_)))
            }
            _ => false,
        }
    }
}

impl Adversary for Censor {
    fn on_event(&mut self, _: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        match &event {
            _ if *self == Self::Records && !matches!(event, Event::Timer(Timer::Tick)) => Vec::new(),
            Event::Message { message, .. } if self.refuses_admission(message) => Vec::new(),
            Event::Message { message, .. }
                if matches!(
                    (*self, &message.body),
                    (Self::Joins, Body::Join(_)) | (Self::Commits, Body::Commit(_))
                ) =>
            {
                Vec::new()
            }
            Event::Message { message, .. }
                if *self == Self::MostCommits
                    && matches!(&message.body, Body::Commit(commit) if !commit.slot.round.0.is_multiple_of(8)) =>
            {
                Vec::new()
            }
            _ => vec![event],
        }
    }

    fn serves(&self, _: &Hash, _: &PeerId) -> bool {
        *self != Self::Updates
    }
}

/// A cheat that neither proposes verdicts nor votes for them.
struct DeafCheat(Box<dyn Adversary>);

impl Adversary for DeafCheat {
    fn on_event(&mut self, ctx: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
        let has_verdict = |message: &Signed| match &message.body {
            Body::Proposal(proposal) => !proposal.record.verdicts.is_empty(),
            _ => matches!(Message::read(message, Rules::of(PROTOCOL)), Ok(Message::Verdict(_))),
        };
        match &event {
            Event::Message { message, .. } if has_verdict(message) => Vec::new(),
            _ => self.0.on_event(ctx, event),
        }
    }

    fn on_effects(&mut self, ctx: &mut LiarContext<'_>, effects: Vec<Effect>) -> Vec<Effect> {
        self.0.on_effects(ctx, effects)
    }
}

impl World {
    /// Returns a world in which the friends have signed off, and the censor has worked alone for a minute or two.
    fn after_night(censor: Censor) -> Self {
        Self::after_night_until(None, censor)
    }

    /// Does the same for a run that ends at `end_tokens`.
    fn after_night_until(end_tokens: Option<u32>, censor: Censor) -> Self {
        let text = r#"
            rounds = 100000
            limit_secs = 10000.0
            vesting_rounds = 40
            verification.audit_permille = 500
            liars = [{ kind = "false_work", peers = [3] }]
            faults = [
                { at_secs = 30.0, peers = [0], kind = "leave" },
                { at_secs = 50.0, peers = [1, 2], kind = "leave" },
            ]"#;
        let conditions = Conditions {
            protocol: PROTOCOL,
            absence_secs: Some(ABSENCE_SECS as u32),
            end_tokens,
            ..Conditions::default()
        };
        let mut world = Self::under(&conditions, &Scenario::from_toml(text).unwrap());
        world.set_attack(CENSOR, Box::new(Censor::Nothing));
        world.pass(70);
        world.set_attack(CENSOR, Box::new(censor));
        world.pass(100);
        world
    }

    fn wake(&mut self, peers: &[usize]) {
        peers.iter().for_each(|peer| self.start(*peer, true));
    }

    fn pass(&mut self, secs: u64) {
        let until = self.now + secs * SECOND;
        self.run_until(|world| world.now >= until);
        assert!(self.checker.violations.is_empty(), "{:#?}", self.checker.violations);
    }

    fn id(&self, peer: usize) -> PeerId {
        self.peers[peer].keys.id()
    }

    fn tip(&self, peer: usize) -> ChainState {
        self.chain(peer).unwrap().clone()
    }

    /// Lets the users of these peers run `murmur reclaim` for a minute.
    fn reclaim(&mut self, peers: &[usize], leader: Option<usize>) {
        let leader = leader.map(|peer| self.id(peer));
        let sign = |at: &usize| {
            self.tip(*at)
                .sign_mandate(&self.config, &self.peers[*at].keys, leader)
                .unwrap()
        };
        let orders: Vec<_> = peers.iter().map(sign).collect();
        for _ in 0..60 {
            for (peer, order) in peers.iter().zip(&orders) {
                self.give(*peer, Input::Submitted(order));
            }
            self.pass(1);
        }
    }

    /// Lets all friends vote to accept the model of a held end.
    fn vote_for_model(&mut self) {
        let held = self.tip(0);
        let mut amendment = Amendment::new(&held, &self.config, self.id(0), "accept".into());
        amendment.set = held.acceptance(&self.config).unwrap();
        let proposal = amendment.sign(&self.peers[0].keys);
        for peer in FRIENDS {
            let ballot = Ballot::new(amendment.id(), true).sign(amendment.run, &self.peers[peer].keys);
            self.give(peer, Input::Submitted(&proposal));
            self.give(peer, Input::Submitted(&ballot));
        }
    }

    pub(super) fn may_stop(&self, peer: usize) -> bool {
        self.peers[peer].state.as_ref().unwrap().is_stranded(self.local(peer))
    }

    /// Whether the friends all train on a reclaimed branch, and so make points final.
    fn is_reclaimed(&self) -> bool {
        FRIENDS.iter().all(|peer| {
            let chain = self.tip(*peer);
            chain.reclaims() == 1 && chain.attended_round().0 + 2 >= chain.agreed.round.0
        })
    }
}

#[test]
fn electors_that_are_shut_out_refuse_their_lapse_and_reclaim_the_run() {
    for censor in [Censor::Joins, Censor::Commits, Censor::Updates] {
        let mut world = World::after_night(censor);
        let night = world.tip(CENSOR).agreed.round;
        world.wake(&FRIENDS);
        world.pass(ABSENCE_SECS);
        assert_eq!(world.tip(CENSOR).electors().unwrap().len(), 1, "{censor:?}");
        assert!(
            FRIENDS
                .iter()
                .all(|peer| world.tip(*peer).electors().unwrap().len() == 4),
            "{censor:?}"
        );

        world.reclaim(&FRIENDS, Some(1));
        world.pass(60);
        assert!(world.is_reclaimed(), "{censor:?}");
        let first = world.records(0).find(|one| !one.regroup.is_empty()).unwrap();
        assert_eq!(first.record.slot.round > night, censor != Censor::Updates, "{censor:?}");
    }
}

#[test]
fn a_reclaim_needs_a_majority_and_the_former_voter_follows_it() {
    let mut world = World::after_night(Censor::Joins);
    world.wake(&FRIENDS);
    world.reclaim(&[0], Some(0));
    world.pass(15);
    assert_eq!(world.tip(0).reclaims(), 0);
    world.reclaim(&FRIENDS, Some(0));
    world.crash(0);
    world.wake(&[0]);
    world.pass(90);
    assert!(world.is_reclaimed());
    assert_eq!(world.tip(CENSOR).reclaims(), 1);
}

#[test]
fn an_elector_follows_its_lapse_if_it_was_away_or_gives_up() {
    let mut world = World::after_night(Censor::Joins);
    world.wake(&[0]);
    world.pass(ABSENCE_SECS);
    world.wake(&[1]);
    world.pass(30);
    assert!(world.tip(0).is_elector(&world.id(0)));
    assert!(!world.tip(1).is_elector(&world.id(1)));
    world.reclaim(&[0], None);
    assert!(!world.tip(0).is_elector(&world.id(0)));
}

#[test]
fn an_elector_whose_accusations_are_left_out_stops_being_a_witness() {
    let mut world = World::after_night(Censor::Nothing);
    world.wake(&[0]);
    world.pass(60);
    world.set_attack(CENSOR, Box::new(DeafCheat(LiarKind::FalseWork.adversary())));
    world.pass(300);
    let before = world.tip(0);
    world.pass(60);
    let after = world.tip(0);
    assert!(after.agreed.round > before.agreed.round);
    assert_eq!(
        after.last_attended_by(&world.id(0)),
        before.last_attended_by(&world.id(0))
    );
    assert!(after.unaudited_from(&world.id(CENSOR)).is_some());
}

#[test]
fn an_elector_that_is_seldom_counted_protests_until_the_rounds_are_fair() {
    let mut world = World::after_night(Censor::MostCommits);
    world.wake(&[0]);
    world.pass(400);
    assert!(world.tip(CENSOR).is_protesting(&world.id(0)));
    world.set_attack(CENSOR, Box::new(Censor::Nothing));
    world.pass(700);
    assert!(!world.tip(CENSOR).is_protesting(&world.id(0)));
}

#[test]
fn an_elector_protests_for_a_friend_whose_appeal_is_left_out() {
    let mut world = World::after_night(Censor::Nothing);
    world.set_attack(CENSOR, Box::new(Censor::OneFriend(world.id(0))));
    world.wake(&[0, 1]);
    world.pass(500);
    let before = world.tip(1);
    assert!(before.is_protesting(&world.id(1)) && !before.is_active(&world.id(0)));
    world.pass(ABSENCE_SECS);
    assert!(world.tip(1).is_elector(&world.id(0)), "the protest stops the lapse");
    world.set_attack(CENSOR, Box::new(Censor::Nothing));
    world.pass(700);
    assert!(!world.tip(1).is_protesting(&world.id(1)) && world.tip(1).is_active(&world.id(0)));
}

#[test]
fn electors_lock_themselves_to_no_statement_of_a_night_that_they_cannot_compute() {
    for censor in [Censor::Updates, Censor::Nothing] {
        let mut world = World::after_night(censor);
        let awaits_friend = |world: &World| {
            let chain = world.chain(CENSOR).unwrap();
            chain.sign_statement(&world.config, &world.peers[1].keys).is_some()
        };
        world.run_until(awaits_friend);
        let night = world.tip(CENSOR);
        world.wake(&[1]);
        world.pass(60);
        assert!(world.tip(1).agreed.round >= night.agreed.round);
        let locks = &world.peers[1].disk.logbook.locks;
        assert_eq!(locks.allow_signature(&night, &world.config), censor == Censor::Nothing);
    }
}

#[test]
fn electors_whose_decision_is_left_out_refuse_the_release_of_the_end_and_reclaim_the_run() {
    for has_voted in [false, true] {
        let mut world = World::after_night_until(Some(2_600_000), Censor::Decisions);
        world.pass(60);
        world.wake(&FRIENDS);
        world.pass(200);
        assert!(world.tip(0).holds_end());
        if has_voted {
            world.vote_for_model();
        }
        // A peer stays for the record that should pass the decision, but not for ever.
        world.pass(3);
        assert_eq!(world.may_stop(0), !has_voted);
        world.pass(200);
        assert!(world.may_stop(0));
        world.pass(ABSENCE_SECS - 3);
        assert!(!world.tip(CENSOR).holds_end());
        assert!(FRIENDS.iter().all(|peer| world.tip(*peer).holds_end() == has_voted));
        if has_voted {
            world.reclaim(&FRIENDS, Some(1));
            world.pass(300);
        }
        assert!(world.tip(0).has_ended_for_good(&world.config), "{has_voted}");
    }
}

#[test]
fn a_peer_stops_waiting_for_a_decision_if_the_lone_voter_makes_no_records() {
    let mut world = World::after_night_until(Some(2_600_000), Censor::Decisions);
    world.pass(60);
    world.wake(&FRIENDS);
    world.pass(200);
    world.set_attack(CENSOR, Box::new(Censor::Records));
    world.vote_for_model();
    world.pass(3);
    let last = world.tip(0).agreed.round;
    assert!(!world.may_stop(0));
    world.pass(300);
    assert!(world.may_stop(0) && world.tip(0).agreed.round == last);
}

fn is_end_open(world: &World) -> bool {
    !Locks::default().allow_commit(&world.tip(0), &world.config)
}

/// Returns a world whose last statement is open, and in which these peers have backed the end of another history.
fn after_discarded_end(backers: &[usize]) -> World {
    let [mut discarded, mut world] = [400_000, 500_000].map(|end_tokens| {
        let conditions = Conditions {
            protocol: PROTOCOL,
            absence_secs: Some(ABSENCE_SECS as u32),
            end_tokens: Some(end_tokens),
            ..Conditions::default()
        };
        let text = "rounds = 100000\nlimit_secs = 3000.0\nvesting_rounds = 1500";
        World::under(&conditions, &Scenario::from_toml(text).unwrap())
    });
    discarded.pass(5);
    discarded.run_until(|world| is_end_open(world) && world.peers[0].disk.logbook.locks != Locks::default());
    world.pass(5);
    for peer in backers {
        world.crash(*peer);
        world.peers[*peer].disk.logbook.locks = discarded.peers[0].disk.logbook.locks.clone();
    }
    world.wake(backers);
    world.pass(5);
    world.run_until(is_end_open);
    world
}

#[test]
fn electors_that_have_backed_a_discarded_end_stop_with_the_others() {
    let mut world = after_discarded_end(&[1, 2]);
    world.run_until(|world| world.tip(0).is_overdue(&world.config));
    world.pass(10);
    assert_eq!([0, 1, 2, 3].map(|peer| world.may_stop(peer)), [true; 4]);
}

#[test]
fn electors_that_have_backed_a_discarded_end_reclaim_the_run_and_end_it() {
    let mut world = after_discarded_end(&FRIENDS);
    world.pass(100);
    world.reclaim(&FRIENDS, Some(1));
    world.pass(ABSENCE_SECS - 200);
    assert!(world.tip(0).reclaims() == 1 && is_end_open(&world));
    // The end is overdue, but those that wait for the release stay.
    assert_eq!(
        [0, 1, 2, 3].map(|peer| world.may_stop(peer)),
        [false, false, false, true]
    );
    let released_by = world.now + 300 * SECOND;
    let backs_other_end = |world: &World, peer: usize| {
        let locks = &world.peers[peer].disk.logbook.locks;
        locks.backs_other_end(&world.tip(peer), &world.config)
    };
    for peer in FRIENDS {
        world.run_until(|world| !backs_other_end(world, peer));
        assert!(world.now < released_by && !world.may_stop(peer), "{peer}");
    }
    world.pass(200);
    assert!(world.tip(0).has_ended_for_good(&world.config));
    // The first signers have signed, so a contract can follow.
    let signatures = world.records(0).flat_map(|one| one.record.contributions.clone());
    let signatures = signatures.filter(|one| one.commit.statement_signature.is_some());
    let signers: BTreeSet<PeerId> = signatures.map(|one| one.member).collect();
    assert!(signers.len() >= 3, "{signers:?}");
}
