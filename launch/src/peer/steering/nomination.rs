//! A member's way into the list of validators: it consents by itself if its user has accepted the duties, and then keeps all records.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::protocol::OpenAmendment as Open;
use coordinatorless::types::{Hash, PeerId};
use observer::output::Progress;
use observer::peer_dir::OwnSettings;

use super::setup::Setup;
use crate::peer::archive;

pub struct Nomination {
    accepts_duties: bool,
    is_seated: bool,
}

impl Nomination {
    pub fn new(setup: &Setup) -> Self {
        Self {
            accepts_duties: setup.dir.own_settings().is_ok_and(|local| local.accepts_duties),
            is_seated: false,
        }
    }

    /// Returns the amendments to which this peer consents.
    ///
    /// # Errors
    /// The disk fails.
    pub fn update(&mut self, setup: &Setup, chain: &ChainState, open: &[Open]) -> Result<Vec<Hash>> {
        let me = setup.keys.id();
        if !self.is_seated && chain.is_validator(&me) {
            self.take_seat(setup)?;
        }
        let consents = |one: &&Open| self.accepts_duties && only_seats(&one.amendment, chain, &me);
        Ok(open.iter().filter(consents).map(|one| one.id).collect())
    }

    /// Uses the consent up, so that a replaced validator is asked again.
    fn take_seat(&mut self, setup: &Setup) -> Result<()> {
        archive::keep_for_validator(&setup.store)?;
        if self.accepts_duties {
            setup.dir.write_own_settings(&OwnSettings {
                accepts_duties: false,
                ..setup.dir.own_settings()?
            })?;
            Progress::new(false).head("This peer is a validator now. Keep it running until the run has ended.");
        }
        (self.accepts_duties, self.is_seated) = (false, true);
        Ok(())
    }
}

/// Whether an amendment adds `member` to the validators, and changes nothing but their list.
fn only_seats(amendment: &Amendment, chain: &ChainState, member: &PeerId) -> bool {
    let is_nominee = chain
        .validators()
        .is_some_and(|all| all.nominees(amendment).contains(member));
    is_nominee && amendment.set.len() == 1 && amendment.restore.is_none()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use coordinatorless::config::steering::keys;

    use super::*;
    use crate::run_file::RunPlan;

    #[test]
    fn the_consent_covers_the_own_seat_and_no_other_change() {
        let plan = RunPlan::parse("validators = ['self']", &[], Path::new("")).unwrap();
        let config = plan.draft().unwrap();
        let (chain, founder, owner) = (ChainState::genesis(&config), config.genesis[0].id, PeerId([9; 32]));
        let mut amendment = Amendment::new(chain.view(&config), founder, String::new());
        amendment.set = vec![(keys::VALIDATORS.to_owned(), format!("['{founder}', '{owner}']"))];
        assert!(only_seats(&amendment, &chain, &owner));
        assert!(!only_seats(&amendment, &chain, &founder));
        assert!(!only_seats(&amendment, &chain, &PeerId([8; 32])));
        amendment.set.push((keys::AUDIT_STEPS.to_owned(), "1000".to_owned()));
        assert!(!only_seats(&amendment, &chain, &owner));
    }
}
