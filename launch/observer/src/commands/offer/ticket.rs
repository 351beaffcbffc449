//! The ticket that an offer publishes. A chain is public and permanent, and the members were not asked.

use std::net::IpAddr;

use anyhow::Result;
use coordinatorless::ticket::{self, Ticket, TicketError};
use coordinatorless::types::PeerId;
use reqwest::Url;

use crate::output::{complain, usage};

/// Returns a ticket with only the peers' keys and the relays that have a name. The peer `own` keeps its addresses and
/// its relay. Returns `None` for a text that is no ticket, such as `none`.
///
/// # Errors
/// The ticket has a pass; or it cannot be read, so its addresses cannot be removed; or it does not name `own` (exit code 2).
pub fn without_addresses(text: &str, own: Option<PeerId>) -> Result<Option<Ticket>> {
    if ticket::mentions_pass(text) {
        return Err(usage(
            "--ticket has a pass, which is a secret, and an offer publishes its ticket for ever; use --ticket none",
        ));
    }
    let mut ticket = match text.parse::<Ticket>() {
        Ok(ticket) => ticket,
        Err(TicketError::NotATicket { .. }) if !ticket::is_mentioned(text) => return Ok(None),
        Err(error) => return Err(usage(format!("--ticket: {error}"))),
    };
    if own.is_some_and(|own| ticket.peers.iter().all(|peer| peer.id != own)) {
        return Err(usage(
            "--publish-address publishes only this peer's addresses, and the ticket does not name this peer; leave out --ticket",
        ));
    }
    let mut has_lost_relay = false;
    for peer in ticket.peers.iter_mut().filter(|peer| Some(peer.id) != own) {
        peer.direct.clear();
        // Any member may run the relay on its own machine, also one that the ticket does not name.
        let lost = peer
            .relay
            .take_if(|relay| ip_of(relay).is_some_and(|ip| !ip.is_loopback()));
        has_lost_relay |= lost.is_some();
    }
    if has_lost_relay && own.is_none() {
        complain(
            "the ticket is published without relays that have an IP address for a name, since it may be a member's; --publish-address keeps this peer's relay",
        );
    }
    Ok(Some(ticket))
}

fn ip_of(url: &str) -> Option<IpAddr> {
    Url::parse(url).ok()?.host_str()?.trim_matches(['[', ']']).parse().ok()
}

#[cfg(test)]
mod tests {
    use coordinatorless::ticket::PeerAddr;
    use coordinatorless::types::{Branch, Hash, Round, RunId};
    use coordinatorless::wire::{Keys, Scheme};

    use super::*;

    #[test]
    fn a_published_ticket_has_no_address_of_a_member() {
        let peer = |key: u8, address: &str, relay: &str| PeerAddr {
            id: Keys::new([key; 32], Scheme::Ed25519).id(),
            direct: vec![address.parse().unwrap()],
            relay: Some(relay.to_owned()),
        };
        let ticket = Ticket {
            run: RunId([1; 32]),
            checkpoint: (Branch::default(), Round(1), Hash([2; 32])),
            peers: vec![
                peer(1, "203.0.113.1:7", "https://relay.invalid/"),
                peer(2, "[2001:db8::2]:7", "http://[2001:db8::2]:3340/"),
                peer(3, "203.0.113.3:7", "http://203.0.113.9:3340/"),
                peer(4, "203.0.113.4:7", "http://127.0.0.1:3340/"),
            ],
        };
        let text = ticket.to_string();
        let id = |key: u8| Some(Keys::new([key; 32], Scheme::Ed25519).id());
        let left = |own| -> Vec<(usize, bool)> {
            let published = without_addresses(&text, own).unwrap().unwrap().to_string();
            let peers = published.parse::<Ticket>().unwrap().peers;
            peers
                .iter()
                .map(|peer| (peer.direct.len(), peer.relay.is_some()))
                .collect()
        };
        assert_eq!(left(None), [(0, true), (0, false), (0, false), (0, true)]);
        assert_eq!(left(id(1)), [(1, true), (0, false), (0, false), (0, true)]);
        assert_eq!(left(id(3)), [(0, true), (0, false), (1, true), (0, true)]);
        assert!(without_addresses(&text, id(5)).is_err());
        assert!(without_addresses("none", None).unwrap().is_none());
        let error = without_addresses(&text.replacen("murmur2", "murmur3", 1), None).unwrap_err();
        assert!(error.to_string().contains("has a pass"), "{error}");
        for unreadable in [&text[..text.len() - 3], &format!("murmur join {text}")] {
            assert!(without_addresses(unreadable, None).is_err());
        }
    }
}
