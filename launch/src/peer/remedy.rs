//! The amendment with which a run repairs a ruined model. Every peer derives the same one from the chain and the model
//! to restore.

use std::time::{Duration, Instant};

use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::{Amendment, without_branch};
use coordinatorless::chain::charter::{Charter, Passed, Restore};
use coordinatorless::chain::sets::is_portion;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::keys;
use coordinatorless::node::{Command, NodeStatus};
use coordinatorless::types::{PeerId, Round};
use observer::amendments::Amendments;
use observer::peer_dir::PeerDir;
use observer::repairs::{FIRST_ATTEMPT, GIVEN_UP, SECOND_ATTEMPT};
use tokio::sync::{mpsc, watch};
use toml::Value;

use super::attendance::{is_interactive, is_service};
use super::divergence::Losses;

/// The reason of each attempt, and the number by which it divides the learning rate.
const ATTEMPTS: [(&str, f64); 2] = [(FIRST_ATTEMPT, 2.0), (SECOND_ATTEMPT, 4.0)];
/// A repair has worked if the run has a good model this many rounds later.
const HOLDS: u64 = 100;
/// The time in which a script that has heard of a failed repair can propose to go on, before its peer leaves.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
const LR: &str = "training.optimizer.lr";
const OUTER_LR: &str = "training.outer_lr";

/// Returns the amendment that goes back to `restore`.
pub fn remedy(chain: &ChainState, first: &RunConfig, author: PeerId, restore: Restore) -> Amendment {
    let charter = &chain.charter;
    let (reason, set) = match ATTEMPTS.get(failures(charter.passed(), restore.round)) {
        Some(&(reason, divisor)) => {
            let good = charter.settings(first, restore.round);
            (reason, lower_rates(&good, &chain.settings(first), divisor))
        }
        None => (GIVEN_UP, vec![(keys::PAUSED.to_owned(), true.to_string())]),
    };
    let mut amendment = Amendment::new(chain.view(first), author, reason.to_owned());
    amendment.set = set;
    amendment.go_back(chain.view(first), restore);
    amendment
}

/// Returns the model that `amendment` restores, if it is the remedy for that model and could pass now.
pub fn restored_by(amendment: &Amendment, chain: &ChainState, first: &RunConfig) -> Option<Restore> {
    let own = remedy(chain, first, amendment.author, amendment.restore?);
    let is_same = (own.after, &own.set, &own.reason) == (amendment.after, &amendment.set, &amendment.reason);
    own.restore.filter(|_| is_same && amendment.earliest <= own.earliest)
}

/// Counts the repairs in a row that have not worked, if `good` is the round of the last good model. Any other amendment
/// but a portion begins the count again.
fn failures(passed: &[Passed], good: Round) -> usize {
    let last = passed.iter().rfind(|one| !is_portion(&one.set));
    let last = last.filter(|last| good.0 < last.round.0.saturating_add(HOLDS));
    let attempt = last.and_then(|last| {
        ATTEMPTS
            .iter()
            .position(|(reason, _)| without_branch(&last.reason) == *reason)
    });
    attempt.map_or(0, |at| at + 1)
}

/// An amendment may have raised a rate since the `good` model, so the lower one of then and now counts.
fn lower_rates(good: &RunConfig, present: &RunConfig, divisor: f64) -> Vec<(String, String)> {
    let lower = |(key, divisor): (&str, f64)| {
        let [then, now] = [good, present].map(|settings| settings.value(key)?.try_into::<f64>().ok());
        let rate = then?.min(now?) / divisor;
        (rate < now?).then(|| (key.to_owned(), Value::from(rate).to_string()))
    };
    [(LR, divisor), (OUTER_LR, 1.0)].into_iter().filter_map(lower).collect()
}

/// Returns the amendment with which self-repair has paused the run, if nobody has amended the run since.
pub fn pause(charter: &Charter) -> Option<&Passed> {
    charter
        .last_change()
        .filter(|last| without_branch(&last.reason) == GIVEN_UP)
}

/// Explains that pause to the user. `dir` is the peer's directory, quoted for a shell.
pub fn pause_in_words(chain: &ChainState, first: &RunConfig, dir: &str) -> Option<String> {
    let model = match pause(&chain.charter)?.restore?.round {
        Round(0) => "its first model".to_owned(),
        round => format!("the good model of round {round}"),
    };
    let rate = chain.settings(first).value(LR)?.try_into::<f64>().ok()?;
    Some(format!(
        "The model was ruined, and two attempts with a lower learning rate have failed. The run is paused with {model}, and all points stay. Check {OUTER_LR} and the text. To go on, start the peers that have stopped, and propose: murmur propose --dir {dir} --set paused=false --set {LR}={} --reason resume",
        rate / 4.0
    ))
}

/// Returns how long a peer of `new` or `join` stays in that pause while no amendment is open. Returns `None` if it stays for
/// good, because no script can be waiting for its end.
pub fn grace_period(config: &RunConfig, is_server: bool) -> Option<Duration> {
    let stays = is_server || config.end_tokens().is_none() || is_interactive() || is_service();
    (!stays).then_some(GRACE_PERIOD)
}

/// Makes the peer leave once self-repair has paused the run, the peer has measured the restored model, and no amendment has been
/// open for the time `grace`. A peer that starts in that pause stays, so that its user can propose to go on.
pub async fn leave_at_pause(
    mut status: watch::Receiver<Option<NodeStatus>>,
    losses: Losses,
    dir: PeerDir,
    grace: Duration,
    leave: mpsc::Sender<Command>,
) {
    let mut has_trained = false;
    let mut last_activity = Instant::now();
    let is_due = |node: &Option<NodeStatus>| {
        let Some(node) = node else { return false };
        let paused_in = pause(&node.chain.charter).map(|passed| passed.round);
        has_trained |= paused_in.is_none();
        let is_ready = |(paused_in, (round, root)): (Round, (Round, _))| {
            round > paused_in || (round == paused_in && losses.ends_with(root))
        };
        let has_given_up = has_trained && paused_in.zip(node.model).is_some_and(is_ready);
        if !has_given_up || !Amendments::read(dir.path()).open.is_empty() {
            last_activity = Instant::now();
        }
        has_given_up && last_activity.elapsed() >= grace
    };
    if status.wait_for(is_due).await.is_ok() {
        // Sending fails only if the node has ended.
        let _ = leave.send(Command::Leave).await;
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::run_file::RunPlan;

    #[test]
    fn a_repair_lowers_the_rate_of_the_good_model_and_undoes_a_later_rise() {
        let with = |lr: f64, outer: f64| {
            let sets = [format!("{LR}={lr}"), format!("{OUTER_LR}={outer}")];
            RunPlan::parse("", &sets, Path::new(".")).unwrap().draft().unwrap()
        };
        let set = |present| {
            Vec::from_iter(
                lower_rates(&with(0.008, 2.0), &present, 2.0)
                    .into_iter()
                    .map(|one| one.1),
            )
        };
        assert_eq!(set(with(0.004, 1.0)), ["0.002"]);
        assert_eq!(set(with(1.0, 16.0)), ["0.004", "2.0"]);
    }
}
