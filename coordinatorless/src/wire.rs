//! Signed messages with one canonical encoding.
//!
//! ```text
//! frame = version u16 LE | kind u8 | signer 32 | signature 64 | payload (rkyv, canonical)
//! ```
//! The signature is ed25519 over `BLAKE3::derive_key("murmur/v1/<kind>", payload)` (identity, R1).
//!
//! A frame is refused with a reason if it exceeds its kind's size limit, has another version, is not validly or not
//! canonically encoded (decoding and encoding again gives other bytes), or is not signed by its signer. `rkyv`
//! validates the bytes in place, so a message that claims a huge length does not make the receiver allocate memory.
//!
//! # The short form on a link
//! ```text
//! short = kind u8 + 128 | signature 64 | payload without its run
//! ```
//! A link connects two authenticated peers for one version and one run. If a peer sends its own message over a link,
//! the short form leaves out protocol version, signer and run, which saves 66 of a heartbeat's 233 bytes. The receiver
//! restores the payload and checks it as strictly as a frame; the signature covers the whole payload. Forwarded
//! messages travel as whole frames, and so do kinds of message in which the run has no fixed place. The first byte
//! tells the two forms apart: a frame begins with its version, which is below 128.

use std::cell::RefCell;
use std::collections::HashMap;
use std::mem::{offset_of, size_of};

use ed25519_dalek::VerifyingKey;
use rkyv::{Archive, Deserialize, Serialize, rancor, util::AlignedVec};

use crate::types::admission::{Application, RosterMessage};
use crate::types::steering::{Amendment, CastBallot};
use crate::types::sums::{Opinion, Report, Sum};
use crate::types::*;

/// The version of frames and tickets. Stored ballots and tickets contain it, so it changes only with their format.
pub const WIRE: u16 = 16;

/// The version of connections. Peers connect only if theirs are equal, because members that compute a round in different
/// ways would convict each other.
pub const PEER_VERSION: u16 = 22;

/// Length of a frame's header, in bytes.
pub const HEADER: usize = 2 + 1 + 32 + 64;
/// Largest payload of a proposal, in bytes.
pub const MAX_RECORD: usize = 1 << 20;
/// Longest frame, in bytes.
pub const MAX_FRAME: usize = HEADER + MAX_RECORD;
/// Largest list of certified records in one response, in bytes.
pub const MAX_RECORDS: usize = 8 << 20;
/// Largest payload of a message that is not a proposal, in bytes.
pub const MAX_SMALL: usize = 96 << 10;

/// Why a frame was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// Shorter than a header.
    #[error("message cut short: expected at least {expected} bytes, found {found}")]
    Short { expected: usize, found: usize },
    /// Longer than its kind allows.
    #[error("message too long: expected at most {expected} bytes, found {found}")]
    Long { expected: usize, found: usize },
    #[error("message of another version: expected protocol {WIRE}, found {found}")]
    Version { found: u16 },
    #[error("unknown kind of message: {found}")]
    Kind { found: u8 },
    /// `rkyv` found the bytes invalid.
    #[error("payload is not validly encoded")]
    Invalid,
    /// Valid, but not the canonical encoding.
    #[error("payload is not canonically encoded")]
    NotCanonical,
    /// The signature is not the signer's signature over this payload.
    #[error("signature of {signer} does not fit")]
    Signature {
        /// The alleged signer.
        signer: PeerId,
    },
}

impl WireError {
    /// A short name for counters and `rejected` events.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Short { .. } => "short",
            Self::Long { .. } => "oversized",
            Self::Version { .. } => "version",
            Self::Kind { .. } => "kind",
            Self::Invalid => "malformed",
            Self::NotCanonical => "not canonical",
            Self::Signature { .. } => "signature",
        }
    }
}

/// A type with one canonical encoding.
pub trait Canonical: Sized {
    fn to_canonical(&self) -> Vec<u8>;
    /// Decodes strictly: accepts only the canonical bytes of a value.
    fn from_canonical(bytes: &[u8]) -> Result<Self, WireError>;
}

impl<T> Canonical for T
where
    T: Archive
        + for<'a> Serialize<
            rkyv::api::high::HighSerializer<AlignedVec, rkyv::ser::allocator::ArenaHandle<'a>, rancor::Error>,
        >,
    T::Archived: for<'a> rkyv::bytecheck::CheckBytes<rkyv::api::high::HighValidator<'a, rancor::Error>>
        + Deserialize<T, rkyv::api::high::HighDeserializer<rancor::Error>>,
{
    fn to_canonical(&self) -> Vec<u8> {
        match rkyv::to_bytes::<rancor::Error>(self) {
            Ok(bytes) => bytes.into_vec(),
            // In-memory encoding fails only if a length exceeds u32, and every sequence here is far shorter.
            Err(error) => unreachable!("in-memory encoding failed: {error}"),
        }
    }

    fn from_canonical(bytes: &[u8]) -> Result<Self, WireError> {
        let value = rkyv::from_bytes::<T, rancor::Error>(bytes).map_err(|_| WireError::Invalid)?;
        if value.to_canonical() != bytes {
            Err(WireError::NotCanonical)
        } else {
            Ok(value)
        }
    }
}

impl Record {
    /// The record's hash, which votes and the next record refer to.
    pub fn hash(&self) -> Hash {
        Hash::derive("murmur/v1/record", &self.to_canonical())
    }
}

/// The messages that peers sign.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Body {
    Commit(Commit),
    Heartbeat(Heartbeat),
    Proposal(Box<Proposal>),
    Vote(Vote),
    Join(Join),
    Leave(Leave),
    Verdict(Verdict),
    Regroup(Regroup),
    Evidence(Evidence),
    Speed(SpeedClaim),
    Signature(StatementSignature),
    Amendment(Box<Amendment>),
    Ballot(CastBallot),
    Name(NameClaim),
    Request(ProposalRequest),
    Sum(Sum),
    Opinion(Opinion),
    Report(Report),
    Application(Box<Application>),
    Roster(RosterMessage),
}

/// The number of bytes from the start of the message's run id to the payload's end. `rkyv` writes the part of fixed
/// size last, after the contents of the message's lists. So this number is the same for all messages of one kind.
macro_rules! run_of {
    ($message:ty) => {
        Some(
            size_of::<rkyv::Archived<$message>>()
                - offset_of!(rkyv::Archived<$message>, slot)
                - offset_of!(rkyv::Archived<Slot>, run),
        )
    };
}

macro_rules! kinds {
    ($($code:literal $variant:ident $name:literal $limit:expr, $run:expr;)*) => {
        impl Body {
            /// The number of bytes from the start of the run id to the payload's end, or `None` if this kind has no
            /// short form.
            fn run_from_end(kind: u8) -> Option<usize> {
                match kind { $($code => $run,)* _ => None }
            }
            /// The kind's code in a frame.
            pub fn kind(&self) -> u8 {
                match self { $(Self::$variant(_) => $code,)* }
            }
            /// The kind's name. It is part of what is signed, so a signature is valid for one kind only.
            pub fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => $name,)* }
            }
            /// The canonical payload.
            pub fn payload(&self) -> Vec<u8> {
                match self { $(Self::$variant(body) => body.to_canonical(),)* }
            }
            fn decode(kind: u8, payload: &[u8]) -> Result<Self, WireError> {
                match kind {
                    $($code => {
                        if payload.len() > $limit {
                            return Err(WireError::Long { expected: $limit, found: payload.len() });
                        }
                        Ok(Self::$variant(Canonical::from_canonical(payload)?))
                    })*
                    found => Err(WireError::Kind { found }),
                }
            }
        }
    };
}
// Code 5 is that of the stored messages of releases (`released::entries`).
kinds! {
    1 Commit "commit" MAX_SMALL, run_of!(Commit);
    2 Heartbeat "have" MAX_SMALL, run_of!(Heartbeat);
    3 Proposal "proposal" MAX_RECORD, None;
    4 Vote "vote" MAX_SMALL, run_of!(Vote);
    6 Leave "leave" MAX_SMALL, run_of!(Leave);
    7 Verdict "verdict" MAX_SMALL, run_of!(Verdict);
    8 Regroup "regroup" MAX_SMALL, run_of!(Regroup);
    9 Evidence "evidence" MAX_SMALL, None;
    10 Speed "speed" MAX_SMALL, run_of!(SpeedClaim);
    11 Join "join" MAX_SMALL, run_of!(Join);
    12 Signature "signature" MAX_SMALL, run_of!(StatementSignature);
    13 Amendment "amendment" MAX_SMALL, None;
    14 Ballot "ballot" MAX_SMALL, None;
    15 Name "name" MAX_SMALL, None;
    16 Request "request" MAX_SMALL, run_of!(ProposalRequest);
    17 Sum "sum" MAX_SMALL, run_of!(Sum);
    18 Opinion "opinion" MAX_SMALL, run_of!(Opinion);
    19 Report "report" MAX_SMALL, None;
    20 Application "application" MAX_SMALL, None;
    21 Roster "roster" MAX_SMALL, None;
}

impl Body {
    /// Checks a signature that a record holds apart from its message.
    pub(crate) fn is_signed_by(&self, signer: PeerId, signature: Signature, scheme: Scheme) -> bool {
        verify(scheme, self.name(), &self.payload(), signer, signature).is_ok()
    }

    /// The run, branch, round and view of the message. All but the run are 0 if it belongs to no round.
    pub fn slot(&self) -> Slot {
        let of_run = |run| Slot { run, ..Slot::default() };
        match self {
            Self::Commit(body) => body.slot,
            Self::Heartbeat(body) => body.slot,
            Self::Proposal(body) => body.slot,
            Self::Vote(body) => body.slot,
            Self::Join(body) => body.slot,
            Self::Leave(body) => body.slot,
            Self::Verdict(body) => body.slot,
            Self::Regroup(body) => body.slot,
            Self::Evidence(body) => body.first.0.slot,
            Self::Speed(body) => body.slot,
            Self::Signature(body) => body.slot,
            Self::Amendment(body) => of_run(body.run),
            Self::Ballot(body) => of_run(body.run),
            Self::Name(body) => of_run(body.run),
            Self::Request(body) => body.slot,
            Self::Sum(body) => body.slot,
            Self::Opinion(body) => body.slot,
            Self::Report(Report::Verdict { slot, .. }) => *slot,
            Self::Report(Report::Double(both)) => both.0.commit.slot,
            Self::Application(body) => body.join.slot,
            Self::Roster(body) => of_run(body.run),
        }
    }
}

/// How messages are signed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scheme {
    /// ed25519 with the peer's iroh key.
    Ed25519,
    /// BLAKE3 keyed with the peer's id, for the simulator. It costs a hundredth of ed25519, but anybody can forge it.
    KeyedHash,
}

/// A peer's secret key with its signing scheme.
#[derive(Clone)]
pub struct Keys {
    scheme: Scheme,
    secret: iroh_base::SecretKey,
    id: PeerId,
}

impl Keys {
    pub fn new(secret: [u8; 32], scheme: Scheme) -> Self {
        let secret = iroh_base::SecretKey::from_bytes(&secret);
        let id = PeerId(*secret.public().as_bytes());
        Self { scheme, secret, id }
    }
    pub fn id(&self) -> PeerId {
        self.id
    }
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }
    /// The secret key. The iroh endpoint uses it, and the peer's other keys are derived from it.
    pub fn secret(&self) -> [u8; 32] {
        self.secret.to_bytes()
    }
    pub fn sign(&self, body: &Body) -> Signed {
        let digest = digest(body.name(), &body.payload());
        let signature = match self.scheme {
            Scheme::Ed25519 => Signature(self.secret.sign(&digest).to_bytes()),
            Scheme::KeyedHash => keyed(&self.id, &digest),
        };
        Signed {
            signer: self.id,
            body: body.clone(),
            signature,
        }
    }
}

impl Keys {
    /// Signs bytes that are not a message of the protocol. The signature is valid only for the purpose that `name`
    /// names, and never for a message.
    pub fn sign_bytes(&self, name: &str, bytes: &[u8]) -> Signature {
        let digest = digest(&format!("bytes/{name}"), bytes);
        match self.scheme {
            Scheme::Ed25519 => Signature(self.secret.sign(&digest).to_bytes()),
            Scheme::KeyedHash => keyed(&self.id, &digest),
        }
    }
}

/// Checks a signature of [`Keys::sign_bytes`].
///
/// # Errors
/// [`WireError::Signature`] if `signer` did not sign these bytes under this `name`.
pub fn verify_bytes(
    scheme: Scheme,
    name: &str,
    bytes: &[u8],
    signer: PeerId,
    signature: Signature,
) -> Result<(), WireError> {
    verify(scheme, &format!("bytes/{name}"), bytes, signer, signature)
}

fn digest(name: &str, payload: &[u8]) -> [u8; 32] {
    blake3::derive_key(&format!("murmur/v1/{name}"), payload)
}

fn keyed(id: &PeerId, digest: &[u8; 32]) -> Signature {
    let mut bytes = [0; 64];
    blake3::Hasher::new_keyed(&id.0)
        .update(digest)
        .finalize_xof()
        .fill(&mut bytes);
    Signature(bytes)
}

/// A message with its signer and signature. [`Signed::from_frame`] and [`Signed::from_link`] verify the signature. For
/// a message from any other source, call [`Signed::verify`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Signed {
    pub signer: PeerId,
    pub body: Body,
    pub signature: Signature,
}

impl Verdict {
    pub(crate) fn body(&self) -> Body {
        Body::Verdict(self.clone())
    }
}

impl From<&Contribution> for Signed {
    /// The commit message with which the member announced its contribution.
    fn from(contribution: &Contribution) -> Self {
        Self {
            signer: contribution.member,
            body: Body::Commit(contribution.commit.clone()),
            signature: contribution.signature,
        }
    }
}

impl Signed {
    /// Encodes the message as a frame.
    pub fn to_frame(&self) -> Vec<u8> {
        let payload = self.body.payload();
        let mut frame = Vec::with_capacity(HEADER + payload.len());
        frame.extend_from_slice(&WIRE.to_le_bytes());
        frame.push(self.body.kind());
        frame.extend_from_slice(&self.signer.0);
        frame.extend_from_slice(&self.signature.0);
        frame.extend_from_slice(&payload);
        frame
    }

    /// Decodes and verifies a frame.
    pub fn from_frame(frame: &[u8], scheme: Scheme) -> Result<Self, WireError> {
        let short = WireError::Short {
            expected: HEADER,
            found: frame.len(),
        };
        let (header, payload) = frame.split_at_checked(HEADER).ok_or(short)?;
        let version = u16::from_le_bytes([header[0], header[1]]);
        if version != WIRE {
            return Err(WireError::Version { found: version });
        }
        let mut signer = [0; 32];
        signer.copy_from_slice(&header[3..35]);
        let mut signature = [0; 64];
        signature.copy_from_slice(&header[35..HEADER]);
        Self::open(header[2], PeerId(signer), Signature(signature), payload, scheme)
    }

    /// Decodes and verifies a message from its parts.
    fn open(kind: u8, signer: PeerId, signature: Signature, payload: &[u8], scheme: Scheme) -> Result<Self, WireError> {
        let body = Body::decode(kind, payload)?;
        verify(scheme, body.name(), payload, signer, signature)?;
        Ok(Self {
            signer,
            body,
            signature,
        })
    }

    /// Verifies the signature of a message that arrived inside another one.
    pub fn verify(&self, scheme: Scheme) -> Result<(), WireError> {
        verify(
            scheme,
            self.body.name(),
            &self.body.payload(),
            self.signer,
            self.signature,
        )
    }
}

/// Checks the signature of a message's payload. `name` is the name of the message's kind.
pub(crate) fn verify(
    scheme: Scheme,
    name: &str,
    payload: &[u8],
    signer: PeerId,
    signature: Signature,
) -> Result<(), WireError> {
    verify_digest(scheme, digest(name, payload), signer, signature)
}

pub(crate) fn verify_digest(
    scheme: Scheme,
    digest: [u8; 32],
    signer: PeerId,
    signature: Signature,
) -> Result<(), WireError> {
    let claim = SignatureClaim {
        scheme,
        digest,
        signer,
        signature,
    };
    let is_postponed = POSTPONED.with_borrow_mut(|postponed| match postponed {
        Some(claims) => {
            claims.push(claim.clone());
            true
        }
        None => false,
    });
    if is_postponed || claim.is_valid() {
        Ok(())
    } else {
        Err(WireError::Signature { signer })
    }
}

/// A signature that must still be checked.
#[derive(Clone)]
pub(crate) struct SignatureClaim {
    scheme: Scheme,
    digest: [u8; 32],
    signer: PeerId,
    signature: Signature,
}

impl SignatureClaim {
    /// Checks this signature alone. Checking several at once would be about twice as fast, but accepts some signatures
    /// that a single check refuses, so peers could disagree.
    pub fn is_valid(&self) -> bool {
        match self.scheme {
            Scheme::Ed25519 => verifying_key(self.signer).is_some_and(|key| {
                let signature = ed25519_dalek::Signature::from_bytes(&self.signature.0);
                key.verify_strict(&self.digest, &signature).is_ok()
            }),
            Scheme::KeyedHash => keyed(&self.signer, &self.digest) == self.signature,
        }
    }
}

/// Checks signatures on all cores.
pub(crate) fn are_valid(signatures: &[SignatureClaim]) -> bool {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let share = signatures.len().div_ceil(cores).max(1);
    std::thread::scope(|scope| {
        let parts = signatures.chunks(share);
        let workers: Vec<_> = parts
            .map(|part| scope.spawn(|| part.iter().all(SignatureClaim::is_valid)))
            .collect();
        workers.into_iter().all(|worker| worker.join().unwrap_or(false))
    })
}

/// The most public keys that a thread remembers. Strangers can fill the memory, so it is emptied when it is full.
const MAX_KEYS: usize = 4096;

thread_local! {
    /// The signatures that this thread has not checked during [`postpone_signatures`]; otherwise `None`.
    static POSTPONED: RefCell<Option<Vec<SignatureClaim>>> = const { RefCell::new(None) };
    /// Decoded public keys. Decoding takes a fifth of the time of a check.
    static KEYS: RefCell<HashMap<PeerId, Option<VerifyingKey>>> = RefCell::default();
}

/// Decodes a peer's public key. `None`: no such key exists.
fn verifying_key(peer: PeerId) -> Option<VerifyingKey> {
    KEYS.with_borrow_mut(|keys| {
        if keys.len() >= MAX_KEYS {
            keys.clear();
        }
        *keys
            .entry(peer)
            .or_insert_with(|| VerifyingKey::from_bytes(&peer.0).ok())
    })
}

/// Runs `work` as if all signatures were valid. Returns its result, and the signatures that it would have checked. The
/// result is worth nothing unless all of them are valid.
pub(crate) fn postpone_signatures<T>(work: impl FnOnce() -> T) -> (T, Vec<SignatureClaim>) {
    /// Restores what was there before, even if `work` panics.
    struct Before(Option<Vec<SignatureClaim>>);
    impl Drop for Before {
        fn drop(&mut self) {
            POSTPONED.set(self.0.take());
        }
    }
    let _before = Before(POSTPONED.replace(Some(Vec::new())));
    let result = work();
    (result, POSTPONED.take().unwrap_or_default())
}

/// This bit of the first byte marks the short form.
const SHORT: u8 = 0x80;
/// Length of the header of a message in the short form, in bytes.
const SHORT_HEADER: usize = 1 + 64;

const _: () = assert!(WIRE < SHORT as u16);

impl Signed {
    /// Encodes the message for a link of peer `me` in this run, in the short form if possible.
    pub fn to_link(&self, me: PeerId, run: RunId) -> Vec<u8> {
        self.shortened(me, run).unwrap_or_else(|| self.to_frame())
    }

    fn shortened(&self, me: PeerId, run: RunId) -> Option<Vec<u8>> {
        let from_end = Body::run_from_end(self.body.kind())?;
        if self.signer != me || self.body.slot().run != run {
            return None;
        }
        let payload = self.body.payload();
        let (head, rest) = payload.split_at_checked(payload.len().checked_sub(from_end)?)?;
        let tail = rest.strip_prefix(&run.0)?;
        let mut short = Vec::with_capacity(SHORT_HEADER + head.len() + tail.len());
        short.push(SHORT | self.body.kind());
        short.extend_from_slice(&self.signature.0);
        short.extend_from_slice(head);
        short.extend_from_slice(tail);
        Some(short)
    }

    /// Decodes and verifies a message from a link to peer `from` in this run, in either form.
    pub fn from_link(bytes: &[u8], from: PeerId, run: RunId, scheme: Scheme) -> Result<Self, WireError> {
        match bytes.first() {
            Some(first) if first & SHORT != 0 => Self::from_short(bytes, from, run, scheme),
            _ => Self::from_frame(bytes, scheme),
        }
    }

    fn from_short(bytes: &[u8], from: PeerId, run: RunId, scheme: Scheme) -> Result<Self, WireError> {
        let found = bytes.len();
        let cut = |expected| WireError::Short { expected, found };
        let (header, short) = bytes.split_at_checked(SHORT_HEADER).ok_or(cut(SHORT_HEADER))?;
        let kind = header[0] & !SHORT;
        let from_end = Body::run_from_end(kind).ok_or(WireError::Kind { found: header[0] })?;
        // Checks the length before copying. No kind with a short form may have a payload longer than `MAX_SMALL`.
        if short.len() > MAX_SMALL {
            let expected = MAX_SMALL;
            return Err(WireError::Long {
                expected,
                found: short.len(),
            });
        }
        let tail = from_end - run.0.len();
        let at = short.len().checked_sub(tail).ok_or(cut(SHORT_HEADER + tail))?;
        let payload = [&short[..at], &run.0, &short[at..]].concat();
        let mut signature = [0; 64];
        signature.copy_from_slice(&header[1..]);
        Self::open(kind, from, Signature(signature), &payload, scheme)
    }
}

#[cfg(test)]
mod tests;
