//! The event loop: owns the protocol's state, hands it every event, and carries out its effects in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::audits::{AuditOutcome, Audits};
use super::bootstrap::Bootstrap;
use super::catch_up::CatchUp;
use super::context::{Context, Next, NodeConfig, NodeError, on_disk};
use super::fetch::{FetchOutcome, Fetcher};
use super::forks::{ForkOutcome, ForkSearch};
use super::joiners::Joiners;
use super::linger::Linger;
use super::loans::Loans;
use super::model_sync::{ModelSync, SyncOutcome};
use super::naming::Naming;
use super::openings::AccumulatorFile;
use super::past::{answers, keeper};
use super::pieces::Pieces;
use super::refusals::Refusals;
use super::repeats::Repeats;
use super::restore::{agreed_config, has_moved, read_chain, restore_files};
use super::serve::Reader;
use super::shutdown::Shutdown;
use super::speed_tests::{SpeedOutcome, SpeedTests};
use super::spreading::Spreading;
use super::steering::Steering;
use super::storage::{NewSnapshot, SnapshotOutcome, Storage, own_files};
use super::summer::Summer;
use super::sums::{JobOutcome, Jobs};
use super::trainer::{TrainedRound, TrainerCommand, TrainerEvent, TrainerHandle};
use crate::chain::ChainState;
use crate::chain::members::MemberStatus;
use crate::chain::slices::in_index;
use crate::chain::speed_tests::Key;
use crate::net::{Net, NetEvent, Request, Response};
use crate::notice::Notice;
use crate::protocol::clock::Clock;
use crate::protocol::event::{Effect, Event, Timer};
use crate::protocol::step::{Heard, Input, Outputs};
use crate::protocol::{Setup, State, first_sequence, history_window};
use crate::spread::Spread;
use crate::store::Store;
use crate::types::*;
use crate::wire::{Keys, Scheme, Signed, WireError};

/// Everything that a node needs. [`NodeBuilder`] runs it.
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
}

/// A command of the user.
pub enum Command {
    /// Leave the run and stop.
    Leave,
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
/// How long a peer may take to send records.
const RECORDS_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum number of records in one request to a peer.
const MAX_RECORDS: u32 = 256;
/// Maximum number of strangers (peers that are not members) that this peer asks for records at once. The number is
/// limited because anybody can claim to have newer records.
const MAX_ASKED_STRANGERS: usize = 8;
/// A stranger's link is closed after this many invalid messages. An honest peer sends none.
const MAX_INVALID: u64 = 8;

/// In a run with more members, this peer saves heartbeats and requests for records. Their number grows with the square of
/// the members.
const SMALL_RUN: usize = 16;

/// The outcome of a background task.
enum TaskOutcome {
    Fetch((Hash, Round, FetchOutcome)),
    Sync(SyncOutcome),
    Audit(AuditOutcome),
    Records(PeerId, Vec<CertifiedRecord>),
    Speed((Key, SpeedOutcome)),
    Fork(ForkOutcome),
    Snapshot(SnapshotOutcome),
    Job(JobOutcome),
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
    speed_tests: SpeedTests,
    /// The id of the last training task that the trainer was given, and the task's round.
    training: (u64, Round),
    joiners: Joiners,
    bootstrap: Bootstrap,
    naming: Naming,
    reader: Reader,
    /// Permits to ask strangers for records.
    asked_strangers: Arc<Semaphore>,
    catch_up: CatchUp,
    repeats: Repeats,
    refusals: Refusals,
    /// Number of notices that were lost because the event log was too slow.
    lost_notices: u64,
    /// The last [`Notice::Advanced`]: the last record that was applied to the model.
    last: Option<Notice>,
    linger: Linger,
    shutdown: Shutdown,
}

/// Runs a [`Node`], with the parts that not every owner needs.
///
/// The trainer gets each [`ModelSource`](super::ModelSource) without shards, which may be more than the memory holds. It gets
/// those of one record at a time from [`read_record`](super::read_record). They stay in the blob store for as long as the
/// trainer has the record.
#[must_use]
pub struct NodeBuilder {
    node: Node,
    steering: Steering,
    naming: Naming,
    summer: Option<Arc<dyn Summer>>,
    /// If not, each source comes with all its shards.
    pub(crate) lends_shards: bool,
}

impl NodeBuilder {
    pub fn new(node: Node) -> Self {
        Self {
            node,
            steering: Steering::default(),
            naming: Naming::default(),
            summer: None,
            lends_shards: true,
        }
    }

    /// Lets the caller take part in amendments. The trainer must take each round's settings from [`Steering::charters`].
    pub fn steering(self, steering: Steering) -> Self {
        Self { steering, ..self }
    }

    /// Sets this peer's name, and the names that it has heard.
    pub fn naming(self, naming: Naming) -> Self {
        Self { naming, ..self }
    }

    /// Sets the computations for sums by slice.
    pub fn summer(mut self, summer: Arc<dyn Summer>) -> Self {
        self.summer = Some(summer);
        self
    }

    /// Runs the node until its user stops it, its last round is done, or an error ends it. It also stops if its run has ended,
    /// lacks the members to end, or changes to a protocol that this program does not know.
    pub fn run(self) -> BoxFuture<'static, Result<(), NodeError>> {
        async move {
            let mut driver = Driver::new(self).await?;
            let result = driver.run().await;
            driver.trainer.stop.up_to(u64::MAX);
            driver.tasks.abort_all();
            driver.naming.close().await;
            driver.context.net.shutdown().await;
            result
        }
        .boxed()
    }
}

/// Chooses the number of the first heartbeat after this start, and stores it before the peer sends any heartbeat.
fn next_sequence(store: &Store) -> Result<u64, NodeError> {
    let noted = store.meta_get(SEQUENCE)?.and_then(|bytes| bytes.try_into().ok());
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let wall = u64::try_from(wall.as_micros()).unwrap_or(u64::MAX);
    let sequence = first_sequence(noted.map_or(0, u64::from_le_bytes), wall, rand::random());
    store.meta_put(SEQUENCE, &sequence.to_le_bytes())?;
    Ok(sequence)
}

impl Driver {
    async fn new(builder: NodeBuilder) -> Result<Self, NodeError> {
        let Node {
            config,
            store,
            net,
            events,
            trainer,
            commands,
            notices,
            status,
        } = builder.node;
        let keys = Keys::new(config.secret, Scheme::Ed25519);
        let agreed = agreed_config(&config.run, &store)?;
        let (chain, history) = read_chain(&agreed, &store)?;
        builder.steering.charters().note(&chain);
        let (branch, round) = (chain.agreed.branch, chain.agreed.round);
        // A member that has lost its write-ahead log observes for one round: it signs nothing (restart, R19). A new
        // peer, and every peer of a new run, has signed nothing yet and need not observe.
        let begun = round > Round(0);
        let lost = begun && chain.member(&keys.id()).is_some() && store.wal_was_lost()?;
        let wal = if lost { None } else { Some(store.wal_entries()?) };
        let linger = Linger::new(chain.has_ended(&config.run) && chain.ledger.get(&keys.id()).is_some());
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
        .with_pass(net.guest());
        let storage = Storage::open(&config, &net, &store, round).await?;
        let mut tasks = JoinSet::new();
        let lost = restore_files(net.clone(), store.clone(), own_files(&config, &store));
        match has_moved(&net, &store) {
            // The model cannot be loaded until the blob store finds the snapshots again.
            true => lost.await,
            false => drop(tasks.spawn(lost.map(|()| TaskOutcome::Nothing))),
        }
        answers::serve(&net, &store, &config.run);
        let keeper = keeper::run(net.clone(), store.clone(), config.run.clone(), agreed.id());
        tasks.spawn(keeper.map(|()| TaskOutcome::Nothing));
        let decided = watch::Sender::new(round);
        let reader = Reader::new(&agreed);
        let mut driver = Self {
            audits: Audits::new(store.traces()?, decided.subscribe()),
            speed_tests: SpeedTests::new(trainer.check_speed.clone()),
            fetcher: Fetcher::new(trainer.check.clone()),
            jobs: Jobs::new(decided.subscribe()),
            fork_search: ForkSearch::default(),
            naming: builder.naming,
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
                loans: builder.lends_shards.then(Loans::default),
                steering: builder.steering,
                summer: builder.summer,
            },
            state,
            trainer,
            events,
            commands,
            notices,
            status,
            began: Instant::now(),
            clock: Clock::new(0, 1),
            timers: BTreeMap::new(),
            tasks,
            decided,
            training: (0, Round(0)),
            joiners: Joiners::default(),
            bootstrap: Bootstrap::default(),
            reader,
            asked_strangers: Arc::new(Semaphore::new(MAX_ASKED_STRANGERS)),
            catch_up: CatchUp::default(),
            repeats: Repeats::default(),
            refusals: Refusals::default(),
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
                // If the channel is closed, nobody could stop this peer later.
                Some(Command::Leave) | None = self.commands.recv(), if !self.shutdown.is_leaving() => self.leave()?,
                () = tokio::time::sleep(wake) => {}
                _ = report.tick() => self.report()?,
            }
            self.clock.read(self.elapsed());
            self.fire_timers()?;
            self.storage.follow(self.state.chain());
            if self.is_over() || self.is_past_the_end() {
                // The owner learns from the last status why this node has stopped.
                self.publish_status();
                return Ok(());
            }
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), NodeError> {
        self.step(Input::Event(event))
    }

    /// Hands an input to the protocol, and carries out what it returns.
    fn step(&mut self, input: Input<'_>) -> Result<(), NodeError> {
        let Outputs { heard, effects, jobs } = self.state.step(self.now(), input);
        if self.state.is_key_in_use() {
            return Err(NodeError::KeyInUse);
        }
        match heard {
            Some(Heard::Name(message, version, text)) => self.naming.hear(self.state.chain(), &message, version, &text),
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
        // All effects come first, because they may add many records. `proceed` then loads a snapshot instead of
        // applying each record.
        let next = self.sync.proceed(&self.context, self.tip());
        self.follow(next, TaskOutcome::Sync)
    }

    /// Carries out one effect. The documentation of [`Effect`] describes each of them.
    fn effect(&mut self, effect: Effect) -> Result<(), NodeError> {
        match effect {
            // The calls for these three effects return only when the bytes are on disk. So this peer sends the messages
            // of later effects only after that.
            Effect::Persist(entry) => self.context.store.wal_append(&entry)?,
            Effect::ClearWal => self.context.store.wal_clear()?,
            Effect::Store { decided, state } => {
                let window = history_window(&self.context.config.run);
                self.context.store.put_keeping([&*decided], &state.to_bytes(), window)?;
                self.storage.stored(&decided);
                self.context.pieces.forget(decided.record.slot.round);
                self.context.steering.charters().note(&state);
                self.context.spreading.call(|spread, now| {
                    spread.follow(&self.context.config.run, &state);
                    spread.on_decided(now, &decided.record);
                });
            }
            Effect::Broadcast(message) => self.context.net.broadcast(self.link_frame(&message)),
            Effect::Multicast { to, message } => {
                let frame = self.link_frame(&message);
                to.iter().for_each(|id| self.context.net.send(*id, frame.clone()));
            }
            Effect::Send(to, message) => self.context.net.send(to, self.link_frame(&message)),
            Effect::SetTimer(timer, at) => drop(self.timers.insert(timer, at)),
            Effect::CancelTimer(timer) => drop(self.timers.remove(&timer)),
            Effect::Train(task) => {
                self.trainer.stop.up_to(self.training.0);
                self.training = (self.training.0 + 1, task.round);
                self.give(TrainerCommand::Train {
                    id: self.training.0,
                    deadline: self.deadline(task.until),
                    task,
                })?;
            }
            Effect::StopTraining(round) if self.training.1 <= round => self.trainer.stop.up_to(self.training.0),
            Effect::StopTraining(_) => {}
            Effect::Fetch {
                member,
                commit,
                providers,
            } => {
                let next = self.fetcher.fetch(&self.context, member, commit, providers);
                self.follow(next, TaskOutcome::Fetch)?;
            }
            Effect::Apply(decided) => {
                self.fetcher.decided(decided.record.slot.round);
                self.sync.apply(&self.context, decided);
            }
            Effect::Rollback { branch, round } => {
                self.context.store.truncate_above(round)?;
                self.sync.invalidate();
                let next = self.sync.restart(&self.context, (branch, round));
                self.follow([next], TaskOutcome::Sync)?;
            }
            Effect::Resync { round, .. } => {
                self.sync.invalidate();
                let next = self.sync.load(&self.context, (self.tip().0, round));
                self.follow([next], TaskOutcome::Sync)?;
            }
            Effect::Audit(task) => {
                let next = self.audits.begin(&self.context, self.state.chain(), task);
                self.follow([next], TaskOutcome::Audit)?;
            }
            Effect::Speed(task) => self.give(TrainerCommand::Speed {
                deadline: self.deadline(task.until),
                task,
            })?,
            Effect::OpenSpeed(test) => self.give(TrainerCommand::OpenSpeed(test))?,
            Effect::CheckSpeed(task) => {
                let next = self.speed_tests.check(&self.context, self.state.chain(), *task);
                self.follow(next, TaskOutcome::Speed)?;
            }
            Effect::AskRecords { peer, from } => self.request_records(peer, from),
            Effect::FindFork { from, records } => {
                let next = self.fork_search.begin(&self.context, self.state.chain(), from, records);
                self.follow(next, TaskOutcome::Fork)?;
            }
            Effect::Members(members) => {
                self.context.members = members;
                let (config, chain) = (&self.context.config.run, self.state.chain());
                self.context.spreading.call(|spread, _| spread.follow(config, chain));
                self.keep_connections();
            }
            Effect::Notice(notice) => self.notice(notice),
        }
        Ok(())
    }

    fn link_frame(&self, message: &Signed) -> Bytes {
        let run = self.state.chain().agreed.run;
        message.to_link(self.context.keys.id(), run).into()
    }

    fn is_large(&self) -> bool {
        self.context.members.len() > SMALL_RUN
    }

    fn request_records(&mut self, peer: PeerId, from: Round) {
        if self.is_large() && from == self.tip().1.next() && !self.catch_up.may_ask(from, self.now()) {
            return; // the protocol will ask again
        }
        let net = self.context.net.clone();
        let request = Request::Records { from, max: MAX_RECORDS };
        let place = match self.state.chain().is_active(&peer) {
            true => None,
            false => match self.asked_strangers.clone().try_acquire_owned() {
                Ok(place) => Some(place),
                // Enough strangers are being asked. The protocol will ask again.
                Err(_) => return,
            },
        };
        self.tasks.spawn(async move {
            let _place = place;
            match net.request(peer, request, RECORDS_DEADLINE).await {
                Ok(Response::Records(records)) => TaskOutcome::Records(peer, records),
                _ => TaskOutcome::Nothing,
            }
        });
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
                Next::Spawn(task) => drop(self.tasks.spawn(task.map(outcome))),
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

    fn is_over(&mut self) -> bool {
        let wall = Instant::now();
        if let Some(text) = self.shutdown.hand_over(wall, self.state.is_handing_over()) {
            self.notice(Notice::Warning(text));
        }
        let (state, now, round) = (&self.state, self.now(), self.tip().1);
        let finished = state.is_finished() && self.has_last_model();
        let is_settled = || {
            let alive = state.alive(now);
            let others_have_it = state.tips().all(|(id, tip)| tip >= round || !alive.contains(&id));
            others_have_it && self.sync.is_at(round) && self.storage.is_idle()
        };
        let is_due = self.shutdown.is_due(wall, finished, is_settled);
        if is_due && self.state.deserts_signers() {
            let text =
                "the other members have too few votes to sign payouts without this peer; start it again to resume them";
            self.notice(Notice::Warning(text.to_owned()));
        }
        is_due
    }

    /// Whether this peer has the model of its last round, or the final model if the run has ended. The newest model is not
    /// needed, because the others may decide records faster than this peer applies them.
    fn has_last_model(&self) -> bool {
        let (config, tip) = (&self.context.config, self.tip().1);
        let last = match self.state.chain().has_ended(&config.run) {
            true => tip,
            false => config.last_round.unwrap_or(tip),
        };
        self.sync.has_reached(last) && self.storage.has_listed(last)
    }

    /// Whether the run has ended and nobody needs this peer any more, or the members that could end it stay away (R31).
    fn is_past_the_end(&mut self) -> bool {
        let (state, chain, round) = (&self.state, self.state.chain(), self.tip().1);
        let is_done = (self.sync.is_at(round) && self.storage.is_idle()) || self.linger.lacks_model;
        if !is_done || !chain.has_ended(&self.context.config.run) {
            self.linger.reset();
            return is_done && state.is_stranded(self.now());
        }
        let all_have_it = || {
            let members = chain
                .agreed
                .members
                .iter()
                .filter(|one| one.status != MemberStatus::Banned);
            state.tips().filter(|(_, tip)| *tip >= round).count() >= members.count()
        };
        let traffic = self.context.net.blob_traffic();
        self.linger.is_due(Instant::now(), traffic, all_have_it)
    }

    fn on_net_event(&mut self, event: NetEvent) -> Result<(), NodeError> {
        match event {
            NetEvent::Frame { from, bytes } => self.on_frame(from, bytes),
            NetEvent::Connected(_) | NetEvent::Disconnected(_) => Ok(()),
            NetEvent::Request { from, request, reply } => {
                self.linger.on_request(Instant::now());
                self.answer(from, request, reply);
                Ok(())
            }
            NetEvent::Rejected { from, kind, reason } => {
                self.reject(from, kind, reason);
                Ok(())
            }
        }
    }

    fn answer(&mut self, from: PeerId, request: Request, reply: oneshot::Sender<Response>) {
        let chain = self.state.chain();
        let response = match request {
            // Only members audit, so all other peers get no answer.
            Request::Trace(_) | Request::Speed { .. } if !chain.is_active(&from) => Response::Unknown,
            Request::Heartbeat(member) => match self.state.newest_heartbeat(self.now(), &member) {
                Some(heartbeat) => Response::Heartbeat(heartbeat.to_frame()),
                None => Response::Unknown,
            },
            Request::Trace(ask) => {
                let answered = self.audits.respond(&self.context, chain, from, &ask, reply);
                return drop(self.tasks.spawn(answered.map(|()| TaskOutcome::Nothing)));
            }
            Request::Speed {
                branch,
                requested_in,
                member,
            } => self.speed_tests.answer(chain, branch, requested_in, member),
            request => return self.reader.answer(&self.context, chain, from, request, reply),
        };
        let _gone = reply.send(response);
    }

    /// Counts a refusal of something that `from` sent, and reports it now and then. Returns the count for this sender
    /// and kind.
    fn reject(&mut self, from: PeerId, kind: &'static str, reason: String) -> u64 {
        let is_member = self.state.chain().is_active(&from);
        let (from, count) = self.refusals.count(from, kind, is_member);
        if Refusals::is_reported(count) {
            self.send_notice(Notice::Rejected {
                from,
                kind,
                reason,
                count,
            });
        }
        count
    }

    fn on_frame(&mut self, from: PeerId, bytes: Bytes) -> Result<(), NodeError> {
        if self.context.spreading.hear(from, &bytes) {
            return Ok(());
        }
        let run = self.state.chain().agreed.run;
        let message = match self.repeats.open(&bytes, from, run) {
            Ok(message) => message,
            // A later release of the same protocol may send further kinds of message.
            Err(WireError::Kind { .. }) => return Ok(()),
            Err(error) => {
                if self.reject(from, "message", error.to_string()) >= MAX_INVALID {
                    self.context.net.turn_away(from);
                }
                return Ok(());
            }
        };
        self.handle(Event::Message { from, message })
    }

    /// Handles a request to join. If it is valid, keeps a link to the peer that wants to join. Also passes the peer's
    /// first request on to the other members, which the peer may be unable to reach.
    fn hear_joiner(&mut self, message: &Signed, join: Join, is_direct: bool) {
        let (config, chain) = (&self.context.config.run, self.state.chain());
        let change = Change::Join(join, message.signer, message.signature);
        if chain.check_change(config, &change, Scheme::Ed25519).is_err() {
            return;
        }
        let before = self.joiners.ids();
        let is_new = self.joiners.heard(message.signer, Instant::now());
        if is_new && is_direct {
            self.context.net.announce(message.to_frame().into());
        }
        // Peers repeat their requests, and liars may do so hundreds of times a second.
        if self.joiners.ids() != before {
            self.keep_connections();
        }
    }

    /// Keeps links to the members that the protocol named last, to peers that want to join, and to bootstrap peers.
    fn keep_connections(&mut self) {
        self.joiners.forget_silent(Instant::now());
        let guests = self.state.chain().guest_list(&self.context.config.run);
        self.context.net.set_access(guests.into());
        let members: Vec<PeerId> = self.state.chain().active().collect();
        let others = [self.joiners.ids(), self.bootstrap_peers()].concat();
        self.context.net.set_peers(&members, &self.context.members, &others);
        let established = members.into_iter().filter(|id| self.state.chain().is_established(id));
        self.context.net.set_established(established.collect());
    }

    /// Returns the bootstrap peers. There are none while this peer and its links reach a quorum.
    fn bootstrap_peers(&mut self) -> Vec<PeerId> {
        let (net, neighbors, voters) = (&self.context.net, &self.context.members, self.state.voters());
        let linked = net.connected().into_iter().chain([net.id()]);
        let has_quorum = voters.quorum(linked.map(|id| voters.weight_of(&id)).sum());
        let candidates = || net.trusted().filter(|id| !neighbors.contains(id)).collect();
        self.bootstrap.update(Instant::now(), has_quorum, candidates).to_vec()
    }

    /// Tells the other members that this peer leaves, and stops once they can do without it.
    fn leave(&mut self) -> Result<(), NodeError> {
        if !self.shutdown.leave(Instant::now()) {
            return Ok(());
        }
        self.trainer.stop.up_to(self.training.0);
        self.handle(Event::Leave)
    }

    fn on_trainer_event(&mut self, event: TrainerEvent) -> Result<(), NodeError> {
        match event {
            TrainerEvent::Trained { branch, round, result } => match result {
                Ok(trained) => {
                    self.keep_trained(branch, round, trained);
                    Ok(())
                }
                Err(reason) => {
                    self.notice(Notice::TrainingFailed { round, reason });
                    let update = None;
                    self.handle(Event::Trained { branch, round, update })
                }
            },
            TrainerEvent::Applied {
                epoch,
                branch,
                round,
                model_root,
                snapshot,
            } => {
                if !self.sync.applied(epoch, round, model_root) {
                    return Ok(());
                }
                if let Some(file) = snapshot {
                    let snapshot = NewSnapshot {
                        branch,
                        round,
                        model_root,
                        file,
                    };
                    let next = self.storage.keep_snapshot(&self.context, snapshot);
                    self.follow(next, TaskOutcome::Snapshot)?;
                }
                self.handle(Event::Applied {
                    branch,
                    round,
                    model_root,
                })
            }
            TrainerEvent::Failed { epoch, reason } => match self.sync.is_current(epoch) {
                true => Err(NodeError::Trainer(reason)),
                false => Ok(()),
            },
            TrainerEvent::SpeedAnswered(answer) => self.handle(Event::SpeedAnswered(answer)),
            TrainerEvent::SpeedOpened { key, opening } => {
                let event = self.speed_tests.keep(self.state.chain(), key, opening);
                self.handle(event)
            }
            TrainerEvent::Audited { verdict, trace } => {
                let next = self.audits.replayed(&self.context, self.state.chain(), verdict, trace);
                self.follow([next], TaskOutcome::Audit)
            }
        }
    }

    /// Stores the result of a training task, which other peers will fetch. Only then does the protocol get the result,
    /// and send this peer's commit, the signed description of it.
    fn keep_trained(&mut self, branch: Branch, round: Round, trained: TrainedRound) {
        let accumulator = AccumulatorFile {
            root: trained.update.accumulator_after,
            branch,
            round,
            path: trained.accumulator,
        };
        let (context, hashes) = (&self.context, &trained.update.shards);
        // Nobody wants these shards before the commit names them, and by then they are stored.
        for (hash, shard) in hashes.iter().zip(&trained.shards) {
            context
                .spreading
                .call(|spread, _| spread.hold(round, hash, shard.len() as u64));
        }
        // The commit of a round that sums by slice lists only the index of the pieces.
        let pieces = (trained.shards.len() > hashes.len()).then(|| context.pieces.clone());
        if let Some(pieces) = &pieces {
            let index = trained
                .shards
                .first()
                .and_then(|index| in_index(index, trained.shards.len() - 1));
            pieces.keep(round, index.into_iter().flatten().chain(hashes.iter().copied()));
        }
        let pieces = on_disk(move || pieces.map_or(Ok(()), |pieces| pieces.save()));
        let contribution = self
            .storage
            .keep_contribution(context, trained.shards, hashes, accumulator);
        let trace = self.audits.keep_trace(context, (branch, round), trained.trace);
        let update = Some(trained.update);
        self.tasks.spawn(async move {
            let stored = tokio::try_join!(contribution, trace, pieces);
            TaskOutcome::Kept(stored.map(|_| Box::new(Event::Trained { branch, round, update })))
        });
    }

    fn on_task_outcome(&mut self, outcome: TaskOutcome) -> Result<(), NodeError> {
        match outcome {
            TaskOutcome::Kept(event) => self.handle(*event?),
            TaskOutcome::Snapshot(outcome) => {
                let next = self
                    .storage
                    .finish(&self.context, outcome, self.state.current_shards())?;
                self.follow(next, TaskOutcome::Snapshot)
            }
            TaskOutcome::Fetch((blob, round, outcome)) => match self.fetcher.finish(blob, round, outcome) {
                Some(event) => self.handle(event),
                None => Ok(()),
            },
            TaskOutcome::Sync(outcome) => {
                if let SyncOutcome::Source(_, _, source) = &outcome {
                    self.linger.lacks_model = source.is_err();
                }
                let next = self.sync.finish(&self.context, self.tip(), outcome);
                self.follow(next, TaskOutcome::Sync)
            }
            TaskOutcome::Audit(outcome) => {
                let (state, now) = (&self.state, self.now());
                let is_ready =
                    |member: &PeerId, slot: &Slot| state.alive(now).contains(member) && state.has_decided(member, slot);
                let next = self.audits.finish(&self.context, state.chain(), &is_ready, outcome);
                self.follow(next, TaskOutcome::Audit)
            }
            TaskOutcome::Speed((key, outcome)) => match self.speed_tests.finish(self.state.chain(), key, outcome) {
                Some(event) => self.handle(event),
                None => Ok(()),
            },
            TaskOutcome::Fork(outcome) => match self.fork_search.finish(outcome) {
                Some(event) => self.handle(event),
                None => Ok(()),
            },
            TaskOutcome::Records(from, records) => {
                let records = records.into_iter().map(Arc::new).collect();
                self.handle(Event::Records { from, records })
            }
            TaskOutcome::Job((key, outcome)) => {
                self.jobs.finish(key);
                match outcome {
                    Ok(Some(done)) => self.step(Input::Done(done))?,
                    Ok(None) => {}
                    Err(warning) => self.notice(Notice::Warning(warning)),
                }
                Ok(())
            }
            TaskOutcome::Nothing => Ok(()),
        }
    }

    fn give(&self, command: TrainerCommand) -> Result<(), NodeError> {
        let sent = self.trainer.commands.send(command);
        sent.map_err(|_| NodeError::Trainer("its thread ended".into()))
    }

    fn notice(&mut self, notice: Notice) {
        match &notice {
            Notice::Rejected { .. } => {
                if let Notice::Rejected { from, kind, reason, .. } = notice {
                    self.reject(from, kind, reason);
                }
                return;
            }
            Notice::Advanced { .. } => self.last = Some(notice.clone()),
            Notice::Slashed {
                member, round, proof, ..
            } if *member == self.context.keys.id() => self.shutdown.slashed(*round, proof),
            _ => {}
        }
        self.send_notice(notice);
    }

    fn send_notice(&mut self, notice: Notice) {
        // If the event log is too slow, this event is lost. The round must not wait for the log.
        if self.notices.try_send(notice).is_err() {
            self.lost_notices += 1;
            if self.lost_notices.is_power_of_two() {
                tracing::warn!(lost = self.lost_notices, "the event log is behind and loses events");
            }
        }
    }

    /// Publishes the status, and checks that this peer may go on.
    fn report(&mut self) -> Result<(), NodeError> {
        // If the peer's directory was deleted, its key is lost. Further work would be paid to that lost key.
        self.context.store.must_be_there()?;
        self.keep_connections();
        let alive = self.state.alive(self.now()).into_iter().collect();
        let linked = self.state.tips().filter(|(id, _)| self.context.members.contains(id));
        self.naming.tick(&self.context.net, self.state.chain(), &alive, linked);
        let me = self.state.chain().member(&self.context.keys.id());
        let is_banned = me.is_some_and(|me| me.status == MemberStatus::Banned);
        self.shutdown.check_ban(Instant::now(), is_banned)?;
        for message in self.context.steering.take_submitted() {
            self.step(Input::Submitted(&message))?;
        }
        self.publish_status();
        Ok(())
    }

    fn publish_status(&self) {
        self.context.steering.show(self.state.open_amendments());
        let status = NodeStatus {
            chain: self.state.chain().clone(),
            model: self.sync.model(),
            last: self.last.clone(),
            alive: self.state.alive(self.now()),
            weights: self.state.voters().iter().collect(),
            traffic: self.context.net.traffic(),
            disk: self.context.net.recent_disk_bytes(),
        };
        if let Some(budget) = self.context.config.disk_budget.filter(|budget| status.disk > *budget) {
            tracing::warn!(
                disk = status.disk,
                budget,
                "blobs take more disk space than allowed; other peers may need all of them, so none is deleted"
            );
        }
        self.status.send_replace(Some(status));
    }
}
