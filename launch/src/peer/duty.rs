//! Warns a validator whose device is too slow for its audits.

use coordinatorless::config::RunConfig;
use observer::events::{self, Event};
use observer::output::{count, time};
use observer::peer_dir::PeerDir;
use observer::validators::audit_steps;

use crate::device::devices;
use crate::forecast::card::Card;
use crate::model::start_model::workload_of;

/// The speed is that of the fastest of so many last rounds.
const TIMED_ROUNDS: usize = 8;

/// Says why a device of this speed is too slow for a validator, if its replays take longer than a round.
pub fn lack(config: &RunConfig, tokens_per_sec: f64) -> Option<String> {
    let (steps, round_secs) = (audit_steps(config), config.timing.collect_secs);
    let secs = (steps * config.data.batch_tokens()) as f64 / tokens_per_sec;
    (secs > round_secs).then(|| {
        format!(
            "a validator replays up to {} in a round of at most {}, and this device needs about {} for them. Rounds would wait for it, and cheats could go unnoticed. A validator needs a faster GPU, or the run a lower audit_steps",
            count(steps, "step"),
            time(round_secs),
            time(secs)
        )
    })
}

/// Warns if the peer in `dir` is too slow to be a validator. It judges by the peer's last rounds, or else by the guess for a CPU.
pub fn warn_if_slow(config: &RunConfig, dir: &PeerDir, device: Option<&str>) {
    let speed = measured_speed(dir).or_else(|| {
        devices(device)
            .ok()
            .filter(|all| all.iter().all(|one| !one.is_cuda()))?;
        Some(1.0 / Card::CPU.pace(&workload_of(config, None).ok()?).token_secs)
    });
    if let Some(lack) = speed.and_then(|speed| lack(config, speed)) {
        tracing::warn!("this peer is too slow to be a validator: {lack}");
    }
}

/// Returns the tokens that the peer has lately trained in a second.
fn measured_speed(dir: &PeerDir) -> Option<f64> {
    let me = dir.key().ok()?.id();
    let speeds = events::read(dir.path())
        .into_iter()
        .rev()
        .filter_map(|line| match line.event {
            Event::RoundDecided {
                tokens_by, train_secs, ..
            } if train_secs > 0.0 => Some(*tokens_by.get(&me)? as f64 / train_secs),
            _ => None,
        });
    speeds.take(TIMED_ROUNDS).max_by(f64::total_cmp)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::run_file::RunPlan;

    #[test]
    fn a_device_is_too_slow_if_its_replays_outlast_a_round() {
        let file = "validators = ['self']\naudit_steps = 10\ntiming.collect_secs = 100.0";
        let config = RunPlan::parse(file, &[], Path::new("")).unwrap().draft().unwrap();
        let just_enough = config.data.batch_tokens() as f64 / 10.0;
        assert_eq!(lack(&config, 1.01 * just_enough), None);
        let text = lack(&config, just_enough / 3.0).unwrap();
        assert!(text.contains("10 steps") && text.contains("about 5 minutes"), "{text}");
    }
}
