//! `murmur propose`: writes an amendment, shows what it would change, and gives it to the running peer.

mod named;
#[cfg(test)]
mod tests;
mod text;
mod values;

use anyhow::{Context, Result, bail};
use clap::Args;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::names::Names;
use coordinatorless::types::Round;
use observer::amendments::{Amendments, Motion};
use observer::names::named;
use observer::output::usage;

use self::text::TextArgs;
use super::vote::{Signer, SignerArgs, vote_with_all};
use crate::ids::known_ids;
use crate::peer::attendance::confirm;
use crate::peer::steering::consequences::Change;
use crate::peer::steering::ready;

#[derive(Debug, Args)]
pub struct ProposeArgs {
    /// Change a setting, such as training.optimizer.lr=0.001, paused=true, end_tokens=2B, stewards=ID,ID, validators=ID,ID or max_members=40. Repeat it for several.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Bar this member or pass, besides those that are barred already. A member keeps its points. Repeat it for several.
    #[arg(long, value_name = "ID")]
    bar: Vec<String>,
    /// End the run with the model that it has when the amendment passes, or with that of --restore. All points then become final.
    #[arg(long)]
    end: bool,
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
    if args.end && args.restore == Some(0) {
        return Err(usage(
            "--restore 0 with --end would end the run without any training in its model; name a later round, or leave one of them out",
        ));
    }
    let mut set = values::read(&named::with_ids(&args.sets, &signer)?, &present, &members)?;
    let barred = args.bar.iter().map(|word| named::with_id(word, &signer));
    values::add_barred(&mut set, &barred.collect::<Result<Vec<_>>>()?, &present, &members)?;
    if let Some(round) = args.restore {
        amendment.go_back(
            chain.view(first),
            ready::model_after(Round(round), first, chain, &signer.store)?,
        );
    }
    if args.end {
        values::add_end(
            &mut set,
            amendment.restore.map_or(chain.model_tokens(), |old| old.tokens),
        )?;
    }
    values::add_micro_batch(&mut set, first);
    set.extend(text.set);
    amendment.set = set.into_iter().collect();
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
    amendment.expires = amendment
        .expires
        .max(Round(replaced.map_or(0, |open| open.expires + 1)));
    signer.outbox.supersede_own(&mut amendment);
    let amended = ready::check(first, chain, &amendment, &signer.store, dir).context("this amendment is refused")?;
    let id = amendment.id();
    let mut motion = Motion::new(
        (id, author, &amendment.reason),
        &amendment.set,
        amendment.restore,
        &present,
    );
    let change = Change {
        chain,
        amendment: &amendment,
        old: &present,
        new: &amended,
    };
    motion.consequences = change.consequences()?;
    let mut lines = motion.effects();
    lines.extend(text.duty);
    lines.extend(replaced.map(|open| format!("it replaces your amendment {}", open.motion.id.short())));
    if open.iter().any(|open| open.motion.author != author) {
        lines.push("if it passes, the open amendments of other members lapse, apart from bars".to_owned());
    }
    eprintln!("Amendment {} to the run {}:", id.short(), first.name);
    let names = Names::read(dir.path());
    lines.iter().for_each(|line| eprintln!("  {}", named(line, &names)));
    signer.warn_of_duty(&motion);
    if !args.yes && !confirm("Propose this, and vote for it?", "to propose this, add --yes")? {
        bail!("nothing was proposed");
    }
    signer.outbox.propose(id, &amendment.sign(&signer.keys))?;
    signer.vote(id, true)?;
    signer.must_be_taken(id)?;
    vote_with_all(&others, id, true);
    signer.report(id, args.signer.json)
}
