//! Validators countersign each other's sums (R41, R44).

use super::slices::{Played, refusal};
use super::*;
use crate::chain::sums::countersignatures::{Countersignature, Opinion};
use crate::types::*;

fn with_liars(kind: SliceLie, peers: &[usize]) -> Played {
    let (mut conditions, scenario) = read_file("validators/slices");
    let peers = peers.to_vec();
    conditions.slices.as_mut().unwrap().liars = vec![SliceLiars { kind, peers }];
    Played::new(&conditions, &scenario)
}

/// Returns the countersigner of each counted sum of a peer.
fn countersigners(played: &Played, peer: usize) -> Vec<Option<PeerId>> {
    let mut found = Vec::new();
    for record in played.run.records.iter().map(|one| &one.record) {
        for signed in record.sums().iter().filter(|one| one.summer == played.id(peer)) {
            let mut all = record.countersignatures().into_iter();
            found.push(all.find(|one| one.slice == signed.sum.slice).map(|one| one.fellow));
        }
    }
    found
}

#[test]
fn the_wrong_sums_of_one_validator_never_count_and_no_slice_is_lost() {
    for kind in [SliceLie::WrongSum, SliceLie::WithheldInputs] {
        let played = with_liars(kind, &[6]);
        let leads =
            |seats: crate::chain::sums::seats::Seats| (0..12).any(|at| seats.rank(at, &played.id(6)) == Some(0));
        assert!(
            played
                .states
                .iter()
                .any(|state| leads(state.summers(&played.run.config)))
        );
        assert_eq!(countersigners(&played, 6), [], "{kind:?}");
        assert_eq!(played.sums()[20..30], [12; 10]);
    }
}

#[test]
fn a_wrong_sum_convicts_its_countersigner_in_the_same_record() {
    let played = Played::of("validators/slices");
    let is_out = |state: &crate::chain::ChainState, peer| {
        state
            .ledger
            .get(&played.id(peer))
            .is_some_and(|one| one.convicted > Round(0))
    };
    assert!(played.states.iter().all(|state| is_out(state, 5) == is_out(state, 6)));
    let last = played.states.last().unwrap();
    assert_eq!(Vec::from_iter((0..10).filter(|peer| is_out(last, *peer))), [5, 6]);
}

#[test]
fn other_lies_cost_few_slices() {
    use SliceLie::*;
    for kind in [
        TwoSums,
        WithheldSum,
        Silent,
        DeafAccuser,
        ChoosyProposer,
        PartialAuthor,
        TwoCommits,
    ] {
        let sums = with_liars(kind, &[5, 6]).sums();
        assert!(sums[20..30].iter().sum::<usize>() >= 108, "{kind:?}: {sums:?}");
    }
}

#[test]
fn a_record_needs_exactly_the_countersignatures_of_its_sums() {
    let played = with_liars(SliceLie::Silent, &[]);
    let of_first = countersigners(&played, 0);
    assert!(!of_first.is_empty() && of_first.iter().all(Option::is_some));
    let record = &played.run.records[29].record;
    let right = record.countersignatures();
    let refusal_of = |all: Vec<Countersignature>| {
        let swap = |change: &Change| match change {
            Change::Countersignatures(_) => (!all.is_empty()).then(|| Change::Countersignatures(all.clone())),
            _ => Some(change.clone()),
        };
        refusal(&played, 29, record.changes.iter().filter_map(swap)).unwrap_or_default()
    };
    let signed = record
        .sums()
        .into_iter()
        .find(|one| one.sum.slice == right[0].slice)
        .unwrap();
    let seats = played.states[29].summers(&played.run.config);
    for (peer, confirms) in (0..10).flat_map(|peer| [(peer, true), (peer, false)]) {
        let (mut all, id) = (right.clone(), played.id(peer));
        let message = played.scenario.keys(peer).sign(&Opinion::on(&signed, confirms).body());
        (all[0].fellow, all[0].signature) = (id, message.signature);
        let is_valid = confirms && id != signed.summer && seats.of(signed.slice()).contains(&id);
        assert_eq!(!refusal_of(all).contains("countersigned"), is_valid, "peer {peer}");
    }
    assert_eq!(refusal_of(right.clone()), "");
    assert!(refusal_of(Vec::new()).contains("countersigned"));
    assert!(refusal_of(right.repeat(2)).contains("no sum needs"));
}
