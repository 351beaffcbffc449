//! Reads any bytes as a proof file: the result of a computation, in a form that other machines can check. The decoder
//! must not panic or allocate much memory, and must accept only canonical bytes.
//!
//! The bytes are read twice: as they are, and after a valid header, in which the first byte selects the kind of proof.
//! So the fuzzer need not find a valid header.
#![no_main]

use gradient_verify::proof::{Proof, encode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    hold(bytes);
    if let Some((kind, rest)) = bytes.split_first() {
        let mut framed = b"MURMURPF\x01\x00".to_vec();
        framed.extend([1 + kind % 2, 0]);
        framed.extend_from_slice(rest);
        hold(&framed);
    }
});

fn hold(bytes: &[u8]) {
    match Proof::decode(bytes) {
        // The proof is not signed, since the fuzzer cannot make a valid signature.
        Ok(proof) => assert_eq!(
            encode(&proof.model, &proof.statement, None),
            bytes,
            "one proof has one encoding"
        ),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}
