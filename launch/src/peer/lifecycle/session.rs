//! Loads a peer that has the run's files, runs its node, and stops its parts in order.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use coordinatorless::net::{Net, NetEvent};
use coordinatorless::node::{Command, Lobby, Node, NodeStatus};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::last_copy::LastCopy;
use super::last_round::LastRound;
use super::parts::{Parts, Wiring};
use super::summary::Summary;
use super::tasks::Tasks;
use crate::device::threads;
use crate::peer::compute::auditor::Backlog;
use crate::peer::context::RunContext;
use crate::peer::divergence::Losses;
use crate::peer::joining::admission;
use crate::peer::joining::arrival::Arriving;
use crate::peer::meet::Meeting;
use crate::peer::state::directory::OpenPeer;
use crate::peer::state::invocation::Mode;
use crate::peer::state::machine::Machine;
use crate::peer::state::phase::{Event, Phase};
use crate::peer::state::shared::Shared;
use crate::peer::unpaid::Unpaid;
use crate::peer::{copying, remedy, waiting};

/// Changes the node, which runs the protocol, before it starts. The demo makes peers cheat this way.
pub type ChangeNode = Box<dyn FnOnce(Node) -> Result<Node> + Send>;

/// The phases from loading to leaving.
pub struct Session<'a> {
    pub peer: &'a OpenPeer,
    pub machine: &'a Arc<Machine>,
    pub meeting: Option<&'a Meeting>,
    pub net: Net,
    pub events: mpsc::Receiver<NetEvent>,
    pub change: Option<ChangeNode>,
}

impl<'a> Session<'a> {
    /// Takes part in the run until the life cycle, the last round or the run's end stops the node.
    pub async fn run(self) -> Result<Summary> {
        let (status_sender, status) = watch::channel(None);
        let (leave, commands) = mpsc::channel(4);
        let backlog = Backlog::default();
        let mut tasks = Tasks::new(self.peer.keys.id(), status.clone());
        let shared = self.load(status, &backlog, &mut tasks)?;
        let is_founding = self.peer.is_founding();
        let wiring = Wiring {
            events: self.events,
            status: status_sender,
            commands,
            leave: leave.clone(),
            backlog,
        };
        let (mut node, parts) = Parts::start(&shared, wiring, &tasks)?;
        if let Some(change) = self.change {
            node = change(node)?;
        }
        let keeper = self.meeting.map(|meeting| meeting.keeper(&mut node));
        let keeper = keeper.map(|keeper| tasks.spawn_blocking("tickets", keeper.run()));
        accompany(&shared, leave, &mut tasks);
        self.machine.handle(Event::Loaded);

        // A large model takes turns with its evaluation, which would use up the time of the first round. A founder that
        // waits evaluates meanwhile.
        if is_founding && !shared.lobby.is_waiting() {
            parts.threads.finish_models(true, || shared.is_stopping()).await;
        }
        let ran = tasks.traced("node", node.run()).await;
        if ran.is_ok() {
            parts.threads.finish_models(false, || shared.is_stopping()).await;
        }

        tasks.cancel();
        let (computed, log) = parts.stop().await?;
        if let Some(keeper) = keeper {
            keeper.await.context("the keeper of the tickets failed")?;
        }
        let result = computed.and(ran.map_err(Into::into)).and(tasks.join().await);
        Summary::of(&shared, result, log)
    }

    /// Opens the run's context. Members hear of this peer meanwhile, because that may take minutes.
    fn load(
        &self,
        status: watch::Receiver<Option<NodeStatus>>,
        backlog: &Backlog,
        tasks: &mut Tasks,
    ) -> Result<Shared<'a>> {
        let OpenPeer { dir, local, .. } = self.peer;
        let invocation = &self.machine.invocation;
        let wanted = if invocation.is_reachable() {
            waiting::wanted(dir)
        } else {
            None
        };
        let lobby = Lobby::new(wanted, invocation.can_rest());
        let arriving = Arriving {
            net: self.net.clone(),
            lobby: lobby.clone(),
            name: local.name.clone().unwrap_or_default(),
            is_server: local.is_server(),
            status: status.clone(),
            backlog: backlog.clone(),
        };
        tasks.spawn("arrival", arriving.run(self.machine.clone()));
        Ok(Shared {
            peer: self.peer,
            machine: self.machine,
            role: self.machine.phase().role(),
            net: self.net.clone(),
            context: Arc::new(RunContext::open(dir.agreed_config()?, dir, threads(local.threads)?)?),
            lobby,
            losses: Losses::open(dir),
            unpaid: Unpaid::open(dir.path()),
            status,
        })
    }
}

/// Starts the tasks that copy the text, read the keyboard, and tell the node to `leave`.
fn accompany(shared: &Shared<'_>, leave: mpsc::Sender<Command>, tasks: &mut Tasks) {
    let Shared {
        peer,
        net,
        context,
        lobby,
        status,
        ..
    } = shared;
    let machine = Arc::clone(shared.machine);
    if machine.invocation.is_reachable() {
        let copier = copying::run(context.clone(), net.clone(), lobby.clone(), peer.local.is_server());
        let machine = machine.clone();
        // A census of a peer that closes its network would reach nobody, and find the only copy of the text here.
        tasks.spawn("copying", async move {
            tokio::select! {
                () = copier => {}
                () = machine.until(Phase::is_stopping) => {}
            }
        });
    }
    tasks.spawn("keyboard", waiting::listen(lobby.clone()));
    let refusal = admission::leave_if_refused(
        net.clone(),
        (shared.peer.dir.clone(), context.run()),
        context.config.clone(),
        status.clone(),
        leave.clone(),
    );
    tasks.spawn_fallible("admission", refusal);
    // Nobody may be there to resume a lone peer or a cluster's task, and a script waits for its end.
    let grace = match machine.invocation.mode {
        Mode::Member => remedy::grace_period(&context.config, !shared.trains()),
        _ => Some(Duration::ZERO),
    };
    if let Some(grace) = grace {
        let losses = shared.losses.clone();
        let task = remedy::leave_at_pause(status.clone(), losses, peer.dir.clone(), grace, leave.clone());
        tasks.spawn("repair", task);
    }
    let last_copy = LastCopy::new(shared);
    let last_round = LastRound::new(shared, leave);
    tasks.spawn("leaving", async move {
        machine.until(Phase::is_stopping).await;
        let stopped_at = Instant::now();
        last_copy.hand_over().await;
        last_round.sign_off(stopped_at).await;
    });
}
