//! Joining by ticket (R18): fetches and checks the chain of records before the first start. Afterwards the directory
//! looks like that of a peer that took part before, so the node starts as after a restart. It then fetches the snapshot
//! and the contributions.
//!
//! The chain must contain the ticket's checkpoint, a recent record that the ticket names. It begins at the genesis, which
//! follows from the run's id, or at a state that the checkpoint proves ([`crate::node::past`]) if the store
//! [prunes](Store::prunes) or nobody has the earlier records. From there on, every certificate, rule and balance is
//! checked. The check repeats no training. A join that was interrupted continues where it stopped.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::task::AbortOnDropHandle;

use super::past::complete_journal;
use super::past::keeper::LEFT_BEHIND;
use super::past::start::{self, Start};
use crate::chain::branches::fork_share;
use crate::chain::verify::{InvalidRecord, RECORDS_AT_ONCE, verify_many};
use crate::chain::{ChainState, journal};
use crate::config::{AgreedConfig, ConfigError, RunConfig};
use crate::net::{DialError, Net, NetError, Request, Response};
use crate::node::disk::matches;
use crate::node::disk::snapshots::set_snapshots;
use crate::node::exchange::providers::request_patiently;
use crate::node::model_sync::offered_snapshots;
use crate::protocol::history_window;
use crate::store::{Store, StoreError};
use crate::ticket::Ticket;
use crate::types::*;
use crate::wire::Scheme;

/// How long a peer may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a peer that starts again without a new ticket waits for the first answer. All others may be gone.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of records in one request to a peer.
const MAX_RECORDS: u32 = 256;
/// Name of a value in the store: the hash of the checkpoint against which the stored chain was checked.
const CHECKED_FOR: &str = "checked_for";

/// Takes the last round that is checked, and the last round that the run is known to have.
pub type OnProgress<'a> = &'a mut (dyn FnMut(Round, Round) + Send);

/// Why joining failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("none of the ticket's {tried} peers answered ({last}); ask for a fresh ticket")]
    NobodyAnswers {
        tried: usize,
        last: String,
        /// The reasons why peers could not be reached.
        failures: Vec<DialError>,
    },
    #[error("a peer of the ticket gave an unexpected answer; ask for a fresh ticket")]
    Unexpected,
    /// The peers' configuration is not that of the ticket's run.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A record is not certified, or breaks a rule.
    #[error("round {round} of the chain that was offered is not valid: {reason}")]
    Record { round: Round, reason: String },
    #[error(
        "the chain that was offered does not contain the ticket's checkpoint (round {round}, {hash}); it is another branch. Ask a member for a new ticket"
    )]
    Checkpoint { round: Round, hash: Hash },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Asks one peer after the other, until `read` accepts an answer. A wrong answer does not end the search, since anybody
/// may have put a peer into the ticket.
///
/// # Errors
/// The error in the last wrong answer, or [`JoinError::NobodyAnswers`] if there was none.
async fn ask<T>(
    net: &Net,
    peers: &[PeerId],
    request: Request,
    mut read: impl FnMut(Response) -> Result<T, JoinError>,
) -> Result<T, JoinError> {
    let (mut wrong, mut last, mut failures) = (None, String::from("no peers"), Vec::new());
    for peer in peers {
        // While other peers are left, asking them is faster than asking this one again.
        let answer = match peers.last() == Some(peer) {
            true => request_patiently(net, *peer, &request, RESPONSE_TIMEOUT).await,
            false => net.request(*peer, request.clone(), RESPONSE_TIMEOUT).await,
        };
        match answer {
            Ok(Response::Unknown) => last = format!("{} does not know the run", peer.short()),
            Ok(response) => match read(response) {
                Ok(found) => return Ok(found),
                Err(error) => wrong = Some(error),
            },
            Err(error) => {
                last = error.to_string();
                failures.extend(match error {
                    NetError::Dial { error, .. } => Some(error),
                    _ => None,
                });
            }
        }
    }
    let tried = peers.len();
    Err(wrong.unwrap_or(JoinError::NobodyAnswers { tried, last, failures }))
}

/// Fetches the run's settings; see [`agreed_config`].
pub fn run_config<'a>(
    net: &'a Net,
    ticket: &'a Ticket,
    peers: &'a [PeerId],
) -> BoxFuture<'a, Result<RunConfig, JoinError>> {
    async move { Ok(agreed_config(net, ticket, peers).await?.settings) }.boxed()
}

/// Fetches the run's `run.toml` and checks it against the id in the ticket.
pub fn agreed_config<'a>(
    net: &'a Net,
    ticket: &'a Ticket,
    peers: &'a [PeerId],
) -> BoxFuture<'a, Result<AgreedConfig, JoinError>> {
    async move {
        ask(net, peers, Request::RunConfig, |response| match response {
            Response::RunConfig(bytes) => Ok(AgreedConfig::read(&bytes, Some(ticket.run))?),
            _ => Err(JoinError::Unexpected),
        })
        .await
    }
    .boxed()
}

/// Returns whether the ticket is from another branch (continuation of the run after a split) than the stored chain: the
/// chain has another record in the round of the ticket's checkpoint.
///
/// # Errors
/// The store fails.
pub fn is_other_branch(store: &Store, ticket: &Ticket) -> Result<bool, StoreError> {
    let (_, round, record) = ticket.checkpoint;
    let (own, base) = (store.record(round)?, store.base()?);
    Ok(own.is_some_and(|own| round > base && own.record.hash() != record))
}

/// Returns the round of the earliest state that may replace the stored chain.
fn floor(store: &Store, ticket: &Ticket) -> Result<Round, StoreError> {
    match is_other_branch(store, ticket)? {
        true => Ok(Round(0)),
        false => store.base(),
    }
}

/// Fetches the chain, checks it, and stores it with the list of snapshots that peers offer. Returns the last
/// round.
pub fn chain_with_progress<'a>(
    net: &'a Net,
    store: &'a Store,
    config: &'a RunConfig,
    ticket: &'a Ticket,
    peers: &'a [PeerId],
    progress: OnProgress<'a>,
) -> BoxFuture<'a, Result<Round, JoinError>> {
    async move {
        let mut chain = Chain::resume(store, config, ticket)?;
        let own = (chain.state.agreed.round, store.prunes()?);
        if let Some(start) = start::for_ticket(net, config, ticket, peers, own, floor(store, ticket)?).await {
            chain = Chain::at(store, config, start)?;
            store.meta_put(CHECKED_FOR, &ticket.checkpoint.2.0)?;
        }
        complete(net, chain, peers, progress).await
    }
    .boxed()
}

/// Continues the stored chain from a newer state, if the members have deleted the records that follow it. Returns the
/// last round then. `ticket` is one that the user has just given. Without it, the voters of the stored chain must vouch
/// for the new state. The peer keeps its key, and so its points.
pub fn after_absence<'a>(
    net: &'a Net,
    store: &'a Store,
    agreed: &'a AgreedConfig,
    ticket: Option<&'a Ticket>,
) -> BoxFuture<'a, Result<Option<Round>, JoinError>> {
    async move {
        let (config, stored) = (&agreed.settings, store.state_at_or_below(Round(u64::MAX))?);
        let own = stored.and_then(|(_, bytes)| ChainState::from_bytes(&bytes).ok());
        let own = own.unwrap_or_else(|| ChainState::genesis_of(agreed.id(), config));
        let (peers, patience): (Vec<PeerId>, _) = match ticket {
            Some(ticket) => (ticket.peers.iter().map(|peer| peer.id).collect(), RESPONSE_TIMEOUT),
            None => (own.votes.weights().iter().map(|(id, _)| *id).collect(), RETURN_TIMEOUT),
        };
        let Some(ahead) = start::left_behind(net, config, &own, &peers, patience).await else {
            return Ok(None);
        };
        let peers = ahead.peers();
        let start = match ticket {
            Some(ticket) => {
                let own = (Round(0), store.prunes()?);
                start::for_ticket(net, config, ticket, &peers, own, floor(store, ticket)?).await
            }
            None => ahead.start(net, config, &own, store.base()?).await,
        };
        let Some(start) = start else {
            tracing::warn!("{LEFT_BEHIND}");
            return Ok(None);
        };
        let chain = Chain::at(store, config, start)?;
        complete(net, chain, &peers, &mut |_, _| ()).await.map(Some)
    }
    .boxed()
}

/// Adds the records that `peers` have after the end of a chain, and stores the list of snapshots that they offer.
/// Returns the last round.
async fn complete(
    net: &Net,
    mut chain: Chain<'_>,
    peers: &[PeerId],
    progress: OnProgress<'_>,
) -> Result<Round, JoinError> {
    let (store, config) = (chain.store, chain.config);
    let (mut wrong, mut last, mut failures) = (None, String::from("no peers"), Vec::new());
    let (mut left, mut furthest) = (peers.iter().copied().collect::<VecDeque<_>>(), chain.state.agreed.round);
    loop {
        let Some(peer) = left.pop_front() else {
            let tried = peers.len();
            return Err(wrong.unwrap_or(JoinError::NobodyAnswers { tried, last, failures }));
        };
        let began = chain.state.agreed.round;
        match chain.follow(net, peer, progress).await {
            Ok(()) if chain.is_met && chain.stored == Stored::Guarded => {
                chain.begin()?;
                chain.stored = Stored::Other;
                left.push_front(peer);
            }
            Ok(()) if chain.is_met => break,
            // The peer has no more records, and the chain has not reached the ticket's checkpoint.
            Ok(()) => wrong = Some(chain.missed()),
            Err(JoinError::NobodyAnswers {
                last: reason,
                failures: more,
                ..
            }) => {
                last = reason;
                failures.extend(more);
                // A long download outlasts a lost connection, as long as each attempt brings new records.
                if chain.state.agreed.round > furthest {
                    furthest = chain.state.agreed.round;
                    left.push_back(peer);
                }
            }
            Err(error @ (JoinError::Store(_) | JoinError::Config(_))) => return Err(error),
            // The valid records before this error may be of another branch, so the chain begins again. If they came
            // from elsewhere, this peer may be right.
            Err(error) => {
                if began > chain.first_round() {
                    left.push_front(peer);
                }
                wrong = Some(error);
                chain.begin()?;
            }
        }
    }
    chain.make_room()?;
    let last = chain.state.agreed.round;
    // A young run has no snapshot yet, but peers still have all of its contributions.
    let (at_most, spacing) = (last.previous(), config.storage.snapshot_rounds);
    let offered = offered_snapshots(net, store, at_most, peers, spacing).await;
    set_snapshots(store, &offered)?;
    Ok(last)
}

/// Asks a peer for its records from round `from` on, in the background.
fn request_records(net: &Net, peer: PeerId, from: Round) -> AbortOnDropHandle<Result<Vec<CertifiedRecord>, JoinError>> {
    let net = net.clone();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let records = |response| match response {
            Response::Records(batch) if batch.first().is_some_and(|first| first.record.slot.round > from) => {
                Err(JoinError::NobodyAnswers {
                    tried: 1,
                    last: format!("{} no longer has record {from}", peer.short()),
                    failures: Vec::new(),
                })
            }
            Response::Records(batch) => Ok(batch),
            _ => Err(JoinError::Unexpected),
        };
        ask(&net, &[peer], Request::Records { from, max: MAX_RECORDS }, records).await
    }))
}

/// The relation of the stored records to a [`Chain`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stored {
    /// They are the chain's records.
    Same,
    /// They may be of another branch, and stay until the first valid records arrive.
    Other,
    /// They may be of another branch, and notes stand in for earlier ones. These stay until a peer has shown all
    /// records up to the checkpoint. The chain is then fetched again, and stored.
    Guarded,
}

/// The chain, as far as it was fetched and checked.
struct Chain<'a> {
    store: &'a Store,
    config: &'a RunConfig,
    /// Round and hash of the record that the chain must contain.
    checkpoint: (Round, Hash),
    /// The state at which the chain begins; `None` for the genesis.
    start: Option<Start>,
    state: ChainState,
    /// Whether the chain contains the ticket's checkpoint.
    is_met: bool,
    stored: Stored,
}

impl<'a> Chain<'a> {
    /// Continues an earlier attempt with a ticket of the same checkpoint, or begins at the genesis.
    fn resume(store: &'a Store, config: &'a RunConfig, ticket: &'a Ticket) -> Result<Self, JoinError> {
        let (_, checkpoint, hash) = ticket.checkpoint;
        let stored = store.state_at_or_below(Round(u64::MAX))?;
        let state = stored.and_then(|(_, bytes)| ChainState::from_bytes(&bytes).ok());
        let tip = store.tip()?.map(|(_, _, record)| record);
        let fits = |state: &ChainState| state.agreed.run == ticket.run && Some(state.agreed.record) == tip;
        // A chain that ends before the checkpoint is checked alike for all tickets.
        let is_same = store.meta_get(CHECKED_FOR)?.is_some_and(|noted| noted == hash.0);
        let state = state.filter(|state| fits(state) && (is_same || state.agreed.round <= checkpoint));
        let mut chain = Self {
            store,
            config,
            checkpoint: (checkpoint, hash),
            start: None,
            state: ChainState::genesis_of(ticket.run, config),
            is_met: false,
            stored: Stored::Same,
        };
        match state {
            Some(state) if !is_other_branch(store, ticket)? => {
                (chain.is_met, chain.state) = (state.agreed.round >= checkpoint, state);
                store.meta_put(CHECKED_FOR, &hash.0)?;
            }
            _ => chain.begin()?,
        }
        Ok(chain)
    }

    /// Begins at a state that a checkpoint proves.
    fn at(store: &'a Store, config: &'a RunConfig, start: Start) -> Result<Self, JoinError> {
        complete_journal(store, config, start.base.agreed.run);
        let mut chain = Self {
            store,
            config,
            checkpoint: (start.checkpoint.1, start.checkpoint.2),
            state: start.last.clone(),
            start: Some(start),
            is_met: false,
            stored: Stored::Same,
        };
        chain.begin()?;
        Ok(chain)
    }

    /// The last round that the chain has when it begins.
    fn first_round(&self) -> Round {
        self.start.as_ref().map_or(Round(0), |start| start.last.agreed.round)
    }

    /// Goes back to the beginning. The stored records of an earlier attempt may be of another branch.
    fn begin(&mut self) -> Result<(), JoinError> {
        self.state = match &self.start {
            Some(start) => {
                matches::roll_back(self.store, Round(0))?;
                self.store
                    .begin_at(&start.base, &start.records, &start.entries, &start.last)?;
                start.last.clone()
            }
            None => {
                self.stored = match self.store.base()? {
                    Round(0) => Stored::Other,
                    _ => Stored::Guarded,
                };
                ChainState::genesis_of(self.state.agreed.run, self.config)
            }
        };
        self.is_met = self.state.agreed.round == self.checkpoint.0;
        Ok(())
    }

    /// Deletes the stored records, unless they are this chain's.
    fn make_room(&mut self) -> Result<(), StoreError> {
        if self.stored != Stored::Same {
            matches::roll_back(self.store, Round(0))?;
            self.store.truncate_above(Round(0))?;
            self.store.meta_put(CHECKED_FOR, &self.checkpoint.1.0)?;
            self.stored = Stored::Same;
        }
        Ok(())
    }

    /// Fetches, checks and adds the records that `peer` has after the end of this chain.
    async fn follow(&mut self, net: &Net, peer: PeerId, progress: OnProgress<'_>) -> Result<(), JoinError> {
        let mut next = request_records(net, peer, self.state.agreed.round.next());
        let mut claimed = None;
        loop {
            let batch = next.await.map_err(|_| JoinError::Unexpected)??;
            let Some(last) = batch.last() else { return Ok(()) };
            // The next answer travels while this one is checked.
            next = request_records(net, peer, Round(last.record.slot.round.0.saturating_add(1)));
            if claimed.is_none() {
                claimed = match net.request(peer, Request::Status, RESPONSE_TIMEOUT).await {
                    Ok(Response::Status(status)) => Some(status.tip_round),
                    _ => Some(Round(0)),
                };
            }
            for some in batch.chunks(RECORDS_AT_ONCE) {
                self.add(some)?;
                let (done, known) = (self.state.agreed.round, self.checkpoint.0);
                progress(done, claimed.map_or(known, |claimed| claimed.max(known)).max(done));
            }
        }
    }

    /// Checks and adds consecutive records.
    fn add(&mut self, records: &[CertifiedRecord]) -> Result<(), JoinError> {
        let states = verify_many(&self.state, self.config, records, Scheme::Ed25519);
        let states = match states {
            Ok(states) => states,
            Err(InvalidRecord { index, reason }) => {
                let round = records[index].record.slot.round;
                return Err(JoinError::Record { round, reason });
            }
        };
        let entries = journal::entries(self.config, &self.state, records, &states);
        for (decided, (next, _)) in records.iter().zip(states) {
            self.follow_ticket(decided, &next)?;
            self.state = next;
        }
        if self.stored == Stored::Guarded {
            return Ok(());
        }
        self.make_room()?;
        let window = history_window(self.config);
        Ok(self
            .store
            .put_with_entries(records, &entries, &self.state.to_bytes(), window)?)
    }

    /// Checks that the next record belongs to the ticket's branch. `next` is the state after it.
    fn follow_ticket(&mut self, decided: &CertifiedRecord, next: &ChainState) -> Result<(), JoinError> {
        let (round, (checkpoint, hash)) = (decided.record.slot.round, self.checkpoint);
        // Refuses a branch that members with at most half of the weight (voting power) began, since they may be
        // cheating the others. `share` is in thousandths. A branch that begins at the ticket's checkpoint or earlier is
        // allowed: the ticket itself is from this branch, so the user wants to join it.
        let share = fork_share(&self.state, self.config, decided, Scheme::Ed25519);
        if round > checkpoint && share.is_some_and(|share| share <= 500) {
            let reason = "a minority went on alone here, after the ticket was made; ask for a fresh ticket".into();
            return Err(JoinError::Record { round, reason });
        }
        if round == checkpoint {
            self.is_met = next.agreed.record == hash;
            if !self.is_met {
                return Err(self.missed());
            }
        }
        Ok(())
    }

    fn missed(&self) -> JoinError {
        let (round, hash) = self.checkpoint;
        JoinError::Checkpoint { round, hash }
    }
}
