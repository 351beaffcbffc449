//! `murmur new`, `join` and `train`: three ways to start a peer, which [`crate::peer`] then runs.

mod create;
mod duties;
mod inputs;
mod kept;
mod options;
mod successor;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::chain::max_members;
use coordinatorless::chain::trace_proof::Traces;
use coordinatorless::config::{AgreedConfig, RunConfig};
use coordinatorless::internal::MAX_GATHERED;
use coordinatorless::ticket::{Ticket, TicketError};
use coordinatorless::types::RunId;
use observer::amendments::Amendments;
use observer::output::{Progress, describe, quoted, usage};
use observer::owners::Owners;
use observer::peer_dir::{Following, MachineOptions, OwnSettings, PeerDir, payout_address};
use observer::validators::unfit_option;

pub use self::create::create;
use self::create::create_from;
use self::create::text_in_words;
use self::duties::DutyArgs;
use self::kept::{keep_member, kept_options};
pub use self::options::PeerOptions;
use self::options::check;
use self::successor::Source;
use crate::forecast::{Expected, length_in_words};
use crate::model::captured::must_have_sandbox;
use crate::peer::lifecycle::supervisor::Supervisor;
use crate::peer::meet::{self, Meeting};
use crate::peer::resources::in_memory::InMemory;
use crate::peer::resources::{capacity, place};
use crate::peer::state::directory::{must_have_no_foreign_files, open_store, restore_run_file};
use crate::peer::state::invocation::{Invocation, Mode};
use crate::peer::{attendance, waiting};
use crate::run_file::{KindOptions, RunPlan, must_describe_a_run, run_text};

#[derive(Debug, Args)]
pub struct NewArgs {
    #[command(flatten)]
    plan: PlanArgs,
    /// Print the run file and stop. Change a copy of it to train on your own text.
    #[arg(long)]
    show: bool,
    /// Admit only guests with a ticket from `murmur invite`, and show others nothing of the run. It is a run among friends, unless it names validators.
    #[arg(long)]
    private: bool,
    /// Make a run whose ticket may be posted in public: strangers take a test of their hardware, and only validators vote. You are the first validator, and must stay online until you name others.
    #[arg(long, conflicts_with = "private")]
    open: bool,
    /// Train only when N members are ready, including you; they then share the first round and the votes. At a terminal, Enter starts sooner [default: if typed at a terminal, `validators` of the run file's [plan] if that is above 1, or else its `members`; otherwise 1].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    wait_for: Option<u32>,
    /// Show why cheating does not pay: how soon a cheat is caught, and what it loses.
    #[arg(long)]
    show_economics: bool,
    /// Create the run even if cheating pays, because you trust everybody who will join.
    #[arg(long)]
    unsafe_economics: bool,
    /// Id of a steward, whose votes on amendments the members follow unless they object; self for this peer. Repeat it for several.
    #[arg(long = "steward", value_name = "KEY")]
    stewards: Vec<String>,
    /// Find the other copies of this command through a folder that they share, as the tasks of a cluster do. One of them creates the run. Each takes a peer's directory in FOLDER/peers, unless --dir names one.
    #[arg(long, value_name = "FOLDER")]
    meet: Option<PathBuf>,
    /// Stop after this round, once the other peers have received this peer's work.
    #[arg(long, value_name = "N")]
    rounds: Option<u64>,
    #[command(flatten)]
    peer: PeerOptions,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Ticket from `murmur new`, `murmur ticket` or `murmur invite`. A peer that has joined before needs none.
    ticket: Option<String>,
    /// Folder for this peer's files: new, empty, with only your key, or with this run [default: a folder of the run in ~/.local/share/murmur/peers].
    #[arg(long, env = "MURMUR_DIR", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Take a new key, and join as a new member with the data and the model that are here. For a copy of another peer's directory.
    #[arg(long)]
    new_key: bool,
    /// Join a successor run with the key and the options of the peer in this directory, which was a member of its predecessor.
    #[arg(long = "continue", value_name = "DIR", conflicts_with_all = ["new_key", "meet"])]
    predecessor: Option<PathBuf>,
    /// Train even if half of the votes or more are absent, because these members are gone for good. If they continue the run after all, this work is discarded.
    #[arg(long)]
    go_on_alone: bool,
    /// Let a validator that has lost its directory vote, although too few validators with theirs are online. If absent members know a later round, the run then has two histories.
    #[arg(long)]
    vote_without_log: bool,
    /// Agree that a run of Murmur 0.4.0 or earlier, in which absent members kept their say, continues among friends. The last member online can then take it.
    #[arg(long)]
    among_friends: bool,
    /// Find the other copies of this command through a folder that they share, as the tasks of a cluster do. They need no ticket if the folder has the run. Each takes a peer's directory in FOLDER/peers, unless --dir names one.
    #[arg(long, value_name = "FOLDER", conflicts_with = "new_key")]
    meet: Option<PathBuf>,
    /// Stop after this round, once the other peers have received this peer's work.
    #[arg(long, value_name = "N")]
    rounds: Option<u64>,
    /// The start that this one continues after a rest.
    #[arg(long, hide = true, value_name = "JSON", conflicts_with_all = ["ticket", "meet", "rounds", "go_on_alone"])]
    invocation: Option<Invocation>,
    #[command(flatten)]
    duties: DutyArgs,
    #[command(flatten)]
    peer: PeerOptions,
}

#[derive(Debug, Args)]
pub struct TrainArgs {
    #[command(flatten)]
    plan: PlanArgs,
    /// Stop after this round [default: train until the run ends, or until Ctrl-C].
    #[arg(long, value_name = "N")]
    rounds: Option<u64>,
    /// Address for payments, recorded with your points.
    #[arg(long, env = "MURMUR_PAYOUT_ADDRESS", value_name = "ADDRESS", value_parser = payout_address)]
    payout_address: Option<String>,
    #[command(flatten)]
    machine: MachineOptions,
}

/// The run to create.
#[derive(Debug, Args)]
struct PlanArgs {
    /// File that describes the run, or the name of an example: small or demo.
    run: PathBuf,
    /// Change one value of the run file, such as timing.train_secs=10. Repeat it to change several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Folder for this peer's files: new, empty, or with this run, which then continues [default: a folder of the run in
    /// ~/.local/share/murmur/peers].
    #[arg(long, env = "MURMUR_DIR", value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Succeed the run of the stopped peer in this directory: take over its model, settings, place in the schedule, points and bans, and this peer's key and options.
    #[arg(long = "continue", value_name = "DIR")]
    predecessor: Option<PathBuf>,
    /// Succeed that run even if members with at most half of its votes went on alone.
    #[arg(long, requires = "predecessor")]
    accept_contested: bool,
}

fn mode(meet: Option<&Path>) -> Mode {
    meet.map_or(Mode::Member, |_| Mode::Cluster)
}

impl JoinArgs {
    fn invocation(&self) -> Invocation {
        let follow = match self.peer.given().follow {
            Some(Following::Digits(digits)) => Some(digits),
            _ => None,
        };
        self.invocation.clone().unwrap_or(Invocation {
            mode: mode(self.meet.as_deref()),
            last_round: self.rounds,
            go_on_alone: self.go_on_alone,
            vote_without_log: self.vote_without_log,
            among_friends: self.among_friends,
            follow,
            has_new_ticket: self.ticket.is_some() && self.meet.is_none(),
        })
    }
}

impl NewArgs {
    fn invocation(&self) -> Invocation {
        Invocation::new(mode(self.meet.as_deref()), self.rounds)
    }

    /// Returns the changes to the run file: those of `--set`, and that of `--open`.
    fn sets(&self) -> Vec<String> {
        let open = self.open.then(|| "open=true".to_owned());
        self.plan.sets.iter().cloned().chain(open).collect()
    }

    /// Returns the number of members for which the founder waits, if the user has named one. `planned` is that of `[plan]`.
    fn members_to_await(&self, config: &RunConfig, planned: Option<usize>) -> Result<Option<u32>> {
        let places = max_members(config.storage.max_contribution_bytes).min(MAX_GATHERED + 1);
        let is_attended = attendance::is_interactive() && self.meet.is_none();
        match self.wait_for {
            Some(members) if members as usize > places => Err(usage(format!(
                "--wait-for {members}: the first round has places for {places} members. Wait for fewer; the others can join later"
            ))),
            None if is_attended => Ok(planned.map(|members| members.min(places) as u32)),
            given => Ok(given),
        }
    }

    /// Applies `--wait-for` to a founder that starts again.
    fn update_wait(&self, dir: &PeerDir, config: &RunConfig) -> Result<()> {
        let members = self.members_to_await(config, None)?;
        members.map_or(Ok(()), |members| waiting::remember(dir, members))
    }

    fn tell_economics(&self, plan: &RunPlan) {
        if self.show_economics {
            Progress::new(false).line(&plan.economics().to_string());
        }
    }
}

impl PlanArgs {
    /// `dir` is the directory that may hold the run already.
    fn load(&self, dir: Option<&Path>, sets: &[String], is_private: bool) -> Result<(RunPlan, Option<Source>)> {
        let options = KindOptions { is_private };
        match &self.predecessor {
            Some(from) => successor::plan((&self.run, sets, options), from, dir, self.accept_contested),
            None => {
                if !dir.is_some_and(|dir| PeerDir::new(dir).run_file().exists()) {
                    must_describe_a_run(&self.run, sets)?;
                }
                Ok((RunPlan::load_with(&self.run, sets, options, None)?, None))
            }
        }
    }
}

/// Creates a run and trains in it. Continues if the directory has this run already, as after a restart of the machine.
pub fn new(args: &NewArgs) -> Result<()> {
    let PlanArgs { run, dir, .. } = &args.plan;
    if args.show {
        if !args.plan.sets.is_empty()
            || !args.stewards.is_empty()
            || args.private
            || args.open
            || args.plan.predecessor.is_some()
        {
            tracing::warn!(
                "--show prints the run file as it is, without --set, --steward, --private, --open and --continue; give them when you create the run"
            );
        }
        print!("{}", run_text(run)?);
        return Ok(());
    }
    if args.peer.given().is_server() {
        return Err(usage(
            "--no-training: a run's founder must train, because it has all votes at first. Start the server with `murmur join TICKET --no-training`",
        ));
    }
    if let Some(limit) = args.peer.given().max_download {
        datasets::source::hub::limit_downloads(limit.0);
    }
    let shared = args.meet.as_deref().and_then(meet::run_in);
    let stored = shared.as_ref().map(PeerDir::path).or(dir.as_deref());
    let (mut plan, source) = args.plan.load(stored, &args.sets(), args.private)?;
    plan.add_stewards(&args.stewards)?;
    if let Some(folder) = &args.meet {
        return new_in_folder(args, folder, &plan, source.as_ref());
    }
    let progress = Progress::new(false);
    if let Some((dir, config)) = existing(&plan, dir.as_deref())? {
        if !is_founder(&dir, &config.settings)? {
            return Err(usage(format!(
                "{} holds a peer that joined the run {} of others; continue there with `murmur join`, or choose another --dir",
                dir.path().display(),
                config.id().short()
            )));
        }
        let local = args.peer.for_start(&dir, None)?;
        args.update_wait(&dir, &config.settings)?;
        progress.head(&format!(
            "Continuing the run {} ({}), which was created in {}.",
            config.settings.name,
            config.id().short(),
            dir.path().display()
        ));
        args.tell_economics(&plan);
        return Supervisor::new(args.invocation())?.run(dir, local);
    }
    let (dir, local) = found(args, &plan, source.as_ref(), dir.as_deref())?;
    Supervisor::new(args.invocation())?.run(dir, local)
}

fn is_founder(dir: &PeerDir, config: &RunConfig) -> Result<bool> {
    let me = dir.key()?.id();
    Ok(config.genesis.iter().any(|founder| founder.id == me))
}

/// Creates the run. Returns the founder's directory and settings.
fn found(
    args: &NewArgs,
    plan: &RunPlan,
    source: Option<&Source>,
    dir: Option<&Path>,
) -> Result<(PeerDir, OwnSettings)> {
    let progress = Progress::new(false);
    let local = args.peer.applied_to(founders_options(source)?);
    check(&local)?;
    if let Some(option) = unfit_option(&local).filter(|_| plan.has_validators()) {
        return Err(usage(format!(
            "{option}: the founder is this run's first validator, so the run needs its votes and audits at all times. Create the run without this option, and add it once other validators have replaced you"
        )));
    }
    if let Some(limit) = local.max_download {
        datasets::source::hub::limit_downloads(limit.0);
    }
    let verdict = plan.check_economics(args.unsafe_economics)?;
    let expected = Expected::of(plan)?;
    let planned = plan.expected.contains_key("members").then_some(expected.members);
    // The crowd gets the ticket only after the validators are named. A cluster's tasks need no invitation.
    let validators = expected.validators.filter(|count| *count > 1 && args.meet.is_none());
    let awaited = args.members_to_await(&plan.draft()?, validators.or(planned))?;
    let length = length_in_words(plan, &expected)?;
    introduce(plan, progress);
    progress.line(&length);
    progress.line(plan.kind_in_words());
    progress.line(&verdict);
    args.tell_economics(plan);
    must_have_sandbox(&plan.model, &local)?;
    let (dir, config) = create_from(plan, source, dir, &local, progress)?;
    capacity::warn_of_disk(&config, planned.unwrap_or(1), &dir, local.max_disk);
    awaited.map_or(Ok(()), |members| waiting::remember(&dir, members))?;
    validators.map_or(Ok(()), |count| Owners::planned(count).write(&dir))?;
    progress.head(&format!(
        "Created the run {} ({}). {} This peer's files are in {}.",
        config.name,
        config.id().short(),
        text_in_words(&config),
        dir.path().display()
    ));
    Ok((dir, local))
}

/// Returns the options that the founder of a successor keeps, or else none. A founder must train.
fn founders_options(source: Option<&Source>) -> Result<OwnSettings> {
    let kept = source.map(|source| kept_options(&source.dir, true)).transpose()?;
    Ok(kept.unwrap_or_default())
}

/// Describes the model of a new run, and warns of settings that do not suit it.
fn introduce(plan: &RunPlan, progress: Progress) {
    plan.choices.log();
    progress.line(&plan.subject_in_words());
    if let Some(warning) = plan.warning_of_settings() {
        progress.line(&format!("Warning: {warning}"));
    }
}

/// `murmur new --meet`: creates the folder's run, or takes part in it.
fn new_in_folder(args: &NewArgs, folder: &Path, plan: &RunPlan, source: Option<&Source>) -> Result<()> {
    let supervisor = Supervisor::new(args.invocation())?;
    let meeting = enter(folder, args.plan.dir.as_deref(), args.rounds, &args.peer)?;
    let agreed = match meeting.await_run_or_found()? {
        Some(agreed) => {
            let files = meet::run_in(folder).unwrap_or_else(|| meeting.dir().clone());
            must_continue(plan, &agreed, &files, &Amendments::read(meeting.dir().path())).map_err(|error| {
                let how = describe(&error).replace("--dir", "--meet");
                usage(format!("{} already holds another run: {how}", folder.display()))
            })?;
            let dir = meeting.dir();
            if dir.run_file().is_file() && is_founder(dir, &agreed.settings)? {
                args.update_wait(dir, &agreed.settings)?;
            }
            args.tell_economics(plan);
            agreed
        }
        None => found(args, plan, source, Some(meeting.dir().path()))?
            .0
            .agreed_config()?,
    };
    take_part(supervisor, meeting, agreed.id(), None, &args.peer)
}

fn enter(folder: &Path, dir: Option<&Path>, rounds: Option<u64>, peer: &PeerOptions) -> Result<Meeting> {
    let given = peer.given();
    check(&given)?;
    if given.wants_rests() {
        return Err(usage(
            "--hours and --max-traffic do not work with --meet, because the cluster decides when a task runs; leave them out",
        ));
    }
    let meeting = Meeting::enter(folder, dir, rounds)?;
    restore_run_file(meeting.dir())?;
    if dir.is_some() && !meeting.dir().run_file().is_file() {
        must_have_no_foreign_files(meeting.dir())?;
    }
    Ok(meeting)
}

/// Runs the peer of a task, which joins first if it is new. The user's `ticket` is as old as the task's command, so a
/// member takes only addresses from it, and does not change to its branch.
fn take_part(
    mut supervisor: Supervisor,
    meeting: Meeting,
    run: RunId,
    ticket: Option<&str>,
    peer: &PeerOptions,
) -> Result<()> {
    let dir = meeting.dir().clone();
    let given = ticket.map(read_ticket).transpose()?;
    if !dir.run_file().is_file() {
        // The records mark the directory as a peer's before it gets the text, so that a killed task can continue.
        drop(open_store(&dir)?);
        supervisor = supervisor.first_ticket(meeting.prepare_to_join(run, given.as_ref())?);
    }
    // The user's pass replaces that of the folder.
    let mut local = peer.for_start(&dir, ticket)?;
    if !peer.resets_relay() {
        meeting.choose_relay(&mut local);
    }
    supervisor.meeting(meeting).run(dir, local)
}

/// Returns the directory and the run's configuration if the directory holds a run from this plan, or `None` if it holds no run.
fn existing(plan: &RunPlan, dir: Option<&Path>) -> Result<Option<(PeerDir, AgreedConfig)>> {
    let Some(dir) = dir.map(PeerDir::new) else {
        return Ok(None);
    };
    place::must_be_usable(&dir)?;
    restore_run_file(&dir)?;
    if !dir.run_file().is_file() {
        return Ok(None);
    }
    let config = dir.agreed_config()?;
    must_continue(plan, &config, &dir, &Amendments::read(dir.path()))
        .with_context(|| format!("{} already holds another run", dir.path().display()))?;
    Ok(Some((dir, config)))
}

/// Checks that a run file describes the run whose files are in `dir`, and warns of the parts that have no effect.
fn must_continue(plan: &RunPlan, run: &AgreedConfig, dir: &PeerDir, amendments: &Amendments) -> Result<()> {
    plan.must_fit(&run.settings)?;
    let mut warnings = plan.compare_rules(&run.settings, amendments)?;
    warnings.extend(inputs::compare(plan, dir, &run.settings)?);
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(())
}

/// Joins a run, or continues in one.
pub fn join(args: &JoinArgs) -> Result<()> {
    if let Some(dir) = &args.dir {
        // The way to a successor run helps more than a refusal of the old ticket.
        PeerDir::new(dir).must_be_continued()?;
    }
    let ticket = args.ticket.as_deref().map(read_ticket).transpose()?;
    if let Some(folder) = &args.meet {
        let supervisor = Supervisor::new(args.invocation())?;
        let meeting = enter(folder, args.dir.as_deref(), args.rounds, &args.peer)?;
        let run = meeting.run_to_join(ticket.as_ref())?;
        return take_part(supervisor, meeting, run, args.ticket.as_deref(), &args.peer);
    }
    let dir = match (&args.dir, &ticket) {
        (Some(dir), _) => PeerDir::new(dir),
        (None, Some(ticket)) => PeerDir::default_for(ticket.run)?,
        (None, None) => PeerDir::find(None).or_else(|error| PeerDir::joining(None).ok_or(error))?,
    };
    place::must_be_usable(&dir)?;
    restore_run_file(&dir)?;
    if dir.run_file().is_file() {
        let config = dir.agreed_config()?;
        if let Some(ticket) = ticket.as_ref().filter(|ticket| ticket.run != config.id()) {
            // An edited `run.toml` has another id, too.
            dir.checked_config()
                .map_err(|edited| usage(format!("the ticket is for run {}, but {edited:#}", ticket.run.short())))?;
            return Err(usage(format!(
                "{} holds a peer of run {}, but the ticket is for run {}; choose another --dir. If that run succeeds this one, also add --continue {}",
                dir.path().display(),
                config.id().short(),
                ticket.run.short(),
                quoted(dir.path())
            )));
        }
        let mut local = args.peer.for_start(&dir, args.ticket.as_deref())?;
        args.duties.accept(args.ticket.as_deref(), &dir, &mut local)?;
        if args.new_key {
            take_new_key(&dir)?;
        }
        return Supervisor::new(args.invocation())?.run(dir, local);
    }
    let of_last_attempt = dir.own_settings()?.ticket.and_then(|text| text.parse().ok());
    let Some(ticket) = ticket.or(of_last_attempt) else {
        return Err(usage(format!(
            "{} holds no peer yet; give a ticket to join a run: murmur join TICKET --dir {}",
            dir.path().display(),
            quoted(dir.path())
        )));
    };
    match args.dir {
        Some(_) => must_have_no_foreign_files(&dir)?,
        None => place::must_outlast_container(&dir)?,
    }
    if let Some(from) = &args.predecessor {
        keep_member(&PeerDir::new(from), &dir)?;
    }
    let mut local = args.peer.for_start(&dir, args.ticket.as_deref())?;
    args.duties.accept(args.ticket.as_deref(), &dir, &mut local)?;
    let invocation = args.invocation();
    if let Some(digits) = &invocation.follow {
        local.follow = Some(Following::Digits(digits.clone()));
    }
    Supervisor::new(invocation)?.first_ticket(ticket).run(dir, local)
}

/// Gives a peer's directory a new key. The former key stays in the directory, because the points that it has earned
/// belong to it.
fn take_new_key(dir: &PeerDir) -> Result<()> {
    let store = open_store(dir)?;
    dir.must_be_unchanged(&dir.agreed_config()?, &store)?;
    // A new member has no use for the former key's votes and traces (loss and gradient norm of each training step).
    store.wal_clear()?;
    store.keep_traces(&Traces::default())?;
    // A killed peer may have left its accumulators in memory, in a folder that only the former key names.
    InMemory::restore(dir, &dir.key()?)?;
    let former = dir.replace_key()?;
    Progress::new(false).line(&format!(
        "This peer has a new key, {}. The former one is kept in {}.",
        dir.key()?.id().short(),
        former.display()
    ));
    Ok(())
}

/// Trains alone.
pub fn train(args: &TrainArgs) -> Result<()> {
    let dir = &args.plan.dir;
    let (mut plan, source) = args.plan.load(dir.as_deref(), &args.plan.sets, false)?;
    let existing = existing(&plan, dir.as_deref())?.map(|(dir, _)| dir);
    let remembered = existing.as_ref().map(PeerDir::own_settings).transpose()?;
    let mut local = remembered.map_or_else(|| founders_options(source.as_ref()), Ok)?;
    args.machine.apply(&mut local);
    local.payout_address = match args.payout_address.as_deref() {
        Some("default") => None,
        given => given.map(str::to_owned).or(local.payout_address),
    };
    local.alone = true;
    check(&local)?;
    let dir = match existing {
        Some(dir) => dir,
        None => {
            plan.keep_given_settings();
            plan.last_at_least(args.rounds.unwrap_or(0));
            introduce(&plan, Progress::new(false));
            must_have_sandbox(&plan.model, &local)?;
            let (dir, config) = create_from(&plan, source.as_ref(), dir.as_deref(), &local, Progress::new(false))?;
            Progress::new(false).line(&text_in_words(&config));
            dir
        }
    };
    Progress::new(false).head(&format!(
        "Training alone. This peer's files are in {}.",
        dir.path().display()
    ));
    Supervisor::new(Invocation::new(Mode::Solo, args.rounds))?.run(dir, local)
}

fn read_ticket(text: &str) -> Result<Ticket> {
    text.parse().map_err(|error| match error {
        TicketError::Version { .. } | TicketError::Protocol { .. } => usage(error),
        _ => usage(format!(
            "{error}; a ticket begins with murmur2: ask a member of the run for the output of `murmur ticket`"
        )),
    })
}

#[cfg(test)]
mod tests;
