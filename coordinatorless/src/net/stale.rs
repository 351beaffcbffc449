//! Closes the connections to a process that has ended, once its peer is back.
//!
//! A killed process closes nothing, and a silent connection is kept for half a minute, since the network may only have
//! paused. Requests on it would wait that long, and an auditor would take its silence for the member's. But if a later
//! connection to the same peer gets packets, the network works, and the silent one leads nowhere.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::PublicKey;
use iroh::endpoint::{AfterHandshakeOutcome, Connection, EndpointHooks, WeakConnectionHandle};
use tokio::time::{Instant, timeout};

/// A connection is silent after this many seconds without a packet. A living peer sends one every two seconds.
pub(super) const SILENT_SECS: u32 = 5;
/// A silent connection is closed if later ones got packets in this many of its silent seconds. After a pause of the
/// network, all connections are heard again sooner.
const OUTLIVED_SECS: u32 = 3;

/// A peer, and the number of a connection to it. Later connections have higher numbers.
type Key = (PublicKey, u64);

/// Watches all connections of an endpoint. Clones share one state.
#[derive(Clone, Debug, Default)]
pub(super) struct StaleConnections(Arc<Mutex<Open>>);

#[derive(Debug, Default)]
struct Open {
    /// The time at which each connection was last found to have new packets.
    heard: BTreeMap<Key, Instant>,
    opened: u64,
}

impl StaleConnections {
    fn open(&self) -> MutexGuard<'_, Open> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks at one connection each second, until it is closed.
    async fn watch(self, (peer, number): Key, handle: WeakConnectionHandle) {
        let closed = handle.closed();
        tokio::pin!(closed);
        let (mut packets, mut silent, mut outlived, mut looked) = (0, 0, 0, Instant::now());
        while timeout(Duration::from_secs(1), &mut closed).await.is_err()
            && let Some(connection) = handle.upgrade()
        {
            let (received, now) = (connection.stats().udp_rx.datagrams, Instant::now());
            if received > packets {
                (packets, silent, outlived) = (received, 0, 0);
                self.open().heard.insert((peer, number), now);
            } else {
                let later = (peer, number + 1)..=(peer, u64::MAX);
                silent += 1;
                outlived += u32::from(self.open().heard.range(later).any(|(_, at)| *at >= looked));
            }
            looked = now;
            if silent >= SILENT_SECS && outlived >= OUTLIVED_SECS {
                connection.close(0u32.into(), b"another connection is used");
            }
        }
        self.open().heard.remove(&(peer, number));
    }
}

impl EndpointHooks for StaleConnections {
    async fn after_handshake<'a>(&'a self, connection: &'a Connection) -> AfterHandshakeOutcome {
        let mut open = self.open();
        open.opened += 1;
        let key = (connection.remote_id(), open.opened);
        open.heard.insert(key, Instant::now());
        tokio::spawn(self.clone().watch(key, connection.weak_handle()));
        AfterHandshakeOutcome::accept()
    }
}
