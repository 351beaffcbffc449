//! The check that `murmur join --validator` makes before it asks the owner.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, Result};
use coordinatorless::config::RunConfig;
use observer::output::{Progress, usage};
use observer::peer_dir::OwnSettings;
use trainer::device::release_gpu_cache;
use trainer::local_round::set_threads;

use super::run::check_duty;
use super::steps::Steps;
use super::subject::Subject;
use crate::device::{devices, threads};
use crate::peer::resources::capacity;

/// Times the model of a ticket's run, and prints the line `audits`. Returns the run's first settings.
///
/// # Errors
/// The run has no validators, or its model does not fit (exit code 2). Or no peer answers, or the device fails.
pub fn check_validator(ticket: &str, local: &OwnSettings) -> Result<RunConfig> {
    let visitor = OwnSettings {
        relay: local.relay.clone(),
        // The peer needs its own port right afterwards.
        bind: local.bind.map(|own| SocketAddr::new(own.ip(), 0)),
        ..OwnSettings::default()
    };
    let subject = Subject::open(Path::new(ticket), &visitor)?;
    if subject.config.to_typed().steering.validators.is_empty() {
        return Err(usage(
            "--validator: this run has no validators; join without this option",
        ));
    }
    capacity::must_fit_in_memory(&subject.config, subject.work.graph.as_ref(), local)?;
    let progress = Progress::new(false);
    progress.line("This machine times a few steps of the run's model.");
    let (device, threads) = (devices(local.device.as_deref())?[0], threads(local.threads)?);
    set_threads(threads);
    let speed = Steps::timed(&subject, device, threads).map(|(figures, _)| figures.tokens_per_sec);
    release_gpu_cache();
    let speed = speed.context("this machine cannot replay the run's steps; `murmur doctor TICKET` says more")?;
    progress.line(&check_duty(&subject.config, speed, Some("a validator")).to_string());
    Ok(subject.config)
}
