//! Openings of speed tests, that is, the data that proves the tested member's result. This module fetches them from
//! other members, checks them outside the event loop, and keeps them for members that ask for them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::chain::ChainState;
use crate::chain::speed_tests::Key;
use crate::chain::weights::MAX_VOTERS;
use crate::net::{Request, Response};
use crate::node::context::{Context, Next};
use crate::node::trainer::CheckSpeed;
use crate::protocol::event::{Event, SpeedCheck};
use crate::types::*;

/// The least time that the tested member gets to send its opening.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(20);
/// Any other member gets this part of the tested member's time.
const PROVIDER_SHARE: u32 = 4;
/// Maximum number of openings checked at once. Each check takes a core for a good part of a second.
const MAX_PARALLEL: usize = 2;
/// Maximum number of other members that are asked before the tested one.
const MAX_PROVIDERS: usize = 2;
/// A member that sent no valid opening is not asked again for this long.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The openings of current speed tests.
pub(in crate::node) struct SpeedTests {
    check: CheckSpeed,
    /// Valid openings, for members that ask.
    openings: BTreeMap<Key, Bytes>,
    /// Tests whose opening is being fetched or checked.
    running: HashSet<Key>,
    /// For each test, the members other than the tested one that did not send a valid opening, with the time of the
    /// failure.
    failed_providers: BTreeMap<Key, BTreeMap<PeerId, Instant>>,
    /// Limits how many openings are checked at once.
    permits: Arc<Semaphore>,
}

/// The outcome of fetching an opening.
pub(in crate::node) enum SpeedOutcome {
    Valid(Bytes),
    /// No member sent a valid opening.
    Nothing {
        /// The members other than the tested one that were asked.
        failed: Vec<PeerId>,
        /// The error in the opening that the tested member itself sent.
        wrong: Option<String>,
    },
}

impl SpeedTests {
    pub fn new(check: CheckSpeed) -> Self {
        Self {
            check,
            openings: BTreeMap::new(),
            running: HashSet::new(),
            failed_providers: BTreeMap::new(),
            permits: Arc::new(Semaphore::new(MAX_PARALLEL)),
        }
    }

    /// Fetches and checks the opening of a member's speed test, unless a task is already doing so. Asks one member
    /// after the other, the tested one last.
    pub fn check(
        &mut self,
        context: &Context,
        chain: &ChainState,
        task: SpeedCheck,
    ) -> Option<Next<(Key, SpeedOutcome)>> {
        let SpeedCheck {
            branch,
            test,
            providers,
        } = task;
        let (key, member) = (test.key(), test.member);
        self.failed_providers.retain(|key, _| is_open(chain, key));
        let failed = self.failed_providers.get(&key);
        let has_failed = |id: &PeerId| {
            let at = failed.and_then(|failed| failed.get(id));
            at.is_some_and(|at| at.elapsed() < RETRY_AFTER)
        };
        let (tested, mut others): (Vec<PeerId>, Vec<PeerId>) = providers.into_iter().partition(|id| *id == member);
        others.retain(|id| !has_failed(id));
        others.truncate(MAX_PROVIDERS);
        let providers = [others, tested].concat();
        if providers.is_empty() || !self.running.insert(key) {
            return None;
        }
        let (net, check, permits) = (context.net.clone(), self.check.clone(), self.permits.clone());
        Some(Next::spawn(async move {
            let (mut failed, mut wrong) = (Vec::new(), None);
            for provider in providers {
                let asked = test.requested_in;
                let request = Request::Speed {
                    branch,
                    requested_in: asked,
                    member,
                };
                let timeout = member_timeout(net.members().len()) / if provider == member { 1 } else { PROVIDER_SHARE };
                failed.extend(Some(provider).filter(|id| *id != member));
                // Only the tested member may take longer while its opening arrives, or false holders could delay a test.
                let limit = if provider == member { Duration::MAX } else { timeout };
                let answer = tokio::time::timeout(limit, net.request(provider, request, timeout)).await;
                let Ok(Ok(Response::Speed(opening))) = answer else {
                    continue;
                };
                let (test, check, opening) = (test.clone(), check.clone(), Bytes::from(opening));
                let checked = opening.clone();
                // This fails only if the semaphore is closed, which never happens.
                let _permit = permits.acquire().await;
                match tokio::task::spawn_blocking(move || check(&test, &checked)).await {
                    Ok(Ok(())) => return (key, SpeedOutcome::Valid(opening)),
                    // A wrong opening from another member says nothing about the tested one.
                    Ok(Err(reason)) if provider == member => wrong = Some(reason),
                    _ => {}
                }
            }
            (key, SpeedOutcome::Nothing { failed, wrong })
        }))
    }

    /// Handles the result of the task for this test. Returns an event for the protocol if the opening is valid, or if
    /// the tested member itself sent a wrong one.
    pub fn finish(&mut self, chain: &ChainState, key: Key, outcome: SpeedOutcome) -> Option<Event> {
        self.running.remove(&key);
        match outcome {
            SpeedOutcome::Valid(opening) => Some(self.keep(chain, key, opening)),
            SpeedOutcome::Nothing { failed, wrong } => {
                let now = failed.into_iter().map(|id| (id, Instant::now()));
                self.failed_providers.entry(key).or_default().extend(now);
                let outcome = Err(wrong?);
                Some(Event::SpeedChecked { key, outcome })
            }
        }
    }

    /// Keeps a valid opening, this peer's own or another member's, until the test is over.
    pub fn keep(&mut self, chain: &ChainState, key: Key, opening: Bytes) -> Event {
        self.openings.retain(|key, _| is_open(chain, key));
        if is_open(chain, &key) {
            self.openings.insert(key, opening);
        }
        Event::SpeedChecked { key, outcome: Ok(()) }
    }

    /// Answers a member that asks for an opening.
    pub fn answer(&self, chain: &ChainState, branch: Branch, asked: Round, member: PeerId) -> Response {
        let test = chain.speed_tests.of(&member).filter(|test| test.requested_in == asked);
        let here = test.filter(|_| chain.agreed.branch == branch);
        match here.and_then(|test| self.openings.get(&test.key())) {
            Some(opening) => Response::Speed(opening.to_vec()),
            None => Response::Unknown,
        }
    }
}

/// How long the tested member may take to send its opening. All members share its line, and at 20 Mbit/s each of them
/// takes 0.7 seconds for an opening of 1.8 MB.
fn member_timeout(members: usize) -> Duration {
    MEMBER_TIMEOUT.max(Duration::from_secs(members.min(MAX_VOTERS) as u64))
}

/// Returns whether this speed test is still in progress.
fn is_open(chain: &ChainState, key: &Key) -> bool {
    chain.speed_tests.of(&key.0).is_some_and(|test| test.key() == *key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_opening_reaches_all_members_in_time_over_one_line() {
        for members in [2, 30, 128] {
            let needed = 1_800_000.0 * members as f64 / 2_500_000.0;
            assert!(member_timeout(members).as_secs_f64() > needed, "{members}");
        }
    }
}
