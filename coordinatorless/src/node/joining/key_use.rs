//! Checks, before a peer starts, that no other process uses its key.
//!
//! Two processes can have one key if a directory was copied to a second computer, or restored from a copy while the
//! first computer still runs. Such processes would disturb each other (see `peers` in [`crate::protocol`]), so the
//! later one must not start.
//!
//! The members can tell whether a process uses the key: a running process sends them a heartbeat each second, each with
//! a higher number. This peer asks them for the newest one, and asks again a moment later. If the number has grown
//! although this process has sent nothing, another process uses the key. After a crash the number stands still, so a
//! peer may start again at once. Heartbeats are signed, so members cannot make them up.
//!
//! Anybody that has been a member can answer with two recorded heartbeats in turn, though. So a heartbeat counts only if
//! it comes from an established member, or names a record that this peer has not reached.
//!
//! These requests come from an endpoint with a random key, so that they do not disturb the connections of a process
//! that uses the peer's key.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, sleep_until};

use crate::chain::ChainState;
use crate::net::{NetConfig, Request, Response, Visitor};
use crate::node::context::NodeError;
use crate::types::{Branch, PeerId, Round};
use crate::wire::{Body, Scheme, Signed};

/// Time between this peer's two requests for the newest heartbeat of its key. In this time, a running process sends at
/// least two heartbeats.
pub(crate) const LISTEN: Duration = Duration::from_millis(2500);
/// How long members may take to answer.
const ANSWER: Duration = Duration::from_secs(3);
/// How long the other members may still take after the first answer.
const OTHERS: Duration = Duration::from_millis(500);
/// Maximum number of members that are asked.
const MAX_ASKED: usize = 32;

/// Checks that no other process uses the key of `me`. Asks the peers that `config` names. If none answers, the key
/// counts as free. `chain` is the state after the last record that this peer has stored.
///
/// # Errors
/// [`NodeError::KeyInUse`], or the network cannot be opened.
pub fn must_be_free(config: NetConfig, me: PeerId, chain: ChainState) -> BoxFuture<'static, Result<(), NodeError>> {
    async move {
        let known = config.known.iter().map(|addr| PeerId(*addr.id.as_bytes()));
        let mut members: Vec<PeerId> = known.filter(|id| *id != me).collect();
        members.sort_unstable();
        members.dedup();
        members.shuffle(&mut rand::rng());
        members.sort_by_key(|id| !chain.is_established(id));
        members.truncate(MAX_ASKED);
        if members.is_empty() {
            return Ok(());
        }
        let visitor = Visitor::start(config).await?;
        let is_in_use = is_in_use(&visitor, me, &chain, &members).await;
        visitor.close().await;
        match is_in_use {
            true => Err(NodeError::KeyInUse),
            false => Ok(()),
        }
    }
    .boxed()
}

async fn is_in_use(visitor: &Visitor, me: PeerId, chain: &ChainState, members: &[PeerId]) -> bool {
    let Some(first) = newest_heartbeat(visitor, me, chain, members).await else {
        return false;
    };
    sleep(LISTEN).await;
    newest_heartbeat(visitor, me, chain, members).await > Some(first)
}

/// The highest number of a heartbeat of `me` that a member knows. `None`: no member that answered has heard `me`
/// lately.
async fn newest_heartbeat(visitor: &Visitor, me: PeerId, chain: &ChainState, members: &[PeerId]) -> Option<u64> {
    let ask = |&member: &PeerId| {
        visitor
            .request(member, Request::Heartbeat(me), ANSWER)
            .map(move |answer| (member, answer))
    };
    let mut answers: FuturesUnordered<_> = members.iter().map(ask).collect();
    let (mut newest, mut deadline) = (None, Instant::now() + ANSWER);
    loop {
        tokio::select! {
            answer = answers.next() => match answer {
                Some((member, Ok(response))) => {
                    deadline = deadline.min(Instant::now() + OTHERS);
                    let own_tip = (!chain.is_established(&member)).then_some((chain.agreed.branch, chain.agreed.round));
                    newest = newest.max(number_of(&response, me, own_tip));
                }
                Some((_, Err(_))) => {}
                None => return newest,
            },
            () = sleep_until(deadline) => return newest,
        }
    }
}

/// The number of the heartbeat in an answer, if `me` signed it. With `after`, the heartbeat must also name a later
/// record of this branch.
fn number_of(response: &Response, me: PeerId, after: Option<(Branch, Round)>) -> Option<u64> {
    let Response::Heartbeat(frame) = response else {
        return None;
    };
    match Signed::from_frame(frame, Scheme::Ed25519).ok()? {
        Signed {
            signer,
            body: Body::Heartbeat(heartbeat),
            ..
        } if signer == me => {
            let is_new =
                after.is_none_or(|(branch, round)| heartbeat.slot.branch == branch && heartbeat.tip_round > round);
            is_new.then_some(heartbeat.sequence)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Hash, Heartbeat, MemberSet, Slot};
    use crate::wire::Keys;

    #[test]
    fn forged_and_recorded_heartbeats_do_not_count() {
        let (own, other) = (Keys::new([1; 32], Scheme::Ed25519), Keys::new([2; 32], Scheme::Ed25519));
        let nobody = MemberSet::new(0, |_| false);
        let heartbeat = Body::Heartbeat(Heartbeat {
            slot: Slot::default(),
            sequence: 7,
            tip: Hash::default(),
            tip_round: Round(5),
            held: nobody.clone(),
            alive: nobody.clone(),
            heard: nobody,
            speeds: 0,
        });
        let answer = |keys: &Keys| Response::Heartbeat(keys.sign(&heartbeat).to_frame());
        assert_eq!(number_of(&answer(&own), own.id(), None), Some(7));
        assert_eq!(number_of(&answer(&other), own.id(), None), None);
        let after = |branch, round| number_of(&answer(&own), own.id(), Some((branch, Round(round))));
        assert_eq!([after(0, 4), after(0, 5), after(1, 4)], [Some(7), None, None]);
        let Response::Heartbeat(mut frame) = answer(&own) else {
            return;
        };
        frame[40] ^= 1;
        assert_eq!(number_of(&Response::Heartbeat(frame), own.id(), None), None);
        assert_eq!(number_of(&Response::Unknown, own.id(), None), None);
    }
}
