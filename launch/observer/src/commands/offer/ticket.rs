//! The ticket that an offer publishes. A chain is public and permanent, and the members were not asked.

use std::net::IpAddr;

use anyhow::Result;
use coordinatorless::ticket::{Ticket, TicketError};
use reqwest::Url;

use crate::output::usage;

/// Returns a ticket with only the peers' keys and relays. With `keeps_first`, the peer that made the ticket keeps its
/// addresses. Returns `None` for a text that is no ticket, such as `none`.
///
/// # Errors
/// The ticket cannot be read, so its addresses cannot be removed (exit code 2).
pub fn without_addresses(text: &str, keeps_first: bool) -> Result<Option<Ticket>> {
    let mut ticket = match text.parse::<Ticket>() {
        Ok(ticket) => ticket,
        Err(TicketError::NotATicket { .. }) if !text.to_lowercase().contains("murmur2") => return Ok(None),
        Err(error) => return Err(usage(format!("--ticket: {error}"))),
    };
    let hidden = &mut ticket.peers[usize::from(keeps_first)..];
    let addresses: Vec<IpAddr> = hidden
        .iter()
        .flat_map(|peer| &peer.direct)
        .map(|address| address.ip())
        .collect();
    for peer in hidden {
        peer.direct.clear();
        // A member may run the relay on its own machine.
        peer.relay
            .take_if(|relay| ip_of(relay).is_some_and(|ip| !ip.is_loopback() && addresses.contains(&ip)));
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
            ],
        };
        let text = ticket.to_string();
        let left = |keeps_first| -> Vec<(usize, bool)> {
            let published = without_addresses(&text, keeps_first).unwrap().unwrap().to_string();
            let peers = published.parse::<Ticket>().unwrap().peers;
            peers
                .iter()
                .map(|peer| (peer.direct.len(), peer.relay.is_some()))
                .collect()
        };
        assert_eq!(left(false), [(0, true), (0, false)]);
        assert_eq!(left(true), [(1, true), (0, false)]);
        assert!(without_addresses("none", false).unwrap().is_none());
        for unreadable in [&text[..text.len() - 3], &format!("murmur join {text}")] {
            assert!(without_addresses(unreadable, false).is_err());
        }
    }
}
