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
//! it comes from an established member, or names a record that this peer has not reached. Two processes with one key
//! often cut each other off, and one of them then goes on alone. The voters that it has left count for the records that
//! they have decided without it.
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
use crate::types::{Heartbeat, PeerId, Round};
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
        members.sort_by_key(|id| (!chain.is_established(id), left_in(&chain, id).is_none()));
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
                    let heartbeat = heartbeat_in(&response, me).filter(|one| counts(one, &member, chain));
                    newest = newest.max(heartbeat.map(|one| one.sequence));
                }
                Some((_, Err(_))) => {}
                None => return newest,
            },
            () = sleep_until(deadline) => return newest,
        }
    }
}

/// The heartbeat in an answer, if `me` signed it.
fn heartbeat_in(response: &Response, me: PeerId) -> Option<Heartbeat> {
    let Response::Heartbeat(frame) = response else {
        return None;
    };
    match Signed::from_frame(frame, Scheme::Ed25519).ok()? {
        Signed {
            signer,
            body: Body::Heartbeat(heartbeat),
            ..
        } if signer == me => Some(heartbeat),
        _ => None,
    }
}

/// Whether a heartbeat that `member` shows is more than a recording of this peer's earlier starts.
fn counts(heartbeat: &Heartbeat, member: &PeerId, chain: &ChainState) -> bool {
    let is_new = match heartbeat.slot.branch == chain.agreed.branch {
        true => heartbeat.tip_round > chain.agreed.round,
        false => left_in(chain, member).is_some_and(|round| heartbeat.tip_round >= round),
    };
    is_new || chain.is_established(member)
}

/// The round in which this peer's minority last went on alone, if `member` is one of the voters that it has left.
fn left_in(chain: &ChainState, member: &PeerId) -> Option<Round> {
    let contested = chain.authority.contested()?;
    let has_voted = contested.weights.iter().any(|(id, _)| id == member);
    has_voted.then_some(contested.since)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::tests::Run;
    use crate::types::{Branch, Hash, MemberSet, Slot};
    use crate::wire::Keys;

    fn heartbeat(branch: Branch, round: u64) -> Heartbeat {
        let nobody = MemberSet::new(0, |_| false);
        Heartbeat {
            slot: Slot {
                branch,
                ..Slot::default()
            },
            sequence: 7,
            tip: Hash::default(),
            tip_round: Round(round),
            held: nobody.clone(),
            alive: nobody.clone(),
            heard: nobody,
            speeds: 0,
            presence: None,
            duty: None,
        }
    }

    #[test]
    fn forged_heartbeats_do_not_count() {
        let (own, other) = (Keys::new([1; 32], Scheme::Ed25519), Keys::new([2; 32], Scheme::Ed25519));
        let frame = |keys: &Keys| keys.sign(&Body::Heartbeat(heartbeat(0, 5))).to_frame();
        let number = |frame| heartbeat_in(&Response::Heartbeat(frame), own.id()).map(|one| one.sequence);
        let mut damaged = frame(&own);
        damaged[40] ^= 1;
        assert_eq!([frame(&own), frame(&other), damaged].map(number), [Some(7), None, None]);
        assert!(heartbeat_in(&Response::Unknown, own.id()).is_none());
    }

    #[test]
    fn a_peer_that_went_on_alone_believes_its_former_voters_but_no_recording() {
        let Run {
            mut chain,
            config,
            keys,
            ..
        } = Run::new();
        let (established, voter, stranger) = (keys[0].id(), keys[1].id(), PeerId([9; 32]));
        chain.agreed.round = Round(9);
        let mut chain = chain.regrouped(&config, 3, &[established]);
        chain.agreed.round = Round(50);
        let shown = [heartbeat(0, 9), heartbeat(0, 10), heartbeat(3, 50), heartbeat(3, 51)];
        let counted = |member| shown.each_ref().map(|one| counts(one, &member, &chain));
        assert_eq!(counted(voter), [false, true, false, true]);
        assert_eq!(counted(stranger), [false, false, false, true]);
        assert_eq!(counted(established), [true; 4]);
    }
}
