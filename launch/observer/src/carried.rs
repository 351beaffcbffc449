//! The points that a successor run carries over from its predecessors: the file `carried.json`.
//!
//! `run.toml` names the file's hash, and new members download it. Carried points are no part of the successor's ledger.
//! So no statement contains them, and no sponsor of the successor pays for them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use coordinatorless::chain::ledger::Ledger;
use coordinatorless::config::Predecessor;
use coordinatorless::evm::Address;
use coordinatorless::journal::Balances;
use coordinatorless::notice::printable;
use coordinatorless::types::{Hash, PeerId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::output::{count, describe, thousands};
use crate::peer_dir::PeerDir;

/// The file's name in a peer's directory.
pub const FILE: &str = "carried.json";
/// The longest file that a new member downloads. It has room for 400,000 members.
pub const MAX_BYTES: u64 = 80 << 20;

/// The points of each member in a run's predecessors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried(BTreeMap<PeerId, Share>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Share {
    /// The final points.
    points: u64,
    /// The points that were not final when their run handed over. They count as credit for the model, as in that run's exports.
    #[serde(default, skip_serializing_if = "is_zero")]
    provisional: u64,
    /// The member's last payout address; may be empty.
    address: String,
}

fn is_zero(points: &u64) -> bool {
    *points == 0
}

impl Share {
    fn all_points(&self) -> u64 {
        self.points.saturating_add(self.provisional)
    }
}

impl Carried {
    pub fn path(dir: &PeerDir) -> PathBuf {
        dir.path().join(FILE)
    }

    /// Reads the points that the run in `dir` has carried over from `predecessor`.
    ///
    /// # Errors
    /// The file is missing or was changed.
    pub fn read(dir: &PeerDir, predecessor: &Predecessor) -> Result<Self> {
        let path = Self::path(dir);
        let read = || {
            let bytes = fs::read(&path)?;
            ensure!(Hash::of(&bytes) == predecessor.points, "run.toml names another file");
            Ok(serde_json::from_slice(&bytes)?)
        };
        read().with_context(|| {
            format!(
                "{} should have the points of this run's predecessor, and cannot be used; copy it from another member",
                path.display()
            )
        })
    }

    /// Returns the predecessor of the run in `dir` with its points, or `None` if the run has none. Only warns of a
    /// damaged file, because the run's own points do not depend on it.
    pub fn of(dir: &PeerDir) -> Option<(Predecessor, Self)> {
        let predecessor = dir.run_config().ok()?.predecessor()?;
        let read = Self::read(dir, &predecessor).inspect_err(|error| tracing::warn!("{}", describe(error)));
        Some((predecessor, read.ok()?))
    }

    /// Adds the points of a run that hands over.
    pub fn add(&mut self, ledger: &Ledger) {
        let narrow = |points: u128| u64::try_from(points).unwrap_or(u64::MAX);
        for account in ledger.accounts() {
            let provisional = account.provisional_points().saturating_add(account.contested);
            if account.final_points() == 0 && provisional == 0 {
                continue;
            }
            let share = self.0.entry(account.id).or_default();
            share.points = share.points.saturating_add(narrow(account.final_points()));
            share.provisional = share.provisional.saturating_add(narrow(provisional));
            if !account.address.is_empty() {
                share.address.clone_from(&account.address);
            } else if account.signer != Address::default() {
                share.address = account.signer.to_string();
            }
        }
    }

    /// Returns these points without the provisional ones.
    pub(crate) fn only_final(&self) -> Self {
        let mut shares = self.0.clone();
        shares.retain(|_, share| share.points > 0);
        shares.values_mut().for_each(|share| share.provisional = 0);
        Self(shares)
    }

    /// Adds these points to a copy of the successor's balances, for a list of all who have built its model.
    pub fn credit(&self, balances: &mut Balances) {
        for (id, share) in &self.0 {
            let account = balances.accounts.entry(*id).or_default();
            account.vested = account.vested.saturating_add(share.all_points().into());
            if account.address.is_empty() && account.signer == Address::default() {
                account.address = printable(&share.address);
            }
        }
    }

    /// Returns the content of the file.
    pub fn to_bytes(&self) -> Vec<u8> {
        // JSON can express texts and integers, so this cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn members(&self) -> impl ExactSizeIterator<Item = PeerId> + '_ {
        self.0.keys().copied()
    }

    /// Returns the final points of a member.
    pub fn points_of(&self, member: &PeerId) -> u64 {
        self.0.get(member).map_or(0, |share| share.points)
    }

    /// Says how many points and members there are, such as "1,200 final points of 3 members".
    pub fn in_words(&self) -> String {
        let (points, members) = (count(self.total(), "final point"), count(self.0.len() as u64, "member"));
        match self.provisional() {
            0 => format!("{points} of {members}"),
            more => format!("{points} and {} of {members}", count(more, "provisional point")),
        }
    }

    fn provisional(&self) -> u64 {
        self.0
            .values()
            .fold(0, |sum, share| sum.saturating_add(share.provisional))
    }

    fn total(&self) -> u64 {
        self.0.values().fold(0, |sum, share| sum.saturating_add(share.points))
    }

    /// Returns the field `predecessor` of `murmur ledger show --json`.
    pub fn to_json(&self, predecessor: &Predecessor) -> Value {
        let member = |(id, share): (&PeerId, &Share)| json!({"id": id, "points": share.points, "provisional": share.provisional, "address": share.address});
        let members: Vec<Value> = self.0.iter().map(member).collect();
        json!({
            "run": predecessor.run, "round": predecessor.round, "record": predecessor.record, "tokens": predecessor.tokens,
            "points": self.total(), "provisional": self.provisional(), "members": members,
        })
    }

    /// Prints the part of `murmur ledger show` about the predecessor.
    pub fn print(&self, predecessor: &Predecessor) {
        println!(
            "\nCarried over from the run {} after {}: {}. Payouts of this run do not count them.",
            predecessor.run.short(),
            count(predecessor.trained_rounds, "trained round"),
            self.in_words()
        );
        let mut shares: Vec<_> = self.0.iter().collect();
        shares.sort_by_key(|(_, share)| Reverse(share.all_points()));
        for (id, share) in shares {
            let (points, address) = (thousands(share.all_points()), printable(&share.address));
            println!("{}", format!("  {}  {points:>12}  {address}", id.short()).trim_end());
        }
    }
}
