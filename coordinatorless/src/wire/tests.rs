//! Messages under round trips, mutations and random bytes.
#![allow(clippy::unwrap_used)]

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::evm::{Address, EvmSignature};
use crate::types::admission::{Proof, Roster, WINNERS};
use crate::types::steering::Ballot;

fn hash() -> impl Strategy<Value = Hash> {
    any::<[u8; 32]>().prop_map(Hash)
}

fn peer() -> impl Strategy<Value = PeerId> {
    any::<[u8; 32]>().prop_map(PeerId)
}

fn signature() -> impl Strategy<Value = Signature> {
    any::<([u8; 32], [u8; 32])>().prop_map(|(r, s)| {
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&r);
        bytes[32..].copy_from_slice(&s);
        Signature(bytes)
    })
}

fn slot() -> impl Strategy<Value = Slot> {
    (any::<[u8; 32]>(), any::<u32>(), any::<u64>(), any::<u32>()).prop_map(|(run, branch, round, view)| Slot {
        run: RunId(run),
        branch,
        round: Round(round),
        view,
    })
}

fn range() -> impl Strategy<Value = DataRange> {
    any::<(u64, u64, u8)>().prop_map(|(start, len, returns)| DataRange {
        start,
        len,
        failed_attempts: returns,
    })
}

fn address() -> impl Strategy<Value = Address> {
    any::<[u8; 20]>().prop_map(Address)
}

fn statement_signature() -> impl Strategy<Value = Option<Box<EvmSignature>>> {
    option::of((signature(), any::<u8>()).prop_map(|(signature, recovery)| {
        let mut bytes = [recovery; 65];
        bytes[..64].copy_from_slice(&signature.0);
        Box::new(EvmSignature(bytes))
    }))
}

fn commit() -> impl Strategy<Value = Commit> {
    let roots = (hash(), hash(), hash(), hash(), hash());
    (
        slot(),
        vec(hash(), 0..4),
        any::<(u64, u64, u64, u64)>(),
        roots,
        statement_signature(),
    )
        .prop_map(|(slot, shards, numbers, roots, statement_signature)| Commit {
            slot,
            parent: roots.0,
            model_root: Hash::of(b"model"),
            blob: roots.1,
            shards,
            len: numbers.1,
            tokens: numbers.2,
            loss_micros: numbers.3,
            trace_root: roots.2,
            accumulator_before: roots.3,
            accumulator_after: roots.4,
            statement_signature,
        })
}

fn join() -> impl Strategy<Value = Join> {
    (slot(), any::<[u8; 32]>(), address(), "[a-z0-9]{0,64}").prop_map(|(slot, vrf_key, signer, payout_address)| Join {
        slot,
        vrf_key,
        signer,
        payout_address,
        guest: None,
    })
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        (join(), peer(), signature()).prop_map(|(join, peer, signature)| Change::Join(Box::new(join), peer, signature)),
        (slot(), peer(), signature()).prop_map(|(slot, peer, signature)| Change::Leave(
            Leave { slot },
            peer,
            signature
        )),
        peer().prop_map(Change::Evict),
    ]
}

fn verdict() -> impl Strategy<Value = Verdict> {
    let finding = prop_oneof![Just(Finding::Match), Just(Finding::Mismatch), Just(Finding::NotOpened)];
    let lot = option::of((any::<[u8; 32]>(), signature()).prop_map(|(output, proof)| SortitionProof { output, proof }));
    let trace = || vec(any::<[u8; 12]>(), 0..4).prop_map(Trace);
    let shown = (any::<[u8; 32]>(), trace(), trace(), signature());
    let replayed = option::of(shown.prop_map(|(salt, trace, claimed, answer)| ReplayProof {
        salt,
        trace,
        member_trace: claimed,
        member_signature: answer,
    }));
    let parts = (slot(), peer(), any::<(u8, u64)>(), finding, lot, replayed);
    parts.prop_map(|(slot, member, numbers, finding, lot, replayed)| Verdict {
        slot,
        member,
        draw: numbers.0,
        selection: lot,
        finding,
        distance_nanos: numbers.1,
        replay_proof: replayed,
    })
}

fn speed_claim() -> impl Strategy<Value = SpeedClaim> {
    let chain = any::<(u32, u32, u32)>().prop_map(|(side, products, depth)| SpeedChain { side, products, depth });
    (slot(), vec(chain, 0..4), hash()).prop_map(|(slot, chains, root)| SpeedClaim { slot, chains, root })
}

fn speed_step() -> impl Strategy<Value = SpeedStep> {
    prop_oneof![
        (peer(), speed_claim(), signature())
            .prop_map(|(peer, claim, signature)| { SpeedStep::Claimed(peer, claim, signature) }),
        peer().prop_map(SpeedStep::Proven),
    ]
}

fn record() -> impl Strategy<Value = Record> {
    let contribution = (peer(), commit(), signature()).prop_map(|(member, commit, signature)| Contribution {
        member,
        commit,
        signature,
    });
    let signed = (peer(), verdict(), signature()).prop_map(|(auditor, verdict, signature)| SignedVerdict {
        auditor,
        verdict,
        signature,
    });
    let lists = (
        vec(change(), 0..3),
        vec(contribution, 0..3),
        vec(range(), 0..3),
        vec(range(), 0..3),
        vec(signed, 0..3),
        vec(evidence(), 0..3),
        vec(speed_step(), 0..3),
    );
    let beacon = (peer(), any::<u32>(), any::<[u8; 32]>(), signature());
    let beacon = beacon.prop_map(|(proposer, view, output, proof)| Beacon {
        proposer,
        view,
        output,
        proof,
    });
    let roots = (hash(), hash(), hash(), hash());
    let carried = (polka(), vec(any::<u8>(), 0..9)).prop_map(|(polka, record)| RecoveredProposal { polka, record });
    let beacon = (beacon, option::of(carried));
    (slot(), any::<u32>(), lists, roots, beacon).prop_map(|(slot, parent_view, lists, roots, beacon)| Record {
        slot,
        parent: roots.0,
        parent_view,
        changes: lists.0,
        contributions: lists.1,
        requeued: lists.2,
        dropped: lists.3,
        model_root: roots.1,
        state_root: roots.2,
        ledger_root: roots.3,
        verdicts: lists.4,
        evidence: lists.5,
        speeds: lists.6,
        beacon: beacon.0,
        recovered: beacon.1,
    })
}

fn heartbeat() -> impl Strategy<Value = Heartbeat> {
    (
        slot(),
        any::<(u64, u64)>(),
        hash(),
        vec(any::<bool>(), 0..20),
        vec(any::<bool>(), 0..20),
    )
        .prop_map(|(slot, numbers, tip, held, heard)| Heartbeat {
            slot,
            sequence: numbers.0,
            tip,
            tip_round: Round(numbers.1),
            held: MemberSet::new(held.len(), |at| held[at]),
            alive: MemberSet::new(heard.len(), |at| heard[at]),
            heard: MemberSet::new(heard.len(), |at| heard[at]),
            speeds: numbers.0 as u32,
            presence: held.first().map(|is_away| {
                if *is_away {
                    Presence::Returning
                } else {
                    Presence::Serving
                }
            }),
            duty: heard.first().map(|is_lost| Duty {
                voting: if *is_lost { Voting::Suspended } else { Voting::Usual },
                view: numbers.1 as View,
                backlog: numbers.0 as u16,
            }),
        })
}

fn vote() -> impl Strategy<Value = Vote> {
    let kind = prop_oneof![Just(VoteKind::Prevote), Just(VoteKind::Precommit)];
    (slot(), kind, option::of(hash())).prop_map(|(slot, kind, record)| Vote { slot, kind, record })
}

fn evidence() -> impl Strategy<Value = Evidence> {
    let signed = || (vote(), signature());
    (peer(), signed(), signed()).prop_map(|(culprit, one, other)| Evidence::new(culprit, one, other))
}

fn polka() -> impl Strategy<Value = PolkaCertificate> {
    (any::<u32>(), hash(), vec((peer(), signature()), 0..3)).prop_map(|(view, record, prevotes)| PolkaCertificate {
        view,
        record,
        prevotes,
    })
}

fn regroup() -> impl Strategy<Value = Regroup> {
    (slot(), any::<u32>(), hash(), option::of(polka()), vec(peer(), 0..5)).prop_map(
        |(slot, attempt, tip, polka, survivors)| Regroup {
            slot,
            attempt,
            tip,
            polka,
            survivors,
        },
    )
}

fn body() -> impl Strategy<Value = Body> {
    let proposal = (slot(), option::of(any::<u32>()), record());
    let proposal = proposal.prop_map(|(slot, polka_view, record)| Proposal {
        slot,
        polka_view,
        record,
    });
    prop_oneof![
        commit().prop_map(Body::Commit),
        heartbeat().prop_map(Body::Heartbeat),
        proposal.prop_map(|proposal| Body::Proposal(Box::new(proposal))),
        vote().prop_map(Body::Vote),
        join().prop_map(Body::Join),
        slot().prop_map(|slot| Body::Leave(Leave { slot })),
        verdict().prop_map(Body::Verdict),
        regroup().prop_map(Body::Regroup),
        evidence().prop_map(Body::Evidence),
        speed_claim().prop_map(Body::Speed),
        (join(), hash(), peer(), signature(), 0..10_usize).prop_map(small_body),
    ]
}

/// One of the messages that consist of little more than a slot and a hash.
fn small_body((join, hash, peer, signature, kind): (Join, Hash, PeerId, Signature, usize)) -> Body {
    let (slot, run, slice) = (join.slot, join.slot.run, join.slot.view);
    match kind {
        0 => Body::Signature(StatementSignature {
            slot,
            signature: EvmSignature([hash.0[0]; 65]),
        }),
        1 => Body::Amendment(Box::new(Amendment {
            run,
            after: hash,
            author: peer,
            set: vec![(join.payout_address, "1".into())],
            restore: None,
            earliest: slot.round,
            expires: slot.round,
            reason: "why not".into(),
        })),
        2 => Ballot::new(hash, true).body(run),
        3 => Body::Name(NameClaim {
            run,
            version: slot.round.0,
            name: join.payout_address,
            offers: vec![crate::types::offers::AnnouncedOffer::default()],
        }),
        4 => Body::Request(ProposalRequest { slot, record: hash }),
        5 => Body::Sum(Sum {
            slot,
            slice,
            model_root: hash,
            members: MemberSet::new(9, |at| at > 2),
            inputs: hash,
            shards: vec![hash],
            len: 1,
        }),
        6 => Body::Opinion(Opinion {
            slot,
            slice,
            summer: peer,
            blob: hash,
            confirms: true,
        }),
        7 => Body::Report(Report::Verdict {
            slot,
            slice,
            finding: Finding::Mismatch,
        }),
        8 => {
            let proof = Proof {
                rows: 1,
                winners: [slot.round.0; WINNERS],
            };
            Body::Application(Box::new(Application { join, proof }))
        }
        _ => {
            let roster = Roster {
                salt: hash,
                joins: vec![(join, peer, signature)],
            };
            Body::Roster(RosterMessage { run, roster })
        }
    }
}

fn keys(scheme: Scheme) -> Keys {
    Keys::new([5; 32], scheme)
}

/// A frame around any payload, signed as if it were a message of this kind.
fn forged(kind: u8, name: &str, payload: &[u8]) -> Vec<u8> {
    let id = keys(Scheme::KeyedHash).id();
    let mut frame = WIRE.to_le_bytes().to_vec();
    frame.push(kind);
    frame.extend_from_slice(&id.0);
    frame.extend_from_slice(&keyed(&id, &digest(name, payload)).0);
    frame.extend_from_slice(payload);
    frame
}

fn a_vote() -> Body {
    let slot = Slot {
        run: RunId([1; 32]),
        branch: 0,
        round: Round(3),
        view: 1,
    };
    Body::Vote(Vote {
        slot,
        kind: VoteKind::Prevote,
        record: Some(Hash([9; 32])),
    })
}

proptest! {
    #[test]
    fn every_message_survives_encoding_and_decoding(body in body()) {
        let signed = keys(Scheme::Ed25519).sign(&body);
        let read = Signed::from_frame(&signed.to_frame(), Scheme::Ed25519).unwrap();
        prop_assert_eq!(read.signer, keys(Scheme::Ed25519).id());
        prop_assert_eq!(read.body, body);
    }

    #[test]
    fn a_frame_with_any_bit_changed_is_refused(body in body(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut frame = keys(Scheme::Ed25519).sign(&body).to_frame();
        let at = at.index(frame.len());
        frame[at] ^= 1 << bit;
        prop_assert!(Signed::from_frame(&frame, Scheme::Ed25519).is_err());
    }

    #[test]
    fn a_frame_cut_or_lengthened_is_refused(body in body(), at in any::<prop::sample::Index>(), extra in vec(any::<u8>(), 1..20)) {
        let frame = keys(Scheme::KeyedHash).sign(&body).to_frame();
        prop_assert!(Signed::from_frame(&frame[..at.index(frame.len())], Scheme::KeyedHash).is_err());
        let lengthened = [frame, extra].concat();
        prop_assert!(Signed::from_frame(&lengthened, Scheme::KeyedHash).is_err());
    }

    #[test]
    fn a_link_carries_every_message_in_its_short_form(body in body()) {
        let (keys, run) = (keys(Scheme::Ed25519), body.slot().run);
        let signed = keys.sign(&body);
        let bytes = signed.to_link(keys.id(), run);
        prop_assert_eq!(&Signed::from_link(&bytes, keys.id(), run, Scheme::Ed25519).unwrap(), &signed);
        let is_rare = matches!(body, Body::Amendment(_) | Body::Ballot(_) | Body::Name(_) | Body::Roster(_));
        let whole = is_rare || matches!(body, Body::Proposal(_) | Body::Evidence(_) | Body::Report(_) | Body::Application(_));
        prop_assert_eq!(signed.to_frame().len() - bytes.len(), if whole { 0 } else { 2 + 32 + 32 });
        // A forwarding peer, and a peer in another run, send the whole frame.
        let other = Keys::new([6; 32], Scheme::Ed25519).id();
        prop_assert_eq!(signed.to_link(other, run), signed.to_frame());
        prop_assert_eq!(signed.to_link(keys.id(), RunId([0xee; 32])), signed.to_frame());
    }

    #[test]
    fn a_short_form_that_was_changed_cut_or_taken_from_another_link_is_refused(
        body in body(),
        at in any::<prop::sample::Index>(),
        bit in 0u8..8,
    ) {
        let (keys, run) = (keys(Scheme::Ed25519), body.slot().run);
        let bytes = keys.sign(&body).to_link(keys.id(), run);
        let refused = |bytes: &[u8], from, run| Signed::from_link(bytes, from, run, Scheme::Ed25519).is_err();
        let at = at.index(bytes.len());
        let mut changed = bytes.clone();
        changed[at] ^= 1 << bit;
        prop_assert!(refused(&changed, keys.id(), run));
        prop_assert!(refused(&bytes[..at], keys.id(), run));
        if bytes[0] & 0x80 != 0 {
            prop_assert!(refused(&bytes, Keys::new([6; 32], Scheme::Ed25519).id(), run));
            prop_assert!(refused(&bytes, keys.id(), RunId([0xee; 32])));
        }
    }

    #[test]
    fn random_bytes_never_panic(noise in vec(any::<u8>(), 0..600), kind in 0u8..12) {
        let _ = Signed::from_frame(&noise, Scheme::Ed25519);
        let marked: Vec<u8> = [&[0x80 | kind][..], &noise].concat();
        let _ = Signed::from_link(&marked, keys(Scheme::Ed25519).id(), RunId([1; 32]), Scheme::Ed25519);
        let _ = Body::decode(kind, &noise);
    }

    /// A hostile signer can sign any bytes. They are refused unless they are a canonical encoding.
    #[test]
    fn a_signed_mutation_is_refused_or_canonical(
        body in body(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut payload = body.payload();
        for (at, value) in changes {
            let at = at.index(payload.len());
            payload[at] = value;
        }
        let frame = forged(body.kind(), body.name(), &payload);
        if let Ok(signed) = Signed::from_frame(&frame, Scheme::KeyedHash) {
            prop_assert_eq!(signed.to_frame(), frame);
        }
    }

    #[test]
    fn a_second_encoding_of_the_same_message_is_refused(body in body(), padding in 1usize..32) {
        let payload = [vec![0; padding], body.payload()].concat();
        let frame = forged(body.kind(), body.name(), &payload);
        prop_assert_eq!(Signed::from_frame(&frame, Scheme::KeyedHash), Err(WireError::NotCanonical));
    }
}

#[test]
fn each_refusal_has_its_reason() {
    let frame = keys(Scheme::Ed25519).sign(&a_vote()).to_frame();
    let refusal = |frame: &[u8]| Signed::from_frame(frame, Scheme::Ed25519).unwrap_err();
    assert_eq!(
        refusal(&frame[..HEADER - 1]),
        WireError::Short {
            expected: HEADER,
            found: HEADER - 1
        }
    );
    assert_eq!(
        refusal(&[&[1, 0], &frame[2..]].concat()),
        WireError::Version { found: 1 }
    );
    assert_eq!(
        refusal(&[&frame[..2], &[200], &frame[3..]].concat()),
        WireError::Kind { found: 200 }
    );
    assert_eq!(refusal(&frame[..frame.len() - 1]), WireError::Invalid);
    let long = forged(4, "vote", &vec![0; MAX_SMALL + 1]);
    assert_eq!(
        refusal(&long),
        WireError::Long {
            expected: MAX_SMALL,
            found: MAX_SMALL + 1
        }
    );
    let marked = |kind: u8, payload: usize| [vec![0x80 | kind], vec![0; 64 + payload]].concat();
    let refused = |bytes: &[u8]| {
        let me = keys(Scheme::Ed25519).id();
        Signed::from_link(bytes, me, RunId([1; 32]), Scheme::Ed25519).unwrap_err()
    };
    assert_eq!(refused(&marked(3, 100)), WireError::Kind { found: 0x83 });
    assert!(matches!(refused(&marked(4, 3)), WireError::Short { found: 68, .. }));
    assert!(matches!(
        refused(&marked(4, MAX_SMALL + 1)),
        WireError::Long {
            expected: MAX_SMALL,
            ..
        }
    ));
    let other = Keys::new([6; 32], Scheme::Ed25519).id();
    let stolen = [&frame[..3], &other.0, &frame[35..]].concat();
    assert_eq!(refusal(&stolen), WireError::Signature { signer: other });
}

#[test]
fn a_signature_is_valid_for_one_kind_of_message() {
    let slot = Slot {
        run: RunId([1; 32]),
        branch: 0,
        round: Round(3),
        view: 1,
    };
    let signed = keys(Scheme::Ed25519).sign(&Body::Leave(Leave { slot }));
    let mut frame = signed.to_frame();
    frame[2] = a_vote().kind();
    assert!(Signed::from_frame(&frame, Scheme::Ed25519).is_err());
    assert!(signed.verify(Scheme::Ed25519).is_ok());
    assert!(signed.verify(Scheme::KeyedHash).is_err());
}

#[test]
fn signed_bytes_never_pass_for_a_message() {
    for scheme in [Scheme::Ed25519, Scheme::KeyedHash] {
        let keys = keys(scheme);
        let leave = keys.sign(&Body::Leave(Leave {
            slot: Slot {
                run: RunId([1; 32]),
                branch: 0,
                round: Round(3),
                view: 1,
            },
        }));
        let payload = leave.body.payload();
        let signature = keys.sign_bytes("proof", &payload);
        let verify = |name, bytes: &[u8], signature| verify_bytes(scheme, name, bytes, keys.id(), signature).is_ok();
        assert!(verify("proof", &payload, signature));
        assert!(!verify("other", &payload, signature) && !verify("proof", &payload[1..], signature));
        // A message's signature is not valid for bytes, nor the other way round, even under the message's name.
        assert!(!verify("leave", &payload, leave.signature));
        let forged = Signed { signature, ..leave };
        assert!(forged.verify(scheme).is_err());
    }
}
