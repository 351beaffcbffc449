//! This peer's part in amendments. It sends what its user has put into the outbox, votes by hand or by following
//! stewards or for a repair, more text, a lapsed bar or its own seat once it is ready, and writes `amendments.json`.

mod bars;
pub(crate) mod consequences;
mod expected;
mod mix_change;
mod nomination;
mod portions;
mod reader;
pub(crate) mod ready;
mod repair;
mod setup;
mod supply;
mod text;
pub(crate) mod withdrawal;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Ballot;
use coordinatorless::chain::sets::is_portion;
use coordinatorless::config::RunConfig;
use coordinatorless::node::NodeStatus;
use coordinatorless::protocol::{Consent, OpenAmendment as Open};
use coordinatorless::types::{Branch, Hash, Micros, PeerId, Round, micros};
use futures::FutureExt;
use observer::amendments::{AmendmentEvent, Amendments, Motion, OpenAmendment, PassedAmendment};
use observer::awaited;
use observer::events::now;
use observer::outbox::Outbox;
use observer::output::describe;
use observer::stored_state::keep_gathered;
use observer::tally::Tally;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use self::consequences::Change;
use self::nomination::Nomination;
pub use self::repair::Repair;
pub use self::setup::Setup;
use self::supply::Supply;

/// The pause before this peer checks an amendment again that it has refused.
const CHECK_AGAIN: Duration = Duration::from_secs(30);

/// Whether this peer can vote for an amendment.
#[derive(Default)]
struct Readiness {
    running: Option<JoinHandle<Result<()>>>,
    is_ready: bool,
    /// Whether the check takes the amendment for the next portion of a streamed text.
    is_portion: bool,
    refusal: Option<(String, Instant)>,
}

impl Drop for Readiness {
    fn drop(&mut self) {
        self.running.iter().for_each(JoinHandle::abort);
    }
}

pub struct Voter {
    setup: Setup,
    outbox: Outbox,
    consent: Consent,
    /// `None` in a peer that only serves, which measures no model.
    repair: Option<Repair>,
    supply: Supply,
    nomination: Nomination,
    /// The roster with which commands check amendments until round 1 is decided.
    roster: Option<Hash>,
    /// The start of this task, and the same moment in Unix seconds.
    began: (Instant, f64),
    checks: BTreeMap<Hash, Readiness>,
    /// The branch on which `checks` were made. A rollback's model may differ on another branch.
    checked_on: Branch,
    /// The record after which the consequences in `shown` were found.
    explained_after: Option<Hash>,
    /// The content of `amendments.json`.
    shown: Amendments,
    /// Whether that content is from before the start. The node hears of the amendments that are still open only later.
    is_stored: bool,
}

impl Voter {
    /// Call this before the node starts, which could otherwise delete a model that this peer has promised to hold.
    pub fn new(setup: Setup, repair: Option<Repair>) -> Self {
        let shown = Amendments::read(setup.dir.path());
        let outbox = Outbox::of(setup.dir.path());
        setup
            .steering
            .keep_models(outbox.promised(Round(0)).into_iter().collect());
        setup.steering.end_only_with(repair.as_ref().map(|_| Hash::default()));
        Self {
            outbox,
            repair,
            supply: Supply::default(),
            nomination: Nomination::new(&setup),
            roster: None,
            consent: Consent::default(),
            began: (Instant::now(), now()),
            checks: BTreeMap::new(),
            checked_on: 0,
            explained_after: None,
            shown,
            is_stored: true,
            setup,
        }
    }

    /// Follows the node's status until the node stops. Waits for the disk, so it needs a thread of its own.
    pub async fn run(mut self, mut status: watch::Receiver<Option<NodeStatus>>) {
        if let Err(error) = self.outbox.sign_again(&self.setup.keys) {
            tracing::warn!(
                "this peer cannot send the votes that it has cast before its update: {}",
                describe(&error)
            );
        }
        let mut failure = None;
        while status.changed().await.is_ok() {
            let Some(node) = status.borrow_and_update().clone() else {
                continue;
            };
            let failed = self.update(&node).err().map(|error| describe(&error));
            if let Some(reason) = failed.as_ref().filter(|_| failed != failure) {
                tracing::warn!("this peer cannot take part in amendments: {reason}");
            }
            failure = failed;
        }
    }

    fn update(&mut self, node: &NodeStatus) -> Result<()> {
        let (chain, context) = (&node.chain, self.setup.context.clone());
        if chain.agreed.is_gathered() && self.roster != Some(chain.agreed.record) {
            keep_gathered(&self.setup.store, chain)?;
            self.roster = Some(chain.agreed.record);
        }
        let (settings, mut open) = (chain.settings(&context.config), self.setup.steering.open());
        let repairs = self
            .repair
            .as_mut()
            .map(|repair| repair.update(&self.setup, node, &open));
        // A repair that fails must not keep this peer from other votes.
        let repairs = repairs.unwrap_or_else(|| Ok(Vec::new()));
        let portions = self.supply.update(&self.setup, chain, &open);
        let seats = self.nomination.update(&self.setup, chain, &open);
        let bars = bars::update(&self.setup, chain, &open);
        open.retain(|one| !withdrawal::is_withdrawal(&one.amendment, &settings));
        let steering = &chain.typed_settings(&context.config).steering;
        let mut shown = Amendments {
            follows: self.setup.follows.clone().unwrap_or_else(|| steering.stewards.clone()),
            ..Amendments::default()
        };
        let elapsed = micros(self.began.0.elapsed().as_secs_f64());
        let mut plan = self
            .consent
            .plan(elapsed, &open, &shown.follows, micros(steering.wait_secs));
        let own = repairs.iter().chain(&portions).chain(&seats).chain(&bars);
        plan.extend(own.flatten().map(|id| (*id, 0)));
        self.checks.retain(|id, _| open.iter().any(|one| one.id == *id));
        if std::mem::replace(&mut self.checked_on, chain.agreed.branch) != chain.agreed.branch {
            self.checks.clear();
        }
        let wanted = open
            .iter()
            .filter(|one| plan.contains_key(&one.id) || self.outbox.has_wish(one.id));
        let wanted = wanted.filter_map(|one| Some(one.amendment.restore?.model_root));
        let models = wanted.chain(self.outbox.promised(chain.agreed.round));
        let models = models.chain(self.repair.iter().flat_map(Repair::kept));
        self.setup.steering.keep_models(models.collect());
        for one in &mut open {
            let followed = plan.get(&one.id).copied();
            let vote = self.vote(chain, one, followed, elapsed)?;
            // The node gets a new ballot only after this update.
            one.ballots.extend(vote.map(|yes| (self.setup.keys.id(), yes)));
            let mut described = self.describe(chain, &settings, one, vote, followed);

            described.awaited =
                awaited::of_amendment(chain, &context.config, &one.amendment, &one.ballots, &node.alive);
            shown.open.push(described);
        }
        shown.passed = self.passed(chain);
        let open: Vec<Hash> = open.iter().map(|one| one.id).collect();
        let passed: Vec<Hash> = shown.passed.iter().map(|one| one.motion.id).collect();
        self.setup.steering.submit(self.outbox.messages(&open, &passed));
        (shown.stewards, shown.paused) = (steering.stewards.clone(), chain.is_paused());
        shown.discarded_tokens = chain.batches.tokens() - chain.model_tokens();
        shown.end_tokens = chain.typed_settings(&context.config).end_tokens;
        if shown != self.shown {
            shown.write(self.setup.dir.path())?;
            let is_guess = |event: &AmendmentEvent| self.is_stored && matches!(event, AmendmentEvent::Closed { .. });
            for event in news(&self.shown, &shown).into_iter().filter(|event| !is_guess(event)) {
                // Sending fails only if the reporter is far behind, or has ended.
                let _ = self.setup.events.try_send(event);
            }
            self.shown = shown;
        }
        self.is_stored = false;
        self.explained_after = Some(chain.agreed.record);
        repairs.and(portions).and(seats).and(bars).map(drop)
    }

    /// Votes yes if that is due and this peer is ready. Returns this peer's ballot. `followed` is the time from which
    /// it follows the stewards or its own judgement, and `elapsed` the present time.
    fn vote(
        &mut self,
        chain: &Arc<ChainState>,
        open: &Open,
        followed: Option<Micros>,
        elapsed: Micros,
    ) -> Result<Option<bool>> {
        let (me, is_wished) = (self.setup.keys.id(), self.outbox.has_wish(open.id));
        let vote = self.outbox.vote(open.id, me).or(open.ballots.get(&me).copied());
        if vote.is_some() || !(is_wished || followed.is_some()) {
            self.checks.remove(&open.id);
            return Ok(vote);
        }
        // The check begins at once, so that downloads use the time in which the user may object.
        if !self.is_ready(chain, open) || !(is_wished || followed.is_some_and(|at| at <= elapsed)) {
            return Ok(None);
        }
        if let Some(restore) = open.amendment.restore {
            self.outbox
                .promise(open.id, restore.model_root, open.amendment.expires)?;
        }
        bars::note_yes(&self.setup, chain, &open.amendment)?;
        let cast = self
            .outbox
            .cast(chain.agreed.run, Ballot::new(open.id, true), &self.setup.keys);
        cast.map(Some)
    }

    /// Takes the result of this amendment's check, or starts one.
    fn is_ready(&mut self, chain: &Arc<ChainState>, open: &Open) -> bool {
        let check = self.checks.entry(open.id).or_default();
        let portion = self.supply.expected_of(&open.amendment);
        if portion.is_some() && !check.is_portion {
            // An earlier check has not compared the text with its source.
            *check = Readiness::default();
        }
        check.is_portion = portion.is_some();
        if let Some(done) = check.running.take_if(|task| task.is_finished()) {
            match done.now_or_never() {
                Some(Ok(Ok(()))) => (check.is_ready, check.refusal) = (true, None),
                Some(Ok(Err(error))) => check.refusal = Some((describe(&error), Instant::now())),
                _ => check.refusal = Some(("its check has failed".to_owned(), Instant::now())),
            }
        }
        let is_due = check.refusal.as_ref().is_none_or(|(_, at)| at.elapsed() >= CHECK_AGAIN);
        if !check.is_ready && check.running.is_none() && is_due {
            let Setup {
                context,
                store,
                dir,
                net,
                ..
            } = &self.setup;
            match ready::check(&context.config, chain, &open.amendment, store, dir) {
                Ok(amended) => {
                    let (context, dir) = (context.clone(), dir.clone());
                    let (net, amendment) = (net.clone(), open.amendment.clone());
                    check.running = Some(tokio::spawn(async move {
                        text::fetch(&context, &dir, &amendment, &amended, portion.as_deref()).await?;
                        ready::fetch(&net, &amendment).await
                    }));
                }
                Err(error) => check.refusal = Some((describe(&error), Instant::now())),
            }
        }
        check.is_ready
    }

    fn describe(
        &self,
        chain: &ChainState,
        settings: &RunConfig,
        open: &Open,
        vote: Option<bool>,
        followed: Option<Micros>,
    ) -> OpenAmendment {
        let (first, amendment) = (&self.setup.context.config, &open.amendment);
        let (part, of) = chain.deciders(first).majority();
        let share = |voters: &[(PeerId, u64)], yes: bool| {
            let total: u64 = voters.iter().map(|(_, weight)| weight).sum();
            let agreeing = voters.iter().filter(|(id, _)| open.ballots.get(id) == Some(&yes));
            agreeing.map(|(_, weight)| weight).sum::<u64>() as f64 / total.max(1) as f64
        };
        // The shares leave out new validators, which the tally names.
        let voters = chain.deciders(first).weights();
        let due = self.outbox.has_wish(open.id).then_some(0).or(followed);
        let refusal = self.checks.get(&open.id).and_then(|check| check.refusal.as_ref());
        let mut shown = OpenAmendment::default();
        let about = (open.id, amendment.author, &amendment.reason[..]);
        shown.motion = Motion::new(about, &amendment.set, amendment.restore, settings);
        shown.motion.consequences = self.consequences(chain, settings, open).unwrap_or_default();
        (shown.earliest, shown.expires) = (amendment.earliest.0, amendment.expires.0);
        (shown.yes, shown.no, shown.needed) = (share(&voters, true), share(&voters, false), part as f64 / of as f64);
        shown.tally = Tally::of(chain, first, amendment, &open.ballots, &self.setup.keys.id());
        shown.votes_at = due.filter(|_| vote.is_none()).map(|at| self.began.1 + at as f64 / 1e6);
        (shown.vote, shown.refusal) = (vote, refusal.map(|(reason, _)| reason.clone()));
        shown
    }

    /// Returns `None` for a portion of the text, and for settings that this peer cannot train with.
    fn consequences(&self, chain: &ChainState, old: &RunConfig, open: &Open) -> Option<Vec<String>> {
        let known = self.shown.open.iter().find(|one| one.motion.id == open.id);
        if let Some(known) = known.filter(|_| self.explained_after == Some(chain.agreed.record)) {
            return Some(known.motion.consequences.clone());
        }
        let amendment = Some(&open.amendment).filter(|one| !is_portion(&one.set))?;
        let new = &chain.check_amendment(&self.setup.context.config, amendment).ok()?;
        Change {
            chain,
            amendment,
            old,
            new,
        }
        .consequences()
        .ok()
    }

    fn passed(&self, chain: &ChainState) -> Vec<PassedAmendment> {
        let charter = &chain.charter;
        let each = charter.passed().iter().enumerate().map(|(at, passed)| {
            let known = self.shown.passed.get(at);
            let known = known.filter(|known| (known.motion.id, known.round) == (passed.id, passed.round.0));
            known.cloned().unwrap_or_else(|| {
                let before = charter.settings(&self.setup.context.config, passed.round);
                let mut shown = PassedAmendment::default();
                let about = (passed.id, passed.author, &passed.reason[..]);
                // The chain appends its own keys to an amendment of the batch size.
                let proposed = passed.set.split(|(key, _)| key.starts_with("training.batches.")).next();
                (shown.motion, shown.round) = (
                    Motion::new(about, proposed.unwrap_or_default(), passed.restore, &before),
                    passed.round.0,
                );
                shown
            })
        });
        each.collect()
    }
}

/// Returns the events that lead from one content of `amendments.json` to the next.
fn news(before: &Amendments, after: &Amendments) -> Vec<AmendmentEvent> {
    let ids = |all: &Amendments| -> Vec<Hash> {
        let passed = all.passed.iter().map(|one| one.motion.id);
        passed.chain(all.open.iter().map(|one| one.motion.id)).collect()
    };
    let passed = after.passed.iter().filter(|one| !before.passed.contains(one));
    let mut events: Vec<_> = passed.cloned().map(AmendmentEvent::Passed).collect();
    let remaining = ids(after);
    let closed = ids(before).into_iter().filter(|id| !remaining.contains(id));
    events.extend(closed.map(|id| AmendmentEvent::Closed { id }));
    for open in &after.open {
        let id = open.motion.id;
        let known = before.open.iter().find(|one| one.motion.id == id);
        events.extend(known.is_none().then(|| AmendmentEvent::Opened(open.motion.clone())));
        let known = known.cloned().unwrap_or_default();
        let votes_at = open.votes_at.filter(|at| known.votes_at.is_none() && *at > now());
        events.extend(votes_at.map(|votes_at| AmendmentEvent::Followed { id, votes_at }));
        let refusal = open.refusal.clone().filter(|_| known.refusal.is_none());
        events.extend(refusal.map(|reason| AmendmentEvent::Refused { id, reason }));
        let vote = open.vote.filter(|_| known.vote.is_none());
        events.extend(vote.map(|yes| AmendmentEvent::Voted { id, yes }));
    }
    events
}
