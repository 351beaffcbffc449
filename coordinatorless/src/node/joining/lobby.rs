//! Peers that are on their way into the run. They *call* a few members every second, and say how far they are.
//!
//! A waiting founder starts when enough callers are ready (R40). After the run's end, a peer stays for its callers, even while
//! they fetch from somewhere else or only compute. Calls are no part of the protocol.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use rkyv::{Archive, Deserialize, Serialize};

use crate::chain::members::MAX_MEMBERS;
use crate::names::Name;
use crate::net::Net;
use crate::node::latecomers::Awaited;
use crate::types::{Change, PeerId};
use crate::wire::Canonical;

/// The beginning of a call, which travels like a request about the past.
const CALL: &[u8] = b"murmur/call/";
/// The number of members that a peer calls.
const CALLED: usize = 3;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// A caller is ready only for this long after its last call, because a dead member would hold up the first rounds.
const FRESH: Duration = Duration::from_millis(2500);
/// A caller is forgotten after this long without a call.
const FORGOTTEN: Duration = Duration::from_secs(20);

/// How far a caller is.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrival {
    /// It fetches the run's files, and knows the percentage if a long one comes from members.
    Fetching(Option<u8>),
    Loading,
    Ready,
    /// It has the model, and will not train.
    Serving,
    /// It needs nothing more, or leaves.
    Done,
}

/// The answer to a call.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Reception {
    /// The founder waits for `wanted` members. Both numbers count the founder.
    Waiting {
        wanted: u32,
        ready: u32,
    },
    #[default]
    Running,
    Ended,
}

/// A peer that has called lately.
#[derive(Clone, Debug)]
pub struct Caller {
    pub id: PeerId,
    pub name: Name,
    pub arrival: Arrival,
    came_at: Instant,
    called_at: Instant,
    /// Its valid request to join.
    request: Option<Change>,
}

impl Caller {
    fn is_ready(&self, now: Instant) -> bool {
        self.arrival == Arrival::Ready && self.request.is_some() && now - self.called_at < FRESH
    }
}

/// The callers of a peer, and the founder's wait for them. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct Lobby(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    /// The number of members for which this peer waits.
    wanted: Option<u32>,
    is_hurried: bool,
    is_ready: bool,
    has_ended: bool,
    stays_after_restart: bool,
    latecomers: Option<Awaited>,
    callers: BTreeMap<PeerId, Caller>,
    /// The last answer to this peer's own calls.
    answer: Option<Reception>,
}

impl Shared {
    fn reception(&self, now: Instant) -> Reception {
        let ready = self.callers.values().filter(|one| one.is_ready(now)).count() as u32 + u32::from(self.is_ready);
        match self.wanted {
            Some(wanted) => Reception::Waiting { wanted, ready },
            None if self.has_ended => Reception::Ended,
            None => Reception::Running,
        }
    }
}

impl Lobby {
    /// A founder holds round 1 back until `wanted` members are ready. With `stays_after_restart`, a member that starts after
    /// the run's end waits for callers even if all members have the end.
    pub fn new(wanted: Option<u32>, stays_after_restart: bool) -> Self {
        Self(Arc::new(Mutex::new(Shared {
            wanted,
            stays_after_restart,
            ..Shared::default()
        })))
    }

    fn at(&self, now: Instant) -> MutexGuard<'_, Shared> {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        shared.callers.retain(|_, one| now - one.called_at < FORGOTTEN);
        shared
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.at(Instant::now())
    }

    /// Whether this peer is a founder that waits.
    pub fn is_waiting(&self) -> bool {
        self.shared().wanted.is_some()
    }

    /// Whether this peer has the run's last record.
    pub fn has_ended(&self) -> bool {
        self.shared().has_ended
    }

    /// The members for which this validator serves on, once it has measured the last model and would stop otherwise.
    pub fn latecomers(&self) -> Option<Awaited> {
        let shared = self.shared();
        shared.latecomers.filter(|_| shared.is_ready)
    }

    pub(in crate::node) fn serve(&self, latecomers: Option<Awaited>) {
        self.shared().latecomers = latecomers;
    }

    /// Notes whether this peer has its model, and has measured it. A founder could then train at once.
    pub fn set_ready(&self, is_ready: bool) {
        self.shared().is_ready = is_ready;
    }

    /// Lets the run start with the callers that are ready, as soon as the founder is.
    pub fn hurry(&self) {
        self.shared().is_hurried = true;
    }

    /// The numbers of wanted and of ready members, while this peer or its founder waits.
    pub fn awaited(&self) -> Option<(u32, u32)> {
        let shared = self.shared();
        let own = shared.wanted.map(|_| shared.reception(Instant::now()));
        match own.or(shared.answer)? {
            Reception::Waiting { wanted, ready } => Some((wanted, ready)),
            Reception::Running | Reception::Ended => None,
        }
    }

    /// The callers, in the order in which they came.
    pub fn callers(&self) -> Vec<Caller> {
        let mut all: Vec<Caller> = self.shared().callers.values().cloned().collect();
        all.sort_by_key(|one| one.came_at);
        all
    }

    /// Calls some of the `members`, those with a connection first. Returns the first answer in their order.
    pub fn call<'a>(
        &'a self,
        net: &'a Net,
        mut members: Vec<PeerId>,
        name: &Name,
        arrival: Arrival,
    ) -> BoxFuture<'a, Option<Reception>> {
        let (reached, call) = (
            net.reached(),
            [CALL, &(arrival, name.to_string()).to_canonical()].concat(),
        );
        members.retain(|id| *id != net.id());
        members.sort_by_key(|id| !reached.contains(id));
        let calls = members.into_iter().take(CALLED).map(move |member| {
            let asked = net.ask_past(member, call.clone(), RESPONSE_TIMEOUT);
            async move { Reception::from_canonical(&asked.await.ok()??).ok() }
        });
        async move {
            let answer = join_all(calls).await.into_iter().flatten().next();
            self.shared().answer = answer.filter(|_| arrival != Arrival::Done);
            answer
        }
        .boxed()
    }

    /// Answers a request of another peer; `None` if it is no call.
    pub(in crate::node) fn answer(&self, id: PeerId, request: &[u8], now: Instant) -> Option<Vec<u8>> {
        let (arrival, name) = <(Arrival, String)>::from_canonical(request.strip_prefix(CALL)?).ok()?;
        let mut shared = self.at(now);
        let known = shared.callers.remove(&id);
        if arrival != Arrival::Done && shared.callers.len() < 2 * MAX_MEMBERS {
            let caller = Caller {
                id,
                name: name.parse().unwrap_or_default(),
                arrival,
                came_at: known.as_ref().map_or(now, |known| known.came_at),
                called_at: now,
                request: known.and_then(|known| known.request),
            };
            shared.callers.insert(id, caller);
        }
        Some(shared.reception(now).to_canonical())
    }

    /// Keeps a caller's valid request to join, while this peer waits.
    pub(in crate::node) fn on_request(&self, id: &PeerId, request: Change) {
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if shared.wanted.is_some()
            && let Some(caller) = shared.callers.get_mut(id)
        {
            caller.request = Some(request);
        }
    }

    /// Returns the requests of the ready callers, in the order in which they came, once the wait is over.
    pub(in crate::node) fn gathered(&self, now: Instant) -> Option<Vec<Change>> {
        let shared = self.at(now);
        let is_complete = matches!(shared.reception(now), Reception::Waiting { wanted, ready } if ready >= wanted);
        if !shared.is_ready || !(is_complete || shared.is_hurried) {
            return None;
        }
        let mut ready: Vec<&Caller> = shared.callers.values().filter(|one| one.is_ready(now)).collect();
        ready.sort_by_key(|one| one.came_at);
        Some(ready.into_iter().filter_map(|one| one.request.clone()).collect())
    }

    /// Notes whether the founder still waits, and whether the run has ended.
    pub(in crate::node) fn follow(&self, is_waiting: bool, has_ended: bool) {
        let mut shared = self.shared();
        (shared.wanted, shared.has_ended) = (shared.wanted.filter(|_| is_waiting), has_ended);
    }

    pub(in crate::node) fn has_callers(&self) -> bool {
        !self.shared().callers.is_empty()
    }

    pub(in crate::node) fn stays_after_restart(&self) -> bool {
        self.shared().stays_after_restart
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_living_callers_that_will_train_end_the_wait() {
        let (lobby, began) = (Lobby::new(Some(3), false), Instant::now());
        let at = |secs| began + Duration::from_secs(secs);
        let call = |peer: u8, arrival: Arrival, secs| {
            let (id, call) = (PeerId([peer; 32]), (arrival, "a\u{1b}b".to_owned()).to_canonical());
            lobby.answer(id, &[CALL, &call].concat(), at(secs)).unwrap();
            lobby.on_request(&id, Change::Evict(id));
            lobby.gathered(at(secs)).map(|requests| requests.len())
        };
        lobby.set_ready(true);
        assert_eq!(call(1, Arrival::Ready, 0), None);
        assert_eq!(call(2, Arrival::Serving, 0), None);
        assert_eq!(call(3, Arrival::Fetching(Some(99)), 0), None);
        assert_eq!(call(3, Arrival::Ready, 3), None, "the first one has died");
        assert_eq!(call(3, Arrival::Done, 3), None);
        assert_eq!(call(4, Arrival::Ready, 3), None, "the third one has left");
        assert!(lobby.callers().iter().all(|one| one.name == Name::default()));
        assert_eq!(call(1, Arrival::Ready, 4), Some(2));
        lobby.set_ready(false);
        lobby.hurry();
        assert_eq!(call(5, Arrival::Ready, 30), None, "the founder is not ready");
        lobby.set_ready(true);
        assert_eq!((call(5, Arrival::Ready, 30), lobby.callers().len()), (Some(1), 1));
        assert_eq!(lobby.answer(PeerId([1; 32]), b"another request", at(30)), None);
    }
}
