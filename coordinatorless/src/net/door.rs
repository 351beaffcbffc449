//! The part of the gate that keeps strangers out of a private run.
//!
//! The door judges every connection after its handshake, whatever its protocol and whichever side opened it, and again
//! after each record. A refused connection is closed with the [`Refusal`] as its error code.
//!
//! A peer that the chain may not know *knocks* before each dial: it sends its [`Credential`] over a connection of its
//! own, which the other peer then closes. Only knocks and the question for the version are open to everybody.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use iroh::endpoint::{Connection, ConnectionError, Side, VarInt, WeakConnectionHandle};
use iroh::protocol::{AcceptError, ProtocolHandler};
use iroh::{Endpoint, PublicKey};
use tokio::time::{Instant, timeout};

use super::dial::{VERSION, dial};
use super::{LINK, alpn};
use crate::chain::guests::GuestList;
use crate::pass::{Credential, Guest, Refusal};
use crate::types::{PeerId, RunId};
use crate::wire::{Canonical, Keys};

/// The beginning of the protocol name (ALPN) of knocks.
const KNOCK: &[u8] = b"murmur/knock/";
/// Longest credential, in bytes.
const MAX_CREDENTIAL: usize = 512;
/// Timeout for a knock, on both sides.
const KNOCKING: Duration = Duration::from_secs(10);
/// Maximum number of other peers' credentials, and of other peers' refusals, that this peer remembers.
const MAX_REMEMBERED: usize = 1024;
/// The error code of the first [`Refusal`].
const FIRST_CODE: u32 = 64;
/// A connection that lasts this long shows that the other peer admits this one.
const LASTING: Duration = Duration::from_secs(3);
/// How long another peer's refusal counts.
const REFUSAL_COUNTS: Duration = Duration::from_secs(120);

/// The peers that a peer talks to.
#[derive(Clone, Debug, Default)]
pub enum Access {
    #[default]
    Public,
    /// Only the peers that this peer dials. For a peer that has no records yet, or only reads.
    Closed,
    Private(GuestList),
}

impl From<Option<GuestList>> for Access {
    fn from(list: Option<GuestList>) -> Self {
        list.map_or(Self::Public, Self::Private)
    }
}

/// The settings with which a peer starts in a run that may be private.
#[derive(Clone, Debug, Default)]
pub struct Admission {
    access: Access,
    own: Option<Credential>,
    hosts: HashSet<PeerId>,
}

impl Admission {
    /// `guest` is this peer's pass. `hosts` are the peers of its ticket: it may dial them and have links to them, since
    /// its records may be too old to name any present member.
    pub fn new(access: Access, guest: Option<Guest>, hosts: impl IntoIterator<Item = PeerId>) -> Self {
        Self {
            access,
            own: guest.map(|guest| Credential::Guest(Box::new(guest))),
            hosts: hosts.into_iter().collect(),
        }
    }

    /// For a process that reads for `member`, with the key of `visitor`.
    pub fn of_visitor(run: RunId, member: &Keys, visitor: PeerId) -> Self {
        Self {
            access: Access::Closed,
            own: Some(Credential::visitor(run, member, visitor)),
            hosts: HashSet::new(),
        }
    }
}

/// Decides which connections may exist. Clones share one state.
#[derive(Clone, Debug, Default)]
pub(super) struct Door(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    run: RunId,
    admission: Admission,
    /// The endpoint for knocks. It holds this door, so it is taken away when the network stops.
    endpoint: Option<Endpoint>,
    /// Credentials with valid signatures, each with the time of its last knock.
    shown: BTreeMap<PeerId, (Instant, Credential)>,
    /// The peers that have refused this peer.
    refusals: BTreeMap<PeerId, (Instant, Refusal)>,
    open: BTreeMap<u64, (Purpose, WeakConnectionHandle)>,
    opened: u64,
}

/// The properties of a connection by which the door judges it.
#[derive(Clone, Copy, Debug)]
struct Purpose {
    peer: PeerId,
    is_outgoing: bool,
    is_link: bool,
}

/// The error code with which a refused connection is closed.
pub(super) fn code_of(refusal: Refusal) -> VarInt {
    (FIRST_CODE + refusal as u32).into()
}

fn refusal_in(error: &ConnectionError) -> Option<Refusal> {
    let ConnectionError::ApplicationClosed(close) = error else {
        return None;
    };
    Refusal::ALL.into_iter().find(|one| code_of(*one) == close.error_code)
}

fn check_credential(list: &GuestList, credential: &Credential) -> Result<(), Refusal> {
    match credential {
        Credential::Visitor(member, _) => list.check_peer(member),
        Credential::Guest(guest) => {
            list.check_pass(&guest.pass)?;
            (!guest.pass.has_expired()).then_some(()).ok_or(Refusal::Expired)
        }
    }
}

impl State {
    fn check(&self, purpose: Purpose) -> Result<(), Refusal> {
        let list = match &self.admission.access {
            Access::Public => return Ok(()),
            Access::Closed => return purpose.is_outgoing.then_some(()).ok_or(Refusal::NoPass),
            Access::Private(list) => list,
        };
        let is_host = self.admission.hosts.contains(&purpose.peer);
        match (list.check_peer(&purpose.peer), self.shown.get(&purpose.peer)) {
            (Err(Refusal::NoPass), _) if is_host && (purpose.is_outgoing || purpose.is_link) => Ok(()),
            (Err(Refusal::NoPass), Some((_, credential))) => check_credential(list, credential),
            (verdict, _) => verdict,
        }
    }

    /// Whether `peer` may need this peer's credential. After the chain has admitted this peer, only a peer that lacks
    /// records needs it, and shows that by a refusal.
    fn must_knock(&self, peer: PeerId) -> bool {
        match (&self.admission.access, &self.endpoint) {
            (Access::Public, _) => false,
            (Access::Private(list), Some(endpoint)) => {
                list.check_peer(&PeerId(*endpoint.id().as_bytes())).is_err() || self.refusals.contains_key(&peer)
            }
            _ => true,
        }
    }

    /// Keeps a credential. If there are too many, drops the oldest of those that admit nobody, or else the oldest.
    fn remember(&mut self, peer: PeerId, credential: Credential) {
        self.shown.insert(peer, (Instant::now(), credential));
        if self.shown.len() > MAX_REMEMBERED {
            let admits = |credential| match &self.admission.access {
                Access::Private(list) => check_credential(list, credential).is_ok(),
                _ => false,
            };
            let ranked = self.shown.iter().map(|(id, (at, one))| (admits(one), *at, *id));
            if let Some((_, _, least)) = ranked.min() {
                self.shown.remove(&least);
            }
        }
    }

    fn note_refusal(&mut self, peer: PeerId, refusal: Refusal) {
        self.refusals.retain(|_, (at, _)| at.elapsed() < REFUSAL_COUNTS);
        if self.refusals.len() < MAX_REMEMBERED || self.refusals.contains_key(&peer) {
            self.refusals.insert(peer, (Instant::now(), refusal));
        }
    }
}

impl Door {
    pub fn new(run: RunId, admission: Admission) -> Self {
        Self(Arc::new(Mutex::new(State {
            run,
            admission,
            ..State::default()
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_endpoint(&self, endpoint: Option<Endpoint>) {
        let _former = std::mem::replace(&mut self.state().endpoint, endpoint);
    }

    /// Changes the access, and closes the connections that it does not allow.
    pub fn set_access(&self, access: Access) {
        let mut state = self.state();
        state.admission.access = access;
        for (purpose, handle) in state.open.values() {
            if let Err(refusal) = state.check(*purpose)
                && let Some(connection) = handle.upgrade()
            {
                connection.close(code_of(refusal), refusal.to_string().as_bytes());
            }
        }
    }

    pub fn guest(&self) -> Option<Guest> {
        match &self.state().admission.own {
            Some(Credential::Guest(guest)) => Some((**guest).clone()),
            _ => None,
        }
    }

    pub fn refusals(&self) -> Vec<(PeerId, Refusal)> {
        let state = self.state();
        let recent = state
            .refusals
            .iter()
            .filter(|(_, (at, _))| at.elapsed() < REFUSAL_COUNTS);
        recent.map(|(peer, (_, refusal))| (*peer, *refusal)).collect()
    }

    /// Returns whether the door admits a link that this peer dials to `peer`. If not, `peer` would get a refusal.
    pub fn allows_link(&self, peer: PeerId) -> bool {
        let purpose = Purpose {
            peer,
            is_outgoing: true,
            is_link: true,
        };
        self.state().check(purpose).is_ok()
    }

    /// Judges a new connection. If it may stay, watches it until it is closed.
    pub fn admit(&self, connection: &Connection) -> Result<(), Refusal> {
        if is_open_to_all(connection.alpn()) {
            return Ok(());
        }
        let purpose = Purpose {
            peer: PeerId(*connection.remote_id().as_bytes()),
            is_outgoing: connection.side() == Side::Client,
            is_link: connection.alpn().starts_with(LINK),
        };
        let mut state = self.state();
        state.check(purpose)?;
        state.opened += 1;
        let (door, key, handle) = (self.clone(), state.opened, connection.weak_handle());
        let closed = handle.closed();
        state.open.insert(key, (purpose, handle));
        tokio::spawn(async move {
            tokio::pin!(closed);
            let end = match timeout(LASTING, &mut closed).await {
                Ok(end) => end,
                Err(_) => {
                    door.state().refusals.remove(&purpose.peer);
                    closed.await
                }
            };
            let mut state = door.state();
            state.open.remove(&key);
            if let Some(refusal) = end.and_then(|end| refusal_in(&end.reason)) {
                state.note_refusal(purpose.peer, refusal);
            }
        });
        Ok(())
    }

    /// Knocks before a dial for the protocol `name`, if this peer has a credential that `peer` may need.
    pub async fn announce(&self, peer: PublicKey, name: &[u8]) {
        let needed = {
            let state = self.state();
            let is_needed = state.must_knock(PeerId(*peer.as_bytes())) && !is_open_to_all(name);
            let own = state.admission.own.clone().filter(|_| is_needed);
            own.zip(state.endpoint.clone()).map(|both| (state.run, both))
        };
        if let Some((run, (credential, endpoint))) = needed {
            knock(&endpoint, run, peer, &credential).await;
        }
    }
}

fn is_open_to_all(name: &[u8]) -> bool {
    name.starts_with(KNOCK) || name == VERSION
}

/// Shows a credential to a peer, and waits until the peer has read it. The next connection tells the peer's verdict.
pub(super) async fn knock(endpoint: &Endpoint, run: RunId, peer: PublicKey, credential: &Credential) {
    let shown = async {
        let connection = dial(endpoint, peer, &alpn("knock", run), KNOCKING).await.ok()?;
        let (mut send, _receive) = connection.open_bi().await.ok()?;
        send.write_all(&credential.to_canonical()).await.ok()?;
        send.finish().ok()?;
        Some(connection.closed().await)
    };
    let _ = timeout(KNOCKING, shown).await;
}

impl ProtocolHandler for Door {
    async fn accept(&self, connection: Connection) -> Result<(), AcceptError> {
        let (peer, run) = (PeerId(*connection.remote_id().as_bytes()), self.state().run);
        let read = async {
            let (_, mut receive) = connection.accept_bi().await.ok()?;
            Credential::from_canonical(&receive.read_to_end(MAX_CREDENTIAL).await.ok()?).ok()
        };
        let credential = timeout(KNOCKING, read).await.ok().flatten();
        if let Some(credential) = credential.filter(|credential| credential.is_signed(run, peer)) {
            self.state().remember(peer, credential);
        }
        connection.close(0u32.into(), b"");
        Ok(())
    }
}
