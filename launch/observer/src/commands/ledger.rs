//! `murmur ledger`: points and records, read from a peer's directory, whether the peer is running or not.

mod base;
mod history;
mod journal_check;
mod protocol_8;

use std::fmt;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use coordinatorless::chain::ledger::{Account, REQUIRED_PROOFS};
use coordinatorless::chain::verify::{RECORDS_AT_ONCE, verify_many};
use coordinatorless::chain::{ChainState, journal};
use coordinatorless::config::{AgreedConfig, RunConfig};
use coordinatorless::journal::stored::Journal;
use coordinatorless::journal::{Balances, Cause, History};
use coordinatorless::names::Names;
use coordinatorless::notice::Notice;
use coordinatorless::released::protocol_8::records::{Fault, verify as verify_protocol_8};
use coordinatorless::store::{Store, StoreError};
use coordinatorless::types::{CertifiedRecord, Hash, PeerId, Record, Round};
use coordinatorless::wire::Scheme;
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::TempDir;

pub use self::base::too_early;
use self::base::{base_state, way_to_all};
use self::history::Line;
use self::journal_check::{Mismatch, check_entry, check_first};
use crate::carried::Carried;
use crate::end::{after_round, trained_round};
use crate::folders::private_tempdir;
use crate::names::NameColumn;
use crate::output::{count, print_json, thousands, usage};
use crate::peer_dir::{DirArg, PeerDir, is_in_use};
use crate::slots;
use crate::successor;
use crate::unpaid::UnpaidWork;

#[derive(Debug, Subcommand)]
pub enum LedgerCommand {
    /// Shows every member's points, or how one member came by its points.
    #[command(after_help = "Example:\n  murmur ledger show --dir ~/murmur\n  murmur ledger show --member 1f2e3d")]
    Show(ShowArgs),
    /// Checks every record from the first one on: signatures, votes, rules and results.
    #[command(after_help = "Example:\n  murmur ledger verify --dir ~/murmur --json")]
    Verify(LedgerArgs),
}

#[derive(Debug, Args)]
pub struct LedgerArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// Check instead what this run has taken over from the run in this directory: points, model and place in the schedule.
    #[arg(long, value_name = "DIR")]
    predecessor: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct ShowArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
    /// Tell how this member came by its points. The first digits of its id suffice.
    #[arg(long, value_name = "ID")]
    member: Option<String>,
}

pub fn run(command: &LedgerCommand) -> Result<()> {
    match command {
        LedgerCommand::Show(ShowArgs { dir, json, member }) => match member {
            Some(digits) => show_member(&slots::find(dir)?, digits, *json),
            None => show(&slots::find(dir)?, *json),
        },
        LedgerCommand::Verify(args) => match &args.predecessor {
            Some(earlier) => verify_predecessor(&slots::find(&args.dir)?, &PeerDir::new(earlier), args.json),
            None => verify_command(&slots::find(&args.dir)?, args.json),
        },
    }
}

fn verify_predecessor(dir: &PeerDir, earlier: &PeerDir, json: bool) -> Result<()> {
    successor::verify(dir, earlier, json, |round| {
        verify(earlier).with_context(|| format!("in {}", earlier.path().display()))?;
        let state = || state_after(earlier, Some(round));
        earlier.protocol_8().is_none().then(state).transpose()
    })
}

/// The result of a check that found no fault in a chain of records.
#[derive(Debug)]
pub struct Verified {
    pub records: u64,
    /// Hash of the last record.
    pub record: Hash,
    /// Hash of the balances after the last record.
    pub ledger_root: Hash,
    /// The round after which the checked records begin.
    base: Round,
    accounts: Vec<Account>,
}

impl Verified {
    /// Returns how many points a member has, final or not.
    pub fn points_of(&self, id: &PeerId) -> u128 {
        self.accounts
            .iter()
            .find(|account| account.id == *id)
            .map_or(0, |account| account.provisional_points() + account.vested)
    }
}

/// The first fault in a chain of records.
#[derive(Debug, Serialize)]
struct Bad {
    round: u64,
    what: String,
    expected: String,
    found: String,
}

impl fmt::Display for Bad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "record {}: {}: expected {}, found {}",
            self.round, self.what, self.expected, self.found
        )
    }
}

impl std::error::Error for Bad {}

impl From<Fault> for Bad {
    fn from(fault: Fault) -> Self {
        Self {
            round: fault.round.0,
            what: fault.what,
            expected: fault.expected,
            found: fault.found,
        }
    }
}

impl From<Mismatch> for Bad {
    fn from(mismatch: Mismatch) -> Self {
        Self {
            round: mismatch.round.0,
            what: "the stored journal is wrong, so use another member's directory for `ledger show` and `payout`"
                .into(),
            expected: "what follows from the records".into(),
            found: mismatch.found,
        }
    }
}

/// Checks every record of a peer's directory, from the first one on: its signatures, the votes for it, whether it
/// follows from the record before by the rules, and its entry in the journal.
/// In a run of protocol 8, it checks only hashes and signatures.
///
/// # Errors
/// A record is wrong, or the directory has none (exit code 2).
pub fn verify(dir: &PeerDir) -> Result<Verified> {
    if let Some(settings) = dir.protocol_8() {
        let checked = verify_protocol_8(&settings, &records_to_verify(dir)?.store).map_err(Bad::from)?;
        let (round, record, last) = checked.ok_or_else(|| no_records(dir))?;
        return Ok(Verified {
            records: round.0,
            record,
            ledger_root: last.ledger_root,
            base: Round(0),
            accounts: last.ledger.accounts().cloned().collect(),
        });
    }
    let (agreed, records) = (dir.agreed_config()?, records_to_verify(dir)?);
    let genesis = genesis(dir, &agreed, &records.store).map_err(|error| Bad {
        round: 1,
        what: error.to_string(),
        expected: "the run of the records".into(),
        found: agreed.id().to_string(),
    })?;
    let first = base_state(&records.store).map_err(|error| unreadable(Round(1), &error))?;
    let first = first.unwrap_or(genesis);
    let base = first.agreed.round;
    let (config, store) = (&agreed.settings, &records.store);
    let mut journaled = check_first(store, &agreed, &first);
    let compare = |before: &ChainState, record: &Record, after: &ChainState, notices: &[Notice]| {
        if journaled.is_ok() {
            let replayed = journal::entry(config, before, record, after, notices);
            journaled = check_entry(store, after.agreed.record, replayed);
        }
    };
    let state = replay(config, store, first, Round(u64::MAX), compare)?;
    stored_state(store, &state)?;
    journaled.map_err(Bad::from)?;
    Ok(Verified {
        records: state.agreed.round.0 - base.0,
        base,
        record: state.agreed.record,
        ledger_root: state.stored_roots()[1],
        accounts: state.ledger.accounts().cloned().collect(),
    })
}

fn records_to_verify(dir: &PeerDir) -> Result<Records> {
    open_records(dir.path()).map_err(|error| match error.downcast_ref() {
        Some(StoreError::Missing { .. }) => no_records(dir),
        // The whole file is unreadable, so the fault is reported for the first record.
        Some(StoreError::Damaged(_) | StoreError::Database(_)) => unreadable(Round(1), &error).into(),
        _ => error,
    })
}

fn no_records(dir: &PeerDir) -> anyhow::Error {
    usage(format!(
        "{} has no records yet; they appear with the first round",
        dir.path().display()
    ))
}

/// Returns the state before the first record of a peer's directory.
///
/// # Errors
/// Somebody has edited `run.toml` (exit code 2).
pub fn genesis(dir: &PeerDir, agreed: &AgreedConfig, store: &Store) -> Result<ChainState> {
    dir.must_be_unchanged(agreed, store)?;
    Ok(ChainState::genesis_of(agreed.id(), &agreed.settings))
}

/// Returns the state before the first record that a peer's directory has: the [`genesis`], unless the peer joined from
/// a state or has pruned.
///
/// # Errors
/// See [`genesis`]; or the store is damaged.
pub fn first_state(dir: &PeerDir, agreed: &AgreedConfig, store: &Store) -> Result<ChainState> {
    let genesis = genesis(dir, agreed, store)?;
    Ok(base_state(store)?.unwrap_or(genesis))
}

/// Checks and applies the records after `state`, up to round `last` or the last record. Calls `each` for each record,
/// with the state before it, the record, the state after it, and its notices.
pub fn replay(
    config: &RunConfig,
    store: &Store,
    mut state: ChainState,
    last: Round,
    mut each: impl FnMut(&ChainState, &Record, &ChainState, &[Notice]),
) -> Result<ChainState> {
    loop {
        let (records, fault) = read_some(store, state.agreed.round.next(), last);
        let states = verify_many(&state, config, &records, Scheme::Ed25519).map_err(|invalid| {
            let decided = &records[invalid.index];
            Bad {
                round: decided.record.slot.round.0,
                what: invalid.reason,
                expected: expected(decided),
                found: decided.record.hash().to_string(),
            }
        })?;
        for (decided, (next, notices)) in records.iter().zip(states) {
            each(&state, &decided.record, &next, &notices);
            state = next;
        }
        if let Some(fault) = fault {
            return Err(fault.into());
        }
        if records.is_empty() {
            return Ok(state);
        }
    }
}

/// Reads some records from round `from` on, up to round `last`. Stops at a record that is missing or cannot be read, and
/// returns this fault: an earlier record may break a rule.
fn read_some(store: &Store, from: Round, last: Round) -> (Vec<CertifiedRecord>, Option<Bad>) {
    let mut records = Vec::new();
    let mut round = from;
    while records.len() < RECORDS_AT_ONCE && round <= last {
        let decided = match store.records(round, 1, usize::MAX) {
            Ok(read) => read.into_iter().next(),
            Err(error) => return (records, Some(unreadable(round, &error))),
        };
        let Some(decided) = decided else { break };
        let found = decided.record.slot.round;
        if found != round {
            let bad = Bad {
                round: round.0,
                what: "the record is missing".into(),
                expected: round.to_string(),
                found: found.to_string(),
            };
            return (records, Some(bad));
        }
        records.push(decided);
        round = round.next();
    }
    (records, None)
}

/// Describes the correct record that should be in the place of the wrong record `decided`.
fn expected(decided: &CertifiedRecord) -> String {
    if decided.record.hash() == decided.certificate.record {
        "a record that follows from the previous one, with its certificate".to_owned()
    } else {
        format!("{}, which was certified", decided.certificate.record)
    }
}

/// Checks that the stored state of the last round equals the state that follows from the records.
fn stored_state(store: &Store, state: &ChainState) -> Result<()> {
    let round = state.agreed.round;
    let Some(bytes) = store.state(round).map_err(|error| unreadable(round, &error))? else {
        return Ok(());
    };
    let stored = ChainState::from_bytes(&bytes).map(|stored| stored.stored_roots());
    let replayed = state.stored_roots();
    match stored {
        Ok(stored) if stored == replayed => Ok(()),
        Ok([_, found]) => Err(Bad {
            round: round.0,
            what: "the stored balances".into(),
            expected: replayed[1].to_string(),
            found: found.to_string(),
        }
        .into()),
        Err(error) => Err(unreadable(round, &error).into()),
    }
}

fn unreadable(round: Round, error: &dyn fmt::Display) -> Bad {
    Bad {
        round: round.0,
        what: "the record cannot be read".into(),
        expected: "whole, canonical bytes".into(),
        found: error.to_string(),
    }
}

fn verify_command(dir: &PeerDir, json: bool) -> Result<()> {
    let started = Instant::now();
    let result = verify(dir);
    let secs = started.elapsed().as_secs_f64();
    let rules_checked = dir.protocol_8().is_none();
    match result {
        Ok(verified) if json => print_json(&json!({
            "ok": true, "records": verified.records, "record": verified.record, "ledger_root": verified.ledger_root,
            "first_bad": null, "secs": secs, "rules_checked": rules_checked, "first_round": verified.base.next(),
        })),
        Ok(verified) => {
            let checked = match rules_checked {
                true => "signatures, votes, rules and results",
                false => "hashes and signatures; in a run of protocol 8, rules and points are not checked",
            };
            println!(
                "records      {}, all correct: {checked} ({secs:.1} s)",
                verified.records
            );
            println!("record       {}", verified.record);
            println!("ledger root  {}", verified.ledger_root);
            if verified.base > Round(0) {
                let (base, way) = (verified.base, way_to_all(dir));
                println!("The check began at the certified state after round {base}; {way}.");
            }
            Ok(())
        }
        Err(error) => {
            let Some(bad) = error.downcast_ref::<Bad>() else {
                return Err(error);
            };
            if json {
                let base = Store::open_read_only(dir.path()).and_then(|store| store.base());
                let records = bad.round.saturating_sub(base.unwrap_or(Round(0)).next().0);
                print_json(&json!({
                    "ok": false, "records": records, "record": null, "ledger_root": null, "first_bad": bad, "secs": secs,
                    "rules_checked": rules_checked,
                }))?;
            }
            bail!("{bad}");
        }
    }
}

/// Returns the journal in the store of a peer's directory.
///
/// # Errors
/// Somebody has edited `run.toml` (exit code 2).
pub fn journal_of<'a>(dir: &PeerDir, agreed: &'a AgreedConfig, store: &'a Store) -> Result<Journal<'a>> {
    dir.must_be_unchanged(agreed, store)?;
    Ok(Journal::new(store, &agreed.settings, agreed.id()))
}

/// Returns the run's state after `round`, or after the last record if `round` is `None` or later.
///
/// # Errors
/// There are no records yet, or they begin after `round` (exit code 2); or they are damaged.
pub fn state_after(dir: &PeerDir, round: Option<Round>) -> Result<ChainState> {
    let agreed = dir.agreed_config()?;
    let store = Store::open_read_only(dir.path()).map_err(usage)?;
    let (_, last, _) = store.tip()?.ok_or_else(|| no_records(dir))?;
    let (genesis, round) = (
        genesis(dir, &agreed, &store)?,
        round.map_or(last, |round| round.min(last)),
    );
    let base = store.base()?;
    if round < base {
        return Err(too_early(dir, round, base));
    }
    // The store has the states after a few rounds. Starts from the latest of them up to `round`, so that few records
    // have to be replayed.
    let start = match store.state_at_or_below(round)? {
        Some((_, bytes)) => ChainState::from_bytes(&bytes)?,
        None => genesis,
    };
    replay(&agreed.settings, &store, start, round, |_, _, _, _| ())
}

/// Returns the balances after `round`, or after the last record if `round` is `None` or later. A run
/// of protocol 8 has balances only for a few rounds; for other rounds this returns its last ones.
///
/// # Errors
/// See [`state_after`].
pub fn balances_after(dir: &PeerDir, round: Option<Round>) -> Result<Balances> {
    if dir.protocol_8().is_some() {
        let store = Store::open_read_only(dir.path()).map_err(usage)?;
        let found = protocol_8::balances_after(&store, round)?.ok_or_else(|| no_records(dir))?;
        return Ok(journal::balances(found.round, &found.ledger));
    }
    let agreed = dir.agreed_config()?;
    let store = Store::open_read_only(dir.path()).map_err(usage)?;
    let (_, last, _) = store.tip()?.ok_or_else(|| no_records(dir))?;
    let journal = journal_of(dir, &agreed, &store)?;
    let (round, base) = (round.map_or(last, |round| round.min(last)), store.base()?);
    if round < base {
        return Err(too_early(dir, round, base));
    }
    Ok(journal.balances(round)?)
}

/// Returns the item whose member id begins with `digits`. `place` says in the error message where the items come from.
///
/// # Errors
/// No id begins like this, or more than one (exit code 2).
pub fn find_member<'a, T>(digits: &str, items: &'a [T], id: impl Fn(&T) -> PeerId, place: &str) -> Result<&'a T> {
    let named: Vec<&T> = items
        .iter()
        .filter(|item| id(item).to_string().starts_with(&digits.trim().to_lowercase()))
        .collect();
    if let [found] = named[..] {
        return Ok(found);
    }
    let how_many = if named.is_empty() {
        "no member"
    } else {
        "more than one member"
    };
    let known: Vec<String> = items.iter().map(|item| id(item).short()).collect();
    Err(usage(format!(
        "--member {digits}: {how_many} of {place} has an id that starts like this; the members are {}",
        known.join(", ")
    )))
}

/// Says when points vest (become final), such as "after 1,500 rounds, once 3 audits have confirmed the member's work".
pub fn vesting_terms(config: &RunConfig) -> String {
    let rounds = config.rewards.vesting_rounds;
    format!(
        "after {} or at the run's end; after a failed audit, only once up to {REQUIRED_PROOFS} more have matched",
        count(rounds, "round")
    )
}

/// Says when the points of a peer's run vest; see [`vesting_terms`].
pub(super) fn vesting_terms_of(dir: &PeerDir) -> Result<String> {
    Ok(match dir.protocol_8() {
        Some(settings) => terms(settings.rewards.vesting_rounds, settings.verification.audit_permille),
        None => {
            let first = dir.run_config()?;
            state_after(dir, None).map_or_else(
                |_| vesting_terms(&first),
                |state| vesting_terms(&state.settings(&first)),
            )
        }
    })
}

fn terms(vesting_rounds: u64, audit_permille: u32) -> String {
    let confirmed = match audit_permille {
        0 => String::new(),
        _ => format!(", once {REQUIRED_PROOFS} audits have confirmed the member's work"),
    };
    format!("after {}{confirmed}", count(vesting_rounds, "round"))
}

/// Returns the balances after the last round as `murmur ledger show --json` prints them.
///
/// # Errors
/// There are no records yet (exit code 2), or they are damaged.
pub fn balances_json(dir: &PeerDir) -> Result<Value> {
    let Balances {
        round,
        issued,
        accounts,
    } = balances_after(dir, None)?;
    // `vested` includes the `contested` points, which are not final.
    // `paid` is always 0: contracts count what they have paid, and the ledger does not.
    let members = accounts.iter().map(|(id, account)| json!({
        "id": id, "address": account.address, "tokens": account.tokens, "provisional": points(account.provisional),
        "vested": points(account.vested), "slashed": points(account.slashed), "unpaid": points(account.unpaid), "strikes": account.strikes,
        "audits": account.audits, "proofs": account.proofs, "paid": 0, "final": points(account.final_points()),
        "contested": points(account.contested),
    }));
    let mut members: Vec<Value> = members.collect();
    let names = Names::read(dir.path());
    for member in &mut members {
        if let Some(name) = member["id"].as_str().and_then(|id| names.get(&PeerId::from_hex(id)?)) {
            member["name"] = json!(name);
        }
    }
    let mut balances = json!({"round": round, "issued": points(issued), "members": members});
    if let Some((predecessor, carried)) = Carried::of(dir) {
        balances["predecessor"] = carried.to_json(&predecessor);
    }
    Ok(balances)
}

fn show(dir: &PeerDir, json: bool) -> Result<()> {
    if json {
        return print_json(&balances_json(dir)?);
    }
    let Balances {
        round,
        issued,
        accounts,
    } = balances_after(dir, None)?;
    println!(
        "Points {}; {} were issued in total.",
        after_round(dir.path(), round),
        thousands(issued)
    );
    let names = Names::read(dir.path());
    let names = NameColumn::new(&names, accounts.keys().copied());
    println!(
        "  member{}            tokens  provisional        final      slashed       unpaid  strikes  audited  confirmed  address",
        names.blank()
    );
    for (id, account) in &accounts {
        let line = format!(
            "  {}  {:>12}  {:>11}  {:>11}  {:>11}  {:>11}  {:>7}  {:>7}  {:>9}  {}",
            id.short() + &names.cell(id),
            thousands(account.tokens),
            thousands(account.provisional + account.contested),
            thousands(account.final_points()),
            thousands(account.slashed),
            thousands(account.unpaid),
            account.strikes,
            account.audits,
            account.proofs,
            account.address
        );
        println!("{}", line.trim_end());
    }
    println!("provisional  becomes final {}", vesting_terms_of(dir)?);
    println!("slashed      lost for cheating");
    println!("unpaid       for rounds that nobody could check");
    println!("strikes      failures that do not prove cheating, such as data not shown to an auditor");
    println!("audited      rounds of other members that this one has recomputed");
    println!("confirmed    matching audits of this member; at least 3 after one by a trusted or heavy voter");
    if let Some((predecessor, carried)) = Carried::of(dir) {
        carried.print(&predecessor);
    }
    Ok(())
}

/// Returns how a member came by its points, up to round `last`.
fn history_of(dir: &PeerDir, id: &PeerId, last: Round) -> Result<History> {
    let (agreed, store) = (dir.agreed_config()?, Store::open_read_only(dir.path())?);
    let mut history = journal_of(dir, &agreed, &store)?.history(id, last)?;
    // The journal has one cause for all members that a record drops without a notice.
    for posting in history.0.iter_mut().filter(|posting| posting.cause == Cause::CutOff) {
        let charter = state_after(dir, None)?.charter;
        let settings = charter.typed_settings(&agreed.settings, posting.to.next());
        if settings.steering.barred.contains(id) {
            posting.cause = Cause::Other("was barred by an amendment, and keeps its points".to_owned());
        }
    }
    Ok(history)
}

/// Tells how a member came by its points. The lines add up to its balance.
fn show_member(dir: &PeerDir, digits: &str, json: bool) -> Result<()> {
    let Balances {
        round, mut accounts, ..
    } = balances_after(dir, None)?;
    let carried = Carried::of(dir).unwrap_or_default().1;
    for member in carried.members() {
        accounts.entry(member).or_default();
    }
    let members = Vec::from_iter(&accounts);
    let (&id, account) = *find_member(digits, &members, |(id, _)| **id, "the run")?;
    let history = match dir.protocol_8() {
        Some(_) => protocol_8::history_of(account, round),
        None => history_of(dir, &id, round)?,
    };
    let (balance, vested) = (account.points(), account.final_points());
    let own = UnpaidWork::read(dir.path()).filter(|_| dir.key().is_ok_and(|keys| keys.id() == id));
    let unpaid = own.unwrap_or_default().lost;
    if json {
        let unpaid = unpaid
            .iter()
            .map(|work| json!({"round": work.round, "audited": work.audited, "text": work.to_string()}));
        let lines: Vec<Value> = history.0.iter().map(|posting| Line(posting).to_json()).collect();
        let audited = history.0.iter().flat_map(|posting| &posting.audited);
        let unwitnessed_audits =
            Vec::from_iter(audited.map(|work| json!({"member": work.member, "round": work.round})));
        return print_json(&json!({
            "round": round, "id": id, "address": account.address, "lines": lines, "points": points(balance), "final": points(vested),
            "carried": carried.points_of(&id), "unwitnessed_audits": unwitnessed_audits, "unpaid": Vec::from_iter(unpaid),
        }));
    }
    let name = NameColumn::new(&Names::read(dir.path()), [id]).cell(&id);
    println!(
        "Points of member {}{name} {}:",
        id.short(),
        after_round(dir.path(), round)
    );
    let trained = trained_round(dir.path()).map(Round);
    for line in history.0.iter().map(Line) {
        println!("  {}: {line}", line.when(trained));
    }
    unpaid.iter().for_each(|work| println!("  {work}"));
    let contested = match account.contested {
        0 => String::new(),
        some => format!(
            "; {} are contested, because most other members were cut off when it earned them",
            thousands(some)
        ),
    };
    println!(
        "  balance: {}, of which {} are final{contested}",
        count(balance, "point"),
        thousands(vested)
    );
    if let points @ 1.. = carried.points_of(&id) {
        println!("  carried over from earlier runs: {}", count(points, "final point"));
    }
    Ok(())
}

/// Limits points to 64 bits, because many JSON readers cannot hold larger integers.
pub fn points(points: u128) -> u64 {
    u64::try_from(points).unwrap_or(u64::MAX)
}

const RECORDS: &str = "records.redb";
/// Position of the byte with the flags [`UNFINISHED`] in a file of the database redb (format version 3; see "Database
/// file format" in redb's `design.md`).
const FLAGS_AT: u64 = 9;
/// Redb's flags "recovery required" and "primary not flushed". At least one is set while a process writes to the
/// database, and stays set if the process crashes.
const UNFINISHED: u8 = 2 | 8;

/// A peer's records, opened for reading. After a crash they are read as they are on disk, without the database's
/// repair, if that is possible ([`open_records`]).
pub struct Records {
    pub store: Store,
    // Declared after the store, so that the copy is deleted after the store is closed.
    _copy: Option<TempDir>,
}

/// Opens the records of a peer's directory, whether the peer is running or not.
///
/// After a crash, the database repairs itself at the next start: it returns to an older commit, or refuses the whole file.
/// That is right for a peer, which fetches the lost records again. But `ledger verify` must say *which record* is wrong. So
/// this function copies the file, clears the copy's mark that a repair is due, and reads the records as they are. This is
/// safe if the caller checks each of them against the chain.
///
/// # Errors
/// There are no records ([`StoreError::Missing`]), or the file is unreadable.
pub fn open_records(dir: &Path) -> Result<Records> {
    // A running peer sets the same flags, and needs no repair.
    if is_unfinished(dir) && !is_in_use(dir) {
        let copy = copy_without_repair_mark(dir)?;
        // Fails if the crash left an important page half written. Then only the repaired records can be read.
        if let Ok(store) = Store::open_read_only(copy.path()) {
            return Ok(Records {
                store,
                _copy: Some(copy),
            });
        }
    }
    Ok(Records {
        store: Store::open_read_only(dir)?,
        _copy: None,
    })
}

fn is_unfinished(dir: &Path) -> bool {
    let mut flags = [0];
    File::open(dir.join(RECORDS))
        .and_then(|file| file.read_exact_at(&mut flags, FLAGS_AT))
        .is_ok_and(|()| flags[0] & UNFINISHED != 0)
}

/// Copies the records and clears the copy's mark that a repair is due.
fn copy_without_repair_mark(dir: &Path) -> Result<TempDir> {
    let copy = private_tempdir().context("no temporary folder for a copy of the records")?;
    let path = copy.path().join(RECORDS);
    std::fs::copy(dir.join(RECORDS), &path).with_context(|| format!("cannot copy {}", dir.join(RECORDS).display()))?;
    let file = OpenOptions::new().read(true).write(true).open(&path)?;
    let mut flags = [0];
    file.read_exact_at(&mut flags, FLAGS_AT)?;
    file.write_all_at(&[flags[0] & !UNFINISHED], FLAGS_AT)?;
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_digits_name_a_member_if_no_other_id_begins_like_this() {
        let ids = [PeerId([0x12; 32]), PeerId([0x13; 32])];
        let find = |digits| find_member(digits, &ids, |id| *id, "the run");
        assert_eq!(find("13").unwrap(), &ids[1]);
        for (digits, why) in [("1", "more than one member"), ("2", "no member of the run")] {
            assert!(
                find(digits).is_err_and(|error| error.to_string().contains(why)),
                "{digits}"
            );
        }
    }
}
