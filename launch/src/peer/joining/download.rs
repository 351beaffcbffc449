//! Downloads a blob of any size for a new member, and shows the progress of long downloads.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use coordinatorless::net::{FetchError, Net, Pace};
use coordinatorless::types::{Hash, PeerId};
use observer::output::{Bytes, Progress};
use tokio::sync::watch;
use tokio::time::sleep;

/// How long a download waits for its first bytes, for each provider.
const FIRST_BYTES: Duration = Duration::from_secs(20);
/// How long a download that has begun may be interrupted: long enough for a router to restart.
pub(super) const INTERRUPTION: Duration = Duration::from_secs(600);
/// Time between two attempts, and between two looks at the progress.
const TICK: Duration = Duration::from_secs(1);
/// The first and the longest time between two lines of progress.
const LINE_EVERY: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(60));
/// New peers share the download of a blob of more bytes than this.
pub(super) const SHARED: u64 = 4 << 20;
/// The most providers that a download takes besides the peers of the ticket.
const MAX_OTHERS: usize = 16;
/// The first and the longest time between two searches for them. Each new provider interrupts the pieces on their way.
const SEARCH_EVERY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Downloads a blob of at most `max_len` bytes. Continues after interruptions, for as long as bytes keep arriving.
/// A long blob also comes from the peers that the `providers` know. `meter` shows the progress.
///
/// # Errors
/// No peer provides the blob, it is too long, or the disk fails.
pub async fn download(
    net: &Net,
    hash: Hash,
    max_len: u64,
    providers: &[PeerId],
    mut meter: impl FnMut(u64),
) -> Result<bytes::Bytes> {
    let mut failure = None;
    let (found, mut all) = watch::channel(providers.to_vec());
    let attempts = async {
        loop {
            let present = all.borrow_and_update().clone();
            let outcome = tokio::select! {
                outcome = net.fetch_steadily(hash, max_len, &present) => outcome,
                Ok(()) = all.changed() => continue,
            };
            match outcome {
                Err(error @ FetchError::NotFound { .. }) => failure = Some(error),
                outcome => return outcome,
            }
            sleep(TICK).await;
        }
    };
    let held = tokio::select! {
        outcome = attempts => {
            outcome?;
            let bytes = net.get(hash).await?;
            return bytes.with_context(|| format!("{} was downloaded, but is missing in the store", hash.short()));
        }
        never = search(net, providers, &found), if max_len > SHARED => match never {},
        held = until_stalled(net, hash, FIRST_BYTES * providers.len() as u32, &mut meter) => held,
    };
    let text = match held {
        0 => format!(
            "no peer of the ticket provides {}, a part of the run's data; check the connection, or ask for a new ticket",
            hash.short()
        ),
        _ => format!(
            "the download stopped after {}; check the connection, or ask for a new ticket. `murmur join` with the same directory continues it",
            Bytes(held)
        ),
    };
    Err(match failure {
        Some(failure) => anyhow!(failure).context(text),
        None => anyhow!(text),
    })
}

/// Asks the `hosts` again and again for other peers, and adds those that answer to the hosts in `found`.
async fn search(net: &Net, hosts: &[PeerId], found: &watch::Sender<Vec<PeerId>>) -> Infallible {
    let mut pause = SEARCH_EVERY.0;
    loop {
        let (reached, mut all) = (net.reached(), found.borrow().clone());
        all.retain(|peer| hosts.contains(peer) || reached.contains(peer));
        let room = (hosts.len() + MAX_OTHERS).saturating_sub(all.len());
        // New peers with the same ticket meet at the same host.
        if let Some(host) = hosts.iter().find(|host| reached.contains(host)).filter(|_| room > 0) {
            let new = net.meet_others(*host, &all, room).await;
            if !new.is_empty() {
                found.send_replace([all, new].concat());
            }
        }
        sleep(pause).await;
        pause = (2 * pause).min(SEARCH_EVERY.1);
    }
}

/// Returns how many bytes of a blob this peer has, once they have stopped arriving.
async fn until_stalled(net: &Net, hash: Hash, first: Duration, meter: &mut impl FnMut(u64)) -> u64 {
    let mut held = net.held(hash).await;
    let mut pace = Pace::new(if held == 0 { first } else { INTERRUPTION });
    while pace.wait(sleep(TICK)).await.is_some() {
        let before = std::mem::replace(&mut held, net.held(hash).await);
        if before == 0 && held > 0 {
            pace = Pace::new(INTERRUPTION);
        }
        pace.arrived(held.saturating_sub(before));
        meter(held);
    }
    held
}

/// Describes the progress of one download in lines, with growing pauses between them.
pub struct Meter {
    len: u64,
    /// The time of the last line, and the bytes that had arrived by then.
    last: (Instant, u64),
    pause: Duration,
}

impl Meter {
    /// Begins with `held` of `len` bytes.
    pub fn new(held: u64, len: u64) -> Self {
        Self {
            len,
            last: (Instant::now(), held),
            pause: LINE_EVERY.0,
        }
    }

    /// Prints a line if one is due.
    pub fn show(&mut self, held: u64, progress: &Progress) {
        let (since, before) = self.last;
        if since.elapsed() >= self.pause {
            let rate = held.saturating_sub(before) as f64 / since.elapsed().as_secs_f64();
            progress.note(&line(held, self.len, rate as u64));
            (self.last, self.pause) = ((Instant::now(), held), (2 * self.pause).min(LINE_EVERY.1));
        }
    }
}

fn line(held: u64, len: u64, bytes_per_sec: u64) -> String {
    let rest = match len.saturating_sub(held).checked_div(bytes_per_sec) {
        None => "nothing arrives now, and this peer keeps trying".to_owned(),
        Some(secs @ 0..120) => format!("{}/s, {secs} s left", Bytes(bytes_per_sec)),
        Some(secs) => format!("{}/s, {} min left", Bytes(bytes_per_sec), secs / 60),
    };
    format!("downloaded {} of {}; {rest}", Bytes(held), Bytes(len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_how_long_the_rest_takes() {
        assert!(line(1_000_000_000, 4_000_000_000, 2_500_000).ends_with("/s, 20 min left"));
        assert!(line(400, 1000, 10).ends_with("/s, 60 s left"));
        assert!(line(400, 1000, 0).ends_with("keeps trying"));
    }
}
