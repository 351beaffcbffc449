//! `murmur doctor RUN`: plays the entry test of an open run, and checks the proof as a voter would.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coordinatorless::config::RunConfig;
use coordinatorless::types::PeerId;
use gradient_verify::lottery::Factor;
use observer::output::count;
use tch::Device;

use super::check::{Check, State};
use crate::peer::compute::lottery::Game;

/// The test takes a tenth of a round, within these seconds.
const SECS: (f64, f64) = (1.0, 5.0);

/// `tokens_per_sec` is the device's speed in training.
///
/// # Errors
/// The device has failed, or its products are not exact.
pub fn check_entry(config: &RunConfig, device: Device, tokens_per_sec: f64) -> Result<Check> {
    let (factor, secs) = (
        Factor::new(&rand::random()),
        (config.timing.train_secs / 10.0).clamp(SECS.0, SECS.1),
    );
    let began = Instant::now();
    let game = Game {
        factor: &factor,
        key: PeerId::default(),
        deadline: began + Duration::from_secs_f64(secs),
        is_wanted: &|| true,
    };
    let proof = game.play(device, 0)?.proof();
    let flops = proof.map_or(0.0, |proof| proof.operations() as f64 / began.elapsed().as_secs_f64());
    ensure!(
        proof.is_none_or(|proof| factor.check(&game.key, &proof)),
        "this device's matrix products are not exact, so voters would refuse its entry test. Use another --device, or ask the founder for a pass"
    );
    let shown = flops / config.rewards.flops_per_token as f64;
    let steps = (shown * config.timing.train_secs / config.data.batch_tokens() as f64) as u64;
    let (state, effect) = match steps.min(config.largest_quota()) {
        0 => (
            State::Warning,
            "no place. Close other programs, or use a faster device".to_owned(),
        ),
        steps => (State::Ok, format!("up to {} in a round", count(steps, "step"))),
    };
    let text = format!(
        "the test shows about {:.0} GFLOP/s, {:.1} times the speed of training, so a newcomer gets {effect}",
        flops / 1e9,
        shown / tokens_per_sec
    );
    Ok(Check::new("entry", state, text))
}
