//! The checks of `murmur doctor RUN`, in their order.

use std::path::Path;

use anyhow::Result;
use coordinatorless::config::RunConfig;
use observer::output::{count, describe};
use observer::peer_dir::{OwnSettings, PeerDir};
use observer::validators::audit_steps;
use tch::Device;

use super::check::{Check, State};
use super::device::explain;
use super::entry::check_entry;
use super::steps::{Figures, Steps};
use super::subject::Subject;
use crate::device::fault::catch;
use crate::peer::duty;
use crate::peer::resources::capacity;

/// Passes each check to `add` as soon as it is done. Returns the figures, unless training has failed.
pub fn check_run(
    subject: &Subject,
    local: &OwnSettings,
    dir: &Path,
    (device, threads): (Device, usize),
    add: &mut dyn FnMut(Check),
) -> Option<Figures> {
    let config = &subject.config;
    if let Err(error) = capacity::must_hold_members(config, subject.members.unwrap_or(1), &PeerDir::new(dir), None) {
        let text = describe(&error).replace(&format!(" {},", dir.display()), " a peer's files,");
        add(Check::new("room", State::Problem, text));
    }
    let measured = || -> Result<_> {
        capacity::must_fit_in_memory(config, subject.work.graph.as_ref(), local)?;
        Steps::timed(subject, device, threads)
    };
    let (figures, steps) = measured().map_err(|error| add(failed("steps", error))).ok()?;
    figures.checks(subject).into_iter().for_each(&mut *add);
    if let Some(check) = steps.beside_plain(figures.tokens_per_sec).transpose() {
        add(check.unwrap_or_else(|error| Check::new("plain", State::Warning, explain(&describe(&error)))));
    }
    add(catch(|| steps.replay()).unwrap_or_else(|error| failed("replay", error)));
    if config.to_typed().steering.open {
        add(catch(|| check_entry(config, device, figures.tokens_per_sec))
            .unwrap_or_else(|error| failed("entry", error)));
    }
    if !config.to_typed().steering.validators.is_empty() {
        // Only a founder must be a validator, and only a founder has the run file.
        let role = subject.members.map(|_| "the founder, which is the first validator");
        add(check_duty(config, figures.tokens_per_sec, role));
    }
    Some(figures)
}

/// Says whether this device could be a validator. `role` names the user if it has to be one.
pub fn check_duty(config: &RunConfig, tokens_per_sec: f64, role: Option<&str>) -> Check {
    let (state, text) = match (duty::lack(config, tokens_per_sec), role) {
        (None, _) => (
            State::Ok,
            format!(
                "fast enough for a validator, which replays up to {} in a round, and must stay online",
                count(audit_steps(config), "step")
            ),
        ),
        (Some(lack), Some(role)) => (State::Warning, format!("too slow for {role}: {lack}")),
        (Some(lack), None) => (
            State::Ok,
            format!("this machine may train, but should not become a validator: {lack}"),
        ),
    };
    Check::new("audits", state, text)
}

/// See [`Steps::noise`].
pub fn check_noise(subject: &Subject, device: Device, threads: usize) -> Check {
    Steps::noise(subject, device, threads).unwrap_or_else(|error| failed("noise", error))
}

fn failed(name: &'static str, error: anyhow::Error) -> Check {
    Check::new(name, State::Problem, explain(&describe(&error)))
}
