//! The provider's side: the shards that this peer holds, and its offers of them.
//!
//! A provider keeps only so many offers open as fill its line. So each transfer is short, its receiver soon passes the
//! shard on, and a slow line takes few transfers upon itself.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::limits::{ANSWER, MAX_WANTS, has_room, patience};
use super::note::{Kind, Tag};
use crate::types::*;

/// This many offers may always be open, so that the line is busy while one of them is being answered.
const LEAST_OFFERS: usize = 2;
/// Further offers may be open up to these bytes, plus those that clients have received within [`RECENT`].
const LEAST_BYTES: u64 = 256 << 10;
const RECENT: Micros = 4 * SECOND;

/// A shard that this peer holds.
struct Stock {
    round: Round,
    len: u64,
    /// The number of clients that wait for an offer of the shard.
    takers: usize,
    /// How often this peer has offered the shard.
    offered: usize,
}

struct Offer {
    tag: Tag,
    len: u64,
    at: Micros,
}

#[derive(Default)]
struct Client {
    /// Shards that the client wants, and that this peer lacks.
    awaited: BTreeSet<Tag>,
    /// Shards that the client wants, and that this peer can offer.
    ready: BTreeSet<Tag>,
    offers: Vec<Offer>,
    /// The number of the last offer to this client. Clients take turns.
    turn: u64,
}

#[derive(Default)]
pub(super) struct Supply {
    stock: BTreeMap<Tag, Stock>,
    clients: BTreeMap<PeerId, Client>,
    /// The end of each transfer within [`RECENT`], and the bytes that it has moved in at most that time.
    delivered: Vec<(Micros, u64)>,
    turns: u64,
    /// Orders equally rare shards differently for each provider.
    salt: u64,
}

impl Supply {
    pub fn new(salt: u64) -> Self {
        Self {
            salt,
            ..Self::default()
        }
    }

    /// Replaces the clients, and forgets the shards of rounds before `oldest`.
    pub fn start_round(&mut self, clients: &[PeerId], oldest: Round) {
        self.stock.retain(|_, one| one.round >= oldest);
        for (_, mut gone) in self.clients.extract_if(.., |id, _| !clients.contains(id)) {
            gone.forget_wants(&mut self.stock);
        }
        for id in clients {
            let client = self.clients.entry(*id).or_default();
            client.ready.retain(|tag| self.stock.contains_key(tag));
        }
    }

    pub fn add(&mut self, tag: Tag, round: Round, len: u64) {
        let stock = self.stock.entry(tag).or_insert(Stock {
            round,
            len,
            takers: 0,
            offered: 0,
        });
        stock.round = stock.round.max(round);
        for client in self.clients.values_mut() {
            stock.takers += usize::from(client.awaited.remove(&tag) && client.ready.insert(tag));
        }
    }

    /// The length of a shard, if this peer holds it.
    pub fn len_of(&self, tag: Tag) -> Option<u64> {
        self.stock.get(&tag).map(|one| one.len)
    }

    /// Takes the entries of a note. Ignores them if the sender is no client.
    pub fn on_note(&mut self, now: Micros, from: &PeerId, entries: &[(Kind, Tag)]) {
        let Some(client) = self.clients.get_mut(from) else {
            return;
        };
        let mut entries = entries;
        if let [(Kind::Summary, _), rest @ ..] = entries {
            client.forget_wants(&mut self.stock);
            let is_open = |offer: &Offer| now < offer.at + ANSWER || rest.contains(&(Kind::Busy, offer.tag));
            client.offers.retain(is_open);
            entries = rest;
        }
        for &(kind, tag) in entries {
            match kind {
                Kind::Want => client.want(tag, &mut self.stock),
                Kind::Skip => {
                    client.skip(tag, &mut self.stock);
                    client.offers.retain(|offer| offer.tag != tag);
                }
                Kind::Done => {
                    let ended = client.offers.extract_if(.., |offer| offer.tag == tag);
                    let recent = |offer: Offer| offer.len * RECENT / now.saturating_sub(offer.at).max(RECENT);
                    self.delivered.extend(ended.map(|offer| (now, recent(offer))));
                }
                Kind::Offer | Kind::Summary | Kind::Busy => {}
            }
        }
    }

    /// Makes an offer if the line has room: to the client whose turn it is, of the shard that most clients lack. Each
    /// earlier offer of a shard counts as one client less, because its receiver passes the shard on.
    pub fn next_offer(&mut self, now: Micros) -> Option<(PeerId, Tag)> {
        if !self.has_room(now) {
            return None;
        }
        let can_take = |one: &Client| !one.ready.is_empty() && has_room(one.offers.iter().map(|offer| offer.len));
        let waiting = self.clients.iter_mut().filter(|(_, one)| can_take(one));
        let (id, client) = waiting.min_by_key(|(_, one)| one.turn)?;
        let rarity = |tag: &Tag| {
            let one = self.stock.get(tag)?;
            let need = one.takers.cast_signed() - one.offered.cast_signed();
            Some((need, Reverse(one.offered), tag ^ self.salt))
        };
        let tag = client.ready.iter().copied().max_by_key(rarity)?;
        client.skip(tag, &mut self.stock);
        let stock = self.stock.get_mut(&tag)?;
        stock.offered += 1;
        self.turns += 1;
        client.turn = self.turns;
        client.offers.push(Offer {
            tag,
            len: stock.len,
            at: now,
        });
        Some((*id, tag))
    }

    /// An overdue offer takes no room on the line, but keeps its client from getting another.
    fn has_room(&mut self, now: Micros) -> bool {
        self.delivered.retain(|(at, _)| now <= at + RECENT);
        let all = self.clients.values().flat_map(|client| &client.offers);
        let open = all.filter(|offer| now < offer.at + patience(offer.len));
        let (count, bytes) = open.fold((0, 0), |(count, bytes), offer| (count + 1, bytes + offer.len));
        count < LEAST_OFFERS || bytes < LEAST_BYTES + self.delivered.iter().map(|(_, len)| len).sum::<u64>()
    }
}

impl Client {
    fn forget_wants(&mut self, stock: &mut BTreeMap<Tag, Stock>) {
        self.awaited.clear();
        for tag in std::mem::take(&mut self.ready) {
            stock.entry(tag).and_modify(|one| one.takers -= 1);
        }
    }

    fn want(&mut self, tag: Tag, stock: &mut BTreeMap<Tag, Stock>) {
        if self.awaited.len() + self.ready.len() >= MAX_WANTS || self.offers.iter().any(|offer| offer.tag == tag) {
            return;
        }
        match stock.get_mut(&tag) {
            Some(one) => one.takers += usize::from(self.ready.insert(tag)),
            None => drop(self.awaited.insert(tag)),
        }
    }

    fn skip(&mut self, tag: Tag, stock: &mut BTreeMap<Tag, Stock>) {
        self.awaited.remove(&tag);
        if let Some(one) = stock.get_mut(&tag) {
            one.takers -= usize::from(self.ready.remove(&tag));
        }
    }
}
