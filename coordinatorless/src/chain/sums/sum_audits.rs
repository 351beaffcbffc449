//! Audits of sums (R37). A sum follows bit for bit from its inputs, so an audit computes it again and compares the hashes.
//!
//! The slice's summers check each counted sum, and any voter may. Nobody is paid for that, as nobody is for a vote, so a match
//! needs no proof and no report. An accusation starts a dispute, in which all voters check the sum:
//!
//! - **Mismatch**, by more than a third of the weight: the summer is banned, and loses its unvested points. So does
//!   the countersigner of the sum (R41).
//! - **Match**, by as much: each voter that reported a mismatch gets a strike.
//! - **Neither** within `verdict_rounds`, and as much weight has got no inputs or wrong ones: the summer loses its weight, and
//!   so its seats. It gets a strike if it worked in most rounds of the dispute. It keeps its points, because a lying member
//!   can withhold an input that only an absent summer has. It has no seats as soon as that weight has
//!   reported, because an honest summer loses nothing by that.
//!
//! A dispute costs each voter one slice of all contributions, so a record starts only a few.
//!
//! **Two commits.** A member could show the record its real work, and a summer something else. An honest member logs its commit
//! before it sends it, so two commits for one round cost that round's pay, and a strike.
//!
//! **Limits.** A summer that hides its inputs loses only its weight, which grows back, until its third strike.  If all three
//! summers of a slice lie, only the voters that `audit_permille` selects find them. It was not tried whether an honest summer on a
//! home line can serve 127 voters in time.

use std::collections::BTreeMap;

use super::countersignatures::Countersignature;
pub use super::reports::{Matter, Report, SignedReport};
use super::seats::Seats;
use super::slices::SignedSum;
use super::{SumDispute, SummedRound, Sums};
use crate::chain::authority::Authority;
use crate::chain::membership::members::Member;
use crate::chain::outcome::Outcome;
use crate::chain::view::RunView;
use crate::chain::violation::{RuleViolation, require};

use crate::types::*;
use crate::voters::Voters;
use crate::wire::Scheme;

/// The most disputes that a record starts.
pub const MAX_ACCUSATIONS: usize = 4;
/// The most of them without a reported mismatch. Such an accusation risks nothing. A record may have more,
/// but an honest proposer takes only those that two summers of the slice have made.
pub const MAX_UNPROVEN: usize = 1;
/// The most reports in a record: the votes of all voters in the disputes that one record starts.
pub const MAX_REPORTS: usize = 512;
/// The kinds of [`Outcome::Rejected`] that tell of a summer without inputs, and of a member with two commits.
pub const UNSHOWN: &str = "inputs of a sum";
pub const DOUBLED: &str = "second commit";

impl SumDispute {
    /// Whether more than a third of the weight, and at least two voters, have reported one of these findings.
    fn has_found(&self, voters: &Voters, findings: &[Finding]) -> bool {
        let agreeing = self.votes.iter().filter(|(_, found)| findings.contains(found));
        agreeing.clone().count() > 1 && voters.honest(agreeing.map(|(id, _)| voters.weight_of(id)).sum())
    }

    /// Whether so many voters have got no inputs or wrong ones that an honest one is among them.
    fn is_unshown(&self, voters: &Voters) -> bool {
        self.has_found(voters, &[Finding::Mismatch, Finding::NotOpened])
    }
}

impl Sums {
    /// Draws the summers of the next round among the voters that are no suspects.
    pub(in crate::chain) fn summers(&self, run: RunView<'_>, authority: &Authority) -> Seats {
        let Some(slicing) = run.slicing() else {
            return Seats::default();
        };
        let mut weights = match authority {
            Authority::Friends(_) => run.votes.weights().to_vec(),
            Authority::Validators(validators) => validators.summers(run.ledger),
        };
        let voters = run.voters();
        let is_suspect = |id: &PeerId| {
            self.disputes
                .iter()
                .any(|open| open.summer == *id && open.is_unshown(&voters))
        };
        if !weights.iter().all(|(id, _)| is_suspect(id)) {
            weights.retain(|(id, _)| !is_suspect(id));
        }
        Seats::draw(&run.agreed.seed, &weights, slicing.count)
    }

    /// The summer against whom a report would start a dispute.
    pub fn accused_by(&self, report: &Report) -> Option<PeerId> {
        let (slot, slice) = report.matter();
        self.accusable(slot, slice.ok()?)
    }

    /// Whether the next record may contain this voter's report, if it is proven.
    pub fn awaits(&self, run: RunView<'_>, voter: &PeerId, report: &Report) -> bool {
        run.votes.is_voter(voter)
            && match *report {
                Report::Verdict {
                    finding: Finding::TraceWithheld | Finding::Unclear,
                    ..
                } => false,
                Report::Verdict { slot, slice, finding } => match self.dispute(slot, slice) {
                    Some(open) => {
                        let earlier = open.votes.iter().find(|(id, _)| id == voter);
                        let is_news = |(_, old): &(PeerId, Finding)| *old == Finding::NotOpened && finding != *old;
                        open.summer != *voter && earlier.is_none_or(is_news)
                    }
                    None => finding != Finding::Match && self.accusable(slot, slice).is_some_and(|id| id != *voter),
                },
                Report::Double(ref both) => {
                    let (member, slot) = (&both.0.member, both.0.commit.slot);
                    let is_open = |round: &SummedRound| round.slot == slot && !round.doubled.contains(member);
                    let has_worked = run.members.get(member).is_some_and(|one| one.worked_in(slot.round));
                    has_worked && !run.members.is_banned(member) && self.rounds.iter().any(is_open)
                }
            }
    }

    /// Checks the reports of a record.
    pub(in crate::chain) fn check_reports(
        &self,
        run: RunView<'_>,
        reports: &[SignedReport],
        scheme: Scheme,
    ) -> Result<(), RuleViolation> {
        let is_sorted = reports.windows(2).all(|pair| pair[0].key() < pair[1].key());
        require(
            is_sorted && reports.len() <= MAX_REPORTS,
            "its reports on sums are not sorted, or are too many",
        )?;
        let mut is_proven = BTreeMap::new();
        for signed in reports {
            if !self.awaits(run, &signed.voter, &signed.report) || !signed.is_proven(scheme) {
                return Err(RuleViolation::Refused {
                    what: "report on a sum",
                    member: signed.voter,
                    why: "not awaited, or not proven",
                });
            }
            if self.accused_by(&signed.report).is_some() {
                *is_proven.entry(signed.report.matter()).or_insert(false) |= signed.report.is_mismatch();
            }
        }
        require(
            is_proven.len() <= MAX_ACCUSATIONS,
            "it starts too many disputes over sums",
        )
    }

    /// Takes a report of the next record.
    pub(in crate::chain) fn take_report(&mut self, run: RunView<'_>, signed: &SignedReport) -> Vec<Outcome> {
        match &signed.report {
            Report::Verdict { slot, slice, finding } => {
                self.add_vote(signed.voter, (*slot, *slice), *finding, run.next_round());
                Vec::new()
            }
            Report::Double(both) if self.add_double(both.0.commit.slot, both.0.member) => doubled(&both.0),
            Report::Double(_) => Vec::new(),
        }
    }

    fn add_vote(&mut self, voter: PeerId, (slot, slice): (Slot, u32), finding: Finding, now: Round) {
        if let Some(summer) = self.accusable(slot, slice) {
            let rounds = self.rounds.iter_mut().filter(|round| round.slot == slot);
            rounds.for_each(|round| round.summers.retain(|(at, _)| *at != slice));
            self.disputes.push(SumDispute {
                slot,
                slice,
                summer,
                since: now,
                votes: Vec::new(),
            });
        }
        let mut disputes = self.disputes.iter_mut();
        if let Some(open) = disputes.find(|one| (one.slot, one.slice) == (slot, slice)) {
            open.votes.retain(|(id, _)| *id != voter);
            open.votes.push((voter, finding));
        }
    }

    /// Notes a member's two commits. Returns whether they are news.
    fn add_double(&mut self, slot: Slot, member: PeerId) -> bool {
        let round = self.rounds.iter_mut().find(|round| round.slot == slot);
        let round = round.filter(|round| !round.doubled.contains(&member));
        round.map(|round| round.doubled.push(member)).is_some()
    }

    /// Ends an open dispute, if it has enough votes or its time is over.
    pub(in crate::chain) fn resolve(&mut self, run: RunView<'_>, open: &SumDispute) -> Vec<Outcome> {
        let voters = run.voters();
        let outcomes = if open.has_found(&voters, &[Finding::Mismatch]) {
            self.convictions(run, open)
        } else if open.has_found(&voters, &[Finding::Match]) {
            refuted(open)
        } else if !is_over(run, open.since) {
            return Vec::new();
        } else if open.is_unshown(&voters) {
            unshown(run, open)
        } else {
            Vec::new()
        };
        self.disputes
            .retain(|one| (one.slot, one.slice) != (open.slot, open.slice));
        outcomes
    }

    fn convictions(&self, run: RunView<'_>, open: &SumDispute) -> Vec<Outcome> {
        let convicted = |member, why| Outcome::Convicted {
            member,
            round: open.slot.round,
            why,
        };
        let why = "more than a third of the weight found that its sum of a slice was wrong";
        let mut outcomes = vec![convicted(open.summer, why)];
        let fellow = self
            .countersigner(open.slot, open.slice)
            .filter(|id| !run.members.is_banned(id));
        let why = "more than a third of the weight found that it countersigned a wrong sum";
        outcomes.extend(fellow.map(|id| convicted(id, why)));
        outcomes
    }

    /// Closes the rounds that can no longer be audited, and opens the next record's own sums for audits.
    /// The sums of a recovered record were signed on the old branch, so they cannot be audited here.
    pub(in crate::chain) fn open_round(
        &mut self,
        run: RunView<'_>,
        sums: &[SignedSum],
        countersignatures: &[Countersignature],
    ) {
        let slot = run.agreed.next_slot();
        self.rounds.retain(|one| !is_over(run, one.slot.round));
        self.rounds.extend((!sums.is_empty()).then(|| SummedRound {
            slot,
            summers: sums.iter().map(|one| (one.sum.slice, one.summer)).collect(),
            doubled: Vec::new(),
        }));
        let fellows = countersignatures.iter().map(|one| (one.slice, one.fellow));
        self.countersigners.push((slot, fellows.collect()));
        let is_open = |slot: Slot| {
            self.rounds.iter().any(|one| one.slot == slot) || self.disputes.iter().any(|one| one.slot == slot)
        };
        self.countersigners
            .retain(|(slot, fellows)| is_open(*slot) && !fellows.is_empty());
    }
}

/// Punishes the member of a `contribution` for a second commit to its round.
fn doubled(contribution: &Contribution) -> Vec<Outcome> {
    let (member, round) = (contribution.member, contribution.commit.slot.round);
    let reason = format!("it signed two commits for round {round}, so this round is not paid");
    let why = "it showed summers other work than the record counts, and had two more strikes";
    vec![
        Outcome::Voided { member, round },
        rejected(member, DOUBLED, reason),
        Outcome::Strike { member, round, why },
    ]
}

/// Gives a strike to each voter that has reported a mismatch.
fn refuted(open: &SumDispute) -> Vec<Outcome> {
    let accusers = open.votes.iter().filter(|(_, found)| *found == Finding::Mismatch);
    let strike = |(voter, _): &(PeerId, Finding)| Outcome::Strike {
        member: *voter,
        round: open.slot.round,
        why: "more than a third of the weight refuted three of its accusations",
    };
    accusers.map(strike).collect()
}

/// Punishes a summer that has not shown its inputs.
fn unshown(run: RunView<'_>, open: &SumDispute) -> Vec<Outcome> {
    let (member, round, now) = (open.summer, open.slot.round, run.next_round());
    let reason = format!("it did not show what it summed in round {round}, so it loses its weight");
    let mut outcomes = vec![rejected(member, UNSHOWN, reason), Outcome::Disarmed(member)];
    let worked = |one: &Member| (open.since.0..now.0).filter(|at| one.worked_in(Round(*at))).count() as u64;
    if run
        .members
        .get(&member)
        .is_some_and(|one| 2 * worked(one) > now.0 - open.since.0)
    {
        let why = "it did not show the inputs of its sum, and had two more strikes";
        outcomes.push(Outcome::Strike { member, round, why });
    }
    outcomes
}

fn is_over(run: RunView<'_>, since: Round) -> bool {
    since.0.saturating_add(run.config.verification.verdict_rounds) <= run.next_round().0
}

fn rejected(from: PeerId, kind: &'static str, reason: String) -> Outcome {
    Outcome::Rejected { from, kind, reason }
}
