//! `murmur audit --round R --member M`: recomputes a member's round from the data in a peer's directory.
//!
//! The command trusts nobody. It checks all records from the first one on; a record is what the members agreed on in
//! one round. It builds the model from a snapshot whose hash is in a record, and from the contributions (members'
//! updates) counted since. It finds the member's accumulators (what the member had learned but not sent yet) by the
//! hashes in its commit, the signed description of its contribution.
//!
//! A round can be recomputed only as long as its data exist. Peers keep all records, but only the last two snapshots
//! and the contributions since the older one (snapshots, R17 in `coordinatorless/README.md`). Only the member and its
//! auditors have the accumulators. `--fetch` downloads missing data from running peers.

mod data;

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::audits::AuditTask;
use coordinatorless::chain::branches::branch_base;
use coordinatorless::chain::trace_proof;
use coordinatorless::chain::verify::{RECORDS_AT_ONCE, verify_many};
use coordinatorless::config::RunConfig;
use coordinatorless::store::Store;
use coordinatorless::types::{CertifiedRecord, Finding, PeerId, Round, SignedVerdict};
use coordinatorless::wire::Scheme;
use gradient_verify::noise::{self, NoiseMemory};
use gradient_verify::{Examination, ReplayError};
use observer::commands::ledger;
use observer::output::{count, print_json, usage};
use observer::peer_dir::PeerDir;
use serde_json::json;

use self::data::RoundData;
use crate::device::{ComputeArgs, threads};
use crate::peer::compute::auditor::{Evidence, blames_member, examined, must_have_one_text};
use crate::peer::context::RunContext;
use crate::peer::resources::placed::Placed;
use crate::run_file::StepBounds;

#[derive(Debug, Args)]
pub struct RoundArgs {
    /// Check a member's work in this round.
    #[arg(long, value_name = "R", requires = "member", conflicts_with_all = ["file", "model", "prompt", "seed", "tasks"], value_parser = clap::value_parser!(u64).range(1..), help_heading = "For a member's round")]
    pub round: Option<u64>,
    /// The member's id, or its first digits.
    #[arg(long, value_name = "M", requires = "round", help_heading = "For a member's round")]
    pub member: Option<String>,
    /// Download missing data from peers that are running.
    #[arg(long, requires = "round", help_heading = "For a member's round")]
    pub fetch: bool,
}

/// # Errors
/// No such round or member (exit code 2); missing data; or the member's work is not confirmed (exit code 1).
pub fn run(round: u64, member: &str, fetch: bool, dir: &PeerDir, compute: &ComputeArgs, json: bool) -> Result<()> {
    let (agreed, round) = (dir.agreed_config()?, Round(round));
    let device = compute.prepare()?;
    let records = ledger::open_records(dir.path()).map_err(usage)?;
    let first = ledger::first_state(dir, &agreed, &records.store)?;
    if (Round(1)..=first.agreed.round).contains(&round) {
        return Err(ledger::too_early(dir, round, first.agreed.round));
    }
    let mut found = find(&agreed.settings, first, &records.store, round, member)?;
    let data = RoundData::open(dir, &agreed, fetch.then(|| found.likely()))?;
    let source = data.model_after(&records.store, found.order.work.round.previous(), round)?;
    let (commit, slicing) = (
        &found.order.contribution.commit,
        found.before.view(&agreed.settings).slicing(),
    );
    let shards = data.shards(commit, slicing).with_context(|| {
        format!(
            "the contribution of {} to round {round}",
            found.order.contribution.member.short()
        )
    })?;
    let context = Arc::new(RunContext::open(agreed, dir, threads(compute.threads)?)?);
    context.charters().note(&found.before);
    let settings = context.settings(found.order.work.branch, found.order.work.round)?;
    data.provide_text(&context)?;
    let opened = data.accumulators(&context, &mut found.order, found.leaf_seed)?;
    let mut model = Placed::new(&context, &[device], None, threads(compute.threads)?)?;
    model.prepare()?;
    let began = Instant::now();
    let evidence = Evidence {
        order: &found.order,
        shards: &shards,
        opened: &opened,
        start: &|| context.round_start(source.clone(), &|step| data.with_shards(step)),
        goes_on: &|_| true,
    };
    let replayed = model.run(|replicas| examined(&context, replicas.lend(), evidence, &mut NoiseMemory::default()));
    let secs = began.elapsed().as_secs_f64();
    let bound = settings.config.verification.max_distance;
    let steps = StepBounds {
        training: &context.architecture().as_audited(&settings.training),
        params: context.architecture().param_count(),
        trace_bound: settings.config.verification.trace_bound,
    };
    let traces = Traced::of(&found, &records.store, steps, replayed.as_ref().ok());
    let outcome = match replayed {
        Ok(examination) => Outcome::of(&found.order, examination, bound),
        Err(error) if blames_member(&error) => Outcome {
            finding: noise::Outcome::Mismatch,
            examination: None,
            words: format!("peer {}: {error}", found.order.contribution.member.short()),
        },
        Err(error) if !fetch && matches!(error.downcast_ref(), Some(ReplayError::MissingBatch { .. })) => {
            return Err(error).context(
                "this directory does not have the text of this round; --fetch downloads it from peers that are running",
            );
        }
        Err(error) => return Err(error).context("the round cannot be replayed here"),
    };
    if outcome.finding == noise::Outcome::Mismatch {
        if found.is_released {
            bail!(
                "this release cannot confirm the work in round {round}. That does not show a fault of the member, because Murmur 0.4.0 or earlier played the round under its own rules"
            );
        }
        must_have_one_text(&context, &found.order)?;
    }
    print_outcome(json, &found, &outcome, &traces, (bound, steps), secs)?;
    match outcome.finding {
        noise::Outcome::Match => Ok(()),
        noise::Outcome::Mismatch => Err(anyhow!("the replay differs from what was claimed")),
        _ => Err(anyhow!(
            "this round can be neither confirmed nor refuted; it is no evidence against the member, so check another round"
        )),
    }
}

/// Everything that the records say about the audited round.
struct Found {
    order: AuditTask,
    /// The auditors' verdicts on this work, each with the round of the record that contains it.
    verdicts: Vec<(Round, SignedVerdict)>,
    /// The seed that selects the audited parts of large accumulators; `None` until the record that gives it is decided.
    leaf_seed: Option<[u8; 32]>,
    /// The run's current members.
    members: Vec<PeerId>,
    /// The state before the audited round.
    before: ChainState,
    /// Whether Murmur 0.4.0 or earlier has played the round.
    is_released: bool,
}

impl Found {
    /// Returns the peers that may have the accumulators: first the auditors, then the member itself, then other members.
    fn likely(&self) -> Vec<PeerId> {
        let auditors = self.verdicts.iter().map(|(_, one)| one.auditor);
        let member = std::iter::once(self.order.contribution.member);
        let mut likely: Vec<PeerId> = Vec::new();
        for id in auditors.chain(member).chain(self.members.iter().copied()) {
            if !likely.contains(&id) {
                likely.push(id);
            }
        }
        likely
    }
}

/// Checks all records, and collects what they say about the round: the member's work, and the auditors' verdicts on it,
/// which later records contain.
fn find(config: &RunConfig, start: ChainState, store: &Store, round: Round, member: &str) -> Result<Found> {
    let from = start.agreed.round.next();
    let (mut state, mut order, mut verdicts) = (start, None, Vec::new());
    let (mut seed, mut before, mut is_released) = (None, None, false);
    loop {
        let first = state.agreed.round.next();
        let records = store.records(first, RECORDS_AT_ONCE as u32, usize::MAX)?;
        if records.is_empty() {
            break;
        }
        let states = verify_many(&state, config, &records, Scheme::Ed25519).map_err(|invalid| {
            let (wrong, why) = (first.0 + invalid.index as u64, invalid.reason);
            anyhow!("record {wrong} is wrong: {why}; `murmur ledger verify` shows details")
        })?;
        for (decided, (after, _)) in records.iter().zip(states) {
            let next = after.agreed.round;
            if next == round {
                is_released = after.released.is_some();
                order = Some(ordered(config, &state, decided, member)?);
                before = Some(state.clone());
            }
            if let Some(AuditTask { contribution, .. }) = &order {
                let about =
                    |one: &&SignedVerdict| (one.verdict.slot.round, one.verdict.member) == (round, contribution.member);
                let said = decided.record.verdicts.iter().filter(about);
                verdicts.extend(said.map(|one| (next, one.clone())));
                if next == round {
                    seed = Some(decided.record.leaf_seed(&contribution.member));
                }
            }
            state = after;
        }
    }
    let last = state.agreed.round;
    let (order, before) = order.zip(before).ok_or_else(|| {
        usage(format!(
            "--round {round}: this directory's records go from round {from} to {last}"
        ))
    })?;
    Ok(Found {
        order,
        verdicts,
        leaf_seed: seed,
        members: state.active().collect(),
        before,
        is_released,
    })
}

/// Returns the audit task for the member whose id starts with `member`.
fn ordered(config: &RunConfig, state: &ChainState, decided: &CertifiedRecord, member: &str) -> Result<AuditTask> {
    let record = &decided.record;
    if record.recovered.is_some() {
        return Err(usage(format!(
            "--round {}: this record starts a branch and repeats work from before; audit the round in which that work was done",
            record.slot.round
        )));
    }
    if state.is_idle(config) {
        return Err(usage(format!(
            "--round {}: the run was paused or its training had ended before this round, so it has no work to audit; choose an earlier one",
            record.slot.round
        )));
    }
    let place = format!("round {}", record.slot.round);
    let contribution = ledger::find_member(member, &record.contributions, |one| one.member, &place)?;
    let before = branch_base(state, config, decided, Scheme::Ed25519).map_err(|why| anyhow!(why))?;
    Ok(AuditTask {
        work: before.training_task(config, &contribution.member, 0),
        contribution: contribution.clone(),
        draw: 0,
        selection: None,
        accusation: None,
        leaf_seed: [0; 32],
    })
}

/// The result of comparing the member's trace (loss and gradient norm of each training step) with that of the replay.
/// Only the member itself knows its trace, until an auditor's verdict contains it.
enum Traced {
    Unknown,
    Agree,
    /// Index of the first step that differs.
    Parts(usize),
}

impl Traced {
    fn of(found: &Found, store: &Store, steps: StepBounds<'_>, examined: Option<&Examination>) -> Self {
        let root = found.order.contribution.commit.trace_root;
        let shown = found
            .verdicts
            .iter()
            .filter_map(|(_, one)| one.verdict.replay_proof.as_ref());
        let shown = shown
            .map(|shown| shown.member_trace.clone())
            .find(|trace| trace.root() == root);
        let own = || store.traces().ok()?.find(root);
        let (Some(claimed), Some(examined)) = (shown.or_else(own), examined) else {
            return Self::Unknown;
        };
        let matches = examined.weighed.outcome != noise::Outcome::Mismatch;
        match steps.first_difference(&examined.replay.trace, &claimed, matches) {
            Some(step) => Self::Parts(step),
            None => Self::Agree,
        }
    }

    /// Returns the number of steps that agree before the first difference; `None` without a difference or a known trace.
    fn agree(&self) -> Option<usize> {
        match self {
            Self::Parts(step) => Some(*step),
            Self::Unknown | Self::Agree => None,
        }
    }

    fn words(&self) -> Option<String> {
        match self {
            Self::Unknown => None,
            Self::Agree => Some("agree".to_owned()),
            Self::Parts(step) => Some(trace_proof::describe_difference(*step)),
        }
    }
}

struct Outcome {
    finding: noise::Outcome,
    examination: Option<Examination>,
    words: String,
}

impl Outcome {
    fn of(order: &AuditTask, examination: Examination, bound: f64) -> Self {
        Self {
            finding: examination.weighed.outcome,
            words: examination.explain(order, bound),
            examination: Some(examination),
        }
    }
}

fn print_outcome(
    json: bool,
    found: &Found,
    outcome: &Outcome,
    traces: &Traced,
    (bound, steps): (f64, StepBounds<'_>),
    secs: f64,
) -> Result<()> {
    let contribution = &found.order.contribution;
    let examination = outcome.examination.as_ref();
    let replay = examination.map(|found| &found.replay);
    let noise = examination.and_then(|found| Some(found.weighed.noise.as_ref()?.whole));
    let replays = examination.map_or(0, |found| found.weighed.replays());
    if json {
        let verdicts: Vec<_> = found.verdicts.iter().map(|(at, one)| json!({
            "record": at, "auditor": one.auditor, "draw": one.verdict.draw, "verdict": one.verdict.finding.word(),
            "rel_l2": one.verdict.distance_nanos as f64 / 1e9, "steps_agree": steps.of_verdict(&one.verdict),
        })).collect();
        return print_json(&json!({
            "round": contribution.commit.slot.round, "member": contribution.member, "verdict": outcome.finding.word(),
            "rel_l2": replay.map(|replay| replay.distance), "norm_ratio": replay.map(|replay| replay.norm_ratio),
            "selection_ok": replay.map(|replay| replay.selection_ok), "exact": replay.map(|replay| replay.exact),
            "steps": replay.map(|replay| replay.steps), "steps_agree": traces.agree(), "bound": bound, "words": outcome.words, "recorded": verdicts, "secs": secs,
            "noise": noise, "replays": replays, "false_steps": examination.map(Examination::false_steps),
        }));
    }
    println!("{}", outcome.words);
    if let Some(words) = traces.words() {
        println!("  steps      {words}");
    }
    if let Some(replay) = replay {
        let allowed = match noise {
            Some(noise) => format!("rounding alone moves this round by {noise:.3e}"),
            None => format!("{bound} allowed"),
        };
        println!("  distance   {:.3e} (relative L2 norm; {allowed})", replay.distance);
        println!("  length     {:.6} times that of the replay", replay.norm_ratio);
        println!(
            "  selection  {}",
            if replay.selection_ok {
                "right"
            } else {
                "wrong: the member should have sent other values of its update"
            }
        );
        println!(
            "  replayed   {} in {secs:.1} s{}",
            count(replay.steps, "step"),
            match replays {
                1 if replay.exact => ", bit for bit equal".to_owned(),
                1 => String::new(),
                _ => format!(", {replays} times"),
            }
        );
    }
    for (at, one) in &found.verdicts {
        let draw = if one.verdict.draw == 0 {
            "chosen at random"
        } else {
            "in the vote of all members"
        };
        println!(
            "  record {at}: auditor {}, {draw}: {}{}",
            one.auditor.short(),
            match one.verdict.finding {
                Finding::Match => "the work is right".to_owned(),
                Finding::Mismatch => format!("the work differs by {:.3}", one.verdict.distance_nanos as f64 / 1e9),
                Finding::Unclear => "the work is too far from the replay for a match".to_owned(),
                Finding::NotOpened => "the member did not show its accumulators".to_owned(),
                Finding::TraceWithheld => "the member did not show its training steps, or showed wrong ones".to_owned(),
            },
            steps.of_verdict(&one.verdict).map_or(String::new(), |step| format!(
                ": {}",
                trace_proof::describe_difference(step)
            ))
        );
    }
    println!("verdict: {}", outcome.finding.word());
    Ok(())
}
