//! `murmur propose`: writes an amendment, shows what it would change, and gives it to the running peer.

mod consequences;
mod text;
mod values;

use std::io::{BufRead, IsTerminal};

use anyhow::{Context, Result, bail};
use clap::Args;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::names::Names;
use coordinatorless::types::Round;
use observer::amendments::{Amendments, Motion};
use observer::names::named;
use observer::output::usage;

use self::consequences::Change;
use self::text::TextArgs;
use super::vote::{Signer, SignerArgs, vote_with_all};
use crate::ids::known_ids;
use crate::peer::steering::ready;

#[derive(Debug, Args)]
pub struct ProposeArgs {
    /// Change a setting, such as training.optimizer.lr=0.001, paused=true, end_tokens=2B, stewards=ID,ID, validators=ID,ID or barred=ID. Repeat it for several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Go back to the model after this round, which must have a snapshot. All points stay.
    #[arg(long, value_name = "ROUND")]
    restore: Option<u64>,
    #[command(flatten)]
    text: TextArgs,
    /// Let the amendment pass in this round at the earliest [default: the next].
    #[arg(long, value_name = "ROUND")]
    earliest: Option<u64>,
    /// The reason, in one line that all members see.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// Do not ask.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    signer: SignerArgs,
}

pub fn run(args: &ProposeArgs) -> Result<()> {
    let may_propose = |signer: &Signer| signer.chain.view(&signer.first).may_propose(&signer.keys.id());
    let (acting, others) = args.signer.choose(may_propose);
    let text = args.text.prepare(&acting)?;
    let signer = Signer::open(&acting)?;
    let Signer { first, chain, dir, .. } = &signer;
    let author = signer.keys.id();
    if !may_propose(&signer) && chain.has_validators() {
        return Err(usage(format!(
            "{} cannot propose an amendment: in this run, only validators can. Ask one of them; `murmur status` names them",
            author.short()
        )));
    }
    if !may_propose(&signer) {
        return Err(usage(format!(
            "{} cannot propose an amendment: only stewards can, and members that have votes and are not on probation. Ask one of them, or let this peer train for some more rounds",
            author.short()
        )));
    }
    let present = chain.settings(first);
    let members = known_ids(&present, Some(chain));
    let mut amendment = Amendment::new(chain.view(first), author, args.reason.trim().to_owned());
    let mut set = values::read(&args.sets, &present, &members)?;
    values::add_micro_batch(&mut set, first);
    set.extend(text.set);
    amendment.set = set.into_iter().collect();
    amendment.restore = args
        .restore
        .map(|round| ready::model_after(Round(round), first, chain, &signer.store))
        .transpose()?;
    amendment.earliest = amendment.earliest.max(Round(args.earliest.unwrap_or(0)));
    if amendment.earliest > amendment.expires {
        return Err(usage(format!(
            "--earliest {}: at most round {}, about a week ahead",
            amendment.earliest, amendment.expires
        )));
    }
    // Peers keep one amendment for each author: the one that expires last.
    let mut open = Amendments::read(dir.path()).open;
    open.retain(|open| !open.motion.is_portion());
    let replaced = open.iter().find(|open| open.motion.author == author);
    // The list leaves out withdrawals, which the outbox has.
    let sent = signer.outbox.messages(&[], &[]);
    let sent = sent
        .iter()
        .filter_map(Amendment::of)
        .filter(|one| (one.author, one.after) == (author, amendment.after));
    let earlier = sent
        .map(|one| one.expires)
        .chain(replaced.map(|open| Round(open.expires)));
    amendment.expires = earlier.map(Round::next).fold(amendment.expires, Round::max);
    let amended = ready::check(first, chain, &amendment, &signer.store, dir).context("this amendment is refused")?;
    let id = amendment.id();
    let motion = Motion::new(
        (id, author, &amendment.reason),
        &amendment.set,
        amendment.restore,
        &present,
    );
    let mut lines = motion.effects();
    lines.extend(text.lines);
    let change = Change {
        chain,
        amendment: &amendment,
        old: &present,
        new: &amended,
    };
    lines.extend(change.consequences()?);
    lines.extend(replaced.map(|open| format!("it replaces your amendment {}", open.motion.id.short())));
    if open.iter().any(|open| open.motion.author != author) {
        lines.push("if it passes, the open amendments of other members lapse".to_owned());
    }
    eprintln!("Amendment {} to the run {}:", id.short(), first.name);
    let names = Names::read(dir.path());
    lines.iter().for_each(|line| eprintln!("  {}", named(line, &names)));
    signer.warn_of_duty(&motion);
    if !args.yes {
        ask()?;
    }
    signer.outbox.propose(id, &amendment.sign(&signer.keys))?;
    signer.vote(id, true)?;
    if !signer.is_taken(id) {
        signer.outbox.withdraw(id);
        bail!(
            "the peer has not taken the amendment: another has passed meanwhile, or 16 of heavier members are open. See `murmur status`, and propose it again"
        );
    }
    vote_with_all(&others, id, true);
    signer.report(id, args.signer.json)
}

fn ask() -> Result<()> {
    if !std::io::stdin().is_terminal() {
        return Err(usage("nobody can be asked here; to propose this, add --yes"));
    }
    eprint!("Propose this, and vote for it? [y/N] ");
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => bail!("nothing was proposed"),
    }
}
