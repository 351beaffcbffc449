//! The checks before a peer votes for an amendment. A yes also means "I am ready", so more than two thirds of the
//! weight can go on with whatever passes.

use std::collections::BTreeSet;

use anyhow::{Result, anyhow};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::chain::audits::sketched_steps;
use coordinatorless::chain::charter::Restore;
use coordinatorless::config::RunConfig;
use coordinatorless::economics::{Assumptions, Economics};
use coordinatorless::journal::stored::Journal;
use coordinatorless::net::Net;
use coordinatorless::node::{fetch_restored, old_snapshots, snapshots};
use coordinatorless::store::Store;
use coordinatorless::types::Round;
use observer::output::usage;
use observer::peer_dir::PeerDir;
use observer::validators::unfit_option;
use trainer::codec::Codec;

use crate::peer::resources::capacity::{must_fit_more, must_have_room};
use crate::run_file::{audit_bounds, codec_of};
use crate::trainer_config::trainer_of;

/// With a larger bound on distances, audits would come near to passing other data, which is 0.94 away.
const MAX_DISTANCE: f64 = 0.5;
/// The bound of audits in fp32. Every measured saving of work exceeds it (`launch/lab/results/audits.md`).
const SHARP_DISTANCE: f64 = 0.01;
/// Honest rounds in fp32 stay within that bound up to this many steps.
const SHARP_STEPS: u64 = 60;
/// The batch of a captured model may grow by this factor. Its sandbox limits the time of a step by the first batch.
const MOST_GROWTH: u64 = 8;

/// Checks everything that needs no other peer. Returns the amended settings.
///
/// # Errors
/// The reason against the amendment (exit code 2).
pub fn check(
    first: &RunConfig,
    chain: &ChainState,
    amendment: &Amendment,
    store: &Store,
    dir: &PeerDir,
) -> Result<RunConfig> {
    let (old, new) = (
        chain.settings(first),
        chain.check_amendment(first, amendment).map_err(usage)?,
    );
    if let Some(validators) = chain.validators()
        && validators.nominees(amendment).contains(&dir.key()?.id())
        && let Some(option) = unfit_option(&dir.own_settings()?)
    {
        return Err(usage(format!(
            "it makes this peer a validator, which must audit at all times, but this peer has {option}. Start it without that option"
        )));
    }
    let longest = must_train(&new)?;
    let (batch, most) = (
        new.to_typed().mix.batch_sequences(),
        MOST_GROWTH * u64::from(first.data.batch_sequences),
    );
    if batch > most && trainer_of(first)?.0.outline().is_some() {
        return Err(usage(format!(
            "training.batch_sequences = {batch}: at most {most} with this captured model; a larger batch needs a successor run"
        )));
    }
    must_not_pay_cheats(&old, &new)?;
    must_stay_auditable(&old, &new)?;
    let more = longest.saturating_sub(must_train(&old).unwrap_or(0));
    if more > 0 {
        let bytes = more.saturating_mul(chain.active().count() as u64);
        must_fit_more(&new, bytes, dir, dir.own_settings()?.max_disk)?;
    }
    if let Some(restore) = amendment.restore {
        if model_after(restore.round, first, chain, store)? != restore {
            return Err(usage(format!(
                "by this peer's records, the model after round {} has another root, length or number of tokens",
                restore.round
            )));
        }
        must_have_room(restore.model_len, dir)?;
    }
    Ok(new)
}

/// Describes the model after `round` by this peer's records.
///
/// # Errors
/// The round has no snapshot, or this peer lacks the records since (exit code 2).
pub fn model_after(round: Round, first: &RunConfig, chain: &ChainState, store: &Store) -> Result<Restore> {
    let (spacing, last) = (first.storage.snapshot_rounds, chain.agreed.round);
    let held = [old_snapshots(store), snapshots(store)].concat();
    let model_len = held.last().map(|entry| entry.model_len).filter(|_| round.0 > 0);
    if round >= last || !round.0.is_multiple_of(spacing) || (round.0 > 0 && model_len.is_none()) {
        let rounds: BTreeSet<u64> = held
            .iter()
            .map(|entry| entry.round.0)
            .filter(|round| *round < last.0)
            .collect();
        return Err(usage(format!(
            "--restore {round}: expected a multiple of {spacing} before round {last}, or 0 for the first model. This peer holds the snapshots of the rounds {:?}; other members may hold more",
            Vec::from_iter(rounds)
        )));
    }
    // The notes outlast the records.
    if let Some(model) = Journal::new(store, first, chain.agreed.run).model(round)? {
        let tokens = model
            .tokens
            .saturating_sub(chain.charter.discarded_tokens(round.next()));
        return Ok(Restore::new(round, model.root, model_len.unwrap_or(0), tokens));
    }
    let record = |at: Round| {
        let lacking = || {
            usage(format!(
                "this peer lacks the record of round {at}; start it with --archive, which fetches all records"
            ))
        };
        anyhow::Ok(store.record(at)?.ok_or_else(lacking)?.record)
    };
    let mut tokens = chain.batches.tokens() - chain.charter.discarded_tokens(round.next());
    for later in round.next().0..=last.0 {
        tokens = tokens.saturating_sub(record(Round(later))?.work().map(|one| one.commit.tokens).sum());
    }
    Ok(Restore::new(
        round,
        record(round.next())?.model_root,
        model_len.unwrap_or(0),
        tokens,
    ))
}

/// Fetches what this peer needs once the amendment has passed.
///
/// # Errors
/// No member delivers it.
pub async fn fetch(net: &Net, amendment: &Amendment) -> Result<()> {
    match &amendment.restore {
        Some(restore) => fetch_model(net, restore).await,
        None => Ok(()),
    }
}

/// Fetches the snapshot of an earlier model.
///
/// # Errors
/// No member delivers it.
pub async fn fetch_model(net: &Net, restore: &Restore) -> Result<()> {
    let fetched = fetch_restored(net, restore, &net.members()).await;
    let lacking = |why| anyhow!("no member delivers the model after round {} ({why})", restore.round);
    fetched.map_err(lacking)
}

/// Checks the trainer's bounds. Returns the length of the longest contribution.
fn must_train(config: &RunConfig) -> Result<u64> {
    let (model, training) = trainer_of(config)?;
    let (quota, steps) = (config.membership.max_quota, u64::from(training.max_inner_steps));
    if quota > steps {
        return Err(usage(format!(
            "membership.max_quota = {quota}: at most training.max_inner_steps = {steps}"
        )));
    }
    let sketched = sketched_steps(config);
    if sketched > 0 && steps > sketched {
        return Err(usage(format!(
            "training.max_inner_steps = {steps}: at most {sketched}, because the run's accumulators have room for the sketches of so many steps; longer rounds need a successor run"
        )));
    }
    let (longest, allowed) = (
        codec_of(&model, &training)?.max_total_bytes(),
        config.storage.max_contribution_bytes,
    );
    if longest > allowed {
        return Err(usage(format!(
            "storage.max_contribution_bytes = {allowed}: at least {longest}, the length of an update"
        )));
    }
    Ok(longest)
}

/// Refuses rounds that are noisier than the bounds of audits allow. Audits would confirm no honest member then.
fn must_stay_auditable(old: &RunConfig, new: &RunConfig) -> Result<()> {
    let needed = |config: &RunConfig| {
        let (model, training) = trainer_of(config)?;
        anyhow::Ok(audit_bounds(
            &model.as_audited(&training),
            model.param_count(),
            config.membership.max_quota as f64,
        ))
    };
    let ((old_distance, old_trace), (distance, trace), given) = (needed(old)?, needed(new)?, &new.verification);
    if given.audit_permille > 0
        && (distance > old_distance.max(given.max_distance) || trace > old_trace.max(given.trace_bound))
    {
        return Err(usage(format!(
            "rounding moves such rounds further, so they also need verification.max_distance = {distance} and verification.trace_bound = {trace}"
        )));
    }
    Ok(())
}

/// Refuses settings that open a loophole for cheats, or widen one (rule R28 in `coordinatorless/README.md`).
fn must_not_pay_cheats(old: &RunConfig, new: &RunConfig) -> Result<()> {
    let economics = Economics::of(&old.verification, &old.rewards, Assumptions::default());
    // The founder of such a run trusts all members.
    if economics.objection().is_some() {
        return Ok(());
    }
    let quota = new.largest_quota();
    if let Some(loophole) = economics.loophole(quota).filter(|_| quota > old.largest_quota()) {
        return Err(usage(format!("it would let cheating pay: {loophole}")));
    }
    let (present, distance) = (old.verification.max_distance, new.verification.max_distance);
    let is_sharp = present <= SHARP_DISTANCE && old.largest_quota() <= SHARP_STEPS;
    let most = if is_sharp { SHARP_DISTANCE } else { MAX_DISTANCE };
    if distance > present.max(most) {
        return Err(usage(format!(
            "it would let cheating pay: with verification.max_distance = {distance}, audits would pass false work; choose at most {most}"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use super::*;
    use crate::run_file::RunPlan;

    fn refusal(set: &[(&str, &str)]) -> Option<String> {
        let file = "[training]\nmax_inner_steps = 400\n[membership]\nmax_quota = 15\nround_batches = 1000";
        let old = RunPlan::parse(file, &[], Path::new(".")).unwrap().draft().unwrap();
        let set: Vec<_> = set
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        let new = old.with(&set).unwrap();
        let checked = must_train(&new).and_then(|_| must_not_pay_cheats(&old, &new));
        checked.err().map(|error| error.to_string())
    }

    #[test]
    fn settings_that_cannot_train_or_would_pay_cheats_are_refused_with_the_reason() {
        assert_eq!(refusal(&[("training.optimizer.lr", "0.001")]), None);
        assert_eq!(refusal(&[("membership.max_quota", "10")]), None);
        for (key, value, words) in [
            ("training.optimizer.lr", "7.0", "at most 1"),
            ("training.optimizer.lr", "\"fast\"", "lr"),
            ("training.max_inner_steps", "401", "successor run"),
            ("training.max_inner_steps", "14", "max_quota = 15"),
            ("training.compression.k", "2048", "max_contribution_bytes"),
            ("membership.max_quota", "400", "mostly sleep"),
            ("verification.max_distance", "2.0", "cheating pay"),
            ("verification.max_distance", "0.1", "at most 0.01"),
        ] {
            let found = refusal(&[(key, value)]).unwrap_or_default();
            assert!(found.contains(words), "{key} = {value}: {found}");
        }
    }
}
