//! Connects the blocking client for mirrors and sources with a peer: with its certificates, its limits and its runtime.

use std::io;

use anyhow::{Context, Result};
use coordinatorless::net::{Net, authorities};
use datasets::source::hub::Ranges;
use iroh_relay::tls::default_provider;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

/// Returns a client that also works on a system without certificates.
pub(super) fn client() -> Result<Ranges> {
    Ok(Ranges::with_tls(authorities().client_config(default_provider())?))
}

/// Counts further downloads as traffic of `net`, so that they share its `--max-download`. They end with the runtime.
pub(super) fn limit_by(ranges: &Ranges, net: &Net, runtime: &Handle) {
    let (sender, mut arrivals) = mpsc::channel(1);
    ranges.meter_with(move |bytes| {
        sender
            .blocking_send(bytes)
            .map_err(|_| io::Error::other("this peer stops"))
    });
    let net = net.clone();
    runtime.spawn(async move {
        while let Some(bytes) = arrivals.recv().await {
            net.received_elsewhere(bytes as u64).await;
        }
    });
}

/// Runs requests on a thread for which the runtime does not wait when the peer stops.
pub(in crate::peer) async fn detached<T: Send + 'static>(requests: impl FnOnce() -> T + Send + 'static) -> Result<T> {
    let (sender, result) = oneshot::channel();
    // Sending fails only if the caller has stopped waiting.
    std::thread::Builder::new().spawn(move || drop(sender.send(requests())))?;
    result.await.context("the download has failed")
}
