//! `seed` in a run file, from which the first weights and every order of text follow.
//!
//! The run's id stays random. Audits, entry tests and signatures depend on that id, and never on this seed.

use toml::Table;

use super::table::default;
use crate::trainer_config::SEED_KEY;

/// Lets the seed of a run file decide the first weights, unless the file names `training.init_seed`.
pub(super) fn apply_to_weights(file: &mut Table) {
    if let Some(seed) = file.get(SEED_KEY).cloned() {
        default(file, "training", "init_seed", seed);
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::config::RunConfig;

    use super::super::tests::{parse, refused};
    use crate::trainer_config::{order_seed, trainer_of};

    fn run(sets: &[&str]) -> RunConfig {
        parse("", sets).unwrap().draft().unwrap()
    }

    #[test]
    fn a_seed_decides_the_weights_and_the_order_but_not_the_id() {
        let order = |config: &RunConfig| order_seed(config, config.id());
        let weights = |config: &RunConfig| trainer_of(config).unwrap().1.init_seed;
        let first = run(&["seed=7"]);
        let other_weights = run(&["seed=7", "training.init_seed=1"]);
        assert_eq!([&first, &other_weights].map(weights), [7, 1]);
        assert_eq!(order(&first), order(&other_weights));
        assert_ne!(order(&first), order(&run(&["seed=8"])));
        assert_ne!(first.id(), run(&["seed=7"]).id());
        let unseeded = run(&["training.init_seed=7"]);
        assert_eq!(order(&unseeded), unseeded.id().0);
    }

    #[test]
    fn a_seed_that_cannot_take_effect_is_refused() {
        assert!(refused("seed = -1", &[]).starts_with("seed: invalid value: integer `-1`"));
        assert!(refused("seed = 1\nopen = true", &[]).contains("in an open run"));
        let restart = parse("seed = 0", &[]).unwrap().must_fit(&run(&[]));
        assert!(restart.unwrap_err().to_string().contains("its seed differs"));
    }
}
