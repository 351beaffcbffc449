//! Spreads this peer's name, and collects those of the other members ([`crate::names`]).
//!
//! A peer sends its name over the link to each member that appears, and gossips it every ten minutes. Both times it adds
//! a few names of absent members, so that newcomers learn these too.
//!
//! The same message announces offers of money. Peers take those only from a member that may propose amendments, so a stranger
//! cannot advertise a contract. They pass such a message on even while its member is present.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use rand::seq::SliceRandom;
use tokio::task::JoinHandle;

use crate::chain::{ChainState, RunView};
use crate::config::RunConfig;
use crate::names::{Name, Names, SignedName, own_offers};
use crate::net::Net;
use crate::types::offers::{AnnouncedOffer, MAX_OFFERS, MAX_SYMBOL};
use crate::types::{Hash, NameClaim, PeerId, Round, RunId, Signature};
use crate::wire::{Body, Keys, Scheme, Signed};

const REPEAT_EVERY: Duration = Duration::from_secs(600);
/// The shortest time between two writes of the file, however often a member changes its name.
const SAVE_EVERY: Duration = Duration::from_secs(2);
/// The time between two looks at the offers of this peer's user.
const READ_EVERY: Duration = Duration::from_secs(1);
/// Number of absent members whose names a peer sends with its own.
const PASSED_ON: usize = 4;
/// Most names that a peer keeps: twice the members of the largest run.
const MOST_NAMES: usize = 2048;

/// The part of a node that deals with names.
#[derive(Debug, Default)]
pub struct Naming {
    /// The peer's directory. Without one, the names are not stored.
    dir: Option<PathBuf>,
    names: Names,
    /// The round in which this peer has seen itself become a member. Peers at earlier rounds would ignore its name.
    member_since: Option<Round>,
    /// The members that have got this peer's name since they appeared.
    greeted: BTreeSet<PeerId>,
    announced_at: Option<Instant>,
    offers_read_at: Option<Instant>,
    is_unsaved: bool,
    /// The last write of the file, and its start.
    saving: Option<(JoinHandle<()>, Instant)>,
}

impl Naming {
    /// Reads the names in a peer's directory, and signs the peer's own `name` if it is new.
    pub fn open(dir: PathBuf, run: RunId, keys: &Keys, name: Name) -> Self {
        let mut naming = Self {
            names: Names::read(&dir),
            dir: Some(dir),
            ..Self::default()
        };
        let former = naming.names.0.get(&keys.id());
        let is_signed = former.is_none_or(|former| stored_message(run, keys.id(), former).is_some());
        if !is_signed || former.map(|former| former.name.clone()).unwrap_or_default() != name {
            naming.sign(run, keys, name, Vec::new());
        }
        naming
    }

    fn sign(&mut self, run: RunId, keys: &Keys, name: Name, offers: Vec<AnnouncedOffer>) {
        // The clock orders the names if the file was lost, and the file if the clock was set back.
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let former = self.names.0.get(&keys.id());
        let next = former.map_or(0, |former| former.version.saturating_add(1));
        let version = next.max(u64::try_from(wall.as_millis()).unwrap_or(0));
        let message = keys.sign(&name_message(run, version, &name, &offers));
        self.keep(&message, version, name, offers);
        self.greeted.clear();
        self.announced_at = None;
    }

    /// Signs the offers of this peer's user if they have changed, and forgets those of barred members.
    pub(super) fn renew_offers(&mut self, run: RunView<'_>, keys: &Keys) {
        let is_due = self.offers_read_at.is_none_or(|at| at.elapsed() >= READ_EVERY);
        let Some(offers) = self.dir.as_deref().filter(|_| is_due).map(own_offers) else {
            return;
        };
        self.offers_read_at = Some(Instant::now());
        let own = self.names.0.get(&keys.id());
        if run.may_propose(&keys.id()) && own.map_or(&[][..], |own| &own.offers) != offers {
            let name = own.map(|own| own.name.clone()).unwrap_or_default();
            self.sign(run.agreed.run, keys, name, offers);
        }
        for id in run.barred() {
            if self.names.0.get(&id).is_some_and(|known| !known.offers.is_empty()) {
                self.names.0.remove(&id);
                self.is_unsaved = true;
            }
        }
    }

    /// Takes note of a message with a valid signature, if it is the newest name of a present or former member.
    pub(super) fn hear(&mut self, chain: &ChainState, config: &RunConfig, message: &Signed) {
        let Body::Name(claim) = &message.body else { return };
        let (version, offers) = (claim.version, &claim.offers);
        let are_short = offers.len() <= MAX_OFFERS && offers.iter().all(|offer| offer.symbol.len() <= MAX_SYMBOL);
        let known = self.names.0.get(&message.signer).map(|known| known.version);
        if standing(chain, &message.signer) > (false, 0)
            && Some(version) > known
            && (offers.is_empty() || are_short && chain.view(config).may_propose(&message.signer))
            && let Ok(name) = claim.name.parse::<Name>()
            // This also refuses a name from another run.
            && message.body == name_message(chain.agreed.run, version, &name, offers)
        {
            self.keep(message, version, name, offers.clone());
            if self.names.0.len() > MOST_NAMES
                && let Some(least) = self.names.0.keys().copied().min_by_key(|id| standing(chain, id))
            {
                self.names.0.remove(&least);
            }
        }
    }

    fn keep(&mut self, message: &Signed, version: u64, name: Name, offers: Vec<AnnouncedOffer>) {
        let half = |at: usize| Hash(std::array::from_fn(|i| message.signature.0[32 * at + i]));
        let signed = SignedName {
            name,
            version,
            signature: [half(0), half(1)],
            offers,
        };
        self.names.0.insert(message.signer, signed);
        self.is_unsaved = true;
    }

    /// Sends and saves the names if that is due. `tips` are the last rounds of the members that this peer has links to.
    pub(super) fn tick(
        &mut self,
        net: &Net,
        chain: &ChainState,
        alive: &BTreeSet<PeerId>,
        tips: impl Iterator<Item = (PeerId, Round)>,
    ) {
        self.save();
        let me = net.id();
        if !chain.is_active(&me) {
            (self.member_since, self.announced_at) = (None, None);
            return self.greeted.clear();
        }
        if self.names.0.is_empty() {
            return;
        }
        // A change of branch may lower the round.
        let round = chain.agreed.round;
        let since = *self
            .member_since
            .insert(self.member_since.map_or(round, |since| since.min(round)));
        self.greeted.retain(|id| alive.contains(id));
        for (id, tip) in tips {
            if tip >= since && id != me && alive.contains(&id) && self.greeted.insert(id) {
                for frame in self.frames(chain.agreed.run, me, alive) {
                    net.send(id, frame);
                }
            }
        }
        if !self.greeted.is_empty() && self.announced_at.is_none_or(|at| at.elapsed() >= REPEAT_EVERY) {
            self.announced_at = Some(Instant::now());
            for frame in self.frames(chain.agreed.run, me, alive) {
                net.announce(frame);
            }
        }
    }

    /// Returns the messages with this peer's name, with announced offers, and with the names of some random absent members.
    fn frames(&self, run: RunId, me: PeerId, alive: &BTreeSet<PeerId>) -> Vec<Bytes> {
        let mut chosen: Vec<_> = self.names.0.iter().collect();
        chosen.retain(|(id, one)| **id == me || !one.offers.is_empty() || !alive.contains(id));
        chosen.shuffle(&mut rand::rng());
        chosen.sort_by_key(|(id, one)| Reverse((**id == me, !one.offers.is_empty())));
        let frame = |(id, one): (&PeerId, &SignedName)| Some(stored_message(run, *id, one)?.to_frame().into());
        chosen.into_iter().take(1 + PASSED_ON).filter_map(frame).collect()
    }

    fn save(&mut self) {
        let is_free = |(task, at): &(JoinHandle<()>, Instant)| task.is_finished() && at.elapsed() >= SAVE_EVERY;
        if self.saving.as_ref().is_none_or(is_free) {
            self.begin_save();
        }
    }

    fn begin_save(&mut self) {
        let Some(dir) = self.dir.clone().filter(|_| self.is_unsaved) else {
            return;
        };
        let names = self.names.clone();
        let task = tokio::task::spawn_blocking(move || {
            if let Err(error) = names.write(&dir) {
                tracing::warn!("cannot store the members' names in {}: {error}", dir.display());
            }
        });
        (self.is_unsaved, self.saving) = (false, Some((task, Instant::now())));
    }

    /// Waits until all names are stored.
    pub(super) async fn close(&mut self) {
        self.end_save().await;
        self.begin_save();
        self.end_save().await;
    }

    async fn end_save(&mut self) {
        if let Some((task, _)) = self.saving.take() {
            let _ = task.await;
        }
    }
}

fn name_message(run: RunId, version: u64, name: &impl ToString, offers: &[AnnouncedOffer]) -> Body {
    let (name, offers) = (name.to_string(), offers.to_vec());
    Body::Name(NameClaim {
        run,
        version,
        name,
        offers,
    })
}

/// Returns the message with a stored name, unless its signature is damaged or is that of a release. Others count a wrong signature
/// against the sender.
fn stored_message(run: RunId, id: PeerId, stored: &SignedName) -> Option<Signed> {
    let message = Signed {
        signer: id,
        body: name_message(run, stored.version, &stored.name, &stored.offers),
        signature: Signature(std::array::from_fn(|i| stored.signature[i / 32].0[i % 32])),
    };
    message.verify(Scheme::Ed25519).is_ok().then_some(message)
}

/// Returns whether a peer is a member, and its counted tokens. A stranger has neither.
fn standing(chain: &ChainState, id: &PeerId) -> (bool, u64) {
    (
        chain.is_active(id),
        chain.ledger.get(id).map_or(0, |account| account.tokens),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::tests::Run;
    use crate::config::steering::keys::VALIDATORS;

    fn signed(keys: &Keys, run: RunId, version: u64, text: &str) -> Signed {
        keys.sign(&name_message(run, version, &text, &[]))
    }

    fn hear(naming: &mut Naming, chain: &ChainState, signed: &Signed) {
        naming.hear(chain, &Run::new().config, signed);
    }

    fn name_of(naming: &Naming, keys: &Keys) -> Option<String> {
        naming.names.get(&keys.id()).map(Name::to_string)
    }

    #[test]
    fn only_the_newest_valid_name_of_a_member_counts() {
        let (Run { chain, keys, .. }, mut naming) = (Run::new(), Naming::default());
        let (run, member, stranger) = (chain.agreed.run, &keys[0], &Keys::new([99; 32], Scheme::Ed25519));
        for (keys, run, version, text, expected) in [
            (stranger, run, 1, "attic", None),
            (member, run, 5, "attic", Some("attic")),
            (member, run, 4, "older", Some("attic")),
            (member, RunId::default(), 6, "other run", Some("attic")),
            (member, run, 6, "a\u{202e}b", Some("attic")),
            (member, run, 6, &"a".repeat(33), Some("attic")),
            (member, run, 6, "cellar", Some("cellar")),
            (member, run, 7, "", None),
            (member, run, 6, "cellar", None),
        ] {
            hear(&mut naming, &chain, &signed(keys, run, version, text));
            assert_eq!(name_of(&naming, keys).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn an_offer_reaches_a_newcomer_through_another_member() {
        let (
            Run {
                chain, keys, config, ..
            },
            dir,
        ) = (Run::new(), tempfile::tempdir().unwrap());
        let (run, alive) = (chain.agreed.run, keys.iter().map(Keys::id).collect());
        let offer = AnnouncedOffer {
            price: u128::MAX,
            ..AnnouncedOffer::default()
        };
        crate::names::add_own_offer(dir.path(), offer.clone()).unwrap();
        let mut naming = Naming::open(dir.path().to_owned(), run, &keys[0], Name::default());
        naming.renew_offers(chain.view(&config), &keys[0]);
        for sender in &keys[..2] {
            let frames = std::mem::take(&mut naming).frames(run, sender.id(), &alive);
            for frame in frames {
                hear(
                    &mut naming,
                    &chain,
                    &Signed::from_frame(&frame, Scheme::Ed25519).unwrap(),
                );
            }
        }
        naming.names.write(dir.path()).unwrap();
        assert!(Names::read(dir.path()).offers().eq([&offer]));
    }

    #[test]
    fn only_a_voter_announces_offers_and_only_a_few_short_ones() {
        let mut run = Run::new();
        let offer = |symbol: &str| AnnouncedOffer {
            symbol: symbol.to_owned(),
            ..AnnouncedOffer::default()
        };
        let heard = |run: &Run, offers: &[AnnouncedOffer]| {
            let mut naming = Naming::default();
            let message = run.keys[0].sign(&name_message(run.chain.agreed.run, 1, &"attic", offers));
            naming.hear(&run.chain, &run.config, &message);
            (naming.names.0.len(), naming.names.offers().count())
        };
        assert_eq!(heard(&run, &[offer("USD")]), (1, 1));
        assert_eq!(heard(&run, &[offer(&"U".repeat(MAX_SYMBOL + 1))]), (0, 0));
        assert_eq!(heard(&run, &vec![offer("USD"); MAX_OFFERS + 1]), (0, 0));

        let validators = [(VALIDATORS.to_owned(), format!("[\"{}\"]", run.keys[1].id()))];
        run.config = run.config.with(&validators).unwrap();
        run.chain = ChainState::genesis_of(run.chain.agreed.run, &run.config);
        assert_eq!(heard(&run, &[]), (1, 0));
        assert_eq!(heard(&run, &[offer("USD")]), (0, 0));
    }

    #[tokio::test]
    async fn a_restarted_peer_passes_on_its_new_name_and_those_of_absent_members() {
        let (Run { chain, keys, .. }, dir) = (Run::new(), tempfile::tempdir().unwrap());
        let run = chain.agreed.run;
        let open = |name: &str| Naming::open(dir.path().to_owned(), run, &keys[0], name.parse().unwrap());
        let mut newcomer = Naming::default();
        let mut pass_on = |naming: &Naming| {
            for frame in naming.frames(run, keys[0].id(), &[keys[0].id(), keys[2].id()].into()) {
                hear(
                    &mut newcomer,
                    &chain,
                    &Signed::from_frame(&frame, Scheme::Ed25519).unwrap(),
                );
            }
        };
        let mut first = open("attic");
        pass_on(&first);
        hear(&mut first, &chain, &signed(&keys[1], run, 1, "absent"));
        hear(&mut first, &chain, &signed(&keys[2], run, 1, "present"));
        first.close().await;
        pass_on(&open("cellar"));
        let heard = [0, 1, 2].map(|i| name_of(&newcomer, &keys[i]));
        assert_eq!(heard, [Some("cellar".into()), Some("absent".into()), None]);
    }
}
