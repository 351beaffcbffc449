//! Closes the network within a time limit.
//!
//! Without the limit, other peers would decide how long this takes. QUIC waits for the answer to a goodbye for several
//! round trips, and a peer can make a round trip as long as it likes. Gossip waits for a neighbour that does not read.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Inner;

/// How long a shutdown waits. It takes up to three seconds if another peer has just gone away. After the 45 seconds of
/// a hand-over, the limit still fits into the minute for which `murmur work` and the Python package wait.
const LIMIT: Duration = Duration::from_secs(10);

/// Closes the network, and waits for that for at most [`LIMIT`]. The process may end at any step, since the blob store
/// survives a crash.
pub(super) async fn run(net: Arc<Inner>) {
    let (step, current) = watch::channel("links");
    let connections_close = net.endpoint.closed();
    if timeout(LIMIT, tokio::spawn(close(net, step))).await.is_ok() {
        return;
    }
    let part = connections_close
        .now_or_never()
        .map_or(*current.borrow(), |()| "connections");
    tracing::warn!(
        "after {} s this peer stops waiting for its {part} to close; another peer or the disk may be slow. Its records and points are safe, so you need not do anything",
        LIMIT.as_secs()
    );
}

/// Closes one part after the other, and names the current one in `step`.
async fn close(net: Arc<Inner>, step: watch::Sender<&'static str>) {
    net.links.shutdown().await;
    net.stop.cancel();
    step.send_replace("address book");
    net.book.clone().save().await;
    step.send_replace("gossip");
    if let Err(error) = net.gossip.shutdown().await {
        tracing::debug!(%error, "gossip was already closed");
    }
    // The router closes the blob store, and then the connections.
    step.send_replace("blob store");
    if let Err(error) = net.router.shutdown().await {
        tracing::warn!(%error, "a protocol task failed");
    }
}
