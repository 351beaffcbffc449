//! The invariants that must hold after every step, whatever the faults.

mod finality;
mod pay;
mod slices;
mod steering;
mod validators;

use std::collections::{BTreeMap, BTreeSet};

use self::finality::{Finality, NOBODY_BANNED, ONE_SEQUENCE};
use self::validators::{HONEST_WORK_PAID, INVENTIONS_UNPAID, ONE_HISTORY};
use crate::chain::ChainState;
use crate::chain::ledger::REQUIRED_PROOFS;
use crate::chain::statements::{final_points, points_tree};
use crate::config::RunConfig;
use crate::protocol::State;
use crate::types::*;
use crate::wire::{Body, Canonical, Signed};

/// Messages may add at most this many entries for each member to the collections in a peer's memory, such as the
/// member's latest heartbeat and the description of its work. The limit includes a small reserve.
const MAX_ENTRIES_PER_MEMBER: usize = 16;
/// Messages may add at most this many entries to the collections in a peer's memory, in addition to
/// `MAX_ENTRIES_PER_MEMBER` for each member.
const MAX_OTHER_ENTRIES: usize = 1024;

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Violation {
    pub invariant: &'static str,
    pub round: u64,
    /// The peers that broke the invariant or noticed that it was broken.
    pub peers: Vec<usize>,
    /// A description for people.
    pub trace: String,
}

/// An invariant with its statistics.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Invariant {
    pub name: &'static str,
    pub checks: u64,
    pub violations: usize,
}

const ONE_RECORD: &str = "one certified record per branch and round";
const ONE_ROOT: &str = "equal model roots at equal records";
const BOUNDED: &str = "nothing grows past its bound";
const TRUE_SPEED: &str = "no speed is agreed that a member does not have";
const NOBODY_SLASHED: &str = "no honest peer slashed";
const CHAIN_KEPT: &str = "no peer loses the chain";
const COUNTED_ONCE: &str = "data is counted exactly once or returned";
const PROGRESS: &str = "progress";
const BACK_SOON: &str = "a peer that reaches most of the weight counts again within 10 rounds";
const NO_EQUIVOCATION: &str = "no honest peer says two things in one slot";
const LOGGED: &str = "what is signed is logged first";
const HELD_BEFORE_PREVOTE: &str = "a prevote is for blobs that are held";
const HELD_BY_HONEST: &str = "more than a third of the weight, honest, holds what was decided";
/// All invariants, in the order of the report.
const ALL: [&str; 13] = [
    ONE_RECORD,
    ONE_ROOT,
    NO_EQUIVOCATION,
    LOGGED,
    HELD_BEFORE_PREVOTE,
    HELD_BY_HONEST,
    COUNTED_ONCE,
    NOBODY_SLASHED,
    TRUE_SPEED,
    CHAIN_KEPT,
    BOUNDED,
    BACK_SOON,
    PROGRESS,
];

const IDLE_UNPAID: &str = "idle rounds pay only for audits";
const ALL_STATED: &str = "the last statement has all proven points";
const ALL_PAID: &str = "without liars, the final shares equal the shares of the points earned";
const WORK_KEPT: &str = "without liars, breaks discard no counted work";
const ONE_END: &str = "a run ends with one list of final points";
const ENOUGH_WEIGHT: &str = "no amendment passes without its share of the weight";
const CONSENT: &str = "a peer votes yes only for its user, or after most of its stewards";
const AUDIT_SETTINGS: &str = "an audit uses the settings of the audited round";
const POINTS_STAY: &str = "amendments and rollbacks take no points";
const RESTORED: &str = "a rollback gives the earlier model and empty accumulators";
const AMENDED_AS_PLANNED: &str = "amendments pass or fail as the scenario plans";
const SUMMER_PUNISHED: &str = "a wrong sum with an honest fellow summer is punished";
const NO_TAKEOVER: &str = "liars need a third of the hardware for a third of the votes";
/// The invariants of a run that ends, is amended, or has lying summers or machines. Other runs' reports leave them out.
const OF_SOME_RUNS: [&str; 18] = [
    ONE_HISTORY,
    HONEST_WORK_PAID,
    INVENTIONS_UNPAID,
    ONE_SEQUENCE,
    NOBODY_BANNED,
    NO_TAKEOVER,
    ALL_PAID,
    WORK_KEPT,
    SUMMER_PUNISHED,
    IDLE_UNPAID,
    ALL_STATED,
    ONE_END,
    ENOUGH_WEIGHT,
    CONSENT,
    AUDIT_SETTINGS,
    POINTS_STAY,
    RESTORED,
    AMENDED_AS_PLANNED,
];

/// The work of a peer that can reach most others again must count within this many rounds.
const SOON: u64 = 10;

/// The place of a signed message: round, signer, kind of message, branch (the run's continuation after a split), and a
/// number. The number stands for view and kind of a vote, the view of a proposal, or the attempt of a regroup
/// statement. A peer may sign only one message for each place.
type SignedSlot = (Round, usize, u8, Branch, u64);

/// The checker remembers signed messages for this many rounds.
const REMEMBERED: u64 = 16;

/// Checks the invariants, and remembers what peers signed and decided.
#[derive(Default)]
pub(super) struct Checker {
    checks: BTreeMap<&'static str, u64>,
    signed: BTreeMap<SignedSlot, Hash>,
    /// The messages that each peer has signed and sent since its log was cleared.
    unlogged: BTreeMap<usize, BTreeSet<SignedSlot>>,
    /// For each proposed record, the blobs: the data of the contributions that it counts.
    proposed_blobs: BTreeMap<(Round, Hash), Vec<Hash>>,
    records: BTreeMap<(Branch, Round), (Hash, usize)>,
    roots: BTreeMap<Hash, (Hash, usize)>,
    /// Peers that can reach most others, and wait for a record that counts their work together with that of most
    /// others. For each, the number of records decided during the wait, by branch.
    waiting: BTreeMap<usize, BTreeMap<Branch, u64>>,
    /// The root of the first accepted last statement, and the peer that had it.
    end: Option<([u8; 32], usize)>,
    /// For each summer that waits for its punishment, the round of its first wrong sum, and the last round for that.
    wrong_sums: BTreeMap<PeerId, (Round, Round)>,
    /// Peers for which the invariants need not hold.
    pub liars: BTreeSet<usize>,
    /// Whether liars have held a third of the weight (voting power) or more. From then on, rounds may go wrong, but final
    /// decisions must not.
    pub too_many_liars: bool,
    /// Whether the run has validators. Its promise then holds whatever hardware the liars have.
    pub has_validators: bool,
    finality: Finality,
    pub violations: Vec<Violation>,
}

impl Checker {
    /// `votes` is the liars' share of the weight, if that is a third or more.
    pub fn check_takeover(&mut self, peer: usize, round: Round, votes: Option<f64>, hardware: f64) {
        let broken = votes.filter(|_| 3.0 * hardware < 1.0).map(|votes| {
            let (votes, hardware) = (100.0 * votes, 100.0 * hardware);
            format!("liars have {votes:.0}% of the votes with {hardware:.0}% of the hardware")
        });
        self.require(NO_TAKEOVER, peer, round, broken);
    }

    fn add_violation(&mut self, invariant: &'static str, round: u64, peers: Vec<usize>, trace: String) {
        let is_excused = self.too_many_liars && !self.finality.covers(invariant, self.has_validators);
        if is_excused || peers.iter().any(|peer| self.liars.contains(peer)) {
            return;
        }
        // A broken run can have millions of violations, so only the first eight of each invariant are kept.
        if self
            .violations
            .iter()
            .filter(|violation| violation.invariant == invariant)
            .count()
            < 8
        {
            self.violations.push(Violation {
                invariant,
                round,
                peers,
                trace,
            });
        }
    }

    fn count(&mut self, invariant: &'static str) {
        *self.checks.entry(invariant).or_default() += 1;
    }

    /// The statistics of all invariants.
    pub fn invariants(&self) -> Vec<Invariant> {
        let of = |name: &'static str| Invariant {
            name,
            checks: self.checks.get(name).copied().unwrap_or(0),
            violations: self.violations.iter().filter(|one| one.invariant == name).count(),
        };
        let further = OF_SOME_RUNS.into_iter().filter(|name| self.checks.contains_key(name));
        ALL.into_iter().chain(further).map(of).collect()
    }

    /// Checks a message that an honest peer signed and sends. `logged` is the number of entries in the peer's log;
    /// `holds` returns whether the peer has a blob.
    pub fn on_signed(&mut self, peer: usize, message: &Signed, logged: usize, holds: impl Fn(&Hash) -> bool) {
        if self.liars.contains(&peer) {
            return;
        }
        let slot = message.body.slot();
        let round = slot.round;
        let (extra, content) = match &message.body {
            Body::Vote(vote) => {
                let prevote = vote.kind == VoteKind::Prevote;
                let record = vote.record.filter(|_| prevote);
                let named = record.and_then(|record| self.proposed_blobs.get(&(round, record)));
                if let Some(missing) = named.map(|named| named.iter().filter(|blob| !holds(blob)).count()) {
                    self.count(HELD_BEFORE_PREVOTE);
                    if missing > 0 {
                        self.add_violation(
                            HELD_BEFORE_PREVOTE,
                            round.0,
                            vec![peer],
                            format!("{missing} blobs are not held"),
                        );
                    }
                }
                (
                    u64::from(slot.view) * 2 + u64::from(prevote),
                    vote.record.unwrap_or_default(),
                )
            }
            Body::Proposal(proposal) => (u64::from(slot.view), proposal.record.hash()),
            Body::Regroup(statement) => (u64::from(statement.attempt), Hash::of(&statement.to_canonical())),
            _ => return,
        };
        let said: SignedSlot = (round, peer, message.body.kind(), slot.branch, extra);
        self.count(NO_EQUIVOCATION);
        let known = *self.signed.entry(said).or_insert(content);
        if known != content {
            let what = message.body.name();
            let trace = format!("a {what} in view or attempt {extra}: first {known}, then {content}");
            self.add_violation(NO_EQUIVOCATION, round.0, vec![peer], trace);
        }
        self.count(LOGGED);
        let sent = self.unlogged.entry(peer).or_default();
        sent.insert(said);
        let sent = sent.len();
        if sent > logged {
            let trace = format!("{sent} messages signed, {logged} entries in the log");
            self.add_violation(LOGGED, round.0, vec![peer], trace);
        }
        while let Some((said, _)) = self.signed.first_key_value()
            && said.0.0 + REMEMBERED < round.0
        {
            self.signed.pop_first();
        }
    }

    /// Called when a peer's log was emptied or lost.
    pub fn on_log_cleared(&mut self, peer: usize) {
        self.unlogged.remove(&peer);
    }

    /// Remembers the blobs of a proposed record.
    pub fn on_proposed(&mut self, record: &Record) {
        let round = record.slot.round;
        let update = record.update();
        let blobs = update.iter().filter(|one| !one.commit.is_empty());
        let blobs = blobs.map(|one| one.commit.blob).collect();
        self.proposed_blobs.insert((round, record.hash()), blobs);
        while let Some(((at, _), _)) = self.proposed_blobs.first_key_value()
            && at.0 + REMEMBERED < round.0
        {
            self.proposed_blobs.pop_first();
        }
    }

    /// Checks that honest voters with more than a third of the weight hold every blob of a newly decided record. For
    /// the blob that the fewest hold, `least` is the weight of the honest voters that have it. `total` is the weight of
    /// all voters.
    pub fn check_holders(&mut self, peer: usize, round: Round, least: u64, total: u64) {
        self.count(HELD_BY_HONEST);
        if u128::from(least) * 3 <= u128::from(total) {
            let trace = format!("a blob is held by honest voters of weight {least} of {total}");
            self.add_violation(HELD_BY_HONEST, round.0, vec![peer], trace);
        }
    }

    /// Whether no peer has decided a record of this round and branch yet.
    pub fn is_new(&self, slot: Slot) -> bool {
        !self.records.contains_key(&(slot.branch, slot.round))
    }

    /// Checks that all peers decide the same record in each branch and round.
    pub fn check_record(&mut self, peer: usize, decided: &CertifiedRecord) {
        [ONE_RECORD, NOBODY_SLASHED, CHAIN_KEPT]
            .into_iter()
            .for_each(|promise| self.count(promise));
        if self.liars.contains(&peer) {
            return; // a liar may say anything
        }
        let slot = decided.record.slot;
        let hash = decided.record.hash();
        let (known, first) = *self.records.entry((slot.branch, slot.round)).or_insert((hash, peer));
        if known != hash {
            let trace = format!("expected {known}, found {hash}");
            self.add_violation(ONE_RECORD, slot.round.0, vec![first, peer], trace);
        }
    }

    /// Checks that peers with equal records have equal models.
    pub fn check_model(&mut self, peer: usize, round: Round, record: Hash, root: Hash) {
        self.count(ONE_ROOT);
        if self.liars.contains(&peer) {
            return;
        }
        let (known, first) = *self.roots.entry(record).or_insert((root, peer));
        if known != root {
            let trace = format!("expected {known}, found {root}");
            self.add_violation(ONE_ROOT, round.0, vec![first, peer], trace);
        }
    }

    /// Checks, for a newly decided record, that the work of peers which can reach its voters counts soon. `reached`
    /// are the peers that can all reach each other. `counted` are the peers whose work the record counts.
    ///
    /// The work of a peer that trains alone on its own branch counts on that branch. So a peer's wait ends only with a
    /// record that counts this peer and more than half of the reached peers.
    pub fn check_counted_soon(&mut self, slot: Slot, reached: &BTreeSet<usize>, counted: &BTreeSet<usize>) {
        self.count(BACK_SOON);
        self.waiting.retain(|peer, _| reached.contains(peer));
        let with_most = 2 * counted.intersection(reached).count() > reached.len();
        for &peer in reached {
            if with_most && counted.contains(&peer) {
                self.waiting.remove(&peer);
                continue;
            }
            let rounds = self.waiting.entry(peer).or_default().entry(slot.branch).or_default();
            *rounds += 1;
            if *rounds > SOON {
                let trace = format!(
                    "not counted with most others in {rounds} rounds of branch {}",
                    slot.branch
                );
                self.waiting.remove(&peer);
                self.add_violation(BACK_SOON, slot.round.0, vec![peer], trace);
            }
        }
    }

    /// Called when a fault begins or ends. All waits start again, because peers may need the time.
    pub fn on_fault(&mut self) {
        self.waiting.clear();
        self.wrong_sums.clear();
    }

    /// Checks that messages cannot make a peer's state grow without bound.
    pub fn check_size(&mut self, peer: usize, state: &State) {
        self.count(BOUNDED);
        let members = state.chain().members.all().len();
        let (load, bound) = (state.load(), MAX_OTHER_ENTRIES + MAX_ENTRIES_PER_MEMBER * members);
        if load > bound {
            let trace = format!("expected at most {bound} entries, found {load}");
            self.add_violation(BOUNDED, state.chain().agreed.round.0, vec![peer], trace);
        }
    }

    /// Reports that an honest peer was slashed (banned, with the loss of its points).
    pub fn on_slashed(&mut self, peer: usize, round: Round, member: PeerId) {
        self.add_violation(NOBODY_SLASHED, round.0, vec![peer], format!("{member} was slashed"));
    }

    /// Checks the agreed speed of a member against its true one, in operations a microsecond.
    pub fn check_speed(&mut self, peer: usize, asked: Round, shown: f64, has: f64) {
        self.count(TRUE_SPEED);
        if shown > has {
            let trace = format!("expected {has} at most, found {shown}");
            self.add_violation(TRUE_SPEED, asked.0, vec![peer], trace);
        }
    }

    /// Reports a warning of an honest peer about a problem that should not occur.
    pub fn on_warning(&mut self, peer: usize, round: Round, warning: &str) {
        self.add_violation(CHAIN_KEPT, round.0, vec![peer], warning.to_owned());
    }

    /// Checks that every assigned batch was counted once, dropped, or waits to be assigned again. A rollback or a new size gives up
    /// the waiting ones, so `records` begin after the last, when the stream was at `first_batch`.
    pub fn check_batches(
        &mut self,
        peer: usize,
        chain: &ChainState,
        records: &BTreeMap<Round, std::sync::Arc<CertifiedRecord>>,
        (first_batch, batch): (BatchIndex, u64),
    ) {
        self.count(COUNTED_ONCE);
        let counted: u64 = records
            .values()
            .flat_map(|one| &one.record.contributions)
            .map(|one| one.commit.tokens / batch)
            .sum();
        let retired: u64 = records
            .values()
            .flat_map(|one| &one.record.dropped)
            .map(|range| range.len)
            .sum();
        let waiting: u64 = chain.batches.retry_queue().iter().map(|range| range.len).sum();
        if first_batch + counted + retired + waiting != chain.batches.next_batch() {
            let trace = format!(
                "handed out {}, counted {counted}, retired {retired}, waiting {waiting}",
                chain.batches.next_batch()
            );
            self.add_violation(COUNTED_ONCE, chain.agreed.round.0, vec![peer], trace);
        }
    }

    /// Checks a record of a pause or after the last training, with the states before and after it (R31).
    pub fn check_ending(
        &mut self,
        peer: usize,
        config: &RunConfig,
        before: &ChainState,
        record: &Record,
        after: &ChainState,
    ) {
        if !before.is_paused()
            && before
                .typed_settings(config)
                .end_tokens
                .is_none_or(|end| before.model_tokens() < end)
        {
            return;
        }
        let round = record.slot.round.0;
        self.count(IDLE_UNPAID);
        let trained = |state: &ChainState| {
            let rounds: u64 = state.ledger.accounts().map(|account| account.rounds).sum();
            (state.batches.tokens(), state.batches.next_batch(), rounds)
        };
        let is_paid = after.ledger.issued() > before.ledger.issued();
        let has_audits = !record.verdicts.is_empty() || !before.audits.disputes().is_empty();
        let has_speed_tests = after.is_idle(config) && !after.speed_tests.all().is_empty();
        if trained(before) != trained(after) || (is_paid && !has_audits) || has_speed_tests {
            let trace = format!(
                "tokens, batches and paid rounds: {:?}, then {:?}",
                trained(before),
                trained(after)
            );
            self.add_violation(IDLE_UNPAID, round, vec![peer], trace);
        }
        if !after.has_ended_for_good(config) || self.liars.contains(&peer) {
            return;
        }
        self.count(ALL_STATED);
        let root = points_tree(&final_points(&after.ledger)).root();
        let stated = before.statements.open().map(|open| open.statement.root);
        let proven = after
            .ledger
            .accounts()
            .filter(|account| account.proofs >= REQUIRED_PROOFS);
        let left: u128 = proven
            .map(|account| account.provisional_points() + account.contested)
            .sum();
        if stated != Some(root) || after.statements.accepted().0 != round || left > 0 {
            let trace = format!("{left} proven points are not final, or no statement with the final ones was accepted");
            self.add_violation(ALL_STATED, round, vec![peer], trace);
        }
        self.count(ONE_END);
        let (known, first) = *self.end.get_or_insert((root, peer));
        if known != root {
            self.add_violation(
                ONE_END,
                round,
                vec![first, peer],
                "two last statements differ".to_owned(),
            );
        }
    }

    /// Checks that a running peer reached the end of its run.
    pub fn check_ended(&mut self, peer: usize, round: Round, has_ended: bool) {
        self.count(PROGRESS);
        if !has_ended {
            self.add_violation(
                PROGRESS,
                round.0,
                vec![peer],
                format!("expected the end, still in round {round}"),
            );
        }
    }

    /// Checks that a running peer reached the last round.
    pub fn check_progress(&mut self, peer: usize, round: Round, goal: u64) {
        self.count(PROGRESS);
        if round.0 >= goal {
            return;
        }
        let trace = format!("expected round {goal}, still in {round}");
        self.add_violation(PROGRESS, round.0, vec![peer], trace);
    }
}
