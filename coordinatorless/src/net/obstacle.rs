//! Tells why this peer may have no direct path to another, as far as its own addresses show.

use std::net::IpAddr;

use iroh::EndpointAddr;

use super::reach::default_source;
use super::scope::{Network, network};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The relay has no certificate, so it cannot tell peers their public addresses.
    PlainRelay,
    /// The relay has not told this peer its public address, which needs UDP.
    NoUdp,
    /// This machine's address is from its provider's NAT (100.64.0.0/10).
    ProviderNat,
    /// A router translates this machine's address.
    Router,
    /// This machine has a public address, so the obstacle is a firewall, or on the other side.
    Unknown,
}

impl Obstacle {
    pub(super) fn of(own: &EndpointAddr) -> Self {
        Self::with_source(own, default_source())
    }

    /// `source` is the IPv4 address from which this machine sends to the internet.
    fn with_source(own: &EndpointAddr, source: Option<IpAddr>) -> Self {
        let knows_public = own.ip_addrs().any(|at| network(at.ip()).is_none());
        match source.and_then(network) {
            _ if own.relay_urls().any(|relay| relay.scheme() != "https") => Self::PlainRelay,
            _ if !knows_public => Self::NoUdp,
            Some(Network::Shared) => Self::ProviderNat,
            Some(_) => Self::Router,
            None => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use iroh::{SecretKey, TransportAddr};

    use super::*;

    #[test]
    fn the_own_addresses_show_the_obstacle() {
        // The first address is that of the default route.
        for (scheme, addresses, expected) in [
            ("http", "192.168.1.2", Obstacle::PlainRelay),
            ("https", "192.168.1.2", Obstacle::NoUdp),
            ("https", "100.71.13.2 172.17.0.1 203.0.113.7", Obstacle::ProviderNat),
            ("https", "192.168.1.2 100.101.3.4 203.0.113.7", Obstacle::Router),
            ("https", "203.0.113.7 172.17.0.1", Obstacle::Unknown),
        ] {
            let ips: Vec<IpAddr> = addresses.split(' ').map(|ip| ip.parse().unwrap()).collect();
            let direct = ips.iter().map(|ip| TransportAddr::Ip(SocketAddr::new(*ip, 4000)));
            let own = EndpointAddr::from_parts(SecretKey::from_bytes(&[1; 32]).public(), direct)
                .with_relay_url(format!("{scheme}://relay.example.org").parse().unwrap());
            assert_eq!(Obstacle::with_source(&own, Some(ips[0])), expected, "{addresses}");
        }
    }
}
