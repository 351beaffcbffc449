//! iroh's relay server, for runs with peers that no other peer can dial.
//!
//! The relay forwards encrypted traffic. It cannot read the traffic, but sees which peers communicate and how much. It
//! serves every peer that knows its address, each up to a configurable rate.
//!
//! With a certificate, the relay speaks HTTPS, and tells each peer over UDP the address under which its router shows it
//! (address discovery). Two peers behind routers need these addresses for a direct connection. Without a certificate,
//! all their traffic passes through the relay.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use iroh_relay::defaults::DEFAULT_RELAY_QUIC_PORT;
use iroh_relay::server::{
    CertConfig, ClientRateLimit, QuicConfig, RelayConfig, Server, ServerConfig, TlsConfig, reloading_resolver,
};
use iroh_relay::tls::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::NetError;

/// Number of peers' public keys that the relay keeps in memory, so that it need not parse them again.
const KEYS: usize = 1024;
/// How often the certificate's files are read again.
const RELOAD: Duration = Duration::from_secs(3600);

/// A relay's certificate and its key.
#[derive(Debug)]
pub struct RelayCertificate(rustls::ServerConfig);

impl RelayCertificate {
    /// Reads both from PEM files, and again every hour, so that a renewed certificate needs no restart.
    ///
    /// # Errors
    /// What is wrong with which file.
    pub fn open<'a>(certificate: &'a Path, key: &'a Path) -> BoxFuture<'a, Result<Self, String>> {
        async move {
            let provider = default_provider();
            let (chain_name, key_name) = (certificate.display(), key.display());
            let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            let chain = chain.map_err(|error| format!("cannot read {chain_name}: {error}"))?;
            if chain.is_empty() {
                return Err(format!("{chain_name} has no certificate in PEM format"));
            }
            let secret = PrivateKeyDer::from_pem_file(key);
            let secret = secret.map_err(|error| format!("cannot read a key in PEM format from {key_name}: {error}"))?;
            CertifiedKey::from_der(chain, secret, &provider).map_err(|error| {
                format!("{key_name} is not the key of the first certificate in {chain_name}: {error}")
            })?;
            let resolver = reloading_resolver(&provider, certificate.to_owned(), key.to_owned(), RELOAD).await;
            let resolver = resolver.map_err(|error| format!("cannot use {chain_name} and {key_name}: {error:#}"))?;
            let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            let builder = builder.map_err(|error| error.to_string())?;
            Ok(Self(builder.with_no_client_auth().with_cert_resolver(resolver)))
        }
        .boxed()
    }
}

/// A running relay. Dropping it stops it.
#[derive(Debug)]
pub struct RelayServer(Server);

impl RelayServer {
    /// The UDP port of address discovery. Peers ask every relay at this port.
    pub const DISCOVERY_PORT: u16 = DEFAULT_RELAY_QUIC_PORT;

    /// Listens at `bind` for plain HTTP, and accepts at most `max_rate` bytes per second from one peer.
    ///
    /// # Errors
    /// [`NetError::PortTaken`], [`NetError::Bind`].
    pub fn start(bind: SocketAddr, max_rate: Option<u64>) -> BoxFuture<'static, Result<Self, NetError>> {
        Self::spawn(bind, max_rate, None).boxed()
    }

    /// Starts as [`RelayServer::start`] does, but with HTTPS, and with address discovery at
    /// [`RelayServer::DISCOVERY_PORT`].
    ///
    /// # Errors
    /// [`NetError::PortTaken`], [`NetError::Bind`].
    pub fn start_with_tls(
        bind: SocketAddr,
        max_rate: Option<u64>,
        certificate: RelayCertificate,
    ) -> BoxFuture<'static, Result<Self, NetError>> {
        Self::spawn(bind, max_rate, Some(certificate)).boxed()
    }

    async fn spawn(
        bind: SocketAddr,
        max_rate: Option<u64>,
        certificate: Option<RelayCertificate>,
    ) -> Result<Self, NetError> {
        // Tries the addresses first, since the server's own error does not say what is wrong with them.
        drop(std::net::TcpListener::bind(bind).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => NetError::PortTaken { address: bind },
            _ => NetError::Bind(error.to_string()),
        })?);
        let (mut config, mut relay) = (ServerConfig::default(), RelayConfig::new(bind));
        if let Some(RelayCertificate(server_config)) = certificate {
            let discovery = SocketAddr::new(bind.ip(), Self::DISCOVERY_PORT);
            let unusable = |error| NetError::Bind(format!("address discovery needs UDP at {discovery}: {error}"));
            drop(std::net::UdpSocket::bind(discovery).map_err(unusable)?);
            config.quic = Some(QuicConfig::new(discovery));
            relay.tls = Some(TlsConfig::new(bind, CertConfig::Manual { server_config }));
            // iroh always opens a port for plain HTTP as well. Peers do not need it.
            relay.http_bind_addr = (Ipv4Addr::LOCALHOST, 0).into();
        }
        relay.key_cache_capacity = Some(KEYS);
        let rate = max_rate.map(|rate| u32::try_from(rate).unwrap_or(u32::MAX));
        relay.limits.client_rx = rate.and_then(NonZeroU32::new).map(ClientRateLimit::new);
        config.relay = Some(relay);
        let server = Server::spawn(config).await;
        server.map(Self).map_err(|error| NetError::Bind(error.to_string()))
    }

    /// The address that the relay listens on.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.0.https_addr().or(self.0.http_addr())
    }

    /// Closes all connections and stops.
    ///
    /// # Errors
    /// Why the relay had already stopped.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), NetError>> {
        async move {
            self.0
                .shutdown()
                .await
                .map_err(|error| NetError::Bind(error.to_string()))
        }
        .boxed()
    }
}
