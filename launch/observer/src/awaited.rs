//! The members for whose votes an amendment waits.

use std::collections::BTreeMap;

use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use serde::{Deserialize, Serialize};

use crate::output::count;

/// A sentence names at most this many members.
const NAMED: usize = 3;

/// A member for which an amendment waits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AwaitedMember {
    id: PeerId,
    /// The member's part of the weight that decides, from 0 to 1.
    share: f64,
    pub is_absent: bool,
    /// Whether the amendment makes the member a validator, and so needs its yes whatever the others vote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_nominee: bool,
}

/// Returns the members for whose `ballots` an amendment waits, the heaviest first. `alive` are the members that this peer hears.
pub fn of_amendment(
    chain: &ChainState,
    config: &RunConfig,
    amendment: &Amendment,
    ballots: &BTreeMap<PeerId, bool>,
    alive: &[PeerId],
) -> Vec<AwaitedMember> {
    let (part, of) = chain.deciders(config).majority();
    let mut shares = BTreeMap::new();
    for group in chain.deciders(config).groups(amendment) {
        let weight = |ballot: Option<&bool>| -> u128 {
            let members = group.iter().filter(|(id, _)| ballots.get(id) == ballot);
            members.map(|(_, weight)| u128::from(*weight)).sum()
        };
        let (yes, undecided) = (weight(Some(&true)), weight(None));
        let total = yes + undecided + weight(Some(&false));
        let passes = |weight: u128| weight * u128::from(of) > total * u128::from(part);
        if !passes(yes + undecided) {
            return Vec::new();
        }
        if !passes(yes) {
            let awaited = group.iter().filter(|(id, _)| !ballots.contains_key(id));
            shares.extend(awaited.map(|(id, weight)| (*id, *weight as f64 / total as f64)));
        }
    }
    let nominees = chain.validators().map_or_else(Vec::new, |all| all.nominees(amendment));
    heaviest_first(shares.into_iter().map(|(id, share)| {
        let is_absent = !alive.contains(&id);
        AwaitedMember {
            id,
            share,
            is_absent,
            is_nominee: nominees.contains(&id),
        }
    }))
}

fn heaviest_first(members: impl Iterator<Item = AwaitedMember>) -> Vec<AwaitedMember> {
    let mut members: Vec<AwaitedMember> = members.collect();
    members.sort_by(|one, other| other.share.total_cmp(&one.share));
    members
}

/// Names the heaviest of these members, each with its share.
fn in_words(awaited: &[AwaitedMember]) -> String {
    let describe = |member: &AwaitedMember| {
        let absence = if member.is_absent { ", absent" } else { "" };
        let who = member.id.short();
        match member.is_nominee {
            true => format!("{who}, a new validator{absence}"),
            false => format!("{who}, with {:.0}% of the weight{absence}", 100.0 * member.share),
        }
    };
    let mut words: Vec<String> = awaited.iter().take(NAMED).map(describe).collect();
    if awaited.len() > NAMED {
        words.push(format!(
            "and {}",
            count((awaited.len() - NAMED) as u64, "further member")
        ));
    }
    words.join("; ")
}

/// Says for whom an amendment waits, and what ends the wait sooner.
pub fn ballots_in_words(awaited: &[AwaitedMember]) -> Option<String> {
    let advice = if awaited.iter().any(|member| member.is_absent) {
        " To end the wait sooner, ask them to run `murmur join` and to vote."
    } else {
        ""
    };
    (!awaited.is_empty()).then(|| format!("It waits for {}.{advice}", in_words(awaited)))
}
