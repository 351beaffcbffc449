//! Collects what the page shows from the peer's event log, records and status file. The amount of data is limited, however long the run is and
//! however many people watch.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coordinatorless::names::Name;
use coordinatorless::store::{Store, StoreError};
use coordinatorless::types::{PeerId, Record, Round};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use super::audience::{Admission, Audience, NO_INVITERS};
use super::view::{PageView, PassedView};
use super::visitors;
use crate::amendments::AmendmentEvent;
use crate::commands::payout::own::OwnMoney;
use crate::events::{Event, Line, RoundTrained, Tail, now};
use crate::health::State;
use crate::news::news;
use crate::peer_dir::PeerDir;
use crate::peer_view::PeerView;

/// How often the files are read.
const POLL: Duration = Duration::from_millis(400);
/// The records are searched for this peer's money after each new one, and after so many seconds.
const MONEY_SECS: u64 = 10;
/// Maximum number of points in a curve. If there are more, each pair of neighbours is merged into one point.
const MOST_POINTS: usize = 2000;
/// Maximum number of news items, and of text samples, that the page can show.
const MOST_NEWS: usize = 100;
const MOST_SAMPLES: usize = 50;
/// Maximum number of updates that wait for a slow watcher. A watcher that misses some gets everything again.
const BEHIND: usize = 64;
/// Maximum number of bytes of records that are read at once.
const RECORD_BYTES: usize = 1 << 20;

/// A line of the event log.
#[derive(Deserialize)]
#[serde(untagged)]
enum Logged {
    Trained(RoundTrained),
    Amendment {
        t: f64,
        #[serde(flatten)]
        event: Box<AmendmentEvent>,
    },
    Line(Box<Line>),
}

/// A message to the page: everything, or only what is new.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Update {
    /// Whether this update replaces all earlier ones.
    is_whole: bool,
    #[serde(flatten)]
    view: PageView,
    /// The last round that this peer has trained.
    #[serde(skip)]
    trained: Option<RoundTrained>,
    /// The members' names and the amendments that have passed. Each is absent if it has not changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    names: Option<BTreeMap<PeerId, Name>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    passed: Option<Vec<PassedView>>,
    /// The last evaluation in the event log.
    held_out: Option<Eval>,
    rounds: Vec<Point>,
    /// Number of rounds that one point should stand for (0 means 1). It doubles whenever points are merged.
    #[serde(skip)]
    span: u64,
    evals: Vec<Eval>,
    samples: VecDeque<Sample>,
    news: VecDeque<News>,
}

/// A point of the curves: one round, or several neighbouring rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
struct Point {
    /// The last round of this point, and the number of its rounds (`rounds`).
    round: u64,
    rounds: u64,
    /// When the last round was decided, in Unix seconds. It is 0 if a round is known only from its record; `secs` and
    /// `sent` then mean nothing.
    t: f64,
    /// The counted tokens of these rounds, and the mean loss over these tokens (`loss`).
    tokens: u64,
    loss: f64,
    /// Number of members whose work counted in the last round.
    members: usize,
    secs: f64,
    /// Bytes that this peer sent. Visitors get 0, and no gradient norm.
    sent: u64,
    /// The last loss on held-out text that was measured in these rounds.
    held_out: Option<f64>,
    /// The last learning rate of these rounds, and their highest gradient norm, so that a spike stays visible.
    learning_rate: Option<f64>,
    gradient_norm: Option<f64>,
}

impl Point {
    fn of_record(record: &Record) -> Self {
        let commits = || record.work().map(|one| &one.commit);
        // A member that had no token to predict states a loss of 0.
        let stated = || commits().filter(|one| one.stated_loss_micros() > 0);
        let micros: f64 = stated()
            .map(|one| one.stated_loss_micros() as f64 * one.tokens as f64)
            .sum();
        Self {
            round: record.slot.round.0,
            rounds: 1,
            tokens: commits().map(|one| one.tokens).sum(),
            loss: micros / 1e6 / stated().map(|one| one.tokens).sum::<u64>().max(1) as f64,
            members: commits().count(),
            ..Self::default()
        }
    }

    fn merged(self, next: Self) -> Self {
        let tokens = self.tokens + next.tokens;
        let loss = (self.loss * self.tokens as f64 + next.loss * next.tokens as f64) / tokens.max(1) as f64;
        Self {
            rounds: self.rounds + next.rounds,
            tokens,
            loss,
            held_out: next.held_out.or(self.held_out),
            learning_rate: next.learning_rate.or(self.learning_rate),
            gradient_norm: self
                .gradient_norm
                .into_iter()
                .chain(next.gradient_norm)
                .reduce(f64::max),
            t: if self.t > 0.0 { next.t } else { 0.0 },
            secs: self.secs + next.secs,
            sent: self.sent + next.sent,
            ..next
        }
    }
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Eval {
    round: u64,
    loss: f64,
}

#[derive(Clone, Debug, Serialize)]
struct Sample {
    round: u64,
    prompt: String,
    text: String,
}

#[derive(Clone, Debug, Serialize)]
struct News {
    t: f64,
    text: String,
    /// Whether only the people who may join can read it. An amendment may name the sources of the text.
    #[serde(skip)]
    is_for_members: bool,
}

impl Update {
    /// Adds what a line of the event log says.
    fn add(&mut self, Line { t, event }: Line, audience: Audience) {
        let is_owner = audience == Audience::Owner;
        // The headline says that the peer starts. It also passes through that state when it stops.
        let is_news = !matches!(&event, Event::Health(health) if health.state == State::Starting);
        let text = if is_owner {
            news(&event).filter(|_| is_news)
        } else {
            visitors::news(&event)
        };
        self.news.extend(text.map(|text| News {
            t,
            text,
            is_for_members: false,
        }));
        let trained = self.trained;
        let trained_in = |round| trained.filter(|trained| trained.round == round);
        match event {
            Event::RoundDecided {
                round,
                tokens,
                loss,
                contributors,
                round_secs,
                bytes_sent,
                ..
            } => self.push(Point {
                round,
                rounds: 1,
                t,
                tokens,
                loss,
                members: contributors.len(),
                secs: round_secs,
                sent: if is_owner { bytes_sent } else { 0 },
                held_out: None,
                learning_rate: trained_in(round).map(|own| own.learning_rate),
                gradient_norm: trained_in(round).filter(|_| is_owner).map(|own| own.gradient_norm),
            }),
            // The curves have no point for the start.
            Event::Eval { round, val_loss, .. } if round > 0 => {
                self.evals.push(*self.held_out.insert(Eval { round, loss: val_loss }));
            }
            Event::Sample { round, prompt, text } => self.samples.push_back(Sample { round, prompt, text }),
            _ => {}
        }
    }

    /// Adds those of `rounds` whose records the peer in `dir` has.
    fn add_records(&mut self, dir: &Path, mut rounds: Range<u64>) -> Result<(), StoreError> {
        let store = Store::open_read_only(dir)?;
        while !rounds.is_empty() {
            let count = u32::try_from(rounds.end - rounds.start).unwrap_or(u32::MAX);
            let records = store.records(Round(rounds.start), count, RECORD_BYTES)?;
            let points = records.iter().map(|one| Point::of_record(&one.record));
            points
                .filter(|point| point.round < rounds.end)
                .for_each(|point| self.push(point));
            rounds.start = records.last().map_or(rounds.end, |last| last.record.slot.round.0 + 1);
        }
        Ok(())
    }

    /// Adds a round. After the peer has changed to another branch (a separate continuation of the run after a split),
    /// round numbers repeat, and the new rounds replace the old ones.
    fn push(&mut self, point: Point) {
        while self.rounds.pop_if(|last| last.round >= point.round).is_some() {
            self.samples.retain(|sample| sample.round < point.round);
        }
        match self.rounds.last_mut().filter(|last| last.rounds < self.span) {
            Some(last) => *last = last.merged(point),
            None => self.rounds.push(point),
        }
        if self.rounds.len() > MOST_POINTS {
            let merged = |pair: &[Point]| pair[1..].iter().fold(pair[0], |one, next| one.merged(*next));
            self.rounds = self.rounds.chunks(2).map(merged).collect();
            self.span = self.span.max(1) * 2;
        }
    }

    /// Adds a later update. Deletes the oldest samples and news if there are too many.
    fn extend(&mut self, later: &Self) {
        // The first update contains the whole log. If the log is long, its points already stand for several rounds
        // each.
        self.span = self.span.max(later.span);
        later.rounds.iter().for_each(|point| self.push(*point));
        for eval in &later.evals {
            let at = self.rounds.partition_point(|point| point.round < eval.round);
            if let Some(point) = self.rounds.get_mut(at) {
                point.held_out = Some(eval.loss);
            }
        }
        self.held_out = later.held_out.or(self.held_out);
        self.trained = later.trained.or(self.trained);
        self.view.clone_from(&later.view);
        self.names = later.names.clone().or(self.names.take());
        self.passed = later.passed.clone().or(self.passed.take());
        self.samples.extend(later.samples.iter().cloned());
        self.samples.drain(..self.samples.len().saturating_sub(MOST_SAMPLES));
        self.news.extend(later.news.iter().cloned());
        self.news.drain(..self.news.len().saturating_sub(MOST_NEWS));
    }

    /// Adds the lines of the event log that follow the update `all`. The records in `dir` supply the rounds that the
    /// log lacks, because the peer was not there or has shortened its log.
    fn read(&mut self, all: &Self, lines: Vec<Logged>, dir: &Path, audience: Audience) {
        // The peer may log an evaluation before the evaluated round. It is repeated until the round has a point.
        let last = all.rounds.last().map_or(0, |point| point.round);
        let early = all.held_out.filter(|eval| eval.round > last);
        self.trained = all.trained;
        for line in lines {
            match line {
                Logged::Trained(trained) => self.trained = Some(trained),
                Logged::Amendment { t, event } => {
                    let is_told = audience == Audience::Owner || visitors::is_news(&event);
                    let text = is_told.then(|| event.in_words(dir, t));
                    self.news.extend(text.map(|text| News {
                        t,
                        text,
                        is_for_members: true,
                    }));
                }
                Logged::Line(line) => {
                    let next = self.rounds.last().map_or(last, |point| point.round) + 1;
                    if let Event::RoundDecided { round, .. } = line.event
                        && round > next
                        && let Err(error) = self.add_records(dir, next..round)
                    {
                        tracing::debug!("no curve before round {round}: {error}");
                    }
                    self.add(*line, audience);
                }
            }
        }
        if let Some(early) = early.filter(|_| !self.rounds.is_empty()) {
            self.evals.insert(0, early);
        }
    }

    fn json(&self) -> Arc<str> {
        // This cannot fail: every field is a plain number, text or list of these.
        serde_json::to_string(self).unwrap_or_default().into()
    }
}

pub type Receiver = broadcast::Receiver<Arc<str>>;

/// Follows a peer's files, and tells all watchers what is new.
pub struct Feed {
    dir: PeerDir,
    audience: Audience,
    all: Mutex<Update>,
    news: broadcast::Sender<Arc<str>>,
}

impl Feed {
    pub fn open(dir: PeerDir, audience: Audience) -> Arc<Self> {
        Arc::new(Self {
            dir,
            audience,
            all: Mutex::new(Update {
                is_whole: true,
                ..Update::default()
            }),
            news: broadcast::Sender::new(BEHIND),
        })
    }

    /// Returns everything so far, and a receiver for all that comes later.
    pub fn watch(&self) -> (Arc<str>, Receiver) {
        let all = self.all();
        (all.json(), self.news.subscribe())
    }

    /// Returns whether the page shows the run's ticket.
    pub fn shows_ticket(&self) -> bool {
        let view = &self.all().view;
        !view.is_private && (self.audience == Audience::Owner || view.may_join)
    }

    /// Returns the last round that this peer has trained.
    pub fn trained(&self) -> Option<RoundTrained> {
        self.all().trained
    }

    /// Makes an update from new lines of the log. Another thread does it, since it may read many records.
    async fn update(&self, lines: Vec<Logged>) -> Update {
        let mut update = Update::default();
        if lines.is_empty() {
            return update;
        }
        let (all, dir, audience) = (self.all().clone(), self.dir.clone(), self.audience);
        let read = tokio::task::spawn_blocking(move || {
            update.read(&all, lines, dir.path(), audience);
            update
        });
        read.await.unwrap_or_default()
    }

    fn all(&self) -> MutexGuard<'_, Update> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the peer's files at regular intervals, and sends all changes to the watchers. Never returns.
    pub async fn follow(&self) {
        let mut tail = Tail::new(self.dir.path());
        let mut first: Option<String> = None;
        let (mut money, mut money_of) = (Vec::new(), None);
        loop {
            let update = self.update(tail.read().unwrap_or_default()).await;
            let peer = PeerView::read(&self.dir);
            // A peer that is joining has no settings yet. It writes them before its first status.
            first = first.or_else(|| {
                let config = self.dir.run_config().ok()?;
                let inviters = config.value("training.steering.inviters");
                Some(inviters.map_or(NO_INVITERS.to_owned(), |list| list.to_string()))
            });
            let admission = Admission::of(&peer, first.as_deref());
            if let Some(status) = peer.status.as_ref().filter(|_| self.audience == Audience::Owner) {
                let moment = Some((status.record, now() as u64 / MONEY_SECS));
                if std::mem::replace(&mut money_of, moment) != moment {
                    money = OwnMoney::read(&self.dir, status.me.id, status.me.points.into());
                }
            }
            self.publish(update, peer, admission, &money);
            tokio::time::sleep(POLL).await;
        }
    }

    /// Adds the peer's state to an update from its log, and sends the update if anything in it is new.
    fn publish(&self, mut update: Update, peer: PeerView, admission: Admission, money: &[OwnMoney]) {
        let may_join = admission.includes(self.audience);
        let mut all = self.all();
        if !may_join {
            // A sample quotes the text. The earlier ones go too, because an amendment may have closed the run.
            update.samples.clear();
            all.samples.clear();
            update.news.retain(|news| !news.is_for_members);
            all.news.retain(|news| !news.is_for_members);
        }
        update.names = Some(peer.names.all()).filter(|names| all.names.as_ref() != Some(names));
        let passed = peer.amendments.passed.iter().filter(|_| may_join).map(PassedView::of);
        update.passed = Some(passed.collect()).filter(|found| all.passed.as_ref() != Some(found));
        update.view = PageView::of(&peer, admission, self.audience, money);
        let is_news = update.view != all.view || !update.news.is_empty() || !update.rounds.is_empty();
        let has_files = update.names.is_some() || update.passed.is_some();
        let has_trained = update.trained.is_some_and(|new| all.trained != Some(new));
        if is_news || has_files || has_trained || !update.samples.is_empty() || !update.evals.is_empty() {
            all.extend(&update);
            // Sends while `all` is locked, so that every new watcher gets this update exactly once. Sending fails if nobody watches.
            let _ = self.news.send(update.json());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::about::About;
    use crate::amendments::OpenAmendment;
    use crate::events::{Status, example_status};
    use crate::health::Health;

    fn round(round: u64, tokens: u64, loss: f64) -> Point {
        Point {
            round,
            rounds: 1,
            t: round as f64,
            tokens,
            loss,
            members: 3,
            secs: 1.0,
            sent: 10,
            ..Point::default()
        }
    }

    fn rounds(points: impl IntoIterator<Item = Point>) -> Update {
        Update {
            rounds: points.into_iter().collect(),
            ..Update::default()
        }
    }

    #[test]
    fn a_long_run_has_few_points_and_loses_no_token() {
        let mut all = Update::default();
        for i in 1..=10_000 {
            all.extend(&rounds([round(i, i, 2.0)]));
        }
        assert!(all.rounds.len() <= MOST_POINTS && all.rounds.len() > MOST_POINTS / 3);
        let early = all.rounds.iter().filter(|point| point.round <= 5000).count();
        assert!(
            early.abs_diff(all.rounds.len() / 2) <= 2,
            "{early} points for the first half"
        );
        assert_eq!(
            all.rounds.iter().map(|point| point.tokens).sum::<u64>(),
            10_000 * 10_001 / 2
        );
        assert_eq!(all.rounds.last().unwrap().round, 10_000);
        assert!(all.rounds.iter().all(|point| (point.loss - 2.0).abs() < 1e-9));
    }

    #[test]
    fn an_evaluation_belongs_to_its_round_also_when_that_is_merged() {
        let mut all = rounds((1..=4).map(|i| round(i, 1, 1.0)));
        let evals = vec![Eval { round: 3, loss: 2.5 }, Eval { round: 9, loss: 1.0 }];
        all.extend(&Update {
            evals,
            ..Update::default()
        });
        assert_eq!(
            all.rounds.iter().map(|point| point.held_out).collect::<Vec<_>>(),
            [None, None, Some(2.5), None]
        );
        assert_eq!(all.rounds[2].merged(all.rounds[3]).held_out, Some(2.5));
    }

    #[test]
    fn an_evaluation_that_is_logged_before_its_round_is_not_lost() {
        let mut all = rounds((1..=4).map(|i| round(i, 1, 1.0)));
        let event = Event::Eval {
            round: 5,
            val_loss: 2.5,
            bits_per_byte: 1.0,
        };
        let evaluated = (Update::default(), vec![Logged::Line(Box::new(Line { t: 0.0, event }))]);
        for (mut update, lines) in [evaluated, (rounds([round(5, 1, 1.0)]), Vec::new())] {
            update.read(&all, lines, Path::new("no peer"), Audience::Owner);
            all.extend(&update);
            assert_eq!(all.held_out.map(|eval| (eval.round, eval.loss)), Some((5, 2.5)));
        }
        assert_eq!(all.rounds[4].held_out, Some(2.5));
    }

    #[test]
    fn merged_rounds_keep_the_last_rate_and_the_highest_norm() {
        let trained = |at, rate, norm| Point {
            learning_rate: Some(rate),
            gradient_norm: Some(norm),
            ..round(at, 1, 1.0)
        };
        let merged = trained(1, 0.2, 9.0)
            .merged(trained(2, 0.1, 1.0))
            .merged(round(3, 1, 1.0));
        assert_eq!((merged.learning_rate, merged.gradient_norm), (Some(0.1), Some(9.0)));
    }

    #[test]
    fn neighbours_merge_to_the_loss_over_their_tokens() {
        let merged = round(1, 100, 4.0).merged(round(2, 300, 2.0));
        assert_eq!(
            (merged.round, merged.tokens, merged.loss, merged.secs),
            (2, 400, 2.5, 2.0)
        );
        assert_eq!(round(1, 0, 0.0).merged(round(2, 0, 0.0)).loss, 0.0);
    }

    #[test]
    fn rounds_of_another_branch_replace_those_after_the_fork() {
        let mut all = rounds((1..=9).map(|i| round(i, 1, 1.0)));
        all.extend(&rounds([round(7, 5, 1.0)]));
        let seen: Vec<u64> = all.rounds.iter().map(|point| point.round).collect();
        assert_eq!(seen, [1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(all.rounds[6].tokens, 5);
    }

    /// Returns all that an audience gets of a peer whose own sentences have the word `HOST`, and whose text has `TEXT`.
    fn shown(audience: Audience, admission: Admission) -> Arc<str> {
        let health = Health {
            state: State::Other,
            text: "HOST".to_owned(),
        };
        let mut peer = PeerView {
            status: Some(Status {
                health: Some(health.clone()),
                ticket: Some("TEXT".to_owned()),
                ..example_status()
            }),
            about: Some(About {
                file_names: vec!["TEXT".to_owned()],
                ..About::default()
            }),
            is_live: true,
            dir: "HOST".into(),
            ..PeerView::default()
        };
        let mut open = OpenAmendment::default();
        (open.refusal, open.motion.reason) = (Some("HOST".to_owned()), "TEXT".to_owned());
        let mut update = Update::default();
        let (id, reason) = (open.motion.id, "HOST".to_owned());
        let lines = [
            AmendmentEvent::Opened(open.motion.clone()),
            AmendmentEvent::Refused { id, reason },
            AmendmentEvent::Closed { id },
        ]
        .map(|event| {
            let mut line = serde_json::to_value(event).unwrap();
            line["t"] = 1.0.into();
            serde_json::from_value(line).unwrap()
        });
        update.read(&Update::default(), lines.into(), &peer.dir, audience);
        peer.amendments.open.push(open);
        for event in [
            Event::Health(health),
            Event::Warning { text: "HOST".into() },
            Event::Stopped { reason: "HOST".into() },
            Event::Sample {
                round: 1,
                prompt: "TEXT".into(),
                text: String::new(),
            },
        ] {
            update.add(Line { t: 0.0, event }, audience);
        }
        let feed = Feed::open(PeerDir::new("no peer"), audience);
        feed.publish(update, peer, admission, &[]);
        feed.watch().0
    }

    #[test]
    fn visitors_get_no_sentence_of_the_host_and_the_text_only_if_they_may_join() {
        let [public, inviting] = [false, true].map(|invites| Audience::Public { invites });
        for (audience, admission, expected) in [
            (Audience::Owner, Admission::Private, [7, 5]),
            (public, Admission::Open, [0, 5]),
            (public, Admission::Friends, [0, 0]),
            (inviting, Admission::Friends, [0, 5]),
            (inviting, Admission::Private, [0, 0]),
            (inviting, Admission::Unknown, [0, 0]),
        ] {
            let page = shown(audience, admission);
            assert_eq!(
                ["HOST", "TEXT"].map(|word| page.matches(word).count()),
                expected,
                "{page}"
            );
            assert_eq!(page.contains("is closed"), admission.includes(audience), "{page}");
            for word in ["his peer", "upload\"", "disk\""] {
                assert_eq!(page.contains(word), audience == Audience::Owner, "{word}: {page}");
            }
        }
    }
}
