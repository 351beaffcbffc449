//! The kinds of run: among friends, the members that are online decide; with electors, absent members keep their say; with
//! validators, a few named members decide.

use anyhow::Result;
use coordinatorless::config::QuorumLoss;
use coordinatorless::economics::Loophole;
use observer::health::time;

use super::RunPlan;
use super::choices::choose;

const AMONG_FRIENDS: &str = "This is a run among friends: you trust everybody who can join. The members that are online decide everything, so one that is alone can take the run.";
const WAY_TO_ELECTORS: &str = "For a run with electors, add --private, --open or --set absence_secs=3d.";

/// With validators, points wait for two days, so that a member's escrow outlasts its night.
const VESTING_SECS: f64 = 2.0 * 24.0 * 3600.0;

const WITH_VALIDATORS: &str = "This is a run with validators: you trust that fewer than a third of them lie, and the run waits while a third are away. Its founder is the only validator, and must be trusted entirely, until it names others.";

const AUDITS_OF_VALIDATORS: &str = "False work does not pay: the validators audit a member more often the fewer points it has to lose, and its steps grow with those points.";

/// Returns the `rewards.vesting_rounds` of a run with validators whose rounds take so many seconds.
pub(crate) fn vesting_with_validators(round_secs: f64, verdict_rounds: u64) -> u64 {
    let rounds = (VESTING_SECS / round_secs).ceil() as u64;
    rounds.max(4 * verdict_rounds).min(1 << 20)
}

impl RunPlan {
    pub(crate) fn has_validators(&self) -> bool {
        self.validated.is_some()
    }

    /// Returns the `absence_secs` that the run stores. Without one, it has the setting's default.
    pub(super) fn absence_secs(&self) -> Option<u32> {
        self.stewards.absence_secs.or(self.defaults_to_friends().then_some(0))
    }

    /// Whether the run has no electors because nothing asks for them. Anybody with its ticket could invent work, so electors would
    /// only keep friends waiting.
    fn defaults_to_friends(&self) -> bool {
        let is_guarded = self.is_private || self.is_open;
        self.stewards.absence_secs.is_none() && !is_guarded && self.rules().defaults_to_friends()
    }

    /// Says in one line whom the members trust, and who decides.
    pub(crate) fn kind_in_words(&self) -> Result<String> {
        let absence_secs = self.draft()?.to_typed().steering.absence_secs;
        Ok(if self.validated.is_some() {
            WITH_VALIDATORS.to_owned()
        } else if self.defaults_to_friends() {
            format!("{AMONG_FRIENDS} {WAY_TO_ELECTORS}")
        } else if absence_secs == 0 || !self.rules().allows_electorate() {
            AMONG_FRIENDS.to_owned()
        } else {
            format!(
                "This is a run with electors: you trust that cheats have less than a third of the recent work. The members that did that work decide, online or not, so final points and amendments can wait {} for them.",
                time(absence_secs as f64)
            )
        })
    }

    /// Chooses the settings that validators need, and checks them. A run that is not open is private.
    ///
    /// # Errors
    /// The run file names a setting that does not suit validators (exit code 2).
    pub(super) fn suit_validators(&mut self) -> Result<()> {
        self.assume_one_owner();
        self.is_private = !self.is_open;
        let rounds = vesting_with_validators(self.shared.timing.collect_secs, self.shared.verification.verdict_rounds);
        choose! { self:
            membership.on_quorum_loss = QuorumLoss::Halt, "A run with validators waits for them, and never forks.";
            rewards.vesting_rounds = rounds, "Two days, so that a member still has points to lose after its night.";
        }
        self.draft().map(drop)
    }

    /// Says why cheating does not pay with validators, and warns of the savings that their audits miss.
    pub(super) fn economics_of_validators(&self) -> String {
        let loopholes = (self.economics()).loopholes(self.largest_quota(), self.shared.verification.max_distance);
        let savings = loopholes
            .iter()
            .filter(|one| matches!(one, Loophole::SmallSavings { .. }));
        let warnings = savings.map(|one| format!("\nWarning: some cheating pays in this run: {one}."));
        warnings.fold(AUDITS_OF_VALIDATORS.to_owned(), |text, warning| text + &warning)
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::config::RunConfig;

    use super::super::tests::parse;
    use super::*;

    const THREE_DAYS: u64 = 259_200;

    fn absence(config: &RunConfig) -> u64 {
        config.to_typed().steering.absence_secs
    }

    #[test]
    fn only_a_new_run_that_is_neither_open_nor_private_has_no_electors() {
        for (sets, is_private, secs, words) in [
            (&[][..], false, 0, WAY_TO_ELECTORS),
            (&[], true, THREE_DAYS, "wait 72 hours"),
            (&["open=true"], false, THREE_DAYS, "run with electors:"),
            (&["absence_secs=3d"], false, THREE_DAYS, "run with electors:"),
            (&["absence_secs=0"], true, 0, AMONG_FRIENDS),
            (&["protocol=19"], false, THREE_DAYS, "run with electors:"),
            (&["protocol=18"], false, THREE_DAYS, AMONG_FRIENDS),
        ] {
            let mut plan = parse("", sets).unwrap();
            plan.is_private = is_private;
            assert_eq!(absence(&plan.draft().unwrap()), secs, "{sets:?}");
            let line = plan.kind_in_words().unwrap();
            assert!(line.contains(words), "{sets:?}: {line}");
            assert_eq!(line.contains(WAY_TO_ELECTORS), words == WAY_TO_ELECTORS, "{sets:?}");
        }
    }

    #[test]
    fn a_file_without_the_setting_continues_a_stored_run_of_either_kind() {
        let plan = parse("", &[]).unwrap();
        for sets in [&[][..], &["protocol=19"], &["absence_secs=600"]] {
            plan.must_fit(&parse("", sets).unwrap().draft().unwrap()).unwrap();
        }
        let with_electors = parse("", &["absence_secs=3d"]).unwrap();
        assert!(with_electors.must_fit(&plan.draft().unwrap()).is_err());
    }
}
