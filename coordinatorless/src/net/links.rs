//! Links to members, which carry votes, proposals, commits (descriptions of finished work) and heartbeats.
//!
//! Two members share one QUIC connection with one long-lived stream in each direction. Both dial, with growing pauses.
//! If both succeed at the same time, both keep the connection that the peer with the smaller id dialled. Otherwise the
//! newer connection replaces the older, since a peer dials again only after it has lost the older one.
//!
//! A peer that sends too much is slowed down: this module reads on only when the driver (the node's event loop) has
//! room for the last frame. All frames that wait for the driver have at most [`WAITING_BYTES`] together. Each peer has
//! its own queue of outgoing frames, so a slow peer does not delay the others.
//!
//! Anybody may open a link, since a new peer asks to join over it. A peer that is not a member is a stranger. A
//! stranger's long frames are skipped, and all strangers together may send [`STRANGER_FRAMES`] a second, so the driver
//! always has time for members.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use iroh::endpoint::{Connection, ConnectionError, RecvStream};
use iroh::protocol::{AcceptError, ProtocolHandler};
use iroh::{Endpoint, PublicKey, TransportAddr};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::NetEvent;
use super::bandwidth::Rate;
use super::book::Book;
use super::dial::{DialError, dial};
use super::endpoint::{Gate, address, peer_id, public_key};
use super::frames::{FRAME, Kind, MAX_STRANGER_FRAME, ReadEnd, read_frame, write_frame};
use super::queue::Queue;
use crate::types::PeerId;
use crate::wire::MAX_FRAME;

/// Maximum number of strangers with a link or a queue of frames. Further strangers are refused.
const MAX_STRANGER_LINKS: usize = 256;
/// Maximum size in bytes of all frames that wait for the driver. Frames can wait because a fast link delivers them
/// faster than the driver checks them.
const WAITING_BYTES: usize = 64 << 20;
/// Maximum number of frames that all strangers together may send in a second: four for each of [`MAX_STRANGERS`]
/// connections. Verifying so many takes a twentieth of a CPU core's time. A new peer sends two a second.
///
/// [`MAX_STRANGERS`]: super::endpoint::MAX_STRANGERS
const STRANGER_FRAMES: u64 = 512;
/// The first and the longest pause between two dials.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// This peer checks each link once a second. After [`Link::is_misled`] was true in this many checks in a row, it closes
/// the link and dials again. If that does not help, it does so again after twice as many checks, and so on.
const MISLED: u32 = 4;
/// Timeout of one dial.
const DIAL: Duration = Duration::from_secs(4);
/// Two connections made within this time count as dialled at the same time.
const AT_ONCE: Duration = Duration::from_secs(3);
/// How long a replaced connection is still read.
const GRACE: Duration = Duration::from_secs(4);
/// How long a shutdown waits for queued frames.
const GOODBYE: Duration = Duration::from_secs(1);
/// How long a stranger is dialled to deliver a frame.
const DIAL_STRANGER: Duration = Duration::from_secs(10);
/// How long the reason of a failed dial is kept. The protocol contacts absent peers in turn, and each of them is
/// dialled at least once in this time.
const REMEMBERED: Duration = Duration::from_secs(60);
/// Maximum number of peers whose failures are remembered.
const MAX_FAILURES: usize = 256;
/// How long a new link may take to find a direct path.
const PUNCHING: Duration = Duration::from_secs(10);

/// All links of this peer. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct Links {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    endpoint: Endpoint,
    me: PeerId,
    alpn: Vec<u8>,
    book: Arc<Book>,
    gate: Gate,
    /// Limits how many frames a second this peer reads from all strangers together.
    strangers: Rate,
    /// A permit for each byte of frames that may still wait for the driver.
    waiting: Arc<Semaphore>,
    events: mpsc::Sender<NetEvent>,
    links: Mutex<BTreeMap<PeerId, Arc<Link>>>,
    /// Peers that could not be reached, with the time of the last attempt.
    failures: Mutex<BTreeMap<PeerId, (Instant, DialError)>>,
    stop: CancellationToken,
    tasks: TaskTracker,
    /// Tells the tasks that write to links to send what is queued, then stop.
    drain: CancellationToken,
    writers: TaskTracker,
    dropped: AtomicU64,
    serial: AtomicU64,
}

/// The link to one peer.
#[derive(Debug)]
struct Link {
    peer: PeerId,
    queue: Queue,
    member: AtomicBool,
    dialling: AtomicBool,
    /// If the peer is a stranger, it is dialled until this time.
    until: Mutex<Option<Instant>>,
    current: Mutex<Option<Current>>,
    lost: Notify,
    /// Whether the last report to the driver said that the link is up.
    reported: tokio::sync::Mutex<bool>,
}

/// The connection that frames are written to.
#[derive(Debug)]
struct Current {
    connection: Connection,
    dialled: bool,
    since: Instant,
    serial: u64,
    /// Tells this connection's writer to stop. The next connection's writer takes over the queue.
    retire: CancellationToken,
}

impl Link {
    fn new(peer: PeerId) -> Self {
        Self {
            peer,
            queue: Queue::default(),
            member: AtomicBool::new(false),
            dialling: AtomicBool::new(false),
            until: Mutex::default(),
            current: Mutex::default(),
            lost: Notify::new(),
            reported: tokio::sync::Mutex::default(),
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<Current>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connected(&self) -> bool {
        self.current().is_some()
    }

    /// The key and the socket address of the peer, unless the connection goes through a relay.
    fn remote(&self) -> Option<(PublicKey, SocketAddr)> {
        let current = self.current();
        let connection = &current.as_ref()?.connection;
        let paths = connection.paths();
        let direct = paths.iter().find(|path| path.is_selected())?;
        match direct.remote_addr() {
            TransportAddr::Ip(at) => Some((connection.remote_id(), *at)),
            _ => None,
        }
    }

    /// Returns whether the endpoint opens new connections to this peer at another address than the link uses.
    ///
    /// The endpoint chooses one address for all connections to a peer. It keeps an old address if the process there
    /// ends while another process with the same key is already connected from a new address. That happens after a quick
    /// restart, or when a peer's directory was copied.
    fn is_misled(&self) -> bool {
        let current = self.current();
        let Some(current) = current.as_ref() else { return false };
        let paths = current.connection.paths();
        !paths.is_empty() && !paths.iter().any(|path| path.is_selected())
    }

    /// Returns whether the link still goes through a relay after [`PUNCHING`].
    fn is_relayed(&self) -> bool {
        let current = self.current();
        let settled = current.as_ref().filter(|current| current.since.elapsed() >= PUNCHING);
        settled.is_some_and(|current| {
            let paths = current.connection.paths();
            paths.iter().any(|path| path.is_selected() && path.is_relay())
        })
    }

    /// How long the link has been up.
    fn age(&self) -> Option<Duration> {
        self.current().as_ref().map(|current| current.since.elapsed())
    }

    fn wanted(&self) -> bool {
        let until = *self.until.lock().unwrap_or_else(PoisonError::into_inner);
        self.member.load(Ordering::Relaxed) || until.is_some_and(|until| Instant::now() < until)
    }
}

impl Links {
    /// `alpn` is the name of the protocol for links. It contains the version and the run.
    pub fn new(
        endpoint: Endpoint,
        alpn: Vec<u8>,
        book: Arc<Book>,
        gate: Gate,
        events: mpsc::Sender<NetEvent>,
        stop: CancellationToken,
    ) -> Self {
        let me = peer_id(endpoint.id());
        let shared = Shared {
            endpoint,
            me,
            alpn,
            book,
            gate,
            strangers: Rate::new(STRANGER_FRAMES),
            waiting: Arc::new(Semaphore::new(WAITING_BYTES)),
            events,
            links: Mutex::default(),
            failures: Mutex::default(),
            stop,
            tasks: TaskTracker::new(),
            drain: CancellationToken::new(),
            writers: TaskTracker::new(),
            dropped: AtomicU64::new(0),
            serial: AtomicU64::new(0),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Keeps a link to each of these peers. For peers that the last call named and this call does not, drops the
    /// waiting frames, and closes the connection if this peer dialled it.
    pub fn set_members(&self, members: &[PeerId]) {
        let mut links = self.shared.links();
        for link in links.values().filter(|link| !members.contains(&link.peer)) {
            if link.member.swap(false, Ordering::Relaxed) {
                link.queue.clear();
                self.shared.close_if_dialled(link);
            }
        }
        prune(&mut links);
        for &peer in members.iter().filter(|&&peer| peer != self.shared.me) {
            let link = links.entry(peer).or_insert_with(|| Arc::new(Link::new(peer)));
            link.member.store(true, Ordering::Relaxed);
            self.shared.dial(link);
        }
    }

    /// Queues a message for every peer that the last [`Links::set_members`] named.
    pub fn broadcast(&self, frame: &Bytes) {
        for link in self
            .shared
            .links()
            .values()
            .filter(|link| link.member.load(Ordering::Relaxed))
        {
            self.shared.push(link, Kind::Message, frame.clone());
        }
    }

    /// Queues an address card for every peer with a link.
    pub fn send_card(&self, card: &Bytes) {
        for link in self.shared.links().values().filter(|link| link.connected()) {
            self.shared.push(link, Kind::Card, card.clone());
        }
    }

    /// Queues a message for one peer, and dials it if it is a stranger.
    pub fn send(&self, peer: PeerId, frame: Bytes) {
        let mut links = self.shared.links();
        if peer == self.shared.me || !self.shared.has_room(&mut links, &peer) {
            self.shared.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let link = links.entry(peer).or_insert_with(|| Arc::new(Link::new(peer)));
        *link.until.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now() + DIAL_STRANGER);
        self.shared.push(link, Kind::Message, frame);
        self.shared.dial(link);
    }

    /// Closes the link to this peer, if there is one.
    pub fn close(&self, peer: &PeerId) {
        let link = self.shared.links().get(peer).cloned();
        if let Some(current) = link
            .as_ref()
            .and_then(|link| link.current().as_ref().map(|now| now.connection.clone()))
        {
            current.close(1u32.into(), b"too many invalid messages");
        }
    }

    pub fn connected(&self) -> Vec<PeerId> {
        self.shared
            .links()
            .values()
            .filter(|link| link.connected())
            .map(|link| link.peer)
            .collect()
    }

    pub fn relayed(&self) -> Vec<PeerId> {
        let links = self.shared.links();
        links
            .values()
            .filter(|link| link.is_relayed())
            .map(|link| link.peer)
            .collect()
    }

    /// Why the last attempt to reach a peer failed, for each peer without a link that was dialled lately.
    pub fn failures(&self) -> Vec<(PeerId, DialError)> {
        let connected = self.connected();
        let failures = self.shared.failures();
        failures
            .iter()
            .filter(|(peer, (at, _))| at.elapsed() < REMEMBERED && !connected.contains(peer))
            .map(|(peer, (_, error))| (*peer, error.clone()))
            .collect()
    }

    /// Frames dropped because a queue was full or the peer was not connected.
    pub fn dropped(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Sends queued frames for at most [`GOODBYE`], closes every link and waits for the tasks.
    pub async fn shutdown(&self) {
        self.shared.drain.cancel();
        self.shared.writers.close();
        let _ = timeout(GOODBYE, self.shared.writers.wait()).await;
        self.shared.stop.cancel();
        for link in self.shared.links().values() {
            if let Some(current) = link.current().take() {
                current.connection.close(0u32.into(), b"goodbye");
            }
        }
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}

impl ProtocolHandler for Links {
    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        let peer = peer_id(connection.remote_id());
        let link = {
            let mut links = self.shared.links();
            if self.shared.stop.is_cancelled() || !self.shared.has_room(&mut links, &peer) {
                connection.close(2u32.into(), b"too many peers");
                return Ok(());
            }
            links.entry(peer).or_insert_with(|| Arc::new(Link::new(peer))).clone()
        };
        self.shared.adopt(&link, connection.clone(), false).await;
        connection.closed().await;
        Ok(())
    }
}

impl Shared {
    fn links(&self) -> MutexGuard<'_, BTreeMap<PeerId, Arc<Link>>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<PeerId, (Instant, DialError)>> {
        self.failures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note_failure(&self, peer: PeerId, error: DialError) {
        tracing::debug!(peer = %peer.short(), %error, "dial failed");
        let mut failures = self.failures();
        failures.retain(|_, (at, _)| at.elapsed() < REMEMBERED);
        if failures.len() < MAX_FAILURES || failures.contains_key(&peer) {
            failures.insert(peer, (Instant::now(), error));
        }
    }

    /// Returns whether `peer` may have a link: it has one, it is a member, or there are not too many strangers.
    fn has_room(&self, links: &mut BTreeMap<PeerId, Arc<Link>>, peer: &PeerId) -> bool {
        if links.contains_key(peer) || self.gate.is_member(peer) {
            return true;
        }
        prune(links);
        let strangers = links.values().filter(|link| !link.member.load(Ordering::Relaxed));
        strangers.count() < MAX_STRANGER_LINKS
    }

    fn push(&self, link: &Link, kind: Kind, frame: Bytes) {
        if frame.len() > MAX_FRAME {
            tracing::error!(bytes = frame.len(), "a frame is too long and was not sent");
            return;
        }
        self.dropped.fetch_add(link.queue.push(kind, frame), Ordering::Relaxed);
    }

    fn close_if_dialled(&self, link: &Link) {
        if let Some(current) = link.current().as_ref().filter(|current| current.dialled) {
            current.connection.close(0u32.into(), b"no longer a member");
        }
    }

    /// Starts a task that dials the peer, unless one is running. The caller must hold the lock on `links`, because
    /// [`dialler`] decides under this lock whether to end.
    fn dial(self: &Arc<Self>, link: &Arc<Link>) {
        if !link.dialling.swap(true, Ordering::Relaxed) {
            self.tasks.spawn(
                self.stop
                    .clone()
                    .run_until_cancelled_owned(dialler(self.clone(), link.clone())),
            );
        }
    }

    /// Decides, by the rule in the module's documentation, whether this peer now writes to a new connection. If not, it
    /// only reads from it.
    async fn adopt(self: &Arc<Self>, link: &Arc<Link>, connection: Connection, dialled: bool) {
        let serial = self.serial.fetch_add(1, Ordering::Relaxed);
        let retire = CancellationToken::new();
        let used = {
            let mut current = link.current();
            let at_once = current
                .as_ref()
                .is_some_and(|now| now.dialled != dialled && now.since.elapsed() < AT_ONCE);
            let by_smaller = dialled == (self.me < link.peer);
            let used = !at_once || by_smaller;
            if used {
                let since = Instant::now();
                let next = Current {
                    connection: connection.clone(),
                    dialled,
                    since,
                    serial,
                    retire: retire.clone(),
                };
                if let Some(last) = current.replace(next) {
                    last.retire.cancel();
                    self.close_later(last.connection);
                }
            }
            used
        };
        self.failures().remove(&link.peer);
        self.note_address(link);
        if used {
            for card in self.cards().await {
                self.push(link, Kind::Card, card);
            }
            self.writers
                .spawn(write(connection.clone(), link.clone(), retire, self.drain.clone()));
        } else {
            self.close_later(connection.clone());
        }
        self.tasks.spawn(read(self.clone(), link.clone(), connection, serial));
        self.report_state(link).await;
    }

    /// Stores the peer's current address in the address book. The address may change while a connection is open: the
    /// connection may switch from a relay to a direct path, or the peer may move to another network.
    fn note_address(&self, link: &Link) {
        if let Some((key, at)) = link.remote() {
            self.book.reached(key, at);
        }
    }

    /// Tells the driver if the link went up or down since the last report. The lock keeps the reports in order.
    async fn report_state(&self, link: &Link) {
        let mut reported = link.reported.lock().await;
        let connected = link.connected();
        if *reported != connected {
            *reported = connected;
            let event = if connected {
                NetEvent::Connected(link.peer)
            } else {
                NetEvent::Disconnected(link.peer)
            };
            self.emit(event).await;
        }
    }

    async fn cards(&self) -> Vec<Bytes> {
        let own = self.book.own_card(&address(&self.endpoint).await);
        std::iter::once(own).chain(self.book.cards()).map(Bytes::from).collect()
    }

    fn close_later(&self, connection: Connection) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let _ = timeout(GRACE, stop.cancelled()).await;
            connection.close(0u32.into(), b"another connection is used");
        });
    }

    async fn emit(&self, event: NetEvent) {
        // Sending fails only if the driver has stopped.
        let _ = self.stop.run_until_cancelled(self.events.send(event)).await;
    }

    async fn reject(&self, from: PeerId, kind: &'static str, reason: String) {
        self.emit(NetEvent::Rejected { from, kind, reason }).await;
    }

    /// Waits until the frames that wait for the driver leave room for `frame` in [`WAITING_BYTES`]. The frame takes up
    /// this room until the returned bytes are dropped. Returns `None` if the network stops.
    async fn hold(&self, frame: Bytes) -> Option<Bytes> {
        let permit = self.waiting.clone().acquire_many_owned(frame.len() as u32);
        let permit = self.stop.run_until_cancelled(permit).await?.ok()?;
        Some(Bytes::from_owner(Held { frame, _permit: permit }))
    }

    /// Handles the end of the connection with the number `serial`.
    async fn lost(&self, link: &Link, serial: u64) {
        let was_used = link.current().take_if(|current| current.serial == serial);
        let Some(current) = was_used else { return };
        current.retire.cancel();
        // Code 0 is no failure: the peer stopped, or does not need this connection any more.
        if let Some(ConnectionError::ApplicationClosed(close)) = current.connection.close_reason()
            && close.error_code != 0u32.into()
        {
            self.note_failure(link.peer, ConnectionError::ApplicationClosed(close).into());
        }
        link.lost.notify_waiters();
        self.report_state(link).await;
    }
}

/// Removes the links of peers that this peer need not reach, unless a task uses them. A link in use must stay: with a
/// second [`Link`] to the same peer, this peer would open a second connection, and the other side would close the
/// first, again and again.
fn prune(links: &mut BTreeMap<PeerId, Arc<Link>>) {
    links.retain(|_, link| link.wanted() || Arc::strong_count(link) > 1);
}

/// Dials a peer whenever it has no connection, until [`Link::wanted`] is false. The pauses between dials grow until a
/// connection has lasted for some seconds, since a peer may accept a connection and close it at once.
async fn dialler(shared: Arc<Shared>, link: Arc<Link>) {
    let Ok(key) = public_key(link.peer) else { return };
    let (mut pause, mut misled) = (BACKOFF.0, 0);
    if link.peer < shared.me {
        // The peer with the smaller id dials first, so that the other usually need not.
        tokio::time::sleep(BACKOFF.0 / 2).await;
    }
    loop {
        if let Some(age) = link.age() {
            if age >= BACKOFF.1 {
                pause = BACKOFF.0;
            }
            shared.note_address(&link);
            misled = if link.is_misled() { misled + 1 } else { 0 };
            if misled >= MISLED && misled.is_power_of_two() {
                // Once the connection is closed, this task dials again, and the endpoint chooses an address anew.
                tracing::debug!(peer = %link.peer.short(), "a link is renewed: new connections go to an old address");
                if let Some(current) = link.current().as_ref() {
                    current.connection.close(0u32.into(), b"another connection is needed");
                }
            }
            let _ = timeout(Duration::from_secs(1), link.lost.notified()).await;
        } else {
            match dial(&shared.endpoint, key, &shared.alpn, DIAL).await {
                Ok(connection) => shared.adopt(&link, connection, true).await,
                Err(error) => shared.note_failure(link.peer, error),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(BACKOFF.1);
        }
        let mut links = shared.links();
        if !link.wanted() {
            link.dialling.store(false, Ordering::Relaxed);
            drop(link);
            return prune(&mut links);
        }
    }
}

/// Writes queued frames until the connection ends, another one replaces it, or a shutdown has emptied the queue.
async fn write(connection: Connection, link: Arc<Link>, retire: CancellationToken, drain: CancellationToken) {
    let Ok(mut stream) = connection.open_uni().await else {
        return;
    };
    loop {
        let next = tokio::select! {
            () = retire.cancelled() => break,
            _ = connection.closed() => return,
            () = drain.cancelled() => link.queue.try_pop(),
            frame = link.queue.pop() => Some(frame),
        };
        let Some((kind, frame)) = next else { break };
        match timeout(FRAME, write_frame(&mut stream, kind, frame)).await {
            Ok(Ok(())) => {}
            // The peer accepted no data for too long.
            _ => return connection.close(3u32.into(), b"too slow"),
        }
    }
    if stream.finish().is_ok() {
        // Closing the connection at once would discard unacknowledged data.
        let _ = timeout(GOODBYE, stream.stopped()).await;
    }
}

/// Reads frames until the connection ends. Reads one stream at a time, so that a peer occupies memory for one frame at
/// most.
async fn read(shared: Arc<Shared>, link: Arc<Link>, connection: Connection, serial: u64) {
    let read_all = async {
        while let Ok(mut stream) = connection.accept_uni().await {
            if let ReadEnd::Rejected(kind, reason) = read_stream(&shared, &link, &mut stream).await {
                connection.close(1u32.into(), reason.as_bytes());
                shared.reject(link.peer, kind, reason).await;
            }
        }
    };
    // A closed connection keeps the data that has arrived. A stranger's frames are read slowly, so a megabyte of empty
    // frames would otherwise stay in memory for hours.
    let give_up = async {
        connection.closed().await;
        tokio::time::sleep(GRACE).await;
    };
    tokio::select! {
        () = read_all => {}
        () = give_up => {}
    }
    shared.lost(&link, serial).await;
}

async fn read_stream(shared: &Shared, link: &Link, stream: &mut RecvStream) -> ReadEnd {
    loop {
        let is_stranger = !shared.gate.is_member(&link.peer);
        if is_stranger {
            shared.strangers.take(1).await;
        }
        let (kind, frame) = match read_frame(stream, is_stranger).await {
            Ok(Some(frame)) => frame,
            Ok(None) => {
                let reason = format!("a stranger's frame of more than {MAX_STRANGER_FRAME} bytes was skipped");
                shared.reject(link.peer, "frame", reason).await;
                continue;
            }
            Err(end) => return end,
        };
        match kind {
            Some(Kind::Message) => {
                let Some(bytes) = shared.hold(frame).await else {
                    return ReadEnd::Closed;
                };
                let from = link.peer;
                shared.emit(NetEvent::Frame { from, bytes }).await
            }
            Some(Kind::Card) => {
                if let Err(reason) = shared.book.learn(&frame) {
                    return ReadEnd::Rejected("address", reason);
                }
            }
            // A later release of the same protocol may send further kinds of frame.
            None => {}
        }
        if shared.stop.is_cancelled() {
            return ReadEnd::Closed;
        }
    }
}

/// A frame that waits for the driver, with the permits for its bytes ([`WAITING_BYTES`]).
struct Held {
    frame: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}
