//! A peer's network, over iroh. Messages and requests from other peers arrive as [`NetEvent`]s on one bounded channel.
//! To send, call the methods of [`Net`].
//!
//! | file | contents |
//! |---|---|
//! | `endpoint.rs` | the UDP socket; limits for strangers |
//! | `door.rs` | keeps strangers out of a private run |
//! | `book.rs` | the address book; how peers find each other after their addresses changed |
//! | `dial.rs` | dials a peer by its key, or says why the peer cannot be reached |
//! | `lookup.rs` | addresses that peers publish on iroh's servers or on a DHT |
//! | `nearby.rs` | finds peers in the local network |
//! | `scope.rs` | public and private addresses |
//! | `https.rs` | trusted certificates; the proxy |
//! | `links.rs` | one lasting connection to each member |
//! | `frames.rs` | the format of frames on a link |
//! | `queue.rs` | the frames that wait to be sent on a link |
//! | `pool.rs` | the connections for requests and blobs |
//! | `stale.rs` | closes the connections to a peer's earlier process |
//! | `pace.rs` | ends a transfer when its bytes stop arriving |
//! | `gossip.rs` | announcements to the whole run |
//! | `requests.rs` | a request to one peer, and its response |
//! | `blobs.rs` | contributions and snapshots, addressed by hash |
//! | `data.rs` | blocks (parts) of the data set that the run trains on |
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
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use iroh::address_lookup::{AddressLookup, MemoryLookup};
use iroh::protocol::Router;
use iroh::{Endpoint, EndpointAddr, Watcher};
use iroh_gossip::net::Gossip;
use iroh_mainline_address_lookup::DhtAddressLookup;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::notice::printable;
use crate::pass::{Credential, Guest, Refusal};
use crate::types::{Hash, PeerId, RunId};
use crate::wire::WIRE;
use crate::wire::{Keys, Scheme};

mod bandwidth;
mod blobs;
mod book;
mod data;
mod dial;
mod door;
mod endpoint;
mod frames;
mod gossip;
mod https;
mod links;
mod lookup;
mod nearby;
mod pace;
mod pool;
mod queue;
mod relay;
mod requests;
mod scope;
mod shutdown;
mod stale;

pub use blobs::{BlobsAtRest, FetchCounters, FetchError, HashedFile};
pub use book::stored_addresses;
pub use data::{ReadBlock, ReadSetBlock};
pub use dial::DialError;
pub use door::{Access, Admission};
pub(crate) use frames::FRAME_HEADER;
pub use https::{authorities, proxy_for};
pub use pace::Pace;
pub use relay::{RelayCertificate, RelayServer};
pub use requests::{Request, Response, SnapshotInfo, StatusInfo};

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
    pub fn start_with(
        config: NetConfig,
        admission: Admission,
    ) -> BoxFuture<'static, Result<(Self, mpsc::Receiver<NetEvent>), NetError>> {
        async move {
            let (events, receiver) = mpsc::channel(EVENTS);
            let stop = CancellationToken::new();
            let lookup = MemoryLookup::new();
            let (meter, gate) = (Meter::default(), Gate::new(Door::new(config.run, admission)));
            let book = Arc::new(Book::open(&config, lookup.clone(), gate.clone()));
            let endpoint = endpoint::bind(&config, lookup, &meter, &gate).await?;
            let upload = Arc::new(Upload::new(config.max_upload));
            let download = config.max_download.map(|bytes| Arc::new(Rate::new(bytes)));
            let opened = async {
                let dht = lookup::add(&endpoint, &config, &book)?;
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
            let gossip = Gossip::builder()
                .max_message_size(gossip::MAX_MESSAGE)
                .spawn(endpoint.clone());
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
            let router = Router::builder(endpoint.clone())
                .incoming_filter(dial::ignore_others(endpoint.id()))
                .accept(link_alpn, links.clone())
                .accept(dial::VERSION, TellVersion)
                .accept(alpn("knock", config.run), gate.door.clone())
                .accept(&sync_alpn, Answerer::new(events.clone(), gate.clone(), past.clone()))
                .accept(&data_alpn, data.clone())
                .accept(iroh_gossip::ALPN, gossip.clone())
                .accept(iroh_blobs::ALPN, blobs.protocol(upload, gate.clone()))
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
            let moves = announce_moves(endpoint.clone(), book.clone(), links.clone(), announcer.clone(), dht);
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
        endpoint::reach_relay(&self.inner.endpoint, limit).boxed()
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

    /// Serves blocks of the run's data set to other peers from now on.
    pub fn serve_blocks(&self, read: ReadBlock) {
        self.inner.data.serve(read);
    }

    /// Fetches a block of the run's data set, of at most `max_len` bytes, from one peer. Returns `None` if the peer
    /// does not have it. The caller checks its hash.
    ///
    /// # Errors
    /// [`NetError::Timeout`], [`NetError::Dial`], [`NetError::Unreachable`], [`NetError::BadAnswer`].
    pub fn fetch_block(
        &self,
        from: PeerId,
        block: u32,
        max_len: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, NetError>> {
        async move {
            let download = self.inner.download.as_deref();
            data::fetch(&self.inner.data_pool, from, (None, block), max_len, download).await
        }
        .boxed()
    }

    /// Serves blocks of the run's further data sets to other peers from now on.
    pub fn serve_set_blocks(&self, read: ReadSetBlock) {
        self.inner.data.serve_sets(read);
    }

    /// Does the same as [`Self::fetch_block`] for the further data set whose manifest has the hash `set`.
    ///
    /// # Errors
    /// See [`Self::fetch_block`].
    pub fn fetch_set_block(
        &self,
        from: PeerId,
        set: Hash,
        block: u32,
        max_len: u64,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, NetError>> {
        let download = self.inner.download.as_deref();
        data::fetch(&self.inner.data_pool, from, (Some(set), block), max_len, download).boxed()
    }

    /// Stores bytes as a blob, which other peers can then fetch. Returns their BLAKE3 hash.
    pub fn put(&self, bytes: Bytes) -> BoxFuture<'_, Result<Hash, NetError>> {
        self.inner.blobs.put(bytes).boxed()
    }

    /// Stores a file as a blob, which other peers can then fetch. A large file is referenced, not copied, so it must
    /// not change while [`Net::retain`] names it.
    pub fn put_file<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, Result<Hash, NetError>> {
        self.inner.blobs.put_file(path).boxed()
    }

    /// Checks and stores a [`HashedFile::excerpt`]. Other peers can then fetch it with [`Net::fetch_ranges`].
    pub fn put_excerpt<'a>(
        &'a self,
        hash: Hash,
        ranges: &'a [std::ops::Range<u64>],
        excerpt: Vec<u8>,
    ) -> BoxFuture<'a, Result<(), NetError>> {
        self.inner.blobs.put_excerpt(hash, ranges, excerpt).boxed()
    }

    /// Waits until all blobs stored so far would survive a crash of this process. Call it before telling other peers
    /// that this peer has a blob.
    pub fn flush_blobs(&self) -> BoxFuture<'_, Result<(), NetError>> {
        self.inner.blobs.flush().boxed()
    }

    /// The bytes of a blob, if this peer holds all of it.
    pub fn get(&self, hash: Hash) -> BoxFuture<'_, Result<Option<Bytes>, NetError>> {
        self.inner.blobs.get(hash).boxed()
    }

    /// Returns whether this peer holds all of a blob.
    pub fn has(&self, hash: Hash) -> BoxFuture<'_, bool> {
        self.inner.blobs.has(hash).boxed()
    }

    /// Returns how many verified bytes of a blob this peer has. After an interrupted transfer, that may be a part of
    /// the blob.
    pub fn held(&self, hash: Hash) -> BoxFuture<'_, u64> {
        self.inner.blobs.held(hash).boxed()
    }

    /// Fetches a blob of at most `max_len` bytes. A blob longer than 4 MiB comes from up to eight providers at once, a
    /// shorter one from the first that delivers it. Parts that earlier attempts delivered are not fetched again.
    ///
    /// # Errors
    /// See [`FetchError`]. A blob that is too long is refused before its contents are fetched.
    pub fn fetch(
        &self,
        hash: Hash,
        max_len: u64,
        providers: Vec<PeerId>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<(), FetchError>> {
        async move {
            let others: Vec<PeerId> = providers.into_iter().filter(|&peer| peer != self.id()).collect();
            self.inner.blobs.fetch(hash, max_len, &others, Some(deadline)).await
        }
        .boxed()
    }

    /// Fetches a blob as [`Net::fetch`] does, but for as long as one provider keeps up the [`Pace`].
    ///
    /// # Errors
    /// See [`FetchError`].
    pub fn fetch_steadily<'a>(
        &'a self,
        hash: Hash,
        max_len: u64,
        providers: &'a [PeerId],
    ) -> BoxFuture<'a, Result<(), FetchError>> {
        async move {
            let others: Vec<PeerId> = providers.iter().copied().filter(|&peer| peer != self.id()).collect();
            self.inner.blobs.fetch(hash, max_len, &others, None).await
        }
        .boxed()
    }

    /// The maximum length and the hash of the longest blob above 4 MiB that is being fetched.
    pub fn longest_download(&self) -> Option<(u64, Hash)> {
        self.inner.blobs.longest_download()
    }

    /// Fetches ranges of chunks (1024 bytes each) of a blob of `len` bytes, from the first provider that delivers them.
    /// Returns the chunks with the hashes that prove them, as a BLAKE3 verified stream. This peer keeps the chunks and
    /// serves them to others.
    ///
    /// # Errors
    /// See [`FetchError`]. A blob of another length is refused.
    pub fn fetch_ranges<'a>(
        &'a self,
        hash: Hash,
        len: u64,
        ranges: &'a [std::ops::Range<u64>],
        providers: &'a [PeerId],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Bytes, FetchError>> {
        async move {
            let others: Vec<PeerId> = providers.iter().copied().filter(|&peer| peer != self.id()).collect();
            self.inner
                .blobs
                .fetch_ranges(hash, len, ranges, &others, deadline)
                .await
        }
        .boxed()
    }

    /// Keeps these blobs. All others are deleted within a minute, except those that arrived in the last 30 seconds.
    pub fn retain(&self, keep: HashSet<Hash>) {
        self.inner.blobs.retain(&keep);
    }

    pub fn blobs_folder(&self) -> &Path {
        self.inner.blobs.folder()
    }

    /// Bytes that blobs take on disk.
    pub fn disk_bytes(&self) -> BoxFuture<'_, u64> {
        self.inner.blobs.disk_bytes().boxed()
    }

    /// Bytes that blobs took on disk some seconds ago, or minutes in a large store; 0 until the first measurement.
    /// This call does not wait for the disk.
    pub fn recent_disk_bytes(&self) -> u64 {
        self.inner.blobs.recent_disk_bytes()
    }

    /// Bytes sent and received over all connections since the start.
    pub fn traffic(&self) -> (u64, u64) {
        self.inner.meter.totals()
    }

    /// Bytes of blobs sent and received since the start. Unlike [`Net::traffic`], they stand still in an idle run.
    pub fn blob_traffic(&self) -> (u64, u64) {
        let blobs = &self.inner.blobs;
        (
            blobs.sent.load(std::sync::atomic::Ordering::Relaxed),
            blobs.counters().bytes,
        )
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

/// How long this peer waits after a change of its addresses before it announces them, since several may change one
/// after the other.
const SETTLED: Duration = Duration::from_secs(2);

/// How often this peer sends its address over its links even if the address has not changed. Another process with the
/// same key, started from a copy of the peer's directory, may have sent a different address before it stopped.
const RENEWAL: Duration = Duration::from_secs(10);

/// Announces this peer's addresses whenever they change, for example when a laptop moves to another network. The
/// modules `links` and `gossip` send them to peers with a new link and to new gossip neighbours.
async fn announce_moves(
    endpoint: Endpoint,
    book: Arc<Book>,
    links: Links,
    announcer: Announcer,
    dht: Option<DhtAddressLookup>,
) {
    let mut changes = endpoint.watch_addr().stream();
    let mut announced = None;
    loop {
        match tokio::time::timeout(RENEWAL, changes.next()).await {
            Ok(Some(_)) => tokio::time::sleep(SETTLED).await,
            Ok(None) => return,
            Err(_) => {}
        }
        let addr = endpoint::address(&endpoint).await;
        let card = Bytes::from(book.own_card(&addr));
        links.send_card(&card);
        if announced.as_ref() == Some(&addr) {
            continue;
        }
        announcer.announce_card(card);
        if let Some(dht) = &dht {
            dht.publish(&addr.clone().into());
        }
        announced = Some(addr);
    }
}

/// Sends requests to the members of a run without taking part in the run. A visitor has a random key and accepts no
/// connections.
#[derive(Debug)]
pub struct Visitor {
    endpoint: Endpoint,
    questions: Pool,
    run: RunId,
    credential: Credential,
}

impl Visitor {
    /// Opens a socket on any free port. Takes relay and known addresses from `config`. In a private run, the visitor may
    /// read as much as the peer with the key in `config`.
    ///
    /// # Errors
    /// [`NetError::BadRelay`], [`NetError::Bind`].
    pub fn start(config: NetConfig) -> BoxFuture<'static, Result<Self, NetError>> {
        async move {
            let member = Keys::new(config.secret, Scheme::Ed25519);
            let config = NetConfig {
                secret: rand::random(),
                ..config
            };
            let endpoint = endpoint::bind_outgoing(&config).await?;
            let questions = Pool::new(endpoint.clone(), alpn("sync", config.run));
            let credential = Credential::visitor(config.run, &member, endpoint::peer_id(endpoint.id()));
            Ok(Self {
                endpoint,
                questions,
                run: config.run,
                credential,
            })
        }
        .boxed()
    }

    /// Sends a request to one peer and waits for the response, as [`Net::request`] does.
    ///
    /// # Errors
    /// Those of [`Net::request`].
    pub fn request(
        &self,
        to: PeerId,
        request: Request,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Response, NetError>> {
        async move {
            match requests::ask(&self.questions, to, &request, deadline).await {
                // The member of a private run closes the connection of a visitor that has not knocked.
                Err(
                    NetError::Unreachable { .. }
                    | NetError::Dial {
                        error: DialError::Refused(_),
                        ..
                    },
                ) => {
                    door::knock(&self.endpoint, self.run, endpoint::public_key(to)?, &self.credential).await;
                    requests::ask(&self.questions, to, &request, deadline).await
                }
                outcome => outcome,
            }
        }
        .boxed()
    }

    /// Closes all connections.
    pub fn close(self) -> BoxFuture<'static, ()> {
        async move { self.endpoint.close().await }.boxed()
    }
}

/// Returns the name of a protocol for the TLS handshake (ALPN). The name contains the protocol version and the run's
/// id, so messages on a link can omit both.
fn alpn(protocol: &str, run: RunId) -> Vec<u8> {
    format!("murmur/{protocol}/{WIRE}/{run}").into_bytes()
}

/// Returns an error's text without control characters. The text may quote what another peer sent when it closed a
/// connection.
fn text_of(error: impl std::fmt::Display) -> String {
    printable(&error.to_string())
}

/// The beginning of the protocol name (ALPN) of links.
const LINK: &[u8] = b"murmur/link/";
