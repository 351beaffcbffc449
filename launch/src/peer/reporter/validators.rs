//! Says which validators do not vote, and how near the run is to a halt.

use std::path::Path;
use std::time::{Duration, Instant};

use coordinatorless::chain::Validators;
use coordinatorless::node::NodeStatus;
use coordinatorless::types::{PeerId, Voting};
use observer::health::Cause;
use observer::output::{count, quoted};
use observer::validators::Margins;

use super::conditions::{Condition, Kind};
use super::votes::all_in_words;

/// The alarm waits this long, because heartbeats may be late on a full line.
const ALARM_AFTER: Duration = Duration::from_secs(3);
/// Validators sign a statement at once, so one that is open for more rounds lacks signers.
const SIGNING_ROUNDS: u64 = 8;

#[derive(Default)]
pub struct ValidatorWatch {
    /// The time since which the run has had no spare validator.
    at_risk_since: Option<Instant>,
}

impl ValidatorWatch {
    /// Returns the conditions about the validators of the peer `me`, if its run has any.
    pub fn judge(&mut self, node: &NodeStatus, me: &PeerId, dir: &Path, now: Instant) -> Vec<Condition> {
        let Some((all, margins)) = node.chain.validators().zip(Margins::of(&node.chain, &node.duties)) else {
            return Vec::new();
        };
        let is_at_risk = margins.spare_validators <= 0 && all.count() > all.quorum();
        self.at_risk_since = is_at_risk.then(|| self.at_risk_since.unwrap_or(now));
        let is_alarming = self.at_risk_since.is_some_and(|since| now - since >= ALARM_AFTER);

        let mut found = Vec::from_iter(lost_logs(all, node, me, dir));
        if let Some(text) = absentees(all, node, margins, dir) {
            found.push(match is_alarming {
                true => Kind::NoSpareValidator.with(Cause::NoSpareValidator, text),
                false => Kind::SilentValidators.harmless(text),
            });
        }
        if margins.audit_backlog > 0 {
            let text = format!("The validators are {} behind.", count(margins.audit_backlog, "audit"));
            found.push(Kind::ValidatorsBehind.harmless(text));
        }
        let agreed = &node.chain.agreed;
        let opened = node.chain.statements.open().map(|open| open.statement.round);
        if opened.is_some_and(|round| round.0 + SIGNING_ROUNDS < agreed.round.0) {
            found.push(Kind::ValidatorsBehind.harmless(format!(
                "The validators have signed no statement for {}, so contracts do not pay for newer points.",
                count(margins.statement_age_rounds, "round")
            )));
        }
        found
    }
}

fn with_voting(node: &NodeStatus, voting: Voting) -> Vec<PeerId> {
    let meant = node.duties.iter().filter(|(_, duty)| duty.voting == voting);
    meant.map(|(id, _)| *id).collect()
}

/// Names the validators that do not vote, and says how many more the run can spare.
fn absentees(all: &Validators, node: &NodeStatus, margins: Margins, dir: &Path) -> Option<String> {
    let silent = Vec::from_iter(all.ids().filter(|id| !node.alive.contains(id)));
    let suspended = with_voting(node, Voting::Suspended);
    let mut sentences = Vec::new();
    if !silent.is_empty() {
        let (number, names) = (silent.len(), all_in_words(&silent, dir));
        sentences.push(format!("This peer does not hear {number} of the validators: {names}."));
    }
    if !suspended.is_empty() {
        sentences.push(format!(
            "After losing the log of its votes, a validator sits out about two rounds unless the run needs it: {}.",
            all_in_words(&suspended, dir)
        ));
    }
    let risk = match margins.spare_validators {
        ..0 => "The run cannot decide without them.",
        0 => "The run stops if one more validator fails.",
        1.. => "The run goes on.",
    };
    (!sentences.is_empty()).then(|| format!("{} {risk}", sentences.join(" ")))
}

/// Says what the run waits for, if it needs validators that have lost their logs.
fn lost_logs(all: &Validators, node: &NodeStatus, me: &PeerId, dir: &Path) -> Option<Condition> {
    let suspended = with_voting(node, Voting::Suspended);
    let has_quorum_with_them = node.duties.len() >= all.quorum();
    if !has_quorum_with_them || node.duties.len() - suspended.len() >= all.quorum() {
        return None;
    }
    let (witnesses, needed) = (with_voting(node, Voting::Usual).len(), all.count() - all.quorum() + 1);
    let lost = format!(
        "The run needs validators that have lost the log of their votes: {}.",
        all_in_words(&suspended, dir)
    );
    if witnesses >= needed {
        let text = format!("{lost} They vote again when the round is due. Keep this peer running.");
        return Some(Kind::LostLogs.with(Cause::NoSpareValidator, text));
    }
    let command = match suspended.contains(me) {
        true => format!(
            "start this peer with: murmur join --vote-without-log --dir {}",
            quoted(dir)
        ),
        false => "the owners of the named validators can start them with: murmur join --vote-without-log".to_owned(),
    };
    let text = format!(
        "{lost} They can vote safely only beside {} with a log, and this peer hears {witnesses}. Ask all absent members to start their peers. If that does not help, {command}",
        count(needed as u64, "validator")
    );
    Some(Kind::LostLogs.with(Cause::Stalled, text))
}
