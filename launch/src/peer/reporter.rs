//! Reports what a running peer does: `events.jsonl`, `status.json`, and one line per round for the user.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::Ledger;
use coordinatorless::chain::members;
use coordinatorless::net::{Net, stored_addresses};
use coordinatorless::node::NodeStatus;
use coordinatorless::notice::{Missed, Notice};
use coordinatorless::ticket::{PeerAddr, Ticket};
use coordinatorless::types::{Hash, PeerId, RunId, SignedVerdict};
use observer::amendments::AmendmentEvent;
use observer::events::{Event, EventLog, MemberStatus, OwnStatus, Stage, Status, StatusFile, now};
use observer::health::{Facts, Health, Reason, State, disk_health, explain_missed};
use observer::news::event_line;
use observer::output::{Bytes, Progress, quoted};
use observer::peer_dir::{PeerDir, PeerFile};
use observer::sets::SetEval;
use tokio::sync::{mpsc, watch};
use trainer::eval::HeldOut;

mod ending;
mod pace;
mod sets;
mod sizing;
mod traffic;
mod verdicts;

pub(super) use self::ending::ASK_THE_OTHERS;
use self::pace::{Pace, Signs};
use self::sets::SetReport;
use self::traffic::Traffic;
use self::verdicts::Verdicts;
use super::auditor::Evaluation;
use super::context::RunContext;
use super::learning::{Learning, Trouble};
use crate::run_file::StepBounds;

/// Number of rounds over which speeds are averaged.
const PACE_ROUNDS: usize = 16;
/// Time between two reminders that something is wrong.
const REMIND: Duration = Duration::from_secs(300);
/// Maximum number of peers in a ticket.
const TICKET_PEERS: usize = 8;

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
    loss: Option<f64>,
    val_loss: Option<f64>,
    last_round_at: Instant,
    /// (Unix seconds, counted tokens of the run, this peer's points) after each of the last rounds.
    pace: VecDeque<(f64, u64, u128)>,
    /// (Length in seconds, seconds in which this peer trained) of each of the last rounds.
    busy: VecDeque<(f64, f64)>,
    /// Whether the peer trains alone. Then it has no ticket.
    alone: bool,
    /// Whether the ticket was printed. Only the creator of a run prints one.
    ticket_printed: bool,
    /// The first and the last of the rounds to catch up with. Their records were fetched, but are not all applied to
    /// the model yet.
    catch_up: Option<(u64, u64)>,
    /// Bytes received and seconds spent on catching up so far.
    catch_up_cost: (u64, f64),
    /// Whether the user was warned about `--max-disk`.
    warned_of_disk: bool,
    max_disk: Option<u64>,
    /// The other members of the run at the time when this peer last heard one of them. At the start, all peers whose
    /// addresses are stored.
    company: BTreeSet<PeerId>,
    /// When this peer last heard another member, or when it started.
    heard_at: Instant,
    has_relay: bool,
    flow: Traffic,
    has_decided: bool,
    /// Number of rounds in a row that did not count this peer's work, and the reason in the last one (`reason`).
    missed: u64,
    reason: Option<Reason>,
    /// The last amendment that `learning` and `run_pace` know.
    amended: Hash,
    sizing: sizing::Sizing,
    learning: Learning,
    sets: SetReport,
    run_pace: Pace,
    verdicts: Verdicts,
    /// The model's troubles at the last check.
    troubles: Vec<Trouble>,
    /// This peer's health at the last check.
    health: Option<Health>,
    /// When this peer last printed a message about its health.
    told_at: Option<Instant>,
}

impl Reporter {
    pub fn new(
        dir: PeerDir,
        me: PeerId,
        context: Arc<RunContext>,
        net: Net,
        log: EventLog,
        local: &PeerFile,
        alone: bool,
    ) -> Self {
        Self {
            run: context.run(),
            val_loss: Status::read(dir.path()).and_then(|former| former.val_loss),
            company: stored_addresses(dir.path()).iter().map(|addr| addr.id).collect(),
            heard_at: Instant::now(),
            has_relay: local.relay.as_deref() != Some("none"),
            flow: Traffic::default(),
            has_decided: false,
            missed: 0,
            reason: None,
            amended: Hash::default(),
            sizing: Default::default(),
            learning: Learning::open(&context, &dir),
            sets: SetReport::open(&dir),
            run_pace: Pace::new(&context.config.timing, Instant::now()),
            verdicts: Verdicts::default(),
            troubles: Vec::new(),
            health: None,
            told_at: None,
            ticket_printed: false,
            dir,
            me,
            context,
            net,
            log,
            status_file: StatusFile::default(),
            progress: Progress::new(false),
            alone,
            traffic: (0, 0),
            reported_traffic: (0, 0),
            loss: None,
            last_round_at: Instant::now(),
            pace: VecDeque::new(),
            busy: VecDeque::new(),
            catch_up: None,
            catch_up_cost: (0, 0.0),
            warned_of_disk: false,
            max_disk: local.max_disk.map(|limit| limit.0),
        }
    }

    /// Reports until all senders of `notices` are gone. Returns the event log, so that the caller can write its
    /// last line.
    pub async fn run(
        mut self,
        mut notices: mpsc::Receiver<Notice>,
        (mut evals, mut amendments): (mpsc::Receiver<Evaluation>, mpsc::Receiver<AmendmentEvent>),
        mut status: watch::Receiver<Option<NodeStatus>>,
        stage: watch::Receiver<Option<Stage>>,
    ) -> EventLog {
        let mut written = Instant::now() - Duration::from_secs(1);
        loop {
            tokio::select! {
                notice = notices.recv() => match notice {
                    Some(notice) => {
                        self.traffic = self.net.traffic();
                        self.notice(notice);
                    }
                    None => break,
                },
                Some(evaluation) = evals.recv() => self.evaluated(evaluation),
                Some(event) = amendments.recv() => self.amendment(&event),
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
                            None => {}
                        }
                    }
                }
            }
        }
        while let Ok(evaluation) = evals.try_recv() {
            self.evaluated(evaluation);
        }
        let last = status.borrow().clone();
        if let Some(last) = last {
            self.status(&last, None).await;
        }
        self.progress.stage("");
        self.log
    }

    fn evaluated(
        &mut self,
        Evaluation {
            round,
            found,
            sets,
            sample,
        }: Evaluation,
    ) {
        self.val_loss = Some(found.loss);
        self.sets_evaluated(round, found.loss, &sets);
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
        if let Some(line) = event_line(&event, None, &self.progress) {
            self.progress.print(&line.replace(&self.me.short(), "this peer"));
        }
        self.write(event);
    }

    fn write(&mut self, event: Event) {
        if let Err(error) = self.log.write(event) {
            tracing::error!("{error:#}");
        }
    }

    /// Logs the held-out loss of each data set, and judges the model by their mean.
    fn sets_evaluated(&mut self, round: u64, of_main: f64, sets: &[(String, HeldOut)]) {
        for (name, found) in sets {
            let event = SetEval::new(round, name, found.loss, found.bits_per_byte);
            if let Err(error) = self.log.write_other(&event) {
                tracing::error!("{error:#}");
            }
        }
        let losses = sets.iter().map(|(name, found)| (name.clone(), found.loss));
        if let Some((stage, mean)) = self.sets.evaluated(losses.collect(), of_main) {
            self.learning.enter_stage(stage);
            self.learning.evaluated(round, mean, self.loss);
        }
    }

    fn amendment(&mut self, event: &AmendmentEvent) {
        self.progress.note(&event.in_words(self.dir.path(), now()));
        if let Err(error) = self.log.write_other(event) {
            tracing::error!("{error:#}");
        }
    }

    /// Lets health follow the settings of the round after `chain`, and reports another k.
    fn follow_amendments(&mut self, chain: &ChainState) {
        let last = chain.charter().last_id();
        if std::mem::replace(&mut self.amended, last) != last
            && let Ok(settings) = self.context.settings(chain.agreed.branch, chain.agreed.round.next())
        {
            self.run_pace.plan(&settings.config.timing);
            self.learning.follow(&settings.training.schedule, &chain.charter());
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
                self.tell(Event::MemberEvicted { peer, round: round.0, reason: "delivered no work for too long".into() });
            }
            Notice::Left(peer, round) => {
                self.company.remove(&peer);
                self.write(Event::MemberLeft { peer, round: round.0, reason: "said goodbye".into() });
            }
            Notice::Regrouped { branch, round, survivors } => {
                self.tell(Event::Regrouped { branch, round: round.0, survivors });
            }
            Notice::Switched { from, to, fork } => self.warn(format!("switched from branch {from} to branch {to}, which has more votes; the rounds after {fork} are replaced")),
            Notice::PermanentSplit { branch, fork } => self.warn(format!(
                "found branch {branch}, which separated after round {fork}; this peer has been on its own branch for too long to switch"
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
                let evidence = format!("in round {round}: {proof}");
                self.tell(Event::Slashed { member, points, evidence, round: round.0 });
            }
            Notice::DoubleVote { member, round } => self.tell(Event::DoubleVote { member, round: round.0 }),
            Notice::TrainingFailed { round, reason } => {
                self.warn(format!("no contribution to round {round}: {reason}"));
                self.reason = Some(Reason::Failed(reason));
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
        self.count_missed(missed);
        if tokens > 0 {
            self.loss = Some(loss);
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
        if tokens == 0 {
            let why = explain_missed(self.reason.as_ref(), !self.company.is_empty());
            self.progress.note(&format!("no work counted in round {round}: {why}"));
        }
        self.add_catch_up_cost(round.0, sent.1);
        self.last_round_at = Instant::now();
        self.busy.push_back((secs(span), secs(busy)));
        if self.busy.len() > PACE_ROUNDS {
            self.busy.pop_front();
        }
    }

    /// Notes whether a round counted this peer's work. Missed rounds do not matter while the peer is catching up.
    fn count_missed(&mut self, missed: Option<Missed>) {
        if missed.is_some() && self.catch_up.is_some() {
            return;
        }
        self.has_decided = true;
        match missed {
            None => (self.missed, self.reason) = (0, None),
            Some(missed) => {
                self.missed += 1;
                // If training failed, `reason` already has the trainer's message, which says more.
                if missed != Missed::Failed {
                    self.reason = Some(Reason::Missed(missed));
                }
            }
        }
    }

    /// Judges this peer's health, and tells the user if it has changed or has been bad for a while.
    fn judge_health(&mut self, node: &NodeStatus) -> Health {
        let others = |ids: &mut dyn Iterator<Item = PeerId>| ids.filter(|id| *id != self.me).collect::<BTreeSet<_>>();
        let heard = others(&mut node.alive.iter().copied());
        if !heard.is_empty() {
            (self.company, self.heard_at) = (others(&mut node.chain.active()), Instant::now());
        }
        // A joiner may have heard nobody yet.
        let company = &self.company | &others(&mut node.chain.active());
        let (signs, moment) = (Signs::of(node, self.net.blob_traffic()), Instant::now());
        self.run_pace.observe(signs, moment);
        if let Some(health) = ending::of_removed(node, &self.me) {
            return self.tell_of_ending(health);
        }
        if let Some(health) = ending::health(node, &self.context.config, self.run_pace.lacks_votes(moment)) {
            return self.tell_of_ending(disk_health(&self.dir).unwrap_or(health));
        }
        let failures = self.net.failures().into_iter().filter(|(id, _)| company.contains(id));
        let facts = Facts {
            company: company.len(),
            heard: heard.len(),
            silent_secs: self.heard_at.max(self.run_pace.moved_at()).elapsed().as_secs_f64(),
            failures: failures.map(|(_, failure)| failure).collect(),
            has_relay: self.has_relay,
            has_decided: self.has_decided,
            missed: self.missed,
            reason: self.reason.clone(),
            disk: disk_health(&self.dir),
        };
        let mut health = facts.verdict();
        self.run_pace.judge(signs, moment, &mut health);
        let (agreed, verification) = (&node.chain.agreed, &self.context.config.verification);
        let mut troubles = self.learning.judge(agreed.tokens, &mut health);
        self.verdicts
            .count(verification, agreed.round, &agreed.auditable_rounds);
        if let Some(text) = self.verdicts.trouble() {
            health.text = format!("{} {text}", health.text);
            troubles.push(Trouble::FewVerdicts);
        }
        let has_new_trouble = troubles.iter().any(|trouble| !self.troubles.contains(trouble));
        self.troubles = troubles;
        let is_bad = |health: &Health| !matches!(health.state, State::Healthy | State::Starting);
        let was_bad = self.health.as_ref().is_some_and(is_bad);
        let is_news = self.health.as_ref().map(|last| last.state) != Some(health.state);
        let is_due = self.told_at.is_none_or(|at| at.elapsed() >= REMIND);
        if (is_bad(&health) && (is_news || is_due)) || (was_bad && is_news) || has_new_trouble {
            self.progress.note(&health.text);
            self.told_at = Some(Instant::now());
        }
        if is_news || has_new_trouble {
            self.write(Event::Health(health.clone()));
        }
        if let Some((text, is_news)) = self.flow.detour(&self.net) {
            health.text = format!("{} {text}", health.text);
            if is_news {
                self.warn(text);
            }
        }
        self.health = Some(health.clone());
        health
    }

    /// Tells the user each step towards the end of the run, and returns the peer's health.
    fn tell_of_ending(&mut self, health: Health) -> Health {
        let is_same = |last: &Health| *last == health || [last.state, health.state] == [State::DiskFull; 2];
        if !self.health.as_ref().is_some_and(is_same) {
            self.tell(Event::Health(health.clone()));
        }
        self.health.insert(health).clone()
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
        if self
            .pace
            .back()
            .is_none_or(|(_, tokens, points)| (*tokens, *points) != (agreed.tokens, own))
        {
            self.pace.push_back((now(), agreed.tokens, own));
            if self.pace.len() > PACE_ROUNDS {
                self.pace.pop_front();
            }
        }
        let (tokens_per_sec, points_per_sec) = self.paces();
        let addr = PeerAddr::from(&self.net.addr().await);
        let ticket = self.ticket(node, &addr);
        self.sets.update(&self.dir, &self.context, &node.chain);
        self.learning.has_read(self.sets.sets());
        self.follow_amendments(&node.chain);
        let health = self.judge_health(node);
        self.print_ticket_once(node, ticket.as_deref());
        self.flow.show_download(&self.net, &self.progress).await;
        let status = Status {
            run: self.run,
            name: self.context.config.name.clone(),
            branch: agreed.branch,
            round: node.model.map_or(0, |(round, _)| round.0),
            record: agreed.record,
            model_root: node.model.map(|(_, root)| root).unwrap_or_default(),
            loss: self.loss,
            val_loss: self.val_loss,
            tokens: agreed.tokens,
            tokens_per_sec,
            members: members(node),
            has_probation: agreed.has_probation,
            me: OwnStatus {
                id: self.me,
                points: u64::try_from(own).unwrap_or(u64::MAX),
                earning_per_hour: 3600.0 * points_per_sec,
                utilisation: self.utilisation(),
                upload: node.traffic.0,
                download: node.traffic.1,
                disk: node.disk,
                text: self.context.sets().status(self.context.text.status()),
            },
            ticket,
            pid: std::process::id(),
            addresses: addr.direct.iter().map(ToString::to_string).collect(),
            health: Some(health),
            stage,
            updated: now(),
        };
        if let Err(error) = self.status_file.write(self.dir.path(), status) {
            tracing::error!("{error:#}");
        }
        self.watch_disk(node.disk);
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

    /// Returns the run's tokens and this peer's points per second, over the last rounds.
    fn paces(&self) -> (f64, f64) {
        let (Some(first), Some(last)) = (self.pace.front(), self.pace.back()) else {
            return (0.0, 0.0);
        };
        let secs = last.0 - first.0;
        if secs <= 0.0 {
            return (0.0, 0.0);
        }
        (
            last.1.saturating_sub(first.1) as f64 / secs,
            last.2.saturating_sub(first.2) as f64 / secs,
        )
    }

    /// Returns the share of the last rounds that this peer spent training.
    fn utilisation(&self) -> Option<f64> {
        let each = self.busy.iter();
        let (span, busy) = each.fold((0.0, 0.0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        share(busy, span)
    }

    /// Returns a ticket, with which others can join: the hash of the last record (what the members agreed on in a
    /// round), and the addresses of this peer and of other members. Returns `None` if nobody can reach this peer.
    fn ticket(&self, node: &NodeStatus, own: &PeerAddr) -> Option<String> {
        let agreed = &node.chain.agreed;
        if self.alone || (own.direct.is_empty() && own.relay.is_none()) {
            return None;
        }
        let alive = |addr: &PeerAddr| addr.id != self.me && node.alive.contains(&addr.id);
        let known = self.net.known();
        let others = known.iter().map(PeerAddr::from).filter(alive);
        let peers = std::iter::once(own.clone()).chain(others).take(TICKET_PEERS).collect();
        Some(
            Ticket {
                run: self.run,
                checkpoint: (agreed.branch, agreed.round, agreed.record),
                peers,
            }
            .to_string(),
        )
    }

    /// Prints the ticket once if this peer has created the run. `ticket` is `None` until others can reach this peer.
    fn print_ticket_once(&mut self, node: &NodeStatus, ticket: Option<&str>) {
        let alone = self.context.config.genesis.len() == 1 && self.context.config.genesis[0].id == self.me;
        if let Some(ticket) = ticket.filter(|_| alone && !self.ticket_printed) {
            let invite = match node.chain.guest_list(&self.context.config) {
                Some(_) => "The run is private. To invite others: murmur invite".to_owned(),
                None => format!("Others can join with: murmur join {ticket}\nFor a newer ticket: murmur ticket"),
            };
            self.progress.line(&format!(
                "{invite} --dir {0}\nTo watch the run in a browser: murmur web --dir {0}",
                quoted(self.dir.path())
            ));
            self.ticket_printed = true;
        }
    }
}

/// Converts operations per microsecond to billions per second.
fn gflops(proven: u64) -> f64 {
    proven as f64 / 1000.0
}

fn share(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.0).then(|| part / whole)
}

fn points(ledger: &Ledger, id: &PeerId) -> u128 {
    ledger
        .get(id)
        .map_or(0, |account| account.provisional_points().saturating_add(account.vested))
}

fn members(node: &NodeStatus) -> Vec<MemberStatus> {
    let (agreed, ledger) = (&node.chain.agreed, &node.chain.ledger);
    let total: u64 = node.weights.iter().map(|(_, weight)| weight).sum();
    let weight = |id: &PeerId| {
        node.weights
            .iter()
            .find(|(voter, _)| voter == id)
            .map_or(0, |(_, weight)| *weight)
    };
    let members = agreed
        .members
        .iter()
        .filter(|member| member.status == members::MemberStatus::Active);
    members
        .map(|member| {
            let last_round = member.work.last().map(|(round, _)| round.0);
            let state = if node.alive.contains(&member.id) {
                "training"
            } else {
                "silent"
            };
            MemberStatus {
                id: member.id,
                weight: weight(&member.id) as f64 / total.max(1) as f64,
                tokens: ledger.get(&member.id).map_or(0, |account| account.tokens),
                points: u64::try_from(points(ledger, &member.id)).unwrap_or(u64::MAX),
                last_round,
                gflops: (member.proven_speed > 0).then(|| gflops(member.proven_speed)),
                state: state.into(),
            }
        })
        .collect()
}
