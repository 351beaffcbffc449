//! The parts of a peer with which it takes part in amendments.

use std::sync::Arc;

use coordinatorless::net::Net;
use coordinatorless::node::Steering;
use coordinatorless::store::Store;
use coordinatorless::types::PeerId;
use coordinatorless::wire::Keys;
use observer::amendments::AmendmentEvent;
use observer::peer_dir::PeerDir;
use tokio::sync::mpsc;

use crate::peer::context::RunContext;

/// Everything that the task needs from the start.
pub struct Setup {
    pub context: Arc<RunContext>,
    pub dir: PeerDir,
    pub keys: Keys,
    pub store: Arc<Store>,
    pub net: Net,
    pub steering: Steering,
    /// The keys whose votes this peer follows. `None`: the run's stewards.
    pub follows: Option<Vec<PeerId>>,
    /// Sends events to the reporter.
    pub events: mpsc::Sender<AmendmentEvent>,
}
