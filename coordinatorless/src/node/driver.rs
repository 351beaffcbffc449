//! The event loop: owns the protocol's state, hands it every event, and carries out its effects in order.

mod effects;
mod ending;
mod network;
mod reports;
mod results;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use super::checks::audits::{AuditOutcome, Audits};
use super::checks::entry_test::{EntryTest, Lottery};
use super::checks::speed_tests::{SpeedOutcome, SpeedTests};
use super::checks::uploads::OpeningUploads;
use super::context::{Context, Next, NodeConfig, NodeError};
use super::disk::loans::Loans;
use super::disk::matches;
use super::disk::restore::{agreed_config, has_moved, read_chain, restore_files};
use super::disk::storage::hash_in_name;
use super::disk::storage::{SnapshotOutcome, Storage, own_files};
use super::exchange::fetch::{FetchOutcome, Fetcher};
use super::exchange::refusals::Refusals;
use super::exchange::repeats::Repeats;
use super::exchange::serve::Reader;
use super::exchange::spreading::Spreading;
use super::joining::bootstrap::Bootstrap;
use super::joining::catch_up::CatchUp;
use super::joining::forks::{ForkOutcome, ForkSearch};
use super::joining::joiners::Joiners;
use super::joining::lobby::Lobby;
use super::joining::past::{answers, keeper};
use super::latecomers::Latecomers;
use super::linger::Linger;
use super::model_sync::{ModelSync, SyncOutcome};
use super::naming::Naming;
use super::shutdown::Shutdown;
use super::slices::pieces::Pieces;
use super::slices::summer::Summer;
use super::slices::sums::{JobOutcome, Jobs};
use super::steering::Steering;
use super::straggler::{Straggler, Waits};
use super::trainer::{TrainerCommand, TrainerHandle};
use crate::chain::ChainState;
use crate::chain::audits::AuditTask;
use crate::chain::speed_tests::Key;
use crate::net::{Net, NetEvent};
use crate::notice::Notice;
use crate::protocol::clock::Clock;
use crate::protocol::event::{Event, Timer};
use crate::protocol::step::{Heard, Input, Outputs, TestResult, TestTask};
use crate::protocol::{Setup, State, UnopenedRound, first_sequence};
use crate::spread::Spread;
use crate::store::Store;
use crate::types::*;
use crate::wire::{Keys, Scheme};

/// Everything that a node needs.
///
/// The trainer gets each [`ModelSource`](super::ModelSource) without shards, which may be more than the memory holds. It gets
/// those of one record at a time from [`read_record`](super::read_record). They stay in the blob store for as long as the
/// trainer has the record.
pub struct Node {
    pub config: NodeConfig,
    pub store: Arc<Store>,
    pub net: Net,
    /// Messages and requests from the network.
    pub events: mpsc::Receiver<NetEvent>,
    pub trainer: TrainerHandle,
    /// Commands of the user.
    pub commands: mpsc::Receiver<Command>,
    /// Receives news for the event log.
    pub notices: mpsc::Sender<Notice>,
    /// Receives the status, twice a second.
    pub status: watch::Sender<Option<NodeStatus>>,
    pub options: NodeOptions,
}

/// The parts of a node that not every owner needs.
pub struct NodeOptions {
    /// Lets the owner take part in amendments. The trainer must take each round's settings from [`Steering::charters`].
    pub steering: Steering,
    /// This peer's name, and the names that it has heard.
    pub naming: Naming,
    /// The computations for sums by slice.
    pub summer: Option<Arc<dyn Summer>>,
    /// The computations for an open run's entry test.
    pub lottery: Option<Arc<dyn Lottery>>,
    /// Receives the member that the recent rounds have waited for.
    pub straggler: watch::Sender<Option<Straggler>>,
    /// Receives the absent voters without which this peer does not train.
    pub awaited_voters: watch::Sender<Vec<PeerId>>,
    /// Receives the news that the model waits for updates or a snapshot, which no peer has delivered.
    pub lacks_source: watch::Sender<bool>,
    /// Whether this peer only keeps and serves data. It then neither trains nor audits, and stays after the run's end.
    pub is_server: bool,
    /// Whether this peer only stays to pass on its votes or its update. The node then stops by itself.
    pub stands_by: bool,
    /// Whether this peer continues without absent voters that may only rest. Its work is discarded if they have gone on.
    pub goes_on_alone: bool,
    /// Whether this validator votes after the loss of its log, even if too few others can show that this is safe.
    pub votes_without_log: bool,
    /// The longest time for which a validator serves the members that have missed the run's end.
    pub serves_for: Duration,
    /// Lets the owner see the peers on their way, and lets a founder wait for them.
    pub lobby: Lobby,
    /// The audits that the trainer ends without a verdict, so that the run's end does not wait for them.
    pub dropped_audits: mpsc::Receiver<AuditTask>,
}

impl Default for NodeOptions {
    fn default() -> Self {
        Self {
            steering: Steering::default(),
            naming: Naming::default(),
            summer: None,
            lottery: None,
            straggler: watch::Sender::default(),
            awaited_voters: watch::Sender::default(),
            lacks_source: watch::Sender::default(),
            is_server: false,
            stands_by: false,
            goes_on_alone: false,
            votes_without_log: false,
            serves_for: Duration::ZERO,
            lobby: Lobby::default(),
            dropped_audits: mpsc::channel(1).1,
        }
    }
}

/// A command of the user.
pub enum Command {
    /// Leave the run and stop.
    Leave,
    /// Leave the run, but stay for as long as [`NodeStatus::unopened`] names a round. [`Command::Leave`] ends that stay.
    LeaveWhenOpened,
}

/// The peer's status for its owner.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The state that follows from the decided records: members, weights (voting power), points.
    pub chain: Arc<ChainState>,
    /// Round and root hash of the trainer's model.
    pub model: Option<(Round, Hash)>,
    /// The last [`Notice::Advanced`]: the last record that was applied to the model.
    pub last: Option<Notice>,
    /// The members that are alive: this peer, and those that it or a voter has heard within the last seconds.
    pub alive: Vec<PeerId>,
    /// The voters' weights.
    pub weights: Vec<(PeerId, u64)>,
    /// Whether the voters confirm that `chain` has the run's newest records.
    pub is_up_to_date: bool,
    /// The reports of the validators that are alive.
    pub duties: Vec<(PeerId, Duty)>,
    /// The finished round that this leaving peer must still open to the validators.
    pub unopened: Option<UnopenedRound>,
    /// Bytes sent and received.
    pub traffic: (u64, u64),
    /// Bytes of blobs on disk.
    pub disk: u64,
}

/// Name of a value in the store: the number of the first heartbeat (a signed message each second) that this peer sent
/// after its last start.
const SEQUENCE: &str = "sequence";
/// Time between two reports of the status.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of strangers (peers that are not members) that this peer asks for records at once. The number is
/// limited because anybody can claim to have newer records.
const MAX_ASKED_STRANGERS: usize = 8;

/// In a run with more members, this peer saves heartbeats and requests for records. Their number grows with the square of
/// the members.
const SMALL_RUN: usize = 16;

/// The outcome of a background task.
#[allow(clippy::large_enum_variant)] // made once, handled at once, never stored
enum TaskOutcome {
    Fetch((Hash, Round, FetchOutcome)),
    Sync(SyncOutcome),
    Audit(AuditOutcome),
    Records(PeerId, Vec<CertifiedRecord>),
    Speed((Key, SpeedOutcome)),
    Fork(ForkOutcome),
    Snapshot(SnapshotOutcome),
    Job(JobOutcome),
    Tested(Option<TestResult>),
    /// This peer's contribution is stored, and the protocol may learn of it.
    Kept(Result<Box<Event>, NodeError>),
    Nothing,
}

/// The state of the event loop. Nothing else touches the protocol's state.
struct Driver {
    context: Context,
    state: State,
    trainer: TrainerHandle,
    events: mpsc::Receiver<NetEvent>,
    commands: mpsc::Receiver<Command>,
    notices: mpsc::Sender<Notice>,
    status: watch::Sender<Option<NodeStatus>>,
    began: Instant,
    clock: Clock,
    /// Follows the time of day, which goes on while the computer sleeps.
    wall: Clock,
    timers: BTreeMap<Timer, Micros>,
    tasks: JoinSet<TaskOutcome>,
    /// The last decided round. Background tasks can wait until it reaches some round.
    decided: watch::Sender<Round>,
    fetcher: Fetcher,
    jobs: Jobs,
    fork_search: ForkSearch,
    sync: ModelSync,
    storage: Storage,
    audits: Audits,
    uploads: OpeningUploads,
    speed_tests: SpeedTests,
    entry_test: Option<EntryTest>,
    /// The id of the last training task that the trainer was given, and the task's round.
    training: (u64, Round),
    joiners: Joiners,
    lobby: Lobby,
    dropped_audits: mpsc::Receiver<AuditTask>,
    bootstrap: Bootstrap,
    naming: Naming,
    reader: Reader,
    /// Permits to ask strangers for records.
    asked_strangers: Arc<Semaphore>,
    catch_up: CatchUp,
    repeats: Repeats,
    refusals: Refusals,
    waits: Waits,
    straggler: watch::Sender<Option<Straggler>>,
    awaited_voters: watch::Sender<Vec<PeerId>>,
    lacks_source: watch::Sender<bool>,
    /// Number of notices that were lost because the event log was too slow.
    lost_notices: u64,
    /// The last [`Notice::Advanced`]: the last record that was applied to the model.
    last: Option<Notice>,
    linger: Linger,
    latecomers: Latecomers,
    shutdown: Shutdown,
}

impl Node {
    /// Runs the node until its user stops it, its last round is done, or an error ends it. It also stops if its run has ended,
    /// lacks the members to end, or changes to a protocol that this program does not know.
    pub fn run(self) -> BoxFuture<'static, Result<(), NodeError>> {
        async move {
            let mut driver = Driver::new(self).await?;
            let result = driver.run().await;
            driver.trainer.stop.up_to(u64::MAX);
            driver.tasks.abort_all();
            driver.naming.close().await;
            driver.close_net().await;
            result
        }
        .boxed()
    }
}

fn unix_time() -> Micros {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

/// Chooses the number of the first heartbeat after this start, and stores it before the peer sends any heartbeat.
fn next_sequence(store: &Store) -> Result<u64, NodeError> {
    let noted = store.meta_get(SEQUENCE)?.and_then(|bytes| bytes.try_into().ok());
    let sequence = first_sequence(noted.map_or(0, u64::from_le_bytes), unix_time(), rand::random());
    store.meta_put(SEQUENCE, &sequence.to_le_bytes())?;
    Ok(sequence)
}

impl Driver {
    async fn new(node: Node) -> Result<Self, NodeError> {
        let Node {
            config,
            store,
            net,
            events,
            trainer,
            commands,
            notices,
            status,
            options,
        } = node;
        let keys = Keys::new(config.secret, Scheme::Ed25519);
        let agreed = agreed_config(&config.run, &store)?;
        let (chain, history) = read_chain(&agreed, &store)?;
        keeper::prepare(store.clone(), config.run.clone(), agreed.id()).await?;
        options.steering.charters().note(&chain);
        let (branch, round) = (chain.agreed.branch, chain.agreed.round);
        // A member that has lost its write-ahead log observes for one round: it signs nothing (restart, R19). A new
        // peer, and every peer of a new run, has signed nothing yet and need not observe.
        let begun = round > Round(0);
        let lost = begun && chain.member(&keys.id()).is_some() && store.wal_was_lost()?;
        let wal = if lost { None } else { Some(store.wal_entries()?) };
        let linger = Linger::new(chain.has_ended(&config.run) && chain.ledger.get(&keys.id()).is_some());
        let accumulators = Vec::from_iter(config.accumulators.iter().filter_map(|(_, file)| hash_in_name(file)));
        // Validators may still fetch the last round's opening, for which a leaver stays.
        if let Some(newest) = accumulators.last() {
            net.auditors().watch(*newest);
        }
        let state = State::new(Setup {
            config: config.run.clone(),
            keys: keys.clone(),
            chain,
            history,
            wal,
            join: Some(config.payout_address.clone()),
            sequence: next_sequence(&store)?,
            last_round: config.last_round,
            cache: None,
        })
        .with_pass(net.guest())
        .serving_only(options.is_server)
        .standing_by(options.stands_by)
        .going_on_alone(options.goes_on_alone)
        .voting_without_log(options.votes_without_log)
        .with_accumulators(&accumulators)
        .recalling(matches::read(&store)?)
        .recalling_pooled(matches::read_pooled(&store)?)
        .waiting(options.lobby.is_waiting());
        let has_ended = state.chain().has_ended(&config.run);
        options.lobby.follow(state.is_waiting(), has_ended);
        let storage = Storage::open(&config, &net, &store, round).await?;
        let mut tasks = JoinSet::new();
        let lost = restore_files(net.clone(), store.clone(), own_files(&config, &store));
        match has_moved(&net, &store) {
            // The model cannot be loaded until the blob store finds the files again.
            true => lost.await,
            false => drop(tasks.spawn(lost.map(|()| TaskOutcome::Nothing))),
        }
        answers::serve(&net, &store, &config.run, options.lobby.clone());
        let keeper = keeper::run(net.clone(), store.clone(), config.run.clone(), agreed.id());
        tasks.spawn(keeper.map(|()| TaskOutcome::Nothing));
        let decided = watch::Sender::new(round);
        let reader = Reader::new(&agreed);
        let mut driver = Self {
            latecomers: Latecomers::open(&store, options.serves_for, has_ended)?,
            audits: Audits::new(store.traces()?, decided.subscribe()),
            uploads: OpeningUploads::default(),
            speed_tests: SpeedTests::new(trainer.check_speed.clone()),
            entry_test: options
                .lottery
                .map(|lottery| EntryTest::new(lottery, decided.subscribe())),
            fetcher: Fetcher::new(trainer.check.clone()),
            jobs: Jobs::new(decided.subscribe()),
            fork_search: ForkSearch::default(),
            naming: options.naming,
            sync: ModelSync::new(),
            storage,
            context: Context {
                pieces: Pieces::open(net.clone(), store.clone(), &config.run)?,
                config,
                keys,
                store,
                spreading: Spreading::new(net.clone()),
                net,
                members: Vec::new(),
                loans: Loans::default(),
                steering: options.steering,
                summer: options.summer,
            },
            state,
            trainer,
            events,
            commands,
            notices,
            status,
            began: Instant::now(),
            clock: Clock::new(0, 1),
            wall: Clock::new(unix_time(), 0),
            timers: BTreeMap::new(),
            tasks,
            decided,
            training: (0, Round(0)),
            joiners: Joiners::default(),
            lobby: options.lobby,
            dropped_audits: options.dropped_audits,
            bootstrap: Bootstrap::default(),
            reader,
            asked_strangers: Arc::new(Semaphore::new(MAX_ASKED_STRANGERS)),
            catch_up: CatchUp::default(),
            repeats: Repeats::default(),
            refusals: Refusals::default(),
            waits: Waits::default(),
            straggler: options.straggler,
            awaited_voters: options.awaited_voters,
            lacks_source: options.lacks_source,
            lost_notices: 0,
            last: None,
            linger,
            shutdown: Shutdown::default(),
        };
        driver.step(Input::Start)?;
        let load = driver.sync.load(&driver.context, (branch, round));
        driver.follow([load], TaskOutcome::Sync)?;
        Ok(driver)
    }

    /// The protocol's time: microseconds since the start, without those in which this process was suspended.
    fn now(&self) -> Micros {
        self.clock.at(self.elapsed())
    }

    fn elapsed(&self) -> Micros {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// The instant at which the protocol's clock will show `until`.
    fn deadline(&self, until: Micros) -> Instant {
        Instant::now() + Duration::from_micros(until.saturating_sub(self.now()))
    }

    /// Branch and round of the last decided record.
    fn tip(&self) -> (Branch, Round) {
        let agreed = &self.state.chain().agreed;
        (agreed.branch, agreed.round)
    }

    async fn run(&mut self) -> Result<(), NodeError> {
        let mut report = tokio::time::interval(REPORT_EVERY);
        loop {
            let next = self.active_timers().map(|(_, at)| at).min();
            let wake = next.map_or(Duration::from_secs(1), |at| {
                Duration::from_micros(at.saturating_sub(self.now()))
            });
            tokio::select! {
                event = self.events.recv() => match event {
                    Some(event) => self.on_net_event(event)?,
                    None => return Err(NodeError::NetEnded),
                },
                event = self.trainer.events.recv() => match event {
                    Some(event) => self.on_trainer_event(event)?,
                    None => return Err(NodeError::Trainer("its thread ended".into())),
                },
                Some(outcome) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    self.on_task_outcome(outcome.unwrap_or(TaskOutcome::Nothing))?;
                }
                Some(task) = self.dropped_audits.recv() => {
                    let audited = task.contribution;
                    self.step(Input::AuditDropped((audited.commit.slot, audited.member, task.draw)))?;
                }
                // If the channel is closed, nobody could stop this peer later.
                command = self.commands.recv(), if !self.shutdown.is_hurried => {
                    self.leave(command.unwrap_or(Command::Leave))?;
                }
                () = tokio::time::sleep(wake) => {}
                _ = report.tick() => self.report()?,
            }
            self.clock.read(self.elapsed());
            self.fire_timers()?;
            self.start_if_gathered()?;
            if self.state.is_relieved() {
                self.leave(Command::LeaveWhenOpened)?;
            }
            self.storage.follow(self.state.chain());
            if self.is_over() || (!self.state.is_server() && self.is_past_the_end()?) {
                self.keep_pooled_matches();
                // The owner learns from the last status why this node has stopped.
                self.publish_status();
                return Ok(());
            }
        }
    }

    fn start_if_gathered(&mut self) -> Result<(), NodeError> {
        let waits = self.state.is_waiting() && !self.shutdown.is_leaving();
        if let Some(requests) = waits.then(|| self.lobby.gathered(Instant::now())).flatten() {
            self.step(Input::Gathered(requests))?;
            self.publish_status();
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Result<(), NodeError> {
        let is_verdict = matches!(event, Event::Audited(_));
        self.step(Input::Event(event))?;
        if is_verdict {
            matches::write(&self.context.store, self.state.own_matches())?;
        }
        Ok(())
    }

    /// Hands an input to the protocol, and carries out what it returns.
    fn step(&mut self, input: Input<'_>) -> Result<(), NodeError> {
        let time = unix_time();
        if self.wall.has_slept(time) {
            self.state.wake(self.now());
        }
        self.wall.read(time);
        let Outputs {
            heard,
            effects,
            jobs,
            tests,
        } = self.state.step(self.now(), input);
        if self.state.is_key_in_use() {
            return Err(NodeError::KeyInUse);
        }
        match heard {
            Some(Heard::Name(message)) => self.naming.hear(self.state.chain(), &self.context.config.run, &message),
            Some(Heard::Joiner(message, join, is_direct)) => self.hear_joiner(&message, join, is_direct),
            None => {}
        }
        for effect in effects {
            self.effect(effect)?;
        }
        // The store has the records now, so tasks that wait for a round can read them.
        self.decided.send_replace(self.tip().1);
        for job in jobs {
            let next = self.jobs.start(&self.context, job);
            self.follow(next, TaskOutcome::Job)?;
        }
        let tests: Vec<_> = tests.into_iter().filter_map(|task| self.start_test(task)).collect();
        self.follow(tests, TaskOutcome::Tested)?;
        // All effects come first, because they may add many records. `proceed` then loads a snapshot instead of
        // applying each record.
        let next = self.sync.proceed(&self.context, self.tip());
        self.follow(next, TaskOutcome::Sync)
    }

    fn start_test(&self, task: TestTask) -> Option<Next<Option<TestResult>>> {
        let test = self.entry_test.as_ref()?;
        Some(match task {
            TestTask::Play {
                round,
                challenge,
                until,
            } => test.play(round, challenge, self.deadline(until)),
            TestTask::Check(challenge, one) => test.check(challenge, one),
        })
    }

    fn is_large(&self) -> bool {
        self.context.members.len() > SMALL_RUN
    }

    /// Carries out the steps that a part of the driver asks for, in order. `outcome` marks the result of a background
    /// task, so that the part that asked for the task gets it.
    fn follow<T: 'static>(
        &mut self,
        steps: impl IntoIterator<Item = Next<T>>,
        outcome: fn(T) -> TaskOutcome,
    ) -> Result<(), NodeError> {
        for next in steps {
            match next {
                Next::Protocol(event) => self.handle(event)?,
                Next::Trainer(command) => self.give(command)?,
                Next::Spawn(task) => {
                    let span = tracing::debug_span!(parent: None, "node_task", peer = %self.state.id().short(), round = self.tip().1.next().0);
                    self.tasks
                        .spawn(tracing::Instrument::instrument(task.map(outcome), span));
                }
                Next::Notify(notice) => self.notice(notice),
            }
        }
        Ok(())
    }

    /// The timers that may fire. In a large run, the heartbeat that reports new contributions waits for the last fetch, or
    /// each contribution would cause a message to every member. The heartbeat of each second reports them meanwhile.
    fn active_timers(&self) -> impl Iterator<Item = (Timer, Micros)> {
        let waits = self.is_large() && self.fetcher.is_busy();
        let all = self.timers.iter().map(|(timer, at)| (*timer, *at));
        all.filter(move |(timer, _)| !(waits && *timer == Timer::Heartbeat))
    }

    fn fire_timers(&mut self) -> Result<(), NodeError> {
        let now = self.now();
        let due = self.active_timers().filter(|(_, at)| *at <= now);
        let due: Vec<Timer> = due.map(|(timer, _)| timer).collect();
        for timer in due {
            // The effects of an earlier timer may have cancelled or moved this timer.
            if self.timers.get(&timer).is_some_and(|at| *at <= now) {
                self.timers.remove(&timer);
                self.handle(Event::Timer(timer))?;
                if timer == Timer::Tick {
                    self.context.spreading.call(Spread::tick);
                }
            }
        }
        Ok(())
    }

    fn give(&self, command: TrainerCommand) -> Result<(), NodeError> {
        // The trainer drops an audit that the last status does not await.
        if matches!(command, TrainerCommand::Audit { .. }) {
            self.publish_status();
        }
        let sent = self.trainer.commands.send(command);
        sent.map_err(|_| NodeError::Trainer("its thread ended".into()))
    }
}
