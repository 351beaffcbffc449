//! The health of a peer that does not train: its run is paused or has finished training, or has removed it.

use coordinatorless::chain::ending;
use std::path::Path;

use coordinatorless::chain::ending::Phase;
use coordinatorless::config::RunConfig;
use coordinatorless::node::NodeStatus;
use coordinatorless::types::PeerId;
use observer::health::Cause;
use observer::output::{quoted, time};
use observer::peer_dir::PeerDir;
use observer::place::Place;

use super::conditions::{Condition, Kind};
use super::votes;
use crate::peer::context::RunContext;
use crate::peer::divergence::Losses;
use crate::peer::remedy::pause_in_words;

/// The advice for the user if too few members are left to end the run.
pub const ASK_THE_OTHERS: &str = "The others may have ended the run already. Ask one of them to start its peer again (murmur join) while this one runs.";

/// Returns the peer's health, or `None` while the run trains. `lacks_votes`: too few members answer to decide a record.
pub fn health(node: &NodeStatus, config: &RunConfig, me: &PeerId, lacks_votes: bool, dir: &Path) -> Option<Condition> {
    let absent = || votes::absent_in_pause(node, config, dir).map_or(String::new(), |text| text + " ");
    let doing = match node.chain.phase(config) {
        Phase::Training => return None,
        Phase::Paused if lacks_votes => {
            return Some(Kind::IdleWithoutQuorum.with(
                Cause::Alone,
                format!(
                    "The run is paused, and too few members answer to vote. {}Keep this peer running.",
                    absent()
                ),
            ));
        }
        Phase::Paused => {
            let advice = match node.chain.view(config).may_propose(me) {
                true => format!(
                    "Keep this peer running, so that it can vote. To propose that the run goes on: murmur propose --set paused=false --reason resume --dir {}",
                    quoted(dir)
                ),
                false => {
                    "This peer has no vote. If you keep it running, it trains as soon as the run goes on.".to_owned()
                }
            };
            return Some(Kind::Idle.harmless(format!("The members have paused the run. {}{advice}", absent())));
        }
        Phase::Ended => {
            let text = "The run has ended. This peer stops as soon as nobody needs it.".to_owned();
            return Some(Kind::Idle.harmless(text));
        }
        _ if lacks_votes => {
            return Some(Kind::IdleWithoutQuorum.with(
                Cause::Alone,
                format!("Training is complete, but too few members answer to make the points final. {ASK_THE_OTHERS}"),
            ));
        }
        Phase::Auditing => "finish their audits".to_owned(),
        Phase::Waiting if is_short_of_members(node) => {
            let secs = ending::waiting_rounds(node.chain.view(config)) as f64
                * node.chain.typed_settings(config).timing.collect_secs;
            format!("wait up to {} for absent members", time(secs))
        }
        _ => "sign the final points".to_owned(),
    };
    Some(Kind::Idle.harmless(format!(
        "Training is complete, and the members {doing}. Keep this peer running: it stops by itself."
    )))
}

/// Returns the health of a peer that has no part in a pause, or in the end of the run; `None` for others, and while the run trains.
pub fn of_onlooker(node: &NodeStatus, config: &RunConfig, place: Place, lacks_votes: bool) -> Option<Condition> {
    let text = match place {
        _ if !node.chain.is_idle(config) => return None,
        Place::Server if node.chain.is_trained(config) => {
            "Training is complete. This peer serves the final model and the records until you stop it.".to_owned()
        }
        _ if lacks_votes => return None,
        Place::Server => "The members have paused the run. This peer goes on serving its data.".to_owned(),
        place => place.in_words()?,
    };
    Some(Kind::Idle.harmless(text))
}

/// Returns a condition if self-repair has paused the run, or if the run's last model is ruined.
pub fn of_ruin(node: &NodeStatus, context: &RunContext, dir: &PeerDir, losses: &Losses) -> Option<Condition> {
    let (chain, config) = (&node.chain, &context.config);
    let is_last = chain.is_trained(config) && node.model.is_some_and(|(_, root)| losses.ends_with(root));
    let paused = pause_in_words(chain, config, &quoted(dir.path())).map(|text| (Cause::RepairFailed, text));
    let ruined = || Some((Cause::Ruined, is_last.then(|| losses.lineage(context, chain).ruin())??));
    let (cause, text) = paused.or_else(ruined)?;
    Some(Kind::Ruined.with(cause, text))
}

/// Returns the health of the peer `me` if the run has barred it.
pub fn of_removed(node: &NodeStatus, config: &RunConfig, me: &PeerId) -> Option<Condition> {
    if !node.chain.typed_settings(config).steering.barred.contains(me) {
        return None;
    }
    let text = "The members have removed this peer from the run by vote. It keeps its points, but trains and earns no more, so you can stop it.".to_owned();
    Some(Kind::Removed.with(Cause::Removed, text))
}

fn is_short_of_members(node: &NodeStatus) -> bool {
    let chain = &node.chain;
    let is_absent = |member| !node.alive.contains(member);
    chain.authority.contested().is_some() || chain.statements.voters().iter().any(|voter| is_absent(&voter.member))
}
