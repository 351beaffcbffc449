//! Tells addresses of the internet from those of private networks.

use std::net::IpAddr;

/// Kinds of networks whose addresses cannot be reached from the internet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Network {
    Loopback,
    /// 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 and fc00::/7.
    Private,
    /// 100.64.0.0/10, which internet providers (carrier-grade NAT) and overlay networks use.
    Shared,
    LinkLocal,
    /// Addresses that belong to no single machine: broadcast, multicast, unspecified.
    Nobody,
}

/// The kind of network that an address belongs to, or `None` for the internet.
pub(super) fn network(ip: IpAddr) -> Option<Network> {
    match ip.to_canonical() {
        IpAddr::V4(ip) => match ip.octets() {
            [127, ..] => Some(Network::Loopback),
            [100, 64..=127, ..] => Some(Network::Shared),
            [169, 254, ..] => Some(Network::LinkLocal),
            _ if ip.is_private() => Some(Network::Private),
            [0, ..] | [224..=255, ..] => Some(Network::Nobody),
            _ => None,
        },
        IpAddr::V6(ip) if ip.is_loopback() => Some(Network::Loopback),
        IpAddr::V6(ip) if ip.is_unique_local() => Some(Network::Private),
        IpAddr::V6(ip) if ip.is_unicast_link_local() => Some(Network::LinkLocal),
        IpAddr::V6(ip) if ip.is_multicast() || ip.is_unspecified() => Some(Network::Nobody),
        IpAddr::V6(_) => None,
    }
}
