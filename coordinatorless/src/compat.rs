//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.
#![allow(deprecated)]

use futures::future::BoxFuture;
use tokio::sync::mpsc;

use crate::chain::annex::{self, Part};
use crate::chain::assignment::share_batches;
use crate::chain::ledger::{Ledger, Pay};
use crate::chain::limits::Limits;
use crate::chain::members::Member;
use crate::chain::weights::{Weights, weigh};
use crate::chain::{ChainState, signatures};
use crate::config::mix::Mix;
use crate::config::scale::ScaleConfig;
use crate::config::steering::SteeringConfig;
use crate::config::{OLDEST_PROTOCOL, RewardConfig, Rules, RunConfig};
use crate::evm::EvmSignature;
use crate::net::{Admission, Net, NetConfig, NetError, NetEvent};
use crate::protocol::State;
use crate::protocol::event::{Effect, Event};
use crate::protocol::step::Input;
use crate::types::*;
use crate::wire::{Canonical, Signed};

/// For drivers of other programs. They get no jobs, so they cannot sum by slice or take an entry test.
impl State {
    /// Begins the round after the last decided record.
    pub fn start(&mut self, now: Micros) -> Vec<Effect> {
        self.step(now, Input::Start).effects
    }

    /// Takes one event and returns what to do about it.
    pub fn handle(&mut self, now: Micros, event: Event) -> Vec<Effect> {
        self.step(now, Input::Event(event)).effects
    }

    /// Takes an amendment or a ballot from this peer's user, and sends it to the others while the amendment is open.
    pub fn submit(&mut self, now: Micros, message: &Signed) -> Vec<Effect> {
        self.step(now, Input::Submitted(message)).effects
    }
}

/// Computes the voting weights for `round`, by the rules of the protocol in `config`. Those of an open run also
/// depend on its audits and its trusted keys, so only its [`ChainState`] has them.
pub fn weights(config: &RunConfig, members: &[Member], round: Round, had_probation: bool) -> Weights {
    weigh(config, Rules::of(config.protocol), members, round, had_probation)
}

/// Shares `membership.round_batches` among the members that train in `round`, in the order of assignment.
pub fn quotas(config: &RunConfig, members: &[Member], round: Round, has_probation: bool) -> Vec<(PeerId, u64)> {
    share_batches(&config.membership, members, round, has_probation)
}

impl RunConfig {
    pub fn scale(&self) -> ScaleConfig {
        self.to_typed().scale
    }

    pub fn steering(&self) -> SteeringConfig {
        self.to_typed().steering
    }

    /// The run's data sets and their weights. [`Self::validate`] refuses settings from which they cannot be read.
    pub fn mix(&self) -> Mix {
        self.to_typed().mix
    }

    #[deprecated(note = "holds from protocol 16 on; see `ChainState::protocol`")]
    pub fn adapts_deadline(&self) -> bool {
        Rules::of(self.protocol).adapts_deadline()
    }

    #[deprecated(note = "holds from protocol 16 on; see `ChainState::protocol`")]
    pub fn hands_over(&self) -> bool {
        Rules::of(self.protocol).hands_over()
    }

    #[deprecated(note = "holds from protocol 16 on; see `ChainState::protocol`")]
    pub fn carries_fractions(&self) -> bool {
        Rules::of(self.protocol).carries_fractions()
    }

    #[deprecated(note = "holds from protocol 16 on; see `ChainState::protocol`")]
    pub fn has_amendments(&self) -> bool {
        Rules::of(self.protocol).has_amendments()
    }
}

impl<'a> From<&'a RunConfig> for Pay<'a> {
    fn from(config: &'a RunConfig) -> Self {
        Self::new(&config.rewards, Rules::of(config.protocol))
    }
}

impl<'a> From<&'a RewardConfig> for Pay<'a> {
    /// The rule that drops fractions.
    fn from(rewards: &'a RewardConfig) -> Self {
        Self::new(rewards, Rules::of(OLDEST_PROTOCOL))
    }
}

impl Ledger {
    #[deprecated(note = "use `grant_by`")]
    pub fn grant(&mut self, rewards: &RewardConfig, id: PeerId, round: Round, tokens: u64, lives: bool) {
        self.grant_by(rewards.into(), id, round, tokens, lives);
    }

    #[deprecated(note = "use `bounty_by`")]
    pub fn bounty(&mut self, rewards: &RewardConfig, id: PeerId, round: Round, tokens: u64) {
        self.bounty_by(rewards.into(), id, round, tokens);
    }

    #[deprecated(note = "use `fail_by`")]
    pub fn fail(&mut self, rewards: &RewardConfig, id: PeerId, round: Round, tokens: u64, times: u64) -> u128 {
        self.fail_by(rewards.into(), id, round, tokens, times)
    }

    #[deprecated(note = "merges witnessed work with other work; `ChainState::apply` merges grants itself")]
    pub fn merge_old_grants(&mut self, rewards: &RewardConfig, settled: Round, contested_from: Option<Round>) {
        self.merge_grants_by(rewards, settled, contested_from, |_, _| ());
    }

    #[deprecated(note = "takes a damaged part for an absent one; use `ChainState::charter` or `guest_list`")]
    pub fn annex<T: Canonical>(&self, part: Part) -> Option<T> {
        annex::decode(&self.get(&part.id())?.address)
    }
}

impl ChainState {
    #[deprecated(note = "knows only the limits of a small run")]
    pub fn select_verdicts<'a>(&self, verdicts: impl IntoIterator<Item = &'a SignedVerdict>) -> Vec<&'a SignedVerdict> {
        self.verdicts_within(Limits::LEAST, verdicts)
    }

    /// Whether the next record may contain this verdict, by the rules up to protocol 17. Checks neither the auditor's selection
    /// nor its signature.
    pub fn awaits(&self, signed: &SignedVerdict) -> bool {
        self.awaits_verdict(Rules::of(OLDEST_PROTOCOL), signed)
    }
}

impl Trace {
    #[deprecated(note = "use `first_difference_by`")]
    pub fn first_difference(&self, other: &Self, bound: f64) -> Option<usize> {
        self.first_difference_by(other, |_| bound)
    }
}

impl Net {
    #[deprecated(note = "use `start_with`")]
    pub fn start(config: NetConfig) -> BoxFuture<'static, Result<(Self, mpsc::Receiver<NetEvent>), NetError>> {
        Self::start_with(config, Admission::default())
    }
}

/// Returns all signatures of the open statement that a record contains, each with its signer.
#[deprecated(note = "use `Note::of`")]
pub fn in_record<'a>(config: &'a RunConfig, record: &'a Record) -> impl Iterator<Item = (PeerId, EvmSignature)> {
    signatures::counted(Rules::of(config.protocol), record)
}

pub mod node {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;
    use crate::node::join::{JoinError, chain_with_progress};
    use crate::node::{Naming, Node, NodeBuilder, NodeError, Steering, Summer};
    use crate::store::Store;
    use crate::ticket::Ticket;

    /// Runs a node whose trainer begins each round with zeros. In a run with a first momentum, audits would convict it.
    fn run_from_zeros(
        node: Node,
        build: impl FnOnce(Node) -> NodeBuilder,
    ) -> BoxFuture<'static, Result<(), NodeError>> {
        if node.config.run.scale().first_momentum == 0.0 {
            return build(node).run();
        }
        let why = "this run has a first momentum, and audits convict a member that trains without it. Use `NodeBuilder`, and train from `RunContext::round_start`; or create the run with training.scale.first_momentum = 0";
        async move {
            node.net.shutdown().await;
            Err(NodeError::Trainer(why.to_owned()))
        }
        .boxed()
    }

    /// Runs a node whose trainer gets each source of a model with all its shards.
    #[deprecated(note = "use `NodeBuilder`, and `read_record` in the trainer")]
    pub fn run(node: Node) -> BoxFuture<'static, Result<(), NodeError>> {
        run_from_zeros(node, |node| {
            let mut builder = NodeBuilder::new(node);
            builder.lends_shards = false;
            builder
        })
    }

    #[deprecated(note = "use `NodeBuilder`")]
    pub fn run_streaming(node: Node) -> BoxFuture<'static, Result<(), NodeError>> {
        run_from_zeros(node, NodeBuilder::new)
    }

    #[deprecated(note = "use `NodeBuilder`")]
    pub fn run_steered(node: Node, steering: Steering) -> BoxFuture<'static, Result<(), NodeError>> {
        async move {
            let naming = std::mem::take(&mut steering.attached().naming);
            let summer = steering.attached().summer.clone();
            let build = |node| {
                let builder = NodeBuilder::new(node).steering(steering).naming(naming);
                summer.into_iter().fold(builder, NodeBuilder::summer)
            };
            run_from_zeros(node, build).await
        }
        .boxed()
    }

    impl Steering {
        #[deprecated(note = "use `NodeBuilder::naming`")]
        pub fn set_naming(&self, naming: Naming) {
            self.attached().naming = naming;
        }

        #[deprecated(note = "use `NodeBuilder::summer`")]
        pub fn set_summer(&self, summer: Arc<dyn Summer>) {
            self.attached().summer = Some(summer);
        }
    }

    #[deprecated(note = "use `chain_with_progress`")]
    pub fn chain<'a>(
        net: &'a Net,
        store: &'a Store,
        config: &'a RunConfig,
        ticket: &'a Ticket,
        peers: &'a [PeerId],
    ) -> BoxFuture<'a, Result<Round, JoinError>> {
        async move { chain_with_progress(net, store, config, ticket, peers, &mut |_, _| ()).await }.boxed()
    }
}

pub mod sim {
    use std::sync::Arc;

    use super::*;
    use crate::sim::{Conditions, Report, Scenario, Seeds, measure, run_seeds_under, shrink_under};

    #[deprecated(note = "use `measure`")]
    pub fn run(scenario: &Scenario) -> Report {
        run_and_save(scenario).0
    }

    #[deprecated(note = "use `measure`")]
    pub fn run_and_save(scenario: &Scenario) -> (Report, Arc<RunConfig>, Vec<Arc<CertifiedRecord>>) {
        run_under(&Conditions::default(), scenario)
    }

    #[deprecated(note = "use `run_seeds_under`")]
    pub fn run_seeds(scenario: &Scenario, count: u64) -> Seeds {
        run_seeds_under(&Conditions::default(), scenario, count)
    }

    #[deprecated(note = "use `shrink_under`")]
    pub fn shrink(scenario: &Scenario) -> Option<(Scenario, Report)> {
        shrink_under(&Conditions::default(), scenario)
    }

    #[deprecated(note = "use `measure`")]
    pub fn run_under(
        conditions: &Conditions,
        scenario: &Scenario,
    ) -> (Report, Arc<RunConfig>, Vec<Arc<CertifiedRecord>>) {
        let measured = measure(conditions, scenario);
        (measured.report, measured.config, measured.records)
    }

    #[test]
    fn the_adapters_play_the_oldest_protocol() {
        let scenario = Scenario {
            rounds: 3,
            ..Scenario::default()
        };
        let (report, config, records) = run_and_save(&scenario);
        assert_eq!((config.protocol, records.len()), (crate::config::OLDEST_PROTOCOL, 3));
        assert_eq!(run(&scenario).digest, report.digest);
        assert_eq!(run_seeds(&scenario, 2).passed, 2);
        assert!(shrink(&scenario).is_none());
    }
}
