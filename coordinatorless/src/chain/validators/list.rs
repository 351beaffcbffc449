//! How the list of validators changes.
//!
//! A change needs more than two thirds of the present validators, and a yes from each new one. That yes shows that somebody has the
//! key and runs a peer with it. A wrong id could otherwise stop the run for ever.

use super::Validators;
use crate::chain::steering::amendments::Amendment;
use crate::chain::view::RunView;
use crate::config::TypedSettings;
use crate::config::steering::{keys, read_value};
use crate::types::PeerId;

impl Validators {
    /// The keys that an amendment would add to the list.
    pub fn nominees(&self, amendment: &Amendment) -> Vec<PeerId> {
        let text = amendment.set.iter().find(|(key, _)| key == keys::VALIDATORS);
        let list = text.and_then(|(_, text)| read_value(text).ok()??.try_into().ok());
        let mut list: Vec<PeerId> = list.unwrap_or_default();
        list.retain(|id| !self.list.contains(id));
        list
    }

    /// Refuses an amendment after which the validators could not decide. `amended` are the settings that it would give.
    pub(in crate::chain) fn check_amendment(
        &self,
        run: RunView<'_>,
        amendment: &Amendment,
        amended: &TypedSettings,
    ) -> Result<(), String> {
        if amended.steering.validators.is_empty() {
            return Err("a run with validators keeps at least one".to_owned());
        }
        match self.nominees(amendment).iter().find(|id| !run.members.is_active(id)) {
            Some(id) => Err(format!(
                "{} is no member now, so it cannot become a validator. Check the id, and let its peer join first",
                id.short()
            )),
            None => Ok(()),
        }
    }
}
