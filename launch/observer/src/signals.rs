//! The events that tell a peer to stop.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::peer_dir::ENDS_WITH_STDIN;

/// The signals that end a peer: Ctrl-C, SIGTERM of a service manager, SIGHUP of a terminal that is closed.
pub struct Signals(Vec<Signal>);

impl Signals {
    pub fn listen() -> Self {
        let hangup = (!ignores_hangup()).then(SignalKind::hangup);
        let kinds = [SignalKind::interrupt(), SignalKind::terminate()]
            .into_iter()
            .chain(hangup);
        let listen = |kind| signal(kind).inspect_err(|error| tracing::warn!("cannot listen for {kind:?}: {error}"));
        Self(kinds.filter_map(|kind| listen(kind).ok()).collect())
    }

    /// Waits for a signal, or for the end of a parent process that has asked for that.
    pub async fn first(&mut self) {
        tokio::select! {
            () = self.next() => {}
            () = parent_is_gone() => {}
        }
    }

    pub async fn next(&mut self) {
        let each: Vec<_> = self.0.iter_mut().map(|signal| Box::pin(signal.recv())).collect();
        match each.is_empty() {
            true => std::future::pending().await,
            false => drop(futures::future::select_all(each).await),
        }
    }
}

/// Returns whether this process continues when its terminal is closed, as after a start with `nohup`.
pub fn ignores_hangup() -> bool {
    // SAFETY: `sigaction` consists of numbers and a null pointer, so all of its bytes may be zero.
    let mut present: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: with a null pointer for the new action, the call only writes the present action into `present`.
    let read = unsafe { libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut present) };
    read == 0 && present.sa_sigaction == libc::SIG_IGN
}

async fn parent_is_gone() {
    if std::env::var_os(ENDS_WITH_STDIN).is_none() {
        return std::future::pending().await;
    }
    let (sender, ended) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        let _ = sender.send(());
    });
    let _ = ended.await;
}
