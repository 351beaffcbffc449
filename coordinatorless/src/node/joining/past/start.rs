//! Finds a state from which a peer can begin, and binds it to a checkpoint.
//!
//! Each record contains the hash of its parent, and the hashes of the state before it. So the records from a state to
//! the checkpoint prove the state. This module checks these hashes before it applies any record, so that a forged state
//! never reaches the rules.

use std::time::Duration;

use futures::StreamExt;

use super::ages::{YOUNG_ROUNDS, lookback};
use super::questions::{Extent, PAGE, Question, ask, extents, records, vouched};
use crate::chain::verify::{RECORDS_AT_ONCE, verify_many};
use crate::chain::{ChainState, journal};
use crate::config::RunConfig;
use crate::journal::Entry;
use crate::net::Net;
use crate::ticket::Ticket;
use crate::types::*;
use crate::wire::Scheme;

/// Maximum number of pages of a state: 256 MiB, enough for a million accounts.
const MAX_PAGES: u32 = 1024;
/// Maximum number of records that stay in memory while the hashes are checked. Later ones are fetched again.
const MAX_HELD: usize = 512;

/// Branch, round and hash of a record.
type Checkpoint = (Branch, Round, Hash);

/// A state that a checkpoint proves, and the first records after it, all checked.
pub(in crate::node) struct Start {
    pub checkpoint: Checkpoint,
    pub base: ChainState,
    pub records: Vec<CertifiedRecord>,
    /// The entries of `records` in the journal.
    pub entries: Vec<Entry>,
    /// The state after `records`.
    pub last: ChainState,
}

/// Returns a state to join from, or `None` if the peer should fetch the records after its last round, `own`. A peer
/// that `prunes` takes a state if that saves many records; other peers only if nobody has those records. The state is
/// not before round `floor`. Only a peer that prunes replaces the ticket's checkpoint, and only if no peer offers a proof
/// of it.
pub(in crate::node) async fn for_ticket(
    net: &Net,
    config: &RunConfig,
    ticket: &Ticket,
    peers: &[PeerId],
    (own, prunes): (Round, bool),
    floor: Round,
) -> Option<Start> {
    let round = ticket.checkpoint.1;
    let base = Round(round.0.saturating_sub(lookback(config)));
    let saves = prunes && base.0.saturating_sub(own.0) >= YOUNG_ROUNDS;
    let (mut answers, mut heard) = (extents(net, peers), Vec::new());
    let from_ticket =
        |peers: Vec<PeerId>| async move { fetch(net, config, ticket.run, ticket.checkpoint, &peers, floor).await };
    while let Some((peer, extent)) = answers.next().await {
        heard.push((peer, extent));
        if extent.base <= own && !saves {
            return None;
        }
        if saves
            && extent.base <= base
            && let Some(start) = from_ticket(vec![peer]).await
        {
            return Some(start);
        }
    }
    // One honest peer outweighs any number of peers that call the ticket old, even if its answer has failed this time.
    let reach = heard.iter().filter(|(_, extent)| extent.base <= base);
    let reach: Vec<PeerId> = reach.map(|(peer, _)| *peer).collect();
    match (reach.is_empty(), saves) {
        (false, true) => return None,
        (false, false) => return from_ticket(reach).await,
        (true, _) if !prunes => return None,
        (true, _) => {}
    }
    let weights = heard.iter().map(|(peer, _)| (*peer, 1)).collect();
    let start = at_new_checkpoint(net, config, ticket.run, &heard, (weights, 2), floor).await;
    if let Some(start) = &start {
        tracing::warn!(
            "no peer of the ticket proves its checkpoint (round {round}), so this peer trusts the ticket's peers: it takes the record of round {} that most of them name. If they lie, the state and its points are invented. If the ticket is less than a week old, or you do not trust them, join with a fresh ticket from another member",
            start.checkpoint.1
        );
    }
    start
}

/// Returns those of `peers` that answer, if all of them have deleted the records that a peer in state `own` needs.
/// Waits for the first answer up to `patience`.
pub(in crate::node) async fn left_behind(
    net: &Net,
    config: &RunConfig,
    own: &ChainState,
    peers: &[PeerId],
    patience: Duration,
) -> Option<Ahead> {
    if own.has_ended(config) {
        return None;
    }
    let contested = own.authority.contested();
    let shared = contested.map_or(own.agreed.round, |contested| contested.from.previous());
    let (mut answers, mut heard) = (extents(net, peers), Vec::new());
    let mut next = Some(tokio::time::timeout(patience, answers.next()).await.ok()??);
    while let Some((peer, extent)) = next {
        if extent.base <= shared {
            return None;
        }
        heard.push((peer, extent));
        next = answers.next().await;
    }
    Some(Ahead(heard))
}

/// Peers that no longer have the records that this peer needs.
pub(in crate::node) struct Ahead(Vec<(PeerId, Extent)>);

impl Ahead {
    pub fn peers(&self) -> Vec<PeerId> {
        self.0.iter().map(|(peer, _)| *peer).collect()
    }

    /// Returns a state to return from, if voters with more than a third of the weight in state `own` name the same
    /// record. One of them is honest. The voters of a contested branch cannot speak for the run.
    pub async fn start(&self, net: &Net, config: &RunConfig, own: &ChainState, floor: Round) -> Option<Start> {
        let voters = (own.votes.weights().to_vec(), 3);
        match own.authority.contested() {
            Some(_) => None,
            None => at_new_checkpoint(net, config, own.agreed.run, &self.0, voters, floor).await,
        }
    }
}

/// Fetches the state for a recent record that peers with more than `1 / parts` of the weight name.
async fn at_new_checkpoint(
    net: &Net,
    config: &RunConfig,
    run: RunId,
    heard: &[(PeerId, Extent)],
    (weights, parts): (Vec<(PeerId, u64)>, u128),
    floor: Round,
) -> Option<Start> {
    let mut tips: Vec<Round> = heard.iter().map(|(_, extent)| extent.tip).collect();
    tips.sort_unstable();
    // More than half of the peers have this round.
    let round = tips.get(tips.len().saturating_sub(1) / 2).copied()?;
    let name = |peer| async move {
        let record = records(net, peer, round, round).await?.swap_remove(0).record;
        Some((record.slot.branch, round, record.hash()))
    };
    let (checkpoint, _) = vouched(net, weights, parts, name).await?;
    let peers: Vec<PeerId> = heard.iter().map(|(peer, _)| *peer).collect();
    fetch(net, config, run, checkpoint, &peers, floor).await
}

/// Asks one peer after the other for a state that the checkpoint proves, and that is not before round `floor`.
async fn fetch(
    net: &Net,
    config: &RunConfig,
    run: RunId,
    checkpoint: Checkpoint,
    peers: &[PeerId],
    floor: Round,
) -> Option<Start> {
    let round = Round(checkpoint.1.0.saturating_sub(lookback(config)));
    for peer in peers.iter().copied().filter(|_| round > Round(0)) {
        let Some(bytes) = state_bytes(net, peer, round).await else {
            continue;
        };
        let base = ChainState::from_bytes(&bytes).ok();
        let base = base.filter(|base| base.agreed.run == run && base.agreed.round <= round);
        if base.as_ref().is_some_and(|base| base.agreed.round < floor) {
            refuse(peer, "it is older than the state at which this peer's records begin");
            continue;
        }
        let proof = match &base {
            Some(base) => proof(net, peer, base, checkpoint).await,
            None => None,
        };
        let Some((mut base, records)) = base.zip(proof) else {
            refuse(peer, "its records do not lead from that state to the checkpoint");
            continue;
        };
        if let Some(next) = records.first() {
            base.keep_only_what_is_named_by(&next.record);
        }
        let (last, entries, fault) = verify(config, &base, &records);
        match fault {
            None if base.agreed.round < round && !must_go_back(net, config, peer, &base, round, checkpoint).await => {
                refuse(peer, "it is older than the state that this peer asked for");
            }
            None => {
                return Some(Start {
                    checkpoint,
                    base,
                    records,
                    entries,
                    last,
                });
            }
            Some(reason) => refuse(peer, &reason),
        }
    }
    None
}

/// Whether the records from `base` to the checkpoint show why a peer cannot begin after round `asked`: that state is
/// contested, or a branch begins there. The same must hold again and again on the way back to `base`.
async fn must_go_back(
    net: &Net,
    config: &RunConfig,
    peer: PeerId,
    base: &ChainState,
    asked: Round,
    (_, last, hash): Checkpoint,
) -> bool {
    let (mut state, mut calm) = (base.clone(), 0);
    while state.agreed.round < last {
        let Some(some) = records(net, peer, state.agreed.round.next(), last).await else {
            return false;
        };
        for decided in some {
            let is_calm = state.authority.contested().is_none() && decided.regroup.is_empty();
            calm = if is_calm { calm + 1 } else { 0 };
            let round = state.agreed.round;
            if (round == asked && is_calm) || (round < asked && calm > lookback(config)) {
                return false;
            }
            match verify(config, &state, &[decided]) {
                (next, _, None) => state = next,
                _ => return false,
            }
        }
    }
    state.agreed.record == hash
}

fn refuse(peer: PeerId, reason: &str) {
    tracing::warn!("this peer refuses the state that {} offers: {reason}", peer.short());
}

async fn state_bytes(net: &Net, peer: PeerId, round: Round) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for page in 0..MAX_PAGES {
        let part: Vec<u8> = ask(net, peer, Question::StatePage { round, page }).await?;
        bytes.extend(part.iter().take(PAGE));
        if part.len() < PAGE {
            return Some(bytes);
        }
    }
    None
}

/// Fetches the records from a state to the checkpoint. Returns the first of them if their hashes prove the state.
async fn proof(
    net: &Net,
    peer: PeerId,
    base: &ChainState,
    (_, last, hash): Checkpoint,
) -> Option<Vec<CertifiedRecord>> {
    let (mut round, mut parent, mut held) = (base.agreed.round, base.agreed.record, Vec::new());
    while round < last {
        for decided in records(net, peer, round.next(), last).await? {
            let record = &decided.record;
            if (record.slot.round, record.parent) != (round.next(), parent) {
                return None;
            }
            (round, parent) = (round.next(), record.hash());
            if held.len() < MAX_HELD {
                held.push(decided);
            }
        }
    }
    let is_named = base.is_named_by(&held.first()?.record);
    (is_named && parent == hash).then_some(held)
}

/// Checks consecutive records completely. Returns the state after the last valid one, the entries of the valid ones,
/// and the fault of the next.
pub(in crate::node) fn verify(
    config: &RunConfig,
    base: &ChainState,
    records: &[CertifiedRecord],
) -> (ChainState, Vec<Entry>, Option<String>) {
    let (mut state, mut entries) = (base.clone(), Vec::new());
    for some in records.chunks(RECORDS_AT_ONCE) {
        match verify_many(&state, config, some, Scheme::Ed25519) {
            Ok(states) => {
                entries.extend(journal::entries(config, &state, some, &states));
                state = states.into_iter().next_back().map_or(state, |(last, _)| last);
            }
            Err(invalid) => {
                let (last, valid, _) = verify(config, &state, &some[..invalid.index]);
                entries.extend(valid);
                let fault = format!("record {} is not valid: {}", last.agreed.round.next(), invalid.reason);
                return (last, entries, Some(fault));
            }
        }
    }
    (state, entries, None)
}
