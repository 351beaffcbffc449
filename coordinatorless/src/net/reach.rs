//! Decides which private addresses of another peer are worth a packet.
//!
//! A peer names all its addresses, also those of its home network and of Docker's bridge. From another network, packets to
//! them follow the default route. A hoster takes that for a scan, and locks the server. So a private address is used only
//! in these cases:
//!
//! | the route to the address | is used |
//! |---|---|
//! | another one than the default route, as to an overlay network or a second card | always |
//! | the default route, from a public address | never |
//! | the default route, from a private address | in this peer's subnet, or unless the other peer is known to be elsewhere |
//!
//! The address book adds the addresses at which a peer has answered, and those of a ticket that names no other way.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use iroh::{EndpointAddr, TransportAddr};

use super::scope::{Network, network};

/// Addresses that are reserved for documentation. Only the default routes lead to them.
const ANYWHERE: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(192, 0, 2, 1),
    Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1),
);

/// Returns the own address from which this machine would send to `to`, or `None` without a route. Sends nothing.
fn source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the IPv4 address from which this machine sends to the internet.
pub(super) fn default_source() -> Option<IpAddr> {
    source(ANYWHERE.0.into())
}

/// Removes the private addresses that cannot be reached from here.
pub(super) fn reachable(mut addr: EndpointAddr, is_elsewhere: bool) -> EndpointAddr {
    addr.addrs.retain(|one| match one {
        TransportAddr::Ip(at) => may_reach(at.ip().to_canonical(), is_elsewhere, source),
        _ => true,
    });
    addr
}

fn may_reach(to: IpAddr, is_elsewhere: bool, source: impl Fn(IpAddr) -> Option<IpAddr>) -> bool {
    if matches!(network(to), None | Some(Network::Loopback)) {
        return true;
    }
    // Without a route, no packet leaves this machine.
    let Some(from) = source(to) else { return true };
    let anywhere = if to.is_ipv4() {
        ANYWHERE.0.into()
    } else {
        ANYWHERE.1.into()
    };
    if source(anywhere) != Some(from) {
        return true;
    }
    network(from).is_some() && (!is_elsewhere || are_in_one_subnet(from, to))
}

/// Assumes the usual size of a subnet.
fn are_in_one_subnet(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.octets()[..3] == other.octets()[..3],
        (IpAddr::V6(one), IpAddr::V6(other)) => one.segments()[..4] == other.segments()[..4],
        _ => false,
    }
}

/// Returns the public IPv4 addresses. Machines of one home share theirs, which does not hold for IPv6.
pub(super) fn public_ipv4<'a>(all: impl IntoIterator<Item = &'a SocketAddr>) -> Vec<IpAddr> {
    let ips = all.into_iter().map(|at| at.ip().to_canonical());
    ips.filter(|ip| ip.is_ipv4() && network(*ip).is_none()).collect()
}

/// Returns whether another peer is behind another router than this one, whose public addresses are `own`. `reached` is the
/// peer's address in the last direct connection.
pub(super) fn is_elsewhere(own: &[IpAddr], peer: &EndpointAddr, reached: Option<SocketAddr>) -> bool {
    let (stated, proven) = (public_ipv4(peer.ip_addrs()), public_ipv4(&reached));
    let shares_router = stated.iter().chain(&proven).any(|ip| own.contains(ip));
    // A peer that knows no public address of its own may have no way to the other's.
    let has_other_way = !proven.is_empty() || (!own.is_empty() && !stated.is_empty());
    has_other_way && !shares_router
}

/// Returns whether private addresses are the only way to a peer. If the user names such a peer, they are tried in any case.
pub(super) fn is_only_private(peer: &EndpointAddr, uses_relay: bool) -> bool {
    public_ipv4(peer.ip_addrs()).is_empty() && !(uses_relay && peer.relay_urls().next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine's routes: the beginning of a destination and the source. The empty beginning is the default route.
    type Routes = &'static [(&'static str, &'static str)];

    const SERVER: Routes = &[
        ("172.17.", "172.17.0.1"),
        ("100.101.", "100.99.0.5"),
        ("", "203.0.113.7"),
    ];
    const CONTAINER: Routes = &[("", "172.17.0.2")];
    const HOME: Routes = &[("10.147.", "10.147.17.3"), ("", "192.168.1.5")];
    const WITHOUT_INTERNET: Routes = &[("10.", "10.1.0.2")];

    #[test]
    fn private_addresses_are_tried_in_own_networks_and_not_on_the_internet() {
        for (routes, to, when_near, when_elsewhere) in [
            (SERVER, "198.51.100.1", true, true),
            (SERVER, "192.168.7.2", false, false),
            (SERVER, "172.18.0.1", false, false),
            (SERVER, "100.70.0.9", false, false),
            (SERVER, "172.17.0.2", true, true),
            (SERVER, "100.101.3.4", true, true),
            (CONTAINER, "192.168.7.2", true, false),
            (HOME, "192.168.1.9", true, true),
            (HOME, "192.168.2.9", true, false),
            (HOME, "10.147.20.1", true, true),
            (HOME, "127.0.0.1", true, true),
            (WITHOUT_INTERNET, "10.2.0.7", true, true),
        ] {
            let source = |to: IpAddr| {
                let route = routes.iter().find(|route| to.to_string().starts_with(route.0))?;
                route.1.parse().ok()
            };
            let found = [false, true].map(|is_elsewhere| may_reach(to.parse().unwrap(), is_elsewhere, source));
            assert_eq!(found, [when_near, when_elsewhere], "{to} with {routes:?}");
        }
    }

    fn peer(addresses: &[&str]) -> EndpointAddr {
        let addrs = addresses.iter().map(|at| TransportAddr::Ip(at.parse().unwrap()));
        EndpointAddr::from_parts(iroh::SecretKey::from_bytes(&[1; 32]).public(), addrs)
    }

    #[test]
    fn a_peer_is_elsewhere_only_if_another_public_address_leads_to_it() {
        let own = ["203.0.113.7".parse().unwrap()];
        let [hidden, far, near] = ["10.0.0.2:1", "198.51.100.1:1", "203.0.113.7:2"].map(|at| peer(&["10.0.0.2:1", at]));
        let at = |text: &str| text.parse().ok();
        assert!(is_elsewhere(&own, &far, None));
        assert!(is_elsewhere(&[], &hidden, at("198.51.100.1:1")));
        assert!(!is_elsewhere(&[], &far, None));
        assert!(!is_elsewhere(&own, &near, at("203.0.113.7:2")));
        assert!(!is_elsewhere(&own, &hidden, at("[2001:db8::2]:1")));
    }

    #[test]
    fn a_ticket_without_another_way_is_recognised() {
        let hidden = peer(&["10.0.0.2:1"]);
        let relayed = hidden
            .clone()
            .with_relay_url("https://relay.example.org".parse().unwrap());
        assert!(is_only_private(&hidden, true) && is_only_private(&relayed, false));
        assert!(!is_only_private(&relayed, true) && !is_only_private(&peer(&["10.0.0.2:1", "198.51.100.1:1"]), false));
    }
}
