//! Fits the demo's training to its few rounds, and to peers that have bytes to spare because they share one machine.
//!
//! These settings suit only each other. So a demo whose user changes the training keeps the cautious ones of the run file
//! `demo`, and so does a demo with cheats, whose length is open. `launch/lab/results/learning.md` has the measurements.

use super::swarm::{Algorithm, SwarmArgs};

/// The steps of a round, and the sequences of 128 tokens in each.
const STEPS: u64 = 80;
const SEQUENCES: u64 = 4;
/// The tables whose settings leave the training as it is.
const OTHER_TABLES: [&str; 4] = ["timing.", "verification.", "rewards.", "storage."];

/// Returns the options with the settings for a demo of so many rounds.
pub fn tuned(args: &SwarmArgs, rounds: u64) -> SwarmArgs {
    let mut tuned = args.clone();
    let is_other = |set: &String| OTHER_TABLES.iter().any(|table| set.starts_with(table));
    if args.cheat.is_empty()
        && matches!(args.algorithm, None | Some(Algorithm::Sparse))
        && args.sets.iter().all(is_other)
    {
        let tokens = rounds * STEPS * SEQUENCES * 128;
        let own = [
            format!("membership.round_batches={STEPS}"),
            format!("training.batch_sequences={SEQUENCES}"),
            "training.compression.k=1024".to_owned(),
            "training.compression.beta=0.8".to_owned(),
            "training.outer_lr=1.9".to_owned(),
            "training.optimizer.lr=0.008".to_owned(),
            "training.scale.first_momentum=0.04".to_owned(),
            // The round after a snapshot has no first momentum.
            "storage.snapshot_rounds=15".to_owned(),
            "training.schedule.shape=wsd".to_owned(),
            // The demo needs no warm-up, because the first steps of each round are smaller anyway.
            "training.schedule.warmup_tokens=0".to_owned(),
            "training.schedule.min_ratio=0.01".to_owned(),
            format!("training.schedule.total_tokens={tokens}"),
            format!("training.schedule.decay_tokens={}", tokens / 10 * 9),
        ];
        tuned.sets.splice(..0, own);
    }
    tuned
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::{Args, Command, FromArgMatches};

    use super::*;
    use crate::run_file::{DEMO_RUN, RunPlan};

    fn plan(line: &str, rounds: u64) -> RunPlan {
        let matches = SwarmArgs::augment_args(Command::new("demo")).get_matches_from(line.split(' '));
        let sets = tuned(&SwarmArgs::from_arg_matches(&matches).unwrap(), rounds).sets;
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
