//! Runs that sum by slice.

use super::*;
use crate::chain::ChainState;
use crate::chain::branches::branch_base;
use crate::chain::members::MemberStatus;
use crate::chain::slices::SignedSum;
use crate::chain::sums::sum_audits::{MAX_ACCUSATIONS, Report as SumReport, SignedReport};
use crate::types::*;
use crate::wire::Scheme;

/// A finished run, with the state before each of its records, and after the last.
pub(super) struct Played {
    pub scenario: Scenario,
    pub run: Measured,
    pub states: Vec<ChainState>,
}

impl Played {
    #[track_caller]
    pub fn new(conditions: &Conditions, scenario: &Scenario) -> Self {
        let run = measure(conditions, scenario);
        assert!(run.report.ok, "{:#?}", run.report.violations);
        let (mut states, mut state) = (Vec::new(), ChainState::genesis(&run.config));
        for decided in &run.records {
            let base = branch_base(&state, &run.config, decided, Scheme::KeyedHash).unwrap();
            state = base.apply(&run.config, &decided.record, Scheme::KeyedHash).unwrap().0;
            states.push(base);
        }
        states.push(state);
        let scenario = scenario.clone();
        Self { scenario, run, states }
    }

    #[track_caller]
    pub fn of(name: &str) -> Self {
        let (conditions, scenario) = read_file(name);
        Self::new(&conditions, &scenario)
    }

    pub fn id(&self, peer: usize) -> PeerId {
        self.scenario.keys(peer).id()
    }

    pub fn sums(&self) -> Vec<usize> {
        self.run.records.iter().map(|one| one.record.sums().len()).collect()
    }

    pub fn is_banned(&self, peer: usize) -> bool {
        let member = self.states.last().unwrap().member(&self.id(peer));
        member.unwrap().status == MemberStatus::Banned
    }

    /// Asserts that the first seven peers are paid for every round, and keep their weight.
    #[track_caller]
    fn assert_unharmed(&self) {
        let last = self.states.last().unwrap();
        for id in (0..7).map(|peer| self.id(peer)) {
            let account = last.ledger.get(&id).unwrap();
            assert_eq!(
                (account.rounds, account.unpaid, account.strikes),
                (last.agreed.round.0, 0, 0)
            );
            assert_eq!(last.member(&id).unwrap().weightless_until, Round(0));
        }
    }
}

fn with_liars(kind: SliceLie) -> Played {
    let (mut conditions, scenario) = read_file("slices/lying_summers");
    let peers = vec![7, 8, 9];
    conditions.slices.as_mut().unwrap().liars = vec![SliceLiars { kind, peers }];
    Played::new(&conditions, &scenario)
}

#[test]
fn a_member_uploads_three_contributions_and_the_sums_once() {
    let played = Played::of("slices/home_lines");
    let usage = played.run.lines.as_ref().unwrap();
    assert_eq!((played.sums(), usage.counted_share), (vec![8; 2], 1.0));
    assert!(usage.mean_upload_bytes < 1.05 * (3.0 + 8.0) * 1.5e6, "{usage:?}");
}

#[test]
fn other_summers_take_over_and_a_slice_without_any_stays() {
    let played = Played::of("slices/summers_vanish");
    let rank = |round: usize| {
        let sums = played.run.records[round - 1].record.sums();
        let summer = sums.iter().find(|one| one.slice() == 0)?.summer;
        played.states[round - 1].summers(&played.run.config).rank(0, &summer)
    };
    // The third summer has its turn if the second still waits for a piece.
    assert_eq!([1, 2, 5].map(|round| rank(round).unwrap() > 0), [false, true, true]);
    assert!(played.sums().iter().all(|sums| *sums >= 4), "{:?}", played.sums());
    let (mut conditions, scenario) = read_file("slices/summers_vanish");
    let vanish = &mut conditions.slices.as_mut().unwrap().vanish;
    vanish.retain(|one| one.round == 8);
    vanish[0].secs = 60;
    let sums = Played::new(&conditions, &scenario).run.records[7].record.sums();
    assert!(sums.len() >= 4 && sums[0].slice() > 0);
}

#[test]
fn wrong_sums_and_false_accusations_end_in_a_ban() {
    for kind in [SliceLie::WrongSum, SliceLie::FalseAccuser] {
        let played = with_liars(kind);
        assert_eq!([7, 8, 9].map(|peer| played.is_banned(peer)), [true; 3], "{kind:?}");
        played.assert_unharmed();
    }
}

#[test]
fn a_summer_that_hides_its_inputs_loses_its_weight_and_gets_a_strike() {
    let (conditions, scenario) = read_file("slices/lying_summers");
    let played = Played::new(&conditions, &Scenario { rounds: 16, ..scenario });
    let (last, id) = (played.states.last().unwrap(), played.id(8));
    assert!(last.member(&id).unwrap().weightless_until > Round(0) && last.ledger.get(&id).unwrap().strikes > 0);
    played.assert_unharmed();
}

#[test]
fn many_summers_that_hide_their_inputs_lose_their_seats_before_their_weight() {
    let (conditions, scenario) = read_file("slices/hidden_inputs");
    let played = Played::new(&conditions, &Scenario { rounds: 14, ..scenario });
    let has_seat = |state: &ChainState, id: PeerId| {
        let seats = state.summers(&played.run.config);
        (0..seats.slices()).any(|slice| seats.rank(slice, &id).is_some())
    };
    assert!((played.states.iter()).all(|state| (0..22).all(|peer| has_seat(state, played.id(peer)))));
    // A dispute needs the accusations of two fellow summers, so the draw of the seats decides when it begins.
    for id in (22..32).map(|peer| played.id(peer)) {
        let unseated = played.states.iter().find(|state| !has_seat(state, id)).unwrap();
        let disputes = unseated.sums.disputes();
        let since = disputes.iter().find(|one| one.summer == id).unwrap().since;
        assert!(
            unseated.agreed.round.0 <= since.0 + 6,
            "{since}, {}",
            unseated.agreed.round
        );
        assert!(unseated.voters().weight_of(&id) > 0);
    }
}

#[test]
fn liars_keep_no_honest_work_out_of_a_record() {
    use SliceLie::*;
    for kind in [
        TwoSums,
        WithheldSum,
        ColludersOnly,
        Silent,
        DeafAccuser,
        ChoosyProposer,
        PartialAuthor,
    ] {
        println!("{kind:?}");
        let played = with_liars(kind);
        played.assert_unharmed();
        assert!(played.sums().iter().all(|sums| *sums >= 5), "{:?}", played.sums());
    }
}

#[test]
fn a_member_with_two_commits_is_not_paid_and_a_restart_signs_no_second_one() {
    let played = Played::of("slices/partial_authors");
    assert!(played.is_banned(9) && played.states.last().unwrap().ledger.get(&played.id(9)).unwrap().unpaid > 0);
    played.assert_unharmed();
    // The peer restarts after its commit, while the round waits for a slow member.
    let (mut conditions, mut scenario) = read_file("slices/partial_authors");
    conditions.slices = None;
    (
        scenario.rounds,
        scenario.timing.train_secs,
        scenario.timing.collect_secs,
    ) = (1, 4.0, 6.0);
    scenario.speeds = vec![1.0, 1.0, 0.1];
    scenario.faults = vec![fault(1.0, &[1], FaultKind::Crash), fault(1.1, &[1], FaultKind::Restart)];
    let trained = |scenario: &Scenario| {
        let lines = Some(Lines {
            contribution_bytes: 50_000,
            ..Lines::default()
        });
        let conditions = Conditions {
            lines,
            ..conditions.clone()
        };
        let usage = Played::new(&conditions, scenario).run.lines.unwrap();
        (
            usage.counted_share,
            (usage.training_share * usage.round_secs * 100.0).round(),
        )
    };
    assert_eq!(
        trained(&scenario),
        (1.0, 94.0),
        "nine peers train 0.6 s, once, and one 4 s"
    );
}

#[test]
fn slices_follow_the_members_through_a_regroup() {
    let played = Played::of("slices/shrinking");
    let mut modes: Vec<bool> = played.sums().iter().map(|sums| *sums > 0).collect();
    modes.dedup();
    assert_eq!(modes, [false, true, false, true], "{:?}", played.sums());
    assert!(played.run.records.iter().any(|one| !one.regroup.is_empty()));
}

#[test]
fn a_branch_carries_the_sums_of_a_recovered_record() {
    let (conditions, mut scenario) = read_file("slices/shrinking");
    (scenario.rounds, scenario.link.jitter_ms) = (5, 20.0);
    scenario.faults.truncate(1);
    let recovers = |step: u32| {
        scenario.faults[0].at_secs = 2.0 + 0.04 * f64::from(step);
        let records = Played::new(&conditions, &scenario).run.records;
        records
            .iter()
            .any(|one| one.record.recovered.is_some() && one.record.sums().len() == 6)
    };
    assert!((0..50).any(recovers));
}

#[test]
fn storms_amendments_and_the_end_break_no_promise() {
    let (storm, _) = read_file("slices/storm");
    for name in [
        "slices/storm",
        "storm_of_liars",
        "end/storm",
        "steering/diverged",
        "steering/storm",
    ] {
        let (mut conditions, scenario) = read_file(name);
        conditions.scale = storm.scale;
        conditions.scale.as_mut().unwrap().slices_from = 1;
        let Seeds { failed, .. } = run_seeds_under(&conditions, &scenario, 3);
        assert_eq!(failed.map(|report| (name, report.seed, report.violations)), None);
    }
}

/// Returns the reason for which a state refuses a record, if it has these entries in place of its changes.
pub(super) fn refusal(played: &Played, at: usize, changes: impl IntoIterator<Item = Change>) -> Option<String> {
    let mut record = played.run.records[at].record.clone();
    record.changes = changes.into_iter().collect();
    let applied = played.states[at].apply(&played.run.config, &record, Scheme::KeyedHash);
    applied.err().map(|violation| violation.to_string())
}

#[test]
fn a_record_with_false_sums_or_reports_is_refused() {
    let (mut conditions, scenario) = read_file("slices/lying_summers");
    conditions.slices = None;
    let played = Played::new(&conditions, &Scenario { rounds: 2, ..scenario });
    let record = &played.run.records[1].record;
    let keys = |id: PeerId| {
        (0..10)
            .map(|peer| played.scenario.keys(peer))
            .find(|keys| keys.id() == id)
            .unwrap()
    };
    let with_sums = |change: &dyn Fn(&mut Vec<SignedSum>)| {
        let mut sums = record.sums();
        change(&mut sums);
        let sums = sums.into_iter().map(|one| one.sum.sign(&keys(one.summer))).collect();
        refusal(&played, 1, Change::of_sums(sums, Vec::new())).unwrap_or_default()
    };
    let seats = played.states[1].summers(&played.run.config);
    let outsider = (0..10)
        .map(|peer| played.id(peer))
        .find(|id| seats.rank(0, id).is_none())
        .unwrap();
    let first = |count: usize| MemberSet::new(10, |at| at < count);
    assert_eq!(with_sums(&|_| ()), "");
    assert!(with_sums(&|sums| sums.truncate(3)).contains("too few slices"));
    assert!(with_sums(&|sums| sums.clear()).contains("too few slices"));
    assert!(with_sums(&|sums| sums[1] = sums[0].clone()).contains("repeated"));
    assert!(with_sums(&|sums| sums[0].summer = outsider).contains("not by a summer"));
    assert!(with_sums(&|sums| sums[0].sum.len += 1).contains("longer"));
    assert!(with_sums(&|sums| sums[0].sum.slot.round = Round(1)).contains("another round"));
    assert!(with_sums(&|sums| sums[0].sum.model_root = Hash::default()).contains("another model"));
    assert!(with_sums(&|sums| sums[0].sum.members = first(4)).contains("at most half"));
    assert!(with_sums(&|sums| sums.iter_mut().for_each(|one| one.sum.members = first(9))).contains("other members"));
    let mut forged = record.sums();
    forged[0].sum.inputs = Hash::default();
    assert!(
        refusal(&played, 1, [Change::Sums(forged)])
            .unwrap()
            .contains("signature")
    );

    let earlier = &played.run.records[0].record;
    let accuse = |finding: Finding, count: usize| {
        let accusation = |signed: &SignedSum| {
            let (slot, slice) = (earlier.slot, signed.sum.slice);
            let voter = (0..2).find(|peer| played.id(*peer) != signed.summer).unwrap();
            SumReport::Verdict { slot, slice, finding }.sign(&played.scenario.keys(voter))
        };
        earlier.sums().iter().take(count).map(accusation).collect()
    };
    let with_reports = |reports: Vec<SignedReport>| {
        refusal(&played, 1, [Change::Sums(record.sums()), Change::Reports(reports)]).unwrap_or_default()
    };
    assert_eq!(with_reports(accuse(Finding::Mismatch, MAX_ACCUSATIONS)), "");
    assert!(with_reports(accuse(Finding::Mismatch, MAX_ACCUSATIONS + 1)).contains("too many disputes"));
    assert_eq!(with_reports(accuse(Finding::NotOpened, MAX_ACCUSATIONS)), "");
    assert!(with_reports(accuse(Finding::NotOpened, MAX_ACCUSATIONS + 1)).contains("too many disputes"));
    assert!(with_reports(accuse(Finding::Match, 1)).contains("not awaited"));
    let (one, mut unsigned) = (earlier.contributions[0].clone(), earlier.contributions[0].clone());
    unsigned.commit.loss_micros += 1;
    for other in [one.clone(), unsigned, record.contributions[0].clone()] {
        let double = SumReport::double(one.clone(), other).sign(&played.scenario.keys(0));
        assert!(with_reports(vec![double]).contains("not proven"));
    }
}
