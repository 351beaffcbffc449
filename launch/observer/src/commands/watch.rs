//! `murmur watch`: a run at a glance in the terminal, live.
//!
//! The command reads the files that a peer writes, as `murmur web` does, so it needs no connection to the peer and works after the peer has
//! stopped. A terminal gets a screen that is drawn anew when something changes ([`view`]). A file, a pipe and a terminal that cannot move its cursor
//! (`TERM=dumb`) get one line for each round and event.

mod peer_state;
mod view;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use coordinatorless::names::Names;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use self::peer_state::PeerState;
use self::view::View;
use super::status::{StatusArgs, status};
use crate::amendments::{AmendmentEvent, Amendments, OpenAmendment};
use crate::events::{Tail, now};
use crate::names::named;
use crate::news::event_line;
use crate::output::{Progress, complain, exit_without_reader, is_screen};
use crate::peer_dir::{Absence, DirArg, PeerDir};
use crate::peer_view::PeerView;
use crate::phase::PeerPhase;
use crate::slots;

/// How often the peer's files are read.
const POLL: Duration = Duration::from_millis(400);
/// Maximum number of lines about earlier rounds and events that [`print_lines`] prints first.
const EARLIER: usize = 10;

#[derive(Debug, Args)]
pub struct WatchArgs {
    #[command(flatten)]
    pub dir: DirArg,
}

/// Shows the run until the user quits. Without a screen, prints lines until the peer stops.
///
/// # Errors
/// There is no such peer (exit code 2), or the terminal fails.
pub fn run(args: &WatchArgs) -> Result<()> {
    let dir = slots::find_or_joining(&args.dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    if !is_screen(&std::io::stdout()) {
        return runtime.block_on(until_signal(print_lines(&dir)));
    }
    let shown = show(&dir, &runtime);
    // After a panic, the panic hook of ratatui restores the terminal.
    ratatui::restore();
    shown
}

/// Does `work` until it is done, or until Ctrl-C or SIGTERM. So the terminal is restored also if another program ends this one.
async fn until_signal(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

/// Shows the run on the whole terminal until the user quits.
fn show(dir: &PeerDir, runtime: &Runtime) -> Result<()> {
    let mut terminal =
        ratatui::try_init().context("this terminal cannot show the run; for plain lines: murmur watch | cat")?;
    runtime.block_on(until_signal(follow(dir, &mut terminal)))
}

/// Redraws the screen after every key press, and each time the peer's files have been read.
async fn follow(dir: &PeerDir, terminal: &mut DefaultTerminal) -> Result<()> {
    let mut tail = Tail::new(dir.path());
    let mut peer = PeerState::default();
    // A key that was typed ahead can cause a drawing before the first tick.
    peer.update(dir, &mut tail);
    let mut view = View::new(std::env::var_os("NO_COLOR").is_none());
    let mut keyboard = keyboard();
    let mut ticks = tokio::time::interval(POLL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => peer.update(dir, &mut tail),
            input = keyboard.recv() => {
                // A change of the window's size is an input, too. It only needs the new drawing below.
                let input = input.context("the keyboard cannot be read any more")?;
                if input.as_key_press_event().is_some_and(|key| view.press(key)) {
                    return Ok(());
                }
            }
        }
        terminal.draw(|frame| view.draw(frame, &peer, now()))?;
    }
}

/// Reads the keyboard in a thread of its own, since reading blocks. The thread ends with the process.
fn keyboard() -> mpsc::Receiver<event::Event> {
    let (sender, receiver) = mpsc::channel(16);
    std::thread::spawn(move || {
        while let Ok(input) = event::read() {
            if sender.blocking_send(input).is_err() {
                break;
            }
        }
    });
    receiver
}

/// Prints a line for each round and event until the peer stops, then the peer's last state.
async fn print_lines(dir: &PeerDir) -> Result<()> {
    let mut tail = Tail::new(dir.path());
    let plain = Progress::default();
    let mut new_lines = || -> Vec<String> {
        let lines = tail.new_lines();
        let words = lines.iter().filter_map(|line| event_line(&line.event, None, &plain));
        words.collect()
    };
    let peer = PeerView::read(dir);
    if peer.status.is_none() {
        complain(&format!(
            "this peer {} Its rounds appear here as soon as it trains.",
            peer.before_status()
        ));
    }
    let earlier = new_lines();
    let first = earlier.len().saturating_sub(EARLIER);
    earlier[first..].iter().for_each(|line| println!("{line}"));
    let mut known = peer.amendments;
    known.open.clear();
    let mut absence = Absence::default();
    loop {
        // The event log is read after this, so nothing that the peer wrote before it stopped is missing.
        let peer = PeerView::read(dir);
        let has_stopped = match peer.status {
            Some(_) => peer.phase == PeerPhase::Stopped,
            None => absence.secs(dir.path()) > Absence::PATIENCE_SECS,
        };
        new_lines().iter().for_each(|line| println!("{line}"));
        if has_stopped {
            let dir = DirArg {
                dir: Some(dir.path().to_owned()),
            };
            return status(&StatusArgs { dir, json: false });
        }
        print_changes(dir, &known, &peer.amendments);
        known = peer.amendments;
        exit_without_reader();
        tokio::time::sleep(POLL).await;
    }
}

/// Prints the amendments that have opened or passed since `before`, and those on which this peer's vote has changed.
fn print_changes(dir: &PeerDir, before: &Amendments, after: &Amendments) {
    let with_names = |text: String| named(&text, &Names::read(dir.path()));
    let own = |one: &OpenAmendment| (one.motion.id, one.vote, one.votes_at.is_some());
    for open in after
        .open
        .iter()
        .filter(|open| !before.open.iter().any(|known| own(known) == own(open)))
    {
        let words = with_names(open.motion.in_words());
        println!("open amendment {}: {words}", open.motion.id.short());
        println!("      {}", open.standing(dir.path(), now()));
    }
    for passed in after.passed.iter().filter(|passed| !before.passed.contains(passed)) {
        let event = AmendmentEvent::Passed(passed.clone());
        println!("{}", with_names(event.in_words(dir.path(), now())));
    }
}
