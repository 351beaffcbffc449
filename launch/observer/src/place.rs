//! A peer's role in its run, and how far a stranger has come in an open run. This one value chooses what the peer says about both.

use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::REQUIRED_PROOFS;
use coordinatorless::config::RunConfig;
use coordinatorless::pass::{Pass, Refusal};
use coordinatorless::types::PeerId;

/// Nearly every newcomer has its three matching audits after this many rounds of work, once the run has enough voters.
const ROUNDS_TO_PROVE: u64 = 20;

/// The part that a user wants a peer to play.
#[derive(Clone, Debug)]
pub enum Intent {
    Serve,
    /// The peer trains, and may have a pass.
    Train(Option<Pass>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Place {
    /// The peer trains, and an open run asks nothing more of it.
    #[default]
    Member,
    Server,
    /// An open run will admit the peer for its pass.
    Invited,
    /// The peer needs an entry test, which a paused run does not hold.
    AwaitsResumption,
    /// The training was complete before an open run admitted the peer.
    TooLate,
    /// The peer gets no work before the entry test in round `test`; `None` until a record has called one.
    Applicant {
        test: Option<u64>,
        risk: Risk,
        /// Why the run does not take the peer's pass, if it has one.
        void: Option<Refusal>,
    },
    /// The peer has passed the entry test, and has this `place` among so many `waiting` applicants.
    Queued {
        place: usize,
        waiting: usize,
    },
    /// A newcomer in a run with validators. If it `waits`, their audits have no room for its first step yet.
    Trainee {
        waits: bool,
        test: Option<u64>,
    },
    /// A stranger that trains, but needs more matching audits or further tests.
    Newcomer {
        votes: bool,
        test: Option<u64>,
        risk: Risk,
    },
}

/// Whether the run may end before a stranger has the matching audits that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Risk(bool);

impl Place {
    pub fn of(chain: &ChainState, config: &RunConfig, me: &PeerId, intent: &Intent) -> Self {
        let Intent::Train(pass) = intent else {
            return Self::Server;
        };
        if !chain.members.is_stranger(me) || chain.typed_settings(config).steering.barred.contains(me) {
            return Self::Member;
        }
        let (account, is_active) = (chain.ledger.get(me), chain.is_active(me));
        if chain.is_trained(config) {
            let has_worked = account.is_some_and(|account| account.tokens > 0);
            return if has_worked { Self::Member } else { Self::TooLate };
        }
        let admits = |pass: &Pass| !pass.has_expired() && chain.guests.wants_pass(chain.view(config), me, pass);
        if !is_active && pass.as_ref().is_some_and(admits) {
            return Self::Invited;
        }
        let awaits_test = chain.strangers.awaits_test(chain.view(config), me);
        if chain.is_idle(config) {
            return if (awaits_test || chain.strangers.place_in_queue(me).is_some()) && !is_active {
                Self::AwaitsResumption
            } else {
                Self::Member
            };
        }
        if let Some(place) = chain.strangers.place_in_queue(me) {
            let waiting = chain.strangers.queue_length();
            return Self::Queued { place, waiting };
        }
        let next_test = chain
            .strangers
            .next_test(chain.view(config))
            .filter(|_| chain.strangers.needs_test(chain.view(config), me));
        let test = next_test.map(|round| round.0);
        let missing = REQUIRED_PROOFS.saturating_sub(account.map_or(0, |account| account.proofs));
        let risk = Risk(missing > 0 && ends_soon(chain, config) && !chain.has_validators());
        if awaits_test || next_test == Some(chain.agreed.round.next()) {
            let void = pass.as_ref().and_then(|pass| why_void(pass, chain, config, *me));
            Self::Applicant { test, risk, void }
        } else if is_active && (missing > 0 || test.is_some()) && chain.has_validators() {
            let waits = chain.assignment(config).quota(me) == 0;
            Self::Trainee { waits, test }
        } else if is_active && (missing > 0 || test.is_some()) {
            let votes = !chain.members.is_on_probation(me);
            Self::Newcomer { votes, test, risk }
        } else {
            Self::Member
        }
    }

    /// Whether the peer waits for an open run to give it work.
    pub fn waits(self) -> bool {
        matches!(
            self,
            Self::Invited
                | Self::AwaitsResumption
                | Self::TooLate
                | Self::Applicant { .. }
                | Self::Queued { .. }
                | Self::Trainee { waits: true, .. }
        )
    }

    /// The round of the entry test that the peer waits for, or takes.
    pub fn entry_test(self) -> Option<u64> {
        match self {
            Self::Applicant { test, .. } => test,
            _ => None,
        }
    }

    /// The peer's place in the queue of a full run.
    pub fn in_queue(self) -> Option<usize> {
        match self {
            Self::Queued { place, .. } => Some(place),
            _ => None,
        }
    }

    /// Says when the peer's work counts and votes; `None` for a member or a server.
    pub fn in_words(self) -> Option<String> {
        Some(match self {
            Self::Member | Self::Server => return None,
            Self::Invited => {
                "This peer has a pass, so it needs no test. It trains as soon as the members have admitted it.".to_owned()
            }
            Self::AwaitsResumption => {
                "The members have paused the run, so this peer cannot enter yet. If you keep it running, it asks for the entry test when the run goes on.".to_owned()
            }
            Self::TooLate => {
                "Training is complete, so this peer came too late to train or to earn points. It gets the final model, and stops by itself.".to_owned()
            }
            Self::Applicant { test, risk, void: Some(refusal) } => {
                let without_pass = Self::Applicant { test, risk, void: None };
                format!("This peer's invitation is void, because {}. {}", refusal.reason(), without_pass.in_words()?)
            }
            Self::Applicant { test: None, risk, .. } => {
                format!("This peer asks the members for an entry test, and trains once it has passed.{risk}")
            }
            Self::Applicant { test: Some(test), risk, .. } => format!(
                "This peer takes the entry test in round {test}. If it passes, its work counts from round {}.{risk}",
                test + 1
            ),
            Self::Queued { place, waiting } => format!(
                "The run is full, and this peer has place {place} of {waiting} in its queue. Keep it running: it repeats the entry test now and then, and trains when its turn comes."
            ),
            Self::Trainee { waits: true, .. } => "This peer is admitted, and waits until the validators have time to audit its first step.".to_owned(),
            Self::Trainee { test, .. } => format!("This peer's work counts. It gets more steps as its points grow.{}", further_test(test)),
            Self::Newcomer { votes, test, risk } => {
                let work = match votes {
                    true => "This peer's work counts and gives it votes.",
                    false => "This peer's work counts. It votes once an audit has confirmed that work.",
                };
                format!("{work}{}{risk}", further_test(test))
            }
        })
    }
}

impl std::fmt::Display for Risk {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            true => out.write_str(" The run ends soon. Keep this peer running until then, because it is paid only once audits have matched its work."),
            false => Ok(()),
        }
    }
}

/// Returns why an open run will not admit the peer `me` for its pass.
pub fn why_void(pass: &Pass, chain: &ChainState, config: &RunConfig, me: PeerId) -> Option<Refusal> {
    let run = Some(chain.view(config)).filter(|run| run.is_open())?;
    let list = chain
        .guests
        .passes(run)
        .filter(|list| list.check_peer(&me) == Err(Refusal::NoPass))?;
    list.check_pass(pass)
        .err()
        .or(pass.has_expired().then_some(Refusal::Expired))
}

fn further_test(round: Option<u64>) -> String {
    round.map_or_else(String::new, |round| {
        format!(" As a newcomer, it spends round {round} on the entry test.")
    })
}

fn ends_soon(chain: &ChainState, config: &RunConfig) -> bool {
    let rounds = chain.audits.rounds().iter();
    let largest = rounds
        .map(|round| round.work.iter().map(|claim| claim.tokens).sum::<u64>())
        .max();
    let soon = largest.unwrap_or(0).saturating_mul(ROUNDS_TO_PROVE);
    chain
        .typed_settings(config)
        .end_tokens
        .is_some_and(|end| end.saturating_sub(chain.model_tokens()) < soon)
}
