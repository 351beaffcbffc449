//! Lets peers without a relay find each other in one local network, after the addresses of all of them have changed.
//!
//! While a peer cannot reach another one, it broadcasts a *call* in each private IPv4 network that it listens on.
//! Routers do not forward broadcasts. A peer that knows the caller dials it at the address that the call came from.
//!
//! ```text
//! call = nonce (16 bytes) | the caller's port, u16 LE | hash of the run, the caller's key, nonce and port (32 bytes)
//! ```
//! Only somebody who knows the run's id and the caller's key can tell who calls, or that two calls have one caller. A
//! forged call causes no more than a dial, which fails without the right key.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use iroh::Endpoint;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use super::bandwidth::Rate;
use super::book::Book;
use super::dial::DialError;
use super::endpoint::{address, peer_id};
use super::links::Links;
use super::scope::{Network, network};
use super::{NetConfig, Relay};
use crate::types::{PeerId, RunId};

/// The destination of calls. A socket that is bound to it receives nothing but broadcasts.
const EVERYBODY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::BROADCAST), 23340);
/// Time between two calls.
const CALL_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of calls that this peer examines in a second.
const MAX_CALLS: u64 = 64;
/// Bytes of a call's nonce and port.
const HEAD: usize = 18;

/// Returns whether a peer with these settings calls and listens.
pub(super) fn is_used(config: &NetConfig) -> bool {
    config.relay == Relay::None && config.bind.is_none_or(|at| at.ip().is_unspecified() || is_local(at))
}

fn is_local(at: SocketAddr) -> bool {
    at.is_ipv4() && matches!(network(at.ip()), Some(Network::Private | Network::LinkLocal))
}

fn call_of(run: RunId, caller: PeerId, head: &[u8]) -> Vec<u8> {
    let hash = blake3::derive_key("murmur/v1/nearby", &[&run.0[..], &caller.0, head].concat());
    [head, &hash].concat()
}

/// Calls while a dialled peer does not answer. Never returns.
pub(super) async fn call(endpoint: Endpoint, run: RunId, links: Links) {
    loop {
        tokio::time::sleep(CALL_EVERY).await;
        if !links.failures().iter().any(|(_, why)| *why == DialError::NoAnswer) {
            continue;
        }
        for own in address(&endpoint).await.ip_addrs().filter(|own| is_local(**own)) {
            let head = [&rand::random::<[u8; HEAD - 2]>()[..], &own.port().to_le_bytes()].concat();
            if let Err(error) = broadcast(own.ip(), &call_of(run, peer_id(endpoint.id()), &head)).await {
                tracing::debug!(%error, %own, "cannot call peers in the local network");
            }
        }
    }
}

/// Sends a packet to all machines in the network of the address `own`.
async fn broadcast(own: IpAddr, packet: &[u8]) -> io::Result<()> {
    let socket = UdpSocket::bind((own, 0)).await?;
    socket.set_broadcast(true)?;
    socket.send_to(packet, EVERYBODY).await.map(drop)
}

/// Notes the addresses of callers in the address book, until the socket fails.
pub(super) async fn listen(run: RunId, book: Arc<Book>) {
    if let Err(error) = receive(run, &book).await {
        tracing::info!(%error, "cannot listen for peers in the local network");
    }
}

async fn receive(run: RunId, book: &Book) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    // All peers of a machine share the port.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&EVERYBODY.into())?;
    let (socket, rate) = (UdpSocket::from_std(socket.into())?, Rate::new(MAX_CALLS));
    let mut call = [0; HEAD + 32];
    loop {
        rate.take(1).await;
        let (len, mut from) = socket.recv_from(&mut call).await?;
        from.set_port(u16::from_le_bytes([call[HEAD - 2], call[HEAD - 1]]));
        if len == call.len() && is_local(from) {
            book.called(from, |peer| call_of(run, peer, &call[..HEAD]) == call);
        }
    }
}
