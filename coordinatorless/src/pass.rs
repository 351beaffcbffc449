//! Passes: the right to join a private run.
//!
//! An inviter makes a new key pair, and signs its public half together with limits. That is a [`Pass`]. An
//! [`Invitation`] adds the secret half, and travels in a ticket. With it, a guest signs its own id. The resulting
//! [`Guest`] is no secret: it is of use only to the peer with that id.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use rkyv::{Archive, Deserialize, Serialize};

pub use crate::types::admission::{Guest, Pass, Terms};
use crate::types::{PeerId, Round, RunId, Signature};
use crate::wire::{Canonical, Keys, Scheme, verify_bytes};

/// The names under which inviters, passes and members sign.
const PASS: &str = "pass";
const GUEST: &str = "guest";
const VISITOR: &str = "visitor";

/// Seconds since 1970 on this machine's clock.
pub fn unix_time() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

impl Terms {
    pub fn new(seats: u32, expires: u64, last_round: Round) -> Self {
        Self {
            seats,
            expires,
            last_round,
        }
    }
}

impl Pass {
    /// Whether the pass has expired by this machine's clock.
    pub fn has_expired(&self) -> bool {
        unix_time() >= self.terms.expires
    }
}

fn pass_bytes(run: RunId, key: PeerId, terms: &Terms) -> Vec<u8> {
    [&run.0[..], &key.0, &terms.to_canonical()].concat()
}

/// A pass with its secret key.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct Invitation {
    pass: Pass,
    secret: [u8; 32],
}

impl fmt::Debug for Invitation {
    /// Leaves out the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.pass.fmt(f)
    }
}

impl Invitation {
    /// Signs a new pass. `secret` must be random.
    pub fn new(run: RunId, inviter: &Keys, terms: Terms, secret: [u8; 32]) -> Self {
        let key = Keys::new(secret, inviter.scheme()).id();
        let pass = Pass {
            key,
            terms,
            inviter: inviter.id(),
            signature: inviter.sign_bytes(PASS, &pass_bytes(run, key, &terms)),
        };
        Self { pass, secret }
    }

    pub fn pass(&self) -> &Pass {
        &self.pass
    }

    /// Makes the pass out to the peer with these keys.
    pub fn accept(&self, run: RunId, guest: &Keys) -> Guest {
        let keys = Keys::new(self.secret, guest.scheme());
        Guest {
            pass: self.pass.clone(),
            signature: keys.sign_bytes(GUEST, &[run.0, guest.id().0].concat()),
        }
    }
}

impl Guest {
    /// Whether the pass's inviter signed it for `run`, and its key signed `id`.
    pub fn is_signed(&self, run: RunId, id: PeerId, scheme: Scheme) -> bool {
        let pass = &self.pass;
        let bytes = pass_bytes(run, pass.key, &pass.terms);
        verify_bytes(scheme, PASS, &bytes, pass.inviter, pass.signature).is_ok()
            && verify_bytes(scheme, GUEST, &[run.0, id.0].concat(), pass.key, self.signature).is_ok()
    }
}

/// A peer's proof that it may connect to the members of a private run.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Credential {
    Guest(Box<Guest>),
    /// A member's signature of the random key with which another of its processes reads.
    Visitor(PeerId, Signature),
}

impl Credential {
    pub fn visitor(run: RunId, member: &Keys, visitor: PeerId) -> Self {
        Self::Visitor(member.id(), member.sign_bytes(VISITOR, &[run.0, visitor.0].concat()))
    }

    /// Whether the credential was made for the peer `id` in `run`.
    pub fn is_signed(&self, run: RunId, id: PeerId) -> bool {
        match self {
            Self::Guest(guest) => guest.is_signed(run, id, Scheme::Ed25519),
            Self::Visitor(member, signature) => {
                verify_bytes(Scheme::Ed25519, VISITOR, &[run.0, id.0].concat(), *member, *signature).is_ok()
            }
        }
    }
}

/// Why a private run does not admit a peer. The text addresses that peer's user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    NoPass,
    Invalid,
    Expired,
    UsedUp,
    Withdrawn,
    Removed,
}

impl Refusal {
    /// All refusals, in the order of their numbers on the wire.
    pub(crate) const ALL: [Self; 6] = [
        Self::NoPass,
        Self::Invalid,
        Self::Expired,
        Self::UsedUp,
        Self::Withdrawn,
        Self::Removed,
    ];

    pub fn reason(self) -> &'static str {
        match self {
            Self::NoPass => "the run is private, and this peer has no pass",
            Self::Invalid => "the pass is not signed for this peer by one of the run's present inviters",
            Self::Expired => "the pass has expired",
            Self::UsedUp => "all seats of the pass are taken",
            Self::Withdrawn => "the members have barred the pass",
            Self::Removed => "the members have removed this peer from their run",
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason())?;
        match self {
            Self::Removed => Ok(()),
            _ => f.write_str("; ask an inviter for a new ticket from `murmur invite`, and join with it"),
        }
    }
}

impl std::error::Error for Refusal {}
