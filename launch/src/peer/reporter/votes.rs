//! Says which voters are missing, and what that means for this peer's work.

use std::cmp::Reverse;
use std::path::Path;

use coordinatorless::chain::ChainState;
use coordinatorless::chain::Validators;
use coordinatorless::config::{QuorumLoss, RunConfig};
use coordinatorless::names::Names;
use coordinatorless::node::NodeStatus;
use coordinatorless::types::PeerId;
use observer::names::label;
use observer::output::{count, quoted};

use super::conditions::{Condition, Kind};

/// A message names at most this many members.
const NAMED: usize = 3;

/// Some of a run's voters, the heaviest first.
struct Voters {
    ids: Vec<PeerId>,
    weight: u64,
    /// The weight of all voters.
    total: u64,
}

impl Voters {
    fn of(weights: &[(PeerId, u64)], is_meant: impl Fn(&PeerId) -> bool) -> Self {
        let mut meant: Vec<_> = weights.iter().filter(|(id, _)| is_meant(id)).collect();
        meant.sort_by_key(|(_, weight)| Reverse(*weight));
        Self {
            ids: meant.iter().map(|(id, _)| *id).collect(),
            weight: meant.iter().map(|(_, weight)| weight).sum(),
            total: weights.iter().map(|(_, weight)| weight).sum(),
        }
    }

    fn of_deciders(chain: &ChainState, config: &RunConfig, is_meant: impl Fn(&PeerId) -> bool) -> Self {
        Self::of(&chain.deciders(config).weights(), is_meant)
    }

    fn hold_half(&self) -> bool {
        self.weight > 0 && 2 * self.weight >= self.total
    }

    fn in_words(&self, dir: &Path) -> String {
        let names = Names::read(dir);
        let mut words: Vec<String> = self
            .ids
            .iter()
            .take(NAMED)
            .map(|id| label(*id, names.get(id)))
            .collect();
        if self.ids.len() > NAMED {
            words.push(count((self.ids.len() - NAMED) as u64, "further member"));
        }
        let percent = 100.0 * self.weight as f64 / self.total as f64;
        format!("{}, with {percent:.0}% of the votes", words.join(" and "))
    }
}

/// Says that the peer `me` waits for the `awaited` voters, and what its user can do.
pub fn waiting(node: &NodeStatus, config: &RunConfig, me: &PeerId, awaited: &[PeerId], dir: &Path) -> String {
    if node.chain.has_validators() {
        return waiting_for_validators(node, config, me, awaited, dir);
    }
    let who = Voters::of(&node.weights, |id| awaited.contains(id)).in_words(dir);
    let text = format!(
        "This peer waits for {who}, and does not train, because its work might not count. They may rest, may have ended the run, or may be out of this computer's reach. Keep this peer running, and ask them to start theirs (murmur join)."
    );
    let is_known = node.chain.is_active(me) || node.chain.members.is_former(me);
    match is_known && config.membership.on_quorum_loss != QuorumLoss::Halt {
        true => format!(
            "{text} If they are gone for good, start this peer with: murmur join --go-on-alone --dir {}",
            quoted(dir)
        ),
        false => text,
    }
}

fn waiting_for_validators(
    node: &NodeStatus,
    config: &RunConfig,
    me: &PeerId,
    awaited: &[PeerId],
    dir: &Path,
) -> String {
    let hears_nobody = node.alive.iter().all(|id| id == me);
    explain_silence(&all_in_words(awaited, dir), hears_nobody, node.chain.is_trained(config))
}

fn explain_silence(names: &str, hears_nobody: bool, is_trained: bool) -> String {
    if hears_nobody && is_trained {
        return format!(
            "Training is complete, and nobody answers, so the run has probably ended without this peer. No point is lost. For its final points and the model, keep this peer running, and ask a validator to start its own again (murmur join): {names}."
        );
    }
    let ended = match hears_nobody {
        true => " Nobody answers, so the run may also have ended.",
        false => "",
    };
    format!(
        "The run waits for its validators: this peer does not hear {names}.{ended} No point is lost. Keep this peer running, and ask them to start theirs (murmur join)."
    )
}

pub fn all_in_words(ids: &[PeerId], dir: &Path) -> String {
    let names = Names::read(dir);
    Vec::from_iter(ids.iter().map(|id| label(*id, names.get(id)))).join(" and ")
}

/// Says why the peer `me` may begin no training in a round, if it is a validator.
pub fn idle_validator(chain: &ChainState, me: &PeerId) -> Option<&'static str> {
    chain
        .is_validator(me)
        .then(|| match Validators::is_discredited(&chain.ledger, me) {
            true => "the others have found faults of this validator, and a convicted one gets no steps",
            false => "this validator was catching up or auditing, and trains only in its spare time",
        })
}

/// Names the validators without which a run cannot decide, if it has not ended.
pub fn lacking_validators(node: &NodeStatus, config: &RunConfig, me: &PeerId, dir: &Path) -> Option<String> {
    let awaited = node.chain.validators()?.awaited(|id| node.alive.contains(id));
    (!awaited.is_empty() && !node.chain.has_ended(config))
        .then(|| waiting_for_validators(node, config, me, &awaited, dir))
}

/// Says that this peer cannot fetch the data of the current model, and what its user can do.
pub const LACKING_UPDATES: &str = "This peer waits for the run's last updates, and does not train; its log says what it cannot fetch. Keep this peer running, and ask absent members to start theirs (murmur join).";

/// Returns the voters from before a minority's branch that have not joined it, if theirs could still replace it.
fn rivals(chain: &ChainState) -> Option<Voters> {
    let contested = chain.authority.contested()?;
    Some(Voters::of(&contested.weights, |id| !chain.is_active(id))).filter(Voters::hold_half)
}

/// Whether this peer is on a branch that may yield to another one.
pub fn may_yield(chain: &ChainState) -> bool {
    rivals(chain).is_some()
}

/// Says why this peer's work may not count, if half of the votes are missing.
pub fn doubt(node: &NodeStatus, dir: &Path) -> Option<Condition> {
    if node.chain.has_validators() {
        return None;
    }
    if let Some((rivals, contested)) = rivals(&node.chain).zip(node.chain.authority.contested()) {
        return Some(Kind::Contested.harmless(format!(
            "This peer goes on without {}. If they continue the run elsewhere, the work here since round {} may be discarded. Ask them to start their peers while this one runs.",
            rivals.in_words(dir),
            contested.from
        )));
    }
    let silent = Some(Voters::of(&node.weights, |id| !node.alive.contains(id))).filter(Voters::hold_half)?;
    Some(Kind::SilentVoters.harmless(format!(
        "This peer does not hear {}. Its work in this round may not count without them.",
        silent.in_words(dir)
    )))
}

/// Names the absent members whose ballots count in a pause, if there are any.
pub fn absent_in_pause(node: &NodeStatus, config: &RunConfig, dir: &Path) -> Option<String> {
    let absent = Voters::of_deciders(&node.chain, config, |id| !node.alive.contains(id));
    let advice = match 3 * absent.weight >= absent.total {
        true => " A proposal needs some of their ballots, so ask them to start their peers.",
        false => "",
    };
    (absent.weight > 0).then(|| format!("These members are absent: {}.{advice}", absent.in_words(dir)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_peer_that_hears_nobody_suspects_the_end() {
        assert!(explain_silence("ada", true, true).contains("has probably ended"));
        assert!(explain_silence("ada", true, false).contains("may also have ended"));
        assert!(!explain_silence("ada", false, true).contains("ended"));
    }
}
