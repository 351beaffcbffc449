//! Plays the growth of the members' steps under the validators' budget (R55), round by round.
//!
//! It follows `validators/escrow.rs` and `open/places.rs` in `coordinatorless/src/chain`, and a test holds it against the
//! simulator. All members come at once, and stay. Work and escrow are counted in steps.

use coordinatorless::config::RunConfig;

use crate::forecast::steps::{CardSteps, Steps};

/// Work counts as escrow from so many rounds later on.
const ESCROW_AGE: usize = 2;
/// A stranger that has worked in so many rounds gets at most its work of four times as many, divided by this number (R38).
const SEASON: usize = 16;
/// The last of at most so many rounds stands for the rest of the run.
const MOST_ROUNDS: usize = 2000;
/// The search for the share of escrow halves its interval so many times.
const HALVINGS: usize = 20;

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
        let free = crowd.with_steps(
            &crowd
                .members
                .iter()
                .map(|one| one.card.steps as f64)
                .collect::<Vec<_>>(),
            last.replays,
        );
        let free_rounds = (goal / free.steps).ceil();
        let length = all_steps.map(|_| Length {
            rounds: rounds as u64,
            secs,
            extra_rounds: (rounds / free_rounds - 1.0).max(0.0),
            extra_time: (secs / (free_rounds * round_secs(free)) - 1.0).max(0.0),
        });
        Self {
            validators: crowd.validators,
            audit_steps: crowd.budget as u64,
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
    worked: Vec<f64>,
    worked_rounds: usize,
    most_steps: f64,
}

impl Member<'_> {
    /// Returns the steps that an open run allows a stranger. They grow by a quarter in a round at most.
    fn quota(&self) -> f64 {
        let grown = (self.card.steps as f64).min((1.25 * self.most_steps).floor() + 1.0);
        if self.worked_rounds < SEASON {
            return grown;
        }
        let now = self.worked.len() - 1;
        let recent = self.worked[now] - self.worked[now.saturating_sub(4 * SEASON)];
        grown.min((recent / SEASON as f64).floor().max(1.0))
    }
}

/// The members, with the validators first.
pub(super) struct Crowd<'a> {
    config: &'a RunConfig,
    members: Vec<Member<'a>>,
    validators: usize,
    budget: f64,
    /// The number of played rounds.
    round: usize,
}

impl<'a> Crowd<'a> {
    pub fn new(config: &'a RunConfig, members: usize, validators: usize, cards: &'a Steps) -> Self {
        let (validators, cards) = (validators.min(members), cards.all());
        let member = |at: usize| Member {
            card: &cards[if at < validators { 0 } else { at * cards.len() / members }],
            worked: vec![0.0],
            worked_rounds: 0,
            most_steps: 0.0,
        };
        // The lot mixes the cards of the keys that wait.
        let mut order = Vec::from_iter(0..members);
        order[validators..].sort_by_key(|at| at.reverse_bits());
        Self {
            config,
            members: order.into_iter().map(member).collect(),
            validators,
            budget: observer::validators::audit_steps(config) as f64,
            round: 0,
        }
    }

    pub fn play(&mut self) -> Played {
        let escrows = Vec::from_iter(self.members.iter().map(|member| self.escrow(member)));
        let mut steps = self.assign(&escrows);
        let usual = f64::from(self.config.verification.audit_permille) / 1000.0 / self.validators as f64;
        // The first validator stands for all, and does not audit itself.
        let others = steps.iter().zip(&escrows).skip(1);
        let replays: f64 = others
            .map(|(steps, escrow)| self.load(*steps, *escrow).max(usual * steps))
            .sum();
        let played = self.with_steps(&steps, replays.min(self.budget));

        let spare = self.spare_steps(played.replays);
        steps[..self.validators]
            .iter_mut()
            .for_each(|steps| *steps = steps.min(spare));
        for (member, steps) in self.members.iter_mut().zip(steps) {
            member.worked_rounds += usize::from(steps > 0.0);
            member.worked.push(member.worked[self.round] + steps);
            member.most_steps = member.most_steps.max(steps);
        }
        self.round += 1;
        played
    }

    /// Returns the round in which the members get these `steps`. Validators train in the time that their `replays` leave.
    fn with_steps(&self, steps: &[f64], replays: f64) -> Played {
        let mut played = Played {
            replays,
            share: steps.iter().sum::<f64>() / self.members.iter().map(|one| one.card.steps as f64).sum::<f64>(),
            ..Played::default()
        };
        for (at, (member, steps)) in self.members.iter().zip(steps).enumerate() {
            let (trained, replayed) = match at < self.validators {
                true => (steps.min(self.spare_steps(replays)), replays),
                false => (*steps, 0.0),
            };
            played.steps += trained;
            played.busy_secs = played.busy_secs.max((trained + replayed) * member.card.step_secs);
        }
        played
    }

    fn spare_steps(&self, replays: f64) -> f64 {
        (self.config.timing.train_secs / self.members[0].card.step_secs - replays).max(1.0)
    }

    /// Returns the work that cannot vest before the last dispute over the next round ends.
    fn escrow(&self, member: &Member<'_>) -> f64 {
        let (next, rewards) = (self.round + 1, &self.config.rewards);
        let last_conviction = next + 2 * self.config.verification.verdict_rounds as usize;
        let newest = next.saturating_sub(ESCROW_AGE);
        let vested = last_conviction
            .saturating_sub(rewards.vesting_rounds as usize)
            .min(newest);
        member.worked[newest] - member.worked[vested]
    }

    /// Returns the steps that each validator expects to replay of a claim.
    fn load(&self, steps: f64, escrow: f64) -> f64 {
        let honest = (self.validators / 3 + 1) as f64;
        steps * steps / (honest * escrow + steps).max(1.0)
    }

    /// Returns each member's steps: one, plus the largest share of its escrow that the budget allows.
    fn assign(&self, escrows: &[f64]) -> Vec<f64> {
        let (mut quotas, mut used) = (Vec::new(), 0.0);
        for (at, (member, escrow)) in self.members.iter().zip(escrows).enumerate() {
            if at < self.validators {
                quotas.push(member.card.steps as f64);
            } else if 2.0 * used < self.budget {
                used += self.load(1.0, *escrow);
                quotas.push(member.quota());
            } else {
                quotas.push(0.0);
            }
        }
        // Nobody audits a sole validator.
        let free = usize::from(self.validators == 1);
        let allowed = |at: usize, share: f64| match at < free {
            true => quotas[at],
            false => quotas[at].min(1.0 + (share * escrows[at]).floor()),
        };
        let fits = |share: f64| {
            let loads = (free..quotas.len()).map(|at| self.load(allowed(at, share), escrows[at]));
            loads.sum::<f64>() <= self.budget
        };
        let share = largest_share(fits);
        (0..quotas.len()).map(|at| allowed(at, share)).collect()
    }
}

/// Returns the largest number up to 1 that `fits`, or 0.
fn largest_share(fits: impl Fn(f64) -> bool) -> f64 {
    if fits(1.0) {
        return 1.0;
    }
    let (mut low, mut high) = (0.0_f64, 1.0);
    for _ in 0..HALVINGS {
        let middle = low.midpoint(high);
        (low, high) = if fits(middle) { (middle, high) } else { (low, middle) };
    }
    low
}
