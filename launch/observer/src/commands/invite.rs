//! `murmur invite` and `murmur ticket`: tickets with and without a pass.

use std::path::Path;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::guests::GuestList;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::MAX_KEYS;
use coordinatorless::pass::{Pass, unix_time};
use coordinatorless::ticket::Ticket;
use serde_json::json;

use super::current::last_state;
use crate::output::{count, print_json, quoted, time, usage};
use crate::owners::Owners;
use crate::passes::{USUAL_DAYS, sign_pass};
use crate::peer_dir::{DirArg, OwnSettings, PeerDir};
use crate::peer_view::PeerView;
use crate::slots;

/// Longest life of a pass, in days.
const MAX_DAYS: f64 = 3650.0;

#[derive(Debug, Args)]
pub struct InviteArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Number of peers that can join with the ticket.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1024))]
    seats: u32,
    /// Invite the owners of N further validators, and print the command with which they join. `murmur seat` then names them.
    #[arg(long, value_name = "N", conflicts_with = "seats", value_parser = clap::value_parser!(u32).range(1..MAX_KEYS as i64))]
    owners: Option<u32>,
    /// Days within which they must join. They stay members afterwards.
    #[arg(long, value_name = "DAYS", default_value_t = USUAL_DAYS)]
    days: f64,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Returns the guest list after a peer's last record; `None` if its run is public.
pub(super) fn guest_list(dir: &PeerDir) -> Result<Option<GuestList>> {
    last_state(dir).map(|(state, config)| state.guest_list(&config))
}

/// Returns the options that a guest of this peer needs after the ticket, each with a space before it. All members must name
/// a run's own relay.
pub fn guest_options(settings: &OwnSettings) -> String {
    let own_relay = settings.relay.as_deref().filter(|relay| relay.contains("://"));
    own_relay.map_or_else(String::new, |url| format!(" --relay {}", quoted(Path::new(url))))
}

/// Returns the command with which the owner of a validator joins. `ticket` has its pass.
pub fn owners_command(ticket: &str, settings: &OwnSettings) -> String {
    format!("murmur join {ticket} --validator{}", guest_options(settings))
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
    if args.owners.is_some() && !state.is_validator(&keys.id()) {
        return Err(usage(match state.has_validators() {
            true => "--owners: only a validator can invite further ones; `murmur status` names them",
            false => {
                "--owners: this run has no validators; `murmur new RUN --continue DIR --open` creates a successor that has some"
            }
        }));
    }
    let Some(list) = state.guests.passes(state.view(&config)) else {
        return Err(usage(match state.has_validators() {
            true => "the run has closed, so it takes no passes; to admit guests, propose --set inviters=ID",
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
    let seats = args.owners.unwrap_or(args.seats);
    if seats as usize > list.room() {
        return Err(usage(format!(
            "--seats {seats}: the run has room for {} more; further guests need a successor run",
            count(list.room() as u64, "guest")
        )));
    }
    let planned = 1.0 / dir.run_config()?.timing.train_secs;
    let measured = status.tokens_per_sec * status.round as f64 / status.tokens.max(1) as f64;
    let invitation = sign_pass(&ticket, &keys, seats, args.days, planned.max(measured));
    if args.owners.is_some() {
        let mut owners = Owners::read(&dir).unwrap_or_default();
        owners.add(&ticket, &invitation, &state, &config);
        let present = state.validators().map_or(0, |all| all.count());
        if present + owners.awaited(&state) > MAX_KEYS {
            return Err(usage(format!(
                "--owners {seats}: a run has at most {MAX_KEYS} validators, and this one has {present}; invite fewer"
            )));
        }
        owners.write(&dir)?;
    }
    let (ticket, pass) = (ticket.with_pass(&invitation), invitation.pass());
    if args.json {
        return print_json(&json!({"ticket": ticket, "pass": pass.key, "seats": seats, "expires": pass.terms.expires}));
    }
    if args.owners.is_some() {
        println!("{}", owners_command(&ticket, &peer.settings));
        eprintln!("Send this line to each owner. `murmur seat` shows who has taken it, and names them as validators.");
    } else {
        println!("{ticket}");
        tell_options(&peer.settings);
    }
    eprintln!("{}", terms_in_words(pass, &state, &config));
    Ok(())
}

/// Says whom a pass admits, why it is a secret, and how to withdraw it.
pub fn terms_in_words(pass: &Pass, state: &ChainState, config: &RunConfig) -> String {
    let effect = match state.view(config).is_open() {
        true => "its holders skip the entry test",
        false => "it opens the run's text and model",
    };
    format!(
        "This ticket admits {} within {}. Keep it secret: {effect}.\nTo withdraw it, bar its pass: murmur propose --reason withdrawn --bar {}",
        count(u64::from(pass.terms.seats), "peer"),
        time(pass.terms.expires.saturating_sub(unix_time()) as f64),
        pass.key
    )
}
