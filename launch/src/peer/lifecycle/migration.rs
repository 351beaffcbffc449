//! Lets a peer continue a run that Murmur 0.4.0 or earlier has stored.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::ending;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use observer::output::{quoted, usage};
use observer::stored_state::newest_state;

use crate::peer::state::directory::OpenPeer;
use crate::peer::state::invocation::Invocation;

/// Closes the peer's directory to earlier releases, which cannot read the records that follow.
///
/// # Errors
/// Absent members would lose their say, and the user has not agreed to that (exit code 2). The earlier release can then still continue the run.
pub fn begin(peer: &OpenPeer, invocation: &Invocation) -> Result<()> {
    if peer.store.is_migrated()? {
        return Ok(());
    }
    let agreed = peer.dir.agreed_config()?;
    let config = &agreed.settings;
    let chain = newest_state(&peer.store)?.unwrap_or_else(|| ChainState::genesis_of(agreed.id(), config));
    // Without a guest list, anybody with the ticket could outvote the absent members already.
    let is_guarded = chain.guest_list(config).is_some();
    if chain.has_absent_deciders() && is_guarded && !chain.has_ended(config) && !invocation.among_friends {
        let dir = quoted(peer.dir.path());
        return Err(usage(format!(
            "this run comes from an earlier release, in which absent members kept their say. It can continue only among friends, where the last member online can take the run and its sponsors' money. If you trust all members and former members, let them all update, and run `murmur join --dir {dir} --among-friends` once. Otherwise, create a successor with `murmur new RUN --continue {dir}`, and add `--open`, or `--private --set validators=self`"
        )));
    }
    if let Some(warning) = wait_for_signers(&chain, config, peer.keys.id()) {
        tracing::warn!("{warning}");
    }
    peer.store.mark_as_migrated()?;
    if chain.released.is_some() {
        tracing::info!(
            "this run comes from an earlier release, and has migrated. It keeps its id, points and contracts, but earlier releases cannot train in this directory any more"
        );
    }
    Ok(())
}

/// Warns that a run whose training is over will soon end without its absent signers.
fn wait_for_signers(chain: &ChainState, config: &RunConfig, me: PeerId) -> Option<String> {
    let is_ending = chain.is_trained(config) && !chain.has_ended(config);
    let needs_others = chain.statements.voters().iter().any(|one| one.member != me);
    (is_ending && needs_others && !chain.has_validators()).then(|| {
        format!(
            "this run has finished its training, and its last statement needs the signers. It may wait only {} rounds for absent ones, which is an hour at most. If those have half of the signing power or more, it then ends without them, and its contracts cannot pay the last points. Unless the other members are starting their updated peers now, press Ctrl-C, and start all peers together",
            ending::waiting_rounds(chain.view(config))
        )
    })
}
