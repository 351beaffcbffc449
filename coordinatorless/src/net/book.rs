//! The address book: where each peer can be dialled.
//!
//! **Cards.** Tickets and settings contain unsigned addresses. Beyond that, peers exchange signed *address cards* ("I
//! am reachable here"). Any peer may forward a card, but only its owner can sign it, and the newest card counts. So
//! members also find new peers, and peers that came back on another port.
//!
//! **Strangers.** Anybody can create keys and sign cards for peers that do not exist. So a full book deletes no
//! member's addresses, and a peer with a new link receives members' cards first. A stranger's card could also name any
//! machine as its address, so this peer uses only a part of the addresses in it ([`Book::public_part`]).
//!
//! **Private addresses** are dialled only if they may be reachable from here (module `reach`).
//!
//! **When the addresses of all peers change at once**, no peer can tell the others the new ones. The members must still
//! find each other, for example after all of them were switched off:
//! - The book is stored on disk, with the cards of current and former members.
//! - A peer whose port is taken at its start listens on one of its [`spare_ports`], which other peers can compute from
//!   the peer's id. While other peers have no connection to it, they try these ports as well, but only at the IP
//!   address of their last connection to it. A card could name somebody else's machine, but a connection proves that
//!   the peer was at this address.
//! - If the user named a relay, this peer also tries to reach members through it. They may have changed to this relay
//!   since they signed their cards.
//! - Peers without a relay call each other in their local network (module `nearby`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use iroh::address_lookup::MemoryLookup;
use iroh::{EndpointAddr, PublicKey, RelayUrl, SecretKey, TransportAddr};
use rkyv::{Archive, Deserialize, Serialize};

use super::endpoint::{Gate, peer_id, public_key, spare_ports};
use super::reach::{is_elsewhere, is_only_private, public_ipv4, reachable};
use super::scope::{Network, network};
use super::{NetConfig, Relay};
use crate::ticket::{PeerAddr, WireAddr, base32, unbase32};
use crate::types::{PeerId, RunId, Signature};
use crate::wire::Canonical;

/// Longest address card, in bytes.
pub(super) const MAX_CARD: usize = 2048;
/// Maximum number of peers in the address book.
const MAX_PEERS: usize = 1024;
/// Maximum number of other peers' cards that are sent over a new link.
pub(super) const MAX_HANDED: usize = 64;
/// Goes into the hash that the owner of a card signs, so that a signature of anything else never fits a card.
const CONTEXT: &str = "murmur/v1/address";
/// The file in a peer's directory with the addresses of other peers.
const FILE: &str = "met.json";
/// How often the book is written, if it has changed.
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// A signed address. `stamp` is the owner's clock in milliseconds since 1970, and only compared with other cards of the
/// same owner.
#[derive(Archive, Serialize, Deserialize)]
struct Card {
    addr: WireAddr,
    stamp: u64,
    signature: Signature,
}

/// A peer in the book's file.
#[derive(serde::Serialize, serde::Deserialize)]
struct Stored {
    id: PeerId,
    addresses: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    relay: Option<String>,
    /// The other peer's socket address in the last direct connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reached: Option<SocketAddr>,
    /// The peer's signed address card as received, in base32.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    card: Option<String>,
}

impl From<&Stored> for PeerAddr {
    fn from(stored: &Stored) -> Self {
        Self {
            id: stored.id,
            direct: stored.addresses.clone(),
            relay: stored.relay.clone(),
        }
    }
}

/// Reads the peers that the last start stored in `dir`. Returns an empty list if the file is missing or damaged.
fn read(dir: &Path) -> Vec<Stored> {
    let bytes = fs::read(dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// The addresses of other peers that a peer stored in its directory.
pub fn stored_addresses(dir: &Path) -> Vec<PeerAddr> {
    read(dir).iter().map(PeerAddr::from).collect()
}

/// The address book.
#[derive(Debug)]
pub(super) struct Book {
    secret: SecretKey,
    run: RunId,
    /// The relay that the user named.
    relay: Option<RelayUrl>,
    uses_relay: bool,
    dir: PathBuf,
    lookup: MemoryLookup,
    gate: Gate,
    /// This peer's next card of its own address gets a higher timestamp than this.
    stamp: AtomicU64,
    entries: Mutex<Entries>,
    /// The addresses that the book's file contains.
    saved: Mutex<Vec<Place>>,
}

/// A peer's addresses, and where it was last reached.
type Place = (PeerAddr, Option<SocketAddr>);

#[derive(Debug, Default)]
struct Entries {
    peers: BTreeMap<PeerId, Entry>,
    /// The number of changes so far.
    changes: u64,
    own: OwnPlace,
}

#[derive(Debug, Default)]
struct OwnPlace {
    /// The kinds of private networks that this peer is in.
    networks: BTreeSet<Network>,
    /// This peer's public IPv4 addresses.
    public: Vec<IpAddr>,
}

#[derive(Debug)]
struct Entry {
    /// The newest card's address, and unsigned addresses that the user gave since.
    addr: EndpointAddr,
    /// The newest card's timestamp; 0 if there is none.
    stamp: u64,
    /// The card as received; empty if there is none.
    card: Vec<u8>,
    /// The other peer's socket address in the last direct connection to it.
    reached: Option<SocketAddr>,
    /// The address in the local network from which the peer last called. No connection has confirmed this address.
    nearby: Option<SocketAddr>,
    /// Private addresses that the user gave as the only way to the peer. They are dialled until its next card arrives.
    insisted: BTreeSet<SocketAddr>,
    /// Whether the user named the peer, or it is or was a member. Then the limits for strangers' addresses do not apply.
    trusted: bool,
    /// The value of [`Entries::changes`] when this entry last changed.
    changed: u64,
}

impl Book {
    /// Opens the address book. The endpoint finds its entries through `lookup`.
    pub fn open(config: &NetConfig, lookup: MemoryLookup, gate: Gate) -> Self {
        let relay = match &config.relay {
            Relay::Url(url) => url.parse().ok(),
            Relay::None | Relay::Default => None,
        };
        let book = Self {
            secret: SecretKey::from_bytes(&config.secret),
            run: config.run,
            relay,
            uses_relay: config.relay != Relay::None,
            dir: config.dir.clone(),
            lookup,
            gate,
            stamp: AtomicU64::new(0),
            entries: Mutex::default(),
            saved: Mutex::default(),
        };
        for stored in read(&config.dir) {
            // A damaged card is ignored.
            let _ = stored.card.as_deref().and_then(unbase32).map(|card| book.learn(&card));
            let Some(addr) = PeerAddr::from(&stored).to_endpoint() else {
                continue;
            };
            book.change(addr.id, |entry| {
                (entry.trusted, entry.reached) = (true, stored.reached);
                entry.addr.addrs.extend(addr.addrs);
            });
        }
        *book.saved() = book.places();
        config.known.iter().cloned().for_each(|addr| book.know(addr));
        book
    }

    /// Adds an unsigned address that the user gave. It is used until the peer's next card arrives.
    pub fn know(&self, addr: EndpointAddr) {
        self.change(addr.id, |entry| {
            entry.trusted = true;
            if is_only_private(&addr, self.uses_relay) {
                entry.insisted.extend(addr.ip_addrs());
            }
            entry.addr.addrs.extend(addr.addrs);
        });
    }

    /// Whether the user named the peer, or it is or was a member.
    pub fn trusts(&self, peer: PublicKey) -> bool {
        let (id, entries) = (peer_id(peer), self.entries());
        entries.peers.get(&id).is_some_and(|entry| entry.trusted) || self.gate.is_member(&id)
    }

    /// Returns the peers that the user named, or that are or were members. Those whose entry changed last come first.
    pub fn trusted(&self) -> Vec<PeerId> {
        let entries = self.entries();
        let mut trusted: Vec<_> = entries.peers.iter().filter(|(_, entry)| entry.trusted).collect();
        trusted.sort_by_key(|(_, entry)| Reverse(entry.changed));
        trusted.into_iter().map(|(id, _)| *id).collect()
    }

    /// Notes that this peer has a direct connection to `peer` at the address `at`.
    pub fn reached(&self, peer: PublicKey, at: SocketAddr) {
        let known = self.entries().peers.get(&peer_id(peer)).and_then(|entry| entry.reached);
        if known != Some(at) {
            self.change(peer, |entry| entry.reached = Some(at));
        }
    }

    /// Notes a call from the address `at` in the local network, if `is_caller` recognises a trusted peer.
    pub fn called(&self, at: SocketAddr, is_caller: impl Fn(PeerId) -> bool) {
        let trusted = |entry: &&Entry| entry.trusted && is_caller(peer_id(entry.addr.id));
        let caller = self.entries().peers.values().find(trusted).map(|entry| entry.addr.id);
        if let Some(caller) = caller {
            self.change(caller, |entry| entry.nearby = Some(at));
        }
    }

    /// Changes a peer's entry, or adds one. If the book is full, removes the stranger's entry that has not changed for
    /// longest. If there is none, removes that of a former member or of a peer that the user named. Current members'
    /// entries stay.
    fn change(&self, id: PublicKey, change: impl FnOnce(&mut Entry)) {
        if id == self.secret.public() {
            return;
        }
        let (peer, mut entries) = (peer_id(id), self.entries());
        let Entries { peers, changes, own } = &mut *entries;
        if !peers.contains_key(&peer) && peers.len() >= MAX_PEERS {
            let spare = peers.iter().filter(|(id, _)| !self.gate.is_member(id));
            let Some(oldest) = spare
                .min_by_key(|(_, one)| (one.trusted, one.changed))
                .map(|(id, _)| *id)
            else {
                return;
            };
            if let Some(removed) = peers.remove(&oldest) {
                self.lookup.remove_endpoint_info(removed.addr.id);
            }
        }
        *changes += 1;
        let entry = peers.entry(peer).or_insert_with(|| Entry {
            addr: EndpointAddr::new(id),
            stamp: 0,
            card: Vec::new(),
            reached: None,
            nearby: None,
            insisted: BTreeSet::new(),
            trusted: false,
            changed: 0,
        });
        entry.changed = *changes;
        change(entry);
        entry.trusted |= self.gate.is_member(&peer);
        self.lookup.set_endpoint_info(self.candidates(own, entry));
    }

    /// Returns the addresses at which a peer is dialled. While the endpoint has no connection to the peer, it tries all
    /// of them at once.
    fn candidates(&self, own: &OwnPlace, entry: &Entry) -> EndpointAddr {
        let is_elsewhere = is_elsewhere(&own.public, &entry.addr, entry.reached);
        if !entry.trusted {
            return reachable(self.public_part(&own.networks, &entry.addr), is_elsewhere);
        }
        let mut addr = reachable(entry.addr.clone(), is_elsewhere);
        addr.addrs.extend(entry.insisted.iter().copied().map(TransportAddr::Ip));
        addr.addrs.extend(self.relay.clone().map(TransportAddr::Relay));
        addr.addrs.extend(entry.nearby.map(TransportAddr::Ip));
        if let Some(mut at) = entry.reached {
            addr.addrs.insert(TransportAddr::Ip(at));
            for port in spare_ports(self.run, peer_id(addr.id)) {
                at.set_port(port);
                addr.addrs.insert(TransportAddr::Ip(at));
            }
        }
        addr
    }

    /// Returns the part of a stranger's addresses that this peer uses: public ones, and private ones only of the kinds
    /// ([`Network`]) that this peer has itself. This limits to which machines near this peer a stranger can make it
    /// send packets. A relay must be the one that the user named, or use HTTPS and have a public name or address.
    fn public_part(&self, networks: &BTreeSet<Network>, addr: &EndpointAddr) -> EndpointAddr {
        let mut used = EndpointAddr::new(addr.id);
        for direct in addr.ip_addrs() {
            if network(direct.ip()).is_none_or(|network| networks.contains(&network)) {
                used = used.with_ip_addr(*direct);
            }
        }
        let is_public = |relay: &RelayUrl| {
            let host = relay.host_str().unwrap_or_default();
            let by_ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
            relay.scheme() == "https" && by_ip.map_or_else(|_| host.contains('.'), |ip| network(ip).is_none())
        };
        for relay in addr.relay_urls() {
            if self.relay.as_ref() == Some(relay) || is_public(relay) {
                used = used.with_relay_url(relay.clone());
            }
        }
        used
    }

    /// Notes this peer's own address, and chooses all peers' addresses anew, since this machine's routes may have changed.
    pub fn review(&self, addr: &EndpointAddr) {
        let mut entries = self.entries();
        entries.own.public = public_ipv4(addr.ip_addrs());
        for entry in entries.peers.values() {
            self.lookup.set_endpoint_info(self.candidates(&entries.own, entry));
        }
    }

    /// Removes the private addresses that cannot be reached from an address that a lookup service has found.
    pub fn reachable_part(&self, addr: EndpointAddr) -> EndpointAddr {
        let entries = self.entries();
        let reached = entries.peers.get(&peer_id(addr.id)).and_then(|entry| entry.reached);
        let is_elsewhere = is_elsewhere(&entries.own.public, &addr, reached);
        reachable(addr, is_elsewhere)
    }

    /// Lets the endpoint use all addresses of peers that have become members.
    pub fn update_members(&self) {
        let mut entries = self.entries();
        let Entries { peers, own, .. } = &mut *entries;
        for (id, entry) in peers {
            if !entry.trusted && self.gate.is_member(id) {
                entry.trusted = true;
                self.lookup.set_endpoint_info(self.candidates(own, entry));
            }
        }
    }

    /// Returns the addresses of all peers in the book, from cards and from the user. For strangers, returns only those
    /// that this peer uses.
    pub fn known(&self) -> Vec<EndpointAddr> {
        let entries = self.entries();
        let stated = |entry: &Entry| match entry.trusted {
            true => entry.addr.clone(),
            false => self.public_part(&entries.own.networks, &entry.addr),
        };
        entries.peers.values().map(stated).collect()
    }

    /// The part of the book that is kept on disk.
    fn places(&self) -> Vec<Place> {
        let entries = self.entries();
        let kept = entries.peers.values().filter(|entry| entry.trusted);
        kept.map(|entry| (PeerAddr::from(&entry.addr), entry.reached)).collect()
    }

    /// Keeps the book's file up to date. Never returns.
    pub async fn keep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAVE_EVERY).await;
            self.clone().save().await;
        }
    }

    /// Writes the book to disk if an address has changed. Newer cards with the same addresses are no reason to write.
    pub async fn save(self: Arc<Self>) {
        let written = tokio::task::spawn_blocking(move || {
            // The lock also prevents two tasks from writing the file at the same time.
            let mut saved = self.saved();
            let places = self.places();
            if *saved == places {
                return Ok(());
            }
            *saved = places;
            self.write(&saved)
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot store the addresses of other peers; after a restart this peer may not find those that moved");
        }
    }

    fn write(&self, places: &[Place]) -> std::io::Result<()> {
        let card = |id: &PeerId| {
            let entries = self.entries();
            let card = entries.peers.get(id).map(|entry| base32(&entry.card));
            card.filter(|card| !card.is_empty())
        };
        let stored: Vec<Stored> = places
            .iter()
            .map(|(addr, reached)| Stored {
                id: addr.id,
                addresses: addr.direct.clone(),
                relay: addr.relay.clone(),
                reached: *reached,
                card: card(&addr.id),
            })
            .collect();
        murmur_files::write(&self.dir.join(FILE), &serde_json::to_vec(&stored)?)
    }

    /// Returns a new signed card with this peer's address. Notes the kinds of private networks that this peer is in.
    pub fn own_card(&self, addr: &EndpointAddr) -> Vec<u8> {
        let networks = addr.ip_addrs().filter_map(|at| network(at.ip()));
        self.entries().own.networks = networks.collect();
        let addr = WireAddr::from(&PeerAddr::from(addr));
        let wall = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(1, |since| since.as_millis() as u64);
        // Other peers accept a card only if its timestamp is later than the last one, even after this peer's clock was
        // set back.
        let next = |last: u64| wall.max(last.saturating_add(1));
        let last = self.stamp.update(Ordering::Relaxed, Ordering::Relaxed, next);
        let stamp = next(last);
        let signature = Signature(self.secret.sign(&digest(&addr, stamp)).to_bytes());
        Card { addr, stamp, signature }.to_canonical()
    }

    /// Returns the cards to send over a new link: members' cards first, then strangers'. Both groups are in random
    /// order, so that no peer can choose an id that always comes first.
    pub fn cards(&self) -> Vec<Vec<u8>> {
        let entries = self.entries();
        let signed = entries.peers.iter().filter(|(_, entry)| !entry.card.is_empty());
        let mut cards: Vec<_> = signed
            .map(|(id, entry)| (!self.gate.is_member(id), rand::random::<u64>(), &entry.card))
            .collect();
        cards.sort_unstable();
        let handed = cards.into_iter().take(MAX_HANDED);
        handed.map(|(_, _, card)| card.clone()).collect()
    }

    /// Checks a card and updates its owner's entry, unless the book has a newer card.
    ///
    /// # Errors
    /// Why the card is refused.
    pub fn learn(&self, bytes: &[u8]) -> Result<(), String> {
        if bytes.len() > MAX_CARD {
            return Err(format!("expected at most {MAX_CARD} bytes, found {}", bytes.len()));
        }
        let card = Card::from_canonical(bytes).map_err(|error| error.to_string())?;
        let addr = card.addr.read()?;
        // Each new link brings up to `MAX_HANDED` cards, and most of them are known.
        let is_known = |entry: &Entry| entry.card == bytes || entry.stamp > card.stamp;
        if self.entries().peers.get(&addr.id).is_some_and(is_known) {
            return Ok(());
        }
        let signature = iroh_base::Signature::from_bytes(&card.signature.0);
        let key = public_key(addr.id).map_err(|error| error.to_string())?;
        if key.verify(&digest(&card.addr, card.stamp), &signature).is_err() {
            return Err("the signature does not fit".to_owned());
        }
        let endpoint = addr.to_endpoint().ok_or("the address is not valid")?;
        if key == self.secret.public() {
            // This is an earlier card of this peer itself, perhaps from a clock that was ahead. This peer's next card
            // must be newer.
            self.stamp.fetch_max(card.stamp.saturating_add(1), Ordering::Relaxed);
            return Ok(());
        }
        self.change(key, |entry| {
            if entry.stamp < card.stamp {
                (entry.addr, entry.stamp, entry.card) = (endpoint, card.stamp, bytes.to_vec());
                entry.insisted.clear();
            }
        });
        Ok(())
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn saved(&self) -> MutexGuard<'_, Vec<Place>> {
        self.saved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn digest(addr: &WireAddr, stamp: u64) -> [u8; 32] {
    blake3::derive_key(CONTEXT, &(addr.clone(), stamp).to_canonical())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn book(seed: u8) -> Book {
        open(seed, Path::new("no such folder"))
    }

    fn open(seed: u8, dir: &Path) -> Book {
        let config = NetConfig {
            secret: [seed; 32],
            run: RunId([1; 32]),
            bind: None,
            relay: Relay::None,
            dht: None,
            dir: dir.to_owned(),
            max_upload: None,
            max_download: None,
            known: Vec::new(),
        };
        let book = Book::open(&config, MemoryLookup::new(), Gate::default());
        // Tells the book that this peer has a loopback address. Only then does the book use strangers' loopback
        // addresses.
        book.own_card(&addr(seed, 1));
        book
    }

    fn addr(seed: u8, port: u16) -> EndpointAddr {
        EndpointAddr::new(SecretKey::from_bytes(&[seed; 32]).public()).with_ip_addr(([127, 0, 0, 1], port).into())
    }

    #[test]
    fn a_newer_card_replaces_older_ones_and_unsigned_addresses() {
        let (owner, reader) = (book(1), book(2));
        let old = owner.own_card(&addr(1, 1000));
        std::thread::sleep(std::time::Duration::from_millis(3));
        let new = owner.own_card(&addr(1, 2000));
        reader.know(addr(1, 1));
        reader.learn(&new).unwrap();
        reader.learn(&old).unwrap();
        assert_eq!(reader.known(), [addr(1, 2000)]);
        assert_eq!(reader.cards(), [new]);
        // An address that the user gives later, from a new ticket, is used as well.
        reader.know(addr(1, 3));
        let both = addr(1, 2000).with_ip_addr(([127, 0, 0, 1], 3).into());
        assert_eq!(reader.known(), [both]);
    }

    /// The addresses at which `book` dials the peer with this seed.
    fn dialled(book: &Book, seed: u8) -> BTreeSet<String> {
        let info = book.lookup.get_endpoint_info(addr(seed, 1).id).unwrap();
        info.into_endpoint_addr().ip_addrs().map(ToString::to_string).collect()
    }

    #[tokio::test]
    async fn members_are_remembered_with_their_cards_and_strangers_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let reader = Arc::new(open(9, dir.path()));
        let relay = addr(1, 1000).with_relay_url("https://relay.example.org".parse().unwrap());
        let (card, stranger) = (book(1).own_card(&relay), book(2).own_card(&addr(2, 2000)));
        reader.gate.set_members(&[peer_id(relay.id)]);
        reader.learn(&card).unwrap();
        reader.learn(&stranger).unwrap();
        reader.reached(relay.id, "127.0.0.1:7".parse().unwrap());
        // A former member is remembered as well.
        reader.gate.set_members(&[]);
        reader.clone().save().await;

        let again = open(9, dir.path());
        assert_eq!(again.known(), std::slice::from_ref(&relay));
        assert_eq!(again.cards(), [card], "it is still signed, so others can be told");
        assert_eq!(dialled(&again, 1), dialled(&reader, 1));
        assert_eq!(stored_addresses(dir.path()), [PeerAddr::from(&relay)]);
    }

    #[test]
    fn trusted_peers_are_listed_newest_first_and_without_strangers() {
        let reader = book(9);
        [1, 2, 3, 2].into_iter().for_each(|seed| reader.know(addr(seed, 1)));
        reader.learn(&book(4).own_card(&addr(4, 1))).unwrap();
        assert_eq!(reader.trusted(), [2, 3, 1].map(|seed| peer_id(addr(seed, 1).id)));
    }

    #[test]
    fn spare_ports_are_tried_only_where_a_connection_was() {
        let reader = book(9);
        let victim = EndpointAddr::new(addr(1, 1).id).with_ip_addr("203.0.113.7:53".parse().unwrap());
        reader.gate.set_members(&[peer_id(victim.id)]);
        reader.learn(&book(1).own_card(&victim)).unwrap();
        assert_eq!(dialled(&reader, 1), BTreeSet::from(["203.0.113.7:53".to_owned()]));
        reader.reached(victim.id, "127.0.0.1:7".parse().unwrap());
        let spare = spare_ports(reader.run, peer_id(victim.id)).map(|port| format!("127.0.0.1:{port}"));
        let mut expected = BTreeSet::from(spare);
        expected.extend(["203.0.113.7:53", "127.0.0.1:7"].map(str::to_owned));
        assert_eq!(dialled(&reader, 1), expected);
    }

    #[test]
    fn a_new_card_replaces_one_from_a_clock_that_was_ahead() {
        let (ahead, now) = (book(1), book(1));
        let hour = 3_600_000;
        ahead.stamp.store(
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64 + hour,
            Ordering::Relaxed,
        );
        let (first, reader) = (ahead.own_card(&addr(1, 1000)), book(2));
        reader.learn(&first).unwrap();
        reader.learn(&now.own_card(&addr(1, 2000))).unwrap();
        assert_eq!(reader.known(), [addr(1, 1000)], "the clock was set back");
        // The owner gets its older card back from another peer. Its next card then has a later timestamp.
        now.learn(&first).unwrap();
        reader.learn(&now.own_card(&addr(1, 2000))).unwrap();
        assert_eq!(reader.known(), [addr(1, 2000)]);
        // The owner's clock is still an hour behind that timestamp.
        reader.learn(&now.own_card(&addr(1, 3000))).unwrap();
        assert_eq!(reader.known(), [addr(1, 3000)]);
    }

    #[test]
    fn a_forged_or_mutated_card_is_refused() {
        let (owner, reader) = (book(1), book(2));
        let card = owner.own_card(&addr(1, 1000));
        assert!(
            reader.learn(&owner.own_card(&addr(3, 1000))).is_err(),
            "signed by another than its owner"
        );
        for at in 0..card.len() {
            let mut mutated = card.clone();
            mutated[at] ^= 1;
            assert!(reader.learn(&mutated).is_err(), "byte {at}");
        }
        assert!(reader.known().is_empty());
        assert!(reader.learn(&vec![0; MAX_CARD + 1]).is_err());
    }
}
