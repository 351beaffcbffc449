//! The roles that a run's settings give to keys. Anybody can take any name, so only these tell who is who.

use std::collections::BTreeMap;

use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Role {
    Validator,
    Steward,
    Founder,
}

impl Role {
    fn word(self) -> &'static str {
        match self {
            Self::Validator => "validator",
            Self::Steward => "steward",
            Self::Founder => "founder",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roles(BTreeMap<PeerId, Vec<Role>>);

impl Roles {
    /// `config` has the settings in force.
    pub fn of(config: &RunConfig) -> Self {
        let steering = config.to_typed().steering;
        let founders = config.genesis.iter().map(|founder| founder.id).collect();
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (role, ids) in [
            (Role::Validator, steering.validators),
            (Role::Steward, steering.stewards),
            (Role::Founder, founders),
        ] {
            ids.into_iter().for_each(|id| all.entry(id).or_default().push(role));
        }
        Self(all)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn validators(&self) -> impl Iterator<Item = PeerId> {
        let meant = self.0.iter().filter(|(_, roles)| roles.contains(&Role::Validator));
        meant.map(|(id, _)| *id)
    }

    /// Names a key's roles. A key without any gets a word too, so that its name never stands in the place of a role.
    pub fn in_words(&self, id: &PeerId) -> String {
        match self.0.get(id) {
            Some(roles) => Vec::from_iter(roles.iter().map(|role| role.word())).join(","),
            None => "member".to_owned(),
        }
    }
}
