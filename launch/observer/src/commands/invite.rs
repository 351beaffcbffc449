//! `murmur invite` and `murmur ticket`: tickets with and without a pass.

use std::path::Path;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::guests::GuestList;
use coordinatorless::config::RunConfig;
use coordinatorless::pass::{Invitation, Terms, unix_time};
use coordinatorless::store::Store;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::Round;
use serde_json::json;

use super::ledger::state_after;
use crate::output::{count, print_json, quoted, time, usage};
use crate::peer_dir::{DirArg, OwnSettings, PeerDir};
use crate::peer_view::PeerView;
use crate::slots;

/// Longest life of a pass, in days.
const MAX_DAYS: f64 = 3650.0;
/// A pass lasts for this many times the rounds that are expected before it expires, since rounds may get shorter.
const SPARE: f64 = 10.0;

#[derive(Debug, Args)]
pub struct InviteArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Number of peers that can join with the ticket.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    seats: u32,
    /// Days within which they must join. They stay members afterwards.
    #[arg(long, value_name = "DAYS", default_value_t = 7.0)]
    days: f64,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Returns the guest list after a peer's last record; `None` if its run is public.
pub(super) fn guest_list(dir: &PeerDir) -> Result<Option<GuestList>> {
    last_state(dir).map(|(state, config)| state.guest_list(&config))
}

/// Returns the state after a peer's last record, and its run's first settings.
pub(super) fn last_state(dir: &PeerDir) -> Result<(ChainState, RunConfig)> {
    let agreed = dir.agreed_config()?;
    let state = match Store::open_read_only(dir.path()).map_err(usage)?.tip()? {
        Some(_) => state_after(dir, None)?,
        None => ChainState::genesis_of(agreed.id(), &agreed.settings),
    };
    Ok((state, agreed.settings))
}

/// Returns the options that a guest of this peer needs after the ticket, each with a space before it. All members must name
/// a run's own relay.
pub fn guest_options(settings: &OwnSettings) -> String {
    let own_relay = settings.relay.as_deref().filter(|relay| relay.contains("://"));
    own_relay.map_or_else(String::new, |url| format!(" --relay {}", quoted(Path::new(url))))
}

/// Leaves the standard output to the ticket, which scripts read.
fn tell_options(settings: &OwnSettings) {
    let options = guest_options(settings);
    if !options.is_empty() {
        eprintln!("The run has its own relay, so guests add this to their command:{options}");
    }
}

pub(super) fn ticket(args: &DirArg) -> Result<()> {
    let dir = slots::find_or_joining(args)?;
    let peer = PeerView::read(&dir);
    println!("{}", peer.ticket()?);
    tell_options(&peer.settings);
    // The ticket is valid even if the records cannot be read.
    if guest_list(&dir).is_ok_and(|list| list.is_some()) {
        eprintln!("The run is private, so only its members can use this ticket. Guests need one from `murmur invite`.");
    }
    Ok(())
}

/// Prints a ticket with a new pass.
///
/// # Errors
/// The peer is not running, or is no inviter of its run (exit code 2).
pub fn run(args: &InviteArgs) -> Result<()> {
    if !(args.days > 0.0 && args.days <= MAX_DAYS) {
        return Err(usage(format!(
            "--days {}: expected more than 0 and at most {MAX_DAYS}",
            args.days
        )));
    }
    let dir = args.dir.find()?;
    let peer = PeerView::read(&dir);
    let status = peer.require_status()?;
    let ticket: Ticket = peer.ticket()?.parse()?;
    let keys = dir.key()?;
    let (state, config) = last_state(&dir)?;
    let Some(list) = state.guests.passes(state.view(&config)) else {
        return Err(usage(match state.view(&config).is_open() {
            true => {
                "this open run has no inviters, so everybody takes its entry test; to give passes, propose --set inviters=ID"
            }
            false => {
                "the run is public, so nobody needs an invitation; `murmur ticket` prints a ticket, and `murmur new --private` creates a private run"
            }
        }));
    };
    if !list.is_inviter(&keys.id()) {
        let inviters: Vec<String> = list.inviters().map(|id| id.short()).collect();
        return Err(usage(format!(
            "this peer is none of the run's inviters ({}); ask one of them, or propose to add {} to training.steering.inviters",
            inviters.join(", "),
            keys.id()
        )));
    }
    if args.seats as usize > list.room() {
        return Err(usage(format!(
            "--seats {}: the run has room for {} more; further guests need a successor run",
            args.seats,
            count(list.room() as u64, "guest")
        )));
    }
    let secs = (args.days * 86_400.0).ceil();
    let planned = 1.0 / dir.run_config()?.timing.train_secs;
    let measured = status.tokens_per_sec * status.round as f64 / status.tokens.max(1) as f64;
    let rounds = (SPARE * secs * planned.max(measured)).ceil() as u64;
    let last_round = Round(ticket.checkpoint.1.0.saturating_add(rounds));
    let terms = Terms::new(args.seats, unix_time() + secs as u64, last_round);
    let invitation = Invitation::new(ticket.run, &keys, terms, rand::random());
    let (ticket, pass) = (ticket.with_pass(&invitation), invitation.pass().key);
    if args.json {
        return print_json(&json!({"ticket": ticket, "pass": pass, "seats": terms.seats, "expires": terms.expires}));
    }
    println!("{ticket}");
    tell_options(&peer.settings);
    let effect = match state.view(&config).is_open() {
        true if state.has_validators() => "its holders skip the entry test",
        true => "its holders skip the entry test, and vote without an audit",
        false => "it opens the run's text and model",
    };
    eprintln!(
        "This ticket admits {} within {}. Keep it secret: {effect}.\nTo withdraw it, bar its pass, and list all keys that are barred already: murmur propose --set barred={pass}",
        count(u64::from(args.seats), "peer"),
        time(secs)
    );
    Ok(())
}
