//! `murmur-lab crowds`: simulates the launches of open runs, with honest crowds and against liars.

use anyhow::{Result, ensure};
use clap::Args;
use coordinatorless::sim::crowd::{Attack, Crowd, Lie, Outcome};

use crate::parallel::on_all_cores;

/// The honest peers of a launch besides its founder.
const HONEST: usize = 127;
/// The honest peers with a pass in a launch against liars.
const GUESTS: usize = 7;
/// The rounds for which a strategy plays. By then the crowd votes, and the attack of those that wait has played out.
const LONG: u64 = 140;

#[derive(Debug, Args)]
pub struct CrowdsArgs {
    /// Launches for each line.
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    seeds: u64,
    /// Try all strategies with so many lying cards among 128 honest ones, instead of the targets. Repeat it for several numbers.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    cards: Vec<u16>,
    /// Honest peers with a pass, for --cards.
    #[arg(long, default_value_t = GUESTS as u8, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=HONEST as i64))]
    guests: u8,
    /// How many times its training speed a lying card shows in a test, for --cards.
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    overstatement: u8,
}

/// # Errors
/// A launch misses a target.
pub fn run(args: &CrowdsArgs) -> Result<()> {
    if args.cards.is_empty() {
        return targets(args.seeds);
    }
    for cards in &args.cards {
        for (name, attack) in Attack::strategies((*cards).into()) {
            let overstatement = args.overstatement.into();
            let attack = Attack {
                overstatement,
                ..attack
            };
            let crowd = Crowd {
                rounds: LONG,
                ..against(attack, args.guests.into())
            };
            let all = launches(crowd, args.seeds);
            let mut votes: Vec<f64> = all.iter().map(|one| 100.0 * one.liars_votes).collect();
            votes.sort_by(f64::total_cmp);
            println!(
                "{:.0}% of the hardware, {name}: a third of the votes in {} of {} launches (median {:.0}%, most {:.0}%); {:.0}% of the tokens false; {:.2} honest peers banned",
                100.0 * crowd.liars_hardware(),
                all.iter().filter(|one| one.is_takeover()).count(),
                all.len(),
                votes[votes.len() / 2],
                votes[votes.len() - 1],
                100.0 * mean(&all, |one| one.false_tokens)
                    / mean(&all, |one| one.false_tokens + one.liars_tokens + one.honest_tokens),
                mean(&all, |one| one.honest_banned as u64),
            );
        }
    }
    Ok(())
}

/// A launch against liars.
fn against(attack: Attack, guests: usize) -> Crowd {
    Crowd {
        guests,
        attack,
        ..Crowd::of(HONEST - guests)
    }
}

fn targets(seeds: u64) -> Result<()> {
    let mut missed = 0;
    let mut tell = |holds: bool, text: String| {
        println!("{}  {text}", if holds { "yes" } else { "NO " });
        missed += usize::from(!holds);
    };
    let flood = Attack::strategies(1)[0].1;

    let idle = Crowd {
        idle_keys: 10_000,
        attack: flood,
        rounds: 9,
        ..Crowd::of(4)
    };
    let members: usize = launches(idle, seeds).iter().map(|one| one.idle_members).sum();
    tell(
        members == 0,
        format!("of 10,000 keys without hardware, {members} get a place"),
    );

    let batches = |keys: f64| {
        let attack = Attack {
            cards: 1,
            key_size: 1.0 / keys,
            ..Attack::NONE
        };
        mean(
            &launches(
                Crowd {
                    attack,
                    rounds: 9,
                    ..Crowd::of(4)
                },
                seeds,
            ),
            |one| one.liars_batches,
        )
    };
    // A key needs the work of a whole batch, so a card gains most with fewer keys than 200.
    let [one, some, many] = [1.0, 10.0, 200.0].map(batches);
    tell(
        some.max(many) <= 1.3 * one,
        format!("one card gets {one:.1} batches with one key, {some:.1} with 10 keys, and {many:.1} with 200"),
    );

    let month = Crowd {
        guests: 3,
        helpers: 4,
        rounds: 30 * 144,
        ..Crowd::of(8)
    };
    let share = |one: &Outcome| 100 * one.helpers_trained / one.helpers_online;
    let least = launches(month, seeds).iter().map(share).min().unwrap_or(0);
    tell(
        least >= 80,
        format!("strangers that help for two hours each evening train for at least {least}% of that time"),
    );

    let calm = launches(Crowd::of(HONEST), seeds);
    let last = |of: fn(&Outcome) -> Option<u64>| calm.iter().map(|one| of(one).unwrap_or(u64::MAX)).max().unwrap_or(0);
    let counted = last(|one| one.all_count);
    let (light, proven) = (last(|one| one.founder_is_light), last(|one| one.most_are_proven));
    tell(
        counted <= 16 && light <= counted + 45 && proven <= counted + 80,
        format!(
            "in the slowest launch, {HONEST} honest strangers all count by round {counted}, the founder has under a third after round {light}, and nine tenths have three matches after round {proven}"
        ),
    );

    let attacked = launches(against(Attack { cards: 14, ..flood }, GUESTS), seeds);
    let lost = attacked.iter().filter(|one| one.is_takeover()).count();
    tell(
        50 * lost <= attacked.len(),
        format!("14 lying cards against {GUESTS} passes reach a third of the votes in {lost} of {seeds} launches"),
    );

    let attack = Attack {
        cards: 4,
        lie: Some(Lie::LastStep),
        ..flood
    };
    let honest = |all: &[Outcome]| mean(all, |one| one.honest_tokens);
    let fall = 1.0 - honest(&launches(against(attack, 0), seeds)) / honest(&calm);
    tell(
        fall <= 0.2,
        format!(
            "four cards that falsify last steps lower the honest tokens by {:.1}%",
            100.0 * fall
        ),
    );

    ensure!(missed == 0, "the simulated launches miss {missed} of the targets");
    Ok(())
}

fn mean(all: &[Outcome], of: impl Fn(&Outcome) -> u64) -> f64 {
    all.iter().map(|one| of(one) as f64).sum::<f64>() / all.len() as f64
}

/// Runs the seeds from 1 on, on all cores.
fn launches(crowd: Crowd, seeds: u64) -> Vec<Outcome> {
    on_all_cores(&Vec::from_iter(1..=seeds), |seed| crowd.launch(*seed))
}
