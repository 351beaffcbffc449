//! The order in which peers are asked, and how often.

use std::collections::{BTreeSet, HashSet};

use std::time::Duration;

use crate::net::{DialError, Net, NetError, Request, Response};
use crate::types::PeerId;

/// How often a new peer tries a request. Three dials outlast a network that pauses for ten seconds.
const TRIES: usize = 3;

/// Sends a request, and repeats it if the peer does not answer or the connection breaks.
pub(in crate::node) async fn request_patiently(
    net: &Net,
    peer: PeerId,
    request: &Request,
    deadline: Duration,
) -> Result<Response, NetError> {
    for _ in 1..TRIES {
        match net.request(peer, request.clone(), deadline).await {
            Err(
                NetError::Dial {
                    error: DialError::NoAnswer,
                    ..
                }
                | NetError::Unreachable { .. }
                | NetError::Timeout { .. },
            ) => {}
            outcome => return outcome,
        }
    }
    net.request(peer, request.clone(), deadline).await
}

/// Returns each of `peers` once, without this peer itself: first those with an open connection, then the others, both
/// in the given order.
pub(in crate::node) fn connected_first(net: &Net, peers: impl IntoIterator<Item = PeerId>) -> Vec<PeerId> {
    for_attempt(net, peers, 0)
}

/// Like [`connected_first`], but each attempt begins with another peer. Every third attempt begins with peers that are
/// not connected, so that connected peers which do not answer cannot use up all the time.
pub(in crate::node) fn for_attempt(net: &Net, peers: impl IntoIterator<Item = PeerId>, attempt: usize) -> Vec<PeerId> {
    rotated(net.id(), &net.reached(), peers, attempt)
}

fn rotated(
    me: PeerId,
    connected: &HashSet<PeerId>,
    peers: impl IntoIterator<Item = PeerId>,
    attempt: usize,
) -> Vec<PeerId> {
    let mut seen = BTreeSet::from([me]);
    let once = peers.into_iter().filter(|id| seen.insert(*id));
    let (mut connected, mut others): (Vec<PeerId>, Vec<PeerId>) = once.partition(|id| connected.contains(id));
    // Each group is rotated by the number of earlier attempts that began with it.
    for (group, attempts) in [(&mut connected, attempt - attempt / 3), (&mut others, attempt / 3)] {
        let by = attempts.checked_rem(group.len()).unwrap_or(0);
        group.rotate_left(by);
    }
    let (first, then) = if attempt % 3 == 2 {
        (others, connected)
    } else {
        (connected, others)
    };
    [first, then].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connected_peers_are_asked_first_and_every_peer_comes_first_in_some_attempt() {
        let id = |i: u8| PeerId([i; 32]);
        let connected = HashSet::from([id(2), id(4), id(5)]);
        let named = [1, 2, 3, 4, 2, 5, 9].map(id);
        let order = |attempt| rotated(id(9), &connected, named, attempt);
        assert_eq!(order(0), [2, 4, 5, 1, 3].map(id));
        assert_eq!(order(1), [4, 5, 2, 1, 3].map(id));
        assert_eq!(order(2), [1, 3, 5, 2, 4].map(id));
        let heads: BTreeSet<PeerId> = (0..6).map(|attempt| order(attempt)[0]).collect();
        assert_eq!(heads, [1, 2, 3, 4, 5].map(id).into());
        assert!(rotated(id(9), &connected, [id(9)], 7).is_empty());
    }
}
