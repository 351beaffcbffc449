//! Tells the user how this peer's traffic flows: through a relay or directly, and how far a long download has come.

use coordinatorless::net::{Net, Obstacle};
use coordinatorless::types::Hash;
use observer::output::{Progress, count};
use observer::peer_dir::OwnSettings;
use observer::relay_limit;

use crate::peer::joining::download::Meter;

pub struct Traffic {
    /// Whether the user has given `--public-address`.
    has_forwarded: bool,
    /// The last long download.
    download: Option<(Hash, Meter)>,
    /// The worst path that the user was told of.
    told: Path,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    #[default]
    Direct,
    Relayed,
    RateLimited,
}

impl Traffic {
    pub fn new(local: &OwnSettings) -> Self {
        Self {
            has_forwarded: local.public_address.is_some_and(|address| address.0.is_some()),
            download: None,
            told: Path::default(),
        }
    }

    /// Shows the progress of the longest download, such as that of a snapshot.
    pub async fn show_download(&mut self, net: &Net, progress: &Progress) {
        let Some((len, hash)) = net.longest_download() else {
            return;
        };
        let held = net.held(hash).await;
        match &mut self.download {
            Some((shown, meter)) if *shown == hash => meter.show(held, progress),
            other => *other = Some((hash, Meter::new(held, len))),
        }
    }

    /// If members are reached only through a relay, returns sentences that say so, and whether they are news.
    pub fn detour(&mut self, net: &Net) -> Option<(String, bool)> {
        let members = net.members();
        let relayed = net.relayed().into_iter().filter(|peer| members.contains(peer)).count();
        if relayed == 0 {
            return None;
        }
        let (path, slower) = match relay_limit::was_reached() {
            true => (
                Path::RateLimited,
                " and rate-limited: the relay has slowed this peer down, so votes wait behind updates. Set --max-upload below the relay's rate",
            ),
            false => (Path::Relayed, ", which is slower"),
        };
        let is_news = path > self.told;
        self.told = self.told.max(path);
        let text = format!(
            "The path to {} is relayed{slower}. {}",
            count(relayed as u64, "member"),
            advice(net.obstacle(), self.has_forwarded)
        );
        Some((text, is_news))
    }
}

/// Says what gives this peer a direct path.
fn advice(obstacle: Obstacle, has_forwarded: bool) -> &'static str {
    match obstacle {
        Obstacle::PlainRelay => "For a direct path, the run needs a relay with a certificate.",
        Obstacle::NoUdp => "This network seems to block UDP. For a direct path, allow UDP in its firewall.",
        Obstacle::ProviderNat => {
            "Your provider shares one public address among its customers (carrier-grade NAT), so nobody can dial this computer. For a direct path, the other member needs a public address or an open port, or both of you need IPv6."
        }
        Obstacle::Router if has_forwarded => {
            "Check that your router passes UDP from --public-address to the port of --bind. If it does, your provider's NAT or the other member's network is in the way."
        }
        Obstacle::Router => {
            "For a direct path, forward a port in your router and name it with --public-address. If the router's own address is not public, your provider's NAT is in the way, and the other member has to do that."
        }
        Obstacle::Unknown => {
            "This computer has a public address. For a direct path, its firewall must let UDP in at this peer's port, and the other member's network must let UDP out."
        }
    }
}
