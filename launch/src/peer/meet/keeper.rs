//! Accompanies a running peer: keeps its ticket up to date, and reads those of the others when members are silent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::net::Net;
use coordinatorless::node::{Node, NodeStatus};
use coordinatorless::ticket::{PeerAddr, Ticket};
use coordinatorless::types::{Branch, Hash, Round};
use coordinatorless::wire::{Keys, Scheme};
use tokio::sync::{mpsc, watch};

use super::folder::Folder;
use super::tickets::Left;
use super::{others, process};

/// The tickets are read this often while all members answer.
const READ_EVERY: Duration = Duration::from_secs(60);

pub struct Keeper {
    folder: Folder,
    net: Net,
    keys: Keys,
    config: Arc<RunConfig>,
    status: watch::Receiver<Option<NodeStatus>>,
    is_leaving: Arc<AtomicBool>,
    written: Option<Ticket>,
    has_warned: bool,
}

impl Keeper {
    /// Creates the keeper of a node that is about to run.
    pub(super) fn new(folder: Folder, node: &mut Node) -> Self {
        Self {
            folder,
            net: node.net.clone(),
            keys: Keys::new(node.config.secret, Scheme::Ed25519),
            config: node.config.run.clone(),
            status: node.status.subscribe(),
            is_leaving: notice_leaving(node),
            written: None,
            has_warned: false,
        }
    }

    /// Ends with the node. Blocks its thread while the shared file system is slow.
    pub async fn run(mut self) {
        let (reading, reader) = (self.status.clone(), self.reader());
        let write = async {
            while self.status.changed().await.is_ok() {
                let Some(status) = self.status.borrow_and_update().clone() else {
                    continue;
                };
                self.leave_ticket(&status).await;
            }
        };
        tokio::select! {
            () = write => {}
            never = reader.run(&reading) => never,
        }
    }

    fn reader(&self) -> Reader {
        Reader {
            folder: self.folder.clone(),
            net: self.net.clone(),
            is_leaving: self.is_leaving.clone(),
        }
    }

    /// Writes the ticket if the address or the last record has changed. Logs a failure once; training continues.
    async fn leave_ticket(&mut self, status: &NodeStatus) {
        let ticket = Ticket {
            run: status.chain.agreed.run,
            checkpoint: self.checkpoint(status),
            peers: vec![PeerAddr::from(&self.net.addr().await)],
        };
        if self.written.as_ref() == Some(&ticket) {
            return;
        }
        let written = self.write(status, &ticket);
        if let Some(error) = written.as_ref().err().filter(|_| !self.has_warned) {
            tracing::warn!("{error:#}. Other tasks may not find this peer or its records; it keeps trying");
        }
        self.has_warned = written.is_err();
        self.written = written.is_ok().then_some(ticket);
    }

    /// Returns the last record from which this peer could continue alone. For that it needs the model, and must be or have
    /// been a member. Otherwise a task could prefer its slot, and wait there for ever.
    fn checkpoint(&self, status: &NodeStatus) -> (Branch, Round, Hash) {
        let (chain, me) = (&status.chain, self.keys.id());
        let of = |chain: &ChainState| (chain.agreed.branch, chain.agreed.round, chain.agreed.record);
        let has_model = status
            .model
            .is_some_and(|(round, _)| round.next() >= chain.agreed.round);
        if has_model && (chain.is_active(&me) || chain.members.is_former(&me)) {
            return of(chain);
        }
        let earlier = self
            .written
            .clone()
            .or_else(|| Some(self.folder.tickets().of(me)?.ticket));
        match earlier.map(|ticket| ticket.checkpoint) {
            Some(earlier) if earlier.1 > chain.agreed.round => of(chain),
            Some(earlier) => earlier,
            None => of(&ChainState::genesis_of(chain.agreed.run, &self.config)),
        }
    }

    fn write(&self, status: &NodeStatus, ticket: &Ticket) -> Result<()> {
        // The pass comes first, because a task joins as soon as it finds a ticket.
        if let Some(list) = status.chain.guests.passes(status.chain.view(&self.config)) {
            self.folder.invite(&list, &self.keys, ticket)?;
        }
        self.folder.tickets().write(self.keys.id(), ticket)
    }
}

/// Returns a flag that is set when the node is told to leave, for whatever reason.
fn notice_leaving(node: &mut Node) -> Arc<AtomicBool> {
    let (sender, passed_on) = mpsc::channel(1);
    let mut commands = std::mem::replace(&mut node.commands, passed_on);
    let is_leaving = Arc::new(AtomicBool::new(false));
    let flag = is_leaving.clone();
    tokio::spawn(async move {
        while let Some(command) = commands.recv().await {
            flag.store(true, Ordering::SeqCst);
            let _ = sender.send(command).await;
        }
    });
    is_leaving
}

/// Reads the tickets of the others.
struct Reader {
    folder: Folder,
    net: Net,
    is_leaving: Arc<AtomicBool>,
}

impl Reader {
    /// Never returns.
    async fn run<T>(&self, status: &watch::Receiver<Option<NodeStatus>>) -> T {
        let (mut last, mut count) = (None::<Instant>, 0);
        loop {
            tokio::time::sleep(others::pause(count)).await;
            let Some(now) = status.borrow().clone() else { continue };
            let agreed = &now.chain.agreed;
            let mut members = now
                .chain
                .members
                .iter()
                .filter(|member| now.chain.is_active(&member.id));
            let is_calm = now.chain.is_active(&self.net.id()) && members.all(|member| now.alive.contains(&member.id));
            if is_calm && last.is_some_and(|last| last.elapsed() < READ_EVERY) {
                continue;
            }
            let tickets = self.folder.tickets().of_others(agreed.run, self.net.id());
            (last, count) = (Some(Instant::now()), tickets.len());
            others::learn(&self.net, &tickets);
            if let Some(newest) = tickets.first() {
                self.must_not_be_behind(status, newest, &tickets).await;
            }
        }
    }

    /// Starts the task again if its peer is behind the `newest` ticket, and can neither fetch these records nor decide
    /// rounds. The peer would regroup, and train on from records that the others have left behind.
    async fn must_not_be_behind(&self, status: &watch::Receiver<Option<NodeStatus>>, newest: &Left, all: &[Left]) {
        let tickets = self.folder.tickets();
        let is_behind = || {
            let is_stuck = status.borrow().as_ref().is_some_and(|now| !has_quorum(now));
            is_stuck
                && tickets
                    .of(self.net.id())
                    .is_some_and(|own| own.round() < newest.round())
        };
        if is_behind()
            && others::holder(&self.net, &tickets, all, newest.round()).await.is_none()
            && is_behind()
            && !self.is_leaving.load(Ordering::SeqCst)
        {
            process::start_again(&format!(
                "The silent peer {} has newer records, up to round {}",
                newest.owner.short(),
                newest.round()
            ));
        }
    }
}

/// Returns whether the voters that this peer hears can decide a round.
fn has_quorum(status: &NodeStatus) -> bool {
    let voters = status.chain.voters();
    voters.quorum(status.alive.iter().map(|id| voters.weight_of(id)).sum())
}
