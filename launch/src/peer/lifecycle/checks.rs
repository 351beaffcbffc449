//! Holds a peer's options against its place in the run.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::config::NO_PAYOUT_ADDRESS;
use observer::allowance::clock_in_words;
use observer::events::now;
use observer::output::{Progress, usage};
use observer::peer_dir::OwnSettings;
use observer::stored_state::newest_state;
use observer::validators::unfit_option;

use crate::peer::duty;
use crate::peer::resources::capacity;
use crate::peer::state::directory::OpenPeer;
use crate::peer::state::invocation::Invocation;

/// Refuses the options that would harm the run, and warns of those that cannot act as the user expects.
pub fn check_options(peer: &OpenPeer, invocation: &Invocation) -> Result<()> {
    let (agreed, me) = (peer.dir.agreed_config()?, peer.keys.id());
    let chain = newest_state(&peer.store)?.unwrap_or_else(|| ChainState::genesis_of(agreed.id(), &agreed.settings));
    let local = &peer.local;
    let is_validator = chain.is_validator(&me) && !chain.has_ended(&agreed.settings);
    if let Some(option) = unfit_option(local).filter(|_| is_validator) {
        peer.dir.write_own_settings(&OwnSettings {
            no_training: None,
            hours: None,
            max_traffic: None,
            ..local.clone()
        })?;
        return Err(usage(format!(
            "{option}: this peer is a validator, so the run needs its votes and audits at all times. Start it without this option, or first replace it with murmur propose --set validators=ID,ID,ID,ID"
        )));
    }
    if local.is_server() && chain.deciders(&agreed.settings).is_heavy(&me) && !chain.is_trained(&agreed.settings) {
        peer.dir.write_own_settings(&OwnSettings {
            no_training: None,
            ..local.clone()
        })?;
        return Err(usage(
            "--no-training: this peer's key has more than a third of the votes, so the run needs its work and its audits. Add --new-key, or start the server in another --dir",
        ));
    }
    if is_validator {
        duty::warn_if_slow(&chain.settings(&agreed.settings), &peer.dir, local.device.as_deref());
    }
    let members = chain.active().count() + usize::from(!chain.is_active(&me));
    capacity::warn_of_disk(&chain.settings(&agreed.settings), members, &peer.dir, local.max_disk);
    if local.keep_last.is_some() && local.keep_every.is_none() {
        tracing::warn!("--keep-last has no effect, because this peer keeps no series of models; add --keep-every N");
    }
    if local.is_server() && local.keep_best == Some(true) {
        tracing::warn!(
            "--keep-best has no effect with --no-training, because this peer evaluates no model; use --keep-every N"
        );
    }
    if local.is_server() && (local.eval_every.is_some() || !local.eval_file.is_empty()) {
        tracing::warn!("a peer with --no-training measures no loss, so --eval-every or --eval-file has no effect");
    }
    let known = chain.ledger.get(&me).map(|account| account.address.as_str());
    let given = local.payout_address.as_deref().filter(|given| !given.is_empty());
    let wanted = given.map(|given| if given == NO_PAYOUT_ADDRESS { "" } else { given });
    let is_new = known.zip(wanted).is_some_and(|(known, wanted)| known != wanted);
    if is_new && chain.has_ended(&agreed.settings) {
        tracing::warn!("--payout-address has no effect, because the run has ended and its ledger is final");
    }
    if let Some(known) = known.filter(|known| !known.is_empty() && given.is_none()) {
        Progress::new(false).line(&format!(
            "This peer keeps the payout address {known}, which the ledger has. --payout-address none removes it."
        ));
    }
    if local.has_hours() && invocation.is_reachable() {
        let line = format!(
            "--hours follows this computer's clock, which shows {}.",
            clock_in_words(now())
        );
        Progress::new(false).line(&line);
    }
    Ok(())
}
