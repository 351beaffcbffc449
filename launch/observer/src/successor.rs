//! The state in which a run hands over to a successor. `murmur new --continue` reads it from the run's records, and
//! `murmur ledger verify --predecessor` reads it again to check the successor.

use anyhow::{Result, ensure};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::Ledger;
use coordinatorless::chain::members::MemberStatus;
use coordinatorless::config::{Predecessor, RunConfig};
use coordinatorless::released::protocol_8::{self, records};
use coordinatorless::store::Store;
use coordinatorless::types::{Hash, PeerId, Round};
use serde_json::{Value, json};
use toml::Table;

use crate::carried::Carried;
use crate::output::{print_json, thousands, usage};
use crate::peer_dir::PeerDir;

/// The things that a successor takes over from a run, except the model.
#[derive(Debug)]
pub struct Legacy {
    pub predecessor: Predecessor,
    pub carried: Carried,
    /// The settings in force after the last record; `None` for a run of protocol 8.
    pub settings: Option<RunConfig>,
    /// Whether members with at most half of the weight have gone on alone.
    pub is_contested: bool,
    /// The keys that the run has banned.
    pub banned: Vec<PeerId>,
}

impl Legacy {
    /// Reads the run in `dir` as it is in the state that `state` returns. A run of protocol 8 has only its last state,
    /// and `state` is not called.
    ///
    /// # Errors
    /// The run has no records (exit code 2), or they are damaged.
    pub fn read(dir: &PeerDir, state: impl FnOnce() -> Result<ChainState>) -> Result<Self> {
        if let Some(settings) = dir.protocol_8() {
            return Self::of_protocol_8(dir, &settings);
        }
        let (first, state) = (dir.run_config()?, state()?);
        let (agreed, earlier) = (&state.agreed, first.predecessor());
        let mut predecessor = Predecessor::default();
        (predecessor.run, predecessor.round, predecessor.record) = (agreed.run, agreed.round.0, agreed.record);
        predecessor.tokens = state.model_tokens();
        let own_rounds = state
            .charter
            .training_round(state.view(&first).idle_after().unwrap_or(agreed.round));
        predecessor.trained_rounds = own_rounds.saturating_add(earlier.map_or(0, |earlier| earlier.trained_rounds));
        let carried = earlier.map(|earlier| Carried::read(dir, &earlier)).transpose()?;
        Ok(Self {
            settings: Some(state.settings(&first).into_owned()),
            is_contested: state.authority.contested().is_some(),
            banned: banned(&state),
            ..Self::with_points(predecessor, carried.unwrap_or_default(), &state.ledger)
        })
    }

    fn of_protocol_8(dir: &PeerDir, settings: &protocol_8::Settings) -> Result<Self> {
        let store = Store::open_read_only(dir.path()).map_err(usage)?;
        let balances = records::balances(&store, Round(u64::MAX))?;
        let round = balances.as_ref().map_or(Round(0), |balances| balances.round);
        let Some((balances, record)) = balances.zip(records::last_record(&store, round)?) else {
            return Err(usage(format!(
                "{} has no points for its last round; take the directory of another member",
                dir.path().display()
            )));
        };
        let accounts = balances.ledger.accounts();
        let mut predecessor = Predecessor::default();
        (predecessor.run, predecessor.round, predecessor.record) = (settings.run, round.0, record);
        predecessor.tokens = accounts.fold(0, |sum, account| sum.saturating_add(account.tokens));
        predecessor.trained_rounds = round.0;
        Ok(Self::with_points(predecessor, Carried::default(), &balances.ledger))
    }

    fn with_points(mut predecessor: Predecessor, mut carried: Carried, ledger: &Ledger) -> Self {
        carried.add(ledger);
        predecessor.points = Hash::of(&carried.to_bytes());
        Self {
            predecessor,
            carried,
            settings: None,
            is_contested: ledger.accounts().any(|account| account.contested > 0),
            banned: Vec::new(),
        }
    }
}

/// Returns the banned keys. The list of members forgets some of them, and the ledger marks only those with false work.
fn banned(state: &ChainState) -> Vec<PeerId> {
    let members = state
        .members
        .all()
        .iter()
        .filter(|member| member.status == MemberStatus::Banned);
    let convicts = state.ledger.accounts().filter(|account| account.convicted > Round(0));
    members
        .map(|member| member.id)
        .chain(convicts.map(|account| account.id))
        .collect()
}

/// Checks that the run in `dir` has taken over the points and the totals of the run in `earlier`, and prints the result.
/// `checked_state` checks the records in `earlier`, and returns its state after a round (`None` for protocol 8).
///
/// # Errors
/// The successor's claim is false; or `earlier` is not its predecessor, or lacks the record (exit code 2).
pub fn verify(
    dir: &PeerDir,
    earlier: &PeerDir,
    json: bool,
    checked_state: impl FnOnce(Round) -> Result<Option<ChainState>>,
) -> Result<()> {
    let config = dir.checked_config()?.settings;
    let claimed = claim(&config, dir, earlier)?;
    let state = checked_state(Round(claimed.round))?;
    let mut legacy = Legacy::read(earlier, || state.ok_or_else(|| usage("the predecessor has no records")))?;
    // Stored successors may name a file with only the final points.
    let final_points = legacy.carried.only_final();
    let lacks_provisional = final_points != legacy.carried && Hash::of(&final_points.to_bytes()) == claimed.points;
    if lacks_provisional {
        tracing::warn!("this successor carries only the final points of its predecessor, and not the provisional ones");
        legacy.carried = final_points;
    }
    let found = legacy.predecessor;
    if (found.round, found.record) != (claimed.round, claimed.record) {
        return Err(usage(format!(
            "the run continues the record {} of round {}, and {} has {} of round {}. That peer is behind, or on another branch; take the directory of another member",
            claimed.record.short(),
            claimed.round,
            earlier.path().display(),
            found.record.short(),
            found.round
        )));
    }
    let model_checked = model_matches(&config, earlier, &legacy)?;
    let fault = compare(dir, &claimed, &legacy, model_checked).err();
    if json {
        print_json(&json!({
            "ok": fault.is_none(), "fault": fault.as_ref().map(ToString::to_string), "model_checked": model_checked.is_some(),
            "rules_checked": legacy.settings.is_some(), "contested": legacy.is_contested, "predecessor": legacy.carried.to_json(&found),
        }))?;
    } else if fault.is_none() {
        print(&legacy, model_checked.is_some());
    }
    fault.map_or(Ok(()), Err)
}

/// Returns the predecessor that `config` names, if `earlier` holds that run.
fn claim(config: &RunConfig, dir: &PeerDir, earlier: &PeerDir) -> Result<Predecessor> {
    let Some(claimed) = config.predecessor() else {
        return Err(usage(format!(
            "the run in {} has no predecessor; name the successor's directory with --dir",
            dir.path().display()
        )));
    };
    let run = match earlier.protocol_8() {
        Some(settings) => settings.run,
        None => earlier.agreed_config()?.id(),
    };
    match run == claimed.run {
        true => Ok(claimed),
        false => Err(usage(format!(
            "--predecessor: {} holds the run {}, and the predecessor is {}",
            earlier.path().display(),
            run.short(),
            claimed.run.short()
        ))),
    }
}

fn compare(dir: &PeerDir, claimed: &Predecessor, legacy: &Legacy, model_matches: Option<bool>) -> Result<()> {
    let (carried, found) = (Carried::read(dir, claimed)?, &legacy.predecessor);
    ensure!(
        carried == legacy.carried,
        "the run carries other points or addresses than its predecessor had: {}, expected {}",
        carried.in_words(),
        legacy.carried.in_words()
    );
    ensure!(
        (claimed.tokens, claimed.trained_rounds) == (found.tokens, found.trained_rounds),
        "the run begins at another place in the schedule than its predecessor had: {} tokens in {} rounds, expected {} in {}",
        claimed.tokens,
        claimed.trained_rounds,
        found.tokens,
        found.trained_rounds
    );
    ensure!(
        model_matches != Some(false),
        "the run starts from another model than its predecessor had"
    );
    Ok(())
}

/// Returns whether the successor starts from the predecessor's model, or `None` if the hashes cannot show it.
///
/// The next record names the model's root. After the last record, only the peer's own note does. That root also covers
/// an outer optimizer's state, and with LoRA only the adapters, so it differs from the root of the parameters then.
fn model_matches(successor: &RunConfig, earlier: &PeerDir, legacy: &Legacy) -> Result<Option<bool>> {
    let round = legacy.predecessor.round;
    let next = match legacy.settings {
        Some(_) => Store::open_read_only(earlier.path())?.record(Round(round).next())?,
        None => None,
    };
    let noted = || {
        let note = std::fs::read(earlier.snapshots().join("current.json")).ok()?;
        let note: Value = serde_json::from_slice(&note).ok()?;
        Hash::from_hex(note["model_root"].as_str().filter(|_| note["round"] == round)?)
    };
    let Some(root) = next.map(|decided| decided.record.model_root).or_else(noted) else {
        return Ok(None);
    };
    let start = successor.model.get("start").and_then(toml::Value::as_str);
    let is_same = start.and_then(Hash::from_hex) == Some(root);
    let file: Table = std::fs::read_to_string(earlier.run_file())?.parse()?;
    let setting = |key| file.get("training").and_then(|training| training.get(key));
    let has_more = setting("lora").is_some()
        || setting("outer_momentum").is_some_and(|momentum| momentum.as_float() != Some(0.0))
        || setting("algorithm").and_then(toml::Value::as_str) == Some("ddp");
    Ok((is_same || !has_more).then_some(is_same))
}

fn print(legacy: &Legacy, model_checked: bool) {
    let found = &legacy.predecessor;
    let checked = match legacy.settings {
        Some(_) => "all correct",
        None => "hashes and signatures correct; in a run of protocol 8, rules and points are not checked",
    };
    let branch = if legacy.is_contested {
        ", on a contested branch"
    } else {
        ""
    };
    println!("predecessor  {}: records {checked}", found.run.short());
    println!("record       {} of round {}{branch}", found.record, found.round);
    println!("points       correct: {}", legacy.carried.in_words());
    println!("schedule     correct: {} tokens", thousands(found.tokens));
    match model_checked {
        true => println!("model        correct"),
        false => println!("model        not checked: that directory has no hash of the parameters after this round"),
    }
}
