//! Connects the computing threads, the reporter and the voter to a node. [`crate::peer`] has the diagram.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::net::NetEvent;
use coordinatorless::node::{
    Command, Naming, Node, NodeConfig, NodeOptions, NodeStatus, Steering, Stop, TrainerHandle,
};
use coordinatorless::notice::Notice;
use coordinatorless::types::Round;
use datasets::vocabulary::vocabulary_path;
use observer::amendments::AmendmentEvent;
use observer::end::RunEnded;
use observer::events::{Entry, Event, EventLog, RoundTrained, Stage};
use observer::peer_dir::PeerDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use trainer::codec::Codec;

use super::tasks::Tasks;
use crate::device::{devices, threads};
use crate::peer::accumulators::all_accumulators;
use crate::peer::compute::auditor::Backlog;
use crate::peer::compute::contributions::Contributions;
use crate::peer::compute::evaluation::Measured;
use crate::peer::compute::lottery::Entrant;
use crate::peer::compute::threads::{Channels, Threads};
use crate::peer::compute::warnings::Warnings;
use crate::peer::compute::{slices, speed_test, training};
use crate::peer::context::RunContext;
use crate::peer::data::text::Sources;
use crate::peer::reporter::Reporter;
use crate::peer::resources::capacity;
use crate::peer::resources::in_memory::InMemory;
use crate::peer::serving;
use crate::peer::state::directory::OpenPeer;
use crate::peer::state::phase::Role;
use crate::peer::state::shared::Shared;
use crate::peer::steering::{self, Repair, Voter};

/// The node's channels to the network and to the tasks that accompany it.
pub struct Wiring {
    pub events: mpsc::Receiver<NetEvent>,
    pub status: watch::Sender<Option<NodeStatus>>,
    pub commands: mpsc::Receiver<Command>,
    pub leave: mpsc::Sender<Command>,
    pub backlog: Backlog,
}

/// The parts that must finish their work after the node has stopped.
pub struct Parts {
    pub threads: Threads,
    in_memory: InMemory,
    /// Keeps the reporter running.
    notices: mpsc::Sender<Notice>,
    reporter: JoinHandle<EventLog>,
    voter: JoinHandle<()>,
}

impl Parts {
    /// Starts the parts, and returns them with the node that they wait for.
    ///
    /// # Errors
    /// This computer cannot hold the run (exit code 2), or the disk or a device fails.
    pub fn start(shared: &Shared<'_>, wiring: Wiring, tasks: &Tasks) -> Result<(Node, Self)> {
        let peer = shared.peer;
        let in_memory = InMemory::restore(&peer.dir, &peer.keys)?;
        must_fit(shared)?;
        let accumulators = if shared.trains() && peer.local.spare_disk == Some(true) {
            in_memory.begin(&shared.context, &peer.local)?
        } else {
            peer.dir.accumulators()
        };
        connect_text(shared)?;
        let name = peer.local.name.clone().unwrap_or_default();
        let naming = Naming::open(peer.dir.path().to_owned(), shared.context.run(), &peer.keys, name);
        let log = begin_log(peer)?;
        let (notices_sender, notices) = mpsc::channel(4096);
        let compute = Compute::start(shared, &accumulators, &wiring, Warnings::new(&notices_sender))?;
        let reporter = Reporter::new(shared, log);
        let invocation = &shared.machine.invocation;
        let options = NodeOptions {
            steering: Steering::new(shared.context.charters().clone()),
            naming,
            summer: Some(Arc::new(slices::Summing(shared.context.clone()))),
            lottery: Some(Arc::new(entrant(shared)?)),
            straggler: reporter.straggler(),
            awaited_voters: reporter.awaited_voters(),
            lacks_source: reporter.lacks_source(),
            is_server: !shared.trains(),
            stands_by: shared.role == Role::Standby,
            goes_on_alone: !invocation.awaits_voters(),
            votes_without_log: invocation.vote_without_log,
            serves_for: serving::longest(&peer.local, invocation),
            lobby: shared.lobby.clone(),
            dropped_audits: compute.dropped_audits,
        };
        let (amendments_sender, amendments) = mpsc::channel(4096);
        let voter = Voter::new(
            voter_setup(shared, &options.steering, amendments_sender),
            compute.repair,
        );
        let status = shared.status.clone();
        let reports = reporter.run(
            notices,
            (compute.evals, amendments),
            compute.trained,
            status,
            compute.stage,
        );
        let node = Node {
            config: node_config(shared, &accumulators),
            store: peer.store.clone(),
            net: shared.net.clone(),
            events: wiring.events,
            trainer: compute.trainer,
            commands: wiring.commands,
            notices: notices_sender.clone(),
            status: wiring.status,
            options,
        };
        let parts = Self {
            threads: compute.threads,
            in_memory,
            notices: notices_sender,
            reporter: tasks.spawn_blocking("reporter", reports),
            voter: tasks.spawn_blocking("voter", voter.run(shared.status.clone())),
        };
        Ok((node, parts))
    }

    /// Waits for the parts, which end because the node has closed its channels. Returns the threads' result and the event log.
    pub async fn stop(self) -> Result<(Result<()>, EventLog)> {
        let join = move || {
            // The accumulators matter more than the saved model, if a service manager does not wait for both.
            let _reported_by_drop = self.in_memory.save();
            let computed = self.threads.join();
            drop(self.in_memory);
            computed
        };
        let computed = tokio::task::spawn_blocking(join).await?;
        // The reporter has stayed, because the threads may have finished an evaluation meanwhile.
        drop(self.notices);
        self.voter.await.context("the voter failed")?;
        Ok((computed, self.reporter.await.context("the reporter failed")?))
    }
}

/// The computing threads, with the other ends of their channels.
struct Compute {
    threads: Threads,
    trainer: TrainerHandle,
    evals: mpsc::Receiver<Measured>,
    trained: mpsc::Receiver<RoundTrained>,
    stage: watch::Receiver<Option<Stage>>,
    dropped_audits: mpsc::Receiver<AuditTask>,
    repair: Option<Repair>,
}

impl Compute {
    fn start(shared: &Shared<'_>, accumulators: &Path, wiring: &Wiring, warnings: Warnings) -> Result<Self> {
        let stop = Stop::default();
        let (events_sender, events) = mpsc::channel(64);
        let (evals_sender, evals) = mpsc::channel(16);
        let (trained_sender, trained) = mpsc::channel(64);
        let (stage_sender, stage) = watch::channel(None);
        let (dropped_sender, dropped_audits) = mpsc::channel(64);
        let (requests_sender, requests) = std::sync::mpsc::channel();
        let channels = Channels {
            status: shared.status.clone(),
            contributions: Contributions::new(shared.net.clone()),
            events: events_sender,
            evals: evals_sender,
            warnings,
            stage: stage_sender,
            trained: trained_sender,
            leave: wiring.leave.clone(),
            dropped: dropped_sender,
            backlog: wiring.backlog.clone(),
            losses: shared.losses.clone(),
            requests,
        };
        let (threads, commands) = Threads::start(shared, accumulators, stop.clone(), channels)?;
        let trainer = TrainerHandle {
            commands,
            events,
            stop,
            check: training::checker(&shared.context),
            check_speed: speed_test::checker(),
        };
        let repair = shared
            .trains()
            .then(|| Repair::new(shared.losses.clone(), requests_sender));
        Ok(Self {
            threads,
            trainer,
            evals,
            trained,
            stage,
            dropped_audits,
            repair,
        })
    }
}

fn must_fit(shared: &Shared<'_>) -> Result<()> {
    let OpenPeer { dir, local, .. } = shared.peer;
    let context = &shared.context;
    if shared.trains() {
        capacity::must_fit_in_memory(&context.config, context.graph(), local)?;
    } else {
        capacity::must_fit_without_training(&context.config)?;
    }
    let text = capacity::text_on_disk(context.text.manifest(), dir, local);
    capacity::must_fit_on_disk(&context.config, text, dir, local.max_disk)
}

fn connect_text(shared: &Shared<'_>) -> Result<()> {
    let context = &shared.context;
    let sources = Sources {
        mirrors: shared.peer.local.mirrors.clone(),
        peers: None,
        cache: shared.peer.local.data_cache(),
    };
    context.connect(&shared.net, sources)?;
    context
        .sets()
        .follow_mirrors(&context.config.data.mirrors, &context.text);
    Ok(())
}

fn begin_log(peer: &OpenPeer) -> Result<EventLog> {
    // The peer may change to a branch that has not ended.
    RunEnded::remove(peer.dir.path())?;
    let mut log = EventLog::open(peer.dir.path())?;
    log.log(Entry::Event(Event::Started {
        peer: peer.keys.id(),
        pid: std::process::id(),
    }))?;
    Ok(log)
}

fn entrant(shared: &Shared<'_>) -> Result<Entrant> {
    let OpenPeer { keys, local, .. } = shared.peer;
    let devices = if shared.trains() {
        devices(local.device.as_deref())?
    } else {
        Vec::new()
    };
    Ok(Entrant::new(keys.id(), devices, threads(local.threads)?))
}

fn voter_setup(shared: &Shared<'_>, steering: &Steering, events: mpsc::Sender<AmendmentEvent>) -> steering::Setup {
    steering::Setup {
        context: shared.context.clone(),
        dir: shared.peer.dir.clone(),
        keys: shared.peer.keys.clone(),
        store: shared.peer.store.clone(),
        net: shared.net.clone(),
        steering: steering.clone(),
        follows: shared.peer.local.follow.clone().and_then(Into::into),
        events,
    }
}

fn node_config(shared: &Shared<'_>, accumulators: &Path) -> NodeConfig {
    let OpenPeer { dir, keys, local, .. } = shared.peer;
    let context = &shared.context;
    NodeConfig {
        run: Arc::new(context.config.clone()),
        secret: keys.secret(),
        payout_address: local.payout_address.clone().unwrap_or_default(),
        accumulator_bytes: 4 * context.codec.params() as u64,
        opens_leaves: context.opens_leaves(),
        shared_files: shared_files(dir, context),
        snapshots: dir.snapshots(),
        accumulators: all_accumulators(accumulators),
        last_round: shared.machine.invocation.last_round.map(Round),
    }
}

/// Returns the files that new members download from this peer: the manifest, the list of blocks, the list of sources, and, if the run has its own,
/// the vocabulary and the start model.
fn shared_files(dir: &PeerDir, context: &RunContext) -> Vec<PathBuf> {
    let data = dir.data();
    let start = context.start_model.iter().flat_map(|start| start.paths(dir));
    let vocabulary = Some(vocabulary_path(&data)).filter(|path| path.exists());
    let lists = [datasets::list_path(&data), datasets::provenance_path(&data)];
    std::iter::once(datasets::manifest_path(&data))
        .chain(lists)
        .chain(vocabulary)
        .chain(start)
        .chain(crate::model::base_model::BaseModel::of_run(dir, &context.config).paths())
        .chain(Some(crate::model::start_model::frozen::skeleton_path(dir)).filter(|path| path.exists()))
        .chain(context.graph().map(|_| dir.start_graph()))
        .chain(observer::carried::Carried::of(dir).map(|_| observer::carried::Carried::path(dir)))
        .collect()
}
