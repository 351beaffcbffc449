//! The page's audience, and whether it may join the run.
//!
//! The text of a run is for the people who may join it, and so is all that quotes it or names its sources.

use crate::peer_view::PeerView;

/// The value of `inviters` in a run that needs no invitations.
pub const NO_INVITERS: &str = "[]";

/// The people who can open the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The peer's user, who knows the secret in the page's address.
    Owner,
    /// Everybody. Visitors may join an open run, and with `invites` also a run among friends.
    Public { invites: bool },
}

/// The people whom a run admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Open,
    Friends,
    Private,
    /// The peer's files do not say it yet.
    Unknown,
}

impl Admission {
    /// `first_inviters` is the list in `run.toml`, once that is read.
    pub fn of(peer: &PeerView, first_inviters: Option<&str>) -> Self {
        let mut changes = peer.amendments.passed.iter().flat_map(|passed| &passed.motion.changes);
        let amended = changes.rfind(|change| change.key == "inviters");
        let inviters = amended.map(|change| change.new.as_deref().unwrap_or(NO_INVITERS));
        match inviters.or(first_inviters) {
            _ if peer.outlook.as_ref().is_some_and(|outlook| outlook.standing.is_open) => Self::Open,
            Some(NO_INVITERS) => Self::Friends,
            Some(_) => Self::Private,
            None => Self::Unknown,
        }
    }

    /// Returns whether an audience may get the run's ticket, and see its text.
    pub fn includes(self, audience: Audience) -> bool {
        match audience {
            Audience::Owner => true,
            Audience::Public { invites } => self == Self::Open || (invites && self == Self::Friends),
        }
    }
}
