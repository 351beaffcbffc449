//! Self-repair: this peer proposes to go back if its own measurements show a ruined model, and votes for each such
//! amendment that they support. The chain knows nothing of this; a repair needs the ballots of any other amendment.
//!
//! Another member's claim is only a reason to measure. A high training loss, rounds without work or an open repair make this peer
//! measure the present model, within a small share of its time. If that model is clearly worse, the peer measures the
//! snapshots too. So a member needs no earlier measurements, and a liar can order nothing.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::chain::charter::Restore;
use coordinatorless::chain::sets::is_portion;
use coordinatorless::node::{NodeStatus, old_snapshots, snapshots};
use coordinatorless::notice::Notice;
use coordinatorless::protocol::OpenAmendment as Open;
use coordinatorless::types::{Branch, Hash, Round};
use observer::outbox::Outbox;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::setup::Setup;
use super::{ready, withdrawal};
use crate::peer::compute::auditor::Earlier;
use crate::peer::compute::model::Request;
use crate::peer::divergence::{LASTING_ROUNDS, Lineage, Losses, Measurement, Verdict, WORSE, is_ancestor};
use crate::peer::remedy::{pause, remedy, restored_by};

/// After a look at a model, this peer rests this many times as long as a measurement takes. False alarms cost 3% at most.
const REST: u32 = 33;
/// The pause before this peer tries again to measure a model.
const RETRY: Duration = Duration::from_secs(30);
/// The rounds for which this peer waits for others' snapshots and amendments, before it acts on what it has.
const PATIENCE: u64 = 4;
/// A snapshot's download may take [`RETRY`], and a second for this many bytes. A member that trickles it would otherwise
/// block all measurements.
const SLOWEST: u64 = 250_000;
/// A peer with this many measurements since shortly before a snapshot does not download it to check a sound model.
const ENOUGH: usize = 8;

/// A model, named by the round that ended with it and by its root.
type Key = (u64, Hash);

/// An earlier model to which the run could go back.
#[derive(Clone, Copy)]
enum Candidate {
    /// The start, or a snapshot that this peer has stored.
    Own(Restore),
    /// The model of an amendment, which may be invented.
    Named(Restore),
}

impl Candidate {
    fn model(self) -> Restore {
        let (Self::Own(model) | Self::Named(model)) = self;
        model
    }

    fn key(self) -> Key {
        (self.model().round.0, self.model().model_root)
    }
}

pub struct Repair {
    losses: Losses,
    requests: Sender<Request>,
    /// The task that measures, and its models.
    running: Option<(JoinHandle<()>, Vec<Key>)>,
    /// The models that a task has lately tried to measure, with the time of its end.
    tried: BTreeMap<Key, Instant>,
    looked_at: Option<Instant>,
    /// This peer's branch, and its first round there since the start. Older measurements may be outdated.
    since: Option<(Branch, u64)>,
    /// The run's tokens, and the round since which they have not grown.
    progress: (u64, u64),
    /// The round in which this peer found the model ruined.
    ruined_in: Option<u64>,
    /// The snapshots that must stay on the disk while the model is in doubt.
    kept: Vec<Restore>,
    /// This peer's last proposal.
    proposed: Option<Amendment>,
}

impl Drop for Repair {
    fn drop(&mut self) {
        self.running.iter().for_each(|(task, _)| task.abort());
    }
}

impl Repair {
    pub fn new(losses: Losses, requests: Sender<Request>) -> Self {
        Self {
            losses,
            requests,
            running: None,
            tried: BTreeMap::new(),
            looked_at: None,
            since: None,
            progress: (0, 0),
            ruined_in: None,
            kept: Vec::new(),
            proposed: None,
        }
    }

    /// Returns the roots of the snapshots that a repair may need.
    pub fn kept(&self) -> impl Iterator<Item = Hash> {
        self.kept.iter().map(|model| model.model_root)
    }

    /// Takes the next step, and tells the node whether the run may end. Returns the open amendments that deserve a yes.
    ///
    /// # Errors
    /// The disk fails, or this peer cannot describe the last good model.
    pub fn update(&mut self, setup: &Setup, node: &NodeStatus, open: &[Open]) -> Result<Vec<Hash>> {
        let (chain, first) = (&node.chain, &setup.context.config);
        if !chain.typed_settings(first).steering.self_repair || !chain.statements.takes_amendments(chain.view(first)) {
            setup.steering.end_only_with(None);
            return Ok(Vec::new());
        }
        let Some((Round(round @ 1..), root)) = node.model else {
            return Ok(Vec::new());
        };
        self.follow(chain);
        let (mut lineage, present) = (self.losses.lineage(&setup.context, chain), (u64::MAX, root));
        let has_present = lineage.latest().is_some_and(|latest| latest.of.root == root);
        if chain.is_paused() {
            // The user must not read the ruined model's loss beside the restored model.
            if !has_present && pause(&chain.charter).is_some_and(|passed| passed.round.0 <= round) {
                self.look(present);
            }
            setup.steering.end_only_with(Some(root));
            return Ok(Vec::new());
        }
        let named = |one: &Open| Some((one.id, restored_by(&one.amendment, chain, first)?));
        let named: Vec<(Hash, Restore)> = open.iter().filter_map(named).collect();
        let is_last = chain.view(first).idle_after().is_some_and(|trained| trained.0 <= round);
        if !named.is_empty() && !is_last {
            lineage.second();
        }
        let is_recent = |latest: &Measurement| self.since.is_some_and(|(_, since)| latest.of.round >= since);
        let is_fresh = has_present || (!is_last && lineage.latest().is_some_and(is_recent));
        let verdict = match lineage.verdict(is_last && has_present) {
            // Peers have different numbers of measurements, and no further one can come.
            Verdict::Doubtful if is_last && !named.is_empty() && lineage.is_nearly_ruined() => Verdict::Ruined,
            verdict => verdict,
        };
        let is_rested = self
            .looked_at
            .is_none_or(|at| at.elapsed() >= REST * self.losses.took());
        let is_due = match verdict {
            Verdict::Sound => is_last || (is_rested && (!named.is_empty() || self.looks_bad(node, &lineage))),
            Verdict::Doubtful => !is_fresh || lineage.count_from(round.saturating_sub(LASTING_ROUNDS / 2 - 1)) == 0,
            Verdict::Ruined => !is_fresh || is_rested,
        };
        if is_due && !has_present {
            self.look(present);
        }
        let candidates = self.candidates(setup, chain, (&lineage, verdict), &named);
        let is_awaited = |one: &&Candidate| {
            let (round, root) = one.key();
            lineage.get(round, root).is_none() && !self.tried.contains_key(&one.key())
        };
        let awaited: Vec<Candidate> = candidates.iter().filter(is_awaited).copied().collect();
        self.examine(setup, node, &awaited);

        let (mut supported, mut is_judged) = (Vec::new(), awaited.is_empty());
        if verdict == Verdict::Ruined && is_fresh {
            supported = self.act(setup, chain, &lineage, (&candidates, &awaited), (open, &named))?;
            is_judged = open
                .iter()
                .any(|one| supported.contains(&one.id) && can_pass(setup, chain, one));
        } else if verdict == Verdict::Sound {
            self.ruined_in = None;
            self.withdraw(setup, chain, open)?;
        }
        // A peer that cannot measure does not hold the others up.
        let is_judged = if has_present {
            is_judged
        } else {
            self.tried.contains_key(&present)
        };
        let may_end = is_last && is_judged && self.running.is_none();
        setup
            .steering
            .end_only_with(Some(if may_end { root } else { Hash::default() }));
        Ok(supported)
    }

    /// Takes note of the chain, and of a task that has ended.
    fn follow(&mut self, chain: &ChainState) {
        let (branch, round, tokens) = (chain.agreed.branch, chain.agreed.round.0, chain.batches.tokens());
        if self.since.is_none_or(|(known, _)| known != branch) && self.since.replace((branch, round)).is_some() {
            self.losses.forget_after(round);
        }
        if self.progress.0 != tokens {
            self.progress = (tokens, round);
        }
        self.tried.retain(|_, at| at.elapsed() < RETRY);
        if let Some((_, models)) = self.running.take_if(|(task, _)| task.is_finished()) {
            self.tried.extend(models.into_iter().map(|key| (key, Instant::now())));
        }
    }

    /// Returns whether the members' reports suggest that the model has got worse since its latest measurement.
    /// Members deliver nothing if their loss is not finite.
    fn looks_bad(&self, node: &NodeStatus, lineage: &Lineage) -> bool {
        let Some(Notice::Advanced { round, loss_micros, .. }) = &node.last else {
            return false;
        };
        let has_risen =
            |latest: &Measurement| round.0 > latest.of.round && *loss_micros as f64 / 1e6 > latest.mean() + WORSE;
        round.0 >= self.progress.1 + 2 || lineage.latest().is_some_and(has_risen)
    }

    /// Returns the earlier models that this peer must know, its own ones first.
    fn candidates(
        &mut self,
        setup: &Setup,
        chain: &ChainState,
        (lineage, verdict): (&Lineage, Verdict),
        named: &[(Hash, Restore)],
    ) -> Vec<Candidate> {
        let (charter, named) = (&chain.charter, named.iter().map(|(_, model)| *model));
        let is_of_lineage = |model: &Restore| is_ancestor(charter, model.round.0);
        if verdict == Verdict::Sound {
            self.kept.clear();
            let reach = 2 * setup.context.config.storage.snapshot_rounds;
            let is_news = |model: &Restore| lineage.count_from(model.round.0.saturating_sub(reach)) < ENOUGH;
            return named
                .filter(is_of_lineage)
                .filter(is_news)
                .map(Candidate::Named)
                .collect();
        }
        let worse_since = lineage.worse_since().unwrap_or(chain.agreed.round.0);
        let held = old_snapshots(&setup.store).into_iter().chain(snapshots(&setup.store));
        let held = held.map(|entry| Restore::new(entry.round, entry.model_root, entry.model_len, 0));
        self.kept
            .extend(held.chain([Restore::new(Round(0), Hash::default(), 0, 0)]));
        self.kept
            .retain(|model| model.round.0 < worse_since && is_of_lineage(model));
        self.kept.sort_by_key(|model| model.round);
        self.kept.dedup_by_key(|model| model.model_root);
        let restored = charter.passed().iter().rev().find_map(|passed| passed.restore);
        let named = named.chain(restored).filter(is_of_lineage).map(Candidate::Named);
        self.kept.iter().copied().map(Candidate::Own).chain(named).collect()
    }

    /// Has the present model measured, unless a task runs.
    fn look(&mut self, present: Key) {
        if self.running.is_none() && !self.tried.contains_key(&present) {
            let task = tokio::spawn(measure(self.requests.clone(), None));
            (self.running, self.looked_at) = (Some((task, vec![present])), Some(Instant::now()));
        }
    }

    /// Has all own snapshots measured, or else one of another member, unless a task runs.
    fn examine(&mut self, setup: &Setup, node: &NodeStatus, awaited: &[Candidate]) {
        let own = awaited.iter().filter(|one| matches!(one, Candidate::Own(_))).count();
        let Some(models) = awaited.get(..own.max(1)).filter(|_| self.running.is_none()) else {
            return;
        };
        let (models, keys) = (models.to_vec(), models.iter().map(|one| one.key()).collect());
        let (context, store, chain) = (setup.context.clone(), setup.store.clone(), node.chain.clone());
        let (net, requests) = (setup.net.clone(), self.requests.clone());
        let task = tokio::spawn(async move {
            for candidate in models {
                let (model, (round, root)) = (candidate.model(), candidate.key());
                let read = async {
                    if matches!(candidate, Candidate::Named(_)) {
                        let known = ready::model_after(model.round, &context.config, &chain, &store)?;
                        ensure!(known == model, "the run never had this model");
                    }
                    if round == 0 {
                        return Ok(None);
                    }
                    let limit = RETRY + Duration::from_secs(model.model_len / SLOWEST);
                    let fetched = tokio::time::timeout(limit, ready::fetch_model(&net, &model)).await;
                    fetched.context("its snapshot arrives too slowly")??;
                    anyhow::Ok(Some(net.get(root).await?.context("its snapshot is gone")?))
                };
                match read.await {
                    Ok(snapshot) => measure(requests.clone(), Some(Earlier { round, root, snapshot })).await,
                    Err(error) => tracing::info!("the model after round {round} is not measured: {error:#}"),
                }
            }
        });
        self.running = Some((task, keys));
    }

    /// Chooses among the measured models, and proposes the choice if no other member has. Returns the amendments that this
    /// peer accepts.
    fn act(
        &mut self,
        setup: &Setup,
        chain: &ChainState,
        lineage: &Lineage,
        (candidates, awaited): (&[Candidate], &[Candidate]),
        (open, named): (&[Open], &[(Hash, Restore)]),
    ) -> Result<Vec<Hash>> {
        let (first, me, round) = (&setup.context.config, setup.keys.id(), chain.agreed.round.0);
        let is_patient = round < *self.ruined_in.get_or_insert(round) + PATIENCE;
        if awaited.iter().any(|one| is_patient || matches!(one, Candidate::Own(_))) {
            return Ok(Vec::new());
        }
        let measured = |model: Restore| lineage.get(model.round.0, model.model_root);
        let models: Vec<&Measurement> = candidates.iter().filter_map(|one| measured(one.model())).collect();
        let Some(good) = lineage.last_good(&models) else {
            return Ok(Vec::new());
        };
        // Another member may hold an old snapshot, which would save the work before it.
        if good == 0 && is_patient && round > 2 * first.storage.snapshot_rounds && !chain.is_trained(first) {
            return Ok(Vec::new());
        }
        let is_accepted = |model: Restore| measured(model).is_some_and(|one| lineage.accepts(one, &models));
        let accepted = named.iter().filter(|(_, model)| is_accepted(*model));
        let accepted: Vec<Hash> = accepted.map(|(id, _)| *id).collect();
        let own = open
            .iter()
            .find(|one| one.amendment.author == me && !is_portion(&one.amendment.set));
        let has_proposed = own.is_some_and(|own| accepted.contains(&own.id));
        // The node takes a proposal a moment later, or never if 16 heavier members have one open.
        let sent = self.proposed.as_ref().and_then(|own| restored_by(own, chain, first));
        let is_sent = sent.is_some_and(|model| model.round.0 == good);
        if (accepted.is_empty() || !is_patient) && !has_proposed && !is_sent && chain.view(first).may_propose(&me) {
            let restore = ready::model_after(Round(good), first, chain, &setup.store)?;
            let mut amendment = remedy(chain, first, me, restore);
            // Peers keep one amendment for each author: the one that expires last.
            let earlier = own.map(|own| own.amendment.expires.next());
            amendment.expires = amendment.expires.max(earlier.unwrap_or_default());
            ready::check(first, chain, &amendment, &setup.store, &setup.dir)
                .context("the model's repair is refused")?;
            Outbox::of(setup.dir.path()).propose(amendment.id(), &amendment.sign(&setup.keys))?;
            self.proposed = Some(amendment);
        }
        Ok(accepted)
    }

    /// Withdraws this peer's proposal, because the model has recovered or was restored. Its ballots would otherwise count
    /// at a later spike.
    fn withdraw(&mut self, setup: &Setup, chain: &ChainState, open: &[Open]) -> Result<()> {
        let proposed = self.proposed.take().map(|own| own.id());
        let Some(own) = open
            .iter()
            .find(|one| Some(one.id) == proposed && one.amendment.after == chain.charter.last_change_id())
        else {
            return Ok(());
        };
        let old = (own.id, setup.keys.id(), own.amendment.expires);
        let withdrawal = withdrawal::withdrawal_of(old, &setup.context.config, chain);
        Outbox::of(setup.dir.path()).propose(withdrawal.id(), &withdrawal.sign(&setup.keys))
    }
}

/// Has a model measured, and waits until that has ended. `None` stands for the present model.
async fn measure(requests: Sender<Request>, model: Option<Earlier>) {
    let (done, ended) = oneshot::channel();
    // Sending fails only while the process ends. The receiver wakes up when `done` is dropped.
    let _ = requests.send(Request { model, done });
    let _ = ended.await;
}

/// Returns whether the ballots that this peer knows are enough.
fn can_pass(setup: &Setup, chain: &ChainState, open: &Open) -> bool {
    chain
        .deciders(&setup.context.config)
        .has_enough_ballots(&open.amendment, |id| open.ballots.get(id) == Some(&true))
}
