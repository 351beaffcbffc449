//! The rules by which an amendment passes (R32), and what the charter then notes of it.

use super::amendments::{Amendment, Ballot, Enactment, open_rounds};
use super::charter::{Passed, Restore};
use super::{batches, sets};
use crate::chain::deciders::Deciders;
use crate::chain::limits;
use crate::chain::membership::scale::size_for;
use crate::chain::money::statements::Statements;
use crate::chain::view::RunView;
use crate::chain::violation::RuleViolation;
use crate::config::RunConfig;
use crate::config::steering::keys;
use crate::types::*;
use crate::wire::{Canonical, Scheme};

/// The most bytes of the charter, which is part of every state: about 600 amendments of a few settings each.
const MAX_CHARTER: usize = 256 << 10;

/// Checks that an amendment is open, and returns the settings that it would give.
pub(in crate::chain) fn check_open(
    deciders: Deciders<'_>,
    statements: &Statements,
    amendment: &Amendment,
) -> Result<RunConfig, String> {
    let run = deciders.run;
    let (charter, next) = (run.charter, run.next_round());
    amendment.check_form()?;
    check_time(run, amendment)?;
    if !statements.takes_amendments(run) {
        return Err("the run is ending, and its points are final".to_owned());
    }
    // Peers follow a pause at once, and each one that passed would let all other amendments lapse.
    if amendment.only_pauses() && charter.is_paused(next) {
        return Err("the run is paused already".to_owned());
    }
    let following = batches::consequences(run, &amendment.set)?;
    let added: usize = following.iter().map(|setting| setting.to_canonical().len()).sum();
    let is_full = charter.to_canonical().len() + amendment.to_canonical().len() + added > MAX_CHARTER;
    if is_full && !(charter.is_paused(next) && amendment.only_sets_paused(false)) {
        return Err("the run has had as many amendments as its state can hold".to_owned());
    }
    let is_earlier = |old: Restore| old.round < run.agreed.round && old.tokens <= run.batches.tokens();
    if !amendment.restore.is_none_or(is_earlier) {
        return Err("it goes back to a round that is not over yet".to_owned());
    }
    sets::check(&run.settings().mix, run.batches.next_batch(), &amendment.set)?;
    let amended = charter
        .settings(run.config, next)
        .with(amendment.set.iter().chain(&following))?;
    let typed = amended.to_typed();
    deciders.check_amendment(amendment, &typed)?;
    amended.validate().map_err(|error| error.to_string())?;
    let places = limits::max_commits(amended.storage.max_contribution_bytes);
    let from = typed.scale.slices_from;
    let stays_sliced = (1..=places as u64).contains(&from) && charter.size(next) >= size_for(from);
    if (amendment.sets(keys::MAX_CONTRIBUTION) || (amendment.sets(keys::SLICES_FROM) && !stays_sliced))
        && places < run.members.active().count().saturating_add(run.max_changes())
    {
        return Err(format!(
            "a record could count only {places} such long contributions, which is too few for this run's members"
        ));
    }
    let barred = typed.steering.barred;
    if run.votes.weights().iter().all(|(id, _)| barred.contains(id)) && !amendment.sets(keys::VALIDATORS) {
        return Err("it would remove all voters".to_owned());
    }
    Ok(amended)
}

/// Checks that an amendment was written for this run as it is now.
fn check_time(run: RunView<'_>, amendment: &Amendment) -> Result<(), String> {
    let next = run.next_round();
    if amendment.run != run.agreed.run {
        return Err("it is for another run".to_owned());
    }
    if amendment.after != run.charter.last_change_id() {
        return Err("another amendment has passed since it was written".to_owned());
    }
    if amendment.expires < next.max(amendment.earliest) {
        return Err(format!("it has expired after round {}", amendment.expires));
    }
    if amendment.expires.0 > next.0.saturating_add(open_rounds(run.config)) {
        return Err("it would be open for more than two weeks".to_owned());
    }
    Ok(())
}

/// Checks that the next record may pass this amendment.
pub(in crate::chain) fn check(
    deciders: Deciders<'_>,
    statements: &Statements,
    Enactment { amendment, ballots }: &Enactment,
    scheme: Scheme,
) -> Result<(), RuleViolation> {
    check_open(deciders, statements, amendment).map_err(|found| RuleViolation::Differs {
        what: "amendment",
        expected: "an open one".to_owned(),
        found,
    })?;
    let signers: Vec<PeerId> = ballots.iter().map(|(id, _)| *id).collect();
    if deciders.passing_voters(amendment, |id| signers.contains(id)) != Some(signers) {
        return Err(RuleViolation::Shape(
            "its amendment comes too early, lacks weight, or has ballots that do not count",
        ));
    }
    let body = Ballot::new(amendment.id(), true).body(amendment.run);
    for &(signer, signature) in ballots {
        if !body.is_signed_by(signer, signature, scheme) {
            return Err(RuleViolation::Refused {
                what: "ballot",
                member: signer,
                why: "invalid signature",
            });
        }
    }
    Ok(())
}

/// Returns the charter's entry for an amendment that the last record has passed.
pub(in crate::chain) fn passed(run: RunView<'_>, amendment: &Amendment) -> Passed {
    let round = run.agreed.round;
    let discarded = amendment
        .restore
        .map(|old| run.batches.tokens().saturating_sub(old.tokens));
    let dated = sets::dated(&run.settings().mix, amendment.set.clone(), run.batches.next_batch());
    let following = batches::consequences(run, &amendment.set)
        .unwrap_or_else(|reason| unreachable!("an amendment passes only with a valid size: {reason}"));
    Passed {
        id: amendment.id(),
        round,
        author: amendment.author,
        reason: amendment.reason.clone(),
        set: [dated, following].concat(),
        restore: amendment.restore,
        discarded_tokens: discarded.unwrap_or(run.charter.discarded_tokens(round)),
        idle_rounds: round.0 - run.charter.training_round(round),
    }
}
