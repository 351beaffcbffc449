//! A peer's network, over iroh. Messages and requests from other peers arrive as [`NetEvent`]s on one bounded channel.
//! To send, call the methods of [`Net`].
//!
//! | file | contents |
//! |---|---|
//! | `endpoint.rs` | the UDP socket; limits for strangers |
//! | `congestion.rs` | how fast a connection sends |
//! | `door.rs` | keeps strangers out of a private run |
//! | `book.rs` | the address book; how peers find each other after their addresses changed |
//! | `dial.rs` | dials a peer by its key, or says why the peer cannot be reached |
//! | `lookup.rs` | addresses that peers publish on iroh's servers or on a DHT |
//! | `nearby.rs` | finds peers in the local network |
//! | `scope.rs` | public and private addresses |
//! | `reach.rs` | which private addresses are worth a packet |
//! | `obstacle.rs` | why a path is relayed |
//! | `https.rs` | trusted certificates; the proxy |
//! | `links.rs` | one lasting connection to each member |
//! | `frames.rs` | the format of frames on a link |
//! | `queue.rs` | the frames that wait to be sent on a link |
//! | `pool.rs` | the connections for requests and blobs |
//! | `stale.rs` | closes the connections to a peer's earlier process |
//! | `pace.rs` | ends a transfer when its bytes stop arriving |
//! | `gossip.rs` | announcements to the whole run |
//! | `requests.rs` | a request to one peer, and its response |
//! | `introductions.rs` | new peers find each other, and share a download |
//! | `blobs.rs` | contributions and snapshots, addressed by hash |
//! | `data.rs` | blocks (parts) of the data set that the run trains on |
//! | `transfers.rs` | the methods for both |
//! | `moves.rs` | announces new addresses |
//! | `visitor.rs` | asks peers without taking part in their run |
//! | `bandwidth.rs` | bandwidth limits; bytes sent and received |
//! | `shutdown.rs` | closes the network within a time limit |
//! | `relay.rs` | a relay server for peers that cannot be dialled |
//!
//! Public functions return boxed futures, so that their bodies are compiled once, in this crate. Otherwise every crate
//! that calls such a function compiles its body again, which took minutes.
//!
//! A *frame* is one encoded message. A *link* is a lasting connection that carries frames. A *stranger* is a peer that
//! is not a member of the run. This module does not decode frames. It trusts no peer: it checks lengths before it
//! allocates memory, and reports peers that break the transport's rules as [`NetEvent::Rejected`].

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use iroh::address_lookup::MemoryLookup;
use iroh::protocol::Router;
use iroh::{Endpoint, EndpointAddr};
use iroh_gossip::net::Gossip;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::notice::printable;
use crate::pass::{Guest, Refusal};
use crate::types::{PeerId, RunId};
use crate::wire::PEER_VERSION;

mod bandwidth;
mod blobs;
mod book;
mod congestion;
mod data;
mod dial;
mod door;
mod endpoint;
mod frames;
mod gossip;
mod https;
mod introductions;
mod links;
mod lookup;
mod moves;
mod nearby;
mod obstacle;
mod pace;
mod pool;
mod queue;
mod reach;
mod relay;
mod requests;
mod scope;
mod shutdown;
mod stale;
mod transfers;
mod visitor;

pub use blobs::{BlobsAtRest, FetchCounters, FetchError, HashedFile};
pub use book::stored_addresses;
pub use data::{ReadBlock, ReadSetBlock};
pub use dial::DialError;
pub use door::{Access, Admission};
pub(crate) use frames::FRAME_HEADER;
pub use https::{authorities, dns_resolver, proxy_for};
pub use obstacle::Obstacle;
pub use pace::Pace;
pub(crate) use pace::keeps_pace;
pub use relay::{RelayCertificate, RelayServer};
pub use requests::{Request, Response, SnapshotInfo, StatusInfo};
pub use visitor::Visitor;

use bandwidth::{Meter, Rate, Upload};
use blobs::Blobs;
use book::Book;
use data::DataServer;
use dial::TellVersion;
use door::Door;
use endpoint::Gate;
use gossip::Announcer;
use links::Links;
use pool::Pool;
use requests::{AnswerPast, Answerer, PastServer};

/// Maximum number of events that wait for the node's event loop (the driver). While the channel is full, this peer
/// reads no more messages, so their senders have to wait.
const EVENTS: usize = 1024;

/// The relays that a peer uses (`--relay`).
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Relay {
    /// No relay and no address lookup: direct addresses only.
    #[default]
    None,
    /// iroh's public relays and address lookup.
    Default,
    /// The relay at this URL. Nothing else of iroh's infrastructure is used: tickets and peers provide addresses.
    Url(String),
}

#[derive(Clone, Debug)]
pub struct NetConfig {
    /// The peer's ed25519 secret key. The public key is the peer's id.
    pub secret: [u8; 32],
    /// The run's id. A peer of another run cannot send messages or requests to this peer.
    pub run: RunId,
    /// The address to listen on. `None` means any port on all interfaces; tests pass `127.0.0.1:0`.
    pub bind: Option<SocketAddr>,
    pub relay: Relay,
    /// If set, this peer publishes its address on a DHT (distributed hash table) and looks up other peers there. The
    /// list names the DHT nodes to contact first, as `host:port`. If it is empty, they are those of BitTorrent's public
    /// DHT.
    pub dht: Option<Vec<String>>,
    /// The peer's directory, for the blobs, the addresses of other peers, and the last port.
    pub dir: PathBuf,
    /// Maximum number of bytes that this peer sends per second as blobs and blocks of the data set. `None`: no limit.
    pub max_upload: Option<u64>,
    /// Maximum number of bytes that this peer receives per second as blobs and blocks of the data set. `None`: no
    /// limit.
    pub max_download: Option<u64>,
    /// Addresses of other peers, from a ticket or the settings. Addresses that an earlier start stored are in `dir`.
    pub known: Vec<EndpointAddr>,
}

/// An event from the network.
#[derive(Debug)]
pub enum NetEvent {
    /// A message from another peer, not yet decoded or verified.
    Frame {
        /// The peer that delivered the message. It may have forwarded the message for the author.
        from: PeerId,
        /// At most [`wire::MAX_FRAME`](crate::wire::MAX_FRAME) bytes.
        bytes: Bytes,
    },
    /// This peer has a new link to another peer.
    Connected(PeerId),
    /// The link to a peer is lost.
    Disconnected(PeerId),
    /// A request of another peer. If `reply` is dropped, the peer receives [`Response::Unknown`].
    Request {
        from: PeerId,
        request: Request,
        reply: oneshot::Sender<Response>,
    },
    /// A peer broke a rule of the transport.
    Rejected {
        from: PeerId,
        /// The kind of message that was refused: `"frame"`, `"request"` and so on.
        kind: &'static str,
        reason: String,
    },
}

/// Why a network operation failed.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// Another process listens on this port.
    #[error("port {} of {} is taken: stop the other process, or choose another with --bind", address.port(), address.ip())]
    PortTaken { address: SocketAddr },
    /// The socket could not be opened.
    #[error("the network cannot be opened: {0}")]
    Bind(String),
    #[error("{found:?} is not the URL of a relay: expected, for example, http://host:3340")]
    BadRelay { found: String },
    /// The id is not an ed25519 key.
    #[error("{peer} is not the id of a peer")]
    NotAPeer { peer: PeerId },
    /// The blob store failed.
    #[error("blobs in {}: {reason}", folder.display())]
    Blobs { folder: PathBuf, reason: String },
    #[error("gossip: {0}")]
    Gossip(String),
    /// The peer did not respond in time.
    #[error("{} did not respond within {limit:?}", peer.short())]
    Timeout { peer: PeerId, limit: Duration },
    /// The peer could not be dialled.
    #[error("{} cannot be reached: {error}", peer.short())]
    Dial { peer: PeerId, error: DialError },
    /// The connection broke.
    #[error("{} cannot be reached: {reason}", peer.short())]
    Unreachable { peer: PeerId, reason: String },
    /// The peer's response cannot be decoded, or exceeds a limit.
    #[error("{} sent an invalid response: {reason}", peer.short())]
    BadAnswer { peer: PeerId, reason: String },
}

/// Statistics of the network, for tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetCounters {
    /// Frames dropped because a peer was too slow or not connected.
    pub frames_dropped: u64,
    /// How often announcements to the whole run were lost because the node's event loop was too slow.
    pub gossip_lagged: u64,
    /// Open connections that strangers have made to this peer.
    pub strangers: usize,
    pub fetches: FetchCounters,
}

/// The network of a peer. Clones share the same network.
#[derive(Clone, Debug)]
pub struct Net {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    endpoint: Endpoint,
    router: Router,
    gossip: Gossip,
    links: Links,
    announcer: Announcer,
    book: Arc<Book>,
    blobs: Blobs,
    questions: Pool,
    past: PastServer,
    data: DataServer,
    data_pool: Pool,
    upload: Arc<Upload>,
    download: Option<Arc<Rate>>,
    meter: Meter,
    gate: Gate,
    stop: CancellationToken,
}

impl Drop for Inner {
    /// Stops the tasks of a network that was not shut down, without notifying other peers.
    fn drop(&mut self) {
        self.stop.cancel();
        self.gate.door.set_endpoint(None);
    }
}

impl Net {
    /// Opens the socket and starts to listen. The caller must drain the receiver, or peers have to wait.
    ///
    /// # Errors
    /// [`NetError::PortTaken`], [`NetError::BadRelay`], [`NetError::Bind`], [`NetError::Blobs`].
    pub fn start(
        config: NetConfig,
        admission: Admission,
    ) -> BoxFuture<'static, Result<(Self, mpsc::Receiver<NetEvent>), NetError>> {
        async move {
            let (events, receiver) = mpsc::channel(EVENTS);
            let stop = CancellationToken::new();
            let lookup = MemoryLookup::new();
            let (meter, gate) = (Meter::default(), Gate::new(Door::new(config.run, admission)));
            let book = Arc::new(Book::open(&config, lookup.clone(), gate.clone()));
            let endpoint = endpoint::bind(&config, lookup.clone(), &meter, &gate).await?;
            let gossip = Gossip::builder()
                .max_message_size(gossip::MAX_MESSAGE)
                .spawn(endpoint.clone());
            let upload = Arc::new(Upload::new(config.max_upload));
            let download = config.max_download.map(|bytes| Arc::new(Rate::new(bytes)));
            let opened = async {
                let dht = lookup::add(&endpoint, &config, &book, lookup)?;
                let blobs = Blobs::open(&config.dir, endpoint.clone(), download.clone()).await?;
                Ok((dht, blobs))
            };
            let (dht, blobs) = match opened.await {
                Ok(opened) => opened,
                Err(error) => {
                    endpoint.close().await;
                    return Err(error);
                }
            };
            gate.door.set_endpoint(Some(endpoint.clone()));
            let [link_alpn, sync_alpn, data_alpn] = ["link", "sync", "data"].map(|name| alpn(name, config.run));
            let data = DataServer::new(gate.clone(), upload.clone());
            let links = Links::new(
                endpoint.clone(),
                link_alpn.clone(),
                book.clone(),
                gate.clone(),
                events.clone(),
                stop.clone(),
            );
            let past = PastServer::default();
            let answerer = Answerer::new(events.clone(), gate.clone(), past.clone(), book.clone());
            let router = Router::builder(endpoint.clone())
                .incoming_filter(dial::ignore_others(endpoint.id()))
                .accept(link_alpn, links.clone())
                .accept(dial::VERSION, TellVersion)
                .accept(alpn("knock", config.run), gate.door.clone())
                .accept(&sync_alpn, answerer)
                .accept(&data_alpn, data.clone())
                .accept(iroh_gossip::ALPN, gossip.clone())
                .accept(iroh_blobs::ALPN, blobs.protocol(upload.clone(), gate.clone()))
                .spawn();
            let announcer = Announcer::start(
                endpoint.clone(),
                gossip.clone(),
                config.run,
                book.clone(),
                events,
                stop.clone(),
            );
            tokio::spawn(stop.clone().run_until_cancelled_owned(book.clone().keep()));
            let moves = moves::announce_moves(endpoint.clone(), book.clone(), links.clone(), announcer.clone(), dht);
            tokio::spawn(stop.clone().run_until_cancelled_owned(moves));
            if nearby::is_used(&config) {
                let calls = nearby::call(endpoint.clone(), config.run, links.clone());
                let both = futures::future::join(calls, nearby::listen(config.run, book.clone()));
                tokio::spawn(stop.clone().run_until_cancelled_owned(both));
            }
            let questions = Pool::new(endpoint.clone(), sync_alpn);
            let data_pool = Pool::new(endpoint.clone(), data_alpn);
            let inner = Inner {
                endpoint,
                router,
                gossip,
                links,
                announcer,
                book,
                blobs,
                questions,
                past,
                data,
                data_pool,
                upload,
                download,
                meter,
                gate,
                stop,
            };
            Ok((Self { inner: Arc::new(inner) }, receiver))
        }
        .boxed()
    }

    pub fn id(&self) -> PeerId {
        endpoint::peer_id(self.inner.endpoint.id())
    }

    /// This peer's address. Waits up to two seconds for the first direct address.
    pub fn addr(&self) -> BoxFuture<'_, EndpointAddr> {
        endpoint::address(&self.inner.endpoint).boxed()
    }

    /// Waits up to `limit` until this peer is connected to its relay, which [`Net::addr`] then names.
    ///
    /// # Errors
    /// Why the relay was not reached. This peer keeps trying.
    pub fn reach_relay(&self, limit: Duration) -> BoxFuture<'_, Result<(), String>> {
        async move {
            endpoint::reach_relay(&self.inner.endpoint, limit).await?;
            // The relay has told this peer its public address. The endpoint never forgets an address that it has dialled.
            self.inner.book.review(&self.inner.endpoint.addr());
            Ok(())
        }
        .boxed()
    }

    /// Adds an address to [`Net::addr`] that this peer cannot find out itself, such as a router's forwarded port.
    pub fn add_public_address(&self, public: SocketAddr) -> BoxFuture<'_, ()> {
        endpoint::add_address(&self.inner.endpoint, public).boxed()
    }

    /// Adds an address from the user to the address book.
    pub fn know(&self, addr: EndpointAddr) {
        self.inner.book.know(addr);
    }

    /// All addresses of the address book, for tickets.
    pub fn known(&self) -> Vec<EndpointAddr> {
        self.inner.book.known()
    }

    /// Returns the peers that the user named, or that are or were members, with the newest addresses first. Leaves out the
    /// peers that a private run does not admit.
    pub(crate) fn trusted(&self) -> impl Iterator<Item = PeerId> {
        let trusted = self.inner.book.trusted().into_iter();
        trusted.filter(|peer| self.inner.gate.door.allows_link(*peer))
    }

    /// Sets the members of the run, all of them established, and keeps a link to each of them.
    pub fn set_members(&self, members: Vec<PeerId>) {
        self.set_peers(&members, &members, &[]);
        self.set_established(members.into_iter().collect());
    }

    /// Names the members that have earned their vote. Other members cannot keep them from fetching.
    pub fn set_established(&self, members: HashSet<PeerId>) {
        self.inner.gate.set_established(members);
    }

    /// Sets the members of the run, which are exempt from the limits for strangers. Keeps a link to each of `neighbors`
    /// (some or all members) and `joiners` (peers that want to join). Drops the frames that wait for peers that are now
    /// in neither of these two lists.
    pub fn set_peers(&self, members: &[PeerId], neighbors: &[PeerId], joiners: &[PeerId]) {
        self.inner.gate.set_members(members);
        self.inner.book.update_members();
        self.inner.links.set_members(&[neighbors, joiners].concat());
        let others: Vec<PeerId> = neighbors.iter().copied().filter(|&peer| peer != self.id()).collect();
        self.inner.announcer.set_members(&others);
    }

    /// Sets the peers that this peer talks to, and closes its connections to all others.
    pub fn set_access(&self, access: Access) {
        self.inner.gate.door.set_access(access);
    }

    /// This peer's pass for a private run.
    pub fn guest(&self) -> Option<Guest> {
        self.inner.gate.door.guest()
    }

    /// Returns the peers that have lately refused this peer because their run is private.
    pub fn refusals(&self) -> Vec<(PeerId, Refusal)> {
        self.inner.gate.door.refusals()
    }

    /// Returns the members that the last [`Net::set_peers`] named.
    pub fn members(&self) -> Vec<PeerId> {
        self.inner.gate.members()
    }

    /// Closes the link to a peer that broke the rules. Links to members stay open.
    pub fn turn_away(&self, peer: PeerId) {
        if !self.inner.gate.is_member(&peer) {
            self.inner.links.close(&peer);
        }
    }

    /// Peers with an open link.
    pub fn connected(&self) -> Vec<PeerId> {
        self.inner.links.connected()
    }

    /// Peers whose link has found no direct path, and goes through a relay.
    pub fn relayed(&self) -> Vec<PeerId> {
        self.inner.links.relayed()
    }

    /// Returns what keeps this peer from direct paths, if links are relayed.
    pub fn obstacle(&self) -> Obstacle {
        Obstacle::of(&self.inner.endpoint.addr())
    }

    /// Peers with any open connection: a link, or one for requests, data or blobs.
    pub fn reached(&self) -> HashSet<PeerId> {
        let asked = self.inner.questions.connected().into_iter();
        let asked = asked.chain(self.inner.data_pool.connected());
        let blobs = self.inner.blobs.connected().into_iter();
        self.connected().into_iter().chain(asked).chain(blobs).collect()
    }

    /// Returns the peers that could not be reached, each with the reason. A peer is no longer listed once it has a
    /// link, or a minute after the last failed attempt.
    pub fn failures(&self) -> Vec<(PeerId, DialError)> {
        self.inner.links.failures()
    }

    /// Queues a frame for every neighbour and joiner that the last [`Net::set_peers`] named, without waiting. The queue
    /// of each peer holds at most 1024 frames and 16 MiB; beyond that, the oldest frames are dropped.
    pub fn broadcast(&self, frame: Bytes) {
        self.inner.links.broadcast(&frame);
    }

    /// Queues a frame for one peer. A peer that is not a member is dialled for up to ten seconds.
    pub fn send(&self, to: PeerId, frame: Bytes) {
        self.inner.links.send(to, frame);
    }

    /// Gossips a frame to the whole run. Returns `false` if the frame is too long (4 KiB less headers) or too many are
    /// waiting. Delivery is not guaranteed, so the sender must repeat important messages.
    pub fn announce(&self, frame: Bytes) -> bool {
        self.inner.announcer.announce(frame)
    }

    /// Sends a request to one peer and waits for the response. Records may take longer than `deadline`, as long as they
    /// keep arriving.
    ///
    /// # Errors
    /// [`NetError::Timeout`], [`NetError::Dial`], [`NetError::Unreachable`], [`NetError::BadAnswer`].
    pub fn request(
        &self,
        to: PeerId,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Response, NetError>> {
        async move { requests::ask(&self.inner.questions, to, &request, deadline).await }.boxed()
    }

    /// Sends an encoded request about the run's past to one peer. Returns `None` if the peer has no answer.
    pub(crate) fn ask_past(
        &self,
        to: PeerId,
        question: Vec<u8>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, NetError>> {
        async move { requests::ask_past(&self.inner.questions, to, &question, deadline).await }.boxed()
    }

    /// Answers requests about the run's past from now on.
    pub(crate) fn serve_past(&self, answer: AnswerPast) {
        self.inner.past.serve(answer);
    }

    /// Bytes sent and received over all connections since the start.
    pub fn traffic(&self) -> (u64, u64) {
        self.inner.meter.totals()
    }

    /// Counts bytes that this peer has received outside this network, and waits until its limit on downloads allows them.
    pub fn received_elsewhere(&self, bytes: u64) -> BoxFuture<'_, ()> {
        self.inner.meter.add_elsewhere(bytes);
        async move {
            if let Some(rate) = &self.inner.download {
                rate.take(bytes).await;
            }
        }
        .boxed()
    }

    /// Returns the bytes sent and received since the last call, with those of [`Net::received_elsewhere`].
    pub fn take_traffic(&self) -> u64 {
        self.inner.meter.take()
    }

    /// Bytes of blobs sent and received since the start. Unlike [`Net::traffic`], they stand still in an idle run.
    pub fn blob_traffic(&self) -> (u64, u64) {
        let blobs = &self.inner.blobs;
        (
            blobs.sent.load(std::sync::atomic::Ordering::Relaxed),
            blobs.counters().bytes,
        )
    }

    /// Bytes of blobs and text sent since the start. Unlike [`Net::blob_traffic`], they include those for strangers.
    pub(crate) fn served(&self) -> u64 {
        self.inner.upload.served.load(std::sync::atomic::Ordering::Relaxed)
    }

    pub fn counters(&self) -> NetCounters {
        NetCounters {
            frames_dropped: self.inner.links.dropped(),
            gossip_lagged: self.inner.announcer.lagged(),
            strangers: self.inner.gate.strangers(),
            fetches: self.inner.blobs.counters(),
        }
    }

    /// Sends queued frames for at most a second, then closes everything. Returns after ten seconds at the latest; the
    /// closing then goes on in the background.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        shutdown::run(self.inner.clone()).boxed()
    }
}

/// Returns the name of a protocol for the TLS handshake (ALPN). The name contains the protocol version and the run's
/// id, so messages on a link can omit both.
fn alpn(protocol: &str, run: RunId) -> Vec<u8> {
    format!("murmur/{protocol}/{PEER_VERSION}/{run}").into_bytes()
}

/// Returns an error's text without control characters. The text may quote what another peer sent when it closed a
/// connection.
fn text_of(error: impl std::fmt::Display) -> String {
    printable(&error.to_string())
}

/// The beginning of the protocol name (ALPN) of links.
const LINK: &[u8] = b"murmur/link/";
