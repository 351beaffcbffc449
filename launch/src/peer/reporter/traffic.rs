//! Tells the user how this peer's traffic flows: through a relay or directly, and how far a long download has come.

use coordinatorless::net::Net;
use coordinatorless::types::Hash;
use observer::output::{Progress, count};
use observer::relay_limit;

use crate::peer::joining::download::Meter;

#[derive(Default)]
pub struct Traffic {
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
            "The path to {} is relayed{slower}. For a direct path, allow UDP and use a relay with a certificate, or forward a port and name it with --public-address.",
            count(relayed as u64, "member")
        );
        Some((text, is_news))
    }
}
