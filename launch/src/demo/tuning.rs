//! Fits the demo's training to its few rounds, and to peers that have bytes to spare because they share one machine.
//!
//! These settings suit only each other. So a demo whose user changes the training keeps the cautious ones of the run file
//! `demo`, and so does a demo with cheats, whose length is open. `launch/lab/results/learning.md` has the measurements.

use anyhow::Result;
use trainer::config::ScheduleShape;

use super::swarm::{Algorithm, Swarm, SwarmArgs};
use crate::run_file::{Choices, DEMO_RUN, RunPlan, choose};

/// The tables whose settings leave the training as it is.
const OTHER_TABLES: [&str; 4] = ["timing.", "verification.", "rewards.", "storage."];

/// Returns the options with the settings for a demo of so many rounds.
pub fn tuned(args: &SwarmArgs, rounds: u64) -> Result<SwarmArgs> {
    let mut tuned = args.clone();
    let is_other = |set: &String| OTHER_TABLES.iter().any(|table| set.starts_with(table));
    if args.cheat.is_empty()
        && matches!(args.algorithm, None | Some(Algorithm::Sparse))
        && args.sets.iter().all(is_other)
    {
        let choices = choices_for(rounds)?;
        choices.log();
        let sets = choices.chosen().map(|(key, value, _)| format!("{key}={value}"));
        tuned.sets.splice(..0, sets);
    }
    Ok(tuned)
}

/// Lets points become final as soon as no audit can question them, so that the demo has something to pay out.
///
/// A demo with cheats keeps the long wait of the run file, because a cheat would keep the points that are final when it
/// is caught.
pub fn vest_early(args: &SwarmArgs, swarm: &mut Swarm) -> Result<()> {
    if !swarm.cheats.is_empty() || args.sets.iter().any(|set| set.contains("vesting_rounds")) {
        return Ok(());
    }
    swarm.config.rewards.vesting_rounds = swarm.config.verification.verdict_rounds;
    let mut dirs = swarm.peers.iter().map(|peer| &peer.dir);
    dirs.try_for_each(|dir| dir.write_run_config(&swarm.config))
}

fn choices_for(rounds: u64) -> Result<Choices> {
    let mut plan = RunPlan::parse(DEMO_RUN, &[], "".as_ref())?;
    plan.choices = Choices::default();
    choose! { plan:
        membership.round_batches = 80, "Four peers take twenty steps each.";
        training.batch_sequences = 4, "Smaller steps learn more from the same text.";
        training.compression.k = 1024, "Peers on one machine have bytes to spare.";
        training.compression.beta = 0.8, "It suits this k.";
        training.outer_lr = 1.9, "Such large updates overshoot with a higher rate.";
        training.optimizer.lr = 0.008, "It suits this small model.";
        training.scale.first_momentum = 0.04, "This small model gains from more than the usual share.";
        storage.snapshot_rounds = 15, "The round after a snapshot has no first momentum.";
        training.schedule.shape = ScheduleShape::Wsd, "The rate stays at its peak at first.";
        training.schedule.warmup_tokens = 0, "The first steps of each round are smaller anyway.";
        training.schedule.min_ratio = 0.01, "Small last steps take the noise out of the model.";
    }
    let tokens = rounds * plan.shared.membership.round_batches * plan.training.tokens_per_step();
    choose! { plan:
        training.schedule.total_tokens = tokens, "The schedule ends with the demo.";
        training.schedule.decay_tokens = tokens / 10 * 9, "The rate falls after the first tenth.";
    }
    Ok(plan.choices)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn plan(line: &str, rounds: u64) -> RunPlan {
        let matches = SwarmArgs::augment_args(Command::new("demo")).get_matches_from(line.split(' '));
        let sets = tuned(&SwarmArgs::from_arg_matches(&matches).unwrap(), rounds)
            .unwrap()
            .sets;
        RunPlan::parse(DEMO_RUN, &sets, Path::new("")).unwrap()
    }

    fn tokens_and_k(line: &str, rounds: u64) -> (u64, usize) {
        let training = plan(line, rounds).training;
        (training.schedule.total_tokens, training.compression.k)
    }

    #[test]
    fn the_schedule_follows_the_rounds_unless_the_user_changes_the_training() {
        assert_eq!(tokens_and_k("demo", 30), (1_228_800, 1024));
        assert_eq!(tokens_and_k("demo --set timing.train_secs=9", 1), (40_960, 1024));
        assert_eq!(
            plan("demo --set storage.snapshot_rounds=3", 30)
                .draft()
                .unwrap()
                .storage
                .snapshot_rounds,
            3
        );
        for line in [
            "demo --set model.layers=2",
            "demo --cheat skip",
            "demo --algorithm diloco",
        ] {
            assert_eq!(tokens_and_k(line, 30), (1_843_200, 256), "{line}");
        }
    }
}
