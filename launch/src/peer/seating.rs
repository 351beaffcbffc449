//! A validator's part in seating others. Its peer prints the founder's invitation, says who has taken it, and proposes the new
//! list once its user has confirmed these members. `murmur seat` proposes the same list from another process.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::keys::VALIDATORS;
use coordinatorless::names::Names;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{Hash, PeerId};
use coordinatorless::wire::Keys;
use observer::commands::invite::{owners_command, terms_in_words};
use observer::outbox::Outbox;
use observer::output::{Progress, count, describe, quoted, usage};
use observer::owners::{self, Owners};
use observer::passes::{USUAL_DAYS, sign_pass};
use observer::peer_dir::PeerDir;

use super::attendance::is_yes;
use super::waiting::{forget_typed, has_keyboard, typed_line};

const REASON: &str = "seats the invited owners";
/// A new member's name arrives a moment after it has joined. The user hears of a member without one after this time.
const NAMING_TIME: Duration = Duration::from_secs(5);

/// The question to the user is repeated after this time, because the lines of the rounds push it out of sight.
const ASKING_PAUSE: Duration = Duration::from_secs(30);
/// The advice for a user who is about to confirm the owners.
pub const COMPARE_IDS: &str = "Anybody can choose any name, so ask each owner whether its peer shows this id.";

/// Refuses more candidates than the run awaits, which several invitations together can admit.
///
/// # Errors
/// There are too many (exit code 2).
pub fn must_be_awaited(candidates: &[PeerId], awaited: usize, dir: &PeerDir) -> Result<()> {
    if candidates.len() <= awaited {
        return Ok(());
    }
    Err(usage(format!(
        "the run awaits {}, but more members have taken this peer's invitations: {}. Name all validators yourself, with murmur propose --set validators=NAME,NAME,NAME,NAME",
        count(awaited as u64, "owner"),
        owners::in_words(candidates, dir)
    )))
}

/// Proposes to add the `candidates` to the validators, and lets the peer in `dir` vote for that. Returns the amendment's id.
///
/// # Errors
/// The run cannot take the amendment (exit code 2), or the disk fails.
pub fn propose(candidates: &[PeerId], chain: &ChainState, first: &RunConfig, dir: &PeerDir) -> Result<Hash> {
    let (keys, outbox) = (dir.key()?, Outbox::of(dir.path()));
    let mut list = [&chain.typed_settings(first).steering.validators[..], candidates].concat();
    list.sort();
    let mut amendment = Amendment::new(chain.view(first), keys.id(), REASON.to_owned());
    amendment.set = vec![(VALIDATORS.to_owned(), toml::Value::try_from(list)?.to_string())];
    outbox.supersede_own(&mut amendment);
    let checked = chain.check_amendment(first, &amendment);
    checked.map_err(usage).context("the new list is refused")?;
    outbox.propose(amendment.id(), &amendment.sign(&keys))?;
    outbox.wish(amendment.id())?;
    Ok(amendment.id())
}

/// Follows a peer's invitations to owners.
pub(super) struct Host {
    dir: PeerDir,
    keys: Keys,
    progress: Progress,
    has_invited: bool,
    /// The candidates that the user has last heard of, and the last amendment at that time. A later one lets a proposal lapse.
    told: (Vec<PeerId>, Hash),
    /// The time since which there is news about them.
    news_since: Option<Instant>,
    /// Whether the user was asked about these candidates, and has not confirmed them yet.
    is_asking: bool,
    told_at: Instant,
    failure: Option<String>,
}

impl Host {
    pub fn new(dir: PeerDir, keys: Keys) -> Self {
        Self {
            dir,
            keys,
            progress: Progress::new(false),
            has_invited: false,
            told: Default::default(),
            news_since: None,
            is_asking: false,
            told_at: Instant::now(),
            failure: None,
        }
    }

    /// Prints what is new, and takes the user's answer. Returns whether a sole validator awaits others, so that its ticket is
    /// not meant for the public yet. `ticket` is `None` until others can reach this peer.
    pub fn follow(&mut self, chain: &ChainState, config: &RunConfig, ticket: Option<&str>) -> bool {
        let is_awaiting = chain.is_validator(&self.keys.id()) && !chain.is_trained(config);
        let Some(owners) = Owners::read(&self.dir).filter(|_| is_awaiting) else {
            return false;
        };
        let is_alone = chain.validators().is_some_and(|all| all.count() == 1);
        let followed = match ticket {
            _ if owners.are_named(chain, config) => Owners::remove(&self.dir),
            Some(ticket) if is_alone && !self.has_invited => self.invite(owners, chain, config, ticket),
            _ => self.ask(&owners, chain, config),
        };
        let failure = followed.err().map(|error| describe(&error));
        if let Some(reason) = failure.as_ref().filter(|_| failure != self.failure) {
            tracing::warn!("this peer cannot seat the invited owners: {reason}");
        }
        self.failure = failure;
        is_alone
    }

    /// Prints the line for the owners. A restart prints the same pass, with this peer's present address.
    fn invite(&mut self, mut owners: Owners, chain: &ChainState, config: &RunConfig, ticket: &str) -> Result<()> {
        let ticket: Ticket = ticket.parse()?;
        let missing = owners
            .awaited(chain)
            .saturating_sub(owners.candidates(chain, config).len());
        let invitation = match owners.newest() {
            Some(invitation) => invitation,
            None => {
                let rounds_per_sec = 1.0 / config.timing.train_secs;
                let invitation = sign_pass(&ticket, &self.keys, missing as u32, USUAL_DAYS, rounds_per_sec);
                owners.add(&ticket, &invitation, chain, config);
                owners.write(&self.dir)?;
                invitation
            }
        };
        let awaited = count(missing as u64, "further validator");
        match owners.refusal(chain, config) {
            _ if missing == 0 => {}
            Some(refusal) => self.progress.line(&format!(
                "The run awaits {awaited}, but {}. For a new invitation: murmur invite --owners {missing} --dir {}",
                refusal.reason(),
                quoted(self.dir.path())
            )),
            None => self.progress.line(&format!(
                "The run awaits {awaited}. Send the next line only to their owners, who add --name NAME --payout-address ADDRESS. The line to post follows once they are named.\nEach owner joins with: {}\n{}",
                owners_command(&ticket.with_pass(&invitation), &self.dir.own_settings()?),
                terms_in_words(invitation.pass(), chain, config)
            )),
        }
        self.has_invited = true;
        Ok(())
    }

    /// Names the candidates whenever they change. Proposes them if the user then types yes.
    fn ask(&mut self, owners: &Owners, chain: &ChainState, config: &RunConfig) -> Result<()> {
        let (candidates, awaited) = (owners.candidates(chain, config), owners.awaited(chain));
        let present = (candidates.clone(), chain.charter.last_change_id());
        if present != self.told {
            let names = Names::read(self.dir.path());
            let since = *self.news_since.get_or_insert_with(Instant::now);
            if since.elapsed() < NAMING_TIME && candidates.iter().any(|id| names.get(id).is_none()) {
                return Ok(());
            }
            (self.told, self.news_since) = (present, None);
            self.is_asking = candidates.len() == awaited;
            must_be_awaited(&candidates, awaited, &self.dir)?;
            self.told_at = Instant::now();
            self.tell(&candidates, awaited);
        } else if self.is_asking && has_keyboard() && typed_line().is_some_and(|line| is_yes(&line)) {
            propose(&candidates, chain, config, &self.dir)?;
            self.is_asking = false;
        } else if self.is_asking && has_keyboard() && self.told_at.elapsed() > ASKING_PAUSE {
            self.told_at = Instant::now();
            self.progress
                .head("The owners still wait. To name them as validators, type yes and press Enter.");
        }
        Ok(())
    }

    fn tell(&self, candidates: &[PeerId], awaited: usize) {
        let names = owners::in_words(candidates, &self.dir);
        if self.is_asking {
            let typing = match has_keyboard() {
                true => {
                    // Only a yes to this very list counts.
                    forget_typed();
                    "type yes and press Enter, or "
                }
                false => "",
            };
            self.progress.head(&format!(
                "All owners are here: {names}. {COMPARE_IDS}\nTo name them as validators, {typing}run: murmur seat --dir {}",
                quoted(self.dir.path())
            ));
        } else if !candidates.is_empty() {
            let here = candidates.len();
            self.progress.note(&format!(
                "{here} of {awaited} owners have taken the invitation: {names}"
            ));
        }
    }
}
