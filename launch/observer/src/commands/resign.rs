//! `murmur resign`: a member that leaves for good gives up its place in the electorate, so that nobody waits for it.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Args;
use coordinatorless::internal::{Deciders, Validators};
use serde_json::json;

use super::ledger::state_after;
use crate::outbox::Outbox;
use crate::output::{count, print_json, quoted, usage};
use crate::peer_dir::{DirArg, is_in_use};

/// The command waits for the time of this many rounds, and for at least [`LEAST_WAIT`].
const WAIT_ROUNDS: f64 = 4.0;
const LEAST_WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct ResignArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// # Errors
/// The peer does not run, or its member cannot resign (exit code 2); or no record takes the resignation in time.
pub fn run(args: &ResignArgs) -> Result<()> {
    let dir = args.dir.find()?;
    if !is_in_use(dir.path()) {
        return Err(usage(format!(
            "the peer must be running to tell the other members; start it with: murmur join --dir {}",
            quoted(dir.path())
        )));
    }
    let keys = dir.key()?;
    let config = dir.run_config()?;
    let mut chain = state_after(&dir, None)?;
    if Validators::include(&chain, &keys.id()) {
        return Err(usage(
            "a validator cannot resign, because the run needs its vote. Replace it with murmur propose --set validators=ID,ID,ID,ID",
        ));
    }
    if let Deciders::Present(_) | Deciders::Validators(_) = chain.deciders() {
        if args.json {
            return print_json(&json!({ "id": keys.id(), "round": chain.agreed.round }));
        }
        let when = match Validators::exist(&chain) {
            true => "",
            false => " while another member is online, so that it can pass its votes on",
        };
        println!(
            "This run has no electors, so signing off is enough, and this member keeps its points. Stop the peer with Ctrl-C{when}."
        );
        return Ok(());
    }
    if !chain.has_resigned(&keys.id()) {
        let refusal = |why| {
            usage(format!(
                "this member cannot resign: {why}. To stop its peer, press Ctrl-C there"
            ))
        };
        let message = chain.sign_resignation(&keys).map_err(refusal)?;
        let unaudited = chain.unaudited_points(&config, &keys.id());
        if unaudited > 0 {
            eprintln!(
                "This member has {} for work without a witness, which awaits an audit. The run's end does not wait for a member that has resigned, so that work is not paid if its peer stops before the audit.",
                count(unaudited, "point")
            );
        }
        Outbox::of(dir.path()).resign(&message)?;
        eprintln!("Waiting for the round that records the resignation.");
    }
    let round_secs = chain.typed_settings(&config).timing.collect_secs;
    let deadline = Instant::now() + LEAST_WAIT.max(Duration::from_secs_f64(WAIT_ROUNDS * round_secs));
    while !chain.has_resigned(&keys.id()) {
        if Instant::now() >= deadline {
            bail!(
                "no round has recorded the resignation yet, so the run still waits for this member. See `murmur status`, and repeat this command when rounds go on"
            );
        }
        std::thread::sleep(POLL);
        chain = state_after(&dir, None)?;
    }
    let unaudited = chain.unaudited_points(&config, &keys.id());
    if args.json {
        let unaudited = u64::try_from(unaudited).unwrap_or(u64::MAX);
        return print_json(&json!({ "id": keys.id(), "round": chain.agreed.round, "unaudited_points": unaudited }));
    }
    if unaudited > 0 {
        println!(
            "This member has resigned, and the others decide without it. It loses {} unless the absent electors audit its work. Ask them to start their peers, and keep this one running while `murmur status` asks for that.",
            count(unaudited, "point")
        );
    } else {
        println!(
            "This member has resigned. It keeps its points, and the others decide without it. Stop the peer with Ctrl-C."
        );
    }
    Ok(())
}
