//! `murmur propose`: writes an amendment, shows what it would change, and gives it to the running peer.

mod text;
mod values;

use std::io::{BufRead, IsTerminal};

use anyhow::{Context, Result, bail};
use clap::Args;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::types::{PeerId, Round};
use observer::amendments::{Amendments, Motion};
use observer::output::usage;
use trainer::optimizer::learning_rate;

use self::text::TextArgs;
use super::vote::{Signer, SignerArgs};
use crate::peer::steering::ready;
use crate::trainer_config::trainer_of;

#[derive(Debug, Args)]
pub struct ProposeArgs {
    /// Change a setting, such as training.optimizer.lr=0.001, paused=true, end_tokens=2B, stewards=ID,ID or barred=ID. Repeat it for several.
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
    let text = args.text.prepare(&args.signer)?;
    let signer = Signer::open(&args.signer)?;
    let Signer { first, chain, dir, .. } = &signer;
    let author = signer.keys.id();
    if !chain.may_propose(first, &author) {
        return Err(usage(format!(
            "{} cannot propose an amendment: only stewards can, and members that have votes and are not on probation. Ask one of them, or let this peer train for some more rounds",
            author.short()
        )));
    }
    let present = chain.settings(first);
    let members: Vec<PeerId> = chain.ledger.members().map(|account| account.id).collect();
    let mut amendment = Amendment::new(chain, first, author, args.reason.trim().to_owned());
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
    let open = Amendments::read(dir.path()).open;
    let replaced = open.iter().find(|open| open.motion.author == author);
    amendment.expires = amendment
        .expires
        .max(Round(replaced.map_or(0, |open| open.expires + 1)));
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
    lines.extend(consequences(&signer, &amendment, &present, &amended)?);
    lines.extend(replaced.map(|open| format!("it replaces your amendment {}", open.motion.id.short())));
    eprintln!("Amendment {} to the run {}:", id.short(), first.name);
    lines.iter().for_each(|line| eprintln!("  {line}"));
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

/// Says what follows from an amendment without being named in it.
fn consequences(signer: &Signer, amendment: &Amendment, old: &RunConfig, new: &RunConfig) -> Result<Vec<String>> {
    let chain = &signer.chain;
    let round = chain.charter().training_round(chain.agreed.round.next());
    let rates = |config: &RunConfig, tokens: u64| {
        let (_, training) = trainer_of(config)?;
        let inner = learning_rate(&training, tokens);
        anyhow::Ok([inner, training.outer_lr_and_beta(round).0])
    };
    let tokens = amendment.restore.map_or(chain.model_tokens(), |restore| restore.tokens);
    let ([old_inner, old_outer], [inner, outer]) = (rates(old, chain.model_tokens())?, rates(new, tokens)?);
    let mut lines = Vec::new();
    if (old_inner - inner).abs() > 0.0 {
        lines.push(format!(
            "so the learning rate goes from {old_inner:.3e} to {inner:.3e} now"
        ));
    }
    if amendment
        .set
        .iter()
        .any(|(key, _)| key.ends_with("outer_lr") || key.starts_with("training.late"))
    {
        lines.push(format!(
            "so the outer rate, with training.late, goes from {old_outer:.3} to {outer:.3} now"
        ));
    }
    let [old_batch, batch] = [old, new].map(|config| config.mix().batch_sequences());
    if old_batch != batch {
        lines.push(format!(
            "so a step takes about {:.2} times as long; members take as many steps as fit into timing.train_secs = {}",
            batch as f64 / old_batch as f64,
            new.timing.train_secs
        ));
    }
    if new.protocol > old.protocol {
        lines.push("so members that have not updated Murmur stop until they have; they keep their points".to_owned());
    }
    if new.end_tokens().is_some_and(|end| end <= tokens) {
        lines.push("so the run ends at once, and for good".to_owned());
    }
    if amendment.needs_votes_by_hand() {
        lines.push("no peer follows stewards in this: each member must vote with `murmur vote`".to_owned());
    }
    Ok(lines)
}
