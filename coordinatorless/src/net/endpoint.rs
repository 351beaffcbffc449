//! The iroh endpoint: one UDP socket for all protocols. Peers are dialled by their public key.
//!
//! **Relays.** With [`Relay::None`] the endpoint uses only its socket: no relay, no address lookup, no port mapping.
//! iroh never reports such an endpoint as "online", so this module does not wait for that. With [`Relay::Url`] it uses
//! that relay in addition.
//!
//! **Port.** Members look for a peer at its last address. A peer without a fixed port therefore takes the port that it
//! had before, or else one of its [`spare_ports`], where others look as well.
//!
//! **Strangers.** Anyone may connect, since every new peer is a stranger at first. [`Gate`] knows the members of the
//! run and limits how much of this peer's memory and time all others can use:
//! - A peer may open [`MAX_EACH`] connections, and all strangers together [`MAX_STRANGERS`]. Beyond that, a new
//!   connection replaces the one that has been idle longest.
//! - A stranger that sends nothing for [`QUIET`] is disconnected, unless it is receiving what it asked for.
//! - At most [`STRANGER_WINDOW`] bytes of a stranger wait to be read.
//! - Strangers cannot take part in gossip, because members pass gossip on before they can check it.
//!
//! When a stranger joins the run, the limits no longer apply to its open connections. They apply again after it has
//! left. Connections that this peer opened are not limited. In a private run, the gate's [`Door`] judges every connection
//! first.

use std::collections::{BTreeMap, HashSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::address_lookup::MemoryLookup;
use iroh::defaults::prod::default_relay_map;
use iroh::endpoint::{
    AfterHandshakeOutcome, BeforeConnectOutcome, BindError, BindOpts, Builder, Connection, EndpointHooks,
    PortmapperConfig, QuicTransportConfig, Side, VarInt, WeakConnectionHandle, presets,
};
use iroh::{Endpoint, EndpointAddr, PublicKey, RelayConfig, RelayMode, RelayUrl, SecretKey, TransportAddr, Watcher};
use iroh_relay::RelayQuicConfig;
use tokio::time::{Instant, timeout};

use super::bandwidth::{Meter, Rank};
use super::congestion::Congestion;
use super::door::{Door, code_of};
use super::https::{authorities, dns_resolver, proxy_for};
use super::pace::PAUSE;
use super::reach::{is_only_private, reachable};
use super::scope::network;
use super::stale::StaleConnections;
use super::{LINK, NetConfig, NetError, Relay, text_of};
use crate::ticket::MAX_ADDRESSES;
use crate::types::{PeerId, RunId};
use crate::wire::MAX_FRAME;

/// A connection without traffic for this long is lost. This is iroh's default.
const IDLE: Duration = Duration::from_secs(30);
/// Bytes for received datagrams. Peers send only the empty ones of [`StaleConnections`], and read none.
const DATAGRAM_BUFFER: usize = 256;
/// How long [`address`] waits for the first direct address.
const FIRST_ADDRESS: Duration = Duration::from_secs(2);

/// The file in a peer's directory with its last port.
const PORT: &str = "port";
/// The first of the ports that are assigned to no service.
const FREE_PORTS: u16 = 49152;

pub(super) fn public_key(peer: PeerId) -> Result<PublicKey, NetError> {
    PublicKey::from_bytes(&peer.0).map_err(|_| NetError::NotAPeer { peer })
}

pub(super) fn peer_id(key: PublicKey) -> PeerId {
    PeerId(*key.as_bytes())
}

/// The four ports on which a peer tries to listen if its last port is taken. They follow from the ids of the run and
/// the peer, so other peers can compute them.
pub(super) fn spare_ports(run: RunId, peer: PeerId) -> [u16; 4] {
    let bytes = blake3::derive_key("murmur/v1/port", &[run.0, peer.0].concat());
    [0, 2, 4, 6].map(|at| FREE_PORTS | u16::from_le_bytes([bytes[at], bytes[at + 1]]))
}

/// Binds the endpoint to the configured port. Without one, tries the last start's port, then the spare ports, then any
/// port.
///
/// # Errors
/// [`NetError::PortTaken`] if another process has the port, [`NetError::BadRelay`] if the relay is not a URL.
pub(super) async fn bind(
    config: &NetConfig,
    lookup: MemoryLookup,
    meter: &Meter,
    gate: &Gate,
) -> Result<Endpoint, NetError> {
    let last = last_port(&config.dir.join(PORT));
    let chosen = config.bind.map_or(0, |address| address.port());
    let me = peer_id(SecretKey::from_bytes(&config.secret).public());
    let free_choice = last.filter(|_| chosen == 0).into_iter();
    let mut earlier = free_choice.flat_map(|last| [last].into_iter().chain(spare_ports(config.run, me)));
    loop {
        let port = earlier.next().unwrap_or(chosen);
        let builder = builder(config, lookup.clone(), port)?;
        let builder = builder.hooks(meter.clone()).hooks(gate.clone());
        match builder.hooks(StaleConnections::default()).bind().await {
            Ok(endpoint) => {
                remember_port(&endpoint, config, last);
                return Ok(endpoint);
            }
            Err(error) if port == chosen => return Err(explain(error, config.bind)),
            Err(error) => tracing::info!(port, %error, "cannot listen on the last start's port, or a spare one"),
        }
    }
}

/// Stores the port for the next start, if it has changed.
fn remember_port(endpoint: &Endpoint, config: &NetConfig, last: Option<u16>) {
    let sockets = endpoint.bound_sockets();
    let main = sockets.iter().find(|at| at.is_ipv4() || config.bind.is_some());
    let port = main.map(SocketAddr::port).filter(|port| last != Some(*port));
    if let Some(Err(error)) = port.map(|port| std::fs::write(config.dir.join(PORT), port.to_string())) {
        tracing::warn!(%error, "cannot store the port, so the next start takes another");
    }
}

/// Binds an endpoint to any free port, to dial the peers that `config` knows.
///
/// # Errors
/// See [`bind`].
pub(super) async fn bind_outgoing(config: &NetConfig) -> Result<Endpoint, NetError> {
    let lookup = MemoryLookup::new();
    for addr in &config.known {
        lookup.add_endpoint_info(match is_only_private(addr, config.relay != Relay::None) {
            true => addr.clone(),
            false => reachable(addr.clone(), false),
        });
    }
    let builder = builder(config, lookup, 0)?.hooks(StaleConnections::default());
    let bound = builder.bind().await;
    bound.map_err(|error| explain(error, config.bind))
}

fn last_port(file: &Path) -> Option<u16> {
    let text = std::fs::read_to_string(file).ok()?;
    text.trim().parse().ok().filter(|port| *port > 0)
}

/// Prepares an endpoint for `port` (0 means any), on the configured address or on all interfaces.
fn builder(config: &NetConfig, lookup: MemoryLookup, port: u16) -> Result<Builder, NetError> {
    let idle = VarInt::from_u32(IDLE.as_millis() as u32);
    // The window of a stream stays at the library's 1.25 MB, which allows 100 Mbit/s at a round trip of 100 ms. The
    // library closes a connection on which more than 2,048 packets of one stream wait to be read.
    let transport = QuicTransportConfig::builder()
        .congestion_controller_factory(Congestion::new())
        .max_idle_timeout(Some(idle.into()))
        .default_path_max_idle_timeout(PAUSE)
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .receive_window(STRANGER_WINDOW.into())
        // Only links and gossip use unidirectional streams. The gate allows such streams on their connections.
        .max_concurrent_uni_streams(0u32.into())
        .build();
    let builder = match &config.relay {
        Relay::None => Endpoint::builder(presets::Minimal)
            .relay_mode(RelayMode::Disabled)
            .portmapper_config(PortmapperConfig::Disabled),
        // The module `lookup` adds iroh's address lookup.
        Relay::Default => {
            let relays: Vec<RelayUrl> = default_relay_map().urls();
            with_https(Endpoint::builder(presets::N0).clear_address_lookup(), relays.first())
        }
        Relay::Url(url) => {
            let relay: RelayUrl = url.parse().map_err(|_| NetError::BadRelay { found: url.clone() })?;
            // iroh's address discovery needs TLS.
            let quic = (relay.scheme() == "https").then(RelayQuicConfig::default);
            with_https(Endpoint::builder(presets::Minimal), Some(&relay))
                .relay_mode(RelayMode::Custom(RelayConfig::new(relay, quic).into()))
                .portmapper_config(PortmapperConfig::Disabled)
        }
    };
    let builder = builder
        .secret_key(SecretKey::from_bytes(&config.secret))
        .crypto_provider(super::dial::crypto_provider())
        .transport_config(transport)
        .dns_resolver(dns_resolver())
        .address_lookup(lookup);
    let bound = match config.bind {
        Some(address) => builder
            .clear_ip_transports()
            .bind_addr(SocketAddr::new(address.ip(), port)),
        // IPv6 is optional, since some machines have none.
        None => builder.bind_addr((Ipv4Addr::UNSPECIFIED, port)).and_then(|builder| {
            let optional = BindOpts::default().set_is_required(false);
            builder.bind_addr_with_opts((Ipv6Addr::UNSPECIFIED, port), optional)
        }),
    };
    bound.map_err(|error| NetError::Bind(error.to_string()))
}

/// Applies this machine's certificates, and its proxy for `relay`.
fn with_https(builder: Builder, relay: Option<&RelayUrl>) -> Builder {
    let builder = builder.ca_tls_config(authorities());
    match relay.and_then(|relay| proxy_for(relay)) {
        Some(proxy) => builder.proxy_url(proxy),
        None => builder,
    }
}

/// Waits up to `limit` until the endpoint is connected to its relay. The error says why it is not.
pub(super) async fn reach_relay(endpoint: &Endpoint, limit: Duration) -> Result<(), String> {
    let reached = async {
        endpoint.online().await;
        until_address(endpoint, |addr| addr.relay_urls().next().is_some()).await;
    };
    timeout(limit, reached).await.map_err(|_| {
        let relays = endpoint.home_relay_status().get();
        let error = relays
            .iter()
            .find_map(|relay| relay.last_error().map(|error| text_of(format!("{error:#}"))));
        error.unwrap_or_else(|| format!("no answer within {} seconds", limit.as_secs()))
    })
}

/// Adds an address at which others reach the endpoint, and waits until [`address`] returns it.
pub(super) async fn add_address(endpoint: &Endpoint, public: SocketAddr) {
    endpoint.add_external_addr(public).await;
    let listed = until_address(endpoint, |addr| addr.ip_addrs().any(|at| *at == public));
    // If the endpoint takes longer, other peers learn the address from a later card.
    let _ = timeout(FIRST_ADDRESS, listed).await;
}

async fn until_address(endpoint: &Endpoint, holds: impl Fn(&EndpointAddr) -> bool) {
    let mut addr = endpoint.watch_addr();
    while !holds(&addr.get()) && addr.updated().await.is_ok() {}
}

/// Drops the direct addresses that do not fit into a ticket, private ones first. A machine with containers has many.
fn fitting(mut addr: EndpointAddr) -> EndpointAddr {
    let mut direct: Vec<SocketAddr> = addr.ip_addrs().copied().collect();
    direct.sort_by_key(|at| network(at.ip()).is_some());
    for spare in direct.into_iter().skip(MAX_ADDRESSES) {
        addr.addrs.remove(&TransportAddr::Ip(spare));
    }
    addr
}

fn explain(error: BindError, bind: Option<SocketAddr>) -> NetError {
    let in_use = match &error {
        BindError::Sockets { source, .. } | BindError::CreateQuicEndpoint { source, .. } => in_use(source),
        _ => false,
    };
    match bind {
        Some(address) if in_use => NetError::PortTaken { address },
        _ => NetError::Bind(error.to_string()),
    }
}

/// Returns whether one of the error's causes is "address in use".
fn in_use(error: &std::io::Error) -> bool {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if error
            .downcast_ref::<std::io::Error>()
            .is_some_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
        {
            return true;
        }
        cause = error.source();
    }
    false
}

/// The address at which others can dial this endpoint. Waits up to two seconds for the first direct address; the
/// relay's URL is included once it is known.
pub(super) async fn address(endpoint: &Endpoint) -> EndpointAddr {
    let deadline = tokio::time::Instant::now() + FIRST_ADDRESS;
    loop {
        let mut addr = endpoint.addr();
        addr.addrs.extend(
            endpoint
                .bound_sockets()
                .into_iter()
                .filter(|bound| !bound.ip().is_unspecified())
                .map(TransportAddr::Ip),
        );
        if !addr.addrs.is_empty() || tokio::time::Instant::now() >= deadline {
            return fitting(addr);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Maximum number of connections of all strangers together.
pub(super) const MAX_STRANGERS: usize = 128;
/// Maximum number of connections that one peer may open: two for each of the five protocols that keep their connections
/// open.
const MAX_EACH: usize = 10;
/// How long a stranger may send nothing.
const QUIET: Duration = Duration::from_secs(15);
/// A stranger that sends nothing counts as active if it receives this many QUIC stream frames, of up to 1.2 kB each,
/// within [`QUIET`]: about 4 KiB a second. It must have acknowledged data, since otherwise this peer could not have sent
/// so many.
const TAKEN: u64 = 50;
/// Maximum number of bytes that a stranger's connection has received and this peer has not yet read, in all streams: a
/// little more than the longest frame. Every connection starts with this limit; iroh's default is no limit.
pub(super) const STRANGER_WINDOW: u32 = (MAX_FRAME + (64 << 10)) as u32;

/// Maximum number of bytes received and not yet read on a member's connection, or on one that this peer opened: enough
/// for 600 Mbit/s at a round trip of 100 ms.
const WINDOW: u32 = 8 << 20;
/// Maximum number of open unidirectional streams of a connection for a link or for gossip. Both use one, and open a new
/// one when they start again.
const STREAMS: u32 = 16;

/// Knows the members, and limits the connections that other peers open to this peer. Clones share one state.
#[derive(Clone, Debug, Default)]
pub(super) struct Gate {
    inner: Arc<Mutex<Admitted>>,
    pub door: Door,
}

#[derive(Debug, Default)]
struct Admitted {
    members: HashSet<PeerId>,
    established: HashSet<PeerId>,
    /// All connections that other peers opened.
    incoming: BTreeMap<u64, Incoming>,
    next: u64,
}

/// A connection that another peer opened.
#[derive(Debug)]
struct Incoming {
    peer: PeerId,
    handle: WeakConnectionHandle,
    /// Number of QUIC stream frames received from the peer.
    received: u64,
    /// Number of QUIC stream frames that had been sent to the peer when it was last active.
    sent: u64,
    /// When the peer last sent a stream frame, or had received [`TAKEN`] more of them.
    active: Instant,
    /// Number of stream frames in both directions. The time of the last one (`last_frame`) tells for how long the
    /// connection has been idle. A connection to a slow receiver is not idle.
    total: u64,
    last_frame: Instant,
}

impl Incoming {
    fn update(&mut self) {
        let Some(connection) = self.handle.upgrade() else {
            return;
        };
        let stats = connection.stats();
        let (received, sent) = (stats.frame_rx.stream, stats.frame_tx.stream);
        let total = received.saturating_add(sent);
        if total > self.total {
            (self.total, self.last_frame) = (total, Instant::now());
        }
        if received > self.received || sent >= self.sent.saturating_add(TAKEN) {
            (self.received, self.sent, self.active) = (received, sent, Instant::now());
        }
    }

    fn close(&self, why: &[u8]) {
        if let Some(connection) = self.handle.upgrade() {
            connection.close(4u32.into(), why);
        }
    }

    /// Applies the limits for members to the connection, or those for strangers if `is_member` is false.
    fn become_members(&self, is_member: bool) {
        let Some(connection) = self.handle.upgrade() else {
            return;
        };
        connection.set_receive_window(if is_member { WINDOW } else { STRANGER_WINDOW }.into());
        if !is_member && connection.alpn() == iroh_gossip::ALPN {
            connection.close(4u32.into(), MEMBERS_ONLY);
        }
    }
}

/// The reason that a stranger gets when it tries to take part in gossip.
const MEMBERS_ONLY: &[u8] = b"announcements are for members";

impl Admitted {
    /// Keeps at most `most` of the connections for which `counts` is true. Closes those that have been idle longest.
    fn keep(&mut self, most: usize, counts: impl Fn(&HashSet<PeerId>, &Incoming) -> bool) {
        let Self { members, incoming, .. } = self;
        let mut counted: Vec<(Instant, u64)> = Vec::new();
        for (key, one) in incoming.iter_mut().filter(|(_, one)| counts(members, one)) {
            one.update();
            counted.push((one.last_frame, *key));
        }
        counted.sort_unstable();
        let over = counted.len().saturating_sub(most);
        for (_, key) in counted.into_iter().take(over) {
            if let Some(idlest) = incoming.remove(&key) {
                idlest.close(b"too many connections");
            }
        }
    }

    fn keep_strangers(&mut self, most: usize) {
        self.keep(most, |members, one| !members.contains(&one.peer));
    }
}

impl Gate {
    pub fn new(door: Door) -> Self {
        Self {
            inner: Arc::default(),
            door,
        }
    }

    pub fn set_members(&self, members: &[PeerId]) {
        let mut inner = self.inner();
        let members: HashSet<PeerId> = members.iter().copied().collect();
        let before = std::mem::replace(&mut inner.members, members);
        for one in inner.incoming.values() {
            let is_member = inner.members.contains(&one.peer);
            if is_member != before.contains(&one.peer) {
                one.become_members(is_member);
            }
        }
        // The connections of a former member now count as those of a stranger.
        inner.keep_strangers(MAX_STRANGERS);
    }

    pub fn set_established(&self, members: HashSet<PeerId>) {
        self.inner().established = members;
    }

    pub fn rank(&self, peer: &PeerId) -> Rank {
        let inner = self.inner();
        match (inner.members.contains(peer), inner.established.contains(peer)) {
            (true, true) => Rank::Established,
            (true, false) => Rank::Member,
            (false, _) => Rank::Stranger,
        }
    }

    pub fn members(&self) -> Vec<PeerId> {
        self.inner().members.iter().copied().collect()
    }

    pub fn is_member(&self, peer: &PeerId) -> bool {
        self.inner().members.contains(peer)
    }

    /// Number of open connections of strangers.
    pub fn strangers(&self) -> usize {
        let inner = self.inner();
        let strangers = inner.incoming.values().filter(|one| !inner.members.contains(&one.peer));
        strangers.count()
    }

    /// Admits a connection, and closes others if there are too many. Returns its key for [`Gate::watch`].
    fn admit(&self, peer: PeerId, handle: WeakConnectionHandle) -> u64 {
        let mut inner = self.inner();
        inner.keep(MAX_EACH - 1, |_, one| one.peer == peer);
        if !inner.members.contains(&peer) {
            inner.keep_strangers(MAX_STRANGERS - 1);
        }
        inner.next += 1;
        let (key, now) = (inner.next, Instant::now());
        let admitted = Incoming {
            peer,
            handle,
            received: 0,
            sent: 0,
            active: now,
            total: 0,
            last_frame: now,
        };
        inner.incoming.insert(key, admitted);
        key
    }

    /// Returns whether the connection with this key is still admitted. Closes the connection if a stranger opened it
    /// and has been silent for too long.
    fn watch(&self, key: u64) -> bool {
        let mut inner = self.inner();
        let Admitted { members, incoming, .. } = &mut *inner;
        let Some(one) = incoming.get_mut(&key) else {
            return false;
        };
        one.update();
        if !members.contains(&one.peer) && one.active.elapsed() >= QUIET {
            one.close(b"nothing sent for too long");
        }
        true
    }

    fn inner(&self) -> MutexGuard<'_, Admitted> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EndpointHooks for Gate {
    async fn before_connect<'a>(&'a self, peer: &'a EndpointAddr, alpn: &'a [u8]) -> BeforeConnectOutcome {
        self.door.announce(peer.id, alpn).await;
        BeforeConnectOutcome::Accept
    }

    async fn after_handshake<'a>(&'a self, connection: &'a Connection) -> AfterHandshakeOutcome {
        if let Err(refusal) = self.door.admit(connection) {
            return AfterHandshakeOutcome::Reject {
                error_code: code_of(refusal),
                reason: refusal.to_string().into_bytes(),
            };
        }
        let peer = peer_id(connection.remote_id());
        let (is_incoming, is_gossip) = (
            connection.side() == Side::Server,
            connection.alpn() == iroh_gossip::ALPN,
        );
        let is_stranger = is_incoming && !self.is_member(&peer);
        if is_stranger && is_gossip {
            return AfterHandshakeOutcome::Reject {
                error_code: 4u32.into(),
                reason: MEMBERS_ONLY.to_vec(),
            };
        }
        if is_gossip || connection.alpn().starts_with(LINK) {
            connection.set_max_concurrent_uni_streams(STREAMS.into());
        }
        if !is_stranger {
            connection.set_receive_window(WINDOW.into());
        }
        if is_incoming {
            let handle = connection.weak_handle();
            let closed = handle.closed();
            let (gate, key) = (self.clone(), self.admit(peer, handle));
            tokio::spawn(async move {
                tokio::pin!(closed);
                while timeout(QUIET / 3, &mut closed).await.is_err() && gate.watch(key) {}
                gate.inner().incoming.remove(&key);
            });
        }
        AfterHandshakeOutcome::accept()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_address_is_kept_among_many_private_ones() {
        let public: SocketAddr = "203.0.113.7:4000".parse().unwrap();
        let mut addr = EndpointAddr::new(SecretKey::from_bytes(&[1; 32]).public()).with_ip_addr(public);
        addr.addrs
            .extend((16..32).map(|net| TransportAddr::Ip(([172, net, 0, 1], 4000).into())));
        let direct = crate::ticket::PeerAddr::from(&fitting(addr)).direct;
        assert!(direct.len() == MAX_ADDRESSES && direct.contains(&public), "{direct:?}");
    }

    #[tokio::test]
    async fn an_idle_connection_is_probed_on_its_direct_path_and_spares_the_relay() {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let relay = super::super::relay::RelayServer::start(loopback, None).await.unwrap();
        let config = |seed| NetConfig {
            secret: [seed; 32],
            run: RunId([0; 32]),
            bind: Some(loopback),
            relay: Relay::Url(format!("http://{}", relay.addr().unwrap())),
            dht: None,
            dir: Default::default(),
            max_upload: None,
            max_download: None,
            known: Vec::new(),
        };
        let client = bind_outgoing(&config(1)).await.unwrap();
        let server = bind_outgoing(&config(2)).await.unwrap();
        server.set_alpns(vec![b"idle".to_vec()]);
        reach_relay(&server, IDLE).await.unwrap();
        let mut by_relay = server.addr();
        by_relay.addrs.retain(TransportAddr::is_relay);
        let accept = async { server.accept().await.unwrap().await };
        let (dialled, accepted) = tokio::join!(client.connect(by_relay, b"idle"), accept);
        let (connection, _accepted) = (dialled.unwrap(), accepted.unwrap());

        let received = |is_relay: bool| {
            let paths = connection.paths();
            let path = paths.iter().find(|path| path.is_relay() == is_relay);
            path.map(|path| path.stats().udp_rx.datagrams)
        };
        // In four seconds, the direct path is heard in both halves, and the relay's path not at all.
        let spared = async {
            let mut samples = Vec::new();
            loop {
                samples.push((received(false), received(true)));
                if let [.., first, _, _, _, middle, _, _, _, last] = samples[..]
                    && (first.0 < middle.0 && middle.0 < last.0)
                    && (first.1.is_some() && first.1 == last.1)
                {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        timeout(2 * IDLE, spared).await.expect("the relay's path falls silent");
        tokio::join!(client.close(), server.close());
    }
}
