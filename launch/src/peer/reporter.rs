//! Reports what a running peer does: `events.jsonl`, `status.json`, and one line per round for the user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coordinatorless::chain::ChainState;
use coordinatorless::names::Names;
use coordinatorless::net::Net;
use coordinatorless::node::{Lobby, NodeStatus, Straggler};
use coordinatorless::notice::Notice;
use coordinatorless::store::Store;
use coordinatorless::ticket::PeerAddr;
use coordinatorless::types::{Finding, Hash, PeerId, Record, Round, RunId, SignedVerdict};
use observer::about::RunNotice;
use observer::amendments::AmendmentEvent;
use observer::commands::invite::guest_options;
use observer::end::RunEnded;
use observer::events::{
    Diagnosed, Entry, Event, EventLog, FileEval, ModelMetrics, OwnStatus, RoundTrained, Stage, Status, StatusFile,
    TaskEval, now,
};
use observer::health::{Cause, Diagnosis};
use observer::names::{label, named};
use observer::news::event_line;
use observer::outlook::Outlook;
use observer::output::{Bytes, Progress, quoted};
use observer::peer_dir::PeerDir;
use observer::place::{Intent, Place};
use observer::sets::SetEval;
use observer::standing::Standing;
use observer::stored_state::newest_state;
use observer::unpaid::Work;
use observer::validators::{KEEPS_ITS_VOTE, Margins};
use tokio::sync::{mpsc, watch};
use trainer::eval::HeldOut;

mod about;
mod announcer;
mod checkup;
mod conditions;
mod ending;
mod gathering;
mod lag;
mod length;
mod pace;
mod sets;
mod sizing;
mod status;
mod tokens;
mod traffic;
mod validators;
mod verdicts;
mod votes;

use self::announcer::Announcer;
use self::checkup::Checkup;
pub(super) use self::ending::ASK_THE_OTHERS;
use self::gathering::Gathering;
use self::sets::SetReport;
use self::status::{Averages, IDLE_ROUNDS, gflops, members, points, share, ticket};
use self::tokens::ModelTokens;
use self::traffic::Traffic;
use super::compute::evaluation::{Evaluation, Measured};
use super::context::RunContext;
use super::copying;
use super::divergence::Losses;
use super::learning::Learning;
use super::seating::Host;
use super::serving::Serving;
use super::state::invocation::Invocation;
use super::state::phase::Role;
use super::state::shared::Shared;
use crate::peer::unpaid::Unpaid;
use crate::run_file::StepBounds;

pub struct Reporter {
    dir: PeerDir,
    me: PeerId,
    run: RunId,
    context: Arc<RunContext>,
    net: Net,
    log: EventLog,
    status_file: StatusFile,
    progress: Progress,
    traffic: (u64, u64),
    reported_traffic: (u64, u64),
    loss: Option<(u64, f64)>,
    val_loss: Option<f64>,
    /// The round and the model with which this peer stopped last time. It has printed that round already.
    stopped_at: Option<(u64, Hash)>,
    /// Whether the model has been as far as `stopped_at` since this start.
    has_recovered: bool,
    /// The rounds and models that earlier starts have logged, until this start gets beyond them.
    logged: BTreeMap<u64, Hash>,
    last_round_at: Instant,
    invocation: Invocation,
    intent: Intent,
    lobby: Lobby,
    losses: Losses,
    unpaid: Unpaid,
    /// The last round that has counted this peer's work.
    last_paid: u64,
    /// Whether the ticket was printed. Only the creator of a run prints one.
    ticket_printed: bool,
    host: Host,
    serving: Serving,
    /// Lines that wait for the first status, so that the ticket comes before them.
    early_lines: Option<Vec<String>>,
    gathering: Gathering,
    /// The first and the last of the rounds to catch up with. Their records were fetched, but are not all applied to
    /// the model yet.
    catch_up: Option<(u64, u64)>,
    /// Bytes received and seconds spent on catching up so far.
    catch_up_cost: (u64, f64),
    /// Whether the user was warned about `--max-disk`.
    warned_of_disk: bool,
    max_disk: Option<u64>,
    flow: Traffic,
    /// The last amendment that `learning` and `checkup` know.
    amended: Hash,
    sizing: sizing::Sizing,
    length: length::Length,
    learning: Learning,
    store: Arc<Store>,
    model_tokens: ModelTokens,
    sets: SetReport,
    checkup: Checkup,
    announcer: Announcer,
    averages: Averages,
    /// The content of `outlook.json`.
    outlook: Option<Outlook>,
    /// The last amendment that `about.json` includes.
    described: Option<Hash>,
    /// The run's notice, which the user has read.
    run_notice: Option<RunNotice>,
}

/// Returns the model that a peer's log last names for each round.
fn logged_rounds(dir: &PeerDir) -> BTreeMap<u64, Hash> {
    let lines = observer::events::read(dir.path()).into_iter();
    let rounds = lines.filter_map(|line| match line.event {
        Event::RoundDecided { round, model_root, .. } => Some((round, model_root)),
        _ => None,
    });
    rounds.collect()
}

impl Reporter {
    pub fn new(shared: &Shared<'_>, log: EventLog) -> Self {
        let dir = shared.peer.dir.clone();
        let context = shared.context.clone();
        let intent = match shared.role {
            Role::Trainer => Intent::Train(shared.net.guest().map(|guest| guest.pass)),
            Role::Server | Role::Standby => Intent::Serve,
        };
        let former = Status::read(dir.path());
        let mut members = former.iter().flat_map(|former| &former.members);
        let last_paid = members
            .find(|one| one.id == shared.peer.keys.id())
            .and_then(|me| me.last_round);
        Self {
            run: context.run(),
            stopped_at: former.as_ref().map(|former| (former.round, former.model_root)),
            has_recovered: false,
            logged: logged_rounds(&dir),
            loss: former.as_ref().and_then(|former| Some((former.round, former.loss?))),
            val_loss: former.and_then(|former| former.val_loss),
            flow: Traffic::new(&shared.peer.local),
            amended: Hash::default(),
            sizing: Default::default(),
            length: Default::default(),
            learning: Learning::new(&context),
            store: shared.peer.store.clone(),
            model_tokens: ModelTokens::new(shared.peer.store.clone()),
            sets: SetReport::open(&dir),
            checkup: Checkup::new(shared),
            announcer: Announcer::default(),
            averages: Averages::default(),
            outlook: None,
            described: None,
            run_notice: None,
            ticket_printed: shared.role == Role::Standby,
            host: Host::new(dir.clone(), shared.peer.keys.clone()),
            serving: Serving::new(shared.lobby.clone()),
            early_lines: Some(Vec::new()),
            gathering: Gathering::new(shared.lobby.clone()),
            dir,
            me: shared.peer.keys.id(),
            context,
            net: shared.net.clone(),
            log,
            status_file: StatusFile::default(),
            progress: Progress::new(false),
            invocation: shared.machine.invocation.clone(),
            intent,
            lobby: shared.lobby.clone(),
            losses: shared.losses.clone(),
            unpaid: shared.unpaid.clone(),
            last_paid: last_paid.unwrap_or(0),
            traffic: (0, 0),
            reported_traffic: (0, 0),
            last_round_at: Instant::now(),
            catch_up: None,
            catch_up_cost: (0, 0.0),
            warned_of_disk: false,
            max_disk: shared.peer.local.max_disk.map(|limit| limit.0),
        }
    }

    /// Returns the sender with which the node names the member that rounds wait for.
    pub fn straggler(&self) -> watch::Sender<Option<Straggler>> {
        self.checkup.straggler.clone()
    }

    /// Returns the sender with which the node names the absent voters that this peer waits for.
    pub fn awaited_voters(&self) -> watch::Sender<Vec<PeerId>> {
        self.checkup.awaited_voters.clone()
    }

    /// Returns the sender with which the node says that it cannot fetch the model's data.
    pub fn lacks_source(&self) -> watch::Sender<bool> {
        self.checkup.lacks_source.clone()
    }

    /// Reports until all senders of `notices` are gone. Returns the event log, so that the caller can write its
    /// last line.
    pub async fn run(
        mut self,
        mut notices: mpsc::Receiver<Notice>,
        (mut evals, mut amendments): (mpsc::Receiver<Measured>, mpsc::Receiver<AmendmentEvent>),
        mut trained: mpsc::Receiver<RoundTrained>,
        mut status: watch::Receiver<Option<NodeStatus>>,
        stage: watch::Receiver<Option<Stage>>,
    ) -> EventLog {
        let mut written = Instant::now() - Duration::from_secs(1);
        loop {
            tokio::select! {
                notice = notices.recv() => match notice {
                    Some(notice) => {
                        // The log has a round's training before its decision.
                        while let Ok(round) = trained.try_recv() {
                            self.log(Entry::RoundTrained(round));
                        }
                        self.traffic = self.net.traffic();
                        if let (Notice::Advanced { .. }, Some(node)) = (&notice, &*status.borrow()) {
                            self.length.follow(&node.chain, &self.context.config);
                        }
                        self.notice(notice);
                    }
                    None => break,
                },
                Some(round) = trained.recv() => self.log(Entry::RoundTrained(round)),
                Some(measured) = evals.recv() => self.measured(measured),
                Some(event) = amendments.recv() => self.amendment(event),
                Ok(()) = status.changed() => {
                    let node = status.borrow_and_update().clone();
                    if let Some(node) = node && written.elapsed() >= Duration::from_millis(400) {
                        written = Instant::now();
                        let stage = stage.borrow().filter(|_| !node.chain.is_idle(&self.context.config));
                        self.status(&node, stage).await;
                        // The node reports its status twice a second, so the user sees the remaining seconds count
                        // down.
                        let words = |stage: Stage| format!("round {}: {}", stage.round, stage.in_words(now()));
                        match stage {
                            Some(stage) => self.progress.stage(&words(stage)),
                            None if node.chain.is_idle(&self.context.config) => self.progress.stage(""),
                            None => self.checkup.gathering.iter().for_each(|text| self.progress.stage(text)),
                        }
                    }
                }
            }
        }
        while let Ok(round) = trained.try_recv() {
            self.log(Entry::RoundTrained(round));
        }
        while let Ok(measured) = evals.try_recv() {
            self.measured(measured);
        }
        while let Ok(event) = amendments.try_recv() {
            self.amendment(event);
        }
        let last = status.borrow().clone();
        if let Some(last) = last {
            if last.chain.has_ended(&self.context.config) {
                self.settle_work(last.chain.agreed.round.0, 0);
            }
            self.tell_losses(self.unpaid.stop());
            self.status(&last, None).await;
        }
        self.progress.stage("");
        self.log
    }

    fn measured(&mut self, measured: Measured) {
        match measured {
            Measured::Losses(evaluation) => self.evaluated(*evaluation),
            Measured::Answers(score, course) => {
                self.note_measurement(format!("held-out answers: {course}"));
                self.log(Entry::TaskEval(TaskEval {
                    round: score.round,
                    scorer: score.scorer,
                    questions: score.accuracy.questions,
                    right: score.accuracy.right,
                    accuracy: score.accuracy.share(),
                    left_out: score.left_out_reasons.values().sum(),
                }));
            }
        }
    }

    fn note_measurement(&mut self, line: String) {
        match &mut self.early_lines {
            Some(early) => early.push(line),
            None => self.progress.note(&line),
        }
    }

    fn evaluated(
        &mut self,
        Evaluation {
            round,
            found,
            sets,
            files,
            sample,
            losses,
        }: Evaluation,
    ) {
        let of_files = files
            .iter()
            .map(|(name, found)| format!("loss {:.4} on {name} after round {round}", found.loss));
        let lines = losses
            .lines()
            .map(|line| format!("held-out loss {line}"))
            .chain(of_files);
        lines.for_each(|line| self.note_measurement(line));
        match round {
            // Scripts take the log's last evaluation for the latest.
            0 if self.val_loss.is_some() => return,
            // `val_loss` stays unset, since a newcomer may measure the start of a run that is far beyond it.
            0 => {}
            _ => self.val_loss = Some(found.loss),
        }
        self.sets_evaluated(round, &sets);
        for (file, found) in files {
            self.log(Entry::FileEval(FileEval {
                round,
                file,
                val_loss: found.loss,
                bits_per_byte: found.bits_per_byte,
            }));
        }
        self.write(Event::Eval {
            round,
            val_loss: found.loss,
            bits_per_byte: found.bits_per_byte,
        });
        if let Some((prompt, text)) = sample {
            self.write(Event::Sample { round, prompt, text });
        }
    }

    /// Logs an event and prints it. The printed line says "this peer" instead of this peer's id, which the user may not
    /// know.
    fn tell(&mut self, event: Event) {
        let last_round = match event {
            Event::RoundDecided { round, model_root, .. } if self.stopped_at == Some((round, model_root)) => {
                self.progress.note(&format!("this peer continues after round {round}"));
                return self.write(event);
            }
            Event::RoundDecided { round, tokens, .. } => self.length.after(round, tokens),
            _ => None,
        };
        if let Some(line) = event_line(&event, last_round, &self.progress) {
            self.progress.print(&line.replace(&self.me.short(), "this peer"));
        }
        self.write(event);
    }

    fn write(&mut self, event: Event) {
        if let Event::RoundDecided { round, model_root, .. } = event {
            // A restart applies its last rounds again, and scripts add up the tokens in the log.
            if self.logged.get(&round) == Some(&model_root) {
                return;
            }
            self.logged.clear();
        }
        let metrics = self.metrics_of(&event);
        self.log(Entry::WithMetrics(event, metrics));
    }

    fn metrics_of(&mut self, event: &Event) -> ModelMetrics {
        let (round, update_norm) = match *event {
            Event::RoundDecided { round, record, .. } => (round, self.losses.update_norm(record)),
            Event::Eval { round, .. } => (round, None),
            _ => return ModelMetrics::default(),
        };
        let tokens = self.model_tokens.after(Round(round), &self.context);
        let tokens = tokens.inspect_err(|error| tracing::debug!(round, "the model's tokens are unknown: {error:#}"));
        ModelMetrics {
            model_tokens: tokens.ok(),
            update_norm,
        }
    }

    fn log(&mut self, entry: Entry) {
        if let Err(error) = self.log.log(entry) {
            tracing::error!("{error:#}");
        }
    }

    /// Logs the held-out loss of each data set.
    fn sets_evaluated(&mut self, round: u64, sets: &[(String, HeldOut)]) {
        for (name, found) in sets {
            let event = SetEval::new(round, name, found.loss, found.bits_per_byte);
            self.log(Entry::SetEval(event));
        }
        let losses = sets.iter().map(|(name, found)| (name.clone(), found.loss));
        if round > 0 {
            self.sets.evaluated(losses.collect());
        }
    }

    fn amendment(&mut self, event: AmendmentEvent) {
        self.note_with_names(&event.in_words(self.dir.path(), now()));
        self.log(Entry::Amendment(event));
    }

    fn note_with_names(&self, text: &str) {
        self.progress.note(&named(text, &Names::read(self.dir.path())));
    }

    /// Lets health follow the settings of the round after `chain`, and reports another k.
    fn follow_amendments(&mut self, chain: &ChainState) {
        let last = chain.charter.last_id();
        if std::mem::replace(&mut self.amended, last) != last
            && let Ok(settings) = self.context.settings(chain.agreed.branch, chain.agreed.round.next())
        {
            self.checkup.plan(&settings.config.timing);
            self.learning.self_repair = settings.typed.steering.self_repair;
            self.learning.has_end = settings.typed.end_tokens.is_some();
            self.learning.follow(&settings.training.schedule, &chain.charter);
        }
        if let Some(news) = self.sizing.follow(&self.context, chain) {
            self.progress.note(&news);
        }
    }

    fn notice(&mut self, notice: Notice) {
        match notice {
            Notice::Decided { .. } => {}
            Notice::Advanced { .. } => self.round_finished(notice),
            Notice::Joined(peer, round) => {
                self.write(Event::MemberJoined { peer, round: round.0, reason: "asked to take part".into() });
            }
            Notice::Evicted(peer, round) => {
                let reason = match self.outlook.as_ref().is_some_and(|outlook| outlook.standing.is_open) {
                    true => "has no recent work or no valid entry test",
                    false => "delivered no work for too long",
                };
                self.tell(Event::MemberEvicted { peer, round: round.0, reason: reason.into() });
            }
            Notice::Left(peer, round) => {
                self.checkup.left(&peer);
                self.write(Event::MemberLeft { peer, round: round.0, reason: "said goodbye".into() });
            }
            Notice::Regrouped { branch, round, survivors } => {
                self.tell(Event::Regrouped { branch, round: round.0, survivors });
            }
            Notice::Switched { from, to, fork } => {
                self.warn(format!("switched from branch {from} to branch {to}, which has more votes; the rounds after {fork} are replaced"));
                self.tell_losses(self.unpaid.discard(from, fork, self.last_paid));
                self.last_paid = self.last_paid.min(fork.0);
            }
            Notice::PermanentSplit { fork, .. } if !self.context.config.to_typed().steering.validators.is_empty() => {
                self.warn(format!(
                    "found a second history, which the validators of round {fork} have signed too. So a third or more of them have lied, or their keys were copied. This peer keeps its own records. Tell the present validators, and compare `murmur ledger verify` with them"
                ));
            }
            Notice::PermanentSplit { branch, fork } => self.warn(format!(
                "found branch {branch}, which separated after round {fork}; this peer has been on its own branch for too long to switch. The run is split, and only one branch can be paid. Agree with the other members on one; a peer that leaves its own loses its points since that round. To move this peer, get a new ticket from a member of that branch, and run `murmur join TICKET --dir DIR`"
            )),
            Notice::CaughtUp { from, to } => {
                let first = self.catch_up.map_or(from.0, |(first, _)| first.min(from.0));
                self.catch_up = Some((first, to.0));
            }
            Notice::Rejected { from, kind, reason, count } => {
                self.write(Event::Rejected { from, kind: kind.into(), reason, count });
            }
            Notice::Audit(signed) => self.audit(&signed),
            Notice::Speed { member, requested_in, proven } => {
                let event = Event::Speed { member, requested_in: requested_in.0, gflops: proven.map(gflops) };
                // The speed tests of other members do not concern this peer's user.
                match member == self.me {
                    true => self.tell(event),
                    false => self.write(event),
                }
            }
            Notice::Slashed { member, points, round, proof } => {
                let points = u64::try_from(points).unwrap_or(u64::MAX);
                let chain = newest_state(&self.store).ok().flatten();
                let stays = chain.is_some_and(|chain| chain.is_validator(&member));
                let evidence = format!("in round {round}: {proof}{}", if stays { KEEPS_ITS_VOTE } else { "" });
                self.tell(Event::Slashed { member, points, evidence, round: round.0 });
            }
            Notice::DoubleVote { member, round } => self.tell(Event::DoubleVote { member, round: round.0 }),
            Notice::TrainingFailed { round, reason } => {
                self.warn(format!("no contribution to round {round}: {reason}"));
                self.checkup.training_failed(reason);
            }
            Notice::Unpaid { member, points, round, finding } => {
                let points = u64::try_from(points).unwrap_or(u64::MAX);
                self.tell(Event::Unpaid { member, points, finding: finding.word().to_owned(), round: round.0 });
            }
            Notice::Warning(text) => self.warn(text),
        }
    }

    fn warn(&mut self, text: String) {
        self.tell(Event::Warning { text });
    }

    fn round_finished(&mut self, notice: Notice) {
        let Notice::Advanced {
            branch,
            round,
            record,
            model_root,
            contributors,
            loss_micros,
            train,
            exchange,
            agree,
            span,
            busy,
            missed,
        } = notice
        else {
            return;
        };
        let secs = |micros: u64| micros as f64 / 1e6;
        let sent = (
            self.traffic.0.saturating_sub(self.reported_traffic.0),
            self.traffic.1.saturating_sub(self.reported_traffic.1),
        );
        self.reported_traffic = self.traffic;
        let tokens_by: BTreeMap<PeerId, u64> = contributors.into_iter().collect();
        let (tokens, loss): (u64, f64) = (tokens_by.values().sum(), secs(loss_micros));
        // Missed rounds do not matter while the peer is catching up. The round from before its start has no length.
        if span > 0 && (missed.is_none() || self.catch_up.is_none()) {
            self.checkup.count(missed);
        }
        if tokens > 0 {
            self.loss = Some((round.0, loss));
        }
        if tokens_by.contains_key(&self.me) {
            self.last_paid = round.0;
        }
        self.tell(Event::RoundDecided {
            round: round.0,
            branch,
            record,
            model_root,
            contributors: tokens_by.keys().copied().collect(),
            tokens_by,
            tokens,
            loss,
            train_secs: secs(train),
            exchange_secs: secs(exchange),
            agree_secs: secs(agree),
            round_secs: secs(span),
            utilisation: share(secs(busy), secs(span)).unwrap_or_default(),
            bytes_sent: sent.0,
            bytes_received: sent.1,
        });
        if tokens == 0 && self.checkup.place != Place::Server {
            let why = self.checkup.why_missed();
            self.progress.note(&format!("no work counted in round {round}: {why}"));
        }
        self.settle_work(round.0, self.context.config.verification.verdict_rounds);
        self.add_catch_up_cost(round.0, sent.1);
        self.last_round_at = Instant::now();
        self.averages.add_round(secs(span), secs(busy));
    }

    fn record(&self, round: u64) -> Option<Record> {
        Some(self.store.record(Round(round)).ok()??.record)
    }

    fn settle_work(&mut self, last: u64, verdict_rounds: u64) {
        let lost = self
            .unpaid
            .settle(self.me, last, verdict_rounds, |round| self.record(round));
        self.tell_losses(lost);
    }

    fn tell_losses(&mut self, lost: Vec<Work>) {
        for work in lost {
            self.tell(Event::WorkLost {
                round: work.round,
                audited: work.audited,
                text: work.to_string(),
            });
        }
    }

    /// Judges this peer's health, and tells the user if it has changed or has been bad for a while.
    fn judge_health(&mut self, node: &NodeStatus) -> Diagnosis {
        let conditions = self.checkup.conditions(node, &self.learning, &self.losses);
        let mut health = conditions.diagnosis();
        let audience = self.announcer.audience(&conditions, Instant::now());
        if audience.terminal {
            self.progress.note(&health.text);
        }
        if audience.log {
            self.log(Entry::Health(health.clone()));
        }
        if !conditions.is_idle()
            && let Some((text, is_news)) = self.flow.detour(&self.net)
        {
            health.text = format!("{} {text}", health.text);
            if is_news {
                self.warn(text);
            }
        }
        if let Some(text) = self.serving.in_words() {
            health.text = format!("{} {text}", health.text);
        }
        health
    }

    /// Adds up the cost of catching up, and reports it once the model has reached the last fetched round.
    fn add_catch_up_cost(&mut self, round: u64, received: u64) {
        let Some((from_round, to_round)) = self.catch_up else {
            return;
        };
        self.catch_up_cost.0 += received;
        self.catch_up_cost.1 += self.last_round_at.elapsed().as_secs_f64();
        if round < to_round {
            return;
        }
        self.catch_up = None;
        let (bytes, secs) = std::mem::take(&mut self.catch_up_cost);
        self.write(Event::Resynced {
            from_round,
            to_round,
            bytes,
            secs,
            reason: "was behind".into(),
        });
    }

    fn audit(&mut self, signed: &SignedVerdict) {
        let verdict = &signed.verdict;
        let parties = [signed.auditor, verdict.member];
        if matches!(verdict.finding, Finding::Match) && parties.contains(&self.me) {
            let (names, round) = (Names::read(self.dir.path()), verdict.slot.round);
            let [auditor, member] = parties.map(|id| match id == self.me {
                true => "this peer".to_owned(),
                false => label(id, names.get(&id)),
            });
            self.progress.note(&format!(
                "audit: {auditor} recomputed round {round} of {member}, and the results match"
            ));
        }
        let Ok(settings) = self.context.settings(verdict.slot.branch, verdict.slot.round) else {
            return;
        };
        let bounds = StepBounds {
            training: &self.context.architecture().as_audited(&settings.training),
            params: self.context.architecture().param_count(),
            trace_bound: settings.config.verification.trace_bound,
        };
        let steps_agree = bounds.of_verdict(verdict);
        self.write(Event::Audit {
            round: verdict.slot.round.0,
            auditor: signed.auditor,
            member: verdict.member,
            verdict: verdict.finding.word().into(),
            rel_l2: verdict.distance_nanos as f64 / 1e9,
            max_distance: settings.config.verification.max_distance,
            steps_agree,
        });
    }

    async fn status(&mut self, node: &NodeStatus, stage: Option<Stage>) {
        let agreed = &node.chain.agreed;
        let ledger = &node.chain.ledger;
        let own = points(ledger, &self.me);
        self.averages.add_totals(now(), node.chain.batches.tokens(), own);
        let addr = PeerAddr::from(&self.net.addr().await);
        let ticket = self
            .invocation
            .is_reachable()
            .then(|| ticket(self.run, node, &addr, &self.net, &self.lobby))
            .flatten();
        if !self.host.follow(&node.chain, &self.context.config, ticket.as_deref()) {
            self.print_ticket_once(node, ticket.as_deref());
        }
        for line in self.early_lines.take().into_iter().flatten() {
            self.progress.note(&line);
        }
        self.checkup.gathering = self.gathering.follow(&self.progress);
        self.sets.update(&self.dir, &self.context, &node.chain);
        self.learning.lineage = self.losses.lineage(&self.context, &node.chain);
        self.learning.has_read(self.sets.sets());
        self.follow_amendments(&node.chain);
        self.write_outlook(node);
        let health = self.judge_health(node);
        let is_idle = node.chain.is_idle(&self.context.config) || self.checkup.gathering.is_some();
        let trains = |id| {
            node.chain
                .member(&id)
                .is_some_and(|one| one.missed_rounds < IDLE_ROUNDS)
        };
        let margins = self.outlook.as_ref().and_then(|outlook| outlook.margins);
        // The rounds that a peer catches up with say nothing about the speed.
        if is_idle
            || margins.is_some_and(|margins| margins.spare_validators < 0)
            || node.model.is_none()
            || self.checkup.is_stuck()
            || health.cause == Cause::Stalled
            || !node.chain.active().any(trains)
        {
            self.averages.stand_still();
        }
        let (tokens_per_sec, points_per_sec) = self.averages.paces();
        self.write_about(&node.chain);
        self.flow.show_download(&self.net, &self.progress).await;
        let (round, model_root) = self.shown_model(node);
        let mut rollbacks = node.chain.charter.passed().iter().filter(|one| one.restore.is_some());
        let last_rollback = rollbacks.next_back().map(|one| one.round.0);
        let is_rolled_back = |round| Some(round) <= last_rollback;
        let status = Status {
            run: self.run,
            name: self.context.config.name.clone(),
            branch: agreed.branch,
            round,
            record: agreed.record,
            model_root,
            loss: self
                .loss
                .filter(|(round, _)| !is_rolled_back(*round))
                .map(|(_, loss)| loss),
            val_loss: self.val_loss,
            tokens: node.chain.batches.tokens(),
            tokens_per_sec,
            members: members(node, &self.context.config, is_idle),
            has_probation: node.chain.members.has_probation(),
            me: OwnStatus {
                id: self.me,
                points: u64::try_from(own).unwrap_or(u64::MAX),
                earning_per_hour: 3600.0 * points_per_sec * f64::from(trains(self.me)),
                utilisation: self.averages.utilisation(),
                upload: node.traffic.0,
                download: node.traffic.1,
                disk: node.disk,
                text: self.context.sets().status(self.context.text.status()),
            },
            ticket,
            pid: std::process::id(),
            addresses: addr.direct.iter().map(ToString::to_string).collect(),
            health: None,
            stage,
            updated: now(),
        };
        if let Err(error) = self
            .status_file
            .update(self.dir.path(), Diagnosed::new(status, Some(health)))
        {
            tracing::error!("{error:#}");
        }
        if let Err(error) = self.unpaid.save(self.dir.path()) {
            tracing::error!("{error:#}");
        }
        self.watch_disk(node.disk);
        self.record_end_if_serving(node);
    }

    /// Records the run's end for a validator that serves on, because scripts wait for it. Other peers record it when they stop.
    fn record_end_if_serving(&mut self, node: &NodeStatus) {
        if let Some(awaited) = self.serving.begins()
            && let Some(mut end) = RunEnded::of(&node.chain, &self.context.config, &self.me, node.model)
        {
            end.ruin = self.losses.ruin_of_last(&self.context, node);
            end.serves_until = Some(awaited.until);
            let serving = self.serving.in_words().unwrap_or_default();
            self.progress.line(&format!("{}\n{serving}", end.in_words()));
            self.log(Entry::RunEnded(end.clone()));
            if let Err(error) = end.write(self.dir.path()) {
                tracing::error!("{error:#}");
            }
        }
    }

    /// Returns the round and the root of the model. While a restarted peer rebuilds its model, these are the ones with which it
    /// has stopped, because scripts expect that the round never falls back.
    fn shown_model(&mut self, node: &NodeStatus) -> (u64, Hash) {
        let present = node.model.map(|(round, root)| (round.0, root)).unwrap_or_default();
        let is_ahead = |(round, _): &(u64, Hash)| present.0 < *round && *round <= node.chain.agreed.round.0;
        let former = self.stopped_at.filter(|former| !self.has_recovered && is_ahead(former));
        self.has_recovered = former.is_none();
        former.unwrap_or(present)
    }

    fn write_about(&mut self, chain: &ChainState) {
        let (last, context) = (chain.charter.last_id(), &self.context);
        if self.described.replace(last) == Some(last) {
            return;
        }
        let settings = chain.settings(&context.config);
        if let Err(error) = about::write(&self.dir, &settings, context.graph(), context.text.manifest()) {
            tracing::error!("{error:#}");
        }
        let notice = RunNotice::of(&settings);
        if let Some(new) = notice.as_ref().filter(|_| notice != self.run_notice) {
            self.progress.note(&format!("The run's notice: {}", new.in_words()));
        }
        self.run_notice = notice;
    }

    fn write_outlook(&mut self, node: &NodeStatus) {
        let chain = &*node.chain;
        let trains = !chain.is_trained(&self.context.config) && self.checkup.gathering.is_none();
        self.checkup.place = match Place::of(chain, &self.context.config, &self.me, &self.intent) {
            // The founder has not begun the run yet.
            place if place.waits() && self.checkup.gathering.is_some() => Place::Member,
            place => place,
        };
        let mut outlook = Outlook {
            text: copying::copies(&self.context).filter(|_| trains),
            can_rest: self.invocation.can_rest(),
            margins: Margins::of(chain, &node.duties),
            gathered: self.gathering.gathered(),
            is_up_to_date: node.is_up_to_date,
            ..Outlook::of(chain, &self.context.config, &self.me, self.checkup.place)
        };
        if votes::may_yield(chain) || !self.checkup.awaited_voters.borrow().is_empty() {
            // The words for a place may say that this peer's work counts.
            (outlook.standing.entry_test, outlook.standing.place) = (None, None);
        }
        let standing = &outlook.standing;
        let known = self.outlook.as_ref().and_then(|old| old.standing.validators.as_ref());
        if let Some(validators) = standing.validators.as_ref().filter(|text| known != Some(text)) {
            self.note_with_names(validators);
        }
        let told = self.outlook.as_ref().and_then(|old| old.standing.place.as_ref());
        // A peer that catches up passes through tests that are long over. In an idle run, its health names its place.
        if let Some(place) = standing
            .place
            .as_ref()
            .filter(|place| told != Some(place) && self.catch_up.is_none() && !chain.is_idle(&self.context.config))
        {
            self.progress.note(place);
        }
        if self.outlook.as_ref() != Some(&outlook)
            && let Err(error) = self.outlook.insert(outlook).write(self.dir.path())
        {
            tracing::error!("{error:#}");
        }
    }

    /// Warns once when the peer's files exceed `--max-disk`. The run needs all of them (rule R17 in
    /// `coordinatorless/README.md`), so the peer deletes nothing.
    fn watch_disk(&mut self, used: u64) {
        let Some(limit) = self.max_disk else { return };
        let over = used > limit;
        if over && !self.warned_of_disk {
            self.warn(format!(
                "this peer's files take {}, more than the {} of --max-disk. The run needs them, so nothing is deleted; raise --max-disk, or free some space",
                Bytes(used),
                Bytes(limit)
            ));
        }
        self.warned_of_disk = over;
    }

    /// Prints the ticket once if this peer has created the run. `ticket` is `None` until others can reach this peer.
    fn print_ticket_once(&mut self, node: &NodeStatus, ticket: Option<&str>) {
        let alone = self.context.config.genesis.len() == 1 && self.context.config.genesis[0].id == self.me;
        if let Some(ticket) = ticket.filter(|_| alone && !self.ticket_printed) {
            let invite = match node.chain.guest_list(&self.context.config) {
                Some(_) => "The run is private. To invite others: murmur invite".to_owned(),
                None => {
                    let Standing {
                        ticket: advice,
                        founder,
                        ..
                    } = Standing::of(&node.chain, &self.context.config, &self.me, self.checkup.place);
                    // Gathered friends share the votes at once.
                    let founder = founder.filter(|_| !self.lobby.is_waiting() || node.chain.has_validators());
                    let founder = founder.map(|text| text + "\n").unwrap_or_default();
                    let options = guest_options(&self.dir.own_settings().unwrap_or_default());
                    format!(
                        "Others can join with: murmur join {ticket}{options}\n{advice}\n{founder}For a newer ticket: murmur ticket"
                    )
                }
            };
            self.progress.line(&format!(
                "{invite} --dir {0}\nTo watch the run in a browser: murmur web --dir {0}",
                quoted(self.dir.path())
            ));
            self.ticket_printed = true;
        }
    }
}
