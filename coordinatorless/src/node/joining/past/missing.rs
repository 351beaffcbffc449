//! Fetches what a peer lacks from before the state that it joined from: the notes, or for an archive all records.

use std::sync::Arc;

use futures::StreamExt;

use super::questions::{Digest, Question, ask, extents, records, vouched};
use super::start::verify;
use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::journal::Note;
use crate::net::Net;
use crate::node::context::{NodeError, on_disk};
use crate::store::Store;
use crate::types::*;

/// Fetches the notes up to round `last`. No record names their hash, so voters with more than a third of the others'
/// weight must name the same one. Counting this peer's weight would leave a large member without notes for ever.
pub(super) async fn fetch_notes(net: &Net, chain: &ChainState, last: Round) -> Option<Vec<Note>> {
    let digest = |peer| ask::<Digest>(net, peer, Question::Digest { last });
    let mut others = chain.votes.weights().to_vec();
    others.retain(|(peer, _)| *peer != net.id());
    let (digest, peers) = vouched(net, others, 3, digest).await?;
    for peer in peers {
        if let Some(notes) = notes_of(net, peer, last, digest).await {
            return Some(notes);
        }
    }
    None
}

async fn notes_of(net: &Net, peer: PeerId, last: Round, expected: Digest) -> Option<Vec<Note>> {
    let (mut notes, mut found) = (Vec::<Note>::new(), Digest::default());
    while found.len < expected.len {
        let after = notes.last().map_or(Round(0), |note| note.round);
        let page: Vec<Note> = ask(net, peer, Question::Notes { after, last }).await?;
        if page.is_empty() {
            return None;
        }
        for note in page {
            found.add(&note);
            notes.push(note);
        }
    }
    (found == expected).then_some(notes)
}

/// Fetches and checks the records up to the store's base, from connected peers that have them all. Continues an earlier
/// attempt. Returns whether the chain is whole.
pub(super) async fn fetch_records(
    net: &Net,
    store: &Arc<Store>,
    config: &Arc<RunConfig>,
    run: RunId,
) -> Result<bool, NodeError> {
    let (base, genesis) = (store.base()?, ChainState::genesis_of(run, config));
    let goal = store.chain_state(base)?.map(|state| state.agreed.record);
    let mut state = store.fetched()?.unwrap_or_else(|| genesis.clone());
    let heard: Vec<_> = extents(net, &net.connected()).collect().await;
    let mut is_contradicted = false;
    for (peer, _) in heard.into_iter().filter(|(_, extent)| extent.base == Round(0)) {
        while let Some(some) = records(net, peer, state.agreed.round.next(), base).await {
            let (store, config, before) = (store.clone(), config.clone(), state.clone());
            let add = move || {
                let (last, entries, fault) = verify(&config, &before, &some);
                if fault.is_some() || (last.agreed.round >= base && Some(last.agreed.record) != goal) {
                    return Ok(None);
                }
                store.put_earlier(&some, &entries, &last).map(|()| Some(last))
            };
            let last = on_disk(add).await?;
            is_contradicted = last.is_none();
            let Some(last) = last else { break };
            if last.agreed.round == base {
                return Ok(true);
            }
            state = last;
        }
    }
    // The records so far may be of another branch, so the next attempt begins again.
    if is_contradicted {
        let store = store.clone();
        on_disk(move || store.put_earlier(&[], &[], &genesis)).await?;
    }
    Ok(false)
}
