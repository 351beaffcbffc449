//! Amendments add data sets and stages, and change no batch that was assigned.

use super::*;
use crate::chain::amendments::{Amendment, Ballot, Enactment};
use crate::chain::sets::{PORTION, SET, STAGE};
use crate::config::mix::{MAIN, MAX_STAGES};

fn new_set(name: &str, text: &str) -> (String, String) {
    let value = format!("{{ manifest = '{}', sequences = 50 }}", Hash::of(text.as_bytes()));
    (format!("{SET}{name}"), value)
}

fn stage(start: impl ToString, weights: &str) -> (String, String) {
    (format!("{STAGE}{}", start.to_string()), format!("{{ {weights} }}"))
}

impl Run {
    pub fn data_amendment(&self, set: &[(String, String)]) -> Amendment {
        let mut amendment = Amendment::new(self.chain.view(&self.config), self.keys[0].id(), "more".into());
        amendment.set = set.to_vec();
        amendment.set.sort();
        amendment
    }

    pub fn pass_data(&mut self, amendment: Amendment) {
        let ballot = |keys: &Keys| {
            let signed = Ballot::new(amendment.id(), true).sign(amendment.run, keys);
            (signed.signer, signed.signature)
        };
        let voters = self.keys.iter().filter(|keys| self.chain.is_established(&keys.id()));
        let ballots = voters.map(ballot).collect();
        let change = Change::Enactment(Box::new(Enactment { amendment, ballots }));
        let commit = |at| match self.chain.is_idle(&self.config) {
            true => self.chain.agreed.empty_commit(self.model_root),
            false => self.commit(at, 1),
        };
        let present = (0..4).filter(|at| self.chain.is_established(&self.keys[*at].id()));
        let record = self.record_of(
            present.map(|at| self.sign(at, commit(at))).collect(),
            vec![change],
            Vec::new(),
        );
        self.advance(&record);
    }

    /// Returns the set of each sequence in these batches, by the present settings.
    fn sets_of(&self, batches: std::ops::Range<u64>) -> Vec<String> {
        let mix = self.chain.settings(&self.config).to_typed().mix;
        let sequences = batches.flat_map(|batch| mix.batch(batch));
        sequences.map(|(name, _)| name.to_owned()).collect()
    }
}

#[test]
fn a_stage_begins_after_all_batches_that_its_record_has_assigned() {
    // The second stage names the first batch of the round in which it passes.
    for is_now in [true, false] {
        let mut run = Run::new();
        let start = if is_now { "now" } else { "0" };
        run.pass_data(run.data_amendment(&[new_set("code", "a"), stage(start, "code = 1")]));
        let next = run.chain.batches.next_batch();
        assert!(next > 0);
        assert!(run.sets_of(0..next).iter().all(|name| name == MAIN));
        assert_eq!(run.sets_of(next..next + 1), ["code", "code"]);
        assert_eq!(run.chain.charter.settings(&run.config, Round(1)), run.config);

        let planned = next + 1000;
        run.pass_data(run.data_amendment(&[stage(planned, "main = 1")]));
        run.pass_data(run.data_amendment(&[stage(planned, "main = 1, code = 1")]));
        assert_eq!(run.sets_of(planned - 1..planned + 1), ["code", "code", MAIN, "code"]);
    }
}

#[test]
fn no_amendment_changes_a_set_or_a_stage_that_has_begun() {
    let mut run = Run::new();
    run.pass_data(run.data_amendment(&[new_set("code", "a"), stage("now", "main = 1, code = 1")]));
    let begun = run.chain.batches.next_batch();
    run.pass_data(run.data_amendment(&[stage(1_000_000, "code = 1")]));
    assert!(run.chain.batches.next_batch() > begun);
    let raw = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    for (change, words) in [
        (new_set("code", "b"), "sets never change"),
        (new_set(MAIN, "b"), "sets never change"),
        (new_set("copy", "a"), "the same text"),
        (raw("training.data.sets.code", ""), "needs a value"),
        (raw("training.data.sets.code.sequences", "7"), "cannot name a set"),
        (raw("training.data.sets", "{}"), "no amendment can change"),
        (raw("training.data", "{}"), "no amendment can change"),
        (stage(begun, "main = 1"), "cannot begin at"),
        (raw(&format!("{STAGE}{begun}.code"), "5"), "cannot begin at"),
        (stage("now", "math = 1"), "has only code, main"),
        (stage("now", "code = 0"), "above 0"),
    ] {
        let amendment = run.data_amendment(std::slice::from_ref(&change));
        let refusal = run.chain.check_amendment(&run.config, &amendment).unwrap_err();
        assert!(refusal.contains(words), "{change:?}: {refusal}");
    }
}

#[test]
fn a_run_with_the_most_stages_takes_no_more() {
    let mut run = Run::new();
    for start in [1000, 2000, 3000] {
        let stages: Vec<_> = (0..MAX_STAGES / 3).map(|i| stage(start + i, "main = 1")).collect();
        run.pass_data(run.data_amendment(&stages));
    }
    assert_eq!(
        run.chain.settings(&run.config).to_typed().mix.stages().count(),
        MAX_STAGES
    );
    let refusal = run
        .chain
        .check_amendment(&run.config, &run.data_amendment(&[stage("now", "main = 1")]));
    assert!(refusal.unwrap_err().contains("at most 256 stages"));
}

fn batch_of(size: &str) -> (String, String) {
    ("training.batch_sequences".to_owned(), size.to_owned())
}

#[test]
fn an_amendment_changes_the_batch() {
    let run = Run::new();
    let check = |run: &Run, set: &[_]| run.chain.check_amendment(&run.config, &run.data_amendment(set));
    assert_eq!(
        check(&run, &[batch_of("5")]).unwrap().to_typed().mix.batch_sequences(),
        5
    );
    for size in ["0", "-1", "65537", "2.0", "'2'", ""] {
        assert!(check(&run, &[batch_of(size)]).is_err(), "{size}");
    }
    assert!(check(&run, &[batch_of("5"), stage("now", "main = 1")]).is_err());
    assert!(check(&run, &[("training.batches.0".to_owned(), "5".to_owned())]).is_err());
}

#[test]
fn a_new_size_keeps_assigned_batches_and_planned_stages_and_skips_no_sequence() {
    let mut run = Run::new();
    run.pass_data(run.data_amendment(&[new_set("code", "a"), stage(5000, "code = 1")]));
    run.pass_data(run.data_amendment(&[batch_of("5")]));
    let (next, mix) = (
        run.chain.batches.next_batch(),
        run.chain.settings(&run.config).to_typed().mix,
    );
    assert_eq!([next - 1, next].map(|batch| mix.batch(batch).count()), [2, 5]);
    let all = (0..9000).flat_map(|batch| mix.batch(batch));
    let main: Vec<u64> = all.filter(|(name, _)| *name == MAIN).map(|(_, at)| at).collect();
    assert!((10_000..10_005).contains(&main.len()) && main.iter().copied().eq(0..main.len() as u64));
    assert_eq!(
        run.chain.view(&run.config).batch_tokens(),
        5 * u64::from(run.config.data.seq_len)
    );
}

fn portion(place: &str) -> (String, String) {
    (format!("{PORTION}{place}"), new_set(MAIN, place).1)
}

#[test]
fn a_portion_passes_once_after_the_assigned_batches_and_leaves_other_amendments_open() {
    let mut run = Run::new();
    let (key, value) = new_set("code", "a");
    run.pass_data(run.data_amendment(&[(key, value.replace("= 50", "= 1")), stage("now", "code = 1")]));
    let vote = run.data_amendment(&[stage("now", "main = 1, code = 1")]);
    let more = run.data_amendment(&[portion("code.2")]);
    run.pass_data(more.clone());
    let mix = run.chain.settings(&run.config).to_typed().mix;
    let assigned = mix.given_by("code", run.chain.batches.next_batch());
    assert!(assigned > 1);
    assert_eq!(mix.portions("code").unwrap().last().start, assigned);
    assert!(run.chain.check_amendment(&run.config, &more).is_err());
    run.pass_data(vote.clone());
    assert!(run.chain.check_amendment(&run.config, &vote).is_err());
    assert_eq!(
        run.chain.settings(&run.config).to_typed().mix.portions("code"),
        mix.portions("code")
    );
}

#[test]
fn a_portion_is_the_next_of_its_set_and_needs_protocol_19() {
    let run = Run::new();
    let is_open = |run: &Run, set: &[_]| run.chain.check_amendment(&run.config, &run.data_amendment(set)).is_ok();
    for place in ["main", "main.1", "main.3", "main.02", "main.2.from", "code.2"] {
        assert!(!is_open(&run, &[portion(place)]), "{place}");
    }
    let (key, value) = portion("main.2");
    assert!(!is_open(&run, &[(key, value.replace(" }", ", from = 0 }"))]));
    assert!(!is_open(&run, &[portion("main.2"), stage("now", "main = 1")]));
    assert!(is_open(&run, &[portion("main.2")]));
}
