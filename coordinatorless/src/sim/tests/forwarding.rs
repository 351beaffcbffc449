//! Large proposals on home lines: voters pass them on, and liars cannot stop that.

use super::*;
use crate::config::TimingConfig;
use crate::protocol::event::{Effect, Event, Timer};
use crate::sim::adversary::{Adversary, LiarContext};
use crate::sim::world::World;
use crate::types::*;
use crate::wire::{Body, Canonical};

/// A run on lines of 100/20 Mbit/s, with the view timeouts of a real run. Its commits list this many shards, but training
/// and exchange are short.
pub(super) fn crowd(peers: usize, shards: u64, rounds: u64) -> (Conditions, Scenario) {
    let lines = Lines {
        contribution_bytes: 1000,
        listed_shards: Some(shards),
        apply_secs: 0.0,
        ..Lines::default()
    };
    let conditions = Conditions {
        lines: Some(lines),
        ..Conditions::default()
    };
    let timing = TimingConfig {
        train_secs: 1.0,
        collect_secs: 5.0,
        ..TimingConfig::default()
    };
    let scenario = Scenario {
        peers,
        rounds,
        timing,
        limit_secs: 40.0 * rounds as f64,
        ..Scenario::default()
    };
    (conditions, scenario)
}

/// The cost of a run's agreement. Each figure is the worst of all rounds.
#[derive(Debug, Default)]
struct Cost {
    view: View,
    fewest_counted: usize,
    record_bytes: usize,
    /// The proposer's upload for the decided proposal, as a multiple of the record.
    proposer_copies: f64,
    /// The same for the honest peer that sent most.
    most_copies: f64,
    /// The same for all honest peers together.
    all_copies: f64,
    /// The median time from the last commit to the decision.
    agree_secs: f64,
}

#[track_caller]
fn cost(mut world: World, scenario: &Scenario) -> Cost {
    world.run();
    assert_eq!(world.finish().1.len(), 0, "{:#?}", world.finish().1);
    let liars: Vec<PeerId> = scenario.liars().map(|at| scenario.keys(at).id()).collect();
    let mut cost = Cost {
        fewest_counted: usize::MAX,
        agree_secs: world.median_agreement() as f64 / 1e6,
        ..Cost::default()
    };
    let witness = (0..scenario.peers).find(|at| world.records(*at).count() as u64 >= scenario.rounds);
    for decided in world.records(witness.unwrap()).take(scenario.rounds as usize) {
        let (record, slot) = (&decided.record, decided.certificate.slot);
        let bytes = record.to_canonical().len();
        let honest = world.proposal_bytes[&slot].iter().filter(|(id, _)| !liars.contains(id));
        let mut all = 0.0;
        for (id, sent) in honest {
            let copies = *sent as f64 / bytes as f64;
            all += copies;
            cost.most_copies = cost.most_copies.max(copies);
            if *id == record.beacon.proposer {
                cost.proposer_copies = cost.proposer_copies.max(copies);
            }
        }
        cost.all_copies = cost.all_copies.max(all);
        cost.view = cost.view.max(slot.view);
        cost.fewest_counted = cost.fewest_counted.min(record.contributions.len());
        cost.record_bytes = cost.record_bytes.max(bytes);
    }
    println!("{} peers, {} liars: {cost:.2?}", scenario.peers, liars.len());
    cost
}

/// Passes no proposal on and answers no request, but prevotes, so that others ask it. It asks all members for the proposal
/// each second, and never precommits. So a decision needs every honest voter.
#[derive(Default)]
struct Saboteur {
    prevoted: Option<(Slot, Hash)>,
}

impl Adversary for Saboteur {
    fn on_effect(&mut self, ctx: &mut LiarContext<'_>, effect: Effect) -> Vec<Effect> {
        let mut is_new = matches!(effect, Effect::SetTimer(Timer::Tick, _));
        if let Effect::Broadcast(message) | Effect::Send(_, message) = &effect {
            match &message.body {
                Body::Proposal(_) if message.signer != ctx.me() => return Vec::new(),
                Body::Vote(vote) if vote.kind == VoteKind::Precommit => return Vec::new(),
                Body::Vote(vote) => (self.prevoted, is_new) = (vote.record.map(|record| (vote.slot, record)), true),
                _ => {}
            }
        }
        let wanted = self.prevoted.filter(|_| is_new);
        let requests =
            wanted.map(|(slot, record)| ctx.send_to(&ctx.others(), &Body::Request(ProposalRequest { slot, record })));
        requests.into_iter().flatten().chain([effect]).collect()
    }
}

/// The peers in the order in which they propose in the first round.
fn proposers(conditions: &Conditions, scenario: &Scenario) -> Vec<usize> {
    let voters = World::under(conditions, scenario).chain(0).unwrap().voters();
    let ids: Vec<PeerId> = (0..scenario.peers).map(|at| scenario.keys(at).id()).collect();
    let index = |voter: &crate::voters::Voter| ids.iter().position(|id| *id == voter.id).unwrap();
    voters.proposers(Round(1)).map(index).collect()
}

/// Runs one round in which almost a third of the voters are saboteurs, at the top of the tree.
fn sabotaged(peers: usize, shards: u64) -> Cost {
    let (conditions, mut scenario) = crowd(peers, shards, 1);
    let liars = proposers(&conditions, &scenario)[1..=(peers - 1) / 3].to_vec();
    scenario.liars = vec![Liars {
        kind: LiarKind::SilentProposer,
        peers: liars.clone(),
    }];
    let mut world = World::under(&conditions, &scenario);
    for at in liars {
        world.set_attack(at, Box::<Saboteur>::default());
    }
    cost(world, &scenario)
}

#[test]
fn each_member_gets_a_large_proposal_once_and_nobody_sends_more_than_four() {
    let (conditions, mut scenario) = crowd(24, 100, 3);
    // These members have no vote yet.
    scenario.faults = vec![fault(0.1, &[21, 22, 23], FaultKind::Join)];
    let cost = cost(World::under(&conditions, &scenario), &scenario);
    assert!(cost.view == 0 && cost.fewest_counted == 21 && cost.record_bytes > 70_000);
    assert!(
        cost.most_copies < 4.1 && (23.0..24.0).contains(&cost.all_copies),
        "{cost:?}"
    );
}

/// Runs one round whose first proposer has crashed.
fn without_first_proposer(peers: usize, shards: u64) -> (World, Scenario) {
    let (conditions, mut scenario) = crowd(peers, shards, 1);
    scenario.timing.fetch_secs = 1.0;
    scenario.faults = vec![fault(0.1, &proposers(&conditions, &scenario)[..1], FaultKind::Crash)];
    let mut world = World::under(&conditions, &scenario);
    world.run();
    (world, scenario)
}

#[test]
fn a_failed_view_does_not_make_every_voter_send_every_vote_to_all() {
    let (world, scenario) = without_first_proposer(32, 50);
    // The precommits that end a view would be 21 messages on each link.
    let per_link = world.kinds["vote"] / (31 * 31);
    assert!(per_link < 21, "{per_link}");
    let cost = cost(world, &scenario);
    assert!(cost.view == 1 && cost.most_copies < 9.0, "{cost:?}");
}

#[test]
fn the_tree_goes_around_members_that_are_down() {
    let (conditions, mut scenario) = crowd(24, 100, 1);
    let down = proposers(&conditions, &scenario)[1..5].to_vec();
    scenario.faults = vec![fault(0.1, &down, FaultKind::Crash)];
    let mut world = World::under(&conditions, &scenario);
    world.run();
    assert!(!world.kinds.contains_key("request"), "nobody has to ask");
    assert_eq!(cost(world, &scenario).view, 0);
}

#[test]
fn liars_that_fill_the_top_of_the_tree_and_flood_the_others_with_requests_cost_no_view() {
    let cost = sabotaged(16, 128);
    assert_eq!((cost.view, cost.fewest_counted), (0, 16));
}

#[test]
fn a_flood_of_requests_takes_half_of_a_line_at_most() {
    /// Asks for the proposal a hundred times whenever it hears a vote.
    struct Beggar(Option<(Slot, Hash)>);
    impl Adversary for Beggar {
        fn on_event(&mut self, _: &mut LiarContext<'_>, event: Event) -> Vec<Event> {
            if let Event::Message { message, .. } = &event
                && let Body::Vote(vote) = &message.body
            {
                self.0 = vote.record.map(|record| (vote.slot, record));
            }
            vec![event]
        }

        fn on_effects(&mut self, ctx: &mut LiarContext<'_>, mut effects: Vec<Effect>) -> Vec<Effect> {
            if let Some((slot, record)) = self.0.take() {
                let requests = ctx.send_to(&ctx.others(), &Body::Request(ProposalRequest { slot, record }));
                effects.extend(std::iter::repeat_n(requests, 100).flatten());
            }
            effects
        }
    }
    let (conditions, mut scenario) = crowd(8, 512, 1);
    let beggar = proposers(&conditions, &scenario)[1];
    scenario.liars = vec![Liars {
        kind: LiarKind::SilentProposer,
        peers: vec![beggar],
    }];
    let mut world = World::under(&conditions, &scenario);
    world.set_attack(beggar, Box::new(Beggar(None)));
    let cost = cost(world, &scenario);
    assert!(cost.all_copies > 8.0, "some requests are answered: {cost:?}");
    let half_line = 1_250_000.0 * cost.agree_secs / cost.record_bytes as f64;
    assert!(cost.view == 0 && cost.most_copies < half_line, "{cost:?}");
}

/// Runs both storms with records that are large enough for the tree.
fn storms_with_large_records(seeds: u64) {
    let (conditions, _) = crowd(7, 320, 1);
    for storm in [
        include_str!("../../../scenarios/storm.toml"),
        include_str!("../../../scenarios/storm_of_liars.toml"),
    ] {
        let Seeds { failed, passed, beyond } =
            run_seeds_under(&conditions, &Scenario::from_toml(storm).unwrap(), seeds);
        println!("{passed} seeds passed, {beyond} of them with too many liars");
        assert_eq!(failed.map(|report| (report.seed, report.violations)), None);
    }
}

#[test]
fn faults_and_liars_break_no_promise_when_proposals_are_passed_on() {
    storms_with_large_records(2);
}

#[test]
#[ignore = "nightly"]
fn many_storms_break_no_promise_when_proposals_are_passed_on() {
    storms_with_large_records(100);
}

#[test]
#[ignore = "nightly"]
fn a_hundred_and_twenty_eight_members_agree_in_the_first_view_against_42_saboteurs() {
    let cost = sabotaged(128, 13);
    assert_eq!((cost.view, cost.fewest_counted), (0, 128));
}

#[test]
#[ignore = "nightly"]
fn a_hundred_and_twenty_eight_members_with_a_billion_parameters_agree_in_the_first_view() {
    let (conditions, scenario) = crowd(128, 13, 2);
    let cost = cost(World::under(&conditions, &scenario), &scenario);
    assert_eq!((cost.view, cost.fewest_counted), (0, 128));
    assert!(cost.record_bytes > 100_000 && cost.most_copies < 6.0, "{cost:?}");
    assert!(cost.agree_secs < scenario.timing.view_timeout_secs, "{cost:?}");
}

#[test]
#[ignore = "nightly"]
fn a_hundred_and_twenty_eight_members_agree_in_the_second_view_if_the_first_proposer_is_gone() {
    let (world, scenario) = without_first_proposer(128, 13);
    let cost = cost(world, &scenario);
    assert_eq!((cost.view, cost.fewest_counted), (1, 127));
}
