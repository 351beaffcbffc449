//! Plays the growth of the members' steps under the validators' budget (R46), round by round.
//!
//! It calls the chain's rules for escrow and quotas, and a test holds it against the simulator. All members come at once,
//! and stay. Work is counted in steps.

use std::ops::Range;

use coordinatorless::config::RunConfig;
use coordinatorless::internal::{
    AuditBudget, Bid, Exposure, SEASON_SHARE, WHOLE, escrow_rounds, next_quota, open_window,
};
use coordinatorless::types::Round;

use crate::forecast::REPLAYS;
use crate::forecast::steps::{CardSteps, Steps};

/// The last of at most so many rounds stands for the rest of the run.
const MOST_ROUNDS: usize = 2000;

pub struct Growth {
    pub validators: usize,
    pub audit_steps: u64,
    /// The first round in which the budget limits nobody.
    pub full_steps_round: Option<u64>,
    /// The share of their steps that the members get in the last round.
    pub last_step_share: f64,
    /// The time for which the others wait for a validator's audits, once they have all their steps.
    pub audit_secs: f64,
    pub length: Option<Length>,
}

#[derive(Clone, Copy)]
pub struct Length {
    pub rounds: u64,
    pub secs: f64,
    /// The rounds and the time beyond those of a run without limits, as shares of these.
    pub extra_rounds: f64,
    pub extra_time: f64,
}

impl Growth {
    /// Plays a run of `all_steps`, whose rounds have `idle_secs` beside training. A member needs `opening_secs` to open a round, and
    /// does that while it trains.
    pub fn of(
        config: &RunConfig,
        (members, validators): (usize, usize),
        cards: &Steps,
        (idle_secs, opening_secs): (f64, f64),
        all_steps: Option<u64>,
    ) -> Self {
        let mut crowd = Crowd::new(config, members, validators, cards);
        let round_secs = |round: Played| round.busy_secs.max(opening_secs) + idle_secs;
        let goal = all_steps.map_or(f64::INFINITY, |steps| steps as f64);
        // A crowd changes little once its escrow has been renewed.
        let most = MOST_ROUNDS.min(2 * config.rewards.vesting_rounds as usize);
        let (mut last, mut full_steps_round) = (Played::default(), None);
        let (mut done, mut secs) = (0.0, 0.0);
        while done < goal && crowd.round < most {
            last = crowd.play();
            done += last.steps;
            secs += round_secs(last);
            full_steps_round = full_steps_round
                .or(Some(crowd.round as u64))
                .filter(|_| last.share == 1.0);
        }

        let rest = ((goal - done) / last.steps).ceil().max(0.0);
        let (rounds, secs) = (crowd.round as f64 + rest, secs + rest * round_secs(last));
        let unlimited = Vec::from_iter(crowd.members.iter().map(|one| one.card.steps));
        let free = crowd.with_steps(&unlimited, last.replays);
        let free_rounds = (goal / free.steps).ceil();
        let length = all_steps.map(|_| Length {
            rounds: rounds as u64,
            secs,
            extra_rounds: (rounds / free_rounds - 1.0).max(0.0),
            extra_time: (secs / (free_rounds * round_secs(free)) - 1.0).max(0.0),
        });
        Self {
            validators: crowd.budget.validators,
            audit_steps: crowd.budget.steps,
            full_steps_round,
            last_step_share: last.share,
            audit_secs: (free.busy_secs.max(opening_secs) - cards.longest_secs()).max(0.0),
            length,
        }
    }
}

/// The result of one round.
#[derive(Clone, Copy, Default)]
pub(super) struct Played {
    /// The steps of all members.
    pub steps: f64,
    /// The assigned steps, as a share of those that the cards could take.
    share: f64,
    /// The steps that each validator replays.
    replays: f64,
    busy_secs: f64,
}

struct Member<'a> {
    card: &'a CardSteps,
    /// The sum of its steps before each round, from round 1 on.
    worked: Vec<u64>,
    worked_rounds: u64,
    most_steps: u64,
}

impl Member<'_> {
    /// Returns the steps that an open run allows a stranger (R38). `window` is the run's weight window.
    fn quota(&self, window: u64) -> u64 {
        let (grown, season) = (self.card.steps.min(next_quota(self.most_steps)), window / SEASON_SHARE);
        if self.worked_rounds < season {
            return grown;
        }
        let next = self.worked.len() as u64;
        grown.min((self.steps_in(next.saturating_sub(window)..next) / season).max(1))
    }

    /// Returns the member's steps in these past rounds.
    fn steps_in(&self, rounds: Range<u64>) -> u64 {
        let before = |round: u64| self.worked[round.saturating_sub(1) as usize];
        before(rounds.end) - before(rounds.start.min(rounds.end))
    }
}

/// The members, with the validators first.
pub(super) struct Crowd<'a> {
    config: &'a RunConfig,
    members: Vec<Member<'a>>,
    budget: AuditBudget,
    /// The number of played rounds.
    round: usize,
}

impl<'a> Crowd<'a> {
    pub fn new(config: &'a RunConfig, members: usize, validators: usize, cards: &'a Steps) -> Self {
        let (validators, cards) = (validators.min(members), cards.all());
        let member = |at: usize| Member {
            card: &cards[if at < validators { 0 } else { at * cards.len() / members }],
            worked: vec![0],
            worked_rounds: 0,
            most_steps: 0,
        };
        // The lot mixes the cards of the keys that wait.
        let mut order = Vec::from_iter(0..members);
        order[validators..].sort_by_key(|at| at.reverse_bits());
        Self {
            config,
            members: order.into_iter().map(member).collect(),
            budget: AuditBudget {
                validators,
                steps: observer::validators::audit_steps(config),
                batch_tokens: config.data.batch_tokens(),
            },
            round: 0,
        }
    }

    pub fn play(&mut self) -> Played {
        let at_stake = escrow_rounds(self.config, Round(self.round as u64 + 1));
        let escrow =
            |member: &Member<'_>| u128::from(member.steps_in(at_stake.clone())) * u128::from(self.budget.batch_tokens);
        let escrows = Vec::from_iter(self.members.iter().map(escrow));
        let mut steps = self.assign(&escrows);
        let played = self.with_steps(&steps, self.replays(&steps, &escrows));

        let spare = self.spare_steps(played.replays) as u64;
        for steps in &mut steps[..self.budget.validators] {
            *steps = spare.min(*steps);
        }
        for (member, steps) in self.members.iter_mut().zip(steps) {
            member.worked_rounds += u64::from(steps > 0);
            member.worked.push(member.worked[self.round] + steps);
            member.most_steps = member.most_steps.max(steps);
        }
        self.round += 1;
        played
    }

    /// Returns the round in which the members get these `steps`. Validators train in the time that their `replays` leave.
    fn with_steps(&self, steps: &[u64], replays: f64) -> Played {
        let mut played = Played {
            replays,
            share: steps.iter().sum::<u64>() as f64 / self.members.iter().map(|one| one.card.steps as f64).sum::<f64>(),
            ..Played::default()
        };
        for (at, (member, steps)) in self.members.iter().zip(steps).enumerate() {
            let steps = *steps as f64;
            let (trained, replayed) = match at < self.budget.validators {
                true => (steps.min(self.spare_steps(replays)), replays),
                false => (steps, 0.0),
            };
            played.steps += trained;
            played.busy_secs = played.busy_secs.max((trained + replayed) * member.card.step_secs);
        }
        played
    }

    fn spare_steps(&self, replays: f64) -> f64 {
        (self.config.timing.train_secs / self.members[0].card.step_secs - replays).max(1.0)
    }

    /// Returns the position of the first member that a validator audits. Nobody audits a sole validator.
    fn first_audited(&self) -> usize {
        usize::from(self.budget.validators == 1)
    }

    /// Returns each member's steps in the next round.
    fn assign(&self, escrows: &[u128]) -> Vec<u64> {
        let window = open_window(self.config);
        let bid = |at: usize| {
            let (member, is_validator) = (&self.members[at], at < self.budget.validators);
            Bid {
                quota: if is_validator {
                    member.card.steps
                } else {
                    member.quota(window)
                },
                escrow: escrows[at],
                is_validator,
            }
        };
        let bids = Vec::from_iter((0..self.members.len()).map(bid));
        let (free, audited) = bids.split_at(self.first_audited());
        let limited = self.budget.quotas(audited).into_iter().map(Option::unwrap_or_default);
        free.iter().map(|bid| bid.quota).chain(limited).collect()
    }

    /// Returns the steps that a validator expects to replay, with its probes. The first one stands for all, and does not audit itself.
    fn replays(&self, steps: &[u64], escrows: &[u128]) -> f64 {
        let claims = Vec::from_iter((0..steps.len()).map(|at| Exposure {
            tokens: steps[at] * self.budget.batch_tokens,
            escrow: escrows[at],
            is_audited: at >= self.first_audited(),
        }));
        let chances = self.budget.chances(self.config.verification.audit_permille, &claims);
        let others = steps.iter().zip(chances).skip(1);
        let replays: f64 = others.map(|(steps, chance)| *steps as f64 * f64::from(chance)).sum();
        REPLAYS * (replays / WHOLE as f64).min(self.budget.steps as f64)
    }
}
