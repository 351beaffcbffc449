//! Finds the conditions that make up a peer's health.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coordinatorless::config::TimingConfig;
use coordinatorless::names::Names;
use coordinatorless::net::{DialError, Net, stored_addresses};
use coordinatorless::node::{NodeStatus, Straggler};
use coordinatorless::notice::Missed;
use coordinatorless::types::PeerId;
use observer::events::now;
use observer::health::{Cause, Diagnosis, Facts, Reason, disk_health, explain, explain_missed};
use observer::names::label;
use observer::peer_dir::{OwnSettings, PeerDir};
use observer::place::Place;
use observer::rest::{Traffic, due};
use tokio::sync::watch;

use super::conditions::{Condition, Conditions, Kind};
use super::lag::{Lag, Position};
use super::pace::{Pace, Signs};
use super::validators::ValidatorWatch;
use super::verdicts::Verdicts;
use super::{ending, votes};
use crate::peer::context::RunContext;
use crate::peer::copying;
use crate::peer::divergence::Losses;
use crate::peer::learning::{Learning, Trouble};
use crate::peer::state::directory::OpenPeer;
use crate::peer::state::phase::Role;
use crate::peer::state::shared::Shared;

/// The time that absent voters get to answer before the user hears that this peer waits for them.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// The time without data after which the user hears that no member delivers the model's last updates.
const DELIVERY_TIME: Duration = Duration::from_secs(15);

pub struct Checkup {
    me: PeerId,
    dir: PeerDir,
    context: Arc<RunContext>,
    net: Net,
    has_relay: bool,
    pub place: Place,
    /// The member that the recent rounds have waited for.
    pub straggler: watch::Sender<Option<Straggler>>,
    /// The absent voters without which this peer does not train, and the last time at which there were none.
    pub awaited_voters: watch::Sender<Vec<PeerId>>,
    unhindered_at: Instant,
    /// Whether the last attempt to fetch the model's data has failed.
    pub lacks_source: watch::Sender<bool>,
    /// The settings of a peer that stands by in a rest.
    standby: Option<OwnSettings>,
    /// Says for whom the run waits before its first round.
    pub gathering: Option<String>,
    /// The other members of the run at the time when this peer last heard one of them. At the start, all peers whose
    /// addresses are stored.
    company: BTreeSet<PeerId>,
    /// When this peer last heard another member or was the only one, or when it started.
    heard_at: Instant,
    has_decided: bool,
    /// Number of rounds in a row that did not count this peer's work, and the reason in the last one (`reason`).
    missed: u64,
    reason: Option<Reason>,
    /// The reason for a round without work, if this peer is a validator.
    idle_validator: Option<&'static str>,
    lag: Lag,
    pace: Pace,
    validators: ValidatorWatch,
    verdicts: Verdicts,
}

impl Checkup {
    pub fn new(shared: &Shared<'_>) -> Self {
        let OpenPeer { dir, keys, local, .. } = shared.peer;
        Self {
            me: keys.id(),
            dir: dir.clone(),
            pace: Pace::new(&shared.context.config.timing, Instant::now()),
            context: shared.context.clone(),
            net: shared.net.clone(),
            has_relay: local.relay.as_deref() != Some("none"),
            company: stored_addresses(dir.path()).iter().map(|addr| addr.id).collect(),
            heard_at: Instant::now(),
            place: Place::default(),
            straggler: watch::Sender::default(),
            awaited_voters: watch::Sender::default(),
            unhindered_at: Instant::now(),
            lacks_source: watch::Sender::default(),
            standby: (shared.role == Role::Standby).then(|| local.clone()),
            gathering: None,
            has_decided: false,
            missed: 0,
            reason: None,
            idle_validator: None,
            lag: Lag::default(),
            validators: ValidatorWatch::default(),
            verdicts: Verdicts::default(),
        }
    }

    /// Expects rounds of this timing from now on.
    pub fn plan(&mut self, timing: &TimingConfig) {
        self.pace.plan(timing);
    }

    /// Stops expecting a member that has said goodbye.
    pub fn left(&mut self, member: &PeerId) {
        self.company.remove(member);
    }

    /// Keeps the trainer's message as the reason for a missed round.
    pub fn training_failed(&mut self, message: String) {
        self.reason = Some(Reason::Failed(message));
    }

    /// Notes whether a round counted this peer's work.
    pub fn count(&mut self, missed: Option<Missed>) {
        self.has_decided = true;
        match missed.filter(|_| self.place != Place::Server && !self.place.waits()) {
            None => (self.missed, self.reason) = (0, None),
            Some(missed) => {
                self.missed += 1;
                // If training failed, `reason` already has the trainer's message, which says more.
                if let Some(why) = self.idle_validator.filter(|_| missed == Missed::NoWork) {
                    self.reason = Some(Reason::Failed(why.to_owned()));
                } else if missed != Missed::Failed {
                    self.reason = Some(Reason::Missed(missed));
                }
            }
        }
    }

    /// Whether too few members have answered for a while to decide a record.
    pub fn is_stuck(&self) -> bool {
        self.pace.lacks_votes(Instant::now())
    }

    /// Explains why the last round did not count this peer's work.
    pub fn why_missed(&self) -> String {
        explain_missed(self.reason.as_ref(), !self.company.is_empty())
    }

    /// Returns all conditions that hold for this peer.
    pub fn conditions(&mut self, node: &NodeStatus, learning: &Learning, losses: &Losses) -> Conditions {
        let signs = Signs::of(node, self.net.blob_traffic());
        let now = Instant::now();
        if self.gathering.is_some() {
            self.pace = Pace::new(&self.context.config.timing, now);
        }
        self.pace.observe(signs, now);
        self.idle_validator = votes::idle_validator(&node.chain, &self.me);
        let facts = self.facts(node);
        let waiting = self.waiting(node);
        let mut all = self.without_training(node, waiting.is_some(), losses);
        if !all.list.is_empty() || self.place == Place::Server || self.place.waits() {
            self.lag.excuse();
        }
        if all.list.is_empty() {
            all = self.of_model(node, learning);
            all.list.extend(self.lag.judge(Position::of(node, &self.me)));
            all.list.extend(self.of_own_work(&facts));
            all.list.extend(self.of_others(node, &facts, waiting));
            // A server with the votes decides no round until a worker comes.
            let is_caretaker =
                self.place == Place::Server && node.chain.deciders(&self.context.config).holds_last_votes(&self.me);
            all.list.extend(self.pace.judge(signs, now).filter(|_| !is_caretaker));
        } else {
            all.list.extend(self.of_missing_updates(Cause::Stalled));
        }
        // Validators stop by themselves after the end.
        if !node.chain.has_ended(&self.context.config) && self.gathering.is_none() {
            all.list
                .extend(self.validators.judge(node, &self.me, self.dir.path(), now));
        }
        let disk = disk_health(&self.dir);
        all.list
            .extend(disk.map(|disk| Kind::DiskFull.with(Cause::DiskFull, disk.text)));
        all
    }

    /// Notes the members that this peer hears. Returns the facts about its connections and its work.
    fn facts(&mut self, node: &NodeStatus) -> Facts {
        let heard = node.alive.iter().filter(|id| **id != self.me).count();
        let active: BTreeSet<PeerId> = node.chain.active().filter(|id| *id != self.me).collect();
        if heard > 0 {
            self.company.clone_from(&active);
        }
        // A joiner may have heard nobody yet.
        let company = &self.company | &active;
        // The only member hears nobody, and that time is no silence of the first one that joins.
        if heard > 0 || company.is_empty() {
            self.heard_at = Instant::now();
        }
        let failures = self.net.failures().into_iter().filter(|(id, _)| company.contains(id));
        Facts {
            company: company.len(),
            heard,
            silent_secs: self.heard_at.max(self.pace.moved_at()).elapsed().as_secs_f64(),
            failures: failures.map(|(_, failure)| failure).collect(),
            has_relay: self.has_relay,
            has_decided: self.has_decided,
            missed: self.missed,
            reason: self.reason.clone(),
            disk: None,
        }
    }

    /// Returns the reasons for which no training is expected now.
    fn without_training(&self, node: &NodeStatus, awaits_voters: bool, losses: &Losses) -> Conditions {
        let config = &self.context.config;
        let is_stuck = self.is_stuck();
        // A peer that was away cannot know whether the pause still lasts.
        let of_member = || ending::health(node, config, &self.me, is_stuck || awaits_voters, self.dir.path());
        let of_validators = || {
            let text = votes::lacking_validators(node, config, &self.me, self.dir.path())?;
            (node.chain.is_idle(config) && (is_stuck || awaits_voters))
                .then(|| Kind::IdleWithoutQuorum.with(Cause::Alone, text))
        };
        let found = [
            self.gathering.as_ref().map(|text| Kind::Gathering.harmless(text)),
            self.of_standby(node),
            ending::of_removed(node, config, &self.me),
            of_validators()
                .or_else(|| ending::of_onlooker(node, config, self.place, is_stuck))
                .or_else(of_member),
        ];
        let mut all: Conditions = found.into_iter().flatten().collect();
        if all.has(Kind::Idle) {
            all.list.extend(ending::of_ruin(node, &self.context, &self.dir, losses));
        }
        all
    }

    fn of_own_work(&self, facts: &Facts) -> Vec<Condition> {
        let Diagnosis { cause, text } = Diagnosis::of(facts.verdict());
        let kind = match cause {
            Cause::Alone => Kind::Alone,
            Cause::NotCounted => Kind::NotCounted,
            Cause::Starting => Kind::Starting,
            _ => Kind::Healthy,
        };
        let mut all = vec![kind.with(cause, text)];
        if self.place == Place::Server {
            let text = "Healthy: this peer keeps the text, the model and the records, and does not train.";
            all.push(Kind::Serving.harmless(text));
        }
        if self.place.waits() {
            all.extend(
                self.place
                    .in_words()
                    .map(|text| Kind::AwaitsAdmission.with(Cause::Starting, text)),
            );
        } else if kind == Kind::Healthy {
            all.extend(copying::lack(&self.context).map(|text| Kind::TextMissing.with(Cause::TextMissing, text)));
        }
        all
    }

    /// Returns the conditions about absent and slow members.
    fn of_others(&self, node: &NodeStatus, facts: &Facts, waiting: Option<String>) -> Vec<Condition> {
        let mut all = Vec::new();
        let cause = if facts.heard == 0 { Cause::Alone } else { Cause::Stalled };
        if let Some(text) = waiting {
            all.push(Kind::AwaitsVoters.with(cause, text));
            let is_other_release = |failure: &DialError| matches!(failure, DialError::OtherVersion { .. });
            if facts.failures.iter().any(is_other_release) {
                all.push(Kind::OtherRelease.with(cause, explain(&facts.failures, self.has_relay)));
            }
        } else if let Some(condition) = self.of_missing_updates(cause) {
            all.push(condition);
        } else if self.place != Place::Server {
            all.extend(votes::doubt(node, self.dir.path()));
        }
        let straggler = *self.straggler.borrow();
        all.extend(straggler.map(|straggler| Kind::Straggler.harmless(self.name_straggler(straggler))));
        all
    }

    /// Returns a condition if no member has delivered the model's last updates for a while.
    fn of_missing_updates(&self, cause: Cause) -> Option<Condition> {
        let has_waited = *self.lacks_source.borrow() && self.pace.moved_at().elapsed() >= DELIVERY_TIME;
        has_waited.then(|| Kind::AwaitsUpdates.with(cause, votes::LACKING_UPDATES.to_owned()))
    }

    fn of_model(&mut self, node: &NodeStatus, learning: &Learning) -> Conditions {
        let agreed = &node.chain.agreed;
        let mut all = Conditions::default();
        let mut health = all.diagnosis();
        all.troubles = learning.judge(node.chain.batches.tokens(), &mut health);
        if health.cause != Cause::Healthy {
            all.list.push(Kind::Diverged.with(health.cause, health.text));
        } else if !health.text.is_empty() {
            all.list.push(Kind::PoorLearning.harmless(health.text.trim_start()));
        }
        self.verdicts.count(
            &self.context.config.verification,
            agreed.round,
            node.chain.audits.rounds(),
            node.chain.validators(),
        );
        if let Some(text) = self.verdicts.trouble() {
            all.list.push(Kind::FewVerdicts.harmless(text));
            all.troubles.push(Trouble::FewVerdicts);
        }
        all
    }

    /// Says for which absent voters this peer waits, once they have had time to answer.
    fn waiting(&mut self, node: &NodeStatus) -> Option<String> {
        let awaited = self.awaited_voters.borrow().clone();
        if awaited.is_empty() || self.gathering.is_some() {
            self.unhindered_at = Instant::now();
        }
        // Heartbeats may be late on a full line.
        let has_waited = self.unhindered_at.max(self.pace.moved_at()).elapsed() >= ANSWER_TIME;
        let config = &self.context.config;
        (has_waited && (self.place != Place::Server || node.chain.has_validators()))
            .then(|| votes::waiting(node, config, &self.me, &awaited, self.dir.path()))
    }

    /// Returns the health of a peer that stands by in a rest.
    fn of_standby(&self, node: &NodeStatus) -> Option<Condition> {
        let dir = self.dir.path();
        let reason = match node.chain.has_validators() {
            true => {
                "This peer has finished an update, so it stays reachable without training until the validators have ended that round."
            }
            false => {
                "This peer holds the run's last votes, so it stays reachable without training until another member wakes and takes them."
            }
        };
        let (cause, text) = match due(dir, self.standby.as_ref()?, &Traffic::read(dir), now()) {
            Some(rest) => (Cause::Resting, format!("{reason} {rest}")),
            None => (Cause::Starting, "Starting: this peer no longer stands by.".to_owned()),
        };
        Some(Kind::StandingBy.with(cause, text))
    }

    fn name_straggler(&self, straggler: Straggler) -> String {
        let Straggler {
            member,
            waited_secs,
            round_secs,
        } = straggler;
        let wait = format!("{waited_secs:.0} of a round's {round_secs:.0} seconds");
        if member == self.me {
            return format!(
                "The others wait for this peer for {wait}. Close other busy programs, or give it more threads."
            );
        }
        let who = label(member, Names::read(self.dir.path()).get(&member));
        format!("Everybody waits for {who} for {wait}: its computer or the line to it is slow.")
    }
}
