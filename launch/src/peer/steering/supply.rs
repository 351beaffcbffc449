//! Supplies each streamed text with its next [portion](super::portions). This peer reads and proposes it if it is its turn,
//! and votes for that of another reader once samples from the source have confirmed it.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::amendments::Amendment;
use coordinatorless::chain::sets::is_portion;
use coordinatorless::config::mix::DataSet;
use coordinatorless::protocol::OpenAmendment as Open;
use coordinatorless::types::{Hash, PeerId};
use observer::outbox::Outbox;
use observer::output::{Bytes, Progress};

use super::expected::{Expected, source_of};
use super::portions::Need;
use super::reader::Reader;
use super::setup::Setup;
use super::withdrawal::is_withdrawal;
use crate::peer::context::RunContext;

const REASON: &str = "the next portion of the streamed text";

/// The work on one portion.
struct Task {
    need: Need,
    expected: Arc<Expected>,
    reader: Option<Reader>,
    /// The first set of each reader. With further attempts, a forger could learn the samples from the ballots, and fill
    /// this peer's memory and disk with sets.
    offered: BTreeMap<PeerId, DataSet>,
}

#[derive(Default)]
pub struct Supply {
    /// One for each set that needs a portion, the most urgent first.
    tasks: Vec<Task>,
    proposed: Option<Amendment>,
}

impl Supply {
    /// Follows the chain. Returns the open amendments that this peer accepts if they pass [`Expected::check`].
    pub fn update(&mut self, setup: &Setup, chain: &ChainState, open: &[Open]) -> Result<Vec<Hash>> {
        self.follow(&setup.context, chain);
        let first = &setup.context.config;
        let me = setup.keys.id();
        let is_voter = || {
            chain
                .deciders(first)
                .weights()
                .iter()
                .chain(chain.votes.weights())
                .any(|(id, _)| *id == me)
        };
        let mut all_accepted = Vec::new();
        let mut is_line_taken = false;
        for task in &mut self.tasks {
            let readers = task.need.readers(chain, first);
            let offers = open
                .iter()
                .filter(|one| readers.contains(&one.amendment.author) && is_voter());
            let accepted = Vec::from_iter(offers.filter(|one| task.accepts(chain, &one.amendment)));
            // A second reading would give the set that this peer has confirmed already.
            let is_supplied = accepted
                .iter()
                .any(|one| one.amendment.author != me && one.ballots.get(&me) == Some(&true));
            if !readers.contains(&me) {
                task.reader = None;
            } else if task.reader.is_none() && !is_supplied && !is_line_taken {
                task.start_reading(setup)?;
            }
            is_line_taken |= task.reader.as_ref().is_some_and(Reader::is_at_first_attempt);
            all_accepted.extend(accepted.iter().map(|one| one.id));
        }
        let finished = |task: &Task| Some(task.need.settings(task.reader.as_ref()?.result()?));
        if let Some(settings) = self.tasks.iter().find_map(finished) {
            self.propose(setup, chain, open, settings)?;
        }
        Ok(all_accepted)
    }

    /// Keeps the tasks whose portions are still needed, and begins the new ones.
    fn follow(&mut self, context: &RunContext, chain: &ChainState) {
        let mut earlier = std::mem::take(&mut self.tasks);
        for need in Need::all(chain, &context.config, |set| source_of(context, set).is_some()) {
            let is_same = |task: &Task| (task.need.last, task.need.sequences) == (need.last, need.sequences);
            if let Some(at) = earlier.iter().position(is_same) {
                self.tasks.push(Task {
                    need,
                    ..earlier.remove(at)
                });
            } else if let Some(expected) = Expected::of(context, &need) {
                self.tasks.push(Task {
                    need,
                    expected: expected.into(),
                    reader: None,
                    offered: BTreeMap::new(),
                });
            }
        }
    }

    /// Returns what an amendment's set must be, if the amendment adds a next portion.
    pub fn expected_of(&self, amendment: &Amendment) -> Option<Arc<Expected>> {
        let task = self
            .tasks
            .iter()
            .find(|task| task.need.added_by(&amendment.set).is_some())?;
        Some(task.expected.clone())
    }

    fn propose(&mut self, setup: &Setup, chain: &ChainState, open: &[Open], set: Vec<(String, String)>) -> Result<()> {
        let (first, me) = (&setup.context.config, setup.keys.id());
        let mut new = Amendment::new(chain.view(first), me, REASON.to_owned());
        new.set = set;
        let own = open
            .iter()
            .map(|one| &one.amendment)
            .find(|one| one.author == me && is_portion(&one.set) == is_portion(&new.set));
        // A portion that has passed or lapsed is no rival of the next one.
        self.proposed
            .take_if(|old| old.set != new.set && chain.check_amendment(first, old).is_err());
        let earlier = || own.into_iter().chain(&self.proposed);
        // Peers keep one amendment of each kind for each author: the one that expires last. The user's own one must stay.
        let is_busy = own.is_some_and(|own| own.reason != REASON && !is_withdrawal(own, &chain.settings(first)));
        let latest = earlier().max_by_key(|old| old.expires);
        if is_busy
            || latest.is_some_and(|old| (old.after, &old.set) == (new.after, &new.set) && old.expires >= new.earliest)
        {
            return Ok(());
        }
        new.expires = earlier().map(|old| old.expires.next()).fold(new.expires, Ord::max);
        Outbox::of(setup.dir.path()).propose(new.id(), &new.sign(&setup.keys))?;
        self.proposed = Some(new);
        Ok(())
    }
}

impl Task {
    /// Returns whether a reader's amendment only adds this portion, can pass now, and has the reader's first set.
    fn accepts(&mut self, chain: &ChainState, amendment: &Amendment) -> bool {
        let is_first = |set| *self.offered.entry(amendment.author).or_insert(set) == set;
        amendment.restore.is_none()
            && amendment.reason == REASON
            && amendment.earliest <= chain.agreed.round.next()
            && self.need.added_by(&amendment.set).is_some_and(is_first)
    }

    /// Starts to read, unless the user has limited this peer's traffic.
    fn start_reading(&mut self, setup: &Setup) -> Result<()> {
        if setup.dir.own_settings()?.traffic_limit().bytes.is_none() {
            Progress::new(false).note(&format!(
                "This peer reads the next {} of the text {} from its source, and keeps only their hashes. With --max-traffic, it leaves that to other voters.",
                Bytes(self.expected.portion.bytes()),
                self.need.name
            ));
            self.reader = Some(Reader::start(setup, &self.need.name, self.expected.clone()));
        }
        Ok(())
    }
}
