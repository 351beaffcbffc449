//! Reads what releases have sent in the form of a request to join: the view names a kind, and the payout address has its canonical
//! bytes in hexadecimal digits.

use crate::types::admission::{Application, Proof, SignedApplication};
use crate::types::steering::CastBallot;
use crate::types::*;
use crate::wire::{Body, Canonical, HEADER, Scheme, verify};

const AMENDMENT: View = 1;
const BALLOT: View = 2;
const ENACTMENT: View = 3;
const SUMS: View = 8;
const APPLICATIONS: View = 12;
const CARETAKER: View = 27;

fn content<T: Canonical>(entry: &ReleasedJoin) -> Option<T> {
    T::from_canonical(&hex::decode(&entry.payout_address).ok()?).ok()
}

/// Returns the change that an entry of a release's record stands for, if a peer acts on it besides the frozen rules.
/// A request to join a run of protocol 15 may name any kind, but it is too short for these contents.
pub(crate) fn change(entry: &ReleasedJoin) -> Option<Change> {
    match entry.slot.view {
        ENACTMENT => content(entry).map(|enactment| Change::Enactment(Box::new(enactment))),
        SUMS => content(entry).map(Change::Sums),
        APPLICATIONS => {
            content(entry).map(|all: Vec<_>| Change::Applications(all.into_iter().map(application).collect()))
        }
        CARETAKER => content(entry).map(Change::Caretaker),
        _ => None,
    }
}

/// The signature stays that of the release's message, which only the frozen rules check.
fn application((applicant, (old, proof), signature): (PeerId, (ReleasedJoin, Proof), Signature)) -> SignedApplication {
    let join = Join {
        slot: old.slot,
        vrf_key: old.vrf_key,
        signer: old.signer,
        payout_address: old.payout_address,
        guest: None,
    };
    SignedApplication {
        applicant,
        application: Application { join, proof },
        signature,
    }
}

/// Reads the frame of an amendment or a ballot that a release has stored. Returns its signer, who can sign the content again.
pub fn steering_message(frame: &[u8]) -> Option<(PeerId, Body)> {
    let (header, payload) = frame.split_at_checked(HEADER)?;
    let (header, signature) = header.split_last_chunk()?;
    let signer = PeerId(*header.last_chunk()?);
    verify(Scheme::Ed25519, "join", payload, signer, Signature(*signature)).ok()?;
    let entry = ReleasedJoin::from_canonical(payload).ok()?;
    let body = match entry.slot.view {
        AMENDMENT => Body::Amendment(Box::new(content(&entry)?)),
        BALLOT => Body::Ballot(CastBallot {
            run: entry.slot.run,
            ballot: content(&entry)?,
        }),
        _ => return None,
    };
    Some((signer, body))
}
