//! Reads any bytes as a message of the protocol. The decoder must not panic, and must accept only canonical bytes.
//!
//! The bytes are read twice: as they are, and as the payload of a frame with a valid header, in which the first byte
//! selects the kind of message. So the fuzzer need not find a valid header. This frame is signed as in the simulator:
//! by a keyed hash, which the fuzzer can compute.
#![no_main]

use coordinatorless::ticket::Ticket;
use coordinatorless::types::RunId;
use coordinatorless::wire::WIRE;
use coordinatorless::wire::{Keys, Scheme, Signed};
use libfuzzer_sys::fuzz_target;

/// The kinds of messages, each with the name that goes into its signature, as in `coordinatorless::wire`. Other kinds
/// are refused before the signature is checked.
const KINDS: [(u8, &str); 20] = [
    (1, "commit"),
    (2, "have"),
    (3, "proposal"),
    (4, "vote"),
    (6, "leave"),
    (7, "verdict"),
    (8, "regroup"),
    (9, "evidence"),
    (10, "speed"),
    (11, "join"),
    (12, "signature"),
    (13, "amendment"),
    (14, "ballot"),
    (15, "name"),
    (16, "request"),
    (17, "sum"),
    (18, "opinion"),
    (19, "report"),
    (20, "application"),
    (21, "roster"),
];

fuzz_target!(|bytes: &[u8]| {
    if let Ok(signed) = Signed::from_frame(bytes, Scheme::Ed25519) {
        assert_eq!(signed.to_frame(), bytes, "one message has one encoding");
    }
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = text.parse::<Ticket>();
    }
    let Some((first, payload)) = bytes.split_first() else {
        return;
    };
    let (kind, name) = KINDS[usize::from(*first) % KINDS.len()];
    let frame = framed(kind, name, payload);
    if let Ok(signed) = Signed::from_frame(&frame, Scheme::KeyedHash) {
        assert_eq!(signed.to_frame(), frame, "one message has one encoding");
        let (me, run) = (signed.signer, signed.body.slot().run);
        let read = Signed::from_link(&signed.to_link(me, run), me, run, Scheme::KeyedHash);
        assert_eq!(read.as_ref(), Ok(&signed), "a link carries the whole message");
    }
    let stranger = Keys::new([6; 32], Scheme::KeyedHash).id();
    let _ = Signed::from_link(bytes, stranger, RunId([7; 32]), Scheme::KeyedHash);
});

/// Returns a frame around `payload` with a valid signature by keyed hash.
fn framed(kind: u8, name: &str, payload: &[u8]) -> Vec<u8> {
    let id = Keys::new([5; 32], Scheme::KeyedHash).id();
    let digest = blake3::derive_key(&format!("murmur/v1/{name}"), payload);
    let mut signature = [0; 64];
    blake3::Hasher::new_keyed(&id.0)
        .update(&digest)
        .finalize_xof()
        .fill(&mut signature);
    let mut frame = WIRE.to_le_bytes().to_vec();
    frame.push(kind);
    frame.extend_from_slice(&id.0);
    frame.extend_from_slice(&signature);
    frame.extend_from_slice(payload);
    frame
}
