//! The parts of `status.json` that are computed: averages over the last rounds, the members, and a ticket.

use std::collections::VecDeque;

use coordinatorless::chain::ledger::Ledger;
use coordinatorless::chain::members;
use coordinatorless::config::RunConfig;
use coordinatorless::net::Net;
use coordinatorless::node::{Arrival, Lobby, NodeStatus};
use coordinatorless::ticket::{PeerAddr, Ticket};
use coordinatorless::types::{PeerId, RunId};
use observer::events::MemberStatus;

/// Number of rounds over which speeds are averaged.
const PACE_ROUNDS: usize = 16;
/// A member is idle once so many rounds in a row have counted none of its work.
pub const IDLE_ROUNDS: u32 = 3;
/// Maximum number of peers in a ticket.
const TICKET_PEERS: usize = 8;
/// So many of them may be serving peers that are no members. Anybody can claim to be one, so those that came first count.
const TICKET_SERVERS: usize = 2;

/// Speeds over the last rounds.
#[derive(Default)]
pub struct Averages {
    /// (Unix seconds, counted tokens of the run, this peer's points) after each of the last rounds.
    totals: VecDeque<(f64, u64, u128)>,
    /// (Length in seconds, seconds in which this peer trained) of each of the last rounds.
    busy: VecDeque<(f64, f64)>,
}

impl Averages {
    /// Notes the run's tokens and this peer's points at the time `now` (Unix seconds), if they have changed.
    pub fn add_totals(&mut self, now: f64, tokens: u64, points: u128) {
        if self
            .totals
            .back()
            .is_none_or(|last| (last.1, last.2) != (tokens, points))
        {
            push_recent(&mut self.totals, (now, tokens, points));
        }
    }

    /// Forgets the speeds, because the run does not train now.
    pub fn stand_still(&mut self) {
        self.totals.clear();
    }

    /// Notes a round of `secs` seconds, of which this peer trained for `busy_secs`.
    pub fn add_round(&mut self, secs: f64, busy_secs: f64) {
        push_recent(&mut self.busy, (secs, busy_secs));
    }

    /// Returns the run's tokens and this peer's points per second.
    pub fn paces(&self) -> (f64, f64) {
        let (Some(first), Some(last)) = (self.totals.front(), self.totals.back()) else {
            return (0.0, 0.0);
        };
        let secs = last.0 - first.0;
        if secs <= 0.0 {
            return (0.0, 0.0);
        }
        (
            last.1.saturating_sub(first.1) as f64 / secs,
            last.2.saturating_sub(first.2) as f64 / secs,
        )
    }

    /// Returns the share of the time that this peer spent training.
    pub fn utilisation(&self) -> Option<f64> {
        let each = self.busy.iter();
        let (span, busy) = each.fold((0.0, 0.0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        share(busy, span)
    }
}

fn push_recent<T>(recent: &mut VecDeque<T>, newest: T) {
    recent.push_back(newest);
    if recent.len() > PACE_ROUNDS {
        recent.pop_front();
    }
}

/// Returns a ticket, with which others can join: the hash of the last record (what the members agreed on in a
/// round), and the addresses of this peer, of the validators, of other members and of serving peers.
/// Returns `None` if nobody can reach this peer.
pub fn ticket(run: RunId, node: &NodeStatus, own: &PeerAddr, net: &Net, lobby: &Lobby) -> Option<String> {
    let agreed = &node.chain.agreed;
    if own.direct.is_empty() && own.relay.is_none() {
        return None;
    }
    let alive = |addr: &PeerAddr| addr.id != own.id && node.alive.contains(&addr.id);
    let known: Vec<PeerAddr> = net.known().iter().map(PeerAddr::from).collect();
    // Validators come first, even those that are away now: other members may leave for good.
    let is_validator = |addr: &PeerAddr| addr.id != own.id && node.chain.is_validator(&addr.id);
    let mut others: Vec<&PeerAddr> = known.iter().filter(|addr| is_validator(addr) || alive(addr)).collect();
    others.sort_by_key(|addr| (!is_validator(addr), !alive(addr)));
    let serving = lobby
        .callers()
        .into_iter()
        .filter(|one| one.arrival == Arrival::Serving);
    let servers: Vec<&PeerAddr> = serving
        .filter_map(|one| known.iter().find(|addr| addr.id == one.id && !alive(addr)))
        .take(TICKET_SERVERS)
        .collect();
    let members = std::iter::once(own).chain(others);
    let peers = members
        .take(TICKET_PEERS - servers.len())
        .chain(servers)
        .cloned()
        .collect();
    let checkpoint = (agreed.branch, agreed.round, agreed.record);
    Some(Ticket { run, checkpoint, peers }.to_string())
}

/// Converts operations per microsecond to billions per second.
pub fn gflops(proven: u64) -> f64 {
    proven as f64 / 1000.0
}

pub fn share(part: f64, whole: f64) -> Option<f64> {
    (whole > 0.0).then(|| part / whole)
}

pub fn points(ledger: &Ledger, id: &PeerId) -> u128 {
    ledger
        .get(id)
        .map_or(0, |account| account.provisional_points().saturating_add(account.vested))
}

/// `is_idle`: the run waits for members, is paused, or has finished training.
pub fn members(node: &NodeStatus, config: &RunConfig, is_idle: bool) -> Vec<MemberStatus> {
    let ledger = &node.chain.ledger;
    // In a pause, the members that have left keep their votes on amendments.
    let weights = match node.chain.is_paused() {
        true => &node.chain.deciders(config).weights()[..],
        false => &node.weights[..],
    };
    let total: u64 = weights.iter().map(|(_, weight)| weight).sum();
    let weight = |id: &PeerId| {
        weights
            .iter()
            .find(|(voter, _)| voter == id)
            .map_or(0, |(_, weight)| *weight)
    };
    let members = node
        .chain
        .members
        .iter()
        .filter(|member| member.status == members::MemberStatus::Active);
    members
        .map(|member| {
            let last_round = member.work.last().map(|(round, _)| round.0);
            let state = match node.alive.contains(&member.id) {
                true if is_idle || member.missed_rounds >= IDLE_ROUNDS => "idle",
                true => "training",
                false => "silent",
            };
            MemberStatus {
                id: member.id,
                weight: weight(&member.id) as f64 / total.max(1) as f64,
                tokens: ledger.get(&member.id).map_or(0, |account| account.tokens),
                points: u64::try_from(points(ledger, &member.id)).unwrap_or(u64::MAX),
                last_round,
                gflops: (member.proven_speed > 0).then(|| gflops(member.proven_speed)),
                state: state.into(),
            }
        })
        .collect()
}
