//! The two kinds of run. Each has its own state, and its own rule for the votes.

use rkyv::{Archive, Deserialize, Serialize};

use super::friends::{Contested, Friends};
use super::validators::Validators;
use crate::config::RunConfig;

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub enum Authority {
    /// The members that are online decide, by their recent work.
    Friends(Friends),
    /// The members that the run's settings name decide.
    Validators(Validators),
}

impl Authority {
    pub(super) fn genesis(config: &RunConfig) -> Self {
        match &config.to_typed().steering.validators[..] {
            [] => Self::Friends(Friends::default()),
            list => Self::Validators(Validators::new(list)),
        }
    }

    pub fn friends(&self) -> Option<&Friends> {
        match self {
            Self::Friends(friends) => Some(friends),
            Self::Validators(_) => None,
        }
    }

    pub fn validators(&self) -> Option<&Validators> {
        match self {
            Self::Friends(_) => None,
            Self::Validators(validators) => Some(validators),
        }
    }

    /// Set while other members may have continued the run elsewhere. Points earned in this time are contested: their
    /// payout is not final (R21).
    pub fn contested(&self) -> Option<&Contested> {
        self.friends()?.contested()
    }
}
