//! Whole runs in which most of the electorate is absent (R44 to R46).

use super::*;
use crate::chain::ChainState;
use crate::chain::branches::verify_next;

fn play_under(protocol: u16, text: &str) -> (Measured, ChainState) {
    let (conditions, scenario) = read_under(protocol, text);
    let run = measure(&conditions, &scenario);
    let mut chain = ChainState::genesis(&run.config);
    for decided in &run.records {
        chain = verify_next(&chain, &run.config, decided, scenario.scheme()).unwrap().0;
    }
    (run, chain)
}

/// Checks that the simulator reports this fault under protocol 18, and that today's rules have no fault but a lack of progress.
fn assert_mended(text: &str, fault: &str) {
    let traces = |protocol| {
        let (run, _) = play_under(protocol, &format!("absences = {{}}\n{text}"));
        let broken = run
            .report
            .violations
            .into_iter()
            .filter(|one| one.invariant != "progress");
        broken.map(|one| one.trace).collect::<Vec<_>>()
    };
    let released = traces(18);
    assert!(released.iter().any(|trace| trace.contains(fault)), "{released:?}");
    assert_eq!(traces(PROTOCOL), [""; 0]);
}

#[test]
fn the_last_member_awake_passes_no_amendment_and_gets_no_contract() {
    let text = r#"
        rounds = 60
        faults = [{ at_secs = 40.0, peers = [0, 1, 2], kind = "leave" }]
        steering.amendments = [{ author = 3, set = { "training.steering.wait_secs" = 1.0 }, fails = true }]
        limit_secs = 300.0"#;
    assert_mended(text, "passed an amendment");
    assert_mended(text, "become the signers");
}

#[test]
fn two_liars_ban_nobody_after_a_power_cut() {
    let text = r#"
        peers = 7
        rounds = 110
        batch_secs = 0.3
        vesting_rounds = 1500
        liars = [{ kind = "false_accuser", peers = [5, 6] }]
        faults = [
            { at_secs = 4.0, peers = [0, 1, 2, 3, 4], kind = "crash" },
            { at_secs = 180.0, peers = [0, 1, 2, 3, 4], kind = "restart" },
        ]"#;
    assert_mended(text, "was banned");
}

#[test]
fn a_member_that_changes_sides_gives_the_run_no_second_end() {
    let text = r#"
        end_tokens = 2500000
        peers = 3
        speeds = [0.45, 0.15, 0.40]
        limit_secs = 700.0
        faults = [
            { at_secs = 120.0, peers = [2], kind = "partition" },
            { at_secs = 133.0, peers = [1, 2], kind = "partition" },
        ]"#;
    assert_mended(text, "two last statements");
}

#[test]
fn a_founder_never_signs_its_contract_away_after_a_power_cut_even_under_released_rules() {
    let text = r#"
        absences = {}
        peers = 2
        speeds = [1.0, 0.05]
        rounds = 300
        vesting_rounds = 1500
        faults = [{ at_secs = 620.0, peers = [0], kind = "crash" }, { at_secs = 960.0, peers = [0], kind = "restart" }]"#;
    for (protocol, named) in [(18, 1), (PROTOCOL, 2)] {
        let (run, chain) = play_under(protocol, text);
        assert!(run.report.ok, "{:#?}", run.report.violations);
        let statements = chain.agreed.statements;
        assert_eq!(statements.voters.len(), 2);
        assert_eq!(statements.open.map_or(2, |open| open.next_voters.len()), named);
    }
}

#[test]
fn a_storm_of_absences_with_too_many_liars_fails_instead_of_checking_nothing() {
    let text = "absences = {}\nrounds = 2\nliars = [{ kind = \"false_accuser\", peers = [0, 1] }]";
    assert!(!play_under(PROTOCOL, text).0.report.ok);
}

/// Three of four friends sign off, and the first one finishes the run.
const EVENING: &str = r#"
    end_tokens = 3000000
    vesting_rounds = 1500
    [[faults]]
    at_secs = 40.0
    peers = [1, 2, 3]
    kind = "leave"
"#;

fn waiting_points(chain: &ChainState) -> u128 {
    let accounts = chain.ledger.members();
    accounts.map(|one| one.contested + one.provisional_points()).sum()
}

#[test]
fn the_end_waits_for_absent_friends_who_need_not_come_together() {
    let (run, chain) = play_under(PROTOCOL, EVENING);
    assert!(
        run.report.ok && chain.is_overdue(&run.config),
        "{:#?}",
        run.report.violations
    );
    assert_eq!(chain.awaited_electors(&run.config).len(), 3);
    assert!(waiting_points(&chain) > 0);

    let visits = [(400, 1, "restart"), (600, 1, "leave"), (700, 2, "restart")];
    let visits =
        visits.map(|(at, peer, kind)| format!("[[faults]]\nat_secs = {at}\npeers = [{peer}]\nkind = {kind:?}\n"));
    let (run, chain) = play_under(PROTOCOL, &(EVENING.to_owned() + &visits.concat()));
    assert!(
        run.report.ok && chain.has_ended_for_good(&run.config),
        "{:#?}",
        run.report.violations
    );
    assert_eq!(waiting_points(&chain), 0);
}

#[test]
fn friends_that_stay_away_lapse_after_the_stated_time_and_keep_their_points() {
    let until = |secs: u32| {
        let idle = format!("[[faults]]\nat_secs = {secs}\npeers = []\nkind = \"heal\"");
        play_under(PROTOCOL, &format!("absence_secs = 600\n{EVENING}{idle}"))
    };
    assert_eq!(until(630).1.electors().unwrap().len(), 4);
    let (run, chain) = until(900);
    assert!(chain.has_ended_for_good(&run.config) && waiting_points(&chain) == 0);
    assert_eq!(chain.ledger.members().filter(|one| one.final_points() > 0).count(), 4);
}

#[test]
fn a_returning_member_refuses_a_lapse_that_a_fast_clock_has_hastened() {
    let text = r#"
        absence_secs = 600
        rounds = 1000
        limit_secs = 300.0
        faults = [
            { at_secs = 40.0, peers = [0, 1, 2], kind = "leave" },
            { at_secs = 60.0, peers = [3], kind = "drift", rate = 10.0 },
            { at_secs = 200.0, peers = [0], kind = "restart" },
        ]
        speeds = [1.0, 1.0, 1.0, 5.0]"#;
    let (run, chain) = play_under(PROTOCOL, text);
    assert!(run.records.iter().all(|decided| decided.record.lapse().is_none()));
    assert_eq!(chain.electors().unwrap().len(), 4);
    // The first peer has followed the chain up to that record.
    assert!(
        chain.active().count() == 1 && chain.agreed.round.0 > 50,
        "{}",
        chain.agreed.round
    );
}

#[test]
fn late_audits_pay_an_honest_night_and_convict_a_false_one() {
    let night = |liars: &str| {
        let text = r#"
            absences = {}
            end_tokens = 3000000
            vesting_rounds = 1500
            verification.audit_permille = 1
            faults = [
                { at_secs = 20.0, peers = [0, 1, 2], kind = "leave" },
                { at_secs = 120.0, peers = [0, 1, 2], kind = "restart" },
            ]"#;
        let (run, chain) = play_under(PROTOCOL, &format!("{text}\n{liars}"));
        assert!(run.report.ok, "{:#?}", run.report.violations);
        assert_eq!(chain.has_ended_for_good(&run.config), liars.is_empty());
        assert_eq!(chain.held_end(&run.config).is_none(), liars.is_empty());
        let id = Scenario::default().keys(3).id();
        let alone = run
            .records
            .iter()
            .filter(|one| one.record.work().map(|work| work.member).eq([id]));
        assert!(alone.count() > 10);
        chain.ledger.get(&id).unwrap().clone()
    };
    let honest = night("");
    assert!(honest.final_points() > 0 && honest.provisional_points() + honest.unpaid == 0);
    let cheat = night(r#"liars = [{ kind = "false_work", peers = [3] }]"#);
    assert!(cheat.final_points() == 0 && cheat.slashed > 0);
    let hider = night(r#"liars = [{ kind = "withheld_opening", peers = [3] }]"#);
    assert!(hider.provisional_points() > hider.final_points());
}

#[test]
fn peers_that_stay_release_a_held_end_after_the_stated_time() {
    let until = |secs: u32| {
        let text = format!(
            r#"
            absence_secs = 900
            end_tokens = 1500000
            vesting_rounds = 1500
            verification.audit_permille = 1
            liars = [{{ kind = "false_work", peers = [3] }}]
            faults = [
                {{ at_secs = 20.0, peers = [0, 1, 2], kind = "leave" }},
                {{ at_secs = 200.0, peers = [0, 1, 2], kind = "restart" }},
                {{ at_secs = {secs}, peers = [], kind = "heal" }},
            ]"#
        );
        play_under(PROTOCOL, &text)
    };
    let (run, chain) = until(1050);
    assert!(chain.held_end(&run.config).is_some());
    let (run, chain) = until(1500);
    assert!(chain.has_ended_for_good(&run.config) && chain.electors().unwrap().len() == 3);
}

#[test]
fn a_late_audit_is_paid_only_if_it_was_replayed() {
    let paid_audits = |liars: &str| {
        let text = r#"
            end_tokens = 3000000
            vesting_rounds = 1500
            verification.audit_permille = 1
            faults = [
                { at_secs = 20.0, peers = [0, 1, 2], kind = "leave" },
                { at_secs = 120.0, peers = [0], kind = "restart" },
            ]"#;
        let (run, chain) = play_under(PROTOCOL, &format!("{text}\n{liars}"));
        let auditor = Scenario::default().keys(0).id();
        assert_eq!(chain.unaudited_from(&Scenario::default().keys(3).id()), None);
        let verdicts = run.records.iter().flat_map(|one| &one.record.verdicts);
        let ordinary = verdicts.filter(|one| one.auditor == auditor).count() as u64;
        chain.ledger.get(&auditor).unwrap().audits.saturating_sub(ordinary)
    };
    assert!(paid_audits("") > 0);
    assert_eq!(
        paid_audits(r#"liars = [{ kind = "guessing_auditor", peers = [0] }]"#),
        0
    );
}

#[test]
fn an_author_that_leaves_as_its_auditor_returns_still_gives_the_receipt() {
    let paid_audits = |author_leaves_at: f64| {
        let text = format!(
            r#"
            rounds = 50
            vesting_rounds = 1500
            verification.audit_permille = 1
            faults = [
                {{ at_secs = 20.0, peers = [0, 1, 2], kind = "leave" }},
                {{ at_secs = 60.0, peers = [0], kind = "restart" }},
                {{ at_secs = {author_leaves_at:.1}, peers = [3], kind = "leave" }},
            ]"#
        );
        let (_, chain) = play_under(PROTOCOL, &text);
        chain.ledger.get(&Scenario::default().keys(0).id()).unwrap().audits
    };
    for secs in [62.0, 63.0, 64.0] {
        assert_eq!(paid_audits(secs), 1, "{secs}");
    }
}

#[test]
fn a_light_elector_leaves_a_late_audit_to_an_absent_one_that_can_clear_it_alone() {
    let has_audited = |speeds: &str| {
        let text = format!(
            r#"
            rounds = 1000
            limit_secs = 160.0
            vesting_rounds = 1500
            verification.audit_permille = 1
            {speeds}
            faults = [
                {{ at_secs = 60.0, peers = [0, 1, 2], kind = "leave" }},
                {{ at_secs = 100.0, peers = [0], kind = "restart" }},
            ]"#
        );
        let (_, chain) = play_under(PROTOCOL, &text);
        let [auditor, author] = [0, 3].map(|peer| Scenario::default().keys(peer).id());
        assert!(chain.is_active(&auditor));
        let unwitnessed = chain.unwitnessed();
        let span = unwitnessed.span(&author);
        span.is_none_or(|span| span.unchecked_from(&auditor) != Some(span.first))
    };
    assert!(!has_audited("speeds = [0.15, 1.0, 0.15, 0.15]"));
    assert!(has_audited(""));
}
