//! `outlook.json`: how far the run is, which of a peer's points are final, and whether the others need its text.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::Account;
use coordinatorless::chain::vesting;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::output::{count, thousands, time};
use crate::peer_dir::json_file;
use crate::place::Place;
use crate::standing::Standing;
use crate::validators::Margins;

json_file!(Outlook, "outlook.json");

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outlook {
    /// The tokens in the model, and those at which the run ends.
    pub model_tokens: u64,
    pub end_tokens: Option<u64>,
    /// The last round with training, once training is complete. Later rounds only close the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trained_round: Option<u64>,
    /// Whether the records have the run's end. Absent if they do not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ended: bool,
    pub final_points: u64,
    /// Points that are not final yet, and the reason.
    pub waiting_points: u64,
    pub waiting_reason: Option<String>,
    /// Absent until the peer has asked the other members.
    pub text: Option<Copies>,
    /// Whether `murmur rest` works for this peer.
    pub can_rest: bool,
    pub standing: Standing,
    /// Absent in a run without validators, and while the peer does not follow its run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub margins: Option<Margins>,
    /// Present while the run waits for members before its first round.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gathered: Option<Gathered>,
    /// Whether the voters confirm that this peer has the newest records. Absent if they do not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_up_to_date: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gathered {
    pub wanted: u32,
    pub ready: u32,
}

impl Gathered {
    pub fn in_words(self) -> String {
        let Self { wanted, ready } = self;
        format!("The run starts when {wanted} members are ready, and has {ready} so far.")
    }
}

/// The blocks of a run's text, by the members that have them and are online.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copies {
    pub blocks: u64,
    /// Blocks that members rebuild from the text's source. The counts below leave them out.
    #[serde(default)]
    pub streamed: u64,
    /// Blocks that fewer than three members have.
    pub scarce: u64,
    pub only_here: u64,
    /// Blocks that no member reports.
    pub missing: u64,
}

impl Outlook {
    pub fn of(chain: &ChainState, config: &RunConfig, me: &PeerId, place: Place) -> Self {
        let account = chain.ledger.get(me);
        let points = |part: fn(&Account) -> u128| account.map_or(0, part).try_into().unwrap_or(u64::MAX);
        let waiting_points = points(|account| account.provisional_points() + account.contested);
        Self {
            model_tokens: chain.model_tokens(),
            end_tokens: chain.typed_settings(config).end_tokens,
            trained_round: chain
                .view(config)
                .idle_after()
                .filter(|_| chain.is_trained(config))
                .map(|round| round.0),
            has_ended: chain.has_ended(config),
            final_points: points(Account::final_points),
            waiting_points,
            waiting_reason: account
                .filter(|_| waiting_points > 0)
                .map(|account| why_waiting(chain, config, account)),
            standing: Standing::of(chain, config, me, place),
            ..Self::default()
        }
    }

    /// Says how far the run is, if it has an end.
    pub fn progress(&self, tokens_per_sec: f64) -> Option<String> {
        let end = self.end_tokens.filter(|end| *end > 0)?;
        // An amendment that ends a run at once names fewer tokens than the model has.
        if self.model_tokens >= end {
            return Some(format!("100%, with {}", count(self.model_tokens, "token")));
        }
        let left = match end.saturating_sub(self.model_tokens) as f64 / tokens_per_sec {
            secs if secs.is_normal() => format!(", about {} left", time(secs.ceil())),
            _ => String::new(),
        };
        let percent = 100 * u128::from(self.model_tokens) / u128::from(end);
        Some(format!("{percent}% of {} tokens{left}", thousands(end)))
    }

    pub fn points(&self) -> String {
        let waiting = self
            .waiting_reason
            .as_ref()
            .map(|why| format!(", {} not yet: {why}", thousands(self.waiting_points)));
        format!("{} final{}", thousands(self.final_points), waiting.unwrap_or_default())
    }
}

fn why_waiting(chain: &ChainState, config: &RunConfig, account: &Account) -> String {
    let missing = vesting::needed_proofs(chain.view(config), account).saturating_sub(account.proofs);
    let batches = vesting::missing_batches(chain.view(config), account);
    if chain.authority.contested().is_some() {
        "members with at most half of the votes went on alone, and their points wait until the others are back"
            .to_owned()
    } else if missing > 0 {
        format!(
            "they need up to {} of this peer's work",
            count(missing, "more matching audit")
        )
    } else if batches > 0 {
        format!(
            "this run has so many accounts that it keeps a new one only after more work. Train on {batches} more batches before a long break, or the points are lost"
        )
    } else {
        let rounds = count(config.rewards.vesting_rounds, "round");
        format!("a cheat would lose them, so they wait for {rounds} or until the run ends")
    }
}

impl Copies {
    /// Says whether the run can do without a peer that has this share of the `votes`.
    pub fn in_words(&self, votes: f64, has_validators: bool) -> String {
        let part = |blocks: u64| format!("{} of {}", thousands(blocks), count(self.blocks, "block"));
        let text = match *self {
            Self { only_here: 1.., .. } => {
                return format!(
                    "only this computer has {} of the text; keep it on, unless a mirror has them",
                    part(self.only_here)
                );
            }
            Self { missing: 1.., .. } => format!("no member that is online reports {} of the text", part(self.missing)),
            Self { streamed: 1.., .. } => "members fetch the text from its source".to_owned(),
            Self { scarce: 1.., .. } => format!(
                "others have all of the text, {} on fewer than three computers",
                part(self.scarce)
            ),
            _ => "three members have each block of the text".to_owned(),
        };
        if has_validators && votes > 0.0 {
            return format!("{text}; keep this peer on, because the run counts on each validator");
        }
        // A hand-over needs heirs with more than a fifth of the votes.
        match votes < 0.8 {
            true => format!("{text}; you may stop this peer with Ctrl-C and switch off"),
            false => format!(
                "{text}; keep this peer on until the others have more than a fifth of the votes. In a new run among friends, a peer with --no-training can take them too"
            ),
        }
    }
}
