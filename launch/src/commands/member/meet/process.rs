//! How the process of a task ends, or starts again.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use observer::output::{Progress, complain, exit};
use observer::peer_dir::ENDS_WITH_STDIN;
use observer::signals::ignores_hangup;
use tokio::signal::unix::{SignalKind, signal};

/// Exit code of a task that was stopped before its work was done. Shells report the same for a process that SIGTERM ended.
pub const PREEMPTED: u8 = 128 + 15;

static IS_PREEMPTED: AtomicBool = AtomicBool::new(false);
static PEER_RUNS: AtomicBool = AtomicBool::new(false);

/// Listens for SIGTERM, SIGHUP, and the end of a parent that asks for it. They end the process at once, until [`peer_runs`].
/// The first process of a container would ignore SIGTERM without a listener.
pub fn listen() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let hangup = (!ignores_hangup()).then(SignalKind::hangup);
    for kind in hangup.into_iter().chain([SignalKind::terminate()]) {
        let listener = runtime.block_on(async { signal(kind) });
        let mut listener = listener.with_context(|| format!("cannot listen for {kind:?}"))?;
        runtime.spawn(async move { listener.recv().await.map(|()| preempt()) });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    if std::env::var_os(ENDS_WITH_STDIN).is_some() {
        std::thread::spawn(|| {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            preempt();
        });
    }
    Ok(())
}

fn preempt() {
    IS_PREEMPTED.store(true, Ordering::SeqCst);
    if !PEER_RUNS.load(Ordering::SeqCst) {
        exit(PREEMPTED);
    }
}

/// Notes that the peer listens itself from here on, and leaves its run in good order.
pub fn peer_runs() {
    PEER_RUNS.store(true, Ordering::SeqCst);
}

pub fn is_preempted() -> bool {
    IS_PREEMPTED.load(Ordering::SeqCst)
}

/// Replaces this process by the same command, which frees its slot and chooses one again. The process id stays, so the
/// cluster's engine notices nothing. For the peer this is a kill, which its files survive.
pub fn start_again(why: &str) -> ! {
    Progress::new(false).line(&format!("{why}, so this task starts again."));
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).arg0(name).args(words).exec(),
        Err(error) => error,
    };
    complain(&format!(
        "this task cannot start again ({error}); run its command again"
    ));
    exit(1)
}
