//! Turns signals into events. A thread of its own listens, because loading a model blocks the main thread for minutes.

use std::sync::Arc;

use anyhow::Result;
use observer::output::{complain, exit};
use observer::signals::{Signals, StopSignal};
use tokio::sync::oneshot;

use crate::peer::state::machine::Machine;
use crate::peer::state::phase::{End, Event, Phase};

/// Listens until it is dropped.
pub struct Listener {
    _alive: oneshot::Sender<()>,
}

impl Listener {
    pub fn start(machine: Arc<Machine>) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        let signals = {
            let _entered = runtime.enter();
            Signals::listen()
        };
        let (alive, dropped) = oneshot::channel();
        let listen = async move {
            tokio::select! {
                _ = dropped => {}
                () = forward(signals, machine) => {}
            }
        };
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(move || runtime.block_on(listen))?;
        Ok(Self { _alive: alive })
    }
}

async fn forward(mut signals: Signals, machine: Arc<Machine>) {
    let mut signal = signals.first().await;
    loop {
        // The second signal must work even if the first one waits for the disk or the terminal.
        let machine = machine.clone();
        tokio::task::spawn_blocking(move || react(&machine, signal));
        signal = signals.next().await;
    }
}

fn react(machine: &Machine, signal: StopSignal) {
    match machine.handle(Event::Signal(signal)) {
        Phase::Leaving(..) => {
            complain("saving and leaving. Another Ctrl-C stops at once, which counts as a crash and may cost points")
        }
        Phase::Over(End::Aborted(code)) => exit(code),
        Phase::Over(End::Killed(number)) => die_of(number),
        _ => {}
    }
}

/// Ends the process as the signal does without a listener. systemd would take the exit code 143 for a failure.
pub fn die_of(number: i32) -> ! {
    // SAFETY: both calls take and return numbers only.
    unsafe {
        libc::signal(number, libc::SIG_DFL);
        libc::raise(number);
    }
    // The first process of a container survives that.
    exit(128 + number as u8)
}
