//! The client's side: the shards that this peer lacks, and its pulls of them.
//!
//! A shard comes from one provider at a time. If the pull is overdue, this peer wants the shard again, and the next
//! offer replaces the pull. A provider whose pull failed or was replaced is a *suspect* for the rest of the round: it may
//! go on sending, but holds no shard up. So each bad neighbour delays a round by one [`patience`] at most.

use std::collections::{BTreeMap, BTreeSet};

use super::actions::{Action, Outbox};
use super::limits::{ANSWER, has_room, patience};
use super::note::{Kind, Tag};
use crate::types::*;

/// A summary is due every second, and a second later for each so many entries: 1 kB a second to each provider.
const ENTRIES_PER_SECOND: u64 = 128;
/// The patience with a shard doubles whenever its pull is replaced, at most this often. The slow line may be this peer's
/// own, and each replacement wastes the bytes that are on their way.
const MAX_DOUBLINGS: u32 = 4;

struct Shard {
    hash: Hash,
    /// An estimate, from the length that a commit states.
    len: u64,
    /// How often a pull of the shard was replaced.
    replaced: u32,
    /// Whether the providers were told last that this peer wants the shard.
    is_wanted: bool,
}

struct Pull {
    from: PeerId,
    len: u64,
    overdue_at: Micros,
    is_offered: bool,
}

#[derive(Default)]
pub(super) struct Demand {
    providers: Vec<PeerId>,
    shards: BTreeMap<Tag, Shard>,
    pulls: BTreeMap<Tag, Pull>,
    suspects: BTreeSet<PeerId>,
    summary_at: Micros,
    /// Summaries go on until this time, because the note about the last shard may be lost too.
    quiet_at: Micros,
}

impl Demand {
    pub fn start_round(&mut self, providers: Vec<PeerId>) {
        self.providers = providers;
        self.suspects.clear();
        self.summary_at = 0;
    }

    pub fn has_providers(&self) -> bool {
        !self.providers.is_empty()
    }

    /// The number of shards that this peer lacks.
    pub fn len(&self) -> usize {
        self.shards.len()
    }

    pub fn add(&mut self, now: Micros, tag: Tag, hash: Hash, len: u64, out: &mut Outbox) {
        let shard = self.shards.entry(tag).or_insert(Shard {
            hash,
            len,
            replaced: 0,
            is_wanted: false,
        });
        shard.len = shard.len.max(len);
        self.announce(now, tag, out);
    }

    /// Ends the wish for a shard, and its pull.
    pub fn remove(&mut self, tag: Tag, out: &mut Outbox) {
        let Some(shard) = self.shards.remove(&tag) else { return };
        if let Some(pull) = self.pulls.remove(&tag) {
            out.push(Action::Cancel(shard.hash));
            out.tell(pull.from, Kind::Skip, tag, pull.is_offered);
        }
        for provider in &self.providers {
            out.tell(*provider, Kind::Skip, tag, shard.is_wanted);
        }
    }

    /// Accepts or declines an offer. Ignores it if the sender is no provider.
    pub fn on_offer(&mut self, now: Micros, from: PeerId, tag: Tag, out: &mut Outbox) {
        if !self.providers.contains(&from) {
            return;
        }
        let running = self.pulls.values().filter(|pull| pull.from == from && pull.is_offered);
        match has_room(running.map(|pull| pull.len)) && self.may_pull(now, tag, &from) {
            true => self.pull(now, tag, from, true, out),
            false => out.tell(from, Kind::Skip, tag, true),
        }
    }

    /// Whether this peer lacks the shard, and would take it from `from` in place of a running pull.
    pub fn may_pull(&self, now: Micros, tag: Tag, from: &PeerId) -> bool {
        let is_better = |pull: &Pull| self.suspects.contains(&pull.from) && !self.suspects.contains(from);
        let replaces = |pull: &Pull| pull.from != *from && (now >= pull.overdue_at || is_better(pull));
        self.shards.contains_key(&tag) && self.pulls.get(&tag).is_none_or(replaces)
    }

    pub fn pull(&mut self, now: Micros, tag: Tag, from: PeerId, is_offered: bool, out: &mut Outbox) {
        let Some(shard) = self.shards.get_mut(&tag) else { return };
        if let Some(former) = self.pulls.remove(&tag) {
            shard.replaced += 1;
            self.suspects.insert(former.from);
            out.tell(former.from, Kind::Skip, tag, former.is_offered);
        }
        let overdue_at = now + (patience(shard.len) << shard.replaced.min(MAX_DOUBLINGS));
        self.pulls.insert(
            tag,
            Pull {
                from,
                len: shard.len,
                overdue_at,
                is_offered,
            },
        );
        out.push(Action::Pull {
            shard: shard.hash,
            from,
        });
        self.announce(now, tag, out);
    }

    /// Takes the end of a pull. Returns whether the shard has come as the result of an offer.
    pub fn on_pulled(&mut self, now: Micros, tag: Tag, from: PeerId, has_arrived: bool, out: &mut Outbox) -> bool {
        let Some(pull) = self.pulls.get(&tag).filter(|pull| pull.from == from) else {
            return false;
        };
        let is_offered = pull.is_offered;
        self.pulls.remove(&tag);
        out.tell(from, if has_arrived { Kind::Done } else { Kind::Skip }, tag, is_offered);
        if !has_arrived {
            self.suspects.extend(is_offered.then_some(from));
            self.announce(now, tag, out);
        }
        has_arrived && is_offered
    }

    fn is_promising(&self, now: Micros, pull: &Pull) -> bool {
        now < pull.overdue_at && !self.suspects.contains(&pull.from)
    }

    /// Whether an offered shard is on its way, in time and from no suspect.
    pub fn is_supplied(&self, now: Micros) -> bool {
        self.pulls
            .values()
            .any(|pull| pull.is_offered && self.is_promising(now, pull))
    }

    /// The number of pulls that are not overdue, without those that suspects have offered.
    pub fn running(&self, now: Micros) -> usize {
        let counts = |pull: &&Pull| self.is_promising(now, pull) || (!pull.is_offered && now < pull.overdue_at);
        self.pulls.values().filter(counts).count()
    }

    pub fn pulls_from(&self, provider: &PeerId) -> bool {
        self.pulls.values().any(|pull| pull.from == *provider)
    }

    /// Tells the providers whether this peer wants a shard, if that has changed.
    fn announce(&mut self, now: Micros, tag: Tag, out: &mut Outbox) {
        let pull = self.pulls.get(&tag);
        let is_wanted = pull.is_none_or(|pull| !self.is_promising(now, pull));
        let Some(shard) = self.shards.get_mut(&tag) else { return };
        if std::mem::replace(&mut shard.is_wanted, is_wanted) != is_wanted {
            for provider in &self.providers {
                let is_sending = pull.is_some_and(|pull| pull.is_offered && pull.from == *provider);
                out.tell(
                    *provider,
                    if is_wanted { Kind::Want } else { Kind::Skip },
                    tag,
                    !is_sending,
                );
            }
        }
    }

    /// Wants the shards of overdue pulls again, and sends the summaries if they are due.
    pub fn tick(&mut self, now: Micros, out: &mut Outbox) {
        for tag in self.pulls.keys().copied().collect::<Vec<_>>() {
            self.announce(now, tag, out);
        }
        if !self.shards.is_empty() {
            self.quiet_at = now + 2 * ANSWER;
        }
        if !(self.summary_at..self.quiet_at).contains(&now) {
            return;
        }
        self.summary_at = now + self.shards.len() as u64 * SECOND / ENTRIES_PER_SECOND;
        let wanted = self.shards.iter().filter(|(_, shard)| shard.is_wanted);
        let wanted: Vec<(Kind, Tag)> = wanted.map(|(tag, _)| (Kind::Want, *tag)).collect();
        for provider in &self.providers {
            let busy = self.pulls.iter().filter(|(_, pull)| pull.from == *provider);
            let busy = busy.map(|(tag, _)| (Kind::Busy, *tag));
            out.summarize(*provider, busy.chain(wanted.iter().copied()));
        }
    }
}
