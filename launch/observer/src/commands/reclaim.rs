//! `murmur reclaim`: electors take a run back from voters that shut them out.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use coordinatorless::wire::Signed;
use serde_json::json;

use super::ledger::{find_member, state_after};
use crate::outbox::Outbox;
use crate::output::{count, print_json, quoted, usage};
use crate::peer_dir::{DirArg, PeerDir, is_in_use};

const POLL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct ReclaimArgs {
    /// The member that continues the run, by the first digits of its id. All must name the same one.
    #[arg(long, value_name = "ID", required_unless_present = "give_up")]
    member: Option<String>,
    /// Accept instead that the others have dropped this member from the electorate. It keeps its points, except for work that still awaits a late audit.
    #[arg(long, conflicts_with = "member")]
    give_up: bool,
    #[command(flatten)]
    dir: DirArg,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// # Errors
/// The peer does not run, or the run cannot be reclaimed in this way (exit code 2).
pub fn run(args: &ReclaimArgs) -> Result<()> {
    let dir = args.dir.find()?;
    let config = dir.run_config()?;
    let me = dir.key()?.id();
    let before = state_after(&dir, None)?;
    let Some(electors) = before.electors() else {
        return without_electors(args, &dir, &before, me);
    };
    let electors: Vec<PeerId> = electors.iter().map(|(id, _)| id).collect();
    let find = |digits: &String| find_member(digits, &electors, |id| *id, "the electorate").copied();
    let leader = args.member.as_ref().map(find).transpose()?;
    let is_done = |chain: &ChainState| match leader {
        Some(_) => chain.reclaims() > before.reclaims(),
        None => chain.last_attended_by(&me) != before.last_attended_by(&me),
    };

    let mandate = sign(&dir, &config, &before, leader)?;
    eprintln!("{}", price(&config, &before, &me, leader.is_some()));
    Outbox::of(dir.path()).reclaim(&mandate)?;
    match leader {
        Some(leader) => eprintln!(
            "Waiting until {} and other electors, with more than half of the weight together, run this command. This peer does not train meanwhile. Ctrl-C ends the wait.",
            leader.short()
        ),
        None => eprintln!("Waiting until this peer follows the others' records. Ctrl-C ends the wait."),
    }
    let after = loop {
        std::thread::sleep(POLL);
        let chain = state_after(&dir, None)?;
        if is_done(&chain) {
            break chain;
        }
        // The peer forgets the order after some seconds.
        Outbox::of(dir.path()).reclaim(&sign(&dir, &config, &chain, leader)?)?;
    };
    if args.json {
        return print_json(&json!({ "leader": leader, "round": after.agreed.round }));
    }
    match leader {
        Some(_) => println!(
            "The run is reclaimed, and this peer takes part again. To remove a cheat: murmur propose --set barred=ID --reason TEXT"
        ),
        None => println!("This peer follows the run again."),
    }
    Ok(())
}

/// Answers in a run whose voters decide everything. A member has all that a reclaim could give it, and nobody can force them to
/// admit another peer.
fn without_electors(args: &ReclaimArgs, dir: &PeerDir, chain: &ChainState, me: PeerId) -> Result<()> {
    const WAY_OUT: &str =
        "To go on without its voters, stop the peer, and start a successor: murmur new RUN --continue DIR";
    must_be_running(dir)?;
    let accounts: Vec<PeerId> = chain.ledger.members().map(|account| account.id).collect();
    let find = |digits: &String| find_member(digits, &accounts, |id| *id, "the run").copied();
    let leader = args.member.as_ref().map(find).transpose()?;
    if leader.is_some() && !chain.is_active(&me) {
        return Err(usage(format!(
            "this peer is no member at present, and a run without electors cannot be reclaimed. {WAY_OUT}"
        )));
    }
    let nothing = "This run has no electors, so there is nothing to reclaim or to give up, and nothing has changed.";
    if args.json {
        eprintln!("{nothing} {WAY_OUT}");
        return print_json(&json!({ "leader": leader, "round": chain.agreed.round }));
    }
    println!("{nothing} {WAY_OUT}");
    Ok(())
}

fn must_be_running(dir: &PeerDir) -> Result<()> {
    if !is_in_use(dir.path()) {
        return Err(usage(format!(
            "the peer must be running to reach the other members; start it with: murmur join --dir {}",
            quoted(dir.path())
        )));
    }
    Ok(())
}

/// Signs the order for the running peer.
fn sign(dir: &PeerDir, config: &RunConfig, chain: &ChainState, leader: Option<PeerId>) -> Result<Signed> {
    must_be_running(dir)?;
    let mandate = chain.sign_mandate(config, &dir.key()?, leader);
    mandate.map_err(|why| usage(format!("the run cannot be reclaimed, because {why}")))
}

/// Says how many points the order can cost this member.
fn price(config: &RunConfig, chain: &ChainState, me: &PeerId, has_leader: bool) -> String {
    if !has_leader {
        return match chain.unaudited_points(config, me) {
            0 => "This member keeps all its points.".to_owned(),
            points => format!(
                "This member can lose {} for work without a witness, because the run's end does not wait for its audit.",
                count(points, "point")
            ),
        };
    }
    // A mandate allows no fork before the model on which its signer has last worked.
    let attended = chain.last_attended_by(me).unwrap_or_default();
    let points = chain.ledger.get(me).map_or(0, |account| {
        let later = account.provisional.iter().filter(|grant| grant.round >= attended);
        // The ledger does not keep the rounds of contested points.
        account.contested + later.map(|grant| grant.points).sum::<u128>()
    });
    format!(
        "A reclaim discards all work after the leader's last model. This order allows that for at most {} of this member, from round {attended} on.",
        count(points, "point")
    )
}
