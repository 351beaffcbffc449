//! `murmur vote`, and what it shares with `murmur propose`: both leave files in a running peer's outbox, and wait for
//! the peer's answer in `amendments.json`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Ballot;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::keys;
use coordinatorless::names::Names;
use coordinatorless::notice::printable;
use coordinatorless::store::Store;
use coordinatorless::types::{Hash, PeerId, Round};
use coordinatorless::wire::{Keys, Scheme};
use observer::amendments::{Amendments, Motion, OpenAmendment};
use observer::awaited::ballots_in_words;
use observer::events::now;
use observer::names::named;
use observer::outbox::Outbox;
use observer::output::{count, describe, print_json, quoted, usage};
use observer::peer_dir::{DirArg, PeerDir, is_in_use};
use observer::slots;
use observer::stored_state::present_state;
use observer::tally::Outcome;
use serde_json::json;

use crate::peer::attendance::{confirm, is_interactive};
use crate::peer::duty;
use crate::peer::steering::consequences::ENDS_THE_RUN;
use crate::peer::steering::withdrawal::withdrawal_of;

/// How long a peer may take to read its outbox.
const TAKING: Duration = Duration::from_secs(60);
/// How long the command waits for a peer that prepares for a change. A download goes on afterwards.
const CHECKING: Duration = Duration::from_secs(20);
/// How long the command waits for the tally to include the ballot of `--key-file`.
const COUNTING: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub struct VoteArgs {
    /// The amendment's id, or its first digits. `murmur status` lists the open ones.
    amendment: String,
    /// A vote is final, but the author can withdraw the amendment.
    #[arg(ignore_case = true)]
    vote: Vote,
    #[command(flatten)]
    signer: SignerArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Vote {
    Yes,
    No,
    Withdraw,
}

#[derive(Debug, Args)]
pub(super) struct SignerArgs {
    #[command(flatten)]
    dir: DirArg,
    /// Sign as a steward with the key in this file, which is like the file `key` of a peer [default: this peer's key].
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Print one JSON object.
    #[arg(long)]
    pub json: bool,
}

impl SignerArgs {
    /// Returns the arguments with which a peer signs with its own key.
    pub fn of_peer(dir: &DirArg) -> Self {
        Self {
            dir: DirArg { dir: dir.dir.clone() },
            key_file: None,
            json: false,
        }
    }

    /// Returns the arguments of the peer that acts, and of the peers that vote with it. In the folder of `--meet`, the first
    /// running slot that `suits` acts, and all others vote. The key of `--key-file` signs only once.
    pub fn choose(&self, suits: impl Fn(&Signer) -> bool) -> (Self, Vec<Self>) {
        let with = |dir| Self {
            dir: DirArg { dir },
            key_file: self.key_file.clone(),
            json: self.json,
        };
        let running = slots::running(&self.dir).into_iter();
        let mut all: Vec<Self> = running.map(|slot| with(Some(slot.path().to_owned()))).collect();
        if all.is_empty() {
            return (with(self.dir.dir.clone()), all);
        }
        let first = all
            .iter()
            .position(|one| Signer::open(one).is_ok_and(|signer| suits(&signer)));
        let acting = all.remove(first.unwrap_or(0));
        (acting, if self.key_file.is_some() { Vec::new() } else { all })
    }
}

/// Votes with the further slots of `--meet`. One that cannot vote keeps no other from voting.
pub(super) fn vote_with_all(others: &[SignerArgs], id: Hash, yes: bool) {
    let mut voters = 0_u64;
    for slot in others {
        let vote = |signer: Signer| signer.must_have_vote(id).and_then(|()| signer.vote(id, yes));
        match Signer::open(slot).and_then(vote) {
            Ok(()) => voters += 1,
            Err(error) => {
                let path = slot.dir.dir.clone().unwrap_or_default();
                tracing::warn!("the slot {} does not vote: {}", path.display(), describe(&error));
            }
        }
    }
    if voters > 0 {
        eprintln!(
            "The same vote goes to {} of this folder. `murmur status` shows when the tally includes it.",
            count(voters, "further slot")
        );
    }
}

/// A running peer, and the key with which its user signs.
pub(super) struct Signer {
    pub dir: PeerDir,
    pub store: Store,
    /// The settings in `run.toml`.
    pub first: RunConfig,
    /// The state after the peer's last record.
    pub chain: ChainState,
    pub keys: Keys,
    /// Whether `keys` are the peer's own.
    is_peer: bool,
    pub outbox: Outbox,
    /// The amendments before the user has voted.
    before: Amendments,
}

impl Signer {
    /// # Errors
    /// The peer does not run, its run has no amendments, or the key cannot be read (exit code 2).
    pub fn open(args: &SignerArgs) -> Result<Self> {
        let dir = slots::find(&args.dir)?;
        let agreed = dir.agreed_config()?;
        if !is_in_use(dir.path()) {
            return Err(usage(format!(
                "the peer must be running to send this to the other members; start it with: murmur join --dir {}",
                quoted(dir.path())
            )));
        }
        let (store, own) = (Store::open_read_only(dir.path())?, dir.key()?);
        let chain = present_state(&store)?.unwrap_or_else(|| ChainState::genesis_of(agreed.id(), &agreed.settings));
        let keys = args.key_file.as_ref().map(read_key).transpose()?;
        Ok(Self {
            is_peer: keys.as_ref().is_none_or(|keys| keys.id() == own.id()),
            keys: keys.unwrap_or(own),
            outbox: Outbox::of(dir.path()),
            before: Amendments::read(dir.path()),
            first: agreed.settings,
            chain,
            store,
            dir,
        })
    }

    fn must_have_vote(&self, id: Hash) -> Result<()> {
        let me = self.keys.id();
        // A further slot may not have heard of the amendment yet.
        let open = self.before.open.iter().find(|open| open.motion.id == id);
        let is_left_out = open.is_some_and(|open| !open.motion.nominates(&me));
        if self.chain.has_validators() && !self.chain.is_validator(&me) && is_left_out {
            return Err(usage(format!(
                "{} has no vote: in this run, only validators vote. Tell one of them your opinion; `murmur status` names them",
                me.short()
            )));
        }
        if self.chain.member(&me).is_none() && !self.before.stewards.contains(&me) {
            return Err(usage(format!(
                "{} is neither a member nor a steward of this run, so it has no vote",
                me.short()
            )));
        }
        Ok(())
    }

    /// Warns if an amendment gives this peer more audits as a validator than its device can replay.
    pub fn warn_of_duty(&self, motion: &Motion) {
        let of_duty = [keys::VALIDATORS, keys::AUDIT_STEPS].into_iter().filter_map(|key| {
            let change = motion.changes.iter().find(|change| key.ends_with(&change.key))?;
            Some((key.to_owned(), change.new.clone()?))
        });
        let set = Vec::from_iter(of_duty);
        if self.is_peer
            && !set.is_empty()
            && let Ok(amended) = self.chain.settings(&self.first).with(&set)
            && amended.to_typed().steering.validators.contains(&self.keys.id())
            && let Ok(local) = self.dir.own_settings()
        {
            duty::warn_if_slow(&amended, &self.dir, local.device.as_deref());
        }
    }

    /// Votes on an amendment. The peer signs a yes of its own key only when it is ready for the change.
    pub fn vote(&self, id: Hash, yes: bool) -> Result<()> {
        let cast = match self.outbox.vote(id, self.keys.id()) {
            None if self.is_peer && yes => return self.outbox.wish(id),
            _ => self
                .outbox
                .cast(self.chain.agreed.run, Ballot::new(id, yes), &self.keys)?,
        };
        match cast == yes {
            true => Ok(()),
            false => Err(usage(format!(
                "this key has already voted {0} on amendment {1}, and a vote is final. The author can stop it with: murmur vote {1} withdraw",
                if cast { "yes" } else { "no" },
                id.short()
            ))),
        }
    }

    /// Waits until the peer shows a new amendment as open or passed.
    ///
    /// # Errors
    /// The peer does not take it.
    pub fn must_be_taken(&self, id: Hash) -> Result<()> {
        let is_shown = |all: &Amendments| {
            all.open.iter().any(|one| one.motion.id == id) || all.passed.iter().any(|one| one.motion.id == id)
        };
        if !is_shown(&self.wait(TAKING, is_shown)) {
            self.outbox.withdraw(id);
            bail!(
                "the peer has not taken the amendment: another has passed meanwhile, or 16 of heavier members are open. See `murmur status`, and propose it again"
            );
        }
        Ok(())
    }

    /// Waits until the peer has voted or refused to, and prints how the amendment stands.
    ///
    /// # Errors
    /// The peer is not ready for the change, or the amendment was closed meanwhile.
    pub fn report(&self, id: Hash, json: bool) -> Result<()> {
        let me = self.keys.id();
        if !self.is_peer
            && self
                .chain
                .deciders(&self.first)
                .weights()
                .iter()
                .any(|(voter, _)| *voter == me)
        {
            let cast = |all: &Amendments| all.find(&id.to_string()).ok().map(|one| one.yes + one.no);
            let before = cast(&self.before).unwrap_or(0.0);
            self.wait(COUNTING, |all| cast(all).is_none_or(|now| now > before));
        }
        let has_voted = self.outbox.vote(id, me).is_some();
        let all = self.wait(CHECKING, |all| {
            let open = all.open.iter().find(|one| one.motion.id == id);
            !self.is_peer || open.is_none_or(|one| one.vote.is_some() || (one.refusal.is_some() && !has_voted))
        });
        let open = all.open.iter().find(|one| one.motion.id == id);
        let passed = all.passed.iter().find(|one| one.motion.id == id);
        let standing = match (open, passed) {
            (Some(open), _) => format!("is open: {}", open.standing(self.dir.path(), now())),
            (None, Some(passed)) => format!("has passed in round {}.", passed.round),
            (None, None) => bail!("amendment {} was closed meanwhile; see `murmur status`", id.short()),
        };
        if let Some(refusal) = open.and_then(|open| open.refusal.as_ref()).filter(|_| self.is_peer) {
            bail!(
                "this peer cannot vote for amendment {}: {}. It tries again while the amendment is open",
                id.short(),
                printable(refusal)
            );
        }
        let awaited = open.map_or(&[][..], |open| &open.awaited);
        if json && awaited.iter().any(|member| member.is_absent) {
            let wait = named(
                &ballots_in_words(awaited).unwrap_or_default(),
                &Names::read(self.dir.path()),
            );
            eprintln!("Amendment {} is open. {wait}", id.short());
        }
        match json {
            true => print_json(&json!({ "id": id, "open": open, "passed": passed }))?,
            false => println!("Amendment {} {standing}", id.short()),
        }
        Ok(())
    }

    /// Withdraws an amendment of this key, and waits until the peer has dropped it.
    fn withdraw(&self, open: &OpenAmendment, json: bool) -> Result<()> {
        if open.motion.author != self.keys.id() {
            return Err(usage(format!(
                "only its author, {}, can withdraw this amendment; to object, vote no",
                open.motion.author.short()
            )));
        }
        let id = open.motion.id;
        let withdrawal = withdrawal_of((id, open.motion.author, Round(open.expires)), &self.first, &self.chain);
        let checked = self.chain.check_amendment(&self.first, &withdrawal);
        checked.map_err(usage).context("the withdrawal is refused")?;
        self.outbox.propose(withdrawal.id(), &withdrawal.sign(&self.keys))?;
        self.outbox.withdraw(id);
        let is_closed = |all: &Amendments| all.open.iter().all(|one| one.motion.id != id);
        let all = self.wait(TAKING, is_closed);
        if all.passed.iter().any(|one| one.motion.id == id) {
            bail!(
                "amendment {} has passed meanwhile; to undo it, propose the former values",
                id.short()
            );
        }
        if !is_closed(&all) {
            bail!(
                "the peer has not taken the withdrawal yet, so amendment {} is still open; see `murmur status`",
                id.short()
            );
        }
        if open.tally.outcome == Outcome::Accepted {
            tracing::warn!(
                "the amendment had enough votes, so a record that is being decided may still pass it; see `murmur status` after this round"
            );
        }
        match json {
            true => print_json(&json!({ "id": id, "open": null, "passed": null }))?,
            false => println!(
                "Amendment {} is withdrawn. Keep this peer running until the other members have heard of it.",
                id.short()
            ),
        }
        Ok(())
    }

    fn wait(&self, most: Duration, is_done: impl Fn(&Amendments) -> bool) -> Amendments {
        let deadline = Instant::now() + most;
        loop {
            let all = Amendments::read(self.dir.path());
            if is_done(&all) || Instant::now() >= deadline {
                return all;
            }
            std::thread::sleep(POLL);
        }
    }
}

fn read_key(file: &PathBuf) -> Result<Keys> {
    let wrong = |why: String| usage(format!("--key-file {}: {why}", file.display()));
    let bytes = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
    let secret = PeerId::from_hex(encoding_rs::UTF_8.decode(&bytes).0.trim());
    let secret =
        secret.ok_or_else(|| wrong("expected 64 hexadecimal digits, as in the file `key` of a peer".into()))?;
    Ok(Keys::new(secret.0, Scheme::Ed25519))
}

pub fn run(args: &VoteArgs) -> Result<()> {
    let (acting, others) = args.signer.choose(|signer| {
        signer.before.find(&args.amendment).is_ok_and(|open| match args.vote {
            Vote::Withdraw => open.motion.author == signer.keys.id(),
            Vote::Yes | Vote::No => signer.must_have_vote(open.motion.id).is_ok(),
        })
    });
    let signer = Signer::open(&acting)?;
    let open = signer.before.find(&args.amendment)?;
    let id = open.motion.id;
    if args.vote == Vote::Withdraw && open.motion.is_portion() {
        return Err(usage(
            "a portion of the text cannot be withdrawn. It keeps no other amendment from passing, and members can vote no",
        ));
    } else if args.vote == Vote::Withdraw {
        return signer.withdraw(open, args.signer.json);
    }
    signer.must_have_vote(id)?;
    if args.vote == Vote::Yes {
        let (effects, names) = (open.motion.effects(), Names::read(signer.dir.path()));
        eprintln!("Amendment {}:", id.short());
        effects.iter().for_each(|line| eprintln!("  {}", named(line, &names)));
        signer.warn_of_duty(&open.motion);
        let asks = effects.iter().any(|line| line == ENDS_THE_RUN) && is_interactive();
        if asks && !confirm("Vote to end the run?", "run this command at a terminal")? {
            bail!("nothing was voted");
        }
    }
    signer.vote(id, args.vote == Vote::Yes)?;
    vote_with_all(&others, id, args.vote == Vote::Yes);
    signer.report(id, args.signer.json)
}
