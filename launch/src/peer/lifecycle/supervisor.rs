//! Leads a peer through its phases. The supervisor owns the signals, the store, the network and the tasks until the exit.

use std::sync::Arc;

use anyhow::Result;
use coordinatorless::net::{Net, NetEvent};
use coordinatorless::ticket::Ticket;
use observer::output::{Progress, exit};
use observer::peer_dir::{OwnSettings, PeerDir};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::checks::check_options;
use super::migration;
use super::session::{ChangeNode, Session};
use super::signals::{Listener, die_of};
use super::summary::Summary;
use super::{farewell, restart};
use crate::peer::joining::{first_join, network, records};
use crate::peer::meet::Meeting;
use crate::peer::resources::place;
use crate::peer::state::directory::OpenPeer;
use crate::peer::state::invocation::{Invocation, Mode};
use crate::peer::state::machine::Machine;
use crate::peer::state::phase::{End, Event, PREEMPTED, Phase};
use crate::peer::state::traffic::TrafficMeter;

pub struct Supervisor {
    machine: Arc<Machine>,
    meeting: Option<Meeting>,
    /// The ticket of a peer that has not joined its run yet.
    first_ticket: Option<Ticket>,
    change: Option<ChangeNode>,
    _signals: Listener,
}

impl Supervisor {
    /// Listens for signals from here on.
    pub fn new(invocation: Invocation) -> Result<Self> {
        let machine = Arc::new(Machine::new(invocation));
        Ok(Self {
            _signals: Listener::start(machine.clone())?,
            machine,
            meeting: None,
            first_ticket: None,
            change: None,
        })
    }

    /// Supervises a peer of the demo or of the lab.
    pub fn embedded(last_round: Option<u64>, change: Option<ChangeNode>) -> Result<Self> {
        Ok(Self {
            change,
            ..Self::new(Invocation::new(Mode::Embedded, last_round))?
        })
    }

    pub fn meeting(mut self, meeting: Meeting) -> Self {
        self.meeting = Some(meeting);
        self
    }

    pub fn first_ticket(mut self, ticket: Ticket) -> Self {
        self.first_ticket = Some(ticket);
        self
    }

    /// Runs the peer in `dir` until it stops for good. A rest replaces the process.
    ///
    /// # Errors
    /// Another process uses the directory (exit code 2), or the peer fails.
    pub fn run(mut self, dir: PeerDir, local: OwnSettings) -> Result<()> {
        let mut peer = OpenPeer::open(dir, local, self.first_ticket.is_none())?;
        // The network would record a field named `id` a second time.
        let _span = tracing::debug_span!("process", peer = %peer.keys.id().short()).entered();
        let summary = if self.begin(&peer)?.is_stopping() {
            Summary::early(Ok(()))
        } else {
            in_runtime(self.take_part(&mut peer)).unwrap_or_else(|error| Summary::early(Err(error)))
        };
        let result = self.conclude(summary);
        self.exit(peer, result)
    }

    fn begin(&self, peer: &OpenPeer) -> Result<Phase> {
        self.machine.publish_in(&peer.dir);
        Ok(self.machine.handle(Event::Opened(peer.found()?)))
    }

    async fn take_part(&mut self, peer: &mut OpenPeer) -> Result<Summary> {
        let ticket = self.contacts(peer)?;
        let (net, events) = self.connect(peer, ticket.as_ref()).await?;
        let online = Online::new(peer, &net, &self.machine);
        let fetched = tokio::select! {
            biased;
            () = self.machine.until(Phase::is_stopping) => Ok(()),
            fetched = self.fetch(peer, &net, ticket.as_ref()) => fetched,
        };
        let worked = match fetched {
            Ok(()) => self.work(peer, net, events).await,
            Err(error) => Err(error),
        };
        Ok(online.close(worked).await)
    }

    /// Returns a ticket with the peers to ask first.
    fn contacts(&self, peer: &OpenPeer) -> Result<Option<Ticket>> {
        let stored = peer.local.ticket.as_deref().and_then(|ticket| ticket.parse().ok());
        match (&self.first_ticket, &self.meeting) {
            (Some(ticket), _) => Ok(Some(ticket.clone())),
            (None, Some(meeting)) => meeting.contacts(peer.dir.agreed_config()?.id(), stored.as_ref()),
            (None, None) => Ok(stored),
        }
    }

    async fn connect(&self, peer: &OpenPeer, contacts: Option<&Ticket>) -> Result<(Net, mpsc::Receiver<NetEvent>)> {
        let Some(ticket) = &self.first_ticket else {
            return network::reconnect(peer, contacts, self.machine.invocation.is_reachable()).await;
        };
        Progress::new(false).head(&format!(
            "Joining run {} as peer {}. This peer's files are in {}.",
            ticket.run.short(),
            peer.keys.id().short(),
            peer.dir.path().display()
        ));
        network::start(&peer.dir, &peer.store, &peer.keys, ticket.run, &peer.local, contacts).await
    }

    /// Fetches the files and records that the peer lacks, and checks its options against them.
    async fn fetch(&self, peer: &mut OpenPeer, net: &Net, contacts: Option<&Ticket>) -> Result<()> {
        let invocation = &self.machine.invocation;
        let meeting = self.meeting.as_ref();
        if self.first_ticket.is_none() {
            migration::begin(peer, invocation)?;
        }
        if let Some(ticket) = &self.first_ticket {
            first_join::fetch_run(peer, net, ticket, meeting, &self.machine).await?;
            peer.store.mark_as_migrated()?;
        } else if invocation.has_new_ticket {
            records::catch_up(peer, net, contacts, meeting).await?;
        } else if invocation.is_reachable() {
            records::catch_up(peer, net, None, meeting).await?;
        }
        peer.store.keep_run_file(&std::fs::read(peer.dir.run_file())?)?;
        place::warn_if_temporary(&peer.dir);
        check_options(peer, invocation)?;
        meeting.map_or(Ok(()), |meeting| meeting.share_run(&peer.keys))
    }

    async fn work(&mut self, peer: &OpenPeer, net: Net, events: mpsc::Receiver<NetEvent>) -> Result<Summary> {
        if self.machine.handle(Event::Fetched).is_stopping() {
            return Ok(Summary::early(Ok(())));
        }
        let session = Session {
            peer,
            machine: &self.machine,
            meeting: self.meeting.as_ref(),
            net,
            events,
            change: self.change.take(),
        };
        session.run().await
    }

    /// Enters the last phase, and returns the result of the peer's work.
    fn conclude(&self, summary: Summary) -> Result<()> {
        if let Some(meeting) = &self.meeting {
            meeting.share_end(&summary.result);
        }
        match self.machine.handle(Event::Stopped(summary.outcome())) {
            // Readers of the log take `stopped` for the end.
            Phase::Over(End::Rest | End::Restart) => summary.result,
            _ => summary.log_stop(),
        }
    }

    /// Unlocks the directory, and does what the last phase says.
    fn exit(self, peer: OpenPeer, result: Result<()>) -> Result<()> {
        let invocation = &self.machine.invocation;
        let is_founding = peer.is_founding();
        drop(peer.store);
        match self.machine.phase() {
            Phase::Over(End::Rest) => {
                if let Err(error) = result {
                    tracing::warn!(
                        "this peer cannot stay reachable in its rest, so it cannot pass on its votes or its last update: {error:#}"
                    );
                }
                if is_founding {
                    Progress::new(false)
                        .line("Nobody can join while this peer rests, so it prints the run's ticket when it wakes.");
                }
                restart::rest(&peer.dir, invocation)
            }
            Phase::Over(End::Restart) => restart::start_again(&peer.dir, invocation),
            Phase::Over(End::Preempted) => {
                Progress::new(false).line("Stopped before the end. The same command continues.");
                exit(PREEMPTED)
            }
            Phase::Over(End::Aborted(code)) => exit(code),
            Phase::Over(End::Killed(number)) => die_of(number),
            _ => farewell::tell(&peer.dir, invocation, result),
        }
    }
}

/// An open network whose traffic is counted.
struct Online {
    net: Net,
    meter: Arc<TrafficMeter>,
    counting: JoinSet<()>,
}

impl Online {
    fn new(peer: &OpenPeer, net: &Net, machine: &Arc<Machine>) -> Self {
        let meter = Arc::new(TrafficMeter::new(&peer.dir, &peer.local, net));
        let mut counting = JoinSet::new();
        counting.spawn(meter.clone().run(machine.clone()));
        Self {
            net: net.clone(),
            meter,
            counting,
        }
    }

    async fn close(mut self, worked: Result<Summary>) -> Summary {
        let summary = worked.unwrap_or_else(|error| Summary::early(Err(error)));
        self.counting.shutdown().await;
        if !summary.is_orderly() {
            self.net.shutdown().await;
        }
        self.meter.store();
        summary
    }
}

fn in_runtime(work: impl Future<Output = Result<Summary>>) -> Result<Summary> {
    // On one core, two threads would only wake each other.
    let threads = std::thread::available_parallelism().map_or(2, |cores| cores.get().min(2));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(work);
    // Ends without waiting for all threads, because one may still wait for a training step.
    runtime.shutdown_background();
    outcome
}
