//! Lets a bar survive other amendments.
//!
//! All open amendments lapse when one passes. If a lapsed one did nothing but bar keys, its author's peer proposes it again, and
//! the peers that have voted yes vote yes again.

use std::collections::BTreeSet;

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::chain::sets::is_portion;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::keys::BARRED;
use coordinatorless::protocol::OpenAmendment as Open;
use coordinatorless::types::{Hash, PeerId, Round};
use observer::outbox::Outbox;

use super::setup::Setup;

/// Proposes this peer's lapsed bar again. Returns the open bars for which it has voted yes in an earlier form.
///
/// # Errors
/// The disk fails.
pub fn update(setup: &Setup, chain: &ChainState, open: &[Open]) -> Result<Vec<Hash>> {
    let (first, outbox) = (&setup.context.config, Outbox::of(setup.dir.path()));
    let mut own = Vec::from_iter(outbox.messages(&[], &[]).iter().filter_map(Amendment::of));
    own.retain(|one| one.author == setup.keys.id());
    let has_yes = |one: &Amendment| subject(one, chain, first).is_some_and(|subject| outbox.has_wish(subject));
    if let Some((lapsed, renewed)) = renewal(&own, chain, first, has_yes) {
        outbox.propose(renewed.id(), &renewed.sign(&setup.keys))?;
        outbox.withdraw(lapsed);
    }
    Ok(open
        .iter()
        .filter(|one| has_yes(&one.amendment))
        .map(|one| one.id)
        .collect())
}

/// Notes that this peer votes yes, if the amendment is a bar.
///
/// # Errors
/// The disk fails.
pub fn note_yes(setup: &Setup, chain: &ChainState, amendment: &Amendment) -> Result<()> {
    let subject = subject(amendment, chain, &setup.context.config);
    subject.map_or(Ok(()), |subject| Outbox::of(setup.dir.path()).wish(subject))
}

/// Returns a lapsed bar for which its author has voted, and its renewal. An author has one open amendment, so the bar waits for a later one.
fn renewal(
    own: &[Amendment],
    chain: &ChainState,
    first: &RunConfig,
    has_yes: impl Fn(&Amendment) -> bool,
) -> Option<(Hash, Amendment)> {
    let (present, next) = (chain.charter.last_change_id(), chain.agreed.round.next());
    let own = Vec::from_iter(own.iter().filter(|one| !is_portion(&one.set) && one.expires >= next));
    if own.iter().any(|one| one.after == present) {
        return None;
    }
    let is_replaced = |one: &Amendment| {
        own.iter()
            .any(|other| other.after == one.after && other.expires > one.expires)
    };
    own.iter()
        .filter(|one| !is_replaced(one) && has_yes(one))
        .find_map(|lapsed| {
            let mut barred = BTreeSet::from_iter(chain.typed_settings(first).steering.barred.iter().copied());
            let added = newly_barred(lapsed, chain, first)?;
            barred.extend(added);
            let list = toml::Value::from(Vec::from_iter(barred.iter().map(PeerId::to_string)));
            let mut renewed = Amendment::clone(lapsed);
            (renewed.after, renewed.set) = (present, vec![(BARRED.to_owned(), list.to_string())]);
            Some((lapsed.id(), renewed))
        })
}

/// Returns the hash that a bar shares with its renewals.
fn subject(amendment: &Amendment, chain: &ChainState, first: &RunConfig) -> Option<Hash> {
    let keys = newly_barred(amendment, chain, first)?;
    let all = [amendment.author].into_iter().chain(keys).flat_map(|id| id.0);
    let bytes = Vec::from_iter(all.chain(amendment.expires.0.to_le_bytes()));
    Some(Hash::of(&[&bytes, amendment.reason.as_bytes()].concat()))
}

/// Returns the keys that an amendment bars, if it does nothing else, and no later amendment has barred one of them.
fn newly_barred(amendment: &Amendment, chain: &ChainState, first: &RunConfig) -> Option<BTreeSet<PeerId>> {
    let ([(key, list)], None) = (&amendment.set[..], amendment.restore) else {
        return None;
    };
    let list = (key == BARRED).then_some(list)?;
    let new: BTreeSet<PeerId> = list.parse::<toml::Value>().ok()?.try_into().ok()?;
    let passed = chain.charter.passed();
    let written_in = match passed.iter().find(|one| one.id == amendment.after) {
        Some(last) => last.round.next(),
        // An unknown amendment belongs to another branch, whose bars this one does not have.
        None if amendment.after != Hash::default() => return None,
        None => Round(1),
    };
    let barred_in = |round| {
        BTreeSet::from_iter(
            chain
                .charter
                .typed_settings(first, round)
                .steering
                .barred
                .iter()
                .copied(),
        )
    };
    let old = barred_in(written_in);
    let added = &new - &old;
    // The keys may have been admitted again, and then need new votes.
    let mut since = passed.iter().filter(|one| one.round >= written_in);
    let has_passed = since.any(|one| !added.is_disjoint(&barred_in(one.round.next())));
    (old.is_subset(&new) && !added.is_empty() && !has_passed).then_some(added)
}
