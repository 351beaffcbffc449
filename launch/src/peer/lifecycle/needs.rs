//! Tells the user of a peer that has signed off what the other members still need from it.

use coordinatorless::chain::Authority;
use coordinatorless::config::RunConfig;
use coordinatorless::node::NodeStatus;
use coordinatorless::types::PeerId;
use observer::names::label;
use observer::output::{count, thousands};

use crate::peer::copying;
use crate::peer::state::invocation::Mode;
use crate::peer::state::phase::{Phase, Reason};
use crate::peer::state::shared::Shared;

/// Warns if the run cannot go on without the text or the votes of this peer. `last` is its node's last status.
pub fn warn(shared: &Shared<'_>, last: &NodeStatus) {
    let (config, me) = (&shared.context.config, shared.peer.keys.id());
    let Phase::Leaving(_, reason) = shared.machine.phase() else {
        return;
    };
    if shared.machine.invocation.mode != Mode::Member || last.chain.is_trained(config) {
        return;
    }
    // A census knows nothing of the members that are offline.
    let has_company = last.alive.iter().any(|id| *id != me);
    if let Some(copies) = copying::copies(&shared.context).filter(|copies| copies.only_here > 0 && has_company) {
        tracing::warn!(
            "only this computer has {} of the text's {}. Unless a mirror has them, the others cannot train on them until this peer runs again. `murmur status` says when they have all of the text",
            thousands(copies.only_here),
            count(copies.blocks, "block")
        );
    }
    if let Some(all) = last.chain.validators().filter(|_| last.chain.is_validator(&me)) {
        let effect = match all.awaited(|id| *id != me && last.alive.contains(id)).is_empty() {
            true => "survives one fault fewer",
            false => "waits",
        };
        tracing::warn!(
            "this peer is a validator, so the run {effect} until it starts again. To leave for good, first replace it with murmur propose --set validators=ID,ID,ID,ID"
        );
    }
    // In a rest, such a peer stands by.
    if reason != Reason::Schedule && is_awaited(last, config, &me) {
        let advice = match last.chain.authority {
            Authority::Friends(_) if shared.trains() => {
                ". To take turns, keep `murmur join --no-training` running on a computer that stays on"
            }
            _ => "",
        };
        tracing::warn!(
            "this peer keeps the run's votes, because no other member could take them. The others wait until it runs again{advice}"
        );
    }
    if let Some(id) = caretaker(last, config).filter(|id| *id != me) {
        tracing::warn!(
            "the serving peer {} keeps the run's votes, and signs its payouts. Training waits while that peer is offline, so keep it running, and keep its directory",
            label(id, None)
        );
    }
}

/// Returns the serving peer that has the votes, if no worker has any.
fn caretaker(last: &NodeStatus, config: &RunConfig) -> Option<PeerId> {
    let chain = &last.chain;
    let [(id, _)] = chain.votes.weights()[..] else {
        return None;
    };
    (chain.batches.tokens() > 0 && chain.view(config).has_nominal_votes()).then_some(id)
}

/// Whether the member `me` has the last votes of a run that has other members, or has had other workers.
fn is_awaited(last: &NodeStatus, config: &RunConfig, me: &PeerId) -> bool {
    let chain = &last.chain;
    let mut others = chain.ledger.accounts().filter(|account| account.id != *me);
    chain.deciders(config).holds_last_votes(me)
        && others.any(|account| account.tokens > 0 || chain.is_active(&account.id))
}
