//! The first sentences of the page, and those for the peer's user.

use serde::Serialize;

use crate::events::{Diagnosed, Status, now};
use crate::health::Cause;
use crate::peer_view::{Activity, PeerView};

#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Headline {
    pub state: Mood,
    pub text: String,
}

/// Chooses the colour of a [`Headline`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mood {
    Healthy,
    #[default]
    Waiting,
    Bad,
    Stopped,
    Ended,
}

pub fn own_headline(peer: &PeerView) -> Headline {
    let (text, is_problem) = peer.headline(now());
    let health = peer
        .status
        .clone()
        .and_then(|status| Diagnosed::of(status, &peer.dir).health);
    let state = match peer.activity() {
        _ if health.is_some_and(|health| health.cause == Cause::Resting) => Mood::Waiting,
        _ if is_problem => Mood::Bad,
        Activity::Ended => Mood::Ended,
        Activity::Stopped => Mood::Stopped,
        _ if peer.status.as_ref().is_some_and(Status::is_healthy) => Mood::Healthy,
        _ => Mood::Waiting,
    };
    Headline { state, text }
}
