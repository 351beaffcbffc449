//! `owners.json`: a validator's invitations to the owners of further validators, until the run has named these.
//!
//! Such an invitation is an ordinary pass, and gives no vote. The chain shows who has taken its seats, and an amendment names them.

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::config::RunConfig;
use coordinatorless::names::Names;
use coordinatorless::pass::{Invitation, Refusal};
use coordinatorless::ticket::{self, Ticket};
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::names::label;
use crate::peer_dir::{PeerDir, read_whole};

const FILE: &str = "owners.json";

#[derive(Default, Serialize, Deserialize)]
pub struct Owners {
    /// The number of validators that the run has once all owners are named.
    validators: usize,
    /// The keys of all passes.
    passes: Vec<PeerId>,
    /// The ticket with the newest pass, which is a secret.
    ticket: Option<String>,
}

impl Owners {
    /// The wish of a founder for so many validators. Its peer signs the pass once it has a ticket.
    pub fn planned(validators: usize) -> Self {
        Self {
            validators,
            ..Self::default()
        }
    }

    /// Returns `None` if the file is missing or damaged.
    pub fn read(dir: &PeerDir) -> Option<Self> {
        serde_json::from_slice(&read_whole(&dir.path().join(FILE)).ok()?).ok()
    }

    /// # Errors
    /// The disk fails.
    pub fn write(&self, dir: &PeerDir) -> Result<()> {
        dir.write_secret(FILE, &serde_json::to_string(self)?)
    }

    /// # Errors
    /// The disk fails.
    pub fn remove(dir: &PeerDir) -> Result<()> {
        let path = dir.path().join(FILE);
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// Adds a pass. The run then awaits its holders, and those that have taken an earlier one.
    pub fn add(&mut self, ticket: &Ticket, invitation: &Invitation, chain: &ChainState, config: &RunConfig) {
        let pass = invitation.pass();
        self.validators = count(chain) + self.candidates(chain, config).len() + pass.terms.seats as usize;
        self.passes.push(pass.key);
        self.ticket = Some(ticket.with_pass(invitation));
    }

    pub fn newest(&self) -> Option<Invitation> {
        ticket::read(self.ticket.as_deref()?).ok()?.1
    }

    /// The number of owners that the run has yet to name.
    pub fn awaited(&self, chain: &ChainState) -> usize {
        self.validators.saturating_sub(count(chain))
    }

    /// The members that have taken a pass and are no validators yet, unless the run has barred that pass.
    pub fn candidates(&self, chain: &ChainState, config: &RunConfig) -> Vec<PeerId> {
        let settings = chain.typed_settings(config);
        let passes = self.passes.iter().filter(|key| !settings.steering.barred.contains(key));
        let guests = passes.flat_map(|key| chain.guests.of_pass(*key));
        guests
            .filter(|id| chain.is_active(id) && !chain.is_validator(id))
            .collect()
    }

    /// Says why the newest pass admits nobody any more.
    pub fn refusal(&self, chain: &ChainState, config: &RunConfig) -> Option<Refusal> {
        let (invitation, list) = (self.newest()?, chain.guests.passes(chain.view(config))?);
        let expired = invitation.pass().has_expired().then_some(Refusal::Expired);
        list.check_pass(invitation.pass()).err().or(expired)
    }

    /// Whether the run has named the owners. They may have replaced other validators.
    pub fn are_named(&self, chain: &ChainState, config: &RunConfig) -> bool {
        let mut guests = self.passes.iter().flat_map(|key| chain.guests.of_pass(*key));
        let is_used_up = self.refusal(chain, config) == Some(Refusal::UsedUp);
        self.awaited(chain) == 0 || (is_used_up && guests.all(|id| chain.is_validator(&id)))
    }
}

fn count(chain: &ChainState) -> usize {
    chain.validators().map_or(0, |all| all.count())
}

/// Lists members with the names that the peer in `dir` has heard.
pub fn in_words(members: &[PeerId], dir: &PeerDir) -> String {
    let names = Names::read(dir.path());
    Vec::from_iter(members.iter().map(|id| label(*id, names.get(id)))).join(", ")
}
